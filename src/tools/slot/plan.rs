//! Decides what a command does to a slot, without I/O.
//!
//! A [`Plan`] has steps, and the [`Cost`] of taking them. One rule holds for all commands, and
//! [`Plan::admit`] applies it: a plan with an avoidable cost is refused unless it is forced.
//!
//! | cost | made by | the command |
//! |---|---|---|
//! | Its own step loses events or their order, and that can be avoided | [`Cost::refused`] | refuses, and names the way |
//! | Its own step destroys or passes what may be an event's only copy, and it could not check | [`Cost::unchecked`] | refuses, and names the way |
//! | The loss has happened, or the rows stay in their table | [`Cost::reported`] | prints it, and goes on |
//! | A loss may have happened, and no step of the command adds to it | [`Cost::unknown_past`] | prints it, and goes on |
//! | The operator has asked for it, as with `--accept-gap` | [`Cost::waived`] | prints it, and goes on |

pub(crate) mod changed_publication;
pub mod drain;
pub(crate) mod former_tables;
pub mod init;
pub(crate) mod key_order;
pub(crate) mod new_slot;
pub mod skip;
mod survey;
pub mod uninstall;

use serde::Serialize;
use serde_json::Value;

pub use self::survey::{Decoding, RenamedTable, ReplacedTable, SlotTrial, StrandedRows, Survey};
use crate::{
    base::{
        command_line::walpost,
        error::{Exit, Stop},
        fix::{Fix, Procedure},
        problem::Problem,
    },
    core::wal::position::Lsn,
    postgres::slot::{auto_recovery::AutoAttempt, backfill::BackfillRequest, facts::SlotFacts},
    stop,
};

/// What a plan gives up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Cost {
    pub kind: CostKind,
    /// The loss, in words for the operator.
    pub what: String,
    #[serde(rename = "instead")]
    pub ruling: Ruling,
    /// The steps of a fix that `what` names.
    #[serde(flatten)]
    pub procedure: Option<Procedure>,
}

/// What a cost does to its plan. In JSON it is the way, or `null`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Ruling {
    /// The command prints the cost, and goes on. So does a publisher that recovers by itself.
    Report,
    /// The command needs `--force`. The text is the way to avoid the cost, as a sentence without its full stop.
    Refuse(String),
}

/// Costs are printed in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum CostKind {
    /// Events are lost, or may be.
    Events,
    /// The slot stops publishing a table.
    Tables,
    /// Events of a key may change their order, or an old one may stay the last.
    Order,
    /// Nothing shows whether events are lost.
    Unchecked,
}

impl Cost {
    pub fn new(kind: CostKind, what: String, ruling: Ruling) -> Self {
        assert_ne!(kind, CostKind::Unchecked, "a failed check needs its way");
        Cost {
            kind,
            what,
            ruling,
            procedure: None,
        }
    }

    pub fn reported(kind: CostKind, what: String) -> Self {
        Cost::new(kind, what, Ruling::Report)
    }

    pub fn refused(kind: CostKind, what: String, way: String) -> Self {
        Cost::new(kind, what, Ruling::Refuse(way))
    }

    /// `way` lets the check succeed, or saves the events.
    pub fn unchecked(what: String, way: String) -> Self {
        Cost {
            kind: CostKind::Unchecked,
            ..Cost::refused(CostKind::Events, what, way)
        }
    }

    pub fn unknown_past(what: String) -> Self {
        Cost {
            kind: CostKind::Unchecked,
            ..Cost::reported(CostKind::Events, what)
        }
    }

    pub fn waived(self) -> Self {
        Cost {
            ruling: Ruling::Report,
            ..self
        }
    }

    pub fn reported_problem(kind: CostKind, problem: &Problem) -> Self {
        let procedure = problem.fix.as_ref().and_then(Fix::procedure).cloned();
        Cost {
            procedure,
            ..Cost::reported(kind, problem.to_string())
        }
    }

    /// Returns the way to avoid a cost that needs `--force`.
    pub fn way(&self) -> Option<&str> {
        match &self.ruling {
            Ruling::Report => None,
            Ruling::Refuse(way) => Some(way),
        }
    }

    pub fn refuses(&self) -> bool {
        matches!(self.ruling, Ruling::Refuse(_))
    }
}

#[derive(Clone, Debug)]
pub struct Plan<S = Step> {
    pub costs: Vec<Cost>,
    pub warnings: Vec<String>,
    pub steps: Vec<S>,
}

impl<S> Plan<S> {
    pub(crate) fn new(mut costs: Vec<Cost>, warnings: Vec<String>, steps: Vec<S>) -> Self {
        costs.sort_by_key(|cost| cost.kind);
        Plan {
            costs,
            warnings,
            steps,
        }
    }

    /// Returns the costs that need `--force`.
    pub fn avoidable(&self) -> impl Iterator<Item = &Cost> {
        self.costs.iter().filter(|cost| cost.refuses())
    }

    /// Refuses a plan with an avoidable cost, unless it is forced.
    pub fn admit(&self, is_forced: bool) -> Result<(), Stop> {
        let avoidable: Vec<_> = self.avoidable().filter(|_| !is_forced).collect();
        let Some(first) = avoidable.first() else {
            return Ok(());
        };
        let what: Vec<_> = avoidable.iter().map(|cost| cost.what.as_str()).collect();
        Err(stop!(
            Exit::Slot,
            "{}. {}. Nothing was changed. With --force this command goes on regardless",
            what.join("; "),
            first.way().unwrap_or_default(),
        ))
    }
}

/// One change that `init` or `recover` makes. A command may be killed between two steps, and the next one then continues.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Writes a verb and its detail to `walpost.audit_log`.
    Audit(&'static str, Value),
    CreatePublication,
    /// Creates or migrates schema `walpost`, and reads the publication's fingerprint for [`Step::RecordReady`].
    Prepare,
    /// Requests backfills, and leaves the slot as it is.
    Request(Vec<BackfillRequest>),
    /// Records the slot as unfinished, so that no publisher reads it, and requests backfills. `None` keeps the earlier requests.
    MarkCreating(Option<Vec<BackfillRequest>>),
    /// Takes [`Step::MarkCreating`], and records that a publisher does so.
    MarkRecovering(Option<Vec<BackfillRequest>>, AutoAttempt),
    DropSlot,
    CreateSlot,
    /// Records the slot as ready, unless the publication has changed since [`Step::Prepare`].
    /// The slot begins at this LSN, or else where [`Step::CreateSlot`] has created it.
    RecordReady(Option<Lsn>),
    /// Takes [`Step::MarkCreating`] and [`Step::RecordReady`] in one transaction, for a slot that stays at `at`.
    Keep {
        at: Lsn,
        requests: Vec<BackfillRequest>,
        /// Each backfill is repeated once the slot has delivered its waiting events.
        backfills_twice: bool,
    },
    /// Accepts the publication. No backfill is requested, because the slot has all rows of these `requests`.
    Resume {
        at: Lsn,
        requests: Vec<BackfillRequest>,
    },
    /// Tells clean-up that the rows written so far may be unpublished, so that it keeps them.
    ResetCoverage,
    AcceptPublication,
    /// Turns the slot into a failover slot.
    EnableFailover,
}

/// Returns the error for a slot that another process reads.
pub fn held(slot: &str, facts: &SlotFacts) -> Stop {
    stop!(
        Exit::Slot,
        "slot {slot} is read by {}: stop that program, or choose another name (`postgres.slot`)",
        reader(facts)
    )
}

fn reader(facts: &SlotFacts) -> String {
    let holder = facts.holder.as_ref();
    let application = holder.and_then(|holder| holder.application.as_deref());
    format!(
        "pid {} ({})",
        holder.map_or(0, |holder| holder.pid),
        application.unwrap_or("an unknown application")
    )
}

fn on_primary(facts: &SlotFacts, command: &'static str) -> Result<(), Stop> {
    if !facts.server.in_recovery {
        return Ok(());
    }
    Err(stop!(
        Exit::Error,
        "the server is a standby: run {} against the primary",
        walpost(command).inline()
    ))
}

#[cfg(test)]
pub(crate) mod tests;
