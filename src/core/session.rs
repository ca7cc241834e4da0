//! What belongs to one stream.

pub mod checks;
pub mod half_closed;
pub mod lease;
pub mod state;
pub mod stopping;
pub mod stream;
pub mod table;

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::{
    Now, Settings, TICK,
    quiet::{self, Quiet},
    session::{
        checks::{PAUSE, PendingCheck},
        lease::Lease,
        state::{Course, May},
        table::{Reading, Requested},
    },
};
use crate::core::{
    dead_letter::model::{Loaded, Owner},
    ledger::ConfirmedLsn,
    record::{relation::Types, today::Today},
    wal::position::Lsn,
};

/// Where a stream starts, or the table that is read before it.
pub struct Start {
    /// Where the slot stands.
    pub confirmed: Lsn,
    /// The configured tables, in their order.
    pub tables: Vec<Today>,
    pub types: Types,
    pub epoch: i64,
    /// `None`: no dead letter is read or written.
    pub letters: Option<OwnDeadLetters>,
    /// How far positions are recorded as ours.
    pub reserved: Lsn,
    /// System identifier and timeline.
    pub server: (String, u32),
    /// When the last check before the stream began.
    pub checked: Instant,
    /// Of our walsender.
    pub pid: i32,
    /// `None`: the server never ends a silent connection.
    pub wal_sender_timeout: Option<Duration>,
    /// Its rows are read, not the stream: the server ends the session with the locks after `wal_sender_timeout`.
    pub table: Option<Requested>,
    /// Of the messages of `walpost.quiet()`.
    pub quiet_key: Option<quiet::Key>,
}

/// What is known of dead letters before rows are read.
#[derive(Debug)]
pub struct OwnDeadLetters {
    /// In whose name they are read and written.
    pub owner: Owner,
    pub loaded: Loaded,
}

pub struct Session {
    pub lease: Lease,
    pub course: Course,
    pub epoch: i64,
    /// System identifier and timeline.
    pub server: (String, u32),
    /// Of our walsender.
    pub pid: i32,
    /// Where the slot stood when the stream began.
    pub began_at: Lsn,
    pub wal_sender_timeout: Option<Duration>,
    pub status_interval: Duration,
    /// A longer time between two turns means that the process was paused.
    pub longest_turn: Duration,
    pub last_turn_at: Instant,
    /// When a signal asked to stop.
    pub stop_requested: Option<Instant>,
    /// A message whose row has no room yet.
    pub held: Option<Bytes>,
    /// The table that is read instead of the stream.
    pub table: Option<Reading>,
    pub quiet: Quiet,
    pub pending_check: Option<PendingCheck>,
    pub check_now: bool,
    pub last_check_at: Instant,
    /// The newest position received when it began.
    pub received_at_check: Lsn,
    /// It was warned that checks take too long.
    pub is_slow: bool,
    /// Where the slot stood at the last check.
    pub slot_stands_at: Option<Lsn>,
    /// The last progress that was written, as the last check saw it.
    pub noted: Option<Lsn>,
    /// When the last horizon was asked for.
    pub last_horizon_at: Instant,
    pub last_message_at: Instant,
    /// When the last check began that found our walsender at work.
    pub at_work: Instant,
    pub last_status_at: Instant,
    pub reported_confirmed: Option<ConfirmedLsn>,
    pub reply_wanted: bool,
}

impl Session {
    pub fn new(now: Instant, start: Start, settings: &Settings) -> Self {
        let timeout = start.wal_sender_timeout;
        let mut lease = Lease::new(now, timeout);
        if now.saturating_duration_since(start.checked) > PAUSE {
            // The process may have been paused since.
            lease.doubt(now);
        }
        let limit = timeout.map_or(Duration::MAX, |timeout| timeout / 4);
        Session {
            lease,
            epoch: start.epoch,
            server: start.server,
            pid: start.pid,
            began_at: start.confirmed,
            wal_sender_timeout: timeout,
            status_interval: settings.status_interval.min(limit).max(TICK),
            longest_turn: timeout.map_or(PAUSE, |timeout| PAUSE.min(timeout / 2)),
            check_now: true,
            table: start.table.map(Reading::new),
            quiet: Quiet::new(start.quiet_key),
            ..Session::before_any(now)
        }
    }

    /// No stream has begun yet.
    pub fn before_any(now: Instant) -> Self {
        Session {
            lease: Lease::new(now, None),
            course: Course::Streaming,
            epoch: 0,
            server: Default::default(),
            pid: 0,
            began_at: Lsn::ZERO,
            wal_sender_timeout: None,
            status_interval: Duration::MAX,
            longest_turn: Duration::MAX,
            last_turn_at: now,
            stop_requested: None,
            held: None,
            table: None,
            quiet: Quiet::default(),
            pending_check: None,
            check_now: false,
            last_check_at: now,
            received_at_check: Lsn::ZERO,
            is_slow: false,
            slot_stands_at: None,
            noted: None,
            last_horizon_at: now,
            last_message_at: now,
            at_work: now,
            last_status_at: now,
            reported_confirmed: None,
            reply_wanted: false,
        }
    }

    pub fn may(&self, now: Now) -> May {
        if crate::faults::is_on(crate::faults::SEND_UNVERIFIED) {
            return self.course.may(super::session::lease::Ownership::Verified);
        }
        self.course.may(self.lease.ownership(now.instant))
    }
}
