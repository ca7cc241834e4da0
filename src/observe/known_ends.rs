//! How long the oldest unprocessed part of a log has been known. The log is the WAL, a partition or a queue.
//!
//! For example, the log is seen to end at 10 at noon, and at 50 a minute later. What follows position 7 has been known
//! since noon, and what follows position 10 since 12:01. No time of an event counts, because the application chooses that.

use std::{collections::VecDeque, time::Instant};

/// The most ends that are kept. They are spread evenly in time, so an age is too low by some percent at most.
const MOST_ENDS: usize = 128;

/// The ends that are not passed, in order, each with the time at which it was first seen.
#[derive(Clone, Debug)]
pub struct KnownEnds<P>(VecDeque<(Instant, P)>);

impl<P> Default for KnownEnds<P> {
    fn default() -> Self {
        KnownEnds(VecDeque::new())
    }
}

impl<P: Copy + Ord> KnownEnds<P> {
    /// Records that the log reaches `end`, which must be beyond the position.
    pub fn add(&mut self, end: P, now: Instant) {
        let ends = &mut self.0;
        if ends.back().is_some_and(|(_, last)| end <= *last) {
            return;
        }
        ends.push_back((now, end));
        if ends.len() > MOST_ENDS {
            let gap_without = |&index: &usize| ends[index + 1].0 - ends[index - 1].0;
            if let Some(index) = (1..MOST_ENDS).min_by_key(gap_without) {
                ends.remove(index);
            }
        }
    }

    /// Forgets the ends up to `position`, because all before it is processed.
    pub fn pass(&mut self, position: P) {
        while self.0.pop_front_if(|(_, end)| *end <= position).is_some() {}
    }

    /// Records that the log has shrunk to `end`, if it was longer.
    pub fn cut(&mut self, end: P) {
        let kept = self.0.partition_point(|(_, known)| *known < end);
        self.0.truncate(kept + 1);
        if let Some((_, last)) = self.0.get_mut(kept) {
            *last = end;
        }
    }

    /// Counts all up to `end` as known since the oldest time, because the earlier ends are of another log.
    pub fn replace_by(&mut self, end: P) {
        self.0.truncate(1);
        self.0.iter_mut().for_each(|(_, last)| *last = end);
    }

    /// Returns when the oldest unprocessed part was first seen.
    pub fn oldest(&self) -> Option<Instant> {
        self.0.front().map(|(seen_at, _)| *seen_at)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_steady_delay_of_hours_keeps_its_size() {
        const DELAY: u64 = 6 * 3600;
        let (mut ends, start) = (KnownEnds::default(), Instant::now());
        for second in (5..3 * DELAY).step_by(30) {
            let now = start + Duration::from_secs(second);
            ends.add(second, now);
            ends.pass(second.saturating_sub(DELAY));
            let age = (now - ends.oldest().unwrap()).as_secs();
            assert!(
                second < DELAY || (DELAY * 95 / 100..=DELAY).contains(&age),
                "{age}"
            );
            assert!(ends.0.len() <= MOST_ENDS);
        }
    }

    #[test]
    fn what_a_purged_queue_gets_later_is_new() {
        let (mut ends, start) = (KnownEnds::default(), Instant::now());
        let later = start + Duration::from_secs(60);
        ends.add(100, start);
        ends.cut(3);
        ends.add(5, later);
        assert_eq!(ends.oldest(), Some(start));
        ends.pass(3);
        assert_eq!(ends.oldest(), Some(later));
    }
}
