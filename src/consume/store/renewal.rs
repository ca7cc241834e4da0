//! PostgreSQL compiles a function once for each session, so a variable with `%TYPE` keeps a column's old type.
//! An operator replays dead letters after repairing their cause, which may have been that type. So a replay makes
//! the pool replace the sessions that are older than it.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

/// A script that replays dead letters one by one must not cause a login for each.
const BETWEEN_RENEWALS: Duration = Duration::from_secs(60);

/// The time of the last replay that has renewed a pool's sessions.
#[derive(Debug, Default)]
pub struct SessionRenewal(Mutex<Option<Instant>>);

impl SessionRenewal {
    fn last(&self) -> MutexGuard<'_, Option<Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn record_replay(&self, replayed_at: Instant) {
        let mut last = self.last();
        if last.is_none_or(|last| replayed_at >= last + BETWEEN_RENEWALS) {
            *last = Some(replayed_at);
        }
    }

    pub fn is_outdated(&self, opened_at: Instant) -> bool {
        self.last().is_some_and(|last| opened_at < last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replays_outdate_older_sessions_at_most_once_a_minute() {
        let renewal = SessionRenewal::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let outdated = || [0, 20].map(|opened| renewal.is_outdated(at(opened)));
        assert_eq!(outdated(), [false, false]);
        renewal.record_replay(at(10));
        renewal.record_replay(at(69));
        assert_eq!(outdated(), [true, false]);
        renewal.record_replay(at(70));
        renewal.record_replay(at(10));
        assert_eq!(outdated(), [true, true]);
    }
}
