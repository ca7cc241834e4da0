//! Chooses the next request to table `walpost.dead_letter`, and applies each reply. The requests are values: this file has no I/O.
//!
//! | request | its reply |
//! |---|---|
//! | `Write` stores the queued changes | settles their rows in the ledger, so that the slot can pass them |
//! | `Take` reads the next dead letters of held keys | opens them in the ledger, to be sent again |
//! | `Fetch` reads dead letters that hold no key | the same |
//! | `Poll` looks for what is due, and for what operators did | wakes keys, and updates the counts |
//!
//! Invariants: at most one request is in progress, and a failed write is repeated before any other request. So writes are stored in
//! their order, and a row leaves the ledger only when its write is durable.

use super::{
    Context, DeadLetters, Dispatched, Handled, Parts,
    copy::DeadLetterCopy,
    intake::{Intake, REPORTED_BLOCKERS},
    messages::{
        DeadLetter, DeadLetterCounts, Poll, Polled, RequestError, Requester, StoreReply,
        StoreRequest, Take, Taken, Write, WriteResult, Written,
    },
    schedule::{RequestKind, Schedule},
    write_log::WriteLog,
};
use crate::core::{
    clock::Now,
    ledger::OpenRow,
    record::{
        hold_key::{HoldKey, Release},
        relations::Relations,
    },
};

/// Borrows the state of [`DeadLetters`] for one request or one reply.
pub(in crate::core) struct Exchange<'a> {
    parts: &'a mut Parts,
    intake: &'a mut Intake,
    schedule: &'a mut Schedule,
    log: &'a mut WriteLog,
    counts: &'a mut Option<DeadLetterCounts>,
}

impl<'a> Exchange<'a> {
    pub(super) fn of(dead_letters: &'a mut DeadLetters) -> Self {
        Exchange {
            parts: &mut dead_letters.parts,
            intake: &mut dead_letters.intake,
            schedule: &mut dead_letters.schedule,
            log: &mut dead_letters.log,
            counts: &mut dead_letters.counts,
        }
    }

    /// Returns the next request, if one is due and none is in progress. `only_writes` limits the
    /// requests to those that let the slot advance.
    pub fn next_request(
        &mut self,
        cx: &mut Context,
        dispatched: Dispatched,
        only_writes: bool,
    ) -> Option<(Requester, StoreRequest)> {
        let is_overdue = self
            .schedule
            .limit_pause(cx.now, self.parts.redelivery.pauses_reading());
        // With `only_writes` no take follows, and a stop may have to read on.
        if is_overdue || only_writes {
            self.parts.redelivery.abandon_pause(&mut self.parts.held);
        }
        if !self.schedule.may_request(cx.now) {
            return None;
        }
        let mut request = self.parts.writes.take_retry().map(StoreRequest::Write);
        if request.is_none() && self.parts.writes.yields_to_reads() && !only_writes {
            request = self.next_read(cx, dispatched);
        }
        let request =
            request.or_else(|| self.parts.writes.take_batch().map(StoreRequest::Write))?;
        self.schedule.begin(request)
    }

    /// Returns the most urgent request that is not a write.
    fn next_read(&mut self, cx: &mut Context, dispatched: Dispatched) -> Option<StoreRequest> {
        if let Some(take) = self.next_take(cx, dispatched) {
            return Some(StoreRequest::Take(take));
        }
        if let Some(fetch) = self.parts.redelivery.next_fetch(cx.ledger) {
            return Some(fetch);
        }
        let is_waiting = self.parts.redelivery.needs_poll() || self.parts.writes.needs_poll();
        if let Some((after, acted_on)) = self.schedule.start_poll(cx.now, is_waiting) {
            self.parts.writes.on_poll_started();
            let closed = cx.lanes.iter().filter(|(_, lane)| lane.has_dead_letters());
            return Some(StoreRequest::Poll(Poll {
                after,
                except: self.parts.redelivery.in_flight_ids(),
                topics: closed.map(|(_, lane)| lane.name().to_owned()).collect(),
                most: i64::try_from(self.parts.settings.max_held_rows).unwrap_or(i64::MAX),
                acted_on,
                blockers: usize::from(self.parts.writes.overflows()) * REPORTED_BLOCKERS,
                tables: self.parts.held.tables(0, self.parts.reread.table()),
            }));
        }
        let (opened, keep) = (cx.lanes.take_opened(), self.parts.settings.keep_resolved);
        self.schedule.next_maintenance(cx.now, opened, keep)
    }

    pub fn next_take(&mut self, cx: &mut Context, dispatched: Dispatched) -> Option<Take> {
        let (held, writes, reread) = (&mut self.parts.held, &self.parts.writes, &self.parts.reread);
        self.parts
            .redelivery
            .next_take(cx, dispatched, held, writes, reread)
    }

    /// Applies the result of the request in progress.
    pub fn on_reply(
        &mut self,
        cx: &mut Context,
        relations: &Relations,
        dispatched: Dispatched,
        reply: Result<StoreReply, RequestError>,
    ) -> Handled {
        let mut handled = Handled::default();
        let kind = self.schedule.finish();
        let reply = match reply {
            Ok(reply) => reply,
            Err(RequestError::Fenced) => {
                handled.is_fenced = true;
                return handled;
            }
            Err(RequestError::Transient(error, writes)) => {
                let random = &mut self.parts.random;
                handled.error = Some(self.schedule.on_error(cx.now, kind, &error, random));
                self.parts.writes.retry(writes);
                match kind {
                    Some(RequestKind::Take) => self.on_taken(cx, relations, dispatched, Vec::new()),
                    Some(RequestKind::Fetch) => self.on_fetched(cx, relations, Vec::new()),
                    _ => {}
                }
                return handled;
            }
        };
        self.schedule.on_success();
        match reply {
            StoreReply::Written(written) => self.on_written(cx, &written, &mut handled),
            StoreReply::Taken(taken) => self.on_taken(cx, relations, dispatched, taken),
            StoreReply::Fetched(letters) => self.on_fetched(cx, relations, letters),
            StoreReply::Polled(polled) => self.on_polled(cx, &polled),
            StoreReply::Opened(next) => self.schedule.on_opened(next),
            StoreReply::Retired { gone, next } => self.schedule.on_retired(gone, next),
            // Only requested before a stream begins.
            StoreReply::Loaded(_) => {}
        }
        handled
    }

    /// Settles the rows whose writes are durable.
    fn on_written(&mut self, cx: &mut Context, written: &Written, handled: &mut Handled) {
        let results = written.writes.iter().zip(&written.fates);
        for (pending, (write, fate)) in self.parts.writes.finish_batch().into_iter().zip(results) {
            let noted = match fate {
                WriteResult::Written(noted) => noted.as_ref(),
                WriteResult::Refused(why) => {
                    let text = format!(
                        "walpost.dead_letter refuses it: {why}. Remove constraints and triggers that walpost did not create from that table"
                    );
                    self.intake
                        .stop_at(cx, pending.seq, "dead_letter_refused".into(), text);
                    continue;
                }
            };
            self.log.on_written(cx, pending.seq, write, noted);
            match write {
                // A poll counts every other change.
                Write::NewDeadLetter(letter) if letter.behind.is_some() => {
                    if let Some(counts) = self.counts {
                        counts.held += u64::from(noted.is_some());
                    }
                }
                Write::Return { .. } | Write::Move { .. } => {}
                _ => self.schedule.request_poll(),
            }
            let Some(row) = cx.ledger.settle_written(pending.seq, written.durable) else {
                continue;
            };
            self.on_settled(cx.now, &row, pending.key.as_ref(), write);
            if let (Write::Resolve { id }, Some(letter)) = (write, &row.letter)
                && letter.resend
            {
                self.schedule.track(cx.now, *id);
            }
            if let Some(noted) = noted.filter(|_| self.parts.settings.copies) {
                let copy = DeadLetterCopy::of_write(cx.mapper, write, &row, noted);
                handled.copies.extend(copy);
            }
            if row.letter.is_none() {
                handled.settled_rows += 1;
                handled.latest_commit = handled.latest_commit.max(Some(row.committed_at));
            }
        }
    }

    /// Updates the held keys for a row that has left the ledger after this write.
    pub fn on_settled(&mut self, now: Now, row: &OpenRow, key: Option<&HoldKey>, write: &Write) {
        if let (Write::NewDeadLetter(letter), Some(key)) = (write, key) {
            self.parts.held.on_stored(key, letter.place);
            // The outcomes of a release are queued behind such writes, up to a full ledger of them.
            self.schedule.extend_pause();
        }
        let Some(letter) = &row.letter else { return };
        self.parts.redelivery.on_settled(letter.id);
        if matches!(write, Write::Return { .. }) {
            self.parts.writes.on_held_again();
        }
        if let Some(release) = &letter.release {
            let is_open = !matches!(write, Write::Resolve { .. });
            self.parts.held.on_settled(now.instant, release, is_open);
            if !is_open {
                self.parts.redelivery.on_resolved();
                if !self.parts.redelivery.is_in_final_release() {
                    self.schedule.extend_pause();
                }
            }
        }
    }

    pub fn on_taken(
        &mut self,
        cx: &mut Context,
        relations: &Relations,
        dispatched: Dispatched,
        taken: Vec<Taken>,
    ) {
        let held = &mut self.parts.held;
        for (release, letters) in self.parts.redelivery.on_taken(cx, dispatched, held, taken) {
            self.parts.writes.on_released(letters.len());
            for letter in letters {
                self.redeliver(cx, relations, letter, Some(release.clone()));
            }
        }
    }

    pub fn on_fetched(
        &mut self,
        cx: &mut Context,
        relations: &Relations,
        letters: Vec<DeadLetter>,
    ) {
        if self.parts.redelivery.on_fetched(&letters) {
            self.schedule.request_poll();
        }
        for letter in letters {
            if !self.parts.redelivery.is_in_flight(letter.id) {
                self.redeliver(cx, relations, letter, None);
            }
        }
    }

    /// Opens a dead letter in the ledger. One whose content cannot be read fails at once.
    fn redeliver(
        &mut self,
        cx: &mut Context,
        relations: &Relations,
        letter: DeadLetter,
        release: Option<Release>,
    ) {
        if let Err((seq, fault)) = self.parts.redelivery.open(cx, relations, letter, release) {
            self.intake
                .on_redelivery_failed(self.parts, cx.ledger, seq, fault);
        }
    }

    fn on_polled(&mut self, cx: &mut Context, polled: &Polled) {
        self.parts.writes.on_polled(polled);
        self.log.on_polled(cx.now, &polled.counts);
        // The table lacks the dead letters that are still queued.
        if !self.parts.writes.has_queued() {
            cx.lanes.keep_dead_letters(&polled.closed_topics);
        }
        let (held, reread) = (&mut self.parts.held, &self.parts.reread);
        let has_fetches = self.parts.redelivery.on_polled(cx, held, reread, polled);
        self.schedule.on_polled(cx.now, polled, has_fetches);
        *self.counts = Some(polled.counts);
        self.intake.set_blockers(&polled.blockers);
    }
}
