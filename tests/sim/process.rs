//! A publisher: the real engine and sink, and around them what `src/pipeline` does, without tasks.

mod receipts;
mod sink;
mod table;
mod transactions;

use std::{
    cell::RefCell,
    rc::Rc,
    sync::{Arc, LazyLock},
    time::{Duration, Instant},
};

use anyhow::anyhow;
use jiff::{SignedDuration, Timestamp};
use walpost::{
    base::error::{Exit, Failure},
    config::{self, Outbox},
    core::{
        Command, Engine, Event, Note, Now, OwnDeadLetters, OwnedSlot, Settings, SlotNews, Start,
        TICK,
        dead_letter::{
            self, DeadLetters,
            messages::{
                RequestError, Requester, SlotOwner, StoreReply, StoreRequest, Write, Written,
            },
        },
        lane::LaneId,
        ledger::Seq,
        record::{
            GIANT, catalogue::CatalogueTable, column_types::Types, giant::Conversion,
            mapping::Mapping, relations::Relations,
        },
        sink::kafka::{
            self, ClientReport, DeliveryReport, KafkaSink, ProducerRole, TopicQuestion, TopicState,
            partitioner::Partitioner,
            pool::Pool,
            topic_settings::{Limit, TopicSettings, Window},
            transaction::leaders::PartitionLeaders,
        },
        wal::{position::Lsn, xid_snapshot::XidSnapshot},
    },
    stop,
};

use self::{
    receipts::Opening,
    sink::{AnyCommand, AnyEvent, AnySink},
    table::{Opened, Table},
    transactions::Transactions,
};
use crate::{
    dice::Dice,
    history::{Setup, Trace},
    kafka::{Handle, Kafka, Order, make, make_candidates},
    postgres::{Link, Postgres, Row, Server, TABLE},
    rabbitmq::{self, RabbitMq},
};

const SECOND: Duration = Duration::from_secs(1);

/// As `postgres/slot/monitor.rs` gives up a question, and `dead_letters/writer.rs` a request.
const MONITOR_TIMEOUT: Duration = Duration::from_secs(10);
const WRITER_TIMEOUT: Duration = Duration::from_secs(20);

/// While a table is read: `HOLDS_LOCKS` of `commands/run.rs`.
pub const HOLDS_LOCKS: Duration = Duration::from_secs(30);

/// When all histories begin.
const BEGINNING: i64 = 1_800_000_000;

static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

static MAPPINGS: LazyLock<[Arc<Mapping>; 2]> = LazyLock::new(|| {
    ["hold-key", "stop"].map(|on_poison| {
        let text =
            format!("table = \"s.t\"\ntopic = \"{{aggregate_type}}\"\non_poison = \"{on_poison}\"\norder_by = \"event_id\"");
        let outbox: Outbox = toml::from_str(&text).expect("a table");
        Arc::new(config::mapping(&outbox, 0).expect("a good mapping"))
    })
});

/// In whole microseconds, on a clock that is wrong by whole seconds.
pub fn wall(clock: Duration, skew: SignedDuration) -> Timestamp {
    let seconds = BEGINNING + clock.as_secs() as i64 + skew.as_secs();
    Timestamp::new(seconds, clock.subsec_micros() as i32 * 1000).expect("a time of this century")
}

/// All that is not the publisher's own.
pub struct Outside<'a> {
    pub clock: Duration,
    pub setup: &'a Setup,
    pub postgres: &'a mut Postgres,
    pub kafka: &'a Rc<RefCell<Kafka>>,
    pub rabbitmq: Option<&'a Rc<RefCell<RabbitMq>>>,
    pub dice: &'a mut Dice,
    pub trace: &'a mut Trace,
    pub fault: &'a mut Option<String>,
}

impl Outside<'_> {
    pub fn blame(&mut self, text: String) {
        self.fault.get_or_insert(text);
    }

    fn judge_passed(&mut self, passed: Vec<usize>) {
        let kafka = self.kafka.borrow();
        let letters = &self.postgres.disk.letters.rows;
        let is_kept = |event| letters.values().any(|letter| letter.event == event);
        // The slot never had it, and an operator has accepted that gap.
        let missed = &self.postgres.disk.installed.missed;
        let is_given_up = |event: &usize| missed.contains(event) && kafka.unordered.contains(event);
        let is_there = |number: usize| {
            let event = kafka.events[number];
            event.has_arrived && (event.is_ignored || !kafka.once.elsewhere.contains(&number))
        };
        let lost = passed
            .into_iter()
            .filter(|event| !is_given_up(event))
            .find(|event| !is_there(*event) && !is_kept(*event));
        drop(kafka);
        if let Some(event) = lost {
            self.blame(format!(
                "passed: the slot passes event {event}, which is nowhere"
            ));
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// No process.
    Down(Duration),
    /// Between two streams.
    Pause(Duration),
    Starting(Stage),
    Streaming,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    Connect,
    Lock,
    TakeOver,
    Load,
    /// This and the next three exist only with exactly-once delivery.
    Fence,
    Search,
    CheckCommit,
    Resolve,
    Stream,
}

enum Question {
    None,
    Asked(Note, Duration),
    Answered(SlotNews),
}

/// The request for a snapshot, which the side connection serves besides its checks.
enum SnapshotRequest {
    None,
    Asked,
    Answered(Option<XidSnapshot>),
}

/// What is said without a question.
#[derive(Clone, Copy, Debug)]
pub enum Hint {
    TakenOver(i64),
    Reconnected,
    Lost,
    ServerStopping,
}

pub struct Process {
    number: usize,
    pub phase: Phase,
    engine: Option<Engine<AnySink>>,
    commands: Vec<Command<AnyCommand>>,
    reports: Vec<DeliveryReport>,
    /// Its loop stands still until then, and since when.
    pub asleep: Option<(Duration, Duration)>,
    /// No packet passes between it and PostgreSQL until then.
    pub cut_off: Option<Duration>,
    pub link: Link,
    question: Question,
    snapshot: SnapshotRequest,
    request: Option<(SlotOwner, StoreRequest, Duration)>,
    reply: Option<Result<StoreReply, RequestError>>,
    topics: Option<Vec<TopicQuestion>>,
    limits: Option<Vec<(LaneId, String)>>,
    makes: Vec<(Order, Duration)>,
    candidates: Option<kafka::CandidateOrder>,
    promoted: Option<Pool<Handle>>,
    conversions: Vec<(Seq, Box<Conversion>)>,
    /// So far its clock on the wall is wrong.
    pub skew: SignedDuration,
    hints: Vec<Hint>,
    ticked: Duration,
    moment: Duration,
    letters: Option<OwnDeadLetters>,
    /// Of the last take-over: epoch and timeline.
    taken: (i64, u32),
    /// How many slots had been made by then.
    slot: usize,
    began_at: Lsn,
    /// The last stream's epoch, and how far it had confirmed.
    left: Option<(i64, Lsn)>,
    is_told_to_stop: bool,
    /// What it reads instead of the stream.
    table: Option<Table>,
    /// With exactly-once delivery: during a start, and during a stream.
    opening: Option<Opening>,
    transactions: Option<Transactions>,
    leaders: PartitionLeaders,
}

impl Process {
    pub fn new(number: usize) -> Self {
        Process {
            number,
            phase: Phase::Down(Duration::ZERO),
            engine: None,
            commands: Vec::new(),
            reports: Vec::new(),
            asleep: None,
            cut_off: None,
            link: Link::default(),
            question: Question::None,
            snapshot: SnapshotRequest::None,
            request: None,
            reply: None,
            topics: None,
            limits: None,
            makes: Vec::new(),
            candidates: None,
            promoted: None,
            conversions: Vec::new(),
            skew: SignedDuration::ZERO,
            hints: Vec::new(),
            ticked: Duration::ZERO,
            moment: Duration::ZERO,
            letters: None,
            taken: (0, 0),
            slot: 0,
            began_at: Lsn::ZERO,
            left: None,
            is_told_to_stop: false,
            table: None,
            opening: None,
            transactions: None,
            leaders: PartitionLeaders::default(),
        }
    }

    /// Later than each moment before it, as a clock of nanoseconds gives them.
    fn now(&mut self, clock: Duration) -> Now {
        self.moment = clock.max(self.moment + Duration::from_nanos(1));
        Now {
            instant: *ORIGIN + self.moment,
            time: wall(clock, self.skew),
        }
    }

    pub fn streams(&self) -> bool {
        self.phase == Phase::Streaming
    }

    fn last_moment(&self) -> Now {
        Now {
            instant: *ORIGIN + self.moment,
            time: wall(self.moment, self.skew),
        }
    }

    /// It streams, and reports no trouble with Kafka or the slot.
    pub fn is_ready(&self) -> bool {
        let now = self.last_moment();
        let engine = self.engine.as_ref().filter(|_| self.streams());
        let status = engine.map(|engine| engine.status(now));
        status.is_some_and(|status| status.sink_error.or(status.slot_error).is_none())
    }

    /// Its status says that the slot waits for a standby.
    pub fn names_standby(&self) -> bool {
        let mut engine = self.engine.iter();
        engine.any(|it| it.standby_report(self.last_moment()).waits_for.is_some())
    }

    /// Its statements get no answer.
    fn waits(&self, outside: &Outside) -> bool {
        self.cut_off.is_some() || outside.clock < outside.postgres.stalls_until
    }

    fn is_awake(&self) -> bool {
        self.asleep.is_none()
    }

    fn can_reach(&self, outside: &Outside) -> bool {
        self.cut_off.is_none() && outside.postgres.server == Server::Up
    }

    /// The process starts.
    fn begin(&mut self, outside: &mut Outside) {
        let setup = outside.setup;
        let settings = Settings {
            slot: "walpost".into(),
            status_interval: SECOND,
            receive_timeout: 30 * SECOND,
            server_shutdown_grace: 10 * SECOND,
            wait_for_sync_standby: setup.wait_for_sync_standby,
            shutdown_grace: 10 * SECOND,
            in_flight_rows: setup.in_flight_rows,
            in_flight_bytes: setup.in_flight_bytes(),
            setup_retry_for: 20 * SECOND,
        };
        let dead_letters = dead_letter::Settings {
            retry_after: vec![5 * SECOND; setup.retries],
            max_held_rows: setup.max_held_rows,
            guard_count: 1000,
            guard_within: 60 * SECOND,
            keep_resolved: 300 * SECOND,
            copies: false,
            shutdown_grace: settings.shutdown_grace,
            in_flight_rows: setup.in_flight_rows,
            in_flight_bytes: setup.in_flight_bytes(),
        };
        let kafka = kafka::KafkaSinkSettings {
            brokers: "kafka".into(),
            batch_size: 1 << 20,
            max_producers: 1 + setup.more_producers,
            has_linger: false,
            partitioner: Partitioner::configured("murmur2_random", |name| {
                (name == "topic.metadata.refresh.interval.ms").then_some("5000")
            }),
        };
        let now = self.now(outside.clock);
        let mapping = MAPPINGS[usize::from(setup.stops_at_poison)].clone();
        let seed = outside.dice.number();
        let sink = match outside.rabbitmq {
            Some(broker) => AnySink::RabbitMq {
                sink: Box::new(rabbitmq::sink(now, setup.routes_by_header, seed)),
                broker: broker.clone(),
                process: self.number,
            },
            None => {
                let make = |source| {
                    make(
                        outside.kafka,
                        self.number,
                        Order::first(source),
                        setup.in_flight_rows,
                    )
                };
                let (main, probe) = (make(ProducerRole::Main), make(ProducerRole::Probe));
                AnySink::Kafka {
                    sink: Box::new(KafkaSink::new(now, kafka, main, probe, seed)),
                    broker: outside.kafka.clone(),
                    process: self.number,
                }
            }
        };
        let dead_letters = DeadLetters::new(now, dead_letters, !seed);
        *self = Process {
            engine: Some(Engine::new(
                now,
                settings,
                vec![mapping],
                sink,
                dead_letters,
            )),
            phase: Phase::Starting(Stage::Connect),
            cut_off: self.cut_off,
            ..Process::new(self.number)
        };
        outside.say(self.number, || "starts".into());
    }

    /// The process ends at once.
    pub fn kill(&mut self, outside: &mut Outside, until: Duration) {
        if self.engine.take().is_some() {
            if let Some((owner, mut request, _)) = self.request.take()
                && outside.dice.one_in(2)
            {
                let _ = carry_out(outside, &owner, &mut request);
            }
            match outside.rabbitmq {
                Some(broker) => broker.borrow_mut().kill(self.number, outside.dice),
                None => outside.kafka.borrow_mut().kill(self.number, outside.dice),
            }
            self.close(outside);
        }
        (self.phase, self.asleep) = (Phase::Down(until), None);
    }

    /// The client's end of the replication connection is closed.
    fn close(&mut self, outside: &mut Outside) {
        if self.cut_off.is_none() {
            outside.postgres.end(self.link.pid);
        }
        self.link = Link::default();
        if let Some(transactions) = self.transactions.take() {
            transactions.abandon(&mut outside.kafka.borrow_mut());
        }
    }

    /// Time has passed.
    pub fn tend(&mut self, outside: &mut Outside) {
        let clock = outside.clock;
        if self.cut_off.is_some_and(|until| clock >= until) {
            self.cut_off = None;
            outside.say(self.number, || "reaches PostgreSQL again".into());
        }
        if let Some((until, _)) = self.asleep {
            if clock < until {
                return;
            }
            self.asleep = None;
            outside.say(self.number, || "wakes up".into());
            self.hear(outside);
        }
        // As `Driver::drop_unsent`, by a timer: what was on its way comes back into the queue when its connection breaks.
        if matches!(self.phase, Phase::Pause(_) | Phase::Starting(_)) {
            self.engine().sink().suspend();
        }
        match self.phase {
            Phase::Down(until) if clock >= until => self.begin(outside),
            Phase::Pause(until) if clock >= until => {
                self.phase = Phase::Starting(Stage::Connect);
            }
            Phase::Streaming if clock - self.ticked >= TICK => {
                self.ticked = clock;
                let tick = Event::Tick {
                    last_received_at: *ORIGIN + self.link.heard,
                    is_flushed: self.cut_off.is_none(),
                };
                self.handle(outside, tick);
                self.use_locks(outside);
                self.turn(outside);
            }
            _ => {}
        }
    }

    pub fn stop(&mut self, outside: &mut Outside) {
        match self.phase {
            Phase::Streaming if self.is_awake() => {
                self.is_told_to_stop = true;
                self.handle(outside, Event::Stop);
                self.turn(outside);
            }
            _ => {}
        }
    }

    pub fn hint(&mut self, outside: &mut Outside, hint: Hint) {
        if self.streams() && self.cut_off.is_none() {
            self.hints.push(hint);
            self.hear(outside);
        }
    }

    fn hear(&mut self, outside: &mut Outside) {
        if !self.is_awake() || self.hints.is_empty() {
            return;
        }
        for hint in std::mem::take(&mut self.hints) {
            let news = match hint {
                Hint::TakenOver(epoch) => SlotNews::TakenOver(epoch),
                Hint::Reconnected => SlotNews::Reconnected,
                Hint::Lost => SlotNews::Unknown(anyhow!("lost")),
                Hint::ServerStopping => SlotNews::ServerShutdown,
            };
            self.handle(
                outside,
                Event::Monitor {
                    is_reply: false,
                    news: Box::new(news),
                },
            );
        }
        self.turn(outside);
    }

    /// One thing that may happen next, besides what Kafka does. `false`: nothing did.
    pub fn moves(&mut self, outside: &mut Outside) -> bool {
        if !self.streams() {
            return self.start(outside);
        }
        if self.transactions.is_some() && outside.dice.one_in(2) && self.transact(outside) {
            return true;
        }
        match outside.dice.below(8) {
            0..3 => self.read(outside, 12) | self.note(outside),
            3..5 => self.check(outside) | self.take_snapshot(outside),
            5 => self.write(outside),
            6 => self.ask(outside),
            _ => self.report(outside),
        }
    }

    /// All that can happen does.
    pub fn finish(&mut self, outside: &mut Outside) -> bool {
        self.start(outside)
            | self.read(outside, 100)
            | self.note(outside)
            | self.check(outside)
            | self.take_snapshot(outside)
            | self.write(outside)
            | self.ask(outside)
            | self.report(outside)
            | self.transact(outside)
    }

    /// Without time, rows or reports the questions have to end: otherwise the real loop would spin. Each dead letter may
    /// take a few.
    pub fn rest(&mut self, outside: &mut Outside) {
        let letters = &outside.postgres.disk.letters;
        // It is taken and fails, a poll follows, and its key has another turn.
        let most = 20
            + 5 * (letters.rows.len() + letters.resends.len())
            + 2 * outside.setup.in_flight_rows;
        let mut answer = || {
            self.check(outside)
                | self.take_snapshot(outside)
                | self.write(outside)
                | self.ask(outside)
        };
        if (0..most).all(|_| answer()) {
            outside.blame(format!("hot: publisher {} asks without end", self.number));
        }
    }

    fn start(&mut self, outside: &mut Outside) -> bool {
        let Phase::Starting(stage) = self.phase else {
            return false;
        };
        if self.is_awake() && matches!(stage, Stage::Fence | Stage::Search | Stage::CheckCommit) {
            return self.ask_kafka(outside, stage);
        }
        if !self.is_awake() || self.cut_off.is_some() {
            return false;
        }
        let is_lost =
            stage != Stage::Connect && !outside.postgres.ping(self.link.pid, outside.clock);
        if is_lost || !self.can_reach(outside) {
            self.pause(outside);
            return true;
        }
        let (clock, postgres) = (outside.clock, &mut *outside.postgres);
        let next = match stage {
            Stage::Connect | Stage::TakeOver if !postgres.looks_sound(clock) => {
                self.ends(outside, stop!(Exit::Slot, "there is no slot").into());
                return true;
            }
            // Each statement from here on asks for our row and its epoch.
            Stage::Load if postgres.disk.installed.row != Row::Ready => {
                self.pause(outside);
                return true;
            }
            Stage::Connect => {
                self.link = Link {
                    pid: postgres.connect(clock),
                    heard: clock,
                    ..Link::default()
                };
                Stage::Lock
            }
            Stage::Lock => {
                if !postgres.try_lock(self.link.pid) {
                    return false;
                }
                Stage::TakeOver
            }
            Stage::TakeOver => {
                self.take_over(outside);
                Stage::Load
            }
            Stage::Load => {
                // A request of the last stream is carried out first, or was not heard of.
                if let Some((owner, mut request, _)) = self.request.take()
                    && outside.dice.one_in(2)
                {
                    let _ = carry_out(outside, &owner, &mut request);
                }
                self.reply = None;
                if outside.setup.strands_letters {
                    outside.postgres.disk.letters.strand_one(outside.dice);
                }
                let table = Opened::next(outside.postgres);
                if outside.kafka.borrow().once.is_on {
                    self.open_receipts(outside, table);
                    return true;
                }
                if let Some(table) = table {
                    self.begin_table(outside, table);
                    return true;
                }
                let confirmed = outside.postgres.confirmed;
                let disk = &outside.postgres.disk;
                let repeats_to = disk.repeats_to.filter(|to| *to > confirmed);
                self.load(
                    outside,
                    outside.postgres.disk.generation,
                    confirmed,
                    repeats_to,
                );
                Stage::Stream
            }
            Stage::Fence | Stage::Search | Stage::CheckCommit => unreachable!("done above"),
            Stage::Resolve => {
                self.resolve(outside);
                return true;
            }
            Stage::Stream => {
                if !postgres.start(self.link.pid, clock) {
                    return false;
                }
                // The slot was made again meanwhile, or the publication was changed.
                let disk = &outside.postgres.disk;
                if disk.epoch != self.taken.0 || !disk.installed.is_whole() {
                    self.pause(outside);
                    return true;
                }
                let start = Start::Stream {
                    slot: self.begins(outside),
                    quiet_key: None,
                };
                self.stream(outside, start);
                return true;
            }
        };
        self.phase = Phase::Starting(next);
        true
    }

    fn engine(&mut self) -> &mut Engine<AnySink> {
        self.engine.as_mut().expect("a process that runs")
    }

    fn take_over(&mut self, outside: &mut Outside) {
        let (stands, settled) = (outside.postgres.confirmed, outside.postgres.settled());
        let disk = &mut outside.postgres.disk;
        if let Some((epoch, confirmed)) = self.left.take()
            && (epoch, self.taken.1) == disk.term()
        {
            disk.reserved = confirmed;
        }
        let reserved = disk.reserved.min(settled.unwrap_or(disk.reserved));
        let timeline = disk.timeline;
        disk.epoch += 1;
        disk.end += 80;
        let is_once = outside.kafka.borrow().once.is_on;
        disk.once_epochs += i64::from(is_once);
        disk.reserved = stands;
        disk.repeats_from(stands);
        let epoch = disk.epoch;
        outside.postgres.announced = Some(epoch);
        outside.postgres.begin_notes();
        outside.postgres.write_horizon();
        // A failover to before a change of the mode is not covered.
        if outside.setup.is_exactly_once && !is_once {
            outside.postgres.catch_up();
        }
        (self.taken, self.slot) = ((epoch, timeline), outside.postgres.slots);
        if stands > reserved {
            outside.blame(format!(
                "moved: the slot stands at {stands}, beyond {reserved}"
            ));
        }
        outside.say(self.number, || {
            format!("takes over, epoch {epoch}, slot at {stands}")
        });
    }

    /// What is known of dead letters.
    fn load(
        &mut self,
        outside: &Outside,
        generation: i32,
        confirmed: Lsn,
        repeats_to: Option<Lsn>,
    ) {
        let disk = &outside.postgres.disk;
        let relations = Relations::new(vec![MAPPINGS[0].clone()]);
        disk.letters.assert_remapped_alike(&relations);
        let mut loaded = disk.letters.load(generation, confirmed, repeats_to);
        loaded.durable = Lsn::new(disk.end);
        loaded.has_recently_resolved = disk.resolved_at > confirmed.bytes();
        let owner = SlotOwner {
            slot: "walpost".into(),
            epoch: self.taken.0,
            timeline: self.taken.1,
            generation,
        };
        self.letters = Some(OwnDeadLetters { owner, loaded });
    }

    fn begins(&mut self, outside: &Outside) -> OwnedSlot {
        let confirmed = outside.postgres.confirmed;
        OwnedSlot {
            confirmed,
            tables: vec![CatalogueTable {
                oid: TABLE,
                ..CatalogueTable::default()
            }],
            types: Types::default(),
            epoch: self.taken.0,
            dead_letters: self.letters.take(),
            reserved: confirmed,
            server: ("1".into(), self.taken.1),
            verified_at: self.now(outside.clock).instant,
            publication_checked_to: outside.postgres.unchanged_to(),
            pid: self.link.pid,
            wal_sender_timeout: Some(outside.setup.timeout()),
            delivered: self.hand_over(outside),
        }
    }

    fn stream(&mut self, outside: &mut Outside, start: Start) {
        let now = self.now(outside.clock);
        self.began_at = start.slot().expect("no replay").confirmed;
        self.engine().begin(now, start);
        self.question = Question::None;
        self.snapshot = SnapshotRequest::None;
        (self.phase, self.ticked) = (Phase::Streaming, outside.clock);
        self.turn(outside);
    }

    /// The stream brings messages, and the loop takes some of them.
    fn read(&mut self, outside: &mut Outside, most: usize) -> bool {
        if !self.streams() {
            return false;
        }
        if self.table.is_some() {
            return self.read_table(outside, most);
        }
        if self.cut_off.is_none() {
            let is_slow = outside.setup.has_slow_streams && self.taken.0 % 2 == 0;
            let most = if is_slow { 1 } else { most };
            outside.postgres.write(&mut self.link, outside.clock, most);
        }
        if !self.is_awake() {
            return false;
        }
        let now = self.now(outside.clock);
        let mut moved = false;
        for _ in 0..most {
            let engine = self.engine();
            if !engine.is_reading(now) || !engine.status(now).has_stream {
                break;
            }
            let event = match self.link.buffer.pop_front() {
                Some(frame) => Event::Frame(frame),
                None if self.link.is_closed => Event::StreamFailed {
                    failure: Failure::Transient(anyhow!("closed")),
                    is_undecodable: self.link.by_content,
                },
                None => break,
            };
            moved = true;
            self.handle(outside, event);
            if !self.streams() {
                return true;
            }
        }
        if moved {
            self.turn(outside);
        }
        moved
    }

    /// The side connection: a check is made, or its answer comes.
    fn check(&mut self, outside: &mut Outside) -> bool {
        if !self.streams() {
            return false;
        }
        let clock = outside.clock;
        self.question = match std::mem::replace(&mut self.question, Question::None) {
            Question::None => return false,
            Question::Asked(note, since) if self.waits(outside) => {
                if clock - since < MONITOR_TIMEOUT {
                    self.question = Question::Asked(note, since);
                    return false;
                }
                Question::Answered(SlotNews::Unknown(anyhow!("no answer")))
            }
            Question::Asked(note, _) => Question::Answered(match outside.postgres.server {
                Server::Up if !outside.postgres.looks_sound(clock) => {
                    SlotNews::Broken(stop!(Exit::Slot, "there is no slot"))
                }
                Server::Up => SlotNews::Fine(outside.postgres.check(&note, self.taken.1)),
                Server::Stopping | Server::Down(_) => SlotNews::ServerShutdown,
            }),
            Question::Answered(news) if !self.is_awake() => {
                self.question = Question::Answered(news);
                return false;
            }
            Question::Answered(news) => {
                self.handle(
                    outside,
                    Event::Monitor {
                        is_reply: true,
                        news: Box::new(news),
                    },
                );
                self.turn(outside);
                return true;
            }
        };
        true
    }

    /// The side connection: a snapshot is taken, or it arrives.
    fn take_snapshot(&mut self, outside: &mut Outside) -> bool {
        if !self.streams() {
            return false;
        }
        match &mut self.snapshot {
            SnapshotRequest::None => return false,
            SnapshotRequest::Answered(_) if self.asleep.is_some() => return false,
            SnapshotRequest::Answered(snapshot) => {
                let event = Event::Monitor {
                    is_reply: false,
                    news: Box::new(SlotNews::Snapshot(snapshot.take())),
                };
                self.snapshot = SnapshotRequest::None;
                self.handle(outside, event);
                self.turn(outside);
            }
            SnapshotRequest::Asked => {
                if self.waits(outside) {
                    return false;
                }
                let postgres = &outside.postgres;
                let is_verified =
                    postgres.server == Server::Up && postgres.disk.timeline == self.taken.1;
                let snapshot = is_verified.then(|| postgres.commits.snapshot());
                self.snapshot = SnapshotRequest::Answered(snapshot);
            }
        }
        true
    }

    /// The answers that were on their way are lost with the side connection.
    pub fn lose_side(&mut self, outside: &mut Outside) {
        if !matches!(self.snapshot, SnapshotRequest::None) {
            self.snapshot = SnapshotRequest::Answered(None);
        }
        if let Question::Asked(..) | Question::Answered(_) = self.question {
            self.question = Question::Answered(SlotNews::Unknown(anyhow!("lost")));
        }
        self.hint(outside, Hint::Reconnected);
    }

    /// Dead letters: a request is carried out, or its answer comes.
    fn write(&mut self, outside: &mut Outside) -> bool {
        if let Some(done) = self.reply.take_if(|_| self.asleep.is_none()) {
            if self.streams() {
                self.handle(outside, Event::DeadLetters(Box::new(done)));
                self.turn(outside);
            }
            return true;
        }
        let Some((owner, mut request, since)) = self.request.take() else {
            return false;
        };
        if !self.can_reach(outside) || self.waits(outside) {
            if self.waits(outside) && outside.clock - since < WRITER_TIMEOUT {
                self.request = Some((owner, request, since));
                return false;
            }
            self.reply = Some(Err(failed(request)));
            return true;
        }
        let done = carry_out(outside, &owner, &mut request);
        let is_lost = outside.setup.loses_answers && outside.dice.one_in(20);
        self.reply = Some(match done {
            Ok(StoreReply::Written(mut written)) if is_lost => Err(failed(StoreRequest::Write(
                std::mem::take(&mut written.writes),
            ))),
            Ok(_) if is_lost => Err(failed(request)),
            done => done,
        });
        true
    }

    /// Brokers answer questions, producers are made, and giant rows are converted.
    fn ask(&mut self, outside: &mut Outside) -> bool {
        if !self.is_awake() || !self.streams() {
            return false;
        }
        let mut events = Vec::new();
        if let Some(topics) = self.topics.take() {
            let mut kafka = outside.kafka.borrow_mut();
            let is_lost = outside.setup.loses_answers && outside.dice.one_in(4);
            let is_lost = is_lost || !kafka.is_reachable();
            let answer = |question: TopicQuestion| {
                let answer = kafka.describe(&question, outside.dice);
                if answer.state == TopicState::Open && !is_lost {
                    kafka.described(self.number, &question);
                }
                (question.lane, (!is_lost).then_some(answer))
            };
            events.push(match topics.is_empty() {
                true => kafka::KafkaEvent::Reached(!is_lost),
                false => kafka::KafkaEvent::Topics(topics.into_iter().map(answer).collect()),
            });
        }
        if let Some(limits) = self.limits.take() {
            let kafka = outside.kafka.borrow();
            let answer = |(lane, name): (LaneId, String)| {
                let limit = match outside.setup.tells_limits && kafka.is_reachable() {
                    true => kafka.limit(&name),
                    false => Limit::Unknown,
                };
                // Old events keep their timestamps only in a topic with a known retention, here a week.
                let setting = |name: &str| {
                    (name == "retention.ms" && limit != Limit::Unknown).then_some("604800000")
                };
                (
                    lane,
                    TopicSettings {
                        window: Window::of(setting),
                        is_compacted: limit != Limit::Unknown && kafka.is_compacted(&name),
                        limit,
                        ..TopicSettings::unknown()
                    },
                )
            };
            events.push(kafka::KafkaEvent::Limits(
                limits.into_iter().map(answer).collect(),
            ));
        }
        if outside.rabbitmq.is_none() && outside.kafka.borrow_mut().has_new_files(self.number) {
            outside.say(self.number, || "finds a new password".into());
            events.push(kafka::KafkaEvent::Credentials);
        }
        let is_due = |(_, at): &mut (Order, Duration)| outside.clock >= *at;
        for (order, _) in self.makes.extract_if(.., is_due) {
            let room = outside.setup.in_flight_rows;
            let made = make(outside.kafka, self.number, order, room);
            events.push(kafka::KafkaEvent::Producer(
                order.source,
                Box::new(Ok(made)),
            ));
        }
        if let Some(order) = self.candidates.take() {
            let room = outside.setup.in_flight_rows;
            let proved = make_candidates(outside.kafka, self.number, &order, room);
            events.push(kafka::KafkaEvent::Candidates(Box::new(proved)));
        }
        if let Some(pool) = self.promoted.take() {
            events.push(kafka::KafkaEvent::Producer(
                ProducerRole::Main,
                Box::new(Ok(pool)),
            ));
        }
        let conversion = self.conversions.pop();
        let moved = !events.is_empty() || conversion.is_some();
        self.handle_sink(outside, events);
        if let Some((seq, conversion)) = conversion {
            let converted = Box::new(conversion.run(|_| None));
            self.handle(outside, Event::Converted(seq, converted));
        }
        if moved {
            self.turn(outside);
        }
        moved
    }

    /// Delivery reports.
    fn report(&mut self, outside: &mut Outside) -> bool {
        if !self.is_awake() || !self.streams() {
            return false;
        }
        if let Some(broker) = outside.rabbitmq {
            let events = broker.borrow_mut().events(self.number, outside.dice);
            let moved = !events.is_empty();
            for event in events {
                self.handle_any(outside, AnyEvent::RabbitMq(event));
            }
            if moved {
                self.turn(outside);
            }
            return moved;
        }
        let mut reports = std::mem::take(&mut self.reports);
        let failed = outside
            .kafka
            .borrow_mut()
            .reports(self.number, &mut reports);
        let complaints = outside.kafka.borrow_mut().complaints(self.number);
        let moved = !reports.is_empty() || !failed.is_empty() || !complaints.is_empty();
        self.handle_sink(outside, reports.drain(..).map(kafka::KafkaEvent::Delivery));
        self.reports = reports;
        let news = failed
            .into_iter()
            .map(ClientReport::Error)
            .chain(complaints);
        self.handle_sink(outside, news.map(kafka::KafkaEvent::Client));
        if moved {
            self.turn(outside);
        }
        moved
    }

    fn handle_sink(
        &mut self,
        outside: &Outside,
        events: impl IntoIterator<Item = kafka::KafkaEvent<Pool<Handle>>>,
    ) {
        for event in events {
            self.handle_any(outside, AnyEvent::Kafka(event));
        }
    }

    fn handle_any(&mut self, outside: &Outside, event: AnyEvent) {
        let now = self.now(outside.clock);
        self.engine().handle_sink(now, event, |_, _| {});
    }

    fn handle(&mut self, outside: &mut Outside, event: Event) {
        if !self.streams() {
            return;
        }
        let now = self.now(outside.clock);
        if let Err(failure) = self.engine().handle(now, event) {
            self.ends(outside, failure);
        }
    }

    fn turn(&mut self, outside: &mut Outside) {
        if !self.streams() {
            return;
        }
        let now = self.now(outside.clock);
        let mut commands = std::mem::take(&mut self.commands);
        let done = self.engine().turn(now, &mut commands);
        // Dead letters that are sent again have room of their own, which those of several keys may pass by a few.
        let (rows, room) = (
            self.engine().ledger().window().rows(),
            3 * outside.setup.in_flight_rows,
        );
        if rows > room {
            outside.blame(format!("{rows} rows are in flight, with room for {room}"));
        }
        // The stream's rows have this room, and so have dead letters. A giant one is taken whatever the limit is.
        let ledger = self.engine().ledger();
        let bytes = (ledger.window().bytes() - ledger.window().dead_letter_bytes())
            .max(ledger.window().dead_letter_bytes());
        let room = outside.setup.in_flight_bytes();
        if bytes > room && bytes < GIANT as u64 {
            outside.blame(format!(
                "bytes: {bytes} are in flight, with room for {room}"
            ));
        }
        for command in commands.drain(..) {
            self.carry_out(outside, command);
        }
        self.commands = commands;
        match done {
            Ok(None) => {}
            // The slot is taken over once more: other tables could follow, and the stream.
            Ok(Some(_)) if self.table.is_some() && !self.is_told_to_stop => {
                outside.say(self.number, || "has published the table".into());
                self.leave(outside);
                self.phase = Phase::Starting(Stage::Connect);
            }
            Ok(Some(_)) if self.table.is_some() => self.kill(outside, outside.clock + SECOND),
            Ok(Some(confirmed)) => {
                let (rows, read_to) = (
                    self.engine().ledger().window().rows(),
                    self.engine().ledger().progress().boundary(),
                );
                // A crash that ended the stream at this moment may have taken the slot back, and `recover` may have replaced it.
                let stands = outside.postgres.confirmed;
                let is_ours = outside.postgres.slots == self.slot;
                let is_false =
                    is_ours && outside.postgres.is_connected(self.link.pid) && stands != confirmed;
                if rows > 0 || is_false || read_to > Some(confirmed) {
                    outside.blame(format!(
                        "stopped: {rows} rows are left at {confirmed}, the slot is at {stands}, read was up to {read_to:?}"
                    ));
                }
                if outside.postgres.disk.term() == self.taken {
                    outside.postgres.disk.reserved = confirmed;
                }
                outside.say(self.number, || format!("stopped at {confirmed}"));
                self.kill(outside, outside.clock + SECOND);
            }
            Err(failure) => self.ends(outside, failure),
        }
    }

    fn carry_out(&mut self, outside: &mut Outside, command: Command<AnyCommand>) {
        let clock = outside.clock;
        match command {
            Command::Confirm(update) if self.cut_off.is_none() => {
                let passed = outside.postgres.hear(self.link.pid, &update, clock);
                outside.judge_passed(passed);
            }
            Command::Confirm(_) | Command::Copy(_) => {}
            Command::SaveProgress(reached, _) => self.note_rows(reached),
            Command::Check(note) => self.question = Question::Asked(note, clock),
            Command::Snapshot => self.snapshot = SnapshotRequest::Asked,
            Command::DeadLetters(Requester::Replay, _) => unreachable!("no history has a replay"),
            Command::DeadLetters(Requester::Publisher(owner), request) => {
                if self.request.is_some() || self.reply.is_some() {
                    outside.blame("orders: two at a time".into());
                }
                self.request = Some((owner, request, clock));
            }
            Command::Convert(seq, conversion) => self.conversions.push((seq, conversion)),
            Command::Sink(AnyCommand::RabbitMq(command)) => {
                let broker = outside.rabbitmq.expect("a history with RabbitMQ");
                broker.borrow_mut().execute(self.number, command);
            }
            Command::Sink(AnyCommand::Kafka(command)) => match command {
                kafka::KafkaCommand::MakeProducer {
                    source,
                    after,
                    batch_size,
                } => {
                    let order = Order { source, batch_size };
                    match (source, &mut self.transactions) {
                        (ProducerRole::Main, Some(it)) => it.replace_producer(order, clock + after),
                        _ => self.makes.push((order, clock + after)),
                    }
                }
                kafka::KafkaCommand::MakeCandidates(order) => self.candidates = Some(order),
                kafka::KafkaCommand::Promote(pool) => self.promoted = Some(pool),
                kafka::KafkaCommand::EndProducer(_, producer) => {
                    outside.kafka.borrow_mut().end(&producer)
                }
                kafka::KafkaCommand::AskTopics(topics) => self.topics = Some(topics),
                kafka::KafkaCommand::Transaction(step) => {
                    let transactions = self.transactions.as_mut().expect("receipts were read");
                    transactions.execute(step, outside, &mut self.leaders);
                }
                kafka::KafkaCommand::AskLimits(topics) => self.limits = Some(topics),
            },
        }
    }

    /// The stream is over.
    fn ends(&mut self, outside: &mut Outside, failure: Failure) {
        outside.say(self.number, || format!("{failure}"));
        let engine = self.engine();
        let end = engine.end();
        engine.sink().suspend();
        if self.table.take().is_none() && self.streams() {
            self.left = Some((self.taken.0, end.confirmed.max(self.began_at)));
        }
        if let Some(left) = end.undecodable
            && self.can_reach(outside)
        {
            self.close(outside);
            let passed = outside.postgres.advance(self.taken, &left);
            outside.judge_passed(passed);
        }
        match failure {
            Failure::Transient(_) if self.is_told_to_stop => {
                self.kill(outside, outside.clock + SECOND)
            }
            Failure::Transient(_) => self.pause(outside),
            Failure::Fatal(stop) => {
                let is_fair = match stop.exit {
                    Exit::Policy => {
                        outside.kafka.borrow_mut().raise_limits();
                        true
                    }
                    Exit::Grace => self.is_told_to_stop,
                    Exit::Slot => outside.postgres.was_lost,
                    _ => false,
                };
                if !is_fair {
                    outside.blame(format!("ended: exit {}: {stop}", stop.exit as i32));
                }
                self.kill(outside, outside.clock + SECOND);
            }
        }
    }

    /// The connection is closed at once, and the table's reading is over.
    fn leave(&mut self, outside: &mut Outside) {
        self.table = None;
        self.close(outside);
    }

    fn pause(&mut self, outside: &mut Outside) {
        self.close(outside);
        let pause = outside.dice.between(Duration::ZERO, SECOND);
        self.phase = Phase::Pause(outside.clock + pause);
    }
}

fn failed(request: StoreRequest) -> RequestError {
    let writes = match request {
        StoreRequest::Write(writes) => Some(writes),
        _ => None,
    };
    RequestError::Transient(anyhow!("lost"), writes)
}

fn tell(write: &Write) -> String {
    match write {
        Write::NewDeadLetter(new_letter) => {
            let event = new_letter.event_id.as_deref().unwrap_or_default();
            let status = if new_letter.behind.is_some() {
                "held"
            } else {
                "failed"
            };
            format!("event {event} {status}")
        }
        Write::Resolve { id } => format!("{id} resolved"),
        Write::Return { id, .. } => format!("{id} held again"),
        Write::Move { id, place } => format!("{id} moves to {}", place.position),
        Write::Fail(failure) => format!("{} failed again", failure.id),
    }
}

fn carry_out(
    outside: &mut Outside,
    owner: &SlotOwner,
    request: &mut StoreRequest,
) -> Result<StoreReply, RequestError> {
    let clock = outside.clock;
    let is_write = matches!(request, StoreRequest::Write(_));
    if is_write && outside.setup.standby_trails_letters && outside.dice.one_in(2) {
        outside.trace.say(clock, "standby", || "catches up".into());
        outside.postgres.catch_up();
    }
    let disk = &mut outside.postgres.disk;
    if (owner.epoch, owner.timeline) != disk.term() {
        return Err(RequestError::Fenced);
    }
    if let StoreRequest::Retire(..) = request {
        let gone = outside.postgres.retire();
        return Ok(StoreReply::Retired { gone, next: None });
    }
    let letters = &mut disk.letters;
    Ok(match request {
        StoreRequest::Write(writes) => {
            let fates = letters.write(writes, clock);
            outside.trace.say(clock, "dead letters", || {
                let told: Vec<_> = writes.iter().map(tell).collect();
                told.join(", ")
            });
            disk.end += 200;
            if writes.iter().any(|it| matches!(it, Write::Resolve { .. })) {
                disk.resolved_at = disk.end;
            }
            StoreReply::Written(Written {
                durable: Lsn::new(disk.end),
                writes: std::mem::take(writes),
                fates,
            })
        }
        StoreRequest::Take(take) => {
            let taken = letters.take(take);
            for (take, taken) in take.keys.iter().zip(&taken) {
                outside.trace.say(clock, "dead letters", || {
                    let ids: Vec<_> = taken.letters.iter().map(|letter| letter.id).collect();
                    let key = String::from_utf8_lossy(&take.key);
                    format!(
                        "{ids:?} of key {key} of {} are taken, {} are left",
                        take.topic, taken.left
                    )
                });
            }
            StoreReply::Taken(taken)
        }
        StoreRequest::Poll(look) => StoreReply::Polled(letters.look(look, clock)),
        StoreRequest::Fetch { ids, max_bytes } => {
            StoreReply::Fetched(letters.fetch(ids, *max_bytes))
        }
        StoreRequest::Opened(topic, _) => {
            letters.opened(topic, clock, outside.dice);
            StoreReply::Opened(None)
        }
        StoreRequest::Retire(..) | StoreRequest::Load { .. } => {
            unreachable!("done above, or asked for before a stream alone")
        }
    })
}
