//! The large transactions that the server has written to disk while it decoded them for a slot.

use tokio_postgres::{Client, types::Type};

use crate::postgres::client::{error::explain, script::sql_file};

/// The counts are those since the slot's statistics were reset.
#[derive(Debug)]
pub struct SpillStatistics {
    /// Subtransactions count too.
    pub transactions: u64,
    /// How often one of them was written to disk.
    pub writes: u64,
    pub bytes: u64,
    /// `logical_decoding_work_mem` of a new connection, in bytes.
    pub memory: u64,
    /// Where that is set, as `pg_settings.source` names it.
    pub memory_source: String,
    pub role: String,
    pub database: String,
}

impl SpillStatistics {
    /// Returns `None` unless the slot is a logical one.
    pub async fn query(client: &Client, slot: &str) -> anyhow::Result<Option<SpillStatistics>> {
        let text = sql_file!("slot/spill");
        let rows = client.query_typed(text, &[(&slot, Type::TEXT)]).await;
        let Some(row) = rows.map_err(explain)?.pop() else {
            return Ok(None);
        };
        let number = |name| row.try_get(name).map(i64::unsigned_abs);
        Ok(Some(SpillStatistics {
            transactions: number("transactions")?,
            writes: number("writes")?,
            bytes: number("bytes")?,
            memory: number("memory")?,
            memory_source: row.try_get("memory_source")?,
            role: row.try_get("role")?,
            database: row.try_get("database")?,
        }))
    }
}
