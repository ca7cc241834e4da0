//! What a consumer's database has of the records that it has passed, as `walpost audit` reads it.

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

/// What the inbox and the dead letters have under one name.
#[derive(Clone, Copy, Debug)]
pub struct NamedEntry {
    pub key_hash: Option<i32>,
    /// The time of the event that was stored under the name.
    pub at_ms: i64,
    pub letter: Option<Status>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct KeyInTable {
    pub has_row: bool,
    pub versions: StoredVersions,
}

/// What one snapshot of the database has of a record.
#[derive(Clone, Copy, Debug, Default)]
pub struct Trace {
    /// The status of a dead letter that was made of this very record, whatever its name is.
    pub own_letter: Option<Status>,
    /// The entry under the event's name. If an event with another key has its id, and the event has no entry of its own, it is
    /// the entry of that one.
    pub entry: Option<NamedEntry>,
    /// `None`: the handler is no table, the record is invalid or has a dead letter, or its key does not fit the column.
    pub table: Option<KeyInTable>,
}

impl Trace {
    pub fn has_unresolved_letter(&self) -> bool {
        let letters = [self.own_letter, self.entry.and_then(|it| it.letter)];
        letters
            .into_iter()
            .flatten()
            .any(|it| it != Status::Resolved)
    }
}
