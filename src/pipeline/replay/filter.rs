//! Leaves out of a replay the rows whose delivery belongs to the publisher's dead letters.

use std::collections::HashSet;

use crate::core::{
    dead_letter::reread::WithDeadLetter,
    record::{mapper::Mapper, relation::Shape, row::OutboxRow},
    wal::pgoutput::Tuple,
};

#[derive(Default)]
pub struct Filter {
    /// Topic and key of each held key of the table.
    held: HashSet<(String, Vec<u8>)>,
    /// Events whose dead letters are open or ignored.
    letters: WithDeadLetter,
    mapper: Mapper,
    counts: Counts,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Filtered {
    Passes,
    /// The row's key is held, and the row must not overtake the key's dead letters.
    Held,
    /// The row has a dead letter itself.
    DeadLetter,
}

/// The rows that a filter has seen.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    pub rows: u64,
    pub held: u64,
    pub dead_letters: u64,
}

impl Counts {
    pub fn left_out(self) -> u64 {
        self.held + self.dead_letters
    }
}

impl Filter {
    pub fn new(held: HashSet<(String, Vec<u8>)>, letters: WithDeadLetter) -> Filter {
        Filter {
            held,
            letters,
            ..Filter::default()
        }
    }

    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Classifies a row and counts it.
    pub fn apply(&mut self, shape: &Shape, tuple: &[u8]) -> Filtered {
        let filtered = self.classify(shape, tuple);
        self.counts.rows += 1;
        match filtered {
            Filtered::Passes => {}
            Filtered::Held => self.counts.held += 1,
            Filtered::DeadLetter => self.counts.dead_letters += 1,
        }
        filtered
    }

    fn classify(&mut self, shape: &Shape, tuple: &[u8]) -> Filtered {
        if self.held.is_empty() && self.letters.is_empty() {
            return Filtered::Passes;
        }
        OutboxRow::new(shape, Tuple::from_bytes(tuple))
            .map_or(Filtered::Passes, |row| self.classify_row(&row))
    }

    /// Classifies a row without counting it.
    pub fn classify_row(&mut self, row: &OutboxRow<'_>) -> Filtered {
        let key = self.mapper.key(row).ok().flatten().map(<[u8]>::to_vec);
        if let Some(key) = key {
            let topic = self.mapper.topic(row).unwrap_or_default().to_owned();
            if self.held.contains(&(topic, key)) {
                return Filtered::Held;
            }
        }
        match self.letters.of(row) {
            Some(_) => Filtered::DeadLetter,
            None => Filtered::Passes,
        }
    }
}
