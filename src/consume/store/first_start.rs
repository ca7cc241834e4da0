//! Records a consumer's first start, and writes its first positions.

use std::time::Duration;

use anyhow::Context as _;
use rdkafka::{Offset, TopicPartitionList, consumer::Consumer as _};
use tokio::task::spawn_blocking;
use tokio_postgres::{Client, types::Type};
use tracing::info;

use crate::{
    config::consumer::From,
    consume::{
        consumer::Consumer,
        core::start::{FirstStart, PartitionRange, StartAttempts, StartPoint, TopicFacts},
        source::kafka::topics::client_without_group,
    },
    kafka::Factory,
    postgres::client::error::explain,
};

const KAFKA_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns no row once the consumer has positions.
const NOTE: &str = "INSERT INTO walpost.consumer_first_start AS f (consumer, source, started_at)
    SELECT $1, $2, pg_catalog.to_timestamp($3 / 1000.0) WHERE NOT EXISTS (SELECT FROM walpost.consumer_position WHERE consumer = $1)
    ON CONFLICT (consumer) DO UPDATE SET source = excluded.source,
      started_at = CASE WHEN f.source = excluded.source THEN f.started_at ELSE excluded.started_at END,
      topic_was_missing = f.topic_was_missing AND f.source = excluded.source
    RETURNING (extract(epoch FROM started_at) * 1000)::bigint AS started_at, topic_was_missing";

/// Of several processes that start at once, one writes the positions.
const BEGIN: &str = "WITH noted AS (DELETE FROM walpost.consumer_first_start WHERE consumer = $1)
    INSERT INTO walpost.consumer_position (consumer, partition, topic, topic_id, next_offset, token)
    SELECT $1, p.partition, $2, $5, p.next_offset, 0
    FROM ROWS FROM (pg_catalog.unnest($3), pg_catalog.unnest($4)) AS p (partition, next_offset)
    WHERE NOT EXISTS (SELECT FROM walpost.consumer_position WHERE consumer = $1) ORDER BY 2
    ON CONFLICT DO NOTHING";

/// Records the first start, unless that is done. Returns where it begins,
/// or `None` if that is not known because there are positions.
pub async fn note(
    client: &Client,
    kafka: &Factory,
    consumer: &Consumer,
    attempts: StartAttempts,
) -> anyhow::Result<Option<StartPoint>> {
    if consumer.from == From::Earliest {
        return Ok(Some(StartPoint::First));
    }
    let brokers = kafka.settings.get("bootstrap.servers").unwrap_or_default();
    let source = format!("{brokers} {}", consumer.topic);
    let values = [
        (&consumer.name as _, Type::TEXT),
        (&source as _, Type::TEXT),
        (&attempts.since as _, Type::INT8),
    ];
    let rows = client.query_typed(NOTE, &values).await.map_err(explain)?;
    let Some(row) = rows.first() else {
        return Ok(None);
    };
    let first = FirstStart {
        started_at: row.try_get("started_at")?,
        was_topic_missing: row.try_get("topic_was_missing")?,
    };
    Ok(Some(first.beginning(attempts)))
}

/// Records that all records of the topic come after the first start.
pub async fn note_missing_topic(client: &Client, consumer: &Consumer) -> anyhow::Result<()> {
    let text = "UPDATE walpost.consumer_first_start SET topic_was_missing = true WHERE consumer = $1 AND NOT topic_was_missing";
    let values = [(&consumer.name as _, Type::TEXT)];
    client.query_typed(text, &values).await.map_err(explain)?;
    Ok(())
}

/// Writes a position for each partition.
pub async fn begin(
    client: &Client,
    kafka: &Factory,
    consumer: &Consumer,
    topic: &TopicFacts,
    beginning: StartPoint,
) -> anyhow::Result<()> {
    let ends = topic.partitions.clone();
    let partitions: Vec<_> = ends.iter().map(|ends| ends.partition).collect();
    let offsets: Vec<_> = match beginning {
        StartPoint::First => ends.iter().map(|ends| ends.beginning).collect(),
        StartPoint::End => ends.iter().map(|ends| ends.end).collect(),
        StartPoint::Since(time) => {
            let (kafka, name) = (kafka.clone(), consumer.topic.clone());
            spawn_blocking(move || offsets_since(&kafka, &name, &ends, time)).await??
        }
    };
    let values = [
        (&consumer.name as _, Type::TEXT),
        (&consumer.topic as _, Type::TEXT),
        (&partitions as _, Type::INT4_ARRAY),
        (&offsets as _, Type::INT8_ARRAY),
        (&topic.id as _, Type::TEXT),
    ];
    client.query_typed(BEGIN, &values).await.map_err(explain)?;
    info!(consumer = consumer.name, from = ?consumer.from, ?beginning, partitions = partitions.len(), "first start");
    Ok(())
}

/// Asks Kafka for the first offset of each partition at this time or later. Blocks.
fn offsets_since(
    kafka: &Factory,
    topic: &str,
    partitions: &[PartitionRange],
    time: i64,
) -> anyhow::Result<Vec<i64>> {
    let mut times = TopicPartitionList::new();
    for ends in partitions {
        times.add_partition_offset(topic, ends.partition, Offset::Offset(time))?;
    }
    let what = "ask Kafka where the topic ended at the first start";
    let found = client_without_group(kafka)?.offsets_for_times(times, KAFKA_TIMEOUT);
    let found = found.context(what)?;
    let offset = |ends: &PartitionRange| {
        let one = found.find_partition(topic, ends.partition).context(what)?;
        one.error().context(what)?;
        Ok(match one.offset() {
            Offset::Offset(offset) => offset.min(ends.end),
            _ => ends.end,
        })
    };
    partitions.iter().map(offset).collect()
}
