//! All that a rewind asks of Kafka. It logs in as the consumer does, and joins no group.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use tokio::{runtime::Handle, task::block_in_place};
use tokio_postgres::Client;

use super::range::{PartitionRewind, RewindRanges};
use crate::{
    config::Config,
    consume::{
        consumer::Consumer,
        core::{ConsumerRecord, start::TopicFacts},
        source::kafka::{
            KAFKA_TIMEOUT, client_settings, copy_record, parse_record, startup, topics::open_scan,
        },
        store::rewind::StoredPartitions,
    },
    kafka::{Factory, Next, Ranges, Read, Scan, TopicClient},
};

/// A batch ends at so many records, or at so many bytes.
const BATCH_RECORDS: usize = 5000;
const BATCH_BYTES: usize = 8 << 20;

pub struct RecordReader {
    topics: TopicClient,
    factory: Factory,
    scan: Scan,
}

impl RecordReader {
    /// The reader serves all topics of this consumer's section.
    pub fn open(config: &Config, consumer: &Consumer, topics: TopicClient) -> anyhow::Result<Self> {
        let factory = client_settings(config, consumer)?;
        // Records that Kafka removes during a read change the count, which ends the rewind.
        let scan = open_scan(config, factory.clone());
        Ok(RecordReader {
            topics,
            factory,
            scan,
        })
    }

    /// Fails as a start does if the positions do not fit the topic.
    pub async fn describe(
        &self,
        client: &Client,
        consumer: &Consumer,
    ) -> anyhow::Result<TopicFacts> {
        let facts = startup::read_facts(client, &self.topics, &self.factory, consumer).await?;
        match facts.missing() {
            Some(missing) => Err(startup::refusal(consumer, &missing)),
            None => Ok(facts.topic),
        }
    }

    pub fn count_members(&mut self, consumer: &Consumer) -> anyhow::Result<usize> {
        let group = &consumer.name;
        let count = block_in_place(|| self.scan.reader().count_members(group, KAFKA_TIMEOUT));
        count.with_context(|| format!("ask Kafka whether group {group} has members"))
    }

    /// Returns `None` if the brokers do not say.
    pub fn is_compacted(&mut self, topic: &str) -> Option<bool> {
        let policy = block_in_place(|| self.scan.cleanup_policy(topic));
        policy.ok().map(|it| it.is_compacted)
    }

    /// Finds each partition's range. `time` is `None` for the topic's beginning.
    pub fn find_ranges(
        &mut self,
        name: &str,
        topic: &TopicFacts,
        stored: &StoredPartitions,
        time: Option<i64>,
    ) -> anyhow::Result<RewindRanges> {
        let extents = topic
            .partitions
            .iter()
            .map(|it| (it.partition, it.beginning..it.end));
        let extents: Ranges = extents.collect();
        let since = match time {
            Some(time) => block_in_place(|| self.scan.since(name, &extents, time))?,
            None => extents.clone(),
        };
        let mut ranges = BTreeMap::new();
        for (number, &stored) in stored {
            // A recreated topic may lack the partition, whose position is then 0.
            let extent = extents.get(number).cloned().unwrap_or_default();
            let range = PartitionRewind {
                stored,
                beginning: extent.start,
                start: since.get(number).map_or(0, |it| it.start),
                end: stored.settled_end.min(extent.end),
                first_time: None,
            };
            ranges.insert(*number, range);
        }
        let offsets = RewindRanges(ranges.clone()).offsets();
        // Kafka's search also stops at a transaction's marker or an aborted record, and older events can follow those.
        let read = block_in_place(|| {
            self.scan.read(name, &offsets, None, |record| {
                let range = ranges.get_mut(&record.partition()).expect("it is read");
                if Some(record.timestamp()) < time {
                    range.start = record.offset() + 1;
                    return Next::Record;
                }
                range.first_time = Some(record.timestamp());
                Next::OtherPartitions
            })
        })?;
        require_complete(read, name)?;
        Ok(RewindRanges(ranges))
    }

    /// Passes on the events of the ranges, as the consumer would parse them. Returns whether some offset has no record.
    pub fn read(
        &mut self,
        consumer: &Consumer,
        ranges: &RewindRanges,
        mut on_batch: impl AsyncFnMut(&[ConsumerRecord]) -> anyhow::Result<()>,
    ) -> anyhow::Result<bool> {
        let runtime = Handle::current();
        let mut pass_on = |batch: &mut Vec<ConsumerRecord>| {
            runtime.block_on(async {
                for record in batch.iter_mut().filter(|it| consumer.parser.is_encoded(it)) {
                    let decoded = consumer.parser.decode(record).await;
                    decoded.context("decode a record")?;
                }
                on_batch(batch).await?;
                batch.clear();
                anyhow::Ok(())
            })
        };
        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut passed = Ok(());
        block_in_place(|| {
            let read = self
                .scan
                .read(&consumer.topic, &ranges.offsets(), None, |record| {
                    let record = parse_record(consumer, copy_record(record));
                    if !record.is_copy {
                        bytes += record.size();
                        batch.push(record);
                    }
                    if batch.len() >= BATCH_RECORDS || bytes >= BATCH_BYTES {
                        bytes = 0;
                        passed = pass_on(&mut batch);
                    }
                    if passed.is_ok() {
                        Next::Record
                    } else {
                        Next::Nothing
                    }
                })?;
            passed?;
            require_complete(read, &consumer.topic)?;
            pass_on(&mut batch)?;
            Ok(read.has_gaps)
        })
    }
}

fn require_complete(read: Read, topic: &str) -> anyhow::Result<()> {
    ensure!(
        read.is_complete,
        "topic {topic} could not be read up to the consumer's positions, and nothing was changed: try again"
    );
    Ok(())
}
