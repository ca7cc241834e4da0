//! Rows that an operator asks for once more and that stay out, because they are a matter of their dead letters.

use std::collections::HashSet;

use crate::core::{
    dead_letter::again::WithDeadLetter,
    record::{mapper::Mapper, relation::Shape, row::OutboxRow},
    wal::pgoutput::Tuple,
};

#[derive(Default)]
pub struct Filter {
    /// Topic and key of each held key of the table.
    pub held: HashSet<(String, Vec<u8>)>,
    /// Events whose letters are open or ignored.
    pub letters: WithDeadLetter,
    mapper: Mapper,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Filtered {
    Passes,
    /// Its key is held: it may not overtake what comes before it.
    Held,
    /// It is a dead letter itself.
    DeadLetter,
}

impl Filter {
    pub fn new(held: HashSet<(String, Vec<u8>)>, letters: WithDeadLetter) -> Filter {
        Filter {
            held,
            letters,
            mapper: Mapper::default(),
        }
    }

    pub fn apply(&mut self, shape: &Shape, tuple: &[u8]) -> Filtered {
        if self.held.is_empty() && self.letters.is_empty() {
            return Filtered::Passes;
        }
        let Ok(row) = OutboxRow::new(shape, Tuple::from_bytes(tuple)) else {
            return Filtered::Passes;
        };
        let key = self.mapper.key(&row).ok().flatten().map(<[u8]>::to_vec);
        if let Some(key) = key {
            let topic = self.mapper.topic(&row).unwrap_or_default().to_owned();
            if self.held.contains(&(topic, key)) {
                return Filtered::Held;
            }
        }
        match self.letters.of(&row) {
            Some(_) => Filtered::DeadLetter,
            None => Filtered::Passes,
        }
    }
}
