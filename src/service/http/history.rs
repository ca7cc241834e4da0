//! `GET /api/history`, and the task that takes its samples from the state of the process.

use std::{
    sync::{Arc, Mutex, PoisonError, Weak},
    time::{Duration, Instant},
};

use axum::{
    Json, Router,
    extract::{Query, State, rejection::QueryRejection},
    http::StatusCode,
    routing::get,
};
use jiff::Timestamp;
use serde::Deserialize;
use tokio::time::sleep;

use super::dead_letters::{Refused, refused};
use crate::{
    consume::process::running::RunningConsumers,
    core::dead_letter::messages::DeadLetterCounts,
    observe::{
        history::{Fold, History, Points, Range, STEP, Series, quantile},
        metrics::{LATENCY_BUCKETS, Metrics},
        snapshot,
    },
};

/// A source of samples.
pub trait Sampler: Send + 'static {
    const SERIES: &'static [Series];

    /// Returns a value for each series. `seconds` have passed since the last call.
    fn sample(&mut self, seconds: f64) -> Vec<Option<f64>>;
}

/// Starts to take samples. That ends when the routes are dropped.
pub fn routes<S: Sampler>(sampler: S) -> Router {
    let history = Arc::new(Mutex::new(History::new(S::SERIES, Timestamp::now())));
    tokio::spawn(record(sampler, Arc::downgrade(&history)));
    Router::new()
        .route("/api/history", get(points))
        .with_state(history)
}

async fn record(mut sampler: impl Sampler, history: Weak<Mutex<History>>) {
    let mut sampled = Instant::now();
    loop {
        sleep(until_next_step(Timestamp::now())).await;
        let Some(history) = history.upgrade() else {
            return;
        };
        let seconds = std::mem::replace(&mut sampled, Instant::now()).elapsed();
        let sample = sampler.sample(seconds.as_secs_f64());
        let mut history = history.lock().unwrap_or_else(PoisonError::into_inner);
        history.add(Timestamp::now(), &sample);
    }
}

/// Samples are taken half a second into their step, so that a timer that drifts skips none.
fn until_next_step(now: Timestamp) -> Duration {
    let step = STEP * 1000;
    Duration::from_millis((step - now.as_millisecond() % step + 500).unsigned_abs())
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Wanted {
    #[serde(default)]
    range: Range,
}

async fn points(
    State(history): State<Arc<Mutex<History>>>,
    wanted: Result<Query<Wanted>, QueryRejection>,
) -> Result<Json<Points>, Refused> {
    let why = "the only parameter is range, which is 1h or 24h";
    let Query(wanted) = wanted.map_err(|_| refused(StatusCode::BAD_REQUEST, why))?;
    let history = history.lock().unwrap_or_else(PoisonError::into_inner);
    Ok(Json(history.points(wanted.range)))
}

fn open(letters: DeadLetterCounts) -> f64 {
    (letters.pending + letters.replaying + letters.held + letters.dead) as f64
}

pub struct PublisherSampler {
    state: Arc<snapshot::State>,
    metrics: Arc<Metrics>,
    /// The latency histogram at the last sample.
    counted: Vec<u64>,
    /// The number of dead letters that were published until then.
    redelivered: u64,
}

impl PublisherSampler {
    pub fn new(state: Arc<snapshot::State>, metrics: Arc<Metrics>) -> Self {
        PublisherSampler {
            counted: metrics.latency_counts(),
            redelivered: metrics.redelivered(),
            state,
            metrics,
        }
    }
}

impl Sampler for PublisherSampler {
    const SERIES: &'static [Series] = &[
        ("events_per_second", Fold::Mean),
        ("confirmed_lag_bytes", Fold::Max),
        ("retained_bytes", Fold::Max),
        ("oldest_unpublished_seconds", Fold::Max),
        ("in_flight_rows", Fold::Max),
        ("latency_p50_seconds", Fold::Mean),
        ("latency_p99_seconds", Fold::Max),
        ("dead_letters_open", Fold::Max),
    ];

    fn sample(&mut self, seconds: f64) -> Vec<Option<f64>> {
        let before = std::mem::replace(&mut self.counted, self.metrics.latency_counts());
        let counts = self.counted.iter().zip(before);
        let counts: Vec<_> = counts.map(|(now, before)| now - before).collect();
        let redelivered_before =
            std::mem::replace(&mut self.redelivered, self.metrics.redelivered());
        let events = counts.last().copied().unwrap_or(0) + self.redelivered - redelivered_before;
        let state = self.state.lock();
        let stream = state.stream.as_ref();
        let facts = state.slot.as_ref().map(|(facts, _)| facts);
        let bytes = |bytes: Option<u64>| bytes.map(|bytes| bytes as f64);
        vec![
            (stream.is_some() || events > 0).then(|| events as f64 / seconds),
            bytes(facts.and_then(|facts| facts.confirmed_lag_bytes())),
            bytes(facts.and_then(|facts| facts.retained_bytes())),
            state.oldest_unpublished(),
            stream.map(|stream| stream.in_flight_rows as f64),
            quantile(&LATENCY_BUCKETS, &counts, 0.5),
            quantile(&LATENCY_BUCKETS, &counts, 0.99),
            stream.and_then(|stream| stream.dead_letters).map(open),
        ]
    }
}

/// Samples all consumers of the process together.
pub struct ConsumerSampler {
    roster: Arc<RunningConsumers>,
    /// Events that were applied until the last sample.
    applied: u64,
}

impl ConsumerSampler {
    pub fn new(roster: Arc<RunningConsumers>) -> Self {
        ConsumerSampler { roster, applied: 0 }
    }
}

impl Sampler for ConsumerSampler {
    const SERIES: &'static [Series] = &[
        ("events_per_second", Fold::Mean),
        ("lag_records", Fold::Max),
        ("oldest_unapplied_seconds", Fold::Max),
        ("dead_letters_open", Fold::Max),
    ];

    fn sample(&mut self, seconds: f64) -> Vec<Option<f64>> {
        let handles = self.roster.handles();
        let all = handles.iter().map(|one| one.status.snapshot());
        let all: Vec<_> = all.collect();
        let applied = all.iter().map(|seen| seen.applied).sum();
        let events = applied - std::mem::replace(&mut self.applied, applied);
        let runs = all.iter().any(|seen| seen.has_joined);
        let partitions = all.iter().flat_map(|seen| seen.reported().into_values());
        let lags = partitions.filter_map(|partition| partition.lag());
        let oldest = all
            .iter()
            .filter_map(|seen| seen.oldest_unapplied_seconds());
        let letters = all.iter().filter_map(|seen| seen.letters.map(open));
        // What a server said before its outage is no longer known.
        let has_broker = !all.iter().any(|seen| seen.is_broker_failing());
        let has_database = !all.iter().any(|seen| seen.is_database_failing());
        vec![
            (runs || events > 0).then(|| events as f64 / seconds),
            (lags.map(|lag| lag as f64).reduce(|a, b| a + b)).filter(|_| has_broker),
            (oldest.reduce(f64::max)).or((runs && has_broker).then_some(0.0)),
            letters.reduce(|a, b| a + b).filter(|_| has_database),
        ]
    }
}
