//! Publishes the rows of a table instead of the stream: a backfill, a recovery or a replay.
//!
//! The slot is not read meanwhile. A separate connection holds the slot's locks, and each of its
//! answers renews the lease.
//!
//! Rows arrive in ranges. When a range is settled, its last row is saved as the table's progress,
//! and a publisher that takes over continues after it.
//!
//! # Invariants
//!
//! - Saved progress never passes an open row.
//! - One save is in flight at a time.
//! - The end is saved last, when no range, row or dead-letter request is left.
//!
//! # Example
//!
//! Rows 1 to 5 arrive in ranges that end at rows 2 and 4. The sink acknowledges rows 1, 3 and 4:
//! nothing is saved, because row 2 is open. It acknowledges row 2: one save covers both ranges.
//! The table ends and row 5 is acknowledged: when the first save has completed, the end is saved.

use std::{collections::VecDeque, sync::Arc};

use serde::{Deserialize, Serialize};
use tracing::info;

use crate::{
    core::{
        clock::Now,
        dead_letter::DeadLetters,
        ledger::{Ledger, RowContent, Seq},
        record::{
            row::{Origin, Reread},
            shape::Shape,
        },
        wal::pgoutput::Tuple,
    },
    fault,
};

/// A row's sort key in its table: the value of `order_by`, then the columns that break ties.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RowPlace(pub Vec<Option<String>>);

/// The table whose rows are to be published.
#[derive(Clone, Debug)]
pub struct Requested {
    pub shape: Arc<Shape>,
    pub reason: Reread,
    /// The ids of its open dead letters with their values of `order_by`, sorted by that value.
    pub letters: Vec<(i64, Box<str>)>,
}

/// A row as it was read from the table.
#[derive(Debug)]
pub struct TableRow {
    pub tuple: Box<[u8]>,
    /// The row's sort key, if it is the last row of a range.
    pub ends: Option<RowPlace>,
}

/// The progress to save.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reached {
    /// All rows up to this one are settled; with the number of rows since the last save.
    Row(RowPlace, u64),
    /// All rows of the table are settled.
    End,
}

/// A range that was read and is not saved yet.
#[derive(Debug)]
struct Range {
    /// The sequence number of the first row after the range.
    end: Seq,
    last_row: RowPlace,
    rows: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Reading,
    /// The last row was read, and rows may still be open.
    Flushing,
    /// The end is being saved.
    Ending,
    Ended,
}

/// Opens the rows of one table in the ledger, and tracks which progress may be saved.
#[derive(Debug)]
pub struct TableReader {
    shape: Arc<Shape>,
    reason: Reread,
    stage: Stage,
    /// A row that did not fit in the ledger.
    pending: Option<TableRow>,
    rows_in_open_range: u64,
    ranges: VecDeque<Range>,
    is_saving: bool,
}

impl TableReader {
    pub fn new(shape: Arc<Shape>, reason: Reread) -> Self {
        TableReader {
            shape,
            reason,
            stage: Stage::Reading,
            pending: None,
            rows_in_open_range: 0,
            ranges: VecDeque::new(),
            is_saving: false,
        }
    }

    /// Returns whether the next row may be read.
    pub fn wants_row(&self) -> bool {
        self.stage == Stage::Reading && self.pending.is_none()
    }

    /// Returns whether a save is in flight.
    pub fn is_saving(&self) -> bool {
        self.is_saving
    }

    /// Returns whether all rows are settled. Work that starts now would be cut off.
    pub fn is_ending(&self) -> bool {
        matches!(self.stage, Stage::Ending | Stage::Ended)
    }

    /// Returns whether the end of the table is saved.
    pub fn has_ended(&self) -> bool {
        self.stage == Stage::Ended
    }

    /// Takes the row that did not fit, so that the caller can try it again.
    pub fn take_pending(&mut self) -> Option<TableRow> {
        self.pending.take()
    }

    /// Opens the row, unless it has a dead letter or does not fit yet. Returns whether it did.
    pub fn on_row(
        &mut self,
        now: Now,
        row: TableRow,
        ledger: &mut Ledger,
        dead_letters: &mut DeadLetters,
    ) -> bool {
        debug_assert!(self.pending.is_none(), "a row overtakes the pending one");
        if !ledger.window().has_room(row.tuple.len()) {
            self.pending = Some(row);
            return false;
        }
        let position = dead_letters.on_table_row(&self.shape, Tuple::from_bytes(&row.tuple));
        if let Some(position) = position {
            let content = RowContent::Tuple {
                shape: self.shape.clone(),
                tuple: row.tuple,
            };
            ledger.open(
                Origin::Table(self.reason),
                position,
                now.time.into(),
                content,
            );
        } else {
            let tuple = Tuple::from_bytes(&row.tuple);
            ledger
                .entries_mut()
                .add_row(Origin::Table(self.reason), &self.shape, tuple);
        }
        self.rows_in_open_range += 1;
        if let Some(last_row) = row.ends {
            self.ranges.push_back(Range {
                end: ledger.window().next_seq(),
                last_row,
                rows: std::mem::take(&mut self.rows_in_open_range),
            });
        }
        position.is_some()
    }

    /// Records that the table has no more rows.
    pub fn on_end(&mut self) {
        self.stage = Stage::Flushing;
    }

    /// Records that the save in flight has completed.
    pub fn on_saved(&mut self) {
        debug_assert!(self.is_saving, "no save is in flight");
        self.is_saving = false;
        if self.stage == Stage::Ending {
            self.stage = Stage::Ended;
            // A replay prints a summary of its own.
            if self.reason != Reread::Replay {
                info!(table = %self.shape.mapping.table, "the rows of the table are published");
            }
        }
    }

    /// Returns the progress to save now, if any. The end waits while `dead_letters` is busy:
    /// dead letters that are being fetched for redelivery would be left half done.
    pub fn next_save(&mut self, ledger: &Ledger, dead_letters: &DeadLetters) -> Option<Reached> {
        if self.is_saving {
            return None;
        }
        let oldest = ledger.window().first_from(Seq(0));
        let oldest = oldest.filter(|_| !fault!(NoteEarly));
        let is_settled = |range: &&Range| oldest.is_none_or(|oldest| oldest >= range.end);
        let settled = self.ranges.iter().take_while(is_settled).count();
        let rows = self.ranges.iter().take(settled).map(|r| r.rows).sum();
        let last = self.ranges.drain(..settled).next_back();
        let is_idle = self.pending.is_none() && oldest.is_none() && !dead_letters.is_busy();
        let reached = match last {
            Some(range) => Reached::Row(range.last_row, rows),
            None if self.stage == Stage::Flushing && is_idle => {
                assert!(self.ranges.is_empty(), "unsaved: {:?}", self.ranges);
                self.stage = Stage::Ending;
                Reached::End
            }
            None => return None,
        };
        self.is_saving = true;
        Some(reached)
    }
}
