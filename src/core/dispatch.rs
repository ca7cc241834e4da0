//! Moves rows from the ledger into the sink, and applies the sink's reports to them. The *ledger*
//! keeps each row that was read until it is *settled*: acknowledged by the broker, or stored as a
//! dead letter. The *sink* takes records for the broker, and reports what became of them.
//!
//! A cursor passes over the ledger once, in commit order. [`Dispatcher::send`] maps each row that it
//! reaches and offers the record to the sink. [`on_durable`] settles the row when the sink reports
//! the acknowledgement.
//!
//! A row that cannot be sent yet waits in its *lane*, the queue of its topic, so that other topics go
//! on. Waiting rows are offered again before the cursor moves. The module `unsent` decides whether a
//! row waits or becomes a dead letter.
//!
//! The parameter `cx` lends a function the ledger, the lanes and the mapper. Through it the sink also
//! learns how many rows wait.
//!
//! # Invariants
//!
//! - A waiting row before the cursor is in its lane, unless the sink has returned it and not yet
//!   asked for a rewind, or the publisher stops at or before it.
//! - A row at or after the cursor is in no lane.
//! - No row is offered from the *poison event* on, which is a row that can be neither delivered nor stored.
//!
//! # Example
//!
//! Rows 1 and 3 go to `orders`, which takes records, and row 2 to `invoices`, whose metadata has not
//! arrived. The cursor offers 1, queues 2 and offers 3. The connection breaks, and the sink returns 1
//! and 3. Once it has a new one it asks for a *rewind*: the lanes are emptied, and the cursor begins
//! again at row 1.

mod describe;
mod schema_wait;
mod unsent;

pub use self::describe::describe;
use self::unsent::{ClosedLaneLimits, Unsent};
use crate::{
    core::{
        clock::Now,
        dead_letter::{DeadLetters, Dispatched, Hold},
        lane::{Lane, LaneId, Lanes},
        ledger::{Ledger, OpenRow, RowState, Seq},
        record::{giant::Conversion, row::Origin},
        rows::{self, Context},
        settings::Settings,
        sink::{FailedAttempt, Offer, Report, Retry, Sink, Ticket},
        wal::position::{Lsn, PgTime},
    },
    fault,
};

/// The result of sending a record, for the log and the metrics.
#[derive(Debug)]
pub enum Outcome {
    Delivered(Delivered),
    Failed(Box<FailedAttempt>),
}

/// A record that the broker has acknowledged.
#[derive(Clone, Copy, Debug)]
pub struct Delivered {
    pub committed_at: PgTime,
    /// The size of the record's key and payload.
    pub sent_bytes: u64,
    pub lane: Option<LaneId>,
    /// False for a dead letter that was sent again, whose event may be days old.
    pub is_row: bool,
}

/// What became of an attempt to send a row.
enum Attempt {
    /// The row is in the sink, or is being stored as a dead letter.
    Done,
    /// The row must wait in this lane.
    LaneBusy(LaneId),
    /// All rows must wait.
    SinkFull,
    /// The publisher stops at the row.
    Poison,
}

/// Where the dispatcher has found a row.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FoundAt {
    Cursor,
    HeadOfLane,
}

impl FoundAt {
    /// Returns whether no earlier row waits in the row's lane.
    fn is_next(self, lanes: &Lanes, lane: LaneId) -> bool {
        self == FoundAt::HeadOfLane || lanes[lane].waiting().is_empty()
    }
}

pub struct Dispatcher {
    limits: ClosedLaneLimits,
    /// The rows before this one were offered or queued.
    cursor: Seq,
    /// The number of lanes that the sink was told of.
    announced_lanes: usize,
    /// A payload of more than 1 MiB is converted outside the event loop. This is that work for the
    /// row at the cursor, until the engine takes it.
    conversion: Option<(Seq, Box<Conversion>)>,
    /// Empty between calls, and kept for its capacity.
    reports: Vec<Report>,
    /// The highest commit LSN among the rows of the stream that the sink has accepted, or zero.
    last_sent: Lsn,
}

impl Dispatcher {
    pub fn new(settings: &Settings) -> Self {
        Dispatcher {
            limits: ClosedLaneLimits {
                setup_retry_for: settings.setup_retry_for,
                in_flight_rows: settings.in_flight_rows,
                in_flight_bytes: settings.in_flight_bytes,
            },
            cursor: Seq(0),
            announced_lanes: 0,
            conversion: None,
            reports: Vec::new(),
            last_sent: Lsn::ZERO,
        }
    }

    // From the ledger to the sink

    /// Moves the cursor over the rows that were read since the last call.
    pub fn dispatch_new(
        &mut self,
        cx: &mut Context<'_>,
        dead_letters: &mut DeadLetters,
        sink: &mut impl Sink,
    ) {
        while let Some(seq) = cx.ledger.window().first_from(self.cursor) {
            if !sink.is_ready() || is_poisoned(dead_letters, seq) {
                return;
            }
            if cx.ledger.window().state(seq) == Some(RowState::Waiting) {
                // The row has no lane until it is converted, so all later rows wait too.
                let window = cx.ledger.window_mut();
                if window.awaits_conversion(seq, &mut self.conversion) {
                    return;
                }
                match self.send(cx, dead_letters, sink, seq, FoundAt::Cursor) {
                    Attempt::Done => {}
                    Attempt::LaneBusy(lane) => unsent::queue(cx, lane, seq),
                    Attempt::SinkFull | Attempt::Poison => return,
                }
            }
            self.cursor = seq.next();
        }
    }

    /// Makes a row's record with `Mapper::record`, and offers it to the sink. This is the only way into
    /// the sink.
    fn send(
        &mut self,
        cx: &mut Context<'_>,
        dead_letters: &mut DeadLetters,
        sink: &mut impl Sink,
        seq: Seq,
        found_at: FoundAt,
    ) -> Attempt {
        let Some(row) = cx.ledger.window().row(seq) else {
            return Attempt::Done;
        };
        let mut record = match rows::map(cx.mapper, row) {
            Ok(record) => record,
            Err(why) => return unsent::on_unmappable(cx, dead_letters, seq, found_at, why),
        };
        let lane = cx.lanes.id(record.topic);
        self.announce_lanes(cx.lanes, sink);

        // Keep the order. A healthy row is `Free`, which says that its key has no open dead letter, and
        // no earlier row waits in its lane. Only a topic's first rows wait there, for its metadata.
        let hold = dead_letters.hold_for(row, lane, record.key);
        let is_next = found_at.is_next(cx.lanes, lane) || fault!(PassWaiting);
        if hold != Hold::Free || !is_next || !cx.lanes[lane].takes_records() {
            return Unsent::new(seq, row, lane, hold).store_or_wait(cx, dead_letters);
        }

        // Offer the record. The last three fields of its ticket are unset for a healthy row.
        let ticket = Ticket {
            seq,
            lane,
            isolate: must_go_alone(row, &cx.lanes[lane], cx.now),
            is_redelivery: row.letter.is_some(),
            giant_payload: row.giant_value(),
        };
        let offer = sink.offer(cx.now, &mut record, ticket);
        if !matches!(offer, Offer::Accepted) {
            return Unsent::new(seq, row, lane, hold).on_declined(cx, dead_letters, offer);
        }

        // The row stays in the ledger until the sink reports on it.
        if row.origin == Origin::Stream {
            self.last_sent = self.last_sent.max(row.position.commit);
        }
        let sent_bytes = record.key_and_payload_size() as u64;
        cx.mapper.shrink();
        cx.ledger.window_mut().set_in_sink(seq, lane, sent_bytes);
        if cx.mapper.is_sampled() {
            // OpenTelemetry traces this event.
            cx.ledger.window_mut().set_sampled(seq);
        }
        Attempt::Done
    }

    /// Tells the sink of each topic that a row has named for the first time.
    fn announce_lanes(&mut self, lanes: &Lanes, sink: &mut impl Sink) {
        while self.announced_lanes < lanes.len() {
            let lane = LaneId::new(self.announced_lanes);
            sink.add_lane(lane, lanes[lane].name());
            self.announced_lanes += 1;
        }
    }

    // From the sink back to the ledger

    /// Gives the sink an event of its client, such as an acknowledgement, and applies its reports.
    /// Calls `observe` for each record's result.
    pub fn handle<S: Sink>(
        &mut self,
        cx: &mut Context<'_>,
        dead_letters: &mut DeadLetters,
        sink: &mut S,
        event: S::Event,
        observe: impl FnMut(&Lanes, &Outcome),
    ) {
        sink.handle(cx.now, event, cx, &mut self.reports);
        self.apply_reports(cx, dead_letters, observe);
    }

    /// Applies what the sink has reported. A report of a row that is not in the ledger concerns an
    /// earlier stream, and is ignored.
    fn apply_reports(
        &mut self,
        cx: &mut Context<'_>,
        dead_letters: &mut DeadLetters,
        mut observe: impl FnMut(&Lanes, &Outcome),
    ) {
        let mut reports = std::mem::take(&mut self.reports);
        for report in reports.drain(..) {
            match report {
                Report::Durable(seq) => {
                    if let Some(delivered) = on_durable(cx, dead_letters, seq) {
                        observe(cx.lanes, &Outcome::Delivered(delivered));
                    }
                }
                Report::Refused {
                    seq,
                    fault,
                    partition,
                } => unsent::on_refused(cx, dead_letters, seq, *fault, partition),
                Report::Returned {
                    seq,
                    retry,
                    isolate,
                } => {
                    cx.ledger.window_mut().set_returned(seq, isolate);
                    if retry == Retry::First {
                        unsent::queue_first(cx, dead_letters, seq, self.cursor);
                    }
                }
                Report::Failed(attempt) => observe(cx.lanes, &Outcome::Failed(attempt)),
                Report::Lane {
                    lane,
                    state,
                    is_checked,
                } => {
                    cx.lanes.set_state(lane, state);
                    // After a record's failure, earlier rows may still be on their way back.
                    if is_checked {
                        unsent::empty_if_closed(cx, dead_letters, lane);
                    }
                }
                Report::Rewind => self.rewind(cx.lanes),
                Report::ClearIsolation => cx.ledger.window_mut().clear_isolation(),
            }
        }
        self.reports = reports;
    }

    // Rows that wait

    /// Does the work of one turn of the event loop: sends what can be sent, if `may_send`, and
    /// collects the sink's commands.
    pub fn turn<S: Sink>(
        &mut self,
        cx: &mut Context<'_>,
        dead_letters: &mut DeadLetters,
        sink: &mut S,
        may_send: bool,
        commands: &mut Vec<S::Command>,
    ) {
        if may_send {
            self.dispatch_waiting(cx, dead_letters, sink);
            self.dispatch_new(cx, dead_letters, sink);
            // This concerns only rows that wait for room in the table of dead letters.
            dead_letters.admit_held_rows(cx);
        }
        self.announce_lanes(cx.lanes, sink);
        sink.set_may_send(may_send);
        sink.poll(cx.now, cx, &mut self.reports, commands);
        self.apply_reports(cx, dead_letters, |_, _| {});
    }

    /// Offers the waiting rows of each lane until that lane is busy.
    fn dispatch_waiting(
        &mut self,
        cx: &mut Context<'_>,
        dead_letters: &mut DeadLetters,
        sink: &mut impl Sink,
    ) {
        for lane in (0..cx.lanes.len()).map(LaneId::new) {
            while cx.lanes[lane].has_work()
                && cx.lanes[lane].takes_records()
                && sink.is_lane_ready(lane)
            {
                let Some(seq) = unsent::next_in_lane(cx, lane) else {
                    break;
                };
                debug_assert!(seq < self.cursor, "{seq:?} waits at {:?}", self.cursor);
                if !sink.is_ready() {
                    return;
                }
                if is_poisoned(dead_letters, seq) {
                    break;
                }
                if cx.ledger.window().state(seq) == Some(RowState::Waiting) {
                    match self.send(cx, dead_letters, sink, seq, FoundAt::HeadOfLane) {
                        Attempt::Done => {}
                        Attempt::LaneBusy(_) | Attempt::Poison => break,
                        Attempt::SinkFull => return,
                    }
                }
                cx.lanes[lane].pop_front();
            }
        }
    }

    /// Runs the sink's timers, and stores rows that have waited too long for their topic as dead
    /// letters. Without `has_stream`, no further row can be read.
    pub fn tick(
        &mut self,
        cx: &mut Context<'_>,
        dead_letters: &mut DeadLetters,
        sink: &mut impl Sink,
        has_stream: bool,
    ) {
        sink.tick(cx.now, cx, &mut self.reports);
        self.apply_reports(cx, dead_letters, |_, _| {});
        self.limits.give_up_overdue(cx, dead_letters, has_stream);
    }

    /// Begins a new stream, after the ledger was emptied.
    pub fn restart(&mut self, lanes: &mut Lanes, sink: &mut impl Sink) {
        sink.restart();
        self.conversion = None;
        self.rewind(lanes);
    }

    fn rewind(&mut self, lanes: &mut Lanes) {
        lanes.clear_queues();
        self.cursor = Seq(0);
    }

    // What the engine asks

    /// Takes the conversion of a large payload, which is to run outside the event loop.
    pub fn take_conversion(&mut self) -> Option<(Seq, Box<Conversion>)> {
        self.conversion.take()
    }

    /// Returns the commit LSN of the newest event that was sent since the last call.
    pub fn take_last_sent(&mut self) -> Option<Lsn> {
        let last_sent = std::mem::replace(&mut self.last_sent, Lsn::ZERO);
        (last_sent > Lsn::ZERO).then_some(last_sent)
    }

    /// Returns whether the ledger is three quarters full, so that no batch may wait for more rows.
    pub fn is_nearly_full(&self, ledger: &Ledger) -> bool {
        let max_rows = self.limits.in_flight_rows;
        let max_bytes = self.limits.in_flight_bytes;
        ledger.window().rows() >= max_rows - max_rows / 4
            || ledger.window().bytes() >= max_bytes - max_bytes / 4
    }

    /// Returns how far the rows were dispatched, which limits the dead letters that may be sent.
    pub fn dispatched(&self, sink: &impl Sink) -> Dispatched {
        Dispatched {
            cursor: self.cursor,
            is_sink_ready: sink.is_working(),
            is_sink_serial: sink.is_serial(),
        }
    }
}

/// Settles a row that the broker has acknowledged, which lets the slot advance past it.
fn on_durable(cx: &mut Context<'_>, dead_letters: &mut DeadLetters, seq: Seq) -> Option<Delivered> {
    let row = cx.ledger.window().row(seq)?;
    if row.is_sampled {
        rows::end_span(cx.mapper, row, cx.now, None);
    }
    let delivered = Delivered {
        committed_at: row.committed_at,
        sent_bytes: row.sent_bytes,
        lane: row.lane,
        is_row: row.letter.is_none(),
    };
    if delivered.is_row {
        cx.ledger.settle(seq);
    } else {
        on_dead_letter_delivered(cx, dead_letters, seq);
    }
    Some(delivered)
}

/// Resolves a dead letter that was sent again. It is settled later, when that is written.
fn on_dead_letter_delivered(cx: &mut Context<'_>, dead_letters: &mut DeadLetters, seq: Seq) {
    let failed_before = cx.ledger.window().row(seq).filter(|row| row.has_failed());
    if let Some(&OpenRow {
        lane: Some(lane), ..
    }) = failed_before
    {
        cx.lanes[lane].on_redelivered(cx.now);
    }
    cx.ledger.on_dead_letter_delivered(seq);
    dead_letters.on_durable(cx.ledger, seq);
}

/// Returns whether the row has failed before, and so is sent in a batch of its own. Dead letters share
/// batches again once several in a row were delivered, because their cause is then repaired.
#[inline]
fn must_go_alone(row: &OpenRow, lane: &Lane, now: Now) -> bool {
    row.isolate || (row.has_failed() && !lane.is_repaired(now))
}

/// Returns whether the row is the poison event, or comes after it.
fn is_poisoned(dead_letters: &DeadLetters, seq: Seq) -> bool {
    dead_letters
        .poison()
        .is_some_and(|poison| seq >= poison.seq)
}

#[cfg(test)]
mod held_tests;
#[cfg(test)]
pub mod tests;
