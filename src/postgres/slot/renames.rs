//! Moves the records of a renamed outbox table to its new name.
//!
//! Schema `walpost` refers to tables by name, which survives a restore. `walpost.slot` also has
//! their OIDs, which survive a rename. All slots follow at once, because clean-up must see the
//! coverage and the dead letters of each.

use std::collections::{BTreeMap, HashSet};

use anyhow::Context as _;
use tokio_postgres::{Client, types::Type};
use tracing::info;

use super::{
    facts::{Names, SlotFacts},
    origin,
    store::{SlotStore, TableRename},
};
use crate::postgres::client::{error::explain, script::sql_file};

/// Qualified table names by OID.
pub type NamesByOid = BTreeMap<u32, String>;

/// Returns the configured tables that the slot has recorded under another name.
pub fn pending(facts: &SlotFacts, names: &Names) -> NamesByOid {
    let recorded = facts.state.record().and_then(|it| it.outboxes.as_ref());
    let tables = names.tables.iter().zip(&facts.tables);
    let renamed = tables.filter_map(|(outbox, found)| {
        let oid = found.table.as_ref()?.oid;
        let is_renamed = !outbox.table.is(recorded?.get(&oid)?);
        is_renamed.then(|| (oid, outbox.table.to_string()))
    });
    renamed.collect()
}

/// Records the `current` names of these tables. A role that may only clean up leaves that to the publisher.
pub async fn follow(client: &Client, current: &NamesByOid) -> anyhow::Result<()> {
    if current.is_empty() || !may_write(client).await? {
        return Ok(());
    }
    client.batch_execute("BEGIN").await.map_err(explain)?;
    let renamed = rename_records(client, current).await;
    let end = if renamed.is_ok() {
        "COMMIT"
    } else {
        "ROLLBACK"
    };
    let ended = client.batch_execute(end).await;
    let renames = renamed.context("cannot record the new name of an outbox table")?;
    ended.map_err(explain)?;
    for TableRename { slot, from, to, .. } in renames {
        info!(slot, from, to, "table renamed");
    }
    Ok(())
}

async fn may_write(client: &Client) -> anyhow::Result<bool> {
    let text = "SELECT WHERE pg_catalog.has_table_privilege('walpost.slot', 'UPDATE')";
    let rows = client.query_typed(text, &[]).await.map_err(explain)?;
    Ok(!rows.is_empty())
}

async fn rename_records(client: &Client, current: &NamesByOid) -> anyhow::Result<Vec<TableRename>> {
    let renames = lock_and_plan(client, current).await?;
    rename_dead_letters(client, &renames).await?;
    rename_entries(client, &renames).await.map_err(explain)?;
    let renamed = SlotStore::rename_tables(client, &renames).await;
    renamed.map_err(explain)?;
    Ok(renames)
}

/// `init` follows renames before it migrates the schema, which may then lack the entries.
async fn rename_entries(
    client: &Client,
    renames: &[TableRename],
) -> Result<(), tokio_postgres::Error> {
    let has_table = "SELECT WHERE pg_catalog.to_regclass('walpost.to_mark') IS NOT NULL";
    if client.query_typed(has_table, &[]).await?.is_empty() {
        return Ok(());
    }
    let (from, to): (Vec<_>, Vec<_>) = renames.iter().map(|it| (&it.from, &it.to)).unzip();
    let values = [(&from as _, Type::TEXT_ARRAY), (&to as _, Type::TEXT_ARRAY)];
    client
        .query_typed(sql_file!("marking/rename"), &values)
        .await
        .map(drop)
}

/// Plans nothing if a table took the name of another that a slot still has: that is a replacement.
async fn lock_and_plan(client: &Client, current: &NamesByOid) -> anyhow::Result<Vec<TableRename>> {
    let text = format!(
        "SELECT slot, pg_catalog.to_jsonb(s) ->> 'outboxes' AS outboxes FROM walpost.slot s
         WHERE (SELECT j ->> 'outboxes' IS NOT NULL AND NOT {} FROM pg_catalog.to_jsonb(s) j)
         ORDER BY slot FOR UPDATE",
        origin::is_foreign()
    );
    let mut renames = Vec::new();
    for row in client.query_typed(&text, &[]).await.map_err(explain)? {
        let recorded: NamesByOid = serde_json::from_str(row.try_get("outboxes")?)?;
        let mut taken = HashSet::new();
        for (oid, from) in &recorded {
            let to = current.get(oid).unwrap_or(from);
            if !taken.insert(to) {
                return Ok(Vec::new());
            }
            if to != from {
                renames.push(TableRename {
                    slot: row.try_get("slot")?,
                    oid: *oid,
                    from: from.clone(),
                    to: to.clone(),
                });
            }
        }
    }
    Ok(renames)
}

/// Includes the dead letters of uninstalled slots, which keep their rows from clean-up too.
async fn rename_dead_letters(client: &Client, renames: &[TableRename]) -> anyhow::Result<()> {
    let text = "UPDATE walpost.dead_letter d SET outbox = r.new_name
        FROM unnest($1, $2, $3) AS r (slot, old_name, new_name)
        WHERE d.outbox = r.old_name AND (d.slot = r.slot OR d.slot NOT IN (SELECT slot FROM walpost.slot))";
    let column = |field: fn(&TableRename) -> &str| Vec::from_iter(renames.iter().map(field));
    let columns = [column(|r| &r.slot), column(|r| &r.from), column(|r| &r.to)];
    let values = columns.each_ref().map(|it| (it as _, Type::TEXT_ARRAY));
    client.query_typed(text, &values).await.map_err(explain)?;
    Ok(())
}
