//! Searches topics for the records of a few events, first where they are most likely. Its calls block.

use std::{sync::Arc, time::Instant};

use anyhow::ensure;

use super::facts::PartitionOffset;
use crate::{
    consume::{
        core::{ConsumerRecord, identity::scope_headers},
        event::attribute::Attribute,
        source::kafka::copy_record,
    },
    core::record::mapping::WAL_POSITION,
    kafka::{Next, Ranges, Scan, TOPICS_AT_ONCE, reader::Record},
    tools::audit::{
        gather::{
            address::{CLOCK_SKEW_MS, printable, unquoted},
            id_headers::IdHeaders,
            records::ending_before,
            undone::fate_of,
        },
        judge::{
            event::{Digest, digest},
            undone::{Failovers, Fate},
        },
    },
};

/// A search from the ends begins with this many records of each partition, and then takes four times as many.
const FIRST_STEP: i64 = 4096;

/// This many of the oldest records of each partition are read even after the deadline.
const OLDEST_RECORDS: i64 = 64;

/// What a row or a dead letter says about its record.
#[derive(Clone, Debug)]
pub struct ExpectedRecord {
    pub key: Option<Vec<u8>>,
    /// A schema gives the record's key other bytes than `key`.
    pub is_key_encoded: bool,
    /// `None`: the key decides.
    pub partition: Option<i32>,
    /// The timestamp, and how much earlier it may be. A record that was sent late may have a later one.
    pub time_ms: Option<i64>,
    pub skew_ms: i64,
}

impl ExpectedRecord {
    /// Returns the record's partition among today's `count`, if that can be known.
    pub fn partition(&self, scan: &Scan, count: usize) -> Option<i32> {
        if self.partition.is_some() || self.is_key_encoded || count == 0 {
            return self.partition;
        }
        i32::try_from(scan.partitioner().partition(self.key.as_deref(), count)?).ok()
    }
}

pub struct FoundRecord {
    pub event_id: String,
    pub topic: String,
    pub location: PartitionOffset,
    pub key: Option<String>,
    pub position: Option<String>,
    pub aggregate_type: Option<String>,
    pub is_of_other_producer: bool,
    pub fate: Fate,
    /// Shows a table's consumer the key and the version.
    pub content: Box<ConsumerRecord>,
}

#[derive(Default)]
pub struct Outcome {
    /// One entry for each wanted event.
    pub records: Vec<Option<FoundRecord>>,
    /// A limit ended the search before all records were read.
    pub is_unfinished: bool,
    /// The limit was the number of records, and not the time.
    pub has_read_newest: bool,
    /// Some offsets had no record.
    pub has_gaps: bool,
}

pub struct WantedEvent {
    pub spellings: Vec<String>,
    /// Another producer's record counts only with this key.
    pub required_key: Option<Digest>,
    /// The event has a row, so an undone record is of another event that had its id.
    pub has_row: bool,
}

pub struct Wanted {
    pub events: Vec<WantedEvent>,
    /// Where the tables write the id.
    pub id_headers: Vec<IdHeaders>,
    /// The headers or fields of the value in which consumers expect it.
    pub attributes: Vec<Attribute>,
    pub failovers: Option<Arc<Failovers>>,
}

struct Match<'a> {
    event_index: usize,
    spelling: &'a str,
    is_of_other_producer: bool,
}

impl Wanted {
    fn recognise(&self, record: &Record<'_>) -> Option<Match<'_>> {
        let with_id = |id: &[u8], is_of_other_producer: bool| {
            let mut events = self.events.iter().enumerate();
            events.find_map(|(event_index, event)| {
                let spelling = event.spellings.iter().find(|it| it.as_bytes() == id)?;
                let required = event.required_key.filter(|_| is_of_other_producer);
                (required.is_none() || required == record.key().map(digest)).then_some(Match {
                    event_index,
                    spelling,
                    is_of_other_producer,
                })
            })
        };
        let by_table = |headers: &IdHeaders| {
            let provenance = headers.read(record);
            with_id(provenance.id?, provenance.is_of_other_producer)
        };
        let by_consumer = |attribute: &Attribute| match record.header(attribute.name()) {
            Some(id) => with_id(unquoted(id), false),
            None => with_id(attribute.in_payload(record.value()?)?.as_bytes(), false),
        };
        let found = self.id_headers.iter().find_map(by_table);
        found.or_else(|| self.attributes.iter().find_map(by_consumer))
    }
}

/// One search. `on_record` gets each record that it reads.
pub struct Search<'a, F> {
    scan: &'a mut Scan,
    wanted: &'a Wanted,
    /// A read ends at the record of the event with this index. `None`: it ends when all are found.
    awaited: Option<usize>,
    deadline: Instant,
    on_record: F,
    outcome: Outcome,
    /// Only the records count that a failover has undone.
    seeks_undone: bool,
    /// Why the first topic that was left out could not be read.
    failure: Option<anyhow::Error>,
}

impl<'a, F: FnMut(&Record<'_>)> Search<'a, F> {
    pub fn new(scan: &'a mut Scan, wanted: &'a Wanted, deadline: Instant, on_record: F) -> Self {
        Search {
            scan,
            wanted,
            awaited: None,
            deadline,
            on_record,
            outcome: Outcome {
                records: wanted.events.iter().map(|_| None).collect(),
                ..Outcome::default()
            },
            seeks_undone: false,
            failure: None,
        }
    }

    /// Reads these `offsets` around the expected time of each wanted event, and then once after those times.
    pub fn near_times(
        mut self,
        topic: &str,
        offsets: Ranges,
        expected: &[ExpectedRecord],
    ) -> anyhow::Result<Outcome> {
        let times: Option<Vec<i64>> = expected.iter().map(|it| it.time_ms).collect();
        let Some(times) = times else {
            return self.newest_first([(topic, offsets)].into(), None);
        };
        // Milliseconds from that time, the likeliest first. A record is earlier if the application's clock
        // is ahead, and lies behind later ones if its transaction was long.
        let skew_ms = expected.iter().map(|it| it.skew_ms).max();
        let skew_ms = skew_ms.unwrap_or(CLOCK_SKEW_MS);
        let since =
            |scan: &mut Scan, time: i64, ms| scan.since(topic, &offsets, time.saturating_add(ms));
        for ms in [0..1000, -1000..0, 1000..CLOCK_SKEW_MS, -skew_ms..-1000] {
            for (index, &time) in times.iter().enumerate() {
                if self.outcome.records[index].is_none() && Instant::now() < self.deadline {
                    let start = since(self.scan, time, ms.start)?;
                    let part = ending_before(start, &since(self.scan, time, ms.end)?);
                    self.awaited = Some(index);
                    self.finds(topic, &part, Some(self.deadline))?;
                }
            }
        }
        self.awaited = None;
        let lacking = times.iter().zip(&self.outcome.records);
        let lacking = lacking.filter(|(_, record)| record.is_none());
        if let Some(earliest) = lacking.map(|(time, _)| *time).min() {
            let rest = since(self.scan, earliest, CLOCK_SKEW_MS)?;
            self.finds(topic, &rest, Some(self.deadline))?;
        }
        Ok(self.outcome)
    }

    /// Reads all partitions up to their present ends.
    pub fn whole_topic(mut self, topic: &str, time_ms: Option<i64>) -> anyhow::Result<Outcome> {
        let mut unread = self.scan.extents(topic)?;
        if self.finds_among_oldest(topic, unread.clone())? {
            return Ok(self.outcome);
        }
        // After partitions were added, the record is at its time in another one.
        if let Some(time_ms) = time_ms {
            let later = self.scan.since(topic, &unread, time_ms)?;
            if self.finds(topic, &later, Some(self.deadline))? {
                return Ok(self.outcome);
            }
            unread = ending_before(unread, &later);
        }
        self.newest_first([(topic, unread)].into(), None)
    }

    /// Reads a few records of each topic from `time_ms` on, and then the newest ones.
    pub fn many_topics(
        mut self,
        topics: &[String],
        time_ms: Option<i64>,
        most_records: Option<i64>,
    ) -> anyhow::Result<Outcome> {
        let mut unread = Vec::new();
        for some in topics.chunks(TOPICS_AT_ONCE) {
            if Instant::now() >= self.deadline {
                self.outcome.is_unfinished = true;
                return self.end();
            }
            let names = Vec::from_iter(some.iter().map(String::as_str));
            let extents = self.scan.extents_of_all(&names)?;
            let mut extents = self.readable(names, extents);
            if let Some(time_ms) = time_ms {
                let later = self.scan.since_in_all(&extents, time_ms)?;
                // A topic that refuses the search by time is still read from its end.
                let likely = extents.iter().zip(later).map(|((name, _), later)| {
                    (*name, first_of_each(later.unwrap_or_default(), FIRST_STEP))
                });
                let likely = Vec::from_iter(likely);
                if self.finds_in_all(&likely, &mut extents)? {
                    return Ok(self.outcome);
                }
            }
            unread.append(&mut extents);
        }
        self.newest_first(unread, most_records)
    }

    /// Reads the records between two timestamps for undone ones, the newest first.
    pub fn undone_between(
        mut self,
        topics: &[String],
        from_ms: i64,
        before_ms: Option<i64>,
        most_records: Option<i64>,
    ) -> anyhow::Result<Outcome> {
        self.seeks_undone = true;
        let names = Vec::from_iter(topics.iter().map(String::as_str));
        let extents = self.scan.extents_of_all(&names)?;
        let whole = self.readable(names, extents);
        let later = self.scan.since_in_all(&whole, from_ms)?;
        let mut unread = self.readable(whole.iter().map(|(name, _)| *name), later);
        if let Some(before_ms) = before_ms {
            let too_late = self.scan.since_in_all(&unread, before_ms)?;
            for ((_, offsets), too_late) in unread.iter_mut().zip(too_late) {
                // Without this end the topic is only read further.
                *offsets = ending_before(offsets.clone(), &too_late.unwrap_or_default());
            }
        }
        self.newest_first(unread, most_records)
    }

    /// Pairs each topic with its offsets, and leaves out those for which Kafka gave none.
    fn readable<'t>(
        &mut self,
        names: impl IntoIterator<Item = &'t str>,
        offsets: Vec<anyhow::Result<Ranges>>,
    ) -> Vec<(&'t str, Ranges)> {
        let mut parts = Vec::new();
        for (name, offsets) in names.into_iter().zip(offsets) {
            match offsets {
                Ok(offsets) => parts.push((name, offsets)),
                Err(error) => self.leave_out(error),
            }
        }
        parts
    }

    /// Reads the oldest records of the partitions that retention has cut. It has no deadline, because a
    /// partition that was not read would look empty, and each of its events expired.
    fn finds_among_oldest(&mut self, topic: &str, mut offsets: Ranges) -> anyhow::Result<bool> {
        offsets.retain(|_, range| range.start > 0);
        // A partition may begin with any number of aborted records.
        let starts = self.scan.read(topic, &offsets.clone(), None, |first| {
            let range = offsets.entry(first.partition());
            range.and_modify(|range| range.start = first.offset());
            Next::OtherPartitions
        })?;
        let is_found = self.finds(topic, &first_of_each(offsets, OLDEST_RECORDS), None)?;
        ensure!(
            is_found || (starts.is_complete && !self.outcome.is_unfinished),
            "topic {topic} cannot be read while another producer's transaction is open"
        );
        Ok(is_found)
    }

    /// Reads all partitions backwards, side by side, in growing steps.
    fn newest_first(
        mut self,
        mut unread: Vec<(&str, Ranges)>,
        most_records: Option<i64>,
    ) -> anyhow::Result<Outcome> {
        let was_unfinished = std::mem::take(&mut self.outcome.is_unfinished);
        let mut records_left = most_records.unwrap_or(i64::MAX);
        let mut step = FIRST_STEP;
        loop {
            let ranges = unread.iter().flat_map(|(_, ranges)| ranges.values());
            let partitions = ranges.filter(|range| !range.is_empty()).count() as i64;
            if partitions == 0 || records_left < partitions {
                self.outcome.is_unfinished = was_unfinished || partitions > 0;
                self.outcome.has_read_newest = partitions > 0;
                return self.end();
            }
            let length = step.min(records_left / partitions);
            let mut parts = unread.clone();
            for ((_, part), (_, unread)) in parts.iter_mut().zip(&mut unread) {
                for (range, unread) in part.values_mut().zip(unread.values_mut()) {
                    range.start = range.start.max(range.end - length);
                    unread.end = range.start;
                    records_left -= (range.end - range.start).max(0);
                }
            }
            if self.finds_in_all(&parts, &mut unread)? || self.outcome.is_unfinished {
                return self.end();
            }
            step = step.saturating_mul(4);
        }
    }

    fn leave_out(&mut self, error: anyhow::Error) {
        self.failure.get_or_insert(error);
    }

    /// A topic that was left out may have the records that were not found.
    fn end(mut self) -> anyhow::Result<Outcome> {
        let mut records = self.outcome.records.iter();
        match self.failure {
            Some(error) if records.all(Option::is_none) => return Err(error),
            Some(error) => {
                tracing::warn!("a topic was not searched: {error:#}");
                self.outcome.is_unfinished = true;
            }
            None => {}
        }
        Ok(self.outcome)
    }

    /// Reads these offsets into the outcome, and returns whether the awaited records are found.
    fn finds(
        &mut self,
        topic: &str,
        offsets: &Ranges,
        deadline: Option<Instant>,
    ) -> anyhow::Result<bool> {
        let (is_found, mut results) = self.read(&[(topic, offsets.clone())], deadline)?;
        results.remove(0).map(|()| is_found)
    }

    /// Like [`Search::finds`], for a part of each of the `unread` topics. One that cannot be read leaves that list.
    fn finds_in_all(
        &mut self,
        parts: &[(&str, Ranges)],
        unread: &mut Vec<(&str, Ranges)>,
    ) -> anyhow::Result<bool> {
        let (is_found, results) = self.read(parts, Some(self.deadline))?;
        for ((name, _), result) in parts.iter().zip(results) {
            if let Err(error) = result {
                unread.retain(|(other, _)| other != name);
                self.leave_out(error);
            }
        }
        Ok(is_found)
    }

    /// Returns whether the awaited records are found, and for each topic whether it could be read.
    fn read(
        &mut self,
        parts: &[(&str, Ranges)],
        deadline: Option<Instant>,
    ) -> anyhow::Result<(bool, Vec<anyhow::Result<()>>)> {
        let aggregate_type_header = scope_headers(false)[0];
        let mut is_found = false;
        let reads = self.scan.read_all(parts, deadline, |_, record| {
            (self.on_record)(record);
            let Some(found) = self.wanted.recognise(record) else {
                return Next::Record;
            };
            let fate = fate_of(record, self.wanted.failovers.as_deref());
            let has_row = self.wanted.events[found.event_index].has_row;
            let fate = fate.given_row(has_row);
            let is_sought = match fate {
                Fate::Undone(_) => self.seeks_undone || !has_row,
                _ => !self.seeks_undone,
            };
            if !is_sought {
                return Next::Record;
            }
            let records = &mut self.outcome.records;
            records[found.event_index].get_or_insert_with(|| FoundRecord {
                event_id: found.spelling.to_owned(),
                topic: record.topic().to_owned(),
                location: PartitionOffset {
                    partition: record.partition(),
                    offset: record.offset(),
                },
                key: record.key().map(printable),
                position: record.header(WAL_POSITION).map(printable),
                aggregate_type: record.header(aggregate_type_header).map(printable),
                is_of_other_producer: found.is_of_other_producer,
                fate,
                content: copy_record(record).into(),
            });
            is_found =
                self.awaited == Some(found.event_index) || records.iter().all(Option::is_some);
            if is_found {
                Next::Nothing
            } else {
                Next::Record
            }
        })?;
        for read in reads.iter().flatten() {
            self.outcome.has_gaps |= read.has_gaps;
            self.outcome.is_unfinished |= !read.is_complete;
        }
        Ok((is_found, reads.into_iter().map(|it| it.map(drop)).collect()))
    }
}

fn first_of_each(mut offsets: Ranges, records: i64) -> Ranges {
    for range in offsets.values_mut() {
        range.end = range.end.min(range.start + records);
    }
    offsets
}
