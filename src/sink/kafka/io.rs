//! Connects [`KafkaSink`], which only decides, to librdkafka. The event loop gives [`KafkaIo`] the
//! sink's commands, and gets events for the sink in return.
//!
//! Records do not leave through this file, because the sink enqueues them itself. Their delivery
//! reports come back through it: `next_event` waits for a batch of reports, and `buffered_event`
//! returns them one by one. The rest creates producers, asks about topics, and serves optional features.

use std::{
    collections::{BTreeMap, VecDeque},
    pin::Pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use jiff::Timestamp;
use tokio::{sync::Notify, task::JoinSet};
use tokio_util::sync::CancellationToken;

use super::{
    check,
    client_errors::ClientErrors,
    clients::{Clients, discard},
    contact,
    copies::{Copies, ROOM_KIBIBYTES},
    create_topics::TopicCreator,
    deliveries::{Deliveries, DeliveryBatch},
    metadata::{Metadata, Response},
    open_transactions::OpenTransactions,
    producer::{Producer, Queue},
    profile::PROFILE,
    receipts,
    topic_limits::TopicLimits,
    transactions::{AcrossStreams, Setup, Transactions},
};
use crate::{
    base::{
        error::{Exit, Stop},
        finding::Findings,
    },
    config::{
        Config,
        kafka::{PARTITIONER, producer_settings},
    },
    core::{
        Now,
        dead_letter::copy::DeadLetterCopy,
        receipt::{Found, Subject},
        sink::kafka::{
            ClientReport, DeliveryOutcome, KafkaCommand, KafkaEvent, KafkaSink, KafkaSinkSettings,
            ProducerRole, partitioner::Partitioner, pool::Pool, transaction::TransactionEvent,
        },
    },
    kafka::{
        Tools,
        log_line::{with_login_hint, with_origin},
        settings::DEFAULT_BATCH_SIZE,
    },
    sink::{
        ClosedDestination, Fixes, OnFailure, SinkIo,
        contact::{Contact, OnContact},
        profile::Profile,
        sample::Sample,
    },
    stop,
};

/// How often the producers' queues are emptied between two streams. A request whose connection breaks
/// goes back into librdkafka's queue, and is sent again after 80 ms at the earliest.
const PURGE_INTERVAL: Duration = Duration::from_millis(50);

/// How long a publisher that stops waits for copies of dead letters.
const COPIES_WITHIN: Duration = Duration::from_secs(2);

/// Creates producers, fetches metadata, and collects what librdkafka's threads report.
pub struct KafkaIo {
    config: Arc<Config>,
    /// Where librdkafka's callbacks leave their reports.
    deliveries: Arc<Deliveries>,
    /// The delivery reports that were last taken from there.
    batch: DeliveryBatch,
    /// The index in `batch` of the next report to return.
    next_report: usize,
    /// Errors that concern no record. They are returned after the batch with which they were taken.
    client_reports: VecDeque<ClientReport>,
    /// Creates producers in the background.
    clients: Clients,
    /// Fetches the topics' metadata.
    metadata: Metadata,
    /// Fetches the topics' settings, such as their size limits.
    limits: TopicLimits,
    /// Creates missing topics, if that is configured.
    creator: Option<TopicCreator>,
    /// Runs the transactions of a stream that is delivered exactly once.
    transactions: Option<Transactions>,
    /// The part of exactly-once delivery's state that outlives a stream.
    across_streams: Arc<AcrossStreams>,
    /// Watches committed transactions that may still be open in a partition.
    open_transactions: OpenTransactions,
    /// Publishes copies of dead letters, if a topic for them is configured.
    copies: Option<Copies>,
    /// Holds the task that empties the producers' queues between two streams.
    purging: JoinSet<()>,
    /// Is notified whenever a broker answers a question or acknowledges a record, which shows that the
    /// cluster can be reached.
    answered: Arc<Notify>,
}

impl KafkaIo {
    /// Takes the reports that have arrived since the last call. All earlier ones must have been returned.
    fn take_batch(&mut self) {
        debug_assert_eq!(self.next_report, self.batch.reports.len());
        self.next_report = 0;
        for mut report in self.deliveries.take(&mut self.batch) {
            if let ClientReport::Down(reason) | ClientReport::Refused(reason) = &mut report {
                // Add what the configuration shows about the cause, and watch for new credentials.
                let kafka = &self.config.kafka;
                let located = with_origin(std::mem::take(reason), &kafka.brokers);
                *reason = with_login_hint(located, kafka);
                self.clients.locked_out();
            }
            self.client_reports.push_back(report);
        }
        let mut outcomes = self.batch.reports.iter().map(|report| report.outcome);
        if outcomes.any(|outcome| outcome == DeliveryOutcome::Delivered) {
            self.answered.notify_one();
        }
    }

    /// Makes an event of the brokers' answer, and has missing topics created if that is configured.
    fn on_metadata(&mut self, response: Response) -> KafkaEvent<Pool<Producer>> {
        let (is_answered, event) = match response {
            Response::Topics(mut topics) => {
                let is_answered = topics.iter().any(|(_, answer)| answer.is_some());
                if let Some(creator) = &mut self.creator {
                    creator.on_answers(&mut topics, &self.clients);
                }
                (is_answered, KafkaEvent::Topics(topics))
            }
            Response::Reached(reached) => (reached, KafkaEvent::Reached(reached)),
        };
        if is_answered {
            self.deliveries.on_broker_answered();
            self.answered.notify_one();
        }
        event
    }
}

impl SinkIo for KafkaIo {
    type Sink = KafkaSink<Pool<Producer>>;

    const PROFILE: &'static Profile = &PROFILE;

    /// Returns the next report of the batch, or else waits for whatever comes first.
    async fn next_event(&mut self) -> KafkaEvent<Pool<Producer>> {
        loop {
            if let Some(event) = self.buffered_event() {
                return event;
            }
            tokio::select! {
                biased; // Delivery reports come first, because they free memory.
                () = self.deliveries.ready() => self.take_batch(),
                event = Transactions::next_event(&mut self.transactions) => return event,
                made = self.clients.made() => return made,
                response = self.metadata.answered() => return self.on_metadata(response),
                answers = self.limits.answered() => return KafkaEvent::Limits(answers),
            }
        }
    }

    /// Returns the next report of the batch without waiting.
    #[inline]
    fn buffered_event(&mut self) -> Option<KafkaEvent<Pool<Producer>>> {
        let Some(&delivery) = self.batch.reports.get(self.next_report) else {
            return self.client_reports.pop_front().map(KafkaEvent::Client);
        };
        self.next_report += 1;
        Some(KafkaEvent::Delivery(delivery))
    }

    /// Sets whether acknowledgements may be *deferred*: left in `deliveries` without waking the loop.
    fn set_may_defer(&mut self, may_defer: bool) {
        self.deliveries.set_may_defer(may_defer);
    }

    /// Returns when the report that was last returned had arrived, if it was deferred.
    #[inline]
    fn deferred_at(&self) -> Option<Timestamp> {
        let last = self.next_report.checked_sub(1)?;
        self.batch.deferred_at.get(last).copied()
    }

    fn address(config: &Config) -> &str {
        &config.kafka.brokers
    }

    fn validate(config: &Config) -> Result<(), Stop> {
        producer_settings(&config.kafka).map(drop)
    }

    /// Creates both halves of the sink, and its first producers.
    fn open(
        config: Arc<Config>,
        now: Now,
        on_copy_failure: OnFailure,
    ) -> anyhow::Result<(Self::Sink, Self)> {
        let properties = producer_settings(&config.kafka)?;
        let settings = sink_settings(&config, &properties);
        let deliveries = Arc::new(Deliveries::default());
        let clients = Clients::new(config.clone(), &properties, deliveries.clone());
        let make = |role| {
            let made = clients.make(role);
            made.map_err(|error| stop!(Exit::Usage, "kafka.properties: {error:#}"))
        };
        let main = make(ProducerRole::Main)?;
        let probe = make(ProducerRole::Probe)?;
        let topic = &config.dead_letters.topic;
        let copies = (!topic.is_empty()).then(|| {
            let settings = Box::new(clients.copy_settings(ROOM_KIBIBYTES));
            Copies::to(topic, settings, on_copy_failure)
        });
        let io = KafkaIo {
            creator: config.kafka.create_topics.clone().map(TopicCreator::new),
            config,
            deliveries,
            clients,
            metadata: Metadata::default(),
            limits: TopicLimits::default(),
            copies,
            transactions: None,
            across_streams: Arc::default(),
            open_transactions: OpenTransactions::default(),
            purging: JoinSet::new(),
            answered: Arc::default(),
            batch: DeliveryBatch::default(),
            next_report: 0,
            client_reports: VecDeque::new(),
        };
        let sink = KafkaSink::new(now, settings, main, probe, rand::random());
        Ok((sink, io))
    }

    /// Begins exactly-once delivery for a stream. It creates a transactional producer, which fences all
    /// earlier ones, and reads the *receipts*: the records that name the rows of each transaction.
    async fn read_receipts(
        &mut self,
        topic: String,
        subject: Subject,
    ) -> anyhow::Result<(KafkaEvent<Pool<Producer>>, Found)> {
        let recipe = self.clients.recipe();
        let timeout = recipe.transaction_timeout()?;
        let setup = Arc::new(Setup {
            recipe: recipe.clone(),
            transactional_id: subject.transactional_id.clone(),
            topic,
            ended: CancellationToken::new(),
            timeout,
            shared: self.across_streams.clone(),
            watched: self.open_transactions.watched(),
        });
        // Dropping this future drops `transactions`, which interrupts the blocking task.
        let transactions = Transactions::new(setup.clone());
        let start = move || setup.attempt(|| receipts::start(&setup, subject));
        let started = tokio::task::spawn_blocking(start).await??;
        self.transactions = Some(transactions);
        self.open_transactions
            .watch(&started.found.may_be_open, recipe);
        let producer = Pool::new(vec![started.producer]);
        let event = TransactionEvent::Started(producer, started.found.chain.clone(), timeout);
        Ok((KafkaEvent::Transaction(Box::new(event)), started.found))
    }

    /// Starts a command in the background. Its result, if it has one, comes from `next_event`.
    fn execute(&mut self, sink: &Self::Sink, command: KafkaCommand<Pool<Producer>>) {
        match command {
            KafkaCommand::MakeProducer {
                source,
                after,
                batch_size,
            } => match (source, &mut self.transactions) {
                (ProducerRole::Main, Some(transactions)) => {
                    transactions.replace_producer(after, batch_size)
                }
                _ => self.clients.start(source, after, batch_size),
            },
            KafkaCommand::MakeCandidates(order) => {
                let topics = sink.usable_topics().map(str::to_owned).collect();
                self.clients.start_candidates(order, topics);
            }
            KafkaCommand::Promote(pool) => self.clients.promote(pool),
            KafkaCommand::Transaction(step) => {
                let transactions = self.transactions.as_mut().expect("receipts were read");
                transactions.execute(sink.main(), step);
            }
            KafkaCommand::EndProducer(_, producer) => discard(producer),
            KafkaCommand::AskTopics(topics) => {
                if let Some(creator) = &mut self.creator {
                    creator.on_questions(&topics);
                }
                let clients = sink
                    .producers()
                    .flat_map(Pool::members)
                    .map(Producer::inquiry);
                let open_topic = sink.open_topic().map(str::to_owned);
                self.metadata.ask(clients.collect(), topics, open_topic);
            }
            KafkaCommand::AskLimits(topics) => {
                let probe = sink.probe().members()[0].inquiry();
                self.limits.ask(probe, self.clients.recipe(), topics);
            }
        }
    }

    /// Looks for what wakes nobody: a polling thread that has died, new credentials, or a slow commit.
    fn tick(&mut self, sink: &Self::Sink) -> Result<Option<KafkaEvent<Pool<Producer>>>, Stop> {
        let mut producers = sink.producers().flat_map(Pool::members);
        if producers.any(Producer::has_lost_poller) {
            return Err(stop!(
                Exit::Error,
                "internal error: the thread that polls Kafka's delivery reports ended"
            ));
        }
        let credentials = self
            .clients
            .could_log_in()
            .then_some(KafkaEvent::Credentials);
        Ok(credentials.or_else(|| self.transactions.as_ref()?.delay()))
    }

    /// Keeps dropping unsent records until `resume`, because another publisher may take over the slot
    /// between two streams. They would arrive behind that publisher's records.
    fn suspend(&mut self, sink: &mut Self::Sink) {
        self.transactions = None;
        sink.take_transactional().into_iter().for_each(discard);
        let producers = sink.producers().flat_map(Pool::members);
        let queues: Vec<_> = producers.map(Producer::queue).collect();
        queues.iter().for_each(Queue::purge);
        self.purging.spawn(async move {
            loop {
                tokio::time::sleep(PURGE_INTERVAL).await;
                queues.iter().for_each(Queue::purge);
            }
        });
    }

    async fn resume(&mut self) {
        self.purging.shutdown().await;
    }

    /// Returns a task that checks, on a connection of its own, that the brokers can be reached.
    fn contact(&self, report: OnContact) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        let kafka = self.config.kafka.clone();
        let settings = self.clients.contact_settings();
        // A producer that has sent nothing yet cannot tell a broker that shuts down from one that expects TLS.
        let deliveries = self.deliveries.clone();
        let report: OnContact = Box::new(move |contact| {
            if contact == Contact::Answered {
                deliveries.with_errors(ClientErrors::on_settings_worked);
            }
            report(contact);
        });
        Box::pin(contact::watch(
            kafka,
            settings,
            self.answered.clone(),
            report,
        ))
    }

    /// Returns a function that gives operators the command to repair a topic that takes no records.
    fn fixes(&self) -> Fixes {
        let config = self.config.clone();
        let brokers = self.metadata.brokers();
        Box::new(move |topic, kind| {
            Tools::new(&config.kafka, brokers.load(Relaxed)).open(topic, kind)
        })
    }

    fn copy(&self, copy: DeadLetterCopy) {
        if let Some(copies) = &self.copies {
            copies.publish(copy);
        }
    }

    fn finish(&self) -> impl Future<Output = ()> + Send {
        let copies = self.copies.as_ref();
        async move {
            if let Some(copies) = copies {
                copies.finish(COPIES_WITHIN).await;
            }
        }
    }

    async fn closed_destinations(
        config: &Config,
        names: Vec<String>,
    ) -> anyhow::Result<BTreeMap<String, ClosedDestination>> {
        check::closed_topics(config, names).await
    }

    async fn check(config: &Config, sample: &Sample, findings: &mut Findings) {
        check::check(config, sample, findings).await;
    }
}

/// Returns what the deciding half needs of the configuration and of the producers' `properties`.
fn sink_settings(config: &Config, properties: &[(String, String)]) -> KafkaSinkSettings {
    let property = |name: &str| {
        let mut properties = properties.iter();
        properties.find_map(|(known, value)| (known == name).then_some(value.as_str()))
    };
    let batch_size = property("batch.size").and_then(|size| size.parse().ok());
    let partitioner = property("partitioner").unwrap_or(PARTITIONER);
    KafkaSinkSettings {
        brokers: config.kafka.brokers.clone(),
        batch_size: batch_size.unwrap_or(DEFAULT_BATCH_SIZE),
        partitioner: Partitioner::configured(partitioner, property),
        max_producers: config.kafka.max_producers,
        has_linger: property("linger.ms").is_some(),
    }
}
