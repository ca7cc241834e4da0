//! Open rows → producers, in commit order: the first time, after a failure, and once their topic takes
//! records. No socket, no task, no clock: the core calls in here.
//!
//! The walk passes the open rows once, in commit order. A row goes into the main producer at once, or
//! waits in the lane of its topic ([`crate::core::send::lane`]). After a failure the walk begins again at the
//! oldest open row, and rows that failed by their own or a batch-mate's fault (suspects) go alone.

pub mod lane;
pub(super) mod lives;
pub mod outcomes;
pub(super) mod poison;
pub(super) mod unavailable;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use crate::core::{
    Fatal, Now,
    dead_letter::policy::{DeadLetterState, Storing},
    ledger::{Content, Ledger, Row, RowState, Seq},
    record::{
        giant::Conversion,
        mapper::{Mapper, Record},
        relation::Mapping,
        row::{OutboxRow, Unmappable},
    },
    send::lane::{Answer, TopicState, Topics, Way},
    sink::kafka::{error_code::Code, partitioner::Partitioner},
    wal::{pgoutput::Tuple, position::PgTime},
};

pub use self::poison::{MAX_HELD_ROWS, Poison};
use self::{
    lives::{Main, Second},
    poison::{Refusal, is_size, partition_exists, refusal, setup_fault, unmappable},
    unavailable::unavailable,
};
use crate::core::sink::kafka::suspicion::Suspicions;

/// What the walk needs of a producer.
pub trait Enqueue {
    fn enqueue(&mut self, record: &Record<'_>, seq: Seq) -> Result<(), Code>;
    /// The same without a copy of `value`, which is the record's giant payload.
    fn enqueue_giant(&mut self, record: &Record<'_>, _value: &Bytes, seq: Seq) -> Result<(), Code> {
        self.enqueue(record, seq)
    }
    /// Drops what was not sent yet; each such record is reported as purged.
    fn purge_queue(&self);
    /// The largest message that it takes, in bytes.
    fn largest(&self) -> usize;
    /// Why it can't go on, if it can't.
    fn fatal(&self) -> Option<Fatal> {
        None
    }
}

/// How one attempt to send ended.
enum Sent {
    /// It is in a producer, or it is kept, or it goes back to where it was kept.
    Gone,
    /// It waits in the lane of its topic.
    Waits,
    /// No room in the producer: again after the next report.
    Full,
    /// The producer can't go on.
    Fatal,
    Poison,
}

/// A record that the brokers have, for log and metrics.
pub struct Delivered {
    pub committed_at: PgTime,
    pub sent_bytes: u64,
    pub topic: Option<usize>,
    /// It was read from the stream, and is settled.
    pub is_row: bool,
}

/// What a report came to.
pub enum Report {
    /// The brokers have it.
    Delivered(Delivered),
    Failed(Code),
    /// Of an older stream: the server sends it again.
    Stale,
}

pub struct Sender<P> {
    pub(super) mapper: Mapper,
    pub topics: Topics,
    pub(super) main: Main<P>,
    second: Second<P>,
    /// Records that the main producer has not reported, those of older streams included.
    in_main: usize,
    pub(super) cursor: Seq,
    /// Of the row at the cursor, until the next turn gives it out.
    pub conversion: Option<(Seq, Box<Conversion>)>,
    /// The oldest row known to be undeliverable: from now on nothing from it on is sent. Rows behind
    /// it that were on their way already, of other keys, may have arrived; they come again.
    pub(super) poison: Option<Poison>,
    /// How many rows were refused for their batch's size since the last producer was made.
    oversized_rows: usize,
    /// All records of a batch that was too large were taken alone.
    batches_too_large: bool,
    pub dead_letters: DeadLetterState,
    suspicions: Suspicions,
    /// How many records got the time of their sending, and the topic of the last one.
    stamped: (u64, usize),
    /// Of the last walk.
    pub(super) now: Now,
}

/// A record alone takes a round trip; more suspects than this are better cleared by smaller batches.
const MANY_SUSPECTS: usize = 256;

impl<P: Enqueue> Sender<P> {
    pub fn new(
        main: P,
        probe: P,
        partitioner: Partitioner,
        dead_letters: DeadLetterState,
        now: Now,
    ) -> Self {
        Sender {
            mapper: Mapper::default(),
            topics: Topics::new(partitioner),
            main: Main::Ready(main),
            second: Second::new(probe),
            in_main: 0,
            cursor: Seq(0),
            conversion: None,
            poison: None,
            oversized_rows: 0,
            batches_too_large: false,
            dead_letters,
            suspicions: Suspicions::default(),
            stamped: (0, 0),
            now,
        }
    }

    /// Sends what can be sent now, if anything may be.
    pub fn pump(&mut self, ledger: &mut Ledger, now: Now, may_send: bool) {
        self.now = now;
        self.dead_letters.end_repeating(ledger);
        if !may_send {
            return;
        }
        self.advance(ledger);
        self.walk(ledger);
        self.hold_overflow(ledger);
    }

    /// Sends the rows that were read since, or puts them into their lanes.
    pub fn walk(&mut self, ledger: &mut Ledger) {
        while let Some(seq) = ledger.first_from(self.cursor) {
            if !matches!(self.main, Main::Ready(_)) || self.is_beyond_poison(seq) {
                return;
            }
            let state = ledger.row(seq).map(|row| row.state);
            if matches!(state, Some(RowState::Waiting | RowState::Suspect)) {
                // Later rows wait as they do behind a full producer, so none overtakes it.
                if ledger.converts(seq, &mut self.conversion) {
                    return;
                }
                match self.send(ledger, seq, false) {
                    Sent::Gone => {}
                    Sent::Waits => self.wait(ledger, seq),
                    Sent::Full | Sent::Poison => return,
                    Sent::Fatal => return self.abandon_main(),
                }
            }
            self.cursor = seq.next();
        }
    }

    /// Each lane as far as it goes: none waits for another one.
    fn advance(&mut self, ledger: &mut Ledger) {
        for number in 0..self.topics.len() {
            while self.topics.is_waiting(number) {
                let is_done = |seq| {
                    let state = ledger.row(seq).map(|row| row.state);
                    matches!(state, None | Some(RowState::Storing))
                };
                self.topics.line_up(number, is_done);
                let Some(seq) = self.topics.first_waiting(number) else {
                    break;
                };
                if !matches!(self.main, Main::Ready(_)) {
                    return;
                }
                if self.is_beyond_poison(seq) {
                    break;
                }
                let sent = match ledger.row(seq).map(|row| row.state) {
                    Some(RowState::Waiting | RowState::Suspect) => self.send(ledger, seq, true),
                    _ => Sent::Gone,
                };
                match sent {
                    Sent::Gone => self.topics.leave(number),
                    Sent::Waits | Sent::Poison => break,
                    Sent::Full => return,
                    Sent::Fatal => return self.abandon_main(),
                }
            }
        }
    }

    fn is_beyond_poison(&self, seq: Seq) -> bool {
        self.poison.as_ref().is_some_and(|poison| seq >= poison.seq)
    }

    fn wait(&mut self, ledger: &Ledger, seq: Seq) {
        let Some(row) = ledger.row(seq) else { return };
        let Some(number) = row.topic else { return };
        if row.letter.as_ref().is_some_and(|letter| letter.alone) {
            self.topics.wait_alone(number, seq);
        } else {
            self.topics.wait(number, seq, self.now);
        }
    }

    /// `is_first`: it stands first in its topic's lane.
    fn send(&mut self, ledger: &mut Ledger, seq: Seq, is_first: bool) -> Sent {
        let Some(row) = ledger.row(seq) else {
            return Sent::Gone;
        };
        let is_letter = row.letter.is_some();
        let (topic, result) = self.enqueue(row, seq, is_first);
        if let Some((number, size)) = topic {
            ledger.set_topic(seq, number, size);
        }
        match result {
            Ok(state) => {
                self.mapper.shrink();
                ledger.set_state(seq, state);
                Sent::Gone
            }
            Err(Refusal::Waits) => Sent::Waits,
            Err(Refusal::Suspicious) => {
                ledger.set_state(seq, RowState::Suspect);
                self.send(ledger, seq, is_first)
            }
            Err(Refusal::Full) => Sent::Full,
            Err(Refusal::Fatal) => Sent::Fatal,
            Err(Refusal::Behind) => {
                self.letter_returns(ledger, seq);
                Sent::Gone
            }
            Err(Refusal::Held) => sent(self.dead_letter(ledger, seq, None, None)),
            Err(Refusal::Fault(fault)) => sent(self.fails(ledger, seq, *fault, None)),
            Err(Refusal::Closed(state)) => {
                let Some((number, _)) = topic else {
                    return Sent::Waits;
                };
                self.topics.close(number, state, self.now.instant);
                let topic = self.topics.get(number);
                let stores = topic.has_letters && !self.stays_in_slot(number);
                if topic.is_closed() && (is_letter || stores) {
                    let fault = setup_fault(topic);
                    return sent(self.fails(ledger, seq, fault, None));
                }
                Sent::Waits
            }
        }
    }

    /// The one place where a row goes into a producer. Its topic and size, as far as known, and where it is
    /// now.
    fn enqueue(
        &mut self,
        row: &Row,
        seq: Seq,
        is_first: bool,
    ) -> (Option<(usize, u64)>, Result<RowState, Refusal>) {
        let Main::Ready(main) = &mut self.main else {
            return (None, Err(Refusal::Full));
        };
        let mut record = match map(&mut self.mapper, row) {
            Ok(record) => record,
            Err(fault) => return (None, Err(unmappable(&fault))),
        };
        let number = self.topics.number(record.topic);
        let stamped = self.topics.stamp(number, &mut record, self.now.time);
        let refused = |refusal| (Some((number, 0)), Err(refusal));
        if self.dead_letters.goes_behind(row) {
            return refused(Refusal::Behind);
        }
        let topic = self.topics.get(number);
        if self.dead_letters.holds(row, number, record.key) {
            let stays = topic.is_closed() && self.dead_letters.room_for_letters(topic) == 0;
            return refused(if stays { Refusal::Waits } else { Refusal::Held });
        }
        let is_suspect = row.state == RowState::Suspect;
        if !is_suspect && self.suspicions.of(&record, number, self.now.instant) {
            return refused(Refusal::Suspicious);
        }
        let way = topic.way(is_suspect);
        if way == Way::Closed {
            return refused(Refusal::Closed(topic.state.clone()));
        }
        let has_turn = is_first
            || topic.waiting.is_empty()
            || crate::faults::is_on(crate::faults::PASS_WAITING);
        if way == Way::Waits || !has_turn {
            return refused(Refusal::Waits);
        }
        if let Err(refusal) =
            partition_exists(&self.topics, number, record.partition, self.now.instant)
        {
            return refused(refusal);
        }
        // The second producer is to be replaced once it has told of all that it took.
        if way == Way::Alone && row.letter.is_some() && !topic.unavailable.is_empty() {
            let partition = self.topics.partition(number, record.key, record.partition);
            if topic.unavailable.has(partition, self.now.instant) {
                return refused(Refusal::Fault(Box::new(unavailable())));
            }
        }
        let is_large = row.letter.is_some() && topic.limit.is_below(record.size());
        let partition = self.topics.choose(number, &record, self.now.instant);
        let ends = way == Way::Alone && self.second.is_ending();
        if ends || (way == Way::Main && self.topics.is_blocked(number, partition)) {
            return refused(Refusal::Waits);
        }
        if is_large && self.topics.renews_limit(number, self.now.instant) {
            return refused(Refusal::Waits);
        }
        record.partition = Some(partition as i32);
        let sizes = [record.key, record.payload].map(|part| part.map_or(0, <[u8]>::len));
        let producer = match way {
            Way::Alone => &mut self.second.producer,
            _ => main,
        };
        let enqueued = match row.giant_value() {
            Some(value) => producer.enqueue_giant(&record, value, seq),
            None => producer.enqueue(&record, seq),
        };
        if let Err(code) = enqueued {
            if is_size(code) && self.topics.renews_limit(number, self.now.instant) {
                return refused(Refusal::Waits);
            }
            let refusal = refusal(
                code,
                &record,
                producer.largest(),
                &self.topics.get(number).limit,
            );
            // The second producer's own trouble passes, or it is replaced; the main one goes on.
            return refused(match refusal {
                Refusal::Full | Refusal::Fatal if way == Way::Alone => Refusal::Waits,
                refusal => refusal,
            });
        }
        if stamped {
            self.stamped = (self.stamped.0 + 1, number);
        }
        let state = if way == Way::Alone {
            self.second.records += 1;
            self.topics
                .sent_alone(number, partition, seq, self.now.instant);
            RowState::Alone
        } else {
            self.in_main += 1;
            self.topics
                .enqueued(number, partition, seq, self.now.instant);
            RowState::Enqueued
        };
        let size = sizes.iter().sum::<usize>() as u64;
        (Some((number, size)), Ok(state))
    }

    /// Takes what the brokers said of a topic; `true` when it is news.
    pub fn answered(&mut self, ledger: &mut Ledger, number: usize, answer: Answer) -> bool {
        let (state, now) = (answer.state, self.now.instant);
        self.topics
            .describe(number, answer.partitions, answer.health, now);
        // Only a record's failure closes an open topic: a broker that has just started may not know it yet.
        if self.topics.get(number).state == TopicState::Open {
            return false;
        }
        let news = self.topics.on_metadata(number, state, now);
        if self.topics.get(number).is_closed() {
            self.expel_letters(ledger, number);
            if self.topics.get(number).has_letters {
                self.give_up(ledger, number, None);
            }
        }
        news
    }

    /// Letters don't wait for a closed topic.
    fn expel_letters(&mut self, ledger: &mut Ledger, number: usize) {
        let is_letter = |seq: Seq| ledger.row(seq).is_some_and(|row| row.letter.is_some());
        for seq in self.topics.take_waiting(number, is_letter) {
            let fault = setup_fault(self.topics.get(number));
            self.letter_fails(ledger, seq, fault);
        }
    }

    /// The oldest row that can never be delivered.
    pub fn poison(&self) -> Option<&Poison> {
        self.poison.as_ref()
    }

    /// More than `MANY_SUSPECTS` rows failed because their batch was too large, and the failed producer has
    /// reported all. They are sent again in smaller batches: a probe costs a round trip each.
    pub fn has_many_oversized(&self) -> bool {
        self.oversized_rows > MANY_SUSPECTS
            && self.in_main == 0
            && matches!(self.main, Main::Draining(_))
    }

    /// Smaller batches come: no row is a suspect yet.
    pub fn clear_suspects(&mut self, ledger: &mut Ledger) {
        self.oversized_rows = 0;
        self.topics.forget_sizes();
        let mut from = Seq(0);
        while let Some(seq) = ledger.first_from(from) {
            let is_suspect = |row: &Row| row.state == RowState::Suspect && row.letter.is_none();
            if ledger.row(seq).is_some_and(is_suspect) {
                ledger.set_state(seq, RowState::Waiting);
            }
            from = seq.next();
        }
    }

    /// A batch was refused for its size, all its records were tried alone, and none was too large: told
    /// once, to a producer that can be replaced.
    pub fn batches_are_too_large(&mut self) -> bool {
        matches!(self.main, Main::Ready(_)) && std::mem::take(&mut self.batches_too_large)
    }

    /// Rows have waited too long for their topic: the first of them is where the publisher stops.
    /// They become letters, and so do its new rows while it stays closed.
    pub fn give_up(&mut self, ledger: &mut Ledger, number: usize, waited: Option<Duration>) {
        let topic = self.topics.get(number);
        let mut fault = setup_fault(topic);
        if let Some(waited) = waited {
            let fix = match topic.state {
                TopicState::Denied => ". Grant the right to write to it",
                TopicState::Unsupported => "",
                _ => ". Create it",
            };
            fault.text = format!(
                "{}; {} rows have waited for it for {} s (at most delivery.setup_retry_for){fix}",
                fault.text,
                topic.waiting.len(),
                waited.as_secs(),
            );
        }
        let mut room = self.dead_letters.room_for_letters(topic);
        let is_taken = |_| {
            let taken = room > 0;
            room -= u64::from(taken);
            taken
        };
        for seq in self.topics.take_waiting(number, is_taken) {
            if self.fails(ledger, seq, fault.clone(), None) == Storing::Stop {
                // It waits on, for what it is told with.
                self.topics.wait_first(number, seq);
                return;
            }
        }
        let letters = self.topics.get(number).letters;
        self.topics.set_letters(number, letters);
    }

    pub fn main(&self) -> Option<&P> {
        match &self.main {
            Main::Ready(main) => Some(main),
            Main::Draining(_) | Main::Absent => None,
        }
    }

    /// Records that the second producer has not reported.
    pub fn alone(&self) -> usize {
        self.second.records
    }

    pub fn probe(&self) -> &P {
        &self.second.producer
    }

    pub fn take_dropped_headers(&mut self) -> u64 {
        self.mapper.take_dropped_headers()
    }

    /// Rows since the last call whose time lay ahead of their commit, and the table of one of them.
    pub fn take_ahead(&mut self) -> Option<(u64, Arc<Mapping>)> {
        self.mapper.take_ahead()
    }

    /// Records since the last call that got the time of their sending, and the topic of one of them.
    pub fn take_stamped(&mut self) -> Option<(u64, usize)> {
        Some(std::mem::take(&mut self.stamped)).filter(|(count, _)| *count > 0)
    }
}

fn sent(storing: Storing) -> Sent {
    match storing {
        Storing::Yes => Sent::Gone,
        Storing::Stop => Sent::Poison,
    }
}

pub(super) fn map<'a>(mapper: &'a mut Mapper, row: &'a Row) -> Result<Record<'a>, Unmappable> {
    match &row.content {
        Content::StoredRecord(stored) => {
            let resend = row.letter.as_ref().is_some_and(|letter| letter.resend);
            Ok(mapper.stored(stored, resend))
        }
        Content::Tuple { shape, tuple } => {
            let mapped = OutboxRow::new(shape, Tuple::from_bytes(tuple))?;
            let (origin, position, committed_at) = (row.origin, row.position, row.committed_at);
            if row.giant.is_none() {
                return mapper.record(&mapped, origin, position, committed_at);
            }
            let converted = row.converted().expect("the walk waits for the conversion");
            mapper.converted(&mapped, converted, origin, position, committed_at)
        }
    }
}

#[cfg(test)]
mod held_tests;
#[cfg(test)]
pub mod tests;
