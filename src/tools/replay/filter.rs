//! Leaves out of a replay the rows of other topics, and those whose delivery belongs to the publisher's dead letters.

use std::collections::{BTreeMap, HashSet};

use super::age::InboxAge;
use crate::core::{
    dead_letter::reread::EventsWithDeadLetter,
    record::{mapper::Mapper, row::OutboxRow, shape::Shape},
    wal::pgoutput::Tuple,
};

/// Rows are counted for at most this many topics, because a template can yield any number of names.
const MAX_TOPICS: usize = 100;

#[derive(Default)]
pub struct Filter {
    /// The only topic to replay.
    topic: Option<String>,
    /// Topic and key of each held key of the table.
    held: HashSet<(String, Vec<u8>)>,
    /// Events whose dead letters are open or ignored.
    with_dead_letter: EventsWithDeadLetter,
    inbox_age: Option<InboxAge>,
    mapper: Mapper,
    counts: Counts,
    /// The number of rows that passed, by topic.
    topics: BTreeMap<String, u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Filtered {
    Passes,
    OtherTopic,
    /// The row's key is held, and the row must not overtake the key's dead letters.
    Held,
    /// The row has a dead letter itself.
    DeadLetter,
}

/// The rows that a filter has seen.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// The number of rows, except those of other topics.
    pub rows: u64,
    pub other_topics: u64,
    pub held: u64,
    pub dead_letters: u64,
    /// The rows that passed, and that a consumer's inbox may have forgotten.
    pub older_than_keep: u64,
}

impl Counts {
    pub fn left_out(self) -> u64 {
        self.held + self.dead_letters
    }
}

impl Filter {
    pub fn new(
        topic: Option<String>,
        held: HashSet<(String, Vec<u8>)>,
        with_dead_letter: EventsWithDeadLetter,
        inbox_age: InboxAge,
    ) -> Filter {
        Filter {
            topic,
            held,
            with_dead_letter,
            inbox_age: Some(inbox_age),
            ..Filter::default()
        }
    }

    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Warns of the rows so far that a consumer may have forgotten, if there are any. `rows` names or counts them.
    pub fn describe_old_rows(&self, rows: &str) -> Option<String> {
        let age = self.inbox_age.filter(|_| self.counts.older_than_keep > 0)?;
        Some(age.describe(rows))
    }

    pub fn into_topics(self) -> BTreeMap<String, u64> {
        self.topics
    }

    /// Classifies a row and counts it.
    pub fn apply(&mut self, shape: &Shape, tuple: &[u8]) -> Filtered {
        let row = OutboxRow::new(shape, Tuple::from_bytes(tuple)).ok();
        // An unreadable row passes, so that the replay reports its failure.
        let filtered = row
            .as_ref()
            .map_or(Filtered::Passes, |row| self.classify_row(row));
        self.counts.rows += u64::from(filtered != Filtered::OtherTopic);
        match filtered {
            Filtered::Passes => row.iter().for_each(|row| self.count_passed(row)),
            Filtered::OtherTopic => self.counts.other_topics += 1,
            Filtered::Held => self.counts.held += 1,
            Filtered::DeadLetter => self.counts.dead_letters += 1,
        }
        filtered
    }

    fn count_passed(&mut self, row: &OutboxRow<'_>) {
        let is_old = self.inbox_age.is_some_and(|age| age.may_be_forgotten(row));
        self.counts.older_than_keep += u64::from(is_old);
        let Ok(topic) = self.mapper.topic(row) else {
            return;
        };
        if let Some(rows) = self.topics.get_mut(topic) {
            *rows += 1;
        } else if self.topics.len() < MAX_TOPICS {
            self.topics.insert(topic.to_owned(), 1);
        }
    }

    /// Classifies a row without counting it.
    pub fn classify_row(&mut self, row: &OutboxRow<'_>) -> Filtered {
        if self.topic.is_some() && self.mapper.topic(row).ok() != self.topic.as_deref() {
            return Filtered::OtherTopic;
        }
        if self.held.is_empty() && self.with_dead_letter.is_empty() {
            return Filtered::Passes;
        }
        let key = self.mapper.key(row).ok().flatten().map(<[u8]>::to_vec);
        if let Some(key) = key {
            let topic = self.mapper.topic(row).unwrap_or_default().to_owned();
            if self.held.contains(&(topic, key)) {
                return Filtered::Held;
            }
        }
        match self.with_dead_letter.of(row) {
            Some(_) => Filtered::DeadLetter,
            None => Filtered::Passes,
        }
    }
}
