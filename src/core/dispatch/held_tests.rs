//! Held keys against a model of the table, the brokers and an operator: the publisher is killed at
//! any step, its slot goes back, requests to the database are carried out or not. Whatever happens, a
//! key's rows arrive in order, each of them, and a repetition is a suffix: an old record is never
//! the last word on its key. Seeds are printed by proptest.

use std::{
    cell::RefCell,
    collections::{BTreeMap, HashMap, HashSet},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use proptest::prelude::*;

use super::{
    Dispatcher,
    tests::{shapes_of, tuple},
    unsent::give_up,
};
use crate::{
    config::{self, Delivery},
    core::{
        dead_letter::{
            DeadLetters,
            messages::{
                self, DeadLetterBody, DeadLetterCounts, DueDeadLetter, HeldKey, LoadedDeadLetters,
                OwnDeadLetters, Polled, SlotOwner, StoreReply, StoreRequest, Take, Taken, Write,
                WriteResult, Written,
            },
            rule::{self, Candidate},
            state::{Change, Status},
        },
        ledger::Seq,
        record::{
            mapper::Record,
            relations::Relations,
            shape::Shape,
            stored::{LogPosition, StoredRecord},
        },
        sink::kafka::{
            ClientReport, DeliveryOutcome, DeliveryReport, KafkaCommand, KafkaEvent, KafkaSink,
            ProducerRole, TopicMetadata, TopicState, error_code::Code,
            topic_settings::TopicSettings,
        },
        tests::{self as fixture, Brokers, Rows},
        wal::{
            pgoutput::Tuple,
            position::{Lsn, PgTime, Position},
        },
    },
};

const KEYS: [&str; 3] = ["a", "b", "c"];
/// Rows of both go to the same topic, in turn.
const TABLES: [&str; 2] = ["t", "u"];
const TOPIC: &str = "t";
/// Between two commits, in bytes of WAL: what else is written lies there.
const STRIDE: u64 = 1 << 20;
/// The time before each request to the table: longer than the pause between two polls.
const ROUND: Duration = Duration::from_secs(2);
/// Rounds without progress after which no timer is left that anything waits for.
const IDLE_ROUNDS: usize = 4;

/// A dead letter as the table has it; its id is the row's number.
#[derive(Clone, Debug)]
struct Stored {
    status: Status,
    failed: bool,
    attempts: i32,
    stored: StoredRecord,
}

/// What outlives the publisher.
#[derive(Default)]
struct World {
    /// Key and whether it is refused, by number.
    rows: Vec<(usize, bool)>,
    /// Refused once, and good from now on.
    healed: HashSet<usize>,
    letters: BTreeMap<usize, Stored>,
    arrived: Vec<usize>,
    /// How much had arrived when an operator gave a row up.
    ignored: HashMap<usize, usize>,
    confirmed: Option<usize>,
    sent: HashMap<Seq, usize>,
    /// Purged while they were in the second producer: every other one was on its way already.
    purged: HashSet<Seq>,
    written: u64,
    /// More rows than this are not held.
    bound: Option<u64>,
    /// The brokers don't know the topic.
    is_missing: bool,
    /// The share of dead letters follows this limit of the ledger, if it is set.
    in_flight_rows: Option<usize>,
}

impl World {
    fn change(&mut self, row: usize, change: Change) {
        self.letters.get_mut(&row).unwrap().status.apply(change);
    }

    fn is_refused(&self, row: usize) -> bool {
        self.rows[row].1 && !self.healed.contains(&row)
    }

    fn counts(&self) -> DeadLetterCounts {
        let held = self.letters.values();
        let held = held.filter(|letter| letter.status == Status::Held).count();
        DeadLetterCounts {
            held: held as u64,
            ..DeadLetterCounts::default()
        }
    }

    fn wal_end(&self) -> Lsn {
        let rows = self.rows.len() as u64;
        Lsn::new((rows + 1) * STRIDE + self.written)
    }
}

fn outbox_of(row: usize) -> String {
    format!("s.{}", TABLES[row % TABLES.len()])
}

fn commit_of(row: usize) -> Lsn {
    Lsn::new((row as u64 + 1) * STRIDE)
}

fn place_of(row: usize) -> LogPosition {
    let position = Position {
        commit: commit_of(row),
        ordinal: 1,
    };
    LogPosition {
        generation: 1,
        position,
    }
}

fn row_of(place: LogPosition) -> usize {
    (place.position.commit.bytes() / STRIDE) as usize - 1
}

type Fake = fixture::Fake<World>;

impl Brokers for World {
    const ROOM: usize = usize::MAX;

    fn take(&mut self, record: &Record<'_>, seq: Seq) -> Result<(), Code> {
        let number = std::str::from_utf8(record.payload.unwrap()).unwrap();
        self.sent.insert(seq, number.parse().unwrap());
        Ok(())
    }

    fn purged(&mut self) -> &mut HashSet<Seq> {
        &mut self.purged
    }
}

struct Run {
    world: Rc<RefCell<World>>,
    rows: Rows,
    dispatcher: Dispatcher,
    dead_letters: DeadLetters,
    sink: KafkaSink<Fake>,
    main: Fake,
    probe: Fake,
    shapes: [Arc<Shape>; TABLES.len()],
    relations: Relations,
    /// The request that the database has not answered yet.
    request: Option<StoreRequest>,
    wants_producer: bool,
    wants_smaller_batches: bool,
    next: usize,
}

impl Run {
    fn start(world: Rc<RefCell<World>>) -> Self {
        world.borrow_mut().purged.clear();
        let (shapes, relations) = shapes_of("hold-key", TABLES);
        let (main, mut probe) = (Fake::new(&world), Fake::new(&world));
        probe.is_second = true;
        let now = fixture::now();
        let config = config::DeadLetters {
            retry_after: Vec::new(),
            max_held_rows: world.borrow().bound.unwrap_or(100_000),
            ..config::DeadLetters::default()
        };
        let mut limits = config.settings(&Delivery::default());
        limits.in_flight_rows = world
            .borrow()
            .in_flight_rows
            .unwrap_or(limits.in_flight_rows);
        let mut dead_letters = DeadLetters::new(now, limits, 0);
        dead_letters.limit_write_batches(3);
        let settings = fixture::timeless(12, 1 << 20);
        let kafka = fixture::kafka("b", 1_000_000, 1);
        let mut run = Run {
            rows: Rows::new(now, settings.in_flight_rows),
            dispatcher: Dispatcher::new(&settings),
            dead_letters,
            sink: KafkaSink::new(now, kafka, main.clone(), probe.clone(), 0),
            main,
            probe,
            shapes,
            relations,
            request: None,
            wants_producer: false,
            wants_smaller_batches: false,
            next: 0,
            world,
        };
        run.begin();
        run
    }

    /// The stream begins where the slot stands, with what the table says.
    fn begin(&mut self) {
        let from = self.world.borrow().confirmed.map_or(0, |row| row + 1);
        let at = if from == 0 {
            Lsn::new(1)
        } else {
            Lsn::new(commit_of(from - 1).bytes() + 1)
        };
        let Rows { ledger, lanes, .. } = &mut self.rows;
        ledger.restart(at, Lsn::new(u64::MAX));
        self.dispatcher.restart(lanes, &mut self.sink);
        (self.next, self.request) = (from, None);
        let owner = SlotOwner {
            slot: "s".into(),
            epoch: 1,
            timeline: 1,
            generation: 1,
        };
        let loaded = self.load(at);
        let stored = Some(OwnDeadLetters { owner, loaded });
        self.dead_letters
            .restart(&mut self.rows.lanes, &self.relations, stored, None);
    }

    fn load(&self, confirmed: Lsn) -> LoadedDeadLetters {
        let world = self.world.borrow();
        let mut loaded = LoadedDeadLetters::default();
        for (key, name) in KEYS.iter().enumerate() {
            let mut open: BTreeMap<String, Vec<usize>> = BTreeMap::new();
            for (row, letter) in &world.letters {
                if world.rows[*row].0 == key && letter.status.is_open() {
                    open.entry(outbox_of(*row)).or_default().push(*row);
                }
            }
            for (outbox, open) in open {
                loaded.keys.push(HeldKey {
                    outbox,
                    topic: TOPIC.into(),
                    key: name.as_bytes().to_vec(),
                    first: place_of(open[0]).into(),
                    letters: open.len(),
                    holds: true,
                });
            }
        }
        let known = world.letters.iter().filter(|(row, letter)| {
            letter.status != Status::Resolved && commit_of(**row) >= confirmed
        });
        loaded.counts = world.counts();
        loaded.known = known.map(|(row, _)| place_of(*row).position).collect();
        loaded
    }

    /// The next row of the stream, or a keepalive at its end.
    fn read(&mut self) -> bool {
        let ledger = &mut self.rows.ledger;
        if self.dead_letters.pauses_reading(ledger) || !ledger.window().has_room(100) {
            return false;
        }
        let world = self.world.borrow();
        let Some((key, _)) = world.rows.get(self.next) else {
            let end = world.wal_end();
            let news = ledger.progress().boundary() < Some(end);
            ledger.keepalive(end);
            return news;
        };
        let commit = commit_of(self.next);
        ledger.begin(commit, PgTime::new(0)).unwrap();
        let position = ledger.read_up_to();
        ledger.read_change(position.ordinal).unwrap();
        let shape = &self.shapes[self.next % TABLES.len()];
        let row = tuple(TOPIC, Some(KEYS[*key]), &self.next.to_string());
        let columns = Tuple::from_bytes(&row);
        let existing = self.dead_letters.existing_for(position, shape, columns);
        if existing.is_some() {
            self.dead_letters.skip_row(ledger);
        } else {
            ledger.open_row(shape.clone(), row.into()).unwrap();
        }
        ledger.commit(Lsn::new(commit.bytes() + 1)).unwrap();
        self.next += 1;
        true
    }

    fn handle(&mut self, event: KafkaEvent<Fake>) {
        let (cx, sink) = (&mut self.rows.context(), &mut self.sink);
        self.dispatcher
            .handle(cx, &mut self.dead_letters, sink, event, |_, _| {});
    }

    /// One turn, whose questions the brokers answer at once. Returns whether there was a command.
    fn pump(&mut self) -> bool {
        let mut commands = Vec::new();
        let (cx, sink) = (&mut self.rows.context(), &mut self.sink);
        self.dispatcher
            .turn(cx, &mut self.dead_letters, sink, true, &mut commands);
        let news = !commands.is_empty();
        for command in commands {
            match command {
                KafkaCommand::MakeProducer { batch_size, .. } => {
                    self.wants_producer = true;
                    self.wants_smaller_batches |= batch_size.is_some();
                }
                KafkaCommand::EndProducer(..) => {}
                KafkaCommand::AskTopics(questions) => {
                    let answer = if self.world.borrow().is_missing {
                        TopicMetadata::new(TopicState::Missing, 0)
                    } else {
                        TopicMetadata::new(TopicState::Open, 1)
                    };
                    let answers = questions.iter().map(|q| (q.lane, Some(answer.clone())));
                    self.handle(KafkaEvent::Topics(answers.collect()));
                }
                KafkaCommand::Transaction(step) => unreachable!("{step:?}"),
                KafkaCommand::MakeCandidates(_) | KafkaCommand::Promote(_) => {
                    unreachable!("no record waits")
                }
                KafkaCommand::AskLimits(topics) => {
                    let unknown = |(lane, _)| (lane, TopicSettings::unknown());
                    self.handle(KafkaEvent::Limits(
                        topics.into_iter().map(unknown).collect(),
                    ));
                }
            }
        }
        news
    }

    fn settle(&mut self, source: ProducerRole, seq: Seq, outcome: DeliveryOutcome) {
        if outcome == DeliveryOutcome::Delivered {
            let mut world = self.world.borrow_mut();
            let row = world.sent[&seq];
            world.arrived.push(row);
        }
        let settled = DeliveryReport {
            source,
            seq,
            partition: 0,
            offset: 0,
            outcome,
            waited: Duration::ZERO,
        };
        self.handle(KafkaEvent::Delivery(settled));
    }

    /// The main producer's next batch, of up to `size` records.
    fn main_batch(&mut self, size: usize) -> bool {
        let count = if *self.main.dead.borrow() { 1 } else { size };
        let mut queue = self.main.queue.borrow_mut();
        let count = count.min(queue.len());
        let batch: Vec<Seq> = queue.drain(..count).collect();
        drop(queue);
        if batch.is_empty() {
            return false;
        }
        let refused = {
            let world = self.world.borrow();
            batch.iter().any(|seq| world.is_refused(world.sent[seq]))
        };
        let outcome = if *self.main.dead.borrow() {
            DeliveryOutcome::Failed(Code::PurgeQueue)
        } else if refused {
            *self.main.dead.borrow_mut() = true;
            DeliveryOutcome::Failed(Code::MessageSizeTooLarge)
        } else {
            DeliveryOutcome::Delivered
        };
        for seq in batch {
            self.settle(ProducerRole::Main, seq, outcome);
        }
        true
    }

    fn probe_report(&mut self) -> bool {
        let Some(seq) = self.probe.queue.borrow_mut().pop_front() else {
            return false;
        };
        let (refused, purged) = {
            let mut world = self.world.borrow_mut();
            let purged = world.purged.remove(&seq) && seq.0 % 2 == 0;
            (world.is_refused(world.sent[&seq]), purged)
        };
        let outcome = if purged {
            DeliveryOutcome::Failed(Code::PurgeQueue)
        } else if refused {
            DeliveryOutcome::Failed(Code::MessageSizeTooLarge)
        } else {
            DeliveryOutcome::Delivered
        };
        self.settle(ProducerRole::Probe, seq, outcome);
        true
    }

    fn renew(&mut self) -> bool {
        let is_wanted = std::mem::take(&mut self.wants_producer);
        if is_wanted {
            self.main = Fake::new(&self.world);
            let made = Box::new(Ok(self.main.clone()));
            self.handle(KafkaEvent::Producer(ProducerRole::Main, made));
        }
        is_wanted
    }

    fn fail_main(&mut self) {
        *self.main.dead.borrow_mut() = true;
        self.handle(KafkaEvent::Client(ClientReport::Error(ProducerRole::Main)));
    }

    fn confirm(&mut self) {
        let ledger = &mut self.rows.ledger;
        let boundary = ledger.progress().boundary();
        ledger.progress_mut().verify_to(boundary);
        ledger.progress_mut().replicate_to(boundary);
        if let Some(confirmed) = ledger.confirmed() {
            let mut world = self.world.borrow_mut();
            let passed = (0..world.rows.len()).rfind(|row| commit_of(*row) < confirmed.lsn());
            world.confirmed = world.confirmed.max(passed);
        }
    }

    /// Returns whether the database has a new request.
    fn ask(&mut self) -> bool {
        if self.request.is_some() {
            return false;
        }
        self.rows.now.instant += ROUND;
        let dispatched = self.dispatcher.dispatched(&self.sink);
        let cx = &mut self.rows.context();
        let next = self
            .dead_letters
            .exchange()
            .next_request(cx, dispatched, false);
        self.request = next.map(|(_, request)| request);
        self.request.is_some()
    }

    /// The database carries the request out, and replies.
    fn answer(&mut self) -> bool {
        let Some(request) = self.request.take() else {
            return false;
        };
        let reply = Ok(self.carry_out(request));
        let dispatched = self.dispatcher.dispatched(&self.sink);
        let cx = &mut self.rows.context();
        self.dead_letters
            .exchange()
            .on_reply(cx, &self.relations, dispatched, reply);
        true
    }

    fn carry_out(&self, request: StoreRequest) -> StoreReply {
        match request {
            StoreRequest::Write(writes) => {
                self.write(&writes);
                let mut world = self.world.borrow_mut();
                world.written += 1;
                StoreReply::Written(Written {
                    durable: world.wal_end(),
                    fates: writes.iter().map(|_| WriteResult::Written(None)).collect(),
                    writes,
                })
            }
            StoreRequest::Take(take) => StoreReply::Taken(self.take(&take)),
            StoreRequest::Fetch { ids, .. } => {
                StoreReply::Fetched(ids.iter().map(|id| self.letter(*id as usize)).collect())
            }
            StoreRequest::Poll(_) => StoreReply::Polled(self.polled()),
            StoreRequest::Opened(..) => StoreReply::Opened(None),
            StoreRequest::Retire(..) => StoreReply::Retired {
                gone: 0,
                next: None,
            },
            StoreRequest::Load { .. } => unreachable!("`begin` loads the table"),
        }
    }

    /// The stream brings an operator's message.
    fn announce(&mut self, row: usize) {
        let message = format!("{{\"id\": {row}}}");
        self.dead_letters
            .on_action(self.rows.now, message.as_bytes());
    }

    fn write(&self, writes: &[Write]) {
        let mut world = self.world.borrow_mut();
        for write in writes {
            match write {
                Write::Move { .. } => unreachable!("no row comes from a table"),
                Write::NewDeadLetter(new_letter) => {
                    let row = row_of(new_letter.place);
                    let known = world.letters.get(&row).map(|letter| letter.status);
                    let is_behind = new_letter.behind.is_some();
                    if known.is_none_or(|status| status.allows(rule::written_again(is_behind))) {
                        let status = rule::first_status(is_behind);
                        let letter = Stored {
                            status,
                            failed: new_letter.fault.is_some(),
                            attempts: 0,
                            stored: new_letter.stored.clone().unwrap(),
                        };
                        world.letters.insert(row, letter);
                    }
                }
                Write::Resolve { id } | Write::Return { id, .. } => {
                    let letter = world.letters.get_mut(&(*id as usize)).unwrap();
                    letter.status.apply(write.change().unwrap());
                }
                Write::Fail(failure) => {
                    let letter = world.letters.get_mut(&(failure.id as usize)).unwrap();
                    if letter.status.apply(failure.change()) {
                        letter.failed = true;
                        letter.attempts += 1;
                    }
                }
            }
        }
    }

    fn open_of(&self, key: &[u8], except: &[i64]) -> Vec<(usize, Stored)> {
        let world = self.world.borrow();
        let of_key = world.letters.iter().filter(|(row, letter)| {
            let is_key = KEYS[world.rows[**row].0].as_bytes() == key;
            is_key && letter.status.is_open() && !except.contains(&(**row as i64))
        });
        of_key.map(|(row, letter)| (*row, letter.clone())).collect()
    }

    fn take(&self, take: &Take) -> Vec<Taken> {
        let candidate = |(row, letter): (usize, Stored)| Candidate {
            id: row as i64,
            place: place_of(row),
            status: letter.status,
            failed: letter.failed,
            // Two fit into a reply.
            bytes: take.max_bytes / 2,
        };
        let of_key = |key: &messages::KeyTake| {
            let open = self.open_of(&key.key, &take.except);
            messages::OpenOfKey {
                count: open.len(),
                first: open.into_iter().map(candidate).collect(),
            }
        };
        let open: Vec<_> = take.keys.iter().map(of_key).collect();
        let release = |(letters, mut taken): (&[Candidate], Taken)| {
            for row in letters.iter().map(|letter| letter.id as usize) {
                self.world.borrow_mut().change(row, Change::Release);
                taken.letters.push(self.letter(row));
            }
            taken
        };
        take.choose(&open).into_iter().map(release).collect()
    }

    fn letter(&self, row: usize) -> messages::DeadLetter {
        let world = self.world.borrow();
        let letter = &world.letters[&row];
        messages::DeadLetter {
            id: row as i64,
            outbox: outbox_of(row),
            topic: TOPIC.into(),
            key: letter.stored.key.clone(),
            place: Some(place_of(row)),
            event_id: None,
            committed_at: PgTime::new(0),
            attempts: letter.attempts,
            failed: letter.failed,
            resend: false,
            body: DeadLetterBody::StoredRecord(letter.stored.clone()),
        }
    }

    fn polled(&self) -> Polled {
        let wanted = |row: usize, key: &str| DueDeadLetter {
            id: row as i64,
            outbox: outbox_of(row),
            topic: TOPIC.into(),
            key: Some(key.as_bytes().to_vec()),
            place: Some(place_of(row)),
            original_place: None,
        };
        let mut polled = Polled {
            counts: self.world.borrow().counts(),
            ..Polled::default()
        };
        if self.world.borrow().is_missing {
            let letters = self.world.borrow().letters.len() as u64;
            polled.closed_topics.push((TOPIC.into(), letters));
        }
        for key in KEYS {
            let open = self.open_of(key.as_bytes(), &[]);
            let replaying = open
                .iter()
                .filter(|(_, letter)| letter.status == Status::Replaying);
            polled
                .replaying
                .extend(replaying.map(|(row, _)| wanted(*row, key)));
            if let Some((row, first)) = open.first()
                && first.status == Status::Held
            {
                polled.first.push(wanted(*row, key));
            }
        }
        let world = self.world.borrow();
        for (row, letter) in &world.letters {
            if letter.status == Status::Ignored {
                polled.ignored.push(wanted(*row, KEYS[world.rows[*row].0]));
            }
        }
        drop(world);
        polled
    }

    /// An operator does something about a letter, sensible or not.
    fn operate(&mut self, dice: u64) {
        let mut world = self.world.borrow_mut();
        let choices: Vec<usize> = world
            .letters
            .iter()
            .filter(|(_, letter)| {
                letter.status.allows(Change::Replay)
                    || (letter.status == Status::Held && dice.is_multiple_of(10))
            })
            .map(|(row, _)| *row)
            .collect();
        if choices.is_empty() {
            return;
        }
        let row = choices[dice as usize / 10 % choices.len()];
        let ignores = (dice / 1000).is_multiple_of(4);
        let heals = dice / 4000 % 10 < 7;
        let status = world.letters[&row].status;
        if ignores {
            world.change(row, Change::Ignore);
            let arrived = world.arrived.len();
            world.ignored.insert(row, arrived);
        } else if status.allows(Change::Replay) {
            if heals {
                world.healed.insert(row);
            }
            world.change(row, Change::Replay);
        }
        drop(world);
        self.announce(row);
    }

    /// Killed: part of what was queued arrives, a request to the database is carried out or not, and
    /// the slot may stand where it stood before.
    fn kill(mut self, dice: u64) -> Run {
        let queue = self.main.queue.borrow().clone();
        if !*self.main.dead.borrow() {
            for seq in queue.iter().take(dice as usize % (queue.len() + 1)) {
                let mut world = self.world.borrow_mut();
                let row = world.sent[seq];
                if world.is_refused(row) {
                    break;
                }
                world.arrived.push(row);
            }
        }
        if let Some(request) = self.request.take()
            && (dice / 100).is_multiple_of(2)
        {
            self.carry_out(request);
        }
        if (dice / 1000).is_multiple_of(3) {
            let mut world = self.world.borrow_mut();
            let back = 1 + dice as usize / 10_000 % 6;
            world.confirmed = world.confirmed.and_then(|row| row.checked_sub(back));
        }
        Run::start(self.world)
    }

    /// The stream breaks and starts again in the same process: what was sent may still arrive.
    fn restart(&mut self) {
        if let Some(StoreRequest::Write(writes)) = self.request.take() {
            self.write(&writes);
        }
        // Of the queue nothing is sent any more, and its reports are ignored.
        let purged: Vec<Seq> = self.main.queue.borrow_mut().drain(..).collect();
        self.begin();
        for seq in purged {
            self.settle(
                ProducerRole::Main,
                seq,
                DeliveryOutcome::Failed(Code::PurgeQueue),
            );
        }
    }

    /// One that stopped, because more rows would be held than may be, is started again.
    fn begins_again(&mut self) -> bool {
        let stopped = self.dead_letters.poison().is_some();
        if stopped {
            self.restart();
        }
        stopped
    }

    /// No more faults: everything that can move moves, and the operator heals all.
    fn finish(&mut self) {
        let mut idle_rounds = 0;
        for _ in 0..20_000 {
            let mut moved = self.begins_again();
            moved |= self.read();
            moved |= self.pump();
            moved |= self.main_batch(2);
            moved |= self.probe_report();
            moved |= self.renew();
            moved |= self.ask();
            moved |= self.answer();
            moved |= self.pump();
            self.confirm();
            let pending: Vec<usize> = {
                let world = self.world.borrow();
                let pending = world.letters.iter();
                pending
                    .filter(|(_, letter)| letter.status.allows(Change::Replay))
                    .map(|(row, _)| *row)
                    .collect()
            };
            for row in pending {
                let mut world = self.world.borrow_mut();
                world.healed.insert(row);
                world.change(row, Change::Replay);
                drop(world);
                self.announce(row);
                moved = true;
            }
            idle_rounds = if moved { 0 } else { idle_rounds + 1 };
            if idle_rounds == IDLE_ROUNDS {
                let held = self.dead_letters.held_keys();
                assert_eq!(held, 0, "no letter is open, and a key is held");
                return;
            }
        }
        panic!("it never comes to rest");
    }
}

fn judge(world: &World) -> Result<(), String> {
    let open = world.letters.values().any(|letter| letter.status.is_open());
    let last = world.rows.len().checked_sub(1);
    if open || world.confirmed != last {
        return Err(format!(
            "stuck: confirmed {:?} of {:?}, letters {:?}",
            world.confirmed, last, world.letters
        ));
    }
    let is_ignored = |row: &usize| {
        let letter = world.letters.get(row);
        letter.is_some_and(|letter| letter.status == Status::Ignored)
    };
    for (row, arrived) in &world.ignored {
        if world.arrived[*arrived..].contains(row) {
            return Err(format!("row {row} was given up, and arrived"));
        }
    }
    for (key, name) in KEYS.iter().enumerate() {
        let rows = (0..world.rows.len()).filter(|row| world.rows[*row].0 == key);
        let wanted: Vec<usize> = rows.filter(|row| !is_ignored(row)).collect();
        let order = |row: usize| wanted.iter().position(|wanted| *wanted == row);
        let log: Vec<usize> = world.arrived.iter().copied().filter_map(order).collect();
        for (index, row) in wanted.iter().enumerate() {
            if !log.contains(&index) {
                return Err(format!("row {row} of key {name} is lost"));
            }
        }
        let (mut seen, mut current) = (None::<usize>, None::<usize>);
        for at in &log {
            let follows = |before: Option<usize>| *at <= before.map_or(0, |before| before + 1);
            if !follows(seen) {
                return Err(format!(
                    "first arrivals of key {name} are out of order: {log:?}"
                ));
            }
            if !follows(current) {
                return Err(format!("a repetition of key {name} is no suffix: {log:?}"));
            }
            (seen, current) = (seen.max(Some(*at)), Some(*at));
        }
    }
    Ok(())
}

/// The first batch is refused for its size, and all is sent again until it is done: whether smaller
/// batches were asked for.
fn asks_for_smaller_batches(rows: Vec<(usize, bool)>) -> bool {
    let world = World {
        rows,
        ..World::default()
    };
    let mut run = Run::start(Rc::new(RefCell::new(world)));
    while run.read() {}
    while run.main.queue.borrow().is_empty() {
        run.pump();
        run.renew();
    }
    let batch: Vec<Seq> = run.main.queue.borrow_mut().drain(..).collect();
    *run.main.dead.borrow_mut() = true;
    for seq in batch {
        run.settle(
            ProducerRole::Main,
            seq,
            DeliveryOutcome::Failed(Code::MessageSizeTooLarge),
        );
    }
    run.pump();
    assert!(!run.wants_smaller_batches, "no record was tried alone yet");
    loop {
        let mut moved = run.renew() | run.pump();
        moved |= run.main_batch(3) | run.probe_report() | run.ask() | run.answer();
        if !(moved | run.pump()) {
            return run.wants_smaller_batches;
        }
    }
}

#[test]
fn a_rejected_record_is_found_at_once_also_where_its_neighbours_are_told_apart() {
    // The brokers name the record that is no good, and those beside it are to be sent again.
    let rows = (0..12).map(|row| (row % 2, row == 7)).collect();
    let world = World {
        rows,
        ..World::default()
    };
    let mut run = Run::start(Rc::new(RefCell::new(world)));
    let mut producers = 0;
    for _ in 0..1_000 {
        while run.read() {}
        run.pump();
        // All but a producer's first record go in one batch.
        let batch: Vec<Seq> = run.main.queue.borrow_mut().drain(..).collect();
        let is_refused = |seq: &Seq| {
            let world = run.world.borrow();
            world.is_refused(world.sent[seq])
        };
        let is_dead = *run.main.dead.borrow();
        let (rejected, code) = match batch.iter().find(|seq| is_refused(seq)).copied() {
            _ if is_dead => (None, Some(Code::PurgeQueue)),
            None => (None, None),
            rejected => (rejected, Some(Code::Other(-138))),
        };
        *run.main.dead.borrow_mut() |= rejected.is_some();
        for seq in batch {
            let outcome = match code {
                _ if rejected == Some(seq) => DeliveryOutcome::Failed(Code::InvalidRecord),
                Some(code) => DeliveryOutcome::Failed(code),
                None => DeliveryOutcome::Delivered,
            };
            run.settle(ProducerRole::Main, seq, outcome);
        }
        run.probe_report();
        producers += usize::from(run.renew());
        run.ask();
        run.answer();
    }
    let world = run.world.borrow();
    assert_eq!(
        world.letters.len(),
        3,
        "the rejected one, and those behind it"
    );
    assert_eq!(world.arrived.len(), 9, "{:?}", world.arrived);
    // The stream's start takes one, see `begin`.
    assert!(producers <= 2, "{producers} producers");
}

#[test]
fn batches_get_smaller_when_all_their_records_are_taken_alone() {
    assert!(asks_for_smaller_batches(vec![
        (0, false),
        (0, false),
        (0, false)
    ]));
}

#[test]
fn a_record_that_is_too_large_itself_makes_no_batches_smaller() {
    assert!(!asks_for_smaller_batches(vec![
        (1, true),
        (0, false),
        (0, false)
    ]));
}

#[test]
fn rows_of_a_missing_topic_become_letters_up_to_a_bound_and_the_others_wait_in_the_slot() {
    let world = World {
        rows: (0..11).map(|row| (row % 3, false)).collect(),
        bound: Some(4),
        is_missing: true,
        ..World::default()
    };
    let mut run = Run::start(Rc::new(RefCell::new(world)));
    while run.read() {}
    run.pump();
    let lane = run.rows.lanes.id(TOPIC);
    give_up(&mut run.rows.context(), &mut run.dead_letters, lane, None);
    for _ in 0..20 {
        run.pump();
        run.ask();
        run.answer();
    }
    assert_eq!(run.world.borrow().letters.len(), 4);
    assert!(run.dead_letters.stays_in_slot(&run.rows.lanes, lane));
    assert!(run.dead_letters.poison().is_none());
    assert_eq!(run.rows.ledger.window().rows(), 7);
    run.world.borrow_mut().is_missing = false;
    run.finish();
    assert_eq!(judge(&run.world.borrow()), Ok(()));
}

#[test]
fn a_key_whose_rows_come_faster_than_a_slow_table_stores_them_is_freed() {
    const ROWS: usize = 300;
    let world = World {
        rows: (0..ROWS).map(|row| (0, row == 0)).collect(),
        in_flight_rows: Some(4),
        ..World::default()
    };
    let mut run = Run::start(Rc::new(RefCell::new(world)));
    // Storing a full ledger takes longer than reading may pause without progress.
    run.dead_letters.limit_write_batches(1);
    let mut is_replayed = false;
    for _ in 0..5_000 {
        while run.read() {
            run.pump();
        }
        run.pump();
        run.main_batch(2);
        run.probe_report();
        run.renew();
        run.ask();
        run.answer();
        run.pump();
        if !is_replayed && run.world.borrow().letters.len() == 20 {
            run.operate(1_001);
            is_replayed = true;
        }
    }
    let stored = run.world.borrow().letters.len();
    assert!(is_replayed && stored < ROWS / 2, "{stored} rows were held");
    run.finish();
    assert_eq!(judge(&run.world.borrow()), Ok(()));
}

#[derive(Clone, Debug)]
enum Step {
    Read,
    Main(usize),
    Probe,
    Renew,
    Ask,
    Answer,
    Confirm,
    Operate(u64),
    FailMain,
    Restart,
    Kill(u64),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => Just(Step::Read),
        8 => (1usize..3).prop_map(Step::Main),
        6 => Just(Step::Probe),
        5 => Just(Step::Renew),
        6 => Just(Step::Ask),
        5 => Just(Step::Answer),
        4 => Just(Step::Confirm),
        3 => (0u64..1_000_000).prop_map(Step::Operate),
        1 => Just(Step::FailMain),
        1 => Just(Step::Restart),
        1 => (0u64..1_000_000).prop_map(Step::Kill),
    ]
}

fn rows() -> impl Strategy<Value = Vec<(usize, bool)>> {
    prop::collection::vec((0..KEYS.len(), prop::bool::weighted(0.15)), 5..40)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    #[test]
    fn a_repetition_is_a_suffix_and_nothing_is_lost(
        rows in rows(),
        bound in prop::option::weighted(0.3, 1u64..6),
        steps in prop::collection::vec(step(), 50..400),
    ) {
        let world = World { rows, bound, ..World::default() };
        let mut run = Run::start(Rc::new(RefCell::new(world)));
        for step in steps {
            match step {
                Step::Read => drop(run.read()),
                Step::Main(size) => drop(run.main_batch(size)),
                Step::Probe => drop(run.probe_report()),
                Step::Renew => drop(run.renew()),
                Step::Ask => drop(run.ask()),
                Step::Answer => drop(run.answer()),
                Step::Confirm => run.confirm(),
                Step::Operate(dice) => run.operate(dice),
                Step::FailMain => run.fail_main(),
                Step::Restart => run.restart(),
                Step::Kill(dice) => run = run.kill(dice),
            }
            run.pump();
            run.begins_again();
        }
        run.finish();
        let verdict = judge(&run.world.borrow());
        prop_assert!(verdict.is_ok(), "{}\narrived {:?}", verdict.unwrap_err(), run.world.borrow().arrived);
    }
}
