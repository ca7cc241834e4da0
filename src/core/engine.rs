//! The publisher's state machine. It performs no I/O. A *driver* calls [`Engine::begin`] for each
//! stream, and [`Engine::handle`] or [`Engine::handle_sink`] for each event. After the events that
//! arrived together it calls [`Engine::turn`] once, and executes the commands that this returns. Such
//! a pass of its loop is a *turn*.
//!
//! The engine routes each event to the part that owns the decision, and answers the questions that
//! concern several parts, such as whether the next message may be read:
//!
//! | part | job |
//! |---|---|
//! | [`StreamReader`] | Puts each row of the replication stream into the ledger |
//! | [`Ledger`] | Keeps each row until it is *settled*: acknowledged by the broker, or stored as a dead letter |
//! | [`Dispatcher`] | Maps the ledger's rows to records, and offers them to the sink |
//! | [`Sink`] | Sends records to the broker, and reports its acknowledgements |
//! | [`Session`] | Has the slot checked, and decides which LSN is reported to the server |
//! | [`DeadLetters`] | Stores a row that cannot be delivered, and the later rows of its key |
//! | [`TableReader`] | Takes the place of the stream during a backfill or a replay |
//!
//! A record is passed to the sink by a call: there is no command, channel or allocation for it.
//!
//! # Example
//!
//! A transaction inserts one row and ends at 0/500.
//!
//! 1. `handle` gets three frames. The insert puts a row into the ledger, which is offered to the
//!    sink at once. The commit tells the ledger that 0/500 lies between two transactions.
//! 2. `handle_sink` gets the acknowledgement, which settles the row.
//! 3. `turn` returns [`Command::Check`], and `handle` gets the result: the slot is still ours, and
//!    the publication is intact.
//! 4. `turn` returns [`Command::Confirm`] with 0/500.

mod messages;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::anyhow;
use bytes::Bytes;
use tracing::{info, warn};

pub use self::messages::{Activity, Command, Event, Status, StreamEnd};
use crate::{
    base::error::Failure,
    core::{
        clock::Now,
        dead_letter::{
            DeadLetters, TableReread,
            copy::DeadLetterCopy,
            messages::{RequestError, StoreReply},
        },
        dispatch::{self, Dispatcher, Outcome},
        lane::Lanes,
        ledger::{ConfirmedLsn, Entries, Ledger, Seq},
        quiet,
        record::{
            column_types::Types,
            empty_parts::EmptyPart,
            mapper::Mapper,
            mapping::Mapping,
            row::Reread,
            schemas::cache::{Answer, Cache, Lookup, News},
            shape::Shape,
            span::Span,
        },
        rows::Context,
        session::{
            Session,
            commit_gate::HeldCommit,
            standbys::StandbyReport,
            start::{OwnedSlot, Start},
            stopping::{self, Obstacles},
            table::{Requested, TableReader, TableRow},
        },
        settings::Settings,
        sink::{Notice, Sink},
        stream_reader::{FollowUp, StreamReader},
        wal::position::Lsn,
    },
    fault,
};

/// With more open rows, one wake-up serves many acknowledgements anyway.
const FEW_ROWS: usize = 100;

/// The rows that are not settled yet, on which both the dispatcher and the dead letters work.
struct OpenRows {
    ledger: Ledger,
    /// A queue for each topic, in which rows wait while that topic takes no records.
    lanes: Lanes,
    mapper: Mapper,
}

impl OpenRows {
    fn context(&mut self, now: Now) -> Context<'_> {
        Context {
            now,
            ledger: &mut self.ledger,
            lanes: &mut self.lanes,
            mapper: &mut self.mapper,
        }
    }
}

/// Publishes one slot to one sink. It outlives each stream.
pub struct Engine<S: Sink> {
    session: Session,
    stream: StreamReader,
    /// Set while a table is read instead of the stream.
    table: Option<TableReader>,
    rows: OpenRows,
    dispatcher: Dispatcher,
    dead_letters: DeadLetters,
    sink: S,
    /// Empty between turns, and kept for its capacity.
    sink_commands: Vec<S::Command>,
    /// Copies of dead letters that the next turn returns.
    copies: Vec<DeadLetterCopy>,
    dead_letter_error: Option<String>,
}

impl<S: Sink> Engine<S> {
    pub fn new(
        now: Now,
        settings: Settings,
        mappings: Vec<Arc<Mapping>>,
        sink: S,
        dead_letters: DeadLetters,
    ) -> Self {
        let ledger = Ledger::new(settings.in_flight_rows, settings.in_flight_bytes);
        let ledger = ledger.with_entries(Entries::new(&mappings));
        Engine {
            stream: StreamReader::new(mappings),
            table: None,
            rows: OpenRows {
                ledger,
                lanes: Lanes::default(),
                mapper: Mapper::default(),
            },
            dispatcher: Dispatcher::new(&settings),
            dead_letters,
            sink,
            sink_commands: Vec::new(),
            copies: Vec::new(),
            dead_letter_error: None,
            session: Session::new(now.instant, settings),
        }
    }

    // The path of a row

    /// Handles one event. An error ends the stream.
    pub fn handle(&mut self, now: Now, event: Event) -> Result<(), Failure> {
        self.session.detect_pause(now);
        match event {
            Event::Frame(frame) => self.on_frame(now, frame)?,
            Event::Warning => self.session.request_check(),
            Event::StreamFailed {
                failure,
                is_undecodable,
            } => {
                self.session
                    .on_stream_failed(now, failure, is_undecodable)?;
            }
            Event::Monitor { is_reply, news } => {
                let ledger = &mut self.rows.ledger;
                let poison = self.dead_letters.poison();
                self.session
                    .on_monitor_news(now, is_reply, *news, ledger, poison)?;
            }
            Event::Stop => self.session.request_stop(now),
            Event::Tick {
                last_received_at,
                is_flushed,
            } => self.on_tick(now, last_received_at, is_flushed)?,
            Event::DeadLetters(reply) => self.on_dead_letter_reply(now, *reply),
            Event::Converted(seq, converted) => {
                self.rows.ledger.window_mut().set_converted(seq, *converted);
            }
            Event::Schema(answer) => self.on_schema(now, *answer),
            Event::Row(row) => self.on_table_row(now, row),
            Event::TableEnd => self.table.iter_mut().for_each(TableReader::on_end),
            Event::LocksVerified(began) => self.session.on_locks_verified(now, began),
            Event::ProgressSaved => {
                self.rows.ledger.entries_mut().on_stored();
                self.table.iter_mut().for_each(TableReader::on_saved);
            }
        }
        Ok(())
    }

    /// Reads one message of the replication stream.
    fn on_frame(&mut self, now: Now, frame: Bytes) -> Result<(), Failure> {
        let ledger = &mut self.rows.ledger;
        let admit = |xid| self.session.admit_transaction(now, xid);
        match self
            .stream
            .on_frame(now, frame, ledger, &mut self.dead_letters, admit)?
        {
            FollowUp::Nothing => {}
            FollowUp::Dispatch => self.dispatch_new(now),
            FollowUp::SendStatus => self.session.request_status_update(),
            FollowUp::CheckPublication(commit) => self.session.on_table_described(commit),
        }
        Ok(())
    }

    /// Offers a new row at once, while it is still in the processor's cache.
    fn dispatch_new(&mut self, now: Now) {
        if self.session.permissions(now).send {
            let cx = &mut self.rows.context(now);
            self.dispatcher
                .dispatch_new(cx, &mut self.dead_letters, &mut self.sink);
        }
    }

    /// Handles one event of the broker's client, such as an acknowledgement. Calls `observe` for each
    /// record that the event shows as delivered or failed.
    pub fn handle_sink(
        &mut self,
        now: Now,
        event: S::Event,
        mut observe: impl FnMut(&Lanes, &Outcome),
    ) {
        let cx = &mut self.rows.context(now);
        let observe = |lanes: &Lanes, outcome: &Outcome| {
            if let Outcome::Delivered(record) = outcome {
                // The event of a dead letter may be weeks old, so its time is no sign of progress.
                self.session
                    .on_settled(1, record.is_row.then_some(record.committed_at));
            }
            observe(lanes, outcome);
        };
        self.dispatcher
            .handle(cx, &mut self.dead_letters, &mut self.sink, event, observe);
    }

    /// Appends the commands that follow from the present state. They must be executed even if the
    /// result is an error. Returns the slot's position when an orderly stop or a table is done.
    pub fn turn(
        &mut self,
        now: Now,
        commands: &mut Vec<Command<S::Command>>,
    ) -> Result<Option<Lsn>, Failure> {
        // Only dead letters and exactly-once delivery leave such work from the last events.
        commands.extend(self.copies.drain(..).map(Command::Copy));
        self.apply_sink_notice(now)?;

        // Send the rows that could not be sent when they were read.
        let may = self.session.begin_turn(now, &self.rows.ledger);
        if may.read {
            self.retry_pending_row(now)?;
        }
        self.dispatch(now, may.send, commands);

        // Without failed rows or a backfill, this only polls the table of dead letters now and then.
        if let Some(poison) = self.dead_letters.poison() {
            self.session.on_poison(now, poison);
        }
        commands.extend(self.next_progress_save());
        if may.write {
            commands.extend(self.next_dead_letter_request(now));
        }

        // Have the settled LSN checked, and confirm the one that was checked before. `may.write` ends
        // when another publisher takes over, and `reading_waits` is true only after a backfill.
        let ledger = &mut self.rows.ledger;
        let reading_waits = self.dead_letters.is_finishing_repeat(ledger);
        let check = self.session.next_check(now, ledger, reading_waits);
        commands.extend(check.map(Command::Check));
        // The monitor serves its requests in order, and the lease depends on the check.
        if self.session.begin_snapshot(now) {
            commands.push(Command::Snapshot);
        }
        let update = self.session.next_status_update(now, ledger, may.write);
        commands.extend(update.map(Command::Confirm));
        self.poll_end(now)
    }

    /// Returns when the next turn is needed even without an event. A tick could come too late for it.
    pub fn next_turn_at(&self) -> Option<Instant> {
        self.session.snapshot_due_at()
    }

    /// Tries again the row that did not fit in the ledger, or whose commit was not visible.
    fn retry_pending_row(&mut self, now: Now) -> Result<(), Failure> {
        if let Some(frame) = self.stream.take_pending() {
            self.on_frame(now, frame)?;
        }
        if let Some(row) = self.table.as_mut().and_then(TableReader::take_pending) {
            self.on_table_row(now, row);
        }
        Ok(())
    }

    /// Offers all rows that can be sent, and collects the sink's commands.
    fn dispatch(&mut self, now: Now, may_send: bool, commands: &mut Vec<Command<S::Command>>) {
        // After a backfill, the stream repeats some of its rows. New rows are read once those are done.
        self.dead_letters.end_repeat(&self.rows.ledger);
        self.sink.set_lag(self.lag(now));
        self.dispatcher.turn(
            &mut self.rows.context(now),
            &mut self.dead_letters,
            &mut self.sink,
            may_send,
            &mut self.sink_commands,
        );
        if let Some((seq, conversion)) = self.dispatcher.take_conversion() {
            commands.push(Command::Convert(seq, conversion));
        }
        commands.extend(self.sink_commands.drain(..).map(Command::Sink));
    }

    /// Returns how late the next rows are, or zero if none may be read soon. The sink collects late
    /// rows into larger batches.
    fn lag(&self, now: Now) -> Duration {
        let is_flowing = self.is_reading(now)
            && self.session.has_stream()
            && !self.session.is_stopping()
            && !self.dispatcher.is_nearly_full(&self.rows.ledger);
        match &self.table {
            _ if !is_flowing => Duration::ZERO,
            Some(_) => Duration::MAX,
            None => self.stream.lag(),
        }
    }

    /// Returns whether the next message of the stream, or row of the table, may be handled now. While
    /// nothing fails, that depends only on the room in the ledger.
    pub fn is_reading(&self, now: Now) -> bool {
        let ledger = &self.rows.ledger;
        !self.stream.has_pending()
            && self.table.as_ref().is_none_or(TableReader::wants_row)
            && ledger.window().has_room(0)
            // A table's entries are stored only at the end of a range, so reading must reach that.
            && !(ledger.entries().is_full() && self.table.as_ref().is_none_or(TableReader::is_saving))
            && !self.dead_letters.pauses_reading(ledger)
            && self.session.may_read_next(now, ledger)
    }

    /// Returns whether acknowledgements may wait for the next row or tick, which saves a wake-up for
    /// each. That holds while they only settle rows: no row, dead letter, span or stop waits for one.
    pub fn may_defer_acknowledgements(&self, now: Now) -> bool {
        let window = self.rows.ledger.window();
        window.rows() <= FEW_ROWS
            && window.rows() == window.rows_in_sink()
            && self.table.is_none()
            && self.session.is_streaming()
            && self.is_reading(now)
            && !self.dead_letters.is_redelivering()
            && !self.rows.mapper.records_spans()
            && !self.sink.awaits_acknowledgement()
    }

    /// Runs the timers of the session, the sink and the topics' queues.
    fn on_tick(
        &mut self,
        now: Now,
        last_received_at: Instant,
        is_flushed: bool,
    ) -> Result<(), Failure> {
        // While reading is paused, messages wait in the socket: that is no silence.
        let last_message_at = if self.is_reading(now) {
            last_received_at
        } else {
            now.instant
        };
        let table = self.table.as_ref();
        self.session
            .on_tick(now, last_message_at, is_flushed, &self.rows.ledger, table)?;
        if self.session.must_withdraw(now) {
            // Another publisher may have the slot, and unsent records would arrive behind its own.
            self.sink.withdraw();
        }
        let cx = &mut self.rows.context(now);
        let has_stream = self.session.has_stream();
        self.dispatcher
            .tick(cx, &mut self.dead_letters, &mut self.sink, has_stream);
        Ok(())
    }

    // The beginning and the end of a stream

    /// Starts a stream, or a table. The open rows of the last one are dropped: they are read again.
    pub fn begin(&mut self, now: Now, start: Start) {
        let continues = self.session.is_continued_by(&start);
        self.rows.ledger.keep_settled(continues);
        self.session.restart(now, &start);
        self.dispatcher
            .restart(&mut self.rows.lanes, &mut self.sink);
        self.table = None;
        match start {
            Start::Stream { slot, quiet_key } => self.begin_at_slot(slot, quiet_key, None),
            Start::Backfill { slot, table } => {
                let table = self.begin_table(table);
                self.begin_at_slot(slot, None, Some(table));
            }
            Start::Replay(shape) => self.begin_replay(shape),
        }
    }

    /// Resets the ledger to the slot's position, and takes over the slot's stored dead letters.
    fn begin_at_slot(
        &mut self,
        slot: OwnedSlot,
        quiet_key: Option<quiet::Key>,
        table: Option<TableReread>,
    ) {
        let (_, timeline) = slot.server;
        self.rows.mapper.set_timeline(timeline);
        let OpenRows { ledger, lanes, .. } = &mut self.rows;
        ledger.restart(slot.confirmed, slot.reserved);
        // The slot must not pass an earlier stream's dead letters before the standby servers have them.
        let stored = slot.dead_letters.as_ref().map(|own| &own.loaded);
        let written_before = stored.map_or(Lsn::ZERO, |stored| stored.durable);
        if stored.is_some_and(|stored| stored.has_writes_without_rows()) && !fault!(PassResolved) {
            ledger.progress_mut().rely_on_dead_letters(written_before);
        }
        if let Some(delivered) = slot.delivered {
            ledger.skip_delivered(delivered, written_before);
        }
        self.stream.restart(slot.tables, slot.types, quiet_key);
        let relations = self.stream.relations();
        self.dead_letters
            .restart(lanes, relations, slot.dead_letters, table);
    }

    /// Ends the stream or the table. Another publisher may take over until the next one begins.
    pub fn end(&mut self) -> StreamEnd {
        let ledger = &mut self.rows.ledger;
        StreamEnd {
            undecodable: self.session.end(ledger),
            confirmed: ledger.confirmed().map_or(Lsn::ZERO, ConfirmedLsn::lsn),
        }
    }

    /// Returns the slot's position if the table or an orderly stop is done.
    fn poll_end(&mut self, now: Now) -> Result<Option<Lsn>, Failure> {
        let table = self.table.as_ref();
        if table.is_some_and(TableReader::has_ended) {
            return Ok(Some(self.session.start_lsn()));
        }
        if !self.session.is_stopping() {
            return Ok(None);
        }
        // With exactly-once delivery, a Kafka transaction may be committing although no row is open.
        let is_committing = self.sink.is_working() && !self.sink.is_ready();
        let obstacles = Obstacles {
            poison: self.dead_letters.poison(),
            rows_of_closed_topics: self.rows.lanes.waiting_closed(),
            locked_out: self.sink.status(now).locked_out,
            is_saving_progress: is_committing || table.is_some_and(TableReader::is_saving),
        };
        self.session
            .poll_stop(now, &mut self.rows.ledger, &obstacles)
    }

    /// Returns the error with which the process ends if it gives up the rows in flight.
    pub fn abort(&self, why: &str) -> Failure {
        stopping::unconfirmed(&self.rows.ledger, why)
    }

    /// Records that the slot was seen at `lsn`, or advanced to it, after the stream ended.
    pub fn slot_advanced(&mut self, lsn: Lsn) {
        self.session.on_slot_advanced(lsn);
    }

    // Backfills and replays

    /// Reads `table` instead of the stream. Returns what the dead letters must know of it.
    fn begin_table(&mut self, table: Requested) -> TableReread {
        let outbox = table.shape.mapping.table.to_string();
        self.table = Some(TableReader::new(table.shape, table.reason));
        TableReread {
            outbox,
            letters: table.letters,
        }
    }

    /// Reads a table without a slot, and so without stored dead letters.
    fn begin_replay(&mut self, shape: Arc<Shape>) {
        let table = self.begin_table(Requested {
            shape,
            reason: Reread::Replay,
            letters: Vec::new(),
        });
        self.rows.ledger.restart(Lsn::ZERO, Lsn::ZERO);
        self.stream.restart(Vec::new(), Types::default(), None);
        let relations = self.stream.relations();
        self.dead_letters
            .begin_replay(&mut self.rows.lanes, relations, table);
    }

    fn on_table_row(&mut self, now: Now, row: TableRow) {
        if let Some(table) = &mut self.table
            && table.on_row(now, row, &mut self.rows.ledger, &mut self.dead_letters)
        {
            self.dispatch_new(now);
        }
    }

    fn next_progress_save(&mut self) -> Option<Command<S::Command>> {
        let table = self.table.as_mut()?;
        let reached = table.next_save(&self.rows.ledger, &self.dead_letters)?;
        let entries = self.rows.ledger.entries_mut().begin_store();
        Some(Command::SaveProgress(reached, entries))
    }

    // Dead letters, schemas and exactly-once delivery

    fn next_dead_letter_request(&mut self, now: Now) -> Option<Command<S::Command>> {
        let is_ending =
            self.session.is_stopping() || self.table.as_ref().is_some_and(TableReader::is_ending);
        // At the end, dead letters are only written, and none is sent again. The exception is a stream
        // that the server cannot decode further: rows may wait for them, and no later stream would last.
        let only_writes = is_ending && self.session.has_stream();
        let dispatched = self.dispatcher.dispatched(&self.sink);
        let cx = &mut self.rows.context(now);
        let (requester, request) =
            self.dead_letters
                .exchange()
                .next_request(cx, dispatched, only_writes)?;
        Some(Command::DeadLetters(requester, request))
    }

    fn on_dead_letter_reply(&mut self, now: Now, reply: Result<StoreReply, RequestError>) {
        let dispatched = self.dispatcher.dispatched(&self.sink);
        let cx = &mut self.rows.context(now);
        let relations = self.stream.relations();
        let handled = self
            .dead_letters
            .exchange()
            .on_reply(cx, relations, dispatched, reply);
        if handled.is_fenced {
            self.session.on_fenced(now);
        }
        self.session
            .on_settled(handled.settled_rows, handled.latest_commit);
        self.copies.extend(handled.copies);
        if handled.error.is_some() {
            self.dead_letter_error = handled.error;
        }
    }

    /// Forgets the failures that tripped the circuit breaker, because an operator has resumed.
    pub fn reset_circuit_breaker(&mut self) {
        self.dead_letters.reset_circuit_breaker();
    }

    /// Returns the lookups of schemas that are to start now. A cached schema is looked up again
    /// after `refresh`. Call this after each turn, if a table has schemas.
    pub fn schema_lookups(&mut self, now: Now, refresh: Duration) -> Vec<Lookup> {
        for warning in self.rows.mapper.take_schema_warnings() {
            warn!("{}; {}", warning.text, warning.fix);
        }
        let next_row = self.rows.ledger.window().next_seq().0;
        let schemas = self.rows.mapper.schemas_mut();
        schemas.lookups(now, next_row, refresh)
    }

    #[cold]
    fn on_schema(&mut self, now: Now, answer: Answer) {
        match self.rows.mapper.schemas_mut().on_answer(now, answer) {
            Some(News::Found {
                title,
                ends_failure,
            }) => {
                info!("using {title}");
                if ends_failure {
                    self.rows.lanes.on_schema_found();
                }
            }
            Some(News::Failed(text)) => warn!("{text}"),
            None => {}
        }
    }

    /// Applies what a sink with transactions has found out. Other sinks have no notices.
    fn apply_sink_notice(&mut self, now: Now) -> Result<(), Failure> {
        match self.sink.take_notice() {
            Some(Notice::HasFenced) => self.session.doubt_and_check(now),
            Some(Notice::Broken(reason)) => return Err(Failure::Transient(anyhow!(reason))),
            None => {}
        }
        Ok(())
    }

    // Status and metrics

    /// Returns the OID of a table that the stream has described since the last call, and whether
    /// its rows are published.
    pub fn take_described(&mut self) -> Option<(u32, bool)> {
        self.stream.take_described()
    }

    pub fn status(&self, now: Now) -> Status<'_> {
        let session = &self.session;
        let sink = self.sink.status(now);
        Status {
            has_stream: session.has_stream(),
            is_stop_requested: session.is_stop_requested(),
            has_unconfirmed_rows: session.has_unconfirmed_rows(&self.rows.ledger),
            settled_rows: session.settled_rows(),
            reported_lsn: session.feedback().reported_lsn(),
            verified_at: session.lease().verified_at(),
            suspended_since: session.suspended_since(),
            last_message_at: session.feedback().last_message_at(),
            slot_error: session.slot_error(),
            sink_error: sink.trouble,
            sink_error_since: sink.trouble_since,
            dead_letter_error: self.dead_letters.error(),
            dead_letter_counts: self.dead_letters.counts(),
            held_keys: self.dead_letters.held_keys(),
        }
    }

    /// Returns the transaction whose events wait for the synchronous standby, if there is one.
    pub fn held_commit(&self) -> Option<HeldCommit> {
        self.session.commits().awaited()
    }

    pub fn standby_report(&self, now: Now) -> StandbyReport {
        self.session.standby_report(now)
    }

    /// Returns what has happened since the last call, and logs the mapper's warnings about topics.
    pub fn take_activity(&mut self) -> Activity {
        for part in self.rows.mapper.take_empty_parts() {
            warn!("{part}; {}", EmptyPart::FIX);
        }
        let error = self.session.take_error().or(self.dead_letter_error.take());
        Activity {
            error: error.or(self.sink.take_error()),
            quiet_rows: self.stream.take_quiet_rows(),
            untaken_messages: self.stream.take_untaken_messages(),
            dropped_headers: self.rows.mapper.take_dropped_headers(),
            times_ahead: self.rows.mapper.take_times_ahead(),
            sink: self.sink.take_counters(),
            failures: self.dead_letters.take_failures(),
        }
    }

    /// Describes an open row and what it waits for.
    pub fn describe_row(&mut self, now: Now, seq: Seq) -> Option<String> {
        let cx = &mut self.rows.context(now);
        dispatch::describe(cx, &self.sink, seq)
    }

    /// Sets whether sampled events get spans, which [`Engine::take_spans`] must collect after each turn.
    pub fn set_records_spans(&mut self, records_spans: bool) {
        self.rows.mapper.set_records_spans(records_spans);
    }

    pub fn take_spans(&mut self) -> Vec<Span> {
        self.rows.mapper.take_spans()
    }

    /// See [`Dispatcher::take_last_sent`].
    pub fn take_last_sent(&mut self) -> Option<Lsn> {
        self.dispatcher.take_last_sent()
    }

    pub fn ledger(&self) -> &Ledger {
        &self.rows.ledger
    }

    pub fn lanes(&self) -> &Lanes {
        &self.rows.lanes
    }

    pub fn dead_letters(&self) -> &DeadLetters {
        &self.dead_letters
    }

    pub fn schemas(&self) -> &Cache {
        self.rows.mapper.schemas()
    }

    pub fn sink(&self) -> &S {
        &self.sink
    }

    pub fn sink_mut(&mut self) -> &mut S {
        &mut self.sink
    }
}

#[cfg(test)]
mod tests;
