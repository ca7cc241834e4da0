//! Searches the outbox tables for the newest rows of one record key.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tokio_postgres::Client;

use super::{
    open_table_on,
    row::{EventRow, shared_ids},
    shards::slot_of_shard,
};
use crate::{
    base::{error::Exit, fix::Fix, table_name::TableName},
    config::{Config, Outbox, Shard, mappings},
    core::record::mapping::{Mapping, Role},
    postgres::{
        client::{conninfo::ConnInfo, error::explain, sql},
        outbox::{around::Chosen, audited, keyed},
    },
    stop,
};

/// Each event takes a few statements and requests.
pub const MOST_OF_TABLE: usize = 20;

/// No further table is searched after this many events.
const ENOUGH_EVENTS: usize = 100;

/// With many tables, an equal share of the time would be too short for any of them.
const LEAST_SHARE: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct RowsOfKey {
    /// Table by table, each newest first.
    pub rows: Vec<RowOfKey>,
    /// These tables have older rows of the key than the listed ones.
    pub with_older_rows: Vec<TableName>,
    pub omissions: Vec<Omission>,
}

pub struct RowOfKey {
    pub row: EventRow,
    pub shard: Option<Shard>,
}

/// What a search has left undone.
pub enum Omission {
    /// The time for this table ran out. `index` would spare the search.
    OutOfTime {
        table: TableName,
        index: Option<Fix>,
    },
    /// This table and the following ones were not searched.
    NotBegun {
        first: TableName,
        tables: usize,
    },
    RowsWithoutId {
        table: TableName,
    },
    Failure(anyhow::Error),
}

/// Searches all tables on one session, which it leaves with a `statement_timeout` of its own.
pub async fn search_key(
    config: &Config,
    info: &ConnInfo,
    client: &Arc<Client>,
    key: &str,
    deadline: Instant,
) -> anyhow::Result<RowsOfKey> {
    let mappings = mappings(config)?;
    let tables = config.outbox.iter().zip(&mappings);
    let tables = Vec::from_iter(tables.filter(|(_, mapping)| mapping.key.is_some()));
    if tables.is_empty() {
        let why = "no `[[outbox]]` of this configuration has a key, so events can be found only by their ids";
        return Err(stop!(Exit::Usage, "{why}").into());
    }
    let mut found = RowsOfKey::default();
    for (done, (outbox, mapping)) in tables.iter().enumerate() {
        let tables_left = tables.len() - done;
        let time_left = deadline.saturating_duration_since(Instant::now());
        if time_left.is_zero() || found.rows.len() >= ENOUGH_EVENTS {
            found.omissions.push(Omission::NotBegun {
                first: mapping.table.clone(),
                tables: tables_left,
            });
            break;
        }
        let search = TableSearch {
            config,
            outbox,
            mapping,
            within: (time_left / tables_left as u32).max(LEAST_SHARE),
        };
        if let Err(error) = search.run(info, client, key, &mut found).await {
            let what = format!("cannot search table {}", mapping.table);
            found.omissions.push(Omission::Failure(error.context(what)));
        }
    }
    Ok(found)
}

struct TableSearch<'a> {
    config: &'a Config,
    outbox: &'a Outbox,
    mapping: &'a Arc<Mapping>,
    within: Duration,
}

impl TableSearch<'_> {
    async fn run(
        &self,
        info: &ConnInfo,
        client: &Arc<Client>,
        key: &str,
        found: &mut RowsOfKey,
    ) -> anyhow::Result<()> {
        let table = &self.mapping.table;
        let deadline = Instant::now() + self.within;
        // This ends the statements that wait for a lock, and the one that looks for shared ids.
        sql::limit_statements(client, self.within / 2)
            .await
            .map_err(explain)?;
        let reader = open_table_on(client.clone(), info, self.mapping).await?;

        let shards = Vec::from_iter(self.config.postgres.shard.into_iter().flat_map(Shard::all));
        let of_shard = |shard: &Shard| {
            (
                shard.condition(&self.outbox.key),
                slot_of_shard(self.config, *shard),
            )
        };
        let mut slots = Vec::from_iter(shards.iter().map(of_shard));
        if slots.is_empty() {
            slots.push(("true".into(), self.config.postgres.slot.clone()));
        }
        let columns = audited::columns_facts_and_slot(&reader, &slots).await?;
        let mut newest =
            keyed::newest_rows(&reader, key, &columns, MOST_OF_TABLE + 1, deadline).await?;
        if newest.tuples.len() > MOST_OF_TABLE {
            newest.tuples.truncate(MOST_OF_TABLE);
            found.with_older_rows.push(table.clone());
        } else if newest.is_cut_short {
            found.omissions.push(Omission::OutOfTime {
                table: table.clone(),
                index: newest.index,
            });
        }

        let first = found.rows.len();
        let mut has_rows_without_id = false;
        for tuple in newest.tuples {
            let shard = audited::slot_index(&tuple).and_then(|index| shards.get(index).copied());
            let row = EventRow::parse(&reader, tuple)?;
            // Rows with the same id and topic are one event.
            let is_same = |it: &RowOfKey| {
                it.row.id_in_table == row.id_in_table && it.row.names.topic == row.names.topic
            };
            if row.id_in_table.is_empty() {
                has_rows_without_id = true;
            } else if !found.rows[first..].iter().any(is_same) {
                found.rows.push(RowOfKey { row, shard });
            }
        }
        if has_rows_without_id {
            found.omissions.push(Omission::RowsWithoutId {
                table: table.clone(),
            });
        }

        let rows = &mut found.rows[first..];
        if let Some(column) = self
            .mapping
            .column(Role::EventId)
            .filter(|_| !rows.is_empty())
        {
            let ids = Vec::from_iter(rows.iter().map(|it| it.row.id_in_table.as_str()));
            let shared = shared_ids(&reader, &Chosen::events(&reader, column, &ids)).await;
            let shared = shared.map_err(|error| {
                error.context("other events may have the listed ids, which takes an index on the event id to rule out")
            })?;
            for RowOfKey { row, .. } in rows {
                row.shares_id = shared.contains(&row.id_in_table);
            }
        }
        Ok(())
    }
}
