//! Plans `walpost skip`.

use super::{Cost, CostKind, Plan, Survey, key_order::CLOSE_LETTERS, on_primary};
use crate::{
    base::error::{Exit, Stop},
    core::wal::position::Lsn,
    postgres::slot::{
        diagnosis::health,
        facts::{Names, SlotFacts},
        health::unmoved,
    },
    stop,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Takes the slot's lock, and shows that the transaction is the next one and fails.
    Prove,
    /// Before the slot moves: an entry for a transaction that was not passed in the end does no harm.
    Record,
    Advance,
}

/// `at`: the transaction's commit record.
pub fn plan(
    facts: &SlotFacts,
    names: &Names,
    at: Lsn,
    survey: &Survey,
) -> Result<Plan<Step>, Stop> {
    on_primary(facts, "skip")?;
    health(facts, names)?;
    let slot = &names.slot;
    if let Some(pid) = facts.slot.as_ref().and_then(|slot| slot.active_pid) {
        return Err(held(slot, &format!("pid {pid}")));
    }
    // Or the record of the skip would make a move by another program walpost's own.
    unmoved(facts, names)?;
    if let Some(confirmed) = facts.confirmed().filter(|confirmed| *confirmed > at) {
        let why = format!("the slot is already after it, at {confirmed}");
        return Err(refuse(slot, at, &why));
    }
    let what = format!("the events of the transaction that commits at {at} are not published");
    let mut costs = vec![Cost::reported(CostKind::Events, what)];
    if facts.repeats_to() > Some(at) && survey.letters.open > 0 {
        let what = "the slot repeats the rows of a backfill, so an open dead letter of this transaction would overtake earlier events of its key";
        costs.push(Cost::refused(
            CostKind::Order,
            what.into(),
            CLOSE_LETTERS.to_owned(),
        ));
    }
    let steps = vec![Step::Prove, Step::Record, Step::Advance];
    Ok(Plan::new(costs, Vec::new(), steps))
}

pub fn refuse(slot: &str, at: Lsn, why: &str) -> Stop {
    stop!(
        Exit::Error,
        "slot {slot} was not moved, the transaction that commits at {at} was not skipped: {why}"
    )
}

pub fn held(slot: &str, by: &str) -> Stop {
    stop!(
        Exit::Slot,
        "slot {slot} is read by {by}: stop the publisher and its standbys first, then run this command again"
    )
}
