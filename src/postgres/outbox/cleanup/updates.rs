//! Detects updates of a table with `where`.
//!
//! The stream tests a row as it was inserted, and clean-up as it is now. Nothing in a row shows that
//! it was updated, or which columns were. So the server's statistics decide for the whole table, and
//! `walpost.cleanup` remembers what they showed, because a crash or a failover resets them.

use std::{fmt::Display, time::Duration};

use tokio::time::sleep;
use tokio_postgres::{Client, Error, types::Type};

use super::{
    Cleaner,
    statement::{query, statement},
};
use crate::{
    base::table_name::TableName,
    postgres::client::quote::{literal, table},
};

/// A session reports its counts within 10 s after its transaction.
const REPORT_DELAY: Duration = Duration::from_secs(11);

/// Returns the query that tests whether a table was updated. `oid` is its OID, as SQL.
pub fn is_table_updated(oid: impl Display, name: &TableName) -> String {
    let outbox = literal(&name.to_string());
    statement!("updates/is_table_updated", oid = oid, outbox = outbox).text()
}

/// Returns whether the table was updated. It writes nothing.
pub async fn detect(client: &Client, name: &TableName) -> Result<bool, Error> {
    let text = is_table_updated("$1::pg_catalog.regclass", name);
    let values = [(&table(name) as _, Type::TEXT)];
    client
        .query_typed_one(&text, &values)
        .await?
        .try_get("is_updated")
}

/// Returns whether the table was updated, and records that. With a very short `keep`, a row can be removable before
/// its update is counted, so it then waits for the counts.
pub async fn detect_and_record(cleaner: &Cleaner) -> anyhow::Result<bool> {
    if !query!(cleaner, "updates/record").await?.is_empty() {
        return Ok(true);
    }
    sleep(REPORT_DELAY.saturating_sub(cleaner.limits.keep)).await;
    Ok(!query!(cleaner, "updates/record").await?.is_empty())
}
