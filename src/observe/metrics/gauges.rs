//! The gauges that are read from the publisher's state at the moment of a scrape.

use std::time::Duration;

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{
        counter::{ConstCounter, Counter},
        family::Family,
        gauge::{ConstGauge, Gauge},
    },
    registry::Registry,
};

use super::{Topic, described::Described, register_build_info};
use crate::{
    config::Guarantee,
    core::wal::position::Lsn,
    observe::{
        delayed,
        forecast::Forecast,
        marking,
        snapshot::{NOT_READY_REASONS, Role, Snapshot, not_ready_reason},
    },
    postgres::slot::facts::{Backfill, SlotFacts},
};

/// Values of `pg_replication_slots.wal_status`.
const WAL_STATUSES: [&str; 4] = ["reserved", "extended", "unreserved", "lost"];

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Slot {
    slot: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct SlotInfo {
    slot: String,
    database: String,
}

/// What is known at this moment.
pub(super) fn registry(state: &Snapshot, slot: &str, not_ready_after: Duration) -> Registry {
    let mut all = Gauges(Registry::with_prefix("walpost"));
    let reason = not_ready_reason(state, not_ready_after);
    let is_ready = reason.is_none();
    all.number(
        "ready",
        "1 when /ready answers 200, otherwise 0",
        Some(is_ready.into()),
    );
    all.labelled(
        "not_ready",
        "1 for the reason why /ready does not answer 200, and 0 for the other reasons",
        NOT_READY_REASONS.map(|known| ([("reason", known)], (reason == Some(known)).into())),
    );
    all.number(
        "exactly_once",
        "1 when delivery.guarantee is exactly-once",
        state
            .guarantee
            .map(|it| (it == Guarantee::ExactlyOnce).into()),
    );
    if let Some((facts, _)) = &state.slot {
        let info = Family::<SlotInfo, Gauge>::default();
        let labels = SlotInfo {
            slot: slot.to_owned(),
            database: facts.database.clone(),
        };
        info.get_or_create_owned(&labels).set(1);
        let help = "Always 1; the labels have the slot and the database of this process";
        all.0.register("slot_info", help, info);
    }
    let waiting = Family::<Topic, Gauge>::default();
    register_build_info(&mut all.0);
    all.labelled(
        "role",
        "1 for the role of this process: publisher, or standby that waits for the slot",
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
        "oldest_dead_letter_seconds",
        "Age of the oldest open dead letter since its first failure, updated at least every 30 s; 0 without one",
        stream.and_then(|stream| stream.dead_letters?.oldest_open_seconds),
    );
    all.number(
        "refused_dead_letters",
        "Open dead letters that are neither held nor of a missing or denied topic",
        stream.and_then(|stream| stream.dead_letters?.refused),
    );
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
        "Events that wait for a topic that does not accept records or lacks a schema, dead letters included",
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
        "Age of the oldest unpublished event, even if PostgreSQL has not sent it yet; 0 without one. Dead letters do not count, \
         nor do published events after the slot's confirmed position. Absent while the slot is missing, and during a backfill",
        state.oldest_unpublished(),
    );
    all.seconds(
        "last_server_message_seconds",
        "Seconds since the last message of the replication stream",
        stream.map(|stream| stream.last_server_message.elapsed().as_secs_f64()),
    );
    if let Some((facts, _)) = &state.slot {
        all.slot(facts);
        all.backfill(facts.to_publish(), state);
        all.later_checks(facts);
        all.wal(facts, &state.forecast);
    }
    delayed::register(&state.delayed, &mut all.0);
    marking::register(&state.marking, &mut all.0);
    all.0
}

struct Gauges(Registry);

/// One label: name and value.
type Labels = [(&'static str, &'static str); 1];

impl Gauges {
    fn backfill(&mut self, request: Option<&Backfill>, state: &Snapshot) {
        let sent = request.map(|request| state.backfill.rows_sent(request, state.settled_rows));
        self.number(
            "backfill_rows_sent",
            "Rows that the backfill has published; absent without a backfill",
            sent,
        );
        let all = request.and_then(|request| Some(request.rows_sent + request.rows_left?));
        self.number(
            "backfill_rows_left",
            "Estimated rows that the backfill has yet to publish",
            all.zip(sent).map(|(all, sent)| all.saturating_sub(sent)),
        );
    }

    fn later_checks(&mut self, facts: &SlotFacts) {
        let first_rows = Family::<[(&str, String); 1], Gauge>::default();
        for (outbox, check) in facts.later_checks() {
            if let Some(&number) = check.found.first() {
                let labels = [("outbox", outbox.to_owned())];
                first_rows.get_or_create_owned(&labels).set(number);
            }
        }
        self.0.register(
            "later_check_found_row",
            "The order_by of the first old row that an automatic recovery may have left unpublished; absent without one",
            Described(first_rows),
        );
    }

    fn slot(&mut self, facts: &SlotFacts) {
        let slot = facts.slot.as_ref();
        self.number(
            "slot_confirmed_lsn_bytes",
            "The slot's confirmed position, as the server reports it",
            facts.confirmed().map(Lsn::bytes),
        );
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
            "WAL that may still be written before the slot is lost; absent without max_slot_wal_keep_size",
            slot.and_then(|s| s.safe_wal_size)
                .map(|bytes| bytes.max(0) as u64),
        );
        self.number(
            "slot_active",
            "1 while a process reads the slot",
            slot.map(|s| s.active.into()),
        );
        let name = "slot_spilled_bytes";
        let help = "Bytes of large transactions that the server wrote to disk for the slot; absent on PostgreSQL 14";
        match facts.spilled_bytes {
            Some(bytes) => self.0.register(name, help, ConstCounter::new(bytes)),
            None => {
                let no_samples = Family::<Labels, Counter>::default();
                self.0.register(name, help, Described(no_samples));
            }
        }
        if let Some(status) = slot.and_then(|s| s.wal_status.as_deref()) {
            self.labelled(
                "slot_wal_status",
                "1 for the slot's current wal_status: reserved, extended, unreserved or lost",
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
        let by_size = facts.headroom().and_then(|left| forecast.seconds(left));
        let limits = [by_size, facts.seconds_until_idle_timeout()];
        self.seconds(
            "slot_limit_seconds",
            "Seconds until the slot is lost, by its WAL at the present rate or by its idle time; absent while it approaches neither limit",
            limits.into_iter().flatten().reduce(f64::min),
        );
        self.seconds(
            "wal_rate_bytes_per_second",
            "WAL that the server writes per second, over the last minute",
            forecast.wal_rate(),
        );
        let slot = facts.slot.as_ref();
        self.number(
            "slot_catalog_xmin_age",
            "Age of the slot's catalog_xmin in transactions, which holds back vacuum of the system catalogues",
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
        let help = "WAL that the server keeps for each of its other slots, for at most 20 slots";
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
