//! The lease on the slot: whether this publisher may assume that no other has taken the slot over.
//! The right to send depends on nothing else.
//!
//! The server ends a stream that was silent for `wal_sender_timeout`, and any publisher may take
//! the slot over then. Each check that finds the slot ours renews the lease for a part of that time.
//!
//! # Invariants
//!
//! - The lease expires before the server can have ended the stream unnoticed.
//! - Only a check that began after a doubt removes it: an earlier one may have looked too soon.
//! - `Superseded` is final, because an epoch never returns.
//!
//! # Example
//!
//! With a timeout of 60 s, a check that begins at second 0 allows sending until second 30. Another
//! check begins at second 10, and a take-over notification arrives at second 11. That check's
//! result changes nothing: the lease stays `Doubted` until a check that began after second 11
//! finds our epoch.

use std::time::{Duration, Instant};

use crate::fault;

/// What is known about the slot's owner at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ownership {
    /// No other publisher can have taken the slot over.
    Verified,
    /// Another publisher may have taken it over. Only a new check can tell.
    Doubted,
    /// Another publisher has taken it over, with a later epoch.
    Superseded,
}

/// The facts from which [`Ownership`] follows.
#[derive(Clone, Copy, Debug)]
pub struct Lease {
    /// `wal_sender_timeout`; `None` if the server never ends a silent stream.
    timeout: Option<Duration>,
    /// The start of the last check that found the slot ours.
    verified_at: Instant,
    /// `None` without a timeout.
    expires_at: Option<Instant>,
    /// The last event that may have cost us the slot, if no check has covered it.
    doubted_at: Option<Instant>,
    /// When another epoch was first seen.
    superseded_at: Option<Instant>,
}

impl Lease {
    /// Returns the lease on a slot that was just taken over.
    pub fn new(now: Instant, timeout: Option<Duration>) -> Self {
        let mut lease = Lease {
            timeout,
            verified_at: now,
            expires_at: None,
            doubted_at: None,
            superseded_at: None,
        };
        lease.verify(now, now);
        lease
    }

    pub fn ownership(&self, now: Instant) -> Ownership {
        if self.superseded_at.is_some() {
            Ownership::Superseded
        } else if self.doubted_at.is_some() || self.expires_at.is_some_and(|at| now > at) {
            Ownership::Doubted
        } else {
            Ownership::Verified
        }
    }

    /// Suspends the lease until a check that begins from now on verifies it.
    pub fn doubt(&mut self, now: Instant) {
        self.doubted_at = Some(now);
    }

    /// Renews the lease after a check that started at `began` and found the slot ours.
    ///
    /// Status updates go out four times in a timeout, so the server ends the stream no sooner than
    /// three quarters of it after `began`. The lease lasts half of the timeout, which leaves time
    /// for the records in the sink. After a slower check it lasts up to another quarter from `now`,
    /// but never beyond the three quarters.
    pub fn verify(&mut self, began: Instant, now: Instant) {
        self.verified_at = began;
        self.expires_at = self.timeout.map(|timeout| {
            let after_slow_check = (now + timeout / 4).min(began + timeout * 3 / 4);
            after_slow_check.max(began + timeout / 2)
        });
        assert!(
            self.expires_at <= self.deadline(),
            "the lease outlasts the stream: {self:?}"
        );
        let covers = if fault!(TrustOldChecks) { now } else { began };
        self.doubted_at = self.doubted_at.filter(|at| *at > covers);
    }

    /// Returns the earliest time at which the server may end the stream. No unsent record may be
    /// left in the sink by then.
    pub fn deadline(&self) -> Option<Instant> {
        Some(self.verified_at + self.timeout? * 3 / 4)
    }

    /// Ends the lease for good.
    pub fn supersede(&mut self, now: Instant) {
        self.superseded_at.get_or_insert(now);
    }

    pub fn superseded_at(&self) -> Option<Instant> {
        self.superseded_at
    }

    pub fn verified_at(&self) -> Instant {
        self.verified_at
    }

    pub fn timeout(&self) -> Option<Duration> {
        self.timeout
    }

    /// Returns whether a check of this duration leaves hardly any time to send.
    pub fn is_slow(&self, check: Duration) -> bool {
        self.timeout.is_some_and(|timeout| check > timeout / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::{Ownership::*, *};

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn only_a_check_that_began_after_the_doubt_allows_sending_again() {
        let start = Instant::now();
        let at = |seconds: u32| start + seconds * SECOND;
        let mut lease = Lease::new(start, Some(60 * SECOND));
        assert_eq!(lease.ownership(at(1)), Verified);
        lease.doubt(at(2));
        lease.verify(at(1), at(3));
        let early = "that check may have looked too soon";
        assert_eq!(lease.ownership(at(3)), Doubted, "{early}");
        lease.verify(at(3), at(4));
        assert_eq!(lease.ownership(at(4)), Verified);
        lease.supersede(at(5));
        lease.verify(at(6), at(7));
        let last = "an epoch never comes back";
        assert_eq!(lease.ownership(at(7)), Superseded, "{last}");
    }

    #[test]
    fn without_checks_sending_ends_before_the_server_ends_the_stream() {
        let start = Instant::now();
        let lease = Lease::new(start, Some(60 * SECOND));
        assert_eq!(lease.ownership(start + 30 * SECOND), Verified);
        assert_eq!(lease.ownership(start + 31 * SECOND), Doubted);
        let lease = Lease::new(start, None);
        assert_eq!(lease.ownership(start + 3600 * SECOND), Verified);
    }

    #[test]
    fn checks_slower_than_half_of_the_timeout_still_let_rows_pass() {
        let start = Instant::now();
        let mut lease = Lease::new(start, Some(4 * SECOND));
        let answered = start + 5 * SECOND / 2;
        assert_eq!(lease.ownership(answered), Doubted);
        lease.verify(start, answered);
        assert_eq!(lease.ownership(start + 3 * SECOND), Verified);
        // From then on the server may have ended the stream.
        let late = start + 4 * SECOND;
        lease.verify(start, late);
        assert_eq!(lease.ownership(late), Doubted);
        assert!(lease.is_slow(3 * SECOND) && !lease.is_slow(SECOND));
    }
}
