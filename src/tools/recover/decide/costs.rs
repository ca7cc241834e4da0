//! Derives what a repair gives up. Each loss is a [`Cost`], and the way it is built decides whether the command goes on:
//!
//! | built with | the command |
//! |---|---|
//! | `Cost::new(..)` alone, or `.waived()` | Prints the loss, and goes on |
//! | `.instead(way)`, or `Cost::unchecked(.., way)` | **Refuses** without `--force`, and prints that way to avoid the loss |
//!
//! An *only copy* is an event that the slot has and no backfill can read. A *former table* is one that the slot was
//! recorded to publish, and that the configuration no longer has. The *gap* is the events that a damaged slot may not
//! deliver. A *horizon* is a recorded LSN with a transaction, which shows where the gap begins.
//!
//! The repair `Resume` keeps the slot and requests no backfill. The others request one: `Backfill` for a healthy slot,
//! `Keep` for a damaged slot that stays, and `Replace` for one that is dropped and created again.
//!
//! | repair | the plan is refused if |
//! |---|---|
//! | Any | A former table has, or may have, unpublished rows or events that the repair would pass |
//! | Any | The slot has an only copy under the name of a partition |
//! | Any | The requested rows would put old events after newer ones, as [`risks`] judges for all commands |
//! | Keep | The slot was not decoded, and may have rows under the name of a partition |
//! | Keep, Replace | The comparison timed out, and its result could have spared the order or the slot |
//! | Replace | The slot was not decoded to its end, and the tables do not prove that it has no only copy |
//!
//! The last row does not apply after a restore from a dump, once a publisher has taken the events that it could.
//!
//! `--accept-gap` waives the refusals for a replaced table, a partition and an undecoded slot. The operator has asked
//! for those losses. It never waives the refusal to replace a slot after a timeout, because that slot may have every event.

use jiff::Timestamp;

use super::{Case, Choice, damage::Damage, evidence::Evidence, range::Horizons, repair::Repair};
use crate::{
    base::{command_line::walpost, time::in_utc},
    os::terminal::quantity,
    postgres::slot::{
        condition::has_new_filters,
        outboxes::{fate::Fate, former_tables},
    },
    tools::slot::plan::{
        Cost, CostKind, Decoding,
        risks::{self, RESCUE, may_have_streamed_partitions},
    },
};

const RAISE_TIMEOUT: &str = "The slot could not be compared with the tables in time: run `walpost recover` again with a longer `--timeout`";

const REPAIR_DECODING: &str = "Repair what the warning names, so that the slot can be read";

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
            costs.extend(unchecked_drop(case, evidence));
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
    let mut costs = Vec::from_iter(reused_ids.map(|it| Cost::of_problem(CostKind::Events, it)));
    costs.extend_from_slice(&evidence.deleted_rows);
    if let Choice::SinceTime(time) = case.choice {
        costs.extend(late_time(time, &evidence.horizons));
    }
    let has_rows_from_before_slot = !survey.old_rows.is_empty();
    if case.choice.names_a_start() || has_rows_from_before_slot {
        costs.extend(risks::old_rows_after_newer_events(names, survey));
    }
    if case.has_gap() {
        costs.extend(risks::tables_left_out(facts, names, survey));
    }
    costs.extend(risks::backfills_left_out(facts, names));
    costs.extend(risks::stranded_rows(survey).map(|cost| waive_if_accepted(case, cost)));
    costs.extend(only_copies_of_partitions(case, evidence));
    costs.extend(
        evidence
            .tables_by_time_alone
            .iter()
            .map(|table| backdated_rows(table)),
    );
    costs
}

/// With `--accept-gap`, turns a refusal into a loss that is only printed.
fn waive_if_accepted(case: Case<'_>, cost: Cost) -> Cost {
    if case.choice == Choice::AcceptGap {
        cost.waived()
    } else {
        cost
    }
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
    (!horizons.is_before_gap(time)).then(|| Cost::new(CostKind::Events, what))
}

/// Returns the cost of selecting a table's rows by their times alone. An UPDATE or a rewrite has given earlier rows a recent
/// transaction, so the horizon cannot select them.
fn backdated_rows(table: &str) -> Cost {
    let what = format!(
        "old rows of {table} look new, so --since goes by the rows' times alone, and can leave out a row of the gap whose time is \
         earlier than its insert"
    );
    Cost::new(CostKind::Events, what)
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
    Some(Cost::new(CostKind::Events, what).instead(format!("To save them, {RESCUE}")))
}

/// Returns the costs of requesting a backfill, as each repair but `Resume` does. The request ends any earlier backfill.
/// A backfill cannot read logical messages, which have no row.
fn of_backfill(case: Case<'_>, evidence: &Evidence) -> Vec<Cost> {
    let mut costs = Vec::from_iter(risks::interrupted_backfill(case.facts, &evidence.survey));
    if case.names.messages && case.choice != Choice::AcceptGap {
        let what = "the order of a key may change: a row that is published again can pass an event that has no row, or follow a later one and stay the key's last record";
        costs.push(Cost::new(CostKind::Order, what.into()));
    }
    if case.names.messages && case.has_gap() {
        let what = "events of walpost.emit or message_prefixes that the slot cannot deliver are lost, because they have no row. The application must emit them again";
        costs.push(Cost::new(CostKind::Events, what.into()));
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
    let is_decoded = slot.decoding == Decoding::Complete;
    let keeps_order = is_decoded && slot.only_copies == 0 && !backfills_twice;
    if keeps_order || case.choice == Choice::AcceptGap {
        return None;
    }
    let mut what = "the order of a key may change: events that only the slot has arrive after the rows of the gap".to_owned();
    if backfills_twice {
        what += ". Those rows then follow once more, which does not help a consumer that drops duplicates";
    }
    // A finished comparison could have led to `Resume` or `Replace`, which keep the order.
    let has_better_repair = matches!(case.damage, Damage::Suspect { .. })
        && (!is_decoded || evidence.allows_resuming(case));
    let cost = Cost::new(CostKind::Order, what);
    if slot.has_timed_out && has_better_repair {
        return Some(cost.instead(RAISE_TIMEOUT.to_owned()));
    }
    // Nothing avoids this loss, so it is only printed.
    Some(cost)
}

/// Returns the cost of keeping a slot that was not decoded, and so may have deleted rows under the name of a partition.
fn unchecked_partitions(case: Case<'_>, evidence: &Evidence) -> Option<Cost> {
    if evidence.slot.decoding == Decoding::Complete || !may_have_streamed_partitions(case.facts) {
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
    Some(waive_if_accepted(case, Cost::unchecked(what, way.into())))
}

/// Returns the cost of dropping a slot that was not compared with the tables to its end.
fn unchecked_drop(case: Case<'_>, evidence: &Evidence) -> Option<Cost> {
    let names = case.names;
    if evidence.slot.has_timed_out {
        let what = format!(
            "slot {} would be dropped, although it may have every event",
            names.slot
        );
        return Some(Cost::unchecked(what, RAISE_TIMEOUT.into()));
    }
    let has_unread_wal = case.facts.slot_has_wal() && evidence.slot.decoding != Decoding::Complete;
    if !has_unread_wal || tables_have_every_event(case, evidence) {
        return None;
    }
    let what = format!(
        "slot {} cannot be decoded to its end with publication {}, and a new slot loses events that only this one has",
        names.slot, names.publication
    );
    // A restore in place has replaced the publication and the tables. A publisher reads the slot up to the LSN at which the
    // publication is missing, and stops. No publisher can read the rest, so the command does not refuse to drop it.
    let has_publisher_stopped_at_missing_publication = case.facts.state.missed_after().is_some();
    if may_be_restored(evidence) && has_publisher_stopped_at_missing_publication {
        return Some(Cost::new(CostKind::Events, what));
    }
    let cost = Cost::new(CostKind::Events, what).instead(way_to_save_events(case, evidence));
    Some(waive_if_accepted(case, cost))
}

/// Returns whether the backfill has no horizon. That is taken as the sign of a restore from a dump, which voids all horizons.
fn may_be_restored(evidence: &Evidence) -> bool {
    evidence.horizons.of_backfill.is_none()
}

/// Returns whether a backfill can read every event of the gap, even those in a part of the slot that was not decoded.
fn tables_have_every_event(case: Case<'_>, evidence: &Evidence) -> bool {
    // Deleted rows are counted by the sequence's numbers that have no row, from the gap's first number on. After a restore
    // that number is unknown, so the count begins at the table's lowest row, and cannot show deletions below it. Such a
    // count is accepted, as no better one can be had.
    let is_count_sufficient = !evidence.has_uncounted_rows || may_be_restored(evidence);
    // With `--accept-gap` nothing is counted before the repair.
    let is_counted = case.choice != Choice::AcceptGap && is_count_sufficient;
    // A backfill reads a former table only if that has become a partition of a configured one.
    let former = former_tables(case.facts, case.names);
    let has_unread_table = former
        .iter()
        .any(|table| matches!(&table.fate, Fate::Exists(today) if !today.is_attached));
    // A changed row filter may keep the backfill from reading rows whose events the slot has.
    let has_changed_row_filter = has_new_filters(case.facts);
    is_counted
        && evidence.deleted_rows.is_empty()
        && !has_unread_table
        && !has_changed_row_filter
        && !evidence.may_have_only_copy(case)
}

/// Returns how to save the events of a slot that cannot be decoded to its end.
fn way_to_save_events(case: Case<'_>, evidence: &Evidence) -> String {
    let Case { facts, names, .. } = case;
    if case.damage == Damage::Unusable {
        format!("To save them, {RESCUE}")
    } else if evidence.slot.decoding == Decoding::NoAnswer {
        REPAIR_DECODING.into()
    } else if let Some(former) = risks::usable_former_publication(facts, &evidence.survey) {
        risks::drain_former_publication(former, walpost("recover"))
    } else if risks::is_readable_if_accepted(facts, names) {
        risks::accept_under_former_name(facts, names)
    } else {
        format!("Set `postgres.publication` back if it was changed, or else {RESCUE}")
    }
}

/// Returns the cost of dropping a slot that has its events in commit order. The backfill can restore that order only by a
/// unique `order_by`.
fn ties_instead_of_commit_order(case: Case<'_>, evidence: &Evidence) -> Option<Cost> {
    let replaces_known_order =
        evidence.slot.decoding == Decoding::Complete && case.choice != Choice::AcceptGap;
    if !replaces_known_order || evidence.tables_with_ties.is_empty() {
        return None;
    }
    let what = format!(
        "the order of a key may change: the slot has its events in commit order, but a backfill sorts the rows of {} by a \
         column that is not unique",
        evidence.tables_with_ties.join(", ")
    );
    Some(Cost::new(CostKind::Order, what))
}
