//! Handler `table` with versions: which rows some events delete and write. The result equals that of applying them
//! one by one, but has at most one deletion and one write for each key.
//!
//! | event | it is stale if its version is | otherwise |
//! |---|---|---|
//! | A state | below the row's, or up to the last tombstone's | It replaces the row |
//! | A tombstone | below the row's, or without a row up to the last tombstone's | It deletes the row, and its version is kept |
//!
//! An event that would be stale is *late* instead if the last tombstone [hides](Tombstone::hides) it. A tombstone without a
//! version comes only from an operator's replay, and takes the row's version.
//!
//! # Example
//!
//! The row has version 2. Of the states 1 and 3, the tombstone 4, and the states 4 and 5, state 1 is stale, and state 4 is
//! stale or late. The row is deleted, version 4 is kept, and state 5 is written.

use std::{borrow::Cow, collections::HashMap};

use super::{key::KeyKind, record::ConsumerRecord, rewind::Rewound, tombstone::Tombstone};

/// What the database has of one key. `None` is lower than any version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoredVersions {
    pub row: Option<i64>,
    pub tombstone: Option<Tombstone>,
    /// The highest tombstone that is a dead letter. The old row would make a new state stale, and that retry then delete the row.
    pub failed: Option<Tombstone>,
}

impl StoredVersions {
    pub fn of_tombstone(&self) -> Option<i64> {
        self.tombstone.map(|it| it.version)
    }

    /// Whether an event with this version changes nothing.
    pub fn is_stale(&self, record: &ConsumerRecord, version: i64) -> bool {
        // A restore of the table can bring back a row whose tombstone's version is kept.
        let deletes_row = record.is_tombstone() && self.row.is_some();
        Some(version) < self.row || Some(version) <= self.of_tombstone() && !deletes_row
    }

    /// Returns the tombstone for which a stale event needs an operator.
    pub fn hiding(&self, record: &ConsumerRecord, version: i64) -> Option<Tombstone> {
        // The key is deleted, as the event wants.
        let is_met = record.is_tombstone() && self.row.is_none();
        (self.tombstone).filter(|it| !is_met && it.hides(record, version))
    }
}

/// Some records, grouped by key.
pub struct KeyedRecords<'a> {
    records: &'a [&'a ConsumerRecord],
    /// The first record of each key.
    firsts: Vec<&'a ConsumerRecord>,
    /// The identity of each key, in the same order.
    identities: Vec<Cow<'a, [u8]>>,
    /// For each record, the index of its key in `firsts`.
    key_of: Vec<usize>,
}

/// The deletions come before the writes. Each index is that of a record, and each list of them ascends.
#[derive(Debug, Default)]
pub struct TableChanges<'a> {
    /// A record of each key whose row is deleted.
    pub deleted: Vec<&'a ConsumerRecord>,
    /// The tombstones that are now the last ones of their keys, each with the index of its key.
    pub tombstones: Vec<(usize, Tombstone)>,
    pub written: Vec<usize>,
    pub stale: Vec<usize>,
    /// Each with the version of the tombstone that hides it.
    pub late: Vec<(usize, i64)>,
}

impl<'a> KeyedRecords<'a> {
    /// Fails if a key is no value of this kind.
    pub fn new(records: &'a [&'a ConsumerRecord], kind: KeyKind) -> Result<Self, &'static str> {
        let mut indexes = HashMap::with_capacity(records.len());
        let mut firsts = Vec::with_capacity(records.len());
        let mut identities = Vec::with_capacity(records.len());
        let mut key_of = Vec::with_capacity(records.len());
        for record in records {
            let identity = kind.identity(key(record))?;
            key_of.push(*indexes.entry(identity).or_insert_with_key(|identity| {
                firsts.push(*record);
                identities.push(identity.clone());
                firsts.len() - 1
            }));
        }
        Ok(KeyedRecords {
            records,
            firsts,
            identities,
            key_of,
        })
    }

    /// Returns one record for each key.
    pub fn firsts(&self) -> &[&'a ConsumerRecord] {
        &self.firsts
    }

    pub fn identity(&self, key: usize) -> &[u8] {
        &self.identities[key]
    }

    /// Returns the index of this record's key.
    pub fn key_of(&self, record: usize) -> usize {
        self.key_of[record]
    }

    /// Lists the names under which a tombstone may be kept, each with the index of its key. Release 0.10.0 has used
    /// the record's own spelling.
    pub fn tombstone_names(&self) -> impl Iterator<Item = (usize, &[u8])> {
        let keys = self.firsts.iter().zip(&self.identities).enumerate();
        keys.flat_map(|(index, (first, identity))| {
            let spelling = Some(key(first)).filter(|it| **it != **identity);
            let names = [&**identity].into_iter().chain(spelling);
            names.map(move |name| (index, name))
        })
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
            if let Some((failed, version)) = now.failed.zip(version)
                && !record.is_tombstone()
                && failed.hides(record, version)
            {
                changes.late.push((index, failed.version));
            } else if let Some(version) = version.filter(|it| now.is_stale(record, *it)) {
                // A tombstone without a place would make each earlier state of its key late in a rewind.
                let counts = |it: &Tombstone| it.place.is_some() || !rewound.is_read_again(record);
                match now.hiding(record, version).filter(counts) {
                    Some(tombstone) => changes.late.push((index, tombstone.version)),
                    None => changes.stale.push(index),
                }
            } else if record.is_tombstone() {
                if let Some(version) = version.or(now.row) {
                    Tombstone::of(record, version).raise(&mut now.tombstone);
                }
                now.row = None;
                last_state[key] = None;
                is_deleted[key] = true;
            } else {
                now.row = version;
                last_state[key] = Some(index);
            }
        }
        for (index, first) in self.firsts.iter().enumerate() {
            changes.deleted.extend(is_deleted[index].then_some(first));
            let raised =
                (versions[index].tombstone).filter(|it| Some(*it) != stored[index].tombstone);
            changes.tombstones.extend(raised.map(|it| (index, it)));
        }
        let is_last = |index: &usize| last_state[self.key_of[*index]] == Some(*index);
        changes.written = (0..self.records.len()).filter(is_last).collect();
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

    /// Returns the numbers of stale and of late records.
    fn apply(table: &mut Table, records: &[&ConsumerRecord]) -> (usize, usize) {
        let slot = |record: &ConsumerRecord| usize::from(key(record)[0]);
        let keyed = KeyedRecords::new(records, KeyKind::Exact).unwrap();
        let stored = Vec::from_iter(keyed.firsts().iter().map(|it| table[slot(it)].0));
        let changes = keyed.changes(&stored, Rewound::default());
        for record in changes.deleted {
            table[slot(record)].0.row = None;
            table[slot(record)].1 = None;
        }
        for (key, tombstone) in changes.tombstones {
            table[slot(keyed.firsts()[key])].0.tombstone = Some(tombstone);
        }
        for record in changes.written.into_iter().map(|it| records[it]) {
            table[slot(record)].0.row = record.row_version();
            table[slot(record)].1 = Some(record.offset);
        }
        (changes.stale.len(), changes.late.len())
    }

    proptest! {
        #[test]
        fn a_batch_leaves_what_its_events_leave_one_by_one(
            events in prop::collection::vec((0..3_u8, 0..8_i64, 0..8), 0..40),
            size in 2..20_usize,
        ) {
            // Kind 0 is a tombstone without a version, and 1 one with a version. From kind 5 on a state is a replay.
            let record = |((key, version, kind), offset): ((u8, i64, i32), i64)| ConsumerRecord {
                offset,
                key: Some(vec![key]),
                value: (kind > 1).then(Vec::new),
                headers: Vec::from_iter((kind < 5).then(|| ("wal_position".into(), Some(format!("0/{offset}:1").into())))),
                guard: if kind == 0 { RepeatGuard::Inbox } else { RepeatGuard::RowVersion(version) },
                ..ConsumerRecord::default()
            };
            let records = Vec::from_iter(events.into_iter().zip(0..).map(record));
            let records = Vec::from_iter(&records);
            let mut expected = Table::default();
            let (mut stale, mut late) = (0, 0);
            for record in &records {
                let (versions, shown) = &mut expected[usize::from(key(record)[0])];
                let is_buried = record.row_version().is_some() && record.row_version() <= versions.of_tombstone();
                let has_effect = record.value.is_some() || versions.row.is_some();
                match (record.row_version(), &record.value) {
                    _ if is_buried && has_effect && !record.headers.is_empty() => late += 1,
                    _ if is_buried => stale += 1,
                    (Some(it), _) if versions.row.is_some_and(|row| it < row) => stale += 1,
                    (version, Some(_)) => (versions.row, *shown) = (version, Some(record.offset)),
                    (version, None) => {
                        let tombstone = version.or(versions.row).map(|it| Tombstone::of(record, it));
                        versions.tombstone = tombstone.or(versions.tombstone);
                        (versions.row, *shown) = (None, None);
                    }
                }
            }
            let mut table = Table::default();
            let counts = records.chunks(size).map(|it| apply(&mut table, it));
            let counts = counts.fold((0, 0), |sum, it| (sum.0 + it.0, sum.1 + it.1));
            prop_assert_eq!((table, counts), (expected, (stale, late)));
        }
    }
}
