//! Judges whether the repair `Replace` may drop the slot. The first row that fits decides:
//!
//! | evidence | the command |
//! |---|---|
//! | The comparison of the slot with the tables timed out | Refuses, even with `--accept-gap`, because the slot may have every event |
//! | The slot has no WAL any more | Goes on |
//! | It was decoded to its end. `Replace` is then chosen only if the tables have all its events | Goes on |
//! | A backfill can read every event of the undecoded part: each has a row, and no row was deleted | Goes on |
//! | Any other | Refuses, unless `--accept-gap` is given |
//!
//! That no row was deleted is known from the numbers of `order_by`, or from `--assume-rows-kept`. Neither says anything of logical
//! messages, and neither outweighs an only copy in the part that was decoded.
//!
//! An *only copy* is an event that the slot has and no backfill can read. A *former table* is one that the slot was recorded to
//! publish, and that the configuration no longer has.

use super::{Case, Choice, damage::Damage, evidence::Evidence};
use crate::{
    base::command_line::walpost,
    postgres::slot::{condition::has_new_filters, outboxes::former_tables},
    tools::slot::{
        deletes::or_assume_rows_kept,
        plan::{
            Cost, CostKind, Decoding,
            changed_publication::{self, RESCUE},
        },
    },
};

pub(super) const RAISE_TIMEOUT: &str = "Other sessions kept the slot from being compared with the tables: let them end, or run `walpost recover` again with a longer `--timeout`";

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
    if !facts.slot_has_wal() || evidence.slot.is_decoded() {
        return None;
    }
    let depends_only_on_deletes = can_backfill_read_kept_rows(case, evidence);
    if depends_only_on_deletes && is_no_row_deleted(evidence) {
        return None;
    }
    let what = format!(
        "slot {} cannot be decoded to its end with publication {}, and a new slot loses events that only this one has",
        names.slot, names.publication
    );
    let mut way = way_to_save_events(case, evidence);
    if depends_only_on_deletes {
        way = or_assume_rows_kept(&way);
    }
    let refusal = Cost::refused(CostKind::Events, what, way);
    Some(case.choice.waive_if_accepted(refusal))
}

/// Returns whether a backfill can read every unpublished event unless its row was deleted, even in a part of the slot that was not
/// decoded.
fn can_backfill_read_kept_rows(case: Case<'_>, evidence: &Evidence) -> bool {
    // A changed row filter may keep the backfill from reading rows whose events the slot has.
    let has_changed_row_filter = has_new_filters(case.facts);
    case.choice != Choice::AcceptGap
        && !evidence.may_have_only_copy(case)
        && !case.facts.took_messages()
        && !has_former_table_outside_backfill(case)
        && !has_changed_row_filter
}

/// `tools/slot/deletes.rs` has the proof.
fn is_no_row_deleted(evidence: &Evidence) -> bool {
    let is_proved = evidence.deleted_rows.is_empty() && !evidence.has_uncounted_rows;
    is_proved || evidence.assumes_rows_kept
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
