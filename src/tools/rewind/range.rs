//! The ranges of one topic, and what becomes of each record in them. [`RewindRanges::fate`] has the rules.

use std::collections::BTreeMap;

use crate::{
    consume::{
        core::trace::{InboxRow, NamedEntry, RecordPosition, StoredLetter},
        store::{positions::PartitionOffsets, rewind::StoredPartition},
    },
    core::dead_letter::state::Status,
    kafka::Ranges,
};

#[derive(Clone, Copy)]
pub struct PartitionRewind {
    pub stored: StoredPartition,
    /// The first offset that the partition has in Kafka.
    pub beginning: i64,
    /// The range is `start..end`. It can be empty, and with handler `http` it can end above the position.
    pub start: i64,
    pub end: i64,
    /// The timestamp of the range's first record, in milliseconds since 1970.
    pub first_time: Option<i64>,
}

pub struct RewindRanges(pub BTreeMap<i32, PartitionRewind>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// The event is applied again, and is counted for this record.
    Event,
    /// Another record decides about the event. If compaction has removed that one, the event stays settled.
    Repeat,
    /// The event stays settled, so the consumer skips the record.
    Skipped,
    /// The consumer has yet to settle the record, with or without a rewind.
    Unread,
}

impl RewindRanges {
    pub fn starts(&self) -> PartitionOffsets {
        self.0
            .iter()
            .map(|(number, it)| (*number, it.start))
            .collect()
    }

    pub fn offsets(&self) -> Ranges {
        self.0
            .iter()
            .map(|(number, it)| (*number, it.start..it.end))
            .collect()
    }

    /// Returns the partitions that may have lost records of the range before its start.
    pub fn cut_off(&self) -> Vec<i32> {
        let is_cut = |it: &PartitionRewind| {
            it.start == it.beginning && (it.beginning > 0 || it.stored.has_accepted_gap)
        };
        self.0
            .iter()
            .filter(|(_, it)| is_cut(it))
            .map(|(number, _)| *number)
            .collect()
    }

    /// Returns when partitions were added, if the ranges begin before that and the consumer cannot restore each key's order.
    ///
    /// Its worker lets an added partition wait for the lower ones, but only at offset 0. That suffices if the number of
    /// partitions was multiplied, because no key then moves between the old ones.
    pub fn keys_moved_at(&self) -> Option<i64> {
        let oldest = self.0.values().filter_map(|it| it.first_time).min()?;
        // A recreated topic sets `added_at` too, and needs an accepted gap.
        let added = self.0.values().filter(|it| {
            !it.stored.has_accepted_gap
                && it.stored.added_at > Some(oldest)
                && it.start == it.beginning
        });
        let added = Vec::from_iter(added);
        let is_multiplied = self.0.len().is_multiple_of(self.0.len() - added.len());
        if is_multiplied && added.iter().all(|it| it.start == 0) {
            return None;
        }
        added.iter().filter_map(|it| it.stored.added_at).max()
    }

    /// Decides about a record of the range. The first row that fits decides:
    ///
    /// | the record | its event has | fate |
    /// |---|---|---|
    /// | Is at the position or above | No inbox row of this very record | `Unread` |
    /// | Precedes the dead letter's record | An ignored `older_than_inbox` dead letter in the range | `Event` |
    /// | | Any other dead letter, except a resolved one in the range | `Skipped` |
    /// | | An inbox row from before the range | `Skipped` |
    /// | | An inbox row of another record | `Repeat` |
    /// | | Its own inbox row, or none | `Event` |
    ///
    /// In the second row an operator has ignored a late duplicate, and this record is its original.
    pub fn fate(&self, record: RecordPosition, event: &NamedEntry) -> Fate {
        let is_own_row = event.row.is_some_and(|row| row.record == record);
        if record.offset >= self.0[&record.partition].stored.position && !is_own_row {
            return Fate::Unread;
        }
        match (event.letter, event.row) {
            (Some(letter), _) if self.is_ignored_duplicate(letter, record) => Fate::Event,
            (Some(letter), _)
                if letter.status != Status::Resolved || !self.covers(letter.record) =>
            {
                Fate::Skipped
            }
            (_, Some(row)) if !self.covers(row.record) || self.is_of_former_topic(row) => {
                Fate::Skipped
            }
            (_, Some(_)) if !is_own_row => Fate::Repeat,
            _ => Fate::Event,
        }
    }

    fn covers(&self, record: RecordPosition) -> bool {
        let partition = self.0.get(&record.partition);
        partition.is_some_and(|it| record.offset >= it.start)
    }

    fn is_ignored_duplicate(&self, letter: StoredLetter, original: RecordPosition) -> bool {
        // Offsets of two partitions have no order.
        let may_follow =
            letter.record.partition != original.partition || letter.record.offset > original.offset;
        letter.status == Status::Ignored
            && letter.is_older_than_inbox
            && self.covers(letter.record)
            && may_follow
    }

    /// The offsets of a topic that was deleted mean nothing in the present one.
    fn is_of_former_topic(&self, row: InboxRow) -> bool {
        let stored = self.0[&row.record.partition].stored;
        stored.has_accepted_gap && Some(row.processed_at) < stored.added_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consume::core::FencingToken;

    /// Each partition is at position 20, and its range is `start..25`.
    fn ranges(start: i64, added_at: &[Option<i64>], has_accepted_gap: bool) -> RewindRanges {
        let partition = |added_at: &Option<i64>| PartitionRewind {
            stored: StoredPartition {
                position: 20,
                settled_end: 25,
                token: FencingToken(1),
                has_accepted_gap,
                added_at: *added_at,
            },
            beginning: start,
            start,
            end: 25,
            first_time: Some(50),
        };
        RewindRanges((0..).zip(added_at.iter().map(partition)).collect())
    }

    #[test]
    fn only_an_event_that_was_settled_in_the_range_and_not_ignored_is_applied_again() {
        use Fate::{Event, Repeat, Skipped, Unread};
        use Status::{Ignored, Resolved};
        let at = |offset| RecordPosition {
            partition: 0,
            offset,
        };
        // The topic was recreated at time 100.
        let ranges = ranges(10, &[Some(100)], true);
        for (offset, row, letter, expected) in [
            (12, Some((12, 100)), None, Event),
            (12, None, None, Event),
            (12, Some((11, 100)), None, Repeat),
            (12, Some((9, 100)), None, Skipped),
            (12, Some((12, 99)), None, Skipped),
            (12, Some((12, 100)), Some((12, Resolved, false)), Event),
            (12, None, Some((9, Resolved, false)), Skipped),
            (12, Some((12, 100)), Some((12, Ignored, true)), Skipped),
            (12, Some((15, 100)), Some((15, Ignored, true)), Event),
            (12, Some((15, 100)), Some((15, Ignored, false)), Skipped),
            (22, Some((22, 100)), None, Event),
            (22, Some((12, 100)), None, Unread),
        ] {
            let event = NamedEntry {
                row: row.map(|(offset, processed_at)| InboxRow {
                    record: at(offset),
                    processed_at,
                }),
                letter: letter.map(|(offset, status, is_older_than_inbox)| StoredLetter {
                    id: 1,
                    record: at(offset),
                    status,
                    is_older_than_inbox,
                }),
                ..NamedEntry::default()
            };
            assert_eq!(
                ranges.fate(at(offset), &event),
                expected,
                "{offset} {event:?}"
            );
        }
    }

    #[test]
    fn keys_keep_their_order_if_partitions_were_multiplied_or_added_before_the_range() {
        let moved_at = |start, added_at: &[_]| ranges(start, added_at, false).keys_moved_at();
        assert_eq!(moved_at(0, &[None, None]), None);
        assert_eq!(moved_at(0, &[None, Some(60)]), None);
        assert_eq!(moved_at(0, &[None, None, Some(40)]), None);
        assert_eq!(moved_at(0, &[None, None, Some(60)]), Some(60));
        assert_eq!(moved_at(5, &[None, Some(60)]), Some(60));
    }
}
