//! Looks for events in the handler's table, outside a partition's transaction, for the commands.

use anyhow::ensure;
use tokio_postgres::{Client, Row};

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
            table::{KeyedRecords, StoredVersions},
            trace::KeyInTable,
        },
        store::{
            statement::{ColumnValues, parameter, statement},
            tombstones::TombstoneNames,
        },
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
    let keyed =
        (target.mode == TableMode::State).then(|| KeyedRecords::new(events, layout.key_kind()));
    let keyed = keyed.transpose().map_err(|why| UnfitValue(why.into()))?;
    for (index, row) in find_rows(client, target, layout, &layout.read_statement(), events).await? {
        found[index].has_row = true;
        found[index].versions.row = row.try_get("version")?;
    }
    if let Some(keyed) = keyed {
        let names = TombstoneNames::of(&keyed);
        let read = statement!("table/read_tombstones", consumer, names.names);
        let mut stored = vec![StoredVersions::default(); keyed.firsts().len()];
        names.fill(&mut stored, &read.query(client).await?)?;
        for (index, found) in found.iter_mut().enumerate() {
            found.versions.tombstone = stored[keyed.key_of(index)].tombstone;
        }
    }
    Ok(found)
}

/// Lists the index of each state that would be written and the index of each column that it would empty, because it lacks
/// the column's member or header.
pub async fn find_emptied(
    client: &Client,
    target: &TableTarget,
    layout: &TableLayout,
    states: &[&ConsumerRecord],
) -> anyhow::Result<Vec<(usize, usize)>> {
    let all = layout.all_columns();
    let with_missing = states.iter().enumerate().filter_map(|(index, state)| {
        layout.key_kind().identity(state.key.as_deref()?).ok()?;
        let rows = target.reader.read_rows(&[state], &all).ok()?;
        (!rows.missing().is_empty()).then_some((*state, (index, rows)))
    });
    let (states, details): (Vec<_>, Vec<_>) = with_missing.unzip();
    let mut emptied = Vec::new();
    if states.is_empty() {
        return Ok(emptied);
    }
    for (at, row) in find_rows(client, target, layout, &layout.filled_statement(), &states).await? {
        if row.try_get::<_, Option<i64>>("version")? <= states[at].row_version() {
            let is_filled: Vec<bool> = row.try_get("is_filled")?;
            let (index, rows) = &details[at];
            let columns = rows
                .missing()
                .iter()
                .filter(|(_, column)| is_filled[*column]);
            emptied.extend(columns.map(|(_, column)| (*index, *column)));
        }
    }
    Ok(emptied)
}

/// Runs a statement that takes the events' keys or ids. Returns its rows, each with the index of its event.
async fn find_rows(
    client: &Client,
    target: &TableTarget,
    layout: &TableLayout,
    text: &str,
    events: &[&ConsumerRecord],
) -> anyhow::Result<Vec<(usize, Row)>> {
    let values = target.reader.read(events, &[layout.unique_column()]);
    let values = values.map_err(|fault| UnfitValue(fault.summary))?;
    let values = ColumnValues(&values, 0);
    let rows = client.query_typed(text, &[parameter(&values)]).await;
    let with_index = |row: Row| Ok((row.try_get::<_, i64>("number")? as usize - 1, row));
    rows.map_err(explain)?.into_iter().map(with_index).collect()
}
