//! Keeps the slot before a failed row until the standby servers have its dead letter. Without dead
//! letters, or without a standby server that has a copy of the slot, nothing waits here.
//!
//! A standby's copy of the slot travels outside the WAL. If it passed a row whose dead letter the
//! standby lacks, a promotion would lose that event.
//!
//! Each periodic check of the slot brings a [`Candidate`]: a position before which all rows are
//! acknowledged or stored, and the end of the writes to dead letters until then. The position may be confirmed once no standby is in its way:
//!
//! | the primary shows | a failover slot waits | any other slot waits |
//! |---|---|---|
//! | no physical slot, which every copy needs | not at all | not at all |
//! | no standby with a copy | for [`PATIENCE`], because a new copy shows only after the standby's first feedback | not at all |
//! | a standby that has not flushed those writes | without a limit | for [`PATIENCE`], and then ignores that standby until it has them |
//!
//! A failover slot never waits with a position beyond those writes, because PostgreSQL copies no
//! position beyond the standby's WAL. Patroni lowers such a position instead, so other slots must wait.
//!
//! # Invariants
//!
//! - Only the position of a candidate is confirmed. One between two candidates could lie between a
//!   row and its dead letter.
//! - The oldest waiting candidate is kept, because a lagging standby never reaches the newest.
//!
//! # Example
//!
//! | candidate: position, writes | the standby has flushed | waiting | may be confirmed |
//! |---|---|---|---|
//! | 20, none | 70 | | 20 |
//! | 40, 75 | 70 | 40, 75 | 20 |
//! | 50, 85 | 72 | 40, 75 | 20 |
//! | 60, 95 | 80 | 60, 95 | 40 |

use std::{
    collections::BTreeMap,
    fmt,
    time::{Duration, Instant},
};

use serde::{Deserialize, Serialize};
use tracing::{info, warn};

use super::checks::Candidate;
use crate::{core::wal::position::Lsn, fault};

/// Long enough for a standby's restart. Without a limit, one dead letter beside a dead standby would
/// make the server retain WAL until the slot is lost.
const PATIENCE: Duration = Duration::from_secs(45);

/// A shorter wait is normal, and is not reported.
const REPORT_AFTER: Duration = Duration::from_secs(2);

/// A lagging standby delays each candidate, so the warning is repeated only this often.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// What the primary shows of the slot's copies.
#[derive(Clone, Debug, Default)]
pub struct SlotCopies {
    pub is_failover_slot: bool,
    pub has_physical_slot: bool,
    /// The WAL that each standby with a logical slot has flushed, by the name of its physical slot.
    pub flushed: BTreeMap<String, Lsn>,
}

/// What keeps a candidate waiting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Awaited {
    /// The standby with this physical slot.
    Standby(String),
    /// A copy of a failover slot that the primary may not show yet.
    UnseenCopy,
}

impl fmt::Display for Awaited {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Awaited::Standby(slot) => write!(
                f,
                "the standby of physical slot {slot}, which has not received the newest dead letters"
            ),
            Awaited::UnseenCopy => write!(
                f,
                "the newest dead letters to be {} s old, because a standby may have a copy of this failover slot that the primary does not show",
                PATIENCE.as_secs()
            ),
        }
    }
}

/// The standbys that an operator should look at.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyReport {
    pub waits_for: Option<Awaited>,
    /// The physical slots of the standbys for which the slot has stopped waiting.
    pub ignored: Vec<String>,
}

#[derive(Clone, Copy, Debug)]
struct WaitingCandidate {
    candidate: Candidate,
    since: Instant,
}

/// The positions that wait for standbys. It outlives a stream, so that streams which keep failing do not make
/// the slot wait for ever.
#[derive(Debug, Default)]
pub struct StandbyWait {
    oldest: Option<WaitingCandidate>,
    /// The highest position that no standby is in the way of.
    cleared: Option<Lsn>,
    /// What kept the last check from clearing a higher one.
    awaited: Option<Awaited>,
    /// The physical slots that are ignored, each until it has reached this LSN.
    ignored: BTreeMap<String, Lsn>,
    /// The writes before this LSN are older than [`PATIENCE`].
    old_writes_end: Lsn,
    /// When a check last found a physical slot, unless that is longer ago than [`PATIENCE`].
    physical_slot_seen_at: Option<Instant>,
    warned_at: Option<Instant>,
}

impl StandbyWait {
    /// Forgets the positions of a stream that has ended, and keeps the timer. The next stream sends
    /// their rows again, which can make new dead letters of them.
    pub fn forget_positions(&mut self) {
        self.cleared = None;
        self.awaited = None;
        if let Some(oldest) = &mut self.oldest {
            oldest.candidate.position = None;
        }
    }

    /// Takes the candidate of a check that `began` then, and returns the position that may be confirmed.
    pub fn on_checked(
        &mut self,
        began: Instant,
        mut newest: Candidate,
        copies: &SlotCopies,
    ) -> Option<Lsn> {
        self.end_ignoring(copies);
        self.physical_slot_seen_at
            .take_if(|at| began >= *at + PATIENCE);
        if copies.has_physical_slot || fault!(AwaitWithoutStandby) {
            self.physical_slot_seen_at = Some(began);
        }
        if let Some(WaitingCandidate { candidate, since }) = self.oldest {
            // That of an earlier stream may be higher.
            newest.dead_letters_end = newest.dead_letters_end.max(candidate.dead_letters_end);
            if began >= since + PATIENCE {
                self.time_out(candidate.dead_letters_end, copies);
            }
            if self.obstacle(candidate, copies).is_none() {
                self.clear(candidate);
            }
        }
        if self.obstacle(newest, copies).is_none() {
            self.clear(newest);
            self.awaited = None;
            return newest.position;
        }
        if self.oldest.is_none() || fault!(KeepNewestCandidate) {
            self.oldest = Some(WaitingCandidate {
                candidate: newest,
                since: began,
            });
        }
        // A later position that needs no further write costs no further wait.
        if let Some(WaitingCandidate { candidate, .. }) = &mut self.oldest
            && candidate.dead_letters_end == newest.dead_letters_end
        {
            candidate.position = candidate.position.max(newest.position);
        }
        let waiting = self.oldest.filter(|_| newest.position > self.cleared);
        self.awaited = waiting.and_then(|oldest| self.obstacle(oldest.candidate, copies));
        self.warn_of_wait(began);
        // An earlier stream's position counts once this stream has reached it.
        self.cleared.filter(|_| self.cleared <= newest.position)
    }

    fn clear(&mut self, candidate: Candidate) {
        self.cleared = self.cleared.max(candidate.position);
        self.oldest = None;
    }

    /// Returns what the candidate must wait for, by the table in the module's comment.
    fn obstacle(&self, candidate: Candidate, copies: &SlotCopies) -> Option<Awaited> {
        let end = candidate.dead_letters_end;
        let is_beyond_writes = candidate.position >= Some(end) && !fault!(WaitBeyondWrites);
        if is_beyond_writes && (copies.is_failover_slot || fault!(TrustEveryCopier)) {
            return None;
        }
        if copies.is_failover_slot && copies.flushed.is_empty() && !fault!(PassUnseenCopy) {
            let may_have_copy = self.physical_slot_seen_at.is_some();
            return (may_have_copy && end > self.old_writes_end).then_some(Awaited::UnseenCopy);
        }
        let standby = self.standby_before(end, copies);
        standby
            .map(Awaited::Standby)
            .filter(|_| !fault!(PassStandby))
    }

    /// Returns the slot of a standby that lacks WAL before `end` and is not ignored.
    fn standby_before(&self, end: Lsn, copies: &SlotCopies) -> Option<String> {
        let mut behind = copies.flushed.iter().filter(|(_, flushed)| **flushed < end);
        let (slot, _) = behind.find(|(slot, _)| !self.ignored.contains_key(*slot))?;
        Some(slot.clone())
    }

    /// Ends the waits for the writes before `end` that have a time limit.
    fn time_out(&mut self, end: Lsn, copies: &SlotCopies) {
        if !fault!(AwaitUnseenCopy) {
            self.old_writes_end = end;
        }
        if copies.is_failover_slot || fault!(AwaitDeadStandby) {
            return;
        }
        while let Some(slot) = self.standby_before(end, copies) {
            warn!(
                "the standby of physical slot {slot} has lacked dead letters for {} s, and is ignored until it has \
                 them. Its promotion meanwhile can lose their events: see `walpost docs failover`",
                PATIENCE.as_secs()
            );
            self.ignored.insert(slot, end);
        }
    }

    /// Forgets the ignored standbys that have caught up or are gone.
    fn end_ignoring(&mut self, copies: &SlotCopies) {
        self.ignored.retain(|slot, until| {
            let Some(flushed) = copies.flushed.get(slot) else {
                return false;
            };
            let is_behind = *flushed < *until || fault!(IgnoreForEver);
            if !is_behind {
                info!("the standby of physical slot {slot} has the dead letters that it lacked, and counts again");
            }
            is_behind
        });
    }

    fn warn_of_wait(&mut self, now: Instant) {
        if self.warned_at.is_none_or(|at| now >= at + WARN_INTERVAL)
            && let Some(awaited) = self.report(now).waits_for
        {
            warn!("the slot waits for {awaited}. Publishing goes on: see `walpost docs failover`");
            self.warned_at = Some(now);
        }
    }

    /// Returns what a settled position waits for.
    pub fn awaited(&self) -> Option<&Awaited> {
        self.awaited.as_ref()
    }

    pub fn report(&self, now: Instant) -> StandbyReport {
        let is_long = self.oldest.is_some_and(|it| now >= it.since + REPORT_AFTER);
        StandbyReport {
            waits_for: self.awaited().filter(|_| is_long).cloned(),
            ignored: self.ignored.keys().cloned().collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::tests::now;

    /// Runs checks of (second, position, end of the writes, what each standby has flushed), and returns
    /// what each may confirm.
    fn confirmed(is_failover_slot: bool, checks: &[(u64, u64, u64, &[u64])]) -> Vec<u64> {
        let began = now().instant;
        let mut wait = StandbyWait::default();
        let results = checks.iter().map(|&(second, position, end, flushed)| {
            let candidate = Candidate {
                position: Some(Lsn::new(position)),
                dead_letters_end: Lsn::new(end),
            };
            let flushed = flushed.iter().enumerate();
            let copies = SlotCopies {
                is_failover_slot,
                has_physical_slot: true,
                flushed: flushed
                    .map(|(n, at)| (n.to_string(), Lsn::new(*at)))
                    .collect(),
            };
            wait.on_checked(began + Duration::from_secs(second), candidate, &copies)
        });
        results.map(|lsn| lsn.map_or(0, Lsn::bytes)).collect()
    }

    #[test]
    fn the_slot_follows_a_standby_that_never_has_the_newest_writes() {
        for is_failover_slot in [false, true] {
            let got = confirmed(
                is_failover_slot,
                &[
                    (0, 20, 0, &[70]),
                    (1, 40, 75, &[70]),
                    (2, 50, 85, &[72]),
                    (3, 60, 95, &[80]),
                ],
            );
            assert_eq!(got, [20, 20, 20, 40]);
        }
    }

    /// Streams that end at an undecodable transaction would otherwise confirm only where they began.
    #[test]
    fn a_later_position_with_the_same_writes_takes_the_place_of_the_waiting_one() {
        let checks: [(_, _, _, &[_]); 3] =
            [(0, 10, 75, &[70]), (1, 40, 75, &[70]), (20, 40, 95, &[80])];
        assert_eq!(confirmed(true, &checks), [0, 0, 40]);
    }

    #[test]
    fn only_the_standby_that_is_down_is_ignored_and_only_until_it_is_back() {
        let got = confirmed(
            false,
            &[
                (0, 80, 75, &[70, 80]),
                (44, 81, 75, &[70, 81]),
                (45, 82, 75, &[70, 82]),
                (46, 90, 85, &[70, 82]),
                (47, 91, 85, &[70, 91]),
                (48, 99, 95, &[91, 99]),
            ],
        );
        assert_eq!(got, [0, 0, 82, 82, 91, 91]);
    }

    #[test]
    fn a_failover_slot_waits_for_its_standby_until_the_stream_is_beyond_the_writes() {
        let got = confirmed(
            true,
            &[
                (0, 40, 75, &[70]),
                (900, 60, 75, &[70]),
                (901, 75, 75, &[70]),
            ],
        );
        assert_eq!(got, [0, 0, 75]);
    }

    #[test]
    fn without_a_visible_copy_only_a_failover_slot_waits_and_once_for_each_write() {
        let checks: [(_, _, _, &[u64]); 4] = [
            (0, 10, 75, &[]),
            (45, 20, 75, &[]),
            (46, 30, 75, &[]),
            (47, 40, 85, &[]),
        ];
        assert_eq!(confirmed(false, &checks), [10, 20, 30, 40]);
        assert_eq!(confirmed(true, &checks), [0, 20, 30, 30]);
    }
}
