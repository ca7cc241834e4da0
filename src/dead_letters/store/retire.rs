//! Deletes the dead letters that have been closed for `keep_resolved`, and the old entries of the audit log.
//!
//! # Invariant
//!
//! An ignored dead letter stays while its table may have the row, because a backfill or a replay would otherwise publish that
//! row. Its content is erased in time all the same.

use std::{collections::HashSet, time::Duration};

use serde::Deserialize;
use tokio_postgres::{
    Client,
    types::{Json, Type},
};
use tracing::debug;

use super::{
    Durability, OutboxSource, OutboxTables, StoreError, Values, begin, count_of, find::column_types,
};
use crate::{
    base::table_name::TableName,
    core::dead_letter::messages::SlotOwner,
    postgres::{
        client::{
            quote::{literal, table, value},
            script::sql_file,
        },
        outbox::{
            read::{Patience, ReadError, TableAccess},
            read_only::is_owned_by_us,
        },
    },
};

/// The dead letters, and the entries of the audit log, that are looked through at once for old ones.
const RETIRED_PAGE: i64 = 10_000;

/// An emptied dead letter of an event that an operator has ignored.
#[derive(Deserialize)]
struct GivenUp {
    id: i64,
    outbox: String,
    order_by: Option<String>,
    event_id: Option<String>,
}

type ValueOf = fn(&GivenUp) -> &Option<String>;

/// Deletes a page of closed dead letters and entries of the audit log that are older than `keep`.
/// Returns how many, and the id after which a next page begins.
pub async fn retire(
    client: &mut Client,
    owner: &SlotOwner,
    tables: OutboxTables<'_>,
    keep: Duration,
    after: i64,
) -> Result<(u64, Option<i64>), StoreError> {
    let transaction = begin(client, owner, Durability::ThisServerOnly).await?;
    let seconds = keep.as_secs_f64();
    let values: Values = &[
        (&owner.slot, Type::TEXT),
        (&seconds, Type::FLOAT8),
        (&after, Type::INT8),
        (&RETIRED_PAGE, Type::INT8),
    ];
    let page = transaction
        .query_typed_one(sql_file!("dead_letters/retire"), values)
        .await?;
    let values: Values = &[(&seconds, Type::FLOAT8), (&RETIRED_PAGE, Type::INT8)];
    let mut deleted = transaction
        .execute_typed(sql_file!("dead_letters/retire_audit_log"), values)
        .await?;
    transaction.commit().await?;
    deleted += count_of(&page, "deleted")?;

    let Json(given_up): Json<Vec<GivenUp>> = page.try_get("given_up")?;
    let ids = without_rows(client, tables, &given_up).await;
    if !ids.is_empty() {
        let transaction = begin(client, owner, Durability::ThisServerOnly).await?;
        let values: Values = &[(&owner.slot, Type::TEXT), (&ids, Type::INT8_ARRAY)];
        deleted += transaction
            .execute_typed(sql_file!("dead_letters/delete_given_up"), values)
            .await?;
        transaction.commit().await?;
    }
    Ok((deleted, page.try_get("next_after")?))
}

/// Returns the ids of those whose rows are gone. A table that is not configured, or is not read, may still have them.
async fn without_rows(client: &Client, tables: OutboxTables<'_>, given_up: &[GivenUp]) -> Vec<i64> {
    let mut ids = Vec::new();
    for source in tables.sources {
        let name = TableName {
            schema: source.schema.clone(),
            name: source.table.clone(),
        };
        let access = TableAccess {
            client,
            info: tables.info,
            table: &name,
            described_oid: None,
        };
        let of_table = given_up.iter().filter(|it| it.outbox == source.outbox);
        match without_rows_in(access, source, of_table.collect()).await {
            Ok(gone) => ids.extend(gone.iter().map(|it| it.id)),
            Err(error) => debug!("the ignored dead letters of {name} stay: {error:#}"),
        }
    }
    ids
}

/// A column with an index is asked first, because this is repeated for as long as the row stays. Without one, no row counts as gone.
/// The other column confirms its answer, because `order_by` may have been another one when the dead letter was written.
async fn without_rows_in<'a>(
    access: TableAccess<'_>,
    source: &OutboxSource,
    mut letters: Vec<&'a GivenUp>,
) -> anyhow::Result<Vec<&'a GivenUp>> {
    if letters.is_empty() {
        return Ok(letters);
    }
    if !source.is_read_unasked && !is_owned_by_us(access.client, access.table).await? {
        return Ok(Vec::new());
    }
    let mut columns: Vec<(&String, ValueOf)> = vec![(&source.order_by, |it| &it.order_by)];
    if let Some(column) = &source.event_id {
        columns.push((column, |it| &it.event_id));
    }
    let indexed = indexed_columns(access).await?;
    let Some(first) = columns.iter().position(|(name, _)| indexed.contains(name)) else {
        return Ok(Vec::new());
    };
    columns.swap(0, first);
    for (column, value_of) in columns {
        letters = lacking(access, column, letters, value_of).await?;
    }
    Ok(letters)
}

/// Returns the columns with which a whole index of the table begins.
async fn indexed_columns(access: TableAccess<'_>) -> anyhow::Result<Vec<String>> {
    let text = "SELECT ARRAY(SELECT a.attname::text FROM pg_catalog.pg_index i
          JOIN pg_catalog.pg_attribute a ON a.attrelid = i.indrelid AND a.attnum = i.indkey[0]
        WHERE i.indrelid = $1::pg_catalog.regclass AND i.indisvalid AND i.indpred IS NULL)";
    let values: Values = &[(&table(access.table), Type::TEXT)];
    let row = access.client.query_typed_one(text, values).await?;
    Ok(row.try_get(0)?)
}

/// Returns the dead letters whose value no row has in this column.
async fn lacking<'a>(
    access: TableAccess<'_>,
    column: &str,
    mut letters: Vec<&'a GivenUp>,
    value_of: ValueOf,
) -> Result<Vec<&'a GivenUp>, ReadError> {
    if letters.iter().all(|it| value_of(it).is_none()) {
        return Ok(letters);
    }
    let patience = Patience::giving_up();
    let transaction = access.begin("", &patience).await?;
    let columns = column_types(access).await?;
    let column = value("", column, |name| {
        let found = columns.iter().find(|(column, _)| column == name);
        found.map(|(_, type_oid)| *type_oid)
    });
    // The first row gives the constants the column's type, so an index serves.
    let name = table(access.table);
    let mut values = format!("(NULL::bigint, (SELECT {column} FROM {name} LIMIT 0))");
    for letter in &letters {
        if let Some(sought) = value_of(letter) {
            values += &format!(", ({}, {})", letter.id, literal(sought));
        }
    }
    let text = format!(
        "SELECT id FROM (VALUES {values}) letter (id, sought) WHERE sought IN (SELECT {column} FROM {name})"
    );
    let mut with_rows = HashSet::<i64>::new();
    for row in transaction.query(&text).await? {
        with_rows.insert(row.try_get("id")?);
    }
    letters.retain(|it| !with_rows.contains(&it.id));
    Ok(letters)
}
