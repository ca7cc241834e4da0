//! The steps that give `init` and `recover` a ready slot.
//!
//! A slot decodes only with publications that existed when it was created, so it comes last. Its row
//! in `walpost.slot` has state `creating` from before its creation until it is recorded as ready. A
//! command that is interrupted in between leaves that state, and the next one replaces the slot.

use super::{Step, held};
use crate::{
    base::{
        command_line::walpost,
        error::{Exit, Stop},
        fix::{Fix, FixId, RunAs},
    },
    core::wal::position::Lsn,
    postgres::slot::{
        backfill::BackfillRequest,
        facts::{Names, Slot, SlotFacts},
        health::{drop_slot_sql, ours, without_two_phase},
        publication::{covers, create_publication},
    },
    stop,
};

/// Creates the slot, or takes over one that has no row yet. `requests`: what `run` publishes before
/// it reads the slot; `None`: what was requested before.
pub fn steps(
    facts: &SlotFacts,
    names: &Names,
    requests: Option<Vec<BackfillRequest>>,
) -> Result<Vec<Step>, Stop> {
    let adopted = match &facts.slot {
        Some(slot) if facts.state.is_absent() => Some(adopt(slot, facts, names)?),
        Some(slot) => ours(slot, &facts.database, &names.slot).map(|()| None)?,
        None => None,
    };
    covers(facts, names)?;
    let mut steps = Vec::new();
    steps.extend(
        facts
            .publication
            .is_none()
            .then_some(Step::CreatePublication),
    );
    steps.push(Step::Prepare);
    if adopted.is_some() {
        steps.extend(requests.map(Step::Request));
    } else {
        steps.push(Step::MarkCreating(requests));
        steps.extend(facts.slot.is_some().then_some(Step::DropSlot));
        steps.push(Step::CreateSlot);
    }
    steps.push(Step::RecordReady(adopted));
    Ok(steps)
}

/// Checks a slot that has no row in `walpost.slot`, such as one that the script of `--print-sql`
/// created. Returns its position.
fn adopt(slot: &Slot, facts: &SlotFacts, names: &Names) -> Result<Lsn, Stop> {
    let name = &names.slot;
    let or_take_over = |refusal: Stop| {
        if slot.database.as_ref() == Some(&facts.database) {
            stop!(refusal.exit, "{refusal}").with_fix(
                ". ",
                Fix::steps(FixId::TakeOver)
                    .text("If walpost replaces that program, take over at its position: ")
                    .command(walpost("init").option("--from-slot", name)),
            )
        } else {
            refusal
        }
    };
    ours(slot, &facts.database, name).map_err(or_take_over)?;
    without_two_phase(slot, name)?;
    if slot.active {
        return Err(or_take_over(held(name, facts)));
    }
    if facts.publication.is_none() {
        let create = create_publication(names, Some(facts));
        let fix = Fix::steps(FixId::ReplaceUnusableSlot)
            .text("If no program reads the slot, drop it with ")
            .sql(RunAs::Walpost, drop_slot_sql(name))
            .text(", then ")
            .walpost("init")
            .text(&format!(
                " again. Patroni creates a slot that is in its `slots:` setting again: there, \
                 first run `{create}`, then drop the slot, and run `walpost init` when it is \
                 back"
            ));
        return Err(stop!(
            Exit::Slot,
            "slot {name} exists but publication {} does not: rows written since the slot was \
             created cannot be decoded",
            names.publication
        )
        .with_fix(". ", fix));
    }
    match (slot.confirmed_flush_lsn, slot.wal_status.as_deref()) {
        (Some(at), Some("reserved" | "extended" | "unreserved")) => Ok(at),
        (_, status) => Err(stop!(
            Exit::Slot,
            "slot {name} cannot be read from (WAL {})",
            status.unwrap_or("not reserved")
        )
        .with_fix(
            ": ",
            Fix::steps(FixId::ReplaceUnusableSlot)
                .text("drop it with ")
                .sql(RunAs::Walpost, drop_slot_sql(name))
                .text(", then ")
                .walpost("init")
                .text(" again"),
        )),
    }
}
