//! The three rules of `core::sink`, checked for any sink against a model of its broker.
//!
//! A new sink implements [`Model`] and calls [`check`] in a test. The suite takes the dispatcher's
//! place: it offers messages in order, withdraws and restarts, while the model disturbs the broker.
//! `SIMULATE_SEED` repeats one run.

use std::{
    collections::HashSet,
    panic::catch_unwind,
    time::{Duration, Instant},
};

use jiff::Timestamp;
use walpost::core::{
    Now,
    ledger::Seq,
    record::{headers::Headers, mapper::Record},
    sink::{Backlog, Class, Fault, LaneId, LaneState, Offer, Report, Retry, Sink, Ticket},
};

use crate::dice::Dice;

/// How long [`check`] tries new seeds.
const CHECK_FOR: Duration = Duration::from_secs(3);

/// Steps of one run with faults, and the most steps that it may need afterwards.
const STEPS: usize = 400;
const STEPS_TO_FINISH: usize = 5000;

/// What is offered. Its payload is its number in decimal digits, counted from 0.
#[derive(Clone, Copy, Debug)]
pub struct Message {
    /// An index into [`Model::DESTINATIONS`].
    pub destination: usize,
    /// An index into [`Model::KEYS`].
    pub key: Option<usize>,
    /// The broker must refuse it for a fault of its own, and must refuse no other message for one.
    pub is_bad: bool,
}

/// A sink's I/O half and its broker.
pub trait Model: Sized {
    type Sink: Sink;

    const DESTINATIONS: &[&str];
    const KEYS: &[&str];

    fn start(now: Now, dice: &mut Dice) -> (Self::Sink, Self);

    /// Announces the next message.
    fn add(&mut self, message: Message);

    /// The sink has accepted a record.
    fn accepted(&mut self, _: &Record<'_>, _: Seq) {}

    fn execute(&mut self, command: <Self::Sink as Sink>::Command);

    /// Does some of the pending work. `clock` is the time since the start.
    fn advance(&mut self, clock: Duration, dice: &mut Dice) -> Vec<<Self::Sink as Sink>::Event>;

    /// Causes or ends one fault under which the sink promises to keep the contract.
    fn disturb(&mut self, dice: &mut Dice);

    /// Ends all faults, except that bad messages stay bad.
    fn heal(&mut self);

    /// Returns the numbers of the messages that became visible since the last call, in order.
    fn take_visible(&mut self) -> Vec<usize>;
}

/// Fails, naming the seed, if the sink breaks a rule in a few seconds of random runs.
pub fn check<M: Model>() {
    let one = crate::number("SIMULATE_SEED");
    let first = one.unwrap_or_else(|| u64::from(std::process::id()) * 1_000_000);
    let began = Instant::now();
    for seed in first.. {
        let result = catch_unwind(|| run::<M>(seed, |_| {}));
        if let Err(fault) = result.unwrap_or_else(|_| Err("a panic".into())) {
            // Another test may have silenced the panic hook.
            eprintln!("{fault}\nagain: SIMULATE_SEED={seed} cargo test --test sim contract");
            panic!("{} breaks the contract", M::Sink::NAME);
        }
        if one.is_some() || began.elapsed() >= CHECK_FOR {
            return eprintln!("{} runs from seed {first} on", seed - first + 1);
        }
    }
}

/// Fails unless some run breaks this rule first.
#[track_caller]
pub fn assert_breaks<M: Model>(rule: &str, tamper: fn(&mut Vec<Report>)) {
    let fault = (0..1000).find_map(|seed| run::<M>(seed, tamper).err());
    let fault = fault.expect("a broken rule");
    assert!(fault.starts_with(rule), "{fault}");
}

/// Returns the first rule that is broken. `tamper` changes the sink's reports, to test the suite.
fn run<M: Model>(seed: u64, tamper: fn(&mut Vec<Report>)) -> Result<(), String> {
    let mut run = Run::<M>::new(seed, tamper);
    for _ in 0..STEPS {
        let mut pause = Duration::from_millis(20);
        match run.dice.below(100) {
            0..25 => run.add(),
            25..31 => run.model.disturb(&mut run.dice),
            31..35 => pause = Duration::from_secs(run.dice.pick(&[1, 5, 30])),
            35..38 => run.model.heal(),
            38 => run.sink.withdraw(),
            39 => run.restart(),
            40..46 => run
                .sink
                .set_lag(Duration::from_secs(run.dice.pick(&[0, 60]))),
            _ => {}
        }
        run.step(pause)?;
    }
    run.model.heal();
    for _ in 0..STEPS_TO_FINISH {
        run.step(Duration::from_millis(500))?;
        if run.entries.open_rows() == 0 && run.in_flight.is_empty() {
            return Ok(());
        }
    }
    Err(match run.in_flight.iter().next() {
        Some(seq) => format!("rule 1: {seq:?} is never reported"),
        None => format!("stuck: {} are never taken", run.entries.open_rows()),
    })
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Waiting,
    InSink,
    Durable,
    Refused,
}

struct Entry {
    message: Message,
    /// Changes with each restart.
    seq: Seq,
    state: State,
    isolate: bool,
    is_redelivery: bool,
    is_visible: bool,
}

impl Entry {
    fn is_open(&self) -> bool {
        matches!(self.state, State::Waiting | State::InSink)
    }
}

/// All messages, by their numbers.
struct Entries(Vec<Entry>);

impl Entries {
    /// Returns the number of an earlier message with the same key for which `is_it` holds.
    fn earlier(&self, number: usize, is_it: impl Fn(&Entry) -> bool) -> Option<usize> {
        let place = |entry: &Entry| Some((entry.message.destination, entry.message.key?));
        let own = place(&self.0[number])?;
        let mut earlier = self.0[..number].iter();
        earlier.position(|entry| place(entry) == Some(own) && is_it(entry))
    }

    /// Checks rule 2.
    fn refuse(&mut self, number: usize, fault: &Fault) -> Result<(), String> {
        let entry = &mut self.0[number];
        entry.state = State::Refused;
        match fault.class {
            Class::Event if entry.message.is_bad => Ok(()),
            Class::Transient if entry.is_redelivery => Ok(()),
            _ => Err(format!("rule 2: {number} is refused with {fault:?}")),
        }
    }
}

impl Backlog for Entries {
    fn name(&self, _: Seq, _: i32) -> Option<walpost::core::receipt::Run> {
        None
    }

    fn read_to(&self) -> walpost::core::wal::position::Lsn {
        Default::default()
    }

    fn open_rows(&self) -> usize {
        self.0.iter().filter(|entry| entry.is_open()).count()
    }

    fn waiting(&self, lane: LaneId) -> usize {
        let waiting = self.0.iter().filter(|entry| entry.state == State::Waiting);
        waiting
            .filter(|entry| entry.message.destination == lane.index())
            .count()
    }

    fn is_needed(&self, lane: LaneId) -> bool {
        self.waiting(lane) > 0
    }
}

struct Run<M: Model> {
    sink: M::Sink,
    model: M,
    dice: Dice,
    tamper: fn(&mut Vec<Report>),
    began: Instant,
    now: Now,
    entries: Entries,
    lanes: Vec<LaneState>,
    last_seq: Seq,
    /// Accepted and not reported, also before a restart.
    in_flight: HashSet<Seq>,
}

impl<M: Model> Run<M> {
    fn new(seed: u64, tamper: fn(&mut Vec<Report>)) -> Self {
        let mut dice = Dice::new(seed);
        let now = Now {
            instant: Instant::now(),
            time: Timestamp::UNIX_EPOCH,
        };
        let (mut sink, model) = M::start(now, &mut dice);
        for (index, name) in M::DESTINATIONS.iter().enumerate() {
            sink.add_lane(LaneId::new(index), name);
        }
        Run {
            sink,
            model,
            dice,
            tamper,
            began: now.instant,
            now,
            entries: Entries(Vec::new()),
            lanes: vec![LaneState::Unknown; M::DESTINATIONS.len()],
            last_seq: Seq(0),
            in_flight: HashSet::new(),
        }
    }

    /// Adds a few messages for one destination, so that they can share a batch.
    fn add(&mut self) {
        let dice = &mut self.dice;
        let destination = dice.below(M::DESTINATIONS.len());
        for _ in 0..=dice.below(3) {
            let message = Message {
                destination,
                key: dice.below_or_none(M::KEYS.len(), 8),
                is_bad: dice.one_in(40),
            };
            self.model.add(message);
            self.last_seq = self.last_seq.next();
            let is_redelivery = dice.one_in(40);
            self.entries.0.push(Entry {
                message,
                seq: self.last_seq,
                state: State::Waiting,
                isolate: is_redelivery,
                is_redelivery,
                is_visible: false,
            });
        }
    }

    /// Begins a new stream, which reads the open messages again.
    fn restart(&mut self) {
        self.sink.restart();
        for entry in self.entries.0.iter_mut().filter(|entry| entry.is_open()) {
            self.last_seq = self.last_seq.next();
            (entry.seq, entry.state) = (self.last_seq, State::Waiting);
            entry.isolate = entry.is_redelivery;
        }
    }

    /// One turn of the engine, and what the broker does in the pause after it.
    fn step(&mut self, pause: Duration) -> Result<(), String> {
        self.offer()?;
        let (mut reports, mut commands) = (Vec::new(), Vec::new());
        self.sink
            .poll(self.now, &self.entries, &mut reports, &mut commands);
        for command in commands {
            self.model.execute(command);
        }
        self.now.instant += pause;
        self.sink.tick(self.now, &self.entries, &mut reports);
        self.apply(&mut reports)?;
        let clock = self.now.instant - self.began;
        let events = self.model.advance(clock, &mut self.dice);
        for number in self.model.take_visible() {
            self.on_visible(number)?;
        }
        for event in events {
            self.sink
                .handle(self.now, event, &self.entries, &mut reports);
            self.apply(&mut reports)?;
        }
        Ok(())
    }

    /// Offers the waiting messages of each lane in order, until that lane is busy.
    fn offer(&mut self) -> Result<(), String> {
        let is_open = |state: &LaneState| matches!(state, LaneState::Open | LaneState::Trial);
        let mut may_offer: Vec<_> = self.lanes.iter().map(is_open).collect();
        for number in 0..self.entries.0.len() {
            let entry = &mut self.entries.0[number];
            let destination = entry.message.destination;
            if entry.state != State::Waiting || !may_offer[destination] {
                continue;
            }
            let lane = LaneId::new(destination);
            if !self.sink.is_ready() || !self.sink.is_lane_ready(lane) {
                may_offer[destination] = false;
                continue;
            }
            let payload = format!("{number:04}");
            let mut record = Record {
                topic: M::DESTINATIONS[destination],
                key: entry.message.key.map(|key| M::KEYS[key].as_bytes()),
                headers: &mut Headers::default(),
                timestamp: 0,
                partition: None,
                payload: Some(payload.as_bytes()),
            };
            let ticket = Ticket {
                seq: entry.seq,
                lane,
                isolate: entry.isolate,
                is_redelivery: entry.is_redelivery,
                giant_payload: None,
            };
            match self.sink.offer(self.now, &mut record, ticket) {
                Offer::Accepted => {
                    entry.state = State::InSink;
                    self.in_flight.insert(entry.seq);
                    self.model.accepted(&record, entry.seq);
                }
                Offer::LaneBusy => may_offer[destination] = false,
                Offer::SinkFull => break,
                Offer::LaneChanged(state) => {
                    (self.lanes[destination], may_offer[destination]) = (state, false);
                }
                Offer::Refused(fault) => self.entries.refuse(number, &fault)?,
            }
        }
        Ok(())
    }

    /// Checks the first half of rule 3. A refusal that was reported before lets later messages pass.
    fn on_visible(&mut self, number: usize) -> Result<(), String> {
        self.entries.0[number].is_visible = true;
        let is_missing = |entry: &Entry| !entry.is_visible && entry.state != State::Refused;
        match self.entries.earlier(number, is_missing) {
            Some(earlier) => Err(format!("rule 3: {number} is visible before {earlier}")),
            None => Ok(()),
        }
    }

    fn apply(&mut self, reports: &mut Vec<Report>) -> Result<(), String> {
        (self.tamper)(reports);
        for report in reports.drain(..) {
            match report {
                Report::Durable(seq)
                | Report::Refused { seq, .. }
                | Report::Returned { seq, .. } => {
                    if !self.in_flight.remove(&seq) {
                        return Err(format!(
                            "rule 1: {report:?} of a record that is not in flight"
                        ));
                    }
                    // No message has the number of a record from before a restart.
                    if let Some(number) = self.entries.0.iter().position(|entry| entry.seq == seq) {
                        self.on_outcome(number, &report)?;
                    }
                }
                Report::Lane { lane, state, .. } => self.lanes[lane.index()] = state,
                Report::ClearIsolation => {
                    for entry in &mut self.entries.0 {
                        entry.isolate &= entry.is_redelivery;
                    }
                }
                // Each turn begins with the oldest message anyway.
                Report::Rewind | Report::Failed(_) => {}
            }
        }
        Ok(())
    }

    fn on_outcome(&mut self, number: usize, report: &Report) -> Result<(), String> {
        let entry = &mut self.entries.0[number];
        match report {
            Report::Refused { fault, .. } => return self.entries.refuse(number, fault),
            Report::Returned { retry, isolate, .. } => {
                (entry.state, entry.isolate) = (State::Waiting, *isolate);
                if *retry == Retry::AfterRewind && self.sink.is_ready() {
                    return Err(format!(
                        "rule 3: later messages can pass the returned {number}"
                    ));
                }
            }
            _ if !entry.is_visible => return Err(format!("lost: {number} is reported as durable")),
            _ => {
                entry.state = State::Durable;
                let is_returned = |entry: &Entry| entry.state == State::Waiting;
                if let Some(earlier) = self.entries.earlier(number, is_returned) {
                    return Err(format!(
                        "rule 3: {number} is durable behind the returned {earlier}"
                    ));
                }
            }
        }
        Ok(())
    }
}
