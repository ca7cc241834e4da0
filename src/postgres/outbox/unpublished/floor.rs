//! Finds the *floor* of an automatic recovery: a number of `order_by` above which the search for the gap's first row can begin.
//!
//! # Invariant
//!
//! A row at or below the floor is published, if the sequence gave its number in the row's own transaction.
//!
//! Each horizon records the sequence's last number, and then its *takers*: the open transactions that have taken a number. If no
//! taker of an earlier horizon is still one at the horizon of the gap, then each number up to the earlier one had its row by then.
//! The floor is [`TOLERATED_NUMBERS`] below that number. Any other row down there is left to the [later check](super::later_check).
//!
//! # Example
//!
//! | horizon | number | takers |
//! |---|---|---|
//! | 10:00 | 50,000 | A |
//! | 10:01 | 56,000 | B, C |
//! | 10:02, before the gap | 62,000 | B |
//!
//! Transaction B may have taken 55,000, and committed in the gap. So 10:00 counts, and the floor is 49,000.

use tokio_postgres::types::Type;

use super::{missing_numbers, rewritten::TOLERATED_NUMBERS, wanted::wanted_rows};
use crate::postgres::{
    client::{error::explain, predicate::Predicate, script::sql_file},
    outbox::{
        column::{self, Sequence},
        read::{Direction, Scope, Walk},
        reader::Reader,
        table::Order,
    },
    slot::{
        backfill::Wanted,
        horizon::{self, Horizon},
        search::Floor,
    },
};

/// Why a table can have no floor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    NoIndex,
    /// `order_by` is no integer, or owns no sequence.
    NoSequence,
    /// This sequence has a cache, or does not count by one.
    Uneven(String),
    /// This sequence has never given a number.
    Unused(String),
    /// Our role may not read this, as a GRANT names it.
    Denied(String),
}

/// Returns the sequence by which the table can have a floor.
pub async fn sequence(reader: &Reader) -> anyhow::Result<Result<Sequence, Obstacle>> {
    let (table, column) = (reader.table().quoted(), &reader.order_by().name);
    // Horizons have only the sequences that a table owns.
    let text = "SELECT pg_catalog.pg_get_serial_sequence($1, $2)::pg_catalog.regclass::pg_catalog.oid AS owned, \
        pg_catalog.has_table_privilege('pg_catalog.pg_locks', 'SELECT') AS sees_locks";
    let values = [(&table as _, Type::TEXT), (column as _, Type::TEXT)];
    let row = reader.client().query_typed_one(text, &values).await;
    let row = row.map_err(explain)?;
    let (owned, sees_locks): (Option<u32>, bool) =
        (row.try_get("owned")?, row.try_get("sees_locks")?);
    let sequence = column::facts(reader, column).await?.sequence;
    let is_integer = missing_numbers::other_type(reader).await?.is_none();
    let sequence = sequence.filter(|it| is_integer && Some(it.oid) == owned);
    Ok(match sequence {
        None => Err(Obstacle::NoSequence),
        Some(it) if it.increment != 1 || it.cache != 1 => Err(Obstacle::Uneven(it.name)),
        Some(it) if !it.is_readable => Err(Obstacle::Denied(format!("SEQUENCE {}", it.name))),
        Some(it) if it.last.is_none() => Err(Obstacle::Unused(it.name)),
        Some(_) if !sees_locks => Err(Obstacle::Denied("pg_catalog.pg_locks".into())),
        Some(_) if reader.order() != Order::Indexed => Err(Obstacle::NoIndex),
        Some(it) => Ok(it),
    })
}

/// Returns the floor for the gap that begins at this horizon, if the table has one.
pub async fn find(reader: &Reader, gap: &Horizon) -> anyhow::Result<Option<Floor>> {
    let Ok(sequence) = sequence(reader).await? else {
        return Ok(None);
    };
    let query = format!(sql_file!("floor/find"), is_valid = horizon::IS_VALID);
    let (lsn, xid) = (gap.lsn.to_string(), gap.xid.to_string());
    let values = [
        (&lsn as _, Type::TEXT),
        (&xid as _, Type::TEXT),
        (&sequence.oid as _, Type::OID),
        (&TOLERATED_NUMBERS as _, Type::INT8),
    ];
    let row = reader.client().query_typed_opt(&query, &values).await;
    let Some(row) = row.map_err(explain)? else {
        return Ok(None);
    };
    let taken: i64 = row.try_get("number")?;
    let number = taken.saturating_sub(TOLERATED_NUMBERS);
    let has_restarted = sequence.last.is_none_or(|last| last < number);
    Ok((!has_restarted).then(|| Floor {
        order_by: reader.order_by().name.clone(),
        number,
    }))
}

/// Returns whether a search gains by beginning above the floor. It does not if no row lies below. Nor does it if the lowest row
/// is wanted, as after a rewrite of the table: the whole search then ends at once.
pub async fn is_of_use(floor: &Floor, reader: &Reader, wanted: Wanted) -> anyhow::Result<bool> {
    if reader.order_by().name != floor.order_by || reader.order() != Order::Indexed {
        return Ok(false);
    }
    let values = reader.order_by().compared("<=", &floor.number.to_string());
    let scope = Scope {
        filter: Predicate::All,
        ..Scope::events(reader, values)
    };
    let mut walk = Walk::new(reader, scope, Direction::Up);
    walk.set_next_rows(1);
    let column = format!("{} AS is_new", wanted_rows(reader, wanted)?);
    let select = "SELECT coalesce(bool_and(is_new IS NOT TRUE), false) AS is_old FROM range_rows";
    Ok(match walk.aggregate(&column, select).await? {
        Some(row) => row.try_get("is_old")?,
        None => false,
    })
}
