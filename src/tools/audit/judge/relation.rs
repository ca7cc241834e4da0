//! Decides whether a record's event was committed before or after a row that has no record.
//!
//! The two rows decide by their `row_order`, which is a number or a time. If the record has no row, the
//! nearest records with rows decide, and only then its timestamp.
//!
//! `row_order` follows the commits only roughly. If a partition has the rows 10, 14, 11, its disorder is 3.
//! The record of row 18 may then be later than row 20, but that of row 16 is earlier.

use super::{
    edges::EdgeRecord,
    event::{Event, TopicIndex},
    record::{OrderedRecord, Relation, TopicFacts},
};

/// The first record of an event.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RecordWithRow {
    topic: TopicIndex,
    partition: i32,
    offset: i64,
    row_order: i64,
}

pub struct Relations {
    /// Sorted by topic, partition and offset.
    records: Vec<RecordWithRow>,
    /// For each topic, how far `row_order` goes back within a partition.
    disorder: Vec<i64>,
    /// For each topic, where the window of time begins.
    window_starts_ms: Vec<Option<i64>>,
}

impl Relations {
    pub fn new(
        mut records: Vec<OrderedRecord>,
        events: &[Event],
        topics: &[TopicFacts],
    ) -> Relations {
        records.sort_unstable_by_key(|it| (it.event_index, it.partition, it.offset));
        records.dedup_by_key(|it| it.event_index);
        let mut records = Vec::from_iter(records.into_iter().filter_map(|record| {
            let event = &events[record.event_index as usize];
            Some(RecordWithRow {
                topic: event.topic,
                partition: record.partition,
                offset: record.offset,
                row_order: event.row_order.get()?,
            })
        }));
        records.sort_unstable();
        let mut disorder = vec![0; topics.len()];
        for partition in records.chunk_by(|a, b| a.topic == b.topic && a.partition == b.partition) {
            let of_topic = &mut disorder[usize::from(partition[0].topic)];
            let mut highest = partition[0].row_order;
            for record in partition {
                highest = highest.max(record.row_order);
                *of_topic = highest.saturating_sub(record.row_order).max(*of_topic);
            }
        }
        Relations {
            records,
            disorder,
            window_starts_ms: topics.iter().map(|it| it.window_start_ms).collect(),
        }
    }

    pub fn relate(&self, record: &EdgeRecord, event: &Event) -> Relation {
        // The offset of a replayed record says nothing, so neither do disorder and neighbours.
        match record.row_order.get() {
            Some(row_order) if record.is_replay => compare(row_order, event, 0),
            Some(row_order) => compare(row_order, event, self.disorder[usize::from(event.topic)]),
            None if record.is_replay => self.relate_by_timestamp(record, event),
            None => self.relate_by_neighbours(record, event),
        }
    }

    /// Relates the partition's first record that has a row, if there is one.
    pub fn relate_first(&self, partition: i32, event: &Event) -> Option<Relation> {
        self.relate_at(self.index_from(event.topic, partition, 0), partition, event)
    }

    fn relate_by_neighbours(&self, record: &EdgeRecord, event: &Event) -> Relation {
        let next = self.index_from(event.topic, record.partition, record.offset);
        let relate = |index| self.relate_at(index, record.partition, event);
        if next.checked_sub(1).and_then(relate) == Some(Relation::Later) {
            Relation::Later
        } else if relate(next) == Some(Relation::Earlier) {
            Relation::Earlier
        } else {
            self.relate_by_timestamp(record, event)
        }
    }

    /// One backdated row must not weaken the evidence on all others, so those are judged by the window alone.
    fn relate_by_timestamp(&self, record: &EdgeRecord, event: &Event) -> Relation {
        let start_ms = self.window_starts_ms[usize::from(event.topic)];
        let is_in_window = event.time_ms.get().is_none_or(|ms| Some(ms) >= start_ms);
        if record.is_before_window && is_in_window {
            Relation::Earlier
        } else {
            record.by_timestamp
        }
    }

    fn index_from(&self, topic: TopicIndex, partition: i32, offset: i64) -> usize {
        self.records
            .partition_point(|it| (it.topic, it.partition, it.offset) < (topic, partition, offset))
    }

    /// Relates the record at `index`, unless it is in another partition.
    fn relate_at(&self, index: usize, partition: i32, event: &Event) -> Option<Relation> {
        let record = self.records.get(index)?;
        let disorder = self.disorder[usize::from(event.topic)];
        (record.topic == event.topic && record.partition == partition)
            .then(|| compare(record.row_order, event, disorder))
    }
}

fn compare(row_order: i64, event: &Event, disorder: i64) -> Relation {
    match event.row_order.get() {
        Some(own) if row_order >= own => Relation::Later,
        Some(own) if row_order < own.saturating_sub(disorder) => Relation::Earlier,
        _ => Relation::Unknown,
    }
}
