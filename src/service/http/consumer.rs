//! `/live`, `/ready`, `/metrics`, `/api/status` and `/api/dead-letters` of a consumer.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{Extension, Json, Router, extract::State, http::HeaderMap, routing::get};
use jiff::Timestamp;
use prometheus_client::{
    encoding::prometheus_text,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};
use serde_json::{Value, json};

use super::{
    Client, Guard,
    dead_letters::letter_routes,
    probes::{Probed, probes},
};
use crate::{
    consume::{
        consumer::Consumer,
        progress::{Progress, Seen},
        supervisor::ConsumerHandle,
    },
    dead_letters::operator_session::OperatorSession,
    observe::metrics::process,
};

#[derive(Clone)]
pub struct ConsumerApi {
    consumer: Arc<Consumer>,
    progress: Arc<Progress>,
    operator: Arc<OperatorSession>,
    guard: Arc<Guard>,
    not_ready_after: Duration,
    started_at: Timestamp,
}

impl ConsumerApi {
    pub fn new(handle: ConsumerHandle, guard: Guard, not_ready_after: Duration) -> Self {
        ConsumerApi {
            consumer: handle.consumer,
            progress: handle.progress,
            operator: handle.operator,
            guard: Arc::new(guard),
            not_ready_after,
            started_at: Timestamp::now(),
        }
    }

    pub fn routes(self) -> Router {
        probes()
            .route("/api/status", get(status))
            .merge(letter_routes(self.operator.clone()))
            .with_state(self)
    }
}

impl Probed for ConsumerApi {
    fn guard(&self) -> &Guard {
        &self.guard
    }

    fn turned(&self) -> Option<Instant> {
        self.progress.lock().turned
    }

    fn not_ready(&self, shows_errors: bool) -> Option<String> {
        let reason = self.progress.lock().trouble(self.not_ready_after)?;
        if shows_errors {
            Some(reason)
        } else {
            Some("the consumer's log says why".into())
        }
    }

    fn metrics_text(&self) -> String {
        let seen = self.progress.lock().clone();
        let is_ready = seen.trouble(self.not_ready_after).is_none();
        let registries = [
            registry(&self.consumer.name, &seen, is_ready),
            process::registry(self.started_at),
        ];
        let mut text = String::new();
        for registry in &registries {
            // Writing to a String does not fail.
            let _ = prometheus_text::encode(&mut text, registry);
        }
        text
    }
}

async fn status(
    State(api): State<ConsumerApi>,
    Extension(client): Extension<Client>,
    headers: HeaderMap,
) -> Json<Value> {
    let seen = api.progress.lock().clone();
    let partitions = seen.reported().into_iter().map(|(partition, seen)| {
        json!({ "partition": partition, "position": seen.position, "end": seen.end, "lag": seen.lag() })
    });
    let reason = api.not_ready(api.shows_errors(&headers, &client));
    Json(json!({
        "consumer": api.consumer.name,
        "topic": api.consumer.topic,
        "ready": reason.is_none(),
        "reason": reason,
        "partitions": partitions.collect::<Vec<_>>(),
        "dead_letters": seen.letters,
    }))
}

type Labels = Vec<(&'static str, String)>;

fn gauges(samples: impl IntoIterator<Item = (Labels, i64)>) -> Family<Labels, Gauge> {
    let family = Family::<Labels, Gauge>::default();
    for (labels, value) in samples {
        family.get_or_create(&labels).set(value);
    }
    family
}

fn registry(name: &str, seen: &Seen, is_ready: bool) -> Registry {
    let mut all = Registry::with_prefix("walpost");
    let consumer = || vec![("consumer", name.to_owned())];
    let with = |label, value: &str| vec![("consumer", name.to_owned()), (label, value.to_owned())];
    let version = vec![("version", env!("CARGO_PKG_VERSION").to_owned())];
    all.register(
        "build_info",
        "Version of this process",
        gauges([(version, 1)]),
    );
    // Not `walpost_ready`: in a job with a publisher it would hide that the publisher isn't ready.
    all.register(
        "consumer_ready",
        "1 when /ready answers 200",
        gauges([(consumer(), is_ready.into())]),
    );
    let lags = seen
        .reported()
        .into_iter()
        .filter_map(|(number, partition)| {
            Some((with("partition", &number.to_string()), partition.lag()?))
        });
    all.register(
        "consumer_lag_records",
        "Records of a partition that are not settled",
        gauges(lags),
    );
    let partitions = seen.partitions.values();
    let oldest = partitions.filter_map(|partition| partition.oldest).min();
    let now = Timestamp::now().as_millisecond();
    let seconds = oldest.map_or(0, |oldest| (now - oldest).max(0) / 1000);
    all.register(
        "consumer_oldest_unapplied_seconds",
        "Age of the oldest event that was read and is not settled",
        gauges([(consumer(), seconds)]),
    );
    let events = Family::<Labels, Counter>::default();
    for (result, count) in [
        ("applied", seen.applied),
        ("duplicate", seen.duplicates),
        ("stale", seen.stale),
        ("held", seen.held),
        ("dead_letter", seen.failed),
    ] {
        events.get_or_create(&with("result", result)).inc_by(count);
    }
    all.register("consumer_events", "Events that were settled", events);
    if let Some(letters) = seen.letters {
        let counts = [
            ("pending", letters.pending),
            ("replaying", letters.replaying),
            ("held", letters.held),
            ("dead", letters.dead),
        ];
        let counts = counts.map(|(status, count)| (with("status", status), count.cast_signed()));
        all.register("consumer_dead_letters", "Open dead letters", gauges(counts));
    }
    all
}
