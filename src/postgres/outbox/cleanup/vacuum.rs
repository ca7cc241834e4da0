//! Removed rows take space until autovacuum removes them for good: what delays that, and the statement that helps.

use tokio_postgres::{Client, types::Type};

use crate::postgres::client::error::explain;

/// Below that, removed rows are no trouble.
const MANY: u64 = 100_000;

/// More are usually left because autovacuum may not remove them.
const KEPT: u64 = 1_000_000;

/// Why removed rows still take space, and the statement that helps.
#[derive(Clone, Debug)]
pub struct Advice {
    pub why: String,
    pub fix: String,
}

/// `None`: there are few, or autovacuum comes soon.
pub async fn advice(client: &Client, name: &str, dead_rows: u64) -> anyhow::Result<Option<Advice>> {
    if dead_rows >= KEPT
        && let Some(held) = held(client).await?
    {
        return Ok(Some(held));
    }
    match dead_rows >= MANY {
        true => late(client, name).await,
        false => Ok(None),
    }
}

/// Autovacuum waits until more than a tenth of the table, or of its largest partition, and more than [`MANY`] rows are
/// removed.
pub async fn late(client: &Client, name: &str) -> anyhow::Result<Option<Advice>> {
    let text = "SELECT (factor * reltuples)::int8, oid::pg_catalog.regclass::text FROM (
          SELECT c.oid, c.reltuples, coalesce((SELECT option_value FROM pg_catalog.pg_options_to_table(c.reloptions)
              WHERE option_name = 'autovacuum_vacuum_scale_factor'), pg_catalog.current_setting('autovacuum_vacuum_scale_factor'))::float8 AS factor
          FROM pg_catalog.pg_class c WHERE c.relkind = 'r'
            AND c.oid IN (SELECT $1::pg_catalog.regclass UNION SELECT relid FROM pg_catalog.pg_partition_tree($1::pg_catalog.regclass))) AS t
        WHERE factor > 0.1 AND factor * reltuples > $2 ORDER BY reltuples DESC LIMIT 1";
    let many = MANY as f64;
    let values = [(&name as _, Type::TEXT), (&many as _, Type::FLOAT8)];
    let rows = client.query_typed(text, &values).await.map_err(explain)?;
    let Some(row) = rows.first() else {
        return Ok(None);
    };
    let (waits, table): (i64, String) = (row.try_get(0)?, row.try_get(1)?);
    Ok(Some(Advice {
        why: format!("autovacuum waits until {waits} rows are removed from {table}"),
        fix: format!(
            "ALTER TABLE {table} SET (autovacuum_vacuum_scale_factor = 0.01, autovacuum_vacuum_threshold = 10000)"
        ),
    }))
}

/// The snapshot of an old transaction may still see them. Start times of other roles' transactions need
/// pg_read_all_stats.
async fn held(client: &Client) -> anyhow::Result<Option<Advice>> {
    let text = "SELECT pid, coalesce(nullif(application_name, ''), 'unknown application'), coalesce(usename::text, 'unknown role')
        FROM pg_catalog.pg_stat_activity
        WHERE backend_xmin IS NOT NULL AND datname = pg_catalog.current_database() AND pid <> pg_catalog.pg_backend_pid()
          AND xact_start < pg_catalog.now() - interval '10 minutes'
        ORDER BY pg_catalog.age(backend_xmin) DESC LIMIT 1";
    let rows = client.query_typed(text, &[]).await.map_err(explain)?;
    let Some(row) = rows.first() else {
        return Ok(None);
    };
    let (pid, application, role): (i32, String, String) =
        (row.try_get(0)?, row.try_get(1)?, row.try_get(2)?);
    Ok(Some(Advice {
        why: format!("the transaction of pid {pid} ({application}, {role}) may still read them"),
        fix: format!("SELECT pg_terminate_backend({pid})"),
    }))
}
