//! The messages of one topic that the sink has accepted, in an order that lets each key have one
//! message unconfirmed.
//!
//! The oldest message of a key is its *head*. A head is in `ready`, in `alone`, or in flight. The
//! key's later messages are in `behind`, which has an entry exactly while the key has a head.

use std::{
    collections::{HashMap, VecDeque, hash_map},
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
};

use super::message::Message;
use crate::core::ledger::Seq;

pub struct Entry {
    pub seq: Seq,
    /// The hash of the key. Two keys with one hash share an order, which is harmless.
    pub key: Option<u64>,
    pub message: Message,
    /// It has failed before, perhaps for a fault of its own.
    pub is_suspect: bool,
}

pub fn hash_key(key: &[u8]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(key)
}

#[derive(Default)]
pub struct KeyQueue {
    ready: VecDeque<Entry>,
    /// Heads that wait for a channel of their own.
    alone: VecDeque<Entry>,
    behind: HashMap<u64, VecDeque<Entry>>,
}

impl KeyQueue {
    pub fn push(&mut self, entry: Entry) {
        match entry.key.map(|key| self.behind.entry(key)) {
            Some(hash_map::Entry::Occupied(mut later)) => return later.get_mut().push_back(entry),
            Some(hash_map::Entry::Vacant(free)) => drop(free.insert(VecDeque::new())),
            None => {}
        }
        self.ready.push_back(entry);
    }

    /// Returns the next head for which `may_share` holds, and sets aside those before it.
    pub fn next_shared(&mut self, may_share: impl Fn(&Entry) -> bool) -> Option<Entry> {
        while let Some(entry) = self.ready.pop_front() {
            if may_share(&entry) {
                return Some(entry);
            }
            self.alone.push_back(entry);
        }
        None
    }

    pub fn next_alone(&mut self) -> Option<Entry> {
        self.alone.pop_front()
    }

    /// Lets [`Self::next_shared`] decide again about the heads that were set aside.
    pub fn reconsider(&mut self) {
        while let Some(entry) = self.alone.pop_back() {
            self.ready.push_front(entry);
        }
    }

    /// Takes back a head that must be sent again.
    pub fn retry(&mut self, head: Entry) {
        self.ready.push_back(head);
    }

    /// Makes the next message of the key its head.
    pub fn advance(&mut self, key: Option<u64>) {
        if let Some(hash_map::Entry::Occupied(mut later)) = key.map(|key| self.behind.entry(key)) {
            match later.get_mut().pop_front() {
                Some(next) => self.ready.push_back(next),
                None => drop(later.remove()),
            }
        }
    }

    /// Removes the messages behind a head that has left the sink without arriving.
    pub fn drop_key(&mut self, key: Option<u64>, dropped: &mut Vec<Seq>) {
        let later = key.and_then(|key| self.behind.remove(&key));
        dropped.extend(later.iter().flatten().map(|entry| entry.seq));
    }

    /// Removes all messages that are not in flight.
    pub fn drop_unsent(&mut self, dropped: &mut Vec<Seq>) {
        let (ready, alone) = (
            std::mem::take(&mut self.ready),
            std::mem::take(&mut self.alone),
        );
        for head in ready.into_iter().chain(alone) {
            dropped.push(head.seq);
            self.drop_key(head.key, dropped);
        }
        for later in self.behind.values_mut() {
            dropped.extend(later.drain(..).map(|entry| entry.seq));
        }
    }

    pub fn has_unsent_head(&self) -> bool {
        !self.ready.is_empty() || !self.alone.is_empty()
    }
}
