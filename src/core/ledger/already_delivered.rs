//! The rows that a new stream skips, because the broker is known to have them.
//!
//! The slot can only stand between transactions, so a new stream repeats rows that were settled.
//! Repeating is safe, and skipping is not. A row is therefore skipped only on one of two proofs:
//!
//! - This process settled the first rows of a transaction before its stream broke. Without that
//!   memory, a transaction that breaks the stream each time would fill its topics with repeats.
//! - With exactly-once delivery, a receipt in Kafka names the row.
//!
//! # Invariant
//!
//! The first proof lapses once a row of another transaction is sent again. The repeat is then a whole
//! suffix of what was sent, so each key's last record is its newest event.

use crate::core::{
    receipt::Delivered,
    wal::position::{Lsn, PgTime, Position},
};

/// The first `changes` inserts and messages of a transaction.
#[derive(Debug)]
pub(super) struct TransactionPrefix {
    pub commit_lsn: Lsn,
    pub committed_at: PgTime,
    pub changes: u32,
}

impl TransactionPrefix {
    /// Returns the position of its last change.
    pub fn end(&self) -> Position {
        Position {
            commit: self.commit_lsn,
            ordinal: self.changes,
        }
    }

    /// The time counts too, because a restored server writes another transaction at the same LSN.
    fn is_same_transaction(&self, other: &TransactionPrefix) -> bool {
        self.commit_lsn == other.commit_lsn && self.committed_at == other.committed_at
    }
}

#[derive(Debug, Default)]
pub(super) struct AlreadyDelivered {
    settled_prefix: Option<TransactionPrefix>,
    /// Kept until the stream has passed all of these rows.
    receipted: Option<Box<Delivered>>,
}

impl AlreadyDelivered {
    /// Returns whether the last change of `read` is to be skipped.
    pub fn contains(&self, read: &TransactionPrefix) -> bool {
        match (&self.settled_prefix, &self.receipted) {
            (Some(settled), _) => {
                settled.is_same_transaction(read) && read.changes <= settled.changes
            }
            (None, Some(receipted)) => receipted.contains(read.end(), read.committed_at),
            (None, None) => false,
        }
    }

    /// Remembers the settled rows of a stream that ends. An earlier stream may have got further.
    pub fn remember_prefix(&mut self, mut settled: TransactionPrefix) {
        if let Some(earlier) = &self.settled_prefix
            && earlier.is_same_transaction(&settled)
        {
            settled.changes = settled.changes.max(earlier.changes);
        }
        self.settled_prefix = Some(settled);
    }

    pub fn forget_prefix(&mut self) {
        self.settled_prefix = None;
    }

    /// Skips the rows that receipts name, and no others.
    pub fn set_receipted(&mut self, rows: Delivered) {
        self.settled_prefix = None;
        self.receipted = Some(Box::new(rows));
    }

    /// Each stream reads the receipts anew.
    pub fn on_new_stream(&mut self) {
        self.receipted = None;
    }

    #[inline]
    pub fn on_row_opened(&mut self, read: &TransactionPrefix) {
        (self.settled_prefix).take_if(|settled| !settled.is_same_transaction(read));
    }

    #[inline]
    pub fn on_boundary(&mut self, boundary: Lsn) {
        if self.receipted.is_some() {
            self.drop_passed_receipts(boundary);
        }
    }

    #[cold]
    fn drop_passed_receipts(&mut self, boundary: Lsn) {
        self.receipted.take_if(|rows| rows.ends_before(boundary));
    }
}
