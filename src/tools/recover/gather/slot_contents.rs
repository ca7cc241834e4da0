//! Compares a temporary copy of the slot with the tables, in both directions.
//!
//! | question | method |
//! |---|---|
//! | Does the slot have all requested rows? | Read their digests first, and then strike out each that the slot delivers |
//! | Do the tables have all events of the slot? | Look up each batch of events in its table. One that is not found is an *only copy*: no backfill can read it |
//!
//! The *requested rows* are those that the backfill would publish. A *digest* is a hash of a row's values. An event *of a
//! partition* has come under the name of a partition instead of the configured table's, so no publisher reads it.
//!
//! The slot is decoded after the rows were read, and up to the end of the WAL. So each of those rows has committed
//! within the decoded part.

use std::collections::HashMap;

use anyhow::Context as _;
use tokio::time::timeout_at;
use tracing::warn;

use super::first_rows::RequestedTable;
use crate::{
    base::{error::Stop, table_name::TableName},
    config::Config,
    core::wal::position::Lsn,
    postgres::{
        client::quote::literal,
        outbox::{
            presence::{RowLookup, RowSet},
            reader::Reader,
        },
        slot::{backfill::BackfillStart, horizon, outboxes::former_tables},
    },
    tools::{
        recover::decide::{Case, Choice, evidence::SlotEvidence},
        slot::{Setup, plan::Decoding},
        slot_copy::{Row, SlotCopy, is_before_publication},
    },
};

/// This many events are looked up at once.
const BATCH: u64 = 2000;

/// The digests of this many requested rows take about 35 MiB.
const MOST_ROWS: u64 = 1_000_000;

const APPLICATION: &str = "walpost:recover";

/// The requested rows of each table that the slot has not delivered yet.
type UnseenRows = HashMap<TableName, RowSet>;

pub(super) struct SlotInspector<'a> {
    pub setup: &'a Setup,
    pub config: &'a Config,
    pub case: Case<'a>,
    /// Empty with `--accept-gap`. An event of a table that is not here counts as an only copy.
    pub tables: &'a [RequestedTable<'a>],
}

/// Looks up the slot's events in one table.
struct TableLookup {
    reader: Reader,
    events: RowLookup,
    /// For the events that came under the name of a partition.
    events_of_partitions: RowLookup,
}

impl SlotInspector<'_> {
    /// Takes the rest of `--timeout`, and at least half of it. It always counts the only copies. If `seeks_rows` is set, it also
    /// finds out whether the slot has all requested rows.
    ///
    /// If a read fails, it logs the cause and returns what it has found until then.
    pub async fn inspect(&self, seeks_rows: bool) -> Result<SlotEvidence, Stop> {
        let within = self.setup.within();
        let deadline = within.at_least(within.timeout / 2).deadline;
        let mut evidence = SlotEvidence::default();
        let mut unseen = UnseenRows::new();
        if seeks_rows {
            let conditions = self.tables.iter().map(|table| self.rows_to_seek(table));
            let conditions = conditions.collect::<Result<Vec<_>, _>>()?;
            match timeout_at(deadline, self.read_rows(&conditions)).await {
                Ok(Ok(rows)) => unseen = rows,
                Ok(Err(error)) => {
                    warn!("cannot tell whether the slot has all rows of the gap: {error:#}")
                }
                Err(_) => evidence.has_timed_out = true,
            }
        }
        match timeout_at(deadline, self.decode(&mut unseen, &mut evidence)).await {
            Ok(Ok(())) => {
                // A successful `read_rows` leaves an entry for each table, even one without rows, and `decode` removes
                // no entry. So the map is empty only if that read was skipped or has failed.
                let were_rows_read = !unseen.is_empty();
                evidence.decoding = Decoding::Complete;
                evidence.has_all_rows =
                    were_rows_read && unseen.values().all(|rows| rows.rows() == 0);
            }
            Ok(Err(error)) if is_before_publication(&error) => {
                evidence.decoding = Decoding::LacksPublication
            }
            Ok(Err(error)) => warn!("cannot compare the slot with the tables: {error:#}"),
            Err(_) => evidence.has_timed_out = true,
        }
        Ok(evidence)
    }

    /// Returns the SQL condition for the requested rows that may be unpublished.
    ///
    /// It can also select the last published rows, as after a publisher was killed. The slot then seems to lack
    /// rows, which only costs a backfill.
    fn rows_to_seek(&self, table: &RequestedTable<'_>) -> Result<String, Stop> {
        let start = table.request.since;
        if start == BackfillStart::ALL {
            return Ok("true".into());
        }
        // The last publisher has recorded a transaction before which the publication has left out no row. Older rows need
        // not be sought, unless the operator has asked for them with a flag.
        let streamed_xid = self
            .case
            .facts
            .state
            .streamed_xid()
            .filter(|_| self.case.choice == Choice::Gap);
        let xid = start
            .transaction
            .map(|xid| xid.max(streamed_xid.unwrap_or(0)));
        let mut alternatives = Vec::from_iter(xid.map(horizon::written_since));
        if let Some(time) = start.time {
            // The backfill also reads the rows without a value of `order_by`, and all that sort after its first row.
            let order_by = table.reader.order_by().quoted();
            alternatives.push(table.reader.table().since_time(time)?);
            alternatives.push(format!("{order_by} IS NULL"));
            alternatives.extend(
                table
                    .first_value()
                    .map(|first| format!("{order_by} >= {}", literal(first))),
            );
        }
        Ok(alternatives.join(" OR "))
    }

    /// Reads the digests of the rows that meet each table's condition.
    async fn read_rows(&self, conditions: &[String]) -> anyhow::Result<UnseenRows> {
        let mut unseen = UnseenRows::new();
        let mut room = MOST_ROWS;
        let lookups = self.open_lookups().await?;
        for ((table, lookup), condition) in self.tables.iter().zip(&lookups).zip(conditions) {
            let rows = lookup
                .events
                .read_all(&lookup.reader, condition, table.first_value(), room)
                .await?;
            room -= rows.rows();
            unseen.insert(lookup.reader.table().name.clone(), rows);
        }
        Ok(unseen)
    }

    /// Decodes the slot to the end of the WAL. It strikes the delivered rows out of `unseen`, and counts the only copies.
    ///
    /// Each batch is counted in two steps. `presume_only_copy` adds each event, and `subtract_found_rows` takes back those
    /// whose rows the table has. So an event whose look-up fails or times out stays counted.
    async fn decode(
        &self,
        unseen: &mut UnseenRows,
        evidence: &mut SlotEvidence,
    ) -> anyhow::Result<()> {
        let Case { facts, names, .. } = self.case;
        let info = self.setup.conninfo();
        let published_lsn = self.case.published_lsn().unwrap_or(Lsn::ZERO);
        let mut lookups = HashMap::new();
        for lookup in self.open_lookups().await? {
            lookups.insert(lookup.reader.table().name.clone(), lookup);
        }
        let mut copy = SlotCopy::open(
            self.config,
            (info, self.setup.client()),
            (names, facts),
            APPLICATION,
        )
        .await?;
        copy.include_partitions(names, facts).await?;
        let end = copy.end_of_wal().await?;
        while !copy.is_past(end) {
            let mut batch = 0;
            let read = copy.read_to(end, |row| {
                let table = &row.shape.mapping.table;
                let lookup = lookups.get_mut(table);
                if !row.is_of_partition {
                    evidence.events += 1;
                    if let Some((lookup, rows)) = lookup.as_deref().zip(unseen.get_mut(table)) {
                        lookup.strike_out(&row, rows);
                    }
                }
                // A restart of the server can set the slot back to events that are published.
                let is_published = row.position.commit < published_lsn;
                presume_only_copy(&row, is_published, lookup, evidence);
                batch += 1;
                batch < BATCH
            });
            let read = read.await;
            // A failed read is reported only after the events before the failure are looked up.
            for lookup in lookups.values_mut() {
                self.subtract_found_rows(lookup, evidence).await?;
            }
            read?;
        }
        Ok(())
    }

    /// Looks up the events that [`presume_only_copy`] has counted and queued. One whose row is found is no only copy.
    async fn subtract_found_rows(
        &self,
        lookup: &mut TableLookup,
        evidence: &mut SlotEvidence,
    ) -> anyhow::Result<()> {
        let info = self.setup.conninfo();
        let client = lookup.reader.client();
        let filter = lookup.reader.shape().mapping.condition.as_deref();
        evidence.only_copies -= lookup.events.look_up(client, info, filter).await?.found;
        evidence.only_copies_of_partitions -= lookup
            .events_of_partitions
            .look_up(client, info, None)
            .await?
            .found;
        Ok(())
    }

    /// Opens the tables on a new connection, because a time-out may have left an earlier one in a transaction.
    async fn open_lookups(&self) -> anyhow::Result<Vec<TableLookup>> {
        let info = self.setup.conninfo();
        let client = Reader::connect(info, APPLICATION).await?;
        let former = former_tables(self.case.facts, self.case.names);
        let mut lookups = Vec::new();
        for (table, oid) in self.tables.iter().zip(self.case.facts.oids()) {
            let mapping = &table.reader.shape().mapping;
            let has_replaced_table = former.iter().any(|former| mapping.table.is(&former.name));
            let events = RowLookup::find(&client, oid, Some(mapping), has_replaced_table).await?;
            let events = events.context("a table was dropped meanwhile")?;
            lookups.push(TableLookup {
                reader: Reader::describe_on(client.clone(), info, mapping).await?,
                events_of_partitions: events.clone(),
                events,
            });
        }
        Ok(lookups)
    }
}

impl TableLookup {
    /// Removes an event's row from `rows`, unless a column list of the publication has left out a part of it.
    fn strike_out(&self, event: &Row<'_>, rows: &mut RowSet) {
        let mut columns = self.reader.shape().columns.iter();
        if columns.all(|name| event.column_index(name).is_some())
            && let Some(digest) = self
                .events
                .digest(event.tuple, |name| event.column_index(name))
        {
            rows.remove(digest);
        }
    }
}

/// Counts an event as an only copy, and queues its row for the next look-up. `lookup` is `None` if its table is not read,
/// as with `--accept-gap`.
fn presume_only_copy(
    event: &Row<'_>,
    is_published: bool,
    lookup: Option<&mut TableLookup>,
    evidence: &mut SlotEvidence,
) {
    // A published event is no loss, and is not counted. The exception is an event that a publisher would read, if its table
    // is not read: nothing is compared then, so each such event keeps the slot from being dropped.
    let counts_even_if_published = lookup.is_none() && !event.is_of_partition;
    if is_published && !counts_even_if_published {
        return;
    }
    let (count, queue) = if event.is_of_partition {
        (
            &mut evidence.only_copies_of_partitions,
            lookup.map(|it| &mut it.events_of_partitions),
        )
    } else {
        (&mut evidence.only_copies, lookup.map(|it| &mut it.events))
    };
    *count += 1;
    if let Some(queue) = queue {
        queue.seek(event.tuple, |name| event.column_index(name));
    }
}
