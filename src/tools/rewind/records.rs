//! All that a rewind asks of Kafka. It logs in as the consumer does, and joins no group.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use tokio::task::block_in_place;
use tokio_postgres::Client;
use tokio_util::sync::CancellationToken;

use super::range::{PartitionRewind, RewindRanges};
use crate::{
    config::Config,
    consume::{
        consumer::Consumer,
        core::{ConsumerRecord, start::TopicFacts},
        source::kafka::{
            KAFKA_TIMEOUT, client_settings,
            history::{BATCH_BYTES, BATCH_RECORDS, EventReader, wait},
            startup,
            topics::open_scan,
        },
        store::rewind::StoredPartitions,
    },
    kafka::{Factory, Next, Ranges, Read, Scan, TopicClient},
};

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
        // A signal ends the process, and the server then rolls back.
        let never = CancellationToken::new();
        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut reads = EventReader::new(&mut self.scan, never.clone()).read(
            &[consumer],
            vec![ranges.offsets()],
            |_, _| Some(()),
            |_, (), record| {
                bytes += record.size();
                batch.push(record.clone());
                if batch.len() >= BATCH_RECORDS || bytes >= BATCH_BYTES {
                    wait(&never, on_batch(&batch))??;
                    batch.clear();
                    bytes = 0;
                }
                Ok(())
            },
        )?;
        let read = reads.swap_remove(0)?;
        require_complete(read, &consumer.topic)?;
        block_in_place(|| wait(&never, on_batch(&batch)))??;
        Ok(read.has_gaps)
    }
}

fn require_complete(read: Read, topic: &str) -> anyhow::Result<()> {
    ensure!(
        read.is_complete,
        "topic {topic} could not be read up to the consumer's positions, and nothing was changed: try again"
    );
    Ok(())
}
