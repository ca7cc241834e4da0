//! Every metric once: name, unit, help; the text of `/metrics`.
//!
//! Counters are kept here and in `tables` as they happen. `gauges` reads the publisher's state at the
//! moment of a scrape, so what is not known has no sample, and is never stale or zero.

mod described;
mod gauges;
pub(crate) mod process;
pub mod tables;

use std::time::Duration;

use prometheus_client::{
    encoding::{EncodeLabelSet, prometheus_text},
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};

use self::{described::Described, tables::Tables};
use crate::{
    observe::snapshot::State,
    postgres::{outbox::cleanup::Size, schema_version},
};

/// What `/metrics` answers with.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4";

/// Upper bounds in seconds: from a local broker's acknowledgement to an outage of ten minutes. Close
/// together in the usual range of a few milliseconds.
pub const LATENCY_BUCKETS: [f64; 26] = [
    0.001, 0.002, 0.003, 0.005, 0.006, 0.007, 0.01, 0.015, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
    5.0, 15.0, 30.0, 60.0, 90.0, 120.0, 180.0, 240.0, 300.0, 420.0, 600.0,
];

/// Closed sets of labels. Their counters start at 0, as a first sample of 1 is no increase to Prometheus.
const RESTARTS: [&str; 2] = ["stream", "producer"];
const REPLACED_TIMES: [&str; 2] = ["ahead", "old"];
const REFUSED: [u16; 3] = [401, 403, 500];

/// A topic's counter of published records: take it once, `inc` it per record.
pub type TopicCounter = Counter;

/// Adds `walpost_build_info`, which publishers and consumers share.
pub fn register_build_info(registry: &mut Registry) {
    let labels = [
        ("version", env!("CARGO_PKG_VERSION").to_owned()),
        ("schema_version", schema_version::VERSION.to_string()),
    ];
    let info = Family::<_, Gauge>::default();
    info.get_or_create(&labels).set(1);
    registry.register(
        "build_info",
        "Always 1; the labels have the version of this process",
        info,
    );
}

pub struct Metrics {
    registry: Registry,
    published: Family<Topic, Counter>,
    delivery_failures: Family<Failure, Counter>,
    restarts: Family<Restart, Counter>,
    /// Bytes of keys and values that the broker acknowledged.
    published_bytes: Counter,
    /// Seconds from a row's commit to the broker's acknowledgement; observed once a record.
    latency: Histogram,
    /// Published dead letters, which `latency` leaves out. Only the web UI reads this.
    redelivered: Counter,
    /// Records that were sent again although an earlier attempt may have arrived.
    duplicates_possible: Counter,
    receipt_doubts: Counter,
    auto_recoveries: Counter,
    lossy_failovers: Counter,
    /// Entries of the JSON column that were left out for their built-in name.
    dropped_headers: Counter,
    /// Rows that were left out because their transaction called `walpost.quiet()`.
    quiet_rows: Counter,
    untaken_messages: Counter,
    replaced_times: Family<ReplacedTime, Counter>,
    copy_failures: Family<CopyFailure, Counter>,
    refused_requests: Family<RefusedRequest, Counter>,
    tables: Tables,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Topic {
    topic: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Failure {
    class: String,
    code: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReplacedTime {
    reason: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CopyFailure {
    code: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RefusedRequest {
    code: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Restart {
    reason: &'static str,
}

impl Default for Metrics {
    fn default() -> Self {
        Metrics::new()
    }
}

impl Metrics {
    pub fn new() -> Self {
        let metrics = Metrics {
            registry: Registry::with_prefix("walpost"),
            published: Family::default(),
            delivery_failures: Family::default(),
            restarts: Family::default(),
            published_bytes: Counter::default(),
            latency: Histogram::new(LATENCY_BUCKETS),
            redelivered: Counter::default(),
            duplicates_possible: Counter::default(),
            receipt_doubts: Counter::default(),
            auto_recoveries: Counter::default(),
            lossy_failovers: Counter::default(),
            dropped_headers: Counter::default(),
            quiet_rows: Counter::default(),
            untaken_messages: Counter::default(),
            replaced_times: Family::default(),
            copy_failures: Family::default(),
            refused_requests: Family::default(),
            tables: Tables::default(),
        };
        for reason in RESTARTS {
            metrics.restarts.get_or_create_owned(&Restart { reason });
        }
        for reason in REPLACED_TIMES {
            metrics.replaced_times(reason, 0);
        }
        for code in REFUSED {
            metrics
                .refused_requests
                .get_or_create_owned(&RefusedRequest { code });
        }
        metrics.registered()
    }

    fn registered(mut self) -> Self {
        // The encoder adds `_total` to counters and a full stop to each help.
        let r = &mut self.registry;
        r.register(
            "events_published",
            "Records that the broker acknowledged",
            Described(self.published.clone()),
        );
        r.register(
            "published_bytes",
            "Bytes of keys and values that the broker acknowledged",
            self.published_bytes.clone(),
        );
        r.register(
            "publish_latency_seconds",
            "Seconds from a row's commit to the broker's acknowledgement",
            self.latency.clone(),
        );
        r.register(
            "delivery_failures",
            "Failed attempts to send an event, by class and code of the error",
            Described(self.delivery_failures.clone()),
        );
        r.register(
            "restarts",
            "Restarts by reason: stream is the replication stream, and producer is the Kafka client or the connection to RabbitMQ",
            self.restarts.clone(),
        );
        r.register(
            "duplicates_possible",
            "Records that were sent again because their outcome was unknown; duplicates after a restart of the process do not count",
            self.duplicates_possible.clone(),
        );
        r.register(
            "auto_recoveries",
            "Recoveries from a lost slot that this process has made by itself, with auto_recover",
            self.auto_recoveries.clone(),
        );
        r.register(
            "receipt_doubts",
            "Starts of exactly-once delivery that could not use the receipts, after which events may arrive twice",
            self.receipt_doubts.clone(),
        );
        r.register(
            "lossy_failovers",
            "Failovers that lost transactions whose events this process had already sent",
            self.lossy_failovers.clone(),
        );
        r.register(
            "dropped_headers",
            "Entries of the JSON headers, or of a trace context, that were dropped because their names are reserved",
            self.dropped_headers.clone(),
        );
        r.register(
            "quiet_rows",
            "Rows that were not published because their transaction called walpost.quiet()",
            self.quiet_rows.clone(),
        );
        r.register(
            "untaken_messages",
            "Events of walpost.emit that no publisher of the database is configured to publish",
            self.untaken_messages.clone(),
        );
        r.register(
            "replaced_timestamps",
            "Records whose timestamp is not the row's time: the reason is ahead if that time was later than the commit, and old if \
             it was too old for the topic",
            self.replaced_times.clone(),
        );
        r.register(
            "dead_letter_copy_failures",
            "Copies of dead letters that were not published, by error code",
            Described(self.copy_failures.clone()),
        );
        r.register(
            "refused_requests",
            "Requests over HTTP that were refused for their token, host or origin, by status code",
            self.refused_requests.clone(),
        );
        self.tables.register(r);
        self
    }

    /// Keep the handle: looking a topic up costs more than counting.
    pub fn topic(&self, topic: &str) -> TopicCounter {
        self.published.get_or_create_owned(&Topic {
            topic: topic.to_owned(),
        })
    }

    #[inline]
    pub fn add_published_bytes(&self, bytes: u64) {
        self.published_bytes.inc_by(bytes);
    }

    #[inline]
    pub fn observe_latency(&self, seconds: f64) {
        self.latency.observe(seconds);
    }

    /// Returns the cumulative count of each of [`LATENCY_BUCKETS`], and last that of all records.
    /// The histogram gives them only as text; counting twice would cost time for each record.
    pub fn latency_counts(&self) -> Vec<u64> {
        let mut registry = Registry::default();
        registry.register("latency", "", self.latency.clone());
        let mut text = String::new();
        // Writing to a String does not fail.
        let _ = prometheus_text::encode(&mut text, &registry);
        let buckets = text
            .lines()
            .filter(|line| line.starts_with("latency_bucket"));
        buckets
            .filter_map(|line| line.rsplit(' ').next()?.parse().ok())
            .collect()
    }

    pub fn add_redelivered(&self) {
        self.redelivered.inc();
    }

    pub fn redelivered(&self) -> u64 {
        self.redelivered.get()
    }

    pub fn add_possible_duplicates(&self, records: u64) {
        self.duplicates_possible.inc_by(records);
    }

    pub fn add_auto_recovery(&self) {
        self.auto_recoveries.inc();
    }

    pub fn add_receipt_doubt(&self) {
        self.receipt_doubts.inc();
    }

    pub fn add_lossy_failover(&self) {
        self.lossy_failovers.inc();
    }

    pub fn add_dropped_headers(&self, headers: u64) {
        self.dropped_headers.inc_by(headers);
    }

    pub fn add_untaken_messages(&self, messages: u64) {
        self.untaken_messages.inc_by(messages);
    }

    pub fn add_quiet_rows(&self, rows: u64) {
        self.quiet_rows.inc_by(rows);
    }

    /// `class`: passing, setup or event; `code`: the sink's name for the error.
    pub fn delivery_failure(&self, class: &str, code: &str) {
        let labels = Failure {
            class: class.to_owned(),
            code: code.to_owned(),
        };
        self.delivery_failures.get_or_create_owned(&labels).inc();
    }

    /// `code`: the sink's name for the error.
    pub fn copy_failure(&self, code: &str) {
        let code = code.to_owned();
        self.copy_failures
            .get_or_create_owned(&CopyFailure { code })
            .inc();
    }

    pub fn refused_request(&self, code: u16) {
        self.refused_requests
            .get_or_create_owned(&RefusedRequest { code })
            .inc();
    }

    /// `reason`: ahead or old.
    pub fn replaced_times(&self, reason: &'static str, count: u64) {
        let reason = ReplacedTime { reason };
        self.replaced_times
            .get_or_create_owned(&reason)
            .inc_by(count);
    }

    /// `reason`: stream or producer.
    pub fn restart(&self, reason: &'static str) {
        self.restarts.get_or_create_owned(&Restart { reason }).inc();
    }

    pub fn tables(&self) -> &Tables {
        &self.tables
    }

    /// See [`Tables::read`].
    pub fn table(&self, outbox: &str) -> (Option<Size>, Option<i64>) {
        self.tables.read(outbox)
    }

    /// The body of `/metrics` of the publisher of this slot.
    pub fn text(&self, state: &State, slot: &str, not_ready_after: Duration) -> String {
        let (now, started_at) = {
            let state = state.lock();
            let now = gauges::registry(&state, slot, not_ready_after);
            (now, state.started_at)
        };
        // The publisher's loop needs the state, and this reads files.
        let process = process::registry(started_at);
        let mut text = String::new();
        for registry in [&self.registry, &now, &process] {
            // Writing to a String does not fail.
            let _ = prometheus_text::encode(&mut text, registry);
        }
        text
    }
}

#[cfg(test)]
mod tests;
