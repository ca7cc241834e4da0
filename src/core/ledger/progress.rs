//! How far the replication slot may advance. It works on LSNs alone, and is the only source of a
//! publisher's [`ConfirmedLsn`].
//!
//! A *boundary* is an LSN between transactions: the end of a commit, or a keepalive outside of one.
//! Only boundaries are confirmed. `None` stands for "no boundary yet", and is below all of them.
//!
//! | LSN | meaning |
//! |---|---|
//! | received | The furthest that the server has sent |
//! | boundary | The newest boundary received |
//! | rows settled | The boundary before the oldest open row, or else the newest. The caller supplies it |
//! | verified | A check that began after this boundary was settled found slot and publication unchanged |
//! | dead letters' end | The writes to dead letters by which rows were settled lie before it. It is no boundary |
//! | replicated | The standbys have those writes for the rows before this boundary. Without dead letters or standbys it equals verified |
//! | reserved | `walpost.slot` records the LSNs up to here as walpost's own. Each check keeps it 32 to 64 MiB ahead of the stream |
//! | confirmed | What the server is told |
//!
//! # Invariants
//!
//! - confirmed ≤ rows settled ≤ boundary ≤ received: no open row is passed.
//! - confirmed ≤ verified: no row is passed that a changed publication has left out.
//! - confirmed ≤ replicated: a promoted standby has a failed row in its slot, or has the dead letter.
//! - confirmed ≤ reserved: a slot beyond the reserve was moved by another program.
//! - confirmed never falls. Each stream has a new `SlotProgress`.
//!
//! # Example
//!
//! The reserve is 1000. Transactions end at 20, 40 and 60, and each has one row.
//!
//! | event | rows settled | verified | replicated | confirmed |
//! |---|---|---|---|---|
//! | Rows 1 and 3 are acknowledged | 20 | none | none | none |
//! | A check succeeds | 20 | 20 | 20 | 20 |
//! | Row 2 becomes a dead letter, whose write ends at 75 | 60 | 20 | 20 | 20 |
//! | A check succeeds, and finds a standby at 70 | 60 | 60 | 20 | 20 |
//! | The next check finds it at 75 | 60 | 60 | 60 | 60 |

use crate::{
    core::wal::position::{ConfirmedLsn, Lsn},
    fault,
};

#[derive(Debug)]
pub struct SlotProgress {
    /// Where the slot stood when the stream began. The server also sends keepalives from before it.
    start: Lsn,
    received: Lsn,
    boundary: Option<Lsn>,
    verified: Option<Lsn>,
    dead_letters_end: Lsn,
    replicated: Option<Lsn>,
    reserved: Lsn,
    confirmed: Option<ConfirmedLsn>,
}

impl SlotProgress {
    pub(super) fn new(start: Lsn, reserved: Lsn) -> Self {
        SlotProgress {
            start,
            received: Lsn::ZERO,
            boundary: None,
            verified: None,
            dead_letters_end: Lsn::ZERO,
            replicated: None,
            reserved,
            confirmed: None,
        }
    }

    pub fn received(&self) -> Lsn {
        self.received
    }

    pub fn boundary(&self) -> Option<Lsn> {
        self.boundary
    }

    pub fn verified_lsn(&self) -> Option<Lsn> {
        self.verified
    }

    pub fn dead_letters_end(&self) -> Lsn {
        self.dead_letters_end
    }

    /// Returns whether a verified boundary is not replicated yet.
    pub fn waits_for_standby(&self) -> bool {
        self.replicated < self.verified
    }

    pub fn reserved(&self) -> Lsn {
        self.reserved
    }

    pub fn receive(&mut self, lsn: Lsn) {
        self.received = self.received.max(lsn);
    }

    pub(super) fn receive_boundary(&mut self, boundary: Lsn) {
        self.receive(boundary);
        if boundary >= self.start {
            self.boundary = self.boundary.max(Some(boundary));
        }
    }

    /// Notes that a check has succeeded which began after `boundary` was settled.
    #[inline]
    pub fn verify_to(&mut self, boundary: Option<Lsn>) {
        assert!(
            boundary <= self.boundary,
            "{boundary:?} was not received: {:?}",
            self.boundary
        );
        self.verified = self.verified.max(boundary);
    }

    /// Notes the reserve that was read from `walpost.slot`.
    pub fn reserve(&mut self, reserved: Lsn) {
        self.reserved = self.reserved.max(reserved);
    }

    /// Notes that a row counts as settled because of a write to its dead letter, committed before `end`.
    pub fn rely_on_dead_letters(&mut self, end: Lsn) {
        self.dead_letters_end = self.dead_letters_end.max(end);
    }

    /// Notes that no standby keeps the slot from this verified boundary.
    #[inline]
    pub fn replicate_to(&mut self, boundary: Option<Lsn>) {
        assert!(
            boundary <= self.verified,
            "{boundary:?} was not verified: {:?}",
            self.verified
        );
        self.replicated = self.replicated.max(boundary);
    }

    /// Advances the confirmed LSN as far as the invariants allow, and returns it.
    #[inline]
    pub(super) fn confirm(&mut self, rows_settled: Option<Lsn>) -> Option<ConfirmedLsn> {
        let allowed = rows_settled.min(self.replicated);
        // The reserve is no boundary, so the LSN cannot be lowered to it. The next check raises it.
        if allowed > Some(self.reserved) {
            return self.confirmed;
        }
        let next = self.hide_planted_fall(allowed.map(ConfirmedLsn::of_ledger));
        assert!(
            next >= self.confirmed,
            "the confirmed position would move back: {:?} -> {next:?}",
            self.confirmed
        );
        self.confirmed = next;
        next
    }

    /// Returns `next`. Two faults that tests can plant make it fall, and the tests' verdict has to
    /// find those, not the assertion.
    #[inline]
    fn hide_planted_fall(&self, next: Option<ConfirmedLsn>) -> Option<ConfirmedLsn> {
        if fault!(ConfirmBeforeDelivery) || fault!(ConfirmUnwritten) {
            return next.max(self.confirmed);
        }
        next
    }
}
