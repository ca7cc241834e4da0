//! One lane a topic: what a topic's next row may do, whatever other topics do. No socket, no clock.
//!
//! | lane | rows of the topic | until |
//! |---|---|---|
//! | asking | wait | the brokers say that the topic exists, and what its settings are |
//! | flowing | go into the main producer, in batches | a record is refused, or the topic is closed |
//! | careful | a suspect goes alone, through the second producer | the second producer reports it |
//! | closed | wait | the brokers say that the topic exists and may be written to |
//! | on trial | go alone | a record is delivered, or is refused and closes the topic again |
//!
//! A trial follows a refusal that the metadata does not explain, such as an unsupported compression.
//!
//! The two producers never have records of one topic at the same time, of whatever stream: otherwise an
//! old record could land behind newer ones.
//!
//! One wait is common to all lanes. A refusal ends the main producer, and the next one begins when the old one has reported
//! each record: what it had not sent at once, a request on the wire when it is answered or its connection ends.
//! After a backfill all topics wait once more: the publisher reads no new row until the repeated rows are done.

use std::{
    collections::{HashMap, VecDeque},
    time::{Duration, Instant},
};

use crate::core::{
    Now,
    ledger::Seq,
    record::mapper::{Record, stamp},
    send::{outcomes::Source, unavailable::Unavailable},
    sink::kafka::{
        partition_health::Health,
        partitioner::Partitioner,
        partitions::{Partitions, STALLED_AFTER, Stall},
        topic_settings::{Limit, TopicSettings, Window},
    },
};

/// What the brokers say of a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    pub state: TopicState,
    /// How many partitions it has; 0 when unknown.
    pub partitions: usize,
    /// Of each of them, as far as known.
    pub health: Vec<Health>,
}

impl Answer {
    pub fn new(state: TopicState, partitions: usize) -> Self {
        Answer {
            state,
            partitions,
            health: Vec::new(),
        }
    }
}

/// What is known of a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TopicState {
    /// Not answered yet. Unasked isn't missing.
    Unasked,
    Open,
    /// The brokers don't know it.
    Missing,
    /// We may not write to it, or not even see it.
    Denied,
    /// Its brokers don't take records like ours.
    Unsupported,
}

impl TopicState {
    /// Whether the topic refuses records although it may exist.
    pub fn refuses_records(&self) -> bool {
        matches!(self, TopicState::Denied | TopicState::Unsupported)
    }
}

/// Every record has the time of its sending.
const SENDING: Window = Window { past: 0, future: 0 };

/// How long a limit is believed without asking again: it may be changed.
const LIMIT_HOLDS: Duration = Duration::from_secs(60);

/// A limit that an error names is no older: an operator may just have raised it.
const LIMIT_IS_FRESH: Duration = Duration::from_secs(1);

/// Records without a key avoid partitions that accept none, so their topic is asked about this often.
const HEALTH_HOLDS: Duration = Duration::from_secs(10);

/// How long a topic is believed to lack a partition. Questions come no more often.
const COUNT_HOLDS: Duration = Duration::from_secs(5);

/// How long the brokers are asked about a missing topic for which no event waits.
const MISSED_FOR: Duration = Duration::from_secs(600);

/// How long a refusal that the metadata does not explain keeps its topic closed.
pub const TRIAL_AFTER: Duration = Duration::from_secs(30);

/// Up to this number of topics, comparing their names is faster than hashing one.
const FEW: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Question {
    None,
    /// To be asked.
    Wanted,
    Asked,
}

/// Where the next row of a topic goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// Into the main producer.
    Main,
    /// Into the second producer, as the topic's only record.
    Alone,
    /// Nowhere yet: a report or an answer comes first.
    Waits,
    /// The topic takes no records.
    Closed,
}

#[derive(Debug)]
pub struct Topic {
    pub name: Box<str>,
    pub state: TopicState,
    /// Its rows that are in no producer, in commit order. A newer row goes behind them.
    pub waiting: VecDeque<Seq>,
    /// Letters that go alone. One at a time stands among the waiting rows, so that rows between them are
    /// not held up by all.
    letters_alone: VecDeque<Seq>,
    /// The one that stands there, or is on its way.
    letter_in_line: Option<Seq>,
    /// Its records in the main producer, those of older streams included.
    in_main: usize,
    /// Its record in the second producer, likewise.
    pub alone: Option<Seq>,
    pub unavailable: Unavailable,
    /// When a refused record closed the topic. Cleared by a delivery, or by metadata that explains the refusal.
    refused_at: Option<Instant>,
    partitions: Partitions,
    /// When the brokers last told how many partitions there are.
    counted: Option<Instant>,
    /// When the last question about it ended, with or without an answer.
    asked: Option<Instant>,
    /// The newest row of a batch that was refused for its size.
    oversized: Option<Seq>,
    /// Since when its rows wait for the topic itself.
    pub since: Option<Now>,
    /// Since when it is answered as closed without a break.
    pub closed_since: Option<Now>,
    /// It has dead letters for being closed: while it stays so, its new rows become letters at once.
    pub has_letters: bool,
    /// How many of them there are, about.
    pub letters: u64,
    /// A letter waits for its first answer.
    pub wanted: bool,
    /// What its records may weigh, asked for before the first one and again once one was too large.
    pub limit: Limit,
    /// Which times its records may have, known with the limit.
    pub window: Window,
    limit_question: Question,
    limit_asked: Option<Instant>,
    limit_answered: Option<Instant>,
    /// Its records wait for the next answer.
    awaits_limit: bool,
    min_in_sync: Option<usize>,
}

impl Topic {
    /// Records may be enqueued behind those that wait.
    fn is_open(&self) -> bool {
        self.state == TopicState::Open
    }

    /// Whether the topic was opened by time alone, and has accepted no record yet.
    pub fn is_on_trial(&self) -> bool {
        self.is_open() && self.refused_at.is_some()
    }

    /// Its first answers are awaited: whether it is there, and its settings.
    pub fn is_unasked(&self) -> bool {
        let awaits_limit = self.awaits_limit || self.limit == Limit::Unasked;
        self.state == TopicState::Unasked || (self.is_open() && awaits_limit)
    }

    /// The partition that has acknowledged none of its records for longest, if that is a while.
    pub fn stall(&self, now: Instant) -> Option<Stall<'_>> {
        let has_records = self.in_main > 0 || self.alone.is_some();
        has_records.then(|| self.partitions.stall(now))?
    }

    /// Why a partition is stalled for `least`, once the brokers have answered since it began.
    pub fn stall_reason(&self, now: Instant, least: Duration) -> Option<String> {
        let stall = self.stall(now)?;
        let is_known = self.counted > Some(stall.since);
        let lasts = now.saturating_duration_since(stall.since) >= least;
        let health = stall.health.filter(|_| is_known && lasts)?;
        let (partition, reason) = (stall.partition, health.reason(self.min_in_sync));
        Some(format!(
            "partition {partition} of topic {}: {reason}",
            self.name
        ))
    }

    /// Its rows wait for an acknowledgement, or for their turn to get one.
    pub fn awaits_acknowledgement(&self) -> bool {
        !self.is_closed() && (self.in_main > 0 || self.alone.is_some() || !self.waiting.is_empty())
    }

    /// What is known of its partitions is too old. `refresh`: for how long their number is believed.
    fn is_due(&self, now: Instant, refresh: Duration) -> bool {
        let Some(asked) = self.asked.filter(|_| self.is_open()) else {
            return false;
        };
        let age = now.saturating_duration_since(asked);
        age >= refresh
            || (age >= HEALTH_HOLDS && self.partitions.chosen_at() >= Some(asked))
            || (age >= STALLED_AFTER && self.stall(now).is_some())
    }

    /// Missing, or it refuses our records.
    pub fn is_closed(&self) -> bool {
        self.state == TopicState::Missing || self.state.refuses_records()
    }

    /// Rows or letters wait for it.
    fn is_needed(&self) -> bool {
        !self.waiting.is_empty()
            || !self.letters_alone.is_empty()
            || self.has_letters
            || self.wanted
    }

    /// Chooses the producer of the topic's next record.
    pub fn way(&self, is_suspect: bool) -> Way {
        let is_empty = (self.in_main == 0 && self.alone.is_none())
            || crate::faults::is_on(crate::faults::ALONE_IN_COMPANY);
        // A refusal would end the main producer, and delay all topics.
        let goes_alone = is_suspect || self.is_on_trial();
        if self.is_closed() {
            Way::Closed
        } else if self.is_unasked() {
            Way::Waits
        } else if goes_alone && is_empty {
            Way::Alone
        } else if goes_alone || self.alone.is_some() {
            Way::Waits
        } else {
            Way::Main
        }
    }

    /// What a person is told.
    pub fn reason(&self) -> &'static str {
        match self.state {
            TopicState::Unasked => "the brokers have not answered yet",
            TopicState::Open => "its rows are being sent",
            TopicState::Missing => "the topic does not exist",
            TopicState::Denied => "not authorised to write to the topic",
            TopicState::Unsupported => {
                "the topic's brokers refuse records of this format; the usual cause is compression: set \"compression.type\" in \
                 kafka.properties to \"none\" or to a type that they support"
            }
        }
    }
}

/// The topics that rows were routed to, numbered in the order of their first row.
#[derive(Debug)]
pub struct Topics {
    partitioner: Partitioner,
    topics: Vec<Topic>,
    numbers: HashMap<Box<str>, usize>,
    /// Topics with dead letters that take records again.
    opened: Vec<Box<str>>,
}

impl Topics {
    pub fn new(partitioner: Partitioner) -> Self {
        Topics {
            partitioner,
            topics: Vec::new(),
            numbers: HashMap::new(),
            opened: Vec::new(),
        }
    }

    /// The topic's number; nothing is allocated for a known one.
    pub fn number(&mut self, name: &str) -> usize {
        let known = match self.topics.len() <= FEW {
            true => self.topics.iter().position(|topic| *topic.name == *name),
            false => self.numbers.get(name).copied(),
        };
        if let Some(number) = known {
            return number;
        }
        let number = self.topics.len();
        let state = TopicState::Unasked;
        let name: Box<str> = name.into();
        self.topics.push(Topic {
            name: name.clone(),
            state,
            waiting: VecDeque::new(),
            letters_alone: VecDeque::new(),
            letter_in_line: None,
            in_main: 0,
            alone: None,
            unavailable: Unavailable::default(),
            refused_at: None,
            partitions: Partitions::default(),
            counted: None,
            asked: None,
            oversized: None,
            since: None,
            closed_since: None,
            has_letters: false,
            letters: 0,
            wanted: false,
            limit: Limit::Unasked,
            window: Window::default(),
            limit_question: Question::Wanted,
            limit_asked: None,
            limit_answered: None,
            awaits_limit: false,
            min_in_sync: None,
        });
        self.numbers.insert(name, number);
        number
    }

    pub fn get(&self, number: usize) -> &Topic {
        &self.topics[number]
    }

    pub fn len(&self) -> usize {
        self.topics.len()
    }

    pub fn is_empty(&self) -> bool {
        self.topics.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = (usize, &Topic)> {
        self.topics.iter().enumerate()
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Topic> {
        self.topics.iter_mut()
    }

    /// Whether the topic has the partition that a row names; `None`: the brokers have to be asked
    /// first, as there may be more partitions by now.
    pub fn has_partition(&self, number: usize, named: i32, now: Instant) -> Option<bool> {
        let topic = &self.topics[number];
        let is_there = usize::try_from(named).is_ok_and(|named| named < topic.partitions.count());
        let is_fresh = |counted: Instant| now.saturating_duration_since(counted) <= COUNT_HOLDS;
        (is_there || topic.counted.is_some_and(is_fresh)).then_some(is_there)
    }

    /// How many partitions the topic has.
    pub fn partitions(&self, number: usize) -> usize {
        self.topics[number].partitions.count()
    }

    /// Notes what the brokers say of its partitions.
    pub fn describe(
        &mut self,
        number: usize,
        partitions: usize,
        health: Vec<Health>,
        now: Instant,
    ) {
        self.asked(number, now);
        if partitions == 0 {
            return;
        }
        let topic = &mut self.topics[number];
        topic.partitions.describe(partitions, health);
        topic.counted = Some(now);
        let health = topic.stall(now).and_then(|stall| stall.health);
        if health.is_some_and(Health::is_under_replicated) {
            self.want_limit(number, now);
        }
    }

    /// A question about it has ended, perhaps without an answer.
    pub fn asked(&mut self, number: usize, now: Instant) {
        self.topics[number].asked = Some(now);
    }

    /// Chooses the partition of a record that is sent now to an open topic.
    pub fn choose(&mut self, number: usize, record: &Record<'_>, now: Instant) -> usize {
        let fixed = self.partition(number, record.key, record.partition);
        let (topic, linger) = (&mut self.topics[number], self.partitioner.linger);
        fixed.unwrap_or_else(|| topic.partitions.choose(now, linger, topic.min_in_sync))
    }

    /// Where a row goes, as far as that follows from its key or its own choice.
    pub fn partition(
        &self,
        number: usize,
        key: Option<&[u8]>,
        chosen: Option<i32>,
    ) -> Option<usize> {
        match chosen {
            Some(partition) => usize::try_from(partition).ok(),
            None => self.partitioner.partition(key, self.partitions(number)),
        }
    }

    /// Whether the next record of a partition that knows nothing of the producer waits for the first one.
    pub fn is_blocked(&self, number: usize, partition: usize) -> bool {
        !crate::faults::is_on(crate::faults::TRUST_BROKERS)
            && !self.topics[number].partitions.accepts_more(partition)
    }

    /// Lets a row wait behind the others of its topic.
    pub fn wait(&mut self, number: usize, seq: Seq, now: Now) {
        let topic = &mut self.topics[number];
        if !topic.is_open() {
            topic.since.get_or_insert(now);
        }
        topic.waiting.push_back(seq);
    }

    /// Gives a row back its place before the others of its topic.
    pub fn wait_first(&mut self, number: usize, seq: Seq) {
        self.topics[number].waiting.push_front(seq);
    }

    /// A letter that goes alone, once those before it are done with.
    pub fn wait_alone(&mut self, number: usize, seq: Seq) {
        self.topics[number].letters_alone.push_back(seq);
    }

    /// The next letter that goes alone takes its place behind the waiting rows. `is_done`: whether the last
    /// one is.
    pub fn line_up(&mut self, number: usize, is_done: impl Fn(Seq) -> bool) {
        let topic = &mut self.topics[number];
        topic.letter_in_line.take_if(|seq| is_done(*seq));
        if topic.letter_in_line.is_none() {
            topic.letter_in_line = topic.letters_alone.pop_front();
            topic.waiting.extend(topic.letter_in_line);
        }
    }

    /// Topics with rows or letters that may have a way now.
    pub fn is_waiting(&self, number: usize) -> bool {
        let topic = &self.topics[number];
        let is_stuck = topic.is_unasked() || topic.is_closed() || topic.alone.is_some();
        !is_stuck && (!topic.waiting.is_empty() || !topic.letters_alone.is_empty())
    }

    /// A record went into the main producer.
    pub fn enqueued(&mut self, number: usize, partition: usize, seq: Seq, now: Instant) {
        let topic = &mut self.topics[number];
        topic.in_main += 1;
        topic.partitions.sent(partition, now);
        topic.partitions.enqueued(partition, seq);
    }

    /// A record went into the second producer.
    pub fn sent_alone(&mut self, number: usize, partition: usize, seq: Seq, now: Instant) {
        let topic = &mut self.topics[number];
        topic.unavailable.begin(now);
        topic.alone = Some(seq);
        topic.partitions.sent(partition, now);
    }

    /// A producer told what became of one of them.
    pub fn reported(&mut self, number: usize, source: Source, partition: i32, now: Instant) {
        let topic = &mut self.topics[number];
        match source {
            Source::Main => topic.in_main -= 1,
            Source::Probe => topic.alone = None,
        }
        topic.partitions.reported(index(partition), now);
    }

    /// The main producer delivered one of them to this partition.
    pub fn delivered(&mut self, number: usize, partition: i32, seq: Seq) {
        let topic = &mut self.topics[number];
        topic.unavailable.accepts(partition);
        topic.partitions.delivered(index(partition), seq);
    }

    /// The main producer did not deliver an open row, and ends.
    pub fn failed(&mut self, number: usize, partition: i32, seq: Seq) {
        self.topics[number].partitions.failed(index(partition), seq);
    }

    /// An earlier record of this partition will be sent again.
    pub fn is_behind_failure(&self, number: usize, partition: i32, seq: Seq) -> bool {
        let partitions = &self.topics[number].partitions;
        partitions.is_behind_failure(index(partition), seq)
    }

    /// The second producer delivered its record to this partition.
    pub fn accepts(&mut self, number: usize, partition: i32) {
        self.topics[number].unavailable.accepts(partition);
    }

    /// `true`: a record that went alone came back because its partition accepted none for too long.
    pub fn gave_up(&mut self, number: usize, partition: i32, now: Instant) -> bool {
        let unavailable = &mut self.topics[number].unavailable;
        let gave_up = unavailable.is_given_up();
        if gave_up {
            unavailable.add(partition, now);
        }
        gave_up
    }

    /// A row was refused in a batch that was too large.
    pub fn refused_for_size(&mut self, number: usize, seq: Seq) {
        let topic = &mut self.topics[number];
        topic.oversized = topic.oversized.max(Some(seq));
    }

    /// A record was too large by itself, which explains its batch.
    pub fn explain_size(&mut self, number: usize) {
        self.topics[number].oversized = None;
    }

    /// `true`: this was the last record of a batch that was too large, and none of them was so alone.
    pub fn clears_size(&mut self, number: usize, seq: Seq) -> bool {
        let topic = &mut self.topics[number];
        topic.oversized.take_if(|last| *last <= seq).is_some()
    }

    /// A new producer, or one that the brokers may have forgotten: they know nothing of it.
    pub fn cool(&mut self) {
        for topic in &mut self.topics {
            topic.partitions.cool();
            // They may have been changed, or were not answered.
            if topic.limit_question == Question::None {
                topic.limit_question = Question::Wanted;
            }
        }
    }

    /// No report will come for a row that is open now: a new producer or a new stream.
    pub fn forget_rows(&mut self) {
        for topic in &mut self.topics {
            topic.partitions.forget_rows();
        }
    }

    /// No batch was too large, as far as known.
    pub fn forget_sizes(&mut self) {
        for topic in &mut self.topics {
            topic.oversized = None;
        }
    }

    /// Applies the state that the metadata gives, and returns whether it is a change.
    pub fn on_metadata(&mut self, number: usize, state: TopicState, now: Instant) -> bool {
        let topic = &mut self.topics[number];
        if state != TopicState::Open {
            topic.refused_at = None;
        }
        let is_recent = |at: Instant| now.saturating_duration_since(at) < TRIAL_AFTER;
        !topic.refused_at.is_some_and(is_recent) && self.answer(number, state)
    }

    /// Sets the topic's state, and returns whether it is a change.
    pub fn answer(&mut self, number: usize, state: TopicState) -> bool {
        let topic = &mut self.topics[number];
        let news = std::mem::replace(&mut topic.state, state) != topic.state;
        topic.wanted = false;
        if topic.is_open() && !topic.is_on_trial() {
            topic.since = None;
            if std::mem::take(&mut topic.has_letters) {
                self.opened.push(topic.name.clone());
            }
        }
        news
    }

    /// Ends the topic's trial, if there is one, because a record that went alone was delivered.
    pub fn end_trial(&mut self, number: usize) {
        let topic = &mut self.topics[number];
        if topic.refused_at.take().is_some() && topic.is_open() {
            self.answer(number, TopicState::Open);
        }
    }

    /// Closes the topic because a record failed for its state. Only metadata opens a topic that refuses records.
    pub fn close(&mut self, number: usize, state: TopicState, now: Instant) {
        let topic = &mut self.topics[number];
        if !topic.state.refuses_records() {
            if state.refuses_records() {
                topic.refused_at = Some(now);
            }
            self.answer(number, state);
        }
    }

    /// Has this many dead letters for being closed.
    pub fn set_letters(&mut self, number: usize, letters: u64) {
        let topic = &mut self.topics[number];
        (topic.has_letters, topic.letters) = (true, letters);
    }

    /// Only these have dead letters for being closed, and this many; rows of the others wait again.
    pub fn keep_letters(&mut self, closed: &[(String, u64)]) {
        for topic in self.topics.iter_mut().filter(|topic| topic.has_letters) {
            let found = closed.iter().find(|(name, _)| **name == *topic.name);
            topic.letters = found.map_or(0, |(_, letters)| *letters);
            topic.has_letters = found.is_some();
        }
    }

    /// It refused a record for its time, though its settings are not known to: from now on its records
    /// have the time of their sending.
    pub fn refuses_times(&mut self, number: usize) {
        self.topics[number].window = SENDING;
    }

    /// A record whose time the topic would refuse, or delete before its consumers have read it, gets
    /// the time of its sending: `true`.
    pub fn stamp(&self, number: usize, record: &mut Record<'_>, now: jiff::Timestamp) -> bool {
        let window = self.topics[number].window;
        let held = window.holds(record.timestamp, now.as_millisecond());
        if !held {
            stamp(record, now);
        }
        !held
    }

    /// A letter waits for the topic's first answer.
    pub fn want(&mut self, number: usize) {
        self.topics[number].wanted = true;
    }

    /// A record of it was too large, or its settings may explain a stall.
    pub fn want_limit(&mut self, number: usize, now: Instant) {
        let topic = &mut self.topics[number];
        let is_old = |asked: Instant| now.saturating_duration_since(asked) >= LIMIT_HOLDS;
        if topic.limit_question == Question::None && topic.limit_asked.is_none_or(is_old) {
            topic.limit_question = Question::Wanted;
            topic.limit_asked = Some(now);
        }
    }

    /// A record is too large for a limit that is known. `true`: it waits for a new answer, so that its error has today's
    /// numbers.
    pub fn renews_limit(&mut self, number: usize, now: Instant) -> bool {
        let topic = &mut self.topics[number];
        let is_old = |at: Instant| now.saturating_duration_since(at) > LIMIT_IS_FRESH;
        let is_known = topic.is_open() && topic.limit.known().is_some();
        topic.awaits_limit = is_known && topic.limit_answered.is_some_and(is_old);
        if topic.awaits_limit && topic.limit_question == Question::None {
            topic.limit_question = Question::Wanted;
        }
        topic.awaits_limit
    }

    /// The next topic to ask for its settings. One that isn't there has none.
    pub fn take_wanted_limit(&mut self) -> Option<usize> {
        let is_wanted = |topic: &Topic| topic.limit_question == Question::Wanted && topic.is_open();
        let number = self.topics.iter().position(is_wanted)?;
        self.topics[number].limit_question = Question::Asked;
        Some(number)
    }

    pub fn limited(&mut self, number: usize, settings: TopicSettings, now: Instant) {
        let topic = &mut self.topics[number];
        topic.limit_question = Question::None;
        (topic.limit_answered, topic.awaits_limit) = (Some(now), false);
        // A question without an answer takes back nothing that is known.
        if settings.limit == Limit::Unknown && topic.limit != Limit::Unasked {
            return;
        }
        (topic.limit, topic.min_in_sync) = (settings.limit, settings.min_in_sync);
        // A topic that refused a record for its time would do so again.
        if topic.window != SENDING {
            topic.window = settings.window;
        }
    }

    /// The smallest limit that is known, in bytes.
    pub fn smallest_limit(&self) -> Option<u32> {
        let known = self.topics.iter().filter_map(|topic| match topic.limit {
            Limit::Known { bytes, .. } => Some(bytes),
            _ => None,
        });
        known.min()
    }

    /// Notes how long topics are closed without a break.
    pub fn monitor_closed(&mut self, now: Now) {
        for topic in &mut self.topics {
            // Its next event asks again, as for a new topic.
            let is_old = |since: Now| now.since(since.instant) >= MISSED_FOR;
            if topic.state == TopicState::Missing
                && !topic.is_needed()
                && topic.closed_since.is_some_and(is_old)
            {
                topic.state = TopicState::Unasked;
            }
            // A failed trial must not restart these times, or the rows would wait without limit.
            let is_closed = topic.is_closed() || topic.is_on_trial();
            topic.closed_since = is_closed.then(|| topic.closed_since.unwrap_or(now));
            let has_rows = !topic.waiting.is_empty() || (is_closed && topic.alone.is_some());
            let waits = has_rows && (is_closed || !topic.is_open());
            topic.since = waits.then(|| topic.since.unwrap_or(now));
        }
    }

    /// The next topic whose letters are due now.
    pub fn take_opened(&mut self) -> Option<Box<str>> {
        self.opened.pop()
    }

    /// Rows that wait at closed topics.
    pub fn waiting_closed(&self) -> usize {
        let closed = self.topics.iter().filter(|topic| topic.is_closed());
        closed.map(|topic| topic.waiting.len()).sum()
    }

    /// Rows that are not sent leave the lane in no order.
    pub fn take_waiting(&mut self, number: usize, mut takes: impl FnMut(Seq) -> bool) -> Vec<Seq> {
        let topic = &mut self.topics[number];
        let mut taken = Vec::new();
        let mut leaves = |seq: &Seq| {
            let leaves = takes(*seq);
            taken.extend(leaves.then_some(*seq));
            !leaves
        };
        topic.waiting.retain(&mut leaves);
        topic.letters_alone.retain(&mut leaves);
        taken
    }

    pub fn first_waiting(&self, number: usize) -> Option<Seq> {
        self.topics[number].waiting.front().copied()
    }

    /// The first waiting row left.
    pub fn leave(&mut self, number: usize) {
        self.topics[number].waiting.pop_front();
    }

    /// Nothing waits any more: the rows are walked again from the oldest one. How long the topic
    /// has been closed is not forgotten.
    pub fn forget_waiting(&mut self) {
        for topic in &mut self.topics {
            topic.waiting.clear();
            topic.letters_alone.clear();
            topic.letter_in_line = None;
        }
    }

    /// Open topics whose partitions are to be asked about again.
    pub fn to_refresh(&self, now: Instant) -> impl Iterator<Item = (usize, &Topic)> {
        let refresh = self.partitioner.refresh;
        self.iter()
            .filter(move |(_, topic)| topic.is_due(now, refresh))
    }

    /// Topics whose rows wait for an answer, and missing ones: a letter may come due when they are there again.
    pub fn to_ask(&self) -> impl Iterator<Item = (usize, &Topic)> {
        self.iter()
            .filter(|(_, topic)| !topic.is_open() && !topic.name.is_empty())
            .filter(|(_, topic)| topic.is_needed() || topic.state == TopicState::Missing)
    }
}

/// Of a partition in a report. One that is unknown, -1, is none of the topic's.
fn index(partition: i32) -> usize {
    usize::try_from(partition).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topic_lacks_a_partition_only_by_a_new_answer_of_the_brokers() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let mut topics = Topics::new(Partitioner::named("murmur2_random"));
        let topic = topics.number("t");
        topics.describe(topic, 2, Vec::new(), at(100));
        assert_eq!(topics.has_partition(topic, 1, at(9000)), Some(true));
        assert_eq!(topics.has_partition(topic, 2, at(101)), Some(false));
        assert_eq!(topics.has_partition(topic, 2, at(9000)), None);
        topics.describe(topic, 3, Vec::new(), at(9001));
        assert_eq!(topics.has_partition(topic, 2, at(9001)), Some(true));
    }

    #[test]
    fn asking_for_settings_again_takes_back_nothing_that_is_known() {
        let mut topics = Topics::new(Partitioner::named("murmur2_random"));
        let topic = topics.number("t");
        let day = Window { past: 1, future: 1 };
        let known = |bytes| TopicSettings {
            window: day,
            ..TopicSettings::with_limit(bytes)
        };
        topics.limited(topic, known(1), Instant::now());
        topics.limited(topic, TopicSettings::unknown(), Instant::now());
        assert_eq!(topics.get(topic).window, day);
        assert_eq!(topics.smallest_limit(), Some(1));
        topics.refuses_times(topic);
        topics.limited(topic, known(2), Instant::now());
        assert_eq!(topics.get(topic).window, SENDING);
        assert_eq!(topics.smallest_limit(), Some(2));
    }

    #[test]
    fn settings_are_asked_for_again_once_the_producer_is_cold() {
        let mut topics = Topics::new(Partitioner::named("murmur2_random"));
        let topic = topics.number("t");
        topics.answer(topic, TopicState::Open);
        assert_eq!(topics.take_wanted_limit(), Some(topic));
        topics.limited(topic, TopicSettings::unknown(), Instant::now());
        assert_eq!(topics.take_wanted_limit(), None);
        topics.cool();
        assert_eq!(topics.take_wanted_limit(), Some(topic));
        assert!(!topics.get(topic).is_unasked(), "records go on meanwhile");
    }

    #[test]
    fn a_missing_topic_is_asked_about_although_no_row_waits_for_it() {
        let mut topics = Topics::new(Partitioner::named("murmur2_random"));
        let topic = topics.number("t");
        topics.answer(topic, TopicState::Missing);
        assert_eq!(
            topics.to_ask().map(|(number, _)| number).next(),
            Some(topic)
        );
    }

    #[test]
    fn questions_about_a_missing_topic_end_unless_events_wait_for_it() {
        let mut now = Now {
            instant: Instant::now(),
            time: jiff::Timestamp::UNIX_EPOCH,
        };
        let mut topics = Topics::new(Partitioner::named("murmur2_random"));
        let all @ [idle, rows, letters] = ["a", "b", "c"].map(|name| topics.number(name));
        for topic in all {
            topics.answer(topic, TopicState::Missing);
        }
        topics.wait(rows, Seq(1), now);
        topics.set_letters(letters, 1);
        topics.monitor_closed(now);
        now.instant += MISSED_FOR;
        topics.monitor_closed(now);
        let asked = |topics: &Topics| -> Vec<_> { topics.to_ask().map(|(n, _)| n).collect() };
        assert_eq!(asked(&topics), [rows, letters]);
        topics.wait(idle, Seq(2), now);
        assert_eq!(asked(&topics), all);
    }
}
