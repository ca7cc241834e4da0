//! Events whose records have not been seen yet, and which of them a record belongs to. No I/O.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    hash::{BuildHasher as _, Hash, RandomState},
    time::Instant,
};

use crate::{
    core::wal::position::Position,
    debezium::shadow::topics::Record,
    tools::audit::{Fault, KeyOrder},
};

/// No more events are read while those that wait take this much memory.
const MAX_BYTES: usize = 32 << 20;

/// So many events with the same id, or the same content, are tried for one record.
const CANDIDATES: usize = 64;

pub struct Event {
    pub position: Position,
    /// The earliest timestamp that the connector's record can have, in milliseconds.
    pub earliest: i64,
    pub read_at: Instant,
    pub record: Record,
}

/// Of a topic and key that has waiting events.
#[derive(Default)]
struct Key {
    waiting: usize,
    /// Where its last record was seen. No order exists between partitions.
    partition: Option<i32>,
    course: KeyOrder,
}

#[derive(Default)]
pub struct Waiting {
    /// By their numbers, which rise in commit order.
    events: BTreeMap<u64, Event>,
    last: u64,
    bytes: usize,
    hasher: RandomState,
    /// Hashes, each with the number of an event.
    by_id: BTreeSet<(u64, u64)>,
    by_content: BTreeSet<(u64, u64)>,
    keys: HashMap<u64, Key>,
    /// How many events wait for each topic.
    topics: BTreeMap<String, usize>,
    has_new_topic: bool,
}

impl Waiting {
    pub fn len(&self) -> usize {
        self.events.len()
    }

    pub fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    pub fn is_full(&self) -> bool {
        self.bytes >= MAX_BYTES
    }

    pub fn is_half_empty(&self) -> bool {
        self.bytes <= MAX_BYTES / 2
    }

    pub fn topics(&self) -> Vec<String> {
        self.topics.keys().cloned().collect()
    }

    /// Whether [`Waiting::topics`] has gained one since the last call.
    pub fn take_has_new_topic(&mut self) -> bool {
        std::mem::take(&mut self.has_new_topic)
    }

    pub fn earliest(&self) -> i64 {
        let times = self.events.values().map(|event| event.earliest);
        times.min().unwrap_or(i64::MAX)
    }

    /// Those that were read before this moment.
    pub fn overdue(&self, before: Instant) -> impl Iterator<Item = &Event> {
        let all = self.events.values();
        all.take_while(move |event| event.read_at <= before)
    }

    pub fn take_overdue(&mut self, before: Instant) -> Option<Event> {
        let (&number, event) = self.events.first_key_value()?;
        (event.read_at <= before).then(|| self.remove(number))?
    }

    pub fn push(&mut self, event: Event) {
        self.last += 1;
        let record = &event.record;
        self.bytes += record.bytes();
        self.by_id.insert((self.hash(record.id()), self.last));
        self.by_content.insert((self.content(record), self.last));
        self.keys.entry(self.key(record)).or_default().waiting += 1;
        let of_topic = self.topics.entry(record.topic.clone()).or_default();
        self.has_new_topic |= *of_topic == 0;
        *of_topic += 1;
        self.events.insert(self.last, event);
    }

    /// The number of the record's event: by the event id, or by key and value where a side has no id.
    fn find(&self, record: &Record) -> Option<u64> {
        let id = record.id();
        // Two tables can have the same ids, so an id alone does not count in another topic.
        let likeness = |ours: &Record| {
            let is_same_key = ours.key.is_some() && ours.key == record.key;
            let is_same_topic = ours.topic == record.topic;
            (is_same_topic, ours.value == record.value, is_same_key)
        };
        let by_id = self.candidates(&self.by_id, self.hash(id));
        let by_id = by_id
            .filter(|(_, ours)| id.is_some() && likeness(ours) != (false, false, false))
            .min_by_key(|(_, ours)| std::cmp::Reverse(likeness(ours)));
        let by_content = || {
            let mut same = self.candidates(&self.by_content, self.content(record));
            same.find(|(_, ours)| id.is_none() || ours.id().is_none())
        };
        by_id.or_else(by_content).map(|(number, _)| number)
    }

    /// Takes the record's event. `true`: the record of a later event of its key was before it in the partition.
    pub fn take(&mut self, record: &Record) -> Option<(Event, bool)> {
        let number = self.find(record)?;
        let ours = &self.events.get(&number)?.record;
        let has_key = ours.key.is_some();
        let hash = self.key(ours);
        let key = self.keys.get_mut(&hash)?;
        if std::mem::replace(&mut key.partition, record.partition) != record.partition {
            key.course = KeyOrder::default();
        }
        let fault = key.course.arrive(number as usize, true);
        let is_overtaken = has_key && fault == Some(Fault::OutOfOrder);
        Some((self.remove(number)?, is_overtaken))
    }

    fn remove(&mut self, number: u64) -> Option<Event> {
        let event = self.events.remove(&number)?;
        let record = &event.record;
        self.bytes -= record.bytes();
        self.by_id.remove(&(self.hash(record.id()), number));
        self.by_content.remove(&(self.content(record), number));
        let hash = self.key(record);
        let key = self.keys.get_mut(&hash)?;
        key.waiting -= 1;
        if key.waiting == 0 {
            self.keys.remove(&hash);
        }
        let of_topic = self.topics.get_mut(&record.topic)?;
        *of_topic -= 1;
        if *of_topic == 0 {
            self.topics.remove(&record.topic);
        }
        Some(event)
    }

    fn candidates<'a>(
        &'a self,
        index: &'a BTreeSet<(u64, u64)>,
        hash: u64,
    ) -> impl Iterator<Item = (u64, &'a Record)> {
        let numbers = index.range((hash, 0)..=(hash, u64::MAX)).take(CANDIDATES);
        numbers.filter_map(|(_, number)| Some((*number, &self.events.get(number)?.record)))
    }

    fn content(&self, record: &Record) -> u64 {
        self.hash((&record.key, &record.value))
    }

    fn key(&self, record: &Record) -> u64 {
        self.hash((&record.topic, &record.key))
    }

    fn hash(&self, value: impl Hash) -> u64 {
        self.hasher.hash_one(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{core::wal::position::Lsn, debezium::shadow::compare::tests::record};

    fn waiting(records: impl IntoIterator<Item = Record>) -> Waiting {
        let mut waiting = Waiting::default();
        for record in records {
            let (commit, ordinal) = (Lsn::ZERO, 0);
            waiting.push(Event {
                position: Position { commit, ordinal },
                earliest: 0,
                read_at: Instant::now(),
                record,
            });
        }
        waiting
    }

    #[test]
    fn a_record_finds_its_event_by_the_id_or_without_one_by_the_content() {
        let in_topic = |topic: &str, record| Record {
            topic: topic.into(),
            ..record
        };
        let events = [record("1", "a", "x"), in_topic("u", record("1", "b", "y"))];
        let waiting = waiting(events);
        assert_eq!(waiting.find(&record("\"1\"", "other", "other")), Some(1));
        assert_eq!(waiting.find(&in_topic("u", record("1", "", ""))), Some(2));
        assert_eq!(waiting.find(&in_topic("v", record("1", "b", ""))), Some(2));
        assert_eq!(waiting.find(&in_topic("v", record("1", "", ""))), None);
        let mut same_content = record("2", "a", "x");
        assert_eq!(waiting.find(&same_content), None);
        same_content.headers.clear();
        assert_eq!(waiting.find(&same_content), Some(1));
    }

    #[test]
    fn order_counts_within_a_key_and_nothing_stays_of_judged_events() {
        let records = [("1", "a"), ("2", "b"), ("3", "a"), ("4", "c")];
        let records = records.map(|(id, key)| record(id, key, ""));
        let mut waiting = waiting(records.clone());
        let overtaken = [2, 1, 0].map(|n| waiting.take(&records[n]).unwrap().1);
        assert_eq!(overtaken, [false, false, true]);
        assert!(waiting.take(&records[0]).is_none());
        assert!(waiting.take_overdue(Instant::now()).is_some());
        assert!(waiting.by_id.is_empty() && waiting.by_content.is_empty());
        assert!(waiting.keys.is_empty() && waiting.topics.is_empty());
        assert_eq!((waiting.len(), waiting.bytes), (0, 0));
    }
}
