//! Looks for deleted rows in the server's statistics, where the numbers of `order_by` cannot show them.
//!
//! The counters of a table begin at 0 when it is created, as by a restore from a dump. A crash, a failover or `pg_stat_reset()`
//! sets all of them back to 0. A session reports its counts within a few seconds.

use super::records;
use crate::postgres::{
    client::quote::literal,
    outbox::{
        read::{Scope, Walk},
        reader::Reader,
    },
};

/// What the server has counted for a table and its partitions.
struct Counters {
    inserted: u64,
    deleted: u64,
    /// They were not reset since schema `walpost` was created or restored.
    are_complete: bool,
}

async fn read_counters(reader: &Reader) -> anyhow::Result<Counters> {
    let table = format!("{}::pg_catalog.regclass", literal(&reader.table().quoted()));
    // `walpost.meta` gets its only row with the schema, so that insert is counted until the next reset.
    let text = format!(
        "SELECT pg_catalog.sum(pg_catalog.pg_stat_get_tuples_inserted(oid))::bigint AS inserted,
           pg_catalog.sum(pg_catalog.pg_stat_get_tuples_deleted(oid))::bigint AS deleted,
           coalesce(pg_catalog.pg_stat_get_tuples_inserted(pg_catalog.to_regclass('walpost.meta')) > 0, false) AS are_complete
         FROM (SELECT {table} AS oid UNION SELECT relid FROM pg_catalog.pg_partition_tree({table})) t"
    );
    let row = reader.read_one(&text).await?;
    Ok(Counters {
        inserted: row.try_get::<_, i64>("inserted")?.unsigned_abs(),
        deleted: row.try_get::<_, i64>("deleted")?.unsigned_abs(),
        are_complete: row.try_get("are_complete")?,
    })
}

/// Returns whether the application seems to delete rows: more deletes are counted than clean-up has made. The counters may have
/// been reset, so an empty table is a sign too.
pub async fn has_signs_of_deletes(reader: &Reader) -> anyhow::Result<bool> {
    if read_counters(reader).await?.deleted > records::removed_rows(reader).await? {
        return Ok(true);
    }
    let text = format!(
        "SELECT NOT EXISTS (SELECT FROM {}) AS is_empty",
        reader.table().source()
    );
    Ok(reader.read_one(&text).await?.try_get("is_empty")?)
}

/// Returns whether the counters prove that the table still has each row that was inserted since the restore of schema `walpost`.
pub async fn has_every_inserted_row(reader: &Reader) -> anyhow::Result<bool> {
    let counters = read_counters(reader).await?;
    if !counters.are_complete || counters.deleted > 0 {
        return Ok(false);
    }
    // TRUNCATE counts as no delete, so the rows themselves are counted.
    let is_quick = false;
    let all_rows = Scope::all("true".into(), is_quick);
    Ok(Walk::to_the_end(reader, all_rows).count().await? >= counters.inserted)
}
