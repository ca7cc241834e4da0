//! Waits for the publisher to confirm what was written until now.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_postgres::{Client, types::Type};

use crate::postgres::client::error::explain;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A slot that has not reached its target.
pub struct Lagging {
    pub confirmed_lsn: Option<String>,
    pub target_lsn: String,
}

/// Waits until the slot is confirmed up to the current end of the WAL. Gives up after `limit`, or
/// as soon as the slot has no reader. A missing slot does not lag.
pub async fn wait(client: &Client, slot: &str, limit: Duration) -> anyhow::Result<Option<Lagging>> {
    let position = "SELECT active, confirmed_flush_lsn::text, $2::text::pg_catalog.pg_lsn <= confirmed_flush_lsn
        FROM pg_catalog.pg_replication_slots WHERE slot_name = $1";
    let wal_end = "SELECT pg_catalog.pg_current_wal_insert_lsn()::text";
    let rows = client.query_typed(wal_end, &[]).await.map_err(explain)?;
    let target_lsn: String = rows[0].try_get(0)?;
    let began = Instant::now();
    loop {
        let values = [(&slot as _, Type::TEXT), (&target_lsn as _, Type::TEXT)];
        let rows = client.query_typed(position, &values).await;
        let rows = rows.map_err(explain)?;
        let Some(row) = rows.first() else {
            return Ok(None);
        };
        let (is_active, has_passed): (bool, Option<bool>) = (row.try_get(0)?, row.try_get(2)?);
        if has_passed == Some(true) {
            return Ok(None);
        }
        if !is_active || began.elapsed() >= limit {
            return Ok(Some(Lagging {
                confirmed_lsn: row.try_get(1)?,
                target_lsn,
            }));
        }
        sleep(POLL_INTERVAL).await;
    }
}
