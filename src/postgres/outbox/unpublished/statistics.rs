//! Looks for deleted rows in the server's statistics, where no horizon has recorded them for a comparison.
//!
//! The counters of a table begin at 0 when it is created, as by a restore from a dump. A crash, a failover or `pg_stat_reset()`
//! sets all of them back to 0.

use anyhow::Context as _;

use crate::postgres::{
    client::predicate::Predicate,
    outbox::{
        read::{Scope, Walk},
        reader::Reader,
    },
    slot::horizon::counters::{Counters, TableCounters},
};

async fn read_counters(reader: &Reader) -> anyhow::Result<Option<TableCounters>> {
    let oid = reader
        .table()
        .oid
        .context("a table was dropped meanwhile")?;
    let counters = Counters::of_table(reader.client(), oid).await?;
    let of_table = |all: Counters| all.table(oid).context("a table was dropped meanwhile");
    counters.map(of_table).transpose()
}

/// Returns whether the application seems to delete rows: more deletes are counted than clean-up has made. The counters may have
/// been reset, so an empty table is a sign too. Returns `None` if the table has rows, and our role may not read the counters.
pub async fn has_signs_of_deletes(reader: &Reader) -> anyhow::Result<Option<bool>> {
    if is_empty(reader).await? {
        return Ok(Some(true));
    }
    let counters = read_counters(reader).await?;
    Ok(counters.map(TableCounters::has_other_deletes))
}

pub async fn is_empty(reader: &Reader) -> anyhow::Result<bool> {
    let text = format!(
        "SELECT NOT EXISTS (SELECT FROM {}) AS is_empty",
        reader.table().source()
    );
    Ok(reader.read_one(&text).await?.try_get("is_empty")?)
}

/// Returns whether the table still has each row that was counted since the restore of schema `walpost`.
pub async fn has_every_inserted_row(reader: &Reader) -> anyhow::Result<bool> {
    let Some(counters) = read_counters(reader).await? else {
        return Ok(false);
    };
    // `walpost.meta` gets its only row with the schema, so that insert is counted until the next reset.
    let text = "SELECT coalesce(pg_catalog.pg_stat_get_tuples_inserted(pg_catalog.to_regclass('walpost.meta')) > 0, false) AS are_complete";
    let are_complete: bool = reader.read_one(text).await?.try_get("are_complete")?;
    if !are_complete || counters.deleted > 0 {
        return Ok(false);
    }
    // TRUNCATE counts as no delete, so the rows themselves are counted.
    let all_rows = Scope::all(Predicate::All);
    Ok(Walk::to_the_end(reader, all_rows).count().await? >= counters.inserted)
}
