//! The metrics of a consumer's handler: how long its calls take, and how many have to be repeated.

use std::time::Instant;

use prometheus_client::metrics::{counter::Counter, histogram::Histogram};

/// In seconds, up to twice the default of `consumer.timeout`.
const BUCKETS: [f64; 14] = [
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 30.0, 60.0,
];

/// Clones share their counters.
#[derive(Clone, Debug)]
pub struct CallStats {
    seconds: Histogram,
    retries: Counter,
}

impl Default for CallStats {
    fn default() -> Self {
        CallStats {
            seconds: Histogram::new(BUCKETS),
            retries: Counter::default(),
        }
    }
}

impl CallStats {
    /// Counts a call that has just ended. `is_repeated`: it had no final result, so it must be made again.
    pub fn record(&self, began: Instant, is_repeated: bool) {
        self.seconds.observe(began.elapsed().as_secs_f64());
        self.retries.inc_by(is_repeated.into());
    }

    pub fn seconds(&self) -> &Histogram {
        &self.seconds
    }

    pub fn retries(&self) -> u64 {
        self.retries.get()
    }
}
