//! Handler `table` with versions: which rows some events delete and write. The result equals that of applying them
//! one by one, but has at most one deletion and one write for each key.
//!
//! | event | it is stale if its version is | otherwise |
//! |---|---|---|
//! | A state | below the row's, or up to the last tombstone's | It replaces the row |
//! | A tombstone | below the row's, or without a row up to the last tombstone's | It deletes the row, and its version is kept |
//! | A tombstone without a version | never, as the inbox drops its repeats | It deletes the row, whose version is kept |
//!
//! After a rewind, a tombstone without a version can meet the row of a later state. It then keeps no version, so that this
//! state is written again.
//!
//! # Example
//!
//! The row has version 2. Of the states 1 and 3, the tombstone 4, and the states 4 and 5, the states 1 and 4 are stale.
//! The row is deleted, version 4 is kept, and state 5 is written.

use std::collections::HashMap;

use super::{record::ConsumerRecord, rewind::Rewound};

/// What the database has of one key. `None` is lower than any version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoredVersions {
    pub row: Option<i64>,
    pub tombstone: Option<i64>,
}

/// Some records, grouped by key.
pub struct KeyedRecords<'a> {
    records: &'a [&'a ConsumerRecord],
    /// The first record of each key.
    firsts: Vec<&'a ConsumerRecord>,
    /// For each record, the index of its key in `firsts`.
    key_of: Vec<usize>,
}

/// The deletions come before the writes.
#[derive(Debug, Default)]
pub struct TableChanges<'a> {
    /// A record of each key whose row is deleted.
    pub deleted: Vec<&'a ConsumerRecord>,
    /// The keys whose tombstones' versions rise, with those versions.
    pub tombstones: Vec<(&'a [u8], i64)>,
    /// In the order of the partition.
    pub written: Vec<&'a ConsumerRecord>,
    /// The indexes of the stale records.
    pub stale: Vec<usize>,
}

impl<'a> KeyedRecords<'a> {
    pub fn new(records: &'a [&'a ConsumerRecord]) -> Self {
        let mut indexes = HashMap::with_capacity(records.len());
        let mut firsts = Vec::with_capacity(records.len());
        let index_of = |record: &&'a ConsumerRecord| {
            *indexes.entry(key(record)).or_insert_with(|| {
                firsts.push(*record);
                firsts.len() - 1
            })
        };
        let key_of = records.iter().map(index_of).collect();
        KeyedRecords {
            records,
            firsts,
            key_of,
        }
    }

    /// Returns one record for each key.
    pub fn firsts(&self) -> &[&'a ConsumerRecord] {
        &self.firsts
    }

    /// `stored` has an entry for each of [`KeyedRecords::firsts`].
    pub fn changes(&self, stored: &[StoredVersions], rewound: Rewound) -> TableChanges<'a> {
        let mut changes = TableChanges::default();
        let mut versions = stored.to_vec();
        let mut last_state = vec![None; stored.len()];
        let mut is_deleted = vec![false; stored.len()];
        for (index, (record, &key)) in self.records.iter().zip(&self.key_of).enumerate() {
            let now = &mut versions[key];
            let version = record.row_version();
            // A restore of the table can bring back a row whose tombstone's version is kept.
            let deletes_row = record.value.is_none() && now.row.is_some();
            let is_buried = version <= now.tombstone && !deletes_row;
            if version.is_some() && (version < now.row || is_buried) {
                changes.stale.push(index);
            } else if record.value.is_some() {
                now.row = version;
                last_state[key] = Some(index);
            } else {
                let of_row = now.row.filter(|_| !rewound.is_read_again(record));
                now.tombstone = now.tombstone.max(version.or(of_row));
                now.row = None;
                last_state[key] = None;
                is_deleted[key] = true;
            }
        }
        for (index, first) in self.firsts.iter().enumerate() {
            changes.deleted.extend(is_deleted[index].then_some(first));
            let tombstone = versions[index].tombstone;
            let raised = tombstone.filter(|_| tombstone > stored[index].tombstone);
            changes
                .tombstones
                .extend(raised.map(|version| (key(first), version)));
        }
        let is_last = |index: &usize| last_state[self.key_of[*index]] == Some(*index);
        let written = (0..self.records.len()).filter(is_last);
        changes.written = written.map(|index| self.records[index]).collect();
        changes
    }
}

/// The parser has made each record without a key invalid.
pub fn key(record: &ConsumerRecord) -> &[u8] {
    record.key.as_deref().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::consume::core::RepeatGuard;

    /// For each of three keys: its versions, and the offset of the record that its row shows.
    type Table = [(StoredVersions, Option<i64>); 3];

    fn apply(table: &mut Table, records: &[&ConsumerRecord]) -> usize {
        let slot = |record: &ConsumerRecord| usize::from(key(record)[0]);
        let keyed = KeyedRecords::new(records);
        let stored = Vec::from_iter(keyed.firsts().iter().map(|it| table[slot(it)].0));
        let changes = keyed.changes(&stored, Rewound::default());
        for record in changes.deleted {
            table[slot(record)].0.row = None;
            table[slot(record)].1 = None;
        }
        for (key, version) in changes.tombstones {
            table[usize::from(key[0])].0.tombstone = Some(version);
        }
        for record in changes.written {
            table[slot(record)].0.row = record.row_version();
            table[slot(record)].1 = Some(record.offset);
        }
        changes.stale.len()
    }

    proptest! {
        #[test]
        fn a_batch_leaves_what_its_events_leave_one_by_one(
            events in prop::collection::vec((0..3_u8, 0..8_i64, 0..8), 0..40),
            size in 2..20_usize,
        ) {
            // Kind 0 is a tombstone without a version, and 1 one with a version.
            let record = |((key, version, kind), offset): ((u8, i64, i32), i64)| ConsumerRecord {
                offset,
                key: Some(vec![key]),
                value: (kind > 1).then(Vec::new),
                guard: if kind == 0 { RepeatGuard::Inbox } else { RepeatGuard::RowVersion(version) },
                ..ConsumerRecord::default()
            };
            let records = Vec::from_iter(events.into_iter().zip(0..).map(record));
            let records = Vec::from_iter(&records);
            let mut expected = Table::default();
            let mut stale = 0;
            for record in &records {
                let (versions, shown) = &mut expected[usize::from(key(record)[0])];
                match (record.row_version(), &record.value) {
                    (Some(it), _) if versions.row.is_some_and(|row| it < row) => stale += 1,
                    (Some(it), _) if versions.tombstone.is_some_and(|gone| it <= gone) => stale += 1,
                    (version, Some(_)) => (versions.row, *shown) = (version, Some(record.offset)),
                    (version, None) => {
                        versions.tombstone = version.or(versions.row).or(versions.tombstone);
                        (versions.row, *shown) = (None, None);
                    }
                }
            }
            let mut table = Table::default();
            let skipped: usize = records.chunks(size).map(|it| apply(&mut table, it)).sum();
            prop_assert_eq!((table, skipped), (expected, stale));
        }
    }
}
