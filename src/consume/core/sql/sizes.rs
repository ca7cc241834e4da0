//! How many events handler `sql` takes at once. Large calls are fastest, but one bad or slow event
//! fails its whole call. So each size shrinks after a failure, and grows again with success.
//!
//! New records have one size. Retries of dead letters have two: how many a transaction locks, and how many of those
//! share a call.

use std::mem;

use tracing::warn;

use crate::consume::core::store::CallResult;

/// The most successful calls in a transaction. Each leaves a subtransaction, and more than 64 of
/// those slow down the whole server.
pub const MOST_CALLS: usize = 50;

/// The SQLSTATE of a statement that has run into `consumer.timeout`.
const TIMED_OUT: &str = "57014";

#[derive(Debug)]
pub struct CallSizes {
    /// `consumer.batch_rows`.
    limit: usize,
    records_per_call: usize,
    letters_per_transaction: usize,
    letters_per_call: usize,
    /// The dead letters that were applied since a call for dead letters last failed.
    letters_since_failure: usize,
}

impl CallSizes {
    pub fn new(limit: usize) -> Self {
        CallSizes {
            limit,
            records_per_call: limit,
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

    /// Halves the calls for records after one that timed out, and doubles them while they are quick. `rows` is the
    /// call's size, and `is_quick` means that it took less than a quarter of `consumer.timeout`.
    pub fn adapt_to_record_call(&mut self, rows: usize, result: &CallResult, is_quick: bool) {
        match result {
            // A quick call with this SQLSTATE was cancelled for another reason than its size.
            CallResult::Transient(fault) if fault.code == TIMED_OUT && rows > 1 && !is_quick => {
                self.records_per_call = rows / 2;
                warn!(
                    "a batch of {rows} events took longer than consumer.timeout, so the next ones are smaller; \
                     if this recurs, lower consumer.batch_rows or raise consumer.timeout"
                );
            }
            CallResult::Applied if is_quick => {
                self.records_per_call = (2 * rows).clamp(self.records_per_call, self.limit);
            }
            _ => {}
        }
    }

    /// Dead letters have failed before, so their calls grow only with a run of successes.
    pub fn adapt_to_letter_call(&mut self, rows: usize, result: &CallResult) {
        let applied = mem::take(&mut self.letters_since_failure) + rows;
        match result {
            CallResult::Applied => {
                self.letters_since_failure = applied;
                self.letters_per_call = self.letters_per_call.max(applied);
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
