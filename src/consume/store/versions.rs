//! `walpost.consumer_version`, which has the highest applied version of each aggregate, and the *gap
//! letters*: dead letters that wait for an earlier version.
//!
//! An aggregate is a key within a scope. A row has a name, a version, and the scope that has stored that version.
//! An aggregate's version is in one of two rows:
//!
//! - The *first* row is named by the key alone, and belongs to the first scope that used the key.
//! - Any other scope has its *own* row, which is named by scope, a zero byte and key.
//!
//! So a topic with one aggregate type has only first rows, as earlier releases expect. A queue uses only
//! own rows. Of its two rows, an aggregate reads the higher version whose scope equals its own; a NULL scope on
//! either side matches any. A new version goes into the first row, unless another scope has that. An aggregate
//! without a scope has no other row, so it always writes the first.

use std::collections::HashMap;

use futures_util::future::join;
use tokio_postgres::Row;

use super::{
    client::{PipelinedClient, StoreError},
    statement::statement,
    tombstones::{self, TombstoneArrays},
};
use crate::consume::{
    consumer::Consumer,
    core::{Aggregate, GapRange, VersionGaps, VersionGuard, tombstone::Tombstone},
};

/// The names of some aggregates' rows, as the arrays that the statements take.
#[derive(Default)]
struct RowNames<'a> {
    first: Vec<Vec<u8>>,
    own: Vec<Vec<u8>>,
    scopes: Vec<Option<&'a str>>,
}

impl<'a> RowNames<'a> {
    fn new(consumer: &Consumer, aggregates: impl Iterator<Item = &'a Aggregate>) -> Self {
        let mut names = RowNames::default();
        for Aggregate { key, scope } in aggregates {
            // The clean-up of versions builds the same in SQL.
            let own = match scope {
                Some(scope) => [scope.as_bytes(), &[0], key].concat(),
                None => key.clone(),
            };
            // A queue has no first rows, so its own row stands in for both.
            let first = if consumer.queue.is_some() { &own } else { key };
            names.first.push(first.clone());
            names.own.push(own);
            names.scopes.push(scope.as_deref());
        }
        names
    }
}

/// Returns the versions of those aggregates that have one, and their last tombstones.
///
/// A transaction `must_lock` them, so that no other raises a version between this read and its commit.
/// The lock on the first row suffices, because all transactions for an aggregate take that one. For a new aggregate
/// the statement inserts that row, without a version.
pub async fn read(
    client: &PipelinedClient,
    aggregates: &[Aggregate],
    must_lock: bool,
) -> Result<(Vec<(Aggregate, i64)>, Vec<(Aggregate, Tombstone)>), StoreError> {
    let name = &client.consumer().name;
    let RowNames { first, own, scopes } = RowNames::new(client.consumer(), aggregates.iter());
    if must_lock {
        // A deferred statement is sent just before the next query, which also returns its error.
        client.defer(statement!("versions/lock", name, first))?;
    }
    let read = statement!("versions/read", name, first, own, scopes);
    let mut versions = vec![None; aggregates.len()];
    let mut last_tombstones = Vec::new();
    for row in client.query(read).await? {
        let index = index_of(&row)?;
        versions[index] = versions[index].max(Some(row.try_get::<_, i64>("version")?));
        last_tombstones
            .extend(tombstones::from_row(&row)?.map(|it| (aggregates[index].clone(), it)));
    }
    let applied = aggregates.iter().zip(versions);
    let applied = applied.filter_map(|(aggregate, version)| Some((aggregate, version?)));
    let applied = applied.map(|(aggregate, version)| (aggregate.clone(), version));
    Ok((applied.collect(), last_tombstones))
}

/// Reads the versions in one round trip. With `version_gaps = "hold"` it also reads the lowest and the
/// highest version among each aggregate's gap letters.
pub async fn read_guard(
    client: &PipelinedClient,
    aggregates: &[Aggregate],
    gaps: VersionGaps,
    must_lock: bool,
) -> Result<VersionGuard, StoreError> {
    if aggregates.is_empty() {
        return Ok(VersionGuard::new(gaps, Vec::new(), Vec::new()));
    }
    let applied = read(client, aggregates, must_lock);
    if gaps == VersionGaps::Allow {
        let (applied, last_tombstones) = applied.await?;
        let gap_ranges = Vec::new();
        let mut guard = VersionGuard::new(gaps, applied, gap_ranges);
        for (aggregate, tombstone) in last_tombstones {
            guard.add_tombstone(aggregate, tombstone);
        }
        return Ok(guard);
    }
    // The server gets them in this order, so the ranges are read under the lock too.
    let (applied, ranges) = join(applied, read_gap_ranges(client, aggregates)).await;
    Ok(VersionGuard::new(gaps, applied?.0, ranges?))
}

async fn read_gap_ranges(
    client: &PipelinedClient,
    aggregates: &[Aggregate],
) -> Result<Vec<(Aggregate, GapRange)>, StoreError> {
    let (keys, scopes): (Vec<_>, Vec<_>) = aggregates.iter().map(|it| (&it.key, &it.scope)).unzip();
    let read = statement!("versions/gap_ranges", client.consumer().name, keys, scopes);
    let mut ranges = Vec::new();
    for row in client.query(read).await? {
        let range = GapRange {
            // Gap letters are ordered by version, and then by their own id.
            first: (row.try_get("version")?, row.try_get("id")?),
            last_version: row.try_get("last_version")?,
        };
        ranges.push((aggregates[index_of(&row)?].clone(), range));
    }
    Ok(ranges)
}

/// Reads column `number`, which is a position among the aggregates, counted from 1.
fn index_of(row: &Row) -> Result<usize, StoreError> {
    Ok(row.try_get::<_, i64>("number")? as usize - 1)
}

/// Stores that these versions are applied. A stored version never goes down.
pub fn raise(client: &PipelinedClient, to: &HashMap<Aggregate, i64>) -> Result<(), StoreError> {
    let name = &client.consumer().name;
    let RowNames { first, own, scopes } = RowNames::new(client.consumer(), to.keys());
    let versions: Vec<_> = to.values().collect();
    let raise = statement!("versions/raise", name, first, own, scopes, versions);
    client.defer(raise)
}

pub fn keep_tombstones(
    client: &PipelinedClient,
    last: &HashMap<Aggregate, Tombstone>,
) -> Result<(), StoreError> {
    let name = &client.consumer().name;
    let RowNames { first, own, scopes } = RowNames::new(client.consumer(), last.keys());
    let TombstoneArrays {
        versions,
        positions,
        timelines,
    } = last.values().collect();
    client.defer(statement!(
        "versions/keep_tombstones",
        name,
        first,
        own,
        scopes,
        versions,
        positions,
        timelines
    ))
}

/// Makes the gap letters due that have waited for these versions.
pub fn wake_gap_letters(
    client: &PipelinedClient,
    applied: &HashMap<Aggregate, i64>,
) -> Result<(), StoreError> {
    let name = &client.consumer().name;
    let (keys, scopes): (Vec<_>, Vec<_>) = applied.keys().map(|it| (&it.key, &it.scope)).unzip();
    let next: Vec<_> = applied.values().map(|it| it.saturating_add(1)).collect();
    let wake = statement!("versions/wake_gap_letters", name, keys, scopes, next);
    client.defer(wake)
}
