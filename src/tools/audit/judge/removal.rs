//! Decides whether Kafka has removed an event's record, or never had it. Each way of removal leaves evidence:
//!
//! - Retention removes the start of a partition. It has not reached a row if an earlier row's record is left,
//!   and it explains nothing for a row that is much younger than the topic's `retention.ms`, or may be.
//!   `retention.bytes` can remove a record of any age, but never empties a partition.
//! - Compaction removes a record only for a later one of its key, and a key only after a tombstone. It
//!   leaves gaps between the offsets.
//!
//! Example: a key's rows are a value and a tombstone, and the topic has only the value. Compaction would
//! have removed the value first, so the tombstone never arrived.

use std::collections::HashMap;

use super::{
    edges::{CompactedKey, EdgeRecord, EdgeRecords, topic_and_key},
    event::{Event, PackedOption, Partitioning, RowState},
    record::{
        OrderedRecord,
        Relation::{self, Earlier, Later},
        TopicFacts,
    },
    relation::Relations,
    verdict::Absence,
};

/// What a compacted topic has as the last record of the row's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LastOfKey {
    /// A record in commit order.
    Record(Relation),
    /// A record that was published again, so it may follow those of later events.
    Replay(Relation),
    /// A record whose row has the same `row_order`, so either event may be the later one.
    Tied,
    /// No record, and the row or a later one is a tombstone.
    Deleted,
    /// No record, and the key has no tombstone from the row on.
    Nothing,
    /// The key's records or its later rows are not all known.
    Unknown,
}

/// Applies the rules above. `oldest` relates the partition's oldest record to the row; it is `None` without
/// retention. `last_of_key` is `None` without compaction. `is_young` is `None` if the row's time or the topic's
/// retention is unknown.
fn explain(
    oldest: Option<Relation>,
    last_of_key: Option<LastOfKey>,
    has_gaps: bool,
    is_young: Option<bool>,
) -> Absence {
    use LastOfKey::{Deleted, Nothing, Record, Replay, Tied};
    let by_compaction = match last_of_key {
        // Retention, too, would have removed the earlier record first.
        Some(Record(Earlier)) => return Absence::NeverArrived,
        Some(Record(Later) | Replay(Later)) => Absence::Compacted,
        None | Some(Nothing) => Absence::NeverArrived,
        Some(_) if !has_gaps => Absence::NeverArrived,
        Some(Deleted | Tied) => Absence::Compacted,
        Some(Replay(Earlier)) => return Absence::Displaced,
        Some(_) => Absence::Unexplained,
    };
    match oldest {
        Some(Later) if is_young == Some(false) => Absence::Expired,
        Some(Later) if by_compaction == Absence::Compacted => by_compaction,
        Some(Later) if is_young == Some(true) => Absence::TooYoungToExpire,
        Some(Later) => Absence::Unexplained,
        Some(Relation::Unknown) if by_compaction == Absence::NeverArrived => Absence::Unexplained,
        _ => by_compaction,
    }
}

/// The `row_order` of a key's newest row, and of its newest tombstone. Rows with a dead letter do not count.
#[derive(Default)]
struct NewestRows {
    any: Option<PackedOption>,
    confirmed_tombstone: Option<PackedOption>,
}

/// What the topics show about removed records, once they are read.
pub struct Removals<'a> {
    edges: &'a EdgeRecords,
    topics: &'a [TopicFacts],
    relations: Relations,
    /// By topic and key. To save memory, it has only the keys that may need a repair.
    newest: HashMap<u64, NewestRows>,
}

impl<'a> Removals<'a> {
    pub fn new(
        edges: &'a EdgeRecords,
        topics: &'a [TopicFacts],
        events: &[Event],
        records: Vec<OrderedRecord>,
    ) -> Removals<'a> {
        let mut removals = Removals {
            edges,
            topics,
            relations: Relations::new(records, events, topics),
            newest: HashMap::new(),
        };
        for event in events {
            let is_absent = event.record_count == 0 && event.is_confirmed();
            if let Some(key) = topic_and_key(event.topic, event.key)
                && (is_absent || removals.older_replay(event).is_some())
            {
                removals.newest.entry(key).or_default();
            }
        }
        for event in events.iter().filter(|it| it.state != RowState::DeadLetter) {
            let key = topic_and_key(event.topic, event.key);
            if let Some(newest) = key.and_then(|key| removals.newest.get_mut(&key)) {
                newest.any = newest.any.max(Some(event.row_order));
                if event.is_tombstone && event.is_confirmed() {
                    newest.confirmed_tombstone =
                        newest.confirmed_tombstone.max(Some(event.row_order));
                }
            }
        }
        removals
    }

    /// Explains why an event has no record.
    pub fn absence(&self, event: &Event) -> Absence {
        let topic = &self.topics[usize::from(event.topic)];
        let key = self
            .edges
            .key_of(event)
            .filter(|_| topic.may_be_compacted());
        let last_of_key = key.map(|key| self.last_of_key(event, key, topic));
        let is_cut = |partition| topic.has_lost_start(partition);
        let is_cut_by_size =
            |partition| is_cut(partition) && topic.limited_by_size.contains(&partition);
        let is_young = if self.relate_oldest(event, topic, is_cut_by_size) == Some(Later) {
            Some(false)
        } else {
            let times = event.time_ms.get().zip(topic.retained_since_ms);
            times.map(|(time, retained_since)| time > retained_since)
        };
        match explain(
            self.relate_oldest(event, topic, is_cut),
            last_of_key,
            topic.has_gaps,
            is_young,
        ) {
            // Gaps alone do not prove a compaction.
            Absence::Compacted if topic.is_compacted.is_none() => Absence::Unexplained,
            absence => absence,
        }
    }

    /// Returns the last record of the event's key, if that replays an earlier event.
    pub fn older_replay(&self, event: &Event) -> Option<EdgeRecord> {
        let key = self.edges.key_of(event)?;
        let last = key.last_record.filter(|last| last.is_replay)?;
        let is_older = self.relations.relate(&last, event) == Earlier;
        (is_older && !key.ends_in_former_partition()).then_some(last)
    }

    /// Answers only for an event that lacks a record, or has an older replay. One without a key is the newest.
    pub fn is_newest_of_key(&self, event: &Event) -> bool {
        let newest = self.newest_rows(event).and_then(|newest| newest.any);
        newest.is_none_or(|newest| newest <= event.row_order)
    }

    fn newest_rows(&self, event: &Event) -> Option<&NewestRows> {
        self.newest.get(&topic_and_key(event.topic, event.key)?)
    }

    /// Relates the oldest record to the event. If several partitions are possible, retention in any of them
    /// that `is_cut` may have removed the record, so the latest relation counts.
    fn relate_oldest(
        &self,
        event: &Event,
        topic: &TopicFacts,
        is_cut: impl Fn(i32) -> bool,
    ) -> Option<Relation> {
        let relations = &self.relations;
        let relate = |partition: i32| match self.edges.oldest(event.topic, partition) {
            Some(oldest) => relations.relate(oldest, event),
            // If no record with a row is left either, retention has removed all.
            None => relations.relate_first(partition, event).unwrap_or(Later),
        };
        let if_cut = |partition| is_cut(partition).then(|| relate(partition));
        let count = topic.partitions();
        match event.partition(count) {
            // Today's partition existed before the row, because it has an earlier row's record.
            Some(today) if relate(today) == Earlier => Some(Earlier),
            // Otherwise the topic may have had any smaller number of partitions.
            Some(_) => (1..=count)
                .filter_map(|count| if_cut(event.partition(count)?))
                .max(),
            None => (0..count as i32).filter_map(if_cut).max(),
        }
    }

    fn last_of_key(&self, event: &Event, key: &CompactedKey, topic: &TopicFacts) -> LastOfKey {
        let may_have_later_rows = topic.may_have_later_rows || event.is_deleted;
        let Some(last) = &key.last_record else {
            return match self
                .newest_rows(event)
                .and_then(|it| it.confirmed_tombstone)
            {
                Some(tombstone) if tombstone >= event.row_order => LastOfKey::Deleted,
                _ if may_have_later_rows => LastOfKey::Unknown,
                _ => LastOfKey::Nothing,
            };
        };
        // Compaction may have removed later records from today's partition, and left this one in a former one.
        let has_moved = key.ends_in_former_partition();
        // A record with an encoded key is recognised only by its row, so those of unread rows are not.
        let has_unread_rows =
            event.partitioning == Partitioning::ByEncodedKey && may_have_later_rows;
        match self.relations.relate(last, event) {
            Earlier | Relation::Unknown if has_moved || has_unread_rows => LastOfKey::Unknown,
            Later if event.row_order.get().is_some() && last.row_order == event.row_order => {
                LastOfKey::Tied
            }
            relation if last.is_replay => LastOfKey::Replay(relation),
            relation => LastOfKey::Record(relation),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Absence::*, LastOfKey::*, Relation::Unknown, *};

    #[test]
    fn a_record_counts_as_removed_only_with_evidence() {
        for (oldest, last_of_key, has_gaps, absence) in [
            (None, None, true, NeverArrived),
            (Some(Earlier), None, false, NeverArrived),
            (Some(Later), None, false, Expired),
            (Some(Unknown), None, false, Unexplained),
            (None, Some(Record(Later)), true, Compacted),
            (Some(Unknown), Some(Record(Later)), true, Compacted),
            (None, Some(Record(Earlier)), true, NeverArrived),
            (Some(Later), Some(Record(Earlier)), true, NeverArrived),
            (None, Some(Record(Unknown)), true, Unexplained),
            (None, Some(Record(Unknown)), false, NeverArrived),
            (None, Some(Replay(Earlier)), true, Displaced),
            (None, Some(Replay(Earlier)), false, NeverArrived),
            (None, Some(Tied), true, Compacted),
            (None, Some(Tied), false, NeverArrived),
            (None, Some(Deleted), true, Compacted),
            (None, Some(Deleted), false, NeverArrived),
            (None, Some(Nothing), true, NeverArrived),
            (None, Some(LastOfKey::Unknown), true, Unexplained),
        ] {
            let found = explain(oldest, last_of_key, has_gaps, Some(false));
            assert_eq!(found, absence, "{oldest:?}, {last_of_key:?}, {has_gaps}");
        }
    }

    #[test]
    fn a_young_row_has_not_expired_and_is_not_missing_for_that_reason() {
        for (last_of_key, absence) in [
            (None, TooYoungToExpire),
            (Some(Nothing), TooYoungToExpire),
            (Some(Record(Later)), Compacted),
        ] {
            assert_eq!(explain(Some(Later), last_of_key, true, Some(true)), absence);
        }
    }

    #[test]
    fn a_row_of_unknown_age_has_not_expired() {
        assert_eq!(explain(Some(Later), None, false, None), Unexplained);
    }
}
