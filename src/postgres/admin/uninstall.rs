//! The statements of `walpost uninstall`, and the queries that show whether others need what it drops.

use tokio_postgres::{Client, types::Type};

use super::install::MADE_BY_US;
use crate::postgres::{
    client::{error::explain, quote::ident},
    schema_version::MIGRATIONS,
};

/// The owner and the origin of a publication.
pub struct Ownership {
    pub oid: i64,
    pub owner: String,
    /// Our role has the owner's rights.
    pub may_drop: bool,
    pub is_made_by_init: bool,
}

/// Returns `None` if there is no such publication.
pub async fn publication_ownership(
    client: &Client,
    publication: &str,
) -> anyhow::Result<Option<Ownership>> {
    let text = "SELECT pg_catalog.pg_get_userbyid(pubowner)::text, pg_catalog.pg_has_role(pubowner, 'USAGE'),
          pg_catalog.obj_description(oid, 'pg_publication'), oid::bigint
        FROM pg_catalog.pg_publication WHERE pubname = $1";
    let rows = client
        .query_typed(text, &[(&publication, Type::TEXT)])
        .await;
    let Some(row) = rows.map_err(explain)?.pop() else {
        return Ok(None);
    };
    Ok(Some(Ownership {
        owner: row.try_get(0)?,
        may_drop: row.try_get(1)?,
        is_made_by_init: row.try_get::<_, Option<&str>>(2)? == Some(MADE_BY_US),
        oid: row.try_get(3)?,
    }))
}

/// Lists the lasting slots of this database, other than `slot`, that may read a publication. The server does not record which one.
/// `has_schema`: those in `walpost.slot` are left out, because their publications are recorded.
pub async fn slots_of_other_programs(
    client: &Client,
    slot: &str,
    has_schema: bool,
) -> anyhow::Result<Option<String>> {
    let ours = if has_schema {
        "SELECT slot FROM walpost.slot UNION "
    } else {
        ""
    };
    let text = format!(
        "SELECT pg_catalog.string_agg(slot_name, ', ' ORDER BY slot_name) FROM pg_catalog.pg_replication_slots
         WHERE database = pg_catalog.current_database() AND plugin = 'pgoutput' AND NOT temporary AND slot_name::text NOT IN ({ours}SELECT $1)"
    );
    let row = client.query_typed_one(&text, &[(&slot, Type::TEXT)]).await;
    Ok(row.map_err(explain)?.try_get(0)?)
}

/// Whether the publication has one of the tables with these OIDs.
pub async fn publishes_any(
    client: &Client,
    publication: &str,
    tables: &[u32],
) -> anyhow::Result<bool> {
    let text = "SELECT FROM pg_catalog.pg_publication_tables p JOIN pg_catalog.pg_namespace n ON n.nspname = p.schemaname
          JOIN pg_catalog.pg_class c ON c.relnamespace = n.oid AND c.relname = p.tablename
        WHERE p.pubname = $1 AND c.oid = ANY ($2) LIMIT 1";
    let values = [
        (&publication as _, Type::TEXT),
        (&tables as _, Type::OID_ARRAY),
    ];
    let rows = client.query_typed(text, &values).await.map_err(explain)?;
    Ok(!rows.is_empty())
}

/// Whether schema `walpost` has our tables. After a schema-only dump they have no rows, and so no version.
pub async fn has_tables(client: &Client) -> anyhow::Result<bool> {
    let text =
        "SELECT FROM pg_catalog.pg_tables WHERE schemaname = 'walpost' AND tablename = 'meta'";
    let rows = client.query_typed(text, &[]).await.map_err(explain)?;
    Ok(!rows.is_empty())
}

/// Lists the consumers and the slots other than `slot` that have rows in schema `walpost`, if there
/// are any.
pub async fn other_users_of_schema(client: &Client, slot: &str) -> anyhow::Result<Option<String>> {
    let text = "SELECT pg_catalog.string_agg(o.name, ', ' ORDER BY o.name) FROM (
        SELECT 'slot ' || slot AS name FROM walpost.slot WHERE slot <> $1
        UNION SELECT 'consumer ' || consumer FROM walpost.consumer_position) o";
    let row = client.query_typed_one(text, &[(&slot, Type::TEXT)]).await;
    Ok(row.map_err(explain)?.try_get(0)?)
}

/// Lists the tables in schema `walpost` that no migration creates, if there are any. A role named `walpost` creates a
/// table there unless it names another schema.
pub async fn tables_of_others(client: &Client) -> anyhow::Result<Option<String>> {
    let text = "SELECT c.relname::text FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
        WHERE n.nspname = 'walpost' AND c.relkind IN ('r', 'p') ORDER BY 1";
    let mut tables = Vec::new();
    for row in client.query_typed(text, &[]).await.map_err(explain)? {
        let name: &str = row.try_get(0)?;
        let creation = format!("CREATE TABLE walpost.{name} (");
        if !MIGRATIONS.iter().any(|one| one.contains(&creation)) {
            tables.push(format!("walpost.{}", ident(name)));
        }
    }
    Ok((!tables.is_empty()).then(|| tables.join(", ")))
}

pub async fn drop_publication(client: &Client, publication: &str) -> anyhow::Result<()> {
    execute(client, &format!("DROP PUBLICATION {}", ident(publication))).await
}

pub async fn drop_schema(client: &Client) -> anyhow::Result<()> {
    execute(client, "DROP SCHEMA walpost CASCADE").await
}

async fn execute(client: &Client, statement: &str) -> anyhow::Result<()> {
    let done = client.batch_execute(statement).await;
    done.map_err(|error| explain(error).context(format!("cannot `{statement}`")))
}
