//! Does the slot belong to this publisher? Sending depends on nothing else: not on what the stream does, on
//! a server that stops, or on a Kafka that can be reached again.

use std::time::{Duration, Instant};

/// What is known of it at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ownership {
    /// No other publisher can have taken the slot over.
    Verified,
    /// One may have. Only a check that begins from now on can tell.
    Doubted,
    /// One has: it has the next epoch.
    Superseded,
}

/// What that follows from. Each check renews it for a while.
#[derive(Clone, Copy, Debug)]
pub struct Lease {
    /// The server ends the stream of a publisher that was silent for so long; then any other may take over.
    timeout: Option<Duration>,
    /// When the last check began that found the slot ours.
    verified_at: Instant,
    /// Until then the server cannot have ended the stream unnoticed. `None`: it never does by itself.
    valid_until: Option<Instant>,
    /// Something happened that may have cost us the slot.
    doubted_at: Option<Instant>,
    /// Another epoch was seen.
    superseded_at: Option<Instant>,
}

impl Lease {
    /// The slot was just taken over.
    pub fn new(now: Instant, timeout: Option<Duration>) -> Self {
        let mut lease = Lease {
            timeout,
            verified_at: now,
            valid_until: None,
            doubted_at: None,
            superseded_at: None,
        };
        lease.verify(now, now);
        lease
    }

    pub fn ownership(&self, now: Instant) -> Ownership {
        if self.superseded_at.is_some() {
            Ownership::Superseded
        } else if self.doubted_at.is_some() || self.valid_until.is_some_and(|until| now > until) {
            Ownership::Doubted
        } else {
            Ownership::Verified
        }
    }

    /// Only a check that begins from now on verifies.
    pub fn doubt(&mut self, now: Instant) {
        self.doubted_at = Some(now);
    }

    /// A check that began then found the slot ours, and is answered now.
    ///
    /// Status goes out four times in a timeout, so the server ends the stream no sooner than three quarters
    /// of it after it last answered. Half of it leaves time for what the producer holds. After a check that
    /// took longer there is what is left of the three quarters, up to one of them.
    pub fn verify(&mut self, began: Instant, now: Instant) {
        self.verified_at = began;
        self.valid_until = self.timeout.map(|timeout| {
            let slow = (now + timeout / 4).min(began + timeout * 3 / 4);
            slow.max(began + timeout / 2)
        });
        let began = match crate::faults::is_on(crate::faults::TRUST_OLD_CHECKS) {
            true => now,
            false => began,
        };
        self.doubted_at = self.doubted_at.filter(|since| *since > began);
    }

    /// From then on the server may end the stream: nothing may be left with the producer, unless another check
    /// verifies.
    pub fn withdraws_at(&self) -> Option<Instant> {
        Some(self.verified_at + self.timeout? * 3 / 4)
    }

    /// An epoch never comes back.
    pub fn supersede(&mut self, now: Instant) {
        self.superseded_at.get_or_insert(now);
    }

    pub fn superseded_at(&self) -> Option<Instant> {
        self.superseded_at
    }

    pub fn verified_at(&self) -> Instant {
        self.verified_at
    }

    /// A check that takes so long leaves hardly any time to send.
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
