//! The costs of a backfill that could change the order of a key's events.
//!
//! A [`Cost`] is something that a command gives up. One that has a way to avoid it, from `.instead(way)`, makes the command
//! **refuse** without `--force`. Any other is only printed.

use super::{Cost, CostKind, Survey};
use crate::postgres::{
    outbox::unpublished::before_slot::OldRows,
    slot::facts::{Names, SlotFacts},
};

/// The way to keep open dead letters from changing the order of their keys.
pub(super) const CLOSE_LETTERS: &str =
    "First have those published or ignored that `walpost dead-letters list` shows";

/// Returns the costs of a backfill that may reach back beyond the unpublished rows, as with `--all` or `--since`. It could
/// publish an old row after a newer event of the same key.
pub fn old_rows_after_newer_events(names: &Names, survey: &Survey) -> Vec<Cost> {
    let mut costs = Vec::from_iter(survey.old_rows.iter().map(rows_from_before_slot));
    // The dead letter of a logical message never has a value of `order_by`, and looks like that of a row without one. So
    // the command refuses only if no messages are published.
    let has_dead_letter_without_order = survey.letters.has_unranked;
    if has_dead_letter_without_order && !names.messages {
        let what = "open dead letters have no value of `order_by`, so older rows of their keys would be published after them";
        costs.push(Cost::new(CostKind::Order, what.into()).instead(CLOSE_LETTERS.to_owned()));
    }
    costs
}

/// Returns the cost of publishing rows that are older than the slot. The command refuses only if it can name the rows to remove.
fn rows_from_before_slot(old_rows: &OldRows) -> Cost {
    let table = &old_rows.table;
    let effect = "If such a row is published, an old event can become the last record of its key";
    let Some(condition) = &old_rows.condition else {
        let what = format!(
            "{table} may hold rows from before the slot, and clean-up may have removed newer ones. {effect}"
        );
        return Cost::new(CostKind::Order, what);
    };
    let what = format!(
        "{table} holds rows from before the slot, and clean-up has removed newer ones. {effect}"
    );
    Cost::new(CostKind::Order, what).instead(format!(
        "Remove the old rows with `walpost cleanup --before-slot`, or begin after them: see `walpost docs cleanup`. Without a \
         working slot, delete the rows with {condition} yourself"
    ))
}

/// Returns the cost of interrupting a backfill that is under way. Only their values of `order_by` then keep the open dead
/// letters in order.
///
/// Rows that commit while a backfill runs are in the slot too, so the slot delivers them a second time afterwards. The
/// backfill counts as under way until the slot has passed them.
pub fn interrupted_backfill(facts: &SlotFacts, survey: &Survey) -> Option<Cost> {
    let has_due_backfill = facts.to_publish().is_some();
    let will_slot_repeat_backfilled_rows = facts.repeats_to().is_some();
    let is_under_way = has_due_backfill || will_slot_repeat_backfilled_rows;
    let what = "open dead letters of one key have the same value of `order_by`, and can change their order if the backfill is interrupted";
    let cost = Cost::new(CostKind::Order, what.into()).instead(CLOSE_LETTERS.to_owned());
    (is_under_way && survey.letters.has_ties).then_some(cost)
}
