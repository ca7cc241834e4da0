//! Slot ownership checks, the notes that go with them into `walpost.slot`, and status updates.

use std::time::Duration;

use anyhow::anyhow;
use tracing::{debug, info, warn};

use super::{state::Course, stopping::Stage};
use crate::core::{Command, Core, Now};
use crate::{
    core::{
        send::Enqueue,
        wal::{
            pgoutput::message::StatusUpdate,
            position::{Lsn, PgTime},
        },
    },
    error::{Exit, Failure, Stop},
    stop,
};

/// How far ahead of what was received positions are recorded as ours, in bytes of WAL. A slot that
/// stands beyond the record was moved or made by another program.
pub const RESERVE: u64 = 64 << 20;

/// The slot is checked this often although nothing is to be confirmed.
const IDLE_CHECK: Duration = Duration::from_secs(10);

/// Progress goes into `walpost.slot` at most this often.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// And at most this often when no row was settled.
const IDLE_PROGRESS_INTERVAL: Duration = Duration::from_secs(600);

/// Confirmed positions are reported at once, but not more often than this.
const PROGRESS_REPORTS: Duration = Duration::from_millis(20);

/// The slot is checked this soon when rows come and nothing is to be confirmed: if we were taken for a
/// synchronous standby, the application's commits would be waiting for us.
const TRAFFIC_CHECK: Duration = Duration::from_secs(2);

/// After a longer silence each status asks for a reply. A walsender that decodes a large transaction
/// reads statuses only every half of its timeout, and answers only those that ask.
const ASK_AFTER: Duration = Duration::from_secs(2);

/// With traffic a horizon is written this often.
const HORIZON_INTERVAL: Duration = Duration::from_secs(60);

/// A loop that did not turn for longer was paused with its process, or the machine was.
pub const PAUSE: Duration = Duration::from_secs(2);

/// What is to be written into `walpost.slot`, if it is still ours.
#[derive(Clone, Debug)]
pub struct Note {
    pub epoch: i64,
    /// Of the walsender that it is written for: on another server nothing is written.
    pub pid: i32,
    pub progress: Option<Progress>,
    /// Positions up to here may be confirmed once it is written.
    pub reserve: Option<Lsn>,
    /// Worth a horizon of this moment.
    pub horizon: bool,
}

impl Note {
    pub fn is_empty(&self) -> bool {
        self.progress.is_none() && self.reserve.is_none() && !self.horizon
    }
}

/// How far the publisher is.
#[derive(Clone, Debug)]
pub struct Progress {
    pub confirmed: Lsn,
    /// Of the newest settled row; `None`: no row was settled since the last progress.
    pub committed_at: Option<PgTime>,
}

/// What the side connection says of the slot.
#[derive(Debug)]
pub enum SlotNews {
    /// Slot and publication are as they must be.
    Fine(Checked),
    /// They aren't, or we may not look: no position may move.
    Broken(Stop),
    /// The connection failed.
    Unknown(anyhow::Error),
    /// The server refuses new connections because it stops (or starts).
    ServerStopping,
    /// A notification says that a publisher took the slot over and began this epoch. Any role may send one.
    TakenOver(i64),
    /// The connection was lost, and there is a new one.
    Reconnected,
}

/// What a check found.
#[derive(Clone, Debug)]
pub struct Checked {
    /// System identifier and timeline.
    pub server: (String, u32),
    /// The process that reads the slot.
    pub reader: Option<i32>,
    /// That process waits neither for WAL nor for its client.
    pub is_at_work: bool,
    pub epoch: Option<i64>,
    /// No position beyond it may be confirmed.
    pub reserved: Option<Lsn>,
    /// The last progress that was written.
    pub noted: Option<Lsn>,
    /// Where the slot stands.
    pub stands: Option<Lsn>,
    /// A transaction that changes the publication is not visible yet.
    pub is_changing: bool,
    /// Rows of a table are to be published before the stream.
    pub has_backfill: bool,
}

/// What a check under way will verify.
pub struct PendingCheck {
    boundary: Option<Lsn>,
    /// To be written with it.
    progress: Option<Progress>,
}

impl<P: Enqueue> Core<P> {
    pub(in crate::core) fn on_slot(
        &mut self,
        now: Now,
        asked: bool,
        news: SlotNews,
    ) -> Result<(), Failure> {
        let pending = self.session.pending_check.take_if(|_| asked);
        self.keep_unwritten(pending.as_ref(), &news);
        match news {
            SlotNews::Fine(found) => {
                if let Some(pending) = pending {
                    return self.on_checked(now, &pending, &found);
                }
            }
            // The event came first and says more; the next start tells of the rest.
            SlotNews::Broken(_) if self.session.course.is_poisoned() => {
                return Err(self.stopped_by_poison());
            }
            SlotNews::Broken(stop) => return Err(stop.into()),
            SlotNews::TakenOver(epoch) => {
                if epoch > self.session.epoch {
                    debug!(epoch, "notified of a take-over");
                    self.doubt(now);
                }
            }
            // A notification may have been missed meanwhile.
            SlotNews::Reconnected => self.doubt(now),
            SlotNews::Unknown(error) => {
                // What ended it may have ended the stream too, behind all that it had sent.
                self.session.lease.doubt(now.instant);
                let text = format!("slot check: {error:#}");
                if self.slot_error.is_none() {
                    warn!("{text}");
                }
                self.last_error = Some(text.clone());
                self.slot_error = Some(text);
            }
            SlotNews::ServerStopping => {
                let course = &mut self.session.course;
                if !matches!(course, Course::ServerStopping { .. }) {
                    let rows = self.ledger.rows();
                    info!(rows, "the server is stopping; releasing the slot");
                    let since = now.instant;
                    *course = Course::ServerStopping { since };
                }
            }
        }
        Ok(())
    }

    /// Nothing is sent until a check verifies ownership, which begins at once.
    fn doubt(&mut self, now: Now) {
        self.session.lease.doubt(now.instant);
        self.session.check_now = true;
    }

    fn on_checked(
        &mut self,
        now: Now,
        pending: &PendingCheck,
        found: &Checked,
    ) -> Result<(), Failure> {
        if !self.is_ours(now, found)? {
            return Ok(());
        }
        if let Some(trouble) = self.slot_error.take() {
            debug!(was = trouble, "slot checked");
        }
        if self.session.table.is_some() {
            // Only the session that holds the locks renews the right to send.
            return Ok(());
        }
        if found.has_backfill {
            return Err(Failure::Passing(anyhow!(
                "rows of a table were requested, which come before the stream"
            )));
        }
        let session = &mut self.session;
        session.course.checked(now.instant, found.reader.is_some());
        // A change that is committed and not visible yet may have left out rows below what
        // was received. The next check looks again.
        if !found.is_changing {
            self.ledger.verify_to(pending.boundary);
        }
        self.ledger.reserve(found.reserved.unwrap_or(Lsn::ZERO));
        if found.is_at_work {
            session.at_work = session.last_check_at;
        }
        session.slot_stands_at = found.stands;
        session.noted = found.noted;
        session.lease.verify(session.last_check_at, now.instant);
        if self.reads_what_is_left() {
            self.session.lease.doubt(now.instant);
        }
        self.notice_slowness(now);
        Ok(())
    }

    /// The slot must be read by our own connection or by none, in our epoch. A connection that is gone
    /// took the locks with it: another publisher may have them, and we start again as its standby.
    /// Only an epoch that changed while our connection holds the locks breaks the rules, and ends us.
    /// `false`: the next check tells.
    fn is_ours(&mut self, now: Now, found: &Checked) -> Result<bool, Failure> {
        let (slot, session) = (&self.settings.slot, &self.session);
        if found.server != session.server {
            return Err(Failure::Passing(anyhow!(
                "the connection that checks slot {slot} reached a different server than the stream"
            )));
        }
        // While a table is read, its reader is no walpost: the locks are ours.
        let reader = found.reader.filter(|_| session.table.is_none());
        if let Some(pid) = reader.filter(|pid| *pid != session.pid) {
            return Err(Failure::Passing(anyhow!(
                "slot {slot} is read by another connection (pid {pid}); ours is gone"
            )));
        }
        let superseded_at = session.lease.superseded_at();
        if found.epoch == Some(session.epoch) && superseded_at.is_none() {
            return Ok(true);
        }
        if reader.is_none() {
            let gone = anyhow!("another publisher took over slot {slot}; our connection is gone");
            self.session.lease.supersede(now.instant);
            return Err(Failure::Passing(gone));
        }
        // A connection that ends releases its locks a moment before the slot: only a second check tells.
        if superseded_at.is_none_or(|since| session.last_check_at <= since) {
            self.supersede(now);
            return Ok(false);
        }
        Err(stop!(
            Exit::Error,
            "fenced: slot {slot} has epoch {}, ours is {}, but our connection (pid {}) still holds its lock. Another program changed \
             walpost.slot; stopped sending, confirming and dead-lettering",
            found.epoch.map_or("unknown".into(), |e| e.to_string()),
            session.epoch,
            session.pid,
        )
        .into())
    }

    /// Another publisher has the next epoch. The next check says whether our connection is gone.
    pub(in crate::core) fn supersede(&mut self, now: Now) {
        self.session.lease.supersede(now.instant);
        self.session.check_now = true;
    }

    /// The row may have been locked: what could not be written is written by a later check.
    fn keep_unwritten(&mut self, pending: Option<&PendingCheck>, news: &SlotNews) {
        let Some(progress) = pending.and_then(|pending| pending.progress.as_ref()) else {
            return;
        };
        let written = match news {
            SlotNews::Fine(found) => found.noted,
            _ => None,
        };
        if written != Some(progress.confirmed) {
            self.latest_settled = self.latest_settled.max(progress.committed_at);
        }
    }

    fn notice_slowness(&mut self, now: Now) {
        let session = &mut self.session;
        let took = now.since(session.last_check_at);
        if session.lease.is_slow(took) && !std::mem::replace(&mut session.is_slow, true) {
            warn!(
                "a check of slot {} took {:.1} s, more than half of wal_sender_timeout ({:.1} s): events wait for checks and are published \
                 in bursts, or not at all. Raise wal_sender_timeout, or find what slows the server or the network",
                self.settings.slot,
                took.as_secs_f64(),
                session.wal_sender_timeout.unwrap_or_default().as_secs_f64(),
            );
        }
    }

    pub(in crate::core) fn ask_check(&mut self, now: Now) {
        if self.session.pending_check.is_some() || !self.is_check_due(now) {
            return;
        }
        let note = Note {
            epoch: self.session.epoch,
            pid: self.session.pid,
            progress: self.progress(now),
            reserve: self.reserve_wanted(),
            horizon: self.is_horizon_due(now),
        };
        let session = &mut self.session;
        session.pending_check = Some(PendingCheck {
            boundary: self.ledger.boundary(),
            progress: note.progress.clone(),
        });
        if note.horizon {
            self.rows_at_horizon = self.settled_rows;
            session.last_horizon_at = now.instant;
        }
        session.last_check_at = now.instant;
        session.check_now = false;
        session.received_at_check = self.ledger.received();
        self.commands.push(Command::Check(note));
    }

    fn is_check_due(&self, now: Now) -> bool {
        let (session, settings) = (&self.session, &self.settings);
        let since = now.since(session.last_check_at);
        let due = match &session.course {
            // The server accepts no connections.
            Course::ServerStopping { .. } => return false,
            // Each check also shows how far the slot is.
            Course::Stopping(stopping) => {
                stopping.stage == Stage::Confirming && since >= PROGRESS_REPORTS
            }
            Course::Streaming | Course::HalfClosed { .. } => {
                let wanted = self.ledger.wants_check() || self.is_held_by_reserve();
                (wanted && since >= settings.status_interval)
                    || (self.ledger.received() > session.received_at_check
                        && since >= TRAFFIC_CHECK)
            }
        };
        // Reading waits for it at the end of a repeat, also that of a stop.
        let ledger = &self.ledger;
        let holds_reading = self.sender.dead_letters.finishes_repeating(ledger)
            && ledger.verified_lsn() < ledger.boundary();
        // A check that failed, or found the publication being changed, is not repeated at once.
        let pause = match ledger.received() > session.received_at_check {
            true => crate::core::TICK,
            false => session.status_interval,
        };
        let due = due || (holds_reading && since >= pause);
        // Rows wait for it; a short `wal_sender_timeout` shortens this interval, too.
        let suspended = (!session.may(now).send && since >= session.status_interval)
            || (self.wants_to_send_what_is_left(now) && since >= PROGRESS_REPORTS);
        let silent = since >= session.status_interval
            && now.since(session.last_message_at) >= settings.receive_timeout / 2;
        session.check_now || due || suspended || silent || since >= IDLE_CHECK
    }

    /// A position is settled and checked, and beyond what is recorded as ours.
    fn is_held_by_reserve(&self) -> bool {
        let next = self.ledger.settled_lsn().min(self.ledger.verified_lsn());
        next.is_some_and(|next| next > self.ledger.reserved())
    }

    /// Worth noting: rows were settled since the last time, and the position that passes them was
    /// told to the server. Without rows, the position alone, which tells what may be removed from the
    /// tables: once behind each horizon, then seldom, as the note itself moves the position.
    fn progress(&mut self, now: Now) -> Option<Progress> {
        let confirmed = self.reported_confirmed()?;
        let (session, since) = (&self.session, now.since(self.noted_at));
        let is_due = session.course.is_stopping() || since >= PROGRESS_INTERVAL;
        let committed_at = self.latest_settled.take_if(|_| is_due);
        let is_after_horizon = self.noted_at <= session.last_horizon_at
            && now.since(session.last_horizon_at) >= PROGRESS_INTERVAL;
        let is_idle_due = session.noted < Some(confirmed)
            && (is_after_horizon || since >= IDLE_PROGRESS_INTERVAL);
        if committed_at.is_none() && !is_idle_due {
            return None;
        }
        self.noted_at = now.instant;
        Some(Progress {
            confirmed,
            committed_at,
        })
    }

    /// A horizon of this moment is of use: rows were settled since the last one, which taking over
    /// wrote at the latest. An idle publisher writes none.
    fn is_horizon_due(&self, now: Now) -> bool {
        now.since(self.session.last_horizon_at) >= HORIZON_INTERVAL
            && self.settled_rows > self.rows_at_horizon
    }

    /// Raised ahead, so that confirming seldom waits for it; `None` while enough is left.
    fn reserve_wanted(&self) -> Option<Lsn> {
        // Written by the first check of a stream: what we write ourselves must not move an idle slot later.
        if self.session.table.is_some() {
            return None;
        }
        let boundary = self.ledger.boundary().unwrap_or(self.session.began_at);
        let left = self
            .ledger
            .reserved()
            .bytes()
            .saturating_sub(boundary.bytes());
        (left < RESERVE / 2).then(|| Lsn::new(boundary.bytes() + RESERVE))
    }

    /// A process that was paused may have lost the slot meanwhile.
    pub(in crate::core) fn notice_pause(&mut self, now: Now) {
        let last = std::mem::replace(&mut self.session.last_turn_at, now.instant);
        // While a machine sleeps, only the clock on the wall goes on.
        let before = self.last_time.replace(now.time);
        // Events that came together share one moment.
        if last == now.instant && before == Some(now.time) {
            return;
        }
        let slept = before.and_then(|before| now.time.duration_since(before).try_into().ok());
        let gap = now.since(last).max(slept.unwrap_or_default());
        if gap > self.session.longest_turn {
            info!(
                seconds = gap.as_secs(),
                "this process was paused; checking that it still owns the slot"
            );
            self.doubt(now);
        }
    }

    /// Status by the timer, on progress, and at once when asked.
    pub(in crate::core) fn report(&mut self, now: Now, may_confirm: bool) {
        if !self.has_stream() || self.session.table.is_some() {
            return;
        }
        let session = &mut self.session;
        let confirmed = match may_confirm {
            true => self.ledger.confirmed(),
            false => session.reported_confirmed,
        };
        let since = now.since(session.last_status_at);
        let progress = confirmed > session.reported_confirmed && since >= PROGRESS_REPORTS;
        if !(session.reply_wanted || progress || since >= session.status_interval) {
            return;
        }
        let silence = now.since(session.last_message_at);
        // The answer lets the last position pass the last horizon: then clean-up knows of the last rows, too.
        let is_last = session.course.is_stopping();
        self.commands.push(Command::Confirm(StatusUpdate {
            received: self.ledger.received(),
            confirmed,
            reply_requested: is_last || silence >= ASK_AFTER.min(self.settings.receive_timeout / 2),
        }));
        session.last_status_at = now.instant;
        session.reported_confirmed = confirmed;
        session.reply_wanted = false;
    }
}
