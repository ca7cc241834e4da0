//! Keeps the records at the edges of what Kafka has left: the oldest one of each partition, which shows
//! how far retention has come, and the last one of each key, which compaction keeps.

use std::collections::BTreeMap;

use super::{
    event::{Digest, Event, PackedOption, TopicIndex},
    record::{Relation, TopicFacts, TopicRecord},
};

#[derive(Clone, Copy, Debug)]
pub struct EdgeRecord {
    pub partition: i32,
    pub offset: i64,
    /// The number or time of the record's row, if that row is known.
    pub row_order: PackedOption,
    pub by_timestamp: Relation,
    pub is_before_window: bool,
    pub is_replay: bool,
}

/// A key of a topic that may be compacted.
pub struct CompactedKey {
    topic_and_key: u64,
    partition_today: Option<i32>,
    /// A record in today's partition counts as later than any in a former one.
    pub last_record: Option<EdgeRecord>,
}

impl CompactedKey {
    /// Returns whether the key has no record in the partition that it got when partitions were added.
    pub fn ends_in_former_partition(&self) -> bool {
        let known = self.last_record.zip(self.partition_today);
        known.is_some_and(|(last, today)| last.partition != today)
    }
}

pub struct EdgeRecords {
    /// By topic and partition. Replayed records do not count, because they are in no order.
    oldest: BTreeMap<(TopicIndex, i32), EdgeRecord>,
    /// Sorted, which takes less memory than a map.
    keys: Vec<CompactedKey>,
}

impl EdgeRecords {
    pub fn new(events: &[Event], topics: &[TopicFacts]) -> EdgeRecords {
        let mut keys = Vec::from_iter(events.iter().filter_map(|event| {
            let topic = &topics[usize::from(event.topic)];
            let key = event.key.filter(|_| topic.is_compacted != Some(false));
            Some(CompactedKey {
                topic_and_key: topic_and_key(event.topic, key)?,
                partition_today: event.partition(topic.partitions()),
                last_record: None,
            })
        }));
        keys.sort_unstable_by_key(|key| key.topic_and_key);
        keys.dedup_by_key(|key| key.topic_and_key);
        keys.shrink_to_fit();
        let oldest = BTreeMap::new();
        EdgeRecords { oldest, keys }
    }

    /// Takes each record of the topics, in any order.
    pub fn add(&mut self, record: &TopicRecord, row_order: Option<i64>) {
        let at = record.location;
        let new = EdgeRecord {
            partition: at.partition,
            offset: at.offset,
            row_order: PackedOption::new(row_order),
            by_timestamp: record.by_timestamp,
            is_before_window: record.is_before_window,
            is_replay: record.is_replay,
        };
        if record.is_event_in_commit_order() {
            let oldest = self.oldest.entry((at.topic, at.partition)).or_insert(new);
            if new.offset < oldest.offset {
                *oldest = new;
            }
        }
        if let Some(index) = self.index_of(at.topic, record.key) {
            let key = &mut self.keys[index];
            let order = |it: EdgeRecord| (Some(it.partition) == key.partition_today, it.offset);
            if key.last_record.is_none_or(|last| order(new) > order(last)) {
                key.last_record = Some(new);
            }
        }
    }

    /// Completes a record whose row was looked up afterwards.
    pub fn set_row_order(&mut self, record: &TopicRecord, row_order: i64) {
        let row_order = PackedOption::new(Some(row_order));
        let at = record.location;
        let is_it = |it: &&mut EdgeRecord| it.partition == at.partition && it.offset == at.offset;
        if let Some(index) = self.index_of(at.topic, record.key)
            && let Some(last) = self.keys[index].last_record.as_mut().filter(is_it)
        {
            last.row_order = row_order;
        }
        if let Some(oldest) = self.oldest.get_mut(&(at.topic, at.partition)).filter(is_it) {
            oldest.row_order = row_order;
        }
    }

    /// Stops using a record as evidence of retention, because it is in no order with the compared rows.
    pub fn forget_oldest(&mut self, record: &TopicRecord) {
        let at = record.location;
        if self.oldest(at.topic, at.partition).map(|it| it.offset) == Some(at.offset) {
            self.oldest.remove(&(at.topic, at.partition));
        }
    }

    pub fn oldest(&self, topic: TopicIndex, partition: i32) -> Option<&EdgeRecord> {
        self.oldest.get(&(topic, partition))
    }

    pub fn key_of(&self, event: &Event) -> Option<&CompactedKey> {
        Some(&self.keys[self.index_of(event.topic, event.key)?])
    }

    fn index_of(&self, topic: TopicIndex, key: Option<Digest>) -> Option<usize> {
        let wanted = topic_and_key(topic, key)?;
        let found = self
            .keys
            .binary_search_by_key(&wanted, |it| it.topic_and_key);
        found.ok()
    }
}

/// Returns one digest for a key in a topic.
pub fn topic_and_key(topic: TopicIndex, key: Option<Digest>) -> Option<u64> {
    Some(key?.get().wrapping_add(topic.into()))
}
