//! When a consumer's backlog will be gone, by how its lag has changed in the last minute, or since its peak in that minute.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use serde::{Deserialize, Serialize};

const WINDOW: Duration = Duration::from_secs(60);

/// A backlog that is younger has no trend yet.
const SHORTEST: Duration = Duration::from_secs(5);

/// Under steady load the lag also peaks, each time that the Kafka client reports the ends. That is every five seconds, so
/// only an older peak is the end of a burst.
const AFTER_PEAK: Duration = Duration::from_secs(7);

const APART: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "trend", rename_all = "snake_case")]
pub enum Backlog {
    Shrinks { seconds_left: u64 },
    Stands,
    Grows,
}

/// The lag at some times since it was last 0.
#[derive(Clone, Debug, Default)]
pub struct LagSamples {
    samples: VecDeque<(Instant, i64)>,
    partitions: usize,
}

impl LagSamples {
    /// `lag` is the sum over so many partitions. Sums over other partitions cannot be compared.
    pub fn add(&mut self, now: Instant, lag: i64, partitions: usize) {
        if std::mem::replace(&mut self.partitions, partitions) != partitions || lag == 0 {
            self.samples.clear();
        }
        let is_due = self.samples.back().is_none_or(|(at, _)| now - *at >= APART);
        if is_due && lag > 0 {
            self.samples.push_back((now, lag));
            while self
                .samples
                .get(1)
                .is_some_and(|(at, _)| now - *at >= WINDOW)
            {
                self.samples.pop_front();
            }
        }
    }

    /// Returns `None` without a backlog, or in its first seconds.
    pub fn backlog(&self) -> Option<Backlog> {
        let &(to, lag) = self.samples.back()?;
        // The samples from before a burst say nothing about how fast it is worked off.
        let peak = self.samples.iter().max_by_key(|(_, lag)| *lag);
        let peak = peak.filter(|(at, _)| to - *at >= AFTER_PEAK);
        let &(from, before) = peak.or(self.samples.front())?;
        (to - from >= SHORTEST).then(|| match before - lag {
            0 => Backlog::Stands,
            ..0 => Backlog::Grows,
            gone => {
                let seconds = (to - from).as_secs_f64() * lag as f64 / gone as f64;
                Backlog::Shrinks {
                    seconds_left: seconds.ceil() as u64,
                }
            }
        })
    }
}

impl std::fmt::Display for Backlog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match *self {
            Backlog::Grows => f.write_str("grows"),
            Backlog::Stands => f.write_str("does not shrink"),
            Backlog::Shrinks {
                seconds_left: left @ ..120,
            } => write!(f, "gone in {left} s"),
            Backlog::Shrinks {
                seconds_left: left @ ..7200,
            } => write!(f, "gone in {} min", left / 60),
            Backlog::Shrinks { seconds_left: left } => write!(f, "gone in {} h", left / 3600),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(
        seconds: u64,
        lag: impl Fn(i64) -> i64,
        partitions: impl Fn(u64) -> usize,
    ) -> Option<String> {
        let (mut samples, start) = (LagSamples::default(), Instant::now());
        for second in 0..=seconds {
            samples.add(
                start + Duration::from_secs(second),
                lag(second as i64),
                partitions(second),
            );
        }
        assert!(samples.samples.len() <= 61);
        samples.backlog().map(|backlog| backlog.to_string())
    }

    #[test]
    fn the_last_minute_tells_when_the_backlog_is_gone() {
        let text = |seconds, lag: fn(i64) -> i64| after(seconds, lag, |_| 1);
        assert_eq!(text(10, |at| 1000 - 10 * at).unwrap(), "gone in 90 s");
        assert_eq!(
            text(700, |at| 6100 - 10 * (at - 600).abs()).unwrap(),
            "gone in 8 min"
        );
        assert_eq!(text(10, |at| at).unwrap(), "grows");
        assert_eq!(text(10, |_| 7).unwrap(), "does not shrink");
        assert_eq!(text(4, |at| 9 - at), None);
        assert_eq!(text(99, |at| at % 4), None);
    }

    #[test]
    fn after_a_burst_only_its_fall_counts() {
        let burst = |at| if at < 5 { 220 } else { 1000 - 28 * (at - 5) };
        assert_eq!(after(12, burst, |_| 1).unwrap(), "gone in 29 s");
        assert_eq!(after(33, burst, |_| 1).unwrap(), "gone in 8 s");
        // The ends rise by 100 every five seconds, and 50 events are applied in that time.
        let steady = |at| 500 + 100 * (at / 5) - 10 * at;
        for seconds in 20..30 {
            assert_eq!(after(seconds, steady, |_| 1).unwrap(), "grows");
        }
    }

    #[test]
    fn a_partition_that_is_given_away_is_no_progress() {
        let lag = |at| if at < 20 { 2000 } else { 1000 };
        let found = after(30, lag, |at| if at < 20 { 2 } else { 1 });
        assert_eq!(found.unwrap(), "does not shrink");
    }
}
