//! Chooses the rows of one pass, so that an audit of any table fits into `--memory`.
//!
//! Each event has a hash, and a pass takes a range of hashes. It begins with all that no earlier pass
//! took, and lowers the range's end whenever its memory is full.

use crate::tools::audit::judge::{
    event::{Digest, Event, Identity},
    sightings::Sighting,
};

/// The upper half of a hash comes from the key, so that one pass sees the key's whole order.
const KEY_BITS: u64 = !(u32::MAX as u64);

/// What a pass can take.
pub trait InPass {
    /// Returns the digests of the event's key, or of what stands in for that, and of the event itself.
    fn key_and_event(&self) -> (Digest, Digest);
}

impl InPass for Identity {
    fn key_and_event(&self) -> (Digest, Digest) {
        (self.key.unwrap_or(self.id), self.id)
    }
}

impl InPass for Event {
    fn key_and_event(&self) -> (Digest, Digest) {
        self.identity().key_and_event()
    }
}

impl InPass for Sighting {
    fn key_and_event(&self) -> (Digest, Digest) {
        (self.group, self.event)
    }
}

fn hash(event: &impl InPass) -> u64 {
    let (key, event) = event.key_and_event();
    (key.get() & KEY_BITS) | (event.get() & !KEY_BITS)
}

pub struct PassRows<T = Event> {
    first_hash: u64,
    last_hash: u64,
    events: Vec<T>,
    /// The number of events at the last [`PassRows::commit`].
    committed: usize,
    most_events: usize,
}

impl<T: InPass> PassRows<T> {
    pub fn new(first_hash: u64, most_events: usize, expected_rows: usize) -> Self {
        PassRows {
            first_hash,
            last_hash: u64::MAX,
            events: Vec::with_capacity(most_events.min(expected_rows)),
            committed: 0,
            most_events: most_events.max(2),
        }
    }

    pub fn wants(&self, event: impl InPass) -> bool {
        (self.first_hash..=self.last_hash).contains(&hash(&event))
    }

    /// Takes an event that it [`PassRows::wants`].
    pub fn add(&mut self, event: T) {
        self.events.push(event);
        if self.events.len() == self.most_events {
            self.shrink();
        }
    }

    pub fn commit(&mut self) {
        self.committed = self.events.len();
    }

    /// Drops the events since the last commit, because their part of the table will be read again.
    pub fn roll_back(&mut self) {
        self.events.truncate(self.committed);
    }

    /// Returns the first hash of the next pass, if one is needed.
    pub fn next_pass(&self) -> Option<u64> {
        self.last_hash.checked_add(1)
    }

    pub fn into_events(self) -> Vec<T> {
        self.events
    }

    /// Leaves about an eighth of the events to later passes. A key is divided only if it fills the memory alone.
    fn shrink(&mut self) {
        let mut hashes = Vec::from_iter(self.events.iter().map(hash));
        let kept = self.most_events - self.most_events.div_ceil(8);
        let (lower, &mut within_key, _) = hashes.select_nth_unstable(kept);
        let between_keys = within_key & KEY_BITS;
        let keeps_some = |end: &u64| lower.iter().any(|hash| hash < end);
        let Some(end) = [between_keys, within_key].into_iter().find(keeps_some) else {
            // Rows with one id and one key cannot be divided at all.
            self.most_events *= 2;
            return;
        };
        self.last_hash = end - 1;
        let stays = |event: &T| hash(event) < end;
        let committed = &self.events[..self.committed];
        self.committed = committed.iter().filter(|event| stays(event)).count();
        self.events.retain(stays);
    }
}
