//! Whether Kafka itself may have removed the record of a row, by retention or by compaction.
//!
//! Both follow the order of a partition, which is only roughly that of the rows' ages. How roughly is measured on the records
//! that are there, and a row within that margin counts as removed.

use super::{
    Topic,
    event::{Event, NONE, Route},
};

/// The events that were found in one partition.
#[derive(Clone, Copy, Default)]
struct Ages {
    first: Option<i64>,
    highest: i64,
    /// How far they go back.
    disorder: i64,
}

pub struct Removed {
    /// By topic and partition.
    ages: Vec<Vec<Ages>>,
    /// For each key of a topic that may be compacted: the highest age that has a record, or is a tombstone. Sorted.
    latest: Vec<(u64, i64)>,
}

impl Removed {
    pub fn new(events: &[Event], topics: &[Topic]) -> Removed {
        let is_compactable = |event: &&Event| {
            event.key != 0 && topics[usize::from(event.topic)].is_compacted != Some(false)
        };
        let entry = |event: &Event| {
            (
                stream(event.topic, event.key),
                if event.is_tombstone { event.age } else { NONE },
            )
        };
        let mut latest: Vec<_> = events.iter().filter(is_compactable).map(entry).collect();
        latest.sort_unstable_by_key(|(key, age)| (*key, std::cmp::Reverse(*age)));
        latest.dedup_by_key(|(key, _)| *key);
        latest.shrink_to_fit();
        Removed {
            ages: vec![Vec::new(); topics.len()],
            latest,
        }
    }

    /// The first record of an event has come in the order of the stream.
    pub fn on_first(&mut self, event: &Event, partition: i32) {
        let (all, at) = (&mut self.ages[usize::from(event.topic)], partition as usize);
        if all.len() <= at {
            all.resize(at + 1, Ages::default());
        }
        let ages = &mut all[at];
        if event.age != NONE {
            ages.highest = ages
                .first
                .map_or(event.age, |_| ages.highest.max(event.age));
            ages.first.get_or_insert(event.age);
            ages.disorder = ages.disorder.max(ages.highest.saturating_sub(event.age));
        }
    }

    /// The key has a record of this age.
    pub fn on_key(&mut self, topic: u16, key: u64, age: i64) {
        if let Some(at) = self.index(topic, key) {
            self.latest[at].1 = self.latest[at].1.max(age);
        }
    }

    pub fn may_be(&self, event: &Event, topic: &Topic) -> bool {
        let all = &self.ages[usize::from(event.topic)];
        let disorder = all.iter().map(|ages| ages.disorder).max().unwrap_or(0);
        let age = event.age.saturating_sub(disorder);
        let count = topic.partitions.len() as u32;
        let is_early = |at: u32| {
            all.get(at as usize)
                .and_then(|ages| ages.first)
                .is_none_or(|first| age <= first)
        };
        let is_cut = |at: u32| {
            topic
                .partitions
                .get(at as usize)
                .is_some_and(|one| one.is_cut)
                && is_early(at)
        };
        let has_expired = match event.route {
            Route::Fixed(partition) => is_cut(partition),
            // Its partition may be younger than the record.
            Route::Hashed(hash) => {
                count > 0 && is_early(hash % count) && (1..=count).any(|count| is_cut(hash % count))
            }
            Route::Encoded | Route::Anywhere => (0..count).any(is_cut),
        };
        let is_superseded = match event.route {
            // Records without a row cannot be told by their keys.
            Route::Encoded if topic.has_gaps => true,
            _ => self
                .index(event.topic, event.key)
                .is_some_and(|at| self.latest[at].1 != NONE && self.latest[at].1 >= age),
        };
        has_expired || topic.is_compacting() && is_superseded
    }

    fn index(&self, topic: u16, key: u64) -> Option<usize> {
        let wanted = stream(topic, key);
        self.latest
            .binary_search_by_key(&wanted, |(key, _)| *key)
            .ok()
    }
}

fn stream(topic: u16, key: u64) -> u64 {
    key.wrapping_add(topic.into())
}
