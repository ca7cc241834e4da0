//! The ledger follows the replication stream, keeps each row until it is settled, and derives from
//! that how far the slot may advance. A row is *settled* once the broker has acknowledged it or its
//! dead letter is committed, and *open* until then.
//!
//! The slot can only stand at a *boundary*, an LSN between two transactions: the end of a commit, or
//! a keepalive outside of a transaction.
//!
//! # Invariant
//!
//! Each open row carries the newest boundary that was received before it. The slot never advances
//! beyond that of the oldest open row. So no list of transactions is needed, and settled rows cost no
//! memory, however long an earlier one waits.
//!
//! # Example
//!
//! | call | open rows, each with its boundary | [`Ledger::rows_settled_lsn`] |
//! |---|---|---|
//! | `keepalive(10)` | | 10 |
//! | `begin`, `open_row`, `commit(20)` | 1: 10 | 10 |
//! | `begin`, `open_row`, `commit(40)` | 1: 10, 2: 20 | 10 |
//! | `settle(2)` | 1: 10 | 10 |
//! | `settle(1)` | | 40 |

mod already_delivered;
mod entries;
mod progress;
mod row;
mod window;

use std::sync::Arc;

use self::already_delivered::{AlreadyDelivered, TransactionPrefix};
pub use self::{
    entries::{Entries, EntryBatch},
    progress::SlotProgress,
    row::{OpenRow, RowContent, RowState, SentDeadLetter, Seq, row_count},
    window::RowWindow,
};
pub use crate::core::wal::position::ConfirmedLsn;
use crate::{
    core::{
        receipt::Delivered,
        record::{row::Origin, shape::Shape},
        wal::position::{Lsn, PgTime, Position},
    },
    fault,
};

#[derive(Debug)]
pub struct Ledger {
    /// The open rows, within the bounds on their number and their bytes.
    window: RowWindow,
    /// The LSNs from which the confirmed one follows.
    progress: SlotProgress,
    /// The rows that a new stream skips, because the broker is known to have them.
    already_delivered: AlreadyDelivered,
    /// What was read of the open transaction.
    transaction: Option<TransactionPrefix>,
    /// The end of the last transaction that had an insert or a message.
    last_change_end: Option<Lsn>,
    /// The settled rows that are to be marked as sent.
    entries: Entries,
}

impl Ledger {
    pub fn new(max_rows: usize, max_bytes: u64) -> Self {
        Ledger {
            window: RowWindow::new(max_rows, max_bytes),
            already_delivered: AlreadyDelivered::default(),
            progress: SlotProgress::new(Lsn::ZERO, Lsn::ZERO),
            transaction: None,
            last_change_end: None,
            entries: Entries::default(),
        }
    }

    /// Lets the ledger collect an entry for each row that it settles.
    pub fn with_entries(self, entries: Entries) -> Self {
        Ledger { entries, ..self }
    }

    // Reading the stream

    /// Begins a transaction whose commit record is at `commit_lsn`.
    pub fn begin(&mut self, commit_lsn: Lsn, committed_at: PgTime) -> Result<(), StreamOrderError> {
        if self.transaction.is_some() {
            return Err(StreamOrderError::Begin);
        }
        self.transaction = Some(TransactionPrefix {
            commit_lsn,
            committed_at,
            changes: 0,
        });
        Ok(())
    }

    /// Notes that the open transaction was read up to the change with this ordinal, whether or not that
    /// change is an event.
    pub fn read_change(&mut self, ordinal: u32) -> Result<(), StreamOrderError> {
        let read = self.transaction.as_mut();
        let read = read.ok_or(StreamOrderError::NoTransaction)?;
        debug_assert_eq!(ordinal, read.changes + 1, "each change is read once");
        read.changes = ordinal;
        Ok(())
    }

    /// Opens the change that was read last as a row. `shape` says what the tuple's columns mean.
    pub fn open_row(
        &mut self,
        shape: Arc<Shape>,
        tuple: Box<[u8]>,
    ) -> Result<Seq, StreamOrderError> {
        let read = self.transaction.as_ref();
        let read = read.ok_or(StreamOrderError::NoTransaction)?;
        self.already_delivered.on_row_opened(read);
        let content = RowContent::Tuple { shape, tuple };
        Ok(self.open(Origin::Stream, read.end(), read.committed_at, content))
    }

    /// Opens a row of any origin, and returns its number.
    #[inline]
    pub fn open(
        &mut self,
        origin: Origin,
        position: Position,
        committed_at: PgTime,
        content: RowContent,
    ) -> Seq {
        let boundary = self.progress.boundary();
        let row = OpenRow::new(origin, position, committed_at, content, boundary);
        self.window.push(row)
    }

    /// Ends the open transaction. `end` lies just after its commit record: from the record's own LSN
    /// the server would send the transaction again.
    pub fn commit(&mut self, end: Lsn) -> Result<(), StreamOrderError> {
        let read = self.transaction.take();
        let read = read.ok_or(StreamOrderError::NoTransaction)?;
        if let Some(boundary) = self.progress.boundary().filter(|it| end < *it) {
            return Err(StreamOrderError::Backwards { end, boundary });
        }
        self.on_boundary(end);
        if read.changes > 0 {
            self.last_change_end = Some(end);
        }
        Ok(())
    }

    /// Notes that the server has sent all that committed up to `wal_end`. Inside a transaction that
    /// is no boundary.
    pub fn keepalive(&mut self, wal_end: Lsn) {
        self.progress.receive(wal_end);
        if self.transaction.is_none() {
            self.on_boundary(wal_end);
            self.window
                .plant_fault_at_keepalive(self.progress.boundary());
        }
    }

    fn on_boundary(&mut self, boundary: Lsn) {
        self.already_delivered.on_boundary(boundary);
        self.progress.receive_boundary(boundary);
    }

    // Settling and confirming

    /// Settles a row that the broker has acknowledged. Returns `None` if the row is not open.
    pub fn settle(&mut self, seq: Seq) -> Option<OpenRow> {
        let row = self.window.remove(seq)?;
        self.entries.on_acknowledged(&row);
        Some(row)
    }

    /// Returns the newest boundary with no open row before it.
    pub fn rows_settled_lsn(&self) -> Option<Lsn> {
        match oldest_open_row(&self.window) {
            Some(row) => row.boundary_before,
            None => self.progress.boundary(),
        }
    }

    /// Returns whether a check of slot and publication would let the slot advance. Only an LSN that
    /// such a check has verified is confirmed.
    pub fn wants_check(&self) -> bool {
        self.rows_settled_lsn() > self.progress.verified_lsn()
    }

    /// Advances the LSN that a status update may confirm, and returns it.
    pub fn confirmed(&mut self) -> Option<ConfirmedLsn> {
        self.progress.confirm(self.rows_settled_lsn())
    }

    // Dead letters

    /// Settles a row whose outcome was committed to the table of dead letters before the LSN `durable_at`.
    pub fn settle_written(&mut self, seq: Seq, durable_at: Lsn) -> Option<OpenRow> {
        let row = self.window.remove(seq)?;
        self.entries.on_settled(&row);
        self.progress.rely_on_dead_letters(durable_at);
        Some(row)
    }

    /// Notes that the broker has acknowledged a dead letter. It is settled when that is written.
    pub fn on_dead_letter_delivered(&mut self, seq: Seq) {
        if let Some(row) = self.window.row(seq) {
            self.entries.add_resend(row);
        }
    }

    /// Opens a dead letter that is to be sent again.
    pub fn open_dead_letter(
        &mut self,
        origin: Origin,
        committed_at: PgTime,
        content: RowContent,
        dead_letter: SentDeadLetter,
    ) -> Seq {
        let nowhere = Position {
            commit: Lsn::ZERO,
            ordinal: 0,
        };
        let position = dead_letter.place.map_or(nowhere, |place| place.position);
        let boundary = self.progress.boundary();
        let mut row = OpenRow::new(origin, position, committed_at, content, boundary);
        row.letter = Some(Box::new(dead_letter));
        self.window.push(row)
    }

    // A new stream, which repeats all rows after the slot's position

    /// Begins a stream from a slot that stands at `start`. It forgets the open rows, which the server
    /// sends again.
    pub fn restart(&mut self, start: Lsn, reserved: Lsn) {
        self.window.clear();
        self.entries.clear();
        self.already_delivered.on_new_stream();
        self.progress = SlotProgress::new(start, reserved);
        self.transaction = None;
        self.last_change_end = None;
    }

    /// Lets the next stream skip the settled rows of the open transaction. Call it before
    /// [`Ledger::restart`]. Unless that stream `continues` this one, on the same server and with no
    /// other publisher in between, it sends all rows again.
    pub fn keep_settled(&mut self, continues: bool) {
        if !continues && !fault!(KeepAllSettled) {
            self.already_delivered.forget_prefix();
            return;
        }
        let Some(mut settled) = self.transaction.take() else {
            return;
        };
        let mut events = self.window.iter().filter(|row| row.letter.is_none());
        if let Some(first_open) = events.find(|row| row.position.commit == settled.commit_lsn) {
            settled.changes = first_open.position.ordinal - 1;
        }
        self.already_delivered.remember_prefix(settled);
    }

    /// With exactly-once delivery, skips the rows that Kafka is known to have. Call it after
    /// [`Ledger::restart`]. The dead letters among them were resolved before the LSN `durable_at`.
    pub fn skip_delivered(&mut self, delivered: Delivered, durable_at: Lsn) {
        // A standby server that still has them open must not get a slot that has passed them.
        if delivered.has_letters() {
            self.progress.rely_on_dead_letters(durable_at);
        }
        self.already_delivered.set_receipted(delivered);
    }

    /// Returns whether the change that was read last is skipped, because the broker has it already.
    pub fn is_already_delivered(&self) -> bool {
        let read = self.transaction.as_ref();
        read.is_some_and(|read| self.already_delivered.contains(read))
    }

    // State

    pub fn window(&self) -> &RowWindow {
        &self.window
    }

    /// Lets the caller change the state of rows. Only the ledger adds and removes them.
    pub fn window_mut(&mut self) -> &mut RowWindow {
        &mut self.window
    }

    pub fn entries(&self) -> &Entries {
        &self.entries
    }

    pub fn entries_mut(&mut self) -> &mut Entries {
        &mut self.entries
    }

    pub fn progress(&self) -> &SlotProgress {
        &self.progress
    }

    pub fn progress_mut(&mut self) -> &mut SlotProgress {
        &mut self.progress
    }

    pub fn in_transaction(&self) -> bool {
        self.transaction.is_some()
    }

    /// Returns the LSN of the open transaction's commit record.
    pub fn open_commit(&self) -> Option<Lsn> {
        self.transaction.as_ref().map(|read| read.commit_lsn)
    }

    /// Returns whether changes were read that a slot at this LSN has not passed.
    pub fn has_read_beyond(&self, slot: Option<Lsn>) -> bool {
        let read = self.transaction.as_ref();
        read.is_some_and(|read| read.changes > 0) || self.last_change_end > slot
    }

    /// Returns the position before which all changes were read. It can lie inside a transaction.
    pub fn read_up_to(&self) -> Position {
        match &self.transaction {
            Some(read) => Position {
                commit: read.commit_lsn,
                ordinal: read.changes + 1,
            },
            None => Position {
                commit: self.progress.boundary().unwrap_or(Lsn::ZERO),
                ordinal: 0,
            },
        }
    }
}

/// The stream breaks its own order. The server or our reading of it is at fault.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum StreamOrderError {
    #[error("a transaction begins inside another one")]
    Begin,
    #[error("a change or a commit outside of a transaction")]
    NoTransaction,
    #[error("a transaction ends at {end}, but {boundary} was reached before")]
    Backwards { end: Lsn, boundary: Lsn },
}

/// Returns the oldest open row, unless a test has planted a fault that overlooks the rows in one state.
fn oldest_open_row(window: &RowWindow) -> Option<&OpenRow> {
    let overlooked = if fault!(ConfirmBeforeDelivery) {
        RowState::InSink
    } else if fault!(ConfirmUnwritten) {
        RowState::Storing
    } else {
        return window.oldest();
    };
    window.iter().find(|row| row.state != overlooked)
}

#[cfg(test)]
mod tests;
