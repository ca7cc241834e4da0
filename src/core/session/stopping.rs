//! The stages of an orderly stop, and the message with which each kind of stop ends.
//!
//! | stage | lasts until |
//! |---|---|
//! | `Reading` | the open transaction is read, unless it is held; at most half of the grace period |
//! | `Flushing` | every row that can be delivered is settled |
//! | `Confirming` | the settled position is checked, the standbys have its dead letters, and the slot shows it |
//!
//! The stage is computed afresh in each turn. Reading that was given up never resumes.
//!
//! # Example
//!
//! SIGTERM arrives after two of a transaction's three rows. `Reading` takes the third row and the
//! commit, which ends at 0/500. `Flushing` waits for three acknowledgements. `Confirming` starts a
//! check, reports 0/500 to the server, and checks again until the slot shows 0/500. The process
//! exits with 0, and the next start repeats nothing.

use std::time::{Duration, Instant};

use super::standbys::Awaited;
use crate::{
    base::error::{Exit, Failure},
    core::{
        clock::Now,
        dead_letter::Poison,
        ledger::{ConfirmedLsn, Ledger, Seq, row_count},
        record::row::Reread,
        wal::position::Lsn,
    },
    fault, stop,
};

#[derive(Debug)]
pub enum StopReason {
    /// SIGTERM or SIGINT.
    Signal,
    /// A row can be neither delivered nor stored. Nothing is sent from that row on.
    Poison,
    /// The server cannot decode a transaction, and ends every stream there. The rows before it are
    /// settled first; otherwise each new stream would send them again.
    Undecodable(Failure),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    Reading,
    Flushing,
    Confirming,
    Done,
    /// The grace period ended first.
    TimedOut,
}

/// What remains to be done after a stream that ended at an undecodable transaction.
pub struct Undecodable {
    /// The transaction's commit record; `None` if the server failed before it named one.
    pub commit_lsn: Option<Lsn>,
    /// The position that the stream would have confirmed.
    pub confirmed: Option<ConfirmedLsn>,
}

/// What may keep a stop from settling all rows.
pub struct Obstacles<'a> {
    pub poison: Option<&'a Poison>,
    /// The number of rows whose topics accept no records.
    pub rows_of_closed_topics: usize,
    /// Why no record will be acknowledged, however long the stop waits.
    pub locked_out: Option<&'a str>,
    /// The progress of a table, or a receipt, is being saved.
    pub is_saving_progress: bool,
}

/// The facts outside the ledger on which the stage of a stop depends.
pub struct StopFacts {
    /// A transaction has begun, and is not held before its first event. A held one is left unread.
    pub is_inside_transaction: bool,
    /// The oldest row that cannot be settled before the stop ends.
    pub blocked_at: Option<Seq>,
    /// The position in the last status update.
    pub reported_lsn: Option<Lsn>,
    /// The slot's position at the last check.
    pub slot_lsn: Option<Lsn>,
    /// The progress of a table is being saved.
    pub is_saving_progress: bool,
}

/// A stop in progress.
#[derive(Debug)]
pub struct Stopping {
    reason: StopReason,
    began: Instant,
    grace: Duration,
    may_read: bool,
    stage: Stage,
}

impl Stopping {
    pub fn new(reason: StopReason, began: Instant, grace: Duration, may_read: bool) -> Self {
        debug_assert!(
            !may_read || matches!(reason, StopReason::Signal),
            "reads during a stop for {reason:?}"
        );
        Stopping {
            reason,
            began,
            grace,
            may_read,
            stage: if may_read {
                Stage::Reading
            } else {
                Stage::Flushing
            },
        }
    }

    pub fn reason(&self) -> &StopReason {
        &self.reason
    }

    pub fn into_reason(self) -> StopReason {
        self.reason
    }

    pub fn is_reading(&self) -> bool {
        self.stage == Stage::Reading
    }

    pub fn is_confirming(&self) -> bool {
        self.stage == Stage::Confirming
    }

    /// Computes the stage that the stop has reached, and returns it.
    pub fn advance(&mut self, now: Now, ledger: &Ledger, facts: &StopFacts) -> Stage {
        let elapsed = now.since(self.began);
        self.may_read &= facts.blocked_at.is_none() && elapsed < self.grace / 2;
        let is_blocked = |oldest| facts.blocked_at.is_some_and(|blocked| oldest >= blocked);
        self.stage = if elapsed >= self.grace {
            Stage::TimedOut
        } else if self.may_read && facts.is_inside_transaction {
            Stage::Reading
        } else if !ledger.window().first_from(Seq(0)).is_none_or(is_blocked) {
            Stage::Flushing
        } else if facts.is_saving_progress || !self.is_confirmed(ledger, facts) {
            Stage::Confirming
        } else {
            Stage::Done
        };
        self.stage
    }

    fn is_confirmed(&self, ledger: &Ledger, facts: &StopFacts) -> bool {
        let progress = ledger.progress();
        if progress.waits_for_standby() {
            return fault!(StopBeforeStandby);
        }
        let settled = ledger.rows_settled_lsn();
        if let StopReason::Undecodable(_) = self.reason {
            // No status update reaches the server any more: the slot is advanced by SQL afterwards.
            return settled <= progress.verified_lsn() && settled <= Some(progress.reserved());
        }
        facts.reported_lsn == settled && facts.slot_lsn >= settled
    }
}

/// Returns the error of a stop whose grace period has ended.
pub fn timed_out(ledger: &Ledger, awaited: Option<&Awaited>) -> Failure {
    let Some(awaited) = awaited else {
        return unconfirmed(ledger, "the grace period ended");
    };
    stop!(
        Exit::Grace,
        "the grace period ended while the slot waited for {awaited}. The next `walpost run` reads the events after \
         the slot's position again"
    )
    .into()
}

/// Returns the error of a stop that leaves rows unconfirmed.
pub fn unconfirmed(ledger: &Ledger, why: &str) -> Failure {
    stop!(
        Exit::Grace,
        "stopped with {} in flight and not confirmed ({why}); the next `walpost run` continues from there",
        row_count(ledger.window().rows()),
    )
    .into()
}

/// Returns the error of a stop that has confirmed all it could, if the next stream repeats rows.
pub fn check_complete(
    ledger: &Ledger,
    facts: &StopFacts,
    waits_for_lanes: bool,
) -> Result<(), Failure> {
    if waits_for_lanes {
        Err(unconfirmed(ledger, "their topics do not accept records"))
    } else if facts.is_inside_transaction {
        let why = "half of the grace period passed inside a transaction";
        Err(unconfirmed(ledger, why))
    } else {
        Ok(())
    }
}

/// Returns the error of a stop at a poison event. `table`: why a table is read, if one is.
pub fn poisoned(poison: Option<&Poison>, slot: &str, table: Option<Reread>) -> Failure {
    let poison = poison.map(ToString::to_string).unwrap_or_default();
    match table {
        None => stop!(
            Exit::Policy,
            "{poison}. Slot {slot} stays before it: repair the cause, then run `walpost resume`, or start `walpost run` again if it ended. UPDATE and \
             DELETE do not change an event in the WAL: to get past a bad row with `on_poison = \"stop\"`, remove that setting and restart walpost first, standbys included"
        ),
        Some(Reread::Replay) => stop!(
            Exit::Policy,
            "{poison}. Repair the cause and replay the rows again"
        ),
        Some(_) => stop!(
            Exit::Policy,
            "{poison}. Repair the cause, then run `walpost resume`, or start `walpost run` again if it ended: it goes on with the rows of the table from there"
        ),
    }
    .into()
}
