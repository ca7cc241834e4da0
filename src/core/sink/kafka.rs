//! The Kafka sink without its I/O: which producer and partition a record goes to, and what a
//! delivery report means. This module must not name `rdkafka`; producers are behind [`Enqueue`].
//!
//! Records go in batches through the main producer, which is idempotent and gapless: its first
//! failure ends it, so no record passes a failed one. A broker refuses a batch as a whole, so the
//! records of a refused batch are sent again one at a time, through the probe producer, which
//! survives a refusal. Only a record that fails there is reported as refused. The main producer may
//! be a [`pool`] of several.
//!
//! For exactly-once delivery the main producer is a single one with [`transaction`]s. It also carries
//! the probes, so each refusal ends it.
//!
//! # Invariants
//!
//! - At most one main producer exists. The next one is made after the last one has reported every
//!   record, and no record is accepted in between.
//! - The two producers never have records of one topic at the same time, of whatever stream, and
//!   the probe producer has at most one. Otherwise an old record could land behind newer ones.
//! - A partition has one record in flight until it has acknowledged one: see [`partitions`]. Its
//!   later records wait in `staging`, as do those of a backlog.
//!
//! # Example
//!
//! Records 1, 2 and 3 share a batch, and 2 is too large. All three fail and are returned with
//! `isolate`. The main producer is purged and replaced, and the sink reports a rewind. Record 1 goes
//! through the probe producer and is durable, then 2 is refused, then 3 is durable. Other topics
//! use the new main producer meanwhile.

mod batch_size;
pub mod creation;
pub mod error_code;
mod health;
mod in_flight;
mod metadata;
pub mod partition_health;
pub mod partitioner;
pub(crate) mod partitions;
pub mod pool;
mod probe;
mod producers;
mod staging;
mod topic;
pub mod topic_settings;
pub mod transaction;

use std::time::{Duration, Instant};

use tracing::{debug, info};

use self::{
    batch_size::BatchSize,
    error_code::Code,
    health::{ClusterHealth, Trouble},
    in_flight::InFlight,
    metadata::MetadataRequests,
    partitioner::Partitioner,
    pool::{PoolSize, Turns},
    probe::Probe,
    producers::Producers,
    staging::Staging,
    topic::Topic,
    topic_settings::TopicSettings,
    transaction::{CommitOutcome, News, SENT_ONCE, Step, Transactions},
};
pub use self::{
    metadata::TopicQuestion,
    producers::{ClientReport, Enqueue, Fatal, Outcome, Settled, Source, UNCONFIRMED},
    topic::{Answer, TRIAL_AFTER, TopicState},
};
use super::{
    Backlog, Class, Counters, FailedAttempt, Fault, LaneId, Notice, Offer, Report, Retry, Sink,
    Stall, Status, Ticket,
};
use crate::{
    core::{clock::Now, random::Random, receipt::Chain, record::mapper::Record},
    fault,
};

/// How long the brokers are assumed to remember a producer. They forget one that sent nothing to a
/// partition for `producer.id.expiration.ms`, by default a day.
const PRODUCER_REMEMBERED: Duration = Duration::from_secs(3600);

#[derive(Clone, Debug)]
pub struct Settings {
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

pub enum Event<P> {
    /// The delivery report of one record.
    Delivery(Settled),
    /// The answer to [`Command::MakeProducer`].
    Producer(Source, Box<anyhow::Result<P>>),
    Client(ClientReport),
    /// Files that the clients read have changed, so a new client may be able to log in.
    Credentials,
    /// The answers to [`Command::AskTopics`]; `None` if no broker answered.
    Topics(Vec<(LaneId, Option<Answer>)>),
    /// The answer to [`Command::AskTopics`] without a topic: whether a broker responded.
    Reached(bool),
    /// The answers to [`Command::AskLimits`].
    Limits(Vec<(LaneId, TopicSettings)>),
    Transaction(Box<News<P>>),
}

pub enum Command<P> {
    /// Create a producer after a pause. `batch_size` replaces the configured one, in bytes.
    MakeProducer {
        source: Source,
        pool_size: usize,
        after: Duration,
        batch_size: Option<u32>,
    },
    /// Destroy a producer that has reported all its records.
    EndProducer(Source, P),
    /// Fetch the metadata of these topics.
    AskTopics(Vec<TopicQuestion>),
    /// Fetch the settings of these topics.
    AskLimits(Vec<(LaneId, String)>),
    Transaction(Step),
}

pub struct KafkaSink<P> {
    producers: Producers<P>,
    /// Exists from the first [`News::Started`] on.
    transactions: Option<Box<Transactions>>,
    /// One for each lane, by its index.
    topics: Vec<Topic>,
    in_flight: InFlight,
    staging: Staging,
    has_linger: bool,
    may_send: bool,
    turns: Turns,
    requests: MetadataRequests,
    batch_size: BatchSize,
    pool_size: PoolSize,
    health: ClusterHealth,
    partitioner: Partitioner,
    /// When the brokers were last assumed to have forgotten the main producer.
    cooled_at: Instant,
    random: Random,
    counters: Counters,
    /// Commands that follow from events, until the next poll.
    commands: Vec<Command<P>>,
}

impl<P: Enqueue> KafkaSink<P> {
    /// `seed` determines the pauses between attempts.
    pub fn new(now: Now, settings: Settings, main: P, probe: P, seed: u64) -> Self {
        KafkaSink {
            producers: Producers::new(now.instant, main, probe),
            transactions: None,
            topics: Vec::new(),
            in_flight: InFlight::default(),
            staging: Staging::default(),
            has_linger: settings.has_linger,
            may_send: true,
            turns: Turns::default(),
            requests: MetadataRequests::new(now.instant),
            batch_size: BatchSize::new(settings.batch_size),
            pool_size: PoolSize::new(now.instant, settings.max_producers),
            health: ClusterHealth::new(settings.brokers),
            partitioner: settings.partitioner,
            cooled_at: now.instant,
            random: Random::new(seed),
            counters: Counters::default(),
            commands: Vec::new(),
        }
    }

    /// Returns the main producer, unless it has failed.
    pub fn main(&self) -> Option<&P> {
        self.producers.main()
    }

    pub fn probe(&self) -> &P {
        self.producers.probe()
    }

    /// Returns the producers that may hold records.
    pub fn producers(&self) -> impl Iterator<Item = &P> {
        self.producers.iter()
    }

    /// Gives up the transactional producer of a stream that has ended. The next stream begins with
    /// [`News::Started`].
    pub fn take_transactional(&mut self) -> Option<P> {
        self.transactions.as_ref()?;
        self.producers.take_main()
    }

    /// Returns the producer that carries a record of this source.
    #[inline]
    fn carrier(&self, source: Source) -> Source {
        match self.transactions {
            Some(_) => Source::Main,
            None => source,
        }
    }

    /// Chooses the producer and the partition of a record, or returns why it cannot be sent now.
    fn route(
        &mut self,
        now: Instant,
        record: &Record<'_>,
        ticket: Ticket<'_>,
    ) -> Result<(Source, usize), Offer> {
        let topic = &mut self.topics[ticket.lane.index()];
        if topic.is_closed() {
            return Err(Offer::LaneChanged(topic.lane_state()));
        }
        if !topic.resize(now) {
            return Err(Offer::LaneBusy);
        }
        // With transactions, each refusal by a broker would cost a producer.
        if self.transactions.is_some() && record.key.is_none() {
            topic.accept_without_key(now)?;
        }
        let source = topic.source_for(now, record, ticket.isolate);
        let source = source.ok_or(Offer::LaneBusy)?;
        if let Some(named) = record.partition {
            topic.require_partition(now, named)?;
        }
        let fixed = topic.partition_of(self.partitioner, record.key, record.partition);
        if source == Source::Probe && ticket.is_redelivery && topic.defers(now, fixed) {
            return Err(Offer::Refused(Box::new(probe::deferral())));
        }
        let partition =
            fixed.unwrap_or_else(|| topic.choose_partition(now, self.partitioner.linger));
        let takes_probes = || match &self.transactions {
            Some(transactions) => transactions.takes_suspects(now),
            None => !self.producers.is_probe_ending(),
        };
        if source == Source::Probe && !takes_probes() {
            return Err(Offer::LaneBusy);
        }
        // An operator may have raised the limit before replaying the dead letter.
        let settings = topic.settings_mut();
        if ticket.is_redelivery && settings.limit().is_below(record.size()) && settings.renew(now) {
            return Err(Offer::LaneBusy);
        }
        Ok((source, partition))
    }

    /// Gives a record to the main producer, or stages it.
    #[inline]
    fn send(
        &mut self,
        now: Instant,
        partition: usize,
        record: &Record<'_>,
        ticket: Ticket<'_>,
    ) -> Result<(), Offer> {
        let Ticket {
            seq,
            lane,
            giant_payload,
            ..
        } = ticket;
        let topic = &mut self.topics[lane.index()];
        let must_wait = self.staging.has(lane, partition) || !topic.accepts_more(partition);
        // The first record of a cold partition goes at once, so that a burst can follow it.
        let joins_burst = self.staging.is_collecting() && topic.is_warm(partition);
        // A giant payload is not copied. A record that is too large is refused here, as a later
        // refusal would end the producer.
        let fits =
            || giant_payload.is_none() && record.size() <= self.producers.largest(Source::Main);
        if (must_wait || joins_burst) && fits() {
            self.staging.push(now, (lane, partition), record, seq);
        } else if must_wait {
            return Err(Offer::LaneBusy);
        } else {
            let member = topic.member(partition, &mut self.turns);
            if let Err(code) =
                self.producers
                    .enqueue(Source::Main, member, record, giant_payload, seq)
            {
                return Err(self.on_not_enqueued(now, lane, Source::Main, record, code));
            }
            topic.on_enqueued(partition, seq);
        }
        topic.on_accepted(now, partition, seq);
        Ok(())
    }

    fn send_probe(
        &mut self,
        now: Instant,
        partition: usize,
        record: &Record<'_>,
        ticket: Ticket<'_>,
    ) -> Result<(), Offer> {
        let Ticket {
            seq,
            lane,
            giant_payload,
            ..
        } = ticket;
        let carrier = self.carrier(Source::Probe);
        if let Err(code) = self
            .producers
            .enqueue(carrier, 0, record, giant_payload, seq)
        {
            return Err(self.on_not_enqueued(now, lane, carrier, record, code));
        }
        self.topics[lane.index()].on_probe_sent(now, partition, record, ticket);
        Ok(())
    }

    /// Gives the main producer the staged records that are due, or returns them if it ends.
    fn release_staged(&mut self, now: Instant, reports: &mut Vec<Report>) {
        if !self.is_working() {
            self.staging.purge();
        } else if self.may_send {
            self.staging.release(now, |lane, partition, record, seq| {
                let topic = &mut self.topics[lane.index()];
                if !topic.accepts_more(partition) {
                    return Ok(false);
                }
                let member = topic.member(partition, &mut self.turns);
                let record = Record {
                    topic: topic.name(),
                    ..record
                };
                match self
                    .producers
                    .enqueue(Source::Main, member, &record, None, seq)
                {
                    Ok(()) => topic.on_enqueued(partition, seq),
                    Err(Code::QueueFull) => return Ok(false),
                    Err(code) => return Err(code),
                }
                Ok(true)
            });
        }
        for settled in self.staging.take_dropped() {
            self.on_delivery(now, settled, reports);
        }
    }

    /// Interprets the code with which a producer did not take a record.
    #[cold]
    fn on_not_enqueued(
        &mut self,
        now: Instant,
        lane: LaneId,
        source: Source,
        record: &Record<'_>,
        code: Code,
    ) -> Offer {
        let topic = &mut self.topics[lane.index()];
        if code.is_size() && topic.settings_mut().renew(now) {
            return Offer::LaneBusy;
        }
        match (code.class(), source) {
            (Class::Setup, _) => Offer::LaneChanged(topic.close(now, TopicState::after(code))),
            (Class::Event, _) => {
                let text = if code == Code::MessageSizeTooLarge {
                    let largest = self.producers.largest(source);
                    error_code::over_client_limit(record.size(), largest, topic.settings().limit())
                } else {
                    code.explain(None)
                };
                Offer::Refused(Box::new(Fault::event(code.name(), text)))
            }
            // The probe producer recovers or is replaced, and the main one goes on meanwhile.
            (Class::Transient, Source::Probe) => Offer::LaneBusy,
            (Class::Transient, Source::Main) => {
                if code != Code::QueueFull {
                    self.producers.abandon_main();
                }
                Offer::SinkFull
            }
        }
    }

    fn on_delivery(&mut self, now: Instant, mut settled: Settled, reports: &mut Vec<Report>) {
        let carrier = settled.source;
        if self.transactions.is_some() {
            // The producer of an earlier stream is fenced, and the receipts have told its outcome.
            let Some(lane) = self.in_flight.lane_of(settled.seq) else {
                return;
            };
            if self.topics[lane.index()].is_probing() {
                settled.source = Source::Probe;
            }
            // The commit could not be checked without an offset.
            if settled.outcome == Outcome::Delivered && settled.offset < 0 {
                settled.outcome = UNCONFIRMED;
            }
        }
        let Settled { source, seq, .. } = settled;
        self.producers.on_report(carrier);
        let (lane, is_stale) = self.in_flight.remove(seq);
        let topic = &mut self.topics[lane.index()];
        let probe = topic.on_report(now, settled);
        let outcome = match source {
            Source::Main => topic.keep_order(settled, is_stale),
            Source::Probe => settled.outcome,
        };
        match outcome {
            Outcome::Delivered => {
                topic.on_delivered(settled);
                if source == Source::Probe {
                    if topic.end_trial() {
                        reports.push(inferred_state(lane, topic));
                    }
                    if topic.clears_oversized_batch(seq) {
                        self.batch_size.on_batch_cleared();
                    }
                } else {
                    self.pool_size.on_delivered(settled.waited);
                }
                if !is_stale {
                    self.producers.reset_backoff();
                    self.health.on_success();
                }
                match &mut self.transactions {
                    Some(transactions) => transactions.on_acknowledged(now, lane, &settled),
                    None => reports.push(Report::Durable(seq)),
                }
            }
            Outcome::Failed(_) if fault!(DropOutcome) => {
                reports.push(Report::Durable(seq));
            }
            // The restart has purged it, which is no reason to end the producer.
            Outcome::Failed(_) if is_stale => reports.push(Report::Returned {
                seq,
                retry: Retry::First,
                isolate: false,
            }),
            Outcome::Failed(Code::PurgeQueue)
                if source == Source::Main && self.producers.is_retiring() =>
            {
                reports.push(Report::Returned {
                    seq,
                    retry: Retry::AfterRewind,
                    isolate: false,
                });
            }
            Outcome::Failed(code) => self.on_failure(now, lane, settled, code, probe, reports),
        }
    }

    #[cold]
    fn on_failure(
        &mut self,
        now: Instant,
        lane: LaneId,
        settled: Settled,
        code: Code,
        probe: Option<Probe>,
        reports: &mut Vec<Report>,
    ) {
        let (seq, class) = (settled.seq, code.class());
        reports.push(Report::Failed(Box::new(FailedAttempt {
            seq,
            code: P::code_name(code),
            is_outage: code.is_uncertain(),
            may_have_arrived: code.is_uncertain() && self.transactions.is_none(),
        })));
        let topic = &mut self.topics[lane.index()];
        // A transaction with a denied topic fails without blaming any, so each is asked about again.
        let is_unexplained = self.transactions.is_some()
            && class == Class::Transient
            && topic.state() == TopicState::Open;
        if class == Class::Setup || is_unexplained {
            topic.close(now, TopicState::after(code));
            reports.push(inferred_state(lane, topic));
        }
        if code == Code::InvalidTimestamp {
            topic.settings_mut().distrust_times();
        }
        if settled.source == Source::Probe {
            let fault = probe.and_then(|probe| topic.judge(now, probe, settled.partition, code));
            let mut retry = Retry::First;
            if let Some(transactions) = &mut self.transactions {
                retry = Retry::AfterRewind;
                self.producers.abandon_main();
                if fault.is_some() {
                    transactions.on_refused();
                    self.producers.reset_backoff();
                }
            }
            return reports.push(match fault {
                Some(fault) => Report::Refused {
                    seq,
                    fault: Box::new(fault),
                    partition: Some(settled.partition).filter(|partition| *partition >= 0),
                },
                None => Report::Returned {
                    seq,
                    retry,
                    isolate: class != Class::Setup,
                },
            });
        }
        if class != Class::Event && fault!(ForgetFailed) {
            return;
        }
        if code.is_size() {
            topic.on_oversized_batch(now, seq);
            self.batch_size.on_oversized_record();
        }
        self.producers.abandon_main();
        reports.push(Report::Returned {
            seq,
            retry: Retry::AfterRewind,
            // The fault may be that of another record of its batch.
            isolate: class == Class::Event,
        });
    }

    fn install_main(&mut self, now: Instant, main: P, rows: usize) {
        if self.health.trouble().is_none() && !self.producers.is_retiring() {
            info!(
                rows,
                "new producer; rows without an acknowledgement are sent again"
            );
        } else {
            debug!(rows, "new producer");
        }
        self.producers.install_main(main);
        self.batch_size.on_new_producer();
        self.turns = Turns::default();
        self.topics.iter_mut().for_each(Topic::on_new_producer);
        if let Some(transactions) = &mut self.transactions {
            transactions.on_new_producer(now);
            self.requests.hurry(now);
        }
    }

    /// Forgets all records of the last stream. [`Sink::restart`] follows before the next poll.
    fn start_transactions(&mut self, now: Instant, main: P, chain: Chain, timeout: Duration) {
        let earlier = self.transactions.as_deref();
        let transactions = Transactions::new(now, chain, timeout, main.largest(), earlier);
        self.transactions = Some(Box::new(transactions));
        if let Some(old) = self.producers.take_main() {
            self.commands.push(Command::EndProducer(Source::Main, old));
        }
        self.producers.install_main(main);
        self.staging = Staging::default();
        self.in_flight.forget_all();
        self.batch_size.reset();
        self.topics.iter_mut().for_each(|it| it.on_fenced(now));
        self.requests.hurry(now);
    }

    fn on_transaction(&mut self, now: Instant, news: News<P>, reports: &mut Vec<Report>) {
        match (news, &mut self.transactions) {
            (News::Started(main, chain, timeout), _) => {
                self.start_transactions(now, main, chain, timeout);
            }
            (_, None) => unreachable!("no transaction was begun"),
            (News::Rested, Some(transactions)) => transactions.on_rested(),
            (News::Delayed(reason), _) => self.health.on_slow_commit(now, &reason),
            (News::Committed(CommitOutcome::Arrived(took)), Some(transactions)) => {
                let rest = transactions.on_arrived(now, reports);
                self.commands.extend(rest.map(Command::Transaction));
                self.health.on_success();
                if took > SENT_ONCE && !fault!(TrustSlowCommit) {
                    self.producers.retire_main();
                }
            }
            (News::Committed(CommitOutcome::Failed(reason)), Some(transactions)) => {
                let cause = transactions.on_failed(now, self.producers.main_fatal().as_ref());
                transactions.on_broken(cause.unwrap_or(&reason));
                self.producers.abandon_main();
            }
            (News::Committed(CommitOutcome::Unchecked(reason)), Some(transactions)) => {
                transactions.on_broken(&reason);
                self.producers.abandon_main();
            }
        }
    }

    fn poll_transaction(&mut self, backlog: &impl Backlog, reports: &mut Vec<Report>) {
        let Some(transactions) = &mut self.transactions else {
            return;
        };
        if self.producers.main().is_some() {
            let step = transactions.next_step(backlog, reports);
            self.commands.extend(step.map(Command::Transaction));
        } else if self.may_send && transactions.request_producer() {
            // Without the lease it might fence the producer of a successor.
            self.make_producer(Source::Main);
        }
    }

    fn on_client(&mut self, now: Instant, report: ClientReport) {
        match report {
            ClientReport::Error(Source::Main) => {
                let Some(fatal) = self.main().and_then(P::fatal) else {
                    return;
                };
                let reason = fatal.reason;
                if fatal.by_record {
                    info!(reason, "the producer failed; creating a new one");
                } else {
                    self.health.on_trouble(now, Trouble::ProducerEnded, &reason);
                }
                self.producers.abandon_main();
            }
            ClientReport::Error(Source::Probe) => {
                if let Some(Fatal { reason, .. }) = self.probe().fatal() {
                    debug!(reason, "the probe producer failed");
                    self.replace_probe();
                }
            }
            ClientReport::Down(reason) => self.health.on_trouble(now, Trouble::Down, &reason),
            ClientReport::Refused(reason) => self.health.on_trouble(now, Trouble::Refused, &reason),
            ClientReport::Throttled { broker, pause } => {
                self.health.on_throttled(now, &broker, pause)
            }
        }
    }

    fn on_metadata(
        &mut self,
        now: Instant,
        answers: Vec<(LaneId, Option<Answer>)>,
        backlog: &impl Backlog,
        reports: &mut Vec<Report>,
    ) {
        let answered = answers.iter().filter(|(_, answer)| answer.is_some());
        let answered = answered.count();
        self.requests
            .on_metadata(now, answered == answers.len(), &mut self.random);
        for (lane, answer) in answers {
            let topic = &mut self.topics[lane.index()];
            let before = topic.state();
            if topic.on_metadata(now, answer) {
                reports.push(Report::Lane {
                    lane,
                    state: topic.lane_state(),
                    is_checked: true,
                });
            }
            if topic.state() != before {
                let rows = backlog.waiting(lane);
                debug!(topic = %topic.name(), rows, state = ?topic.state(), "topic metadata received");
            }
        }
        if answered > 0 {
            self.on_broker_answered(backlog);
        }
    }

    /// While rows wait for an acknowledgement, an answer shows only that a broker can be reached.
    fn on_broker_answered(&mut self, backlog: &impl Backlog) {
        let is_awaited = |(lane, topic): (LaneId, &Topic)| {
            !topic.is_closed() && (topic.has_records() || backlog.waiting(lane) > 0)
        };
        if !self.is_ready() || topic::by_lane(&self.topics).any(is_awaited) {
            self.health.on_reached();
        } else {
            self.health.on_success();
        }
    }

    /// Ends the main producer if smaller batches are needed, and replaces those that have ended.
    fn renew_producers(&mut self, now: Instant, reports: &mut Vec<Report>) {
        if self.transactions.as_ref().is_some_and(|it| !it.may_abort()) {
            return;
        }
        if self.batch_size.has_many_oversized()
            && self.producers.is_drained()
            && self.halve_batches()
        {
            self.topics.iter_mut().for_each(Topic::forget_oversized);
            reports.push(Report::ClearIsolation);
        }
        if self.is_ready() && self.batch_size.take_too_large() && self.halve_batches() {
            self.producers.abandon_main();
        }
        if let Some(old) = self.producers.take_replaced_probe() {
            self.commands.push(Command::EndProducer(Source::Probe, old));
        }
        let Some(old) = self.producers.take_drained() else {
            return;
        };
        let fatal = old.fatal();
        let transactions = self.transactions.as_mut();
        let cause = transactions.and_then(|it| it.on_failed(now, fatal.as_ref()));
        // A record's failure may have ended it before its own error was reported.
        if let Some(Fatal { reason, .. }) = fatal.filter(|fatal| !fatal.by_record) {
            let reason = cause.unwrap_or(&reason);
            self.health.on_trouble(now, Trouble::ProducerEnded, reason);
        }
        self.counters.restarts += u64::from(!self.producers.is_retiring());
        self.commands.push(Command::EndProducer(Source::Main, old));
        self.on_no_producer(Source::Main, reports);
    }

    fn on_no_producer(&mut self, source: Source, reports: &mut Vec<Report>) {
        match (source, &mut self.transactions) {
            (Source::Main, Some(transactions)) => transactions.abort(reports),
            _ => self.make_producer(source),
        }
    }

    /// Replaces the main producer by a pool of a better size. All topics wait for a replacement, so
    /// none begins while a broker may not answer.
    fn resize_pool(&mut self, now: Instant) {
        let is_well = self.is_ready() && self.health.trouble().is_none();
        let may_replace = || is_well && self.topics.iter().all(|topic| topic.stall(now).is_none());
        let partitions = || pool::most_of_one_leader(self.topics.iter().flat_map(Topic::leaders));
        if let Some(waited) = self.pool_size.adjust(now, partitions, may_replace) {
            let producers = self.pool_size.get();
            let change = if producers == 1 {
                "the brokers are busy; returning to one producer"
            } else {
                "records wait for the brokers; dividing the partitions among several producers"
            };
            info!(producers, mean_wait_ms = waited.as_millis(), "{change}");
            self.producers.retire_main();
        }
    }

    fn halve_batches(&mut self) -> bool {
        let limits = self.topics.iter().map(|topic| topic.settings().limit());
        let smallest = limits.filter_map(|limit| limit.bytes()).min();
        self.batch_size.halve(smallest)
    }

    fn make_producer(&mut self, source: Source) {
        self.commands.push(Command::MakeProducer {
            source,
            pool_size: match source {
                Source::Main => self.pool_size.get(),
                Source::Probe => 1,
            },
            after: self.random.up_to(self.producers.next_backoff()),
            batch_size: self.batch_size.reduced(),
        });
    }

    fn replace_probe(&mut self) {
        if self.producers.request_probe() {
            self.make_producer(Source::Probe);
        }
    }
}

impl<P: Enqueue> Sink for KafkaSink<P> {
    type Command = Command<P>;
    type Event = Event<P>;

    const NAME: &'static str = "kafka";

    fn add_lane(&mut self, lane: LaneId, destination: &str) {
        assert_eq!(lane.index(), self.topics.len(), "lanes are added in order");
        self.topics.push(Topic::new(destination));
    }

    fn is_ready(&self) -> bool {
        self.is_working()
            && self
                .transactions
                .as_ref()
                .is_none_or(|it| it.takes_records())
    }

    fn is_working(&self) -> bool {
        self.main().is_some()
    }

    fn take_notice(&mut self) -> Option<Notice> {
        self.transactions.as_mut()?.take_notice()
    }

    fn is_lane_ready(&self, lane: LaneId) -> bool {
        self.topics.get(lane.index()).is_some_and(Topic::is_ready)
    }

    fn offer(&mut self, now: Now, record: &mut Record<'_>, ticket: Ticket<'_>) -> Offer {
        let Ticket { seq, lane, .. } = ticket;
        if !self.is_ready() {
            return Offer::SinkFull;
        }
        let is_restamped = self.topics[lane.index()].settings().stamp(record, now.time);
        let route = self.route(now.instant, record, ticket);
        let sent = route.and_then(|(source, partition)| {
            record.partition = Some(partition as i32);
            match source {
                Source::Main => self.send(now.instant, partition, record, ticket)?,
                Source::Probe => self.send_probe(now.instant, partition, record, ticket)?,
            }
            self.producers.on_accepted(self.carrier(source));
            if let Some(transactions) = &mut self.transactions {
                transactions.on_accepted(now.instant, lane, record, source == Source::Probe);
            }
            Ok(())
        });
        if let Err(offer) = sent {
            self.staging.hurry(lane);
            return offer;
        }
        self.in_flight.insert(seq, lane);
        if is_restamped {
            let count = self.counters.restamped.map_or(0, |(count, _)| count);
            self.counters.restamped = Some((count + 1, lane));
        } else {
            let age = now.time.as_millisecond().saturating_sub(record.timestamp);
            self.topics[lane.index()].on_time_kept(age);
        }
        Offer::Accepted
    }

    fn handle(
        &mut self,
        now: Now,
        event: Event<P>,
        backlog: &impl Backlog,
        reports: &mut Vec<Report>,
    ) {
        let now = now.instant;
        match event {
            Event::Delivery(settled) => self.on_delivery(now, settled, reports),
            Event::Producer(source, made) => match (*made, source) {
                (Ok(main), Source::Main) => {
                    self.install_main(now, main, backlog.open_rows());
                    reports.push(Report::Rewind);
                }
                (Ok(probe), Source::Probe) => self.producers.install_probe(probe),
                (Err(error), _) => {
                    let reason = format!("{error:#}");
                    self.health.on_trouble(now, Trouble::NoProducer, &reason);
                    self.on_no_producer(source, reports);
                }
            },
            Event::Transaction(news) => self.on_transaction(now, *news, reports),
            Event::Client(report) => self.on_client(now, report),
            // A refused login alone replaces no client: a new one would be refused too, and one
            // broker's trouble would disturb the records of the others.
            Event::Credentials => {
                info!("files named in the kafka settings have changed; creating new clients");
                self.producers.abandon_main();
                self.replace_probe();
            }
            Event::Topics(answers) => self.on_metadata(now, answers, backlog, reports),
            Event::Reached(is_reached) => {
                self.requests.on_ping(now, &mut self.random);
                if is_reached {
                    self.on_broker_answered(backlog);
                }
            }
            Event::Limits(answers) => {
                self.requests.on_settings();
                for (lane, settings) in answers {
                    let topic = &mut self.topics[lane.index()];
                    topic.settings_mut().on_answer(now, settings);
                }
            }
        }
    }

    fn set_may_send(&mut self, may_send: bool) {
        self.may_send = may_send;
    }

    fn set_lag(&mut self, lag: Duration) {
        if staging::is_backlog(lag) {
            self.pool_size.on_backlog();
        }
        if !self.has_linger {
            // No record can join the burst of a closed transaction.
            let lag = if self.is_ready() { lag } else { Duration::ZERO };
            self.staging.set_lag(lag);
        }
    }

    fn poll(
        &mut self,
        now: Now,
        backlog: &impl Backlog,
        reports: &mut Vec<Report>,
        commands: &mut Vec<Command<P>>,
    ) {
        let now = now.instant;
        self.release_staged(now, reports);
        self.renew_producers(now, reports);
        self.poll_transaction(backlog, reports);
        commands.append(&mut self.commands);
        let (is_working, has_trouble) = (self.is_working(), self.health.trouble().is_some());
        let (requests, topics) = (&mut self.requests, &self.topics);
        let mut lookup = is_working
            .then(|| requests.next_lookup(now, topics, backlog, has_trouble))
            .flatten();
        for question in lookup.iter_mut().flatten() {
            question.needs_right = self.transactions.is_some();
        }
        // Refreshes go on during a drain: only metadata ends a request to a silent broker early.
        let questions =
            lookup.or_else(|| requests.next_refresh(now, topics, self.partitioner.refresh));
        commands.extend(questions.map(Command::AskTopics));
        let topics = self.requests.next_settings(&mut self.topics);
        commands.extend(topics.map(Command::AskLimits));
    }

    fn tick(&mut self, now: Now, backlog: &impl Backlog, reports: &mut Vec<Report>) {
        for (lane, topic) in (0..).map(LaneId::new).zip(&mut self.topics) {
            if topic.is_long_closed(now.instant) && !backlog.is_needed(lane) {
                topic.forget_state(now.instant);
                reports.push(inferred_state(lane, topic));
            }
        }
        if now.since(self.cooled_at) >= PRODUCER_REMEMBERED {
            self.cooled_at = now.instant;
            self.topics.iter_mut().for_each(Topic::cool);
            // The topic that refused larger batches may take them by now.
            self.batch_size.reset();
        }
        match &self.transactions {
            Some(open) if open.is_overdue(now.instant) => self.producers.abandon_main(),
            Some(_) => {}
            None => self.resize_pool(now.instant),
        }
        if self.producers.purge_again(now.instant) {
            let mut is_overdue = false;
            for topic in &mut self.topics {
                // Deferring aborts a transaction, and on a slow link the next one would be as slow.
                is_overdue |= topic.expire_probe(now.instant, self.health.is_down())
                    && (self.transactions.is_none() || topic.has_unavailable_stall(now.instant));
            }
            match self.carrier(Source::Probe) {
                _ if !is_overdue => {}
                Source::Probe => self.probe().purge_queue(),
                Source::Main => self.producers.abandon_main(),
            }
        }
        if let Some(records) = self.producers.take_slow_drain(now.instant) {
            let (trouble, reason) = (Trouble::OwesReports, records.to_string());
            self.health.on_trouble(now.instant, trouble, &reason);
        }
    }

    fn withdraw(&mut self) {
        self.producers.withdraw();
    }

    fn restart(&mut self) {
        self.producers().for_each(P::purge_queue);
        self.staging.purge();
        self.in_flight.mark_stale();
        self.batch_size.on_new_stream();
        self.topics.iter_mut().for_each(Topic::on_new_stream);
    }

    fn status(&self, now: Now) -> Status<'_> {
        let is_locked_out = self.health.is_locked_out(now.instant);
        Status {
            trouble: self.health.trouble(),
            trouble_since: self.health.trouble_since(),
            locked_out: is_locked_out.then_some("kafka refuses the login"),
        }
    }

    fn stall(&self, now: Instant, lane: LaneId) -> Option<Stall> {
        let mut stall = self.topics.get(lane.index())?.stall(now)?;
        // A broker that throttles also keeps back the metadata that any other reason comes from.
        if let Some(throttling) = self.health.throttling(now) {
            let other = stall
                .reason
                .map_or_else(String::new, |reason| format!("; {reason}"));
            stall.reason = Some(format!("{throttling}{other}"));
        }
        Some(stall)
    }

    fn has_interrupted_stall(&self, lane: LaneId) -> bool {
        self.topics
            .get(lane.index())
            .is_some_and(Topic::has_interrupted_stall)
    }

    fn locate(&self, lane: LaneId, key: Option<&[u8]>, partition: Option<i32>) -> Option<String> {
        let topic = self.topics.get(lane.index())?;
        let partition = topic.partition_of(self.partitioner, key, partition)?;
        Some(format!("partition {partition}"))
    }

    fn take_counters(&mut self) -> Counters {
        std::mem::take(&mut self.counters)
    }

    fn take_error(&mut self) -> Option<String> {
        self.health.take_error()
    }
}

/// Reports a state that does not come from metadata.
fn inferred_state(lane: LaneId, topic: &Topic) -> Report {
    Report::Lane {
        lane,
        state: topic.lane_state(),
        is_checked: false,
    }
}

#[cfg(test)]
mod tests;
