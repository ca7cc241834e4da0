//! Deleted rows take space until autovacuum frees it. This finds what delays that, and the statement that helps.

use tokio_postgres::{Client, types::Type};

use crate::postgres::client::{error::explain, script::sql_file};

/// Fewer dead rows than this need no advice.
const MANY_DEAD_ROWS: u64 = 100_000;

/// So many dead rows usually mean that a snapshot keeps autovacuum from freeing them.
const PINNED_DEAD_ROWS: u64 = 1_000_000;

/// Why deleted rows still take space, and the statement that helps.
#[derive(Clone, Debug)]
pub struct Advice {
    pub why: String,
    pub fix: String,
}

/// Returns `None` if table `name` has few dead rows, or if autovacuum comes soon.
pub async fn advice(client: &Client, name: &str, dead_rows: u64) -> anyhow::Result<Option<Advice>> {
    if dead_rows < MANY_DEAD_ROWS {
        return Ok(None);
    }
    if dead_rows >= PINNED_DEAD_ROWS
        && let Some(advice) = find_old_snapshot(client).await?
    {
        return Ok(Some(advice));
    }
    find_late_autovacuum(client, name).await
}

/// Returns advice if autovacuum waits for more than a tenth of the table's rows, and for more than [`MANY_DEAD_ROWS`].
pub async fn find_late_autovacuum(client: &Client, name: &str) -> anyhow::Result<Option<Advice>> {
    let text = sql_file!("cleanup/report/find_late_autovacuum");
    let many = MANY_DEAD_ROWS as f64;
    let values = [(&name as _, Type::TEXT), (&many as _, Type::FLOAT8)];
    let rows = client.query_typed(text, &values).await.map_err(explain)?;
    let Some(row) = rows.first() else {
        return Ok(None);
    };
    let awaited: i64 = row.try_get("awaited_rows")?;
    let table: &str = row.try_get("name")?;
    Ok(Some(Advice {
        why: format!("autovacuum waits until {awaited} rows are removed from {table}"),
        fix: format!(
            "ALTER TABLE {table} SET (autovacuum_vacuum_scale_factor = 0.01, autovacuum_vacuum_threshold = 10000)"
        ),
    }))
}

async fn find_old_snapshot(client: &Client) -> anyhow::Result<Option<Advice>> {
    let text = sql_file!("cleanup/report/find_old_snapshot");
    let rows = client.query_typed(text, &[]).await.map_err(explain)?;
    let Some(row) = rows.first() else {
        return Ok(None);
    };
    let pid: i32 = row.try_get("pid")?;
    let application: &str = row.try_get("application")?;
    let role: &str = row.try_get("role")?;
    Ok(Some(Advice {
        why: format!("the transaction of pid {pid} ({application}, {role}) may still read them"),
        fix: format!("SELECT pg_terminate_backend({pid})"),
    }))
}
