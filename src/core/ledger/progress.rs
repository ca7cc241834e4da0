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
//! | settled | The same, lowered by [`DeadLetterBarrier`]s |
//! | verified | A check that began after this boundary was received found slot and publication unchanged |
//! | reserved | `walpost.slot` records the LSNs up to here as walpost's own |
//! | confirmed | What the server is told |
//!
//! # Invariants
//!
//! - confirmed ≤ settled ≤ rows settled ≤ boundary ≤ received: no open row is passed.
//! - confirmed ≤ verified: no row is passed that a changed publication has left out.
//! - confirmed ≤ reserved: a slot beyond the reserve was moved by another program.
//! - confirmed never falls. Each stream has a new `SlotProgress`.
//! - confirmed passes a row that became a dead letter only together with the commit of that dead letter.
//!
//! # Example
//!
//! The reserve is 1000. Transactions end at 20, 40 and 60, and each has one row.
//!
//! | event | rows settled | settled | verified | confirmed |
//! |---|---|---|---|---|
//! | Rows 1 and 3 are acknowledged | 20 | 20 | none | none |
//! | A check that began at 20 succeeds | 20 | 20 | 20 | 20 |
//! | Row 2 becomes a dead letter, durable at 75 | 60 | 20 | 20 | 20 |
//! | A keepalive brings boundary 80 | 80 | 80 | 20 | 20 |
//! | A check that began at 80 succeeds | 80 | 80 | 80 | 80 |

use std::collections::VecDeque;

use crate::{
    core::wal::position::{ConfirmedLsn, Lsn},
    fault,
};

/// Keeps the slot before a failed row until it can also pass the row's dead letter. Otherwise a
/// promoted standby could have the position, but not the dead letter.
#[derive(Clone, Copy, Debug)]
struct DeadLetterBarrier {
    boundary_before_row: Option<Lsn>,
    dead_letter_durable_at: Lsn,
}

#[derive(Debug)]
pub struct SlotProgress {
    /// Where the slot stood when the stream began. The server also sends keepalives from before it.
    start: Lsn,
    received: Lsn,
    boundary: Option<Lsn>,
    verified: Option<Lsn>,
    reserved: Lsn,
    /// Both fields rise from one to the next, which allows a binary search: there can be very many.
    barriers: VecDeque<DeadLetterBarrier>,
    confirmed: Option<ConfirmedLsn>,
}

impl SlotProgress {
    pub(super) fn new(start: Lsn, reserved: Lsn) -> Self {
        SlotProgress {
            start,
            received: Lsn::ZERO,
            boundary: None,
            verified: None,
            reserved,
            barriers: VecDeque::new(),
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

    /// Notes that a check has succeeded which began after `boundary` was received.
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

    /// Adds the barrier of a dead letter that this stream has written.
    pub(super) fn add_barrier(&mut self, boundary_before_row: Option<Lsn>, durable_at: Lsn) {
        let mut new = DeadLetterBarrier {
            boundary_before_row,
            dead_letter_durable_at: durable_at,
        };
        // Barriers that would not rise are merged into one that is as strict as each of them.
        while let Some(last) = self.barriers.back()
            && (last.boundary_before_row >= new.boundary_before_row
                || last.dead_letter_durable_at >= new.dead_letter_durable_at)
        {
            new.boundary_before_row = new.boundary_before_row.min(last.boundary_before_row);
            new.dead_letter_durable_at =
                new.dead_letter_durable_at.max(last.dead_letter_durable_at);
            self.barriers.pop_back();
        }
        self.barriers.push_back(new);
    }

    /// Adds a barrier at the newest boundary, for a dead letter that an earlier stream has written.
    /// This stream's dead letters are durable later, so a barrier of theirs further back covers it.
    pub fn add_earlier_barrier(&mut self, durable_at: Lsn) {
        let first = self.barriers.front();
        let is_covered = first.is_some_and(|first| first.boundary_before_row <= self.boundary);
        if !is_covered && !fault!(PassKnown) {
            self.barriers.push_front(DeadLetterBarrier {
                boundary_before_row: self.boundary,
                dead_letter_durable_at: durable_at,
            });
        }
    }

    /// Removes all barriers, for a stream that can no longer reach them. Returns the LSN that each
    /// standby must have before the slot advances.
    #[must_use]
    pub fn lift_barriers(&mut self) -> Lsn {
        let last = self.barriers.drain(..).next_back();
        last.map_or(Lsn::ZERO, |last| last.dead_letter_durable_at)
    }

    /// Returns the highest boundary up to `boundary` that no barrier forbids.
    #[inline]
    pub(super) fn before_barriers(&self, boundary: Option<Lsn>) -> Option<Lsn> {
        if self.barriers.is_empty() {
            return boundary;
        }
        self.search_barriers(boundary)
    }

    /// Falling back before one barrier can land inside an earlier one, so the search repeats.
    #[cold]
    fn search_barriers(&self, mut boundary: Option<Lsn>) -> Option<Lsn> {
        loop {
            let is_passed = |it: &DeadLetterBarrier| boundary >= Some(it.dead_letter_durable_at);
            match self.barriers.get(self.barriers.partition_point(is_passed)) {
                Some(next) if next.boundary_before_row < boundary => {
                    boundary = next.boundary_before_row;
                }
                _ => return boundary,
            }
        }
    }

    /// Advances the confirmed LSN as far as the invariants allow, and returns it.
    #[inline]
    pub(super) fn confirm(&mut self, rows_settled: Option<Lsn>) -> Option<ConfirmedLsn> {
        let allowed = self.before_barriers(rows_settled.min(self.verified));
        // The reserve is no boundary, so the LSN cannot be lowered to it.
        if allowed > Some(self.reserved) {
            return self.confirmed;
        }
        let next = allowed.map(ConfirmedLsn::of_ledger);
        // The tests' verdict has to find these planted faults, not the assertion.
        if (fault!(ConfirmBeforeDelivery) || fault!(ConfirmUnwritten)) && next < self.confirmed {
            return self.confirmed;
        }
        assert!(
            next >= self.confirmed,
            "the confirmed position would move back: {:?} -> {next:?}",
            self.confirmed
        );
        self.confirmed = next;
        while let Some(first) = self.barriers.front()
            && allowed >= Some(first.dead_letter_durable_at)
        {
            self.barriers.pop_front();
        }
        next
    }
}
