//! Decides from the result of a check whether the slot still belongs to this publisher.
//!
//! A publisher owns a slot while its replication connection holds the slot's advisory locks. Each
//! take-over raises a number in table `walpost.slot`, the *epoch*.
//!
//! | the check finds | conclusion |
//! |---|---|
//! | another server | Nothing is known about our stream, so it starts again |
//! | another walsender on the slot | Our connection is gone, so this publisher becomes a standby |
//! | our epoch | The slot is ours |
//! | another epoch, and no walsender | Another publisher has taken over, so this one becomes a standby |
//! | another epoch, and our walsender | Our connection may be just ending, so a further check decides |
//! | the same in that further check | Another program has changed the table, or a write has reached a second primary, which is fatal |

use std::time::Instant;

use anyhow::anyhow;

use super::{checks::Checked, lease::Lease, start::OwnedSlot};
use crate::{
    base::error::{Exit, Failure},
    core::wal::position::Lsn,
    stop,
};

/// What identifies one take-over of the slot.
#[derive(Debug)]
pub struct Claim {
    pub epoch: i64,
    /// The pid of our walsender.
    pub pid: i32,
    /// The slot's position at the take-over.
    pub start_lsn: Lsn,
    /// The server's system identifier and timeline.
    server: (String, u32),
    /// Rises when the slot is created again and with each backfill, because positions may then repeat.
    generation: Option<i32>,
}

/// The conclusion from a check that does not end the stream.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    Ours,
    /// The epoch has changed, and only a further check can tell why.
    CheckAgain,
}

impl Claim {
    pub fn of(slot: &OwnedSlot) -> Self {
        Claim {
            epoch: slot.epoch,
            pid: slot.pid,
            start_lsn: slot.confirmed,
            server: slot.server.clone(),
            generation: slot.dead_letters.as_ref().map(|own| own.owner.generation),
        }
    }

    /// Returns whether `next` is on the same server, with no other publisher in between.
    pub fn is_followed_by(&self, next: &OwnedSlot) -> bool {
        next.epoch == self.epoch + 1 && next.server == self.server
    }

    /// Returns whether an LSN names the same WAL under both claims.
    pub fn has_same_wal(&self, other: &Claim) -> bool {
        self.server == other.server && self.generation == other.generation
    }

    /// Applies the table in the module's comment to a check of `slot` that started at `began`.
    /// Ends the lease if another publisher has taken over.
    pub fn verify(
        &self,
        slot: &str,
        began: Instant,
        found: &Checked,
        lease: &mut Lease,
        now: Instant,
    ) -> Result<Verdict, Failure> {
        if found.server != self.server {
            return Err(Failure::Transient(anyhow!(
                "the connection that checks slot {slot} reached a different server than the stream"
            )));
        }
        if let Some(pid) = found.walsender_pid.filter(|pid| *pid != self.pid) {
            return Err(Failure::Transient(anyhow!(
                "slot {slot} is read by another connection (pid {pid}); ours is gone"
            )));
        }
        let superseded_at = lease.superseded_at();
        if found.epoch == Some(self.epoch) && superseded_at.is_none() {
            return Ok(Verdict::Ours);
        }
        if found.walsender_pid.is_none() {
            lease.supersede(now);
            return Err(Failure::Transient(anyhow!(
                "another publisher took over slot {slot}; our connection is gone"
            )));
        }
        // A connection that ends releases its locks a moment before the slot.
        if superseded_at.is_none_or(|at| began <= at) {
            return Ok(Verdict::CheckAgain);
        }
        Err(stop!(
            Exit::Error,
            "fenced: slot {slot} was found with another epoch than ours ({}), but our connection (pid {}) still holds its lock. Another \
             program changed walpost.slot, or two hosts of postgres.url are primaries; stopped sending, confirming and dead-lettering",
            self.epoch,
            self.pid,
        )
        .into())
    }
}
