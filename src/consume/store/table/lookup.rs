//! Looks for one event in the handler's table, outside a partition's transaction, for `walpost find`.

use anyhow::anyhow;
use tokio_postgres::Client;

use super::{
    layout::{TableDefinition, TableLayout},
    missing,
};
use crate::{
    consume::{
        consumer::{TableMode, TableTarget},
        core::{
            ConsumerRecord,
            identity::is_uuid,
            table::{StoredVersions, key},
        },
        store::statement::{ColumnValues, parameter, statement},
    },
    postgres::client::error::explain,
};

#[derive(Default)]
pub struct Lookup {
    /// The table has a row with the event's key or id.
    pub has_row: bool,
    pub versions: StoredVersions,
    /// The one scope that a table with versions takes.
    pub scope: Option<String>,
}

pub async fn find(
    client: &Client,
    consumer: &str,
    target: &TableTarget,
    event: &ConsumerRecord,
) -> anyhow::Result<Lookup> {
    let mut found = Lookup::default();
    if target.mode == TableMode::Events && !is_uuid(&event.event_id) {
        return Ok(found);
    }
    let definition = TableDefinition::read(client, &target.name).await?;
    let layout = TableLayout::new(target, definition.ok_or_else(|| missing(target))?)?;
    let values = target.reader.read(&[event], &[layout.unique_column()]);
    let values = values.map_err(|fault| anyhow!(fault.summary))?;
    let rows = client
        .query_typed(
            &layout.read_statement(),
            &[parameter(&ColumnValues(&values, 0))],
        )
        .await;
    if let Some(row) = rows.map_err(explain)?.pop() {
        found.has_row = true;
        found.versions.row = row.try_get("version")?;
    }
    if target.mode == TableMode::State {
        let keys = vec![key(event)];
        let tombstone = statement!("table/read_tombstones", consumer, keys)
            .query(client)
            .await?
            .pop();
        found.versions.tombstone = tombstone.map_or(Ok(None), |row| row.try_get("version"))?;
        found.scope = statement!("table/state", consumer)
            .query_one(client)
            .await?
            .try_get("scope")?;
    }
    Ok(found)
}
