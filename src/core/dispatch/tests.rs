//! The dispatcher and the Kafka sink against a model of brokers:
//! batches refused for one rejected record, brokers that know
//! nothing of a producer, topics that come, go and deny, producers that end, streams that start again. Seeds are printed by proptest.

use std::{
    cell::RefCell,
    collections::{BTreeSet, HashMap, HashSet},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use jiff::Timestamp;
use proptest::prelude::*;

use super::{Dispatcher, unsent::give_up};
use crate::{
    config::{self, Delivery},
    core::{
        dead_letter::{
            DeadLetters,
            messages::{self, OwnDeadLetters, SlotOwner, StoreReply, StoreRequest, Write},
        },
        lane::{LaneId, LaneState},
        ledger::Seq,
        record::{
            mapper::Record,
            mapping::Role,
            relations::{Relations, Table},
            shape::Shape,
            stored::StoredRecord,
        },
        sink::{
            Sink as _,
            kafka::{
                self, ClientReport, DeliveryOutcome, DeliveryReport, KafkaCommand, KafkaSink,
                ProducerRole, TRIAL_AFTER, TopicMetadata, TopicQuestion, TopicState,
                error_code::Code,
                partitioner::Partitioner,
                topic_settings::{TopicSettings, Window},
            },
        },
        tests::{self as fixture, Brokers, Rows},
        wal::{
            pgoutput::{Column, Relation},
            position::{Lsn, PgTime},
        },
    },
};

/// The lane of the first topic that a test names.
const FIRST: LaneId = LaneId::new(0);
const TOPICS: usize = 3;
const PARTITIONS: usize = 2;
/// One for each topic's row: some share a partition. The last one is no key.
const KEYS: [Option<&str>; 4] = [Some("a"), Some("b"), Some("c"), None];

const CLOSED: &[TopicState] = &[
    TopicState::Missing,
    TopicState::Denied,
    TopicState::Unsupported,
];

/// What an outbox row says: its topic, its key's index and its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Event {
    topic: usize,
    key: usize,
    number: u64,
}

impl Event {
    /// Of one that has a key.
    fn partition(self) -> usize {
        let key = KEYS[self.key].map(str::as_bytes);
        partitioner().partition(key, PARTITIONS).expect("a key")
    }
}

fn partitioner() -> Partitioner {
    Partitioner::named("murmur2_random")
}

/// The brokers: what they hold, and whom they let in.
#[derive(Default)]
struct World {
    /// Events in the order in which they arrived.
    arrived: Vec<Event>,
    closed: HashMap<usize, TopicState>,
    rejected: BTreeSet<u64>,
    /// The code for those, if it is not their size.
    rejected_with: Option<Code>,
    /// The client library refuses them before a broker can.
    client_rejects: bool,
    sent: HashMap<Seq, Event>,
    /// Where each was sent to.
    partitions: HashMap<Seq, usize>,
    /// Purged while they were in the second producer: every other one was on its way already.
    purged: HashSet<Seq>,
    /// The timestamp of the latest record.
    time: i64,
    /// Partitions that acknowledged a record of the present main producer.
    known: HashSet<(usize, usize)>,
}

impl World {
    fn state(&self, topic: usize) -> TopicState {
        self.closed.get(&topic).copied().unwrap_or(TopicState::Open)
    }

    fn rejection(&self, event: Event) -> Option<Code> {
        let code = self.rejected_with.unwrap_or(Code::MessageSizeTooLarge);
        self.rejected.contains(&event.number).then_some(code)
    }
}

type Fake = fixture::Fake<World>;

impl Brokers for World {
    const ROOM: usize = 6;

    fn take(&mut self, record: &Record<'_>, seq: Seq) -> Result<(), Code> {
        let payload = record.payload.unwrap();
        // The wire format's header for the schema with id 1.
        let number = payload.strip_prefix(b"\0\0\0\0\x01").unwrap_or(payload);
        let number = std::str::from_utf8(number).unwrap();
        let event = Event {
            topic: record.topic[1..].parse().unwrap(),
            key: KEYS
                .iter()
                .position(|key| key.map(str::as_bytes) == record.key)
                .unwrap(),
            number: number.parse().unwrap(),
        };
        if let Some(code) = self.rejection(event).filter(|_| self.client_rejects) {
            return Err(code);
        }
        self.sent.insert(seq, event);
        let partition = record.partition.expect("the core chooses");
        self.partitions.insert(seq, partition as usize);
        self.time = record.timestamp;
        Ok(())
    }

    fn purged(&mut self) -> &mut HashSet<Seq> {
        &mut self.purged
    }
}

/// The sink's commands that the test has not carried out yet.
#[derive(Default)]
struct Pending {
    topics: Vec<TopicQuestion>,
    limits: Vec<LaneId>,
    wants_main: bool,
    wants_probe: bool,
}

struct Run {
    world: Rc<RefCell<World>>,
    rows: Rows,
    dispatcher: Dispatcher,
    dead_letters: DeadLetters,
    sink: KafkaSink<Fake>,
    main: Fake,
    probe: Fake,
    pending: Pending,
    /// The producers that the sink has ended.
    ended: Vec<ProducerRole>,
    shape: Arc<Shape>,
    relations: Relations,
    /// Every event that was opened, in order.
    events: Vec<Event>,
}

impl Run {
    fn new() -> Self {
        Run::with("stop", &config::DeadLetters::default())
    }

    /// More than two failed events open the circuit breaker.
    fn guarded() -> Self {
        let mut config = config::DeadLetters::default();
        config.guard.count = 2;
        Run::with("hold-key", &config)
    }

    fn with(on_poison: &str, config: &config::DeadLetters) -> Self {
        let world = Rc::<RefCell<World>>::default();
        let (main, mut probe) = (Fake::new(&world), Fake::new(&world));
        probe.is_second = true;
        let now = fixture::now();
        // With these the dispatcher never gives up on a closed lane by itself.
        let settings = fixture::timeless(usize::MAX, u64::MAX);
        let kafka = fixture::kafka("b", 1_000_000, 1);
        let (shape, relations) = shape_of(on_poison);
        let mut run = Run {
            world,
            rows: Rows::new(now, 8),
            dispatcher: Dispatcher::new(&settings),
            dead_letters: DeadLetters::new(now, config.settings(&Delivery::default()), 0),
            sink: KafkaSink::new(now, kafka, main.clone(), probe.clone(), 0),
            main,
            probe,
            pending: Pending::default(),
            ended: Vec::new(),
            shape,
            relations,
            events: Vec::new(),
        };
        run.load_dead_letters();
        run
    }

    /// The table of dead letters is empty.
    fn load_dead_letters(&mut self) {
        let owner = SlotOwner {
            slot: "s".into(),
            epoch: 1,
            timeline: 1,
            generation: 1,
        };
        let loaded = messages::LoadedDeadLetters::default();
        let stored = Some(OwnDeadLetters { owner, loaded });
        self.dead_letters
            .restart(&mut self.rows.lanes, &self.relations, stored, None);
    }

    fn open(&mut self, topic: usize, key: usize, rejected: bool) {
        if !self.rows.ledger.window().has_room(100) || self.dead_letters.poison().is_some() {
            return;
        }
        let number = self.events.len() as u64;
        let event = Event { topic, key, number };
        self.events.push(event);
        if rejected {
            self.world.borrow_mut().rejected.insert(number);
        }
        self.open_event(event);
    }

    fn open_event(&mut self, event: Event) {
        let Event { topic, key, number } = event;
        let tuple = tuple(&format!("t{topic}"), KEYS[key], &number.to_string());
        self.open_tuple(number, tuple);
    }

    fn open_tuple(&mut self, number: u64, tuple: Vec<u8>) {
        self.rows
            .ledger
            .begin(Lsn::new(number + 1), PgTime::new(0))
            .unwrap();
        self.rows.ledger.read_change(1).unwrap();
        self.rows
            .ledger
            .open_row(self.shape.clone(), tuple.into())
            .unwrap();
        self.rows.ledger.commit(Lsn::new(number + 2)).unwrap();
    }

    fn turn(&mut self, may_send: bool) {
        let mut commands = Vec::new();
        let (cx, sink) = (&mut self.rows.context(), &mut self.sink);
        self.dispatcher
            .turn(cx, &mut self.dead_letters, sink, may_send, &mut commands);
        for command in commands {
            match command {
                KafkaCommand::MakeProducer { source, .. } => match source {
                    ProducerRole::Main => self.pending.wants_main = true,
                    ProducerRole::Probe => self.pending.wants_probe = true,
                },
                KafkaCommand::EndProducer(source, _) => self.ended.push(source),
                KafkaCommand::AskTopics(questions) => self.pending.topics = questions,
                KafkaCommand::Transaction(step) => unreachable!("{step:?}"),
                KafkaCommand::MakeCandidates(_) | KafkaCommand::Promote(_) => {
                    unreachable!("no record waits")
                }
                KafkaCommand::AskLimits(topics) => {
                    self.pending.limits = topics.iter().map(|(lane, _)| *lane).collect();
                }
            }
        }
    }

    fn pump(&mut self) {
        self.turn(true);
    }

    /// Enough turns for a new topic's metadata and settings.
    fn turns(&mut self) {
        for _ in 0..4 {
            self.pump();
            self.answer_topics();
        }
    }

    /// Sets the clock forward, and ticks.
    fn pass(&mut self, time: Duration) {
        self.rows.now.instant += time;
        let (cx, sink) = (&mut self.rows.context(), &mut self.sink);
        self.dispatcher.tick(cx, &mut self.dead_letters, sink, true);
    }

    fn handle(&mut self, event: kafka::KafkaEvent<Fake>) {
        let (cx, sink) = (&mut self.rows.context(), &mut self.sink);
        self.dispatcher
            .handle(cx, &mut self.dead_letters, sink, event, |_, _| {});
    }

    fn answer(&mut self, lane: LaneId, answer: TopicMetadata) {
        self.pending.topics.clear();
        self.handle(kafka::KafkaEvent::Topics(vec![(lane, Some(answer))]));
    }

    fn answer_limit(&mut self, lane: LaneId, settings: TopicSettings) {
        self.pending.limits.retain(|asked| *asked != lane);
        self.handle(kafka::KafkaEvent::Limits(vec![(lane, settings)]));
    }

    fn fetch(&mut self, letters: Vec<messages::DeadLetter>) {
        let cx = &mut self.rows.context();
        self.dead_letters
            .exchange()
            .on_fetched(cx, &self.relations, letters);
    }

    /// The numbers of the events that have arrived, in order.
    fn arrived(&self) -> Vec<u64> {
        let world = self.world.borrow();
        world.arrived.iter().map(|event| event.number).collect()
    }

    fn settle(&mut self, source: ProducerRole, seq: Seq, outcome: DeliveryOutcome) {
        let event = self.world.borrow().sent[&seq];
        let (topic, partition) = (event.topic, self.world.borrow().partitions[&seq]);
        if outcome == DeliveryOutcome::Delivered {
            let mut world = self.world.borrow_mut();
            world.arrived.push(event);
            if source == ProducerRole::Main {
                world.known.insert((topic, partition));
            }
        }
        let offset = self.world.borrow().arrived.len() as i64;
        self.handle(kafka::KafkaEvent::Delivery(DeliveryReport {
            source,
            seq,
            partition: partition as i32,
            offset,
            outcome,
            waited: Duration::ZERO,
        }));
    }

    /// Takes the main producer's next batch of up to `size` records of one partition.
    fn take_batch(&self, of: Option<(usize, usize)>, size: usize) -> Vec<Seq> {
        let mut queue = self.main.queue.borrow_mut();
        let world = self.world.borrow();
        let place = |seq: &Seq| (world.sent[seq].topic, world.partitions[seq]);
        let Some(of) = of.or_else(|| queue.front().map(place)) else {
            return Vec::new();
        };
        let of_it = queue.iter().copied().filter(|seq| place(seq) == of);
        let batch: Vec<Seq> = of_it.take(size).collect();
        queue.retain(|seq| !batch.contains(seq));
        batch
    }

    /// Why the brokers refuse a batch.
    fn refusal(&self, batch: &[Seq]) -> Option<Code> {
        let world = self.world.borrow();
        let mut events = batch.iter().map(|seq| world.sent[seq]);
        match world.state(events.clone().next()?.topic) {
            // What librdkafka makes of it, whether the topic is gone or was forgotten for a moment.
            TopicState::Missing => Some(Code::UnknownPartition),
            TopicState::Denied => Some(Code::TopicAuthorizationFailed),
            TopicState::Unsupported => Some(Code::UnsupportedForMessageFormat),
            _ => events.find_map(|event| world.rejection(event)),
        }
    }

    /// The main producer sends a batch, and perhaps the partition's next one right behind it. Behind
    /// a refused batch that one is refused for its sequence number, unless the broker knows nothing
    /// of the producer.
    fn main_batch(&mut self, size: usize, pipelined: bool) {
        let dead = self.main.dead.clone();
        if *dead.borrow() {
            let first = self.main.queue.borrow_mut().pop_front();
            if let Some(first) = first {
                self.settle(
                    ProducerRole::Main,
                    first,
                    DeliveryOutcome::Failed(Code::PurgeQueue),
                );
            }
            return;
        }
        let batch = self.take_batch(None, size);
        let Some(first) = batch.first() else { return };
        let event = self.world.borrow().sent[first];
        let place = (event.topic, self.world.borrow().partitions[first]);
        let behind = pipelined.then(|| self.take_batch(Some(place), size));
        for batch in [Some(batch), behind].into_iter().flatten() {
            let gap = *dead.borrow() && self.world.borrow().known.contains(&place);
            let gap = gap.then_some(Code::Other(45));
            let refused = gap.or_else(|| self.refusal(&batch));
            if refused.is_some() {
                *dead.borrow_mut() = true;
            }
            for seq in batch {
                let outcome = refused.map_or(DeliveryOutcome::Delivered, DeliveryOutcome::Failed);
                self.settle(ProducerRole::Main, seq, outcome);
            }
        }
    }

    fn probe_report(&mut self) {
        let Some(seq) = self.probe.queue.borrow_mut().pop_front() else {
            return;
        };
        let outcome = {
            let mut world = self.world.borrow_mut();
            let event = world.sent[&seq];
            let purged = world.purged.remove(&seq) && seq.0 % 2 == 0;
            match world.state(event.topic) {
                _ if purged => DeliveryOutcome::Failed(Code::PurgeQueue),
                TopicState::Missing => DeliveryOutcome::Failed(Code::UnknownPartition),
                TopicState::Denied => DeliveryOutcome::Failed(Code::TopicAuthorizationFailed),
                TopicState::Unsupported => {
                    DeliveryOutcome::Failed(Code::UnsupportedForMessageFormat)
                }
                _ => world
                    .rejection(event)
                    .map_or(DeliveryOutcome::Delivered, DeliveryOutcome::Failed),
            }
        };
        self.settle(ProducerRole::Probe, seq, outcome);
    }

    /// Answers the requests for settings, and gives every topic's metadata, whether it is due or not.
    fn answer_topics(&mut self) {
        self.turn(false);
        for lane in self.pending.limits.clone() {
            self.answer_limit(lane, TopicSettings::unknown());
        }
        for lane in (0..self.rows.lanes.len()).map(LaneId::new) {
            let known = &self.rows.lanes[lane];
            let Some(Ok(topic)) = known.name().strip_prefix('t').map(str::parse) else {
                continue;
            };
            // The right to write is reported only on request, and a format never.
            let is_denied = known.state() == TopicState::Denied.lane_state();
            let state = match self.world.borrow().state(topic) {
                TopicState::Denied if !is_denied => TopicState::Open,
                TopicState::Unsupported => TopicState::Open,
                state => state,
            };
            self.answer(lane, TopicMetadata::new(state, PARTITIONS));
        }
    }

    /// Replaces the main producer if it has ended.
    fn renew(&mut self) {
        if std::mem::take(&mut self.pending.wants_probe) {
            let probe = Box::new(Ok(self.probe.clone()));
            self.handle(kafka::KafkaEvent::Producer(ProducerRole::Probe, probe));
        }
        self.turn(false);
        if std::mem::take(&mut self.pending.wants_main) {
            self.main = Fake::new(&self.world);
            self.world.borrow_mut().known.clear();
            let made = Box::new(Ok(self.main.clone()));
            self.handle(kafka::KafkaEvent::Producer(ProducerRole::Main, made));
        }
    }

    fn fail_main(&mut self) {
        *self.main.dead.borrow_mut() = true;
        self.handle(kafka::KafkaEvent::Client(ClientReport::Error(
            ProducerRole::Main,
        )));
    }

    /// A new stream begins without any row.
    fn forget_rows(&mut self) {
        self.rows.ledger.restart(Lsn::ZERO, Lsn::ZERO);
        self.dispatcher
            .restart(&mut self.rows.lanes, &mut self.sink);
        self.load_dead_letters();
    }

    /// The stream starts again at what is confirmed: open rows come once more.
    fn restart(&mut self) {
        let from = self
            .rows
            .ledger
            .window()
            .oldest()
            .map(|row| row.position.commit.bytes() - 1);
        let from = from.unwrap_or(self.events.len() as u64) as usize;
        self.forget_rows();
        for at in from..self.events.len() {
            self.open_event(self.events[at]);
        }
    }

    /// Everything that can move moves.
    fn finish(&mut self) {
        self.world.borrow_mut().closed.clear();
        for _ in 0..5000 {
            self.pass(Duration::from_secs(1));
            self.pump();
            self.main_batch(3, true);
            self.probe_report();
            self.answer_topics();
            self.renew();
            let done = match self.dead_letters.poison() {
                None => self.rows.ledger.window().rows() == 0,
                Some(poison) => self.rows.ledger.window().first_from(Seq(0)) == Some(poison.seq),
            };
            if done {
                return;
            }
        }
        panic!(
            "stuck with {} rows: {:?}",
            self.rows.ledger.window().rows(),
            self.rows.lanes
        );
    }
}

pub fn shape_of(on_poison: &str) -> (Arc<Shape>, Relations) {
    let ([shape], relations) = shapes_of(on_poison, ["t"]);
    (shape, relations)
}

/// The shapes of these tables in schema `s`, whose topic is their aggregate type.
pub fn shapes_of<const N: usize>(
    on_poison: &str,
    tables: [&str; N],
) -> ([Arc<Shape>; N], Relations) {
    shapes_with(&format!("on_poison = \"{on_poison}\""), tables)
}

/// The same with these keys of `[[outbox]]`.
fn shapes_with<const N: usize>(keys: &str, tables: [&str; N]) -> ([Arc<Shape>; N], Relations) {
    let mapping = |table: &&str| {
        crate::core::record::tests::mapping(&format!(
            "table = \"s.{table}\"\ntopic = \"{{aggregate_type}}\"\n{keys}",
        ))
    };
    let mut relations = Relations::new(tables.iter().map(mapping).collect());
    let column = |role: Role| Column {
        name: role.name().into(),
        type_oid: 25,
    };
    let shapes = tables.map(|table| {
        let relation = Relation {
            id: u32::from(table.as_bytes()[0]),
            namespace: "s".into(),
            name: table.into(),
            columns: Role::ALL.into_iter().map(column).collect(),
        };
        let _ = relations.learn(&relation, Lsn::ZERO);
        let Some(Table::Ours(shape)) = relations.table(relation.id) else {
            panic!()
        };
        shape.clone()
    });
    (shapes, relations)
}

pub fn tuple(topic: &str, key: Option<&str>, payload: &str) -> Vec<u8> {
    tuple_with_headers(topic, key, payload, None)
}

fn tuple_with_headers(
    topic: &str,
    key: Option<&str>,
    payload: &str,
    headers: Option<&str>,
) -> Vec<u8> {
    let mut bytes = (Role::ALL.len() as u16).to_be_bytes().to_vec();
    for role in Role::ALL {
        let text = match role {
            Role::AggregateType => Some(topic),
            Role::AggregateId => key,
            Role::Payload => Some(payload),
            Role::Headers => headers,
            _ => None,
        };
        let Some(text) = text else {
            bytes.push(b'n');
            continue;
        };
        bytes.push(b't');
        bytes.extend((text.len() as u32).to_be_bytes());
        bytes.extend(text.as_bytes());
    }
    bytes
}

#[test]
fn records_wait_for_their_topics_settings_and_old_ones_get_the_time_of_sending() {
    let committed = PgTime::new(0).unix_millis();
    for (age, expected) in [(1000, committed), (1001, committed + 1001)] {
        let mut run = Run::new();
        run.rows.now.time = Timestamp::from_millisecond(committed + age).unwrap();
        run.open(0, 0, false);
        run.pump();
        assert_eq!(run.pending.limits, [], "is it there?");
        run.answer(FIRST, TopicMetadata::new(TopicState::Open, PARTITIONS));
        run.pump();
        assert_eq!(
            run.rows.ledger.window().rows_in_sink(),
            0,
            "its retention is not known"
        );
        assert_eq!(run.pending.limits, [FIRST]);
        let window = Window {
            past: 1000,
            future: 0,
        };
        let settings = TopicSettings {
            window,
            ..TopicSettings::unknown()
        };
        run.answer_limit(FIRST, settings);
        run.pump();
        assert_eq!(run.rows.ledger.window().rows_in_sink(), 1);
        assert_eq!(run.world.borrow().time, expected, "sent after {age} ms");
        let stamped = (expected != committed).then_some((1, FIRST));
        assert_eq!(run.sink.take_counters().restamped, stamped);
    }
}

#[test]
fn a_record_that_was_refused_for_its_time_goes_with_the_time_of_sending() {
    let time = |after| Timestamp::from_millisecond(PgTime::new(0).unix_millis() + after);
    let mut run = Run::new();
    run.open(0, 0, false);
    run.rows.now.time = time(1).unwrap();
    run.turns();
    let sent = run.main.queue.borrow_mut().pop_front().unwrap();
    assert_eq!(run.world.borrow().time, time(0).unwrap().as_millisecond());
    let refused = DeliveryOutcome::Failed(Code::InvalidTimestamp);
    run.settle(ProducerRole::Main, sent, refused);
    run.renew();
    run.rows.now.time = time(2).unwrap();
    run.pump();
    assert_eq!(run.probe.queue.borrow().front(), Some(&sent));
    assert_eq!(run.world.borrow().time, time(2).unwrap().as_millisecond());
}

/// One whose order doesn't count; its event's number is 100 higher.
fn letter(id: i64, topic: &str) -> messages::DeadLetter {
    messages::DeadLetter {
        id,
        outbox: "s.t".into(),
        topic: topic.into(),
        key: None,
        place: None,
        event_id: None,
        committed_at: PgTime::new(0),
        attempts: 0,
        failed: true,
        resend: false,
        body: messages::DeadLetterBody::StoredRecord(StoredRecord {
            topic: topic.into(),
            key: None,
            headers: Vec::new(),
            timestamp: 0,
            partition: None,
            payload: Some((100 + id).to_string().into()),
        }),
    }
}

#[test]
fn a_topic_that_acknowledges_nothing_holds_up_no_suspects_and_no_letters_of_others() {
    let mut run = Run::new();
    run.open(0, 0, false);
    run.open(1, 0, false);
    run.turns();
    // A batch of the other topic is refused, so its row is tried alone, and all is sent once more.
    let place = (1, run.events[1].partition());
    let refused = run.take_batch(Some(place), 1);
    assert_eq!(refused.len(), 1);
    *run.main.dead.borrow_mut() = true;
    run.settle(
        ProducerRole::Main,
        refused[0],
        DeliveryOutcome::Failed(Code::InvalidRecord),
    );
    run.main_batch(1, false);
    run.renew();
    let letters = vec![letter(1, "t0"), letter(2, "t2")];
    for turn in 0..20 {
        run.pump();
        run.probe_report();
        run.answer_topics();
        if turn == 10 {
            run.fetch(letters.clone());
        }
    }
    assert_eq!(run.rows.ledger.window().rows_in_sink(), 1, "it still waits");
    assert_eq!(run.arrived(), [1, 102]);
}

/// Otherwise the old record could land behind newer ones of its key, and stay the last.
#[test]
fn nothing_goes_alone_while_a_record_of_an_older_stream_is_on_its_way_to_the_topic() {
    let mut run = Run::new();
    run.open(0, 0, false);
    run.turns();
    let [old] = run.take_batch(None, 9)[..] else {
        panic!("one record is on its way")
    };
    // It is in a request that hangs, and its row goes with the stream.
    run.forget_rows();
    run.fetch(vec![letter(1, "t0")]);
    run.turns();
    assert!(run.probe.queue.borrow().is_empty());
    run.settle(ProducerRole::Main, old, DeliveryOutcome::Delivered);
    run.turns();
    assert_eq!(run.probe.queue.borrow().len(), 1);
}

/// One good event, then four that `open` makes fail, given their numbers. The guard allows two.
#[track_caller]
fn the_guard_stops_it(words: &str, open: impl Fn(&mut Run, usize)) {
    let mut run = Run::guarded();
    run.open(0, 0, false);
    (1..=4).for_each(|number| open(&mut run, number));
    for _ in 0..50 {
        run.pump();
        run.main_batch(3, true);
        run.probe_report();
        run.answer_topics();
        run.renew();
    }
    let poison = run.dead_letters.poison().expect("a stop").to_string();
    assert!(
        poison.contains("more than 2 events") && poison.contains(words),
        "{poison}"
    );
    assert_eq!(run.dead_letters.queued_writes().len(), 2);
    assert_eq!(run.world.borrow().arrived, run.events[..1]);
}

#[test]
fn rows_that_cannot_be_mapped_stop_at_the_guard() {
    the_guard_stops_it("headers is not a JSON object", |run, number| {
        let tuple = tuple_with_headers("t0", Some(&format!("k{number}")), "0", Some("[1]"));
        run.open_tuple(number as u64, tuple);
    });
    the_guard_stops_it(
        "the topic name built from this row is invalid",
        |run, number| {
            run.open_tuple(
                number as u64,
                tuple(&format!("no topic/{number}"), KEYS[0], "0"),
            );
        },
    );
}

#[test]
fn records_that_the_client_or_the_broker_refuses_stop_at_the_guard() {
    // Each has a key of its own: a held row is no failure.
    let too_large = |run: &mut Run, number: usize| run.open(number / 3, number % 3, true);
    the_guard_stops_it("the broker's message.max.bytes", too_large);
    the_guard_stops_it("kafka.properties", |run, number| {
        run.world.borrow_mut().client_rejects = true;
        too_large(run, number);
    });
    the_guard_stops_it("compacted", |run, _| {
        run.world.borrow_mut().rejected_with = Some(Code::InvalidRecord);
        run.open(1, KEYS.len() - 1, true);
    });
}

#[test]
fn a_template_that_names_one_missing_topic_after_another_stops_at_the_guard() {
    let mut run = Run::guarded();
    for topic in [0, 0, 0, 1, 2] {
        run.open(topic, topic, false);
    }
    run.pump();
    for topic in 0..3 {
        let lane = run.rows.lanes.id(&format!("t{topic}"));
        run.answer(lane, TopicMetadata::new(TopicState::Missing, 0));
        give_up(&mut run.rows.context(), &mut run.dead_letters, lane, None);
        assert_eq!(run.dead_letters.poison().is_some(), topic == 2);
    }
    let poison = run.dead_letters.poison().unwrap();
    assert!(poison.text.contains("more than 2 events"), "{poison}");
}

#[test]
fn letters_that_wait_for_a_broker_leave_room_for_those_of_other_topics() {
    const LAST: i64 = 3000;
    // Many letters, and large ones. No broker answers.
    for (size, most) in [(10, 600), (1 << 20, 8)] {
        let mut run = Run::new();
        let mut fetched = HashSet::new();
        let topic = |id| if id == LAST { "t1" } else { "t0" };
        for _ in 0..100 {
            run.rows.now.instant += Duration::from_secs(60);
            let (dispatched, cx) = (
                run.dispatcher.dispatched(&run.sink),
                &mut run.rows.context(),
            );
            let Some((_, request)) = run
                .dead_letters
                .exchange()
                .next_request(cx, dispatched, false)
            else {
                continue;
            };
            let reply = match request {
                StoreRequest::Poll(_) => {
                    let left = (1..2000).chain([LAST]).filter(|id| !fetched.contains(id));
                    let wanted = left.map(|id| messages::DueDeadLetter {
                        id,
                        outbox: "s.t".into(),
                        topic: topic(id).into(),
                        key: None,
                        place: None,
                        original_place: None,
                    });
                    StoreReply::Polled(messages::Polled {
                        replaying: wanted.collect(),
                        ..messages::Polled::default()
                    })
                }
                StoreRequest::Fetch { mut ids, max_bytes } => {
                    ids.truncate((max_bytes / size).max(1) as usize);
                    fetched.extend(ids.iter().copied());
                    let letters = ids.into_iter().map(|id| {
                        let mut letter = letter(id, topic(id));
                        if let messages::DeadLetterBody::StoredRecord(stored) = &mut letter.body {
                            stored.payload = Some(vec![b'x'; size as usize].into());
                        }
                        letter
                    });
                    StoreReply::Fetched(letters.collect())
                }
                StoreRequest::Retire(..) => StoreReply::Retired {
                    gone: 0,
                    next: None,
                },
                other => panic!("{other:?}"),
            };
            run.dead_letters
                .exchange()
                .on_reply(cx, &run.relations, dispatched, Ok(reply));
        }
        assert!(fetched.contains(&LAST) && fetched.len() <= most);
    }
}

#[test]
fn a_letter_of_a_topic_that_refuses_records_holds_up_no_other_letter() {
    let mut run = Run::new();
    run.world.borrow_mut().closed.insert(0, TopicState::Denied);
    run.open(0, 0, false);
    let letters = vec![letter(1, "t0"), letter(2, "t1")];
    let mut is_closed = false;
    for turn in 0..40 {
        run.pump();
        run.main_batch(3, false);
        run.probe_report();
        if turn % 4 == 0 {
            run.answer_topics();
        }
        run.renew();
        // Its row waits for it by then.
        if !is_closed && !run.rows.lanes[FIRST].waiting().is_empty() {
            is_closed = run.rows.lanes[FIRST].is_closed();
            if is_closed {
                run.fetch(letters.clone());
            }
        }
    }
    assert_eq!(run.arrived(), [102]);
    let fails = |write: &&Write| matches!(write, Write::Fail(failure) if failure.id == 1);
    let writes = run.dead_letters.queued_writes();
    assert!(writes.iter().any(fails), "it goes back to the table");
}

#[test]
fn a_letter_whose_partition_has_no_leader_holds_up_neither_rows_nor_letters_of_the_others() {
    let mut run = Run::new();
    let keyed = |id, key: usize| {
        let mut letter = letter(id, "t0");
        if let messages::DeadLetterBody::StoredRecord(stored) = &mut letter.body {
            stored.key = KEYS[key].map(Into::into);
        }
        letter
    };
    // Records without a key find a partition that has a leader.
    let (stuck, other) = (0, 3);
    run.open(0, other, false);
    for _ in 0..4 {
        run.pump();
        run.answer_topics();
        run.main_batch(1, false);
    }
    let letters = vec![keyed(1, stuck), keyed(2, stuck), keyed(3, other)];
    run.fetch(letters);
    run.pump();
    run.open(0, other, false);
    for _ in 0..30 {
        run.pump();
        run.main_batch(1, false);
        run.pass(Duration::from_secs(1));
        let Some(seq) = run.probe.queue.borrow().front().copied() else {
            continue;
        };
        let (has_leader, is_purged) = {
            let mut world = run.world.borrow_mut();
            let has_leader = world.sent[&seq].key == other;
            (has_leader, world.purged.remove(&seq))
        };
        if has_leader || is_purged {
            run.probe.queue.borrow_mut().pop_front();
            let purged = DeliveryOutcome::Failed(Code::PurgeQueue);
            let outcome = if has_leader {
                DeliveryOutcome::Delivered
            } else {
                purged
            };
            run.settle(ProducerRole::Probe, seq, outcome);
        }
    }
    let mut arrived = run.arrived();
    arrived.sort_unstable();
    assert_eq!(arrived, [0, 1, 103]);
    let writes = run.dead_letters.queued_writes();
    let back = writes.into_iter().filter_map(|write| match write {
        Write::Fail(failure) => Some((failure.id, failure.spends, failure.is_dead())),
        _ => None,
    });
    let back: Vec<_> = back.collect();
    assert_eq!(back, [(1, false, false), (2, false, false)]);
}

/// Otherwise two reports come for one row, and nothing tells which attempt each is of.
#[test]
fn a_new_second_producer_takes_records_once_the_old_one_has_told_of_all_its_own() {
    let mut run = Run::new();
    let fetch = |run: &mut Run, id: i64, topic: &str| {
        let letters = vec![letter(id, topic)];
        run.fetch(letters);
        run.turns();
        run.probe.queue.borrow().len()
    };
    assert_eq!(fetch(&mut run, 1, "t0"), 1);
    let next = Fake::new(&run.world);
    let queue = next.queue.clone();
    run.handle(kafka::KafkaEvent::Producer(
        ProducerRole::Probe,
        Box::new(Ok(next)),
    ));
    assert_eq!(fetch(&mut run, 2, "t1"), 1, "the old one takes no more");
    assert_eq!(run.ended, []);
    let purged = DeliveryOutcome::Failed(Code::PurgeQueue);
    run.settle(ProducerRole::Probe, Seq(1), purged);
    run.turn(false);
    assert_eq!(run.ended, [ProducerRole::Probe]);
    run.pump();
    assert_eq!(*queue.borrow(), [Seq(1), Seq(2)]);
}

#[derive(Clone, Debug)]
enum Step {
    Open {
        topic: usize,
        key: usize,
        rejected: bool,
    },
    MainBatch(usize, bool),
    ProbeReport,
    AnswerTopics,
    Renew,
    Close(usize, TopicState),
    Reopen(usize),
    FailMain,
    Restart,
    Cool,
    Wait,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => (0..TOPICS, 0..KEYS.len(), prop::bool::weighted(0.01))
            .prop_map(|(topic, key, rejected)| Step::Open { topic, key, rejected }),
        8 => (1usize..4, any::<bool>()).prop_map(|(size, pipelined)| Step::MainBatch(size, pipelined)),
        4 => Just(Step::ProbeReport),
        4 => Just(Step::AnswerTopics),
        3 => Just(Step::Renew),
        1 => (0..TOPICS, prop::sample::select(CLOSED)).prop_map(|(topic, state)| Step::Close(topic, state)),
        2 => (0..TOPICS).prop_map(Step::Reopen),
        1 => Just(Step::FailMain),
        1 => Just(Step::Restart),
        1 => Just(Step::Cool),
        1 => Just(Step::Wait),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    /// Whatever fails: every event before the first rejected one arrives, first arrivals of a key are
    /// in commit order, and of the rejected one's key nothing behind it arrives.
    #[test]
    fn everything_arrives_in_order_up_to_the_first_rejected_event(steps in prop::collection::vec(step(), 1..150)) {
        let mut run = Run::new();
        for step in steps {
            match step {
                Step::Open { topic, key, rejected } => run.open(topic, key, rejected),
                Step::MainBatch(size, pipelined) => run.main_batch(size, pipelined),
                Step::ProbeReport => run.probe_report(),
                Step::AnswerTopics => run.answer_topics(),
                Step::Renew => run.renew(),
                Step::Close(topic, state) => drop(run.world.borrow_mut().closed.insert(topic, state)),
                Step::Reopen(topic) => drop(run.world.borrow_mut().closed.remove(&topic)),
                Step::FailMain => run.fail_main(),
                Step::Restart => run.restart(),
                Step::Wait => run.pass(TRIAL_AFTER),
                // The brokers may have forgotten the producer by then.
                Step::Cool => {
                    let time = Duration::from_secs(7200);
                    run.rows.now.time += time;
                    run.pass(time);
                }
            }
            run.pump();
        }
        run.finish();
        let world = run.world.borrow();
        let poison = run.dead_letters.poison().map(|p| p.position.commit.bytes() - 1);
        prop_assert_eq!(poison, world.rejected.first().copied());
        let wanted = |event: &Event| poison.is_none_or(|poison| event.number < poison);
        for event in run.events.iter().filter(|event| wanted(event)) {
            prop_assert!(world.arrived.contains(event), "{:?} is lost", event);
        }
        for (topic, key) in (0..TOPICS).flat_map(|topic| (0..KEYS.len() - 1).map(move |key| (topic, key))) {
            let mut first = Vec::new();
            for event in world.arrived.iter().filter(|e| (e.topic, e.key) == (topic, key)) {
                if !first.contains(&event.number) {
                    first.push(event.number);
                }
            }
            prop_assert!(first.is_sorted(), "key {} of topic {}: {:?}", key, topic, first);
            let poison = poison.map(|poison| run.events[poison as usize]).filter(|p| (p.topic, p.key) == (topic, key));
            if let Some(poison) = poison {
                prop_assert!(first.iter().all(|event| *event < poison.number), "behind {:?}: {:?}", poison, first);
            }
        }
    }
}

mod partitions;
mod refusing;
#[cfg(feature = "schemas")]
mod schemas;
