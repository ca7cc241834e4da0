//! What becomes of events that cannot be published now: dead letters, the rows behind them, and
//! letters on their way out again. [`super::schedule`] says when the table is read and written.

use std::{
    collections::{HashMap, HashSet, VecDeque},
    time::Duration,
};

use super::stored_row::{event_id_of, outbox_name};
use crate::core::{
    Random,
    dead_letter::{
        again::{Cause, Course, Left, Rank, WithDeadLetter},
        circuit_breaker::Guard,
        hold_key::{BATCH, Held, HoldKey},
        model::{Fault, Loaded, NewDeadLetter, Tables, Write},
        rule,
    },
    ledger::{Content, Ledger, Row, RowState, Seq},
    record::{
        mapping::OnPoison,
        relation::Shape,
        row::{Origin, OutboxRow},
        stored::{LogPosition, StoredRecord},
    },
    send::{Enqueue, MAX_HELD_ROWS, Sender, lane::Topic, poison},
    wal::{
        pgoutput::Tuple,
        position::{Lsn, Position},
    },
};

/// Keys named when too many rows are held.
const REPORTED: usize = 3;

/// What is to be written, and whose row it settles.
pub struct Task {
    pub seq: Seq,
    /// The key whose held row it is.
    pub hold_key: Option<HoldKey>,
    pub write: Write,
}

/// How a row that isn't sent goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::core) enum Storing {
    Yes,
    /// The publisher stops there.
    Stop,
}

/// The key whose letters are being taken.
pub(super) struct Asked {
    pub of: HoldKey,
    /// They are the last ones.
    pub last: bool,
    /// A row of the key that failed since comes before them.
    pub revision: u64,
}

/// What an operator did may not be visible to the first poll after it.
const POLLS_FOR_ROOM: u8 = 2;

/// A letter in the ledger.
#[derive(Debug)]
pub(super) struct Flight {
    pub topic: usize,
    /// What it takes of the room for all.
    pub bytes: u64,
    /// The held key that it was taken of.
    pub of: Option<HoldKey>,
}

/// All that is known of dead letters in memory.
pub struct DeadLetterState {
    /// Of the pauses between attempts.
    pub random: Random,
    retry_after: Vec<Duration>,
    pub(super) max_held_rows: u64,
    pub(super) max_bytes: u64,
    /// Letters that are taken at once; twice as many may be in flight.
    pub(super) batch: usize,
    pub(in crate::core) guard: Guard,
    pub(super) generation: i32,
    pub(in crate::core) held: Held,
    pub(super) held_rows: u64,
    /// Rows at these positions are kept already.
    pub(super) known: HashSet<Position>,
    /// Where the log stood once all of them were durable.
    pub known_durable: Lsn,
    /// Events whose rows are left to their letters when they come again.
    with_letter: WithDeadLetter,
    course: Course,
    /// Tables whose letters hold no keys.
    loose: Vec<Box<str>>,
    /// Letters that are in the ledger.
    pub(super) flying: HashMap<i64, Flight>,
    pub(super) tasks: Vec<Task>,
    pub(super) asked: Option<Asked>,
    /// The key whose last letters are to be taken: nothing is read meanwhile.
    pub(super) final_release: Option<HoldKey>,
    /// A letter could not be sent yet, because the stream was not read so far.
    pub(super) poll_again: bool,
    /// Letters are written, and none is sent.
    keeps_only: bool,
    /// The poll under way began when rows had no room already.
    is_polling_for_room: bool,
    /// Rows to be held that find no room, in order.
    overflow: VecDeque<Task>,
    /// For who counts them.
    failures: Vec<(&'static str, String)>,
    /// How often the table must still be polled before there is no hope for room.
    full: Option<u8>,
}

impl DeadLetterState {
    /// `rows` and `bytes` may be in flight.
    pub fn new(
        retry_after: Vec<Duration>,
        max_held_rows: u64,
        guard: Guard,
        rows: usize,
        bytes: u64,
    ) -> Self {
        DeadLetterState {
            random: Random::new(0),
            retry_after,
            max_held_rows,
            max_bytes: bytes / 2,
            batch: (rows / 2).clamp(1, BATCH),
            guard,
            generation: 0,
            held: Held::default(),
            held_rows: 0,
            known: HashSet::new(),
            known_durable: Lsn::ZERO,
            with_letter: WithDeadLetter::default(),
            course: Course::default(),
            loose: Vec::new(),
            flying: HashMap::new(),
            tasks: Vec::new(),
            asked: None,
            final_release: None,
            poll_again: false,
            keeps_only: false,
            is_polling_for_room: false,
            overflow: VecDeque::new(),
            failures: Vec::new(),
            full: None,
        }
    }

    pub(super) fn pause(&mut self, attempt: usize) -> Option<Duration> {
        rule::pause(&self.retry_after, attempt, &mut self.random)
    }

    /// Letters that may still be taken.
    pub(super) fn free(&self) -> usize {
        (2 * self.batch).saturating_sub(self.flying.len())
    }

    /// Whether a topic's letters take as much room as is left, in number or bytes. They may wait for a broker that is
    /// away: letters of other topics still have a way.
    pub(super) fn exceeds_share(&self, bytes_left: u64) -> impl Fn(usize) -> bool + use<> {
        let mut taken = HashMap::<usize, (usize, u64)>::new();
        for letter in self.flying.values() {
            let (letters, bytes) = taken.entry(letter.topic).or_default();
            (*letters, *bytes) = (*letters + 1, *bytes + letter.bytes);
        }
        let free = self.free();
        move |topic| {
            let (letters, bytes) = taken.get(&topic).copied().unwrap_or_default();
            letters >= free || bytes >= bytes_left
        }
    }

    pub(super) fn place(&self, row: &Row) -> LogPosition {
        LogPosition {
            generation: self.generation,
            position: row.position,
        }
    }

    /// The first row in the topic's lane, letters aside.
    pub(super) fn first_waiting(&self, ledger: &Ledger, topic: &Topic) -> Option<LogPosition> {
        let mut rows = topic.waiting.iter().filter_map(|seq| ledger.row(*seq));
        let first = rows.find(|row| row.letter.is_none());
        first.map(|row| self.place(row))
    }

    /// What is to be written next, in order; at most this many.
    pub fn take_tasks(&mut self, most: usize) -> Vec<Task> {
        let count = self.tasks.len().min(most);
        self.tasks.drain(..count).collect()
    }

    /// From now on nothing is released.
    pub fn keep_only(&mut self) {
        self.keeps_only = true;
    }

    pub(super) fn count_failure(&mut self, fault: &Fault) {
        self.failures.push((fault.class, fault.code.clone()));
    }

    /// Class and code of each event that could not be sent since the last call.
    pub fn take_failures(&mut self) -> impl Iterator<Item = (&'static str, String)> {
        self.failures.drain(..)
    }

    /// An operator has seen that too many events failed.
    pub fn forget_failures(&mut self) {
        self.guard.forget();
    }

    pub fn has_tasks(&self) -> bool {
        !self.tasks.is_empty()
    }

    /// What is to be written is of rows alone: those are known in memory until then. What became of a letter
    /// isn't, and the table would show it as it was.
    pub fn has_only_rows(&self) -> bool {
        let is_row = |task: &Task| matches!(task.write, Write::NewDeadLetter(_));
        self.tasks.iter().all(is_row)
    }

    /// A final release would stop reading until many others are written or find room.
    pub(super) fn is_busy(&self) -> bool {
        self.overflows() || self.tasks.len() > self.batch
    }

    pub fn held_keys(&self) -> usize {
        self.held.len()
    }

    /// The last letters of a key are about to be taken: no row of it may come between.
    pub fn pauses_reading(&self) -> bool {
        self.final_release.is_some()
    }

    /// Abandons the final release if the database does not answer.
    pub fn give_up_final_release(&mut self) {
        if self.asked.is_none() && self.final_release.take().is_some() {
            self.held.put_off();
        }
    }

    /// A letter that belongs behind one that failed since it was taken.
    pub(in crate::core) fn goes_behind(&self, row: &Row) -> bool {
        let Some(letter) = &row.letter else {
            return false;
        };
        let (Some(taken), Some(place)) = (&letter.taken, letter.place) else {
            return false;
        };
        self.held.is_behind(&taken.hold_key, place, taken.revision)
    }

    /// How many more rows of this closed topic may become letters. Of held rows there may only be half as
    /// many as otherwise: those that come while the topic's letters are sent need room, too.
    pub(in crate::core) fn room_for_letters(&self, topic: &Topic) -> u64 {
        // Where no slot keeps these rows, each of them has an outcome now.
        if self.keeps_only || self.is_repeating() {
            return u64::MAX;
        }
        let held = self
            .max_held_rows
            .div_ceil(2)
            .saturating_sub(self.held_rows);
        self.max_held_rows.saturating_sub(topic.letters).min(held)
    }

    /// The row's key is held by a letter before it.
    pub(in crate::core) fn holds(&self, row: &Row, topic: usize, key: Option<&[u8]>) -> bool {
        if crate::faults::is_on(crate::faults::PASS_HELD) {
            return false;
        }
        if self.held.is_empty() || row.letter.is_some() {
            return false;
        }
        let Content::Tuple { shape, .. } = &row.content else {
            return false;
        };
        self.behind(row, self.group_of(shape), topic, key).is_some()
    }

    /// The letter that the row waits behind.
    fn behind(
        &self,
        row: &Row,
        group: usize,
        topic: usize,
        key: Option<&[u8]>,
    ) -> Option<LogPosition> {
        rule::behind(key, |key| {
            let cause = self.held.cause(group, topic, key)?;
            self.waits(row, cause).then_some(cause.place)
        })
    }

    /// See [`HoldKey`].
    fn group_of(&self, shape: &Shape) -> usize {
        match shape.mapping.on_poison {
            OnPoison::HoldKey => 0,
            _ => self.group(|name| shape.mapping.table.is(name)),
        }
    }

    pub(super) fn group_named(&self, outbox: &str) -> usize {
        self.group(|name| name == outbox)
    }

    fn group(&self, is_it: impl Fn(&str) -> bool) -> usize {
        let loose = self.loose.iter().position(|name| is_it(name));
        loose.map_or(0, |index| index + 1)
    }

    /// The tables of a group.
    pub(super) fn tables(&self, group: usize) -> Tables {
        let only = match group.checked_sub(1) {
            Some(index) => self.loose.get(index).map(|name| name.to_string()),
            None => self.table().map(ToOwned::to_owned),
        };
        let without = self.loose.iter().map(|name| name.to_string());
        Tables {
            without: without.filter(|name| Some(name) != only.as_ref()).collect(),
            only,
        }
    }

    fn waits(&self, row: &Row, cause: &Cause) -> bool {
        // What is new comes behind all letters.
        let may_precede = cause.place.generation != self.generation && self.is_repeating();
        let rank = if may_precede { rank(row) } else { None };
        cause.precedes(self.place(row), rank.as_ref())
    }

    /// The letter to which a row that comes again is left.
    pub fn leaves(&self, shape: &Shape, tuple: Tuple<'_>) -> Option<Left> {
        if self.with_letter.is_empty() || crate::faults::is_on(crate::faults::SEND_LEFT) {
            return None;
        }
        self.with_letter.of(&OutboxRow::new(shape, tuple).ok()?)
    }

    /// The row of that table at this position was read.
    pub fn reach(&mut self, position: Position) {
        if let Course::Table { reached, .. } = &mut self.course {
            *reached = Some(position);
        }
    }

    /// The table whose rows are read instead of the stream.
    pub(super) fn table(&self) -> Option<&str> {
        self.course.table()
    }

    /// Letters of this outbox table wait until its rows are read.
    pub(super) fn leaves_out(&self, outbox: &str) -> bool {
        self.table().is_some_and(|table| table != outbox)
    }

    /// Letters before this place may be sent, as their rows were read; `None`: none may.
    pub(super) fn read(&self, ledger: &Ledger) -> Option<LogPosition> {
        let position = self.course.read(ledger.boundary())?;
        Some(LogPosition {
            generation: self.generation,
            position: position.max(ledger.read_up_to()),
        })
    }

    pub fn is_known(&self, position: Position) -> bool {
        if crate::faults::is_on(crate::faults::FORGET_LETTERS) {
            return false;
        }
        !self.known.is_empty() && self.known.contains(&position)
    }

    /// A letter waits for the stream, or a row for room.
    pub fn polls_again(&self) -> bool {
        self.poll_again || self.full.is_some_and(|polls| polls > 0)
    }

    pub(super) fn begin_poll(&mut self) {
        self.is_polling_for_room = self.full.is_some();
    }

    /// All of the table was polled.
    pub(super) fn end_poll(&mut self) {
        if std::mem::take(&mut self.is_polling_for_room) {
            self.full = self.full.map(|polls| polls.saturating_sub(1));
        }
    }

    /// Rows that are to be held find no room.
    pub(super) fn overflows(&self) -> bool {
        !self.overflow.is_empty()
    }

    /// All that the stream repeats was read, and some of it is not done. Rows that are new wait for letters by other rules,
    /// so none is read yet.
    pub fn finishes_repeating(&self, ledger: &Ledger) -> bool {
        self.course.has_repeated(ledger.boundary())
    }

    /// From now on nothing is repeated, if all of that is done and checked. If the publication had left out a row, its letter
    /// would not have moved, and would overtake those that have.
    pub(in crate::core) fn end_repeating(&mut self, ledger: &Ledger) {
        if ledger.rows() == 0 && self.course.has_repeated(ledger.verified_lsn()) {
            (self.course, self.with_letter) = (Course::Stream, WithDeadLetter::default());
        }
    }

    /// Letters have no bound then: none is sent before the stream has passed what it repeats.
    fn is_repeating(&self) -> bool {
        matches!(self.course, Course::Repeats(_))
    }

    fn has_room(&self) -> bool {
        self.is_repeating() || (self.held_rows < self.max_held_rows && self.overflow.is_empty())
    }

    fn admit(&mut self) {
        while (self.held_rows < self.max_held_rows || self.is_repeating())
            && let Some(task) = self.overflow.pop_front()
        {
            self.held_rows += 1;
            self.tasks.push(task);
        }
        if self.overflow.is_empty() {
            self.full = None;
        }
    }

    /// As many rows are held as may be; `true` as long as there could be fewer of them soon: what
    /// operators did is not known yet, or is being done.
    fn may_release(&mut self) -> bool {
        if self.keeps_only {
            return false;
        }
        let polls = *self.full.get_or_insert(POLLS_FOR_ROOM);
        polls > 0 || !self.flying.is_empty() || self.held.is_releasing()
    }
}

impl<P: Enqueue> Sender<P> {
    /// A new stream, or the rows of one `table`: what walpost.dead_letter says of this generation of the slot. `loose`: tables whose
    /// letters hold no keys.
    pub fn load(
        &mut self,
        generation: i32,
        loaded: Loaded,
        table: Option<&str>,
        loose: Vec<Box<str>>,
    ) {
        let dead_letters = &mut self.dead_letters;
        (dead_letters.generation, dead_letters.loose) = (generation, loose);
        (dead_letters.known, dead_letters.known_durable) = (loaded.known, loaded.durable);
        dead_letters.held_rows = loaded.counts.held;
        dead_letters.with_letter = loaded.with_letter;
        dead_letters.course = match table {
            Some(outbox) => Course::Table {
                outbox: outbox.into(),
                reached: None,
            },
            None => loaded.repeats_to.map_or(Course::Stream, Course::Repeats),
        };
        for key in loaded.keys {
            if crate::faults::is_on(crate::faults::FORGET_KEYS) {
                continue;
            }
            let group = dead_letters.group_named(&key.outbox);
            if (group > 0 && !key.holds) || dead_letters.leaves_out(&key.outbox) {
                continue;
            }
            let hold_key = HoldKey {
                group,
                topic: self.topics.number(&key.topic),
                key: key.key.into(),
            };
            dead_letters.held.load(&hold_key, key.first, key.letters);
        }
        for (topic, letters) in loaded.closed_topics {
            let number = self.topics.number(&topic);
            self.topics.set_letters(number, letters);
        }
    }

    /// Nothing of the old stream is written or heard of any more.
    pub(in crate::core) fn forget_letters(&mut self) {
        let dead_letters = &mut self.dead_letters;
        dead_letters.held.clear();
        dead_letters.known.clear();
        dead_letters.flying.clear();
        dead_letters.tasks.clear();
        (dead_letters.asked, dead_letters.final_release) = (None, None);
        dead_letters.overflow.clear();
        dead_letters.full = None;
    }

    /// The row, or the letter, can't be sent as it is.
    pub(in crate::core) fn fails(
        &mut self,
        ledger: &mut Ledger,
        seq: Seq,
        fault: Fault,
        partition: Option<i32>,
    ) -> Storing {
        let Some(row) = ledger.row(seq) else {
            return Storing::Yes;
        };
        if row.letter.is_some() {
            self.letter_fails(ledger, seq, fault);
            return Storing::Yes;
        }
        self.dead_letters.count_failure(&fault);
        // Of a closed topic only the first event counts: a template may make any number of names that are no topics.
        let is_first = |number: usize| self.topics.get(number).letters == 0;
        let counts = fault.class == "event" || row.topic.is_some_and(is_first);
        if counts && on_poison(row) != OnPoison::Stop {
            let what = || format!("event {}: {}", poison::event_id(row), fault.text);
            if self.dead_letters.guard.fails(self.now.instant, what) {
                let text = format!("{}; {}", fault.text, self.dead_letters.guard.text());
                return self.stops_at(ledger, seq, fault.code, text);
            }
        }
        self.dead_letter(ledger, seq, Some(fault), partition)
    }

    /// Nothing more is sent from this row on.
    pub(super) fn stops_at(
        &mut self,
        ledger: &Ledger,
        seq: Seq,
        code: String,
        text: String,
    ) -> Storing {
        if let Some(row) = ledger.row(seq) {
            let topic = row
                .topic
                .map(|number| self.topics.get(number).name.to_string());
            let poison = poison::poison(seq, row, topic, code, text);
            self.found(poison);
        }
        Storing::Stop
    }

    /// The topic is closed and has as many letters as it may: its rows stay in the slot until it takes
    /// records again.
    pub fn stays_in_slot(&self, number: usize) -> bool {
        let topic = self.topics.get(number);
        topic.is_closed() && self.dead_letters.room_for_letters(topic) == 0
    }

    /// The table of dead letters refuses what is to be written of this row: the publisher stops there,
    /// all else is written.
    pub fn unwritable(&mut self, ledger: &Ledger, seq: Seq, why: &str) {
        let text = format!(
            "and walpost.dead_letter refuses it: {why}. Remove constraints and triggers that walpost did not create from that table"
        );
        self.stops_at(ledger, seq, "dead_letter_refused".into(), text);
    }

    /// Keeps a row that failed, or one whose key is held.
    pub(in crate::core) fn dead_letter(
        &mut self,
        ledger: &mut Ledger,
        seq: Seq,
        fault: Option<Fault>,
        partition: Option<i32>,
    ) -> Storing {
        let Some(row) = ledger.row(seq) else {
            return Storing::Yes;
        };
        let (policy, place) = (on_poison(row), self.dead_letters.place(row));
        let stored_row = self.stored_row(row);
        let topic = self.topics.number(&stored_row.topic);
        let outbox = outbox_name(row);
        let group = self.dead_letters.group_named(&outbox);
        let hold_key = stored_row.key.as_deref().map(|key| HoldKey {
            group,
            topic,
            key: key.into(),
        });
        let behind = self
            .dead_letters
            .behind(row, group, topic, stored_row.key.as_deref());
        // A row that waits for its key's letter may have a fault of its own, too.
        let fault = fault.or_else(|| {
            let unmappable = stored_row.unmappable.as_ref()?;
            Some(Fault {
                class: "event",
                code: unmappable.code.into(),
                text: unmappable.text.clone(),
            })
        });
        if policy == OnPoison::HoldKey && hides_place(row) {
            let (code, text) =
                fault.map_or_else(Default::default, |fault| (fault.code, fault.text));
            let text = format!(
                "{text}. Without its key and topic later events could pass it: give the column its old name back, in the table and the \
                 configuration, until older events are published, or set `on_poison = \"skip\"`"
            );
            return self.stops_at(ledger, seq, code, text);
        }
        if behind.is_none() && policy == OnPoison::Stop {
            let fault = fault.unwrap_or_else(|| Fault {
                class: "event",
                code: "unknown".into(),
                text: "it cannot be sent".into(),
            });
            return self.stops_at(ledger, seq, fault.code, fault.text);
        }
        if behind.is_some() && !self.dead_letters.has_room() && !self.dead_letters.may_release() {
            return self.stops_for_room(ledger, seq);
        }
        if let Some(hold_key) = &hold_key {
            match behind {
                Some(_) => self.dead_letters.held.hold_row(hold_key, place),
                None if policy == OnPoison::HoldKey => {
                    let rank = rank(row).filter(|_| self.dead_letters.is_repeating());
                    let cause = Cause { place, rank };
                    self.dead_letters.held.hold_cause(hold_key, cause);
                }
                None => {}
            }
        }
        if fault.as_ref().is_some_and(|fault| fault.class == "setup") {
            let letters = self.topics.get(topic).letters;
            self.topics.set_letters(topic, letters + 1);
        }
        let Some(row) = ledger.row(seq) else {
            return Storing::Yes;
        };
        let write = Write::NewDeadLetter(Box::new(NewDeadLetter {
            place,
            outbox,
            event_id: event_id_of(row),
            order_by: order_by(row),
            committed_at: row.committed_at,
            topic: stored_row.topic,
            partition,
            key: stored_row.key,
            stored: stored_row.stored,
            raw: stored_row.raw,
            reread: match row.origin {
                Origin::Table(reread) => Some(reread),
                Origin::Stream | Origin::DeadLetter | Origin::TableDeadLetter => None,
            },
            fault,
            behind,
            retry_after: if behind.is_none() {
                self.dead_letters.pause(0)
            } else {
                None
            },
        }));
        let task = Task {
            seq,
            hold_key,
            write,
        };
        if behind.is_some() {
            self.dead_letters.overflow.push_back(task);
            self.dead_letters.admit();
        } else {
            self.dead_letters.tasks.push(task);
        }
        ledger.set_state(seq, RowState::Storing);
        Storing::Yes
    }

    /// Rows that no room was found for are held as soon as there is some. Without hope for any the
    /// publisher stops at the first of them.
    pub(in crate::core) fn hold_overflow(&mut self, ledger: &Ledger) {
        self.dead_letters.admit();
        if let Some(first) = self.dead_letters.overflow.front().map(|task| task.seq)
            && self.poison.is_none()
            && !self.dead_letters.may_release()
        {
            self.stops_for_room(ledger, first);
        }
    }

    fn stops_for_room(&mut self, ledger: &Ledger, seq: Seq) -> Storing {
        let text = self.too_many_held();
        self.stops_at(ledger, seq, MAX_HELD_ROWS.into(), text)
    }

    pub(super) fn too_many_held(&self) -> String {
        let keys = self.dead_letters.held.largest(REPORTED).into_iter();
        let keys: Vec<_> = keys
            .map(|(of, rows)| {
                let topic = &self.topics.get(of.topic).name;
                format!("{} in {topic} ({rows})", String::from_utf8_lossy(&of.key))
            })
            .collect();
        format!(
            "its key is held, and {} rows are held already (dead_letters.max_held_rows); the keys with the most: {}. Replay or ignore the \
             dead letters that they wait for: `walpost dead-letters list --status pending`",
            self.dead_letters.held_rows,
            keys.join(", ")
        )
    }
}

fn hides_place(row: &Row) -> bool {
    matches!(&row.content, Content::Tuple { shape, .. } if shape.hides_place)
}

fn order_by(row: &Row) -> Option<String> {
    let Content::Tuple { shape, tuple } = &row.content else {
        return None;
    };
    let row = OutboxRow::new(shape, Tuple::from_bytes(tuple)).ok()?;
    row.order_by()
        .map(|value| String::from_utf8_lossy(value).into_owned())
}

fn rank(row: &Row) -> Option<Rank> {
    Some(Rank {
        outbox: outbox_name(row).into(),
        value: order_by(row)?.into(),
    })
}

pub(super) fn nothing() -> Content {
    Content::StoredRecord(Box::new(StoredRecord {
        topic: String::new(),
        key: None,
        headers: Vec::new(),
        timestamp: 0,
        partition: None,
        payload: None,
    }))
}

pub(super) fn on_poison(row: &Row) -> OnPoison {
    match &row.content {
        Content::Tuple { shape, .. } => shape.mapping.on_poison,
        Content::StoredRecord(_) => OnPoison::Skip,
    }
}
