//! `/live`, `/ready`, `/metrics`, `/api/status` and `/api/dead-letters` of a consumer.

use std::{
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use axum::{Extension, Json, Router, extract::State, http::HeaderMap, routing::get};
use prometheus_client::{
    encoding::{EncodeLabelSet, prometheus_text},
    metrics::{counter::ConstCounter, family::Family, gauge::Gauge},
    registry::Registry,
};
use serde_json::{Value, json};

use super::{
    consumer::Consumer,
    progress::{Progress, Seen},
};
use crate::observe::http::{Client, Guard, OperatorSession, Probed, letter_routes, probes};

#[derive(Clone)]
struct Shared {
    consumer: Arc<Consumer>,
    progress: Arc<Progress>,
    guard: Arc<Guard>,
    not_ready_after: Duration,
}

pub fn routes(
    consumer: Arc<Consumer>,
    progress: Arc<Progress>,
    operator: OperatorSession,
    guard: Guard,
    not_ready_after: Duration,
) -> Router {
    let shared = Shared {
        consumer,
        progress,
        guard: Arc::new(guard),
        not_ready_after,
    };
    probes()
        .route("/api/status", get(status))
        .merge(letter_routes(Arc::new(operator)))
        .with_state(shared)
}

impl Probed for Shared {
    fn guard(&self) -> &Guard {
        &self.guard
    }

    fn turned(&self) -> Option<Instant> {
        self.progress.lock().turned
    }

    fn not_ready(&self, shows_errors: bool) -> Option<String> {
        let reason = self.progress.lock().trouble(self.not_ready_after)?;
        match shows_errors {
            true => Some(reason),
            false => Some("the consumer's log says why".into()),
        }
    }

    fn metrics_text(&self) -> String {
        let seen = self.progress.lock().clone();
        text(&self.consumer.name, &seen)
    }
}

async fn status(
    State(shared): State<Shared>,
    Extension(client): Extension<Client>,
    headers: HeaderMap,
) -> Json<Value> {
    let seen = shared.progress.lock().clone();
    let partitions = seen.partitions.iter().map(|(partition, seen)| {
        json!({ "partition": partition, "position": seen.position, "end": seen.end, "lag": seen.lag() })
    });
    let reason = shared.not_ready(shared.shows_errors(&headers, &client));
    Json(json!({
        "consumer": shared.consumer.name,
        "topic": shared.consumer.topic,
        "ready": reason.is_none(),
        "reason": reason,
        "partitions": partitions.collect::<Vec<_>>(),
        "dead_letters": seen.letters,
    }))
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OfPartition {
    consumer: String,
    partition: i32,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct WithStatus {
    consumer: String,
    status: &'static str,
}

fn text(name: &str, seen: &Seen) -> String {
    let mut registry = Registry::default();
    let consumer = || name.to_owned();
    let lag = Family::<OfPartition, Gauge>::default();
    for (partition, seen) in &seen.partitions {
        if let Some(records) = seen.lag() {
            let labels = OfPartition {
                consumer: consumer(),
                partition: *partition,
            };
            lag.get_or_create(&labels).set(records);
        }
    }
    registry.register(
        "walpost_consumer_lag_records",
        "Records of a partition that are not settled",
        lag,
    );
    let oldest = seen
        .partitions
        .values()
        .filter_map(|partition| partition.oldest)
        .min();
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let now = now.map_or(0, |now| now.as_millis() as i64);
    let seconds = oldest.map_or(0, |oldest| (now - oldest).max(0) / 1000);
    let age = Gauge::<i64>::default();
    age.set(seconds);
    let labels = [("consumer".into(), consumer().into())];
    registry
        .sub_registry_with_labels(labels.into_iter())
        .register(
            "walpost_consumer_oldest_unapplied_seconds",
            "Age of the oldest event that was read and is not settled",
            age,
        );
    for (result, count) in [
        ("applied", seen.applied),
        ("duplicate", seen.duplicates),
        ("held", seen.held),
        ("dead_letter", seen.failed),
    ] {
        let labels = [
            ("consumer".into(), consumer().into()),
            ("result".into(), result.into()),
        ];
        registry
            .sub_registry_with_labels(labels.into_iter())
            .register(
                "walpost_consumer_events",
                "Events that were settled",
                ConstCounter::new(count),
            );
    }
    if let Some(letters) = seen.letters {
        let family = Family::<WithStatus, Gauge>::default();
        for (status, count) in [
            ("pending", letters.pending),
            ("replaying", letters.replaying),
            ("held", letters.held),
            ("dead", letters.dead),
        ] {
            let labels = WithStatus {
                consumer: consumer(),
                status,
            };
            family.get_or_create(&labels).set(count as i64);
        }
        registry.register("walpost_consumer_dead_letters", "Open dead letters", family);
    }
    let mut text = String::new();
    match prometheus_text::encode(&mut text, &registry) {
        Ok(()) => text,
        Err(error) => format!("# {error}\n"),
    }
}
