//! Reads of an outbox table itself, each in a transaction that writes nothing.
//!
//! The table may belong to another role, and functions that its owner attaches to it would run with
//! our rights. Policies and views are refused by settings of every session
//! ([`conninfo`](crate::postgres::client::conninfo), [`sql`](crate::postgres::client::sql)); older servers have no such setting for
//! views, so each transaction looks at what it reads. The planner still evaluates constant parts of
//! index expressions: nothing reads a table without an operator's command, unless its owner has our
//! rights anyway ([`is_owned_by_us`]).

use tokio_postgres::{Client, Error, SimpleQueryMessage, types::Type};
use tracing::warn;

use super::read::{Patience, ReadError, TableAccess};
use crate::{
    base::table_name::TableName,
    postgres::{
        client::{
            conninfo::ConnInfo,
            error::explain,
            quote::{literal, table},
        },
        slot::{condition, facts::Outbox},
    },
};

/// Rows are counted this far; counting on would take long on a large table.
pub const COUNT_TO: i64 = 1_000_000;

/// Begins a transaction that sees one snapshot, and returns the OID of the table that it has locked.
/// `None`: the name is no table's (any more), and nothing may be read.
#[must_use = "only a table may be read"]
pub async fn begin(client: &Client, outbox: &TableName) -> Result<Option<u32>, Error> {
    // The lock comes before the snapshot: to an older one, a table that ALTER TABLE has rewritten is empty.
    // The name is looked up as of now, its kind as of the snapshot: what came later has none.
    let name = table(outbox);
    let text = format!(
        "BEGIN ISOLATION LEVEL REPEATABLE READ, READ ONLY;
         LOCK TABLE {name} IN ACCESS SHARE MODE;
         SELECT oid FROM pg_catalog.pg_class WHERE oid = {}::pg_catalog.regclass AND relkind IN ('r', 'p')",
        literal(&name)
    );
    let answer = client.simple_query(&text).await?;
    Ok(answer.iter().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => row.get("oid")?.parse().ok(),
        _ => None,
    }))
}

/// Whether the rows may be looked at.
pub async fn may_read(client: &Client, outbox: &TableName) -> bool {
    let name = table(outbox);
    let allowed = client
        .query_typed(
            "SELECT pg_catalog.has_schema_privilege($1, 'USAGE') AND pg_catalog.has_table_privilege($2, 'SELECT')",
            &[(&outbox.schema, Type::TEXT), (&name, Type::TEXT)],
        )
        .await;
    // has_table_privilege is itself refused without USAGE on the schema.
    allowed.is_ok_and(|rows| rows[0].get(0))
}

/// Whether the owner of the table, and of each of its partitions, can act as our role anyway.
pub async fn is_owned_by_us(client: &Client, outbox: &TableName) -> anyhow::Result<bool> {
    let text = "SELECT pg_catalog.bool_and(pg_catalog.pg_has_role(c.relowner, current_user, 'MEMBER'))
        FROM pg_catalog.pg_class c
        WHERE c.oid = $1::pg_catalog.regclass OR c.oid IN (SELECT relid FROM pg_catalog.pg_partition_tree($1::pg_catalog.regclass))";
    let name = table(outbox);
    let rows = client.query_typed(text, &[(&name, Type::TEXT)]).await;
    Ok(rows.map_err(explain)?[0]
        .try_get::<_, Option<bool>>(0)?
        .unwrap_or(false))
}

/// Behind a count that may have ended early.
pub fn or_more(count: i64) -> &'static str {
    if count == COUNT_TO { " or more" } else { "" }
}

/// How many rows the table holds, counted to [`COUNT_TO`]; `None` where they may not be looked at.
pub async fn count(client: &Client, info: &ConnInfo, outbox: &TableName) -> Option<i64> {
    count_where(client, info, outbox, "true").await
}

/// The same of the rows that are events.
pub async fn count_events(client: &Client, info: &ConnInfo, outbox: &Outbox) -> Option<i64> {
    let events = condition::and("true", outbox.condition());
    count_where(client, info, &outbox.table, &events).await
}

/// The same of the rows that meet a condition.
pub async fn count_where(
    client: &Client,
    info: &ConnInfo,
    outbox: &TableName,
    rows: &str,
) -> Option<i64> {
    if !may_read(client, outbox).await {
        return None;
    }
    let counted = count_rows(client, info, outbox, rows).await;
    if let Err(error) = &counted {
        warn!("the rows of {} cannot be counted: {error:#}", table(outbox));
    }
    counted.ok()
}

pub(super) async fn count_rows(
    client: &Client,
    info: &ConnInfo,
    outbox: &TableName,
    rows: &str,
) -> anyhow::Result<i64> {
    let text = format!(
        "SELECT pg_catalog.count(*) FROM (SELECT FROM {} WHERE {rows} LIMIT {COUNT_TO}) AS rows",
        table(outbox)
    );
    let access = TableAccess {
        client,
        info,
        table: outbox,
        described_oid: None,
    };
    let mut patience = Patience::doubling();
    loop {
        match access.begin("", &patience).await?.query(&text).await {
            Err(ReadError::GaveWay(_)) if patience.try_again(outbox) => {}
            counted => return Ok(counted?[0].try_get(0)?),
        }
    }
}
