//! A stop in progress: read the open transaction to its end, and on to where the slot may pass the last dead letters, if half of the
//! grace period suffices; wait for Kafka, confirm, and wait until the server's slot shows it.

use std::time::{Duration, Instant};

use anyhow::anyhow;
use tracing::warn;

use super::{state::Course, table::Reading};
use crate::core::{Core, Now};
use crate::{
    core::{
        ledger::{ConfirmedLsn, Ledger, Seq, row_count},
        record::row::Reread,
        send::Enqueue,
        wal::position::Lsn,
    },
    error::{Exit, Failure},
    stop,
};

#[derive(Debug)]
pub enum Why {
    /// SIGTERM or SIGINT.
    Signal,
    /// A row that can never be delivered: nothing more is sent from it on.
    Poison,
    /// The server cannot decode a transaction. It ends the stream there each time, at once behind the rows
    /// before it. Those are settled and confirmed all the same, or each attempt would send them again.
    Undecodable(Failure),
}

#[derive(Debug)]
pub struct Stopping {
    pub why: Why,
    began: Instant,
    grace: Duration,
    /// The stream may still be read.
    reads: bool,
    pub stage: Stage,
}

/// How far a stop has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The open transaction is read to its end, and what keeps the slot before dead letters.
    Reading,
    /// Rows that can be delivered are not settled yet.
    Flushing,
    /// All is settled: check, confirm, wait until the server's slot shows it.
    Confirming,
    Done,
    /// The grace period ended first.
    TimedOut,
}

/// What a stream that ended at such a transaction left behind.
pub struct Undecodable {
    /// Commit record of the transaction; `None` when the server failed before it named one.
    pub commit_lsn: Option<Lsn>,
    /// All before it is settled and checked.
    pub settled: Option<ConfirmedLsn>,
    /// The same beyond dead letters that hold `settled` back, and how far standbys must have the log for that.
    pub past_letters: Option<(ConfirmedLsn, Lsn)>,
}

/// What the server was told, and what its slot shows.
struct Reported {
    confirmed: Option<Lsn>,
    stands: Option<Lsn>,
    /// How far a table was read is being written down.
    is_noting: bool,
}

/// A stop that ended here would leave rows that the next stream sends again.
pub(in crate::core) fn must_read_on(ledger: &Ledger) -> bool {
    ledger.in_transaction() || ledger.is_held_back()
}

impl Stopping {
    pub fn new(why: Why, began: Instant, grace: Duration, reads: bool) -> Self {
        let stage = match reads {
            true => Stage::Reading,
            false => Stage::Flushing,
        };
        Stopping {
            why,
            began,
            grace,
            reads,
            stage,
        }
    }

    pub fn is_reading(&self) -> bool {
        self.stage == Stage::Reading
    }

    /// `stuck`: the oldest row that nothing settles before the stop ends.
    fn next_stage(
        &mut self,
        now: Now,
        ledger: &Ledger,
        stuck: Option<Seq>,
        reported: &Reported,
    ) -> Stage {
        let elapsed = now.since(self.began);
        self.reads &= stuck.is_none() && elapsed < self.grace / 2;
        if elapsed >= self.grace {
            return Stage::TimedOut;
        }
        let oldest = ledger.first_from(Seq(0));
        let flushed = oldest.is_none_or(|seq| stuck.is_some_and(|stuck| seq >= stuck));
        let settled_lsn = match self.why {
            Why::Undecodable(_) => ledger.settled_to(),
            Why::Signal | Why::Poison => ledger.settled_lsn(),
        };
        if self.reads && must_read_on(ledger) {
            Stage::Reading
        } else if !flushed {
            Stage::Flushing
        } else if reported.is_noting {
            Stage::Confirming
        } else if matches!(self.why, Why::Undecodable(_))
            && settled_lsn <= ledger.verified_lsn()
            && settled_lsn.is_none_or(|f| f <= ledger.reserved())
        {
            // A stream that ended tells the server nothing: the slot is advanced by SQL.
            Stage::Done
        } else if settled_lsn <= ledger.verified_lsn()
            && reported.confirmed == settled_lsn
            && settled_lsn.is_none_or(|f| reported.stands >= Some(f))
        {
            Stage::Done
        } else {
            Stage::Confirming
        }
    }
}

impl<P: Enqueue> Core<P> {
    fn stop(&mut self, why: Why, began: Instant, reading: bool) {
        let grace = self.settings.shutdown_grace;
        self.session.course = Course::Stopping(Stopping::new(why, began, grace, reading));
    }

    /// A signal asked for it. While the server stops, that comes first.
    pub(in crate::core) fn notice_stop(&mut self) {
        if let Some(began) = self.session.stop_requested
            && self.session.course.goes_on()
        {
            let reading = matches!(self.session.course, Course::Streaming);
            self.stop(Why::Signal, began, reading);
        }
    }

    pub(in crate::core) fn notice_poison(&mut self, now: Now) {
        if self.session.course.goes_on()
            && let Some(poison) = self.sender.poison()
        {
            warn!(event_id = %poison.event_id, position = %poison.position, code = %poison.code, "poison event: stopping");
            self.stop(Why::Poison, now.instant, false);
        }
    }

    /// What can be settled is settled first if the next stream would fail at the same place.
    pub(in crate::core) fn on_stream_failed(
        &mut self,
        now: Now,
        failure: Failure,
        by_content: bool,
    ) -> Result<(), Failure> {
        if !by_content || self.session.table.is_some() || !self.session.course.goes_on() {
            return Err(failure);
        }
        self.stop(Why::Undecodable(failure), now.instant, false);
        self.session.check_now = true;
        Ok(())
    }

    /// Where the slot stands once a stop is done; one that could not be finished is an error with its exit
    /// code.
    pub(in crate::core) fn stopped(&mut self, now: Now) -> Result<Option<Lsn>, Failure> {
        let poison = self.sender.poison().map(|poison| poison.seq);
        // Before an undecodable transaction no stream lasts long enough to ask for the topics again, so this one waits.
        let waits = self.waits_for_topics().filter(|_| self.has_stream());
        let session = &mut self.session;
        let Course::Stopping(stopping) = &mut session.course else {
            return Ok(None);
        };
        let reported = Reported {
            confirmed: session.reported_confirmed.map(ConfirmedLsn::lsn),
            stands: session.slot_stands_at,
            is_noting: session.table.as_ref().is_some_and(Reading::is_noting),
        };
        stopping.stage = stopping.next_stage(now, &self.ledger, poison.or(waits), &reported);
        match (stopping.stage, &stopping.why) {
            // What is in flight will not arrive, however long the grace period is.
            (Stage::Reading | Stage::Flushing, Why::Signal) if self.kafka.is_locked_out(now) => {
                Err(self.unconfirmed("kafka refuses the login"))
            }
            (Stage::Reading | Stage::Flushing | Stage::Confirming, _) => Ok(None),
            (_, Why::Poison) => Err(self.stopped_by_poison()),
            // Whatever began the stop, the event is what the operator has to know.
            _ if poison.is_some() => Err(self.stopped_by_poison()),
            (_, Why::Undecodable(_)) => Err(self.stopped_by_undecodable()),
            (Stage::Done, Why::Signal) if waits.is_some() => {
                Err(self.unconfirmed("their topics do not accept records"))
            }
            (Stage::Done, Why::Signal) if self.ledger.in_transaction() => {
                Err(self.unconfirmed("half of the grace period passed inside a transaction"))
            }
            (Stage::Done, Why::Signal) if self.ledger.is_held_back() => Err(stop!(
                Exit::Grace,
                "stopped before the stream had come to where the last dead letters were written; the next `walpost run` sends the rows behind them once more"
            )
            .into()),
            (Stage::Done, Why::Signal) => Ok(Some(reported.confirmed.unwrap_or(session.began_at))),
            (Stage::TimedOut, Why::Signal) => Err(self.unconfirmed("the grace period ended")),
        }
    }

    /// The oldest row, if all rows wait for topics that don't accept records.
    fn waits_for_topics(&self) -> Option<Seq> {
        let all = self.ledger.rows() == self.sender.topics.waiting_closed();
        self.ledger.first_from(Seq(0)).filter(|_| all)
    }

    fn stopped_by_undecodable(&mut self) -> Failure {
        let settled = self.ledger.confirmed();
        let letters_end = self.ledger.release_letters();
        let past = self.ledger.confirmed().filter(|past| Some(*past) > settled);
        self.undecodable = Some(Undecodable {
            commit_lsn: self.ledger.open_commit(),
            settled,
            past_letters: past.map(|past| (past, letters_end)),
        });
        match std::mem::replace(&mut self.session.course, Course::Streaming) {
            Course::Stopping(Stopping {
                why: Why::Undecodable(failure),
                ..
            }) => failure,
            _ => Failure::Passing(anyhow!("internal error: the stream ended without an error")),
        }
    }

    pub fn unconfirmed(&self, why: &str) -> Failure {
        stop!(
            Exit::Grace,
            "stopped with {} in flight and not confirmed ({why}); the next `walpost run` continues from there",
            row_count(self.ledger.rows()),
        )
        .into()
    }

    pub(in crate::core) fn stopped_by_poison(&self) -> Failure {
        let poison = self
            .sender
            .poison()
            .map(ToString::to_string)
            .unwrap_or_default();
        let slot = &self.settings.slot;
        let reason = self.session.table.as_ref().map(Reading::reason);
        match reason {
            None => stop!(
                Exit::Policy,
                "{poison}. Slot {slot} stays before it: repair the cause, then run `walpost resume`, or start `walpost run` again if it ended"
            ),
            Some(Reread::Replay) => stop!(
                Exit::Policy,
                "{poison}. Repair the cause and replay the rows again"
            ),
            Some(_) => stop!(
                Exit::Policy,
                "{poison}. Repair the cause, then run `walpost resume`, or start `walpost run` again if it ended: it goes on with the rows of the table from there"
            ),
        }
        .into()
    }

    /// A server that stops waits for us, so the stream ends once nothing more can be confirmed.
    pub(in crate::core) fn give_up_stopping_server(
        &mut self,
        now: Now,
        is_sent: bool,
    ) -> Result<(), Failure> {
        let Course::ServerStopping { since } = self.session.course else {
            return Ok(());
        };
        // What the last check covers may still be confirmed; the rest is sent again.
        let covered = match &self.session.table {
            Some(table) => self.ledger.rows() == 0 && !table.is_noting(),
            None => self.ledger.settled_lsn() >= self.ledger.verified_lsn(),
        };
        let covered = covered || (!self.session.may(now).send && self.ledger.enqueued() == 0);
        let is_late = now.since(since) >= self.settings.server_shutdown_grace
            || self
                .session
                .stop_requested
                .is_some_and(|since| now.since(since) >= self.settings.shutdown_grace);
        if (covered && is_sent) || is_late {
            return Err(Failure::Passing(anyhow!(
                "the server is shutting down; released the slot with {} unconfirmed rows",
                self.ledger.rows()
            )));
        }
        Ok(())
    }
}
