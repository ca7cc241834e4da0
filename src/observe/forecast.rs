//! How fast the WAL grows that the server keeps for the slot, and when it reaches the limit at this rate.
//! Arithmetic alone: samples in, numbers out.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

/// Of the samples that a trend is read from, shortest first. The last one is as long as samples are kept.
const WINDOWS: [Duration; 2] = [Duration::from_secs(60), Duration::from_secs(600)];

/// A short window says nothing of a time that is more than this many times as long: one busy minute is no trend of hours.
const AHEAD: f64 = 10.0;

/// Part of the samples' variance that a line must explain. Below it the slot moves on again and again, and what is kept
/// goes up and down.
const FIT: f64 = 0.5;

/// Checks can be frequent: no more than one sample in this time.
const APART: Duration = Duration::from_millis(900);

#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Instant,
    /// Where the WAL ended.
    end: u64,
    /// Bytes that the server kept for the slot.
    retained: u64,
}

#[derive(Clone, Debug, Default)]
pub struct Forecast(VecDeque<Sample>);

/// Bytes per second, and how much of the samples' movement it explains: 0 to 1.
#[derive(Clone, Copy, Debug)]
pub(super) struct Trend {
    rate: f64,
    fit: f64,
}

impl Forecast {
    pub fn add(&mut self, at: Instant, end: u64, retained: u64) {
        let is_other = |last: &Sample| end < last.end;
        if self.0.back().is_some_and(is_other) {
            // The WAL of another server.
            self.0.clear();
        }
        let is_early = |last: &Sample| at.saturating_duration_since(last.at) < APART;
        if self.0.back().is_some_and(is_early) {
            return;
        }
        self.0.push_back(Sample { at, end, retained });
        let kept = self.window(WINDOWS[WINDOWS.len() - 1]).unwrap_or(0);
        self.0.drain(..kept);
    }

    /// Bytes of WAL that the server writes per second, over the last minute or what there is of it.
    pub fn wal_rate(&self) -> Option<f64> {
        let first = self.0.get(self.window(WINDOWS[0]).unwrap_or(0))?;
        let last = self.0.back()?;
        let seconds = last.at.duration_since(first.at).as_secs_f64();
        (seconds > 0.0).then(|| (last.end - first.end) as f64 / seconds)
    }

    /// Bytes per second by which the WAL grows that is kept for the slot. With `headroom`, the bytes until the
    /// limit, of the window that suits the time until then.
    pub fn retained_rate(&self, headroom: Option<u64>) -> Option<f64> {
        Some(self.trend(headroom)?.rate)
    }

    /// Seconds until `headroom` is used up; `None` when it isn't being used up, or that is not known yet.
    pub fn seconds(&self, headroom: u64) -> Option<f64> {
        let trend = self.trend(Some(headroom))?;
        trend.grows().then(|| headroom as f64 / trend.rate)
    }

    fn trend(&self, headroom: Option<u64>) -> Option<Trend> {
        let windows = WINDOWS.into_iter();
        let mut short = windows.filter_map(|length| Some((length, self.fit(self.window(length)?))));
        let is_near = |(length, trend): &(Duration, Trend)| {
            let seconds = headroom.map(|headroom| headroom as f64 / trend.rate);
            trend.grows() && seconds.is_some_and(|left| left <= length.as_secs_f64() * AHEAD)
        };
        let near = short.find(is_near).map(|(_, trend)| trend);
        // Without a whole long window, what there is.
        near.or_else(|| self.window(WINDOWS[0]).map(|_| self.fit(0)))
    }

    /// The number of the newest sample that is at least so old, seen from the last one.
    fn window(&self, length: Duration) -> Option<usize> {
        let last = self.0.back()?.at;
        let is_old = |sample: &Sample| last.duration_since(sample.at) >= length;
        self.0.partition_point(is_old).checked_sub(1)
    }

    /// Least squares of what is kept over the time, from this sample on.
    fn fit(&self, from: usize) -> Trend {
        let time = |sample: &Sample| sample.at.duration_since(self.0[from].at).as_secs_f64();
        let samples = self.0.range(from..);
        Trend::through(samples.map(|sample| (time(sample), sample.retained as f64)))
    }
}

impl Trend {
    /// Fits a line through points of seconds and bytes, by least squares.
    pub(super) fn through(points: impl Iterator<Item = (f64, f64)> + Clone) -> Trend {
        let count = points.clone().count() as f64;
        let mean_time = points.clone().map(|(time, _)| time).sum::<f64>() / count;
        let mean = points.clone().map(|(_, bytes)| bytes).sum::<f64>() / count;
        let (mut times, mut both, mut sizes) = (0.0, 0.0, 0.0);
        for (time, bytes) in points {
            let (t, size) = (time - mean_time, bytes - mean);
            times += t * t;
            both += t * size;
            sizes += size * size;
        }
        Trend {
            rate: both / times,
            fit: if sizes > 0.0 {
                both * both / (times * sizes)
            } else {
                0.0
            },
        }
    }

    /// Returns the rate, unless the points only go up and down.
    pub(super) fn steady_rate(&self) -> Option<f64> {
        (self.fit >= FIT).then_some(self.rate)
    }

    fn grows(&self) -> bool {
        self.rate > 0.0 && self.fit >= FIT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;

    /// `retained` in MB at each second, with 10 MB of WAL a second and a check every `every` seconds.
    fn forecast(seconds: u64, every: u64, retained: impl Fn(u64) -> f64) -> Forecast {
        let start = Instant::now();
        let mut forecast = Forecast::default();
        for second in (0..=seconds).step_by(every as usize) {
            let size = (retained(second) * MB as f64) as u64;
            forecast.add(start + Duration::from_secs(second), second * 10 * MB, size);
        }
        forecast
    }

    #[track_caller]
    fn assert_near(seconds: Option<f64>, expected: f64) {
        let seconds = seconds.expect("a forecast");
        assert!(
            (seconds / expected - 1.0).abs() < 0.05,
            "{seconds} instead of {expected}"
        );
    }

    #[test]
    fn a_minute_of_a_slot_that_stands_is_enough() {
        let standing = |second| second as f64 * 10.0;
        for every in [1, 7, 10] {
            let young = forecast(59, every, standing);
            assert_eq!(young.seconds(400 * MB), None);
            let forecast = forecast(70, every, standing);
            assert_near(forecast.seconds(400 * MB), 40.0);
            assert_near(forecast.wal_rate(), 10.0 * MB as f64);
            // Far away: the same rate.
            assert_near(forecast.seconds(400_000 * MB), 40_000.0);
        }
    }

    #[test]
    fn a_quiet_time_before_does_not_hide_a_near_end_and_a_busy_minute_is_no_trend_of_hours() {
        let after_quiet = |second: u64| second.saturating_sub(530) as f64 * 10.0;
        let forecast = forecast(600, 5, after_quiet);
        assert_near(forecast.seconds(300 * MB), 30.0);
        let far = forecast.seconds(100_000 * MB);
        assert!(far.is_none_or(|seconds| seconds > 40_000.0), "{far:?}");
    }

    #[test]
    fn a_slot_that_moves_on_is_in_no_danger() {
        // Every 15 s the server lets go of what was written until the last time.
        let busy = |second: u64| (second % 15 + 15) as f64 * 10.0;
        for seconds in [60, 70, 100, 230, 600] {
            assert_eq!(
                forecast(seconds, 1, busy).seconds(1000 * MB),
                None,
                "{seconds}"
            );
        }
        // Ten minutes of an outage, then it is over.
        let over = |second: u64| {
            if second < 600 {
                second as f64 * 10.0
            } else {
                20.0
            }
        };
        assert_eq!(forecast(660, 1, over).seconds(1000 * MB), None);
        assert_eq!(forecast(660, 10, |_| 0.0).seconds(1000 * MB), None);
    }

    #[test]
    fn one_that_is_slower_than_the_server_writes_is_in_danger() {
        let slow = |second: u64| second as f64 + (second % 15 + 15) as f64 * 10.0;
        assert_near(forecast(600, 1, slow).seconds(20_000 * MB), 20_000.0);
    }

    #[test]
    fn samples_are_few_and_another_server_begins_anew() {
        let mut forecast = forecast(100_000, 1, |_| 1.0);
        assert!(forecast.0.len() <= 602, "{}", forecast.0.len());
        let last = forecast.0.back().expect("a sample").at;
        forecast.add(last + APART / 2, u64::MAX, 1);
        assert!(forecast.0.back().expect("a sample").end < u64::MAX);
        forecast.add(last + APART, 1, 1);
        assert_eq!(forecast.0.len(), 1);
    }
}
