//! What is kept of a table's row. An audit holds millions, so an [`Event`] has digests instead of text.

use std::{
    hash::{DefaultHasher, Hash, Hasher as _},
    num::NonZeroU64,
};

use super::verdict::{Absence, AfterFailover, Evidence, InDeadLetters, InSlot, InTable};

/// A hash that is the same in every pass. An `Option` of it takes no more room.
pub type Digest = NonZeroU64;

pub fn digest(value: impl Hash) -> Digest {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    Digest::new(hasher.finish()).unwrap_or(Digest::MIN)
}

/// Returns the key that another producer's record must have to count as that of a row. Its ids may be of another
/// sequence, so a record with another key must not hide a loss. A row from before the slot cannot be lost by walpost,
/// and its producer may have chosen other keys.
pub fn required_key(key: Option<Digest>, is_encoded: bool, is_before_slot: bool) -> Option<Digest> {
    key.filter(|_| !is_encoded && !is_before_slot)
}

/// A topic's index in the list of the compared topics.
pub type TopicIndex = u16;

/// An `Option<i64>` in half its size. It sorts like one, with `None` first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PackedOption(i64);

impl PackedOption {
    pub fn new(value: Option<i64>) -> PackedOption {
        PackedOption(value.unwrap_or(i64::MIN))
    }

    pub fn get(self) -> Option<i64> {
        (self.0 != i64::MIN).then_some(self.0)
    }
}

/// Rows with the same identity are one event: some libraries write a row for each handler.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Identity {
    pub id: Digest,
    pub topic: TopicIndex,
    pub key: Option<Digest>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Partitioning {
    /// The key's hash, modulo the number of partitions.
    ByHash(u32),
    ByColumn(i32),
    /// A schema encodes the key, so the row shows neither the record's key nor its partition.
    ByEncodedKey,
    Random,
}

/// What the dead letters and the slot say about a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowState {
    /// The row has an open or ignored dead letter, so the slot does not matter.
    DeadLetter,
    SlotNotRead,
    Slot(InSlot),
}

#[derive(Clone, Copy, Debug, Default)]
pub struct ContentDigests {
    pub value: u32,
    pub headers: u32,
}

#[derive(Clone, Copy, Debug)]
pub struct Event {
    pub id: Digest,
    pub topic: TopicIndex,
    pub key: Option<Digest>,
    pub partitioning: Partitioning,
    /// The row's number, else its time, else its transaction. It rises roughly with the commits.
    pub row_order: PackedOption,
    /// The row's own time, which its record has as its timestamp.
    pub time_ms: PackedOption,
    /// Orders the events of one aggregate if their records have no WAL position.
    pub version: PackedOption,
    /// A number for the aggregate's type, because aggregates of two types can share a key.
    pub aggregate_type: u8,
    /// Filled only for `--values`.
    pub content: ContentDigests,
    pub state: RowState,
    pub is_before_slot: bool,
    pub is_tombstone: bool,
    /// A second read did not find the row. Later rows of its key may have been deleted before the first one came to them.
    pub is_deleted: bool,
    /// Counts up to 255.
    pub record_count: u8,
    /// The check of order does not see all its records: one was replayed, or it has several rows.
    pub is_partly_unchecked: bool,
}

impl Event {
    pub fn identity(&self) -> Identity {
        let Event { id, topic, key, .. } = *self;
        Identity { id, topic, key }
    }

    pub fn is_same(&self, other: &Event) -> bool {
        self.identity() == other.identity()
    }

    /// Returns the key that another producer's record must have to count as this event's.
    pub fn required_key(&self) -> Option<Digest> {
        let is_encoded = self.partitioning == Partitioning::ByEncodedKey;
        required_key(self.key, is_encoded, self.is_before_slot)
    }

    /// Returns whether the slot has passed the row, whoever moved it there.
    pub fn is_confirmed(&self) -> bool {
        matches!(
            self.state,
            RowState::Slot(InSlot::Confirmed | InSlot::MaybeSkipped)
        )
    }

    pub fn is_waiting(&self) -> bool {
        self.state == RowState::Slot(InSlot::Waiting)
    }

    /// Returns the event's partition in a topic with `count` partitions, if the row shows it.
    pub fn partition(&self, count: usize) -> Option<i32> {
        match self.partitioning {
            Partitioning::ByColumn(partition) => Some(partition),
            Partitioning::ByHash(hash) => hash.checked_rem(count as u32).map(u32::cast_signed),
            Partitioning::ByEncodedKey | Partitioning::Random => None,
        }
    }

    /// Returns an audit's evidence. An audit reads the dead letters of all shards at once, and asks no consumer.
    pub fn evidence(&self, absence: Option<Absence>) -> Evidence {
        let (dead_letter, slot) = match self.state {
            RowState::DeadLetter => (InDeadLetters::OpenOrIgnored, None),
            RowState::SlotNotRead => (InDeadLetters::Absent, None),
            RowState::Slot(slot) => (InDeadLetters::Absent, Some(slot)),
        };
        Evidence {
            table: if self.is_before_slot {
                InTable::BeforeSlot
            } else {
                InTable::Row
            },
            shares_id: false,
            has_record: self.record_count > 0,
            failover: AfterFailover::Unaffected,
            dead_letter: Some(dead_letter),
            has_read_likely_records: true,
            slot,
            absence,
            is_consumed: Some(false),
            dead_letter_of_other_shard: Some(InDeadLetters::Absent),
        }
    }
}
