//! The metrics of a consumer's handler: how long its calls take, how many have to be repeated, and which members
//! the events of a table lack.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::Instant,
};

use prometheus_client::metrics::{counter::Counter, histogram::Histogram};
use tracing::warn;

/// In seconds, up to twice the default of `consumer.timeout`.
const BUCKETS: [f64; 14] = [
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 30.0, 60.0,
];

/// Clones share their counters.
#[derive(Clone, Debug)]
pub struct CallStats {
    seconds: Histogram,
    retries: Counter,
    missing: Arc<Mutex<BTreeMap<String, u64>>>,
}

impl Default for CallStats {
    fn default() -> Self {
        CallStats {
            seconds: Histogram::new(BUCKETS),
            retries: Counter::default(),
            missing: Arc::default(),
        }
    }
}

impl CallStats {
    /// Counts a call that has just ended. `is_repeated`: it had no final result, so it must be made again.
    pub fn record(&self, began: Instant, is_repeated: bool) {
        self.seconds.observe(began.elapsed().as_secs_f64());
        self.retries.inc_by(is_repeated.into());
    }

    /// Counts rows that were written with NULL in this column, because their events lacked its member or header.
    pub fn count_missing(&self, column: &str, rows: u64) {
        let mut missing = self.missing.lock().unwrap_or_else(PoisonError::into_inner);
        let count = missing.entry(column.into()).or_default();
        // A line at each power of ten shows a renamed member, and stays rare where a producer leaves out its nulls.
        if count.checked_ilog10() != (*count + rows).checked_ilog10() {
            let events = *count + rows;
            warn!(
                column,
                events,
                "events lack the member or header of a column, which gets NULL: if it was renamed, list both sources in `columns`"
            );
        }
        *count += rows;
    }

    /// Returns that count for each column that has one.
    pub fn missing(&self) -> BTreeMap<String, u64> {
        self.missing
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    pub fn seconds(&self) -> &Histogram {
        &self.seconds
    }

    pub fn retries(&self) -> u64 {
        self.retries.get()
    }
}
