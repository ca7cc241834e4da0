//! What `pg_dump` needs of schema `walpost`, and what a dump without rows lacks.

use tokio_postgres::{Client, types::Type};

use crate::{
    base::{
        fix::{Fix, FixId, RunAs},
        problem::Problem,
    },
    config::{Config, Delayed},
    postgres::{
        client::{error::explain, script::sql_file},
        schema_version::OLDER_6,
    },
};

/// Returns a warning with the missing grants if the database's owner cannot dump walpost's objects.
pub async fn owner_warning(client: &Client, config: &Config) -> anyhow::Result<Option<Problem>> {
    let outboxes = config.outbox.iter().map(|outbox| outbox.table.clone());
    let delayed = config.outbox.iter().filter_map(Delayed::of);
    let tables = outboxes.chain(delayed.map(|delayed| delayed.table));
    let (schemas, names): (Vec<_>, Vec<_>) = tables.map(|one| (one.schema, one.name)).unzip();
    let values = [
        (&schemas as _, Type::TEXT_ARRAY),
        (&names as _, Type::TEXT_ARRAY),
    ];
    let text = sql_file!("dump_grant");
    let rows = client.query_typed(text, &values).await.map_err(explain)?;
    let Some(row) = rows.first() else {
        return Ok(None);
    };
    let (role, statements): (&str, &str) = (row.try_get("role")?, row.try_get("statements")?);
    let cause = format!(
        "pg_dump fails for role {role}, which owns the database but may not read \
         all of walpost's tables"
    );
    let fix = Fix::steps(FixId::GrantDump)
        .text("if it makes dumps, let their owner run ")
        .sql(RunAs::SchemaOwner, statements);
    Ok(Some(Problem::new(cause, ": ", fix)))
}

/// Writes the row of `walpost.meta`, which a schema-only dump lacks, and returns its version. `None`:
/// there is no such table.
pub async fn restore_version(client: &Client) -> anyhow::Result<Option<i32>> {
    let ask = async |text: &str| -> anyhow::Result<Option<i32>> {
        let row = client.query_typed_one(text, &[]).await.map_err(explain)?;
        Ok(row.try_get(0)?)
    };
    // Before version 6 the definitions state no version. A migration is one transaction, so any of its objects proves it.
    let text = format!(
        "SELECT CASE WHEN meta IS NULL THEN NULL
           WHEN pg_catalog.to_regproc('walpost.schema_version') IS NOT NULL THEN 6
           WHEN pg_catalog.to_regclass('walpost.consumer_subscription') IS NOT NULL THEN 5
           WHEN pg_catalog.to_regproc('walpost.shard') IS NOT NULL THEN 4
           WHEN pg_catalog.to_regclass('walpost.idempotency_key') IS NOT NULL THEN 3
           WHEN pg_catalog.to_regclass('walpost.covered_partition') IS NOT NULL THEN 2
           WHEN EXISTS (SELECT FROM pg_catalog.pg_attribute WHERE attrelid = meta AND attname = 'readable_from') THEN 1
           WHEN pg_catalog.to_regclass('walpost.timeline') IS NOT NULL THEN {OLDER_6} END
         FROM pg_catalog.to_regclass('walpost.meta') meta"
    );
    let version = match ask(&text).await? {
        Some(6) => ask("SELECT walpost.schema_version()").await?,
        earlier => earlier,
    };
    if let Some(stored) = version.map(i32::abs) {
        let text = format!("INSERT INTO walpost.meta (version) VALUES ({stored})");
        client.batch_execute(&text).await.map_err(explain)?;
    }
    Ok(version)
}
