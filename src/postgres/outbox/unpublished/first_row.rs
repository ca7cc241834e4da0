//! Finds the first row of a backfill for `recover`, if possible without reading the whole table.
//!
//! [`Wanted`] says which rows are *wanted*. The first row is the wanted one with the lowest `order_by`.
//!
//! In a table that is only appended to, the wanted rows are the highest ones. *Probes* then find them: each reads the next
//! [`PROBED_EVENTS`] rows by the index, and the search ends at a probe without a wanted row. That is an estimate, because it
//! misses a wanted row further down. The publisher always searches with an exact [`Pass`].

use tokio_postgres::types::Type;

use super::{
    extent::{self, Pass, scan, scan_nulls},
    wanted::wanted_rows,
};
use crate::postgres::{
    client::{error::explain, predicate::Predicate},
    outbox::{
        ranges::ReadFrom,
        read::{Direction, Scope, Walk},
        reader::Reader,
        table::Order,
    },
    slot::{
        backfill::{BackfillStart, Wanted},
        horizon,
    },
};

const PROBED_EVENTS: u64 = 1_000;

/// Most searches end within this many probes. After them the walk may enlarge its ranges, which saves round trips.
const SMALL_PROBES: u64 = 5;

/// Finds the first row of a backfill. `None`: no row is wanted.
pub async fn find(
    reader: &Reader,
    wanted: Wanted,
    must_be_exact: bool,
) -> anyhow::Result<Option<ReadFrom>> {
    if must_be_exact || !can_probe(reader, wanted.since).await? {
        return Pass::new(reader, wanted)?.first_row().await;
    }
    // The lower end comes first, because a rewrite of the table gives a recent transaction to its oldest rows too.
    let wanted = wanted_rows(reader, wanted)?;
    let all_values = ReadFrom::First.condition(reader.order_by());
    let mut walk = Walk::new(reader, Scope::events(reader, all_values), Direction::Up);
    walk.set_next_rows(PROBED_EVENTS);
    match probe(reader, &mut walk, &wanted).await? {
        None => extend_down(reader, None, &wanted).await,
        first => Ok(first),
    }
}

/// Counts the rows from an earlier result of [`find`] on, with those that have committed since.
pub async fn count_from(
    reader: &Reader,
    first: Option<ReadFrom>,
    wanted: Wanted,
) -> anyhow::Result<u64> {
    match extend_down(reader, first, &wanted_rows(reader, wanted)?).await? {
        Some(first) => extent::count_from(reader, &first, wanted).await,
        None => Ok(0),
    }
}

/// Lowers `first` for as long as the rows just below it include ones that meet `wanted`. Without a `first` it
/// begins at the end of the table.
pub async fn extend_down(
    reader: &Reader,
    mut first: Option<ReadFrom>,
    wanted: &Predicate,
) -> anyhow::Result<Option<ReadFrom>> {
    let below = match &first {
        Some(ReadFrom::At(value)) => reader.order_by().compared("<", value),
        _ => ReadFrom::First.condition(reader.order_by()),
    };
    let mut walk = Walk::new(reader, Scope::events(reader, below), Direction::Down);
    for probes in 0_u64.. {
        if probes < SMALL_PROBES {
            walk.set_next_rows(PROBED_EVENTS);
        }
        match probe(reader, &mut walk, wanted).await? {
            None => break,
            lower => first = lower,
        }
    }
    // Rows whose `order_by` is NULL come last, so one of them is the first row only if no other is wanted.
    if first.is_none() {
        first = scan_nulls(reader, wanted).await?.map(|nulls| nulls.start);
    }
    Ok(first)
}

/// Returns the lowest wanted row of the next range that has one, unless [`PROBED_EVENTS`] others come first.
async fn probe(
    reader: &Reader,
    walk: &mut Walk<'_>,
    wanted: &Predicate,
) -> anyhow::Result<Option<ReadFrom>> {
    let mut events = 0;
    while events < PROBED_EVENTS
        && let Some(scanned) = scan(reader, walk, wanted).await?
    {
        if let Some(extent) = scanned.extent {
            return Ok(Some(extent.start));
        }
        events += scanned.events;
    }
    Ok(None)
}

/// Returns whether the wanted rows seem to be the highest ones, and an index leads to them.
async fn can_probe(reader: &Reader, since: BackfillStart) -> anyhow::Result<bool> {
    // The application chooses a row's time, so any row may have a recent one.
    let (Some(xid), None) = (since.transaction, since.time) else {
        return Ok(false);
    };
    Ok(reader.order() == Order::Indexed && !may_have_changed_rows(reader, xid).await?)
}

/// Returns whether this transaction or a later one may have written rows in the middle of the table. That is so if the
/// server has counted updates, or if a partition was changed since. A crash resets that count.
async fn may_have_changed_rows(reader: &Reader, xid: u64) -> anyhow::Result<bool> {
    let text = format!(
        "SELECT EXISTS (SELECT FROM pg_catalog.pg_class
           WHERE oid IN (SELECT $1::pg_catalog.regclass UNION SELECT relid FROM pg_catalog.pg_partition_tree($1::pg_catalog.regclass))
             AND (pg_catalog.pg_stat_get_tuples_updated(oid) > 0 OR relispartition AND {}))",
        horizon::written_since(xid)
    );
    let name = reader.table().quoted();
    let values = [(&name as _, Type::TEXT)];
    let row = reader.client().query_typed_one(&text, &values).await;
    Ok(row.map_err(explain)?.try_get(0)?)
}
