//! One pass of an audit: takes rows, then records, and says what became of each row. No I/O.
//!
//! It applies the rules of [`crate::checker`] to digests. Where the table cannot show a fault for certain, there is none.

mod event;
mod findings;
mod order;
mod removed;
mod share;

pub use self::{
    event::{Arrival, Event, NONE, Place, Route, Seen, Standing, digest},
    findings::{Detail, Finding, Findings},
    share::Share,
};
use self::{
    order::{Judge, Sight},
    removed::Removed,
};
use crate::{
    checker::{Fault, content::Content},
    core::wal::position::Lsn,
};

/// What a row takes at most, unless its record is repeated: the event, its record, and its key in a compacted topic.
pub const BYTES_PER_ROW: usize = size_of::<Event>() + size_of::<Sight>() + 16;

/// The most events with the id of a record in another topic that are compared with it.
const CANDIDATES: usize = 64;

/// What reading a topic has shown.
#[derive(Clone, Debug, Default)]
pub struct Topic {
    pub partitions: Vec<Partition>,
    /// `None`: its settings cannot be read.
    pub is_compacted: Option<bool>,
    pub has_gaps: bool,
    /// All records were read that the topic had after the dead letters were read.
    pub is_complete: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Partition {
    /// Kafka has removed records, and has none left from before the window.
    pub is_cut: bool,
}

impl Topic {
    fn is_compacting(&self) -> bool {
        self.is_compacted.unwrap_or(self.has_gaps)
    }

    fn may_have_lost(&self, partition: i32) -> bool {
        let partition = self.partitions.get(partition as usize);
        self.has_gaps || partition.is_some_and(|one| one.is_cut)
    }
}

/// What became of the rows. Each is counted once, here or as missing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    pub rows: u64,
    pub found: u64,
    pub pending: u64,
    pub with_letter: u64,
    pub expired: u64,
    /// Undecided: older than the slot.
    pub before_slot: u64,
    /// Undecided: the slot cannot tell whether they wait.
    pub unconfirmed: u64,
    /// Undecided: their topic could not be read.
    pub unread: u64,
    pub repeated_events: u64,
    pub repeated_records: u64,
    /// The lowest and the highest age of the missing rows.
    pub missing_ages: Option<(i64, i64)>,
}

pub struct Book {
    /// Sorted by identity.
    events: Vec<Event>,
    sights: Vec<Sight>,
    elsewhere: Vec<(u32, Place)>,
    removed: Removed,
    findings: Findings,
    /// Records of the events.
    records: u64,
}

impl Book {
    /// `topics`: it must be known which are compacted. `examples`: how many faults of each kind are kept.
    pub fn new(mut events: Vec<Event>, topics: &[Topic], examples: u64) -> Book {
        events.sort_unstable_by_key(Event::identity);
        for twins in events.chunk_by_mut(|a, b| a.identity() == b.identity()) {
            twins[0].seen.is_irregular = twins.len() > 1;
        }
        Book {
            removed: Removed::new(&events, topics),
            // Growing would hold them twice for a moment. Room that is not used takes no memory.
            sights: Vec::with_capacity(events.len() + events.len() / 4),
            elsewhere: Vec::new(),
            findings: Findings::new(examples),
            records: 0,
            events,
        }
    }

    /// Takes the records of each partition in their order. `content` gives the digests of value and headers, if they are
    /// compared. `false`: the record is of no row of this pass.
    pub fn arrive(&mut self, record: &Arrival, content: impl FnOnce() -> Option<[u32; 2]>) -> bool {
        let place = record.place;
        let Some(index) = self.index(record.id, place.topic, record.key) else {
            let others = self
                .events
                .iter()
                .enumerate()
                .skip(self.first_from((record.id, 0, 0)));
            let mut others = others
                .take_while(|(_, event)| event.id == record.id)
                .take(CANDIDATES);
            if let Some((index, _)) =
                others.find(|(_, event)| event.key == record.key && place.position.is_some())
            {
                self.elsewhere.push((index as u32, place));
            }
            return false;
        };
        let is_twin = self
            .events
            .get(index + 1)
            .is_some_and(|next| next.identity() == self.events[index].identity());
        let event = &mut self.events[index];
        let key = if event.route == Route::Encoded {
            event.key
        } else {
            record.key
        };
        if !is_twin && let Some(digests) = content() {
            let [ours, theirs] =
                [(event.key, event.content), (key, digests)].map(|(key, [value, headers])| {
                    Content {
                        key,
                        value,
                        headers,
                    }
                });
            if let Some(part) = ours.differences(&theirs).next() {
                self.findings
                    .add(Fault::Altered, event, Some(place), Detail::Differs(part));
            }
        }
        if record.is_irregular || is_twin || key != event.key {
            event.seen.is_irregular = true;
        } else {
            self.sights.push(Sight::new(index, event, place));
            if event.seen.records == 0 {
                self.removed.on_first(event, place.partition);
            }
        }
        // A record that was sent again is the last one of its key, whatever its row's age.
        let age = if record.is_irregular {
            i64::MAX
        } else {
            event.age
        };
        self.removed.on_key(place.topic, key, age);
        event.seen.records = event.seen.records.saturating_add(1);
        self.records += 1;
        true
    }

    /// A record without a row may have superseded the rows of its key.
    pub fn pass_over(&mut self, topic: u16, key: u64) {
        self.removed.on_key(topic, key, i64::MAX);
    }

    /// The event came out of the copy of the slot. `true`: it was one of the recent suspects.
    pub fn mark_pending(&mut self, id: u64, topic: u16, key: u64) -> bool {
        let Some(index) = self.index(id, topic, key) else {
            return false;
        };
        let event = &mut self.events[index];
        let is_news = event.standing == Standing::Recent && event.seen.records == 0;
        if is_news {
            event.standing = Standing::Pending;
        }
        is_news
    }

    /// The copy was read to its end: what did not come out of it is confirmed.
    pub fn confirm_rest(&mut self) {
        let unseen = self
            .events
            .iter_mut()
            .filter(|event| event.seen.records == 0);
        for event in unseen.filter(|event| event.standing == Standing::Recent) {
            event.standing = Standing::Confirmed;
        }
    }

    /// Returns the events of this standing that have no record.
    pub fn suspects(&self, standing: Standing) -> impl Iterator<Item = &Event> {
        let events = self.twins().map(|twins| &twins[0]);
        events.filter(move |event| event.seen.records == 0 && event.standing == standing)
    }

    /// `confirmed`: the slot's position before the topics were read.
    pub fn close(mut self, topics: &[Topic], confirmed: Lsn) -> (Tally, Findings) {
        let judge = Judge {
            events: &self.events,
            topics,
            confirmed,
        };
        judge.judge(&mut self.sights, &mut self.elsewhere, &mut self.findings);
        drop(self.sights);
        let mut tally = Tally {
            rows: self.events.len() as u64,
            repeated_records: self.records,
            ..Tally::default()
        };
        for twins in self.events.chunk_by(|a, b| a.identity() == b.identity()) {
            let (event, rows) = (&twins[0], twins.len() as u64);
            let topic = &topics[usize::from(event.topic)];
            let records = u64::from(event.seen.records);
            tally.repeated_records -= records.min(rows);
            tally.repeated_events += u64::from(records > rows);
            match event.standing {
                _ if records > 0 => tally.found += rows,
                Standing::WithLetter => tally.with_letter += rows,
                Standing::Pending => tally.pending += rows,
                _ if !topic.is_complete => tally.unread += rows,
                _ if event.is_before_slot => tally.before_slot += rows,
                Standing::Recent => tally.unconfirmed += rows,
                _ if self.removed.may_be(event, topic) => tally.expired += rows,
                _ => {
                    for event in twins {
                        self.findings.add(Fault::Lost, event, None, Detail::None);
                        let (low, high) = tally.missing_ages.unwrap_or((event.age, event.age));
                        tally.missing_ages = Some((low.min(event.age), high.max(event.age)));
                    }
                }
            }
        }
        (tally, self.findings)
    }

    fn twins(&self) -> impl Iterator<Item = &[Event]> {
        self.events.chunk_by(|a, b| a.identity() == b.identity())
    }

    /// An id is unique in its topic, so another key does not make another event. But an event with the same key goes first.
    fn index(&self, id: u64, topic: u16, key: u64) -> Option<usize> {
        let at = self.first_from((id, topic, key));
        if self
            .events
            .get(at)
            .is_some_and(|event| event.identity() == (id, topic, key))
        {
            return Some(at);
        }
        let is_of_id = |at: &usize| {
            self.events
                .get(*at)
                .is_some_and(|event| (event.id, event.topic) == (id, topic))
        };
        let near = [at.wrapping_sub(1), at].into_iter().find(is_of_id)?;
        Some(self.first_from(self.events[near].identity()))
    }

    fn first_from(&self, identity: (u64, u16, u64)) -> usize {
        self.events
            .partition_point(|event| event.identity() < identity)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Of a key with the versions 1 and 2, whose records arrive as these versions in these partitions.
    fn faults(records: &[(u64, i32)], is_complete: bool) -> Vec<Fault> {
        let event = |id: u64| Event {
            id,
            topic: 0,
            key: 7,
            route: Route::Hashed(1),
            age: NONE,
            version: id.cast_signed(),
            series: 0,
            content: [0; 2],
            standing: Standing::Confirmed,
            is_before_slot: false,
            is_tombstone: false,
            seen: Seen::default(),
        };
        let topics = [Topic {
            is_complete,
            ..Topic::default()
        }];
        let mut book = Book::new(vec![event(1), event(2)], &topics, 0);
        for (&(id, partition), offset) in records.iter().zip(0..) {
            let arrival = Arrival {
                id,
                key: 7,
                place: Place {
                    topic: 0,
                    partition,
                    offset,
                    position: None,
                },
                is_irregular: false,
            };
            assert!(book.arrive(&arrival, || None));
        }
        let (_, findings) = book.close(&topics, Lsn::ZERO);
        findings.counts().keys().copied().collect()
    }

    #[test]
    fn a_topic_that_was_read_in_part_shows_no_stale_or_split_key() {
        let (repeating, moved) = ([(1, 0), (2, 0), (1, 0)], [(1, 0), (2, 1)]);
        assert_eq!(faults(&repeating, true), [Fault::Stale]);
        assert_eq!(faults(&moved, true), [Fault::Split]);
        assert!(faults(&repeating, false).is_empty());
        assert!(faults(&moved, false).is_empty());
    }
}
