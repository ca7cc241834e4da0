//! The report of `walpost status` as text for people.

use bytesize::ByteSize;
use comfy_table::{Table, presets};

use super::{Report, consumers::ConsumerReport};
use crate::{
    config::Guarantee,
    core::{dead_letter::messages::DeadLetterCounts, ledger::row_count},
    dead_letters::operator::Sizes,
    observe::{
        delayed::DelayedStatus,
        lag::Lag,
        marking::MarkingStatus,
        snapshot::{NOT_DELIVERED, ReceiptDoubt},
        status::{RoleName, StatusObject, WaitingTopic},
        wal::duration,
    },
    os::terminal::one_line,
    postgres::slot::facts::SlotFacts,
};

/// Returns the first line, which says whether events are published.
pub fn headline(report: &Report) -> String {
    match &report.status.reason {
        Some(reason) if report.is_healthy_standby => {
            format!("standby    {}", reason.trim_start_matches("standby: "))
        }
        _ => describe_readiness(&report.status),
    }
}

/// Returns the paragraphs below the headline.
pub fn sections(report: &Report) -> Vec<String> {
    let mut sections = vec![table(report)];
    if !report.consumers.is_empty() {
        sections.push(consumers(&report.consumers));
    }
    sections
}

pub(super) fn describe_readiness(status: &StatusObject) -> String {
    let reason = status.reason.as_deref().unwrap_or("for an unknown reason");
    match status.ready {
        Some(true) => describe_ready(status),
        Some(false) => describe_not_ready(status, reason),
        None => format!("unknown    {reason}"),
    }
}

fn describe_ready(status: &StatusObject) -> String {
    let rate = status.events_per_second.unwrap_or_default();
    let age = status
        .oldest_unpublished_seconds
        .filter(|age| *age >= 0.001);
    let behind = age.map(|age| format!(", {} behind", duration(age)));
    let unpublished = status
        .dead_letters
        .as_ref()
        .and_then(DeadLetterCounts::unpublished);
    let unpublished =
        unpublished.map(|events| format!(", but {events}: `walpost dead-letters list`"));
    let is_stuck = status.delayed.iter().any(DelayedStatus::is_stuck);
    let stuck = is_stuck.then(|| "; delayed events are held up".to_owned());
    let has_unmarked = status.marking.iter().any(MarkingStatus::is_stuck);
    let unmarked = has_unmarked.then(|| "; rows stay unsent".to_owned());
    let has_found = status.later_checks.iter().any(|it| it.found_rows > 0);
    let found = has_found.then(|| "; old rows may be unpublished: `walpost recover`".to_owned());
    let stall = status.stall.as_ref().map(|stall| format!("; {stall}"));
    let large = status.wal.large_transaction.as_ref();
    let large = large.map(|text| format!("; {text}"));
    let outlook = status.lag.as_ref().and_then(Lag::outlook);
    let outlook = outlook.map(|text| format!("; {text}"));
    let standby = status
        .lag
        .as_ref()
        .and_then(|lag| lag.awaited_standby.as_ref());
    let standby =
        standby.map(|slot| format!("; the slot waits for the standby of physical slot {slot}"));
    let waiting: String = [
        behind,
        unpublished,
        stuck,
        unmarked,
        found,
        stall,
        large,
        standby,
        outlook,
    ]
    .into_iter()
    .flatten()
    .collect();
    if waiting.is_empty() {
        format!("ready      {rate:.0} events/s, nothing is waiting")
    } else {
        format!("ready      {rate:.0} events/s{waiting}")
    }
}

fn describe_not_ready(status: &StatusObject, reason: &str) -> String {
    let next = match status.waiting_topics.as_deref().unwrap_or_default() {
        [] => String::new(),
        [WaitingTopic { fix: Some(fix), .. }, ..] => format!("\nfix        {fix}"),
        _ => "; `walpost check` prints the command that helps".into(),
    };
    let rate = status
        .events_per_second
        .filter(|rate| *rate > 0.0 && only_topics_wait(status));
    let others = rate.map(|rate| format!("; other topics flow, at {rate:.0} events/s"));
    format!(
        "NOT READY  {}{}{next}",
        one_line(reason),
        others.unwrap_or_default()
    )
}

/// Returns whether the publisher would be ready but for some topics. Its reason names any outage before them.
fn only_topics_wait(status: &StatusObject) -> bool {
    let first = status.waiting_topics.iter().flatten().next();
    let is_named = |(topic, reason): (&WaitingTopic, &String)| {
        reason.starts_with(&format!("topic {}: ", topic.topic))
    };
    first.zip(status.reason.as_ref()).is_some_and(is_named)
}

pub(super) fn table(report: &Report) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    let mut row = |name: &str, value: String| {
        table.add_row([name, &value]);
    };
    let status = &report.status;
    let facts = report.facts.as_ref();
    add_slot_rows(&mut row, status, facts);
    add_wal_rows(&mut row, status);
    add_publisher_rows(&mut row, status, facts);
    add_dead_letter_rows(&mut row, status, report.sizes.as_ref());
    add_last_error_row(&mut row, status);
    if let Some(names) = table.column_mut(0) {
        names.set_padding((0, 2));
    }
    table.trim_fmt()
}

fn add_slot_rows(
    row: &mut impl FnMut(&str, String),
    status: &StatusObject,
    facts: Option<&SlotFacts>,
) {
    row("slot", status.slot.clone());
    for recovery in &status.auto_recoveries {
        let (at, cause) = (recovery.at, recovery.cause.describe());
        row("  recovered", format!("{at:.0}: automatically, {cause}"));
    }
    for check in &status.later_checks {
        let text = format!("of {} {}; clean-up waits", check.outbox, check.summary);
        row("  later check", text);
    }
    if let Some(facts) = facts {
        row("  state", describe_slot(facts));
        row(
            "  initialised",
            match facts.state.record() {
                // The headline has the advice, which depends on shards and on other databases.
                None => "no".into(),
                Some(_) if facts.state.is_created() => "yes".into(),
                Some(_) => {
                    "not completely: `walpost init` or `walpost recover` has not ended".into()
                }
            },
        );
    }
    row(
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
                or_unknown(holder.since)
            ),
            None if facts.is_none() => "unknown".into(),
            None if status.backfill.is_some() => "no process: rows of the table come first".into(),
            None => "no process".into(),
        },
    );
    let is_missing = facts.is_some_and(|facts| facts.publication.is_none());
    let missing = if is_missing { " (missing)" } else { "" };
    row("publication", format!("{}{missing}", status.publication));
    if let Some(server) = &status.server {
        let is_standby = facts.is_some_and(|facts| facts.server.in_recovery);
        let standby = if is_standby { ", standby" } else { "" };
        row(
            "server",
            format!(
                "PostgreSQL {}, system {}, timeline {}{standby}",
                server.version, server.system_identifier, server.timeline
            ),
        );
    }
}

fn add_wal_rows(row: &mut impl FnMut(&str, String), status: &StatusObject) {
    if let Some(confirmed) = status.confirmed_lsn {
        let lag = size(status.confirmed_lag_bytes);
        let outlook = status.lag.as_ref().and_then(Lag::outlook);
        let outlook = outlook.map_or_else(String::new, |text| format!("; {text}"));
        row("confirmed", format!("{confirmed}, {lag} behind{outlook}"));
    }
    if let Some(cause) = lag_cause(status) {
        row(cause_label(status.confirmed_lsn.is_some()), cause.into());
    }
    for ignored in status.lag.iter().flat_map(Lag::ignored) {
        row("  standby", ignored);
    }
    for standby in &status.lagging_standbys {
        row("  standby", standby.to_string());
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
        row("retained WAL", format!("{}{safe}", ByteSize(retained)));
    }
    if let Some(cause) = &status.wal.cause {
        row(cause_label(status.retained_bytes.is_some()), cause.clone());
    }
    if let Some(left) = status.wal.seconds_until_idle_timeout.map(duration) {
        let text = format!("the slot is lost in about {left}, unless a publisher reads it");
        row("idle timeout", text);
    }
    if let Some(large) = &status.wal.large_transaction {
        row("decoding", format!("{large}; see `walpost check`"));
    }
}

fn add_publisher_rows(
    row: &mut impl FnMut(&str, String),
    status: &StatusObject,
    facts: Option<&SlotFacts>,
) {
    row(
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
            RoleName::None => "no answer at http.listen".into(),
        },
    );
    if status.guarantee == Some(Guarantee::ExactlyOnce) {
        row("guarantee", "exactly-once".into());
    }
    for ReceiptDoubt {
        at,
        since_lsn,
        cause,
    } in &status.receipt_doubts
    {
        let text = format!("{at:.0}: events since {since_lsn} may arrive twice, because {cause}");
        row("  doubt", text);
    }
    if let Some(received) = status.received_lsn {
        row("received", received.to_string());
    }
    if let Some(in_flight) = &status.in_flight {
        row(
            "in flight",
            format!(
                "{}, {}",
                row_count(in_flight.rows),
                size(Some(in_flight.bytes))
            ),
        );
    }
    if let Some(rate) = status.events_per_second {
        row("throughput", format!("{rate:.0} events/s"));
    }
    if let Some(age) = status.oldest_unpublished_seconds.filter(|age| *age > 0.0) {
        row("oldest unpublished", duration(age));
    }
    for topic in status.waiting_topics.iter().flatten() {
        row(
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
        row("schemas", error.clone());
    }
    for delayed in &status.delayed {
        row("delayed events", delayed.to_string());
    }
    for table in &status.marking {
        row("marking", table.to_string());
    }
}

fn add_dead_letter_rows(
    row: &mut impl FnMut(&str, String),
    status: &StatusObject,
    sizes: Option<&Sizes>,
) {
    if let Some(counts) = &status.dead_letters {
        row("dead letters", list_counts(counts));
        if let Some(keys) = status.held_keys.filter(|keys| *keys > 0) {
            let advice = match counts.dead {
                0 => "",
                _ => "; a dead letter holds its key until it is replayed or ignored",
            };
            row("  held keys", format!("{keys}{advice}"));
        }
    }
    if let Some(sizes) = sizes {
        row(
            "  on disk",
            format!(
                "{}, audit log {}",
                ByteSize(sizes.letters),
                ByteSize(sizes.audit_log)
            ),
        );
    }
}

fn add_last_error_row(row: &mut impl FnMut(&str, String), status: &StatusObject) {
    if let Some(error) = &status.last_error {
        let at = status
            .last_error_at
            .map_or(String::new(), |at| format!("{at:.0}: "));
        // An error that is over is marked, because its text may ask for a repair that was done.
        // An error about a record is not over while topics wait, as it may concern one of them.
        let is_of_outage = !error.starts_with(NOT_DELIVERED);
        let name = if status.ready == Some(true) || (only_topics_wait(status) && is_of_outage) {
            "last error (over)"
        } else {
            "last error"
        };
        row(name, format!("{at}{error}"));
    }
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
fn list_counts(dead_letters: &DeadLetterCounts) -> String {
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

/// Returns a paragraph for each consumer, and one for the inbox.
pub fn consumers(reports: &[ConsumerReport]) -> String {
    let mut texts = Vec::new();
    for report in reports {
        let ConsumerReport {
            consumer,
            topic,
            reason,
            dead_letters,
            ..
        } = report;
        let state = match (report.ready, report.gap.as_ref().or(reason.as_ref())) {
            (Some(true), _) if report.gap.is_none() => "running".to_owned(),
            (_, Some(reason)) => format!("not ready: {reason}"),
            _ => "no process answers at http.listen".to_owned(),
        };
        let mut table = Table::new();
        table.load_style(presets::NOTHING);
        table.set_header(["PARTITION", "POSITION", "END", "LAG"]);
        let number = |number: Option<i64>| number.map_or_else(|| "-".into(), |n| n.to_string());
        for one in &report.partitions {
            let (partition, position) = (one.partition.to_string(), one.position.to_string());
            table.add_row([partition, position, number(one.end), number(one.lag)]);
        }
        let DeadLetterCounts {
            pending,
            replaying,
            held,
            dead,
            ..
        } = dead_letters;
        let kind = if report.queue.is_some() {
            "queue"
        } else {
            "topic"
        };
        let backlog = report
            .backlog
            .map_or_else(String::new, |it| format!("backlog: {it}\n"));
        let delay = report
            .oldest_unapplied_seconds
            .map_or_else(String::new, |seconds| {
                format!(
                    "oldest unapplied event: has waited for {}\n",
                    duration(seconds)
                )
            });
        let window = report
            .request_window
            .map_or_else(String::new, |it| format!("request window: {it}\n"));
        texts.push(format!(
            "consumer {consumer} of {kind} {topic}: {state}\n{}\n{backlog}{delay}{window}dead letters: {pending} pending, {replaying} replaying, {held} held, {dead} dead",
            table.trim_fmt()
        ));
    }
    if let Some(bytes) = reports.iter().find_map(|report| report.inbox_bytes) {
        texts.push(format!(
            "inbox: {} with its indexes, for all consumers of the database",
            ByteSize(bytes)
        ));
    }
    texts.join("\n\n")
}
