//! The walk against a model of brokers: batches refused for one rejected record, brokers that know
//! nothing of a producer, topics that come, go and deny, producers that end, streams that start again. Seeds are printed by proptest.

use std::{
    cell::RefCell,
    collections::{BTreeSet, HashMap, HashSet, VecDeque},
    rc::Rc,
    sync::Arc,
};

use proptest::prelude::*;

use super::*;
use crate::{
    config::{DeadLetters, Delivery},
    core::{
        dead_letter::{
            circuit_breaker::Guard,
            model::{self, Write},
            policy::Task,
        },
        record::{
            relation::{Relations, Role, Shape, Table},
            stored::StoredRecord,
        },
        send::outcomes::{Outcome, Settled, Source},
        sink::kafka::topic_settings::{TopicSettings, Window},
        wal::{
            pgoutput::{Column, Relation},
            position::{Lsn, PgTime},
        },
    },
};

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

fn at(time: jiff::Timestamp) -> Now {
    let instant = std::time::Instant::now();
    Now { instant, time }
}

pub fn at_epoch() -> Now {
    at(jiff::Timestamp::UNIX_EPOCH)
}

fn dead_letters() -> DeadLetterState {
    DeadLetters::default().dead_letters(&Delivery::default())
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
        self.closed.get(&topic).cloned().unwrap_or(TopicState::Open)
    }

    fn rejection(&self, event: Event) -> Option<Code> {
        let code = self.rejected_with.unwrap_or(Code::MessageSizeTooLarge);
        self.rejected.contains(&event.number).then_some(code)
    }
}

/// A producer as librdkafka's: in order, and with `gapless` ended by the first refusal.
struct Fake {
    world: Rc<RefCell<World>>,
    queue: Rc<RefCell<VecDeque<Seq>>>,
    dead: Rc<RefCell<bool>>,
    /// Goes on after a purge, as the producer of records that go alone does.
    is_second: bool,
    room: usize,
}

impl Fake {
    fn new(world: &Rc<RefCell<World>>) -> Self {
        Fake {
            world: world.clone(),
            queue: Rc::default(),
            dead: Rc::default(),
            is_second: false,
            room: 6,
        }
    }

    fn handle(&self) -> (Rc<RefCell<VecDeque<Seq>>>, Rc<RefCell<bool>>) {
        (self.queue.clone(), self.dead.clone())
    }
}

impl Enqueue for Fake {
    fn enqueue(&mut self, record: &Record<'_>, seq: Seq) -> Result<(), Code> {
        if *self.dead.borrow() {
            return Err(Code::FATAL);
        }
        if self.queue.borrow().len() >= self.room {
            return Err(Code::QueueFull);
        }
        let number = std::str::from_utf8(record.payload.unwrap()).unwrap();
        let event = Event {
            topic: record.topic[1..].parse().unwrap(),
            key: KEYS
                .iter()
                .position(|key| key.map(str::as_bytes) == record.key)
                .unwrap(),
            number: number.parse().unwrap(),
        };
        let mut world = self.world.borrow_mut();
        if let Some(code) = world.rejection(event).filter(|_| world.client_rejects) {
            return Err(code);
        }
        world.sent.insert(seq, event);
        let partition = record.partition.expect("the core chooses");
        world.partitions.insert(seq, partition as usize);
        world.time = record.timestamp;
        self.queue.borrow_mut().push_back(seq);
        Ok(())
    }

    // The model reports what is left after the end one by one, purged or not.
    fn largest(&self) -> usize {
        1_000_000
    }

    fn purge_queue(&self) {
        match self.is_second {
            true => self
                .world
                .borrow_mut()
                .purged
                .extend(self.queue.borrow().iter()),
            false => *self.dead.borrow_mut() = true,
        }
    }
}

struct Run {
    world: Rc<RefCell<World>>,
    ledger: Ledger,
    sender: Sender<Fake>,
    main: (Rc<RefCell<VecDeque<Seq>>>, Rc<RefCell<bool>>),
    probe: Rc<RefCell<VecDeque<Seq>>>,
    shape: Arc<Shape>,
    /// Every event that was opened, in order.
    events: Vec<Event>,
    /// How far the clock was set forward.
    skipped: Duration,
}

impl Run {
    fn new() -> Self {
        let world = Rc::<RefCell<World>>::default();
        let (main, mut probe) = (Fake::new(&world), Fake::new(&world));
        probe.is_second = true;
        let (main_handle, probe_queue) = (main.handle(), probe.queue.clone());
        Run {
            ledger: Ledger::new(8, 1 << 20),
            sender: Sender::new(main, probe, partitioner(), dead_letters(), at_epoch()),
            main: main_handle,
            probe: probe_queue,
            shape: shape(),
            events: Vec::new(),
            skipped: Duration::ZERO,
            world,
        }
    }

    fn open(&mut self, topic: usize, key: usize, rejected: bool) {
        if !self.ledger.has_room(100) || self.sender.poison().is_some() {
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
        self.ledger
            .begin(Lsn::new(number + 1), PgTime::new(0))
            .unwrap();
        self.ledger.next_position().unwrap();
        self.ledger
            .open_row(self.shape.clone(), tuple.into())
            .unwrap();
        self.ledger.commit(Lsn::new(number + 2)).unwrap();
    }

    fn pump(&mut self) {
        let mut now = at_epoch();
        now.instant += self.skipped;
        self.sender.pump(&mut self.ledger, now, true);
        self.sender.topics.monitor_closed(now);
    }

    fn settle(&mut self, source: Source, seq: Seq, outcome: Outcome) {
        let event = self.world.borrow().sent[&seq];
        let (topic, partition) = (event.topic, self.world.borrow().partitions[&seq]);
        if outcome == Outcome::Delivered {
            let mut world = self.world.borrow_mut();
            world.arrived.push(event);
            if source == Source::Main {
                world.known.insert((topic, partition));
            }
        }
        self.sender.settled(
            &mut self.ledger,
            Settled {
                source,
                seq,
                partition: partition as i32,
                outcome,
            },
        );
    }

    /// Takes the main producer's next batch of up to `size` records of one partition.
    fn take_batch(&self, of: Option<(usize, usize)>, size: usize) -> Vec<Seq> {
        let mut queue = self.main.0.borrow_mut();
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
        let dead = self.main.1.clone();
        if *dead.borrow() {
            let first = self.main.0.borrow_mut().pop_front();
            if let Some(first) = first {
                self.settle(Source::Main, first, Outcome::Failed(Code::PurgeQueue));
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
                let outcome = refused.map_or(Outcome::Delivered, Outcome::Failed);
                self.settle(Source::Main, seq, outcome);
            }
        }
    }

    fn probe_report(&mut self) {
        let Some(seq) = self.probe.borrow_mut().pop_front() else {
            return;
        };
        let outcome = {
            let mut world = self.world.borrow_mut();
            let event = world.sent[&seq];
            let purged = world.purged.remove(&seq) && seq.0 % 2 == 0;
            match world.state(event.topic) {
                _ if purged => Outcome::Failed(Code::PurgeQueue),
                TopicState::Missing => Outcome::Failed(Code::UnknownPartition),
                TopicState::Denied => Outcome::Failed(Code::TopicAuthorizationFailed),
                TopicState::Unsupported => Outcome::Failed(Code::UnsupportedForMessageFormat),
                _ => world
                    .rejection(event)
                    .map_or(Outcome::Delivered, Outcome::Failed),
            }
        };
        self.settle(Source::Probe, seq, outcome);
    }

    fn answer_topics(&mut self) {
        while let Some(number) = self.sender.topics.take_wanted_limit() {
            self.sender
                .topics
                .limited(number, TopicSettings::unknown(), std::time::Instant::now());
        }
        let ask: Vec<_> = self
            .sender
            .topics
            .to_ask()
            .map(|(n, t)| (n, t.name.clone()))
            .collect();
        for (number, name) in ask {
            let topic: usize = name[1..].parse().unwrap();
            // The right to write is reported only on request, and a format never.
            let is_denied = self.sender.topics.get(number).state == TopicState::Denied;
            let state = match self.world.borrow().state(topic) {
                TopicState::Denied if !is_denied => TopicState::Open,
                TopicState::Unsupported => TopicState::Open,
                state => state,
            };
            let partitions = PARTITIONS;
            let answer = Answer::new(state, partitions);
            self.sender.answered(&mut self.ledger, number, answer);
        }
    }

    fn renew(&mut self) {
        if self.sender.take_drained().is_some() {
            let main = Fake::new(&self.world);
            self.main = main.handle();
            self.world.borrow_mut().known.clear();
            self.sender.install_main(main, &mut self.ledger);
        }
    }

    /// The stream starts again at what is confirmed: open rows come once more.
    fn restart(&mut self) {
        let from = self
            .ledger
            .oldest()
            .map(|row| row.position.commit.bytes() - 1);
        let from = from.unwrap_or(self.events.len() as u64) as usize;
        self.ledger.restart(Lsn::ZERO, Lsn::ZERO);
        self.sender.restart();
        for at in from..self.events.len() {
            self.open_event(self.events[at]);
        }
    }

    /// Everything that can move moves.
    fn finish(&mut self) {
        self.world.borrow_mut().closed.clear();
        for _ in 0..5000 {
            self.skipped += Duration::from_secs(1);
            self.pump();
            self.main_batch(3, true);
            self.probe_report();
            self.answer_topics();
            self.renew();
            let done = match self.sender.poison() {
                None => self.ledger.rows() == 0,
                Some(poison) => self.ledger.first_from(Seq(0)) == Some(poison.seq),
            };
            if done {
                return;
            }
        }
        panic!(
            "stuck with {} rows: {:?}",
            self.ledger.rows(),
            self.sender.topics
        );
    }
}

fn shape() -> Arc<Shape> {
    shape_of("stop").0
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
    let mapping = |table: &&str| {
        crate::core::record::tests::mapping(&format!(
            "table = \"s.{table}\"\ntopic = \"{{aggregate_type}}\"\non_poison = \"{on_poison}\"",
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
        let now = jiff::Timestamp::from_millisecond(committed + age).unwrap();
        let mut run = Run::new();
        run.open(0, 0, false);
        run.sender.pump(&mut run.ledger, at(now), true);
        assert_eq!(run.sender.topics.take_wanted_limit(), None, "is it there?");
        let answer = Answer::new(TopicState::Open, PARTITIONS);
        run.sender.answered(&mut run.ledger, 0, answer);
        run.sender.pump(&mut run.ledger, at(now), true);
        assert_eq!(run.ledger.enqueued(), 0, "its retention is not known");
        assert_eq!(run.sender.topics.take_wanted_limit(), Some(0));
        let window = Window {
            past: 1000,
            future: 0,
        };
        let settings = TopicSettings {
            window,
            ..TopicSettings::unknown()
        };
        run.sender.topics.limited(0, settings, at(now).instant);
        run.sender.pump(&mut run.ledger, at(now), true);
        assert_eq!(run.ledger.enqueued(), 1);
        assert_eq!(run.world.borrow().time, expected, "sent after {age} ms");
        let stamped = (expected != committed).then_some((1, 0));
        assert_eq!(run.sender.take_stamped(), stamped);
    }
}

#[test]
fn a_record_that_was_refused_for_its_time_goes_with_the_time_of_sending() {
    let time = |after| jiff::Timestamp::from_millisecond(PgTime::new(0).unix_millis() + after);
    let mut run = Run::new();
    run.open(0, 0, false);
    for _ in 0..3 {
        run.sender.pump(&mut run.ledger, at(time(1).unwrap()), true);
        run.answer_topics();
    }
    let sent = run.main.0.borrow_mut().pop_front().unwrap();
    assert_eq!(run.world.borrow().time, time(0).unwrap().as_millisecond());
    let refused = Outcome::Failed(Code::InvalidTimestamp);
    run.settle(Source::Main, sent, refused);
    run.renew();
    run.sender.pump(&mut run.ledger, at(time(2).unwrap()), true);
    assert_eq!(run.probe.borrow().front(), Some(&sent));
    assert_eq!(run.world.borrow().time, time(2).unwrap().as_millisecond());
}

/// One whose order doesn't count; its event's number is 100 higher.
fn letter(id: i64, topic: &str) -> model::DeadLetter {
    model::DeadLetter {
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
        body: model::Body::StoredRecord(StoredRecord {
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
    for _ in 0..4 {
        run.pump();
        run.answer_topics();
    }
    // A batch of the other topic is refused, so its row is tried alone, and all is sent once more.
    let place = (1, run.events[1].partition());
    let refused = run.take_batch(Some(place), 1);
    assert_eq!(refused.len(), 1);
    *run.main.1.borrow_mut() = true;
    run.settle(
        Source::Main,
        refused[0],
        Outcome::Failed(Code::MessageSizeTooLarge),
    );
    run.main_batch(1, false);
    run.renew();
    let letters = vec![letter(1, "t0"), letter(2, "t2")];
    for turn in 0..20 {
        run.pump();
        run.probe_report();
        run.answer_topics();
        if turn == 10 {
            let relations = shape_of("stop").1;
            run.sender
                .fetched(&mut run.ledger, &relations, letters.clone());
        }
    }
    assert_eq!(run.ledger.enqueued(), 1, "it still waits");
    let arrived: Vec<u64> = run
        .world
        .borrow()
        .arrived
        .iter()
        .map(|e| e.number)
        .collect();
    assert_eq!(arrived, [1, 102]);
}

/// Otherwise the old record could land behind newer ones of its key, and stay the last.
#[test]
fn nothing_goes_alone_while_a_record_of_an_older_stream_is_on_its_way_to_the_topic() {
    let mut run = Run::new();
    let turns = |run: &mut Run| {
        for _ in 0..4 {
            run.pump();
            run.answer_topics();
        }
    };
    run.open(0, 0, false);
    turns(&mut run);
    let [old] = run.take_batch(None, 9)[..] else {
        panic!("one record is on its way")
    };
    // It is in a request that hangs, and its row goes with the stream.
    run.ledger.restart(Lsn::ZERO, Lsn::ZERO);
    run.sender.restart();
    let (letters, relations) = (vec![letter(1, "t0")], shape_of("stop").1);
    run.sender.fetched(&mut run.ledger, &relations, letters);
    turns(&mut run);
    assert!(run.probe.borrow().is_empty());
    run.settle(Source::Main, old, Outcome::Delivered);
    turns(&mut run);
    assert_eq!(run.probe.borrow().len(), 1);
}

/// One good event, then four that `open` makes fail, given their numbers. The guard allows two.
#[track_caller]
fn the_guard_stops_it(words: &str, open: impl Fn(&mut Run, usize)) {
    let mut run = Run::new();
    run.shape = shape_of("hold-key").0;
    run.sender.dead_letters.guard = Guard::new(2, Duration::from_secs(60));
    run.open(0, 0, false);
    (1..=4).for_each(|number| open(&mut run, number));
    for _ in 0..50 {
        run.pump();
        run.main_batch(3, true);
        run.probe_report();
        run.answer_topics();
        run.renew();
    }
    let poison = run.sender.poison().expect("a stop").to_string();
    assert!(
        poison.contains("more than 2 events") && poison.contains(words),
        "{poison}"
    );
    assert_eq!(run.sender.dead_letters.take_tasks(9).len(), 2);
    assert_eq!(run.world.borrow().arrived, run.events[..1]);
}

#[test]
fn rows_that_cannot_be_mapped_stop_at_the_guard() {
    the_guard_stops_it("headers is not a JSON object", |run, number| {
        let tuple = tuple_with_headers("t0", Some(&format!("k{number}")), "0", Some("[1]"));
        run.open_tuple(number as u64, tuple);
    });
    the_guard_stops_it("not a valid topic name", |run, number| {
        run.open_tuple(
            number as u64,
            tuple(&format!("no topic/{number}"), KEYS[0], "0"),
        );
    });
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
    let mut run = Run::new();
    run.shape = shape_of("hold-key").0;
    run.sender.dead_letters.guard = Guard::new(2, Duration::from_secs(60));
    for topic in [0, 0, 0, 1, 2] {
        run.open(topic, topic, false);
    }
    run.pump();
    for topic in 0..3 {
        let number = run.sender.topics.number(&format!("t{topic}"));
        let missing = Answer::new(TopicState::Missing, 0);
        run.sender.answered(&mut run.ledger, number, missing);
        run.sender.give_up(&mut run.ledger, number, None);
        assert_eq!(run.sender.poison().is_some(), topic == 2);
    }
    let poison = run.sender.poison().unwrap();
    assert!(poison.text.contains("more than 2 events"), "{poison}");
}

#[test]
fn letters_that_wait_for_a_broker_leave_room_for_those_of_other_topics() {
    const LAST: i64 = 3000;
    let relations = shape_of("stop").1;
    // Many letters, and large ones. No broker answers.
    for (size, most) in [(10, 600), (1 << 20, 8)] {
        let mut run = Run::new();
        let mut fetched = HashSet::new();
        let topic = |id| if id == LAST { "t1" } else { "t0" };
        for _ in 0..30 {
            let left = (1..2000).chain([LAST]).filter(|id| !fetched.contains(id));
            let wanted = left.map(|id| model::Wanted {
                id,
                outbox: "s.t".into(),
                topic: topic(id).into(),
                key: None,
                place: None,
            });
            let polled = model::Polled {
                replaying: wanted.collect(),
                ..model::Polled::default()
            };
            let named = run.sender.polled(&run.ledger, &polled);
            let next = run.sender.next_fetch(&run.ledger, &named);
            let (ids, bytes) = next.unwrap_or_default();
            let fitting = (bytes / size).max(1) as usize;
            let letters = ids.into_iter().take(fitting).map(|id| {
                let mut letter = letter(id, topic(id));
                if let model::Body::StoredRecord(stored) = &mut letter.body {
                    stored.payload = Some(vec![b'x'; size as usize].into());
                }
                letter
            });
            let letters: Vec<_> = letters.collect();
            fetched.extend(letters.iter().map(|letter| letter.id));
            run.sender.fetched(&mut run.ledger, &relations, letters);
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
    let relations = shape_of("stop").1;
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
        if !is_closed && !run.sender.topics.get(0).waiting.is_empty() {
            is_closed = run.sender.topics.get(0).is_closed();
            if is_closed {
                run.sender
                    .fetched(&mut run.ledger, &relations, letters.clone());
            }
        }
    }
    let arrived: Vec<u64> = run
        .world
        .borrow()
        .arrived
        .iter()
        .map(|e| e.number)
        .collect();
    assert_eq!(arrived, [102]);
    let tasks = run.sender.dead_letters.take_tasks(9);
    let fails = |task: &Task| matches!(&task.write, Write::Fail(failure) if failure.id == 1);
    assert!(tasks.iter().any(fails), "it goes back to the table");
}

#[test]
fn a_letter_whose_partition_has_no_leader_holds_up_neither_rows_nor_letters_of_the_others() {
    let mut run = Run::new();
    let relations = shape_of("stop").1;
    let keyed = |id, key: usize| {
        let mut letter = letter(id, "t0");
        if let model::Body::StoredRecord(stored) = &mut letter.body {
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
    run.sender.fetched(&mut run.ledger, &relations, letters);
    run.pump();
    run.open(0, other, false);
    let start = at_epoch();
    for second in 0..30 {
        let now = Now {
            instant: start.instant + Duration::from_secs(second),
            ..start
        };
        run.sender.pump(&mut run.ledger, now, true);
        run.main_batch(1, false);
        run.sender.purge_again(&run.ledger, false);
        let Some(seq) = run.probe.borrow().front().copied() else {
            continue;
        };
        let (has_leader, is_purged) = {
            let mut world = run.world.borrow_mut();
            let has_leader = world.sent[&seq].key == other;
            (has_leader, world.purged.remove(&seq))
        };
        if has_leader || is_purged {
            run.probe.borrow_mut().pop_front();
            let purged = Outcome::Failed(Code::PurgeQueue);
            let outcome = if has_leader {
                Outcome::Delivered
            } else {
                purged
            };
            run.settle(Source::Probe, seq, outcome);
        }
    }
    let arrived = run.world.borrow().arrived.clone();
    let mut arrived: Vec<u64> = arrived.iter().map(|event| event.number).collect();
    arrived.sort_unstable();
    assert_eq!(arrived, [0, 1, 103]);
    let tasks = run.sender.dead_letters.take_tasks(9);
    let back = tasks.iter().filter_map(|task| match &task.write {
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
    let relations = shape_of("stop").1;
    let fetch = |run: &mut Run, id: i64, topic: &str| {
        let letters = vec![letter(id, topic)];
        run.sender.fetched(&mut run.ledger, &relations, letters);
        for _ in 0..4 {
            run.pump();
            run.answer_topics();
        }
        run.probe.borrow().len()
    };
    assert_eq!(fetch(&mut run, 1, "t0"), 1);
    let next = Fake::new(&run.world);
    let queue = next.queue.clone();
    run.sender.install_probe(next);
    assert_eq!(fetch(&mut run, 2, "t1"), 1, "the old one takes no more");
    assert!(run.sender.take_replaced_probe().is_none());
    let purged = Outcome::Failed(Code::PurgeQueue);
    run.settle(Source::Probe, Seq(1), purged);
    assert!(run.sender.take_replaced_probe().is_some());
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
                Step::FailMain => run.sender.abandon_main(),
                Step::Restart => run.restart(),
                Step::Wait => run.skipped += lane::TRIAL_AFTER,
                Step::Cool => run.sender.topics.cool(),
            }
            run.pump();
        }
        run.finish();
        let world = run.world.borrow();
        let poison = run.sender.poison().map(|p| p.position.commit.bytes() - 1);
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
