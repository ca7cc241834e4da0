//! Decides when the slot and its publication are checked. The check itself is a query on a second
//! connection, the *monitor*. One check is in flight at a time.
//!
//! A successful check allows the publisher to go on sending. It also *verifies* the stream up to the
//! LSN before which all rows were acknowledged or stored when the check began. Only verified LSNs
//! are confirmed, because a publication that was changed may have left rows out of the stream.
//!
//! | a check begins | this long after the last one |
//! |---|---|
//! | when an LSN waits to be confirmed | `postgres.status_interval` |
//! | while WAL arrives, or a commit is held | [`TRAFFIC_INTERVAL`] |
//! | when nothing happens | [`IDLE_INTERVAL`] |
//! | when sending or reading waits for it, the server is silent, or the publisher stops | see [`CheckSchedule::is_due`] |

use std::time::{Duration, Instant};

use tracing::{debug, warn};

use super::{
    feedback::{Feedback, MIN_STATUS_INTERVAL},
    notes::Progress,
    standbys::SlotCopies,
    state::StreamState,
};
use crate::{
    base::error::Stop,
    core::{
        clock::{Now, TICK},
        ledger::Ledger,
        wal::{position::Lsn, xid_snapshot::XidSnapshot},
    },
    fault,
};

/// The slot is checked this often even if there is nothing to confirm.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// While WAL arrives, the slot is checked this often even if there is nothing to confirm. If the
/// server took us for a synchronous standby, the application's commits would be waiting for us.
const TRAFFIC_INTERVAL: Duration = Duration::from_secs(2);

/// The time between the checks of a stop that waits for a standby server, which can take its whole grace period.
const STANDBY_INTERVAL: Duration = Duration::from_millis(250);

/// News of the slot from the monitor connection.
#[derive(Debug)]
pub enum SlotNews {
    /// The slot and the publication are intact.
    Fine(Checked),
    /// They are not, or our role may not read them. This is fatal, and no LSN may be confirmed.
    Broken(Stop),
    /// The connection failed.
    Unknown(anyhow::Error),
    /// The server refuses new connections because it shuts down or starts.
    ServerShutdown,
    /// A notification says that a publisher took the slot over, and gives the number of that
    /// take-over. Any role may send one, so it is only a reason to check.
    TakenOver(i64),
    /// The connection was lost and established again.
    Reconnected,
    /// The result of a request for a snapshot. It is `None` if the connection has failed, or is not
    /// known to lead to the server of the stream.
    Snapshot(Option<XidSnapshot>),
}

/// What a check found.
#[derive(Clone, Debug)]
pub struct Checked {
    /// The server's system identifier and timeline.
    pub server: (String, u32),
    /// The pid of the walsender that reads the slot, if one does.
    pub walsender_pid: Option<i32>,
    /// That walsender is decoding: it waits neither for WAL nor for its client.
    pub is_walsender_busy: bool,
    pub confirmed_flush_lsn: Option<Lsn>,
    /// The end of the WAL, which the check has read after its snapshot of the catalogue.
    pub wal_end: Option<Lsn>,
    /// The number of the last take-over, from table `walpost.slot`.
    pub epoch: Option<i64>,
    /// That table records the LSNs up to this one as walpost's own. No later one may be confirmed.
    pub reserved: Option<Lsn>,
    /// The confirmed LSN that was last written into that table.
    pub stored_progress: Option<Lsn>,
    /// A transaction that changes the publication is not visible yet.
    pub is_publication_changing: bool,
    /// `synchronous_standby_names` is not empty.
    pub has_synchronous_standby: bool,
    /// The existing rows of a table must be published before the stream.
    pub has_backfill: bool,
    /// How far the standby servers with a copy of the slot have flushed the WAL.
    pub copies: SlotCopies,
}

/// The LSN that was settled when a check began. It may be confirmed once the check has succeeded.
#[derive(Clone, Copy, Debug)]
pub struct Candidate {
    pub position: Option<Lsn>,
    /// The dead letters of rows before `position` were committed before this LSN.
    pub dead_letters_end: Lsn,
}

/// What waits for the next successful check.
#[derive(Clone, Copy, Debug)]
pub struct Waiting {
    /// No record may be sent, because the lease is in doubt.
    pub to_send: bool,
    /// No further row is read until the earlier ones are verified, which happens once after a backfill.
    pub after_backfill: bool,
    /// No further row is read, because the publication may have changed before it.
    pub at_gate: bool,
    /// No further row is read, because its commit may still wait for a synchronous standby.
    pub for_commit: bool,
}

/// A check in flight.
#[derive(Debug)]
pub struct PendingCheck {
    pub began: Instant,
    /// The LSN that it verifies if it succeeds.
    pub candidate: Candidate,
    /// The confirmed LSN and commit time that it writes into table `walpost.slot`, if it does.
    noted_progress: Option<Progress>,
}

impl PendingCheck {
    /// Returns the progress that this check has failed to write. It skips its write if the row in
    /// `walpost.slot` is locked.
    pub fn unwritten_progress(&self, result: &SlotNews) -> Option<&Progress> {
        let progress = self.noted_progress.as_ref()?;
        match result {
            SlotNews::Fine(found) if found.stored_progress == Some(progress.confirmed) => None,
            _ => Some(progress),
        }
    }
}

/// The timing of one stream's checks, and the error of the last one.
#[derive(Debug)]
pub struct CheckSchedule {
    /// `postgres.status_interval`: the pace of the checks that let positions be confirmed.
    confirm_interval: Duration,
    pending: Option<PendingCheck>,
    is_requested: bool,
    last_began_at: Instant,
    received_at_last_check: Lsn,
    settled_at_last_check: Option<Lsn>,
    error: Option<String>,
}

impl CheckSchedule {
    pub fn new(now: Instant, confirm_interval: Duration) -> Self {
        CheckSchedule {
            confirm_interval,
            pending: None,
            is_requested: false,
            last_began_at: now,
            received_at_last_check: Lsn::ZERO,
            settled_at_last_check: None,
            error: None,
        }
    }

    /// Makes a check begin as soon as none is in flight.
    pub fn request(&mut self) {
        self.is_requested = true;
    }

    /// Returns whether a check should begin now.
    pub fn is_due(
        &self,
        now: Now,
        state: &StreamState,
        ledger: &Ledger,
        feedback: &Feedback,
        waiting: Waiting,
    ) -> bool {
        if self.pending.is_some() {
            return false;
        }
        let since = now.since(self.last_began_at);
        let has_traffic = ledger.progress().received() > self.received_at_last_check;
        let for_position = match state {
            // The server accepts no connections.
            StreamState::ServerShutdown { .. } => return false,
            StreamState::Stopping(_) if ledger.progress().waits_for_standby() => {
                since >= STANDBY_INTERVAL
            }
            // Each check shows whether the slot has reached the confirmed position.
            StreamState::Stopping(stopping) => {
                stopping.is_confirming() && since >= MIN_STATUS_INTERVAL
            }
            StreamState::Streaming | StreamState::HalfClosed { .. } => {
                (since >= self.confirm_interval && waits_for_check(ledger))
                    || (since >= TRAFFIC_INTERVAL && (has_traffic || waiting.for_commit))
            }
        };
        // If nothing is new, the last check failed or found the publication changing: do not spin.
        let retry_interval =
            if has_traffic || ledger.rows_settled_lsn() > self.settled_at_last_check {
                TICK
            } else {
                feedback.interval()
            };
        let for_reading = waiting.after_backfill
            && ledger.progress().verified_lsn() < ledger.progress().boundary()
            && since >= retry_interval;
        // After its walsender has ended, a stream has little time for the rows that it has read.
        let lease_interval = if state.is_half_closed() && ledger.window().rows() > 0 {
            MIN_STATUS_INTERVAL
        } else {
            feedback.interval()
        };
        let for_sending = waiting.to_send && since >= lease_interval;
        // The first check for a closed gate is requested, so this one is a retry.
        let for_gate = waiting.at_gate && since >= feedback.interval();
        // The check shows whether a silent walsender is decoding.
        let for_silence = feedback.is_silent(now) && since >= feedback.interval();
        self.is_requested
            || for_position
            || for_reading
            || for_sending
            || for_gate
            || for_silence
            || since >= IDLE_INTERVAL
    }

    /// Records that a check begins, with the settled LSN as its candidate.
    pub fn begin(&mut self, now: Instant, ledger: &Ledger, noted_progress: Option<Progress>) {
        assert!(self.pending.is_none(), "in flight: {:?}", self.pending);
        self.pending = Some(PendingCheck {
            began: now,
            candidate: Candidate {
                position: ledger.rows_settled_lsn(),
                dead_letters_end: ledger.progress().dead_letters_end(),
            },
            noted_progress,
        });
        self.is_requested = false;
        self.last_began_at = now;
        self.received_at_last_check = ledger.progress().received();
        self.settled_at_last_check = ledger.rows_settled_lsn();
    }

    /// Ends the check in flight and returns it.
    pub fn finish(&mut self) -> Option<PendingCheck> {
        self.pending.take()
    }

    /// Returns why the slot cannot be checked, if it cannot.
    pub fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    /// Records an error of the monitor connection, and logs the first one of a series.
    pub fn set_error(&mut self, text: String) {
        if self.error.is_none() {
            warn!("{text}");
        }
        self.error = Some(text);
    }

    pub fn clear_error(&mut self) {
        if let Some(error) = self.error.take() {
            debug!(was = error, "slot checked");
        }
    }
}

/// Returns whether only a check keeps the slot from advancing. The check must verify the LSN, find
/// that a standby server has caught up, or record more WAL as walpost's own.
fn waits_for_check(ledger: &Ledger) -> bool {
    let progress = ledger.progress();
    ledger.wants_check()
        || (progress.waits_for_standby() && !fault!(CheckStandbyRarely))
        || progress.verified_lsn() > Some(progress.reserved())
}
