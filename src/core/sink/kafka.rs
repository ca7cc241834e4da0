//! The Kafka sink without its I/O: which partition a record goes to, and what a delivery report
//! means. Producers are behind [`Enqueue`], so this module does not name `rdkafka`.
//!
//! This file is the default path. [`Sink::offer`] gives a record to the main producer, or stages it
//! for a batch, and the broker's acknowledgement makes its row durable. Three jobs branch off:
//!
//! | module | job |
//! |---|---|
//! | `renewal` | Replaces a producer that has failed, and sizes its batches and its [`pool`] |
//! | `isolation` | Sends the records of a refused batch one at a time, to find the bad one |
//! | `mode` | Adds [`transaction`]s, for exactly-once delivery |
//!
//! # Invariants
//!
//! - A row is reported as durable only after a broker has acknowledged its record.
//! - The main producer is idempotent, and its first failure ends it. Its unacknowledged records are
//!   returned, and are sent again in order. So no record passes a failed one.
//! - A partition has one record in flight until it has acknowledged one: see [`partitions`]. Its
//!   later records wait in `staging`, as do those of a backlog.
//!
//! # Example
//!
//! Records 1, 2 and 3 are in flight. Record 1 is acknowledged and is durable. Record 2 times out, so
//! the producer is purged, and 2 and 3 are returned. The sink accepts nothing until it has a new
//! producer. Then it reports a rewind, and is offered 2 and 3 again.

mod batch_size;
mod candidates;
pub mod creation;
pub mod error_code;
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
mod probe;
mod producers;
mod renewal;
mod shut_out;
mod staging;
mod topic;
pub mod topic_settings;
pub mod transaction;

use std::time::{Duration, Instant};

pub use self::{
    candidates::CandidateOrder,
    messages::{KafkaCommand, KafkaEvent},
    metadata::TopicQuestion,
    producers::{
        ClientReport, DeliveryOutcome, DeliveryReport, Enqueue, ProducerFailure, ProducerRole,
        UNCONFIRMED,
    },
    topic::{TRIAL_AFTER, TopicMetadata, TopicState},
};
use self::{
    error_code::Code,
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
use super::{
    Backlog, Class, Counters, FailedAttempt, Fault, LaneId, Notice, Offer, Report, Retry, Sink,
    Stall, Status, Ticket,
};
use crate::{
    core::{clock::Now, random::Random, record::mapper::Record},
    fault,
};

/// Operators filter the log by target, so the jobs that branch off use this module's.
const LOG_TARGET: &str = module_path!();

#[derive(Clone, Debug)]
pub struct KafkaSinkSettings {
    /// Names the cluster in messages.
    pub brokers: String,
    /// The producers' `batch.size`, in bytes.
    pub batch_size: u32,
    pub partitioner: Partitioner,
    /// The most producers in the main one's pool.
    pub max_producers: usize,
    /// The user has set `linger.ms`, which then alone decides how long records wait for a batch.
    pub has_linger: bool,
}

/// The sink's view of Kafka, which all its jobs work on. Each field guards its own invariants.
struct ClusterView<P> {
    producers: Producers<P>,
    /// One for each lane, by its index.
    topics: Vec<Topic>,
    health: ClusterHealth,
    partitioner: Partitioner,
    /// Varies the pauses between attempts.
    random: Random,
    /// Commands for the I/O half, until the next poll.
    commands: Vec<KafkaCommand<P>>,
}

pub struct KafkaSink<P> {
    cluster: ClusterView<P>,
    in_flight: InFlight,
    staging: Staging,
    metadata: MetadataRequests,
    renewal: ProducerRenewal,
    mode: DeliveryMode,
    has_linger: bool,
    may_send: bool,
    /// [`Counters::restamped`], until the metrics take it.
    restamped: Option<(u64, LaneId)>,
}

impl<P: Enqueue> KafkaSink<P> {
    /// `seed` determines the pauses between attempts.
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

    /// Returns the main producer, unless it has failed.
    pub fn main(&self) -> Option<&P> {
        self.cluster.producers.main()
    }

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
        topics.find(|topic| topic.is_listed()).map(Topic::name)
    }

    /// Gives up the transactional producer of a stream that has ended.
    pub fn take_transactional(&mut self) -> Option<P> {
        let is_exactly_once = self.mode.is_exactly_once();
        is_exactly_once.then(|| self.cluster.producers.take_main())?
    }

    /// Sends a record, or returns why it cannot be sent now.
    #[inline]
    fn send(
        &mut self,
        now: Instant,
        record: &mut Record<'_>,
        ticket: Ticket<'_>,
    ) -> Result<(), Offer> {
        let topic = &mut self.cluster.topics[ticket.lane.index()];
        if topic.is_closed() {
            return Err(Offer::LaneChanged(topic.lane_state()));
        }
        if !topic.resize(now) {
            return Err(Offer::LaneBusy);
        }
        self.mode.admit(now, topic, record)?;
        let role = topic.source_for(now, record, ticket.isolate);
        let role = role.ok_or(Offer::LaneBusy)?;
        if let Some(named) = record.partition {
            topic.require_partition(now, named)?;
        }
        let fixed = topic.partition_of(self.cluster.partitioner, record.key, record.partition);
        match role {
            ProducerRole::Main => self.send_in_batch(now, fixed, record, ticket)?,
            ProducerRole::Probe => {
                isolation::send(now, &mut self.cluster, &self.mode, fixed, record, ticket)?;
            }
        }
        self.mode.on_accepted(now, ticket.lane, record, role);
        Ok(())
    }

    /// Gives a record to the main producer, or stages it. `fixed`: the partition that its key or its
    /// row determines.
    #[inline]
    fn send_in_batch(
        &mut self,
        now: Instant,
        fixed: Option<usize>,
        record: &mut Record<'_>,
        ticket: Ticket<'_>,
    ) -> Result<(), Offer> {
        let Ticket { seq, lane, .. } = ticket;
        let producers = &mut self.cluster.producers;
        let topic = &mut self.cluster.topics[lane.index()];
        let linger = self.cluster.partitioner.linger;
        let partition = fixed.unwrap_or_else(|| topic.choose_partition(now, linger));
        if topic.awaits_raised_limit(now, record, ticket) {
            return Err(Offer::LaneBusy);
        }
        record.partition = Some(partition as i32);
        let must_wait = self.staging.has(lane, partition) || !topic.accepts_more(partition);
        // The first record of a cold partition goes at once, so that a burst can follow it.
        let joins_burst = self.staging.is_collecting() && topic.is_warm(partition);
        // A giant payload is not copied. A record that is too large is refused here, as a later
        // refusal would end the producer.
        let giant = ticket.giant_payload;
        let fits = || giant.is_none() && record.size() <= producers.largest(ProducerRole::Main);
        if (must_wait || joins_burst) && fits() {
            self.staging.push(now, (lane, partition), record, seq);
        } else if must_wait {
            return Err(Offer::LaneBusy);
        } else {
            let member = topic.member(partition, producers.turns());
            if let Err(code) = producers.enqueue(ProducerRole::Main, member, record, giant, seq) {
                return Err(on_not_enqueued(
                    now,
                    topic,
                    producers,
                    ProducerRole::Main,
                    record,
                    code,
                ));
            }
            topic.on_enqueued(partition, seq);
        }
        topic.on_accepted(now, partition, seq);
        producers.on_accepted(ProducerRole::Main);
        Ok(())
    }

    /// Gives the main producer the staged records that are due, or returns them if it has ended.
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
                let member = topic.member(partition, producers.turns());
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

    fn on_delivery(&mut self, now: Instant, report: DeliveryReport, reports: &mut Vec<Report>) {
        let cluster = &mut self.cluster;
        let carrier = report.source;
        let Some(report) = self
            .mode
            .interpret(report, &self.in_flight, &cluster.topics)
        else {
            return;
        };
        let DeliveryReport { source, seq, .. } = report;
        cluster.producers.on_report(carrier);
        let (lane, is_stale) = self.in_flight.remove(seq);
        let topic = &mut cluster.topics[lane.index()];
        let probe = topic.on_report(now, report);
        let outcome = match source {
            ProducerRole::Main => topic.keep_order(report, is_stale),
            ProducerRole::Probe => report.outcome,
        };
        let returned = |retry| Report::Returned {
            seq,
            retry,
            isolate: false,
        };
        match outcome {
            DeliveryOutcome::Delivered => {
                topic.on_delivered(report);
                if source == ProducerRole::Main {
                    self.renewal.on_delivered(report.waited);
                } else if isolation::on_delivered(cluster, lane, &report, reports) {
                    self.renewal.batch_size().on_batch_cleared();
                }
                if !is_stale {
                    cluster.producers.reset_backoff();
                    cluster.health.on_success();
                }
                self.mode.on_acknowledged(now, lane, &report, reports);
            }
            DeliveryOutcome::Failed(_) if fault!(DropOutcome) => reports.push(Report::Durable(seq)),
            // A new stream has purged it, which is no reason to end the producer.
            DeliveryOutcome::Failed(_) if is_stale => reports.push(returned(Retry::First)),
            DeliveryOutcome::Failed(Code::PurgeQueue)
                if source == ProducerRole::Main && cluster.producers.is_retiring() =>
            {
                reports.push(returned(Retry::AfterRewind));
            }
            DeliveryOutcome::Failed(code) => {
                self.on_failed_attempt(now, lane, &report, code, reports);
                reports.extend(match source {
                    ProducerRole::Main => self.on_failed_batch(now, lane, &report, code),
                    ProducerRole::Probe => {
                        let (cluster, mode) = (&mut self.cluster, &mut self.mode);
                        Some(isolation::on_failed(
                            now, cluster, mode, lane, &report, code, probe,
                        ))
                    }
                });
            }
        }
    }

    /// Reports a record's failure, and applies what it shows about the topic.
    #[cold]
    fn on_failed_attempt(
        &mut self,
        now: Instant,
        lane: LaneId,
        report: &DeliveryReport,
        code: Code,
        reports: &mut Vec<Report>,
    ) {
        let is_exactly_once = self.mode.is_exactly_once();
        reports.push(Report::Failed(Box::new(FailedAttempt {
            seq: report.seq,
            code: P::code_name(code),
            is_outage: code.is_uncertain(),
            may_have_arrived: code.is_uncertain() && !is_exactly_once,
        })));
        let topic = &mut self.cluster.topics[lane.index()];
        // A transaction with a denied topic fails without blaming any, so each is asked about again.
        let is_unexplained = is_exactly_once
            && code.class() == Class::Transient
            && topic.state() == TopicState::Open;
        if code.class() == Class::Setup || is_unexplained {
            topic.close(now, TopicState::after(code));
            reports.push(topic.inferred_state(lane));
        }
        if code == Code::InvalidTimestamp {
            topic.settings_mut().distrust_times();
        }
    }

    /// Ends the main producer, and returns a record of the batch that has failed.
    #[cold]
    fn on_failed_batch(
        &mut self,
        now: Instant,
        lane: LaneId,
        report: &DeliveryReport,
        code: Code,
    ) -> Option<Report> {
        if code.class() != Class::Event && fault!(ForgetFailed) {
            return None;
        }
        if code.is_size() {
            self.cluster.topics[lane.index()].on_oversized_batch(now, report.seq);
            self.renewal.batch_size().on_oversized_record();
        }
        self.cluster.producers.abandon_main();
        Some(Report::Returned {
            seq: report.seq,
            retry: Retry::AfterRewind,
            // The fault may be that of another record of its batch.
            isolate: code.class() == Class::Event,
        })
    }

    /// While rows wait for an acknowledgement, an answer shows only that a broker can be reached.
    fn on_broker_answered(&mut self, backlog: &impl Backlog) {
        let is_awaited = |(lane, topic): (LaneId, &Topic)| {
            !topic.is_closed() && (topic.has_records() || backlog.waiting(lane) > 0)
        };
        if !self.is_ready() || topic::by_lane(&self.cluster.topics).any(is_awaited) {
            self.cluster.health.on_reached();
        } else {
            self.cluster.health.on_success();
        }
    }
}

/// Interprets the code with which a producer did not take a record.
#[cold]
fn on_not_enqueued<P: Enqueue>(
    now: Instant,
    topic: &mut Topic,
    producers: &mut Producers<P>,
    role: ProducerRole,
    record: &Record<'_>,
    code: Code,
) -> Offer {
    if code.is_size() && topic.settings_mut().renew(now) {
        return Offer::LaneBusy;
    }
    match (code.class(), role) {
        (Class::Setup, _) => Offer::LaneChanged(topic.close(now, TopicState::after(code))),
        (Class::Event, _) => {
            let text = if code == Code::MessageSizeTooLarge {
                let largest = producers.largest(role);
                error_code::over_client_limit(record.size(), largest, topic.settings().limit())
            } else {
                code.explain(None)
            };
            Offer::Refused(Box::new(Fault::event(code.name(), text)))
        }
        // The probe producer recovers or is replaced, and the main one goes on meanwhile.
        (Class::Transient, ProducerRole::Probe) => Offer::LaneBusy,
        (Class::Transient, ProducerRole::Main) => {
            if code != Code::QueueFull {
                producers.abandon_main();
            }
            Offer::SinkFull
        }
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
        let settings = self.cluster.topics[lane.index()].settings();
        let is_restamped = settings.stamp(record, now.time);
        if let Err(offer) = self.send(now.instant, record, ticket) {
            self.staging.hurry(lane);
            return offer;
        }
        self.in_flight.insert(seq, lane);
        if is_restamped {
            let count = self.restamped.map_or(0, |(count, _)| count);
            self.restamped = Some((count + 1, lane));
        } else {
            self.cluster.topics[lane.index()].on_time_kept(now.time, record);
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
            KafkaEvent::Delivery(report) => self.on_delivery(now, report, reports),
            KafkaEvent::Producer(role, made) => match (*made, role) {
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
            },
            KafkaEvent::Candidates(proved) => self.renewal.on_candidates(now, cluster, *proved),
            KafkaEvent::Transaction(event) => match *event {
                // The records of the last stream are forgotten, because their producer is fenced.
                TransactionEvent::Started(main, chain, timeout) => {
                    self.mode.start(now, cluster, main, chain, timeout);
                    self.staging = Staging::default();
                    self.in_flight.forget_all();
                    self.renewal.batch_size().reset();
                    self.metadata.hurry(now);
                }
                result => self.mode.on_step_done(now, cluster, result, reports),
            },
            KafkaEvent::Client(report) => self.renewal.on_client_report(now, cluster, report),
            KafkaEvent::Credentials => self.renewal.on_new_credentials(cluster),
            KafkaEvent::Topics(answers) => {
                self.renewal.on_topic_ids(cluster, &answers);
                if self
                    .metadata
                    .on_metadata(now, cluster, answers, backlog, reports)
                {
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
            // No record can join a burst while the sink accepts none.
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
        if self.mode.poll(cluster, self.may_send, backlog, reports) {
            self.renewal.order(cluster, ProducerRole::Main);
        }
        self.metadata.poll(now, cluster, &self.mode, backlog);
        commands.append(&mut cluster.commands);
    }

    fn tick(&mut self, now: Now, backlog: &impl Backlog, reports: &mut Vec<Report>) {
        let now = now.instant;
        let cluster = &mut self.cluster;
        for (lane, topic) in (0..).map(LaneId::new).zip(&mut cluster.topics) {
            if topic.is_long_closed(now) && !backlog.is_needed(lane) {
                topic.forget_state(now);
                reports.push(topic.inferred_state(lane));
            }
        }
        self.renewal.tick(now, cluster, &self.mode);
        if cluster.producers.purge_again(now) {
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
        self.in_flight.mark_stale();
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
        let mut stall = self.cluster.topics.get(lane.index())?.stall(now)?;
        // A broker that throttles also keeps back the metadata that any other reason comes from.
        if let Some(throttling) = self.cluster.health.throttling(now) {
            let other = stall
                .reason
                .map_or_else(String::new, |reason| format!("; {reason}"));
            stall.reason = Some(format!("{throttling}{other}"));
        }
        Some(stall)
    }

    fn has_interrupted_stall(&self, lane: LaneId) -> bool {
        self.cluster
            .topics
            .get(lane.index())
            .is_some_and(Topic::has_interrupted_stall)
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
