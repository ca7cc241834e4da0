//! The figures of the last hour and day, for `/api/history`. They are in memory of a fixed size,
//! so a process knows nothing of the time before its start.

use std::collections::{BTreeMap, VecDeque};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// Seconds between two samples.
pub const STEP: i64 = 5;

/// How the samples of one step become one point.
#[derive(Clone, Copy, Debug)]
pub enum Fold {
    Mean,
    /// A short peak must stay visible in a day.
    Max,
}

/// The name of a series in the JSON, and its fold.
pub type Series = (&'static str, Fold);

#[derive(Clone, Copy, Debug, Default, Deserialize)]
pub enum Range {
    #[default]
    #[serde(rename = "1h")]
    Hour,
    #[serde(rename = "24h")]
    Day,
}

pub struct History {
    hour: Ring,
    day: Ring,
}

/// One range, oldest point first. A point is `None` where nothing was known.
#[derive(Debug, Serialize)]
pub struct Points {
    step_seconds: i64,
    /// When the step of the last point begins.
    until: Timestamp,
    series: BTreeMap<&'static str, Vec<Option<f64>>>,
}

impl History {
    pub fn new(series: &'static [Series], now: Timestamp) -> Self {
        History {
            hour: Ring::new(series, STEP, 720, now),
            day: Ring::new(series, 60, 1440, now),
        }
    }

    /// Adds a sample, which has a value for each series, in their order.
    pub fn add(&mut self, at: Timestamp, sample: &[Option<f64>]) {
        self.hour.add(at, sample);
        self.day.add(at, sample);
    }

    pub fn points(&self, range: Range) -> Points {
        match range {
            Range::Hour => self.hour.points(),
            Range::Day => self.day.points(),
        }
    }
}

struct Ring {
    step_seconds: i64,
    /// The number of the newest step since 1970.
    newest: i64,
    lines: Vec<Line>,
}

struct Line {
    series: Series,
    /// Oldest first. NaN is unknown, and takes half the room of an `Option`.
    points: VecDeque<f64>,
    /// Samples in the newest point.
    samples: u32,
}

impl Ring {
    fn new(series: &[Series], step_seconds: i64, length: usize, now: Timestamp) -> Self {
        let line = |&series| Line {
            series,
            points: vec![f64::NAN; length].into(),
            samples: 0,
        };
        Ring {
            step_seconds,
            newest: now.as_second() / step_seconds,
            lines: series.iter().map(line).collect(),
        }
    }

    fn add(&mut self, at: Timestamp, sample: &[Option<f64>]) {
        assert_eq!(sample.len(), self.lines.len(), "one value for each series");
        let step = at.as_second() / self.step_seconds;
        // After the clock was set back, the points keep their order and move with it.
        let passed = usize::try_from(step - self.newest).unwrap_or(0);
        self.newest = step;
        for (line, value) in self.lines.iter_mut().zip(sample) {
            line.advance(passed);
            if let Some(value) = value {
                line.fold(*value);
            }
        }
    }

    fn points(&self) -> Points {
        let line = |line: &Line| {
            // Microseconds are enough, and keep the JSON short.
            let known = |value: &f64| (!value.is_nan()).then(|| (value * 1e6).round() / 1e6);
            (line.series.0, line.points.iter().map(known).collect())
        };
        Points {
            step_seconds: self.step_seconds,
            until: Timestamp::from_second(self.newest * self.step_seconds).unwrap_or_default(),
            series: self.lines.iter().map(line).collect(),
        }
    }
}

impl Line {
    fn advance(&mut self, steps: usize) {
        for _ in 0..steps.min(self.points.len()) {
            self.points.pop_front();
            self.points.push_back(f64::NAN);
            self.samples = 0;
        }
    }

    fn fold(&mut self, value: f64) {
        let Some(point) = self.points.back_mut() else {
            return;
        };
        self.samples += 1;
        *point = match self.series.1 {
            _ if self.samples == 1 => value,
            Fold::Mean => *point + (value - *point) / f64::from(self.samples),
            Fold::Max => point.max(value),
        };
    }
}

/// Estimates a quantile as Prometheus does, by interpolation within its bucket. `counts` is
/// cumulative, and has one more entry than `bounds` for all values. `None` without any value, and
/// beyond the last bound, where no estimate is possible.
pub fn quantile(bounds: &[f64], counts: &[u64], quantile: f64) -> Option<f64> {
    let total = counts.last().copied().filter(|total| *total > 0)?;
    let rank = quantile * total as f64;
    let (mut lower, mut below) = (0.0, 0.0);
    for (&upper, &count) in bounds.iter().zip(counts) {
        let count = count as f64;
        if count >= rank {
            return Some(lower + (upper - lower) * (rank - below) / (count - below));
        }
        (lower, below) = (upper, count);
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::metrics::{LATENCY_BUCKETS, Metrics};

    const SERIES: &[Series] = &[("rate", Fold::Mean), ("lag", Fold::Max)];

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(6_000_000 + second).unwrap()
    }

    fn newest(history: &History, range: Range, name: &str, count: usize) -> Vec<Option<f64>> {
        let points = &history.points(range).series[name];
        points[points.len() - count..].to_vec()
    }

    #[test]
    fn time_without_samples_is_a_gap() {
        let mut history = History::new(SERIES, at(0));
        history.add(at(0), &[Some(1.0), None]);
        history.add(at(15), &[Some(0.0), Some(7.0)]);
        let rate = newest(&history, Range::Hour, "rate", 5);
        assert_eq!(rate, [None, Some(1.0), None, None, Some(0.0)]);
        assert_eq!(history.points(Range::Hour).until, at(15));
        history.add(at(1_000_000), &[None, None]);
        for (range, length) in [(Range::Hour, 720), (Range::Day, 1440)] {
            assert_eq!(history.points(range).series["lag"], vec![None; length]);
        }
    }

    #[test]
    fn a_minute_has_the_mean_rate_and_the_largest_lag() {
        let mut history = History::new(SERIES, at(0));
        history.add(at(0), &[Some(10.0), Some(9.0)]);
        history.add(at(5), &[None, None]);
        history.add(at(10), &[Some(20.0), Some(1.0)]);
        history.add(at(60), &[Some(2.0), Some(3.0)]);
        let day = |name| newest(&history, Range::Day, name, 2);
        assert_eq!(day("rate"), [Some(15.0), Some(2.0)]);
        assert_eq!(day("lag"), [Some(9.0), Some(3.0)]);
    }

    #[test]
    fn samples_go_on_after_the_clock_was_set_back() {
        let mut history = History::new(SERIES, at(500));
        history.add(at(0), &[Some(1.0), None]);
        history.add(at(5), &[Some(2.0), None]);
        let rate = newest(&history, Range::Hour, "rate", 2);
        assert_eq!(rate, [Some(1.0), Some(2.0)]);
    }

    #[test]
    fn a_quantile_lies_within_its_bucket() {
        let of = |counts: [u64; 3], q| quantile(&[1.0, 3.0], &counts, q);
        assert_eq!(of([0, 0, 0], 0.5), None);
        assert_eq!(of([0, 4, 4], 0.5), Some(2.0));
        assert_eq!(of([4, 4, 4], 0.5), Some(0.5));
        assert_eq!(of([1, 1, 4], 0.99), None);
    }

    #[test]
    fn a_latency_of_minutes_is_overstated_by_at_most_half() {
        for seconds in (61..=600).map(f64::from) {
            let metrics = Metrics::new();
            metrics.observe_latency(seconds);
            let p99 = quantile(&LATENCY_BUCKETS, &metrics.latency_counts(), 0.99).unwrap();
            assert!(p99 <= seconds * 1.5, "{seconds} s appear as {p99} s");
        }
    }
}
