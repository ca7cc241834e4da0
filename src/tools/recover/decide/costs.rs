//! Derives what a repair gives up. Each loss is a [`Cost`], whose [`Ruling`] says whether the command goes on.
//!
//! The *gap* is the events that a damaged slot may not deliver. An *only copy* is an event that the slot has and no backfill
//! can read. A *former table* is one that the slot was recorded to publish, and that the configuration no longer has.
//!
//! | repair | what it does | the plan is refused if |
//! |---|---|---|
//! | Any | | A former table has, or may have, unpublished rows or events that the repair would pass |
//! | Any | | The slot has an only copy under the name of a partition, which no publisher reads |
//! | Any | | The requested rows would put old events after newer ones |
//! | Keep | Keeps a damaged slot, and requests a backfill | The slot was not decoded, and may have rows under the name of a partition |
//! | Keep | | The comparison of slot and tables timed out, and its result could have kept the order |
//! | Replace | Drops the slot, and requests a backfill | [`drop_guard`] cannot rule out an only copy |
//!
//! `Backfill` leaves a healthy slot alone, and `Resume` keeps a damaged one without a backfill.
//!
//! With `--accept-gap` the plan is not refused for a replaced table, a partition or an undecoded slot. The operator has asked
//! for those losses.

use jiff::Timestamp;

use super::{
    Case, Choice,
    damage::Damage,
    drop_guard::{self, RAISE_TIMEOUT, REPAIR_DECODING},
    evidence::Evidence,
    range::Horizons,
    repair::Repair,
};
use crate::{
    base::{command_line::walpost, time::in_utc},
    core::wal::position::Lsn,
    os::terminal::quantity,
    tools::slot::plan::{
        Cost, CostKind, Ruling,
        changed_publication::{RESCUE, may_have_streamed_partitions},
        former_tables, key_order,
    },
};

/// Returns all that this repair gives up.
pub(super) fn of_repair(case: Case<'_>, evidence: &Evidence, repair: Repair) -> Vec<Cost> {
    let mut costs = of_any_repair(case, evidence);
    match repair {
        Repair::Resume { .. } => {}
        Repair::Backfill => costs.extend(of_backfill(case, evidence)),
        Repair::Keep {
            backfills_twice, ..
        } => {
            costs.extend(of_backfill(case, evidence));
            costs.extend(late_events_of_kept_slot(case, evidence, backfills_twice));
            costs.extend(unchecked_partitions(case, evidence));
        }
        Repair::Replace => {
            costs.extend(of_backfill(case, evidence));
            costs.extend(drop_guard::cost_of_dropping(case, evidence));
            costs.extend(ties_instead_of_commit_order(case, evidence));
        }
    }
    costs
}

/// Returns the costs that do not depend on what becomes of the slot.
fn of_any_repair(case: Case<'_>, evidence: &Evidence) -> Vec<Cost> {
    let Case { facts, names, .. } = case;
    let survey = &evidence.survey;
    let reused_ids = evidence.reused_event_ids.iter();
    let mut costs =
        Vec::from_iter(reused_ids.map(|it| Cost::reported_problem(CostKind::Events, it)));
    costs.extend_from_slice(&evidence.deleted_rows);
    match case.choice {
        Choice::SinceTime(time) => costs.extend(late_time(time, &evidence.horizons)),
        Choice::SincePosition(lsn) => costs.extend(late_position(case, lsn)),
        Choice::Gap | Choice::AllRows | Choice::AcceptGap => {}
    }
    let has_rows_from_before_slot = !survey.old_rows.is_empty();
    if case.choice.names_a_start() || has_rows_from_before_slot {
        costs.extend(key_order::old_rows_after_newer_events(names, survey));
    }
    if case.has_gap() {
        costs.extend(former_tables::tables_left_out(facts, names, survey));
    }
    costs.extend(former_tables::backfills_left_out(facts, names));
    costs.extend(
        former_tables::stranded_rows(survey).map(|cost| case.choice.waive_if_accepted(cost)),
    );
    costs.extend(only_copies_of_partitions(case, evidence));
    let tables = evidence.tables_by_time_alone.iter();
    costs.extend(tables.map(|table| backdated_rows(table)));
    costs
}

/// Returns the cost of a `--since` time that may leave out rows of the gap.
pub(super) fn late_time(time: Timestamp, horizons: &Horizons) -> Option<Cost> {
    let gap = horizons.of_backfill.as_ref()?;
    let what = format!(
        "rows from {} to {} may never have been published, and --since leaves them out. {} includes them",
        in_utc(gap.time_before),
        in_utc(time),
        walpost("recover")
            .option("--since", gap.horizon.lsn)
            .inline()
    );
    (!horizons.is_before_gap(time)).then(|| Cost::reported(CostKind::Events, what))
}

/// Returns the cost of a `--since` LSN that may leave out rows of the gap.
pub(super) fn late_position(case: Case<'_>, lsn: Lsn) -> Option<Cost> {
    let published = case.published_lsn().filter(|published| *published < lsn)?;
    let what = format!(
        "rows from {published} to {lsn} may never have been published, and --since can leave them out"
    );
    Some(Cost::reported(CostKind::Events, what))
}

/// Returns the cost of a backfill that cannot select a table's rows by their transactions, because an UPDATE or a rewrite has given
/// old rows recent ones. A row that it misses stays in the table, so the command goes on.
fn backdated_rows(table: &str) -> Cost {
    let what = format!(
        "old rows of {table} look new, so --since can leave out a row of the gap that has an earlier time and sorts among the \
         published rows"
    );
    Cost::reported(CostKind::Events, what)
}

/// No repair publishes a deleted row that the slot has under the name of its partition. With `--accept-gap` no table is
/// read, so the count does not show which of these rows are deleted.
fn only_copies_of_partitions(case: Case<'_>, evidence: &Evidence) -> Option<Cost> {
    let events = evidence.slot.only_copies_of_partitions;
    if events == 0 || case.choice == Choice::AcceptGap {
        return None;
    }
    let what = format!(
        "slot {} has the only copy of {} under the name of a partition, which no publisher reads",
        case.names.slot,
        quantity(events, "event")
    );
    Some(Cost::refused(
        CostKind::Events,
        what,
        format!("To save them, {RESCUE}"),
    ))
}

/// Returns the costs of requesting a backfill, as each repair but `Resume` does. The request ends any earlier backfill.
/// A backfill cannot read logical messages, which have no row.
fn of_backfill(case: Case<'_>, evidence: &Evidence) -> Vec<Cost> {
    let mut costs = Vec::from_iter(key_order::interrupted_backfill(
        case.facts,
        &evidence.survey,
    ));
    if case.names.messages && case.choice != Choice::AcceptGap {
        let what = "the order of a key may change: a row that is published again can pass an event that has no row, or follow a later one and stay the key's last record";
        costs.push(Cost::reported(CostKind::Order, what.into()));
    }
    if case.names.messages && case.has_gap() {
        let what = "events of walpost.emit or message_prefixes that the slot cannot deliver are lost, because they have no row. The application must emit them again";
        costs.push(Cost::reported(CostKind::Events, what.into()));
    }
    costs
}

/// Returns the cost of keeping a slot whose only copies arrive after the backfill, which may have newer events of their
/// keys. With `backfills_twice`, the backfill is repeated after those events.
fn late_events_of_kept_slot(
    case: Case<'_>,
    evidence: &Evidence,
    backfills_twice: bool,
) -> Option<Cost> {
    let slot = evidence.slot;
    let keeps_order = slot.is_decoded() && slot.only_copies == 0 && !backfills_twice;
    if keeps_order || case.choice == Choice::AcceptGap {
        return None;
    }
    let mut what = "the order of a key may change: events that only the slot has arrive after the rows of the gap".to_owned();
    if backfills_twice {
        what += ". Those rows then follow once more, which does not help a consumer that drops duplicates";
    }
    let ruling = if could_more_time_keep_order(case, evidence) {
        Ruling::Refuse(RAISE_TIMEOUT.into())
    } else {
        Ruling::Report
    };
    Some(Cost::new(CostKind::Order, what, ruling))
}

/// Returns whether a comparison without a timeout could have led to one of the two repairs that keep the order.
fn could_more_time_keep_order(case: Case<'_>, evidence: &Evidence) -> bool {
    // A moved slot is kept whatever the comparison shows.
    let is_suspect = matches!(case.damage, Damage::Suspect { .. });
    // The slot is replaced if decoding it to its end finds no only copy.
    let could_be_replaced = !evidence.slot.is_decoded();
    // It is resumed if it turns out to have all requested rows.
    let could_be_resumed = evidence.allows_resuming(case);
    evidence.slot.has_timed_out && is_suspect && (could_be_replaced || could_be_resumed)
}

/// Returns the cost of keeping a slot that was not decoded, and so may have deleted rows under the name of a partition.
fn unchecked_partitions(case: Case<'_>, evidence: &Evidence) -> Option<Cost> {
    if evidence.slot.is_decoded() || !may_have_streamed_partitions(case.facts) {
        return None;
    }
    let what = format!(
        "cannot check whether slot {} has deleted rows under the name of a partition, which the publisher would pass",
        case.names.slot
    );
    let way = if evidence.slot.has_timed_out {
        RAISE_TIMEOUT
    } else {
        REPAIR_DECODING
    };
    Some(
        case.choice
            .waive_if_accepted(Cost::unchecked(what, way.into())),
    )
}

/// Returns the cost of dropping a slot that has its events in commit order. The backfill can restore that order only by a
/// unique `order_by`.
fn ties_instead_of_commit_order(case: Case<'_>, evidence: &Evidence) -> Option<Cost> {
    let replaces_known_order = evidence.slot.is_decoded() && case.choice != Choice::AcceptGap;
    if !replaces_known_order || evidence.tables_with_ties.is_empty() {
        return None;
    }
    let what = format!(
        "the order of a key may change: the slot has its events in commit order, but a backfill sorts the rows of {} by a \
         column that is not unique",
        evidence.tables_with_ties.join(", ")
    );
    Some(Cost::reported(CostKind::Order, what))
}
