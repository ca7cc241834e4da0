//! Asks Kafka about topics without joining the consumer's group: their names, ids and offsets. Each function that
//! asks blocks, so callers use `spawn_blocking`.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use tokio_util::sync::CancellationToken;

use super::{KAFKA_TIMEOUT, group_offsets};
use crate::{
    config::{Config, kafka::PARTITIONER},
    consume::core::start::{PartitionRange, TopicFacts},
    core::sink::kafka::{TopicState, partitioner::Partitioner},
    kafka::{
        self, Factory, Scan, TopicClient, describe_topics, extents, from_advertised, pause_after,
        reader::{LastFailure, Reader},
    },
};

/// Kafka lists no partitions of a topic.
#[derive(Debug, thiserror::Error)]
#[error("topic {topic} doesn't exist, or may not be read")]
struct NoPartitions {
    topic: String,
    /// Kafka says that it doesn't exist.
    is_missing: bool,
}

/// No broker has answered, so the topic is not the cause.
#[derive(Debug, thiserror::Error)]
#[error("ask Kafka for the topic's partitions")]
pub(super) struct NoMetadata;

/// Whether [`query_topic`] failed because Kafka says that the topic does not exist.
pub fn is_topic_missing(error: &anyhow::Error) -> bool {
    error
        .downcast_ref::<NoPartitions>()
        .is_some_and(|it| it.is_missing)
}

/// Asks Kafka for the topics that the login may describe, and sorts them. Blocks.
pub fn list_topics(kafka: &TopicClient) -> anyhow::Result<Vec<String>> {
    let all_topics = None;
    let metadata = kafka.ask(|client| {
        let metadata = from_advertised(client.client(), all_topics, KAFKA_TIMEOUT);
        let metadata = metadata.map_err(|error| LastFailure::explain(client, error));
        metadata.context("ask Kafka for its topics")
    })?;
    let mut names = Vec::from_iter(metadata.topics().iter().map(|it| it.name().to_owned()));
    names.sort_unstable();
    Ok(names)
}

/// Returns the topic's id if the brokers report one, and where each partition begins and ends.
pub fn query_topic(kafka: &TopicClient, topic: &str) -> anyhow::Result<TopicFacts> {
    query_topics(kafka, &[topic], KAFKA_TIMEOUT)?.remove(0)
}

/// Like [`query_topic`], for many topics at once. The outer error is that of all. A partition without a leader is
/// asked about again for as long as `patience`.
pub fn query_topics(
    kafka: &TopicClient,
    topics: &[&str],
    patience: Duration,
) -> anyhow::Result<Vec<anyhow::Result<TopicFacts>>> {
    kafka.ask(|client| {
        let (began, mut all) = (Instant::now(), describe(client, topics)?);
        // A topic without partitions is an answer, and so no reason to replace the client.
        let is_unanswered = |it: &anyhow::Result<TopicFacts>| {
            it.as_ref().is_err_and(|error| !error.is::<NoPartitions>())
        };
        for pause in (1..).map(pause_after) {
            if !all.iter().any(is_unanswered) || began.elapsed() + pause >= patience {
                break;
            }
            thread::sleep(pause);
            all = describe(client, topics)?;
        }
        if all.iter().all(is_unanswered) {
            all.drain(..).try_for_each(|it| it.map(drop))?;
        }
        Ok(all)
    })
}

fn describe(client: &Reader, topics: &[&str]) -> anyhow::Result<Vec<anyhow::Result<TopicFacts>>> {
    // The ids are read before the offsets. If a topic is recreated in between, the old id reveals that
    // later.
    let described = describe_topics(client.client(), topics, KAFKA_TIMEOUT);
    let described = described.map_err(|error| LastFailure::explain(client, error));
    let described = described.context(NoMetadata)?;
    let ranges = extents(client, topics, &described, KAFKA_TIMEOUT);
    let all = topics.iter().zip(described).zip(ranges);
    let facts = all.map(|((name, topic), ranges)| {
        let (ranges, topic) = (ranges?, topic?);
        if ranges.is_empty() {
            let is_missing = topic.state == TopicState::Missing;
            let topic = (*name).to_owned();
            return Err(NoPartitions { topic, is_missing }.into());
        }
        let partitions = ranges.into_iter().map(|(partition, range)| PartitionRange {
            partition,
            beginning: range.start,
            end: range.end,
        });
        Ok(TopicFacts {
            partitions: partitions.collect(),
            id: topic.id,
        })
    });
    Ok(facts.collect())
}

/// Whether the consumer's group has committed an offset in the topic `name`, and so has read it before. Blocks.
///
/// Call it right after [`query_topic`], which has waited for the token that all clients of the factory share.
///
/// The question needs the factory's `group.id`, so this client keeps it, but does not join the group. Closing it
/// can therefore wait without a limit if the group's coordinator does not answer.
pub fn has_offsets(factory: &Factory, name: &str, topic: &TopicFacts) -> anyhow::Result<bool> {
    let client = factory.create(LastFailure::default());
    let client: kafka::Client<BaseConsumer<LastFailure>> = client.context("make a Kafka client")?;
    let partitions: Vec<_> = topic
        .partitions
        .iter()
        .map(|range| range.partition)
        .collect();
    let found = group_offsets::from_outside(&client, name, &partitions);
    Ok(!found
        .context("ask Kafka for the group's offsets")?
        .is_empty())
}

/// Returns a scan that logs in and reads as a consumer with this factory does, and joins no group.
pub fn open_scan(config: &Config, mut factory: Factory) -> Scan {
    factory.settings.set("enable.partition.eof", "true");
    // Kafka may remove records during a read.
    factory.settings.set("auto.offset.reset", "earliest");
    let partitioner = Partitioner::named(PARTITIONER);
    let stop = CancellationToken::new();
    Scan::with_factory(config, factory, partitioner, KAFKA_TIMEOUT, stop)
}

/// Asks Kafka for the first offset of each partition at `time` or later, in milliseconds since 1970. The result has
/// the order of `partitions`. A partition without such a record before its range's end gets that end. Blocks.
pub fn offsets_since(
    scan: &mut Scan,
    topic: &str,
    partitions: &[PartitionRange],
    time: i64,
) -> anyhow::Result<Vec<i64>> {
    let extents = partitions
        .iter()
        .map(|it| (it.partition, it.beginning..it.end));
    let found = scan.since(topic, &extents.collect(), time);
    let found = found.context("ask Kafka where the topic ended at the first start")?;
    Ok(partitions
        .iter()
        .map(|it| found[&it.partition].start)
        .collect())
}
