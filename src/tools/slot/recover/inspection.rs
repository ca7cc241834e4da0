//! Decodes a copy of the slot, and compares its events with the rows of the tables.
//!
//! The application goes on writing, so the order matters. First the caller waits for the open transactions, because the
//! publication may have left out their rows. Then the requested rows are read. Last the slot is decoded to the end of the WAL,
//! which lies after each of those rows.

use std::collections::HashMap;

use anyhow::Context as _;
use tokio::time::timeout_at;
use tracing::warn;

use crate::{
    base::table_name::TableName,
    config::Config,
    postgres::{
        outbox::{
            presence::{RowLookup, RowSet},
            reader::Reader,
        },
        slot::{facts::SlotFacts, outboxes::former_tables},
    },
    tools::{
        slot::{
            plan::recover::{Decoded, Gap, Inspection},
            setup::Setup,
        },
        slot_copy::{SlotCopy, is_before_publication},
    },
};

/// The events that are looked up at once.
const BATCH: u64 = 2000;

/// The digests of this many requested rows take about 35 MiB.
const MOST_ROWS: u64 = 1_000_000;

const APPLICATION: &str = "walpost:recover";

/// The requested rows of a table that the slot may lack.
///
/// They can include the last published rows, which then seem to be missing from the slot. That happens after a publisher
/// was killed, or if a transaction began before those rows and stayed open until the publisher paused.
pub(super) struct WantedRows {
    /// As SQL.
    pub condition: String,
    /// No wanted row has a lower value of `order_by`. `None`: none has a value.
    pub first: Option<String>,
}

/// A time-out may leave a connection in a transaction, so each part opens one of its own.
pub(super) struct Inspector<'a> {
    pub setup: &'a Setup,
    pub config: &'a Config,
    pub facts: &'a SlotFacts,
    pub gap: Gap,
    /// An event of a table without a reader counts as an only copy.
    pub readers: &'a [Reader],
}

impl Inspector<'_> {
    /// Takes the rest of `--timeout`, and at least half of it. `wanted`: the rows of each table that the slot may lack.
    pub async fn inspect(&self, wanted: &[WantedRows]) -> Inspection {
        let within = self.setup.within();
        let deadline = within.at_least(within.timeout / 2).deadline;
        let mut found = Inspection::default();
        let mut unseen = HashMap::new();
        match timeout_at(deadline, self.read_rows(wanted)).await {
            Ok(Ok(rows)) => unseen = rows,
            Ok(Err(error)) => {
                warn!("cannot tell whether the slot has all rows of the gap: {error:#}")
            }
            Err(_) => found.is_cut_short = true,
        }
        match timeout_at(deadline, self.decode(&mut unseen, &mut found)).await {
            Ok(Ok(())) => {
                found.decoded = Decoded::Whole;
                found.has_all_rows = !unseen.is_empty() && unseen.values().all(|it| it.rows() == 0);
            }
            Ok(Err(error)) if is_before_publication(&error) => {
                found.decoded = Decoded::LacksPublication
            }
            Ok(Err(error)) => warn!("cannot compare the slot with the tables: {error:#}"),
            Err(_) => found.is_cut_short = true,
        }
        found
    }

    async fn lookups(&self) -> anyhow::Result<Vec<(Reader, RowLookup)>> {
        let client = Reader::connect(self.setup.conninfo(), APPLICATION).await?;
        let former = former_tables(self.facts, self.setup.names());
        let mut lookups = Vec::new();
        for (reader, oid) in self.readers.iter().zip(self.facts.oids()) {
            let mapping = &reader.shape().mapping;
            let is_replaced = former.iter().any(|table| mapping.table.is(&table.name));
            let lookup = RowLookup::find(&client, oid, Some(mapping), is_replaced).await?;
            let own = Reader::describe_on(client.clone(), self.setup.conninfo(), mapping).await?;
            lookups.push((own, lookup.context("a table was dropped meanwhile")?));
        }
        Ok(lookups)
    }

    async fn read_rows(&self, wanted: &[WantedRows]) -> anyhow::Result<HashMap<TableName, RowSet>> {
        let mut tables = HashMap::new();
        let mut room = MOST_ROWS;
        for ((reader, lookup), wanted) in self.lookups().await?.iter().zip(wanted) {
            let first = wanted.first.as_deref();
            let rows = lookup
                .read_all(reader, &wanted.condition, first, room)
                .await?;
            room -= rows.rows();
            tables.insert(reader.table().name.clone(), rows);
        }
        Ok(tables)
    }

    /// Counts the slot's events, and removes each from the rows that are `unseen`.
    async fn decode(
        &self,
        unseen: &mut HashMap<TableName, RowSet>,
        found: &mut Inspection,
    ) -> anyhow::Result<()> {
        let mut lookups = HashMap::new();
        for (reader, lookup) in self.lookups().await? {
            lookups.insert(
                reader.table().name.clone(),
                (reader, lookup.clone(), lookup),
            );
        }
        let server = (self.setup.conninfo(), self.setup.client());
        let slot = (self.setup.names(), self.facts);
        let mut copy = SlotCopy::open(self.config, server, slot, APPLICATION).await?;
        copy.include_partitions(self.setup.names(), self.facts)
            .await?;
        let end = copy.end_of_wal().await?;
        while !copy.is_past(end) {
            let mut batch = 0;
            let read = copy.read_to(end, |row| {
                batch += 1;
                let table = &row.shape.mapping.table;
                let index = |name: &str| row.shape.columns.iter().position(|it| it == name);
                if row.is_of_partition {
                    if row.position.commit >= self.gap.position {
                        found.rows_of_partitions += 1;
                        if let Some((_, _, of_partitions)) = lookups.get_mut(table) {
                            of_partitions.seek(row.tuple, index);
                        }
                    }
                    return batch < BATCH;
                }
                if let Some((reader, lookup, _)) = lookups.get_mut(table) {
                    // A column list of the publication may have left out a part of the row.
                    let is_whole = (reader.shape().columns.iter()).all(|it| index(it).is_some());
                    if is_whole
                        && let Some(rows) = unseen.get_mut(table)
                        && let Some(digest) = lookup.digest(row.tuple, index)
                    {
                        rows.remove(digest);
                    }
                    // A restart of the server can set the slot back to events that are published.
                    if row.position.commit < self.gap.position {
                        found.redundant += 1;
                    } else {
                        lookup.seek(row.tuple, index);
                    }
                }
                found.events += 1;
                batch < BATCH
            });
            let read = read.await;
            for (reader, lookup, of_partitions) in lookups.values_mut() {
                let present = of_partitions.look_up(reader.client(), self.setup.conninfo(), None);
                found.rows_of_partitions -= present.await?.found;
                let filter = reader.shape().mapping.condition.as_deref();
                found.redundant += lookup
                    .look_up(reader.client(), self.setup.conninfo(), filter)
                    .await?
                    .found;
            }
            read?;
        }
        Ok(())
    }
}
