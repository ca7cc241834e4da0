//! Collects the settled rows of the tables whose rows are marked as sent. An *entry* names one row by the texts of its `order_by`
//! and its event id. Only a row whose entry was stored in `walpost.to_mark` is marked.
//!
//! # Invariants
//!
//! - The entries of all rows before an LSN are stored by the check that verifies it, and so before the slot passes them.
//! - A backfill stores them before it saves its progress.
//! - So a new stream may forget the entries that are left: their rows come again.
//!
//! # Example
//!
//! Rows 1 and 2 are acknowledged, and a check takes their batch along. Row 3 is acknowledged, and that check fails. The next one
//! takes both batches. When it has succeeded, the buffer is empty.

use std::{collections::HashMap, sync::Arc};

use super::{OpenRow, RowContent};
use crate::{
    base::table_name::TableName,
    core::{
        record::{
            mapping::{Mapping, Role},
            row::{Origin, OutboxRow, Reread},
            shape::Shape,
        },
        wal::pgoutput::Tuple,
    },
};

const BATCH_ENTRIES: u32 = 5_000;

/// New entries of this size request a check.
const STORE_AT_BYTES: usize = 4 << 20;

/// Reading pauses while the entries that are not stored have this size.
const FULL_AT_BYTES: usize = 16 << 20;

/// Entries of one table, which become one row of `walpost.to_mark`.
#[derive(Debug)]
pub struct EntryBatch {
    mapping: Arc<Mapping>,
    entries: u32,
    /// The elements of two arrays in PostgreSQL's syntax, each with a comma before it.
    order_values: Vec<u8>,
    event_ids: Vec<u8>,
}

impl EntryBatch {
    fn new(mapping: Arc<Mapping>) -> Self {
        EntryBatch {
            mapping,
            entries: 0,
            order_values: Vec::new(),
            event_ids: Vec::new(),
        }
    }

    pub fn mapping(&self) -> &Mapping {
        &self.mapping
    }

    pub fn entries(&self) -> u32 {
        self.entries
    }

    /// Returns the values of `order_by` and the event ids, as the texts of two arrays.
    pub fn arrays(&self) -> [String; 2] {
        [&self.order_values, &self.event_ids]
            .map(|elements| format!("{{{}}}", String::from_utf8_lossy(&elements[1..])))
    }

    fn bytes(&self) -> usize {
        self.order_values.len() + self.event_ids.len()
    }

    fn take(&mut self) -> Arc<EntryBatch> {
        let empty = EntryBatch::new(self.mapping.clone());
        Arc::new(std::mem::replace(self, empty))
    }
}

fn push_element(elements: &mut Vec<u8>, value: &[u8]) {
    elements.extend_from_slice(b",\"");
    for &byte in value {
        if matches!(byte, b'"' | b'\\') {
            elements.push(b'\\');
        }
        elements.push(byte);
    }
    elements.push(b'"');
}

/// The entries that are not stored yet.
#[derive(Debug, Default)]
pub struct Entries {
    /// The batch that is being filled, for each table with the two keys.
    open: HashMap<TableName, EntryBatch>,
    /// The complete batches, oldest first.
    closed: Vec<Arc<EntryBatch>>,
    /// How many of those are being stored.
    storing: usize,
    bytes: usize,
    /// The part of `bytes` that no attempt has tried to store.
    new_bytes: usize,
}

impl Entries {
    pub fn new(mappings: &[Arc<Mapping>]) -> Self {
        let marked = mappings.iter().filter(|it| it.unsent.is_some());
        let open = marked.map(|it| (it.table.clone(), EntryBatch::new(it.clone())));
        Entries {
            open: open.collect(),
            ..Entries::default()
        }
    }

    /// Adds a row that the broker has acknowledged. Only such a row of a replay gets an entry.
    #[inline]
    pub(super) fn on_acknowledged(&mut self, row: &OpenRow) {
        match (row.origin, &row.content) {
            (Origin::Table(Reread::Replay), RowContent::Tuple { shape, tuple }) => {
                if shape.mapping.unsent.is_some() {
                    self.add_tuple(shape, Tuple::from_bytes(tuple));
                }
            }
            _ => self.on_settled(row),
        }
    }

    /// Adds a row that was settled. A dead letter that was sent again got its entry when it was stored.
    #[inline]
    pub(super) fn on_settled(&mut self, row: &OpenRow) {
        if let RowContent::Tuple { shape, tuple } = &row.content
            && row.letter.is_none()
        {
            self.add_row(row.origin, shape, Tuple::from_bytes(tuple));
        }
    }

    /// Adds a row of the stream or of a table. This serves those that are never opened too, such as one that has a dead letter.
    #[inline]
    pub fn add_row(&mut self, origin: Origin, shape: &Shape, tuple: Tuple<'_>) {
        if shape.mapping.unsent.is_none() {
            return;
        }
        // A replay stores no dead letter, so nothing would keep its failed row from being marked.
        let has_entry = match origin {
            Origin::Table(reason) => reason != Reread::Replay,
            _ => shape.is_of_streamed_table(),
        };
        if has_entry {
            self.add_tuple(shape, tuple);
        }
    }

    /// Adds the row of a resend that the broker has acknowledged. It may have been set back to unsent for this.
    pub fn add_resend(&mut self, row: &OpenRow) {
        let Some(letter) = row.letter.as_ref().filter(|letter| letter.resend) else {
            return;
        };
        if let RowContent::Tuple { shape, tuple } = &row.content {
            return self.add_tuple(shape, Tuple::from_bytes(tuple));
        }
        let table = self.open.keys().find(|table| table.is(&letter.outbox));
        if let (Some(table), Some(id)) = (table.cloned(), &letter.event_id) {
            self.add(&table, b"", id.as_bytes());
        }
    }

    fn add_tuple(&mut self, shape: &Shape, tuple: Tuple<'_>) {
        let Ok(row) = OutboxRow::new(shape, tuple) else {
            return;
        };
        // The server would have to parse each row to find an id inside JSON.
        let id_column = shape.role(Role::EventId).filter(|it| !it.is_json_path());
        let id = id_column.and_then(|_| row.event_id());
        let order = row.order_by().unwrap_or_default();
        self.add(&shape.mapping.table, order, id.unwrap_or_default());
    }

    fn add(&mut self, table: &TableName, order: &[u8], id: &[u8]) {
        // An entry without either text would stand for each such row.
        let is_named = !order.is_empty() || !id.is_empty();
        let Some(batch) = self.open.get_mut(table).filter(|_| is_named) else {
            return;
        };
        let before = batch.bytes();
        push_element(&mut batch.order_values, order);
        push_element(&mut batch.event_ids, id);
        batch.entries += 1;
        self.bytes += batch.bytes() - before;
        self.new_bytes += batch.bytes() - before;
        if batch.entries == BATCH_ENTRIES {
            self.closed.push(batch.take());
        }
    }

    /// Returns whether the entries should be stored now, even if no LSN waits for a check.
    pub fn wants_store(&self) -> bool {
        self.new_bytes >= STORE_AT_BYTES
    }

    #[inline]
    pub fn is_full(&self) -> bool {
        self.bytes >= FULL_AT_BYTES
    }

    /// Returns all entries. They stay here until [`Entries::on_stored`], so the next call repeats them after a failure.
    pub fn begin_store(&mut self) -> Vec<Arc<EntryBatch>> {
        if std::mem::take(&mut self.new_bytes) > 0 {
            let filled = self.open.values_mut().filter(|batch| batch.entries > 0);
            self.closed.extend(filled.map(EntryBatch::take));
        }
        self.storing = self.closed.len();
        self.closed.clone()
    }

    /// Drops the entries that the last [`Entries::begin_store`] has returned.
    pub fn on_stored(&mut self) {
        for batch in self.closed.drain(..std::mem::take(&mut self.storing)) {
            self.bytes -= batch.bytes();
        }
    }

    pub(super) fn clear(&mut self) {
        self.begin_store();
        self.on_stored();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::record::tests::mapping;

    fn marked() -> (Entries, TableName) {
        let mapping = mapping("table = 'outbox'\nunsent = 'NOT sent'\nmark_sent = 'sent = true'");
        let table = mapping.table.clone();
        (Entries::new(&[mapping]), table)
    }

    fn arrays(batches: &[Arc<EntryBatch>]) -> Vec<String> {
        Vec::from_iter(batches.iter().flat_map(|batch| batch.arrays()))
    }

    #[test]
    fn entries_stay_until_a_store_has_succeeded() {
        let (mut entries, table) = marked();
        entries.add(&table, b"1", br#"a"\"#);
        entries.add(&table, b"", b"");
        entries.add(&table, b"2", b"");
        let first = [r#"{"1","2"}"#, r#"{"a\"\\",""}"#];
        assert_eq!(arrays(&entries.begin_store()), first);
        entries.add(&table, b"3", b"c");
        let both = [first, [r#"{"3"}"#, r#"{"c"}"#]].concat();
        assert_eq!(arrays(&entries.begin_store()), both);
        entries.add(&table, b"4", b"d");
        entries.on_stored();
        assert_eq!(arrays(&entries.begin_store()), [r#"{"4"}"#, r#"{"d"}"#]);
    }

    #[test]
    fn many_entries_request_one_store_and_then_pause_reading() {
        let (mut entries, table) = marked();
        let id = [b'a'; 200];
        while !entries.wants_store() {
            entries.add(&table, b"1", &id);
        }
        let batches = entries.begin_store();
        assert!(batches.iter().all(|it| it.entries <= BATCH_ENTRIES));
        assert!(!entries.wants_store() && !entries.is_full());
        while !entries.is_full() {
            entries.add(&table, b"1", &id);
        }
        entries.on_stored();
        assert!(entries.wants_store() && !entries.is_full());
    }
}
