//! The half of the Kafka sink that decides: which partition a record goes to, and what a delivery
//! report means. It performs no I/O. Producers are behind the trait [`Enqueue`]. A record goes
//! from `Producers::enqueue` through a `Pool` of clients to `Producer::produce`, which calls librdkafka.
//!
//! A healthy row passes two functions here:
//!
//! 1. `KafkaSink::send`, which [`Sink::offer`] calls, chooses the record's partition. It gives the record
//!    to the *main producer*, the idempotent producer that sends batches.
//! 2. `KafkaSink::on_delivery` reads the record's delivery report. If the broker has acknowledged the
//!    record, it reports the row as *durable*, which allows the ledger to settle the row.
//!
//! The dispatcher keeps the rows of each topic in a queue, the topic's *lane*. It *offers* them to
//! the sink in commit order, each with its number, a `Seq`. The sink *returns* a record that it has
//! accepted but could not deliver, and the dispatcher offers that record again.
//!
//! A topic's first rows wait in their lane until `metadata` has asked the brokers for the topic's
//! partitions and settings.
//!
//! Each other case has a module of its own:
//!
//! | module | job |
//! |---|---|
//! | `staging` | Keeps records back for a moment, such as to fill batches during a backlog |
//! | `failure` | Decides what follows when a record is not enqueued or not acknowledged |
//! | `isolation` | Sends the records of a refused batch one at a time through a second producer, the *probe producer*, to find the bad one |
//! | `renewal` | Replaces a producer that has failed, or that needs other settings |
//! | `mode` | Adds Kafka's [`transaction`]s, for exactly-once delivery |
//!
//! # Invariants
//!
//! - A row is reported as durable only after a broker has acknowledged its record.
//! - The main producer's first failure ends it. Its unacknowledged records are returned, and a new
//!   producer sends them again in order. So no record overtakes a failed one.
//! - A partition has only one record in flight until it has acknowledged one, because Kafka does not
//!   check the sequence number of a producer's first batch. Its later records are staged meanwhile.
//!   After that the partition is *warm*, until Kafka may have forgotten the producer.
//!
//! # Example
//!
//! Records 1, 2 and 3 are in flight. Record 1 is acknowledged and is durable. Record 2 times out, so
//! the producer's queue is purged, and 2 and 3 are returned. The sink accepts nothing until it has a
//! new producer. Then it asks the dispatcher to rewind, and is offered 2 and 3 again.

mod batch_size;
mod candidates;
mod client;
pub mod creation;
pub mod error_code;
mod failure;
mod health;
mod in_flight;
mod isolation;
mod messages;
mod metadata;
mod mode;
pub mod partition_health;
pub mod partitioner;
pub(crate) mod partitions;
pub mod pool;
mod pool_size;
mod probe;
mod producers;
mod renewal;
mod shut_out;
mod staging;
mod stalls;
mod topic;
pub mod topic_settings;
pub mod transaction;

use std::time::{Duration, Instant};

pub use self::{
    candidates::CandidateOrder,
    client::{
        ClientReport, DeliveryOutcome, DeliveryReport, Enqueue, ProducerFailure, ProducerRole,
        UNCONFIRMED,
    },
    messages::{KafkaCommand, KafkaEvent},
    metadata::TopicQuestion,
    topic::status::{TRIAL_AFTER, TopicMetadata, TopicState},
};
use self::{
    error_code::Code,
    failure::FailedRecord,
    health::{ClusterHealth, ClusterTrouble},
    in_flight::InFlight,
    metadata::MetadataRequests,
    mode::DeliveryMode,
    partitioner::Partitioner,
    producers::Producers,
    renewal::ProducerRenewal,
    staging::Staging,
    topic::Topic,
    transaction::TransactionEvent,
};
use super::{Backlog, Counters, LaneId, Notice, Offer, Report, Sink, Stall, Status, Ticket};
use crate::core::{clock::Now, random::Random, record::mapper::Record};

#[derive(Clone, Debug)]
pub struct KafkaSinkSettings {
    /// The configured brokers, which name the cluster in messages.
    pub brokers: String,
    /// The producers' `batch.size`, in bytes.
    pub batch_size: u32,
    pub partitioner: Partitioner,
    /// How many producers may share the main producer's work, as a [`pool`].
    pub max_producers: usize,
    /// The user has set `linger.ms`, which then alone decides how long records wait for a batch.
    pub has_linger: bool,
}

/// The state that the sink shares with the modules for rare cases. Each field guards its own invariants.
struct ClusterView<P> {
    producers: Producers<P>,
    /// The topic of each lane, at the lane's index.
    topics: Vec<Topic>,
    /// Why the cluster as a whole accepts no records, during an outage.
    health: ClusterHealth,
    partitioner: Partitioner,
    /// Varies the pauses between attempts.
    random: Random,
    /// Commands for the I/O half, which the next [`Sink::poll`] hands out.
    commands: Vec<KafkaCommand<P>>,
}

/// Delivers records to Kafka through producers of type `P`.
pub struct KafkaSink<P> {
    cluster: ClusterView<P>,
    /// The accepted records that have no delivery report yet.
    in_flight: InFlight,
    /// Those of them that no producer has yet.
    staging: Staging,
    metadata: MetadataRequests,
    renewal: ProducerRenewal,
    /// At-least-once delivery, which is the default, or exactly-once delivery.
    mode: DeliveryMode,
    /// The user has set `linger.ms`, so no records are staged to fill batches.
    has_linger: bool,
    /// Staged records may leave. This is false while another publisher may have the slot.
    may_send: bool,
    /// How many records got the time of sending as their timestamp, and the last one's lane.
    restamped: Option<(u64, LaneId)>,
}

impl<P: Enqueue> KafkaSink<P> {
    /// Creates a sink with its two producers. `seed` determines the pauses between attempts.
    pub fn new(now: Now, settings: KafkaSinkSettings, main: P, probe: P, seed: u64) -> Self {
        KafkaSink {
            in_flight: InFlight::default(),
            staging: Staging::default(),
            metadata: MetadataRequests::new(now.instant),
            renewal: ProducerRenewal::new(now.instant, &settings),
            mode: DeliveryMode::default(),
            has_linger: settings.has_linger,
            may_send: true,
            restamped: None,
            cluster: ClusterView {
                producers: Producers::new(now.instant, main, probe),
                topics: Vec::new(),
                health: ClusterHealth::new(settings.brokers),
                partitioner: settings.partitioner,
                random: Random::new(seed),
                commands: Vec::new(),
            },
        }
    }

    /// Sends a record, or returns the answer that tells the dispatcher why it was not sent.
    #[inline]
    fn send(
        &mut self,
        clock: Now,
        record: &mut Record<'_>,
        ticket: Ticket<'_>,
    ) -> Result<(), Offer> {
        let now = clock.instant;
        let Ticket { seq, lane, .. } = ticket;
        let cluster = &mut self.cluster;
        let topic = &mut cluster.topics[lane.index()];

        // Check that the topic takes this record now.
        topic.reject_if_closed()?;
        topic.wait_if_resizing(now)?;
        if self.mode.is_exactly_once() {
            mode::refuse_keyless_if_compacted(now, topic, record)?;
        }
        // This is the main producer, unless the record must go alone. Before the topic's settings are
        // known, the lane waits here.
        let role = topic.choose_producer(now, record, ticket.isolate)?;
        if let Some(named) = record.partition {
            topic.require_partition(now, named)?;
        }
        if role == ProducerRole::Probe {
            return isolation::send(now, cluster, &mut self.mode, record, ticket);
        }

        // Choose the partition.
        let partition = topic
            .partition_of(cluster.partitioner, record.key, record.partition)
            .unwrap_or_else(|| topic.choose_any_partition(now, cluster.partitioner.linger));
        if ticket.is_redelivery {
            topic.wait_if_limit_may_have_risen(now, record)?;
        }
        record.partition = Some(partition as i32);

        // Give the record to the main producer, or keep it for a later `poll`.
        topic.cool_if_forgotten(clock, partition);
        let producers = &mut cluster.producers;
        if should_stage(&self.staging, topic, producers, partition, record, ticket)? {
            self.staging.push(now, lane, partition, record, seq);
        } else {
            // The main producer is a pool of clients. It has one member, unless the brokers are far away.
            let member = topic.pool_member(partition, producers.assignment());
            producers
                .enqueue(role, member, record, ticket.giant_payload, seq)
                .map_err(|code| {
                    failure::on_not_enqueued(now, topic, producers, role, record, code)
                })?;
            topic.on_enqueued(partition, seq);
        }

        // Staged or enqueued, the record is accepted. `offer` adds it to those in flight.
        topic.on_accepted(now, partition, seq);
        topic.set_last_timestamp(clock, partition, record.timestamp);
        producers.on_accepted(role);
        if self.mode.is_exactly_once() {
            self.mode.add_to_transaction(now, lane, record, role);
        }
        Ok(())
    }

    /// Handles the delivery report of one record, and adds the result for its row to `reports`.
    fn on_delivery(
        &mut self,
        now: Instant,
        mut delivery: DeliveryReport,
        reports: &mut Vec<Report>,
    ) {
        let cluster = &mut self.cluster;
        let reported_by = delivery.source;
        if self.mode.is_exactly_once() {
            match mode::read_in_transaction(delivery, &self.in_flight, &cluster.topics) {
                Some(adjusted) => delivery = adjusted,
                None => return,
            }
        }

        // Whatever its outcome, the record has left the producer.
        cluster.producers.on_report(reported_by);
        let record = self.in_flight.remove(delivery.seq);
        let topic = &mut cluster.topics[record.lane.index()];
        let probe = topic.on_report(now, delivery);

        // A record also counts as failed if it has overtaken a failed one of its partition.
        if let DeliveryOutcome::Failed(code) = topic.outcome_in_order(delivery, record) {
            let failed = FailedRecord {
                record,
                delivery,
                code,
                probe,
            };
            let batch_size = self.renewal.batch_size();
            return failure::on_failed(now, cluster, &mut self.mode, batch_size, failed, reports);
        }

        // The broker has acknowledged the record.
        topic.on_acknowledged(now, delivery);
        match delivery.source {
            ProducerRole::Main => self.renewal.record_latency(delivery.waited, record.bytes),
            ProducerRole::Probe => {
                let batch_size = self.renewal.batch_size();
                isolation::on_acknowledged(topic, record.lane, delivery.seq, batch_size, reports);
            }
        }
        if !record.is_of_earlier_stream {
            // Kafka accepts records, so any outage is over.
            cluster.producers.reset_backoff();
            cluster.health.on_success();
        }
        if self.mode.is_exactly_once() {
            self.mode.hold_until_commit(now, record.lane, &delivery);
        } else {
            reports.push(Report::Durable(delivery.seq));
        }
    }

    /// Gives the main producer the staged records that are due. If that producer has ended, all
    /// staged records fail as its own queued ones do.
    fn release_staged(&mut self, now: Instant, reports: &mut Vec<Report>) {
        if !self.is_working() {
            self.staging.purge();
        } else if self.may_send {
            let producers = &mut self.cluster.producers;
            self.staging.release(now, |lane, partition, record, seq| {
                let topic = &mut self.cluster.topics[lane.index()];
                if !topic.accepts_more(partition) {
                    return Ok(false);
                }
                let member = topic.pool_member(partition, producers.assignment());
                let record = Record {
                    topic: topic.name(),
                    ..record
                };
                match producers.enqueue(ProducerRole::Main, member, &record, None, seq) {
                    Ok(()) => topic.on_enqueued(partition, seq),
                    Err(Code::QueueFull) => return Ok(false),
                    Err(code) => return Err(code),
                }
                Ok(true)
            });
        }
        for dropped in self.staging.take_dropped() {
            self.on_delivery(now, dropped, reports);
        }
    }

    /// Installs a producer that the I/O half has created, or orders it again if that has failed.
    fn on_producer_created(
        &mut self,
        now: Instant,
        role: ProducerRole,
        created: anyhow::Result<P>,
        backlog: &impl Backlog,
        reports: &mut Vec<Report>,
    ) {
        let cluster = &mut self.cluster;
        match (created, role) {
            (Ok(main), ProducerRole::Main) => {
                self.renewal
                    .install_main(cluster, main, backlog.open_rows());
                self.mode.on_new_producer(now);
                if self.mode.is_exactly_once() {
                    self.metadata.hurry(now);
                }
                reports.push(Report::Rewind);
            }
            (Ok(probe), ProducerRole::Probe) => cluster.producers.install_probe(probe),
            (Err(error), _) => {
                let reason = format!("{error:#}");
                cluster
                    .health
                    .on_trouble(now, ClusterTrouble::NoProducer, &reason);
                self.renewal
                    .on_missing(cluster, &mut self.mode, role, reports);
            }
        }
    }

    /// Begins exactly-once delivery for a new stream, or continues its open transaction.
    fn on_transaction_event(
        &mut self,
        now: Instant,
        event: TransactionEvent<P>,
        reports: &mut Vec<Report>,
    ) {
        let cluster = &mut self.cluster;
        match event {
            TransactionEvent::Started(main, chain, timeout) => {
                self.mode.start(now, cluster, main, chain, timeout);
                // The last stream's producer is fenced, so none of its records can arrive any more.
                self.staging = Staging::default();
                self.in_flight.forget_all();
                self.renewal.batch_size().reset();
                self.metadata.hurry(now);
            }
            result => self.mode.on_step_done(now, cluster, result, reports),
        }
    }

    /// Ends an outage after a broker has answered a question. If rows wait for an acknowledgement,
    /// the answer shows only that a broker can be reached, not that it accepts records.
    fn on_broker_answered(&mut self, backlog: &impl Backlog) {
        let has_waiting_rows = |(lane, topic): (LaneId, &Topic)| {
            !topic.status().is_closed() && (topic.has_records() || backlog.waiting(lane) > 0)
        };
        if !self.is_ready() || topic::by_lane(&self.cluster.topics).any(has_waiting_rows) {
            self.cluster.health.on_reached();
        } else {
            self.cluster.health.on_success();
        }
    }

    /// Returns the main producer, unless it has failed.
    pub fn main(&self) -> Option<&P> {
        self.cluster.producers.main()
    }

    /// Returns the producer that sends records in isolation.
    pub fn probe(&self) -> &P {
        self.cluster.producers.probe()
    }

    /// Returns the producers that may hold records.
    pub fn producers(&self) -> impl Iterator<Item = &P> {
        self.cluster.producers.iter()
    }

    /// Returns a topic about which any producer may ask, to find out whether a broker answers.
    pub fn open_topic(&self) -> Option<&str> {
        let mut topics = self.cluster.topics.iter();
        topics
            .find(|topic| topic.status().is_listed())
            .map(Topic::name)
    }

    /// Returns the topics that are open, or may open soon.
    pub fn usable_topics(&self) -> impl Iterator<Item = &str> {
        let topics = self.cluster.topics.iter();
        let usable = topics.filter(|topic| !topic.status().is_closed());
        usable.map(Topic::name)
    }

    /// Gives up the transactional producer of a stream that has ended.
    pub fn take_transactional(&mut self) -> Option<P> {
        let is_exactly_once = self.mode.is_exactly_once();
        is_exactly_once.then(|| self.cluster.producers.take_main())?
    }
}

/// Returns whether a record is staged instead of being enqueued at once. The error tells the lane to
/// wait, if the record may not be enqueued yet and is too large to be staged.
#[inline]
fn should_stage<P: Enqueue>(
    staging: &Staging,
    topic: &Topic,
    producers: &Producers<P>,
    partition: usize,
    record: &Record<'_>,
    ticket: Ticket<'_>,
) -> Result<bool, Offer> {
    let must_wait = staging.has(ticket.lane, partition) || !topic.accepts_more(partition);
    // A partition's first record goes at once, because no batch can follow until it is acknowledged.
    let fills_batch = staging.is_collecting() && topic.is_warm(partition);
    // Staging copies the record, so it takes no giant payload. Nor does it take a record that the
    // producer will refuse for its size, because a refusal at the release would end the producer.
    let fits = || {
        ticket.giant_payload.is_none()
            && record.size() <= producers.max_record_size(ProducerRole::Main)
    };
    if (must_wait || fills_batch) && fits() {
        Ok(true)
    } else if must_wait {
        Err(Offer::LaneBusy)
    } else {
        Ok(false)
    }
}

impl<P: Enqueue> Sink for KafkaSink<P> {
    type Command = KafkaCommand<P>;
    type Event = KafkaEvent<P>;

    const NAME: &'static str = "kafka";

    fn add_lane(&mut self, lane: LaneId, destination: &str) {
        let topics = &mut self.cluster.topics;
        assert_eq!(lane.index(), topics.len(), "lanes are added in order");
        topics.push(Topic::new(destination));
    }

    fn is_ready(&self) -> bool {
        // Only a transaction that is being committed makes the mode refuse records.
        self.is_working() && self.mode.takes_records()
    }

    fn is_working(&self) -> bool {
        self.main().is_some()
    }

    fn take_notice(&mut self) -> Option<Notice> {
        self.mode.take_notice()
    }

    fn is_lane_ready(&self, lane: LaneId) -> bool {
        let topic = self.cluster.topics.get(lane.index());
        topic.is_some_and(Topic::is_ready)
    }

    fn offer(&mut self, now: Now, record: &mut Record<'_>, ticket: Ticket<'_>) -> Offer {
        let Ticket { seq, lane, .. } = ticket;
        if !self.is_ready() {
            return Offer::SinkFull;
        }
        // Kafka refuses a record whose timestamp is out of the topic's range, or deletes it too soon.
        let settings = self.cluster.topics[lane.index()].settings();
        let is_restamped = settings.restamp_if_out_of_range(record, now.time);
        if let Err(offer) = self.send(now, record, ticket) {
            // The lane may be waiting for its staged records, so they must not wait for a fuller batch.
            self.staging.hurry(lane);
            return offer;
        }
        self.in_flight
            .insert(seq, lane, record.key_and_payload_size());
        if is_restamped {
            let count = self.restamped.map_or(0, |(count, _)| count);
            self.restamped = Some((count + 1, lane));
            let settings = self.cluster.topics[lane.index()].settings_mut();
            settings.want_if_unknown(now.instant);
        }
        Offer::Accepted
    }

    fn handle(
        &mut self,
        now: Now,
        event: KafkaEvent<P>,
        backlog: &impl Backlog,
        reports: &mut Vec<Report>,
    ) {
        let now = now.instant;
        let cluster = &mut self.cluster;
        match event {
            KafkaEvent::Delivery(delivery) => self.on_delivery(now, delivery, reports),
            KafkaEvent::Producer(role, created) => {
                self.on_producer_created(now, role, *created, backlog, reports);
            }
            KafkaEvent::Candidates(pool) => self.renewal.on_candidates(now, cluster, *pool),
            KafkaEvent::Transaction(event) => self.on_transaction_event(now, *event, reports),
            KafkaEvent::Client(report) => self.renewal.on_client_report(now, cluster, report),
            KafkaEvent::Credentials => self.renewal.on_new_credentials(cluster),
            KafkaEvent::Topics(answers) => {
                self.renewal.on_topic_answers(cluster, &answers);
                let has_answer = self
                    .metadata
                    .on_metadata(now, cluster, answers, backlog, reports);
                if has_answer {
                    self.on_broker_answered(backlog);
                }
            }
            KafkaEvent::Reached(is_reached) => {
                self.metadata.on_ping(now, &mut cluster.random);
                if is_reached {
                    self.on_broker_answered(backlog);
                }
            }
            KafkaEvent::Limits(answers) => {
                self.metadata.on_settings(now, &mut cluster.topics, answers)
            }
        }
    }

    fn set_may_send(&mut self, may_send: bool) {
        self.may_send = may_send;
    }

    fn set_lag(&mut self, lag: Duration) {
        if staging::is_backlog(lag) {
            self.renewal.on_backlog();
        }
        if !self.has_linger {
            // No batch can fill while the sink accepts no records.
            let lag = if self.is_ready() { lag } else { Duration::ZERO };
            self.staging.set_lag(lag);
        }
    }

    fn awaits_acknowledgement(&self) -> bool {
        self.mode.is_exactly_once() || !self.is_working() || !self.staging.is_empty()
    }

    fn poll(
        &mut self,
        now: Now,
        backlog: &impl Backlog,
        reports: &mut Vec<Report>,
        commands: &mut Vec<KafkaCommand<P>>,
    ) {
        let now = now.instant;
        self.release_staged(now, reports);
        let cluster = &mut self.cluster;
        self.renewal.poll(now, cluster, &mut self.mode, reports);
        // This does nothing without exactly-once delivery.
        let needs_producer = self.mode.poll(cluster, self.may_send, backlog, reports);
        if needs_producer {
            self.renewal.order(cluster, ProducerRole::Main);
        }
        self.metadata.poll(now, cluster, &self.mode, backlog);
        commands.append(&mut cluster.commands);
    }

    fn tick(&mut self, now: Now, backlog: &impl Backlog, reports: &mut Vec<Report>) {
        let now = now.instant;
        let cluster = &mut self.cluster;
        for (lane, topic) in (0..).map(LaneId::new).zip(&mut cluster.topics) {
            let status = topic.status_mut();
            if status.is_long_closed(now) && !backlog.is_needed(lane) {
                status.forget(now);
                reports.push(status.inferred_report(lane));
            }
        }
        self.renewal.tick(now, cluster, &self.mode);
        if cluster.producers.purge_again_if_due(now) {
            isolation::expire(now, cluster, &self.mode);
        }
        if let Some(records) = cluster.producers.take_slow_drain(now) {
            let reason = records.to_string();
            cluster
                .health
                .on_trouble(now, ClusterTrouble::OwesReports, &reason);
        }
    }

    fn withdraw(&mut self) {
        self.cluster.producers.withdraw();
    }

    fn restart(&mut self) {
        self.producers().for_each(P::purge_queue);
        self.staging.purge();
        self.in_flight.on_new_stream();
        self.renewal.on_new_stream();
        self.cluster
            .topics
            .iter_mut()
            .for_each(Topic::on_new_stream);
    }

    fn status(&self, now: Now) -> Status<'_> {
        let is_locked_out = self.cluster.health.is_locked_out(now.instant);
        Status {
            trouble: self.cluster.health.trouble(),
            trouble_since: self.cluster.health.trouble_since(),
            locked_out: is_locked_out.then_some("kafka refuses the login"),
        }
    }

    fn stall(&self, now: Instant, lane: LaneId) -> Option<Stall> {
        let topic = self.cluster.topics.get(lane.index())?;
        stalls::explain(now, topic, &self.cluster.health)
    }

    fn has_interrupted_stall(&self, lane: LaneId) -> bool {
        let topic = self.cluster.topics.get(lane.index());
        topic.is_some_and(|topic| topic.partitions().has_interrupted_stall())
    }

    fn locate(&self, lane: LaneId, key: Option<&[u8]>, partition: Option<i32>) -> Option<String> {
        let topic = self.cluster.topics.get(lane.index())?;
        let partition = topic.partition_of(self.cluster.partitioner, key, partition)?;
        Some(format!("partition {partition}"))
    }

    fn take_counters(&mut self) -> Counters {
        Counters {
            restarts: self.renewal.take_restarts(),
            restamped: self.restamped.take(),
        }
    }

    fn take_error(&mut self) -> Option<String> {
        self.cluster.health.take_error()
    }
}

#[cfg(test)]
mod tests;
