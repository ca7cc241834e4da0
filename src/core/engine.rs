//! The publisher's state machine. It performs no I/O: call [`Engine::begin`] for each stream,
//! [`Engine::handle`] or [`Engine::handle_sink`] for each event, then [`Engine::turn`] once for the
//! events that arrived together, and execute the commands that it returns.
//!
//! The engine decides nothing itself. It routes each event to the part that owns the decision:
//!
//! | part | decides |
//! |---|---|
//! | [`Session`] | whether to read, send and confirm; when to check the slot; when a stop is done |
//! | [`StreamReader`], [`TableReader`] | which rows enter the [`Ledger`] |
//! | [`Dispatcher`] | which row is offered to the [`Sink`] next |
//! | [`DeadLetters`] | what happens to a row that cannot be delivered, and to the rows of its key |
//!
//! A record goes straight into the sink: there is no command, channel or allocation for it.
//!
//! # Example
//!
//! A transaction inserts one row and ends at 0/500.
//!
//! 1. `handle` gets three frames. The insert opens a row in the ledger, which is offered to the
//!    sink at once. The commit records the boundary 0/500.
//! 2. `handle_sink` gets the acknowledgement, which settles the row.
//! 3. `turn` returns [`Command::Check`], and `handle` gets the result: the slot is still ours, and
//!    the publication is intact.
//! 4. `turn` returns [`Command::Confirm`] with 0/500.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::anyhow;
use bytes::Bytes;
use tracing::{info, warn};

use crate::{
    base::error::Failure,
    core::{
        clock::Now,
        dead_letter::{
            Context, DeadLetters, TableReread,
            copy::DeadLetterCopy,
            messages::{
                DeadLetterCounts, OwnDeadLetters, RequestError, SlotOwner, StoreReply, StoreRequest,
            },
        },
        dispatch::{Dispatcher, Outcome},
        lane::Lanes,
        ledger::{ConfirmedLsn, Ledger, Seq},
        record::{
            empty_parts::EmptyPart,
            giant::{Conversion, Converted},
            mapper::Mapper,
            mapping::Mapping,
            schemas::cache::{Answer, Cache, Lookup, News},
            span::Span,
        },
        session::{
            Obstacles, Session, Start,
            checks::SlotNews,
            notes::Note,
            standbys::StandbyReport,
            stopping::{self, Undecodable},
            stream::{FollowUp, StreamReader},
            table::{Reached, TableReader, TableRow},
        },
        settings::Settings,
        sink::{Counters, Notice, Sink},
        wal::{pgoutput::message::StatusUpdate, position::Lsn},
    },
    fault,
};

/// With more open rows, one wake-up serves many acknowledgements anyway.
const FEW_ROWS: usize = 100;

/// An input from PostgreSQL, a task or a timer. Each message of the stream is one, so large
/// variants are boxed.
pub enum Event {
    /// The body of one CopyData message of the stream.
    Frame(Bytes),
    /// The server sent a warning on the stream, which may concern the slot.
    Warning,
    /// The stream ended. `by_content`: the server failed at a transaction, and would fail again.
    StreamFailed { failure: Failure, by_content: bool },
    /// The next row of the table.
    Row(TableRow),
    /// The table has no more rows.
    TableEnd,
    /// The connection that holds the slot's locks has answered a statement that began at this time.
    Locked(Instant),
    /// [`Command::NoteRows`] has completed.
    RowsNoted,
    /// News from the monitor connection. `asked`: it is the result of [`Command::Check`].
    Slot { asked: bool, news: Box<SlotNews> },
    /// The result of [`Command::Letters`].
    Letters(Box<Result<StoreReply, RequestError>>),
    /// The result of [`Command::Convert`].
    Converted(Seq, Box<Converted>),
    /// The result of one of [`Engine::schema_lookups`].
    Schema(Box<Answer>),
    /// A signal requests a stop.
    Stop,
    /// Arrives each [`TICK`](crate::core::clock::TICK). `heard`: when the stream last delivered any
    /// bytes. `is_sent`: the operating system has accepted all status updates.
    Tick { heard: Instant, is_sent: bool },
}

/// Work for the driver. `C` is the sink's [`Sink::Command`].
pub enum Command<C> {
    /// Send a standby status update.
    Confirm(StatusUpdate),
    /// Write the note, then check the slot and the publication. One is in flight at a time.
    Check(Note),
    /// Save the table's progress. One is in flight at a time.
    NoteRows(Reached),
    /// Run a request on the table of dead letters. One is in flight at a time.
    Letters(SlotOwner, StoreRequest),
    /// Convert this row's giant payload, off the loop.
    Convert(Seq, Box<Conversion>),
    /// Publish a copy of a dead letter.
    Copy(DeadLetterCopy),
    /// Pass this to the sink's I/O half.
    Sink(C),
}

/// The engine's state, for the driver's loop, probes and metrics.
pub struct Status<'a> {
    /// The stream can still be read and written.
    pub has_stream: bool,
    pub is_stop_requested: bool,
    /// The slot was not seen past all rows that were read, so our next stream repeats some.
    pub has_unconfirmed_rows: bool,
    /// Rows settled since the start of the process.
    pub settled_rows: u64,
    /// The position in the last status update.
    pub reported_lsn: Option<Lsn>,
    /// The start of the last check that found the slot ours.
    pub verified_at: Instant,
    /// Since when sending is forbidden.
    pub suspended_since: Option<Instant>,
    /// When the server last sent anything.
    pub last_message_at: Instant,
    /// Why the slot cannot be checked.
    pub slot_error: Option<&'a str>,
    /// Why the sink accepts no records.
    pub sink_error: Option<&'a str>,
    pub sink_error_since: Option<Instant>,
    /// Why dead letters cannot be written.
    pub dead_letter_error: Option<&'a str>,
    /// `None` until the table of dead letters was polled.
    pub dead_letter_counts: Option<DeadLetterCounts>,
    pub held_keys: usize,
}

/// What has happened since the last [`Engine::take_activity`].
pub struct Activity {
    /// A recent error of a check, of the dead letters or of the sink.
    pub error: Option<String>,
    /// Rows that `walpost.quiet()` left out.
    pub quiet_rows: u64,
    /// Events of `walpost.emit` that this publisher does not take.
    pub untaken_messages: u64,
    pub dropped_headers: u64,
    /// The number of rows whose time was later than their commit, and the table of one of them.
    pub times_ahead: Option<(u64, Arc<Mapping>)>,
    pub sink: Counters,
    /// The class and the code of each failed event.
    pub failures: Vec<(&'static str, String)>,
}

/// What a stream leaves behind.
pub struct StreamEnd {
    /// The highest position that it may have confirmed.
    pub confirmed: Lsn,
    /// Set if it ended at a transaction that the server cannot decode.
    pub undecodable: Option<Undecodable>,
}

/// The open rows, on which both the dispatcher and the dead letters work.
struct OpenRows {
    ledger: Ledger,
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
    /// Empty between turns; kept for its capacity.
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
        Engine {
            stream: StreamReader::new(mappings),
            table: None,
            rows: OpenRows {
                ledger: Ledger::new(settings.in_flight_rows, settings.in_flight_bytes),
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

    /// Starts a stream, or a table. The open rows of the last one are dropped: they are read again.
    pub fn begin(&mut self, now: Now, start: Start) {
        let OpenRows { ledger, lanes, .. } = &mut self.rows;
        ledger.keep_settled(self.session.is_continued_by(&start));
        ledger.restart(start.confirmed, start.reserved);
        self.session.restart(now, &start);
        if let Some(OwnDeadLetters { loaded, .. }) = &start.letters
            && loaded.has_writes_without_rows()
            && !fault!(PassResolved)
        {
            ledger.progress_mut().rely_on_dead_letters(loaded.durable);
        }
        if let Some(delivered) = start.delivered {
            let letters = start.letters.as_ref();
            ledger.skip_delivered(
                delivered,
                letters.map_or(Lsn::ZERO, |own| own.loaded.durable),
            );
        }
        self.stream
            .restart(start.tables, start.types, start.quiet_key);
        self.dispatcher.restart(lanes, &mut self.sink);
        let table = start.table.map(|table| {
            let reread = TableReread {
                outbox: table.shape.mapping.table.to_string(),
                letters: table.letters,
            };
            (TableReader::new(table.shape, table.reason), reread)
        });
        let (reader, reread) = table.unzip();
        self.table = reader;
        let relations = self.stream.relations();
        self.dead_letters
            .restart(lanes, relations, start.letters, reread);
    }

    /// Ends the stream or the table. Another publisher may take over until the next one begins.
    pub fn end(&mut self) -> StreamEnd {
        let ledger = &mut self.rows.ledger;
        StreamEnd {
            undecodable: self.session.end(ledger),
            confirmed: ledger.confirmed().map_or(Lsn::ZERO, ConfirmedLsn::lsn),
        }
    }

    /// Handles one event. An error ends the stream.
    pub fn handle(&mut self, now: Now, event: Event) -> Result<(), Failure> {
        self.session.detect_pause(now);
        match event {
            Event::Frame(frame) => return self.on_frame(now, frame),
            Event::Warning => self.session.request_check(),
            Event::StreamFailed {
                failure,
                by_content,
            } => return self.session.on_stream_failed(now, failure, by_content),
            Event::Row(row) => self.on_table_row(now, row),
            Event::TableEnd => self.table.iter_mut().for_each(TableReader::on_end),
            Event::Locked(began) => self.session.on_locks_verified(now, began),
            Event::RowsNoted => self.table.iter_mut().for_each(TableReader::on_saved),
            Event::Slot { asked, news } => {
                let (ledger, poison) = (&mut self.rows.ledger, self.dead_letters.poison());
                return self.session.on_slot_news(now, asked, *news, ledger, poison);
            }
            Event::Letters(reply) => self.on_dead_letter_reply(now, *reply),
            Event::Converted(seq, converted) => {
                self.rows.ledger.window_mut().set_converted(seq, *converted)
            }
            Event::Schema(answer) => self.on_schema(now, *answer),
            Event::Stop => self.session.request_stop(now),
            Event::Tick { heard, is_sent } => return self.on_tick(now, heard, is_sent),
        }
        Ok(())
    }

    /// Handles one event of the sink's I/O half, and calls `observe` for each record that the
    /// event shows as delivered or failed.
    pub fn handle_sink(
        &mut self,
        now: Now,
        event: S::Event,
        mut observe: impl FnMut(&Lanes, &Outcome),
    ) {
        let (cx, session) = (&mut self.rows.context(now), &mut self.session);
        let observe = |lanes: &Lanes, outcome: &Outcome| {
            if let Outcome::Delivered(record) = outcome {
                // The event of a dead letter may be weeks old, so its time is no sign of progress.
                session.on_settled(1, record.is_row.then_some(record.committed_at));
            }
            observe(lanes, outcome);
        };
        self.dispatcher
            .handle(cx, &mut self.dead_letters, &mut self.sink, event, observe);
    }

    /// Appends the commands that follow from the present state. They must be executed even if the
    /// result is an error. Returns the slot's position when a stop or a table is done.
    pub fn turn(
        &mut self,
        now: Now,
        commands: &mut Vec<Command<S::Command>>,
    ) -> Result<Option<Lsn>, Failure> {
        commands.extend(self.copies.drain(..).map(Command::Copy));
        match self.sink.take_notice() {
            Some(Notice::HasFenced) => self.session.doubt_and_check(now),
            Some(Notice::Broken(reason)) => return Err(Failure::Transient(anyhow!(reason))),
            None => {}
        }
        let may = self.session.begin_turn(now, &self.rows.ledger);
        if may.read {
            self.retry_pending_row(now)?;
        }
        self.dispatch(now, may.send, commands);
        if let Some(poison) = self.dead_letters.poison() {
            self.session.on_poison(now, poison);
        }
        if let Some(table) = &mut self.table {
            let reached = table.next_save(&self.rows.ledger, &self.dead_letters);
            commands.extend(reached.map(Command::NoteRows));
        }
        if may.write {
            commands.extend(self.next_dead_letter_request(now));
        }
        let ledger = &mut self.rows.ledger;
        let ends_repeat = self.dead_letters.is_finishing_repeat(ledger);
        let check = self.session.next_check(now, ledger, ends_repeat);
        commands.extend(check.map(Command::Check));
        let update = self.session.next_status_update(now, ledger, may.write);
        commands.extend(update.map(Command::Confirm));
        self.poll_end(now)
    }

    /// Returns the lookups of schemas that are to start now. Called after each turn, if a table has
    /// schemas. `refresh`: the interval at which a cached one is looked up again.
    pub fn schema_lookups(&mut self, now: Now, refresh: Duration) -> Vec<Lookup> {
        for warning in self.rows.mapper.take_schema_warnings() {
            warn!("{}; {}", warning.text, warning.fix);
        }
        let next_row = self.rows.ledger.window().next_seq().0;
        let schemas = self.rows.mapper.schemas_mut();
        schemas.lookups(now, next_row, refresh)
    }

    /// Returns whether the next message of the stream, or row of the table, may be handled now.
    pub fn is_reading(&self, now: Now) -> bool {
        let ledger = &self.rows.ledger;
        !self.stream.has_pending()
            && self.table.as_ref().is_none_or(TableReader::wants_row)
            && ledger.window().has_room(0)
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

    /// Returns the OID of a table that the stream has described since the last call, and whether
    /// its rows are published.
    pub fn take_described(&mut self) -> Option<(u32, bool)> {
        self.stream.take_described()
    }

    pub fn status(&self, now: Now) -> Status<'_> {
        let (session, sink) = (&self.session, self.sink.status(now));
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
        self.dispatcher.describe(cx, &self.sink, seq)
    }

    /// Returns the error with which the process ends if it gives up the rows in flight.
    pub fn abort(&self, why: &str) -> Failure {
        stopping::unconfirmed(&self.rows.ledger, why)
    }

    /// Records that the slot was seen at `lsn`, or advanced to it, after the stream ended.
    pub fn slot_advanced(&mut self, lsn: Lsn) {
        self.session.on_slot_advanced(lsn);
    }

    /// Forgets the failures that tripped the circuit breaker, because an operator has resumed.
    pub fn reset_circuit_breaker(&mut self) {
        self.dead_letters.reset_circuit_breaker();
    }

    /// Turns off the redelivery of dead letters, for a replay.
    pub fn store_only(&mut self) {
        self.dead_letters.store_only();
    }

    /// Sets whether sampled events get spans, which [`Engine::take_spans`] must collect after each turn.
    pub fn set_records_spans(&mut self, records_spans: bool) {
        self.rows.mapper.set_records_spans(records_spans);
    }

    pub fn take_spans(&mut self) -> Vec<Span> {
        self.rows.mapper.take_spans()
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

    fn on_frame(&mut self, now: Now, frame: Bytes) -> Result<(), Failure> {
        let (ledger, dead_letters) = (&mut self.rows.ledger, &mut self.dead_letters);
        match self.stream.on_frame(now, frame, ledger, dead_letters)? {
            FollowUp::Nothing => {}
            FollowUp::Dispatch => self.dispatch_new(now),
            FollowUp::SendStatus => self.session.request_status_update(),
        }
        Ok(())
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

    fn on_table_row(&mut self, now: Now, row: TableRow) {
        if let Some(table) = &mut self.table
            && table.on_row(now, row, &mut self.rows.ledger, &mut self.dead_letters)
        {
            self.dispatch_new(now);
        }
    }

    /// Tries again the row that did not fit in the ledger.
    fn retry_pending_row(&mut self, now: Now) -> Result<(), Failure> {
        if let Some(frame) = self.stream.take_pending() {
            self.on_frame(now, frame)?;
        }
        if let Some(row) = self.table.as_mut().and_then(TableReader::take_pending) {
            self.on_table_row(now, row);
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

    /// Offers all rows that can be sent, and collects the sink's commands.
    fn dispatch(&mut self, now: Now, may_send: bool, commands: &mut Vec<Command<S::Command>>) {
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

    /// Returns how late the next rows are, or zero if none may be read soon.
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

    fn next_dead_letter_request(&mut self, now: Now) -> Option<Command<S::Command>> {
        let is_ending =
            self.session.is_stopping() || self.table.as_ref().is_some_and(TableReader::is_ending);
        // Before an undecodable transaction, redelivery goes on: rows may wait for it, and no later
        // stream would last long enough.
        let only_writes = is_ending && self.session.has_stream();
        let dispatched = self.dispatcher.dispatched(&self.sink);
        let cx = &mut self.rows.context(now);
        let (owner, request) =
            self.dead_letters
                .exchange()
                .next_request(cx, dispatched, only_writes)?;
        Some(Command::Letters(owner, request))
    }

    fn on_dead_letter_reply(&mut self, now: Now, reply: Result<StoreReply, RequestError>) {
        let dispatched = self.dispatcher.dispatched(&self.sink);
        let (cx, relations) = (&mut self.rows.context(now), self.stream.relations());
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

    fn on_tick(&mut self, now: Now, heard: Instant, is_sent: bool) -> Result<(), Failure> {
        // While reading is paused, messages wait in the socket: that is no silence.
        let heard = if self.is_reading(now) {
            heard
        } else {
            now.instant
        };
        let (ledger, table) = (&self.rows.ledger, self.table.as_ref());
        self.session.on_tick(now, heard, is_sent, ledger, table)?;
        if self.session.must_withdraw(now) {
            self.sink.withdraw();
        }
        let (cx, has_stream) = (&mut self.rows.context(now), self.session.has_stream());
        self.dispatcher
            .tick(cx, &mut self.dead_letters, &mut self.sink, has_stream);
        Ok(())
    }

    /// Returns the slot's position if the table or a stop is done.
    fn poll_end(&mut self, now: Now) -> Result<Option<Lsn>, Failure> {
        let table = self.table.as_ref();
        if table.is_some_and(TableReader::has_ended) {
            return Ok(Some(self.session.start_lsn()));
        }
        if !self.session.is_stopping() {
            return Ok(None);
        }
        // The first receipt after a doubt has no row that would keep the stop waiting.
        let is_committing = self.sink.is_working() && !self.sink.is_ready();
        let obstacles = Obstacles {
            poison: self.dead_letters.poison(),
            rows_in_closed_lanes: self.rows.lanes.waiting_closed(),
            locked_out: self.sink.status(now).locked_out,
            is_saving_progress: is_committing || table.is_some_and(TableReader::is_saving),
        };
        self.session
            .poll_stop(now, &mut self.rows.ledger, &obstacles)
    }
}

#[cfg(test)]
mod tests;
