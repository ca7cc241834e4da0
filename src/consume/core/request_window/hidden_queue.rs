//! Detects a queue that the window cannot limit, so that the operator gets a warning. It changes no limit.
//!
//! Behind a round-robin balancer, each answer of the quickest replica overtakes all requests that wait at a slower one.
//! The window ignores overtaken requests, so that queue keeps growing. Counting them is no remedy: slow or hanging
//! events would then stop their partitions.
//!
//! Such events take the same time again and again, whereas the wait in a growing queue rises. So the detector compares
//! the mean time of overtaken successes from period to period. A period is *crowded* if at least twice the window was
//! in flight at one of its results. Any other period starts the comparison again.
//!
//! # Example
//!
//! Four crowded periods have means of 2.2, 2.9, 4.0 and 5.3 s. The third and the fourth are rises, so the fourth
//! reports a queue.

use std::{
    mem,
    time::{Duration, Instant},
};

/// Long enough to include the requests that stay open after a cut.
const PERIOD: Duration = Duration::from_secs(10);

/// A mean is a rise if it exceeds the first mean, or the last rise, by this much.
const LEAST_RISE: Duration = Duration::from_secs(1);

/// The start of a backlog causes one rise. A much slower replica has time for only two before its requests time out.
const RISES: u32 = 2;

#[derive(Debug, Default)]
pub struct HiddenQueueDetector {
    period: Period,
    /// The mean of the first crowded period, or of the last rise.
    baseline: Option<Duration>,
    rises: u32,
}

#[derive(Debug, Default)]
struct Period {
    began: Option<Instant>,
    is_crowded: bool,
    overtaken_count: u32,
    overtaken_time: Duration,
}

impl HiddenQueueDetector {
    /// Takes a result. `overtaken` is its time, if it is the success of an overtaken request.
    /// Returns the mean time of such requests if a period has ended that shows a growing queue.
    pub fn record(
        &mut self,
        in_flight: usize,
        window: usize,
        overtaken: Option<Duration>,
        now: Instant,
    ) -> Option<Duration> {
        let period = &mut self.period;
        period.is_crowded |= in_flight >= 2 * window;
        if let Some(took) = overtaken {
            period.overtaken_count += 1;
            period.overtaken_time += took;
        }
        if now < *period.began.get_or_insert(now) + PERIOD {
            return None;
        }
        self.end_period()
    }

    fn end_period(&mut self) -> Option<Duration> {
        let period = mem::take(&mut self.period);
        if !period.is_crowded {
            *self = Self::default();
            return None;
        }
        let mean = period.overtaken_time.checked_div(period.overtaken_count)?;
        if mean < *self.baseline.get_or_insert(mean) + LEAST_RISE {
            return None;
        }
        self.baseline = Some(mean);
        self.rises += 1;
        (self.rises >= RISES).then_some(mean)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first period that reports a queue. Each has its requests in flight, and a mean in milliseconds.
    fn first_report(periods: &[(usize, u64)]) -> Option<usize> {
        let mut detector = HiddenQueueDetector::default();
        let mut now = Instant::now();
        periods.iter().position(|&(in_flight, millis)| {
            detector.record(in_flight, 32, Some(Duration::from_millis(millis)), now);
            now += PERIOD;
            detector.record(0, 32, None, now).is_some()
        })
    }

    #[test]
    fn only_times_that_keep_rising_far_above_the_window_show_a_queue() {
        let crowded = |means: [u64; 4]| first_report(&means.map(|it| (64, it)));
        assert_eq!(crowded([2200, 2900, 4000, 5300]), Some(3));
        assert_eq!(crowded([3000, 10_000, 10_500, 10_000]), None);
        assert_eq!(crowded([2000, 4000, 2000, 4000]), None);
        let interrupted = [(64, 2000), (64, 4000), (63, 6000), (64, 8000), (64, 9000)];
        assert_eq!(first_report(&interrupted), None);
    }
}
