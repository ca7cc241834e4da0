//! The result of an audit, as `--json` prints it. `docs/operate/find.md` explains the counts.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Serialize, Serializer};

use super::{
    TOO_YOUNG, UNEXPLAINED,
    examples::{Example, Examples, FAULTS, name_in_json},
    repair::Repair,
    undone::{UndoneKey, UndoneTotals},
};
use crate::{
    base::error::Exit,
    core::wal::position::Lsn,
    postgres::outbox::audited::is_numbered,
    tools::audit::{
        gather::{
            replay_scope::ReplayScope, slot::SlotHealth, table::AuditedTable, topics::Topics,
            window::Window,
        },
        judge::{fault::Fault, findings::RowCounts},
    },
};

const MAYBE_SKIPPED: &str = "the slot may have passed rows that no publisher has sent";

/// What the passes over one table have found.
#[derive(Default)]
pub struct Totals {
    pub passes: u64,
    pub counts: RowCounts,
    pub faults: BTreeMap<Fault, u64>,
    /// The slot's position in the first pass, and its health in the last.
    pub slot_position: Option<Lsn>,
    pub slot_health: SlotHealth,
    pub is_backfilling: bool,
    /// Why the slot's copy could not be read.
    pub slot_failure: Option<String>,
    pub undone: UndoneTotals,
}

#[derive(Debug, Default, Serialize)]
pub struct Report {
    pub slot: String,
    /// Where the slot was when the audit began.
    pub confirmed_lsn: Option<Lsn>,
    pub outboxes: Vec<TableReport>,
    pub topics: Vec<TopicReport>,
}

#[derive(Debug, Serialize)]
pub struct TableReport {
    pub outbox: String,
    pub window: Window,
    pub rows: u64,
    pub found: u64,
    pub pending: u64,
    pub with_letter: u64,
    pub expired: u64,
    pub undecided: u64,
    pub duplicates: Duplicates,
    /// Records in the window that have no row in it.
    pub not_in_table: u64,
    /// Has only the kinds that have occurred.
    #[serde(serialize_with = "with_all_kinds")]
    pub faults: BTreeMap<Fault, u64>,
    /// `checked` or `unknown`.
    pub order: &'static str,
    pub examples: Vec<Example>,
    pub undecided_examples: Vec<Example>,
    /// The keys of all undone events, and not only of the examples.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub undone_keys: Vec<UndoneKey>,
    pub passes: u64,
    /// Why rows are undecided or left out, with the fix.
    pub notes: Vec<String>,
    /// Clean-up may have removed rows of the window.
    pub cleaned_up: bool,
    /// The command that publishes all rows from the first missing or stale one on. If those share a key or a
    /// topic, it keeps to that.
    pub replay: Option<String>,
    /// The slot or the publication must be repaired first, and a note says how.
    #[serde(skip)]
    pub needs_recovery: bool,
    /// Some records may be of undone events, and a note says why.
    #[serde(skip)]
    pub may_have_undone: bool,
    #[serde(skip)]
    pub incomplete: Option<Incomplete>,
}

/// A topic or the slot could not be read, or the slot proves nothing, and the result depends on that.
#[derive(Debug)]
pub struct Incomplete {
    pub exit: Exit,
    pub cause: String,
}

#[derive(Debug, Serialize)]
pub struct Duplicates {
    /// The events with more than one record, and their records beyond the first.
    pub events: u64,
    pub records: u64,
}

#[derive(Debug, Serialize)]
pub struct TopicReport {
    pub topic: String,
    /// The records that were read, from about the window's start on.
    pub records: u64,
    /// The timestamp of the topic's oldest record.
    pub oldest_at: Option<Timestamp>,
}

fn with_all_kinds<S: Serializer>(counts: &BTreeMap<Fault, u64>, to: S) -> Result<S::Ok, S::Error> {
    to.collect_map(FAULTS.map(|fault| (name_in_json(fault), counts.get(&fault).unwrap_or(&0))))
}

/// `scope` is that of any event that must be published again, or unrestricted if no such row was read.
pub fn add_table(
    report: &mut Report,
    table: &AuditedTable,
    topics: &Topics,
    totals: Totals,
    examples: Examples,
    repair: &Repair,
    scope: ReplayScope,
) {
    let mut not_in_table = 0;
    for topic in topics.all() {
        not_in_table += topic
            .records_in_window
            .saturating_sub(topic.records_with_row);
        let oldest_at = topic.oldest_ms.map(Timestamp::from_millisecond);
        report
            .topics
            .extend(topic.name.clone().map(|name| TopicReport {
                topic: name,
                records: topic.records_read,
                oldest_at: oldest_at.and_then(Result::ok),
            }));
    }
    let counts = totals.counts;
    let replay_from = counts.repair_from.and_then(|row_order| row_order.get());
    let replay_from = replay_from.filter(|it| *it >= 0 && is_numbered(table.selection.reader()));
    let replay = replay_from.zip(counts.repairs_share);
    let replay = replay.map(|(number, shared)| {
        repair
            .replay_within(&scope.widened_to(shared), number)
            .to_string()
    });
    let mut notes = notes(table, &totals, topics.first_failure());
    notes.extend(totals.undone.notes());
    report.confirmed_lsn = report.confirmed_lsn.or(totals.slot_position);
    report.outboxes.push(TableReport {
        outbox: table.mapping.table.to_string(),
        window: table.window,
        rows: counts.rows,
        found: counts.found,
        pending: counts.waiting,
        with_letter: counts.with_dead_letter,
        expired: counts.expired,
        undecided: counts.undecided.total(),
        duplicates: Duplicates {
            events: counts.events_with_duplicates,
            records: counts.duplicate_records,
        },
        not_in_table,
        order: if table.can_check_order() {
            "checked"
        } else {
            "unknown"
        },
        undecided_examples: examples.undecided().to_vec(),
        examples: examples.into_worst_first(),
        passes: totals.passes,
        notes,
        cleaned_up: table.may_be_cleaned_up,
        replay,
        needs_recovery: need_of_recovery(&totals.slot_health).is_some(),
        may_have_undone: totals.undone.has_doubt(),
        incomplete: incomplete(&totals, topics.first_failure()),
        faults: totals.faults,
        undone_keys: totals.undone.into_keys(),
    });
}

/// Returns what keeps a publisher from running, if it may have cost rows.
fn need_of_recovery(slot: &SlotHealth) -> Option<&str> {
    let may_lack_rows = slot.is_lost || slot.skip_cause.is_some();
    slot.obstacle.as_deref().filter(|_| may_lack_rows)
}

fn notes(table: &AuditedTable, totals: &Totals, topic_failure: Option<&str>) -> Vec<String> {
    let mut notes = Vec::new();
    if let (rows @ 1.., Some(column)) = (
        table.rows_in_no_window,
        table.window.column(&table.selection),
    ) {
        notes.push(format!(
            "{rows} rows have NULL in column {column}, and are in no window of it"
        ));
    }
    if totals.is_backfilling && totals.counts.waiting > 0 {
        let note = "a backfill is unfinished, so each row without a record counts as pending, also one that the \
            backfill leaves out; audit again when it has ended";
        notes.push(note.to_owned());
    }
    let undecided = totals.counts.undecided;
    let before_slot = if table.mapping.unsent.is_some() {
        "they are older than the slot, and walpost publishes such a row only if it meets `unsent`. A former relay may \
        have sent the others, or the application may have cancelled them, so do not replay them unchecked"
    } else {
        "they are older than the slot; if they were never published, `walpost replay` \
        publishes a range of rows, and `walpost dead-letters resend` one. They then arrive after the \
        later events of their keys. Both would also publish a row that the application has cancelled"
    };
    let slot_failure = totals.slot_failure.as_deref().unwrap_or_default();
    let slot_unreadable = format!("the slot cannot tell whether they wait: {slot_failure}");
    for (rows, why) in [
        (undecided.without_id, "they have no event id"),
        (undecided.before_slot, before_slot),
        (undecided.slot_unreadable, &slot_unreadable),
        (undecided.maybe_skipped, MAYBE_SKIPPED),
        (
            undecided.too_young_to_expire,
            &format!("for each, {TOO_YOUNG}"),
        ),
        (undecided.unexplained, &format!("for each, {UNEXPLAINED}")),
    ] {
        notes.extend((rows > 0).then(|| format!("{rows} undecided: {why}")));
    }
    notes.extend(topic_failure.map(|why| format!("not all topics were read: {why}")));
    let is_loss_noted_above = totals.slot_health.is_lost && undecided.slot_unreadable > 0;
    if !is_loss_noted_above {
        notes.extend(need_of_recovery(&totals.slot_health).map(str::to_owned));
    }
    notes
}

fn incomplete(totals: &Totals, topic_failure: Option<&str>) -> Option<Incomplete> {
    let lacks_slot = totals.counts.undecided.slot_unreadable > 0;
    let lacks_topic = totals.counts.undecided.topic_unreadable > 0;
    // The order of the rows that were found is not fully checked in a topic that was read in part.
    let needs_topics = lacks_topic || totals.counts.found > 0;
    let (exit, cause) = match (need_of_recovery(&totals.slot_health), topic_failure) {
        (loss, _) if totals.counts.undecided.maybe_skipped > 0 => {
            (Exit::Slot, loss.unwrap_or(MAYBE_SKIPPED))
        }
        (Some(loss), _) if lacks_slot || (totals.slot_health.is_lost && lacks_topic) => {
            (Exit::Slot, loss)
        }
        (_, Some(failure)) if needs_topics => (Exit::Error, failure),
        _ if lacks_slot => (Exit::Error, totals.slot_failure.as_deref()?),
        _ => (Exit::Error, totals.undone.failure()?),
    };
    let cause = cause.to_owned();
    Some(Incomplete { exit, cause })
}
