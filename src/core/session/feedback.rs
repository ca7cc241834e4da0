//! Keeps the replication connection alive in both directions: schedules standby status updates,
//! and detects a server that has gone silent.

use std::time::{Duration, Instant};

use anyhow::anyhow;

use crate::{
    base::error::Failure,
    core::{
        clock::{Now, TICK},
        ledger::ConfirmedLsn,
        settings::Settings,
        wal::{pgoutput::message::StatusUpdate, position::Lsn},
    },
};

/// A new confirmed position is reported at once, but not more often than this.
pub const MIN_STATUS_INTERVAL: Duration = Duration::from_millis(20);

/// After a longer silence, each status update requests a reply. A walsender that decodes a large
/// transaction reads updates only twice in its timeout, and answers only those that request it.
const REQUEST_REPLY_AFTER: Duration = Duration::from_secs(2);

/// The exchange of status updates and keepalives on one stream.
#[derive(Debug)]
pub struct Feedback {
    interval: Duration,
    receive_timeout: Duration,
    last_message_at: Instant,
    /// The start of the last check that found our walsender decoding.
    walsender_busy_at: Instant,
    last_update_at: Instant,
    /// The position in the last status update.
    reported: Option<ConfirmedLsn>,
    /// The server has requested a status update.
    is_update_requested: bool,
}

impl Feedback {
    pub fn new(now: Instant, settings: &Settings, wal_sender_timeout: Option<Duration>) -> Self {
        // The lease relies on four updates in each timeout.
        let limit = wal_sender_timeout.map_or(Duration::MAX, |timeout| timeout / 4);
        Feedback {
            interval: settings.status_interval.min(limit).max(TICK),
            receive_timeout: settings.receive_timeout,
            last_message_at: now,
            walsender_busy_at: now,
            last_update_at: now,
            reported: None,
            is_update_requested: false,
        }
    }

    /// Returns the longest time between two status updates.
    pub fn interval(&self) -> Duration {
        self.interval
    }

    pub fn reported(&self) -> Option<ConfirmedLsn> {
        self.reported
    }

    pub fn reported_lsn(&self) -> Option<Lsn> {
        self.reported.map(ConfirmedLsn::lsn)
    }

    pub fn last_message_at(&self) -> Instant {
        self.last_message_at
    }

    /// Returns whether half of the receive timeout has passed without a message.
    pub fn is_silent(&self, now: Now) -> bool {
        now.since(self.last_message_at) >= self.receive_timeout / 2
    }

    pub fn on_update_requested(&mut self) {
        self.is_update_requested = true;
    }

    pub fn on_walsender_busy(&mut self, checked_at: Instant) {
        self.walsender_busy_at = checked_at;
    }

    /// Records when the server last sent anything, and fails if that is too long ago.
    ///
    /// A walsender sends nothing while it decodes a large transaction of other tables, so that time
    /// does not count; if the connection is dead then, `wal_sender_timeout` ends it. Any other
    /// walsender answers each request for a reply, so its silence means a dead connection.
    pub fn check_silence(&mut self, now: Now, last_message_at: Instant) -> Result<(), Failure> {
        self.last_message_at = self.last_message_at.max(last_message_at);
        let silence = now.since(self.last_message_at.max(self.walsender_busy_at));
        if silence >= self.receive_timeout {
            return Err(Failure::Transient(anyhow!(
                "PostgreSQL sent nothing on the replication connection for {} s (postgres.receive_timeout)",
                silence.as_secs()
            )));
        }
        Ok(())
    }

    /// Returns a status update if one is due: by the timer, on progress, or on request.
    pub fn next_update(
        &mut self,
        now: Now,
        received: Lsn,
        confirmed: Option<ConfirmedLsn>,
        is_stopping: bool,
    ) -> Option<StatusUpdate> {
        let since = now.since(self.last_update_at);
        let has_progress = confirmed > self.reported && since >= MIN_STATUS_INTERVAL;
        if !(self.is_update_requested || has_progress || since >= self.interval) {
            return None;
        }
        self.last_update_at = now.instant;
        self.reported = confirmed;
        self.is_update_requested = false;
        let patience = REQUEST_REPLY_AFTER.min(self.receive_timeout / 2);
        Some(StatusUpdate {
            received,
            confirmed,
            // During a stop, the reply lets the last position pass the last horizon, so that
            // clean-up can remove the last rows too.
            reply_requested: is_stopping || now.since(self.last_message_at) >= patience,
        })
    }
}
