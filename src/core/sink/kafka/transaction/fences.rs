//! Notices another publisher that has the same transactional id.
//!
//! A producer sends only after a check has found the slot ours, so a successor explains one fence. Several in a row come
//! from a publisher of another slot, usually that of a copy of the server.

use std::time::{Duration, Instant};

/// The number of fences that is a pattern, and the longest time between two of them.
const REPEATED: u32 = 3;
const WITHIN: Duration = Duration::from_secs(600);

/// The shortest time between two warnings.
const WARN_AGAIN: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Debug, Default)]
pub struct FenceCounter {
    count: u32,
    last_at: Option<Instant>,
    warned_at: Option<Instant>,
}

impl FenceCounter {
    /// Counts a fence of our producer. Returns whether it is one of several in a row.
    pub fn count(&mut self, now: Instant) -> bool {
        if self
            .last_at
            .replace(now)
            .is_none_or(|at| now >= at + WITHIN)
        {
            self.count = 0;
        }
        self.count = self.count.saturating_add(1);
        self.count >= REPEATED
    }

    /// Returns whether a warning is due, and assumes that it is given.
    pub fn take_warning(&mut self, now: Instant) -> bool {
        let is_due = self.warned_at.is_none_or(|at| now >= at + WARN_AGAIN);
        if is_due {
            self.warned_at = Some(now);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_fences_in_a_row_are_warned_of_and_not_each_of_them() {
        let start = Instant::now();
        let mut fences = FenceCounter::default();
        let mut seconds = vec![0, 700, 1400, 1405, 1410, 1415, 2000, 2010];
        seconds.retain(|second| {
            let now = start + Duration::from_secs(*second);
            fences.count(now) && fences.take_warning(now)
        });
        assert_eq!(seconds, [1410, 2010]);
    }
}
