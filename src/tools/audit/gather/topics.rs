//! Reads the topics of one audited table, once in each pass.
//!
//! A pass calls `begin_pass`, `read_window`, perhaps `read_before_window`, and `end_pass`. A topic that
//! cannot be read is no error: its facts say so, and its rows stay undecided.

use std::collections::HashMap;

use anyhow::{Context as _, anyhow};

use super::{
    address::Address,
    records::{describe_topic, ending_before, start_offsets},
    window::Window,
};
use crate::{
    core::sink::kafka::partitioner::Partitioner,
    kafka::{Next, Ranges, Scan, reader::Record},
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
    /// No broker answered, so the other topics are not tried.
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
        for index in 0..self.topics.len() {
            self.topics[index].before_window.clear();
            self.topics[index].from_window.clear();
            if !self.is_kafka_down
                && let Err(error) = self.read_offsets(index, from_ms)
            {
                self.is_kafka_down = !self.scan.answers();
                self.fail(index, &error);
            }
        }
        self.topics.iter().map(|it| length(&it.from_window)).sum()
    }

    fn read_offsets(&mut self, index: usize, from_ms: Option<i64>) -> anyhow::Result<()> {
        let topic = &mut self.topics[index];
        let facts = &mut self.facts[index];
        if let Some(name) = &topic.name {
            let all = self.scan.extents(name)?;
            if topic.first_pass_offsets.is_none() {
                topic.oldest_ms = self.scan.oldest(name, &all, None)?.into_values().min();
            }
            topic.from_window = match from_ms {
                Some(from_ms) => self.scan.since(name, &all, from_ms)?,
                None => all.clone(),
            };
            *facts = describe_topic(self.scan, name, &all);
            topic.before_window = ending_before(all, &topic.from_window);
        }
        facts.may_have_later_rows = self.window.has_end();
        // Any failure from now on takes this back.
        facts.is_read_to_end = true;
        Ok(())
    }

    /// Reads each topic from the window's start to its end. `on_record` returns whether the record has a row.
    /// The read goes beyond the window's end, because an event can arrive late.
    pub fn read_window(&mut self, mut on_record: impl FnMut(TopicIndex, &Record<'_>) -> bool) {
        let window = self.window;
        let times = window.start_ms().unwrap_or(i64::MIN)..window.end_ms().unwrap_or(i64::MAX);
        for index in 0..self.topics.len() {
            let topic = &mut self.topics[index];
            let Some(name) = topic
                .name
                .as_ref()
                .filter(|_| self.facts[index].is_read_to_end)
            else {
                continue;
            };
            let is_first_pass = topic.first_pass_offsets.is_none();
            let counted = topic
                .first_pass_offsets
                .get_or_insert(topic.from_window.clone());
            let has_gaps = read(self.scan, name, &topic.from_window, |record| {
                let has_row = on_record(index as TopicIndex, record);
                let offsets = counted.get(&record.partition());
                let is_counted = times.contains(&record.timestamp())
                    && offsets.is_some_and(|offsets| offsets.contains(&record.offset()));
                topic.records_read += u64::from(is_first_pass);
                topic.records_in_window += u64::from(is_first_pass && is_counted);
                topic.records_with_row += u64::from(has_row && is_counted);
            });
            self.note_read(index, has_gaps);
        }
    }

    pub fn records_before_window(&self, topic: TopicIndex) -> u64 {
        length(&self.topics[usize::from(topic)].before_window)
    }

    /// Reads a topic's older records: if a row's time is after its commit, its record has the commit's time.
    pub fn read_before_window(&mut self, topic: TopicIndex, on_record: impl FnMut(&Record<'_>)) {
        let index = usize::from(topic);
        if self.facts[index].is_read_to_end
            && let Some(name) = &self.topics[index].name
        {
            let offsets = &self.topics[index].before_window;
            let has_gaps = read(self.scan, name, offsets, on_record);
            self.note_read(index, has_gaps);
        }
    }

    /// Asks again where the partitions begin, because Kafka may have removed records during the pass.
    pub fn end_pass(&mut self) {
        for index in 0..self.topics.len() {
            let facts = &mut self.facts[index];
            let was_read = facts.is_read_to_end && facts.partitions() > 0;
            if was_read && let Some(name) = &self.topics[index].name {
                match self.scan.extents(name) {
                    Ok(offsets) => facts.start_offsets = start_offsets(&offsets),
                    Err(error) => self.fail(index, &error),
                }
            }
        }
    }

    fn note_read(&mut self, index: usize, has_gaps: anyhow::Result<bool>) {
        match has_gaps {
            Ok(has_gaps) => self.facts[index].has_gaps |= has_gaps,
            Err(error) => self.fail(index, &error),
        }
    }

    fn fail(&mut self, index: usize, error: &anyhow::Error) {
        self.facts[index].is_read_to_end = false;
        self.first_failure.get_or_insert(format!("{error:#}"));
    }
}

/// Reads all these offsets, and returns whether some had no record.
fn read(
    scan: &mut Scan,
    name: &str,
    offsets: &Ranges,
    mut on_record: impl FnMut(&Record<'_>),
) -> anyhow::Result<bool> {
    let read = scan.read(name, offsets, None, |record| {
        on_record(record);
        Next::Record
    })?;
    if !read.is_complete {
        let why = "another producer's transaction is open";
        return Err(anyhow!(
            "topic {name} cannot be read to its end while {why}"
        ));
    }
    Ok(read.has_gaps)
}

fn length(ranges: &Ranges) -> u64 {
    let lengths = ranges.values().map(|range| range.end - range.start);
    lengths.map(|length| length.max(0).cast_unsigned()).sum()
}
