//! The routes of a process's consumers: the probes, `/api/status`, and those of dead letters and
//! the page.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{
    Extension, Json, Router,
    extract::State,
    http::{HeaderMap, StatusCode},
    routing::get,
};
use jiff::Timestamp;
use prometheus_client::{
    encoding::{EncodeMetric, MetricEncoder, prometheus_text},
    metrics::{MetricType, counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use super::{
    Client, Guard,
    actions::action_routes,
    dead_letters::{Flags, HasLetters, LISTS, Letters, Refused, letter_routes, refused},
    probes::{Probed, probes},
    review::{Reviewed, review_routes},
};
use crate::{
    config::Config,
    consume::{
        process::running::{ConsumerHandle, RunningConsumers},
        status::{StatusSnapshot, call_stats::CallStats},
    },
    observe::metrics::{process, register_build_info},
};

#[derive(Clone)]
pub struct ConsumerApi {
    roster: Arc<RunningConsumers>,
    /// See [`LISTS`].
    lists: Arc<Semaphore>,
    guard: Arc<Guard>,
    not_ready_after: Duration,
    config: Arc<Config>,
    started_at: Timestamp,
}

impl ConsumerApi {
    pub fn new(roster: Arc<RunningConsumers>, guard: Guard, config: &Config) -> Self {
        ConsumerApi {
            roster,
            lists: Arc::new(Semaphore::new(LISTS)),
            guard: Arc::new(guard),
            not_ready_after: config.http.not_ready_after,
            config: Arc::new(config.clone()),
            started_at: Timestamp::now(),
        }
    }

    pub fn routes(self) -> Router {
        probes()
            .route("/api/status", get(status))
            .merge(letter_routes())
            .merge(action_routes())
            .merge(review_routes())
            .with_state(self)
    }

    fn status_of(&self, handle: &ConsumerHandle, shows_errors: bool) -> Value {
        let seen = handle.status.snapshot();
        let partitions = seen.reported().into_iter().map(|(partition, seen)| {
            json!({ "partition": partition, "position": seen.position, "end": seen.end, "lag": seen.lag() })
        });
        let reason = shown(seen.trouble(self.not_ready_after), shows_errors);
        let mut status = json!({
            "consumer": handle.consumer.name,
            "topic": handle.consumer.topic,
            "ready": reason.is_none(),
            "reason": reason,
            "partitions": partitions.collect::<Vec<_>>(),
            "backlog": seen.backlog(),
            "oldest_unapplied_seconds": seen.oldest_unapplied_seconds(),
            "request_window": handle.handler.request_window(),
            "dead_letters": seen.letters,
        });
        if let Some(queue) = &handle.consumer.queue {
            status["queue"] = queue.name.as_str().into();
        }
        status
    }
}

impl Probed for ConsumerApi {
    fn guard(&self) -> &Guard {
        &self.guard
    }

    fn turned(&self) -> Option<Instant> {
        let handles = self.roster.handles();
        handles
            .iter()
            .filter_map(|handle| handle.status.heartbeat())
            .min()
    }

    fn not_ready(&self, shows_errors: bool) -> Option<String> {
        shown(self.roster.trouble(self.not_ready_after), shows_errors)
    }

    fn metrics_text(&self) -> String {
        let mut metrics = Metrics::default();
        for handle in self.roster.handles() {
            let seen = handle.status.snapshot();
            let is_ready = seen.trouble(self.not_ready_after).is_none();
            metrics.add(&handle.consumer.name, &seen, is_ready);
            metrics.add_calls(&handle.consumer.name, &handle.consumer.calls);
            if let Some(size) = handle.handler.request_window() {
                metrics.set_request_window(&handle.consumer.name, size);
            }
        }
        for name in self.roster.failed_searches().keys() {
            metrics.set_ready(name, false);
        }
        let mut text = String::new();
        for registry in &[metrics.into_registry(), process::registry(self.started_at)] {
            // Writing to a String does not fail.
            let _ = prometheus_text::encode(&mut text, registry);
        }
        text
    }
}

impl HasLetters for ConsumerApi {
    fn config(&self) -> &Config {
        &self.config
    }

    /// Takes parameter `consumer` out of `flags`, and returns the dead letters that it names. A
    /// process with one consumer does not need it.
    fn letters(&self, flags: &mut Flags) -> Result<Letters, Refused> {
        let mut named = Vec::from_iter(flags.extract_if(.., |(flag, _)| flag == "consumer"));
        named.dedup();
        let handles = self.roster.handles();
        let found = handles.iter().find(|handle| match &named[..] {
            [] => self.roster.is_single(),
            [(_, name)] => handle.consumer.name == *name,
            _ => false,
        });
        let Some(handle) = found else {
            let names: Vec<_> = handles
                .iter()
                .map(|handle| handle.consumer.name.as_str())
                .collect();
            let why = format!(
                "name one of this process's consumers with ?consumer=: {}",
                names.join(", ")
            );
            return Err(refused(StatusCode::BAD_REQUEST, why));
        };
        Ok(Letters::sharing(
            handle.operator.clone(),
            self.lists.clone(),
        ))
    }
}

impl Reviewed for ConsumerApi {
    fn overview(&self, _: bool) -> Value {
        let consumers = self.roster.handles().into_iter().map(|handle| {
            let seen = handle.status.snapshot();
            json!({
                "consumer": handle.consumer.name,
                "applied": seen.applied,
                "duplicates": seen.duplicates,
                "stale": seen.stale,
                "skipped": seen.unlisted,
                "missing_members": handle.consumer.calls.missing(),
                "is_broker_failing": seen.is_broker_failing(),
                "is_database_failing": seen.is_database_failing(),
            })
        });
        json!({
            "process": "consumer",
            "broker": self.config.broker_title(),
            "version": env!("CARGO_PKG_VERSION"),
            "started_at": self.started_at,
            "consumers": consumers.collect::<Vec<_>>(),
        })
    }
}

fn shown(reason: Option<String>, shows_errors: bool) -> Option<String> {
    if shows_errors {
        reason
    } else {
        reason.map(|_| "the consumer's log says why".into())
    }
}

async fn status(
    State(api): State<ConsumerApi>,
    Extension(client): Extension<Client>,
    headers: HeaderMap,
) -> Json<Value> {
    let shows_errors = api.shows_errors(&headers, &client);
    let handles = api.roster.handles();
    let mut all: Vec<_> = handles
        .iter()
        .map(|handle| api.status_of(handle, shows_errors))
        .collect();
    if api.roster.is_single() {
        return Json(all.remove(0));
    }
    let reason = api.not_ready(shows_errors);
    Json(json!({ "ready": reason.is_none(), "reason": reason, "consumers": all }))
}

type Labels = Vec<(&'static str, String)>;

/// The samples of all consumers. A page may have each family only once.
#[derive(Default)]
struct Metrics {
    ready: Family<Labels, Gauge>,
    lag: Family<Labels, Gauge>,
    oldest: Family<Labels, Gauge>,
    events: Family<Labels, Counter>,
    letters: Family<Labels, Gauge>,
    oldest_letter: Family<Labels, Gauge>,
    inbox_bytes: Family<Labels, Gauge>,
    handler_seconds: Histograms,
    request_window: Family<Labels, Gauge>,
    retries: Family<Labels, Counter>,
    missing_members: Family<Labels, Counter>,
    rebalances: Family<Labels, Counter>,
}

/// A family of histograms that exist already.
#[derive(Debug, Default)]
struct Histograms(Vec<(Labels, Histogram)>);

impl EncodeMetric for Histograms {
    fn encode(&self, mut encoder: MetricEncoder) -> std::fmt::Result {
        let mut all = self.0.iter();
        all.try_for_each(|(labels, one)| one.encode(encoder.encode_family(labels)?))
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

impl Metrics {
    fn set_ready(&self, name: &str, is_ready: bool) {
        let labels = vec![("consumer", name.to_owned())];
        self.ready.get_or_create(&labels).set(is_ready.into());
    }

    fn set_request_window(&self, name: &str, size: usize) {
        let labels = vec![("consumer", name.to_owned())];
        self.request_window.get_or_create(&labels).set(size as i64);
    }

    fn add_calls(&mut self, name: &str, calls: &CallStats) {
        let labels = vec![("consumer", name.to_owned())];
        self.retries.get_or_create(&labels).inc_by(calls.retries());
        for (column, count) in calls.missing() {
            let labels = vec![("consumer", name.to_owned()), ("column", column)];
            self.missing_members.get_or_create(&labels).inc_by(count);
        }
        self.handler_seconds
            .0
            .push((labels, calls.seconds().clone()));
    }

    fn add(&self, name: &str, seen: &StatusSnapshot, is_ready: bool) {
        let consumer = || ("consumer", name.to_owned());
        let with = |label, value: &str| vec![consumer(), (label, value.to_owned())];
        self.set_ready(name, is_ready);
        self.rebalances
            .get_or_create(&vec![consumer()])
            .inc_by(seen.rebalances);
        for (number, partition) in seen.reported() {
            if let Some(lag) = partition.lag() {
                self.lag
                    .get_or_create(&with("partition", &number.to_string()))
                    .set(lag);
            }
        }
        let seconds = seen.oldest_unapplied_seconds().unwrap_or(0.0) as i64;
        self.oldest.get_or_create(&vec![consumer()]).set(seconds);
        for (result, count) in [
            ("applied", seen.applied),
            ("duplicate", seen.duplicates),
            ("stale", seen.stale),
            ("skipped", seen.unlisted),
            ("held", seen.held),
            ("dead_letter", seen.failed),
        ] {
            self.events
                .get_or_create(&with("result", result))
                .inc_by(count);
        }
        if let Some(bytes) = seen.inbox_bytes {
            self.inbox_bytes
                .get_or_create(&vec![consumer()])
                .set(bytes.cast_signed());
        }
        let Some(letters) = seen.letters else {
            return;
        };
        if let Some(seconds) = letters.oldest_open_seconds {
            self.oldest_letter
                .get_or_create(&vec![consumer()])
                .set(seconds.cast_signed());
        }
        // No retry ends the wait for a version, so the alert for held events must find it.
        for (status, count) in [
            ("pending", letters.pending - seen.awaiting_version),
            ("replaying", letters.replaying),
            ("held", letters.held + seen.awaiting_version),
            ("dead", letters.dead),
        ] {
            self.letters
                .get_or_create(&with("status", status))
                .set(count.cast_signed());
        }
    }

    fn into_registry(self) -> Registry {
        let mut all = Registry::with_prefix("walpost");
        register_build_info(&mut all);
        // Not `walpost_ready`: in a job with a publisher it would hide that the publisher isn't ready.
        all.register(
            "consumer_ready",
            "1 when the consumer is ready, otherwise 0",
            self.ready,
        );
        all.register(
            "consumer_lag_records",
            "Unprocessed records in each partition of this process",
            self.lag,
        );
        all.register(
            "consumer_oldest_unapplied_seconds",
            "For how long this process has known of the oldest event that it has not processed; 0 without one. The event's own time does not count",
            self.oldest,
        );
        all.register("consumer_events", "Processed events by result: applied, duplicate, stale (an older version), skipped (a type that is not listed), held or dead_letter", self.events);
        all.register("consumer_dead_letters", "Open dead letters; those that wait for a missing version count as held. Each process reports the total for its consumer", self.letters);
        all.register(
            "consumer_oldest_dead_letter_seconds",
            "Age of the oldest open dead letter; 0 without one",
            self.oldest_letter,
        );
        all.register(
            "consumer_inbox_bytes",
            "Size of the inbox with its indexes. All consumers of a database share it, so do not add the values",
            self.inbox_bytes,
        );
        all.register(
            "consumer_handler_seconds",
            "Time of one request, or of one call of the function for a batch",
            self.handler_seconds,
        );
        all.register(
            "consumer_request_window",
            "Size of an HTTP handler's window, in requests. The topics of a consumer share it, so do not add the values",
            self.request_window,
        );
        all.register(
            "consumer_retries",
            "Calls that failed for a transient reason or were throttled, and are repeated without creating a dead letter",
            self.retries,
        );
        all.register(
            "consumer_missing_members",
            "Rows that a table got with NULL in this column, because their events lacked its member or header",
            self.missing_members,
        );
        all.register(
            "consumer_rebalances",
            "Assignments by the Kafka group, or subscriptions to the queue",
            self.rebalances,
        );
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        cli::docs::{Page, generated},
        core::dead_letter::messages::DeadLetterCounts,
    };

    #[test]
    fn the_manual_lists_every_metric() {
        let mut seen = StatusSnapshot::default();
        seen.partitions.entry(0).or_default().end = Some(1);
        seen.inbox_bytes = Some(1);
        seen.letters = Some(DeadLetterCounts {
            oldest_open_seconds: Some(0),
            ..DeadLetterCounts::default()
        });
        let mut metrics = Metrics::default();
        metrics.add("a", &seen, true);
        let calls = CallStats::default();
        calls.count_missing("phone", 1);
        metrics.add_calls("a", &calls);
        metrics.set_request_window("a", 1);
        let mut text = String::new();
        prometheus_text::encode(&mut text, &metrics.into_registry()).unwrap();
        let table = generated::metrics_table(&text);
        generated::assert_current(Page::Metrics, "src/service/http/consumer.rs", &table);
    }
}
