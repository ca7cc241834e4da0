//! How many events handler `sql` takes at once. Large calls are fastest, but one bad or slow event
//! fails its whole call. So each size shrinks after a failure, and grows again with success.
//! A call also keeps the application's rows locked, so its size follows from the time that the events of the last one
//! took. A round trip or one wait for a lock shrinks nothing, because a smaller call would not save it. Only in a call
//! of a single event does a wait count as the event's own time.
//!
//! New records have one size. Retries of dead letters have two: how many a transaction locks, and how many of those
//! share a call.

use std::{mem, time::Duration};

use tracing::warn;

use crate::consume::core::store::{CallResult, EventTimes};

/// The most successful calls in a transaction. Each leaves a subtransaction, and more than 64 of
/// those slow down the whole server.
pub const MOST_CALLS: usize = 50;

/// The SQLSTATE of a statement that has run into `consumer.timeout`.
const TIMED_OUT: &str = "57014";

/// How long the events of a call should take together.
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

    /// Returns how many events fit into a call, after a successful one of `rows`. `size` is the size so far.
    fn fitting_rows(&self, size: usize, rows: usize, took: Duration, events: EventTimes) -> usize {
        let longest = self.timeout / 4;
        let rows_at = |each: Duration| CALL_TIME.min(longest).as_nanos() / each.as_nanos().max(1);
        let by_events = match events.usual() {
            Some(each) => rows_at(each),
            // The time of a single event cannot be told from a wait, but a call of two can correct the size.
            None => rows_at(events.slowest()).min(size as u128).max(2),
        };
        // Deferred triggers also take longer in a larger call, which must end well before the timeout.
        let by_call = (rows as u128 * longest.as_nanos()).div_ceil(took.as_nanos().max(1));
        let fitting = by_events.min(by_call.max(size as u128));
        fitting.clamp(1, self.limit as u128) as usize
    }

    /// Sizes the calls for records by one of `rows` events, and halves them if it has timed out.
    pub fn adapt_to_record_call(
        &mut self,
        rows: usize,
        result: &CallResult,
        took: Duration,
        events: EventTimes,
    ) {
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
                let fitting = self.fitting_rows(self.records_per_call, rows, took, events);
                self.records_per_call = most.min(fitting);
            }
            _ => {}
        }
    }

    /// Dead letters have failed before, so their calls grow only with a run of successes.
    pub fn adapt_to_letter_call(
        &mut self,
        rows: usize,
        result: &CallResult,
        took: Duration,
        events: EventTimes,
    ) {
        let applied = mem::take(&mut self.letters_since_failure) + rows;
        match result {
            CallResult::Applied => {
                self.letters_since_failure = applied;
                let most = self.letters_per_call.max(applied);
                let fitting = self.fitting_rows(self.letters_per_call, rows, took, events);
                self.letters_per_call = most.min(fitting);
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
