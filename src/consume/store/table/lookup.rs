//! Looks for events in the handler's table, outside a partition's transaction, for `walpost find` and `walpost audit`.

use anyhow::ensure;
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
            identity::{is_uuid, may_equal},
            table::key,
            trace::KeyInTable,
        },
        store::statement::{ColumnValues, parameter, statement},
    },
    postgres::client::error::explain,
};

/// An event's key or id cannot become a value of the unique column.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct UnfitValue(String);

/// Returns what the table has of one event. An error says why it cannot tell.
pub async fn find(
    client: &Client,
    consumer: &str,
    target: &TableTarget,
    event: &ConsumerRecord,
) -> anyhow::Result<KeyInTable> {
    match target.mode {
        TableMode::Events if !is_uuid(&event.event_id) => return Ok(KeyInTable::default()),
        TableMode::Events => {}
        TableMode::State => ensure!(event.key.is_some(), "the event's key is not known"),
    }
    let layout = read_layout(client, target).await?;
    let scope = read_scope(client, consumer, target).await?;
    ensure!(
        may_equal(scope.as_ref(), event.scope.as_ref()),
        "it takes another aggregate type"
    );
    Ok(find_all(client, consumer, target, &layout, &[event]).await?[0])
}

pub async fn read_layout(client: &Client, target: &TableTarget) -> anyhow::Result<TableLayout> {
    let definition = TableDefinition::read(client, &target.name).await?;
    Ok(TableLayout::new(
        target,
        definition.ok_or_else(|| missing(target))?,
    )?)
}

/// Returns the one scope that a table with versions takes.
pub async fn read_scope(
    client: &Client,
    consumer: &str,
    target: &TableTarget,
) -> anyhow::Result<Option<String>> {
    if target.mode == TableMode::Events {
        return Ok(None);
    }
    let row = statement!("table/state", consumer)
        .query_one(client)
        .await?;
    Ok(row.try_get("scope")?)
}

/// Returns what the table has of each event's key or id.
pub async fn find_all(
    client: &Client,
    consumer: &str,
    target: &TableTarget,
    layout: &TableLayout,
    events: &[&ConsumerRecord],
) -> anyhow::Result<Vec<KeyInTable>> {
    let mut found = vec![KeyInTable::default(); events.len()];
    let index_of =
        |row: &tokio_postgres::Row| anyhow::Ok(row.try_get::<_, i64>("number")? as usize - 1);
    let values = target.reader.read(events, &[layout.unique_column()]);
    let values = values.map_err(|fault| UnfitValue(fault.summary))?;
    let rows = client
        .query_typed(
            &layout.read_statement(),
            &[parameter(&ColumnValues(&values, 0))],
        )
        .await;
    for row in rows.map_err(explain)? {
        let found = &mut found[index_of(&row)?];
        found.has_row = true;
        found.versions.row = row.try_get("version")?;
    }
    if target.mode == TableMode::State {
        let keys = Vec::from_iter(events.iter().map(|it| key(it)));
        for row in statement!("table/read_tombstones", consumer, keys)
            .query(client)
            .await?
        {
            found[index_of(&row)?].versions.tombstone = row.try_get("version")?;
        }
    }
    Ok(found)
}
