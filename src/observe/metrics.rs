//! Every metric once: name, unit, help; the text of `/metrics`.
//!
//! Counters are kept here as they happen. Gauges are read from the publisher's state at the moment
//! of a scrape, so what is not known has no sample, and is never stale or zero.

mod described;
pub(crate) mod process;

use std::time::Duration;

use prometheus_client::{
    encoding::{EncodeLabelSet, prometheus_text},
    metrics::{
        counter::Counter,
        family::Family,
        gauge::{ConstGauge, Gauge},
        histogram::Histogram,
    },
    registry::Registry,
};

use self::described::Described;
use crate::{
    core::wal::position::Lsn,
    observe::{
        forecast::Forecast,
        snapshot::{Role, Snapshot, State},
    },
    postgres::{outbox::cleanup::Size, slot::facts::SlotFacts},
};

/// What `/metrics` answers with.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4";

/// Upper bounds in seconds: from a local broker's acknowledgement to an outage of ten minutes. Close
/// together in the usual range of a few milliseconds.
pub const LATENCY_BUCKETS: [f64; 19] = [
    0.001, 0.002, 0.003, 0.005, 0.006, 0.007, 0.01, 0.015, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
    5.0, 15.0, 60.0, 600.0,
];

/// Values of `pg_replication_slots.wal_status`.
const WAL_STATUSES: [&str; 4] = ["reserved", "extended", "unreserved", "lost"];

/// Closed sets of labels. Their counters start at 0, as a first sample of 1 is no increase to Prometheus.
const RESTARTS: [&str; 2] = ["stream", "producer"];
const REPLACED_TIMES: [&str; 2] = ["ahead", "old"];
const REFUSED: [u16; 3] = [401, 403, 500];

/// A topic's counter of published records: take it once, `inc` it per record.
pub type TopicCounter = Counter;

pub struct Metrics {
    registry: Registry,
    published: Family<Topic, Counter>,
    delivery_failures: Family<Failure, Counter>,
    restarts: Family<Restart, Counter>,
    /// Bytes of keys and values that the broker acknowledged.
    published_bytes: Counter,
    /// Seconds from a row's commit to the broker's acknowledgement; observed once a record.
    latency: Histogram,
    /// Records that were sent again although an earlier attempt may have arrived.
    duplicates_possible: Counter,
    /// Entries of the JSON column that were left out for their built-in name.
    dropped_headers: Counter,
    /// Rows that were left out because their transaction called `walpost.quiet()`.
    quiet_rows: Counter,
    replaced_times: Family<ReplacedTime, Counter>,
    copy_failures: Family<CopyFailure, Counter>,
    refused_requests: Family<RefusedRequest, Counter>,
    cleaned_rows: Family<Outbox, Counter>,
    cleaned_at: Family<Outbox, Gauge>,
    table_rows: Family<Outbox, Gauge>,
    table_dead_rows: Family<Outbox, Gauge>,
    table_bytes: Family<Outbox, Gauge>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Outbox {
    outbox: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Topic {
    topic: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Slot {
    slot: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct SlotInfo {
    slot: String,
    database: String,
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
            duplicates_possible: Counter::default(),
            dropped_headers: Counter::default(),
            quiet_rows: Counter::default(),
            replaced_times: Family::default(),
            copy_failures: Family::default(),
            refused_requests: Family::default(),
            cleaned_rows: Family::default(),
            cleaned_at: Family::default(),
            table_rows: Family::default(),
            table_dead_rows: Family::default(),
            table_bytes: Family::default(),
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
            "Records that the broker or its client rejected, by class and code of the error",
            Described(self.delivery_failures.clone()),
        );
        r.register(
            "restarts",
            "Restarts of the replication stream and of the producer",
            self.restarts.clone(),
        );
        r.register(
            "duplicates_possible",
            "Records sent again although an earlier attempt may have arrived",
            self.duplicates_possible.clone(),
        );
        r.register(
            "dropped_headers",
            "Entries of the JSON headers that were dropped because their names are reserved",
            self.dropped_headers.clone(),
        );
        r.register(
            "quiet_rows",
            "Rows that were not published because their transaction called walpost.quiet()",
            self.quiet_rows.clone(),
        );
        r.register(
            "replaced_timestamps",
            "Records whose timestamp is not the row's time: ahead (of the commit, whose time is used) or old (for the topic, so the time \
             of sending is used)",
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
        r.register(
            "cleanup_rows",
            "Published rows that clean-up removed from the table",
            Described(self.cleaned_rows.clone()),
        );
        r.register(
            "cleanup_last_success_timestamp_seconds",
            "When the last successful pass of clean-up ended, in seconds since 1970",
            self.cleaned_at.clone(),
        );
        r.register(
            "outbox_rows_estimate",
            "Rows of the table, as PostgreSQL estimates them",
            self.table_rows.clone(),
        );
        r.register(
            "outbox_dead_rows",
            "Removed rows of the table that still take space, as PostgreSQL estimates them",
            self.table_dead_rows.clone(),
        );
        r.register(
            "outbox_bytes",
            "Bytes of the table with its indexes and partitions",
            self.table_bytes.clone(),
        );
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

    pub fn add_possible_duplicates(&self, records: u64) {
        self.duplicates_possible.inc_by(records);
    }

    pub fn add_dropped_headers(&self, headers: u64) {
        self.dropped_headers.inc_by(headers);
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

    /// Clean-up of this table begins. Until its first pass has ended, none is overdue since before now.
    pub fn cleans(&self, outbox: &str) {
        let outbox = Outbox {
            outbox: outbox.to_owned(),
        };
        self.cleaned_rows.get_or_create_owned(&outbox);
        if self.cleaned_at.get(&outbox).is_none() {
            let now = jiff::Timestamp::now().as_second();
            self.cleaned_at.get_or_create_owned(&outbox).set(now);
        }
    }

    /// This process no longer looks at the tables.
    pub fn forget_tables(&self) {
        let all = [
            &self.cleaned_at,
            &self.table_rows,
            &self.table_dead_rows,
            &self.table_bytes,
        ];
        all.into_iter().for_each(Family::clear);
    }

    /// A pass of clean-up has ended.
    pub fn cleaned(&self, outbox: &str, rows: u64) {
        let outbox = Outbox {
            outbox: outbox.to_owned(),
        };
        self.cleaned_rows.get_or_create_owned(&outbox).inc_by(rows);
    }

    /// Sets the time of the last successful pass, by whichever process, in seconds since 1970.
    pub fn set_cleanup_success(&self, outbox: &str, at: i64) {
        let outbox = Outbox {
            outbox: outbox.to_owned(),
        };
        self.cleaned_at.get_or_create_owned(&outbox).set(at);
    }

    pub fn table_size(&self, outbox: &str, size: Size) {
        let outbox = Outbox {
            outbox: outbox.to_owned(),
        };
        for (gauge, number) in [
            (&self.table_rows, size.rows),
            (&self.table_dead_rows, size.dead_rows),
            (&self.table_bytes, size.bytes),
        ] {
            gauge.get_or_create_owned(&outbox).set(number.cast_signed());
        }
    }

    /// Returns a table's last measured size, and its last clean-up in seconds since 1970.
    pub fn table(&self, outbox: &str) -> (Option<Size>, Option<i64>) {
        let outbox = Outbox {
            outbox: outbox.to_owned(),
        };
        let read = |family: &Family<Outbox, Gauge>| Some(family.get(&outbox)?.get());
        let size = || {
            Some(Size {
                rows: read(&self.table_rows)?.cast_unsigned(),
                dead_rows: read(&self.table_dead_rows)?.cast_unsigned(),
                bytes: read(&self.table_bytes)?.cast_unsigned(),
            })
        };
        (size(), read(&self.cleaned_at))
    }

    /// The body of `/metrics` of the publisher of this slot.
    pub fn text(&self, state: &State, slot: &str, not_ready_after: Duration) -> String {
        let (now, started_at) = {
            let state = state.lock();
            (gauges(&state, slot, not_ready_after), state.started_at)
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

/// What is known at this moment.
fn gauges(state: &Snapshot, slot: &str, not_ready_after: Duration) -> Registry {
    let mut all = Gauges(Registry::with_prefix("walpost"));
    let is_ready = state.not_ready(not_ready_after).is_none();
    all.number("ready", "1 when /ready answers 200", Some(is_ready.into()));
    if let Some((facts, _)) = &state.slot {
        let info = Family::<SlotInfo, Gauge>::default();
        let labels = SlotInfo {
            slot: slot.to_owned(),
            database: facts.database.clone(),
        };
        info.get_or_create_owned(&labels).set(1);
        let help = "Slot and database of this process";
        all.0.register("slot_info", help, info);
    }
    let waiting = Family::<Topic, Gauge>::default();
    all.labelled(
        "build_info",
        "Version of this process",
        [([("version", env!("CARGO_PKG_VERSION"))], 1)],
    );
    all.labelled(
        "role",
        "Role of this process: publisher, or standby that waits for the slot",
        [("publisher", Role::Publisher), ("standby", Role::Standby)]
            .map(|(name, role)| ([("role", name)], (state.role == role).into())),
    );
    let stream = state.stream.as_ref();
    let help = "Dead letters by status";
    if let Some(letters) = stream.and_then(|stream| stream.dead_letters) {
        all.labelled(
            "dead_letters",
            help,
            [
                ("pending", letters.pending),
                ("replaying", letters.replaying),
                ("held", letters.held),
                ("dead", letters.dead),
                ("resolved", letters.resolved),
                ("ignored", letters.ignored),
            ]
            .map(|(name, count)| ([("status", name)], count)),
        );
    } else {
        all.unknown("dead_letters", help);
    }
    all.number(
        "held_keys",
        "Keys whose later events wait for a dead letter",
        stream.map(|stream| stream.held_keys),
    );
    for topic in stream.iter().flat_map(|stream| &stream.waiting_topics) {
        let labels = Topic {
            topic: topic.topic.clone(),
        };
        waiting.get_or_create_owned(&labels).set(topic.rows as i64);
    }
    all.0.register(
        "waiting_rows",
        "Events that wait for a topic that does not accept records, dead letters included",
        waiting,
    );
    all.number(
        "schema_errors",
        "Different reasons why schemas cannot be looked up, at most 20",
        stream.map(|stream| stream.schema_errors.len() as u64),
    );
    all.number(
        "in_flight_rows",
        "Rows read, but not yet published or stored as dead letters",
        stream.map(|stream| stream.in_flight_rows as u64),
    );
    all.number(
        "in_flight_bytes",
        "Bytes of the rows in flight",
        stream.map(|stream| stream.in_flight_bytes),
    );
    all.number(
        "received_lsn_bytes",
        "Newest WAL position received",
        stream.map(|stream| stream.received.bytes()),
    );
    all.number(
        "confirmed_lsn_bytes",
        "WAL position confirmed to the server",
        stream.and_then(|stream| stream.confirmed).map(Lsn::bytes),
    );
    all.seconds(
        "oldest_unpublished_seconds",
        "Age of the oldest event that is not published, sent by the server or not; 0 without one",
        state.oldest_unpublished(),
    );
    all.seconds(
        "last_server_message_seconds",
        "Seconds since the last message of the replication stream",
        stream.map(|stream| stream.last_server_message.elapsed().as_secs_f64()),
    );
    if let Some((facts, _)) = &state.slot {
        all.slot(facts);
        all.wal(facts, &state.forecast);
    }
    all.0
}

struct Gauges(Registry);

/// One label: name and value.
type Labels = [(&'static str, &'static str); 1];

impl Gauges {
    fn slot(&mut self, facts: &SlotFacts) {
        let slot = facts.slot.as_ref();
        self.number(
            "slot_confirmed_lag_bytes",
            "WAL written since the slot's confirmed position",
            facts.confirmed_lag_bytes(),
        );
        self.number(
            "slot_retained_wal_bytes",
            "WAL that the server keeps for the slot",
            facts.retained_bytes(),
        );
        self.number(
            "slot_safe_wal_size_bytes",
            "WAL that may still be written before the slot is lost; absent without a limit",
            slot.and_then(|s| s.safe_wal_size)
                .map(|bytes| bytes.max(0) as u64),
        );
        self.number(
            "slot_active",
            "1 while a process reads the slot",
            slot.map(|s| s.active.into()),
        );
        let backfill = facts.to_publish();
        self.number(
            "backfill_rows_sent",
            "Rows of the table published before the stream; absent without such",
            backfill.map(|backfill| backfill.rows_sent),
        );
        self.number(
            "backfill_rows_left",
            "Rows of the table still to be published before the stream, about",
            backfill.and_then(|backfill| backfill.rows_left),
        );
        if let Some(status) = slot.and_then(|s| s.wal_status.as_deref()) {
            self.labelled(
                "slot_wal_status",
                "1 for the slot's current wal_status",
                WAL_STATUSES.map(|known| ([("status", known)], (status == known).into())),
            );
        }
    }

    fn wal(&mut self, facts: &SlotFacts, forecast: &Forecast) {
        self.number(
            "slot_limit_bytes",
            "WAL that the server may keep for a slot (max_slot_wal_keep_size); absent without a limit",
            facts.server.slot_limit,
        );
        self.seconds(
            "slot_limit_seconds",
            "Seconds until the slot is lost at the present rate; absent while it does not approach the limit",
            facts.headroom().and_then(|left| forecast.seconds(left)),
        );
        self.seconds(
            "wal_rate_bytes_per_second",
            "WAL that the server writes per second, over the last minute",
            forecast.wal_rate(),
        );
        let slot = facts.slot.as_ref();
        self.number(
            "slot_catalog_xmin_age",
            "Transactions for which vacuum has left the system catalogues alone because of the slot",
            slot.and_then(|slot| slot.catalog_xmin_age?.try_into().ok()),
        );
        let others = Family::<Slot, Gauge>::default();
        for other in &facts.other_slots {
            let retained = facts.behind(other.restart_lsn).unwrap_or_default();
            let slot = other.name.clone();
            others
                .get_or_create_owned(&Slot { slot })
                .set(retained.cast_signed());
        }
        let help = "WAL that the server keeps for each of the other slots, for at most 20";
        self.0.register("other_slots_retained_bytes", help, others);
    }

    fn number(&mut self, name: &str, help: &str, value: Option<u64>) {
        match value {
            Some(value) => self.0.register(name, help, ConstGauge::new(value)),
            None => self.unknown(name, help),
        }
    }

    fn seconds(&mut self, name: &str, help: &str, value: Option<f64>) {
        match value {
            Some(value) => self.0.register(name, help, ConstGauge::new(value)),
            None => self.unknown(name, help),
        }
    }

    fn unknown(&mut self, name: &str, help: &str) {
        let no_samples = Family::<Labels, Gauge>::default();
        self.0.register(name, help, Described(no_samples));
    }

    fn labelled<const N: usize>(&mut self, name: &str, help: &str, values: [(Labels, u64); N]) {
        let family = Family::<Labels, Gauge>::default();
        for (label, value) in values {
            family.get_or_create_owned(&label).set(value.cast_signed());
        }
        self.0.register(name, help, family);
    }
}

#[cfg(test)]
mod tests;
