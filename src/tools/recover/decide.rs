//! The decisions of `walpost recover`. They perform no I/O, so the simulator runs the same code.
//!
//! | module | question |
//! |---|---|
//! | [`automatic`] | May a paused publisher recover by itself? |
//! | [`damage`] | What is wrong with the slot? |
//! | [`range`] | Where does the backfill of each table start? |
//! | [`repair`] | Is the slot resumed, kept or replaced, and by which steps? |
//! | `costs` | What does that repair give up, and does it need `--force`? |
//! | `drop_guard` | Could dropping the slot lose an event? |
//!
//! [`evidence`] has what the caller must read for the last three.

pub mod automatic;
mod costs;
pub mod damage;
mod drop_guard;
pub mod evidence;
pub mod range;
pub mod repair;

use jiff::Timestamp;

use self::damage::Damage;
use crate::{
    core::wal::position::Lsn,
    postgres::slot::{
        facts::{Backfill, Names, SlotFacts},
        position::lost_position,
    },
    tools::slot::plan::Cost,
};

/// Which rows the operator wants to have published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Choice {
    /// No flag: those of the gap.
    Gap,
    /// `--since LSN`
    SincePosition(Lsn),
    /// `--since TIME`
    SinceTime(Timestamp),
    /// `--all`
    AllRows,
    /// `--accept-gap`: none. The rows of the gap stay unpublished.
    AcceptGap,
}

impl Choice {
    /// Returns whether the operator has said where the backfill starts.
    pub fn names_a_start(self) -> bool {
        !matches!(self, Choice::Gap | Choice::AcceptGap)
    }

    /// With `--accept-gap`, turns a refusal into a loss that is only printed.
    fn waive_if_accepted(self, cost: Cost) -> Cost {
        if self == Choice::AcceptGap {
            cost.waived()
        } else {
            cost
        }
    }
}

/// What is known before any table or WAL is read.
#[derive(Clone, Copy)]
pub struct Case<'a> {
    /// The slot, the publication and schema `walpost`, as the server shows them.
    pub facts: &'a SlotFacts,
    /// The slot, the publication and the tables, as the configuration names them.
    pub names: &'a Names,
    pub damage: Damage,
    pub choice: Choice,
}

impl<'a> Case<'a> {
    pub fn has_gap(self) -> bool {
        self.damage != Damage::Healthy
    }

    /// Returns whether the command has anything to do.
    pub fn needs_repair(self) -> bool {
        self.has_gap() || self.choice.names_a_start()
    }

    /// Returns the LSN after which the gap begins. `None`: there is no gap, or no LSN is known to be published.
    pub fn published_lsn(self) -> Option<Lsn> {
        Some(lost_position(self.facts)).filter(|lsn| self.has_gap() && *lsn > Lsn::ZERO)
    }

    /// Returns whether the requested rows are sought in the slot. If it has them all, no backfill is needed.
    pub fn compares_slot_with_tables(self) -> bool {
        matches!(self.damage, Damage::Suspect { .. }) && self.choice != Choice::AcceptGap
    }

    /// Returns the backfill of this table that an earlier command has requested, unless it is finished.
    pub fn unfinished_backfill(self, outbox: &str) -> Option<&'a Backfill> {
        let mut backfills = self.facts.unfinished();
        backfills.find(|backfill| backfill.outbox == outbox)
    }
}

#[cfg(test)]
mod tests;
