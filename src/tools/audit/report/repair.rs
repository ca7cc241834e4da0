//! Writes the commands that an operator can run next.

use crate::{
    base::command_line::{CommandLine, walpost},
    config::{Config, Shard},
    core::record::mapping::Mapping,
    tools::audit::gather::replay_scope::ReplayScope,
};

/// What to know before an event is published again.
pub const RESEND_IS_LATE: &str = "`replay` also repeats the later rows that it selects; `dead-letters resend` publishes one event, which arrives behind the later events of its key";

/// Makes a command apply to the shard of this configuration, which need not be the process's own.
pub fn for_shard(config: &Config, command: CommandLine) -> CommandLine {
    command.option_if("--shard", config.postgres.shard)
}

/// Writes the commands that publish rows of one table again. None of them leaves an old record last.
pub struct Repair {
    table: String,
    has_other_tables: bool,
    shard: Option<Shard>,
}

impl Repair {
    pub fn of(config: &Config, mapping: &Mapping) -> Repair {
        Repair {
            table: mapping.table.to_string(),
            has_other_tables: config.outbox.len() > 1,
            shard: config.postgres.shard,
        }
    }

    /// Returns the command that publishes all rows from this number to the newest.
    pub fn replay_from(&self, number: i64) -> CommandLine {
        let replay = walpost("replay").option("--table", &self.table);
        replay
            .option("--from-seq", number)
            .option_if("--shard", self.shard)
    }

    /// Returns the same for the rows of this scope alone.
    pub fn replay_within(&self, scope: &ReplayScope, number: i64) -> CommandLine {
        self.replay_from(number)
            .option_if("--key", scope.key.as_ref())
            .option_if("--topic", scope.topic.as_ref())
    }

    /// Returns the command that publishes an event. The later rows of its key must follow it, which needs
    /// its `number` in `order_by`. Without one, `resend` itself refuses to harm a compacted topic.
    pub fn event(
        &self,
        event_id: &str,
        scope: &ReplayScope,
        is_newest_of_key: bool,
        number: Option<i64>,
    ) -> CommandLine {
        if let Some(number) = number.filter(|_| !is_newest_of_key) {
            return self.replay_within(scope, number);
        }
        walpost("dead-letters resend")
            .option("--event-id", event_id)
            .option_if("--table", self.has_other_tables.then_some(&self.table))
            .option_if("--shard", self.shard)
    }
}
