//! The command line: commands and flags, nothing of what they do.

mod audit;
pub(crate) mod dead_letters;
pub mod docs;
mod help;
mod import_debezium;
pub(crate) mod logging;
mod page;
mod replay;
mod rewind;
mod shadow;
pub(crate) mod version;

use std::{ffi::OsString, path::PathBuf, time::Duration};

use clap::{
    Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand, ValueEnum,
    builder::NonEmptyStringValueParser,
};
use clap_complete::Shell;
use jiff::Timestamp;

pub use audit::{Audit, Find};
pub(crate) use help::EXIT_CODES;
pub use import_debezium::ImportDebezium;
pub use replay::{DoubtfulRows, Replay};
pub use rewind::Rewind;
pub use shadow::Shadow;

use crate::{
    base::{
        table_name::TableName,
        time::{parse_duration, parse_time},
    },
    cli::docs::Document,
    config::Shard,
    core::wal::position::Lsn,
};

/// Publishes a PostgreSQL outbox table to Kafka or RabbitMQ from the write-ahead log.
#[derive(Debug, Parser)]
#[command(name = "walpost", version, arg_required_else_help = true)]
pub struct Cli {
    /// The configuration file [default: ./walpost.toml if there is one]
    #[arg(
        long,
        global = true,
        help_heading = "Options of all commands",
        value_name = "FILE",
        env = "WALPOST_CONFIG",
        hide_env_values = true
    )]
    pub config: Option<PathBuf>,

    /// The shard, such as 2/4; this overrides postgres.shard in the configuration
    #[arg(
        long,
        global = true,
        help_heading = "Options of all commands",
        value_name = "N/M",
        value_parser = shard
    )]
    pub shard: Option<String>,

    /// Format of the log lines on stderr
    #[arg(
        long,
        global = true,
        help_heading = "Options of all commands",
        value_name = "FORMAT",
        env = "WALPOST_LOG_FORMAT",
        hide_env_values = true,
        default_value = "text",
        ignore_case = true
    )]
    pub log_format: LogFormat,

    /// Least severe level that is logged
    #[arg(
        long,
        global = true,
        help_heading = "Options of all commands",
        value_name = "LEVEL",
        env = "WALPOST_LOG_LEVEL",
        hide_env_values = true,
        default_value = "info",
        ignore_case = true
    )]
    pub log_level: LogLevel,

    #[command(subcommand)]
    pub command: Command,
}

impl Cli {
    /// Of the process; ends it where that makes no sense. `details` follow the first line of `--version`.
    pub fn of_process(details: impl FnOnce() -> String) -> Cli {
        let arguments: Vec<_> = std::env::args_os().collect();
        Cli::read(&arguments).unwrap_or_else(|error| {
            if error.kind() != clap::error::ErrorKind::DisplayVersion {
                error.exit()
            }
            // Like clap, which takes a closed pipe for no error.
            let text = format!("{error}{}", details());
            let _ = std::io::Write::write_all(&mut std::io::stdout(), text.as_bytes());
            std::process::exit(0)
        })
    }

    /// What only prints what it has needs no variable, so a wrong one doesn't disturb it.
    fn read(arguments: &[OsString]) -> clap::error::Result<Cli> {
        let parse = |command: clap::Command| {
            let matches = command.try_get_matches_from(arguments)?;
            Cli::from_arg_matches(&matches)
        };
        parse(help::with_overview(Cli::command())).or_else(|error| {
            match parse(Cli::command().mut_args(|arg| arg.env(None))) {
                Ok(cli) if cli.command.only_prints() => Ok(cli),
                _ => Err(help::suggest_command(error)),
            }
        })
    }
}

impl Command {
    /// What is in the program: no configuration, no server.
    pub fn only_prints(&self) -> bool {
        matches!(
            self,
            Command::Docs { .. } | Command::Completions { .. } | Command::Man { .. }
        )
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    Text,
    /// One JSON object per line
    Json,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LogLevel {
    Error,
    #[value(alias = "warning")]
    Warn,
    Info,
    Debug,
    Trace,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create the publication, the schema walpost and the replication slot, if they are missing
    Init(Init),
    /// Replace a lost slot; `run` then publishes the missed rows from the table
    Recover(Recover),
    /// Print the next records as JSON lines, without publishing them
    Preview(Preview),
    /// Compare the records that walpost would publish with those of a running connector, such as Debezium
    ///
    /// Reads a temporary copy of the connector's slot, and the topics. Publishes nothing and leaves nothing behind.
    ///
    /// Exits with 3 if an event differs, and with 6 if it is interrupted; it then reports the events compared so far.
    Shadow(Shadow),
    /// Check PostgreSQL, the broker and the configuration, and print the command that repairs each failure
    Check(Check),
    /// Publish until SIGTERM or SIGINT; a second signal stops without waiting
    ///
    /// If a problem needs an operator, the publisher pauses and reports that it is not ready. If the problem concerns
    /// the slot or the publication (exit code 4), the publisher continues once you have repaired it. If too many events
    /// have failed (exit code 5), you must also run `walpost resume`.
    Run(Run),
    /// Apply the events of a topic or a queue, each once, until SIGTERM or SIGINT
    ///
    /// For each event of a `[[consumer]]`, writes a row of a table, calls a function in PostgreSQL, or calls your service over HTTP. If several
    /// processes run the same consumer, they divide the partitions among themselves.
    Consume(Consume),
    /// Let one consumer apply the events from a time on once more
    ///
    /// Stop the consumer first. The command counts the events, and asks. At its next start the consumer applies them in
    /// order, each once, so their effects repeat. Other readers of the topic are not affected.
    ///
    /// Exits with 1 and changes nothing if the consumer is running, or if one of the events is an open dead letter.
    Rewind(Rewind),
    /// Show why the publisher stopped at an event, and let it continue
    Resume(Resume),
    /// Show the slot, its lag and the publisher
    Status(Status),
    /// Show where one event is: waiting, published, a dead letter, ignored, missing or unknown
    ///
    /// Looks at its row, the dead letters, the slot, its topic, and the consumers of the configuration. Changes nothing.
    ///
    /// With --key, shows the same for the 20 newest rows of that key in each outbox table.
    ///
    /// Exits with 3 if an event is missing or unknown, if the key has no row, or if the search for its rows was cut short.
    Find(Find),
    /// Compare the rows of the outbox tables with the topics, and name each missing event
    ///
    /// The publisher can run meanwhile. The audit reads the tables, the topics and a temporary copy of the slot. The
    /// server retains WAL for that copy until the audit ends. Changes nothing.
    ///
    /// With --consumer, compares the records of the period with that consumer's inbox or table instead. That needs only the
    /// consumer's configuration, and the consumer can run meanwhile.
    ///
    /// Exits with 3 if it finds a fault, and with 6 if it is interrupted. Duplicates and records without a row are not faults.
    Audit(Box<Audit>),
    /// Wait until the events committed so far are published or are dead letters
    Drain(Drain),
    /// List, show, replay, ignore or resend events that could not be published
    DeadLetters(Box<dead_letters::DeadLetters>),
    /// Publish rows of an outbox table again, selected by time, number, key, topic or condition
    ///
    /// Reads the rows in the order of the column that order_by names. Each record gets the header walpost_replay with
    /// the value replay.
    /// The publisher can run meanwhile. A row is skipped if it is a dead letter, or if its key is held behind one.
    ///
    /// Exits with 1 if a row could not be published; the other rows are published.
    Replay(Box<Replay>),
    /// Remove rows of the outbox tables that were published long enough ago
    ///
    /// Needs `cleanup.mode = "delete"`; `run` then also cleans up regularly. A row is removed only after every slot of
    /// its table has confirmed it, and `cleanup.keep` has passed since then. A row is never removed while its event has
    /// an open dead letter.
    Cleanup(Cleanup),
    /// Skip one transaction that the server cannot decode or that does not fit into memory, and note it in the audit log
    Skip(Skip),
    /// Show what is not published, then drop the slot, and the publication if `walpost init` created it
    Uninstall(Uninstall),
    /// Translate the configuration of a Debezium connector with the outbox event router into a walpost.toml
    ///
    /// Prints the file on stdout, and on stderr what became of each setting. It needs no configuration and no server, and
    /// prints no secret. Exits with 3 if records would differ from Debezium's.
    ImportDebezium(ImportDebezium),
    /// Print a page of the manual; without a name, the list of pages
    ///
    /// PAGE#SECTION prints one section. The name of a file that a page links to, such as walpost.rules.yml, prints that file.
    Docs {
        /// The name or the path of a page
        #[arg(value_name = "PAGE", ignore_case = true, value_parser = page::PageParser)]
        page: Option<Document>,
    },
    /// Print the script that completes commands and flags in this shell
    ///
    /// For bash: `walpost completions bash > /etc/bash_completion.d/walpost`
    Completions {
        /// The shell for which the script is written
        #[arg(value_name = "SHELL", ignore_case = true)]
        shell: Shell,
    },
    /// Print the man page walpost(1), or write one for each command
    Man {
        /// Write the pages of all commands into this folder
        #[arg(long, value_name = "DIR")]
        dir: Option<PathBuf>,
    },
}

#[derive(Clone, Debug, Args)]
pub struct Init {
    /// Also create the outbox table, if it is missing
    #[arg(long)]
    pub create_table: bool,

    /// Accept the publication as it is now, after you reviewed the change
    #[arg(long)]
    pub accept_publication: bool,

    /// Let `run` first publish the rows that are already in the table
    #[arg(long)]
    pub include_existing: bool,

    /// With --include-existing: exit at once instead of showing the progress of `run`
    #[arg(long, requires = "include_existing")]
    pub detach: bool,

    /// With `unsent`: state that the present topics have the unsent rows that the slot has passed; walpost marks them as sent without checking that
    #[arg(long, conflicts_with_all = ["create_table", "from_slot", "print_sql"])]
    pub assume_delivered: bool,

    /// Begin at the position of this existing slot, such as Debezium's, once its reader has stopped; that slot is kept so that you can go back
    #[arg(long, value_name = "NAME", value_parser = slot_name, conflicts_with_all = ["create_table", "include_existing", "print_sql"])]
    pub from_slot: Option<String>,

    /// Continue even if events may be lost or reordered
    #[arg(long, conflicts_with = "print_sql")]
    pub force: bool,

    /// Print the SQL instead of running it
    #[arg(long)]
    pub print_sql: bool,

    /// Print only the SQL for this role [default: dba and owner]
    #[arg(
        long = "as",
        value_name = "ROLE",
        ignore_case = true,
        requires = "print_sql"
    )]
    pub print_as: Option<Who>,

    /// Create a slot that is synchronized to standbys (PostgreSQL 17 and later)
    #[arg(long)]
    pub failover: bool,

    /// How long to wait for open transactions before the slot is created, or for the reader of --from-slot to stop
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = timeout)]
    pub timeout: Duration,

    /// Print one JSON object at the end
    #[arg(long, conflicts_with = "print_sql")]
    pub json: bool,
}

/// Who has the privileges for a part of the set-up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Who {
    /// A superuser, or from PostgreSQL 16 on a role with CREATEROLE and REPLICATION
    Dba,
    /// The owner of the database and of the outbox table; this SQL can also run as a migration
    Owner,
    /// The role that runs walpost
    Walpost,
    /// Only the SQL for schema walpost, to run as a migration; it creates no slot and contains no COMMIT
    Schema,
}

#[derive(Clone, Debug, Args)]
pub struct Recover {
    /// Count the rows that would be published, and change nothing
    #[arg(long)]
    pub dry_run: bool,

    /// Publish again, starting at this WAL position or time: 0/16B3748, "2026-01-02 03:04" (UTC unless it has an offset), a day, or an age such as 2h
    #[arg(long, value_name = "LSN|TIME", value_parser = lost_since)]
    pub since: Option<LostSince>,

    /// Publish all rows of the tables again
    #[arg(long, conflicts_with = "since")]
    pub all: bool,

    /// Create the slot, but do not publish the missed rows
    #[arg(long, conflicts_with_all = ["dry_run", "since", "all"])]
    pub accept_gap: bool,

    /// Send or skip the rows that may never have been events: those of walpost.quiet(), and those from before the slot that are not unsent [default: ask]
    #[arg(long, value_name = "ANSWER", ignore_case = true, conflicts_with_all = ["all", "accept_gap"])]
    pub doubtful_rows: Option<DoubtfulRows>,

    /// State that nothing but clean-up has removed rows since the last published event, so that a slot may be dropped unsearched
    #[arg(long)]
    pub assume_rows_kept: bool,

    /// Continue even if events may be lost or reordered
    #[arg(long)]
    pub force: bool,

    /// Exit at once instead of showing the progress of `run`
    #[arg(long)]
    pub detach: bool,

    /// How long to wait for open transactions before the slot is created
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = timeout)]
    pub timeout: Duration,

    /// Print one JSON object at the end
    #[arg(long)]
    pub json: bool,
}

/// From where on events were lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LostSince {
    Position(Lsn),
    Time(Timestamp),
}

fn lost_since(text: &str) -> Result<LostSince, String> {
    if let Ok(position) = text.trim().parse() {
        return Ok(LostSince::Position(position));
    }
    parse_time(text)
        .map(LostSince::Time)
        .map_err(|why| format!("{why}. A WAL position is written as 0/16B3748"))
}

#[derive(Clone, Debug, Args)]
pub struct Preview {
    /// Maximum number of records [default: all that are waiting now; with --follow, no limit]
    #[arg(long, value_name = "N")]
    pub limit: Option<u64>,

    /// Print the newest rows of each table instead (10, or --limit); works before `walpost init`
    #[arg(long)]
    pub from_table: bool,

    /// Print records as they commit from now on; needs the publication, but no broker and no `walpost init`
    #[arg(long, conflicts_with = "from_table")]
    pub follow: bool,

    /// With --follow: stop after this time, and exit with 6
    #[arg(long, value_name = "DURATION", value_parser = timeout, requires = "follow", conflicts_with = "from_table")]
    pub timeout: Option<Duration>,

    /// No effect: the output is always JSON, one object per line
    #[arg(long)]
    pub json: bool,
}

#[derive(Clone, Debug, Args)]
pub struct Check {
    /// Print one JSON array of all results
    #[arg(long)]
    pub json: bool,

    /// Also list passed checks, and the source of each configuration value
    #[arg(long, conflicts_with = "json")]
    pub all: bool,
}

#[derive(Clone, Debug, Args)]
pub struct Run {
    /// Exit instead of waiting for an operator; the next start then tries again
    #[arg(long)]
    pub exit_on_stop: bool,
}

#[derive(Clone, Debug, Args)]
pub struct Consume {
    /// The consumers to run, if the configuration has several; NAME:TOPIC runs one topic of a consumer
    #[arg(value_name = "NAME")]
    pub names: Vec<String>,

    /// Run all consumers of the configuration in this process
    #[arg(long, conflicts_with = "names")]
    pub all: bool,

    /// Continue although events are missing: resume at the earliest offset of the topic, or read a queue that was deleted and declared again
    #[arg(long)]
    pub accept_gap: bool,
}

#[derive(Clone, Debug, Args)]
pub struct Resume {
    /// Print one JSON object
    #[arg(long)]
    pub json: bool,
}

#[derive(Clone, Debug, Args)]
pub struct Status {
    /// Print one JSON object
    #[arg(long)]
    pub json: bool,

    /// Repeat every two seconds until interrupted
    #[arg(long)]
    pub watch: bool,

    /// Show every figure and every partition, also if nothing is wrong
    #[arg(long, conflicts_with_all = ["json", "live"])]
    pub verbose: bool,

    /// For a container's health check: only request /live at http.listen, and exit with 0 if the process there is live, otherwise with 1
    #[arg(long, conflicts_with_all = ["json", "watch"])]
    pub live: bool,
}

#[derive(Clone, Debug, Args)]
pub struct Drain {
    /// How long to wait; then exit with 6
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = timeout)]
    pub timeout: Duration,

    /// Print one JSON object
    #[arg(long)]
    pub json: bool,
}

#[derive(Clone, Debug, Args)]
pub struct Cleanup {
    /// Only this table [default: all tables in the configuration]
    #[arg(long, value_name = "TABLE", value_parser = TableName::parse)]
    pub table: Option<TableName>,

    /// Count the rows that would be removed, and change nothing
    #[arg(long)]
    pub dry_run: bool,

    /// Instead of published rows, remove the rows from before the slot, which walpost may never have published
    #[arg(long)]
    pub before_slot: bool,

    /// Do not ask for confirmation
    #[arg(long, requires = "before_slot")]
    pub yes: bool,

    /// Stop after this time; then exit with 6 if rows are left
    #[arg(long = "for", value_name = "DURATION", value_parser = timeout)]
    pub within: Option<Duration>,

    /// Print one JSON object
    #[arg(long)]
    pub json: bool,
}

#[derive(Clone, Debug, Args)]
pub struct Skip {
    /// Position of the transaction's commit, as in the message of `run`
    #[arg(long, value_name = "LSN")]
    pub transaction: Lsn,

    /// Reason, stored in walpost.audit_log
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    pub reason: String,

    /// Continue even if events may be lost or reordered
    #[arg(long)]
    pub force: bool,

    /// Print one JSON object
    #[arg(long)]
    pub json: bool,
}

#[derive(Clone, Debug, Args)]
pub struct Uninstall {
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,

    /// State that nothing but clean-up has removed rows since the last published event, so that a slot may be dropped unsearched
    #[arg(long)]
    pub assume_rows_kept: bool,

    /// Continue even if events may be lost or reordered
    #[arg(long)]
    pub force: bool,

    /// Also drop the schema walpost, with dead letters and audit log
    #[arg(long)]
    pub drop_schema: bool,

    /// Print one JSON object and don't ask; without --yes nothing is dropped
    #[arg(long)]
    pub json: bool,
}

fn shard(text: &str) -> Result<String, String> {
    Shard::parse(text).map(|_| text.to_owned())
}

fn slot_name(text: &str) -> Result<String, String> {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    match (1..=63).contains(&text.len()) && text.chars().all(is_allowed) {
        true => Ok(text.to_owned()),
        false => Err("a slot's name has 1 to 63 lower-case letters, digits and underscores".into()),
    }
}

fn timeout(text: &str) -> Result<Duration, String> {
    match parse_duration(text)? {
        Duration::ZERO => Err("must be longer than zero".into()),
        // PostgreSQL's lock_timeout counts milliseconds in 31 bits.
        longer if longer.as_millis() > i32::MAX as u128 => Err("must be at most 24 days".into()),
        duration => Ok(duration),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_definition_is_sound() {
        Cli::command().debug_assert();
    }

    #[test]
    fn enumerated_values_have_any_letter_case() {
        let mut commands = vec![Cli::command()];
        while let Some(command) = commands.pop() {
            for arg in command.get_arguments() {
                let is_enumerated =
                    arg.get_action().takes_values() && !arg.get_possible_values().is_empty();
                assert!(
                    !is_enumerated || arg.is_ignore_case_set(),
                    "{}",
                    arg.get_id()
                );
            }
            commands.extend(command.get_subcommands().cloned());
        }
        let cli = Cli::try_parse_from(["walpost", "status", "--log-level", "WARNING"]);
        assert_eq!(cli.unwrap().log_level, LogLevel::Warn);
    }

    #[test]
    fn recover_takes_a_position_and_the_times_of_other_commands() {
        assert!(matches!(
            lost_since("0/16B3748"),
            Ok(LostSince::Position(_))
        ));
        for text in ["2h", "2026-12-26", "2026-12-26 18:30:00 UTC"] {
            assert!(matches!(lost_since(text), Ok(LostSince::Time(_))), "{text}");
        }
        assert!(lost_since("0/x").is_err());
    }

    #[test]
    fn global_flags_may_follow_the_command() {
        let cli =
            Cli::try_parse_from(["walpost", "init", "--log-level", "debug", "--timeout", "5s"])
                .unwrap();
        assert_eq!(cli.log_level, LogLevel::Debug);
        let Command::Init(init) = cli.command else {
            panic!("{:?}", cli.command)
        };
        assert_eq!(init.timeout, Duration::from_secs(5));
        assert!(Cli::try_parse_from(["walpost", "init", "--timeout", "0s"]).is_err());
    }
}
