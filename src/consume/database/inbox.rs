//! The inbox: claims of event ids, and what is known of an event before it is applied.

use std::collections::HashSet;

use anyhow::Context as _;
use futures_util::future::join;
use tokio_postgres::{Row, types::Type};
use tracing::warn;

use super::{
    link::{Link, Lost, Typed},
    statements,
};
use crate::consume::{
    consumer::Consumer,
    core::{Known, Owned, Record},
};

/// Claims the ids of these records' events, and then reads what is known of them.
pub(super) async fn claim(
    link: &Link,
    consumer: &Consumer,
    partition: i32,
    records: &[&Record],
) -> Result<Known, Lost> {
    let ids: Vec<_> = records.iter().map(|record| &record.event_id).collect();
    let offsets: Vec<_> = records.iter().map(|record| record.offset).collect();
    let times: Vec<_> = records.iter().map(|record| record.at).collect();
    let keys: Vec<_> = records.iter().map(|record| key_hash(record)).collect();
    let values: [Typed<'_>; 6] = [
        (&consumer.name, Type::TEXT),
        (&partition, Type::INT4),
        (&ids, Type::TEXT_ARRAY),
        (&offsets, Type::INT8_ARRAY),
        (&times, Type::INT8_ARRAY),
        (&keys, Type::INT4_ARRAY),
    ];
    // One after the other on the server: what is known is read after the claim.
    let claimed = link.query(statements::CLAIM, &values);
    let (claimed, known) = join(claimed, read_known(link, consumer, partition, records)).await;
    let (claimed, mut known) = (claimed?, known?);
    known.duplicates = offsets.into_iter().collect();
    for row in claimed {
        known.duplicates.remove(&row.try_get(0)?);
    }
    compare_keys(link, consumer, records, &known).await?;
    Ok(known)
}

pub(super) async fn unclaim(
    link: &Link,
    consumer: &Consumer,
    records: &[&Record],
) -> Result<(), Lost> {
    let ids: Vec<_> = records.iter().map(|record| &record.event_id).collect();
    let values: [Typed<'_>; 2] = [(&consumer.name, Type::TEXT), (&ids, Type::TEXT_ARRAY)];
    link.query(statements::UNCLAIM, &values).await.map(drop)
}

/// Reads what is known without a claim. `None`: the partition is not as its owner left it.
pub(super) async fn look_up(
    link: &Link,
    consumer: &Consumer,
    owned: &Owned,
    records: &[&Record],
) -> Result<Option<Known>, Lost> {
    let (ids, keys) = names(records);
    let values: [Typed<'_>; 5] = [
        (&consumer.name, Type::TEXT),
        (&owned.partition, Type::INT4),
        (&ids, Type::TEXT_ARRAY),
        (&keys, Type::BYTEA_ARRAY),
        (&owned.token.0, Type::INT8),
    ];
    let rows = link.query(statements::look_up(), &values).await?;
    let Some(row) = rows.first() else {
        return Ok(None);
    };
    let there: HashSet<&str> = row.try_get::<_, Vec<&str>>(4)?.into_iter().collect();
    let there = |record: &&&Record| there.contains(record.event_id.as_str());
    let duplicates = records.iter().filter(there).map(|record| record.offset);
    let known = Known {
        duplicates: duplicates.collect(),
        ..known(row)?
    };
    compare_keys(link, consumer, records, &known).await?;
    Ok(Some(known))
}

async fn read_known(
    link: &Link,
    consumer: &Consumer,
    partition: i32,
    records: &[&Record],
) -> Result<Known, Lost> {
    let (ids, keys) = names(records);
    let values: [Typed<'_>; 4] = [
        (&consumer.name, Type::TEXT),
        (&partition, Type::INT4),
        (&ids, Type::TEXT_ARRAY),
        (&keys, Type::BYTEA_ARRAY),
    ];
    let rows = link.query(statements::known(), &values).await?;
    known(rows.first().context("no answer").map_err(Lost)?)
}

/// Warns of duplicates that are probably other events: a repeat has the key of its first record.
async fn compare_keys(
    link: &Link,
    consumer: &Consumer,
    records: &[&Record],
    known: &Known,
) -> Result<(), Lost> {
    let is_keyed_duplicate = |r: &&&Record| r.key.is_some() && known.duplicates.contains(&r.offset);
    let records: Vec<_> = records.iter().filter(is_keyed_duplicate).collect();
    let Some(partition) = records.first().map(|record| record.partition) else {
        return Ok(());
    };
    let ids: Vec<_> = records.iter().map(|record| &record.event_id).collect();
    let offsets: Vec<_> = records.iter().map(|record| record.offset).collect();
    let keys: Vec<_> = records.iter().map(|record| key_hash(record)).collect();
    let values: [Typed<'_>; 4] = [
        (&consumer.name, Type::TEXT),
        (&ids, Type::TEXT_ARRAY),
        (&offsets, Type::INT8_ARRAY),
        (&keys, Type::INT4_ARRAY),
    ];
    let rows = link.query(statements::OTHER_KEY, &values).await?;
    let Some(row) = rows.first() else {
        return Ok(());
    };
    let (event_id, offset): (&str, i64) = (row.try_get(0)?, row.try_get(1)?);
    let (first_partition, first_offset): (i32, i64) = (row.try_get(2)?, row.try_get(3)?);
    warn!(
        event_id,
        records = rows.len(),
        "record {partition}/{offset} has the event id of record {first_partition}/{first_offset}, but another key, \
        and is not applied: event ids must be unique in the topic; consumer.event_id names their header"
    );
    Ok(())
}

/// Column `key_hash` of the inbox.
fn key_hash(record: &Record) -> Option<i32> {
    let [a, b, c, d, ..] = openssl::sha::sha256(record.key.as_deref()?);
    Some(i32::from_be_bytes([a, b, c, d]))
}

/// Event ids, and each key once.
fn names<'a>(records: &[&'a Record]) -> (Vec<&'a str>, Vec<&'a [u8]>) {
    let ids = records.iter().map(|record| record.event_id.as_str());
    let mut keys: Vec<_> = records.iter().filter_map(|r| r.key.as_deref()).collect();
    keys.sort_unstable();
    keys.dedup();
    (ids.collect(), keys)
}

/// The columns of [`statements::known`].
fn known(row: &Row) -> Result<Known, Lost> {
    Ok(Known {
        forgotten: row.try_get(0)?,
        forgotten_anywhere: row.try_get(1)?,
        with_letter: row.try_get::<_, Vec<String>>(2)?.into_iter().collect(),
        held: row.try_get::<_, Vec<Vec<u8>>>(3)?.into_iter().collect(),
        ..Known::default()
    })
}
