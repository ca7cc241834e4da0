//! The topics of one audited table, with what [`TopicReads`] has found out about them.

use std::collections::HashMap;

use anyhow::Context as _;

use super::{address::Address, topic_reads::TopicReads, window::Window};
use crate::{
    core::sink::kafka::partitioner::Partitioner,
    kafka::{Ranges, reader::Record},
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
    is_first_pass: bool,
}

pub struct Topics {
    window: Window,
    partitioner: Partitioner,
    /// `topics` and `facts` are indexed alike. The facts are those of this pass.
    indexes: HashMap<String, TopicIndex>,
    topics: Vec<AuditedTopic>,
    facts: Vec<TopicFacts>,
    first_failure: Option<String>,
}

impl Topics {
    pub fn new(partitioner: Partitioner, window: Window) -> Topics {
        Topics {
            window,
            partitioner,
            indexes: HashMap::new(),
            topics: Vec::new(),
            facts: Vec::new(),
            first_failure: None,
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
        self.partitioner
    }

    /// Returns whether a row has named this topic.
    pub fn contains(&self, name: &str) -> bool {
        self.indexes.contains_key(name)
    }

    /// Returns the topics that have a name.
    pub fn named(&self) -> impl Iterator<Item = (TopicIndex, &str)> {
        let all = self.topics.iter().zip(0..=TopicIndex::MAX);
        all.filter_map(|(topic, index)| Some((index, topic.name.as_deref()?)))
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

    /// Prepares the counts of a pass that `reads` has begun.
    pub fn begin_pass(&mut self, reads: &TopicReads<'_>) {
        self.copy_facts(reads);
        for topic in &mut self.topics {
            let Some(name) = &topic.name else { continue };
            let read = &reads.all()[reads.index_of(name)];
            topic.is_first_pass = topic.first_pass_offsets.is_none();
            if topic.is_first_pass && read.facts.is_read_to_end {
                topic.first_pass_offsets = Some(read.from_window.clone());
            }
        }
    }

    /// Takes over what `reads` has found out so far.
    pub fn copy_facts(&mut self, reads: &TopicReads<'_>) {
        self.facts.clear();
        for topic in &mut self.topics {
            let mut facts = TopicFacts {
                is_read_to_end: true,
                ..TopicFacts::default()
            };
            if let Some(name) = &topic.name {
                let read = &reads.all()[reads.index_of(name)];
                facts = read.facts.clone();
                topic.oldest_ms = read.oldest_ms;
                if self.first_failure.is_none() {
                    self.first_failure.clone_from(&read.first_failure);
                }
            }
            facts.may_have_later_rows = self.window.has_end();
            facts.window_start_ms = self.window.start_ms();
            self.facts.push(facts);
        }
    }

    /// Counts a record from the window's start on.
    pub fn count(&mut self, topic: TopicIndex, record: &Record<'_>, has_row: bool) {
        let window = self.window;
        let times = window.start_ms().unwrap_or(i64::MIN)..window.end_ms().unwrap_or(i64::MAX);
        let topic = &mut self.topics[usize::from(topic)];
        let offsets = topic.first_pass_offsets.as_ref();
        let offsets = offsets.and_then(|it| it.get(&record.partition()));
        let is_counted = times.contains(&record.timestamp())
            && offsets.is_some_and(|offsets| offsets.contains(&record.offset()));
        topic.records_read += u64::from(topic.is_first_pass);
        topic.records_in_window += u64::from(topic.is_first_pass && is_counted);
        topic.records_with_row += u64::from(has_row && is_counted);
    }
}
