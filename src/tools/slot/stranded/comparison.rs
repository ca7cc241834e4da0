//! Looks for the due rows of a replaced table in its *successor*, which has taken its name, and then in the slot. A row that
//! neither has is *stranded*. Rows and events are compared by a hash of their values.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use tokio_postgres::Client;

use crate::{
    base::table_name::TableName,
    config::{self, Config},
    postgres::{
        client::{
            error::explain,
            predicate::Predicate,
            quote::{ident, table},
        },
        outbox::{
            presence::{RowLookup, RowSet},
            reader::Reader,
            unpublished::former_table::{self, Comparison},
        },
        slot::{
            facts::{Names, SlotFacts, TableFacts},
            query,
        },
    },
    tools::{
        slot::{Setup, plan::StrandedRows},
        slot_copy::{SlotCopy, is_before_publication},
    },
};

/// The hashes of this many rows take about 35 MiB.
const MOST_ROWS: u64 = 1_000_000;

/// A replaced table that exists under another name.
pub struct OpenedTable<'a> {
    setup: &'a Setup,
    config: &'a Config,
    slot_facts: &'a SlotFacts,
    /// Its present name.
    name: &'a TableName,
    /// The index of its successor among the configured tables.
    successor: usize,
    /// The facts as they would be if only this table were configured.
    own_facts: SlotFacts,
    client: Arc<Client>,
}

/// The events that the slot will deliver under the name that both tables have had.
#[derive(Default)]
struct EventsInSlot {
    /// The oldest [`MOST_ROWS`] of them. The rows of the replaced table come before those of its successor.
    rows: RowSet,
    has_more: bool,
}

impl<'a> OpenedTable<'a> {
    /// Opens a connection of its own, because an error may leave the connection in a transaction.
    pub async fn open(
        setup: &'a Setup,
        config: &'a Config,
        slot_facts: &'a SlotFacts,
        name: &'a TableName,
        successor: usize,
    ) -> anyhow::Result<Self> {
        let client = setup.connect_for_reading().await?;
        let mut outbox = setup.names().tables[successor].clone();
        outbox.table = name.clone();
        outbox.condition = None;
        let names = Names {
            tables: vec![outbox],
            ..setup.names().clone()
        };
        Ok(OpenedTable {
            setup,
            config,
            slot_facts,
            name,
            successor,
            own_facts: query::facts(&client, &names).await.map_err(explain)?,
            client,
        })
    }

    /// Returns whether the publication may have failed to cover the table at some time since the slot's record was written.
    pub fn may_have_left_publication(&self) -> bool {
        !self.own_facts.has_kept_coverage_of_configured()
    }

    /// Returns a reader of the table, which has the mapping of its successor.
    pub async fn reader(&self) -> anyhow::Result<Reader> {
        let info = self.setup.conninfo();
        let mut outbox = self.config.outbox[self.successor].clone();
        outbox.table = self.name.clone();
        let mapping = config::mapping(&outbox, self.successor);
        let mapping = Arc::new(mapping.map_err(|problem| anyhow::anyhow!("{problem}"))?);
        let reader = Reader::describe_on(self.client.clone(), info, &mapping).await?;
        reader.check(&info.user).await?;
        Ok(reader)
    }

    /// Looks for stranded rows among those that meet the SQL condition `is_due`. `has_backfill`: a backfill of the table is unfinished.
    ///
    /// It goes through ranges of `order_by`, newest first, and stops at the first range that has any. The slot is decoded only if the
    /// successor lacks a row.
    pub async fn find_stranded(
        &self,
        reader: &Reader,
        is_due: &Predicate,
        has_backfill: bool,
    ) -> anyhow::Result<Option<StrandedRows>> {
        let successor = self.slot_facts.tables[self.successor].table.as_ref();
        let successor = successor.context("the new table was dropped meanwhile")?;
        let info = self.setup.conninfo();
        let mut comparison = Comparison::new(reader, is_due, successor.oid, info).await?;
        let mut in_slot: Option<EventsInSlot> = None;
        while let Some(mut missing) = comparison.next_missing().await? {
            let in_slot = match &mut in_slot {
                Some(in_slot) => in_slot,
                None => in_slot.insert(self.read_slot(comparison.lookup(), has_backfill).await?),
            };
            missing.cancel_out(&mut in_slot.rows);
            if missing.rows() > 0 {
                // The part of the slot that was not read may have these rows, so they cannot be called stranded.
                ensure!(!in_slot.has_more, "the slot has too many of its rows");
                return Ok(Some(StrandedRows::Found {
                    rows: missing.rows(),
                    copy: self
                        .copy_statement(&former_table::rows_from_first(reader, is_due).to_string()),
                    has_backfill,
                }));
            }
        }
        Ok(None)
    }

    /// Returns the events that a publisher will get from the slot under the successor's name.
    async fn read_slot(
        &self,
        lookup: &RowLookup,
        has_backfill: bool,
    ) -> anyhow::Result<EventsInSlot> {
        if !is_slot_readable(self.slot_facts) {
            return Ok(EventsInSlot::default());
        }
        let server = (self.setup.conninfo(), &*self.client);
        let slot = (self.setup.names(), self.slot_facts);
        let mut copy = SlotCopy::open(self.config, server, slot, &self.setup.application()).await?;
        // A publisher skips the rows that follow `walpost.quiet()`, as the application intends. They count as delivered
        // here, so that they are not stranded, unless a backfill was to publish them.
        if !has_backfill {
            copy.include_quiet_events();
        }
        let end = copy.end_of_wal().await?;
        let mut rows = RowSet::default();
        let read = copy.read_to(end, |row| {
            if row.shape.mapping.table == *self.successor_name()
                && let Some(hash) = lookup.digest(row.tuple, |name| row.column_index(name))
            {
                rows.insert(hash);
            }
            rows.rows() < MOST_ROWS
        });
        match read.await {
            Ok(has_reached_end) => Ok(EventsInSlot {
                rows,
                has_more: !has_reached_end,
            }),
            // The slot has a change from a time when the publication did not exist. `recover` replaces such a slot, so
            // it delivers nothing.
            Err(error) if is_before_publication(&error) => Ok(EventsInSlot::default()),
            Err(error) => Err(error),
        }
    }

    /// Returns the statement that copies the rows which meet `condition` into the successor. `walpost.quiet()` keeps the
    /// copies out of the stream, where they would follow newer events of their keys. The backfill publishes them in order.
    /// With the setting, the call leaves no record, which would make the copies doubtful rows.
    fn copy_statement(&self, condition: &str) -> String {
        let own_columns = Vec::from_iter(written_columns(&self.own_facts.tables[0]));
        let of_successor = written_columns(&self.slot_facts.tables[self.successor]);
        let common = of_successor.filter(|name| own_columns.contains(name));
        let columns = Vec::from_iter(common.map(ident)).join(", ");
        format!(
            "BEGIN; SET LOCAL walpost.for_backfill = on; SELECT walpost.quiet(); \
             INSERT INTO {} ({columns}) OVERRIDING SYSTEM VALUE SELECT {columns} FROM {} WHERE {condition} ON CONFLICT DO NOTHING; COMMIT",
            table(self.successor_name()),
            table(self.name)
        )
    }

    fn successor_name(&self) -> &TableName {
        &self.setup.names().tables[self.successor].table
    }
}

/// Returns whether a publisher can read the slot from where it stands.
pub fn is_slot_readable(facts: &SlotFacts) -> bool {
    let is_publication_missing_in_wal = facts.state.missed_after().is_some();
    facts.readable_from().is_some() && !is_publication_missing_in_wal
}

/// Returns the columns of a table that are not generated.
fn written_columns(facts: &TableFacts) -> impl Iterator<Item = &str> {
    let columns = facts.table.iter().flat_map(|found| &found.columns);
    let written = columns.filter(|column| column.generated.is_empty());
    written.map(|column| column.name.as_str())
}
