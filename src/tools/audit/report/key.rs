//! The answer of `find --key`, as JSON and as lines.

use std::fmt;

use serde::Serialize;

use super::answer::Answer;
use crate::{
    base::time::in_utc,
    config::Config,
    os::terminal::{one_line, quantity},
    tools::audit::gather::find::key::{MOST_OF_TABLE, Omission, RowsOfKey},
};

#[derive(Debug, Serialize)]
pub struct KeyAnswer {
    pub key: String,
    pub summary: String,
    /// Table by table, each newest first.
    pub events: Vec<Answer>,
    /// A table has older rows of the key than the listed ones.
    pub has_older_events: bool,
    /// Each table was searched until it had given its newest rows. Otherwise `notes` say what was left out.
    pub is_complete: bool,
    pub notes: Vec<String>,
}

impl KeyAnswer {
    pub fn new(config: &Config, key: String, events: Vec<Answer>, found: &RowsOfKey) -> KeyAnswer {
        let is_complete = found.omissions.is_empty();
        let mut summary = match events.len() {
            0 => "no event with this key was found".to_owned(),
            count => format!("{}, newest first", quantity(count as u64, "event")),
        };
        if !is_complete {
            summary += "; the search was cut short";
        }
        let mut notes = Vec::from_iter(found.omissions.iter().map(omission_note));
        for table in &found.with_older_rows {
            notes.push(format!(
                "table {table} has older rows of this key than these {MOST_OF_TABLE}: select their ids there, and find each by its id"
            ));
        }
        let has_events_without_row = config
            .outbox
            .iter()
            .any(|it| it.delayed.is_some() || it.messages);
        if events.is_empty() || has_events_without_row {
            notes.push(WITHOUT_ROW.into());
        }
        KeyAnswer {
            key,
            summary,
            events,
            has_older_events: !found.with_older_rows.is_empty(),
            is_complete,
            notes,
        }
    }

    pub fn is_fault(&self) -> bool {
        !self.is_complete || self.events.is_empty() || self.events.iter().any(Answer::is_fault)
    }
}

const WITHOUT_ROW: &str = "only rows of the outbox tables are searched by key. An event whose row was deleted, that is still \
    delayed, or that came from walpost.emit is found only by its id";

fn omission_note(omission: &Omission) -> String {
    match omission {
        Omission::OutOfTime { table, index } => {
            let index = index.as_ref().map(|fix| format!(", or {fix}"));
            format!(
                "the time ran out in table {table}, so it may have further events of this key: raise --timeout{}",
                index.unwrap_or_default()
            )
        }
        Omission::NotBegun { first, tables } => format!(
            "the limit on time or events left out {}, from {first} on",
            quantity(*tables as u64, "table")
        ),
        Omission::RowsWithoutId { table } => {
            format!("table {table} has rows of this key without an event id, which are not listed")
        }
        Omission::Failure(error) => format!("{error:#}"),
    }
}

impl fmt::Display for KeyAnswer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&one_line(&format!("key {}: {}", self.key, self.summary)))?;
        let has_several_tables = self
            .events
            .windows(2)
            .any(|pair| pair[0].outbox != pair[1].outbox);
        let mut previous_notes: &[String] = &[];
        for event in &self.events {
            let row = event.row.as_ref();
            let parts = [
                Some(event.event_id.clone()),
                row.and_then(|row| row.occurred_at).map(in_utc),
                row.and_then(|row| row.event_type.clone()),
                event.outbox.clone().filter(|_| has_several_tables),
            ];
            let parts = Vec::from_iter(parts.into_iter().flatten().map(|part| one_line(&part)));
            write!(f, "\n{}\n  {}", parts.join("  "), one_line(&event.summary))?;
            // A note on the slot or the topic would otherwise stand under each event.
            let notes = event
                .notes
                .iter()
                .filter(|note| !previous_notes.contains(note));
            event.write_details(f, notes)?;
            previous_notes = &event.notes;
        }
        for note in &self.notes {
            write!(f, "\nnote: {}", one_line(note))?;
        }
        Ok(())
    }
}
