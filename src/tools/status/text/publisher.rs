//! The figures of a slot and its publisher.

use bytesize::ByteSize;

use super::{lead::only_topics_wait, rows::Rows};
use crate::{
    config::Guarantee,
    core::{dead_letter::messages::DeadLetterCounts, ledger::row_count},
    dead_letters::operator::Sizes,
    observe::{
        lag::Lag,
        snapshot::{NOT_DELIVERED, ReceiptDoubt},
        status::{RoleName, StatusObject},
        wal::duration,
    },
    postgres::slot::facts::SlotFacts,
    tools::status::Report,
};

/// `is_calm`: the publisher is ready without a concern, so the first line has its rate and its lag.
pub(super) fn rows(report: &Report, is_calm: bool) -> Rows {
    let mut rows = Rows::new();
    let status = &report.status;
    let facts = report.facts.as_ref();
    add_slot_rows(&mut rows, status, facts);
    add_wal_rows(&mut rows, status, is_calm);
    add_publisher_rows(&mut rows, status, facts, is_calm);
    add_dead_letter_rows(&mut rows, status, report.sizes.as_ref());
    add_last_error_row(&mut rows, status);
    rows
}

fn add_slot_rows(rows: &mut Rows, status: &StatusObject, facts: Option<&SlotFacts>) {
    rows.add("slot", status.slot.clone());
    for (number, recovery) in status.auto_recoveries.iter().enumerate() {
        let (at, cause) = (recovery.at, recovery.cause.describe());
        rows.add_detail_unless(
            number == 0,
            "  recovered",
            format!("{at:.0}: automatically, {cause}"),
        );
    }
    for check in &status.later_checks {
        let text = format!("of {} {}; clean-up waits", check.outbox, check.summary);
        rows.add("  later check", text);
    }
    let is_ready = status.ready == Some(true);
    let is_own = status.role == RoleName::Publisher;
    if let Some(facts) = facts {
        rows.add_detail_unless(!is_ready && !is_own, "  state", describe_slot(facts));
        rows.add_detail_unless(
            !facts.state.is_created(),
            "  initialised",
            match facts.state.record() {
                // The headline has the advice, which depends on shards and on other databases.
                None => "no",
                Some(_) if facts.state.is_created() => "yes",
                Some(_) => "not completely: `walpost init` or `walpost recover` has not ended",
            },
        );
    }
    rows.add_detail_unless(
        !is_own && status.holder.is_some(),
        "  held by",
        match &status.holder {
            Some(holder) => format!(
                "pid {}, {} at {}, since {}",
                holder.pid,
                holder
                    .application
                    .as_deref()
                    .unwrap_or("an unknown application"),
                holder
                    .client
                    .as_deref()
                    .unwrap_or("a local socket or unknown address"),
                or_unknown(holder.since.map(|at| format!("{at:.0}")))
            ),
            None if facts.is_none() => "unknown".into(),
            None if status.backfill.is_some() => "no process: rows of the table come first".into(),
            None => "no process".into(),
        },
    );
    let is_missing = facts.is_some_and(|facts| facts.publication.is_none());
    let missing = if is_missing { " (missing)" } else { "" };
    rows.add_detail_unless(
        is_missing,
        "publication",
        format!("{}{missing}", status.publication),
    );
    if let Some(server) = &status.server {
        let is_standby = facts.is_some_and(|facts| facts.server.in_recovery);
        let standby = if is_standby { ", standby" } else { "" };
        rows.add_detail_unless(
            is_standby,
            "server",
            format!(
                "PostgreSQL {}, system {}, timeline {}{standby}",
                server.version, server.system_identifier, server.timeline
            ),
        );
    }
}

fn add_wal_rows(rows: &mut Rows, status: &StatusObject, is_calm: bool) {
    let cause = lag_cause(status);
    if let Some(confirmed) = status.confirmed_lsn {
        let lag = size(status.confirmed_lag_bytes);
        let outlook = status.lag.as_ref().and_then(Lag::outlook);
        let outlook = outlook.map_or_else(String::new, |text| format!("; {text}"));
        rows.add_detail_unless(
            !is_calm || cause.is_some(),
            "confirmed",
            format!("{confirmed}, {lag} behind{outlook}"),
        );
    }
    if let Some(cause) = cause {
        let label = cause_label(status.confirmed_lsn.is_some());
        rows.add_detail_unless(!is_in_lead(status, cause), label, cause);
    }
    for ignored in status.lag.iter().flat_map(Lag::ignored) {
        rows.add("  standby", ignored);
    }
    for standby in &status.lagging_standbys {
        rows.add("  standby", standby.to_string());
    }
    if let Some(retained) = status.retained_bytes {
        let safe = status.safe_wal_size.map_or_else(String::new, |left| {
            let at_this_rate = status
                .wal
                .seconds_until_limit
                .map_or_else(String::new, |seconds| {
                    format!(", in about {} at this rate", duration(seconds))
                });
            let left = size(Some(left.max(0) as u64));
            format!(", {left} more until it is lost{at_this_rate}")
        });
        rows.add("retained WAL", format!("{}{safe}", ByteSize(retained)));
    }
    if let Some(cause) = &status.wal.cause {
        let label = cause_label(status.retained_bytes.is_some());
        rows.add_detail_unless(!is_in_lead(status, cause), label, cause);
    }
    if let Some(left) = status.wal.seconds_until_idle_timeout.map(duration) {
        let text = format!("the slot is lost in about {left}, unless a publisher reads it");
        rows.add("idle timeout", text);
    }
    if let Some(large) = &status.wal.large_transaction {
        rows.add_detail_unless(
            !is_in_lead(status, large),
            "decoding",
            format!("{large}; see `walpost check`"),
        );
    }
}

fn add_publisher_rows(
    rows: &mut Rows,
    status: &StatusObject,
    facts: Option<&SlotFacts>,
    is_calm: bool,
) {
    rows.add_detail_unless(
        status.role != RoleName::Publisher,
        "publisher",
        match status.role {
            RoleName::Publisher if status.holder.is_none() && status.backfill.is_some() => {
                "publishes rows of the table".into()
            }
            RoleName::Publisher => "holds the slot".into(),
            RoleName::Standby => "standby, waits for the slot".into(),
            RoleName::None if facts.is_none() => "runs without a connection to PostgreSQL".into(),
            RoleName::None if status.started_at.is_some() => {
                "runs, but does not read the slot".into()
            }
            RoleName::None => "no answer at http.listen".to_owned(),
        },
    );
    if status.guarantee == Some(Guarantee::ExactlyOnce) {
        rows.add("guarantee", "exactly-once");
    }
    for ReceiptDoubt {
        at,
        since_lsn,
        cause,
    } in &status.receipt_doubts
    {
        let text = format!("{at:.0}: events since {since_lsn} may arrive twice, because {cause}");
        rows.add("  doubt", text);
    }
    if let Some(received) = status.received_lsn {
        rows.add_detail("received", received.to_string());
    }
    if let Some(in_flight) = &status.in_flight {
        rows.add_detail_unless(
            !is_calm && in_flight.rows > 0,
            "in flight",
            format!(
                "{}, {}",
                row_count(in_flight.rows),
                size(Some(in_flight.bytes))
            ),
        );
    }
    if let Some(rate) = status.events_per_second {
        rows.add_detail_unless(!is_calm, "throughput", format!("{rate:.0} events/s"));
    }
    if let Some(age) = status.oldest_unpublished_seconds.filter(|age| *age > 0.0) {
        rows.add_detail_unless(!is_calm, "oldest unpublished", duration(age));
    }
    for topic in status.waiting_topics.iter().flatten() {
        rows.add(
            "waiting topic",
            format!(
                "{}: {}, {} since {:.0}",
                topic.topic,
                topic.reason,
                row_count(topic.rows),
                topic.since
            ),
        );
    }
    for error in &status.schema_errors {
        rows.add("schemas", error.clone());
    }
    for delayed in &status.delayed {
        rows.add_detail_unless(delayed.is_stuck(), "delayed events", delayed.to_string());
    }
    for table in &status.marking {
        rows.add_detail_unless(table.is_stuck(), "marking", table.to_string());
    }
}

fn add_dead_letter_rows(rows: &mut Rows, status: &StatusObject, sizes: Option<&Sizes>) {
    if let Some(counts) = &status.dead_letters {
        rows.add("dead letters", list_counts(counts));
        if let Some(keys) = status.held_keys.filter(|keys| *keys > 0) {
            let advice = match counts.dead {
                0 => "",
                _ => "; a dead letter holds its key until it is replayed or ignored",
            };
            rows.add("  held keys", format!("{keys}{advice}"));
        }
    }
    if let Some(sizes) = sizes {
        rows.add_detail(
            "  on disk",
            format!(
                "{}, audit log {}",
                ByteSize(sizes.letters),
                ByteSize(sizes.audit_log)
            ),
        );
    }
}

fn add_last_error_row(rows: &mut Rows, status: &StatusObject) {
    if let Some(error) = &status.last_error {
        let at = status
            .last_error_at
            .map_or(String::new(), |at| format!("{at:.0}: "));
        // An error that is over is marked, because its text may ask for a repair that was done.
        // An error about a record is not over while topics wait, as it may concern one of them.
        let is_of_outage = !error.starts_with(NOT_DELIVERED);
        let text = format!("{at}{error}");
        if status.ready == Some(true) || (only_topics_wait(status) && is_of_outage) {
            rows.add_detail("last error (over)", text);
        } else {
            rows.add_detail_unless(!is_in_lead(status, error), "last error", text);
        }
    }
}

/// Returns whether the first lines of the report have this text.
fn is_in_lead(status: &StatusObject, text: &str) -> bool {
    let lead = match status.ready {
        Some(true) => status.lag.as_ref().and_then(Lag::obstacle),
        _ => status.reason.as_deref(),
    };
    lead.is_some_and(|lead| lead.contains(text))
}

/// Returns the label of a cause. Without PostgreSQL, the row with the figure that it explains is missing.
fn cause_label(follows_figure: bool) -> &'static str {
    if follows_figure {
        "  because of"
    } else {
        "slot held back by"
    }
}

/// Returns what holds the slot back, unless the headline or the retained WAL has the same cause.
fn lag_cause(status: &StatusObject) -> Option<&str> {
    let cause = status.lag.as_ref()?.cause.as_deref()?;
    let mut shown = [&status.reason, &status.wal.cause].into_iter().flatten();
    (!shown.any(|text| cause.contains(text))).then_some(cause)
}

/// Lists the number of dead letters for each status that has any.
pub(super) fn list_counts(dead_letters: &DeadLetterCounts) -> String {
    let counts = [
        (dead_letters.pending, "pending"),
        (dead_letters.replaying, "replaying"),
        (dead_letters.held, "held"),
        (dead_letters.dead, "dead"),
        (dead_letters.resolved, "resolved"),
        (dead_letters.ignored, "ignored"),
    ];
    let counts = counts.iter().filter(|(count, _)| *count > 0);
    let counts: Vec<_> = counts.map(|(n, name)| format!("{n} {name}")).collect();
    if counts.is_empty() {
        "none".into()
    } else {
        counts.join(", ")
    }
}

fn describe_slot(facts: &SlotFacts) -> String {
    let Some(slot) = &facts.slot else {
        return "missing".into();
    };
    let active = if slot.active { "active" } else { "not active" };
    let wal = slot.wal_status.as_deref().unwrap_or("not reserved");
    format!("{active}, WAL {wal}")
}

fn or_unknown(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "unknown".into(), |value| value.to_string())
}

fn size(bytes: Option<u64>) -> String {
    or_unknown(bytes.map(ByteSize))
}
