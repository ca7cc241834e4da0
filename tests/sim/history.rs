//! One history: what can happen in it, its steps, and the quiet hour at its end.

use std::{
    cell::RefCell,
    panic::{AssertUnwindSafe, catch_unwind},
    rc::Rc,
    time::Duration,
};

use jiff::SignedDuration;
use serde::{Deserialize, Serialize};
use walpost::core::{
    record::{
        GIANT,
        column_types::{INT8, TEXT},
    },
    sink::kafka::TopicState,
};

use crate::{
    commands::Commands,
    dice::Dice,
    exactly_once::{self, Once},
    kafka::{Kafka, SHORT_TIMEOUT, TOPICS, USUAL_TIMEOUT},
    lasting_load::LastingLoad,
    postgres::{Change, Copier, Postgres, Row, Server},
    process::{HOLDS_LOCKS, Hint, Outside, Phase, Process},
    rabbitmq::RabbitMq,
    themes,
};

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// A stalled loop that is shorter is not noticed as a pause.
const NAP: Duration = Duration::from_millis(1500);

/// What can happen, and how often: of faults, each history leaves out a half.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum What {
    Insert,
    /// A publisher goes on.
    Move,
    /// Its producers and the brokers do.
    Send,
    /// Nothing happens for a moment.
    Wait,
    /// For a moment all that can happen does, with Kafka.
    Hurry,
    Operate,
    Kill,
    Stop,
    /// The server ends a replication connection; what it had sent still arrives.
    Cut,
    /// The side connection is lost.
    CutSide,
    /// No packet passes between a publisher and PostgreSQL.
    CutOff,
    /// The publisher's loop stands still.
    Sleep,
    Leader,
    Topic,
    /// The connections to the brokers break.
    Disconnect,
    FailProducer,
    Crash,
    ShutDown,
    LoseSlot,
    /// An operator has the slot made again, or rows published once more.
    Recover,
    /// Published rows are removed from the table.
    Clean,
    Resend,
    /// A column is added, gets another type, or is dropped.
    Alter,
    /// The next row is converted off the loop.
    Giant,
    /// The table leaves the publication until an operator recovers.
    Unpublish,
    /// The table leaves the publication for a few transactions, between two checks.
    BriefGap,
    /// The publication is altered, and leaves out no row.
    Touch,
    /// A transaction that the server cannot decode.
    Undecodable,
    /// Any role sends walpost's notification and message.
    Forge,
    /// A publisher's clock on the wall jumps.
    Jump,
    /// The standby catches up, or the server crashes and the standby is promoted.
    Standby,
    /// The standby gets some rows, and is promoted when the publishers have had time to pass them.
    PromoteLate,
    /// The server names a synchronous standby, that standby is silent for a while, or its name is removed.
    Synchronous,
    AddPartition,
    /// A topic is deleted and created again.
    Recreate,
    /// A topic's partitions answer one batch each with a transient error.
    Transient,
    /// Partitions forget their producers.
    Forget,
    /// A topic's size limit goes down or up.
    Limit,
    /// The brokers refuse all logins for a while, or are down.
    Login,
    /// The server invalidates the slot, or another program moves it.
    Ruin,
    /// Checks and writes of dead letters wait for a slow disk.
    Stall,
    /// A transaction without changes, as PostgreSQL 14 sends it.
    Empty,
    Init,
    Uninstall,
    Drain,
    /// The publishers are killed, and a dump moves the database to a new cluster.
    Restore,
    /// Time stands still, and each question of a publisher is answered at once.
    Rest,
    /// RabbitMQ reads nothing from publishers for a while.
    Alarm,
    /// A queue of RabbitMQ rejects its next messages.
    Nack,
    /// A publisher gives up its connection to RabbitMQ, which reads on.
    Abandon,
    /// A fault of exactly-once delivery.
    Once(Once),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Broker {
    #[default]
    Kafka,
    RabbitMq,
}

/// Faults that only Kafka has, and those that take their places with RabbitMQ.
const OF_RABBITMQ: [(What, What); 5] = [
    (What::FailProducer, What::Alarm),
    (What::AddPartition, What::Abandon),
    (What::Recreate, What::Topic),
    (What::Transient, What::Nack),
    (What::Forget, What::Abandon),
];

const USUAL: [(What, u32); 4] = [
    (What::Insert, 100),
    (What::Move, 500),
    (What::Send, 400),
    (What::Wait, 30),
];

const FAULTS: [(What, u32); 41] = [
    (What::Operate, 20),
    (What::Kill, 3),
    (What::Stop, 3),
    (What::Cut, 5),
    (What::CutSide, 5),
    (What::CutOff, 3),
    (What::Sleep, 4),
    (What::Leader, 8),
    (What::Topic, 6),
    (What::Disconnect, 8),
    (What::FailProducer, 4),
    (What::Crash, 2),
    (What::ShutDown, 2),
    (What::LoseSlot, 2),
    (What::Recover, 4),
    (What::Clean, 10),
    (What::Resend, 5),
    (What::Alter, 3),
    (What::Giant, 1),
    (What::Unpublish, 1),
    (What::Undecodable, 1),
    (What::Forge, 4),
    (What::Jump, 2),
    (What::Standby, 8),
    (What::AddPartition, 2),
    (What::Recreate, 2),
    (What::Transient, 20),
    (What::Forget, 6),
    (What::Limit, 4),
    (What::Login, 2),
    (What::Ruin, 1),
    (What::Stall, 2),
    (What::Empty, 8),
    (What::Init, 2),
    (What::Uninstall, 3),
    (What::Drain, 4),
    (What::Rest, 8),
    (What::Restore, 1),
    (What::Touch, 2),
    (What::BriefGap, 1),
    (What::Synchronous, 6),
];

/// A storm keeps these, if its history has them: they decide the way of dead letters.
const STORMY: [What; 2] = [What::Operate, What::Topic];

/// Steps of a history: about 1,000 on average.
const LENGTHS: [usize; 12] = [
    200, 200, 200, 500, 500, 500, 500, 500, 1000, 1000, 2000, 5000,
];

/// What a history has from its beginning on.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Setup {
    pub publishers: usize,
    pub in_flight_rows: usize,
    pub max_held_rows: u64,
    pub retries: usize,
    pub stops_at_poison: bool,
    /// Two kinds of harm: one event in so many has each.
    pub one_harmful_in: usize,
    pub loses_answers: bool,
    pub timeout_seconds: u64,
    /// Publishers may read the settings of topics.
    #[serde(default)]
    pub tells_limits: bool,
    /// Otherwise `recover` and `skip` are single steps, and there is no `init` or `uninstall`.
    #[serde(default)]
    pub commands_take_steps: bool,
    /// The number of transactions after which walsenders describe their tables again.
    #[serde(default)]
    pub between_invalidations: usize,
    /// The limit on bytes in flight is that of a few rows.
    #[serde(default)]
    pub has_few_bytes: bool,
    #[serde(default)]
    pub broker: Broker,
    /// An event that RabbitMQ cannot route is a dead letter at once, and its topic stays open.
    #[serde(default)]
    pub routes_by_header: bool,
    /// How many producers Kafka's sink may add to its first.
    #[serde(default)]
    pub more_producers: usize,
    /// The brokers admit one member of a pool that has lost its connections, also after the faults have ended.
    #[serde(default)]
    pub limits_connections: bool,
    /// The brokers admit no producer beside one that works, to the end of the history.
    #[serde(default)]
    pub has_full_brokers: bool,
    /// Some starts find dead letters that cannot follow the mapping.
    #[serde(default)]
    pub strands_letters: bool,
    /// The standby catches up only right before a write of dead letters.
    #[serde(default)]
    pub standby_trails_letters: bool,
    #[serde(default)]
    pub copier: Copier,
    /// It runs when the faults have ended.
    #[serde(default)]
    pub lasting_load: Option<LastingLoad>,
    /// Commits have round positions, so that a promoted standby uses the very same ones again.
    #[serde(default)]
    pub aligns_commits: bool,
    /// Every second stream brings its messages one by one.
    #[serde(default)]
    pub has_slow_streams: bool,
    /// The publishers begin with exactly-once delivery.
    #[serde(default)]
    pub is_exactly_once: bool,
    /// The link to Kafka is slow, also after the faults have ended, and transactions have a short timeout.
    #[serde(default)]
    pub has_slow_link: bool,
    /// One event in so many is two days old, and partitions forget producers only by such timestamps. None is if this is 0.
    #[serde(default)]
    pub backdates_one_in: usize,
    /// The setting of this name. Without it, the server never names a synchronous standby.
    #[serde(default)]
    pub wait_for_sync_standby: bool,
}

impl Setup {
    fn of(broker: Broker, dice: &mut Dice) -> Self {
        Setup {
            broker,
            publishers: 1 + dice.below(3),
            in_flight_rows: dice.pick(&[4, 10, 50]),
            max_held_rows: dice.pick(&[3, 20, 1000]),
            retries: dice.pick(&[0, 2, 6]),
            stops_at_poison: dice.one_in(5),
            one_harmful_in: dice.pick(&[20, 100, 1_000_000]),
            loses_answers: dice.one_in(2),
            timeout_seconds: dice.pick(&[6, 20, 60]),
            tells_limits: dice.one_in(2),
            commands_take_steps: !dice.one_in(4),
            between_invalidations: dice.pick(&[5, 30, 1000]),
            has_few_bytes: dice.one_in(5),
            routes_by_header: broker == Broker::RabbitMq && dice.one_in(3),
            more_producers: dice.pick(&[0, 1, 3]),
            limits_connections: false,
            has_full_brokers: false,
            strands_letters: dice.one_in(4),
            standby_trails_letters: false,
            copier: dice.pick(&[Copier::Postgres, Copier::Patroni, Copier::Patroni]),
            lasting_load: None,
            aligns_commits: false,
            has_slow_streams: false,
            is_exactly_once: false,
            has_slow_link: false,
            backdates_one_in: dice.pick(&[0, 0, 1, 2]),
            wait_for_sync_standby: !dice.one_in(3),
        }
    }

    pub fn in_flight_bytes(&self) -> u64 {
        if self.has_few_bytes { 3000 } else { 1 << 20 }
    }

    pub fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout_seconds)
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Step(pub What, pub u64);

#[derive(Clone, Serialize, Deserialize)]
pub struct History {
    pub setup: Setup,
    pub steps: Vec<Step>,
}

impl History {
    pub fn of(broker: Broker, seed: u64) -> Self {
        let mut dice = Dice::new(seed);
        let mut setup = Setup::of(broker, &mut dice);
        setup.is_exactly_once = broker == Broker::Kafka && seed.is_multiple_of(exactly_once::EVERY);
        let own = exactly_once::FAULTS
            .iter()
            .filter(|_| setup.is_exactly_once);
        let faults = FAULTS.iter().chain(own).filter(|_| dice.one_in(2)).copied();
        let mut kinds: Vec<(What, u32)> = faults.collect();
        for (what, _) in kinds.iter_mut().filter(|_| broker == Broker::RabbitMq) {
            let instead = OF_RABBITMQ.iter().find(|(of_kafka, _)| of_kafka == what);
            *what = instead.map_or(*what, |(_, instead)| *instead);
        }
        // A storm: few kinds of faults, each so often that it meets what the last one began.
        if dice.one_in(4) {
            kinds.retain(|(what, _)| dice.one_in(if STORMY.contains(what) { 1 } else { 8 }));
            for (_, weight) in &mut kinds {
                *weight *= dice.pick(&[1, 4, 12]);
            }
        }
        if broker == Broker::Kafka {
            kinds = themes::choose(&mut setup, &mut dice).unwrap_or(kinds);
        }
        if dice.one_in(32) {
            kinds = themes::lasting_load(&mut setup, &mut dice);
        }
        kinds.extend(USUAL);
        // A transaction takes several round trips, so few would be committed between two faults.
        if setup.is_exactly_once {
            kinds.push((What::Hurry, dice.pick(&[0, 10, 40])));
        }
        let mut lots = Vec::new();
        for (what, weight) in kinds {
            lots.resize(lots.len() + weight as usize, what);
        }
        let count = dice.pick(&LENGTHS);
        let count = crate::number("SIMULATE_STEPS").map_or(count, |steps| steps as usize);
        // Few digits are easier to read.
        let step = |_| Step(dice.pick(&lots), dice.number() % 1_000_000);
        let steps = (0..count).map(step).collect();
        setup.limits_connections = setup.lasting_load.is_none() && dice.one_in(4);
        setup.has_full_brokers = dice.one_in(8);
        History { setup, steps }
    }
}

/// What happened, for people; empty unless it is asked for.
#[derive(Default)]
pub struct Trace(Option<Vec<String>>);

impl Trace {
    pub fn say(&mut self, clock: Duration, who: &str, what: impl FnOnce() -> String) {
        if let Some(lines) = &mut self.0 {
            let seconds = clock.as_secs_f64();
            lines.push(format!("{seconds:8.3} s  {who:<12} {}", what()));
        }
    }
}

impl Outside<'_> {
    pub fn say(&mut self, process: usize, what: impl FnOnce() -> String) {
        const NAMES: [&str; 3] = ["publisher 0", "publisher 1", "publisher 2"];
        self.trace.say(self.clock, NAMES[process], what);
    }
}

pub struct World {
    pub setup: Setup,
    pub clock: Duration,
    pub dice: Dice,
    pub postgres: Postgres,
    pub kafka: Rc<RefCell<Kafka>>,
    /// Takes the place of Kafka's brokers and producers.
    rabbitmq: Option<Rc<RefCell<RabbitMq>>>,
    pub trace: Trace,
    pub commands: Commands,
    pub processes: Vec<Process>,
    /// The number of arrivals at the first failover that may have ended a repeat half-way.
    pub repeat_cut_at: Option<usize>,
    pub fault: Option<String>,
}

/// How a history went wrong, and what led there.
pub struct Failed {
    pub fault: String,
    pub trace: Vec<String>,
}

impl Failed {
    /// The first word says what is wrong.
    pub fn kind(&self) -> &str {
        self.fault.split(':').next().unwrap_or_default()
    }
}

/// How a history ends.
pub fn run(history: &History, traced: bool) -> Result<usize, Failed> {
    let mut world = World::new(history, traced);
    let ran = catch_unwind(AssertUnwindSafe(|| world.run(&history.steps)));
    let fault = match ran {
        Ok(()) => world.fault.take(),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).into()));
            Some(format!("panic: {}", text.unwrap_or_default()))
        }
    };
    let trace = world.trace.0.take().unwrap_or_default();
    match fault {
        None => Ok(world.kafka.borrow().events.len()),
        Some(fault) => Err(Failed { fault, trace }),
    }
}

/// Prints what happens in a history.
pub fn show(history: &History) {
    let mut world = World::new(history, true);
    let _ = catch_unwind(AssertUnwindSafe(|| world.run(&history.steps)));
    world
        .trace
        .0
        .iter()
        .flatten()
        .for_each(|line| println!("{line}"));
}

impl World {
    fn new(history: &History, traced: bool) -> Self {
        let mut kafka = Kafka::new();
        kafka.told = traced.then(Vec::new);
        kafka.limits_connections = history.setup.limits_connections;
        kafka.is_full = history.setup.has_full_brokers;
        kafka.backdates_one_in = history.setup.backdates_one_in;
        kafka.once.is_on = history.setup.is_exactly_once;
        kafka.coordinator.timeout = USUAL_TIMEOUT;
        if history.setup.has_slow_link {
            kafka.coordinator.timeout = SHORT_TIMEOUT;
            kafka.link_is_free_at = Some(Duration::ZERO);
        }
        let kafka = Rc::new(RefCell::new(kafka));
        let rabbitmq = (history.setup.broker == Broker::RabbitMq)
            .then(|| Rc::new(RefCell::new(RabbitMq::new(kafka.clone()))));
        World {
            setup: history.setup.clone(),
            clock: Duration::ZERO,
            dice: Dice::new(0),
            postgres: Postgres::new(&history.setup),
            kafka,
            rabbitmq,
            trace: Trace(traced.then(Vec::new)),
            commands: Commands::default(),
            processes: (0..history.setup.publishers).map(Process::new).collect(),
            repeat_cut_at: None,
            fault: None,
        }
    }

    fn run(&mut self, steps: &[Step]) {
        for Step(what, dice) in steps {
            self.dice = Dice::new(*dice);
            let time = match self.dice.below(10) {
                0 => self.dice.between(MILLISECOND, 100 * MILLISECOND),
                _ => self.dice.between(Duration::ZERO, 3 * MILLISECOND),
            };
            self.pass(time);
            self.apply(*what);
            if self.has_failed() {
                return;
            }
        }
        self.finish();
        if let Some(load) = self.setup.lasting_load.filter(|_| !self.has_failed()) {
            self.run_load(load);
            self.finish();
        }
        if !self.has_failed() {
            self.fault = self.apply_excuses().or_else(|| self.verdict());
        }
    }

    pub fn has_failed(&mut self) -> bool {
        let mut kafka = self.kafka.borrow_mut();
        if let Some(told) = &mut kafka.told {
            for text in told.drain(..) {
                self.trace.say(self.clock, "broker", || text);
            }
        }
        if kafka.fault.is_some() && self.fault.is_none() {
            self.fault = kafka.fault.take();
        }
        self.fault.is_some()
    }

    fn with<T>(&mut self, number: usize, act: impl FnOnce(&mut Process, &mut Outside) -> T) -> T {
        let mut outside = Outside {
            clock: self.clock,
            setup: &self.setup,
            postgres: &mut self.postgres,
            kafka: &self.kafka,
            rabbitmq: self.rabbitmq.as_ref(),
            dice: &mut self.dice,
            trace: &mut self.trace,
            fault: &mut self.fault,
        };
        let result = act(&mut self.processes[number], &mut outside);
        if let Some(epoch) = self.postgres.announced.take() {
            self.announce(number, epoch);
        }
        if self.postgres.has_undecodable() {
            self.skip();
        }
        result
    }

    /// A publisher took the slot over: the others are notified before its first record.
    fn announce(&mut self, by: usize, epoch: i64) {
        // One that is cut off had time enough to empty it.
        let is_excused = |n: &usize| {
            let process = &self.processes[*n];
            process.asleep.is_some() || process.cut_off.is_none()
        };
        let excused = (0..self.processes.len()).filter(is_excused).collect();
        self.kafka.borrow_mut().take_over(by, excused);
        for other in (0..self.processes.len()).filter(|other| *other != by) {
            self.with(other, |process, outside| {
                process.hint(outside, Hint::TakenOver(epoch));
            });
        }
    }

    /// As of a take-over, so that publishers look at once.
    pub fn announce_request(&mut self) {
        let epoch = self.postgres.disk.epoch + 1;
        self.all(|process, outside| process.hint(outside, Hint::TakenOver(epoch)));
    }

    /// No publisher runs for a moment.
    pub fn kill_all(&mut self) {
        let until = self.clock + self.dice.between(Duration::ZERO, 3 * SECOND);
        self.trace
            .say(self.clock, "operator", || "kills all publishers".into());
        self.all(|process, outside| process.kill(outside, until));
    }

    pub fn is_ready(&self) -> bool {
        self.processes.iter().any(Process::is_ready)
    }

    fn all(&mut self, mut act: impl FnMut(&mut Process, &mut Outside)) {
        for number in 0..self.processes.len() {
            self.with(number, &mut act);
        }
    }

    pub fn pass(&mut self, time: Duration) {
        self.clock += time;
        self.kafka.borrow_mut().clock = self.clock;
        self.kafka.borrow_mut().tend_transaction(&mut self.dice);
        self.postgres.tend(self.clock);
        self.kafka.borrow_mut().invisible = self.postgres.commits.invisible();
        self.all(Process::tend);
        if !self.commands.are_idle() {
            self.proceed();
        }
    }

    pub fn apply(&mut self, what: What) {
        let streams = self.processes.iter().position(Process::streams);
        let one = self.dice.below(self.processes.len());
        let one = streams.filter(|_| !self.dice.one_in(5)).unwrap_or(one);
        let clock = self.clock;
        if let Some(broker) = &self.rabbitmq {
            let (mut broker, dice) = (broker.borrow_mut(), &mut self.dice);
            match what {
                What::Send => return broker.moves(one, dice),
                What::Disconnect => return broker.disconnect(one, false, dice),
                What::Abandon => return broker.disconnect(one, true, dice),
                What::Login => return broker.lock_out(dice),
                What::Alarm => return broker.raise_alarm(dice),
                What::Nack => return broker.reject(dice),
                _ => {}
            }
        }
        match what {
            What::Abandon | What::Alarm | What::Nack => unreachable!("{what:?} with Kafka"),
            What::Once(what) => self.apply_once(what, one),
            What::Insert => self.insert(),
            What::Move => {
                self.with(one, Process::moves);
            }
            What::Send => {
                self.kafka.borrow_mut().moves(one, &mut self.dice);
            }
            What::Wait => {
                for _ in 0..self.dice.below(8) {
                    self.pass(SECOND / 2);
                }
            }
            What::Hurry => {
                for _ in 0..self.dice.below(20) {
                    self.kafka.borrow_mut().finish();
                    self.all(|process, outside| _ = process.finish(outside));
                    self.pass(20 * MILLISECOND);
                }
            }
            What::Rest => self.with(one, Process::rest),
            What::Operate => self.operate(),
            What::Kill => self.with(one, |process, outside| {
                outside.say(one, || "is killed".into());
                let until = clock + outside.dice.between(Duration::ZERO, 3 * SECOND);
                process.kill(outside, until);
            }),
            What::Stop => self.with(one, Process::stop),
            // The server ends the stream of one that is cut off by its timeout alone.
            What::Cut if self.processes[one].cut_off.is_some() => {}
            What::Cut => {
                self.trace.say(clock, "postgres", || {
                    format!("ends the stream of publisher {one}")
                });
                self.postgres.end(self.processes[one].link.pid);
            }
            What::CutSide => self.with(one, Process::lose_side),
            What::CutOff if !self.postgres.ping(self.processes[one].link.pid, clock) => {}
            // What ended its stream, it has noticed.
            What::CutOff if self.postgres.server != Server::Up => {}
            What::CutOff => {
                let until = clock + self.dice.between(SECOND, 2 * self.setup.timeout());
                self.trace.say(clock, "network", || {
                    format!("publisher {one} is cut off until {until:?}")
                });
                self.processes[one].cut_off = Some(until);
            }
            What::Sleep => {
                let kafka = self.kafka.borrow();
                let holds = kafka.holds_records(one) && !kafka.once.is_on;
                let longest = if holds { NAP } else { 2 * self.setup.timeout() };
                let until = clock + self.dice.between(Duration::ZERO, longest);
                self.trace.say(clock, "machine", || {
                    format!("publisher {one} stands still until {until:?}")
                });
                self.processes[one].asleep.get_or_insert((until, clock));
            }
            What::Leader => {
                let topic = self.dice.below(TOPICS.len());
                let partition = self.dice.below(2);
                let has = self.kafka.borrow_mut().change_leader(topic, partition);
                self.trace.say(clock, "broker", || {
                    let topic = TOPICS[topic];
                    format!("partition {partition} of {topic} has a leader: {has}")
                });
            }
            What::Topic => {
                let topic = self.dice.below(TOPICS.len());
                let closed = [
                    TopicState::Missing,
                    TopicState::Denied,
                    TopicState::Unsupported,
                ];
                let state = match self.dice.below(2) {
                    0 => TopicState::Open,
                    _ => closed[self.dice.below(3)],
                };
                self.trace.say(clock, "broker", || {
                    format!("topic {} is {state:?}", TOPICS[topic])
                });
                self.kafka.borrow_mut().topics[topic].state = state;
            }
            What::Disconnect => self.kafka.borrow_mut().disconnect(one),
            What::FailProducer => self.kafka.borrow_mut().fail_main(one),
            What::AddPartition => self.kafka.borrow_mut().add_partition(&mut self.dice),
            What::Recreate => self.kafka.borrow_mut().recreate(&mut self.dice),
            What::Transient => self.kafka.borrow_mut().refuse_once(&mut self.dice),
            What::Forget => self.kafka.borrow_mut().forget_producers(&mut self.dice),
            What::Limit => self.kafka.borrow_mut().change_limit(&mut self.dice),
            What::Login => self.kafka.borrow_mut().lock_out(&mut self.dice),
            What::Crash => {
                // As long as a publisher that is cut off may believe that the slot is its own.
                let is_cut_off = self.processes.iter().any(|p| p.cut_off.is_some());
                let least = if is_cut_off {
                    self.setup.timeout().max(HOLDS_LOCKS)
                } else {
                    SECOND
                };
                self.trace.say(clock, "postgres", || "crashes".into());
                self.postgres.crash(clock + least);
                self.all(|process, outside| process.hint(outside, Hint::Lost));
            }
            // As with `Cut`.
            What::LoseSlot | What::Ruin if self.processes.iter().any(|p| p.cut_off.is_some()) => {}
            What::LoseSlot => {
                if self.postgres.server == Server::Up && self.postgres.lose_slot() {
                    self.trace
                        .say(clock, "postgres", || "loses the slot".into());
                }
            }
            What::Recover if !self.setup.commands_take_steps => self.recover(),
            What::Clean => self.clean(),
            What::Jump => {
                let seconds = self.dice.pick(&[-86_400, -30, -1, 0, 1, 30, 86_400]);
                self.processes[one].skew = SignedDuration::from_secs(seconds);
            }
            _ if self.postgres.server != Server::Up => {}
            What::Init | What::Uninstall | What::Restore if !self.setup.commands_take_steps => {}
            // No dump is taken half-way through an installation.
            What::Restore if self.postgres.disk.installed.row != Row::Ready => {}
            What::Restore => {
                self.kill_all();
                self.apply(What::Crash);
                self.postgres.restore();
                self.trace.say(clock, "postgres", || {
                    "is restored into a new cluster".into()
                });
            }
            What::Init | What::Uninstall | What::Recover | What::Drain => self.command(what),
            What::Ruin => {
                if let Some(ruin) = self.postgres.ruin_slot(self.dice.one_in(2)) {
                    self.trace
                        .say(clock, "postgres", || format!("the slot is {ruin:?}"));
                }
            }
            What::Stall => {
                let longest = self.dice.pick(&[SECOND, 25 * SECOND]);
                let until = clock + self.dice.between(Duration::ZERO, longest);
                self.trace
                    .say(clock, "postgres", || format!("stalls until {until:?}"));
                self.postgres.stalls_until = until;
            }
            What::Empty => self.postgres.commit(clock, &[], 0),
            What::Resend => self.resend(),
            What::Alter => {
                let oid = self.dice.pick(&[None, Some(TEXT), Some(INT8)]);
                self.postgres.disk.added = oid.map(|oid| (oid, 0));
            }
            // Copies of a megabyte take as long as a whole history.
            What::Giant if !self.dice.one_in(8) => {}
            What::Giant => self.postgres.disk.added = Some((TEXT, GIANT + 1)),
            What::Touch | What::BriefGap if !self.setup.commands_take_steps => {}
            What::Touch => {
                self.trace
                    .say(clock, "operator", || "alters the publication".into());
                self.postgres.disk.installed.publication += 1;
                self.postgres.was_lost = true;
            }
            What::Unpublish => {
                self.trace
                    .say(clock, "postgres", || "no longer publishes the table".into());
                let visible = clock + self.dice.between(Duration::ZERO, 5 * SECOND);
                self.postgres.disk.unpublished.get_or_insert(visible);
                self.postgres.was_lost = true;
            }
            What::BriefGap => {
                self.apply(What::Unpublish);
                (0..=self.dice.below(3)).for_each(|_| self.insert());
                self.restore_table();
                self.insert();
            }
            What::Undecodable => {
                self.trace.say(clock, "application", || {
                    "commits what cannot be decoded".into()
                });
                self.postgres.commit_undecodable(clock);
            }
            What::Forge => {
                let id = self.dice.below(20) as i64;
                self.postgres.commit(clock, &[Change::Action(id)], 0);
                self.announce_request();
            }
            What::Standby if self.setup.standby_trails_letters => self.fail_over(),
            What::Standby if self.dice.one_in(4) => self.fail_over(),
            What::Standby => {
                self.trace.say(clock, "standby", || "catches up".into());
                self.postgres.catch_up();
            }
            What::PromoteLate => self.promote_late(),
            What::Synchronous if !self.setup.wait_for_sync_standby => {}
            What::Synchronous => self.change_synchronous_standby(),
            What::ShutDown => {
                let is_cut_off = self.processes.iter().any(|p| p.cut_off.is_some());
                if !is_cut_off {
                    self.trace.say(clock, "postgres", || "shuts down".into());
                    self.postgres.server = Server::Stopping;
                    self.all(|process, outside| process.hint(outside, Hint::ServerStopping));
                }
            }
        }
    }

    fn change_synchronous_standby(&mut self) {
        let clock = self.clock;
        let commits = &mut self.postgres.commits;
        if !commits.is_synchronous() {
            // The manual promises nothing until the next check, so all side connections end, which makes one due.
            if self.processes.iter().all(|it| it.cut_off.is_none()) {
                commits.set_synchronous(true);
                self.trace
                    .say(clock, "standby", || "becomes synchronous".into());
                self.all(Process::lose_side);
            }
        } else if self.dice.one_in(8) {
            commits.set_synchronous(false);
            self.trace
                .say(clock, "standby", || "becomes asynchronous".into());
        } else {
            let longest = self.dice.pick(&[SECOND / 4, SECOND, 25 * SECOND]);
            let until = clock + self.dice.between(Duration::ZERO, longest);
            commits.silence_standby(until);
            self.trace
                .say(clock, "standby", || format!("is silent until {until:?}"));
        }
    }

    fn promote_late(&mut self) {
        self.work_for(3 * SECOND);
        // The standby was away for longer than the slot waits.
        if self.dice.one_in(6) {
            self.postgres.catch_up();
            self.insert();
            self.work_for(50 * SECOND);
        }
        if self.dice.one_in(2) {
            self.tidy();
            // The dead letters are resolved before the stream brings the next rows of their keys.
            if self.dice.one_in(2) {
                self.postgres.decoded_to = self.postgres.disk.end;
            }
        }
        (0..self.dice.below(8)).for_each(|_| self.insert());
        self.trace
            .say(self.clock, "standby", || "catches up".into());
        self.postgres.catch_up();
        let time = self.dice.between(Duration::ZERO, 3 * SECOND);
        self.work_for(time);
        if self.dice.one_in(2) {
            self.kill_all();
        }
        self.postgres.decoded_to = u64::MAX;
        self.work_for(5 * SECOND);
        self.fail_over();
    }

    fn work_for(&mut self, time: Duration) {
        let end = self.clock + time;
        while self.clock < end {
            let moved = self.do_all_work();
            self.pass(if moved { 20 * MILLISECOND } else { SECOND / 4 });
        }
    }

    fn fail_over(&mut self) {
        if self.postgres.repeats_alone() {
            let arrived = self.kafka.borrow().arrivals.len();
            self.repeat_cut_at.get_or_insert(arrived);
        }
        self.excuse_lost_resolutions();
        let invisible = self.postgres.commits.invisible();
        self.apply(What::Crash);
        let gone = self.postgres.promote(!self.dice.one_in(3));
        let undone = invisible.range(gone.clone()).copied();
        self.postgres.commits.undo(undone);
        self.trace.say(self.clock, "standby", || {
            format!("is promoted without events {gone:?}")
        });
        let mut kafka = self.kafka.borrow_mut();
        kafka.before_failover = kafka.before_failover.max(gone.end);
        for event in &mut kafka.events[gone] {
            event.is_ignored = true;
        }
    }

    /// Faults end. All that was committed arrives within an hour, or is given up.
    fn finish(&mut self) {
        self.dice = Dice::new(1);
        for topic in &mut self.kafka.borrow_mut().topics {
            topic.state = TopicState::Open;
            topic.leaders.fill(true);
        }
        self.kafka.borrow_mut().coordinator.drops_marker = false;
        self.kafka.borrow_mut().reset_limits();
        self.kafka.borrow_mut().outage.until = Duration::ZERO;
        if let Some(broker) = &self.rabbitmq {
            broker.borrow_mut().heal();
        }
        self.postgres.stalls_until = Duration::ZERO;
        self.commands.are_spared = true;
        self.setup.loses_answers = false;
        self.setup.has_slow_streams = false;
        for process in &mut self.processes {
            process.cut_off = process.cut_off.map(|_| self.clock);
            process.asleep = process.asleep.map(|(_, since)| (self.clock, since));
            if let Phase::Down(_) = process.phase {
                process.phase = Phase::Down(self.clock);
            }
        }
        self.trace.say(self.clock, "all", || "faults end".into());
        let end = self.clock + 3600 * SECOND;
        let mut turns = 0;
        while self.clock < end {
            // A failover slot waits for its standby without a limit if the stream cannot reach the dead letters.
            if self.setup.copier == Copier::Postgres && self.postgres.has_undecodable() {
                self.postgres.follow_past_undecodable();
            }
            let mut moved = self.do_all_work();
            if self.has_failed() {
                return;
            }
            if !moved && self.is_done() {
                return;
            }
            turns += 1;
            if !moved || turns % 100 == 0 {
                moved |= self.tidy();
            }
            if turns > 20_000 {
                self.fault = Some(format!("busy: {}", self.left()));
                return;
            }
            self.pass(if moved { 20 * MILLISECOND } else { SECOND / 2 });
        }
        self.fault = Some(format!("stuck: {}", self.left()));
    }

    /// Lets the brokers and each publisher do all that they can. Returns whether anything happened.
    pub fn do_all_work(&mut self) -> bool {
        let mut moved = match &self.rabbitmq {
            Some(broker) => broker.borrow_mut().finish(&mut self.dice),
            None => self.kafka.borrow_mut().finish(),
        };
        for number in 0..self.processes.len() {
            moved |= self.with(number, Process::finish);
        }
        moved
    }

    /// What should not be left at the end of the quiet hour.
    fn left(&self) -> String {
        let confirmed = self.postgres.confirmed;
        let end = self.postgres.disk.log.last().map_or(0, |last| last.end);
        let letters = self.postgres.disk.letters.rows.iter();
        let letters = letters.filter(|(_, letter)| letter.status.is_open());
        let letters: Vec<_> = letters.map(|(id, letter)| letter.tell(*id)).collect();
        let end = walpost::core::wal::position::Lsn::new(end);
        format!(
            "slot at {confirmed} of {end}, open letters: {}",
            letters.join(", ")
        )
    }
}
