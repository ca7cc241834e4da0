//! Reads the topics of some audited tables side by side. A topic that several tables share is read once in each pass.
//!
//! A pass calls `begin_pass`, `read_window`, perhaps `read_before_window`, and `end_pass`. A topic that
//! cannot be read is no error: its facts say so, and its rows stay undecided.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use anyhow::anyhow;

use super::records::{ending_before, start_offsets, topic_facts};
use crate::{
    kafka::{Next, Ranges, Read, SETTINGS_AT_ONCE, Scan, reader::Record},
    tools::audit::judge::record::TopicFacts,
};

#[derive(Default)]
pub struct ReadTopic {
    name: String,
    pub oldest_ms: Option<i64>,
    was_read: bool,
    pub first_failure: Option<String>,
    /// The facts of this pass. Without `is_read_to_end`, the pass does not read the topic any further.
    pub facts: TopicFacts,
    /// The earliest start among the windows of its tables.
    from_ms: Option<i64>,
    /// The offsets of this pass, divided at `from_ms`.
    before_window: Ranges,
    pub from_window: Ranges,
}

pub struct TopicReads<'a> {
    scan: &'a mut Scan,
    indexes: HashMap<String, usize>,
    topics: Vec<ReadTopic>,
    /// No broker answered, so later passes do not try.
    is_kafka_down: bool,
}

impl<'a> TopicReads<'a> {
    pub fn new(scan: &'a mut Scan) -> TopicReads<'a> {
        TopicReads {
            scan,
            indexes: HashMap::new(),
            topics: Vec::new(),
            is_kafka_down: false,
        }
    }

    /// Returns the index of a topic that `begin_pass` was given.
    pub fn index_of(&self, name: &str) -> usize {
        self.indexes[name]
    }

    pub fn all(&self) -> &[ReadTopic] {
        &self.topics
    }

    /// Notes where the `wanted` topics end now, and returns how many records they have from the given timestamps on.
    pub fn begin_pass<'n>(&mut self, wanted: impl Iterator<Item = (&'n str, Option<i64>)>) -> u64 {
        for topic in &mut self.topics {
            topic.facts = TopicFacts::default();
            topic.from_ms = Some(i64::MAX);
            topic.before_window.clear();
            topic.from_window.clear();
        }
        for (name, from_ms) in wanted {
            let index = *self.indexes.entry(name.into()).or_insert_with(|| {
                self.topics.push(ReadTopic {
                    name: name.into(),
                    from_ms,
                    ..ReadTopic::default()
                });
                self.topics.len() - 1
            });
            let topic = &mut self.topics[index];
            // `None` stands for the whole topic, and is the lowest `Option`.
            topic.from_ms = topic.from_ms.min(from_ms);
            // Any failure from now on takes this back.
            topic.facts.is_read_to_end = !self.is_kafka_down;
        }
        if let Err(error) = self.read_offsets() {
            self.is_kafka_down = !self.scan.answers();
            self.fail_all(&error);
        }
        self.topics.iter().map(|it| length(&it.from_window)).sum()
    }

    fn read_offsets(&mut self) -> anyhow::Result<()> {
        let mut extents = self.extents(self.readable())?;
        self.read_oldest(&extents);
        extents.retain(|it| self.topics[it.index].facts.is_read_to_end);
        extents.sort_by_key(|it| self.topics[it.index].from_ms);
        let from_ms = |part: &Part| self.topics[part.index].from_ms;
        let mut from_window = Vec::new();
        for some in extents.chunk_by(|a, b| from_ms(a) == from_ms(b)) {
            let all = Vec::from_iter(some.iter().map(Part::named_ranges));
            match from_ms(&some[0]) {
                Some(from_ms) => from_window.extend(self.scan.since_in_all(&all, from_ms)?),
                None => from_window.extend(all.into_iter().map(|(_, ranges)| Ok(ranges))),
            }
        }
        let existing = extents.iter().filter(|it| !it.ranges.is_empty());
        let existing = Vec::from_iter(existing.map(|it| it.name.as_str()));
        let mut policies = BTreeMap::new();
        // The settings of a topic stay unknown after a request without an answer.
        for some in existing.chunks(SETTINGS_AT_ONCE) {
            let Ok(found) = self.scan.cleanup_policies(some) else {
                break;
            };
            policies.extend(found);
        }
        for (all, from_window) in extents.iter().zip(from_window) {
            let from_window = match from_window {
                Ok(ranges) => ranges,
                Err(error) => {
                    self.fail(all.index, &error);
                    continue;
                }
            };
            let topic = &mut self.topics[all.index];
            topic.facts = TopicFacts {
                is_read_to_end: true,
                ..topic_facts(&all.ranges, policies.get(&all.name))
            };
            topic.before_window = ending_before(all.ranges.clone(), &from_window);
            topic.from_window = from_window;
        }
        Ok(())
    }

    /// Notes the time of the oldest record in the topics that no pass has read yet.
    fn read_oldest(&mut self, extents: &[Part]) {
        let mut new = extents.to_vec();
        new.retain(|it| !self.topics[it.index].was_read);
        let results = read(self.scan, &new, |index, record| {
            let (oldest, time) = (&mut self.topics[index].oldest_ms, record.timestamp());
            *oldest = Some(oldest.map_or(time, |oldest| oldest.min(time)));
            Next::OtherPartitions
        });
        for (part, result) in new.iter().zip(results) {
            if let Err(error) = result {
                self.fail(part.index, &error);
            }
        }
    }

    /// Reads each topic from the window's start to its end. `on_record` gets the index of the record's topic.
    /// The read goes beyond the window's end, because an event can arrive late.
    pub fn read_window(&mut self, on_record: impl FnMut(usize, &Record<'_>)) {
        let mut parts = self.readable();
        for part in &mut parts {
            let topic = &mut self.topics[part.index];
            part.ranges = topic.from_window.clone();
            topic.was_read = true;
        }
        self.read_parts(&parts, on_record);
    }

    pub fn records_before_window(&self, topics: &BTreeSet<usize>) -> u64 {
        let ranges = topics.iter().map(|it| &self.topics[*it].before_window);
        ranges.map(length).sum()
    }

    /// Reads the older records of some topics: if a row's time is after its commit, its record has the commit's time.
    pub fn read_before_window(
        &mut self,
        topics: &BTreeSet<usize>,
        on_record: impl FnMut(usize, &Record<'_>),
    ) {
        let mut parts = self.readable();
        parts.retain(|it| topics.contains(&it.index));
        for part in &mut parts {
            part.ranges = self.topics[part.index].before_window.clone();
        }
        self.read_parts(&parts, on_record);
    }

    /// Asks again where the partitions begin, because Kafka may have removed records during the pass.
    pub fn end_pass(&mut self) {
        let mut were_read = self.readable();
        were_read.retain(|it| self.topics[it.index].facts.partitions() > 0);
        match self.extents(were_read) {
            Ok(extents) => {
                for all in extents {
                    self.topics[all.index].facts.start_offsets = start_offsets(&all.ranges);
                }
            }
            Err(error) => self.fail_all(&error),
        }
    }

    /// Returns the topics of this pass that have not failed, without offsets.
    fn readable(&self) -> Vec<Part> {
        let all = self.topics.iter().enumerate();
        let readable = all.filter(|(_, topic)| topic.facts.is_read_to_end);
        Vec::from_iter(readable.map(|(index, topic)| Part {
            index,
            name: topic.name.clone(),
            ranges: Ranges::new(),
        }))
    }

    /// Gives the topics all offsets that they have now, and leaves out those for which that fails.
    fn extents(&mut self, topics: Vec<Part>) -> anyhow::Result<Vec<Part>> {
        let names = Vec::from_iter(topics.iter().map(|it| it.name.as_str()));
        let (found, mut extents) = (self.scan.extents_of_all(&names)?, Vec::new());
        for (part, found) in topics.into_iter().zip(found) {
            match found {
                Ok(ranges) => extents.push(Part { ranges, ..part }),
                Err(error) => self.fail(part.index, &error),
            }
        }
        Ok(extents)
    }

    fn read_parts(&mut self, parts: &[Part], mut on_record: impl FnMut(usize, &Record<'_>)) {
        let results = read(self.scan, parts, |index, record| {
            on_record(index, record);
            Next::Record
        });
        for (Part { index, name, .. }, result) in parts.iter().zip(results) {
            match result {
                Ok(read) if read.is_complete => self.topics[*index].facts.has_gaps |= read.has_gaps,
                Ok(_) => {
                    let why = "another producer's transaction is open";
                    let error = anyhow!("topic {name} cannot be read to its end while {why}");
                    self.fail(*index, &error);
                }
                Err(error) => self.fail(*index, &error),
            }
        }
    }

    fn fail_all(&mut self, error: &anyhow::Error) {
        for part in self.readable() {
            self.fail(part.index, error);
        }
    }

    fn fail(&mut self, index: usize, error: &anyhow::Error) {
        let topic = &mut self.topics[index];
        topic.facts.is_read_to_end = false;
        topic.first_failure.get_or_insert(format!("{error:#}"));
    }
}

/// Some offsets of the topic with this index.
#[derive(Clone)]
struct Part {
    index: usize,
    name: String,
    ranges: Ranges,
}

impl Part {
    fn named_ranges(&self) -> (&str, Ranges) {
        (&self.name, self.ranges.clone())
    }
}

/// Reads the parts side by side, and returns a result for each. `on_record` gets the index of the record's topic.
fn read(
    scan: &mut Scan,
    parts: &[Part],
    mut on_record: impl FnMut(usize, &Record<'_>) -> Next,
) -> Vec<anyhow::Result<Read>> {
    let topics = Vec::from_iter(parts.iter().map(Part::named_ranges));
    let results = scan.read_all(&topics, None, |at, record| {
        on_record(parts[at].index, record)
    });
    results.unwrap_or_else(|error| parts.iter().map(|_| Err(anyhow!("{error:#}"))).collect())
}

/// Returns the number of offsets.
pub fn length(ranges: &Ranges) -> u64 {
    let lengths = ranges.values().map(|range| range.end - range.start);
    lengths.map(|length| length.max(0).cast_unsigned()).sum()
}
