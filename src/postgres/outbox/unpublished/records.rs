//! Reads what schema `walpost` has recorded about the old rows of an outbox table. The statements are in
//! `sql/queries/unpublished/`.
//!
//! | table | one row for each | records |
//! |---|---|---|
//! | `covered` | Slot and table | `since_xid`: the slot publishes the rows of this transaction and later ones, or all rows if it is 0. `above`: the highest `order_by` of the older rows |
//! | `covered_partition` | Partition | The same for the rows that it had when it was attached |
//! | `cleanup` | Table | How many rows clean-up has removed, when it last did, and the highest number among them |
//!
//! The statements look alike, but each decides for itself whether the records of other slots count, and those that
//! were made for another column `order_by`.

use std::{collections::BTreeMap, time::Duration};

use jiff::Timestamp;
use tokio_postgres::{
    Client, Row,
    types::{FromSql, Type},
};

use crate::{
    core::record::column_types::{TIMESTAMP, TIMESTAMPTZ},
    postgres::{
        client::{error::explain, script::sql_file},
        outbox::reader::Reader,
    },
};

/// Column `above`: the rows that a table had before the slot, or a partition before it was attached.
pub enum EarlierRows {
    /// There were none. The column holds the empty string.
    None,
    /// Their highest value of `order_by`.
    UpTo(String),
    /// There may have been any. The column is NULL, or the record is missing or is for another column.
    Unknown,
}

/// A recorded upper bound of rows that the slot never had.
pub struct RecordedBound {
    /// The OID of the attached partition that it applies to. `None`: it applies to the whole table.
    pub partition: Option<u32>,
    /// The column that was `order_by` at the time.
    pub column: String,
    pub highest: String,
}

/// What clean-up has removed from a table, and which earlier rows it has left.
pub struct Removal {
    pub earlier_rows: EarlierRows,
    /// No removed row had a higher `order_by`. `None`: its values do not show that.
    pub removed_to: Option<String>,
}

/// Returns how many rows clean-up has removed from the table.
pub async fn removed_rows(reader: &Reader) -> anyhow::Result<u64> {
    let rows = query(reader, sql_file!("unpublished/removed_rows"), None, None).await?;
    Ok(first_value(&rows, "removed_rows")?.map_or(0, i64::unsigned_abs))
}

/// Returns how many rows clean-up has removed from each table.
pub async fn removed_rows_by_table(
    client: &Client,
) -> Result<BTreeMap<String, u64>, tokio_postgres::Error> {
    let mut removed = BTreeMap::new();
    for row in client
        .query_typed(sql_file!("unpublished/removed_rows_by_table"), &[])
        .await?
    {
        let rows: i64 = row.try_get("removed_rows")?;
        removed.insert(row.try_get("outbox")?, rows.unsigned_abs());
    }
    Ok(removed)
}

/// Returns when clean-up last removed rows from the table.
pub async fn last_removal(reader: &Reader) -> anyhow::Result<Option<Timestamp>> {
    let rows = query(reader, sql_file!("unpublished/last_removal"), None, None).await?;
    Ok(first_value::<&str>(&rows, "last_at")?
        .map(str::parse)
        .transpose()?)
}

/// Returns the highest `order_by` that clean-up has removed, if the column has numbers.
pub async fn highest_removed_number(reader: &Reader) -> anyhow::Result<Option<i64>> {
    let rows = query(
        reader,
        sql_file!("unpublished/highest_removed_number"),
        None,
        None,
    )
    .await?;
    first_value(&rows, "removed_to")
}

/// Returns the first transaction whose rows the slot has published under this table's name.
pub async fn first_covered_transaction(reader: &Reader, slot: &str) -> anyhow::Result<Option<u64>> {
    let rows = query(
        reader,
        sql_file!("unpublished/first_covered_transaction"),
        Some(slot),
        None,
    )
    .await?;
    Ok(first_value(&rows, "since_xid")?.map(i64::cast_unsigned))
}

/// Returns the bounds that were recorded before transaction `xid`.
pub async fn bounds_recorded_before(
    reader: &Reader,
    slot: &str,
    xid: u64,
) -> anyhow::Result<Vec<RecordedBound>> {
    let text = sql_file!("unpublished/bounds_recorded_before");
    let mut bounds = Vec::new();
    for row in query(reader, text, Some(slot), Some(xid.cast_signed())).await? {
        bounds.push(RecordedBound {
            partition: row.try_get("partition")?,
            column: row.try_get("order_by")?,
            highest: row.try_get("above")?,
        });
    }
    Ok(bounds)
}

/// Returns one entry for each record of earlier rows, and none unless clean-up has removed rows. `keep`: how long it leaves a row.
pub async fn removals(reader: &Reader, slot: &str, keep: Duration) -> anyhow::Result<Vec<Removal>> {
    let is_ordered_by_time = [TIMESTAMP, TIMESTAMPTZ].contains(&reader.order_by().type_oid);
    let keep_millis = is_ordered_by_time
        .then(|| i64::try_from(keep.as_millis()))
        .transpose()?;
    let mut removals = Vec::new();
    for row in query(
        reader,
        sql_file!("unpublished/removals"),
        Some(slot),
        keep_millis,
    )
    .await?
    {
        removals.push(Removal {
            earlier_rows: match row.try_get::<_, Option<&str>>("above")? {
                Some("") => EarlierRows::None,
                Some(highest) => EarlierRows::UpTo(highest.into()),
                None => EarlierRows::Unknown,
            },
            removed_to: row.try_get("removed_to")?,
        });
    }
    Ok(removals)
}

/// Returns each value of `order_by` up to which the rows are earlier than the slot, or were removed.
pub async fn bounds_of_old_rows(reader: &Reader, slot: &str) -> anyhow::Result<Vec<String>> {
    let rows = query(
        reader,
        sql_file!("unpublished/bounds_of_old_rows"),
        Some(slot),
        None,
    )
    .await?;
    rows.iter().map(|row| Ok(row.try_get("bound")?)).collect()
}

/// Runs a statement with the table in `$1`, its column `order_by` in `$2`, the slot in `$3`, and a number in `$4`.
async fn query(
    reader: &Reader,
    text: &str,
    slot: Option<&str>,
    number: Option<i64>,
) -> anyhow::Result<Vec<Row>> {
    let table = reader.table().name.to_string();
    let values = [
        (&table as _, Type::TEXT),
        (&reader.order_by().name as _, Type::TEXT),
        (&slot as _, Type::TEXT),
        (&number as _, Type::INT8),
    ];
    reader
        .client()
        .query_typed(text, &values)
        .await
        .map_err(explain)
}

fn first_value<'a, T: FromSql<'a>>(rows: &'a [Row], column: &str) -> anyhow::Result<Option<T>> {
    Ok(rows.first().map(|row| row.try_get(column)).transpose()?)
}
