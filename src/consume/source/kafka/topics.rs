//! Asks Kafka about topics without joining the consumer's group: their names, ids and offsets. Each function that
//! asks blocks, so callers use `spawn_blocking`.

use anyhow::Context as _;
use rdkafka::{
    Offset, TopicPartitionList,
    consumer::{BaseConsumer, Consumer as _},
    metadata::Metadata,
    types::RDKafkaRespErr,
};

use super::{KAFKA_TIMEOUT, group_offsets};
use crate::{
    consume::core::start::{PartitionRange, TopicFacts},
    kafka::{
        self, Factory, TopicClient, from_advertised,
        reader::{LastFailure, Reader},
        topic_id,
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

/// The answer never comes from the client's cache, and renews that.
fn fetch_metadata(client: &Reader, topic: Option<&str>) -> anyhow::Result<Metadata> {
    let metadata = from_advertised(client.client(), topic, KAFKA_TIMEOUT);
    metadata.map_err(|error| LastFailure::explain(client, error))
}

/// Asks Kafka for the topics that the login may describe, and sorts them. Blocks.
pub fn list_topics(kafka: &TopicClient) -> anyhow::Result<Vec<String>> {
    let all_topics = None;
    let metadata = kafka
        .ask(|client| fetch_metadata(client, all_topics).context("ask Kafka for its topics"))?;
    let mut names = Vec::from_iter(metadata.topics().iter().map(|it| it.name().to_owned()));
    names.sort_unstable();
    Ok(names)
}

/// Returns the topic's id if the brokers report one, and where each partition begins and ends.
pub fn query_topic(kafka: &TopicClient, topic: &str) -> anyhow::Result<TopicFacts> {
    Ok(kafka.ask(|client| describe(client, topic))??)
}

/// The inner error is an answer, and so no reason to replace the client.
fn describe(client: &Reader, topic: &str) -> anyhow::Result<Result<TopicFacts, NoPartitions>> {
    let metadata = fetch_metadata(client, Some(topic));
    let metadata = metadata.context(NoMetadata)?;
    let found = metadata.topics().iter().find(|found| found.name() == topic);
    let partitions = found.map_or(&[][..], |found| found.partitions());
    if partitions.is_empty() {
        let unknown = RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNKNOWN_TOPIC_OR_PART;
        let is_missing = found.and_then(|found| found.error()) == Some(unknown);
        let topic = topic.to_owned();
        return Ok(Err(NoPartitions { topic, is_missing }));
    }
    // The id is read before the offsets. If the topic is recreated in between, the old id reveals that
    // later.
    let id = topic_id(
        client.client(),
        metadata.orig_broker_id(),
        topic,
        KAFKA_TIMEOUT,
    );
    let id = id.context("ask Kafka for the topic's id")?;
    let ranges = partitions.iter().map(|partition| {
        let partition = partition.id();
        let (beginning, end) = client
            .fetch_watermarks(topic, partition, KAFKA_TIMEOUT)
            .with_context(|| format!("ask Kafka where partition {partition} begins and ends"))?;
        Ok(PartitionRange {
            partition,
            beginning,
            end,
        })
    });
    Ok(Ok(TopicFacts {
        partitions: ranges.collect::<anyhow::Result<_>>()?,
        id,
    }))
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

/// Asks Kafka for the first offset of each partition at `time` or later, in milliseconds since 1970. The result has
/// the order of `partitions`. A partition without such a record before its range's end gets that end. Blocks.
pub fn offsets_since(
    kafka: &TopicClient,
    topic: &str,
    partitions: &[PartitionRange],
    time: i64,
) -> anyhow::Result<Vec<i64>> {
    let mut times = TopicPartitionList::new();
    for range in partitions {
        // `offsets_for_times` takes the time in the place of the offset.
        times.add_partition_offset(topic, range.partition, Offset::Offset(time))?;
    }
    let what = "ask Kafka where the topic ended at the first start";
    let found = kafka.ask(|client| Ok(client.offsets_for_times(times.clone(), KAFKA_TIMEOUT)?));
    let found = found.context(what)?;
    let offset = |range: &PartitionRange| {
        let one = found.find_partition(topic, range.partition).context(what)?;
        one.error().context(what)?;
        Ok(match one.offset() {
            Offset::Offset(offset) => offset.min(range.end),
            _ => range.end,
        })
    };
    partitions.iter().map(offset).collect()
}
