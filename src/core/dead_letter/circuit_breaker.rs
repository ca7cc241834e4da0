//! Circuit breaker: too many recent failures of events indicate a systemic fault, so
//! the publisher stops before it has made dead letters of everything.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

/// Told of an event that failed, with its text: the first ones say what is wrong.
#[derive(Debug)]
pub struct CircuitBreaker {
    /// More than this many within `within` are too many.
    count: usize,
    within: Duration,
    /// When the events of this time failed.
    failed: VecDeque<Instant>,
    first: Vec<String>,
}

/// What is told of a guard that stopped the publisher.
const REPORTED: usize = 3;

impl CircuitBreaker {
    pub fn new(count: u64, within: Duration) -> Self {
        CircuitBreaker {
            count: usize::try_from(count).unwrap_or(usize::MAX),
            within,
            failed: VecDeque::new(),
            first: Vec::new(),
        }
    }

    /// Notes one more; `true`: it is one too many.
    pub fn fails(&mut self, now: Instant, what: impl FnOnce() -> String) -> bool {
        let is_past = |at: &Instant| now.saturating_duration_since(*at) > self.within;
        while self.failed.front().is_some_and(is_past) {
            self.failed.pop_front();
        }
        if self.failed.is_empty() {
            self.first.clear();
        }
        self.failed.push_back(now);
        if self.first.len() < REPORTED {
            self.first.push(what());
        }
        self.failed.len() > self.count
    }

    /// An operator has seen them.
    pub fn forget(&mut self) {
        self.failed.clear();
        self.first.clear();
    }

    /// Why the publisher stops.
    pub fn text(&self) -> String {
        format!(
            "more than {} events failed within {} s (dead_letters.guard); the first ones: {}",
            self.count,
            self.within.as_secs(),
            self.first.join("; ")
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_more_than_the_count_within_the_time_are_too_many() {
        let mut guard = CircuitBreaker::new(2, Duration::from_secs(60));
        let start = Instant::now();
        let mut fails = |second: u64| {
            let now = start + Duration::from_secs(second);
            guard.fails(now, || format!("at {second}"))
        };
        assert!(!fails(0) && !fails(1));
        assert!(!fails(62), "the first two are past");
        assert!(!fails(63) && fails(64));
        assert!(
            guard
                .text()
                .contains("more than 2 events failed within 60 s")
        );
    }
}
