//! Deletes the expired keys of `walpost.idempotency_begin`. That function ignores them anyway, so
//! this only frees their space.

use tokio_postgres::Client;

use crate::postgres::client::error::explain;

/// Each batch is a transaction of its own, so a request that reuses a key waits only briefly.
const BATCH_ROWS: u64 = 5_000;

pub async fn delete_expired_keys(client: &Client) -> anyhow::Result<()> {
    let text = format!(
        "DELETE FROM walpost.idempotency_key WHERE ctid = ANY (ARRAY(SELECT ctid FROM walpost.idempotency_key
           WHERE expires_at < pg_catalog.now() ORDER BY expires_at LIMIT {BATCH_ROWS} FOR UPDATE SKIP LOCKED))"
    );
    while client.execute_typed(&text, &[]).await.map_err(explain)? == BATCH_ROWS {}
    Ok(())
}
