//! The event loop around the engine. It passes events from the row source, the sink and the helper
//! tasks to the engine, and executes the engine's commands. It decides nothing itself.
//!
//! No branch of the loop waits for a broker or for SQL. A full sink leaves its rows in the ledger,
//! other tasks run the checks and write the dead letters, and status updates continue while reading
//! is paused.

use std::{sync::Arc, time::Instant};

use anyhow::anyhow;
use jiff::Timestamp;
use tokio::{
    task::JoinSet,
    time::{Interval, MissedTickBehavior, interval},
};
use tokio_postgres::error::SqlState;

use super::{
    observer::Observer,
    source::{Input, RowSource},
};
use crate::{
    base::error::{Exit, Failure, Stop},
    config::{Config, mappings},
    core::{
        Command, Engine, Event, Now, OwnDeadLetters, Settings, Start, TICK, Undecodable,
        dead_letter::{
            DeadLetters,
            messages::{RequestError, SlotOwner, StoreReply, StoreRequest},
        },
        receipt::{Delivered, Run, Subject},
        record::{
            catalogue::CatalogueTable, column_types::Types, mapping::Mapping, relations::Relations,
        },
        sink::Sink,
        wal::position::Lsn,
    },
    dead_letters::writer::DeadLetterWriter,
    observe::{metrics::Metrics, snapshot::State, spans},
    os::{memory, shutdown::Shutdown},
    postgres::{
        client::server_error::ServerError,
        slot::{monitor::Monitor, publication::Missed},
    },
    registry::Source,
    sink::{self, SinkIo},
};

/// The most items that are read from the source before the sink's events are polled again.
const READ_BATCH: usize = 512;

/// In events a second. Below this rate the wake-ups for acknowledgements cost little, and each is handled at once.
const BUSY_FROM: f64 = 100.0;

/// The engine with its I/O. It outlives each stream, and so do the sink's connections.
pub struct Driver<Io: SinkIo> {
    config: Arc<Config>,
    engine: Engine<Io::Sink>,
    io: Io,
    writer: DeadLetterWriter,
    observer: Observer,
    ticks: Interval,
    /// The rate at the last tick was at least [`BUSY_FROM`].
    is_busy: bool,
    /// `None`: no table has schemas.
    schemas: Option<Source>,
    /// Lookups of schemas and conversions of giant payloads, also those that earlier streams left.
    tasks: JoinSet<Event>,
    /// The task that asks whether the brokers answer. It is never removed from the set.
    contact: JoinSet<()>,
    /// The highest position that the last stream may have confirmed.
    confirmed: Lsn,
    undecodable: Option<Undecodable>,
    /// What [`Driver::read_receipts`] has left for the next stream: its producer, and the dead letters
    /// to resolve. A start that fails leaves them to be replaced.
    started: Option<sink::Event<Io>>,
    receipted: Option<Vec<Run>>,
}

impl<Io: SinkIo> Driver<Io> {
    /// For `replay`, whose writer reports dead letters instead of storing them.
    pub fn announce_no_dead_letters(&mut self) {
        self.observer.announce_no_dead_letters();
    }

    /// Opens the sink. Fails if its client rejects the configuration, but not at an outage.
    pub fn new(
        config: Arc<Config>,
        state: Arc<State>,
        metrics: Arc<Metrics>,
        mappings: Vec<Arc<Mapping>>,
        writer: DeadLetterWriter,
    ) -> anyhow::Result<Self> {
        let copy_metrics = metrics.clone();
        let on_copy_failure = Box::new(move |code: &str| copy_metrics.copy_failure(code));
        let (sink, io) = Io::open(config.clone(), clock(), on_copy_failure)?;
        let dead_letters = config.dead_letters.settings(&config.delivery);
        let dead_letters = DeadLetters::new(clock(), dead_letters, rand::random());
        let (sink_name, not_ready_after) = (Io::Sink::NAME, config.http.not_ready_after);
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let has_schemas = mappings.iter().any(|mapping| mapping.schemas.is_some());
        Ok(Driver {
            schemas: has_schemas.then(|| Source::new(&config)),
            engine: Engine::new(clock(), settings(&config), mappings, sink, dead_letters),
            observer: Observer::new(state, metrics, sink_name, io.fixes(), not_ready_after),
            io,
            writer,
            ticks,
            is_busy: false,
            tasks: JoinSet::new(),
            contact: JoinSet::new(),
            confirmed: Lsn::ZERO,
            undecodable: None,
            started: None,
            receipted: None,
            config,
        })
    }

    /// Starts to watch the brokers, once. While none answers, the process is neither ready nor a
    /// healthy standby.
    pub fn contact_brokers(&mut self) {
        if !self.contact.is_empty() {
            return;
        }
        let contact = self.observer.contact(Io::address(&self.config));
        let watch = self.io.contact(Box::new(move |news| contact.report(news)));
        self.contact.spawn(watch);
    }

    /// Publishes until the source fails, a stop has drained, or a table is done. Returns the slot's
    /// position.
    pub async fn run(
        &mut self,
        mut source: impl RowSource,
        start: Start,
        monitor: &mut Monitor,
        shutdown: &Shutdown,
    ) -> Result<Lsn, Failure> {
        self.run_and_keep(&mut source, start, monitor, shutdown)
            .await
    }

    /// The same, but leaves the source open, with the locks that it holds.
    pub async fn run_and_keep(
        &mut self,
        source: &mut impl RowSource,
        start: Start,
        monitor: &mut Monitor,
        shutdown: &Shutdown,
    ) -> Result<Lsn, Failure> {
        // A check that an earlier stream started proves nothing about this one.
        monitor.discard_check().await?;
        self.io.resume().await;
        let now = clock();
        match self.started.take() {
            Some(event) => self.on_sink_event(now, event),
            None => self.observer.count_repeats(self.engine.ledger()),
        }
        self.observer.begin(now);
        self.engine.set_records_spans(spans::is_on());
        self.engine.begin(now, start);
        let result = self.run_loop(source, Some(monitor), shutdown).await;
        let end = self.engine.end();
        (self.confirmed, self.undecodable) = (end.confirmed, end.undecodable);
        // Another publisher may take over now, and unsent records would arrive behind its records.
        self.io.suspend(self.engine.sink_mut());
        self.observer.end(&mut self.engine, clock());
        result
    }

    /// Publishes all rows of the source, without checks of a slot. Dead letters are never retried.
    pub async fn run_without_slot(
        &mut self,
        source: &mut impl RowSource,
        start: Start,
    ) -> Result<(), Failure> {
        self.engine.store_only();
        self.engine.begin(clock(), start);
        let never = Shutdown::default();
        self.run_loop(source, None, &never).await.map(drop)
    }

    async fn run_loop(
        &mut self,
        source: &mut impl RowSource,
        mut monitor: Option<&mut Monitor>,
        shutdown: &Shutdown,
    ) -> Result<Lsn, Failure> {
        let mut commands = Vec::new();
        loop {
            let now = clock();
            let done = self.engine.turn(now, &mut commands);
            for command in commands.drain(..) {
                self.execute(command, source, &mut monitor);
            }
            self.look_up_schemas(now);
            self.engine.take_spans().into_iter().for_each(spans::export);
            self.observer.turn(&mut self.engine, now);
            if let Some(confirmed) = done? {
                return Ok(confirmed);
            }
            let (reading, status) = (self.engine.is_reading(now), self.engine.status(now));
            let (has_stream, is_stop_requested) = (status.has_stream, status.is_stop_requested);
            let may_defer = self.is_busy && self.engine.may_defer_acknowledgements(now);
            self.io.set_may_defer(may_defer);
            tokio::select! {
                biased; // The order is the priority: what frees memory comes before what takes it.
                () = shutdown.forced.cancelled() => return Err(self.engine.abort("second stop signal")),
                () = shutdown.requested.cancelled(), if !is_stop_requested => self.handle(Event::Stop)?,
                event = self.io.next_event() => self.on_sink_events(event),
                reply = self.writer.answer(), if !self.writer.is_free() => self.handle(Event::Letters(Box::new(reply)))?,
                Some(done) = self.tasks.join_next() => self.handle(done.expect("a task does not panic"))?,
                _ = self.ticks.tick() => self.on_tick(source)?,
                event = slot_event(&mut monitor) => self.handle(event)?,
                input = source.next(reading), if has_stream => self.on_inputs(source, input)?,
            }
        }
    }

    /// Starts a command. Its result, if it has one, returns as an event.
    fn execute(
        &mut self,
        command: Command<sink::Command<Io>>,
        source: &mut impl RowSource,
        monitor: &mut Option<&mut Monitor>,
    ) {
        match command {
            Command::Confirm(update) => source.confirm(&update),
            Command::Check(note) => {
                if let Some(monitor) = monitor {
                    monitor.begin_check(note);
                }
            }
            Command::NoteRows(reached) => source.save_progress(reached),
            Command::Letters(owner, request) => self.writer.request(owner, request),
            Command::Convert(seq, conversion) => {
                let run = move || Event::Converted(seq, Box::new(conversion.run(memory::buffer)));
                self.tasks.spawn_blocking(run);
            }
            Command::Copy(copy) => self.io.copy(copy),
            Command::Sink(command) => self.io.execute(self.engine.sink(), command),
        }
    }

    fn look_up_schemas(&mut self, now: Now) {
        let Some(source) = &self.schemas else { return };
        let refresh = self.config.registry.refresh;
        for lookup in self.engine.schema_lookups(now, refresh) {
            let source = source.clone();
            let answer = async move { Event::Schema(Box::new(source.look_up(lookup).await)) };
            self.tasks.spawn(answer);
        }
    }

    fn handle(&mut self, event: Event) -> Result<(), Failure> {
        self.engine.handle(clock(), event)
    }

    /// Handles an event of the sink and the rest of its batch.
    fn on_sink_events(&mut self, first: sink::Event<Io>) {
        let now = clock();
        let mut next = Some(first);
        while let Some(event) = next {
            self.on_sink_event(now, event);
            next = self.io.buffered_event();
        }
    }

    fn on_sink_event(&mut self, now: Now, event: sink::Event<Io>) {
        let arrived_at = self.io.deferred_at().unwrap_or(now.time);
        let observer = &mut self.observer;
        self.engine.handle_sink(now, event, |lanes, outcome| {
            observer.on_outcome(lanes, outcome, arrived_at)
        });
    }

    fn on_tick(&mut self, source: &impl RowSource) -> Result<(), Failure> {
        let now = clock();
        if let Some(event) = self.io.tick(self.engine.sink())? {
            self.on_sink_event(now, event);
        }
        let (heard, is_sent) = (source.last_received_at(), source.is_flushed());
        self.engine.handle(now, Event::Tick { heard, is_sent })?;
        self.observer.tick(&mut self.engine, now);
        self.is_busy = self.observer.events_per_second() >= BUSY_FROM;
        Ok(())
    }

    /// Handles an item of the source, and those behind it that need no waiting.
    fn on_inputs(
        &mut self,
        source: &mut impl RowSource,
        first: Result<Input, Failure>,
    ) -> Result<(), Failure> {
        let now = clock();
        let mut input = first;
        for _ in 1..READ_BATCH {
            self.on_input(source, now, input)?;
            if !self.engine.is_reading(now) {
                return Ok(());
            }
            match source.buffered() {
                Some(next) => input = next,
                None => return Ok(()),
            }
        }
        self.on_input(source, now, input)
    }

    fn on_input(
        &mut self,
        source: &mut impl RowSource,
        now: Now,
        input: Result<Input, Failure>,
    ) -> Result<(), Failure> {
        let event = match input {
            Ok(Input::Event(event)) => event,
            Ok(Input::Notice(notice)) => return self.on_notice(now, &notice),
            Err(failure) => Event::StreamFailed {
                by_content: is_caused_by_content(&failure),
                failure,
            },
        };
        self.engine.handle(now, event)?;
        if let Some((table, is_wanted)) = self.engine.take_described() {
            source.set_wanted(table, is_wanted);
        }
        Ok(())
    }

    fn on_notice(&mut self, now: Now, notice: &ServerError) -> Result<(), Failure> {
        self.observer.on_notice(notice, now);
        match notice.routine.as_deref() {
            _ if notice.severity != "WARNING" => Ok(()),
            // PostgreSQL 18 skips the rows of a missing publication with only this warning.
            Some("LoadPublications") => {
                let missed = Missed {
                    publication: self.config.postgres.publication.clone(),
                    after: self.engine.ledger().progress().received(),
                };
                let (failure, by_content) = (Stop::new(Exit::Slot, missed).into(), true);
                let event = Event::StreamFailed {
                    failure,
                    by_content,
                };
                self.engine.handle(now, event)
            }
            // The walsender waits for a standby that must receive the WAL first.
            Some("StandbySlotsHaveCaughtup") => Ok(()),
            _ => self.engine.handle(now, Event::Warning),
        }
    }

    /// Waits for the reply to the request about dead letters that is in flight, if there is one.
    pub async fn finish_write(&mut self) -> Result<(), Failure> {
        if self.writer.is_free() {
            return Ok(());
        }
        let reply = self.writer.answer().await;
        self.handle(Event::Letters(Box::new(reply)))
    }

    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Fences earlier publishers in the sink, and returns the rows that they have delivered.
    /// [`Driver::load_letters`] must follow, which shows that no later publisher was fenced.
    pub async fn read_receipts(
        &mut self,
        topic: String,
        subject: Subject,
    ) -> Result<Delivered, Failure> {
        if let Some(unused) = self.started.take() {
            // Dropping a client waits for its threads.
            tokio::task::spawn_blocking(move || drop(unused));
        }
        let start = subject.start;
        let read = self.io.read_receipts(topic.clone(), subject).await;
        let (event, found) = read.map_err(|error| {
            Failure::Transient(error.context("cannot start exactly-once delivery"))
        })?;
        self.observer.on_receipts(&topic, start, &found);
        (self.started, self.receipted) = (Some(event), Some(found.letters));
        Ok(found.delivered)
    }

    /// Loads the dead letters that matter to rows from `confirmed` on. Up to `repeats_to`, the
    /// stream repeats rows that a backfill has published. Those of another configuration are first
    /// mapped again, which needs the tables' columns.
    pub async fn load_letters(
        &mut self,
        owner: SlotOwner,
        confirmed: Lsn,
        repeats_to: Option<Lsn>,
        (tables, types): (Vec<CatalogueTable>, Types),
    ) -> Result<OwnDeadLetters, Failure> {
        let mut relations = Box::new(Relations::new(mappings(&self.config)?));
        relations.restart(tables, types);
        let request = StoreRequest::Load {
            receipted: self.receipted.take(),
            relations,
            confirmed,
            repeats_to,
        };
        let error = match self.writer.request_now(owner.clone(), request).await {
            Ok(StoreReply::Loaded(loaded)) => {
                return Ok(OwnDeadLetters {
                    owner,
                    loaded: *loaded,
                });
            }
            Ok(_) => anyhow!("internal error: the reply does not match the request"),
            Err(RequestError::Transient(error, _)) => {
                error.context("cannot read walpost.dead_letter")
            }
            // The locks ended with a connection whose failure has not shown yet.
            Err(RequestError::Fenced) => anyhow!(
                "another publisher took over slot {} before the stream started",
                self.config.postgres.slot
            ),
        };
        Err(Failure::Transient(error))
    }

    /// Closes the connection that writes dead letters. It is not needed between streams, and a
    /// smart shutdown of PostgreSQL would wait for it.
    pub fn disconnect_writer(&self) {
        self.writer.disconnector().notify_one();
    }

    /// Returns the number of rows settled since the driver was created.
    pub fn settled_rows(&self) -> u64 {
        self.engine.status(clock()).settled_rows
    }

    /// Returns the highest position that the last stream may have confirmed.
    pub fn confirmed(&self) -> Lsn {
        self.confirmed
    }

    /// Returns the number of rows that were read but not settled when the last stream ended.
    pub fn in_flight(&self) -> usize {
        self.engine.ledger().window().rows()
    }

    /// Returns whether the next stream may repeat rows of the last one.
    pub fn has_unconfirmed_rows(&self) -> bool {
        self.engine.status(clock()).has_unconfirmed_rows
    }

    /// Returns what the last stream left, if it ended at an undecodable transaction.
    pub fn take_undecodable(&mut self) -> Option<Undecodable> {
        self.undecodable.take()
    }

    /// Records that the slot was advanced after the stream ended.
    pub fn slot_advanced(&mut self, to: Lsn) {
        self.engine.slot_advanced(to);
    }

    /// Forgets the failures that stopped the publisher, because an operator has resumed it.
    pub fn reset_circuit_breaker(&mut self) {
        self.engine.reset_circuit_breaker();
    }

    /// Waits briefly for copies of dead letters that are in flight.
    pub async fn finish_copies(&self) {
        self.io.finish().await;
    }
}

pub fn clock() -> Now {
    Now {
        instant: Instant::now(),
        time: Timestamp::now(),
    }
}

fn settings(config: &Config) -> Settings {
    let (postgres, delivery) = (&config.postgres, &config.delivery);
    Settings {
        slot: postgres.slot.clone(),
        status_interval: postgres.status_interval,
        receive_timeout: postgres.receive_timeout,
        server_shutdown_grace: postgres.server_shutdown_grace,
        shutdown_grace: delivery.shutdown_grace,
        in_flight_rows: delivery.in_flight_rows,
        in_flight_bytes: delivery.in_flight_bytes,
        setup_retry_for: delivery.setup_retry_for,
    }
}

/// Returns whether the stream failed at a transaction's content, and so would fail there again.
fn is_caused_by_content(failure: &Failure) -> bool {
    let Failure::Transient(error) = failure else {
        return false;
    };
    let server = error.chain().find_map(|cause| cause.downcast_ref());
    // The publication did not exist when the transaction was written.
    let is_missed = ServerError::code_of(error) == Some(SqlState::UNDEFINED_OBJECT);
    server.is_some_and(ServerError::is_of_content) || is_missed || error.is::<memory::NoRoom>()
}

/// Waits for news of the side connection, or for ever if there is none. Cancel-safe.
async fn slot_event(monitor: &mut Option<&mut Monitor>) -> Event {
    let Some(monitor) = monitor else {
        return std::future::pending().await;
    };
    let (asked, news) = monitor.news().await;
    let news = Box::new(news);
    Event::Slot { asked, news }
}

#[cfg(test)]
pub(super) mod tests;
