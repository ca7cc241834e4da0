//! The periodic statements on a consumer's tables: they count and release dead letters, and remove old rows.
//!
//! The inbox keeps an event for `consumer.keep`. Each removal also stores the time of the newest removed
//! event. A record that is not newer than that could be a duplicate, so it waits for an operator.

use std::time::Duration;

use tokio_postgres::Client;

use super::{
    statement::{Statement, statement},
    within,
};
use crate::{
    consume::{consumer::Consumer, core::identity::scope_headers},
    core::dead_letter::{messages::DeadLetterCounts, state::Status},
    postgres::idempotency::delete_expired_keys,
};

/// The most rows that one transaction removes. Removing events locks the partition's row, so its worker
/// waits meanwhile.
const BATCH: i64 = 5000;

/// After this time without a result, the connection counts as lost.
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Default)]
pub struct ConsumerCounts {
    pub by_status: DeadLetterCounts,
    /// Those of the pending ones that wait for a version.
    pub awaiting_version: u64,
}

/// Counts the dead letters by status, and finds the age of the oldest open one.
pub async fn count(
    client: &Client,
    consumer: &Consumer,
    with_closed: bool,
) -> anyhow::Result<ConsumerCounts> {
    let count = statement!("dead_letters/count", consumer.name, with_closed);
    let mut counts = ConsumerCounts::default();
    let mut oldest = 0;
    for row in within(TIMEOUT, count.query(client)).await? {
        let status: Status = row.try_get("status")?;
        let number = |column| row.try_get(column).map(i64::unsigned_abs);
        counts.by_status = counts.by_status.plus(status, number("count")?);
        counts.awaiting_version += number("awaiting_version")?;
        let seconds: Option<f64> = row.try_get("seconds")?;
        oldest = oldest.max(seconds.filter(|_| status.is_open()).unwrap_or(0.0) as u64);
    }
    counts.by_status.oldest_open_seconds = Some(oldest);
    Ok(counts)
}

/// Releases the aggregates whose first dead letter was deleted, and returns their number.
pub async fn release_orphans(client: &Client, consumer: &Consumer) -> anyhow::Result<usize> {
    let release = statement!("dead_letters/release_orphans", consumer.name, BATCH);
    Ok(within(TIMEOUT, release.query(client)).await?.len())
}

/// Counts the events that wait behind dead letters, which `max_held_rows` limits. With `gaps` it also
/// counts gap letters, which wait for a version.
pub async fn count_held(client: &Client, consumer: &Consumer, gaps: bool) -> anyhow::Result<u64> {
    let count = statement!("dead_letters/count_held", consumer.name, gaps);
    let row = within(TIMEOUT, count.query_one(client)).await?;
    Ok(row.try_get::<_, i64>("held")?.unsigned_abs())
}

/// Removes old events from the inbox of these partitions, and returns their number. Also removes
/// old versions, expired idempotency keys, and the closed dead letters and audit entries that are older
/// than `keep_letters`. An ignored dead letter is only emptied.
///
/// Nothing is removed while a rewind is unfinished, because a repeat of a removed event would be applied.
pub async fn remove_expired(
    client: &Client,
    consumer: &Consumer,
    partitions: Vec<i32>,
    keep_letters: Duration,
) -> anyhow::Result<i64> {
    let name = &consumer.name;
    let rewinding = statement!("rewind/is_unfinished", name);
    if !within(TIMEOUT, rewinding.query(client)).await?.is_empty() {
        return Ok(0);
    }
    let mut events = 0;
    let keep = consumer.keep.as_secs_f64();
    for partition in partitions {
        let remove = statement!("cleanup/inbox", name, partition, keep, BATCH);
        events += remove_in_batches(client, remove).await?;
    }
    let keep = keep_letters.as_secs_f64();
    let remove = statement!("cleanup/dead_letters", name, keep, BATCH);
    remove_in_batches(client, remove).await?;
    if consumer.parser.version.is_some() {
        let keep = consumer.keep_versions.as_secs_f64();
        // An aggregate with an open dead letter keeps its version, because a replay is compared with it. The
        // statement finds a dead letter's scope under these header names.
        let is_queue = consumer.queue.is_some();
        let header_names = scope_headers(is_queue);
        let remove = statement!("cleanup/versions", name, keep, BATCH, header_names);
        remove_in_batches(client, remove).await?;
    }
    // A database may have no publisher to delete these. The privileges for them are optional.
    if has_privileges(client, "audit_log", &["SELECT", "DELETE"]).await? {
        remove_in_batches(client, statement!("cleanup/audit_log", name, keep, BATCH)).await?;
    }
    if has_privileges(client, "idempotency_key", &["SELECT", "UPDATE", "DELETE"]).await? {
        within(TIMEOUT, delete_expired_keys(client)).await?;
    }
    Ok(events)
}

/// Whether the role has all these privileges on a table of schema `walpost`. Asking first keeps errors
/// out of the server's log.
pub async fn has_privileges(client: &Client, table: &str, wanted: &[&str]) -> anyhow::Result<bool> {
    let ask = statement!("check/has_privileges", table, wanted);
    Ok(!within(TIMEOUT, ask.query(client)).await?.is_empty())
}

async fn remove_in_batches(client: &Client, remove: Statement<'_>) -> anyhow::Result<i64> {
    let mut total = 0;
    loop {
        let rows = within(TIMEOUT, remove.query(client)).await?;
        // A statement that has removed nothing may return no row.
        let removed: i64 = rows.first().map_or(Ok(0), |row| row.try_get("rows"))?;
        total += removed;
        if removed < BATCH {
            return Ok(total);
        }
    }
}
