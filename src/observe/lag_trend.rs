//! Decides whether the slot's lag shrinks, stands or grows, from the positions that the checks read.
//!
//! The lag jitters, because the slot advances in steps. So a line is fitted through the samples, and
//! a small change counts as none.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use super::{backlog::Backlog, forecast::Trend};

/// A slot that follows the WAL more closely than this has no backlog.
pub const BEHIND: Duration = Duration::from_secs(5);

const WINDOW: Duration = Duration::from_secs(30);

/// The shortest time between two samples.
const APART: Duration = Duration::from_millis(900);

/// A change counts if it exceeds the WAL of this many seconds, which is about two steps of the slot.
const JITTER_SECONDS: f64 = 2.0;

/// It must also exceed what walpost's own bookkeeping writes to an idle server.
const JITTER_BYTES: f64 = 16_384.0;

#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Instant,
    wal_end: u64,
    lag: u64,
}

/// The samples of the last [`WINDOW`], without those from before the present backlog.
#[derive(Clone, Debug, Default)]
pub struct LagTrend(VecDeque<Sample>);

impl LagTrend {
    pub fn add(&mut self, at: Instant, wal_end: u64, confirmed: u64) {
        let samples = &mut self.0;
        let lag = wal_end.saturating_sub(confirmed);
        // The WAL ends earlier after a failover or a restore.
        if lag == 0 || samples.back().is_some_and(|last| wal_end < last.wal_end) {
            samples.clear();
        }
        let old = samples.partition_point(|sample| at - sample.at >= BEHIND);
        if old > 0 && confirmed >= samples[old - 1].wal_end {
            samples.drain(..old);
        }
        if samples.back().is_none_or(|last| at - last.at >= APART) {
            samples.push_back(Sample { at, wal_end, lag });
        }
        while samples.get(1).is_some_and(|next| at - next.at >= WINDOW) {
            samples.pop_front();
        }
    }

    /// Returns `None` unless the slot is at least [`BEHIND`].
    pub fn backlog(&self) -> Option<Backlog> {
        let (first, last) = self.0.front().zip(self.0.back())?;
        if last.at - first.at < BEHIND {
            return None;
        }
        let time = |sample: &Sample| (sample.at - first.at).as_secs_f64();
        let line = Trend::through(self.0.iter().map(|it| (time(it), it.lag as f64)));
        let wal_rate = (last.wal_end - first.wal_end) as f64 / time(last);
        let jitter = JITTER_BYTES.max(wal_rate * JITTER_SECONDS);
        let is_change = |rate: &f64| rate.abs() * time(last) > jitter;
        Some(match line.steady_rate().filter(is_change) {
            None => Backlog::Stands,
            Some(rate) if rate > 0.0 => Backlog::Grows,
            Some(rate) => Backlog::Shrinks {
                seconds_left: (last.lag as f64 / -rate).ceil() as u64,
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the verdict after each check. `positions` gives the WAL's end and the slot at a second, in MB.
    fn verdicts(every: usize, positions: impl Fn(u64) -> (u64, u64)) -> Vec<Option<Backlog>> {
        let start = Instant::now();
        let mut trend = LagTrend::default();
        let check = |second| {
            let (end, slot) = positions(second);
            trend.add(start + Duration::from_secs(second), end << 20, slot << 20);
            assert!(trend.0.len() <= 31);
            trend.backlog()
        };
        (0..=100).step_by(every).map(check).collect()
    }

    #[test]
    fn the_time_allows_for_new_writes() {
        for every in [1, 2, 10] {
            let last = |written: u64, confirmed: u64| {
                let mut all = verdicts(every, |at| (1000 + written * at, confirmed * at));
                all.pop().flatten()
            };
            assert_eq!(last(2, 1), Some(Backlog::Grows));
            assert_eq!(last(1, 0), Some(Backlog::Grows));
            assert_eq!(last(2, 2), Some(Backlog::Stands));
            assert_eq!(last(0, 0), Some(Backlog::Stands));
            assert_eq!(last(3, 4), Some(Backlog::Shrinks { seconds_left: 900 }));
        }
    }

    #[test]
    fn a_constant_lag_stands_although_the_slot_advances_in_steps() {
        for step in [2, 5, 10] {
            let all = verdicts(1, |at| (20 + at, at / step * step));
            assert_eq!(all[30..], [Some(Backlog::Stands); 71], "{step}");
        }
    }

    #[test]
    fn a_slot_that_follows_the_wal_has_no_backlog() {
        assert_eq!(verdicts(1, |at| (3 + at, at)), [None; 101]);
        assert_eq!(verdicts(10, |_| (7, 7)), [None; 11]);
    }

    #[test]
    fn the_time_before_a_burst_does_not_count() {
        let all = verdicts(1, |at| {
            (
                at + if at < 50 { 1 } else { 100 },
                at + at.saturating_sub(50),
            )
        });
        assert_eq!(all[54], None);
        assert_eq!(all[55], Some(Backlog::Shrinks { seconds_left: 95 }));
    }

    #[test]
    fn another_server_begins_anew() {
        let all = verdicts(1, |at| (if at < 50 { 900 } else { 100 }, 0));
        assert_eq!((all[50], all[60]), (None, Some(Backlog::Stands)));
    }
}
