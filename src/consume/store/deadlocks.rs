//! Batches of several partitions that change the same rows lock them in different orders, and
//! deadlock again and again. After a deadlock the partitions therefore take turns for a while:
//! within a process at its pool, and between processes at an advisory lock.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use tracing::warn;

/// Each return to concurrent transactions may cost a few deadlocks of `deadlock_timeout` each, which is
/// about 1% of this time.
const TAKE_TURNS_FOR: Duration = Duration::from_secs(300);

/// When a call for one topic last ended in a deadlock in this process. Other topics may need none of its rows, so
/// they take turns only after a deadlock of their own.
#[derive(Debug, Default)]
pub struct DeadlockTracker(Mutex<Option<Instant>>);

impl DeadlockTracker {
    fn last(&self) -> MutexGuard<'_, Option<Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether partitions take turns.
    pub fn is_recent(&self) -> bool {
        self.last().is_some_and(|at| at.elapsed() < TAKE_TURNS_FOR)
    }

    pub fn record(&self) {
        if !self.is_recent() {
            warn!(
                "the function ran into a deadlock (40P01): partitions take turns for {} s. If it deadlocks with other programs, \
                lower consumer.batch_rows",
                TAKE_TURNS_FOR.as_secs()
            );
        }
        *self.last() = Some(Instant::now());
    }
}
