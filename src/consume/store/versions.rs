//! The rows of `walpost.consumer_version`, and the dead letters that wait for a version.
//!
//! An aggregate's row is named by the hash of its scope, a zero byte and its key. But in a topic the
//! first scope that stores a version of a key takes the row of the plain key. So a topic with one
//! aggregate type has only such rows, which a process of an earlier release uses too. A plain row without
//! a scope counts for every scope.

use std::collections::HashMap;

use futures_util::future::join;
use tokio_postgres::types::Type;

use super::{
    client::{PipelinedClient, StoreError},
    statement::Typed,
    statements::GAP,
};
use crate::{
    consume::{
        consumer::Consumer,
        core::{Aggregate, GapRange, VersionGaps, VersionGuard},
    },
    postgres::slot::letter_status::{OPEN, PENDING, statement},
};

/// Locks rows `$2` without writing them. All transactions take these locks in one order.
const LOCK: &str = "INSERT INTO walpost.consumer_version (consumer, key_sha256)
    SELECT DISTINCT $1, pg_catalog.sha256(name) FROM pg_catalog.unnest($2) AS name ORDER BY 2
    ON CONFLICT (consumer, key_sha256) DO UPDATE SET version = NULL WHERE false";

const READ: &str = "SELECT e.number, pg_catalog.max(v.version)
    FROM ROWS FROM (pg_catalog.unnest($2), pg_catalog.unnest($3), pg_catalog.unnest($4)) WITH ORDINALITY AS e (first, own, scope, number),
      LATERAL (SELECT version FROM walpost.consumer_version
        WHERE consumer = $1 AND key_sha256 = ANY (ARRAY[pg_catalog.sha256(e.first), pg_catalog.sha256(e.own)])
          AND coalesce(scope = e.scope, true) AND version IS NOT NULL OFFSET 0) AS v
    GROUP BY 1";

/// An aggregate whose first row has another scope uses its own. One without a scope has no other
/// row, so it takes precedence.
const RAISE: &str = "WITH e AS (
      SELECT *, pg_catalog.row_number() OVER (PARTITION BY first ORDER BY scope NULLS FIRST) AS rank
      FROM ROWS FROM (pg_catalog.unnest($2), pg_catalog.unnest($3), pg_catalog.unnest($4), pg_catalog.unnest($5)) AS e (first, own, scope, version)
    ), raised AS (
      INSERT INTO walpost.consumer_version AS v (consumer, key_sha256, scope, version)
      SELECT $1, pg_catalog.sha256(first), scope, version FROM e WHERE rank = 1 ORDER BY 2
      ON CONFLICT (consumer, key_sha256) DO UPDATE
        SET version = greatest(v.version, excluded.version), applied_at = excluded.applied_at, scope = coalesce(v.scope, excluded.scope)
        WHERE coalesce(v.scope = excluded.scope, true)
      RETURNING key_sha256
    )
    INSERT INTO walpost.consumer_version AS v (consumer, key_sha256, scope, version)
    SELECT $1, pg_catalog.sha256(own), scope, version FROM e
    WHERE rank > 1 OR pg_catalog.sha256(first) NOT IN (SELECT key_sha256 FROM raised) ORDER BY 2
    ON CONFLICT (consumer, key_sha256) DO UPDATE SET version = greatest(v.version, excluded.version), applied_at = excluded.applied_at";

/// The rows of some aggregates, as the arrays that the statements take.
#[derive(Default)]
struct RowNames<'a> {
    /// The row that is locked, and used if its scope allows it.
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
            let first = if consumer.queue.is_some() { &own } else { key };
            names.first.push(first.clone());
            names.own.push(own);
            names.scopes.push(scope.as_deref());
        }
        names
    }
}

/// Returns the versions of those aggregates that have one.
pub async fn read(
    client: &PipelinedClient,
    consumer: &Consumer,
    aggregates: &[Aggregate],
    must_lock: bool,
) -> Result<Vec<(Aggregate, i64)>, StoreError> {
    let names = RowNames::new(consumer, aggregates.iter());
    let values: [Typed<'_>; 4] = [
        (&consumer.name, Type::TEXT),
        (&names.first, Type::BYTEA_ARRAY),
        (&names.own, Type::BYTEA_ARRAY),
        (&names.scopes, Type::TEXT_ARRAY),
    ];
    if must_lock {
        client.defer(LOCK, &values[..2])?;
    }
    let mut versions = Vec::new();
    for row in client.query(READ, &values).await? {
        let number: i64 = row.try_get(0)?;
        versions.push((aggregates[number as usize - 1].clone(), row.try_get(1)?));
    }
    Ok(versions)
}

/// Reads all that the version guard needs, in one round trip.
pub async fn read_with_gaps(
    client: &PipelinedClient,
    consumer: &Consumer,
    aggregates: &[Aggregate],
    gaps: VersionGaps,
    must_lock: bool,
) -> Result<VersionGuard, StoreError> {
    if aggregates.is_empty() {
        return Ok(VersionGuard::new(gaps, Vec::new(), Vec::new()));
    }
    let applied = read(client, consumer, aggregates, must_lock);
    if gaps == VersionGaps::Allow {
        return Ok(VersionGuard::new(gaps, applied.await?, Vec::new()));
    }
    let (applied, ranges) = join(applied, gap_ranges(client, consumer, aggregates)).await;
    Ok(VersionGuard::new(gaps, applied?, ranges?))
}

pub fn raise(
    client: &PipelinedClient,
    consumer: &Consumer,
    versions: &HashMap<Aggregate, i64>,
) -> Result<(), StoreError> {
    let (aggregates, versions): (Vec<&Aggregate>, Vec<&i64>) = versions.iter().unzip();
    let names = RowNames::new(consumer, aggregates.into_iter());
    let values: [Typed<'_>; 5] = [
        (&consumer.name, Type::TEXT),
        (&names.first, Type::BYTEA_ARRAY),
        (&names.own, Type::BYTEA_ARRAY),
        (&names.scopes, Type::TEXT_ARRAY),
        (&versions, Type::INT8_ARRAY),
    ];
    client.defer(RAISE, &values)
}

async fn gap_ranges(
    client: &PipelinedClient,
    consumer: &Consumer,
    aggregates: &[Aggregate],
) -> Result<Vec<(Aggregate, GapRange)>, StoreError> {
    let text = statement!(
        "SELECT e.number, first.version, first.id, (SELECT d.version {waiting} ORDER BY d.version DESC LIMIT 1) AS last_version
        FROM ROWS FROM (pg_catalog.unnest($2), pg_catalog.unnest($3)) WITH ORDINALITY AS e (key, scope, number),
          LATERAL (SELECT d.version, d.id {waiting} ORDER BY d.version, d.id LIMIT 1) AS first",
        waiting = format_args!(
            "FROM walpost.consumer_dead_letter d WHERE d.consumer = $1 AND pg_catalog.sha256(d.key) = pg_catalog.sha256(e.key)
              AND d.key = e.key AND d.{OPEN} AND d.{GAP} AND coalesce(d.scope = e.scope, true)"
        )
    );
    let (keys, scopes): (Vec<_>, Vec<_>) = aggregates.iter().map(|it| (&it.key, &it.scope)).unzip();
    let values: [Typed<'_>; 3] = [
        (&consumer.name, Type::TEXT),
        (&keys, Type::BYTEA_ARRAY),
        (&scopes, Type::TEXT_ARRAY),
    ];
    let mut ranges = Vec::new();
    for row in client.query(text, &values).await? {
        let number: i64 = row.try_get("number")?;
        ranges.push((
            aggregates[number as usize - 1].clone(),
            GapRange {
                first: (row.try_get("version")?, row.try_get("id")?),
                last_version: row.try_get("last_version")?,
            },
        ));
    }
    Ok(ranges)
}

pub fn wake_gap_letters(
    client: &PipelinedClient,
    consumer: &Consumer,
    applied: &HashMap<Aggregate, i64>,
) -> Result<(), StoreError> {
    let text = statement!(
        "UPDATE walpost.consumer_dead_letter SET next_retry_at = pg_catalog.clock_timestamp()
        WHERE {PENDING} AND next_retry_at IS NULL AND id = ANY (ARRAY(
          SELECT woken.id FROM ROWS FROM (pg_catalog.unnest($2), pg_catalog.unnest($3), pg_catalog.unnest($4)) AS e (key, scope, next),
            LATERAL (SELECT d.id FROM walpost.consumer_dead_letter d
              WHERE d.consumer = $1 AND pg_catalog.sha256(d.key) = pg_catalog.sha256(e.key) AND d.key = e.key
                AND d.{OPEN} AND d.{GAP} AND d.version <= e.next AND coalesce(d.scope = e.scope, true) OFFSET 0) AS woken))"
    );
    let (keys, scopes): (Vec<_>, Vec<_>) = applied.keys().map(|it| (&it.key, &it.scope)).unzip();
    let next: Vec<_> = applied.values().map(|it| it.saturating_add(1)).collect();
    let values: [Typed<'_>; 4] = [
        (&consumer.name, Type::TEXT),
        (&keys, Type::BYTEA_ARRAY),
        (&scopes, Type::TEXT_ARRAY),
        (&next, Type::INT8_ARRAY),
    ];
    client.defer(text, &values)
}
