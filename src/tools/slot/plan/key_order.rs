//! The costs of a backfill that could change the order of a key's events.
//!
//! A [`Cost`] is something that a command gives up. One that has a way to avoid it, from `.instead(way)`, makes the command
//! **refuse** without `--force`. Any other is only printed.
//!
//! A *dead letter* is an event that could not be published. It is *open* until it is published or ignored, and the later events of
//! its key wait behind it as further dead letters. A backfill finds their order by their values of `order_by`, which they record.
//!
//! # Example
//!
//! Row 5 of a key is an open dead letter, and a backfill reads rows 4 and 6 of that key. It publishes row 4, and makes row 6 wait.
//! If the dead letter had no value, nothing would show that row 4 comes before it. And if two dead letters had the same value,
//! nothing would show which of them comes first.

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
    // A logical message has no row, so its dead letter never has a value. If messages are published, the lack of one is therefore
    // no sign of a row that could lose its place.
    let has_dead_letter_without_order = survey.letters.has_unranked;
    if has_dead_letter_without_order && !names.messages {
        let what = "open dead letters have no value of `order_by`, so older rows of their keys would be published after them";
        costs.push(Cost::refused(
            CostKind::Order,
            what.into(),
            CLOSE_LETTERS.to_owned(),
        ));
    }
    costs
}

/// Returns the cost of publishing rows that are older than the slot. The command refuses only if it can name the rows to remove.
fn rows_from_before_slot(old_rows: &OldRows) -> Cost {
    let table = &old_rows.table;
    let effect = "If such a row is published, an old event can become the last record of its key";
    let Some(condition) = &old_rows.condition else {
        // No condition is known that selects just the harmful rows, so there is no way to name.
        let what = format!(
            "{table} may hold rows from before the slot, and clean-up may have removed newer ones. {effect}"
        );
        return Cost::reported(CostKind::Order, what);
    };
    let what = format!(
        "{table} holds rows from before the slot, and clean-up has removed newer ones. {effect}"
    );
    Cost::refused(
        CostKind::Order,
        what,
        format!(
            "Remove the old rows with `walpost cleanup --before-slot`, or begin after them: see `walpost docs cleanup`. Without a \
         working slot, delete the rows with {condition} yourself"
        ),
    )
}

/// Returns the cost of interrupting a backfill that is under way, while two open dead letters of a key have the same value.
///
/// A backfill is under way until the slot has passed its last rows. Those committed while it ran, so the slot has them too.
pub fn interrupted_backfill(facts: &SlotFacts, survey: &Survey) -> Option<Cost> {
    let has_due_backfill = facts.to_publish().is_some();
    let will_slot_repeat_backfilled_rows = facts.repeats_to().is_some();
    let is_under_way = has_due_backfill || will_slot_repeat_backfilled_rows;
    let have_dead_letters_same_value = survey.letters.has_ties;
    let what = "open dead letters of one key have the same value of `order_by`, and can change their order if the backfill is interrupted";
    let cost = Cost::refused(CostKind::Order, what.into(), CLOSE_LETTERS.to_owned());
    (is_under_way && have_dead_letters_same_value).then_some(cost)
}
