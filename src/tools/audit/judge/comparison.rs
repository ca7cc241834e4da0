//! Matches the records of the topics with a set of rows, and then judges all rows.
//!
//! The rows come first, and stay in memory. The records are streamed through in any order, and leave
//! only their partition, offset and position.

use std::collections::BTreeSet;

use super::{
    content::Content,
    edges::{CompactedKey, EdgeRecords},
    event::{ContentDigests, Event, Identity, Partitioning, RowState, TopicIndex},
    fault::Fault,
    findings::{Detail, Findings, RowCounts},
    id_index::IdIndex,
    order::{OrderCheck, key_group},
    record::{OrderedRecord, StrayRecord, TopicFacts, TopicRecord, UnorderedRecord},
    removal::Removals,
    rows,
    verdict::{Absence, InSlot, Source, verdict},
};
use crate::core::wal::position::Lsn;

/// The most memory that a row takes, unless its record has duplicates.
pub const BYTES_PER_ROW: usize =
    size_of::<Event>() + size_of::<OrderedRecord>() + size_of::<CompactedKey>();

/// A record without a row in its own topic is compared with at most this many events of other topics.
const MOST_WITH_SAME_ID: usize = 64;

pub struct Comparison {
    /// Sorted by identity. Of several rows with one identity, the first one gets the records.
    events: Vec<Event>,
    ids: IdIndex,
    /// The records whose order is checked, the other records of these events, and those in a wrong topic.
    ordered: Vec<OrderedRecord>,
    unordered: Vec<UnorderedRecord>,
    strays: Vec<StrayRecord>,
    edges: EdgeRecords,
    findings: Findings,
}

impl Comparison {
    /// Of the `topics`, only their partitions and whether they are compacted must be known yet.
    pub fn new(mut events: Vec<Event>, topics: &[TopicFacts], findings: Findings) -> Comparison {
        events.sort_unstable_by_key(Event::identity);
        for rows in events.chunk_by_mut(Event::is_same) {
            rows[0].is_partly_unchecked = rows.len() > 1;
        }
        Comparison {
            ids: IdIndex::new(events.iter().map(|event| event.id)),
            edges: EdgeRecords::new(&events, topics),
            // Growing would hold the records twice for a moment. Unused room takes no memory.
            ordered: Vec::with_capacity(events.len() + events.len() / 4),
            unordered: Vec::new(),
            strays: Vec::new(),
            findings,
            events,
        }
    }

    /// Takes a record, and returns whether it has a row. `content` is `None` without `--values`.
    pub fn add_record(
        &mut self,
        mut record: TopicRecord,
        content: impl FnOnce() -> Option<ContentDigests>,
    ) -> bool {
        let location = record.location;
        let identity = record.id.map(|id| Identity {
            id,
            topic: location.topic,
            key: record.key,
        });
        let has_fitting_key = |index: &usize| {
            let required = self.events[*index].required_key();
            !record.is_of_other_producer || required.is_none() || required == record.key
        };
        let index = identity.and_then(|it| self.index_of(it));
        let Some(index) = index.filter(has_fitting_key) else {
            self.edges.add(&record, None);
            self.strays.extend(self.as_stray(&record));
            return false;
        };
        // Nothing shows which of several rows a record was made of.
        let next = self.events.get(index + 1);
        let has_several_rows = next.is_some_and(|next| next.is_same(&self.events[index]));
        let event = &mut self.events[index];
        // An encoded key cannot be compared with the row's, so it counts as equal.
        if event.partitioning == Partitioning::ByEncodedKey {
            record.key = event.key;
        }
        if !has_several_rows
            && !record.is_of_other_producer
            && let Some(content) = content()
        {
            let whole = |key, ContentDigests { value, headers }| Content {
                key,
                value,
                headers,
            };
            let of_row = whole(event.key, event.content);
            if let Some(part) = of_row.differences(&whole(record.key, content)).next() {
                self.findings
                    .add(Fault::Altered, event, Some(location), Detail::Differs(part));
            }
        }
        let is_from_this_slot =
            !record.is_replay && !record.is_of_former_slot && !record.is_of_other_producer;
        if is_from_this_slot && !has_several_rows && record.key == event.key {
            self.ordered
                .push(OrderedRecord::new(index as u32, key_group(event), location));
        } else {
            event.is_partly_unchecked = true;
            self.unordered.push(UnorderedRecord {
                event_index: index as u32,
                partition: location.partition,
                offset: location.offset,
            });
        }
        self.edges.add(&record, event.row_order.get());
        event.record_count = event.record_count.saturating_add(1);
        true
    }

    /// Returns the oldest record of each partition and the last of each key, for looking up their rows.
    pub fn edge_records(&mut self) -> &mut EdgeRecords {
        &mut self.edges
    }

    /// Returns the events whose verdict needs this source next.
    pub fn needing(&self, source: Source) -> impl Iterator<Item = &Event> {
        let events = self.events.chunk_by(Event::is_same).map(|rows| &rows[0]);
        events.filter(move |event| needs(event, source))
    }

    /// Returns the topics that lack the record of a confirmed event so far.
    pub fn topics_lacking_records(&self) -> BTreeSet<TopicIndex> {
        let events = self.needing(Source::WholeTopic);
        BTreeSet::from_iter(events.filter(|it| it.is_confirmed()).map(|it| it.topic))
    }

    /// Notes that an event waits in the slot, and returns whether its verdict needed that.
    pub fn set_waiting(&mut self, identity: Identity) -> bool {
        let event = self.index_of(identity).map(|index| &mut self.events[index]);
        let Some(event) = event.filter(|event| needs(event, Source::Slot)) else {
            return false;
        };
        event.state = RowState::Slot(InSlot::Waiting);
        true
    }

    /// Answers for all events that still need the slot.
    pub fn set_slot_of_rest(&mut self, slot: InSlot) {
        for event in self.events.iter_mut().filter(|it| needs(it, Source::Slot)) {
            event.state = RowState::Slot(slot);
        }
    }

    /// Marks as deleted each event that only an unread later row of its key could explain, and returns their number.
    /// A second read of the table takes that back by [`Comparison::set_present`].
    pub fn presume_deleted(&mut self, topics: &[TopicFacts]) -> usize {
        let mut count = 0;
        for rows in self.events.chunk_by_mut(Event::is_same) {
            let event = &mut rows[0];
            let topic = &topics[usize::from(event.topic)];
            // A record with an encoded key is recognised only by its row.
            let is_encoded = event.partitioning == Partitioning::ByEncodedKey;
            event.is_deleted = event.record_count == 0
                && event.is_confirmed()
                && topic.may_be_compacted()
                && !topic.may_have_later_rows
                && self
                    .edges
                    .key_of(event)
                    .is_some_and(|key| is_encoded || key.last_record.is_none());
            count += usize::from(event.is_deleted);
        }
        count
    }

    /// Notes that the table still has an event's row, and returns whether it was presumed deleted.
    pub fn set_present(&mut self, identity: Identity) -> bool {
        let index = self.first_from(identity);
        let event = self
            .events
            .get_mut(index)
            .filter(|it| it.identity() == identity);
        event.is_some_and(|event| std::mem::take(&mut event.is_deleted))
    }

    /// Explains for each of these events why it has no record, for `find`.
    pub fn absences(self, events: &[Event], topics: &[TopicFacts]) -> Vec<Absence> {
        let removals = Removals::new(&self.edges, topics, &self.events, self.ordered);
        events.iter().map(|event| removals.absence(event)).collect()
    }

    /// Judges each key's order and each row, for `audit`. `slot_position` is from before the topics were read.
    pub fn judge(
        mut self,
        topics: &[TopicFacts],
        slot_position: Option<Lsn>,
        counts: &mut RowCounts,
    ) -> Findings {
        self.unordered.sort_unstable();
        self.strays.sort_unstable_by_key(|it| it.event_index);
        let order = OrderCheck {
            events: &self.events,
            unordered: &self.unordered,
            strays: &self.strays,
            topics,
            slot_position,
        };
        order.run(&mut self.ordered, &mut self.findings);

        let records = self.ordered.len() + self.unordered.len();
        let removals = Removals::new(&self.edges, topics, &self.events, self.ordered);
        rows::count_duplicates(&self.events, records, counts);
        rows::judge_each(&self.events, topics, &removals, counts, &mut self.findings);
        self.findings
    }

    /// Finds an event by id and topic. Among several, it prefers the one with this key.
    fn index_of(&self, wanted: Identity) -> Option<usize> {
        let index = self.first_from(wanted);
        let next = self.events.get(index);
        if next.is_some_and(|event| event.identity() == wanted) {
            return Some(index);
        }
        let mut neighbours = self.events[..index].last().into_iter().chain(next);
        let with_other_key =
            neighbours.find(|it| it.id == wanted.id && it.topic == wanted.topic)?;
        Some(self.first_from(with_other_key.identity()))
    }

    /// Returns the index of the first event with this identity or a higher one.
    fn first_from(&self, identity: Identity) -> usize {
        let range = self.ids.candidates(identity.id);
        range.start + self.events[range].partition_point(|it| it.identity() < identity)
    }

    /// Finds an event of another topic with the record's id and key. Only a position can prove them equal.
    fn as_stray(&self, record: &TopicRecord) -> Option<StrayRecord> {
        let id = record.id.filter(|_| record.location.position.is_some())?;
        let range = self.ids.candidates(id);
        let first = range.start + self.events[range].partition_point(|it| it.id < id);
        let with_id = self.events[first..].iter().take_while(|it| it.id == id);
        let distance = with_id
            .take(MOST_WITH_SAME_ID)
            .position(|event| event.key == record.key)?;
        Some(StrayRecord {
            event_index: (first + distance) as u32,
            location: record.location,
        })
    }
}

fn needs(event: &Event, source: Source) -> bool {
    verdict(&event.evidence(None)) == Err(source)
}

#[cfg(test)]
mod tests;
