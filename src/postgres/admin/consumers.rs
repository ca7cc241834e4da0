//! What schema `walpost` records about a consumer, for `walpost status`.

use tokio_postgres::{Client, types::Type};

use crate::{core::dead_letter::messages::DeadLetterCounts, postgres::client::error::explain};

/// Returns each partition with the offset of its next record, in the order of the partitions.
pub async fn positions(client: &Client, consumer: &str) -> anyhow::Result<Vec<(i32, i64)>> {
    let text = "SELECT partition, next_offset FROM walpost.consumer_position WHERE consumer = $1 ORDER BY partition";
    let rows = client.query_typed(text, &[(&consumer, Type::TEXT)]).await;
    let rows = rows.map_err(explain)?.into_iter();
    rows.map(|row| Ok((row.try_get(0)?, row.try_get(1)?)))
        .collect()
}

/// Returns the topics that have positions under a name of this prefix and the topic, in order.
pub async fn topics(client: &Client, prefix: &str) -> anyhow::Result<Vec<String>> {
    let text = "SELECT DISTINCT topic FROM walpost.consumer_position WHERE consumer = $1 || topic ORDER BY 1";
    let rows = client.query_typed(text, &[(&prefix, Type::TEXT)]).await;
    rows.map_err(explain)?
        .iter()
        .map(|row| Ok(row.try_get(0)?))
        .collect()
}

/// Returns the bytes of `walpost.inbox` with its indexes, which all consumers of the database share. It only
/// reports, so it gives up if the table is locked or the role may not ask.
pub async fn inbox_bytes(client: &Client) -> Option<u64> {
    let text = "SELECT pg_catalog.pg_total_relation_size('walpost.inbox')
        WHERE pg_catalog.set_config('lock_timeout', '200ms', true) IS NOT NULL";
    let row = client.query_typed_one(text, &[]).await.ok()?;
    row.try_get(0).ok().map(i64::unsigned_abs)
}

/// Counts the consumer's dead letters by status.
pub async fn count_dead_letters(
    client: &Client,
    consumer: &str,
) -> anyhow::Result<DeadLetterCounts> {
    let text = "SELECT status, pg_catalog.count(*) FROM walpost.consumer_dead_letter WHERE consumer = $1 GROUP BY status";
    let rows = client.query_typed(text, &[(&consumer, Type::TEXT)]).await;
    let mut counts = DeadLetterCounts::default();
    for row in rows.map_err(explain)? {
        counts = counts.plus(row.try_get(0)?, row.try_get::<_, i64>(1)?.unsigned_abs());
    }
    Ok(counts)
}
