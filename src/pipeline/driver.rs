//! The loop around the core: it gives the core what PostgreSQL, Kafka and the tasks beside it say, and does
//! what the core decides. While rows flow, only this file and its folder know that both servers exist.
//!
//! The loop never waits for Kafka or for SQL: a full producer leaves its row in the ledger, checks are made
//! by a task of their own, and status updates go on while reading is paused.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use anyhow::anyhow;
use jiff::Timestamp;
use tokio::{
    task::JoinSet,
    time::{Interval, MissedTickBehavior, interval},
};

use super::{
    observer::Observer,
    source::{Input, RowSource},
};
use crate::{
    config::{Config, kafka::PARTITIONER},
    core::{
        ClientReport, Command, Core, Event, Now, OwnDeadLetters, Settings, SlotNews, Start, TICK,
        Undecodable,
        dead_letter::{
            model::Owner,
            requests::{Reply, Request, RequestError},
        },
        record::relation::Mapping,
        send::{
            Sender,
            outcomes::{Settled, Source},
        },
        sink::kafka::partitioner::Partitioner,
        wal::position::Lsn,
    },
    dead_letters::writer::Writer,
    error::{Exit, Failure, Stop},
    memory,
    observe::{metrics::Metrics, snapshot::State},
    postgres::{
        client::server_error::ServerError,
        slot::{monitor::Monitor, publication::Missed},
    },
    shutdown::Shutdown,
    sink::kafka::{
        clients::{Clients, discard},
        contact::wait_for_answer,
        context::Deliveries,
        copies::{Copies, ROOM_KIBIBYTES},
        log_line::{with_login_hint, with_origin},
        metadata::{Metadata, Response},
        producer::{Producer, Queue},
        settings,
        tools::Tools,
        topic_limits::TopicLimits,
    },
    stop,
};

/// Messages taken from the read buffer before reports of Kafka are looked at again.
const BATCH: usize = 512;

/// Without a stream unsent records are dropped this often: before the client library sends what came back into its queue again, which
/// it does after 80 ms at the earliest.
const DROP_AGAIN: Duration = Duration::from_millis(50);

/// How long a publisher that ends waits for copies of dead letters.
const COPIES_WITHIN: Duration = Duration::from_secs(2);

/// The core and what it works with. Outlives each stream.
pub struct Driver {
    config: Arc<Config>,
    pub(super) core: Core<Producer>,
    deliveries: Arc<Deliveries>,
    clients: Clients,
    metadata: Metadata,
    limits: TopicLimits,
    writer: Writer,
    /// Of dead letters, where a topic for them is configured.
    copies: Option<Copies>,
    ticks: Interval,
    /// What drops unsent records while there is no stream.
    dropping: JoinSet<()>,
    /// What waits for the first answer of a broker, once it was started.
    contact: JoinSet<()>,
    /// Of giant payloads: one, and those that earlier streams left.
    conversions: JoinSet<Event<Producer>>,
    pub(super) observer: Observer,
    /// Empty between two turns; keeps its memory.
    reports: Vec<Settled>,
}

pub(super) fn clock() -> Now {
    Now {
        instant: Instant::now(),
        time: Timestamp::now(),
    }
}

impl Driver {
    /// `properties` are the user's for Kafka, checked. Fails when librdkafka doesn't take them.
    pub fn new(
        config: Arc<Config>,
        state: Arc<State>,
        metrics: Arc<Metrics>,
        mappings: Vec<Arc<Mapping>>,
        properties: &[(String, String)],
        writer: Writer,
    ) -> anyhow::Result<Self> {
        let deliveries = Arc::new(Deliveries::default());
        let clients = Clients::new(config.clone(), properties, deliveries.clone());
        let make = |source| {
            let made = clients.make(source, None);
            made.map_err(|error| stop!(Exit::Usage, "kafka.properties: {error:#}"))
        };
        let property = |name: &str| {
            let mut properties = properties.iter();
            properties.find_map(|(known, value)| (known == name).then_some(value.as_str()))
        };
        let sender = Sender::new(
            make(Source::Main)?,
            make(Source::Probe)?,
            Partitioner::configured(property("partitioner").unwrap_or(PARTITIONER), property),
            config.dead_letters.dead_letters(&config.delivery),
            clock(),
        );
        let copies = &config.dead_letters.topic;
        let copies = (!copies.is_empty()).then(|| {
            let settings = Box::new(clients.copy_settings(ROOM_KIBIBYTES));
            let metrics = metrics.clone();
            let failed = move |reason: &str| metrics.copy_failure(reason);
            Copies::to(copies, settings, Box::new(failed))
        });
        let batch_size = property("batch.size").and_then(|size| size.parse().ok());
        let (postgres, delivery) = (&config.postgres, &config.delivery);
        let settings = Settings {
            slot: postgres.slot.clone(),
            brokers: config.kafka.brokers.clone(),
            status_interval: postgres.status_interval,
            receive_timeout: postgres.receive_timeout,
            server_shutdown_grace: postgres.server_shutdown_grace,
            shutdown_grace: delivery.shutdown_grace,
            in_flight_rows: delivery.in_flight_rows,
            in_flight_bytes: delivery.in_flight_bytes,
            setup_retry_for: delivery.setup_retry_for,
            keep_resolved: config.dead_letters.keep_resolved,
            copies: copies.is_some(),
            batch_size: batch_size.unwrap_or(settings::DEFAULT_BATCH_SIZE),
        };
        let metadata = Metadata::default();
        let (used, brokers) = (config.clone(), metadata.brokers());
        let tools = Box::new(move || Tools::new(&used.kafka, brokers.load(Relaxed)));
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Ok(Driver {
            core: Core::new(clock(), settings, mappings, sender, rand::random()),
            deliveries,
            clients,
            metadata,
            limits: TopicLimits::default(),
            writer,
            copies,
            ticks,
            dropping: JoinSet::new(),
            contact: JoinSet::new(),
            conversions: JoinSet::new(),
            observer: Observer::new(state, metrics, config.http.not_ready_after, tools),
            reports: Vec::new(),
            config,
        })
    }

    /// From the first call on, the process is neither ready nor a healthy standby until a broker has answered.
    pub fn contact_brokers(&mut self) {
        if self.contact.is_empty() {
            let contact = self.observer.contact(&self.config.kafka.brokers);
            let settings = self.clients.contact_settings();
            let config = self.config.clone();
            self.contact.spawn(async move {
                let failed = |reason| contact.failed(&with_login_hint(reason, &config.kafka));
                wait_for_answer(settings, failed).await;
                contact.answered();
            });
        }
    }

    /// Publishes until the source fails, a stop is done, or a table is: then returns where the slot stands.
    pub async fn run(
        &mut self,
        mut source: impl RowSource,
        start: Start,
        monitor: &mut Monitor,
        shutdown: &Shutdown,
    ) -> Result<Lsn, Failure> {
        monitor.discard_check().await?;
        // To its end: what it still drops may be a record of this stream.
        self.dropping.shutdown().await;
        let now = clock();
        self.observer.begin(&self.core, now);
        self.core.begin(now, start);
        let result = self.publish(&mut source, Some(monitor), shutdown).await;
        self.core.end();
        self.drop_unsent();
        self.observer.end(&mut self.core);
        result
    }

    /// Publishes all rows of the source, without checks of a slot. Dead letters are never retried.
    pub async fn run_without_slot(
        &mut self,
        source: &mut impl RowSource,
        start: Start,
    ) -> Result<(), Failure> {
        self.core.sender.dead_letters.keep_only();
        self.core.begin(clock(), start);
        self.publish(source, None, &Shutdown::default())
            .await
            .map(drop)
    }

    /// Waits for the reply to the request about dead letters that is in flight, if there is one.
    pub async fn finish_write(&mut self) -> Result<(), Failure> {
        if self.writer.is_free() {
            return Ok(());
        }
        let reply = self.writer.answer().await;
        self.handle(Event::Letters(Box::new(reply)))
    }

    /// Loads the dead letters that matter to rows from `confirmed` on. Up to `repeats_to`, the
    /// stream repeats rows that a backfill has published.
    pub async fn load_letters(
        &mut self,
        owner: Owner,
        confirmed: Lsn,
        repeats_to: Option<Lsn>,
    ) -> Result<OwnDeadLetters, Failure> {
        let request = Request::Load {
            confirmed,
            repeats_to,
        };
        let error = match self.writer.request_now(owner.clone(), request).await {
            Ok(Reply::Loaded(loaded)) => {
                return Ok(OwnDeadLetters {
                    owner,
                    loaded: *loaded,
                });
            }
            Ok(_) => anyhow!("internal error: the reply does not match the request"),
            Err(RequestError::Passing(error, _)) => {
                error.context("cannot read walpost.dead_letter")
            }
            // The locks ended with a connection whose failure has not shown yet.
            Err(RequestError::Fenced) => anyhow!(
                "another publisher took over slot {} before the stream started",
                self.config.postgres.slot
            ),
        };
        Err(Failure::Passing(error))
    }

    /// Closes the connection that writes dead letters. It is not needed between streams, and a
    /// smart shutdown of PostgreSQL would wait for it.
    pub fn disconnect_writer(&self) {
        self.writer.disconnector().notify_one();
    }

    /// Returns the number of rows settled since the driver was created.
    pub fn settled_rows(&self) -> u64 {
        self.core.settled_rows()
    }

    async fn publish(
        &mut self,
        source: &mut impl RowSource,
        mut monitor: Option<&mut Monitor>,
        shutdown: &Shutdown,
    ) -> Result<Lsn, Failure> {
        let mut commands = Vec::new();
        loop {
            let now = clock();
            let done = self.core.turn(now, &mut commands);
            for command in commands.drain(..) {
                match command {
                    Command::Confirm(update) => {
                        self.observer.confirms(&update);
                        source.confirm(&update);
                    }
                    Command::NoteRows(reached) => source.save_progress(reached),
                    Command::Check(note) => {
                        if let Some(monitor) = &mut monitor {
                            monitor.begin_check(note);
                        }
                    }
                    command => self.carry_out(command),
                }
            }
            self.observer.turn(&mut self.core, now);
            if let Some(confirmed) = done? {
                return Ok(confirmed);
            }
            let (reading, has_stream) = (self.core.is_reading(now), self.core.has_stream());
            let is_stop_requested = self.core.is_stop_requested();
            tokio::select! {
                biased; // The order below is the priority: memory falls before it rises.
                () = shutdown.forced.cancelled() => return Err(self.core.unconfirmed("second stop signal")),
                () = shutdown.requested.cancelled(), if !is_stop_requested => self.handle(Event::Stop)?,
                () = self.deliveries.ready() => self.take_reports(clock())?,
                (of, made) = self.clients.made() => self.handle(Event::Producer(of, Box::new(made)))?,
                response = self.metadata.answered() => self.take_metadata(response)?,
                answers = self.limits.answered() => self.handle(Event::Limits(answers))?,
                done = self.writer.answer(), if !self.writer.is_free() => self.handle(Event::Letters(Box::new(done)))?,
                Some(done) = self.conversions.join_next() => self.handle(done.expect("a conversion does not panic"))?,
                _ = self.ticks.tick() => self.tick(source)?,
                (asked, news) = slot_news(&mut monitor) => self.handle(Event::Slot { asked, news: Box::new(news) })?,
                input = source.next(reading), if has_stream => self.read(source, input)?,
            }
        }
    }

    fn take_metadata(&mut self, response: Response) -> Result<(), Failure> {
        let (is_answered, event) = match response {
            Response::Topics(topics) => {
                let is_answered = topics.iter().any(|(_, answer)| answer.is_some());
                (is_answered, Event::Topics(topics))
            }
            Response::Reached(reached) => (reached, Event::Reached(reached)),
        };
        if is_answered {
            self.deliveries.answered();
            self.observer.kafka_answered();
        }
        self.handle(event)
    }

    fn handle(&mut self, event: Event<Producer>) -> Result<(), Failure> {
        self.core.handle(clock(), event)
    }

    fn tick(&mut self, source: &impl RowSource) -> Result<(), Failure> {
        let now = clock();
        self.tend_clients(now)?;
        let (heard, is_sent) = (source.last_received_at(), source.is_flushed());
        self.core.handle(now, Event::Tick { heard, is_sent })?;
        self.observer.tick(&mut self.core, now);
        Ok(())
    }

    /// Outcomes of records, and what the client library says of itself.
    fn take_reports(&mut self, now: Now) -> Result<(), Failure> {
        let mut reports = std::mem::take(&mut self.reports);
        let news = self.deliveries.take(&mut reports);
        for settled in reports.drain(..) {
            let report = self.core.settled(settled);
            self.observer.reported(&self.core, settled, &report, now);
        }
        self.reports = reports;
        for mut report in news {
            if let ClientReport::Down(reason) | ClientReport::Refused(reason) = &mut report {
                let kafka = &self.config.kafka;
                *reason =
                    with_login_hint(with_origin(std::mem::take(reason), &kafka.brokers), kafka);
                self.clients.locked_out();
            }
            self.core.handle(now, Event::Client(report))?;
        }
        Ok(())
    }

    fn tend_clients(&mut self, now: Now) -> Result<(), Failure> {
        let sender = &self.core.sender;
        if sender.probe().is_deaf() || sender.main().is_some_and(Producer::is_deaf) {
            return Err(stop!(
                Exit::Error,
                "internal error: the thread that polls Kafka's delivery reports ended"
            )
            .into());
        }
        match self.clients.could_log_in() {
            true => self.core.handle(now, Event::Credentials),
            false => Ok(()),
        }
    }

    /// Messages of the stream, or rows of the table, as many as are here.
    fn read(
        &mut self,
        source: &mut impl RowSource,
        first: Result<Input, Failure>,
    ) -> Result<(), Failure> {
        let now = clock();
        let mut input = first;
        for _ in 1..BATCH {
            self.take_input(source, now, input)?;
            if !self.core.is_reading(now) {
                return Ok(());
            }
            match source.buffered() {
                Some(next) => input = next,
                None => return Ok(()),
            }
        }
        self.take_input(source, now, input)
    }

    fn take_input(
        &mut self,
        source: &mut impl RowSource,
        now: Now,
        input: Result<Input, Failure>,
    ) -> Result<(), Failure> {
        let event = match input {
            Ok(Input::Event(event)) => event,
            Ok(Input::Notice(notice)) => {
                self.observer.notice(&notice, now);
                match notice.routine.as_deref() {
                    _ if notice.severity != "WARNING" => return Ok(()),
                    // From 18 on rows are skipped with this warning alone.
                    Some("LoadPublications") => return Err(self.missed()),
                    // The walsender waits for a standby that must have the WAL first.
                    Some("StandbySlotsHaveCaughtup") => return Ok(()),
                    _ => Event::Warning,
                }
            }
            Err(failure) => {
                let by_content = match &failure {
                    Failure::Passing(error) => {
                        let server = error.chain().find_map(|e| e.downcast_ref());
                        server.is_some_and(ServerError::is_of_content)
                            || error.is::<memory::NoRoom>()
                    }
                    Failure::Stop(_) => false,
                };
                Event::StreamFailed {
                    by_content,
                    failure,
                }
            }
        };
        self.core.handle(now, event)?;
        if let Some((table, is_read)) = self.core.take_described() {
            source.set_wanted(table, is_read);
        }
        Ok(())
    }

    fn missed(&self) -> Failure {
        let missed = Missed {
            publication: self.config.postgres.publication.clone(),
            after: self.core.ledger.received(),
        };
        Stop::new(Exit::Slot, missed).into()
    }

    fn carry_out(&mut self, command: Command<Producer>) {
        match command {
            Command::Letters(owner, request) => self.writer.request(owner, request),
            Command::Convert(seq, conversion) => {
                let run = move || Event::Converted(seq, Box::new(conversion.run(memory::buffer)));
                self.conversions.spawn_blocking(run);
            }
            Command::Copy(copy) => {
                if let Some(copies) = &self.copies {
                    copies.publish(copy);
                }
            }
            Command::MakeProducer {
                source,
                after,
                batch_size,
            } => self.clients.start(source, after, batch_size),
            Command::EndProducer(source, producer) => {
                self.observer.producer_ends(source);
                discard(producer);
            }
            Command::AskTopics(topics) => {
                let sender = &self.core.sender;
                if let Some(main) = sender.main() {
                    let probe = sender.probe().inquiry();
                    self.metadata.ask(main.inquiry(), probe, topics);
                }
            }
            Command::AskLimits(topics) => self.limits.ask(self.clients.admin(), topics),
            Command::Confirm(_) | Command::Check(_) | Command::NoteRows(_) => {
                unreachable!("they are the source's")
            }
        }
    }

    /// Until the next stream. Another publisher may take over meanwhile: what the client library still holds
    /// would arrive behind what that one sends, as soon as Kafka can be reached. More than once, as a request
    /// whose connection breaks goes back into the queue.
    fn drop_unsent(&mut self) {
        let queues: Vec<_> = self.core.sender.producers().map(Producer::queue).collect();
        queues.iter().for_each(Queue::purge);
        self.dropping.spawn(async move {
            loop {
                tokio::time::sleep(DROP_AGAIN).await;
                queues.iter().for_each(Queue::purge);
            }
        });
    }

    /// An operator has seen that too many events failed.
    pub fn forget_failures(&mut self) {
        self.core.sender.dead_letters.forget_failures();
    }

    /// How far the last stream confirmed, at most.
    pub fn confirmed(&mut self) -> Lsn {
        self.core.confirmed()
    }

    /// Rows that were read and not settled when the last stream ended.
    pub fn in_flight(&self) -> usize {
        self.core.ledger.rows()
    }

    /// Without a stream: the slot was brought there.
    pub fn slot_stands(&mut self, at: Lsn) {
        self.core.slot_stands(at);
    }

    /// Without a stream: rows of the last one come again.
    pub fn has_left_rows(&self) -> bool {
        self.core.has_left_rows()
    }

    /// What the last stream left, if it ended at a transaction that the server cannot decode.
    pub fn take_undecodable(&mut self) -> Option<Undecodable> {
        self.core.take_undecodable()
    }

    /// Waits for copies of dead letters that are on their way, for at most a moment.
    pub async fn finish_copies(&self) {
        if let Some(copies) = &self.copies {
            copies.finish(COPIES_WITHIN).await;
        }
    }
}

/// What the side connection says; without one nothing ever.
async fn slot_news(monitor: &mut Option<&mut Monitor>) -> (bool, SlotNews) {
    match monitor {
        Some(monitor) => monitor.news().await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
pub(super) mod tests;
