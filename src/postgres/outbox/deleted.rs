//! Signs that the application deletes rows, which a backfill then cannot publish.

use std::collections::BTreeMap;

use tokio_postgres::{Client, types::Type};

use super::reader::Reader;
use crate::postgres::client::error::explain;

/// Whether the statistics count deletes other than those of clean-up. A crash or a failover resets
/// them, so an empty table counts too.
pub async fn is_usual(reader: &Reader) -> anyhow::Result<bool> {
    let text = "SELECT (SELECT pg_catalog.sum(pg_catalog.pg_stat_get_tuples_deleted(oid))
          FROM (SELECT $1::pg_catalog.regclass AS oid UNION SELECT relid FROM pg_catalog.pg_partition_tree($1::pg_catalog.regclass)) t)
        > coalesce((SELECT removed_rows FROM walpost.cleanup WHERE outbox = $2), 0)";
    let table = reader.table();
    let names = [table.quoted(), table.name.to_string()];
    let values = names.each_ref().map(|name| (name as _, Type::TEXT));
    let counted = reader.client().query_typed_one(text, &values).await;
    let is_empty = format!("SELECT NOT EXISTS (SELECT FROM {})", table.source());
    Ok(counted.map_err(explain)?.try_get(0)? || reader.read_one(&is_empty).await?.try_get(0)?)
}

/// Returns how many rows clean-up has removed, by table.
pub async fn removed_by_cleanup(
    client: &Client,
) -> Result<BTreeMap<String, u64>, tokio_postgres::Error> {
    let text = "SELECT outbox, removed_rows FROM walpost.cleanup";
    let mut removed = BTreeMap::new();
    for row in client.query_typed(text, &[]).await? {
        let rows: i64 = row.try_get("removed_rows")?;
        removed.insert(row.try_get("outbox")?, rows.unsigned_abs());
    }
    Ok(removed)
}
