//! What a consumer's database has of the records that it has passed. `effect.rs` judges it.

use std::collections::BTreeMap;

use super::table::StoredVersions;
use crate::core::dead_letter::state::Status;

/// The offsets of a partition that the consumer has passed. A partition without a position has none.
#[derive(Clone, Copy, Debug, Default)]
pub struct PassedOffsets {
    pub first: i64,
    pub next: i64,
    /// The consumer may have begun before `first`, because an earlier release has not recorded where.
    pub may_begin_earlier: bool,
}

#[derive(Clone, Debug, Default)]
pub struct ConsumerProgress {
    pub partitions: BTreeMap<i32, PassedOffsets>,
    /// The time of the newest event that the clean-up has removed from the inbox, in any partition.
    pub forgotten_ms: Option<i64>,
}

impl ConsumerProgress {
    pub fn passed(&self, partition: i32) -> PassedOffsets {
        self.partitions.get(&partition).copied().unwrap_or_default()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RecordPosition {
    pub partition: i32,
    pub offset: i64,
}

#[derive(Clone, Copy, Debug)]
pub struct InboxRow {
    pub record: RecordPosition,
    /// In milliseconds since 1970.
    pub processed_at: i64,
}

#[derive(Clone, Copy, Debug)]
pub struct StoredLetter {
    pub id: i64,
    pub record: RecordPosition,
    pub status: Status,
    pub is_older_than_inbox: bool,
}

/// What the inbox and the dead letters have under one name.
#[derive(Clone, Debug, Default)]
pub struct NamedEntry {
    /// The event's id, or its longer name.
    pub name: String,
    pub scope: Option<String>,
    pub key_hash: Option<i32>,
    /// The time of the event that was stored under the name.
    pub at_ms: i64,
    pub row: Option<InboxRow>,
    pub letter: Option<StoredLetter>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct KeyInTable {
    pub has_row: bool,
    pub versions: StoredVersions,
}

/// What one snapshot of the database has of a record.
#[derive(Clone, Debug, Default)]
pub struct Trace {
    /// A dead letter that was made of this very record, whatever its name is.
    pub own_letter: Option<StoredLetter>,
    /// The entry under the event's name. If an event with another key has its id, and the event has no entry of its own, it is
    /// the entry of that one.
    pub entry: Option<NamedEntry>,
    /// `None`: the handler is no table, the record has an unresolved dead letter, or no key or id that fits the column.
    pub table: Option<KeyInTable>,
}

impl Trace {
    /// Returns the event's dead letter. Of two, one that is open or ignored counts.
    pub fn letter(&self) -> Option<StoredLetter> {
        let named = self.entry.as_ref().and_then(|it| it.letter);
        let letters = self.own_letter.into_iter().chain(named);
        letters.min_by_key(|it| it.status == Status::Resolved)
    }

    /// Returns the status of an open or ignored dead letter.
    pub fn unresolved(&self) -> Option<Status> {
        Some(self.letter()?.status).filter(|it| *it != Status::Resolved)
    }
}
