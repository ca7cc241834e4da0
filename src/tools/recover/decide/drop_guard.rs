//! Judges whether the repair `Replace` may drop the slot. The first row that fits decides:
//!
//! | evidence | the command |
//! |---|---|
//! | The comparison of the slot with the tables timed out | Refuses, even with `--accept-gap`, because the slot may have every event |
//! | The slot has no WAL any more | Goes on |
//! | It was decoded to its end. `Replace` is then chosen only if the tables have all its events | Goes on |
//! | The tables prove that a backfill can read every event of the undecoded part | Goes on |
//! | A restore in place has cut the slot off, a publisher has read up to there, and no row was deleted since | Warns, and goes on |
//! | Any other | Refuses, unless `--accept-gap` is given |
//!
//! A *restore in place*, such as `pg_restore --clean`, drops the publication and the tables, and creates them again. No publisher
//! can pass the WAL that was written in between, so nothing can decode the rest of the slot. The restore must not need `--force`,
//! although it has replaced the tables, and their numbers may have holes. So there the server's statistics are the only proof. They
//! show that the tables still have each row.
//!
//! **This takes a risk: a logical message that was emitted after the restore is lost.** The warning says so, and the manual tells
//! the operator to keep the application stopped.
//!
//! An *only copy* is an event that the slot has and no backfill can read. A *former table* is one that the slot was recorded to
//! publish, and that the configuration no longer has.

use super::{Case, Choice, damage::Damage, evidence::Evidence};
use crate::{
    base::command_line::walpost,
    postgres::slot::{condition::has_new_filters, outboxes::former_tables},
    tools::slot::{
        deletes::end_connections_or,
        plan::{
            Cost, CostKind, Decoding,
            changed_publication::{self, RESCUE},
        },
    },
};

pub(super) const RAISE_TIMEOUT: &str = "The slot could not be compared with the tables in time: run `walpost recover` again with a longer `--timeout`";

pub(super) const REPAIR_DECODING: &str =
    "Repair what the warning names, so that the slot can be read";

/// Applies the table at the top of this file.
pub(super) fn cost_of_dropping(case: Case<'_>, evidence: &Evidence) -> Option<Cost> {
    let Case { facts, names, .. } = case;
    if evidence.slot.has_timed_out {
        let what = format!(
            "slot {} would be dropped, although it may have every event",
            names.slot
        );
        return Some(Cost::unchecked(what, RAISE_TIMEOUT.into()));
    }
    if !facts.slot_has_wal() || evidence.slot.is_decoded() || can_backfill_read_all(case, evidence)
    {
        return None;
    }
    let what = format!(
        "slot {} cannot be decoded to its end with publication {}, and a new slot loses events that only this one has",
        names.slot, names.publication
    );
    if is_drained_after_restore_in_place(case, evidence) {
        return Some(Cost::reported(CostKind::Events, what));
    }
    let mut way = way_to_save_events(case, evidence);
    if !evidence.unreported_clients.is_empty() {
        way = end_connections_or(&evidence.unreported_clients, &way);
    }
    let refusal = Cost::refused(CostKind::Events, what, way);
    Some(case.choice.waive_if_accepted(refusal))
}

/// Returns whether a publisher has taken all events from before a restore in place, and the tables have all rows from after it.
fn is_drained_after_restore_in_place(case: Case<'_>, evidence: &Evidence) -> bool {
    // A publisher records this LSN when it stops at a change that was written while the publication did not exist.
    let where_publisher_has_stopped = case.facts.state.missed_after();
    where_publisher_has_stopped.is_some()
        && evidence.slot.only_copies == 0
        && evidence.is_intact_since_restore
}

/// Returns whether a backfill can read every unpublished event, even those in a part of the slot that was not decoded.
fn can_backfill_read_all(case: Case<'_>, evidence: &Evidence) -> bool {
    // A changed row filter may keep the backfill from reading rows whose events the slot has.
    let has_changed_row_filter = has_new_filters(case.facts);
    is_no_row_deleted(case, evidence)
        && !evidence.may_have_only_copy(case)
        && !has_former_table_outside_backfill(case)
        && !has_changed_row_filter
}

/// Returns whether it is proved that no unpublished row was deleted. `tools/slot/deletes.rs` has the proofs.
fn is_no_row_deleted(case: Case<'_>, evidence: &Evidence) -> bool {
    // With `--accept-gap` the numbers are not counted before the repair.
    if case.choice == Choice::AcceptGap || !evidence.deleted_rows.is_empty() {
        return false;
    }
    // The count can leave out some numbers, and always does after a restore. The server's statistics can then stand in for it.
    !evidence.has_uncounted_rows || evidence.is_intact_since_restore
}

/// A backfill reads a former table only if that has been attached to a configured one as a partition.
fn has_former_table_outside_backfill(case: Case<'_>) -> bool {
    let former = former_tables(case.facts, case.names);
    let mut not_dropped = former.iter().filter_map(|table| table.remains());
    not_dropped.any(|table| !table.is_attached)
}

/// Returns how to save the events of a slot that cannot be decoded to its end.
fn way_to_save_events(case: Case<'_>, evidence: &Evidence) -> String {
    let Case { facts, names, .. } = case;
    if case.damage == Damage::Unusable {
        format!("To save them, {RESCUE}")
    } else if evidence.slot.decoding == Decoding::NoAnswer {
        REPAIR_DECODING.into()
    } else if let Some(former) =
        changed_publication::usable_former_publication(facts, &evidence.survey)
    {
        changed_publication::drain_former_publication(former, walpost("recover"))
    } else if changed_publication::is_readable_if_accepted(facts, names) {
        changed_publication::accept_under_former_name(facts, names)
    } else {
        format!("Set `postgres.publication` back if it was changed, or else {RESCUE}")
    }
}
