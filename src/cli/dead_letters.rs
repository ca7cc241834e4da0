//! `walpost dead-letters`: its verbs and how letters are selected.

use clap::{
    ArgGroup, Args, Subcommand, ValueEnum, builder::NonEmptyStringValueParser,
    builder::PossibleValue,
};
use jiff::Timestamp;

use crate::{base::time::parse_time, core::dead_letter::state::Status};

#[derive(Clone, Debug, Args)]
pub struct DeadLetters {
    /// Use the dead letters of this `[[consumer]]` instead of the publisher's
    #[arg(long, global = true, value_name = "NAME")]
    pub consumer: Option<String>,

    #[command(subcommand)]
    pub verb: Verb,
}

#[derive(Clone, Debug, Subcommand)]
pub enum Verb {
    /// List dead letters, open ones first, without keys and payloads
    List(List),
    /// Show one dead letter with its content and history
    Show(Show),
    /// Retry dead letters
    ///
    /// Retries the selected dead letters that have status pending or dead. `--all` selects every dead letter with one
    /// of these statuses. If you select by ids or with --status, the command attempts to replay each selected dead
    /// letter, and refuses those whose status does not allow it.
    /// A held event follows automatically once the one before it is resolved or ignored.
    ///
    /// By default, only events that have failed are retried. To replay a consumer's dead letters with code
    /// older_than_inbox, reused_id, version_gap or version_late, or its tombstones with code no_version, select them by id or
    /// with --code. To replay a consumer's ignored dead letters, select them by id.
    ///
    /// Waits up to 10 seconds for the results. On a terminal, it keeps waiting for as long as there is progress.
    ///
    /// Exits with 1 if a dead letter was refused. It also exits with 1 if no dead letter matches, unless you gave --all.
    Replay(Replay),
    /// Give these events up; later events of their keys continue
    ///
    /// Ignores the selected dead letters that have status pending, dead, held or replaying. `--all` selects every dead
    /// letter with one of these statuses. If you select by ids or with --status, the command attempts to ignore each
    /// selected dead letter, and refuses those whose status does not allow it.
    /// Events that waited behind an ignored event then continue, unless they wait for its version.
    ///
    /// A dead letter that has been replaying for less than a minute is refused, and its event may still be delivered.
    /// Repeat the command after that minute.
    ///
    /// A selection can include events that never failed and only wait for another event. On a terminal, the command
    /// then asks for confirmation.
    ///
    /// Exits with 1 if a dead letter was refused. It also exits with 1 if no dead letter matches, unless you gave --all.
    /// If a resend has already closed a dead letter, the command reports it as already published, which is not an error.
    Ignore(Ignore),
    /// Publish events again, from their dead letter or from the outbox table
    ///
    /// Each resend creates a new dead letter. To retry an open dead letter, use `replay` instead. The command refuses
    /// an event that is being published. It also refuses a held event, unless you give the earlier dead letters of its
    /// key too.
    ///
    /// If a dead letter has stored the event's record, walpost sends that record. Otherwise it sends the row as it is now.
    /// After you have corrected the row, add --from-table; later resends of that event then read the table too.
    /// A consumer has no resend.
    ///
    /// Exits with 1 if an event was refused, was not found, or failed.
    Resend(Resend),
}

impl Verb {
    /// Returns the selectors of a verb that has them.
    pub fn selectors(&self) -> Option<&Selectors> {
        match self {
            Verb::List(List { selectors, .. })
            | Verb::Replay(Replay { selectors, .. })
            | Verb::Ignore(Ignore { selectors, .. }) => Some(selectors),
            Verb::Show(_) | Verb::Resend(_) => None,
        }
    }

    pub fn prints_json(&self) -> bool {
        match self {
            Verb::List(List { json, .. })
            | Verb::Show(Show { json, .. })
            | Verb::Replay(Replay { json, .. })
            | Verb::Ignore(Ignore { json, .. })
            | Verb::Resend(Resend { json, .. }) => *json,
        }
    }
}

#[derive(Clone, Debug, Args)]
pub struct List {
    #[command(flatten)]
    pub selectors: Selectors,

    /// Print one JSON array, ordered by id; it contains all matches unless you give --limit
    #[arg(long)]
    pub json: bool,

    /// Add key, headers, payload and raw columns; bytes that aren't UTF-8 appear as NAME_base64
    #[arg(long, requires = "json")]
    pub payload: bool,

    /// Add topic, position, retries and the time of the first failure to each row
    #[arg(long, conflicts_with = "json")]
    pub verbose: bool,
}

#[derive(Clone, Debug, Args)]
pub struct Show {
    /// The dead letter's id
    #[arg(value_name = "ID")]
    pub id: i64,

    /// Print one JSON object
    #[arg(long)]
    pub json: bool,
}

#[derive(Clone, Debug, Args)]
#[command(group = needed())]
pub struct Replay {
    #[command(flatten)]
    pub selectors: Selectors,

    /// Print one JSON object
    #[arg(long)]
    pub json: bool,
}

#[derive(Clone, Debug, Args)]
#[command(group = needed())]
pub struct Ignore {
    #[command(flatten)]
    pub selectors: Selectors,

    /// Reason, stored in walpost.audit_log
    #[arg(long, value_name = "TEXT", value_parser = reason)]
    pub reason: String,

    /// Do not ask before ignoring events that never failed
    #[arg(long)]
    pub yes: bool,

    /// Print one JSON object
    #[arg(long)]
    pub json: bool,
}

#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("selection").args(["ids", "event_id"]).required(true).multiple(true))]
pub struct Resend {
    /// Dead letters whose events are published again
    #[arg(value_name = "ID", value_delimiter = ',')]
    pub ids: Vec<i64>,

    /// Id of the event to publish again; the event need not have a dead letter
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    pub event_id: Option<String>,

    /// Outbox table of the event, as in the configuration, if several tables have an event with this id
    #[arg(long, value_name = "TABLE", requires = "event_id")]
    pub table: Option<String>,

    /// Publish the row as it is in the outbox table now, even if a dead letter has its record
    #[arg(long)]
    pub from_table: bool,

    /// Publish the event even if a compacted topic has a later event with the same key
    #[arg(long)]
    pub force: bool,

    /// Print one JSON object
    #[arg(long)]
    pub json: bool,
}

/// What was not selected on purpose is not acted on.
fn needed() -> ArgGroup {
    let selectors = [
        "ids", "event_id", "key", "topic", "code", "status", "since", "until", "all",
    ];
    ArgGroup::new("selection")
        .args(selectors)
        .required(true)
        .multiple(true)
}

/// Dead letters that have all of these.
#[derive(Clone, Debug, Default, Args)]
pub struct Selectors {
    /// Dead letters with these ids
    #[arg(value_name = "ID", value_delimiter = ',', conflicts_with = "all")]
    pub ids: Vec<i64>,

    /// Dead letters of this event
    #[arg(long, value_name = "TEXT")]
    pub event_id: Option<String>,

    /// Dead letters with this record key
    #[arg(long, value_name = "TEXT")]
    pub key: Option<String>,

    /// Dead letters for this topic
    #[arg(long, value_name = "NAME")]
    pub topic: Option<String>,

    /// Dead letters with this error code
    #[arg(long, value_name = "CODE")]
    pub code: Option<String>,

    /// Dead letters with this status; separate several with commas
    #[arg(long, value_name = "STATUS", value_delimiter = ',', ignore_case = true)]
    pub status: Vec<Status>,

    /// Dead letters that first failed at this time or later: "2026-01-02 03:04" (UTC unless it has an offset), a day, or an age such as 2h; for a held event, the time of its commit counts
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub since: Option<Timestamp>,

    /// Dead letters that first failed before this time; for a held event, the time of its commit counts
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub until: Option<Timestamp>,

    /// All dead letters that the command can change; with `list`, show all dead letters instead of the first 100
    #[arg(long)]
    pub all: bool,

    /// Select at most this many dead letters, starting with the lowest ids; `list` without --json takes the open ones first
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub limit: Option<u64>,
}

fn reason(text: &str) -> Result<String, String> {
    match text.trim() {
        "" => Err("must not be empty".into()),
        text => Ok(text.into()),
    }
}

impl ValueEnum for Status {
    fn value_variants<'a>() -> &'a [Self] {
        &Status::ALL
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        Some(PossibleValue::new(self.name()).help(match self {
            Status::Pending => "Waits for a retry, a missing version or an operator",
            Status::Replaying => "Queued for another attempt",
            Status::Held => "Waits behind an older dead letter of its key",
            Status::Dead => "Has no retry left",
            Status::Resolved => "Published, or applied by a consumer",
            Status::Ignored => "Given up by an operator, or replaced by its resend",
        }))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::{Cli, Command};

    fn parse(line: &str) -> Option<Verb> {
        let words = ["walpost", "dead-letters"]
            .into_iter()
            .chain(line.split_whitespace());
        match Cli::try_parse_from(words).ok()?.command {
            Command::DeadLetters(letters) => Some(letters.verb),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn nothing_is_acted_on_that_was_not_selected() {
        for good in [
            "list",
            "list --status pending,dead --limit 5",
            "list --json --payload 5",
            "show 5",
            "replay 1 2",
            "replay 4,5",
            "resend 4,5",
            "replay --all --topic t",
            "replay --event-id x --json",
            "ignore --key k --reason because",
            "ignore --since 2h --reason because",
            "resend 5 --event-id x",
        ] {
            assert!(parse(good).is_some(), "{good}");
        }
        for bad in [
            "",
            "show",
            "show 1 2",
            "replay",
            "replay --limit 5",
            "replay x",
            "replay -5",
            "replay 5 --all",
            "replay --status lost",
            "ignore 5",
            "ignore --reason x",
            "resend",
            "resend --all",
            "list --payload",
            "list --limit 0",
            "list --since soon",
        ] {
            assert!(parse(bad).is_none(), "{bad}");
        }
        let words = ["walpost", "dead-letters", "ignore", "5", "--reason", " "];
        assert!(Cli::try_parse_from(words).is_err());
    }
}
