//! The changes to `walpost.dead_letter` that are not durable yet, and the limit on held rows.
//!
//! A write passes `overflow` (only a held row), `queued` and `in_progress`, in the order in which it
//! was pushed to the first of them. Its row is `Storing` all the time, so the ledger bounds all three.

use std::collections::VecDeque;

use super::messages::{NewDeadLetter, Polled, Write};
use crate::{
    core::{
        ledger::{Ledger, RowState, Seq},
        record::hold_key::HoldKey,
    },
    fault,
};

/// Writes in one transaction: few enough that a slow server commits them in time.
const BATCH: usize = 500;

/// Polls before the publisher stops at `max_held_rows`. The first may miss an operator's replay.
const POLLS_BEFORE_STOP: u8 = 2;

/// The row that a write settles.
pub struct PendingWrite {
    pub seq: Seq,
    /// The key of a new dead letter.
    pub key: Option<HoldKey>,
}

pub struct WriteQueue {
    /// The most writes in one request.
    batch: usize,
    max_held_rows: u64,
    /// Held rows in the table and in the queue, without `overflow`.
    held_rows: u64,
    /// Held rows beyond `max_held_rows`.
    overflow: VecDeque<(PendingWrite, Write)>,
    queued: Vec<(PendingWrite, Write)>,
    /// The rows of the batch that was requested last.
    in_progress: Vec<PendingWrite>,
    /// The writes of that batch, if the request failed.
    retry: Option<Vec<Write>>,
    /// Whether the last request was a batch of writes.
    was_last_request: bool,
    /// Polls that are left before the publisher stops; `None` while there is room.
    polls_before_stop: Option<u8>,
    /// Whether the poll in progress began after the room ran out.
    is_polling_for_room: bool,
}

impl WriteQueue {
    pub fn new(max_held_rows: u64) -> Self {
        WriteQueue {
            batch: BATCH,
            max_held_rows,
            held_rows: 0,
            overflow: VecDeque::new(),
            queued: Vec::new(),
            in_progress: Vec::new(),
            retry: None,
            was_last_request: false,
            polls_before_stop: None,
            is_polling_for_room: false,
        }
    }

    #[cfg(test)]
    pub fn limit_batches(&mut self, writes: usize) {
        self.batch = writes;
    }

    /// Drops all writes. `held_rows` is the number in the table.
    pub fn restart(&mut self, held_rows: u64) {
        *self = WriteQueue {
            batch: self.batch,
            held_rows,
            ..WriteQueue::new(self.max_held_rows)
        };
    }

    /// Queues a change to an existing dead letter.
    pub fn push(&mut self, ledger: &mut Ledger, seq: Seq, write: Write) {
        mark_storing(ledger, seq);
        self.queued.push((PendingWrite { seq, key: None }, write));
    }

    /// Queues a new dead letter. A held row waits for room first, unless `is_unlimited`.
    pub fn push_new(
        &mut self,
        ledger: &mut Ledger,
        pending: PendingWrite,
        letter: Box<NewDeadLetter>,
        is_unlimited: bool,
    ) {
        mark_storing(ledger, pending.seq);
        let is_held = letter.behind.is_some();
        let entry = (pending, Write::NewDeadLetter(letter));
        if is_held {
            self.overflow.push_back(entry);
            self.admit(is_unlimited);
        } else {
            self.queued.push(entry);
        }
    }

    /// Queues held rows while there is room, and returns the first one that is left.
    pub fn admit(&mut self, is_unlimited: bool) -> Option<Seq> {
        while (is_unlimited || self.held_rows < self.max_held_rows)
            && let Some(entry) = self.overflow.pop_front()
        {
            self.held_rows += 1;
            self.queued.push(entry);
        }
        if self.overflow.is_empty() {
            self.polls_before_stop = None;
        }
        self.overflow.front().map(|(pending, _)| pending.seq)
    }

    pub fn queued(&self) -> impl Iterator<Item = &Write> {
        self.queued.iter().map(|(_, write)| write)
    }

    pub fn has_queued(&self) -> bool {
        !self.queued.is_empty()
    }

    pub fn overflows(&self) -> bool {
        !self.overflow.is_empty()
    }

    /// Returns whether more than `writes` are queued, or a held row waits for room.
    pub fn is_longer_than(&self, writes: usize) -> bool {
        self.overflows() || self.queued.len() > writes
    }

    /// Returns whether another kind of request may go first. Call it once for each request.
    ///
    /// Writes have priority. But rows of a held key can arrive as fast as they are written, and the
    /// key would never be released, so new dead letters alternate with other requests. The outcome of
    /// a redelivery never waits: the table would show that dead letter in its old state.
    pub fn yields_to_reads(&mut self) -> bool {
        let was_last_request = std::mem::take(&mut self.was_last_request);
        let is_new = |write: &Write| matches!(write, Write::NewDeadLetter(_));
        self.queued.is_empty() || (was_last_request && self.queued().all(is_new))
    }

    /// Returns the writes for the next transaction.
    pub fn take_batch(&mut self) -> Option<Vec<Write>> {
        if self.queued.is_empty() {
            return None;
        }
        self.was_last_request = true;
        let count = self.queued.len().min(self.batch);
        let (rows, writes): (Vec<_>, Vec<_>) = self.queued.drain(..count).unzip();
        self.in_progress.extend(rows);
        Some(writes)
    }

    /// Returns the rows of the batch that is durable now, in the order of its writes.
    pub fn finish_batch(&mut self) -> Vec<PendingWrite> {
        std::mem::take(&mut self.in_progress)
    }

    /// Keeps the writes of a failed request. They are requested again before anything else.
    pub fn retry(&mut self, writes: Option<Vec<Write>>) {
        self.retry = writes.filter(|_| !fault!(ForgetWrites));
    }

    pub fn take_retry(&mut self) -> Option<Vec<Write>> {
        self.retry.take()
    }

    pub fn held_rows(&self) -> u64 {
        self.held_rows
    }

    /// Returns whether one more held row would be queued at once.
    pub fn has_room(&self, is_unlimited: bool) -> bool {
        is_unlimited || (self.held_rows < self.max_held_rows && self.overflow.is_empty())
    }

    /// Returns how many more rows a closed lane with this many dead letters may store. Closed lanes
    /// fill only half of `max_held_rows`: rows that arrive during their release need room too.
    pub fn room_for_closed_lane(&self, dead_letters: u64) -> u64 {
        let half = self.max_held_rows.div_ceil(2);
        let for_lane = self.max_held_rows.saturating_sub(dead_letters);
        for_lane.min(half.saturating_sub(self.held_rows))
    }

    /// Starts the countdown of polls unless it is running. Returns whether a poll is left.
    pub fn await_room(&mut self) -> bool {
        *self.polls_before_stop.get_or_insert(POLLS_BEFORE_STOP) > 0
    }

    pub fn needs_poll(&self) -> bool {
        self.polls_before_stop.is_some_and(|polls| polls > 0)
    }

    pub fn on_poll_started(&mut self) {
        self.is_polling_for_room = self.polls_before_stop.is_some();
    }

    /// Takes the number of held rows from the table, where operators may have changed it.
    pub fn on_polled(&mut self, polled: &Polled) {
        let is_held =
            |write: &&Write| matches!(write, Write::NewDeadLetter(new) if new.behind.is_some());
        self.held_rows = polled.counts.held + self.queued().filter(is_held).count() as u64;
        // A poll counts only if it has seen all replays: a later one could make room.
        if polled.next.is_none() && std::mem::take(&mut self.is_polling_for_room) {
            self.polls_before_stop = self.polls_before_stop.map(|polls| polls.saturating_sub(1));
        }
    }

    /// Makes room for the dead letters that were taken for redelivery.
    pub fn on_released(&mut self, letters: usize) {
        self.held_rows = self.held_rows.saturating_sub(letters as u64);
    }

    /// Counts a released row that is back in the table.
    pub fn on_held_again(&mut self) {
        self.held_rows += 1;
    }
}

/// A row has one write: the first one settles it, so a second would be stored unnoticed.
fn mark_storing(ledger: &mut Ledger, seq: Seq) {
    let state = ledger.window().row(seq).map(|row| row.state);
    debug_assert_ne!(state, Some(RowState::Storing), "a second write for {seq:?}");
    ledger.window_mut().set_state(seq, RowState::Storing);
}
