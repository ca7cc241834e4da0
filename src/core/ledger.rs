//! The ledger follows the replication stream, keeps each row until it is settled, and derives from
//! that how far the slot may advance. A row is *settled* once the broker has acknowledged it or its
//! dead letter is committed.
//!
//! [`Ledger`] tracks the transaction that is being read, and joins three parts:
//!
//! | part | job |
//! |---|---|
//! | [`RowWindow`] | Holds the open rows, within their bounds |
//! | `AlreadyDelivered` | Names the rows that a new stream skips |
//! | [`SlotProgress`] | Decides which LSN is confirmed. Its file has the invariants and an example |
//!
//! # Invariant
//!
//! Each open row carries the newest boundary between transactions that was received before it. The
//! slot never advances beyond that of the oldest open row. So no list of transactions is needed, and
//! settled rows cost no memory, however long an earlier one waits.

mod already_delivered;
mod progress;
mod row;
mod window;

use std::sync::Arc;

use self::already_delivered::{AlreadyDelivered, TransactionPrefix};
pub use self::{
    progress::SlotProgress,
    row::{OpenRow, RowContent, RowState, SentDeadLetter, Seq, row_count},
    window::RowWindow,
};
pub use crate::core::wal::position::ConfirmedLsn;
use crate::{
    base::faults::Planted,
    core::{
        receipt::Delivered,
        record::{row::Origin, shape::Shape},
        wal::position::{Lsn, PgTime, Position},
    },
    fault,
};

/// Faults that tests can plant, each with the state of the rows that the slot then wrongly passes.
const PLANTED_PASSES: [(Planted, RowState); 2] = [
    (Planted::ConfirmBeforeDelivery, RowState::InSink),
    (Planted::ConfirmUnwritten, RowState::Storing),
];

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

#[derive(Debug)]
pub struct Ledger {
    window: RowWindow,
    already_delivered: AlreadyDelivered,
    progress: SlotProgress,
    /// What was read of the open transaction.
    transaction: Option<TransactionPrefix>,
    /// The end of the last transaction that had an insert or a message.
    last_change_end: Option<Lsn>,
}

impl Ledger {
    pub fn new(max_rows: usize, max_bytes: u64) -> Self {
        Ledger {
            window: RowWindow::new(max_rows, max_bytes),
            already_delivered: AlreadyDelivered::default(),
            progress: SlotProgress::new(Lsn::ZERO, Lsn::ZERO),
            transaction: None,
            last_change_end: None,
        }
    }

    pub fn window(&self) -> &RowWindow {
        &self.window
    }

    /// Lets the caller change the state of rows. Only the ledger adds and removes them.
    pub fn window_mut(&mut self) -> &mut RowWindow {
        &mut self.window
    }

    pub fn progress(&self) -> &SlotProgress {
        &self.progress
    }

    pub fn progress_mut(&mut self) -> &mut SlotProgress {
        &mut self.progress
    }

    /// Lets the next stream skip the settled rows of the open transaction. Call it before
    /// [`Ledger::restart`]. Unless that stream `continues` this one, on the same server and with no
    /// other publisher in between, it sends all rows again.
    pub fn keep_settled(&mut self, continues: bool) {
        if !continues && !fault!(KeepAllSettled) {
            return self.already_delivered.forget_prefix();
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

    /// Begins a stream from a slot that stands at `start`. It forgets the open rows, which the server
    /// sends again.
    pub fn restart(&mut self, start: Lsn, reserved: Lsn) {
        self.window.clear();
        self.already_delivered.on_new_stream();
        self.progress = SlotProgress::new(start, reserved);
        self.transaction = None;
        self.last_change_end = None;
    }

    /// Skips the rows that receipts name. Call it after [`Ledger::restart`]. The dead letters among
    /// them were closed durably at `durable_at`.
    pub fn skip_delivered(&mut self, delivered: Delivered, durable_at: Lsn) {
        // A standby that still has them open must not get a slot that has passed their receipts.
        if delivered.has_letters() {
            self.progress.rely_on_dead_letters(durable_at);
        }
        self.already_delivered.set_receipted(delivered);
    }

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

    /// Returns whether the change that was read last is to be skipped.
    pub fn is_already_delivered(&self) -> bool {
        let read = self.transaction.as_ref();
        read.is_some_and(|read| self.already_delivered.contains(read))
    }

    /// Opens the change that was read last as a row.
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

    /// Opens a dead letter that is to be sent.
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

    /// Opens a row of any origin.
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
            if fault!(ConfirmKeepalives) {
                self.window.overwrite_boundaries(self.progress.boundary());
            }
        }
    }

    fn on_boundary(&mut self, boundary: Lsn) {
        self.already_delivered.on_boundary(boundary);
        self.progress.receive_boundary(boundary);
    }

    /// Settles a row that the broker has acknowledged. Returns `None` if the row is not open.
    pub fn settle(&mut self, seq: Seq) -> Option<OpenRow> {
        self.window.remove(seq)
    }

    /// Settles a row whose outcome is in the table of dead letters, durably at `durable_at`.
    pub fn settle_written(&mut self, seq: Seq, durable_at: Lsn) -> Option<OpenRow> {
        let row = self.window.remove(seq)?;
        self.progress.rely_on_dead_letters(durable_at);
        Some(row)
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

    /// Returns the newest boundary with no open row before it.
    pub fn rows_settled_lsn(&self) -> Option<Lsn> {
        let oldest = match PLANTED_PASSES.iter().find(|(fault, _)| fault.is_on()) {
            None => self.window.oldest(),
            Some((_, passed)) => self.window.iter().find(|row| row.state != *passed),
        };
        oldest.map_or(self.progress.boundary(), |row| row.boundary_before)
    }

    /// Returns whether a check of slot and publication would let the slot advance.
    pub fn wants_check(&self) -> bool {
        self.rows_settled_lsn() > self.progress.verified_lsn()
    }

    /// Returns the LSN that the server may be told.
    pub fn confirmed(&mut self) -> Option<ConfirmedLsn> {
        self.progress.confirm(self.rows_settled_lsn())
    }
}

#[cfg(test)]
mod tests;
