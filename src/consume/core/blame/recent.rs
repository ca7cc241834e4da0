//! A handler's recent results, which show a partial outage or a flaky handler.
//!
//! An HTTP handler has such a record for each partition, and another for each topic. Neither can replace the other:
//!
//! - The window of requests may leave a partition one request. An event then uses up its tries before a second one
//!   has failed, so only the topic's record shows that a replica is down.
//! - In the topic's record, the healthy partitions hide a partition or a key that fails often.
//!
//! Topics share no record, because a topic whose events all fail would protect the bad events of the others.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Enough for a handler that fails nine calls of ten, and about five minutes of pauses.
const MOST_EXTRA_TRIES: f32 = 60.0;

/// Each answer shrinks the extra tries by this factor, so they reflect about the last 50 events.
const DECAY: f32 = 0.98;

/// If at least this many of the last 32 events fail, that counts as an outage.
const OUTAGE_EVENTS: u32 = 8;

#[derive(Clone, Copy, Debug, Default)]
pub struct RecentResults {
    /// Recent failures of events that succeeded later.
    extra_tries: f32,
    /// One bit for each of the last answers and first failures; 1 is a failure that no retry cured.
    failures: u32,
}

impl RecentResults {
    pub fn record_answer(&mut self) {
        self.extra_tries *= DECAY;
        self.failures <<= 1;
    }

    pub fn record_first_failure(&mut self) {
        self.failures = self.failures << 1 | 1;
    }

    /// Records that an event succeeded after `tries` failures.
    pub fn record_recovery(&mut self, tries: u32) {
        self.extra_tries = (self.extra_tries + tries as f32).min(MOST_EXTRA_TRIES);
        // Clears one bit; only their number matters.
        self.failures &= self.failures.wrapping_sub(1);
    }

    pub fn is_outage(&self) -> bool {
        self.failures.count_ones() >= OUTAGE_EVENTS
    }

    pub fn extra_tries(&self) -> u32 {
        self.extra_tries.round() as u32
    }
}

/// The recent results of a topic's partitions in this process. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct TopicResults(Arc<Mutex<RecentResults>>);

impl TopicResults {
    pub(super) fn lock(&self) -> MutexGuard<'_, RecentResults> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
