//! Connects [`KafkaSink`] to librdkafka.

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
    clients::{Clients, discard},
    contact,
    context::{Batch, Deliveries},
    copies::{Copies, ROOM_KIBIBYTES},
    create_topics::TopicCreator,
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
    sink::{Fixes, OnFailure, SinkIo, contact::OnContact, profile::Profile, sample::Sample},
    stop,
};

/// Time between two purges while suspended. A request whose connection breaks goes back into
/// librdkafka's queue, and is sent again after 80 ms at the earliest.
const PURGE_INTERVAL: Duration = Duration::from_millis(50);

/// How long a publisher that stops waits for copies of dead letters.
const COPIES_WITHIN: Duration = Duration::from_secs(2);

/// Creates producers, fetches metadata, and collects what librdkafka's threads report.
pub struct KafkaIo {
    config: Arc<Config>,
    deliveries: Arc<Deliveries>,
    clients: Clients,
    metadata: Metadata,
    limits: TopicLimits,
    creator: Option<TopicCreator>,
    /// Exists during a stream that is delivered exactly once.
    transactions: Option<Transactions>,
    across_streams: Arc<AcrossStreams>,
    open_transactions: OpenTransactions,
    /// Exists if a topic for copies of dead letters is configured.
    copies: Option<Copies>,
    /// Holds the task that purges the producers while suspended.
    purging: JoinSet<()>,
    /// Is notified whenever a broker answers a producer's question, or acknowledges a record.
    answered: Arc<Notify>,
    /// The current batch of delivery reports, and how many of them were returned as events.
    batch: Batch,
    returned: usize,
    /// These follow the batch.
    client_reports: VecDeque<ClientReport>,
}

impl KafkaIo {
    /// Replaces the batch, which must be exhausted, with what was reported since.
    fn take_batch(&mut self) {
        debug_assert_eq!(self.returned, self.batch.reports.len());
        self.returned = 0;
        for mut report in self.deliveries.take(&mut self.batch) {
            if let ClientReport::Down(reason) | ClientReport::Refused(reason) = &mut report {
                let kafka = &self.config.kafka;
                let located = with_origin(std::mem::take(reason), &kafka.brokers);
                *reason = with_login_hint(located, kafka);
                self.clients.locked_out();
            }
            self.client_reports.push_back(report);
        }
        if self
            .batch
            .reports
            .iter()
            .any(|one| one.outcome == DeliveryOutcome::Delivered)
        {
            self.answered.notify_one();
        }
    }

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
            self.deliveries.answered();
            self.answered.notify_one();
        }
        event
    }
}

impl SinkIo for KafkaIo {
    type Sink = KafkaSink<Pool<Producer>>;

    const PROFILE: &'static Profile = &PROFILE;

    fn address(config: &Config) -> &str {
        &config.kafka.brokers
    }

    fn validate(config: &Config) -> Result<(), Stop> {
        producer_settings(&config.kafka).map(drop)
    }

    fn open(
        config: Arc<Config>,
        now: Now,
        on_copy_failure: OnFailure,
    ) -> anyhow::Result<(Self::Sink, Self)> {
        let properties = producer_settings(&config.kafka)?;
        let property = |name: &str| {
            let mut properties = properties.iter();
            properties.find_map(|(known, value)| (known == name).then_some(value.as_str()))
        };
        let batch_size = property("batch.size").and_then(|size| size.parse().ok());
        let partitioner = property("partitioner").unwrap_or(PARTITIONER);
        let settings = KafkaSinkSettings {
            brokers: config.kafka.brokers.clone(),
            batch_size: batch_size.unwrap_or(DEFAULT_BATCH_SIZE),
            partitioner: Partitioner::configured(partitioner, property),
            max_producers: config.kafka.max_producers,
            has_linger: property("linger.ms").is_some(),
        };
        let deliveries = Arc::new(Deliveries::default());
        let clients = Clients::new(config.clone(), &properties, deliveries.clone());
        let make = |source| {
            let made = clients.make(source);
            made.map_err(|error| stop!(Exit::Usage, "kafka.properties: {error:#}"))
        };
        let (main, probe) = (make(ProducerRole::Main)?, make(ProducerRole::Probe)?);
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
            batch: Batch::default(),
            returned: 0,
            client_reports: VecDeque::new(),
        };
        let sink = KafkaSink::new(now, settings, main, probe, rand::random());
        Ok((sink, io))
    }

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
        // If this future is dropped, so is this, which interrupts the start.
        let transactions = Transactions::new(setup.clone());
        let start = move || setup.attempt(|| receipts::start(&setup, subject));
        let started = tokio::task::spawn_blocking(start).await??;
        self.transactions = Some(transactions);
        self.open_transactions
            .watch(&started.found.may_be_open, recipe);
        let producer = Pool::new(vec![started.producer]);
        let news = TransactionEvent::Started(producer, started.found.chain.clone(), timeout);
        Ok((KafkaEvent::Transaction(Box::new(news)), started.found))
    }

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
            KafkaCommand::MakeCandidates(order) => self.clients.start_candidates(order),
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

    async fn next_event(&mut self) -> KafkaEvent<Pool<Producer>> {
        loop {
            if let Some(event) = self.buffered_event() {
                return event;
            }
            tokio::select! {
                biased; // Delivery reports come first, as they free memory.
                () = self.deliveries.ready() => self.take_batch(),
                event = Transactions::next_event(&mut self.transactions) => return event,
                made = self.clients.made() => return made,
                response = self.metadata.answered() => return self.on_metadata(response),
                answers = self.limits.answered() => return KafkaEvent::Limits(answers),
            }
        }
    }

    #[inline]
    fn buffered_event(&mut self) -> Option<KafkaEvent<Pool<Producer>>> {
        let Some(&settled) = self.batch.reports.get(self.returned) else {
            return self.client_reports.pop_front().map(KafkaEvent::Client);
        };
        self.returned += 1;
        Some(KafkaEvent::Delivery(settled))
    }

    fn set_may_defer(&mut self, may_defer: bool) {
        self.deliveries.set_may_defer(may_defer);
    }

    #[inline]
    fn deferred_at(&self) -> Option<Timestamp> {
        let last = self.returned.checked_sub(1)?;
        self.batch.deferred_at.get(last).copied()
    }

    fn tick(&mut self, sink: &Self::Sink) -> Result<Option<KafkaEvent<Pool<Producer>>>, Stop> {
        let mut producers = sink.producers().flat_map(Pool::members);
        if producers.any(Producer::is_deaf) {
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

    fn contact(&self, report: OnContact) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        let (kafka, settings) = (self.config.kafka.clone(), self.clients.contact_settings());
        Box::pin(contact::watch(
            kafka,
            settings,
            self.answered.clone(),
            report,
        ))
    }

    fn fixes(&self) -> Fixes {
        let (config, brokers) = (self.config.clone(), self.metadata.brokers());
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

    async fn missing_destinations(
        config: &Config,
        names: Vec<String>,
    ) -> anyhow::Result<BTreeMap<String, String>> {
        check::missing_topics(config, names).await
    }

    async fn check(config: &Config, sample: &Sample, findings: &mut Findings) {
        check::check(config, sample, findings).await;
    }
}
