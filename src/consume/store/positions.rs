//! `walpost.consumer_position` outside a worker's transaction: reads the positions for a comparison
//! with Kafka, and records or accepts *gaps*, which are unapplied records that Kafka no longer has.

use std::collections::BTreeMap;

use anyhow::ensure;
use tokio_postgres::{Client, Row};
use tracing::warn;

use super::{
    client::{PipelinedClient, StoreError},
    statement::statement,
};
use crate::{
    base::{command_line::walpost, error::Exit},
    consume::{
        consumer::Consumer,
        core::{
            Ownership,
            start::{MissingEvents, OffsetGap, StoredPosition, StoredPositions, TopicFacts},
        },
    },
    stop,
};

/// An offset for each partition.
pub type PartitionOffsets = BTreeMap<i32, i64>;

/// Reads the positions. Fails if the consumer's name was used for another topic.
pub async fn read(client: &Client, consumer: &Consumer) -> anyhow::Result<StoredPositions> {
    let Consumer { name, topic, .. } = consumer;
    let mut positions = StoredPositions::new();
    for row in statement!("positions/read", name).query(client).await? {
        let stored_topic: &str = row.try_get("topic")?;
        if stored_topic != topic {
            let why = format!("consumer {name} belongs to topic {stored_topic}");
            let fix = format!("give the one of topic {topic} another name");
            return Err(stop!(Exit::Usage, "{why}: {fix}").into());
        }
        let stored = StoredPosition {
            position: row.try_get("next_offset")?,
            topic_id: row.try_get("topic_id")?,
            has_gap: row.try_get("has_gap")?,
            gaps_accepted: row.try_get("gaps_accepted")?,
        };
        positions.insert(row.try_get("partition")?, stored);
    }
    Ok(positions)
}

/// Returns the partition's row, unless its fencing token has changed.
pub(super) async fn verify(
    client: &PipelinedClient,
    of: &Ownership,
    looks_for_due: bool,
) -> Result<Option<Row>, StoreError> {
    let name = &client.consumer().name;
    let address = client.topic().address(of.partition);
    let read = statement!(
        "positions/verify",
        name,
        of.partition,
        of.token.0,
        address,
        looks_for_due
    );
    let row = client.query(read).await?.pop();
    if let Some(row) = &row {
        client.topic().record_row(of.partition, row)?;
    }
    Ok(row)
}

pub(super) fn offsets_of(rows: &[Row]) -> Result<PartitionOffsets, tokio_postgres::Error> {
    let offset = |row: &Row| Ok((row.try_get("partition")?, row.try_get("next_offset")?));
    rows.iter().map(offset).collect()
}

/// Returns the positions that are behind these offsets of the Kafka group. A missing one counts as 0.
///
/// walpost commits an offset to the group only after it has stored that position. So a position that is behind
/// shows that another program or another database's consumer uses the group, or that this database was restored.
/// After a rewind, the former position counts.
pub async fn behind_group(
    client: &Client,
    consumer: &str,
    group: &PartitionOffsets,
) -> anyhow::Result<PartitionOffsets> {
    let read = statement!("positions/reached", consumer);
    let mut positions: PartitionOffsets = group.keys().map(|partition| (*partition, 0)).collect();
    positions.extend(offsets_of(&read.query(client).await?)?);
    positions.retain(|partition, position| group.get(partition) > Some(position));
    Ok(positions)
}

/// Stores the topic's id where it is missing: in added partitions, and if Kafka had none at first.
pub async fn fill_topic_id(client: &Client, name: &str, topic: &TopicFacts) -> anyhow::Result<()> {
    let fill = statement!("positions/fill_topic_id", name, topic.id);
    fill.execute(client).await
}

/// Records which partitions end before their positions. That no longer shows once they have grown.
pub async fn mark_truncated(client: &Client, name: &str, gaps: &[OffsetGap]) -> anyhow::Result<()> {
    for gap in gaps {
        // `truncated_after` is not an offset: the partition was truncated after so many accepted gaps. Other
        // kinds of gap have `None`. The statement returns no row if `--accept-gap` has raised that count since.
        if let Some(accepted) = gap.truncated_after {
            let mark = statement!("positions/mark_truncated", name, gap.partition, accepted);
            let rows = mark.query(client).await?;
            ensure!(!rows.is_empty(), "a gap was accepted during the comparison");
        }
    }
    Ok(())
}

/// Moves each position with a gap to the first record that Kafka has, and writes the audit log.
pub async fn accept_gaps(
    client: &Client,
    name: &str,
    topic: &TopicFacts,
    missing: &MissingEvents,
) -> anyhow::Result<()> {
    let MissingEvents { gaps, why, .. } = missing;
    // Only a partition's owner retries its dead letters. So those of partitions beyond this count, which no longer
    // exist, move to partition 0.
    let partition_count = topic.partitions.len() as i64;
    // A new fencing token stops any worker that still has one of these partitions.
    let token: i64 = rand::random();
    let partitions = Vec::from_iter(gaps.iter().map(|gap| gap.partition));
    // The statement compares these, so that it leaves a position alone that another process has moved since.
    let old_positions = Vec::from_iter(gaps.iter().map(|gap| gap.position));
    let new_positions = Vec::from_iter(gaps.iter().map(|gap| gap.beginning));
    // A record without an event id is stored as `PARTITION/OFFSET`. A recreated or truncated partition reuses
    // offsets, so the statement gives such stored ids a suffix. Otherwise new records would look like duplicates.
    let reuses_offsets = Vec::from_iter(gaps.iter().map(|gap| gap.is_recreated));
    statement!(
        "positions/accept_gaps",
        name,
        topic.id,
        partition_count,
        token,
        why,
        partitions,
        old_positions,
        new_positions,
        reuses_offsets
    )
    .execute(client)
    .await?;
    warn!("gap accepted: {why}");
    Ok(())
}

/// Returns the error that ends the process at a gap. `remedy` says what `--accept-gap` does.
///
/// A consumer has no slot, but it shares `Exit::Slot` with the publisher: events are missing, and an
/// operator must act.
pub fn gap_error(consumer: &Consumer, why: &str, remedy: &str) -> anyhow::Error {
    let name = &consumer.name;
    let accept = walpost("consume").value(name).words("--accept-gap");
    let fix = format!("{remedy}: {}", accept.inline());
    let stop = stop!(Exit::Slot, "events of consumer {name} are missing: {why}");
    stop.with_fix(". ", &fix).into()
}
