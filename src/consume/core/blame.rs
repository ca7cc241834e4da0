//! Whose fault a passing failure is: the event's, or that of whatever its handler needs.

use std::time::{Duration, Instant};

/// A lost lock or a full disk is seldom over before the second try.
const TRIES: u32 = 3;

/// Whether the handler answers at all. Calls are numbered as they begin.
#[derive(Debug, Default)]
pub struct Health {
    begun: u64,
    /// The last call to begin of those that were answered: done, or refused for good.
    answered: u64,
    /// Calls in a row that were not.
    silence: u32,
    /// When the limit alone last blamed an event. It starts again for all others, or a long outage would blame them together.
    limit_used: Option<Instant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call(u64);

/// An event whose calls failed and may do better.
#[derive(Clone, Copy, Debug)]
pub struct Suspect {
    tries: u32,
    /// The last call that had begun when it first failed: an answer to one of these may be older than the failure.
    last_before: u64,
    since: Instant,
    /// It stays blamed if the transaction of its letter is rolled back.
    is_blamed: bool,
}

impl Health {
    pub fn begin(&mut self) -> Call {
        self.begun += 1;
        Call(self.begun)
    }

    pub fn answers(&mut self, call: Call) {
        self.answered = self.answered.max(call.0);
        self.silence = 0;
    }

    pub fn is_silent(&self) -> bool {
        self.silence >= TRIES
    }

    /// A call gets no answer, or one that may be better later. Its event is blamed if it had its tries while others got answers, or
    /// if nothing helped for as long as `limit`.
    pub fn fails(&mut self, before: Option<&Suspect>, now: Instant, limit: Duration) -> Suspect {
        self.silence += 1;
        let mut suspect = before.copied().unwrap_or(Suspect {
            tries: 0,
            last_before: self.begun,
            since: now,
            is_blamed: false,
        });
        suspect.tries += 1;
        suspect.is_blamed |= suspect.has_had_its_tries() && self.answered > suspect.last_before;
        let since = suspect.since.max(self.limit_used.unwrap_or(suspect.since));
        if !suspect.is_blamed && now.saturating_duration_since(since) >= limit {
            suspect.is_blamed = true;
            self.limit_used = Some(now);
        }
        suspect
    }
}

impl Suspect {
    pub fn is_blamed(&self) -> bool {
        self.is_blamed
    }

    pub fn tries(&self) -> u32 {
        self.tries
    }

    pub fn has_had_its_tries(&self) -> bool {
        self.tries >= TRIES
    }
}
