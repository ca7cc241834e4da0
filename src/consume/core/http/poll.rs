//! When a busy applier looks for dead letters that their time, an operator or a result has made due.

use std::time::{Duration, Instant};

const POLL_EVERY: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub struct LetterPoll {
    /// `None`: at once.
    next: Option<Instant>,
}

impl LetterPoll {
    pub fn is_due(&self, now: Instant) -> bool {
        self.next.is_none_or(|next| next <= now)
    }

    /// Notes that a search has left no due dead letter behind, so the next one can wait.
    pub fn record_all_found(&mut self, now: Instant) {
        self.next = Some(now + POLL_EVERY);
    }

    /// Notes a result that may have made a dead letter due.
    pub fn expect_due(&mut self) {
        self.next = None;
    }
}
