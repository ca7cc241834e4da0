//! What is kept of Kafka's topics and records.

use std::{collections::BTreeSet, num::NonZeroU64};

use super::event::{Digest, TopicIndex};
use crate::core::wal::position::{Lsn, Position};

#[derive(Clone, Debug, Default)]
pub struct TopicFacts {
    /// For each partition, the offset of its first record.
    pub start_offsets: Vec<i64>,
    /// `None`: the topic's settings cannot be read.
    pub is_compacted: Option<bool>,
    /// `retention.ms` cannot have removed a record with a later timestamp. `None`: the setting is unknown.
    pub retained_since_ms: Option<i64>,
    /// The partitions from which `retention.bytes` may have removed records of any age.
    pub limited_by_size: BTreeSet<i32>,
    /// Some offsets have no record. Compaction leaves such gaps, and so do transactions.
    pub has_gaps: bool,
    /// The topic was read up to where it ended after the dead letters were read.
    pub is_read_to_end: bool,
    /// The table may have later rows for this topic than the compared ones.
    pub may_have_later_rows: bool,
    /// Where a window of time begins. A compared row with an earlier time is backdated.
    pub window_start_ms: Option<i64>,
}

impl TopicFacts {
    pub fn partitions(&self) -> usize {
        self.start_offsets.len()
    }

    pub fn may_be_compacted(&self) -> bool {
        self.is_compacted.unwrap_or(self.has_gaps)
    }

    /// Returns whether Kafka has removed the partition's first records.
    pub fn has_lost_start(&self, partition: i32) -> bool {
        let start = self.start_offsets.get(partition as usize);
        start.is_some_and(|offset| *offset > 0)
    }
}

/// Whether a record's event was committed before or after a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Relation {
    Earlier,
    Unknown,
    Later,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Location {
    pub topic: TopicIndex,
    pub partition: i32,
    pub offset: i64,
    /// The record's header `wal_position`.
    pub position: Option<Position>,
}

/// A record as it is read, before it is matched with a row.
#[derive(Clone, Copy, Debug)]
pub struct TopicRecord {
    pub id: Option<Digest>,
    pub key: Option<Digest>,
    pub location: Location,
    /// The record has header `walpost_replay`: it came from a dead letter or the table, in any order.
    pub is_replay: bool,
    /// Another producer has sent the record, such as a former relay. Its content and its order are not walpost's.
    pub is_of_other_producer: bool,
    /// The record is of an earlier generation of the slot, whose positions cannot be compared.
    pub is_of_former_slot: bool,
    /// How its timestamp relates to the times of all compared rows.
    pub by_timestamp: Relation,
    /// Its timestamp is earlier than the times of the compared rows that are not backdated.
    pub is_before_window: bool,
}

impl TopicRecord {
    pub fn is_event_in_commit_order(&self) -> bool {
        self.id.is_some() && !self.is_replay
    }
}

/// A record that has a row and came from the slot, so it must be in commit order.
#[derive(Clone, Copy, Debug)]
pub struct OrderedRecord {
    pub event_index: u32,
    /// Half of its key's digest. Sorting by it brings a key's records together without a look at the events.
    pub key_group: u32,
    pub partition: i32,
    pub offset: i64,
    /// The position in two parts, which is smaller than an `Option<Position>`.
    commit: Option<NonZeroU64>,
    ordinal: u32,
}

impl OrderedRecord {
    pub fn new(event_index: u32, key_group: u32, location: Location) -> OrderedRecord {
        let position = location.position;
        OrderedRecord {
            event_index,
            key_group,
            partition: location.partition,
            offset: location.offset,
            commit: position.and_then(|it| NonZeroU64::new(it.commit.bytes())),
            ordinal: position.map_or(0, |it| it.ordinal),
        }
    }

    pub fn position(&self) -> Option<Position> {
        Some(Position {
            commit: Lsn::new(self.commit?.get()),
            ordinal: self.ordinal,
        })
    }
}

/// A record that has a row, but whose order proves nothing, such as a replayed one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnorderedRecord {
    pub event_index: u32,
    pub partition: i32,
    pub offset: i64,
}

/// A record with the id and key of an event that belongs into another topic.
pub struct StrayRecord {
    pub event_index: u32,
    pub location: Location,
}
