//! The publisher's session with PostgreSQL: whether it may read, send and confirm, when it checks
//! the slot, and when the stream ends. Nothing here names a sink.
//!
//! [`Session`] combines two state machines: the [`lease`] says whether the slot is ours, and the
//! [`state`] says what the stream does. Three schedules depend on them: [`checks`], their
//! [`notes`], and [`feedback`]. [`stream`] and [`table`] read rows into the ledger, and [`standbys`]
//! decides how long the slot waits for standby servers.
//!
//! # Invariants
//!
//! - Records are sent only under a verified lease.
//! - A reported position is settled, and verified and noted by a check that began after that.
//! - A superseded session reports no new position and writes no dead letter.
//!
//! # Example
//!
//! The process is paused for a minute, with two rows in the sink. The server ends the stream, and a
//! standby publisher takes over with the next epoch. The first event after the pause shows the gap:
//! the lease is doubted, sending stops, and a check begins. The deadline of the lease has passed,
//! so the next tick withdraws the two records. The check finds another walsender on the slot, and
//! the stream ends with a transient failure. This publisher becomes the standby.

pub(crate) mod checks;
pub(crate) mod feedback;
pub(crate) mod lease;
pub(crate) mod notes;
mod pause;
pub mod standbys;
pub(crate) mod state;
pub(crate) mod stopping;
pub(crate) mod stream;
pub mod table;

use std::time::{Duration, Instant};

use anyhow::anyhow;
use tracing::{debug, info, warn};

use self::{
    checks::{CheckSchedule, Checked, PendingCheck, SlotNews},
    feedback::Feedback,
    lease::{Lease, Ownership},
    notes::{Note, NoteSchedule},
    pause::PauseDetector,
    standbys::{StandbyReport, StandbyWait},
    state::{Permissions, StreamState},
    stopping::{Stage, StopFacts, StopReason, Stopping, Undecodable},
    table::{Requested, TableReader},
};
use crate::{
    base::error::{Exit, Failure},
    core::{
        clock::Now,
        dead_letter::{Poison, messages::OwnDeadLetters},
        ledger::{Ledger, Seq},
        quiet,
        receipt::Delivered,
        record::{catalogue::CatalogueTable, column_types::Types, row::Reread},
        settings::Settings,
        wal::{
            pgoutput::message::StatusUpdate,
            position::{Lsn, PgTime},
        },
    },
    fault, stop,
};

/// When sending has been forbidden for this long, unsent records are withdrawn from the sink. A
/// slow check alone should not cost them.
const WITHDRAW_AFTER: Duration = Duration::from_secs(2);

/// Ends a stream although nothing has failed.
#[derive(Debug, thiserror::Error)]
#[error("backfill requested: rows of a table come before the stream")]
pub struct BackfillRequested;

/// The facts with which a stream starts, or a table that is read instead.
pub struct Start {
    /// The slot's position.
    pub confirmed: Lsn,
    /// The configured tables, in the order of the configuration.
    pub tables: Vec<CatalogueTable>,
    pub types: Types,
    pub epoch: i64,
    /// `None`: no dead letter is read or written.
    pub letters: Option<OwnDeadLetters>,
    /// Positions up to this one are recorded as ours.
    pub reserved: Lsn,
    /// System identifier and timeline.
    pub server: (String, u32),
    /// The start of the last check before the stream.
    pub checked: Instant,
    /// Our walsender's pid.
    pub pid: i32,
    /// `None`: the server never ends a silent connection. With a table, this is the timeout of the
    /// connection that holds the slot's locks.
    pub wal_sender_timeout: Option<Duration>,
    /// The table to read instead of the stream.
    pub table: Option<Requested>,
    /// The key in the messages of `walpost.quiet()`.
    pub quiet_key: Option<quiet::Key>,
    /// The rows that receipts name; `None` unless delivery is exactly once.
    pub delivered: Option<Delivered>,
}

/// What may keep a stop from settling all rows.
pub struct Obstacles<'a> {
    pub poison: Option<&'a Poison>,
    /// The number of rows whose destinations accept no records.
    pub rows_in_closed_lanes: usize,
    /// Why no record will be acknowledged, however long the stop waits.
    pub locked_out: Option<&'a str>,
    /// The progress of a table, or a receipt, is being saved.
    pub is_saving_progress: bool,
}

/// The part of [`Start`] that identifies the present stream.
#[derive(Debug, Default)]
struct StreamInfo {
    epoch: i64,
    server: (String, u32),
    generation: Option<i32>,
    pid: i32,
    start_lsn: Lsn,
    /// Why a table is read instead of the stream, if one is.
    table: Option<Reread>,
}

/// See the module's comment. It outlives each stream, and describes the last one until the next
/// one starts.
pub struct Session {
    settings: Settings,
    stream: StreamInfo,
    lease: Lease,
    state: StreamState,
    checks: CheckSchedule,
    notes: NoteSchedule,
    feedback: Feedback,
    standbys: StandbyWait,
    pauses: PauseDetector,
    /// The slot's position at the last check.
    slot_lsn: Option<Lsn>,
    stop_requested_at: Option<Instant>,
    suspended_since: Option<Instant>,
    undecodable: Option<Undecodable>,
    /// The last error of a check, until it is taken.
    new_error: Option<String>,
    logged_ownership: Ownership,
    has_warned_of_slow_checks: bool,
}

impl Session {
    pub fn new(now: Instant, settings: Settings) -> Self {
        Session {
            stream: StreamInfo::default(),
            lease: Lease::new(now, None),
            state: StreamState::Streaming,
            checks: CheckSchedule::new(now, settings.status_interval),
            notes: NoteSchedule::new(now),
            feedback: Feedback::new(now, &settings, None),
            standbys: StandbyWait::default(),
            pauses: PauseDetector::new(now),
            slot_lsn: None,
            stop_requested_at: None,
            suspended_since: None,
            undecodable: None,
            new_error: None,
            logged_ownership: Ownership::Doubted,
            has_warned_of_slow_checks: false,
            settings,
        }
    }

    /// Returns whether `start` continues the last stream: on the same server, with no other
    /// publisher in between. A table continues nothing, because its rows have another order.
    pub fn is_continued_by(&self, start: &Start) -> bool {
        start.table.is_none()
            && start.epoch == self.stream.epoch + 1
            && start.server == self.stream.server
    }

    /// Starts a new stream or table, which begins with a check.
    pub fn restart(&mut self, now: Now, start: &Start) {
        let timeout = start.wal_sender_timeout;
        let generation = start.letters.as_ref().map(|own| own.owner.generation);
        // Otherwise the same LSNs may name other WAL.
        let is_same_wal =
            start.server == self.stream.server && generation == self.stream.generation;
        if !is_same_wal || fault!(RestartStandbyWait) {
            self.standbys = StandbyWait::default();
        }
        self.stream = StreamInfo {
            epoch: start.epoch,
            server: start.server.clone(),
            generation,
            pid: start.pid,
            start_lsn: start.confirmed,
            table: start.table.as_ref().map(|table| table.reason),
        };
        self.lease = Lease::new(now.instant, timeout);
        if now.since(start.checked) > pause::MAX_GAP {
            // The process may have been paused since that check.
            self.lease.doubt(now.instant);
        }
        self.state = StreamState::Streaming;
        self.checks = CheckSchedule::new(now.instant, self.settings.status_interval);
        self.checks.request();
        self.notes.restart(now.instant);
        self.feedback = Feedback::new(now.instant, &self.settings, timeout);
        self.pauses.restart(now, timeout);
        self.slot_lsn = None;
        self.stop_requested_at = None;
        self.has_warned_of_slow_checks = false;
    }

    /// Ends the stream. Returns what is left to do if it ended at an undecodable transaction.
    pub fn end(&mut self, ledger: &Ledger) -> Option<Undecodable> {
        self.log_ownership(Ownership::Doubted, ledger);
        // Each stream ends at that transaction, maybe sooner than a standby needs for a new candidate.
        if self.undecodable.is_none() || fault!(ForgetCandidate) {
            self.standbys.forget_positions();
        }
        self.undecodable.take()
    }

    // What may be done

    #[inline]
    pub fn permissions(&self, now: Now) -> Permissions {
        if fault!(SendUnverified) {
            return self.state.permissions(Ownership::Verified);
        }
        self.state.permissions(self.lease.ownership(now.instant))
    }

    /// Returns whether one more message may be read.
    #[inline]
    pub fn may_read_next(&self, now: Now, ledger: &Ledger) -> bool {
        // A stop cannot wait for a turn to end its reading: with a backlog, hardly any turn falls
        // between two transactions.
        self.permissions(now).read && (!self.is_stopping() || ledger.in_transaction())
    }

    /// Returns whether the sink must drop its unsent records, because they could arrive after
    /// those of another publisher.
    pub fn must_withdraw(&self, now: Now) -> bool {
        let is_past_deadline = self.lease.deadline().is_some_and(|at| now.instant >= at);
        self.suspended_since
            .is_some_and(|since| is_past_deadline || now.since(since) >= WITHDRAW_AFTER)
    }

    /// Applies the transitions that need no event, and returns the permissions for this turn.
    pub fn begin_turn(&mut self, now: Now, ledger: &Ledger) -> Permissions {
        self.detect_pause(now);
        if self.is_half_closed_and_empty(ledger) && self.permissions(now).send {
            // All rows of this round are settled, so the next round of reading begins.
            self.state = StreamState::HalfClosed { since: now.instant };
            self.lease.doubt(now.instant);
        }
        // While the server shuts down, that takes precedence over a signal.
        if let Some(requested_at) = self.stop_requested_at
            && self.state.is_running()
        {
            let may_read = !self.state.is_half_closed();
            self.begin_stop(StopReason::Signal, requested_at, may_read);
        }
        self.log_ownership(self.lease.ownership(now.instant), ledger);
        let may = self.permissions(now);
        self.suspended_since = (!may.send).then(|| self.suspended_since.unwrap_or(now.instant));
        may
    }

    fn is_half_closed_and_empty(&self, ledger: &Ledger) -> bool {
        self.state.is_half_closed() && ledger.window().rows() == 0
    }

    fn log_ownership(&mut self, ownership: Ownership, ledger: &Ledger) {
        if std::mem::replace(&mut self.logged_ownership, ownership) != ownership {
            let records = ledger.window().rows_in_sink();
            debug!(?ownership, records, "slot ownership changed");
        }
    }

    // The lease and its checks

    /// Doubts the lease if the process was paused. Must be called before any event is handled.
    #[inline]
    pub fn detect_pause(&mut self, now: Now) {
        if let Some(pause) = self.pauses.observe(now) {
            info!(
                seconds = pause.as_secs(),
                "this process was paused; checking that it still owns the slot"
            );
            self.doubt_and_check(now);
        }
    }

    pub fn doubt_and_check(&mut self, now: Now) {
        self.lease.doubt(now.instant);
        self.checks.request();
    }

    pub fn request_check(&mut self) {
        self.checks.request();
    }

    /// Renews the lease while a table is read: a statement that started at `began` has succeeded on
    /// the connection with the slot's locks.
    pub fn on_locks_verified(&mut self, now: Now, began: Instant) {
        self.lease.verify(began, now.instant);
    }

    /// Ends the lease, because `walpost.slot` has another epoch. The next check shows whether our
    /// connection is gone.
    pub fn on_fenced(&mut self, now: Now) {
        self.lease.supersede(now.instant);
        self.checks.request();
    }

    /// Begins a check if one is due, and returns what it writes. See [`CheckSchedule::is_due`] for
    /// `ends_repeat`.
    pub fn next_check(&mut self, now: Now, ledger: &Ledger, ends_repeat: bool) -> Option<Note> {
        let (state, feedback) = (&self.state, &self.feedback);
        let may_send = self.permissions(now).send;
        if !self
            .checks
            .is_due(now, state, ledger, feedback, may_send, ends_repeat)
        {
            return None;
        }
        let progress = feedback.reported_lsn();
        let progress =
            progress.and_then(|lsn| self.notes.next_progress(now, lsn, state.is_stopping()));
        let reserve = notes::next_reserve(ledger, self.stream.start_lsn);
        self.checks.begin(now.instant, ledger, progress.clone());
        Some(Note {
            epoch: self.stream.epoch,
            pid: self.stream.pid,
            settled: ledger
                .rows_settled_lsn()
                .filter(|_| self.stream.table.is_none()),
            progress,
            reserve: reserve.filter(|_| self.stream.table.is_none()),
            horizon: self.notes.take_horizon(now),
        })
    }

    /// Handles news from the monitor connection. `asked`: it is the result of the check in flight.
    pub fn on_slot_news(
        &mut self,
        now: Now,
        asked: bool,
        news: SlotNews,
        ledger: &mut Ledger,
        poison: Option<&Poison>,
    ) -> Result<(), Failure> {
        let check = if asked { self.checks.finish() } else { None };
        // A check skips its write if the row in `walpost.slot` is locked.
        if let Some(progress) = check.as_ref().and_then(|check| check.progress.as_ref())
            && !matches!(&news, SlotNews::Fine(found) if found.noted == Some(progress.confirmed))
        {
            self.notes.on_unwritten(progress);
        }
        match news {
            SlotNews::Fine(found) => {
                if let Some(check) = check {
                    return self.on_checked(now, &check, &found, ledger);
                }
            }
            // The poison event came first and says more. The next start reports the rest.
            SlotNews::Broken(_) if matches!(self.state.stop_reason(), Some(StopReason::Poison)) => {
                return Err(self.poisoned(poison));
            }
            SlotNews::Broken(stop) => return Err(stop.into()),
            SlotNews::TakenOver(epoch) => {
                if epoch > self.stream.epoch {
                    debug!(epoch, "notified of a take-over");
                    self.doubt_and_check(now);
                }
            }
            // A notification may have been missed meanwhile.
            SlotNews::Reconnected => self.doubt_and_check(now),
            SlotNews::Unknown(error) => {
                // The same cause may have ended the stream, behind the data that is still buffered.
                self.lease.doubt(now.instant);
                let text = format!("slot check: {error:#}");
                self.checks.set_error(text.clone());
                self.new_error = Some(text);
            }
            SlotNews::ServerStopping => {
                if !matches!(self.state, StreamState::ServerStopping { .. }) {
                    let rows = ledger.window().rows();
                    info!(rows, "the server is stopping; releasing the slot");
                    self.state = StreamState::ServerStopping { since: now.instant };
                }
            }
        }
        Ok(())
    }

    fn on_checked(
        &mut self,
        now: Now,
        check: &PendingCheck,
        found: &Checked,
        ledger: &mut Ledger,
    ) -> Result<(), Failure> {
        if !self.verify_owner(now, check, found)? {
            return Ok(());
        }
        self.checks.clear_error();
        if self.stream.table.is_some() {
            // Only the connection with the slot's locks renews the lease.
            return Ok(());
        }
        // A stop ends cleanly, and leaves the request to the next publisher.
        if found.has_backfill && !self.is_stopping() {
            return Err(Failure::Transient(BackfillRequested.into()));
        }
        self.state.on_checked(now.instant, found.reader.is_some());
        // A change of the publication that is committed but not visible yet may have left out rows
        // below the boundary. The next check looks again.
        let progress = ledger.progress_mut();
        if !found.is_changing || fault!(ClearUnverified) {
            progress.verify_to(check.candidate.position);
            let standbys = &mut self.standbys;
            let cleared = standbys.on_checked(check.began, check.candidate, &found.copies);
            // An earlier stream's position may be behind the slot by now.
            progress.replicate_to(cleared.filter(|lsn| *lsn >= self.stream.start_lsn));
        }
        progress.reserve(found.reserved.unwrap_or(Lsn::ZERO));
        if found.is_at_work {
            self.feedback.on_walsender_busy(check.began);
        }
        self.slot_lsn = found.stands;
        self.notes.on_checked(found.noted);
        self.lease.verify(check.began, now.instant);
        if self.is_half_closed_and_empty(ledger) {
            // There is nothing to send, so the stream is read, which needs a doubted lease.
            self.lease.doubt(now.instant);
        }
        self.warn_if_slow(now.since(check.began));
        Ok(())
    }

    /// Returns `true` if the slot has our epoch and is read by our walsender or by none, and
    /// `false` if only another check can tell.
    ///
    /// If our connection is gone, so are its locks: the failure is transient, and this publisher
    /// becomes a standby. An epoch that changes while our connection holds the locks is the work
    /// of another program, and ends the process.
    fn verify_owner(
        &mut self,
        now: Now,
        check: &PendingCheck,
        found: &Checked,
    ) -> Result<bool, Failure> {
        let (slot, ours) = (&self.settings.slot, &self.stream);
        if found.server != ours.server {
            return Err(Failure::Transient(anyhow!(
                "the connection that checks slot {slot} reached a different server than the stream"
            )));
        }
        // While a table is read we hold the locks, so a reader of the slot is no publisher.
        let reader = found.reader.filter(|_| ours.table.is_none());
        if let Some(pid) = reader.filter(|pid| *pid != ours.pid) {
            return Err(Failure::Transient(anyhow!(
                "slot {slot} is read by another connection (pid {pid}); ours is gone"
            )));
        }
        let superseded_at = self.lease.superseded_at();
        if found.epoch == Some(ours.epoch) && superseded_at.is_none() {
            return Ok(true);
        }
        if reader.is_none() {
            self.lease.supersede(now.instant);
            return Err(Failure::Transient(anyhow!(
                "another publisher took over slot {slot}; our connection is gone"
            )));
        }
        // A connection that ends releases its locks a moment before the slot.
        if superseded_at.is_none_or(|at| check.began <= at) {
            self.on_fenced(now);
            return Ok(false);
        }
        Err(stop!(
            Exit::Error,
            "fenced: slot {slot} has epoch {}, ours is {}, but our connection (pid {}) still holds its lock. Another program changed \
             walpost.slot; stopped sending, confirming and dead-lettering",
            found.epoch.map_or("unknown".into(), |e| e.to_string()),
            ours.epoch,
            ours.pid,
        )
        .into())
    }

    fn warn_if_slow(&mut self, took: Duration) {
        if self.lease.is_slow(took) && !std::mem::replace(&mut self.has_warned_of_slow_checks, true)
        {
            warn!(
                "a check of slot {} took {:.1} s, more than half of wal_sender_timeout ({:.1} s): events wait for checks and are published \
                 in bursts, or not at all. Raise wal_sender_timeout, or find what slows the server or the network",
                self.settings.slot,
                took.as_secs_f64(),
                self.lease.timeout().unwrap_or_default().as_secs_f64(),
            );
        }
    }

    // Progress

    /// Counts settled rows. `latest_commit` is the newest commit time among them.
    pub fn on_settled(&mut self, rows: u64, latest_commit: Option<PgTime>) {
        self.notes.on_settled(rows, latest_commit);
    }

    pub fn request_status_update(&mut self) {
        self.feedback.on_update_requested();
    }

    /// Returns a status update if one is due. Without `may_confirm` it repeats the last position.
    pub fn next_status_update(
        &mut self,
        now: Now,
        ledger: &mut Ledger,
        may_confirm: bool,
    ) -> Option<StatusUpdate> {
        if !self.has_stream() || self.stream.table.is_some() {
            return None;
        }
        let confirmed = if may_confirm {
            ledger.confirmed()
        } else {
            self.feedback.reported()
        };
        let is_stopping = self.is_stopping();
        self.feedback
            .next_update(now, ledger.progress().received(), confirmed, is_stopping)
    }

    /// Records that the slot was seen at `lsn`, or advanced to it, after the stream ended.
    pub fn on_slot_advanced(&mut self, lsn: Lsn) {
        self.slot_lsn = self.slot_lsn.max(Some(lsn));
    }

    // The end of the stream

    /// Fails if the stream must be given up: the server is silent or shuts down, or a half-closed
    /// stream makes no progress. `is_sent`: the operating system has accepted all status updates.
    pub fn on_tick(
        &mut self,
        now: Now,
        last_message_at: Instant,
        is_sent: bool,
        ledger: &Ledger,
        table: Option<&TableReader>,
    ) -> Result<(), Failure> {
        self.feedback.check_silence(now, last_message_at)?;
        let may_send = self.permissions(now).send;
        if self.state.is_half_closed_too_long(now, may_send) {
            return Err(Failure::Transient(anyhow!(
                "no process reads slot {}; our connection is gone",
                self.settings.slot
            )));
        }
        // A server that shuts down waits for us, so release it once nothing more can be confirmed.
        let StreamState::ServerStopping { since } = self.state else {
            return Ok(());
        };
        let is_settled = match table {
            Some(table) => ledger.window().rows() == 0 && !table.is_saving(),
            // Rows beyond the last check cannot be confirmed anyway.
            None => ledger.rows_settled_lsn() >= ledger.progress().verified_lsn(),
        };
        let is_finished = is_settled || (!may_send && ledger.window().rows_in_sink() == 0);
        let is_stop_late = |at| now.since(at) >= self.settings.shutdown_grace;
        let is_late = now.since(since) >= self.settings.server_shutdown_grace
            || self.stop_requested_at.is_some_and(is_stop_late);
        if (is_finished && is_sent) || is_late {
            return Err(Failure::Transient(anyhow!(
                "the server is shutting down; released the slot with {} unconfirmed rows",
                ledger.window().rows()
            )));
        }
        Ok(())
    }

    /// Records a signal. The grace period counts from the first one.
    pub fn request_stop(&mut self, now: Now) {
        self.stop_requested_at.get_or_insert(now.instant);
    }

    /// Begins a stop at a poison event, unless a stop is under way.
    pub fn on_poison(&mut self, now: Now, poison: &Poison) {
        if self.state.is_running() {
            warn!(event_id = %poison.event_id, position = %poison.position, code = %poison.code, "poison event: stopping");
            self.begin_stop(StopReason::Poison, now.instant, false);
        }
    }

    /// Returns the failure. If the next stream would fail at the same transaction (`by_content`),
    /// begins a stop instead, which settles the rows before it and then returns the failure.
    pub fn on_stream_failed(
        &mut self,
        now: Now,
        failure: Failure,
        by_content: bool,
    ) -> Result<(), Failure> {
        if !by_content || self.stream.table.is_some() || !self.state.is_running() {
            return Err(failure);
        }
        self.begin_stop(StopReason::Undecodable(failure), now.instant, false);
        self.checks.request();
        Ok(())
    }

    fn begin_stop(&mut self, reason: StopReason, began: Instant, may_read: bool) {
        assert!(
            self.state.is_running(),
            "{reason:?} during {:?}",
            self.state
        );
        let grace = self.settings.shutdown_grace;
        self.state = StreamState::Stopping(Stopping::new(reason, began, grace, may_read));
    }

    /// Advances a stop. Returns the slot's position once it is done, and an error with an exit
    /// code if it ends with rows left.
    pub fn poll_stop(
        &mut self,
        now: Now,
        ledger: &mut Ledger,
        obstacles: &Obstacles<'_>,
    ) -> Result<Option<Lsn>, Failure> {
        // A stop does not wait for closed lanes, except before an undecodable transaction: no
        // later stream would last long enough to see them open.
        let only_closed_lanes =
            self.has_stream() && ledger.window().rows() == obstacles.rows_in_closed_lanes;
        let waiting = ledger
            .window()
            .first_from(Seq(0))
            .filter(|_| only_closed_lanes);
        let StreamState::Stopping(stopping) = &mut self.state else {
            return Ok(None);
        };
        let facts = StopFacts {
            blocked_at: obstacles.poison.map(|poison| poison.seq).or(waiting),
            reported_lsn: self.feedback.reported_lsn(),
            slot_lsn: self.slot_lsn,
            is_saving_progress: obstacles.is_saving_progress,
        };
        let stage = stopping.advance(now, ledger, &facts);
        match (stage, stopping.reason(), obstacles.locked_out) {
            (Stage::Reading | Stage::Flushing, StopReason::Signal, Some(why)) => {
                Err(stopping::unconfirmed(ledger, why))
            }
            (Stage::Reading | Stage::Flushing | Stage::Confirming, ..) => Ok(None),
            (_, StopReason::Poison, _) => Err(self.poisoned(obstacles.poison)),
            // Whatever began the stop, the operator must learn of the poison event.
            _ if obstacles.poison.is_some() => Err(self.poisoned(obstacles.poison)),
            (_, StopReason::Undecodable(_), _) => Err(self.end_at_undecodable(ledger)),
            (Stage::TimedOut, StopReason::Signal, _) => {
                Err(stopping::timed_out(ledger, self.standbys.awaited()))
            }
            (Stage::Done, StopReason::Signal, _) => {
                stopping::check_complete(ledger, waiting.is_some())?;
                Ok(Some(facts.reported_lsn.unwrap_or(self.stream.start_lsn)))
            }
        }
    }

    fn poisoned(&self, poison: Option<&Poison>) -> Failure {
        stopping::poisoned(poison, &self.settings.slot, self.stream.table)
    }

    /// Ends a stop at an undecodable transaction, and returns the failure of the stream.
    fn end_at_undecodable(&mut self, ledger: &mut Ledger) -> Failure {
        self.undecodable = Some(Undecodable {
            commit_lsn: ledger.open_commit(),
            settled: ledger.confirmed(),
        });
        let state = std::mem::replace(&mut self.state, StreamState::Streaming);
        if let StreamState::Stopping(stopping) = state
            && let StopReason::Undecodable(failure) = stopping.into_reason()
        {
            return failure;
        }
        unreachable!("the caller has matched the reason of the stop")
    }

    // Status

    /// Returns whether the stream can still be read and written.
    pub fn has_stream(&self) -> bool {
        !matches!(self.state.stop_reason(), Some(StopReason::Undecodable(_)))
    }

    /// Returns whether the stream is open in both directions, and nobody is stopping.
    pub fn is_streaming(&self) -> bool {
        matches!(self.state, StreamState::Streaming)
    }

    pub fn is_stopping(&self) -> bool {
        self.state.is_stopping()
    }

    pub fn is_stop_requested(&self) -> bool {
        self.stop_requested_at.is_some()
    }

    /// Returns whether rows were read that the slot was not seen to pass. After a take-over they
    /// belong to the other publisher, and do not count.
    pub fn has_unconfirmed_rows(&self, ledger: &Ledger) -> bool {
        self.lease.superseded_at().is_none()
            && (ledger.window().rows() > 0 || ledger.has_read_beyond(self.slot_lsn))
    }

    /// Returns the slot's position at the start of the stream.
    pub fn start_lsn(&self) -> Lsn {
        self.stream.start_lsn
    }

    /// Returns since when sending is forbidden, if it is.
    pub fn suspended_since(&self) -> Option<Instant> {
        self.suspended_since
    }

    pub fn settled_rows(&self) -> u64 {
        self.notes.settled_rows()
    }

    /// Returns why the slot cannot be checked, if it cannot.
    pub fn slot_error(&self) -> Option<&str> {
        self.checks.error()
    }

    /// Returns the newest error of a check since the last call.
    pub fn take_error(&mut self) -> Option<String> {
        self.new_error.take()
    }

    pub fn standby_report(&self, now: Now) -> StandbyReport {
        self.standbys.report(now.instant)
    }

    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    pub fn feedback(&self) -> &Feedback {
        &self.feedback
    }
}
