//! Detects updates of a table with `where`.
//!
//! The stream tests a row as it was inserted, and clean-up as it is now. Nothing in a row shows that
//! it was updated, or which columns were. So the server's statistics decide for the whole table, and
//! `walpost.cleanup` remembers what they showed, because a crash or a failover resets them.

use std::time::Duration;

use tokio::time::sleep;
use tokio_postgres::{Client, Error, types::Type};

use super::Cleaner;
use crate::{
    base::table_name::TableName,
    postgres::client::quote::{literal, table},
};

/// A session reports its counts within 10 s after its transaction.
const REPORT_DELAY: Duration = Duration::from_secs(11);

/// True if the table with this OID was updated, as SQL. It is evaluated once for a statement.
pub(super) fn were_seen(oid: impl std::fmt::Display, name: &TableName) -> String {
    format!(
        "(SELECT EXISTS (SELECT FROM walpost.cleanup WHERE outbox = {} AND has_updates)
           OR EXISTS (SELECT FROM (SELECT {oid}::pg_catalog.regclass UNION SELECT relid FROM pg_catalog.pg_partition_tree({oid})) t (oid)
             WHERE pg_catalog.pg_stat_get_tuples_updated(t.oid) > 0))",
        literal(&name.to_string())
    )
}

pub(super) async fn seen(client: &Client, name: &TableName) -> Result<bool, Error> {
    let text = format!("SELECT {}", were_seen("$1::pg_catalog.regclass", name));
    let values = [(&table(name) as _, Type::TEXT)];
    client.query_typed_one(&text, &values).await?.try_get(0)
}

/// Returns whether the table was updated, and remembers it. With a very short `keep` it first
/// waits for the counts of the transactions whose rows may go.
pub(super) async fn settle(cleaner: &Cleaner) -> anyhow::Result<bool> {
    let were_seen = were_seen(cleaner.oid, &cleaner.reader.table().name);
    let text = format!(
        "UPDATE walpost.cleanup SET has_updates = true WHERE outbox = {} AND {were_seen} RETURNING 1",
        cleaner.outbox()
    );
    if !cleaner.query(&text).await?.is_empty() {
        return Ok(true);
    }
    sleep(REPORT_DELAY.saturating_sub(cleaner.limits.keep)).await;
    Ok(!cleaner.query(&text).await?.is_empty())
}
