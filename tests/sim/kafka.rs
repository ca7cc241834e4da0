//! Brokers, and producers as librdkafka behaves: a queue and up to five requests for each partition,
//! reports in the order of a partition, a fatal end after the first refusal where the order counts.

mod arrivals;
mod contract;
mod expiry;
mod login;
pub mod markers;
pub mod receipts;
mod retries;
mod topics;
pub mod transactions;

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, VecDeque},
    rc::Rc,
    time::Duration,
};

use walpost::core::{
    ledger::Seq,
    record::mapper::Record,
    sink::kafka::{
        CandidateOrder, DeliveryOutcome, DeliveryReport, Enqueue, ProducerFailure, ProducerRole,
        TopicMetadata, TopicQuestion, TopicState, error_code::Code, partitioner::Partitioner,
        pool::Pool,
    },
    wal::position::Position,
};

pub use self::arrivals::{Sent, number_in};
use self::{
    expiry::Expiry,
    login::Outage,
    markers::Log,
    receipts::Receipts,
    retries::Transient,
    topics::{MOST_PARTITIONS, USUAL_LIMIT},
    transactions::{Coordinator, FENCED, WRONG_STATE},
};
use crate::{dice::Dice, exactly_once::Promise, excuses};

pub const TOPICS: [&str; 3] = ["order", "invoice", "user"];
pub const KEYS: [&str; 5] = ["a", "b", "c", "d", "e"];
/// The brokers show this topic to every login, and do not report the rights on it.
const HIDES_RIGHTS: usize = 2;
/// At the beginning.
const PARTITIONS: usize = 2;
const MOST_REQUESTS: usize = 5;
/// `retry.backoff.ms`, which the client library shortens by a fifth at most.
const RETRY_BACKOFF: Duration = Duration::from_millis(80);

/// What each report says of its record's wait: so long that a pool grows under the few records of a history.
const WAITED: Duration = Duration::from_millis(500);

/// How long a slow link takes for a record. A full window then takes longer than [`SHORT_TIMEOUT`].
const SLOW_RECORD: Duration = Duration::from_millis(600);
/// Values of `transaction.timeout.ms`.
pub const SHORT_TIMEOUT: Duration = Duration::from_secs(20);
pub const USUAL_TIMEOUT: Duration = Duration::from_secs(60);

/// Why an event cannot be published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Harm {
    None,
    /// For its topic, until an operator raises the limit.
    TooLarge,
    /// No record can be made of its row.
    Unmappable,
}

/// A committed row of the outbox table, by its number.
#[derive(Clone, Copy, Debug)]
pub struct Event {
    pub topic: usize,
    pub key: Option<usize>,
    pub harm: Harm,
    pub has_arrived: bool,
    /// An operator gave it up.
    pub is_ignored: bool,
}

/// A record in a topic.
pub struct Arrival {
    pub event: usize,
    pub partition: usize,
    pub position: Option<Position>,
    pub is_altered: bool,
    /// Another publisher took over since it was sent, or its connection was given up: it may repeat, late.
    pub is_late: bool,
}

pub struct Topic {
    pub state: TopicState,
    /// Rises when the topic is created again.
    id: usize,
    pub leaders: [bool; MOST_PARTITIONS],
    logs: [Log; MOST_PARTITIONS],
    /// The error with which each partition answers its next batch.
    transient: [Option<Transient>; MOST_PARTITIONS],
    partitions: usize,
    /// The number of its partitions has changed.
    pub has_moved_keys: bool,
    /// It refuses records without a key.
    pub is_compacted: bool,
    /// Of a batch, in bytes.
    limit: usize,
    /// The numbers of partitions that each publisher's core may use, the newest last. An earlier one
    /// stays in use while records are in flight.
    described: [Vec<usize>; 3],
}

/// What a broker answers to a batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reply {
    Final(DeliveryOutcome),
    /// An error after which the client sends the batch again.
    Retry,
}

struct Request {
    records: Vec<Sent>,
    reply: Option<Reply>,
}

/// Of one producer, to one partition.
struct Lane {
    topic: usize,
    partition: usize,
    queue: VecDeque<Sent>,
    requests: VecDeque<Request>,
    /// What came back into the queue is not sent again before.
    rests_until: Duration,
    /// The broker has acknowledged a record of this producer.
    is_known: bool,
    /// A batch was refused: what comes behind it has the wrong sequence number.
    has_gap: bool,
    /// The broker does not know the producer, and the core cannot know that: a batch may overtake one that is refused.
    was_forgotten: bool,
    expiry: Expiry,
    /// That has happened, and records follow that batch until the core has the report of the refused one.
    overtakes: bool,
    /// The log may lack a record that is sent again, and have later ones.
    has_hole: bool,
    /// The client has seen a transient error, and waits for its other requests.
    is_draining: bool,
}

struct Producer {
    process: usize,
    source: ProducerRole,
    /// The brokers have no connection left for it.
    is_shut_out: bool,
    /// They will have none once it has lost its own.
    is_surplus: bool,
    /// Set if it has the transactional id.
    epoch: Option<u64>,
    room: usize,
    queued: usize,
    /// In bytes.
    batch_size: usize,
    /// For each topic an earlier number of partitions, and until when the producer uses it.
    stale: [(usize, Duration); TOPICS.len()],
    lanes: Vec<Lane>,
    fatal: Option<ProducerFailure>,
    reports: VecDeque<DeliveryReport>,
    has_news: bool,
}

pub struct Kafka {
    pub clock: Duration,
    pub events: Vec<Event>,
    pub arrivals: Vec<Arrival>,
    /// Events that arrived because an operator resent them. They have no order.
    pub resent: Vec<usize>,
    /// Events whose commits wait for the synchronous standby, or did so until a failover lost them.
    pub invisible: BTreeSet<usize>,
    /// A failover may have undone what operators and publishers did with events before this one.
    pub before_failover: usize,
    /// Events that must arrive, but whose order is not promised.
    pub unordered: BTreeSet<usize>,
    /// The same for those that the publication left out, or that overtook a refused batch. Later events follow them once more.
    pub overtaken: BTreeSet<usize>,
    /// Events that arrived, and whose repeat an operator may have ended half-way.
    pub cut_short: BTreeSet<usize>,
    /// Ignored events that may arrive: a partition held their records open.
    pub requested_again: BTreeSet<usize>,
    pub topics: [Topic; TOPICS.len()],
    pub outage: Outage,
    /// Once a pool has lost its connections, the brokers admit only its last member.
    pub limits_connections: bool,
    /// The brokers admit no producer beside one that works.
    pub is_full: bool,
    /// One event in so many has an old timestamp, or none if this is 0.
    pub backdates_one_in: usize,
    /// In such histories, when each publisher's sink was offered the records that no producer has yet.
    offered_at: BTreeMap<(usize, Seq), Duration>,
    /// Set for a slow link: the time from which it carries the next request.
    pub link_is_free_at: Option<Duration>,
    pub coordinator: Coordinator,
    pub receipts: Receipts,
    pub once: Promise,
    /// Of the newest record, in bytes.
    last_size: usize,
    /// The publisher that took the slot over last.
    owner: Option<usize>,
    /// Rises when another process than before takes over.
    term: usize,
    /// Superseded publishers whose queues may not be empty yet.
    excused: Vec<usize>,
    producers: Vec<Option<Producer>>,
    /// Of each publisher the numbers of those that have not ended.
    living: [Rc<[usize]>; 3],
    partitioner: Partitioner,
    pub fault: Option<String>,
    /// What producers and brokers did since the last look, if anybody looks.
    pub told: Option<Vec<String>>,
}

/// A producer as the core has it.
pub struct Handle {
    kafka: Rc<RefCell<Kafka>>,
    number: usize,
}

impl Enqueue for Handle {
    fn enqueue(&mut self, record: &Record<'_>, seq: Seq) -> Result<(), Code> {
        self.kafka.borrow_mut().enqueue(self.number, record, seq)
    }

    fn is_connected(&self, _: usize, _: &str) -> Option<bool> {
        let kafka = self.kafka.borrow();
        let producer = kafka.producers[self.number].as_ref()?;
        Some(!producer.is_shut_out && kafka.clock >= kafka.outage.until)
    }

    fn purge_queue(&self) {
        self.kafka
            .borrow_mut()
            .fail_queue(self.number, Code::PurgeQueue);
    }

    fn max_record_size(&self) -> usize {
        1_000_000
    }

    fn failure(&self) -> Option<ProducerFailure> {
        let kafka = self.kafka.borrow();
        let producer = kafka.producers[self.number].as_ref()?;
        // A refused record fails only its transaction, which the client does not call fatal.
        let is_fatal = |fatal: &ProducerFailure| producer.epoch.is_none() || !fatal.by_record;
        producer.fatal.clone().filter(is_fatal)
    }
}

/// What a publisher asks for. `batch_size` is in bytes.
#[derive(Clone, Copy)]
pub struct Order {
    pub source: ProducerRole,
    pub batch_size: Option<u32>,
}

impl Order {
    pub fn first(source: ProducerRole) -> Self {
        Order {
            source,
            batch_size: None,
        }
    }
}

/// Makes a single producer.
pub fn make(kafka: &Rc<RefCell<Kafka>>, process: usize, order: Order, room: usize) -> Pool<Handle> {
    Pool::new(vec![make_one(kafka, process, order, room)])
}

/// Makes a pool beside the working producer, and lets it ask for the partitions of the order.
pub fn make_candidates(
    kafka: &Rc<RefCell<Kafka>>,
    process: usize,
    order: &CandidateOrder,
    room: usize,
) -> anyhow::Result<Pool<Handle>> {
    let each = Order {
        source: ProducerRole::Main,
        batch_size: order.batch_size,
    };
    let members = (0..order.pool_size).map(|_| make_one(kafka, process, each, room));
    let pool = Pool::new(members.collect());
    let mut kafka = kafka.borrow_mut();
    let (is_full, is_limited) = (kafka.is_full, kafka.limits_connections);
    for (behind, member) in pool.members().iter().rev().enumerate() {
        let producer = kafka.producer(member.number);
        producer.is_shut_out = is_full;
        producer.is_surplus = is_limited && behind > 0;
    }
    let answers = |(name, partition): &(String, i32)| {
        let topic = TOPICS.iter().position(|known| known == name);
        let topic = &kafka.topics[topic.expect("a topic of the publisher")];
        let has_leader = topic.state != TopicState::Missing && topic.leaders[*partition as usize];
        has_leader && kafka.is_reachable() && !is_full
    };
    if !order.partitions.iter().all(answers) {
        kafka.end(&pool);
        anyhow::bail!("no connection");
    }
    Ok(pool)
}

fn make_one(kafka: &Rc<RefCell<Kafka>>, process: usize, order: Order, room: usize) -> Handle {
    let mut inner = kafka.borrow_mut();
    let number = inner.producers.len();
    inner.producers.push(Some(Producer {
        process,
        source: order.source,
        is_shut_out: false,
        is_surplus: false,
        epoch: None,
        room,
        queued: 0,
        batch_size: order.batch_size.map_or(USUAL_LIMIT, |size| size as usize),
        stale: Default::default(),
        lanes: Vec::new(),
        fatal: None,
        reports: VecDeque::new(),
        has_news: false,
    }));
    inner.list(process);
    drop(inner);
    let kafka = kafka.clone();
    Handle { kafka, number }
}

impl Kafka {
    pub fn new() -> Self {
        Kafka {
            clock: Duration::ZERO,
            events: Vec::new(),
            arrivals: Vec::new(),
            resent: Vec::new(),
            invisible: BTreeSet::new(),
            before_failover: 0,
            unordered: BTreeSet::new(),
            overtaken: BTreeSet::new(),
            cut_short: BTreeSet::new(),
            requested_again: BTreeSet::new(),
            topics: TOPICS.map(|_| Topic::new()),
            outage: Outage::default(),
            limits_connections: false,
            is_full: false,
            backdates_one_in: 0,
            offered_at: BTreeMap::new(),
            link_is_free_at: None,
            coordinator: Coordinator::default(),
            receipts: Receipts::default(),
            once: Promise::default(),
            last_size: USUAL_LIMIT,
            owner: None,
            term: 0,
            excused: Vec::new(),
            producers: Vec::new(),
            living: Default::default(),
            partitioner: Partitioner::named("murmur2_random"),
            fault: None,
            told: None,
        }
    }

    pub fn tell(&mut self, text: impl FnOnce() -> String) {
        if let Some(told) = &mut self.told {
            told.push(text());
        }
    }

    fn producer(&mut self, number: usize) -> &mut Producer {
        self.producers[number]
            .as_mut()
            .expect("a producer that ended")
    }

    fn enqueue(&mut self, number: usize, record: &Record<'_>, seq: Seq) -> Result<(), Code> {
        let event = number_in(record.payload.unwrap_or_default());
        let topic = self.events[event].topic;
        let (count, clock) = (self.topics[topic].partitions, self.clock);
        let count = self.producer(number).partitions(topic, count, clock);
        let partition = self.partition(number, event, record, count);
        let producer = self.producer(number);
        if producer.fatal.is_some() {
            return Err(producer.epoch.map_or(Code::FATAL, |_| WRONG_STATE));
        }
        if partition >= count {
            return Err(Code::UnknownPartition);
        }
        if producer.queued >= producer.room {
            return Err(Code::QueueFull);
        }
        let process = producer.process;
        producer.queued += 1;
        let sent = self.accept(process, record, seq);
        if self.topics[topic].has_moved_keys && !self.once.is_on {
            self.notice_move(process, event, partition);
        }
        let offered_at = self.offered_at.remove(&(process, seq));
        let lane = self.producer(number).lane(topic, partition);
        lane.expiry.on_enqueued(offered_at);
        lane.queue.push_back(sent);
        Ok(())
    }

    /// All that is in the queue is reported with this code.
    fn fail_queue(&mut self, number: usize, code: Code) {
        let producer = self.producer(number);
        for lane in &mut producer.lanes {
            for sent in lane.take_retried().into_iter().chain(lane.queue.drain(..)) {
                producer.reports.push_back(DeliveryReport {
                    source: producer.source,
                    seq: sent.seq,
                    partition: lane.partition as i32,
                    offset: -1,
                    outcome: DeliveryOutcome::Failed(code),
                    waited: WAITED,
                });
            }
        }
        producer.queued = 0;
    }

    pub fn end(&mut self, ended: &Pool<Handle>) {
        ended.members().iter().for_each(|one| self.end_one(one));
    }

    fn end_one(&mut self, ended: &Handle) {
        let Some(producer) = self.producers[ended.number].take() else {
            return;
        };
        self.list(producer.process);
        if producer
            .epoch
            .is_some_and(|it| it != self.coordinator.epoch)
        {
            self.bequeath_reports(producer);
        } else if !producer.lanes.iter().all(Lane::is_idle) {
            self.fault
                .get_or_insert("a producer ended with records".into());
        }
    }

    /// A producer of this publisher was made, or has ended.
    fn list(&mut self, process: usize) {
        let is_its = |(_, producer): &(usize, &Option<Producer>)| {
            producer.as_ref().is_some_and(|p| p.process == process)
        };
        let numbers = self.producers.iter().enumerate().filter(is_its);
        self.living[process] = numbers.map(|(number, _)| number).collect();
    }

    fn of(&self, process: usize) -> impl Iterator<Item = usize> + use<> {
        let numbers = self.living[process].clone();
        (0..numbers.len()).map(move |place| numbers[place])
    }

    /// What a producer of this publisher may do next, in any order between partitions. `false`: nothing.
    pub fn moves(&mut self, process: usize, dice: &mut Dice) -> bool {
        // Each step has dice of its own, so those that are not thrown change nothing.
        if !self.holds_records(process) {
            return false;
        }
        let mut moved = false;
        for number in self.of(process) {
            let producer = self.producer(number);
            let lanes = producer.lanes.len();
            let tries = if dice.one_in(4) { 6 * lanes } else { lanes };
            for _ in 0..tries {
                let lane = dice.below(lanes);
                moved |= match dice.below(3) {
                    0 => self.request(number, lane, 1 + dice.below(6)),
                    1 => self.serve(number, lane),
                    _ => self.respond(number, lane),
                };
            }
        }
        moved
    }

    /// All that can move does.
    pub fn finish(&mut self) -> bool {
        let mut moved = false;
        for number in 0..self.producers.len() {
            let lanes = self.producers[number].as_ref().map_or(0, |p| p.lanes.len());
            for lane in 0..lanes {
                while !self.producer(number).lanes[lane].is_idle()
                    && (self.request(number, lane, 10)
                        | self.serve(number, lane)
                        | self.respond(number, lane))
                {
                    moved = true;
                }
            }
        }
        moved
    }

    fn request(&mut self, number: usize, lane: usize, most: usize) -> bool {
        let Kafka {
            producers, topics, ..
        } = self;
        let Some(producer) = &mut producers[number] else {
            return false;
        };
        let lane = &mut producer.lanes[lane];
        let has_leader = topics[lane.topic].leaders[lane.partition] && !producer.is_shut_out;
        let rests_until = lane.rests_until.max(self.outage.until);
        let is_free =
            has_leader && lane.requests.len() < MOST_REQUESTS && self.clock >= rests_until;
        if producer.fatal.is_some() || !is_free || lane.is_draining || lane.queue.is_empty() {
            return false;
        }
        let mut size = 0;
        let fit = lane.queue.iter().take(most).take_while(|sent| {
            size += sent.size;
            size <= producer.batch_size
        });
        let count = fit.count().max(1);
        producer.queued -= count;
        lane.requests.push_back(Request {
            records: lane.queue.drain(..count).collect(),
            reply: None,
        });
        true
    }

    /// The partition's leader answers the next request.
    fn serve(&mut self, number: usize, lane: usize) -> bool {
        if self.is_due_transaction(number, lane) {
            self.begin_transaction();
        }
        let Some(producer) = &mut self.producers[number] else {
            return false;
        };
        let (process, is_main) = (producer.process, producer.source == ProducerRole::Main);
        let epoch = producer.epoch;
        let lane = &mut producer.lanes[lane];
        let topic = &mut self.topics[lane.topic];
        let goes_back = lane.has_hole && lane.goes_back();
        let awaits_retry = lane.awaits_retry();
        let next = lane.requests.iter_mut().find(|r| r.reply.is_none());
        let Some(request) = next.filter(|_| topic.leaders[lane.partition]) else {
            return false;
        };
        if let Some(free_at) = &mut self.link_is_free_at {
            if self.clock < *free_at {
                return false;
            }
            *free_at = self.clock + SLOW_RECORD * request.records.len() as u32;
        }
        let events = &self.events;
        let mut records = request.records.iter();
        let refusal = match topic.state {
            _ if epoch.is_some_and(|epoch| epoch != self.coordinator.epoch) => Some(FENCED),
            // The coordinator refuses to add a denied partition, and the client then blames no record.
            TopicState::Denied if epoch.is_some() && !topic.logs[lane.partition].has_records() => {
                Some(Code::PurgeQueue)
            }
            TopicState::Missing => Some(Code::UnknownPartition),
            TopicState::Denied => Some(Code::TopicAuthorizationFailed),
            TopicState::Unsupported => Some(Code::UnsupportedForMessageFormat),
            _ if lane.partition >= topic.partitions => Some(Code::UnknownPartition),
            _ if records.clone().map(|sent| sent.size).sum::<usize>() > topic.limit => {
                Some(Code::MessageSizeTooLarge)
            }
            _ if topic.is_compacted && records.clone().any(|it| events[it.event].key.is_none()) => {
                Some(Code::InvalidRecord)
            }
            _ if goes_back || (lane.has_gap && lane.is_known) => Some(Code::Other(45)),
            _ => records
                .any(|sent| events[sent.event].harm == Harm::TooLarge && !sent.is_there)
                .then_some(Code::MessageSizeTooLarge),
        };
        let first = request.records[0].event;
        if let Some(code) = refusal {
            lane.has_gap |= is_main;
            request.reply = Some(Reply::Final(DeliveryOutcome::Failed(code)));
            self.tell(|| format!("refuses a batch from event {first} on: {code:?}"));
            return true;
        }
        let transient = topic.transient[lane.partition].take();
        if transient == Some(Transient::BeforeAppend) || (awaits_retry && lane.is_known) {
            request.reply = Some(Reply::Retry);
            self.tell(|| format!("refuses a batch from event {first} on for the moment"));
            return true;
        }
        // A broker that knows nothing of the producer accepts any sequence number.
        let skips = std::mem::take(&mut lane.has_gap) || awaits_retry;
        lane.has_hole |= skips;
        lane.was_forgotten |= lane.expiry.on_appended(&request.records);
        lane.overtakes |= std::mem::take(&mut lane.was_forgotten) && skips;
        lane.is_known = true;
        if lane.overtakes && epoch.is_none() {
            let events = request.records.iter().map(|sent| sent.event);
            self.overtaken.extend(events);
            excuses::FORGOTTEN_PRODUCER.count();
            if let Some(told) = &mut self.told {
                told.push(
                    "has forgotten the producer: the next batch overtakes a refused one".into(),
                );
            }
        }
        let mut new = Vec::new();
        for sent in &mut request.records {
            if !std::mem::replace(&mut sent.is_there, true) {
                let offset = topic.logs[lane.partition].end() + new.len() as i64;
                sent.offset.get_or_insert(offset);
                new.push(*sent);
            }
        }
        request.reply = Some(match transient {
            Some(_) => Reply::Retry,
            None => Reply::Final(DeliveryOutcome::Delivered),
        });
        if let Some(told) = &mut self.told {
            let events: Vec<_> = request.records.iter().map(|sent| sent.event).collect();
            told.push(format!("has events {events:?} of publisher {process}"));
        }
        let (topic, partition) = (lane.topic, lane.partition);
        for sent in &new {
            if epoch.is_some() {
                self.append_open(sent, (topic, partition));
            } else {
                self.check_owner(process, sent.event);
                self.append(sent, partition, false);
            }
        }
        true
    }

    /// The answer to the oldest request comes back.
    fn respond(&mut self, number: usize, place: usize) -> bool {
        let Some(producer) = &mut self.producers[number] else {
            return false;
        };
        let lane = &mut producer.lanes[place];
        let outcome = match lane.requests.front().and_then(|request| request.reply) {
            Some(Reply::Final(outcome)) => outcome,
            Some(Reply::Retry) => return self.retry(number, place),
            None => return false,
        };
        let request = lane.requests.pop_front().expect("seen above");
        for sent in request.records {
            producer.reports.push_back(DeliveryReport {
                source: producer.source,
                seq: sent.seq,
                partition: lane.partition as i32,
                offset: sent.offset.unwrap_or(-1),
                outcome,
                waited: WAITED,
            });
        }
        if outcome != DeliveryOutcome::Delivered && producer.source == ProducerRole::Main {
            self.fails(number, outcome != DeliveryOutcome::Failed(FENCED));
        }
        true
    }

    /// The producer cannot go on.
    fn fails(&mut self, number: usize, by_record: bool) {
        let producer = self.producer(number);
        if producer.fatal.is_none() {
            let reason = String::new();
            producer.fatal = Some(ProducerFailure {
                by_record,
                is_fenced: false,
                reason,
            });
            producer.has_news = true;
            let code = producer.epoch.map_or(Code::FATAL, |_| Code::PurgeQueue);
            self.fail_queue(number, code);
        }
    }

    /// One of this publisher's main producers fails for a reason of its own.
    pub fn fail_main(&mut self, process: usize) {
        let mut numbers = self.of(process);
        if let Some(number) =
            numbers.find(|number| self.producer(*number).source == ProducerRole::Main)
        {
            self.fails(number, false);
        }
    }

    /// The connections to the brokers break: what was on its way is sent again, with the same numbers.
    pub fn disconnect(&mut self, process: usize) {
        let clock = self.clock;
        for number in self.of(process) {
            let producer = self.producer(number);
            producer.is_shut_out |= producer.is_surplus;
            for lane in &mut producer.lanes {
                producer.queued += lane.take_back(clock, |_| true);
            }
        }
    }

    /// A partition gets a leader, or loses it: then what it has not answered goes back to its clients.
    pub fn change_leader(&mut self, topic: usize, partition: usize) -> bool {
        let leader = &mut self.topics[topic].leaders[partition];
        *leader = !*leader;
        let has = *leader;
        if !has {
            self.topics[topic].logs[partition].lose_leader();
        }
        let clock = self.clock;
        for producer in self.producers.iter_mut().flatten().filter(|_| !has) {
            let of_it = |lane: &&mut Lane| (lane.topic, lane.partition) == (topic, partition);
            for lane in producer.lanes.iter_mut().filter(of_it) {
                producer.queued += lane.take_back(clock, |request| request.reply.is_none());
            }
        }
        has
    }

    /// What was reported since the last call, and which producers have failed.
    pub fn reports(&mut self, process: usize, to: &mut Vec<DeliveryReport>) -> Vec<ProducerRole> {
        let mut failed = Vec::new();
        let clock = self.clock;
        for number in self.of(process) {
            let producer = self.producer(number);
            if !producer.reports.is_empty() {
                for lane in producer.lanes.iter_mut().filter(|lane| lane.is_idle()) {
                    lane.overtakes = false;
                    lane.expiry.on_idle(clock);
                }
            }
            while let Some(report) = producer.reports.pop_front() {
                to.push(report);
            }
            if std::mem::take(&mut producer.has_news) {
                failed.push(producer.source);
            }
        }
        failed
    }

    pub fn holds_records(&self, process: usize) -> bool {
        let numbers = self.living[process].iter();
        let mut producers = numbers.filter_map(|number| self.producers[*number].as_ref());
        producers.any(|producer| producer.lanes.iter().any(|lane| !lane.is_idle()))
    }

    /// What is on the wire arrives before the next publisher's first record. `excused`: what these have in
    /// their queues may arrive late.
    pub fn take_over(&mut self, process: usize, excused: Vec<usize>) {
        for number in 0..self.producers.len() {
            let lanes = self.producers[number].as_ref().map_or(0, |p| p.lanes.len());
            for lane in 0..lanes {
                while self.serve(number, lane) {}
            }
        }
        self.excused = excused;
        self.term += usize::from(self.owner != Some(process));
        self.owner = Some(process);
    }

    /// The process ends: of what it had some arrives, from the front of each partition on.
    pub fn kill(&mut self, process: usize, dice: &mut Dice) {
        for number in self.of(process) {
            for lane in 0..self.producer(number).lanes.len() {
                for _ in 0..dice.below(4) {
                    self.request(number, lane, 2);
                    self.serve(number, lane);
                }
            }
            self.producers[number] = None;
        }
        self.forget_warnings(process);
        self.list(process);
    }

    /// An operator repairs what stopped the publisher.
    pub fn raise_limits(&mut self) {
        let harms = self.events.iter_mut().map(|event| &mut event.harm);
        harms
            .filter(|harm| **harm == Harm::TooLarge)
            .for_each(|harm| *harm = Harm::None);
        self.reset_limits();
    }

    /// Returns a topic's metadata. A login without the right to write may have the right to describe.
    pub fn describe(&self, question: &TopicQuestion, dice: &mut Dice) -> TopicMetadata {
        let topic = TOPICS.iter().position(|known| **known == *question.name);
        let state = topic.map_or(TopicState::Missing, |topic| self.topics[topic].state);
        let asks_right = question.is_denied || question.needs_right;
        let state = match state {
            TopicState::Unsupported => TopicState::Open,
            TopicState::Denied if topic == Some(HIDES_RIGHTS) => TopicState::Open,
            TopicState::Denied if !asks_right && !dice.one_in(3) => TopicState::Open,
            state => state,
        };
        let open = topic.filter(|_| state == TopicState::Open);
        let partitions = open.map_or(0, |topic| self.topics[topic].partitions);
        let health = open.map_or(Vec::new(), |topic| self.topics[topic].health());
        TopicMetadata {
            health,
            id: open.map(|topic| self.topics[topic].id.to_string()),
            ..TopicMetadata::new(state, partitions)
        }
    }
}

impl Producer {
    fn lane(&mut self, topic: usize, partition: usize) -> &mut Lane {
        let is_it = |lane: &Lane| (lane.topic, lane.partition) == (topic, partition);
        let place = self.lanes.iter().position(is_it).unwrap_or_else(|| {
            self.lanes.push(Lane {
                topic,
                partition,
                queue: VecDeque::new(),
                requests: VecDeque::new(),
                rests_until: Duration::ZERO,
                is_known: false,
                has_gap: false,
                was_forgotten: false,
                expiry: Expiry::default(),
                overtakes: false,
                has_hole: false,
                is_draining: false,
            });
            self.lanes.len() - 1
        });
        &mut self.lanes[place]
    }
}

impl Lane {
    fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.requests.is_empty()
    }

    /// Requests from the first such one on go back into the queue. How many records that are.
    fn take_back(&mut self, clock: Duration, from: impl Fn(&Request) -> bool) -> usize {
        let first = self.requests.iter().position(from);
        let first = first.unwrap_or(self.requests.len());
        if first < self.requests.len() {
            self.rests_until = clock + RETRY_BACKOFF;
        }
        self.is_draining &= first > 0;
        let mut count = 0;
        for request in self.requests.drain(first..).rev() {
            count += request.records.len();
            for sent in request.records.into_iter().rev() {
                self.queue.push_front(sent);
            }
        }
        count
    }
}
