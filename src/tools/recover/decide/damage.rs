//! Classifies what is wrong with the slot. The first row that fits decides:
//!
//! | the slot | damage |
//! |---|---|
//! | A publisher would start with it | `Healthy` |
//! | It is missing, invalidated, or stale and abandoned, decodes prepared transactions, or is still being created | `Unusable` |
//! | Its only fault is that it stands beyond what walpost has confirmed | `Moved` |
//! | Any other, as after a change of the publication, a restore, or an interrupted `recover` | `Suspect` |
//!
//! A fault that no repair of the slot removes is an error, such as a missing table or publication.

use crate::{
    base::error::{Exit, Stop},
    core::wal::position::Lsn,
    postgres::slot::{
        diagnosis::health as check_health,
        facts::{Names, SlotFacts},
        group,
        health::{
            check_publication_exists, check_schema_version, initialised as check_initialised,
            not_in_old_database as check_not_in_old_database, ours as check_slot_is_ours,
            unfinished as check_creation_finished, unmoved as check_not_moved,
        },
        publication::covers as check_publication_covers_tables,
        stale::Abandoned,
        tables::check_tables_exist,
    },
    tools::slot::plan::held as slot_in_use_error,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    Healthy,
    /// Another program has advanced the slot, or created it again. It has every event after `at`.
    Moved {
        at: Lsn,
    },
    /// The slot can be read from `at` on, but may lack rows.
    Suspect {
        at: Lsn,
    },
    /// No publisher can read the slot.
    Unusable,
}

impl Damage {
    /// Returns whether the slot is damaged, and can still be decoded.
    pub fn is_readable(self) -> bool {
        matches!(self, Damage::Moved { .. } | Damage::Suspect { .. })
    }
}

/// Applies the table at the top of this file.
pub fn assess(facts: &SlotFacts, names: &Names) -> Result<Damage, Stop> {
    check_was_initialised(facts, names)?;
    let passes_checks = facts.state.is_created() && passes_publisher_checks(facts, names)?;
    if passes_checks && check_not_moved(facts, names).is_ok() {
        return Ok(Damage::Healthy);
    }
    check_repair_is_possible(facts, names)?;
    let is_abandoned = Abandoned::of(facts, names).is_some();
    let Some(at) = facts.readable_from().filter(|_| !is_abandoned) else {
        return Ok(Damage::Unusable);
    };
    // A slot that passes the checks here has moved. That is not its only fault if an earlier `recover` has kept it although it
    // may lack rows, and the second backfill that makes up for those is still to come.
    let mut unfinished_backfills = facts.unfinished();
    let awaits_second_backfill = unfinished_backfills.any(|backfill| backfill.reads_again);
    Ok(if passes_checks && !awaits_second_backfill {
        Damage::Moved { at }
    } else {
        Damage::Suspect { at }
    })
}

/// Fails if the slot needs `walpost init` instead: it has no record, or its first `init` was interrupted.
fn check_was_initialised(facts: &SlotFacts, names: &Names) -> Result<(), Stop> {
    check_schema_version(facts, names)?;
    group::check(facts, names)?;
    if facts.state.is_absent() {
        return check_initialised(facts, names);
    }
    // An interrupted `recover` leaves a half-created slot too. It has requested a backfill, and this run continues it.
    let has_backfill_to_publish = facts.to_publish().is_some();
    if !has_backfill_to_publish {
        check_creation_finished(facts, &names.slot)?;
    }
    Ok(())
}

/// Runs the checks that a publisher repeats while it streams. They do not notice a moved slot.
/// A failure that does not concern the slot, such as a missing column, is an error.
fn passes_publisher_checks(facts: &SlotFacts, names: &Names) -> Result<bool, Stop> {
    match check_health(facts, names) {
        Ok(_warnings) => Ok(true),
        Err(failure) if failure.exit == Exit::Slot => Ok(false),
        Err(failure) => Err(failure),
    }
}

/// Fails unless the publication covers all tables, and the slot is ours and not in use.
fn check_repair_is_possible(facts: &SlotFacts, names: &Names) -> Result<(), Stop> {
    check_not_in_old_database(facts, names)?;
    check_tables_exist(facts, names)?;
    check_publication_exists(facts, names)?;
    check_publication_covers_tables(facts, names)?;
    let Some(slot) = &facts.slot else {
        return Ok(());
    };
    check_slot_is_ours(slot, &facts.database, &names.slot)?;
    // An active slot without a confirmed LSN is still being created for a command that has ended. The repair waits for it.
    if slot.active && slot.confirmed_flush_lsn.is_some() {
        return Err(slot_in_use_error(&names.slot, facts));
    }
    Ok(())
}
