//! How long events have been waiting, measured from end to end: where the log ends at each look, and what
//! all is published before. So it counts what the server never sent, too.

use std::time::{Duration, Instant};

use crate::{
    core::wal::position::{Lsn, PgTime},
    observe::known_ends::KnownEnds,
    postgres::slot::facts::SlotFacts,
};

/// Of WAL, in bytes.
const PAGE: u64 = 8192;

#[derive(Clone, Debug)]
pub struct Behind {
    ends: KnownEnds<Lsn>,
    /// Everything before it is published.
    passed: Lsn,
    /// When this last moved, or the oldest row was settled.
    moved: Instant,
    /// Seconds that the server's clock is ahead of ours.
    ahead: f64,
    /// On another one the log may end earlier.
    timeline: u32,
}

impl Default for Behind {
    fn default() -> Self {
        Behind {
            ends: KnownEnds::default(),
            passed: Lsn::ZERO,
            moved: Instant::now(),
            ahead: 0.0,
            timeline: 0,
        }
    }
}

impl Behind {
    pub fn observe(&mut self, facts: &SlotFacts, now: Instant) {
        self.ahead = PgTime::from(jiff::Timestamp::now()).seconds_until(facts.now.into());
        let (Some(end), Some(slot)) = (facts.server.wal_lsn, facts.confirmed()) else {
            return;
        };
        if std::mem::replace(&mut self.timeline, facts.server.timeline) != facts.server.timeline {
            // What waited before still waits.
            self.ends.replace_by(end);
            self.passed = slot;
        }
        self.pass(slot, now);
        // A full page is written before the record that it ends in is whole. That one cannot be sent, and
        // holds no commit.
        if !end.bytes().is_multiple_of(PAGE) {
            self.reach(end, now);
        }
    }

    /// The log ends here, or further on.
    pub fn reach(&mut self, end: Lsn, now: Instant) {
        if end > self.passed {
            self.ends.add(end, now);
        }
    }

    /// Everything before this position is published.
    pub fn pass(&mut self, position: Lsn, now: Instant) {
        if position <= self.passed {
            return;
        }
        (self.passed, self.moved) = (position, now);
        self.ends.pass(position);
    }

    pub fn passed(&self) -> Lsn {
        self.passed
    }

    /// The oldest row was settled; inside a long transaction the position stays.
    pub fn progress(&mut self, now: Instant) {
        self.moved = now;
    }

    /// How long the oldest end that is not passed is known.
    pub fn waits(&self, now: Instant) -> Option<Duration> {
        Some(now.saturating_duration_since(self.ends.oldest()?))
    }

    /// For how long nothing has been published although there is something to publish.
    pub fn stands(&self, now: Instant) -> Duration {
        let still = now.saturating_duration_since(self.moved);
        self.waits(now)
            .map_or(Duration::ZERO, |waits| waits.min(still))
    }

    /// Seconds that the server's clock is ahead of ours; 0 if the difference may be the time that the answer took.
    pub fn ahead(&self) -> f64 {
        match self.ahead.abs() {
            ..1.0 => 0.0,
            _ => self.ahead,
        }
    }

    /// Seconds since a moment that the server's clock told.
    pub fn age(&self, at: PgTime) -> f64 {
        (at.seconds_until(PgTime::from(jiff::Timestamp::now())) + self.ahead).max(0.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::slot::facts::tests::facts;

    #[test]
    fn what_waits_is_as_old_as_the_first_look_that_saw_it() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut behind = Behind {
            moved: start,
            ..Behind::default()
        };
        let observe = |behind: &mut Behind, end: u64, slot: u64, second| {
            let mut facts = facts();
            facts.server.wal_lsn = Some(Lsn::new(end));
            facts.slot.as_mut().unwrap().confirmed_flush_lsn = Some(Lsn::new(slot));
            behind.observe(&facts, at(second));
        };
        // Idle for an hour.
        observe(&mut behind, 100, 100, 0);
        observe(&mut behind, 100, 100, 3600);
        assert_eq!(
            (behind.waits(at(3600)), behind.stands(at(3600))),
            (None, Duration::ZERO)
        );
        // An open transaction has filled a page.
        observe(&mut behind, PAGE, 100, 3605);
        assert_eq!(behind.waits(at(3609)), None);
        // The server goes on and sends nothing.
        for second in [3610, 3620, 3630] {
            observe(&mut behind, second, 100, second);
        }
        assert_eq!(behind.waits(at(3640)), Some(Duration::from_secs(30)));
        assert_eq!(behind.stands(at(3640)), Duration::from_secs(30));
        // A backlog that is being published is old, but does not stand.
        behind.pass(Lsn::new(3615), at(3639));
        assert_eq!(behind.waits(at(3640)), Some(Duration::from_secs(20)));
        assert_eq!(behind.stands(at(3640)), Duration::from_secs(1));
        behind.pass(Lsn::new(3630), at(3641));
        assert_eq!(behind.waits(at(3700)), None);
    }

    #[test]
    fn a_long_outage_keeps_its_beginning() {
        let start = Instant::now();
        let mut behind = Behind::default();
        for second in 1..100_000 {
            behind.reach(Lsn::new(second), start + Duration::from_secs(second));
        }
        let waits = behind.waits(start + Duration::from_secs(100_001));
        assert_eq!(waits, Some(Duration::from_secs(100_000)));
    }

    #[test]
    fn only_clocks_that_differ_for_certain_are_allowed_for() {
        let mut behind = Behind::default();
        let mut ahead = |milliseconds| {
            let mut facts = facts();
            facts.now = jiff::Timestamp::now() + jiff::SignedDuration::from_millis(milliseconds);
            behind.observe(&facts, Instant::now());
            behind.ahead().round()
        };
        assert_eq!(
            (ahead(200), ahead(-3_600_000), ahead(10_000)),
            (0.0, -3600.0, 10.0)
        );
    }
}
