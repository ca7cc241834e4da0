//! Reads the topics of one audited table side by side, once in each pass.
//!
//! A pass calls `begin_pass`, `read_window`, perhaps `read_before_window`, and `end_pass`. A topic that
//! cannot be read is no error: its facts say so, and its rows stay undecided.

use std::collections::{BTreeMap, HashMap};

use anyhow::{Context as _, anyhow};

use super::{
    address::Address,
    records::{ending_before, start_offsets, topic_facts},
    window::Window,
};
use crate::{
    core::sink::kafka::partitioner::Partitioner,
    kafka::{Next, Ranges, Read, SETTINGS_AT_ONCE, Scan, reader::Record},
    tools::audit::judge::{
        event::{Identity, TopicIndex},
        record::TopicFacts,
    },
};

#[derive(Default)]
pub struct AuditedTopic {
    /// `None` stands for the rows that give no valid topic, and so have no record.
    pub name: Option<String>,
    pub oldest_ms: Option<i64>,
    pub records_read: u64,
    /// The records whose timestamp is in the window, and those of them that have a row in some pass.
    pub records_in_window: u64,
    pub records_with_row: u64,
    /// Only these are counted, because later passes see more records.
    first_pass_offsets: Option<Ranges>,
    /// The offsets of this pass, divided at the window's start.
    before_window: Ranges,
    from_window: Ranges,
}

pub struct Topics<'a> {
    scan: &'a mut Scan,
    window: Window,
    /// `topics` and `facts` are indexed alike. The facts are those of this pass.
    indexes: HashMap<String, TopicIndex>,
    topics: Vec<AuditedTopic>,
    facts: Vec<TopicFacts>,
    first_failure: Option<String>,
    /// No broker answered, so later passes do not try.
    is_kafka_down: bool,
}

impl<'a> Topics<'a> {
    pub fn new(scan: &'a mut Scan, window: Window) -> Topics<'a> {
        Topics {
            scan,
            window,
            indexes: HashMap::new(),
            topics: Vec::new(),
            facts: Vec::new(),
            first_failure: None,
            is_kafka_down: false,
        }
    }

    pub fn add(&mut self, name: Option<&str>) -> anyhow::Result<TopicIndex> {
        if let Some(index) = self.indexes.get(name.unwrap_or_default()) {
            return Ok(*index);
        }
        let index = TopicIndex::try_from(self.topics.len()).ok();
        let index = index.context("the rows have more than 65,536 topics: narrow the window")?;
        self.indexes.insert(name.unwrap_or_default().into(), index);
        self.topics.push(AuditedTopic {
            name: name.map(str::to_owned),
            ..AuditedTopic::default()
        });
        Ok(index)
    }

    /// Returns an event's identity, if it has an id and one of these topics.
    pub fn identify(&self, address: &Address<'_>) -> Option<Identity> {
        address.identity(*self.indexes.get(address.topic.unwrap_or_default())?)
    }

    pub fn partitioner(&self) -> Partitioner {
        self.scan.partitioner()
    }

    /// Lends the connection to Kafka for another read, and returns the topics that rows have named.
    pub fn scan_and_names(&mut self) -> (&mut Scan, &HashMap<String, TopicIndex>) {
        (self.scan, &self.indexes)
    }

    pub fn all(&self) -> &[AuditedTopic] {
        &self.topics
    }

    pub fn facts(&self) -> &[TopicFacts] {
        &self.facts
    }

    pub fn first_failure(&self) -> Option<&str> {
        self.first_failure.as_deref()
    }

    /// Notes where the topics end now, and returns how many records they have from `from_ms` on.
    pub fn begin_pass(&mut self, from_ms: Option<i64>) -> u64 {
        self.facts = vec![TopicFacts::default(); self.topics.len()];
        for (topic, facts) in self.topics.iter_mut().zip(&mut self.facts) {
            topic.before_window.clear();
            topic.from_window.clear();
            // Any failure from now on takes this back.
            facts.is_read_to_end = topic.name.is_none() || !self.is_kafka_down;
        }
        if let Err(error) = self.read_offsets(from_ms) {
            self.is_kafka_down = !self.scan.answers();
            self.fail_all(&error);
        }
        for facts in &mut self.facts {
            facts.may_have_later_rows = self.window.has_end();
            facts.window_start_ms = self.window.start_ms();
        }
        self.topics.iter().map(|it| length(&it.from_window)).sum()
    }

    fn read_offsets(&mut self, from_ms: Option<i64>) -> anyhow::Result<()> {
        let mut extents = self.extents(self.readable())?;
        self.read_oldest(&extents);
        extents.retain(|it| self.facts[it.index].is_read_to_end);
        let all = Vec::from_iter(extents.iter().map(Part::named_ranges));
        let from_window = match from_ms {
            Some(from_ms) => self.scan.since_in_all(&all, from_ms)?,
            None => all.into_iter().map(|(_, ranges)| Ok(ranges)).collect(),
        };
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
            self.facts[all.index] = TopicFacts {
                is_read_to_end: true,
                ..topic_facts(&all.ranges, policies.get(&all.name))
            };
            let topic = &mut self.topics[all.index];
            topic.before_window = ending_before(all.ranges.clone(), &from_window);
            topic.from_window = from_window;
        }
        Ok(())
    }

    /// Notes the time of the oldest record in the topics that no pass has read yet.
    fn read_oldest(&mut self, extents: &[Part]) {
        let mut new = extents.to_vec();
        new.retain(|it| self.topics[it.index].first_pass_offsets.is_none());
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

    /// Reads each topic from the window's start to its end. `on_record` returns whether the record has a row.
    /// The read goes beyond the window's end, because an event can arrive late.
    pub fn read_window(&mut self, mut on_record: impl FnMut(TopicIndex, &Record<'_>) -> bool) {
        let window = self.window;
        let times = window.start_ms().unwrap_or(i64::MIN)..window.end_ms().unwrap_or(i64::MAX);
        let mut parts = self.readable();
        let is_first_pass =
            Vec::from_iter(self.topics.iter().map(|it| it.first_pass_offsets.is_none()));
        for part in &mut parts {
            let topic = &mut self.topics[part.index];
            part.ranges = topic.from_window.clone();
            topic
                .first_pass_offsets
                .get_or_insert_with(|| part.ranges.clone());
        }
        let results = read(self.scan, &parts, |index, record| {
            let (topic, is_first_pass) = (&mut self.topics[index], is_first_pass[index]);
            let has_row = on_record(index as TopicIndex, record);
            let offsets = topic
                .first_pass_offsets
                .as_ref()
                .and_then(|it| it.get(&record.partition()));
            let is_counted = times.contains(&record.timestamp())
                && offsets.is_some_and(|offsets| offsets.contains(&record.offset()));
            topic.records_read += u64::from(is_first_pass);
            topic.records_in_window += u64::from(is_first_pass && is_counted);
            topic.records_with_row += u64::from(has_row && is_counted);
            Next::Record
        });
        self.note_reads(&parts, results);
    }

    pub fn records_before_window(&self, topic: TopicIndex) -> u64 {
        length(&self.topics[usize::from(topic)].before_window)
    }

    /// Reads a topic's older records: if a row's time is after its commit, its record has the commit's time.
    pub fn read_before_window(
        &mut self,
        topic: TopicIndex,
        mut on_record: impl FnMut(&Record<'_>),
    ) {
        let index = usize::from(topic);
        let parts = Vec::from_iter(self.part_of(index).map(|part| Part {
            ranges: self.topics[index].before_window.clone(),
            ..part
        }));
        let results = read(self.scan, &parts, |_, record| {
            on_record(record);
            Next::Record
        });
        self.note_reads(&parts, results);
    }

    /// Asks again where the partitions begin, because Kafka may have removed records during the pass.
    pub fn end_pass(&mut self) {
        let mut were_read = self.readable();
        were_read.retain(|it| self.facts[it.index].partitions() > 0);
        match self.extents(were_read) {
            Ok(extents) => {
                for all in extents {
                    self.facts[all.index].start_offsets = start_offsets(&all.ranges);
                }
            }
            Err(error) => self.fail_all(&error),
        }
    }

    /// Returns the topics that have a name and have not failed in this pass, without offsets.
    fn readable(&self) -> Vec<Part> {
        let indexes = 0..self.topics.len();
        indexes.filter_map(|index| self.part_of(index)).collect()
    }

    fn part_of(&self, index: usize) -> Option<Part> {
        self.facts[index].is_read_to_end.then_some(Part {
            index,
            name: self.topics[index].name.clone()?,
            ranges: Ranges::new(),
        })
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

    fn note_reads(&mut self, parts: &[Part], results: Vec<anyhow::Result<Read>>) {
        for (Part { index, name, .. }, result) in parts.iter().zip(results) {
            match result {
                Ok(read) if read.is_complete => self.facts[*index].has_gaps |= read.has_gaps,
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
        self.facts[index].is_read_to_end = false;
        self.first_failure.get_or_insert(format!("{error:#}"));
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

fn length(ranges: &Ranges) -> u64 {
    let lengths = ranges.values().map(|range| range.end - range.start);
    lengths.map(|length| length.max(0).cast_unsigned()).sum()
}
