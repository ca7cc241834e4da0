//! Asks Kafka about the groups and the records of several consumers side by side. Calls block.

use std::{
    collections::{BTreeMap, BTreeSet},
    thread,
    time::{Duration, Instant},
};

use anyhow::anyhow;
use rdkafka::{Offset, TopicPartitionList, consumer::Consumer as _, error::KafkaResult};
use tokio_util::sync::CancellationToken;

use super::{
    group::{self, GroupAnswer},
    sample::{self, Sample, SamplePlan},
};
use crate::{
    config::{Config, kafka::PARTITIONER},
    consume::{
        consumer::Consumer,
        core::start::{StoredPositions, TopicFacts},
        source::kafka::{KAFKA_TIMEOUT, client_settings},
    },
    core::sink::kafka::partitioner::Partitioner,
    kafka::{
        Scan,
        reader::{LastFailure, Reader, read_sample},
        rights_of_all,
    },
};

/// How long a fetch waits that only tests the right to read.
const TRIAL_WITHIN: Duration = Duration::from_secs(5);

/// librdkafka remembers the coordinators of only ten groups, so with more at once each would be looked up twice.
const GROUPS_AT_ONCE: usize = 8;

/// A consumer whose topic exists.
pub struct Question {
    pub consumer: Consumer,
    pub topic: TopicFacts,
    pub positions: StoredPositions,
}

pub struct Answers {
    pub group: GroupAnswer,
    /// `None`: reading is denied.
    pub sample: Option<Sample>,
}

/// Both clients have one consumer's group, without which they could not read. They never join it.
pub struct Readers {
    client: Reader,
    /// It connects only if a topic has records.
    scan: Scan,
    /// By topic. A client reports a denial only once.
    may_read: BTreeMap<String, bool>,
}

impl Readers {
    pub fn new(config: &Config, consumer: &Consumer) -> anyhow::Result<Readers> {
        let mut factory = client_settings(config, consumer)?;
        // With this, a read ends at a partition's end instead of at its deadline.
        factory.settings.set("enable.partition.eof", "true");
        // Kafka may remove the oldest records before they are sampled.
        factory.settings.set("auto.offset.reset", "earliest");
        let client = factory.create(LastFailure::default())?;
        let partitioner = Partitioner::named(PARTITIONER);
        let stop = CancellationToken::new();
        Ok(Readers {
            client,
            scan: Scan::with_factory(config, factory, partitioner, KAFKA_TIMEOUT, stop),
            may_read: BTreeMap::new(),
        })
    }

    /// Returns the answers by the consumers' names.
    pub fn ask(&mut self, questions: &[Question]) -> anyhow::Result<BTreeMap<String, Answers>> {
        self.test_rights(questions)?;
        let readable = questions
            .iter()
            .filter(|it| self.may_read[&it.consumer.topic]);
        let plans = readable.map(|it| SamplePlan::new(&it.consumer, &it.topic, &it.positions));
        let plans = Vec::from_iter(plans);
        let client = &self.client;
        thread::scope(|scope| {
            let mut threads = Vec::new();
            for some in questions.chunks(questions.len().div_ceil(GROUPS_AT_ONCE).max(1)) {
                let ask = move |it: &Question| group::ask(client, &it.consumer, &it.topic);
                let ask_all = move || Vec::from_iter(some.iter().map(ask));
                let thread = thread::Builder::new().name("kafka-group".into());
                threads.push(thread.spawn_scoped(scope, ask_all)?);
            }
            let mut samples = sample::read(&mut self.scan, plans)?;
            let mut groups = Vec::new();
            for thread in threads {
                groups.extend(thread.join().map_err(|_| anyhow!("internal error"))?);
            }
            let mut all = BTreeMap::new();
            for (question, group) in questions.iter().zip(groups) {
                let name = &question.consumer.name;
                let sample = samples.remove(name);
                all.insert(name.clone(), Answers { group, sample });
            }
            Ok(all)
        })
    }

    /// Finds out which topics may be read. Unless the brokers say so, a fetch decides.
    fn test_rights(&mut self, questions: &[Question]) -> KafkaResult<()> {
        let topics = questions.iter().map(|it| it.consumer.topic.as_str());
        let new = Vec::from_iter(topics.filter(|it| !self.may_read.contains_key(*it)));
        // This also gives the client their leaders, for which it would look only once a second.
        let rights = rights_of_all(self.client.client(), &new, KAFKA_TIMEOUT).unwrap_or_default();
        let granted = new
            .iter()
            .zip(rights)
            .filter(|(_, it)| it.may_read == Some(true));
        let granted = BTreeSet::from_iter(granted.map(|(topic, _)| *topic));
        for question in questions {
            let topic = &question.consumer.topic;
            if !self.may_read.contains_key(topic) {
                let may_read = granted.contains(topic.as_str()) || self.may_fetch(question)?;
                self.may_read.insert(topic.clone(), may_read);
            }
        }
        Ok(())
    }

    fn may_fetch(&self, question: &Question) -> KafkaResult<bool> {
        let mut start = TopicPartitionList::new();
        if let Some(range) = question.topic.partitions.first() {
            let end = Offset::Offset(range.end);
            start.add_partition_offset(&question.consumer.topic, range.partition, end)?;
        }
        let deadline = Instant::now() + TRIAL_WITHIN;
        read_sample(&self.client, &start, 1, deadline, |_| {})
    }
}
