//! The answer of `find`, as JSON and as lines. `docs/operate/find.md` explains the states.

use std::fmt;

use jiff::Timestamp;
use serde::Serialize;

use crate::{
    base::time::in_utc,
    consume::{
        consumer::TableMode,
        core::effect::{Doubt, Effect},
    },
    os::terminal::one_line,
    tools::audit::{
        gather::find::{
            consumers::{InConsumerTable, Inbox},
            row::ShownColumns,
        },
        judge::verdict::Proof,
    },
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    Delayed,
    Waiting,
    Published,
    DeadLetter,
    Ignored,
    Missing,
    Undone,
    Unknown,
}

#[derive(Clone, Debug, Serialize)]
pub struct Answer {
    pub event_id: String,
    pub state: State,
    pub summary: String,
    pub proof: Option<Proof>,
    pub outbox: Option<String>,
    pub topic: Option<String>,
    pub partition: Option<i32>,
    pub offset: Option<i64>,
    pub key: Option<String>,
    pub position: Option<String>,
    pub row: Option<ShownColumns>,
    /// In state `delayed`, unless it is infinite.
    pub due_at: Option<Timestamp>,
    pub dead_letter: Option<i64>,
    pub dead_letter_status: Option<&'static str>,
    pub consumers: Vec<AtConsumer>,
    /// What to run next.
    pub command: Option<String>,
    pub notes: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ConsumerState {
    Applied,
    DeadLetter,
    Ignored,
    /// `consumer.types` does not list its type.
    Skipped,
    Waiting,
    /// The consumer has read beyond the record, and its inbox or its table does not have the event.
    Passed,
    /// This database has no state of the consumer.
    UnknownConsumer,
    Unknown,
}

#[derive(Clone, Debug, Serialize)]
pub struct AtConsumer {
    pub consumer: String,
    pub topic: String,
    pub state: ConsumerState,
    pub applied_at: Option<Timestamp>,
    pub partition: Option<i32>,
    pub offset: Option<i64>,
    pub dead_letter: Option<i64>,
    pub dead_letter_status: Option<&'static str>,
    /// The inbox also has the events that the consumer has skipped as stale.
    #[serde(skip)]
    pub skips_stale: bool,
    /// What the table of handler `table` has of the event, in words.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub table: Option<String>,
}

impl AtConsumer {
    /// `will_arrive`: the event is in its topic, or on its way there.
    pub fn new(inbox: Inbox, will_arrive: bool) -> AtConsumer {
        let state = match inbox.effect {
            Some(Effect::Ignored) => ConsumerState::Ignored,
            Some(Effect::DeadLetter) => ConsumerState::DeadLetter,
            Some(Effect::Unlisted) => ConsumerState::Skipped,
            Some(Effect::Applied) => ConsumerState::Applied,
            Some(Effect::Undecided(Doubt::SharedId)) => ConsumerState::Unknown,
            _ if !inbox.has_started => ConsumerState::UnknownConsumer,
            _ if inbox.has_passed => ConsumerState::Passed,
            _ if will_arrive => ConsumerState::Waiting,
            _ => ConsumerState::Unknown,
        };
        // The inbox gets the id of a failed event together with its dead letter, so its time is that of the failure.
        let row = inbox.stored.as_ref().and_then(|it| it.row);
        let applied = row.filter(|_| state == ConsumerState::Applied && inbox.letter.is_none());
        AtConsumer {
            state,
            applied_at: applied.and_then(|it| Timestamp::from_millisecond(it.processed_at).ok()),
            partition: inbox.location().map(|it| it.partition),
            offset: inbox.location().map(|it| it.offset),
            dead_letter: inbox.letter.map(|it| it.id),
            dead_letter_status: inbox.letter.map(|it| it.status.name()),
            skips_stale: inbox.skips_stale,
            table: inbox.table.as_ref().map(describe_table),
            consumer: inbox.name,
            topic: inbox.topic_or_queue,
        }
    }
}

impl Answer {
    pub fn is_fault(&self) -> bool {
        matches!(self.state, State::Missing | State::Undone | State::Unknown)
    }

    /// Writes the lines of the consumers, these notes and the next command.
    pub fn write_details<'n>(
        &self,
        f: &mut fmt::Formatter<'_>,
        notes: impl Iterator<Item = &'n String>,
    ) -> fmt::Result {
        for consumer in &self.consumers {
            write_line(f, "consumer", &consumer.to_string())?;
        }
        for note in notes {
            write_line(f, "note", note)?;
        }
        match &self.command {
            Some(command) => write_line(f, "next", command),
            None => Ok(()),
        }
    }
}

fn write_line(f: &mut fmt::Formatter<'_>, name: &str, value: &str) -> fmt::Result {
    write!(f, "\n  {name:9} {}", one_line(value))
}

impl fmt::Display for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&one_line(&self.summary))?;
        let mut line = |name: &str, value: &str| write_line(f, name, value);
        line("event", &self.event_id)?;
        if let Some((row, table)) = self.row.as_ref().zip(self.outbox.as_ref()) {
            let parts = [
                Some(table.clone()),
                row.order_by.as_ref().map(|value| format!("at {value}")),
                row.event_type.as_ref().map(|name| format!("type {name}")),
                row.occurred_at.map(in_utc),
            ];
            let parts: Vec<_> = parts.into_iter().flatten().collect();
            line("row", &parts.join(", "))?;
        }
        let lines = [
            ("topic", &self.topic),
            ("key", &self.key),
            ("position", &self.position),
        ];
        for (name, value) in lines {
            if let Some(value) = value {
                line(name, value)?;
            }
        }
        self.write_details(f, self.notes.iter())
    }
}

impl fmt::Display for AtConsumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.consumer)?;
        self.write_state(f)?;
        self.table
            .iter()
            .try_for_each(|table| write!(f, "; {table}"))
    }
}

fn describe_table(InConsumerTable { table, mode, found }: &InConsumerTable) -> String {
    let what = match (mode, found) {
        (_, Err(why)) => format!("was not searched: {why}"),
        (TableMode::Events, Ok(found)) if found.has_row => "has its row".into(),
        (TableMode::Events, Ok(_)) => "has no row with its id".into(),
        (TableMode::State, Ok(found)) => {
            match (found.versions.row, found.versions.of_tombstone()) {
                (Some(version), _) => format!("has its key at version {version}"),
                (None, Some(version)) => {
                    format!("has lost its key to a tombstone at version {version}")
                }
                (None, None) => "has no version of its key".into(),
            }
        }
    };
    format!("table {table} {what}")
}

impl AtConsumer {
    fn write_state(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let id = self.dead_letter.unwrap_or_default();
        match self.state {
            ConsumerState::Applied => {
                f.write_str(if self.skips_stale {
                    "applied or passed over as stale"
                } else {
                    "applied"
                })?;
                match (self.applied_at, self.dead_letter) {
                    (Some(at), _) => write!(f, " at {}", in_utc(at)),
                    (None, Some(id)) => write!(f, " from dead letter {id}"),
                    (None, None) => Ok(()),
                }
            }
            ConsumerState::DeadLetter => {
                let status = self.dead_letter_status.unwrap_or_default();
                write!(f, "dead letter {id} ({status})")
            }
            ConsumerState::Ignored => write!(f, "dead letter {id} was ignored"),
            ConsumerState::UnknownConsumer => f.write_str(
                "this database does not know the consumer. If it has started in another one, run find with its own configuration",
            ),
            ConsumerState::Skipped => f.write_str("skipped, because `types` does not list its type"),
            ConsumerState::Waiting => f.write_str("not applied yet"),
            ConsumerState::Passed if self.table.is_some() => f.write_str("has read beyond it"),
            ConsumerState::Unknown if self.offset.is_some() => f.write_str(
                "its inbox has the id with another key or time, so the event may have been dropped as a duplicate",
            ),
            ConsumerState::Unknown if self.table.is_some() => f.write_str("not known"),
            ConsumerState::Passed => f.write_str(
                "has read beyond it, and its inbox does not have the id: it is forgotten, or the \
                 consumer began later or uses another id",
            ),
            ConsumerState::Unknown => f.write_str("its inbox does not have the id"),
        }
    }
}
