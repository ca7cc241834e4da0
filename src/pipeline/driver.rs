//! The publisher's event loop. The *engine* makes all decisions and performs no I/O. The driver passes
//! it the events of the replication stream, the broker's client and the helper tasks, and executes the
//! commands that it returns.
//!
//! Each pass of [`Driver::run_loop`] is a *turn*: the engine says what is to be done, and the driver
//! starts that and waits for the next events.
//!
//! No branch of the loop waits for a broker or for SQL. Rows that the broker's client cannot take stay
//! in the engine, other tasks check the slot and write dead letters, and status updates continue while
//! reading is paused.

mod stream_errors;

use std::{sync::Arc, time::Instant};

use anyhow::anyhow;
use jiff::Timestamp;
use tokio::{
    task::JoinSet,
    time::{Interval, MissedTickBehavior, interval, sleep_until},
};

use self::stream_errors::{event_of_failure, event_of_notice};
use super::{
    observer::Observer,
    source::{Input, RowSource},
};
use crate::{
    base::error::Failure,
    config::{Config, mappings},
    core::{
        Command, Engine, Event, Now, OwnDeadLetters, Settings, Start, Status, TICK, Undecodable,
        dead_letter::{
            DeadLetters,
            messages::{RequestError, Requester, SlotOwner, StoreReply, StoreRequest},
        },
        receipt::{Delivered, Run, Subject},
        record::{
            catalogue::CatalogueTable, column_types::Types, mapping::Mapping, relations::Relations,
            shape::Shape,
        },
        sink::Sink,
        wal::position::Lsn,
    },
    dead_letters::writer::DeadLetterWriter,
    observe::{metrics::Metrics, snapshot::State, spans},
    os::{memory, shutdown::Shutdown},
    postgres::slot::monitor::Monitor,
    registry::Source,
    sink::{self, SinkIo},
};

/// The most items that are read from the source before the sink's events are polled again.
const READ_BATCH: usize = 512;

/// Below this many events a second, wake-ups cost little, so each acknowledgement is handled at once.
const BUSY_FROM: f64 = 100.0;

/// The engine with its I/O. It outlives each stream, and so do the connections to the brokers.
pub struct Driver<Io: SinkIo> {
    config: Arc<Config>,
    engine: Engine<Io::Sink>,
    /// The half of the sink that talks to the brokers. The engine has the half that decides.
    io: Io,
    /// The task that reads and writes the table of dead letters.
    writer: DeadLetterWriter,
    /// Turns the engine's state into status, metrics and log lines.
    observer: Observer,
    ticks: Interval,
    /// The rate at the last tick was at least [`BUSY_FROM`].
    is_busy: bool,
    /// Where schemas are looked up, if a table has any.
    schemas: Option<Source>,
    /// Lookups of schemas and conversions of large payloads, also those that earlier streams left.
    tasks: JoinSet<Event>,
    /// The task that asks whether the brokers answer. It is never removed from the set.
    contact: JoinSet<()>,
    /// The highest position that the last stream may have confirmed.
    confirmed: Lsn,
    /// Set if the last stream ended at a transaction that the server cannot decode.
    undecodable: Option<Undecodable>,
    /// With exactly-once delivery, the event that gives the sink its producer for the next stream. It
    /// is kept here, because a start that fails or is cancelled must not drop a client on this thread.
    next_producer: Option<sink::Event<Io>>,
}

impl<Io: SinkIo> Driver<Io> {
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
        let not_ready_after = config.http.not_ready_after;
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let has_schemas = mappings.iter().any(|mapping| mapping.schemas.is_some());
        Ok(Driver {
            schemas: has_schemas.then(|| Source::new(&config)),
            engine: Engine::new(clock(), settings(&config), mappings, sink, dead_letters),
            observer: Observer::new(state, metrics, Io::Sink::NAME, io.fixes(), not_ready_after),
            io,
            writer,
            ticks,
            is_busy: false,
            tasks: JoinSet::new(),
            contact: JoinSet::new(),
            confirmed: Lsn::ZERO,
            undecodable: None,
            next_producer: None,
            config,
        })
    }

    // The event loop

    /// Publishes until the source fails, an orderly stop is done, or a table has ended. Returns the
    /// slot's position. The source stays open, with the locks that its connection holds.
    pub async fn run(
        &mut self,
        source: &mut impl RowSource,
        start: Start,
        monitor: &mut Monitor,
        shutdown: &Shutdown,
    ) -> Result<Lsn, Failure> {
        // A check or a snapshot that an earlier stream started proves nothing about this one.
        monitor.discard_results().await?;
        self.io.resume().await;
        let now = clock();
        match self.next_producer.take() {
            Some(event) => self.on_sink_event(now, event),
            None => self.observer.count_repeats(self.engine.ledger()),
        }
        self.observer.begin(now);
        self.engine.set_records_spans(spans::is_on());
        self.engine.begin(now, start);
        let result = self.run_loop(source, Some(monitor), shutdown).await;
        let end = self.engine.end();
        self.confirmed = end.confirmed;
        self.undecodable = end.undecodable;
        // Another publisher may take over now, and unsent records would arrive behind its records.
        self.io.suspend(self.engine.sink_mut());
        self.observer.end(&mut self.engine, clock());
        result
    }

    /// Runs one turn after another. `source` is the replication `Stream`, or a table during a backfill.
    /// `monitor` is the second connection, which checks the slot.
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

            let is_reading = self.engine.is_reading(now);
            let Status {
                has_stream,
                is_stop_requested,
                ..
            } = self.engine.status(now);
            // Under load, acknowledgements may wait for the next wake-up instead of causing their own.
            let may_defer = self.is_busy && self.engine.may_defer_acknowledgements(now);
            self.io.set_may_defer(may_defer);
            tokio::select! {
                biased; // The order is the priority: what frees memory comes before what takes it.
                () = shutdown.forced.cancelled() => return Err(self.engine.abort("second stop signal")),
                () = shutdown.requested.cancelled(), if !is_stop_requested => self.handle(Event::Stop)?,
                // Acknowledgements arrive here.
                event = self.io.next_event() => self.on_sink_events(event),
                reply = self.writer.answer(), if !self.writer.is_free() => self.handle(Event::DeadLetters(Box::new(reply)))?,
                Some(done) = self.tasks.join_next() => self.handle(done.expect("a task does not panic"))?,
                _ = self.ticks.tick() => self.on_tick(source)?,
                event = monitor_event(&mut monitor) => self.handle(event)?,
                () = wake_at(self.engine.next_turn_at()) => {}
                // Rows arrive here.
                input = source.next(is_reading), if has_stream => self.on_inputs(source, input)?,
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
            Command::Snapshot => {
                if let Some(monitor) = monitor {
                    monitor.begin_snapshot();
                }
            }
            Command::SaveProgress(reached, entries) => source.save_progress(reached, entries),
            Command::DeadLetters(requester, request) => self.writer.request(requester, request),
            Command::Convert(seq, conversion) => {
                let run = move || Event::Converted(seq, Box::new(conversion.run(memory::buffer)));
                self.tasks.spawn_blocking(run);
            }
            Command::Copy(copy) => self.io.copy(copy),
            Command::Sink(command) => self.io.execute(self.engine.sink(), command),
        }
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

    /// Passes one item of the source to the engine. Usually that is a message of the stream.
    fn on_input(
        &mut self,
        source: &mut impl RowSource,
        now: Now,
        input: Result<Input, Failure>,
    ) -> Result<(), Failure> {
        let event = match input {
            Ok(Input::Event(event)) => event,
            Ok(Input::Notice(notice)) => {
                self.observer.on_notice(&notice, now);
                let received = self.engine.ledger().progress().received();
                match event_of_notice(&notice, &self.config.postgres.publication, received) {
                    Some(event) => event,
                    None => return Ok(()),
                }
            }
            Err(failure) => event_of_failure(failure),
        };
        self.engine.handle(now, event)?;
        // The source need not keep the large rows of a table that is not published.
        if let Some((table, is_wanted)) = self.engine.take_described() {
            source.set_wanted(table, is_wanted);
        }
        Ok(())
    }

    /// Handles an event of the broker's client, such as an acknowledgement, and the rest of its batch.
    fn on_sink_events(&mut self, first: sink::Event<Io>) {
        let now = clock();
        let mut next = Some(first);
        while let Some(event) = next {
            self.on_sink_event(now, event);
            next = self.io.buffered_event();
        }
    }

    fn on_sink_event(&mut self, now: Now, event: sink::Event<Io>) {
        // The latency must not include the time for which the acknowledgement was left waiting.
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
        let tick = Event::Tick {
            last_received_at: source.last_received_at(),
            is_flushed: source.is_flushed(),
        };
        self.engine.handle(now, tick)?;
        self.observer.tick(&mut self.engine, now);
        self.is_busy = self.observer.events_per_second() >= BUSY_FROM;
        Ok(())
    }

    fn handle(&mut self, event: Event) -> Result<(), Failure> {
        self.engine.handle(clock(), event)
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

    // Before a stream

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

    /// Like [`Driver::contact_brokers`], but no earlier answer counts.
    pub fn contact_brokers_again(&mut self) {
        self.contact = JoinSet::new();
        self.contact_brokers();
    }

    /// For exactly-once delivery: fences earlier publishers in Kafka, and reads their *receipts*, the
    /// records in `topic` that name the rows and the dead letters that they have delivered.
    /// [`Driver::load_dead_letters`] must follow, which shows that no later publisher was fenced.
    pub async fn read_receipts(
        &mut self,
        topic: String,
        subject: Subject,
    ) -> Result<(Delivered, Vec<Run>), Failure> {
        if let Some(unused) = self.next_producer.take() {
            // Dropping a client waits for its threads.
            tokio::task::spawn_blocking(move || drop(unused));
        }
        let start = subject.start;
        let read = self.io.read_receipts(topic.clone(), subject).await;
        let (event, found) = read.map_err(|error| {
            Failure::Transient(error.context("cannot start exactly-once delivery"))
        })?;
        self.observer.on_receipts(&topic, start, &found);
        self.next_producer = Some(event);
        Ok((found.delivered, found.letters))
    }

    /// Loads the dead letters that matter to rows from `confirmed` on. Up to `repeats_to`, the
    /// stream repeats rows that a backfill has published.
    ///
    /// It first resolves the dead letters that are `receipted`, and maps those of another
    /// configuration again, which needs the tables' columns.
    pub async fn load_dead_letters(
        &mut self,
        owner: SlotOwner,
        confirmed: Lsn,
        repeats_to: Option<Lsn>,
        receipted: Option<Vec<Run>>,
        tables: Vec<CatalogueTable>,
        types: Types,
    ) -> Result<OwnDeadLetters, Failure> {
        let mut relations = Box::new(Relations::new(mappings(&self.config)?));
        relations.restart(tables, types);
        let request = StoreRequest::Load {
            // With receipts the stream repeats no event, and a backfill reads the corrected rows anyway.
            repeats_resent: receipted.is_none() && confirmed > Lsn::ZERO,
            receipted,
            relations,
            confirmed,
            repeats_to,
        };
        let requester = Requester::Publisher(owner.clone());
        let error = match self.writer.request_now(requester, request).await {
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

    // After a stream

    /// Closes the connection that writes dead letters. It is not needed between streams, and a
    /// smart shutdown of PostgreSQL would wait for it.
    pub fn disconnect_writer(&self) {
        self.writer.disconnector().notify_one();
    }

    /// Returns the highest position that the last stream may have confirmed.
    pub fn confirmed(&self) -> Lsn {
        self.confirmed
    }

    /// Returns the commit LSN of the newest event that the last stream has sent.
    pub fn take_last_sent(&mut self) -> Option<Lsn> {
        self.engine.take_last_sent()
    }

    /// Returns the number of rows that were read but neither acknowledged nor stored when the last stream ended.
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

    /// Forgets the failed events that halted the publisher, because an operator has resumed it.
    pub fn reset_circuit_breaker(&mut self) {
        self.engine.reset_circuit_breaker();
    }

    /// Waits briefly for copies of dead letters that are in flight.
    pub async fn finish_copies(&self) {
        self.io.finish().await;
    }

    pub fn config(&self) -> &Config {
        &self.config
    }

    // Replays

    /// Publishes all rows of a table again, without a slot. Rows that fail are only reported.
    pub async fn replay(
        &mut self,
        source: &mut impl RowSource,
        shape: Arc<Shape>,
    ) -> Result<(), Failure> {
        self.observer.announce_no_dead_letters();
        self.engine.begin(clock(), Start::Replay(shape));
        let never = Shutdown::default();
        self.run_loop(source, None, &never).await.map(drop)
    }

    /// Waits for the reply to the request about dead letters that is in flight, if there is one.
    pub async fn finish_write(&mut self) -> Result<(), Failure> {
        if self.writer.is_free() {
            return Ok(());
        }
        let reply = self.writer.answer().await;
        self.handle(Event::DeadLetters(Box::new(reply)))
    }

    /// Returns the number of rows settled since the driver was created.
    pub fn settled_rows(&self) -> u64 {
        self.engine.status(clock()).settled_rows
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
        wait_for_sync_standby: postgres.wait_for_sync_standby,
        shutdown_grace: delivery.shutdown_grace,
        in_flight_rows: delivery.in_flight_rows,
        in_flight_bytes: delivery.in_flight_bytes,
        setup_retry_for: delivery.setup_retry_for,
    }
}

/// Waits until this time, or for ever if there is none.
async fn wake_at(time: Option<Instant>) {
    match time {
        Some(time) => sleep_until(time.into()).await,
        None => std::future::pending().await,
    }
}

/// Waits for news of the monitor connection, or for ever if there is none. Cancel-safe.
async fn monitor_event(monitor: &mut Option<&mut Monitor>) -> Event {
    let Some(monitor) = monitor else {
        return std::future::pending().await;
    };
    let (is_reply, news) = monitor.news().await;
    let news = Box::new(news);
    Event::Monitor { is_reply, news }
}

#[cfg(test)]
pub(crate) mod tests;
