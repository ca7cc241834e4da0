//! How many events handler `sql` takes at once. Large calls are fastest, but one bad or slow event
//! fails its whole call. So each size shrinks after a failure, and grows again with success.
//! A call also keeps the application's rows locked, so its size follows from the duration of the last one.
//!
//! New records have one size. Retries of dead letters have two: how many a transaction locks, and how many of those
//! share a call.

use std::{mem, time::Duration};

use tracing::warn;

use crate::consume::core::store::CallResult;

/// The most successful calls in a transaction. Each leaves a subtransaction, and more than 64 of
/// those slow down the whole server.
pub const MOST_CALLS: usize = 50;

/// The SQLSTATE of a statement that has run into `consumer.timeout`.
const TIMED_OUT: &str = "57014";

/// How long a call should take beyond a round trip.
const CALL_TIME: Duration = Duration::from_secs(1);

/// The size of the first call for records, before the function's speed is known.
const FIRST_RECORDS: usize = 50;

/// A few events say little about many, so a call for records raises the size to at most this multiple of its own.
const MOST_GROWTH: usize = 10;

#[derive(Debug)]
pub struct CallSizes {
    /// `consumer.batch_rows`.
    limit: usize,
    /// `consumer.timeout`.
    timeout: Duration,
    /// The duration of a statement that does little, which a smaller call would not save.
    round_trip: Duration,
    records_per_call: usize,
    letters_per_transaction: usize,
    letters_per_call: usize,
    /// The dead letters that were applied since a call for dead letters last failed.
    letters_since_failure: usize,
}

impl CallSizes {
    pub fn new(limit: usize, timeout: Duration) -> Self {
        CallSizes {
            limit,
            timeout,
            round_trip: Duration::ZERO,
            records_per_call: limit.min(FIRST_RECORDS),
            letters_per_transaction: limit,
            letters_per_call: 1,
            letters_since_failure: 0,
        }
    }

    pub fn records_per_call(&self) -> usize {
        self.records_per_call
    }

    pub fn letters_per_transaction(&self) -> usize {
        self.letters_per_transaction
    }

    pub fn letters_per_call(&self) -> usize {
        self.letters_per_call
    }

    /// Takes the duration of a transaction's first statement. That may have waited for a lock, so the estimate
    /// falls at once and rises in steps.
    pub fn record_round_trip(&mut self, took: Duration) {
        self.round_trip = took.min(self.round_trip + CALL_TIME / 4);
    }

    /// Returns how many events fit into a call, if `rows` took this long. It must also end well before the timeout.
    fn fitting_rows(&self, rows: usize, took: Duration) -> usize {
        let target = CALL_TIME.min(self.timeout / 4).as_micros();
        let work = took.saturating_sub(self.round_trip).as_micros();
        let fitting = (rows as u128 * target).checked_div(work);
        fitting.unwrap_or(u128::MAX).clamp(1, self.limit as u128) as usize
    }

    /// Sizes the calls for records by one of `rows` events, and halves them if it has timed out.
    pub fn adapt_to_record_call(&mut self, rows: usize, result: &CallResult, took: Duration) {
        let is_quick = took < self.timeout / 4;
        match result {
            // A quick call with this SQLSTATE was cancelled for another reason than its size.
            CallResult::Transient(fault) if fault.code == TIMED_OUT && rows > 1 && !is_quick => {
                self.records_per_call = rows / 2;
                warn!(
                    "a batch of {rows} events took longer than consumer.timeout, so the next ones are smaller; \
                     if this recurs, lower consumer.batch_rows or raise consumer.timeout"
                );
            }
            CallResult::Applied => {
                let most = self.records_per_call.max(MOST_GROWTH * rows);
                self.records_per_call = most.min(self.fitting_rows(rows, took));
            }
            _ => {}
        }
    }

    /// Dead letters have failed before, so their calls grow only with a run of successes.
    pub fn adapt_to_letter_call(&mut self, rows: usize, result: &CallResult, took: Duration) {
        let applied = mem::take(&mut self.letters_since_failure) + rows;
        match result {
            CallResult::Applied => {
                self.letters_since_failure = applied;
                let most = self.letters_per_call.max(applied);
                self.letters_per_call = most.min(self.fitting_rows(rows, took));
            }
            // A transient failure may take a whole timeout, so a search in several steps would be slow.
            CallResult::Transient(_) => self.letters_per_call = 1,
            CallResult::Permanent(_) => self.letters_per_call = rows.div_ceil(4),
        }
    }

    /// Halves the number of locked dead letters after a transaction that left some untried, and else doubles it.
    /// Halving stops at `MOST_CALLS`, which a transaction can apply even with one dead letter in each call.
    pub fn adapt_to_letter_transaction(&mut self, has_tried_all: bool) {
        let rows = if has_tried_all {
            self.letters_per_transaction * 2
        } else {
            MOST_CALLS.max(self.letters_per_transaction / 2)
        };
        self.letters_per_transaction = rows.min(self.limit);
    }
}
