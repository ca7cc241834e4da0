//! Keeps an event from being read while its commit waits for a synchronous standby.
//!
//! The server streams a transaction as soon as its commit is in the local WAL. If the primary dies
//! before the standby has that WAL, the transaction never takes effect. Other sessions see it as running
//! for as long as it waits. So reading pauses at a transaction's first event, which is called a *hold*,
//! until a snapshot from the monitor connection shows the transaction as finished.
//!
//! A transaction without an event is never held. PostgreSQL 14 streams those too, such as the one that
//! stores a dead letter.
//!
//! # Invariants
//!
//! - An event passes only if the last check found no synchronous standby, or a snapshot shows its
//!   transaction as finished. Both were read from the stream's server, since the monitor last failed.
//! - Snapshots are taken only during a hold, one at a time, and at least [`SPACING`] apart.
//! - A long hold ends only after two snapshots in a row. A fast shutdown releases the waiting commits
//!   just before it ends the monitor's session, so only the first one can be taken in between.
//!
//! # Example
//!
//! | event | snapshot | gate |
//! |---|---|---|
//! | The first event of transaction 12 arrives | none | holds, and requests a snapshot |
//! | The snapshot arrives | 12 and later ones run | holds, and requests another after 5 ms |
//! | The standby has confirmed 12 and 13 | 14 and later ones run | open |
//! | The first event of transaction 13 arrives | the same | open |

use std::time::{Duration, Instant};

use crate::core::{clock::Now, wal::xid_snapshot::XidSnapshot};

/// The shortest time between two snapshots. Under load, each then releases many transactions.
const SPACING: Duration = Duration::from_millis(5);

/// A hold of this length is a long one, and takes its further snapshots this far apart.
const LONG: Duration = Duration::from_millis(100);

/// An older snapshot is discarded, long before transaction IDs can have wrapped around it.
const MAX_SNAPSHOT_AGE: Duration = Duration::from_secs(600);

/// Whether the server's commits can wait for a standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Replication {
    /// The configuration turns the gate off.
    Ignored,
    /// No check has read `synchronous_standby_names` on this stream, or since the monitor failed.
    /// The session has one due in both cases, so a hold needs no snapshot yet.
    Unknown,
    Asynchronous,
    Synchronous,
}

/// A transaction whose first event waits.
#[derive(Clone, Copy, Debug)]
pub struct HeldCommit {
    pub xid: u32,
    pub since: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HoldStage {
    Brief,
    Long,
    /// The last snapshot has shown the transaction of a long hold as finished.
    Ending,
}

/// The gate of one stream.
#[derive(Debug)]
pub struct CommitGate {
    replication: Replication,
    snapshot: Option<XidSnapshot>,
    held: Option<HeldCommit>,
    stage: HoldStage,
    /// When the last snapshot was requested.
    requested_at: Option<Instant>,
    is_in_flight: bool,
}

impl CommitGate {
    /// `is_on` is the value of `postgres.wait_for_sync_standby`.
    pub fn new(is_on: bool) -> Self {
        CommitGate {
            replication: if is_on {
                Replication::Unknown
            } else {
                Replication::Ignored
            },
            snapshot: None,
            held: None,
            stage: HoldStage::Brief,
            requested_at: None,
            is_in_flight: false,
        }
    }

    /// Returns whether the first event of this transaction may be read. If not, a hold begins, and
    /// lasts until a later call returns `true`.
    #[inline]
    pub fn admit(&mut self, now: Now, xid: u32) -> bool {
        if self.is_open_for(xid) {
            self.held = None;
        } else if self.held.is_none() {
            let since = now.instant;
            self.held = Some(HeldCommit { xid, since });
            self.stage = HoldStage::Brief;
        }
        self.held.is_none()
    }

    #[inline]
    fn is_open_for(&self, xid: u32) -> bool {
        match self.replication {
            Replication::Ignored | Replication::Asynchronous => true,
            Replication::Unknown => false,
            Replication::Synchronous => {
                let snapshot = self.snapshot.as_ref();
                snapshot.is_some_and(|snapshot| snapshot.has_finished(xid))
            }
        }
    }

    pub fn is_holding(&self) -> bool {
        self.held.is_some()
    }

    /// Returns the held transaction, if it waits for a synchronous standby and not for a check.
    pub fn awaited(&self) -> Option<HeldCommit> {
        let is_synchronous = self.replication == Replication::Synchronous;
        self.held
            .filter(|held| is_synchronous && !self.is_open_for(held.xid))
    }

    /// Returns when the next snapshot is due, or `None` if none is needed or one is in flight.
    pub fn snapshot_due_at(&self) -> Option<Instant> {
        let held = self.awaited().filter(|_| !self.is_in_flight)?;
        let spacing = match self.stage {
            HoldStage::Brief => SPACING,
            HoldStage::Long | HoldStage::Ending => LONG,
        };
        Some(self.requested_at.map_or(held.since, |at| at + spacing))
    }

    /// Begins a snapshot if one is due, and returns whether it has.
    pub fn begin_snapshot(&mut self, now: Now) -> bool {
        let is_due = self.snapshot_due_at().is_some_and(|at| now.instant >= at);
        if is_due {
            self.requested_at = Some(now.instant);
            self.is_in_flight = true;
        }
        is_due
    }

    /// Ends the snapshot in flight. It is `None` if the monitor could not take it on the stream's server.
    pub fn on_snapshot(&mut self, snapshot: Option<XidSnapshot>) {
        self.is_in_flight = false;
        let Some(held) = self.awaited() else {
            return;
        };
        let has_finished = snapshot.as_ref().is_some_and(|s| s.has_finished(held.xid));
        // The time of the request counts, so that a slow link alone makes no hold a long one.
        let is_late = self.requested_at >= Some(held.since + LONG);
        match (self.stage, has_finished) {
            (HoldStage::Brief | HoldStage::Ending, true) => self.snapshot = snapshot,
            (HoldStage::Long, true) => self.stage = HoldStage::Ending,
            (_, false) if is_late => self.stage = HoldStage::Long,
            (_, false) => {}
        }
    }

    /// Applies a check of the stream's server, which has read `synchronous_standby_names`.
    pub fn on_checked(&mut self, now: Now, has_synchronous_standby: bool) {
        self.replication = match self.replication {
            Replication::Ignored => Replication::Ignored,
            _ if has_synchronous_standby => Replication::Synchronous,
            _ => Replication::Asynchronous,
        };
        let is_old = |at| now.since(at) >= MAX_SNAPSHOT_AGE;
        if self.requested_at.is_some_and(is_old) {
            self.snapshot = None;
        }
    }

    /// Forgets what the monitor's connection has shown, because that connection has ended.
    pub fn on_monitor_lost(&mut self) {
        if self.replication != Replication::Ignored {
            self.replication = Replication::Unknown;
        }
        self.snapshot = None;
        if self.stage == HoldStage::Ending {
            self.stage = HoldStage::Long;
        }
    }
}
