//! Decides what a check of the slot records on the server. That is called its *note*. The settled LSN
//! goes into an unlogged sequence, and the rest into table `walpost.slot`.
//!
//! | part of a note | purpose |
//! |---|---|
//! | settled LSN | All rows before it are acknowledged or stored. A slot beyond it was moved by another program |
//! | progress | The confirmed LSN and the newest commit time, for `status` and clean-up |
//! | reserve | The LSN up to which walpost may confirm without a further write. Unlike the settled LSN, it survives a crash |
//! | entries | The settled rows that are to be marked as sent. They go into table `walpost.to_mark` |
//! | horizon | Relates an LSN to a time and a transaction id, so that `recover` and clean-up can tell which rows the slot has passed |
//!
//! Each write to the table produces WAL and so moves the slot. An idle publisher therefore writes rarely.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use crate::core::{
    clock::Now,
    ledger::{EntryBatch, Ledger},
    wal::position::{Lsn, PgTime},
};

/// How far ahead of the last transaction's end the WAL is recorded as ours, in bytes. A slot beyond
/// the recorded position was moved or created by another program.
pub const RESERVE: u64 = 64 << 20;

/// Progress is written at most this often.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Without settled rows, progress is written at most this often.
const IDLE_PROGRESS_INTERVAL: Duration = Duration::from_secs(600);

/// While rows are settled, a horizon is written this often.
const HORIZON_INTERVAL: Duration = Duration::from_secs(60);

/// What a check records, provided that the slot is still ours.
#[derive(Clone, Debug)]
pub struct Note {
    pub epoch: i64,
    /// Our walsender's pid. On a server without that walsender, nothing is written to the table.
    pub pid: i32,
    /// Every row before it is settled. It is noted without WAL, so [`Note::is_empty`] ignores it.
    pub settled: Option<Lsn>,
    pub progress: Option<Progress>,
    /// Once this is written, positions up to it may be confirmed.
    pub reserve: Option<Lsn>,
    /// Write a horizon for the present moment.
    pub horizon: bool,
    /// The settled rows that are to be marked as sent.
    pub entries: Vec<Arc<EntryBatch>>,
}

impl Note {
    pub fn is_empty(&self) -> bool {
        self.progress.is_none() && self.reserve.is_none() && !self.horizon
    }
}

/// How far the publisher has come.
#[derive(Clone, Debug)]
pub struct Progress {
    pub confirmed: Lsn,
    /// The commit time of the newest settled row; `None` if none was settled since the last note.
    pub committed_at: Option<PgTime>,
}

/// Counts settled rows, and schedules the notes of progress and the horizons. It outlives each
/// stream.
#[derive(Debug)]
pub struct NoteSchedule {
    settled_rows: u64,
    /// The newest commit time of the rows that were settled since the last note of progress.
    unnoted_commit: Option<PgTime>,
    last_progress_at: Instant,
    /// The progress in `walpost.slot` at the last check of this stream.
    stored_progress: Option<Lsn>,
    last_horizon_at: Instant,
    rows_at_last_horizon: u64,
}

impl NoteSchedule {
    pub fn new(now: Instant) -> Self {
        NoteSchedule {
            settled_rows: 0,
            unnoted_commit: None,
            last_progress_at: now,
            stored_progress: None,
            last_horizon_at: now,
            rows_at_last_horizon: 0,
        }
    }

    /// Starts a new stream. Taking the slot over has written a horizon.
    pub fn restart(&mut self, now: Instant) {
        self.stored_progress = None;
        self.last_horizon_at = now;
    }

    /// Returns the number of rows that were settled since the start of the process.
    pub fn settled_rows(&self) -> u64 {
        self.settled_rows
    }

    pub fn on_settled(&mut self, rows: u64, latest_commit: Option<PgTime>) {
        self.settled_rows += rows;
        self.unnoted_commit = self.unnoted_commit.max(latest_commit);
    }

    /// Records the progress that a check found in `walpost.slot`.
    pub fn on_checked(&mut self, stored: Option<Lsn>) {
        self.stored_progress = stored;
    }

    /// Keeps the commit time of a note that was not written, so that a later check writes it.
    pub fn on_unwritten(&mut self, progress: &Progress) {
        self.on_settled(0, progress.committed_at);
    }

    /// Returns the progress to write, if a note is due. `confirmed` was reported to the server.
    ///
    /// Without settled rows the position alone is written, because it tells clean-up which rows
    /// may be deleted: once after each horizon, and rarely otherwise.
    pub fn next_progress(
        &mut self,
        now: Now,
        confirmed: Lsn,
        is_stopping: bool,
    ) -> Option<Progress> {
        let since = now.since(self.last_progress_at);
        let is_due = is_stopping || since >= PROGRESS_INTERVAL;
        let committed_at = self.unnoted_commit.take_if(|_| is_due);
        let follows_horizon = self.last_progress_at <= self.last_horizon_at
            && now.since(self.last_horizon_at) >= PROGRESS_INTERVAL;
        let is_position_due = self.stored_progress < Some(confirmed)
            && (follows_horizon || since >= IDLE_PROGRESS_INTERVAL);
        if committed_at.is_none() && !is_position_due {
            return None;
        }
        self.last_progress_at = now.instant;
        Some(Progress {
            confirmed,
            committed_at,
        })
    }

    /// Returns whether to write a horizon now. It is useful only if rows were settled since the
    /// last one.
    pub fn take_horizon(&mut self, now: Now) -> bool {
        let is_due = now.since(self.last_horizon_at) >= HORIZON_INTERVAL
            && self.settled_rows > self.rows_at_last_horizon;
        if is_due {
            self.last_horizon_at = now.instant;
            self.rows_at_last_horizon = self.settled_rows;
        }
        is_due
    }
}

/// Returns a new reserve once half of the old one is used, so that confirming rarely waits for it.
///
/// Before any boundary it counts from `start_lsn`. The first check of a stream thus writes it, and
/// no later write moves an idle slot.
pub fn next_reserve(ledger: &Ledger, start_lsn: Lsn) -> Option<Lsn> {
    let boundary = ledger.progress().boundary().unwrap_or(start_lsn).bytes();
    let left = ledger
        .progress()
        .reserved()
        .bytes()
        .saturating_sub(boundary);
    (left < RESERVE / 2).then(|| Lsn::new(boundary + RESERVE))
}
