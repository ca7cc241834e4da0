//! A stop that only an operator lifts, kept in `walpost.slot` so that a restart doesn't forget it.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tokio_postgres::{Client, types::Type};

use crate::postgres::client::{
    conninfo::ConnInfo,
    error::explain,
    sql::{self, FromJson},
};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Halt {
    pub at: Timestamp,
    pub reason: String,
}

/// Unless another publisher took the slot over since this epoch.
pub async fn record(info: &ConnInfo, slot: &str, epoch: i64, reason: &str) -> anyhow::Result<()> {
    let client = sql::connect(info, "walpost:halt").await?;
    let text = "UPDATE walpost.slot SET halted = pg_catalog.jsonb_build_object('at', pg_catalog.clock_timestamp(), 'reason', $2::text)
        WHERE slot = $1 AND epoch = $3 AND halted IS NULL";
    let values = [
        (&slot as _, Type::TEXT),
        (&reason as _, Type::TEXT),
        (&epoch as _, Type::INT8),
    ];
    client.query_typed(text, &values).await.map_err(explain)?;
    Ok(())
}

/// Returns what was lifted; `None`: nothing was there.
pub async fn lift(client: &Client, slot: &str) -> anyhow::Result<Option<Halt>> {
    let text = "WITH was AS (SELECT slot, halted FROM walpost.slot WHERE slot = $1 AND halted IS NOT NULL FOR UPDATE),
          lifted AS (UPDATE walpost.slot s SET halted = NULL FROM was WHERE s.slot = was.slot),
          logged AS (INSERT INTO walpost.audit_log (who, verb, detail) SELECT session_user, 'resume', pg_catalog.to_jsonb(was) FROM was)
        SELECT halted::json FROM was";
    let rows = client.query_typed(text, &[(&slot, Type::TEXT)]).await;
    let rows = rows.map_err(explain)?;
    let halted = rows.first().map(|row| row.try_get(0)).transpose()?;
    Ok(halted.map(|FromJson(halt)| halt))
}
