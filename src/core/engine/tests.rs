//! The engine with the Kafka sink, from the bytes of the stream to a confirmed position. The tests
//! play both servers and move the clock.

mod backlog;
mod commits;
mod giant;
mod publication;
mod table;

use std::{cell::RefCell, collections::VecDeque, rc::Rc, time::Duration};

use bytes::BufMut;

use super::*;
use crate::{
    config::{self, Delivery},
    core::{
        SlotNews,
        clock::TICK,
        dead_letter::messages::{
            LoadedDeadLetters, OwnDeadLetters, Polled, SlotOwner, StoreRequest, WriteResult,
            Written,
        },
        dispatch::tests::tuple,
        random::Random,
        record::giant::Conversion,
        record::{catalogue::CatalogueTable, column_types::Types, mapper::Record, mapping::Role},
        session::table::Reached,
        session::{checks::Checked, lease::Ownership, notes::RESERVE, standbys::SlotCopies},
        sink::kafka::{
            self, ClientReport, DeliveryOutcome, DeliveryReport, Enqueue, KafkaSink, ProducerRole,
            TopicMetadata, TopicQuestion, TopicState, error_code::Code,
            topic_settings::TopicSettings,
        },
        tests as fixture,
    },
};

/// The table's OID.
const TABLE: u32 = 16_387;

const SECOND: Duration = Duration::from_secs(1);

/// Rows of each transaction.
const ROWS: usize = 3;

/// A producer as librdkafka's: in order, and ended by the first failure.
#[derive(Clone, Default)]
struct Fake(Rc<RefCell<Queue>>);

#[derive(Default)]
struct Queue {
    /// Records without a report, and the numbers of their rows.
    records: VecDeque<(Seq, usize)>,
    is_dead: bool,
    taken: usize,
    purges: usize,
}

impl Enqueue for Fake {
    fn enqueue(&mut self, record: &Record<'_>, seq: Seq) -> Result<(), Code> {
        let mut queue = self.0.borrow_mut();
        if queue.is_dead {
            return Err(Code::FATAL);
        }
        let row = std::str::from_utf8(record.payload.unwrap()).unwrap();
        queue.records.push_back((seq, row.parse().unwrap()));
        queue.taken += 1;
        Ok(())
    }

    fn purge_queue(&self) {
        let mut queue = self.0.borrow_mut();
        queue.is_dead = true;
        queue.purges += 1;
    }

    fn max_record_size(&self) -> usize {
        1_000_000
    }
}

/// A message of the output plugin.
fn frame(change: &[&[u8]]) -> Bytes {
    [b"w", &[0; 24][..], &change.concat()].concat().into()
}

/// Where the transaction of this number ends.
fn end_of(transaction: usize) -> Lsn {
    Lsn::new(1000 * (transaction as u64 + 1) + 8)
}

/// What the server sends of it.
fn transaction(number: usize) -> VecDeque<Bytes> {
    transaction_to("order", number)
}

fn transaction_to(topic: &str, number: usize) -> VecDeque<Bytes> {
    let end = end_of(number).bytes();
    let (at, end) = ((end - 8).to_be_bytes(), end.to_be_bytes());
    let mut columns = Vec::new();
    columns.put_u16(Role::ALL.len() as u16);
    for role in Role::ALL {
        let name = role.name().as_bytes();
        columns.put_slice(&[b"\0", name, b"\0\0\0\0\x19\xff\xff\xff\xff"].concat());
    }
    let table = TABLE.to_be_bytes();
    let row = |row: usize| {
        let tuple = tuple(topic, Some("k"), &(number * ROWS + row).to_string());
        frame(&[b"I", &table, b"N", &tuple])
    };
    let begin = frame(&[b"B", &at, &[0; 8], &(number as u32).to_be_bytes()]);
    let relation = frame(&[b"R", &table, b"s\0t\0d", &columns]);
    let commit = frame(&[b"C\0", &at, &end, &[0; 8]]);
    let frames = [begin, relation].into_iter();
    frames.chain((0..ROWS).map(row)).chain([commit]).collect()
}

struct Run {
    engine: Engine<KafkaSink<Fake>>,
    now: Now,
    producer: Fake,
    /// What of the present transaction was not read.
    frames: VecDeque<Bytes>,
    /// The next transaction.
    next: usize,
    /// Where the last transaction ended that was read on this stream.
    received: Lsn,
    /// The same when the check under way began.
    pending: Option<Lsn>,
    /// As far as a check that was answered has verified.
    checked: Lsn,
    confirmed: Option<Lsn>,
    /// Where checks show the slot.
    stands: Option<Lsn>,
    copies: SlotCopies,
    epoch: i64,
    /// Rows in the order in which they arrived.
    arrived: Vec<usize>,
    /// What Kafka answers about the topic.
    topic: TopicState,
    /// What is to be written down of a table.
    notes: Vec<Reached>,
    /// Horizons that checks were to write.
    horizons: usize,
    /// How many snapshots were requested.
    snapshots: usize,
    /// Positions that checks wrote down.
    noted: Vec<Lsn>,
    /// Those that are running.
    conversions: VecDeque<(Seq, Box<Conversion>)>,
}

impl Run {
    fn new() -> Run {
        Run::with_settings(|_| {})
    }

    fn with_settings(change: impl FnOnce(&mut Settings)) -> Run {
        let now = fixture::now();
        let mut settings = Settings {
            slot: "walpost".into(),
            status_interval: SECOND,
            receive_timeout: 30 * SECOND,
            server_shutdown_grace: 10 * SECOND,
            shutdown_grace: 10 * SECOND,
            in_flight_rows: 10,
            in_flight_bytes: 1 << 20,
            setup_retry_for: 300 * SECOND,
            // Most tests read rows before they answer the first check.
            wait_for_sync_standby: false,
        };
        change(&mut settings);
        let producer = Fake::default();
        let dead_letters = config::DeadLetters::default().settings(&Delivery::default());
        let dead_letters = DeadLetters::new(now, dead_letters, 1);
        let kafka = fixture::kafka("kafka", 1 << 20, 1);
        let sink = KafkaSink::new(now, kafka, producer.clone(), Fake::default(), 1);
        let mapping = "table = \"s.t\"\ntopic = \"{aggregate_type}\"";
        let mappings = vec![crate::core::record::tests::mapping(mapping)];
        let mut run = Run {
            engine: Engine::new(now, settings, mappings, sink, dead_letters),
            now,
            producer,
            frames: VecDeque::new(),
            next: 0,
            received: Lsn::ZERO,
            pending: None,
            checked: Lsn::ZERO,
            confirmed: None,
            stands: None,
            copies: SlotCopies::default(),
            epoch: 0,
            arrived: Vec::new(),
            topic: TopicState::Open,
            notes: Vec::new(),
            horizons: 0,
            snapshots: 0,
            noted: Vec::new(),
            conversions: VecDeque::new(),
        };
        run.begin();
        run
    }

    /// Where the slot stands. Positions up to `reserved` are recorded as ours.
    fn slot(&self, reserved: Lsn) -> OwnedSlot {
        OwnedSlot {
            confirmed: self.confirmed.unwrap_or(Lsn::new(1)),
            tables: vec![CatalogueTable {
                oid: TABLE,
                ..CatalogueTable::default()
            }],
            types: Types::default(),
            epoch: self.epoch,
            dead_letters: None,
            reserved,
            server: ("1".into(), 1),
            verified_at: self.now.instant,
            publication_checked_to: Lsn::new(u64::MAX),
            pid: 7,
            wal_sender_timeout: None,
            delivered: None,
        }
    }

    /// A stream from there.
    fn begin(&mut self) {
        self.epoch += 1;
        let slot = self.slot(Lsn::new(u64::MAX));
        let confirmed = slot.confirmed;
        self.engine.begin(self.now, stream(slot));
        self.frames.clear();
        self.next = (0..).find(|number| end_of(*number) > confirmed).unwrap();
        (self.received, self.checked, self.pending) = (Lsn::ZERO, Lsn::ZERO, None);
    }

    fn pass(&mut self, time: Duration) {
        self.now.instant += time;
        self.now.time += time;
    }

    /// What ends the stream begins another one.
    fn call<T>(
        &mut self,
        call: impl FnOnce(&mut Engine<KafkaSink<Fake>>, Now) -> Result<T, Failure>,
    ) -> Option<T> {
        let producer = self.producer.clone();
        let before = producer.0.borrow().taken;
        let result = call(&mut self.engine, self.now);
        if producer.0.borrow().taken > before {
            let ownership = self.engine.session.lease().ownership(self.now.instant);
            assert_eq!(ownership, Ownership::Verified, "it sends");
        }
        if let Err(Failure::Fatal(stop)) = &result {
            panic!("{stop}");
        }
        if result.is_err() {
            self.begin();
        }
        result.ok()
    }

    fn handle(&mut self, event: Event) {
        self.call(|engine, now| engine.handle(now, event));
    }

    fn handle_sink(&mut self, event: kafka::KafkaEvent<Fake>) {
        self.call(|engine, now| {
            engine.handle_sink(now, event, |_, _| {});
            Ok(())
        });
    }

    fn status(&self) -> Status<'_> {
        self.engine.status(self.now)
    }

    /// Gives the present stream its dead letters.
    fn use_letters(&mut self, letters: OwnDeadLetters) {
        let engine = &mut self.engine;
        let (lanes, relations) = (&mut engine.rows.lanes, engine.stream.relations());
        engine
            .dead_letters
            .restart(lanes, relations, Some(letters), None);
    }

    /// The next message, of one transaction after the other. `false`: nothing is read now.
    fn read(&mut self) -> bool {
        if !self.engine.is_reading(self.now) {
            return false;
        }
        if self.frames.is_empty() {
            self.frames = transaction(self.next);
            self.next += 1;
        }
        let frame = self.frames.pop_front().unwrap();
        self.handle(Event::Frame(frame));
        if self.frames.is_empty() && self.next > 0 && !self.engine.rows.ledger.in_transaction() {
            self.received = end_of(self.next - 1);
        }
        true
    }

    /// To the end of the next transaction.
    fn read_transaction(&mut self) {
        while self.read() && !self.frames.is_empty() {}
        assert!(self.frames.is_empty(), "reading paused");
    }

    /// Kafka answers each question at once; checks wait.
    fn turn(&mut self) -> Option<Lsn> {
        let mut commands = Vec::new();
        let done = self.call(|engine, now| engine.turn(now, &mut commands));
        for command in commands {
            match command {
                // That stream is over.
                Command::Confirm(_) | Command::Check(_) if done.is_none() => {}
                Command::Confirm(update) => self.confirm(update.confirmed.map(ConfirmedLsn::lsn)),
                Command::Check(note) => {
                    assert_eq!(self.pending, None, "one at a time");
                    self.horizons += usize::from(note.horizon);
                    self.noted
                        .extend(note.progress.map(|progress| progress.confirmed));
                    self.pending = Some(self.received);
                }
                Command::Snapshot => self.snapshots += 1,
                Command::Sink(command) => self.execute(command),
                Command::Convert(seq, work) => self.conversions.push_back((seq, work)),
                Command::SaveProgress(reached, _) => self.notes.push(reached),
                Command::DeadLetters(_, request) => {
                    let done = match request {
                        StoreRequest::Poll(_) => StoreReply::Polled(Polled::default()),
                        StoreRequest::Retire(..) => StoreReply::Retired {
                            gone: 0,
                            next: None,
                        },
                        _ => panic!("no event failed"),
                    };
                    self.handle(Event::DeadLetters(Box::new(Ok(done))));
                }
                Command::Copy(_) => panic!("no event failed"),
            }
        }
        done.flatten()
    }

    fn execute(&mut self, command: kafka::KafkaCommand<Fake>) {
        let event = match command {
            kafka::KafkaCommand::AskTopics(topics) => {
                let answer = TopicMetadata::new(self.topic, 1);
                let answer = |topic: TopicQuestion| (topic.lane, Some(answer.clone()));
                kafka::KafkaEvent::Topics(topics.into_iter().map(answer).collect())
            }
            kafka::KafkaCommand::Transaction(step) => unreachable!("{step:?}"),
            kafka::KafkaCommand::MakeCandidates(_) | kafka::KafkaCommand::Promote(_) => {
                unreachable!("no record waits")
            }
            kafka::KafkaCommand::AskLimits(topics) => {
                let answer = |(lane, _)| (lane, TopicSettings::unknown());
                kafka::KafkaEvent::Limits(topics.into_iter().map(answer).collect())
            }
            kafka::KafkaCommand::MakeProducer { source, .. } => {
                assert_eq!(source, ProducerRole::Main);
                self.producer = Fake::default();
                kafka::KafkaEvent::Producer(source, Box::new(Ok(self.producer.clone())))
            }
            kafka::KafkaCommand::EndProducer(_, producer) => {
                assert!(producer.0.borrow().records.is_empty(), "it owes reports");
                return;
            }
        };
        self.handle_sink(event);
    }

    fn confirm(&mut self, confirmed: Option<Lsn>) {
        let Some(position) = confirmed.filter(|_| confirmed != self.confirmed) else {
            return;
        };
        assert!(position <= self.checked, "{position} was not checked");
        let passed = (0..).find(|number| end_of(*number) > position).unwrap();
        let lost = (0..passed * ROWS).find(|row| !self.arrived.contains(row));
        assert_eq!(lost, None, "confirmed up to {position}");
        self.confirmed = confirmed;
    }

    /// Reports of the oldest records, at most this many. `fails`: the first one, which may have arrived; the
    /// others were not sent then.
    fn deliver(&mut self, most: usize, fails: bool) -> usize {
        let mut queue = self.producer.0.borrow_mut();
        let count = most.min(queue.records.len());
        let records: Vec<_> = queue.records.drain(..count).collect();
        let was_dead = queue.is_dead;
        queue.is_dead |= fails && count > 0;
        let is_dead = queue.is_dead;
        drop(queue);
        for (number, (seq, row)) in records.into_iter().enumerate() {
            let outcome = match is_dead {
                false => DeliveryOutcome::Delivered,
                true if number == 0 && !was_dead => DeliveryOutcome::Failed(Code::Other(7)),
                true => DeliveryOutcome::Failed(Code::PurgeQueue),
            };
            if outcome != DeliveryOutcome::Failed(Code::PurgeQueue) {
                self.arrived.push(row);
            }
            self.handle_sink(kafka::KafkaEvent::Delivery(DeliveryReport {
                source: ProducerRole::Main,
                seq,
                partition: 0,
                offset: 0,
                outcome,
                waited: Duration::ZERO,
            }));
        }
        count
    }

    /// The check under way is answered. `reader`: the process that reads the slot.
    fn check(&mut self, reader: Option<i32>) {
        self.answer_check(|found| found.walsender_pid = reader);
    }

    fn answer_check(&mut self, change: impl FnOnce(&mut Checked)) {
        let Some(received) = self.pending.take() else {
            return;
        };
        self.checked = self.checked.max(received);
        let mut found = Checked {
            server: ("1".into(), 1),
            walsender_pid: Some(7),
            is_walsender_busy: false,
            epoch: Some(self.epoch),
            reserved: None,
            stored_progress: self.noted.last().copied(),
            confirmed_flush_lsn: self.stands,
            wal_end: None,
            is_publication_changing: false,
            has_synchronous_standby: false,
            has_backfill: false,
            copies: self.copies.clone(),
        };
        change(&mut found);
        let news = SlotNews::Fine(found);
        self.handle(Event::Monitor {
            is_reply: true,
            news: Box::new(news),
        });
    }

    fn tick(&mut self) {
        let (heard, is_sent) = (self.now.instant, true);
        self.handle(Event::Tick {
            last_received_at: heard,
            is_flushed: is_sent,
        });
    }

    /// Until all that was read is in Kafka.
    fn flush(&mut self) {
        for _ in 0..100 {
            self.turn();
            self.deliver(usize::MAX, false);
            if self.engine.rows.ledger.window().rows() == 0 {
                return;
            }
        }
        panic!("{} rows are left", self.engine.rows.ledger.window().rows());
    }
}

#[test]
fn bytes_of_the_stream_become_records_and_a_confirmed_position() {
    let mut run = Run::new();
    for number in 0..100 {
        run.read_transaction();
        run.flush();
        // This check began before the rows were settled, and does not count for them.
        run.check(Some(7));
        run.pass(SECOND);
        run.turn();
        run.check(Some(7));
        run.pass(SECOND);
        run.turn();
        assert_eq!(run.confirmed, Some(end_of(number)));
        run.check(Some(7));
    }
    assert_eq!(run.status().settled_rows, 100 * ROWS as u64);
}

#[test]
fn acknowledgements_are_deferred_only_while_nothing_waits_for_them() {
    let mut run = Run::new();
    let may_defer = |run: &mut Run| {
        run.turn();
        run.engine.may_defer_acknowledgements(run.now)
    };
    run.turn();
    run.check(Some(7));
    run.read_transaction();
    run.turn();
    assert!(!may_defer(&mut run), "rows wait for the partition's first");
    run.flush();
    run.read_transaction();
    assert!(may_defer(&mut run));
    run.handle(Event::Stop);
    assert!(!may_defer(&mut run), "a stop waits");
}

#[test]
fn a_position_is_confirmed_by_a_check_that_began_after_it_was_received_and_by_no_other() {
    let mut run = Run::new();
    run.turn();
    assert!(run.pending.is_some(), "a stream begins with a check");
    run.read_transaction();
    run.flush();
    run.check(Some(7));
    run.pass(SECOND);
    run.turn();
    assert_eq!((run.confirmed, run.pending), (None, Some(end_of(0))));
    run.check(Some(7));
    run.pass(SECOND);
    run.turn();
    assert_eq!(run.confirmed, Some(end_of(0)));
}

#[test]
fn each_minute_with_traffic_has_a_horizon_and_an_idle_one_none() {
    let mut run = Run::new();
    let horizons = [0, 0, 2, 1, 0, 1].map(|transactions| {
        let before = run.horizons;
        for second in 0..60 {
            if second < transactions {
                run.read_transaction();
            }
            run.flush();
            run.check(Some(7));
            run.pass(SECOND);
            run.tick();
            run.turn();
        }
        run.horizons - before
    });
    assert_eq!(horizons, [0, 0, 1, 1, 0, 1]);
}

/// What was published for how long is known by the positions that were written down.
#[test]
fn a_position_that_passes_the_last_horizon_is_noted_and_an_idle_publisher_seldom_writes() {
    let mut run = Run::new();
    run.read_transaction();
    let mut noted = Vec::new();
    for second in 0..3600 {
        run.flush();
        run.check(Some(7));
        // The server's log goes on without events.
        let end = Lsn::new(end_of(0).bytes() + second / 4);
        let keepalive = [&b"k"[..], &end.bytes().to_be_bytes(), &[0; 9]].concat();
        run.handle(Event::Frame(keepalive.into()));
        run.received = end;
        run.pass(SECOND);
        run.tick();
        run.turn();
        if run.noted.len() > noted.len() {
            noted.push(second);
        }
    }
    assert_eq!(run.horizons, 1);
    // The rows' own, one behind the horizon after a minute, and then one in ten minutes.
    assert!((7..=9).contains(&noted.len()), "at {noted:?}");
    assert!((60..90).contains(&noted[1]), "at {noted:?}");
}

#[test]
fn a_process_that_was_paused_sends_nothing_before_a_check() {
    let hour = 3600 * SECOND;
    // While the machine itself sleeps, only the clock on the wall goes on.
    let pauses: [fn(&mut Run, Duration); 2] = [Run::pass, |run, slept| run.now.time += slept];
    for pause in pauses {
        let mut run = Run::new();
        run.read_transaction();
        run.flush();
        run.check(Some(7));
        // The first event after the pause is a row: no turn comes before it.
        pause(&mut run, hour);
        run.read_transaction();
        assert_eq!(run.deliver(1, false), 0);
        run.turn();
        assert_eq!((run.deliver(1, false), run.pending.is_some()), (0, true));
        run.check(Some(7));
        run.turn();
        assert_eq!(run.deliver(1, false), 1);
    }
}

#[test]
fn the_time_between_two_streams_is_no_pause() {
    for (slept, expected) in [
        (Duration::ZERO, Ownership::Verified),
        (60 * SECOND, Ownership::Doubted),
    ] {
        let mut run = Run::new();
        run.turn();
        run.pass(60 * SECOND);
        // The machine may sleep after the server's last answer.
        run.now.time += slept;
        run.begin();
        run.read_transaction();
        let ownership = run.engine.session.lease().ownership(run.now.instant);
        assert_eq!(ownership, expected);
    }
}

/// A connection that breaks puts what was on its way back into the producer's queue, and a tenth of a second later
/// it would be sent.
#[test]
fn nothing_comes_back_into_the_queue_of_a_publisher_that_may_have_lost_the_slot() {
    let mut run = Run::new();
    run.read_transaction();
    run.flush();
    run.read_transaction();
    run.turn();
    assert!(run.engine.rows.ledger.window().rows_in_sink() > 0);
    let producer = run.producer.clone();
    // A take-over notification arrives; no check is answered any more, and no report comes.
    let news = Box::new(SlotNews::TakenOver(run.epoch + 1));
    run.handle(Event::Monitor {
        is_reply: false,
        news,
    });
    let mut purges = |seconds: u32| {
        let before = producer.0.borrow().purges;
        for _ in 0..seconds * 20 {
            run.pass(TICK);
            run.tick();
            run.turn();
        }
        producer.0.borrow().purges - before
    };
    purges(3);
    let count = purges(1);
    assert!(count >= 19, "{count}");
}

#[test]
fn a_signal_ends_the_stream_once_the_slot_shows_what_was_confirmed() {
    let mut run = Run::new();
    run.turn();
    run.check(Some(7));
    for _ in 0..3 {
        run.read();
    }
    run.handle(Event::Stop);
    assert_eq!(run.turn(), None, "the transaction is open");
    run.read_transaction();
    assert!(!run.read(), "the next one is read before a turn");
    run.flush();
    for _ in 0..10 {
        run.pass(SECOND / 10);
        assert_eq!(run.turn(), None);
        assert!(!run.engine.is_reading(run.now));
        run.check(Some(7));
    }
    assert_eq!(run.confirmed, Some(end_of(0)));
    run.stands = run.confirmed;
    run.pass(SECOND / 10);
    run.turn();
    run.check(Some(7));
    assert_eq!(run.turn(), run.stands);
}

/// Whatever fails and whenever: [`Run::call`] and [`Run::confirm`] hold each step against the rules.
#[test]
fn nothing_is_lost_or_out_of_order_whatever_fails() {
    for seed in 0..500 {
        let mut random = Random::new(seed);
        let mut run = Run::new();
        for _ in 0..300 {
            let chance = random.number() as usize >> 8;
            let news = match random.number() % 24 {
                0..7 => {
                    run.read();
                    continue;
                }
                7..12 => {
                    run.turn();
                    continue;
                }
                12..15 => {
                    run.deliver(chance % 5, chance.is_multiple_of(40));
                    continue;
                }
                15..18 => {
                    // Seldom does the server find our connection gone.
                    run.check((!chance.is_multiple_of(10)).then_some(7));
                    continue;
                }
                18 | 19 => {
                    run.pass(random.up_to(SECOND));
                    run.tick();
                    continue;
                }
                20 => {
                    run.pass(random.up_to(10 * SECOND));
                    continue;
                }
                21 => SlotNews::TakenOver(run.epoch + 1),
                22 => SlotNews::Unknown(anyhow::anyhow!("lost")),
                _ if chance.is_multiple_of(4) => SlotNews::ServerShutdown,
                _ => SlotNews::Reconnected,
            };
            run.handle(Event::Monitor {
                is_reply: false,
                news: Box::new(news),
            });
        }
        // The faults are over.
        let last = run.next;
        let wanted = last.checked_sub(1).map(end_of);
        for _ in 0..1000 {
            if run.confirmed == wanted {
                break;
            }
            while run.next < last || !run.frames.is_empty() {
                if !run.read() {
                    break;
                }
            }
            run.turn();
            run.deliver(usize::MAX, false);
            run.check(Some(7));
            run.pass(SECOND / 10);
            run.tick();
        }
        assert_eq!(run.confirmed, wanted, "seed {seed}");
        let mut first = Vec::new();
        for row in &run.arrived {
            if !first.contains(row) {
                first.push(*row);
            }
        }
        assert!(first.is_sorted(), "seed {seed}: {first:?}");
    }
}

#[test]
fn a_stop_does_not_wait_for_brokers_that_refuse_the_login() {
    let mut run = Run::new();
    run.turn();
    run.check(Some(7));
    run.read_transaction();
    for _ in 0..3 {
        run.turn();
    }
    let refused = ClientReport::Refused("wrong password".into());
    run.handle_sink(kafka::KafkaEvent::Client(refused));
    run.handle(Event::Stop);
    assert_eq!(run.turn(), None, "another broker may still answer");
    run.pass(2 * SECOND);
    let ended = run.engine.turn(run.now, &mut Vec::new()).unwrap_err();
    assert!(ended.to_string().contains("refuses the login"), "{ended}");
}

#[test]
fn a_stop_does_not_wait_for_a_missing_topic() {
    let mut run = Run::new();
    run.turn();
    run.check(Some(7));
    run.topic = TopicState::Missing;
    run.read_transaction();
    run.turn();
    run.turn();
    run.handle(Event::Stop);
    let ended = run.engine.turn(run.now, &mut Vec::new()).unwrap_err();
    assert!(
        ended.to_string().contains("topics do not accept"),
        "{ended}"
    );
}

/// A note that is written later moves the slot although nothing was published.
#[test]
fn the_first_check_of_a_stream_raises_what_is_recorded_as_ours() {
    let mut run = Run::new();
    let start = stream(run.slot(Lsn::new(1)));
    run.engine.begin(run.now, start);
    let mut commands = Vec::new();
    run.engine.turn(run.now, &mut commands).unwrap();
    let reserve = commands.iter().find_map(|command| match command {
        Command::Check(note) => note.reserve,
        _ => None,
    });
    assert_eq!(reserve, Some(Lsn::new(1 + RESERVE)));
}

/// A signal comes after a write of dead letters that a standby lacks. Returns the end of that write too.
fn stopping_before_a_standby() -> (Run, Lsn) {
    let mut run = Run::new();
    run.use_letters(no_letters());
    for _ in 0..3 {
        run.turn();
        run.check(Some(7));
    }
    for frame in transaction_to("no topic", run.next) {
        run.handle(Event::Frame(frame));
    }
    run.next += 1;
    run.engine.dead_letters.on_action(run.now, b"");
    let mut commands = Vec::new();
    run.engine.turn(run.now, &mut commands).unwrap();
    let request = commands.into_iter().find_map(|command| match command {
        Command::DeadLetters(_, request) => Some(request),
        _ => None,
    });
    run.arrived.extend(0..ROWS);
    let durable = Lsn::new(end_of(0).bytes() + 100);
    let done = written(request.unwrap(), durable);
    run.handle(Event::DeadLetters(Box::new(Ok(done))));
    run.received = end_of(0);
    run.copies.flushed.insert("second".into(), end_of(0));
    run.handle(Event::Stop);
    for _ in 0..9 {
        run.pass(SECOND);
        run.check(Some(7));
        assert_eq!((run.turn(), run.confirmed), (None, None));
        assert!(!run.engine.is_reading(run.now));
    }
    (run, durable)
}

#[test]
fn a_stop_waits_until_the_standby_has_the_dead_letters() {
    let (mut run, durable) = stopping_before_a_standby();
    run.copies.flushed.insert("second".into(), durable);
    run.stands = Some(end_of(0));
    let stopped = (0..5).find_map(|_| {
        run.pass(SECOND / 10);
        run.check(Some(7));
        run.turn()
    });
    assert_eq!(stopped, Some(end_of(0)));
}

#[test]
fn a_stop_names_the_standby_that_has_outlasted_its_grace() {
    let (mut run, _) = stopping_before_a_standby();
    run.pass(SECOND);
    let Err(Failure::Fatal(stop)) = run.engine.turn(run.now, &mut Vec::new()) else {
        panic!("it goes on");
    };
    assert_eq!(stop.exit as i32, 6);
    assert!(stop.to_string().contains("physical slot second"), "{stop}");
}

#[test]
fn a_stop_does_not_wait_for_the_release_of_a_key() {
    use crate::core::record::{hold_key::HoldKey, stored::LogPosition};

    let mut run = Run::new();
    run.use_letters(no_letters());
    run.turn();
    run.check(Some(7));
    run.read_transaction();
    run.flush();
    let (group, lane, key) = (0, run.engine.rows.lanes.id("order"), (*b"a").into());
    let key = HoldKey { group, lane, key };
    let place = LogPosition {
        generation: 1,
        position: run.engine.rows.ledger.read_up_to(),
    };
    let engine = &mut run.engine;
    // The key's last dead letter is not written yet, and reading pauses for it.
    let held = engine.dead_letters.held_keys_mut();
    held.hold_cause(&key, place.into());
    held.wake(&key);
    let dispatched = engine.dispatcher.dispatched(&engine.sink);
    let cx = &mut engine.rows.context(run.now);
    assert!(
        engine
            .dead_letters
            .exchange()
            .next_take(cx, dispatched)
            .is_none()
    );
    assert!(engine.dead_letters.pauses_reading(engine.ledger()));
    run.handle(Event::Stop);
    run.turn();
    assert!(!run.engine.dead_letters.pauses_reading(run.engine.ledger()));
}

#[test]
fn a_stream_that_broke_left_rows_unless_the_slot_was_seen_behind_them_or_is_anothers() {
    let mut run = Run::new();
    run.turn();
    run.check(Some(7));
    assert!(!run.status().has_unconfirmed_rows);
    run.read_transaction();
    run.flush();
    assert!(
        run.status().has_unconfirmed_rows,
        "nobody saw the slot pass them"
    );
    for _ in 0..20 {
        run.pass(SECOND);
        run.tick();
        run.turn();
        run.stands = run.confirmed;
        run.check(Some(7));
    }
    assert!(!run.status().has_unconfirmed_rows);
    run.read_transaction();
    run.flush();
    assert!(run.status().has_unconfirmed_rows);
    run.engine.session.on_fenced(run.now);
    assert!(
        !run.status().has_unconfirmed_rows,
        "they are the other publisher's"
    );
}

fn stream(slot: OwnedSlot) -> Start {
    Start::Stream {
        slot,
        quiet_key: None,
    }
}

fn no_letters() -> OwnDeadLetters {
    let owner = SlotOwner {
        slot: "walpost".into(),
        epoch: 1,
        timeline: 1,
        generation: 1,
    };
    OwnDeadLetters {
        owner,
        loaded: LoadedDeadLetters::default(),
    }
}

#[test]
fn what_is_new_is_read_once_all_that_came_again_is_done() {
    let mut run = Run::new();
    let mut letters = no_letters();
    letters.loaded.repeats_to = Some(end_of(1));
    run.use_letters(letters);
    run.read_transaction();
    assert!(run.engine.is_reading(run.now));
    run.read_transaction();
    run.turn();
    assert!(!run.engine.is_reading(run.now));
    run.flush();
    run.turn();
    assert!(!run.engine.is_reading(run.now), "before a check");
    for _ in 0..2 {
        run.pass(TICK);
        run.turn();
        run.check(Some(7));
        run.turn();
    }
    assert!(run.engine.is_reading(run.now));
}

#[test]
fn a_step_of_the_wall_clock_does_not_change_how_long_rows_wait_for_their_topic() {
    let waited = |hours: i64| {
        let mut run = Run::new();
        run.topic = TopicState::Missing;
        run.read_transaction();
        (0..400).find(|second| {
            run.turn();
            run.check(Some(7));
            run.pass(SECOND);
            if *second == 10 {
                run.now.time += jiff::SignedDuration::from_hours(hours);
            }
            run.tick();
            run.engine.dead_letters.has_writes()
        })
    };
    let usual = waited(0).expect("they become dead letters");
    assert!(usual >= 299, "after {usual} s");
    assert_eq!([waited(24), waited(-24)], [Some(usual); 2]);
}

/// Otherwise the slot never comes to that transaction, and `walpost skip` refuses.
#[test]
fn rows_of_a_missing_topic_become_dead_letters_before_an_undecodable_transaction() {
    let mut run = Run::new();
    run.topic = TopicState::Missing;
    for _ in 0..400 {
        run.pass(SECOND);
        run.tick();
        if run.engine.dead_letters.has_writes() {
            return;
        }
        if run.status().has_stream {
            run.read_transaction();
            run.handle(Event::StreamFailed {
                failure: Failure::Transient(anyhow::anyhow!("invalid byte sequence")),
                is_undecodable: true,
            });
        }
        run.turn();
        run.check(Some(7));
    }
    panic!("they still wait after setup_retry_for");
}

/// All that came again was read, and no check has covered it.
fn at_the_end_of_a_repeat() -> Run {
    let mut run = Run::new();
    let mut letters = no_letters();
    letters.loaded.repeats_to = Some(end_of(0));
    run.use_letters(letters);
    run.turn();
    run.check(Some(7));
    run.read_transaction();
    run.flush();
    run
}

#[test]
fn checks_that_fail_at_the_end_of_a_repeat_come_at_the_usual_pace() {
    let mut run = at_the_end_of_a_repeat();
    let mut checks = 0;
    for _ in 0..100 {
        run.pass(TICK);
        run.turn();
        if run.pending.take().is_some() {
            checks += 1;
            let news = Box::new(SlotNews::Unknown(anyhow::anyhow!("too many connections")));
            run.handle(Event::Monitor {
                is_reply: true,
                news,
            });
        }
    }
    assert!((2..10).contains(&checks), "{checks} in five seconds");
}

/// An order to write dead letters was carried out, when the log stood there.
fn written(request: StoreRequest, durable: Lsn) -> StoreReply {
    let StoreRequest::Write(writes) = request else {
        panic!("{request:?}");
    };
    let fates = writes.iter().map(|_| WriteResult::Written(None)).collect();
    StoreReply::Written(Written {
        durable,
        writes,
        fates,
    })
}

#[test]
fn what_operators_did_is_looked_for_although_rows_are_written_without_a_pause() {
    let mut run = Run::new();
    run.use_letters(no_letters());
    let (mut request, mut count, mut polls) = (None, 0, 0);
    for number in 0..10 {
        // Their topic's name isn't one.
        for frame in transaction_to("no topic", number) {
            run.handle(Event::Frame(frame));
        }
        let done = match request.take() {
            Some(StoreRequest::Write(writes)) => {
                count += writes.len();
                Some(written(StoreRequest::Write(writes), Lsn::ZERO))
            }
            Some(StoreRequest::Poll(_)) => {
                polls += 1;
                Some(StoreReply::Polled(Polled::default()))
            }
            Some(other) => panic!("{other:?}"),
            None => None,
        };
        if let Some(done) = done {
            run.handle(Event::DeadLetters(Box::new(Ok(done))));
        }
        run.pass(SECOND);
        run.engine.dead_letters.on_action(run.now, b"");
        let mut commands = Vec::new();
        run.engine.turn(run.now, &mut commands).unwrap();
        request = commands.into_iter().find_map(|command| match command {
            Command::DeadLetters(_, request) => Some(request),
            _ => None,
        });
    }
    assert!(count > ROWS && polls > 1, "{count} written, {polls} polls");
}

/// Any role may write them.
#[test]
fn messages_that_no_action_is_behind_cause_ever_fewer_polls() {
    let mut run = Run::new();
    run.use_letters(no_letters());
    let mut polls = 0;
    for _ in 0..60 * 20 {
        run.pass(TICK);
        run.engine.dead_letters.on_action(run.now, b"");
        let mut commands = Vec::new();
        run.engine.turn(run.now, &mut commands).unwrap();
        for command in commands {
            let done = match command {
                Command::DeadLetters(_, StoreRequest::Poll(_)) => {
                    polls += 1;
                    StoreReply::Polled(Polled::default())
                }
                Command::DeadLetters(_, StoreRequest::Retire(..)) => StoreReply::Retired {
                    gone: 0,
                    next: None,
                },
                _ => continue,
            };
            run.handle(Event::DeadLetters(Box::new(Ok(done))));
        }
    }
    assert!((10..100).contains(&polls), "{polls} in a minute");
}
