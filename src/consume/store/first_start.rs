//! `walpost.consumer_first_start`, which has the time at which a consumer first tried to start.
//!
//! `from = "latest"` means the end of the topic at that time. If Kafka is down or the topic is missing,
//! the first positions are written much later, perhaps by another process. Without this row, the
//! events in between would be skipped.

use tokio_postgres::Client;

use super::{
    positions::{PartitionOffsets, offsets_of},
    statement::statement,
};
use crate::{
    config::consumer::From,
    consume::{
        consumer::Consumer,
        core::start::{FirstStart, StartAttempts, StartPoint, TopicFacts},
    },
};

/// Records the first attempt unless one is recorded, and returns where reading begins. With
/// `from = "latest"` that is `None` once the consumer has positions.
///
/// `attempts.since` is when this process first tried. A row for other brokers or another topic is replaced.
pub async fn record_attempt(
    client: &Client,
    consumer: &Consumer,
    brokers: &str,
    attempts: StartAttempts,
) -> anyhow::Result<Option<StartPoint>> {
    if consumer.from == From::Earliest {
        return Ok(Some(StartPoint::First));
    }
    let source = format!("{brokers} {}", consumer.topic);
    let record = statement!("first_start/record", consumer.name, source, attempts.since);
    let Some(row) = record.query(client).await?.pop() else {
        return Ok(None);
    };
    let first = FirstStart {
        started_at: row.try_get("started_at")?,
        was_topic_missing: row.try_get("topic_was_missing")?,
    };
    // Reading begins at the first record if the topic was missing, and at the end if this is the very first
    // attempt. After a failed attempt, or another process's, the topic may have grown, so it begins at
    // `started_at`.
    Ok(Some(first.beginning(attempts)))
}

/// Records that the topic does not exist yet, so that it will be read from its first record.
pub async fn mark_topic_missing(client: &Client, consumer: &Consumer) -> anyhow::Result<()> {
    let mark = statement!("first_start/mark_topic_missing", consumer.name);
    mark.execute(client).await
}

/// Replaces the row by the first positions. `offsets` has one for each of the topic's partitions, in their
/// order. If another process has written positions meanwhile, those stay.
pub async fn finish(
    client: &Client,
    consumer: &Consumer,
    facts: &TopicFacts,
    offsets: &[i64],
) -> anyhow::Result<()> {
    let Consumer { name, topic, .. } = consumer;
    let TopicFacts { id, partitions } = facts;
    let partitions: Vec<_> = partitions.iter().map(|it| it.partition).collect();
    let finish = statement!("first_start/finish", name, topic, partitions, offsets, id);
    finish.execute(client).await
}

/// Returns the positions until a worker has owned one, and afterwards nothing. An operator may have stored them by hand.
pub async fn unstarted_positions(client: &Client, name: &str) -> anyhow::Result<PartitionOffsets> {
    let rows = statement!("positions/unstarted", name)
        .query(client)
        .await?;
    Ok(offsets_of(&rows)?)
}
