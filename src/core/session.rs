//! The publisher's session with PostgreSQL. It decides whether the publisher may read and send, which
//! LSN it reports to the server, and when the stream ends. It performs no I/O.
//!
//! The session relies on *checks*. A check is a query on a second connection, the *monitor*, which
//! asks whether the slot is still ours and its publication unchanged. A successful check does two
//! things:
//!
//! - It renews the *lease*, the time for which no other publisher can have taken the slot over.
//! - It *verifies* the stream up to the LSN that was settled when the check began. A row is
//!   *settled* once the broker has acknowledged it or its dead letter is committed.
//!
//! So a settled LSN passes through [`Session::next_check`], [`Session::on_monitor_news`] and
//! [`Session::next_status_update`], in this order.
//!
//! # Invariants
//!
//! - Records are sent only under a valid lease.
//! - If a table's rows were left out of the stream, no later row of that table is read before a check
//!   has seen the change of the publication. Other tables and messages go on until the next check.
//! - No event is read while its commit waits for a synchronous standby that a check has found named.
//! - A reported LSN is settled, and a check that began after that has verified it.
//! - Once another publisher has taken over, this one reports no new LSN and writes no dead letter.
//!
//! # Example
//!
//! The process is paused for a minute, with two rows in the sink. The server ends the stream, and a
//! standby publisher takes over. The first event after the pause shows the gap: the lease is in
//! doubt, sending is suspended, and a check begins. The deadline of the lease has passed, so the
//! next tick drops the two records. The check finds another walsender on the slot, and the stream
//! ends with a transient failure. This publisher becomes the standby.

pub(crate) mod checks;
mod claim;
pub(crate) mod commit_gate;
pub(crate) mod feedback;
pub(crate) mod lease;
pub(crate) mod notes;
mod pause;
mod publication_gate;
mod source;
pub mod standbys;
pub(crate) mod start;
pub(crate) mod state;
pub(crate) mod stopping;
pub mod table;

use std::time::{Duration, Instant};

use anyhow::anyhow;
use tracing::{debug, info, warn};

use self::{
    checks::{CheckSchedule, Checked, PendingCheck, SlotNews, Waiting},
    claim::Verdict,
    commit_gate::CommitGate,
    feedback::Feedback,
    lease::{Lease, Ownership},
    notes::{Note, NoteSchedule},
    pause::PauseDetector,
    publication_gate::PublicationGate,
    source::Source,
    standbys::{StandbyReport, StandbyWait},
    start::Start,
    state::{Permissions, StreamState},
    stopping::{Obstacles, Stage, StopFacts, StopReason, Stopping, Undecodable},
    table::TableReader,
};
use crate::{
    base::error::Failure,
    core::{
        clock::Now,
        dead_letter::Poison,
        ledger::{Ledger, Seq},
        record::row::Reread,
        settings::Settings,
        wal::{
            pgoutput::message::StatusUpdate,
            position::{Lsn, PgTime},
        },
    },
    fault,
};

/// When sending has been forbidden for this long, the sink drops its unsent records. A slow check
/// alone should not cost them.
const WITHDRAW_AFTER: Duration = Duration::from_secs(2);

/// Ends a stream although nothing has failed.
#[derive(Debug, thiserror::Error)]
#[error("backfill requested: rows of a table come before the stream")]
pub struct BackfillRequested;

/// The session outlives each stream, and describes the last one until the next one starts.
pub struct Session {
    settings: Settings,
    source: Source,
    lease: Lease,
    state: StreamState,
    /// Decides when a check begins.
    checks: CheckSchedule,
    /// Pauses reading where the publication may have changed.
    gate: PublicationGate,
    /// Pauses reading at an event whose commit is not visible yet.
    commits: CommitGate,
    /// Decides what a check records on the server.
    notes: NoteSchedule,
    /// Decides when a status update is sent.
    feedback: Feedback,
    /// Keeps the slot before a dead letter that a standby server has not received.
    standbys: StandbyWait,
    pauses: PauseDetector,
    /// The slot's position at the last check.
    slot_lsn: Option<Lsn>,
    stop_requested_at: Option<Instant>,
    /// Since when sending is forbidden.
    suspended_since: Option<Instant>,
    /// Set when the stream has ended at a transaction that the server cannot decode.
    undecodable: Option<Undecodable>,
    /// The last error of a check, until it is taken.
    new_error: Option<String>,
    logged_ownership: Ownership,
    has_warned_of_slow_checks: bool,
}

impl Session {
    pub fn new(now: Instant, settings: Settings) -> Self {
        Session {
            source: Source::None,
            lease: Lease::new(now, None),
            state: StreamState::Streaming,
            checks: CheckSchedule::new(now, settings.status_interval),
            gate: PublicationGate::new(Lsn::ZERO),
            commits: CommitGate::new(settings.wait_for_sync_standby),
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
        match (self.source.claim(), start) {
            (Some(last), Start::Stream { slot, .. }) => last.is_followed_by(slot),
            _ => false,
        }
    }

    /// Starts a new stream or table, which begins with a check.
    pub fn restart(&mut self, now: Now, start: &Start) {
        let last = std::mem::replace(&mut self.source, Source::of(start));
        let claims = last.claim().zip(self.source.claim());
        let is_same_wal = claims.is_some_and(|(last, next)| last.has_same_wal(next));
        if !is_same_wal || fault!(RestartStandbyWait) {
            self.standbys = StandbyWait::default();
        }
        let timeout = start.slot().and_then(|slot| slot.wal_sender_timeout);
        self.lease = Lease::new(now.instant, timeout);
        if let Some(slot) = start.slot()
            && now.since(slot.verified_at) > pause::MAX_GAP
        {
            // The process may have been paused since that check.
            self.lease.doubt(now.instant);
        }
        self.state = StreamState::Streaming;
        self.checks = CheckSchedule::new(now.instant, self.settings.status_interval);
        self.checks.request();
        let covered = start.slot().map(|slot| slot.publication_checked_to);
        self.gate = PublicationGate::new(covered.unwrap_or(Lsn::ZERO));
        self.commits = CommitGate::new(self.settings.wait_for_sync_standby);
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
        // Each new stream ends at that transaction too, perhaps before a standby server has caught
        // up. So the position that waits for the standby is kept in that case.
        if self.undecodable.is_none() || fault!(ForgetCandidate) {
            self.standbys.forget_positions();
        }
        self.undecodable.take()
    }

    // From a settled LSN to the status update

    /// Begins a check if one is due, and returns its *note*, which the check records on the server.
    /// `reading_waits` says that no further row is read until a check has verified the earlier ones.
    pub fn next_check(
        &mut self,
        now: Now,
        ledger: &mut Ledger,
        reading_waits: bool,
    ) -> Option<Note> {
        let claim = self.source.claim()?;
        if self.gate.requests_check(now)
            || (ledger.entries().wants_store() && self.source.is_stream())
        {
            self.checks.request();
        }
        let waiting = Waiting {
            to_send: !self.permissions(now).send,
            after_backfill: reading_waits,
            at_gate: self.gate.is_closed(),
            for_commit: self.commits.is_holding(),
        };
        let is_due = self
            .checks
            .is_due(now, &self.state, ledger, &self.feedback, waiting);
        if !is_due {
            return None;
        }
        self.gate.on_check_begun(now);
        let is_stopping = self.is_stopping();
        let reported = self.feedback.reported_lsn();
        let noted_progress =
            reported.and_then(|lsn| self.notes.next_progress(now, lsn, is_stopping));
        // This remembers the settled LSN as the check's *candidate*, which `verify_stream` gets back.
        self.checks
            .begin(now.instant, ledger, noted_progress.clone());
        let mut note = Note {
            epoch: claim.epoch,
            pid: claim.pid,
            settled: None,
            progress: noted_progress,
            reserve: None,
            // A horizon relates an LSN to the transactions that were open there, for `recover`.
            horizon: self.notes.take_horizon(now),
            entries: Vec::new(),
        };
        // Only the stream moves the slot. The note records the settled LSN, and a *reserve* far ahead of
        // it. A slot that is later found beyond those was moved by another program.
        if self.source.is_stream() {
            note.settled = ledger.rows_settled_lsn();
            note.reserve = notes::next_reserve(ledger, claim.start_lsn);
            note.entries = ledger.entries_mut().begin_store();
        }
        Some(note)
    }

    /// Handles news from the monitor connection. With `is_reply`, it ends the check in flight.
    pub fn on_monitor_news(
        &mut self,
        now: Now,
        is_reply: bool,
        news: SlotNews,
        ledger: &mut Ledger,
        poison: Option<&Poison>,
    ) -> Result<(), Failure> {
        let check = if is_reply { self.checks.finish() } else { None };
        if let Some(progress) = check.as_ref().and_then(|it| it.unwritten_progress(&news)) {
            self.notes.on_unwritten(progress);
        }
        match news {
            SlotNews::Fine(found) => {
                if let Some(check) = check {
                    return self.on_checked(now, &check, found, ledger);
                }
            }
            // The poison event came first and says more. The next start reports the rest.
            SlotNews::Broken(_) if matches!(self.state.stop_reason(), Some(StopReason::Poison)) => {
                return Err(self.poison_error(poison));
            }
            SlotNews::Broken(fatal) => return Err(fatal.into()),
            SlotNews::TakenOver(epoch) => {
                if self.source.claim().is_some_and(|ours| epoch > ours.epoch) {
                    debug!(epoch, "notified of a take-over");
                    self.doubt_and_check(now);
                }
            }
            SlotNews::Snapshot(snapshot) => self.commits.on_snapshot(snapshot),
            SlotNews::Reconnected => {
                self.commits.on_monitor_lost();
                // A notification may have been missed meanwhile.
                self.doubt_and_check(now);
            }
            SlotNews::Unknown(error) => {
                self.commits.on_monitor_lost();
                // The same cause may have ended the stream, behind the data that is still buffered.
                self.lease.doubt(now.instant);
                let text = format!("slot check: {error:#}");
                self.checks.set_error(text.clone());
                self.new_error = Some(text);
            }
            SlotNews::ServerShutdown => {
                if !matches!(self.state, StreamState::ServerShutdown { .. }) {
                    let rows = ledger.window().rows();
                    info!(rows, "the server is stopping; releasing the slot");
                    self.state = StreamState::ServerShutdown { since: now.instant };
                }
            }
        }
        Ok(())
    }

    /// Applies a check that has found the slot and the publication intact.
    fn on_checked(
        &mut self,
        now: Now,
        check: &PendingCheck,
        mut found: Checked,
        ledger: &mut Ledger,
    ) -> Result<(), Failure> {
        let Some(claim) = self.source.claim() else {
            return Ok(());
        };
        let is_stream = self.source.is_stream();
        if !is_stream {
            // A backfill holds the locks without streaming, so a reader of the slot is no publisher.
            found.walsender_pid = None;
        }
        let slot = &self.settings.slot;
        match claim.verify(slot, check.began, &found, &mut self.lease, now.instant)? {
            Verdict::Ours => self.checks.clear_error(),
            Verdict::CheckAgain => {
                self.on_fenced(now);
                return Ok(());
            }
        }
        if !is_stream {
            // During a backfill, `on_locks_verified` renews the lease.
            return Ok(());
        }
        ledger.entries_mut().on_stored();
        // A stop ends cleanly, and leaves the request to the next publisher.
        if found.has_backfill && !self.is_stopping() {
            return Err(Failure::Transient(BackfillRequested.into()));
        }
        self.state
            .on_checked(now.instant, found.walsender_pid.is_some());
        self.verify_stream(check, &found, ledger);
        self.gate.on_checked(&found);
        self.commits.on_checked(now, found.has_synchronous_standby);
        if found.is_walsender_busy {
            self.feedback.on_walsender_busy(check.began);
        }
        self.slot_lsn = found.confirmed_flush_lsn;
        self.notes.on_checked(found.stored_progress);
        self.renew_lease(now, check.began, ledger);
        Ok(())
    }

    /// Lets the slot advance to the check's candidate, the LSN that was settled when the check began.
    fn verify_stream(&mut self, check: &PendingCheck, found: &Checked, ledger: &mut Ledger) {
        let progress = ledger.progress_mut();
        // A change of the publication that is committed but not visible yet may have left out rows
        // before that LSN. The next check looks again.
        if !found.is_publication_changing || fault!(ClearUnverified) {
            progress.verify_to(check.candidate.position);
            // This is the candidate itself, unless a standby server with a copy of the slot has not yet
            // received a dead letter before it. The next status update may confirm up to here.
            let replicated = self
                .standbys
                .on_checked(check.began, check.candidate, &found.copies);
            // The slot may have passed an earlier stream's candidate by now.
            progress.replicate_to(replicated.filter(|lsn| *lsn >= self.start_lsn()));
        }
        // No LSN is confirmed beyond the reserve that the server has recorded.
        progress.reserve(found.reserved.unwrap_or(Lsn::ZERO));
    }

    /// Returns a status update if one is due. Without `may_confirm` it repeats the last LSN.
    pub fn next_status_update(
        &mut self,
        now: Now,
        ledger: &mut Ledger,
        may_confirm: bool,
    ) -> Option<StatusUpdate> {
        if !self.source.is_stream() || !self.has_stream() {
            return None;
        }
        let confirmed = if may_confirm {
            // This advances the confirmed LSN as far as the checks allow.
            ledger.confirmed()
        } else {
            self.feedback.reported()
        };
        let is_stopping = self.is_stopping();
        self.feedback
            .next_update(now, ledger.progress().received(), confirmed, is_stopping)
    }

    /// Counts settled rows. `latest_commit` is the newest commit time among them.
    pub fn on_settled(&mut self, rows: u64, latest_commit: Option<PgTime>) {
        self.notes.on_settled(rows, latest_commit);
    }

    pub fn request_status_update(&mut self) {
        self.feedback.on_update_requested();
    }

    /// Records that the slot was seen at `lsn`, or advanced to it, after the stream ended.
    pub fn on_slot_advanced(&mut self, lsn: Lsn) {
        self.slot_lsn = self.slot_lsn.max(Some(lsn));
    }

    // What the publisher may do

    /// Returns whether the publisher may read, send and confirm now.
    #[inline]
    pub fn permissions(&self, now: Now) -> Permissions {
        self.state.permissions(self.ownership(now))
    }

    /// Returns what the lease says about the slot's owner. A planted fault ignores the lease.
    #[inline]
    fn ownership(&self, now: Now) -> Ownership {
        if fault!(SendUnverified) {
            return Ownership::Verified;
        }
        self.lease.ownership(now.instant)
    }

    /// Returns whether one more message may be read.
    #[inline]
    pub fn may_read_next(&self, now: Now, ledger: &Ledger) -> bool {
        // A stop reads to the end of the open transaction. This is decided for each message, because
        // with a backlog hardly any turn of the event loop falls between two transactions.
        self.permissions(now).read
            && (!self.is_stopping() || ledger.in_transaction())
            && !self.gate.is_closed()
    }

    /// Pauses reading until a check has covered the transaction that commits at `commit`.
    pub fn on_table_described(&mut self, commit: Lsn) {
        self.gate.on_described(commit);
    }

    /// Returns whether the first event of transaction `xid` may be read. If not, it must be tried again.
    #[inline]
    pub fn admit_transaction(&mut self, now: Now, xid: u32) -> bool {
        self.commits.admit(now, xid)
    }

    /// Begins a snapshot if a held transaction needs one now, and returns whether it has.
    pub fn begin_snapshot(&mut self, now: Now) -> bool {
        self.state.is_running() && self.commits.begin_snapshot(now)
    }

    /// Returns when [`Session::begin_snapshot`] will begin one. A stop leaves a held transaction unread.
    pub fn snapshot_due_at(&self) -> Option<Instant> {
        let due_at = self.commits.snapshot_due_at();
        due_at.filter(|_| self.state.is_running())
    }

    /// Returns whether the sink must drop its unsent records, because they could arrive after
    /// those of another publisher.
    pub fn must_withdraw(&self, now: Now) -> bool {
        let is_past_deadline = self.lease.deadline().is_some_and(|at| now.instant >= at);
        self.suspended_since
            .is_some_and(|since| is_past_deadline || now.since(since) >= WITHDRAW_AFTER)
    }

    /// Applies the transitions that need no event, and returns the permissions for this turn of the
    /// event loop.
    pub fn begin_turn(&mut self, now: Now, ledger: &Ledger) -> Permissions {
        self.detect_pause(now);
        if self.has_drained_half_closed(ledger) && self.permissions(now).send {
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

    /// Returns whether the stream is *half-closed* and has no open row. Its walsender has then ended,
    /// but our buffers still hold data. Another publisher may take over at any time, so reading and
    /// sending alternate: the next round of reading begins when the lease is put in doubt.
    fn has_drained_half_closed(&self, ledger: &Ledger) -> bool {
        self.state.is_half_closed() && ledger.window().rows() == 0
    }

    fn log_ownership(&mut self, ownership: Ownership, ledger: &Ledger) {
        if std::mem::replace(&mut self.logged_ownership, ownership) != ownership {
            let records = ledger.window().rows_in_sink();
            debug!(?ownership, records, "slot ownership changed");
        }
    }

    // The lease

    /// Renews the lease after a successful check that started at `began`.
    fn renew_lease(&mut self, now: Now, began: Instant, ledger: &Ledger) {
        self.lease.verify(began, now.instant);
        if self.has_drained_half_closed(ledger) {
            self.lease.doubt(now.instant);
        }
        self.warn_if_slow(now.since(began));
    }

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

    /// Suspends sending until a new check has found the slot ours.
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

    /// Ends the lease, because table `walpost.slot` records a later take-over than ours. The next
    /// check shows whether our connection is gone.
    pub fn on_fenced(&mut self, now: Now) {
        self.lease.supersede(now.instant);
        self.checks.request();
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

    // The end of the stream. A *stop* is an orderly end: it settles and confirms what it can,
    // within a grace period.

    /// Fails if the stream must be given up: the server is silent or shuts down, or a half-closed
    /// stream makes no progress. With `is_flushed`, the operating system has all status updates.
    pub fn on_tick(
        &mut self,
        now: Now,
        last_message_at: Instant,
        is_flushed: bool,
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
        // A server that shuts down waits for us, so end the stream once nothing more can be confirmed.
        let StreamState::ServerShutdown { since } = self.state else {
            return Ok(());
        };
        let has_confirmed_all = match table {
            Some(table) => ledger.window().rows() == 0 && !table.is_saving(),
            // Rows beyond the last check cannot be confirmed anyway.
            None => ledger.rows_settled_lsn() >= ledger.progress().verified_lsn(),
        };
        let is_finished = has_confirmed_all || (!may_send && ledger.window().rows_in_sink() == 0);
        let is_stop_late = |at| now.since(at) >= self.settings.shutdown_grace;
        let is_late = now.since(since) >= self.settings.server_shutdown_grace
            || self.stop_requested_at.is_some_and(is_stop_late);
        if (is_finished && is_flushed) || is_late {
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

    /// Begins a stop at a poison event, unless a stop is under way. A *poison event* is a row that can
    /// be neither delivered nor stored as a dead letter.
    pub fn on_poison(&mut self, now: Now, poison: &Poison) {
        if self.state.is_running() {
            warn!(event_id = %poison.event_id, position = %poison.position, code = %poison.code, "poison event: stopping");
            self.begin_stop(StopReason::Poison, now.instant, false);
        }
    }

    /// Returns the failure. If the server cannot decode a transaction, the next stream would fail
    /// there too. This then begins a stop instead, which settles the earlier rows and returns the
    /// failure at its end.
    pub fn on_stream_failed(
        &mut self,
        now: Now,
        failure: Failure,
        is_undecodable: bool,
    ) -> Result<(), Failure> {
        if !is_undecodable || !self.source.is_stream() || !self.state.is_running() {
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
        // A stop does not wait for topics that refuse all records, except before an undecodable
        // transaction: no later stream would last long enough to see them repaired.
        let only_closed_topics =
            self.has_stream() && ledger.window().rows() == obstacles.rows_of_closed_topics;
        let waiting = if only_closed_topics {
            ledger.window().first_from(Seq(0))
        } else {
            None
        };
        let StreamState::Stopping(stopping) = &mut self.state else {
            return Ok(None);
        };
        let facts = StopFacts {
            is_inside_transaction: ledger.in_transaction() && !self.commits.is_holding(),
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
            (_, StopReason::Poison, _) => Err(self.poison_error(obstacles.poison)),
            // Whatever began the stop, the operator must learn of the poison event.
            _ if obstacles.poison.is_some() => Err(self.poison_error(obstacles.poison)),
            (_, StopReason::Undecodable(_), _) => Err(self.end_at_undecodable(ledger)),
            (Stage::TimedOut, StopReason::Signal, _) => {
                Err(stopping::timed_out(ledger, self.standbys.awaited()))
            }
            (Stage::Done, StopReason::Signal, _) => {
                stopping::check_complete(ledger, &facts, waiting.is_some())?;
                Ok(Some(facts.reported_lsn.unwrap_or(self.start_lsn())))
            }
        }
    }

    fn poison_error(&self, poison: Option<&Poison>) -> Failure {
        let table = match self.source {
            Source::None | Source::Stream(_) => None,
            Source::Backfill(_, reason) => Some(reason),
            Source::Replay => Some(Reread::Replay),
        };
        stopping::poisoned(poison, &self.settings.slot, table)
    }

    /// Ends a stop at an undecodable transaction, and returns the failure of the stream.
    fn end_at_undecodable(&mut self, ledger: &mut Ledger) -> Failure {
        self.undecodable = Some(Undecodable {
            commit_lsn: ledger.open_commit(),
            confirmed: ledger.confirmed(),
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

    /// Returns the slot's position at the start of the stream, or zero without a slot.
    pub fn start_lsn(&self) -> Lsn {
        self.source.claim().map_or(Lsn::ZERO, |ours| ours.start_lsn)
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

    pub fn commits(&self) -> &CommitGate {
        &self.commits
    }

    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    pub fn feedback(&self) -> &Feedback {
        &self.feedback
    }
}
