//! Finds the unpublished rows that only a replaced table has, before `init` or `recover` records its successor.
//!
//! A table is *replaced* if another one, its *successor*, has taken its name. A backfill reads only the successor. So a
//! row of the replaced table is *stranded* if it is due for publishing, and neither the successor nor the slot has it.
//! The *gap* is the events that a damaged slot may not deliver. A *horizon* is a recorded LSN with the oldest transaction
//! that was open there. Rows of older transactions committed below that LSN.
//!
//! | the replaced table | its due rows |
//! |---|---|
//! | Is now a partition of a configured table | None, because a backfill still reads it |
//! | Has an unfinished backfill | Those that the backfill has not reached |
//! | Left the publication, or its slot was lost or moved (`recover` only) | Those of the gap |
//! | Otherwise | None, because the slot delivers its waiting events. The table is not read |
//!
//! A replaced table that was dropped cannot be read. It is reported if it may have had due rows.
//!
//! A published row can look due, for example after an UPDATE. It then counts as due, because publishing it again only repeats an event.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use jiff::Timestamp;
use tokio::time::{Instant, timeout_at};
use tokio_postgres::Client;

use super::{
    plan::{ReplacedTable, StrandedRows},
    setup::Setup,
};
use crate::{
    base::table_name::TableName,
    config::{self, Config},
    postgres::{
        client::{
            error::explain,
            quote::{ident, table},
        },
        outbox::{
            presence::{RowLookup, RowSet},
            reader::Reader,
            unpublished::former_table::{self, Comparison},
        },
        slot::{
            facts::{Backfill, Names, SlotFacts},
            health::unmoved as check_not_moved,
            horizon,
            outboxes::{FormerTable, fate::Fate, former_tables},
            query,
        },
    },
    tools::slot_copy::{SlotCopy, is_before_publication},
};

/// The digests of this many rows take about 35 MiB.
const MOST_ROWS: u64 = 1_000_000;

/// Where the backfill of `recover` starts. A row of the gap is due only if it meets both bounds, because an operator
/// who chooses a later start gives up the older rows.
#[derive(Clone, Copy)]
pub struct GapBounds {
    /// The row was written by this transaction or a later one. `None`: no limit.
    pub transaction: Option<u64>,
    /// The row has this time, from `--since TIME`, or a later one. `None`: no limit.
    pub time: Option<Timestamp>,
}

/// Returns the replaced tables that have stranded rows, or could not be checked. It takes at most half of `--timeout`, so that
/// time is left to create a slot.
///
/// `gap` is `None` if the slot is healthy, or if the operator accepts the publication and so says that no row is missing.
pub async fn search(
    setup: &Setup,
    config: &Config,
    facts: &SlotFacts,
    gap: Option<GapBounds>,
) -> anyhow::Result<Vec<ReplacedTable>> {
    let search = Search {
        setup,
        config,
        facts,
        gap,
        deadline: Instant::now() + setup.within().timeout / 2,
    };
    let names = setup.names();
    let mut replaced = Vec::new();
    for former in former_tables(facts, names) {
        if let Some(index) = names.tables.iter().position(|it| it.table.is(&former.name))
            && let Some(stranded) = search.check_table(&former, index).await?
        {
            replaced.push(ReplacedTable {
                outbox: table(&names.tables[index].table),
                former: former.new_name().map(table),
                stranded,
            });
        }
    }
    Ok(replaced)
}

struct Search<'a> {
    setup: &'a Setup,
    config: &'a Config,
    facts: &'a SlotFacts,
    gap: Option<GapBounds>,
    deadline: Instant,
}

/// A replaced table that exists under another name.
struct Candidate<'a> {
    /// The index of its successor among the configured tables.
    index: usize,
    /// Its present name.
    name: &'a TableName,
    /// Its backfill, if that has not read the table to its end.
    backfill: Option<&'a Backfill>,
}

/// The events that the slot will deliver under the name that both tables have had.
#[derive(Default)]
struct EventsInSlot {
    /// The oldest [`MOST_ROWS`] of them. The rows of the replaced table come before those of its successor.
    rows: RowSet,
    has_more: bool,
}

impl Search<'_> {
    /// Applies the table at the top of this file to one replaced table. `None`: it has no stranded row.
    async fn check_table(
        &self,
        former: &FormerTable,
        index: usize,
    ) -> anyhow::Result<Option<StrandedRows>> {
        let backfill = self.backfill_with_unread_rows(&former.name);
        let Fate::Exists(renamed) = &former.fate else {
            // No table has the recorded OID any more.
            let may_have_had_due_rows = backfill.is_some() || self.has_slot_lost_events();
            // After a restore every table has a new OID, and only seems to be dropped.
            if !may_have_had_due_rows || self.may_be_restored().await? {
                return Ok(None);
            }
            return Ok(Some(StrandedRows::Dropped));
        };
        let is_partition_of_configured_table = renamed.is_attached;
        if is_partition_of_configured_table || (backfill.is_none() && self.gap.is_none()) {
            return Ok(None);
        }
        let replaced = Candidate {
            index,
            name: &renamed.name,
            backfill,
        };
        let why = match timeout_at(self.deadline, self.compare(&replaced)).await {
            Ok(Ok(found)) => return Ok(found),
            Ok(Err(error)) => format!("{error:#}"),
            Err(_) => "it was not compared within half of `--timeout`".into(),
        };
        Ok(Some(StrandedRows::Unchecked(why)))
    }

    /// Returns whether the database may have been restored from a dump. A restore voids all horizons, so a valid one
    /// rules it out.
    async fn may_be_restored(&self) -> anyhow::Result<bool> {
        let valid_horizon = horizon::of_gap(self.setup.client(), self.facts).await?;
        Ok(valid_horizon.is_none())
    }

    /// Returns the backfill of this table, unless it has read the table to its end.
    fn backfill_with_unread_rows(&self, outbox: &str) -> Option<&Backfill> {
        let mut backfills = self.facts.unfinished();
        backfills.find(|backfill| {
            let has_read_to_end = backfill.read_to.is_some();
            backfill.outbox == outbox && !has_read_to_end
        })
    }

    /// Returns whether a publisher can read the slot from where it stands.
    fn is_slot_readable(&self) -> bool {
        let is_publication_missing_in_wal = self.facts.state.missed_after().is_some();
        self.facts.readable_from().is_some() && !is_publication_missing_in_wal
    }

    /// Returns whether the slot lacks events even of the tables that never left the publication.
    fn has_slot_lost_events(&self) -> bool {
        self.gap.is_some()
            && (!self.is_slot_readable()
                || check_not_moved(self.facts, self.setup.names()).is_err())
    }

    /// Compares the due rows with the successor and the slot. It opens a connection of its own, because a timeout may leave
    /// the connection in a transaction.
    async fn compare(&self, replaced: &Candidate<'_>) -> anyhow::Result<Option<StrandedRows>> {
        let info = self.setup.conninfo();
        let client = Reader::connect(info, &self.setup.application()).await?;
        let replaced_facts = self.facts_of(&client, replaced).await?;
        let may_have_left = may_have_left_publication(&replaced_facts);
        // If the table stayed in the publication of an intact slot, that slot delivers its rows of the gap.
        let gap = self
            .gap
            .filter(|_| may_have_left || self.has_slot_lost_events());
        if gap.is_none() && replaced.backfill.is_none() {
            return Ok(None);
        }
        let reader = self.open(client, replaced).await?;
        let mut due_conditions = Vec::new();
        if let Some(backfill) = replaced.backfill {
            due_conditions.push(former_table::rest_of_backfill(&reader, backfill)?);
        }
        if let Some(gap) = gap {
            due_conditions.push(self.rows_of_gap(&reader, gap).await?);
        }
        let is_due = due_conditions.join(" OR ");

        let successor = self.facts.tables[replaced.index].table.as_ref();
        let successor = successor.context("the new table was dropped meanwhile")?;
        let comparison = Comparison::new(&reader, &is_due, successor.oid, info).await?;
        let rows = self
            .count_stranded(reader.client(), comparison, replaced)
            .await?;
        Ok((rows > 0).then(|| StrandedRows::Found {
            rows,
            copy: self.copy_statement(
                replaced,
                &replaced_facts,
                &former_table::rows_from_first(&reader, &is_due),
            ),
            has_backfill: replaced.backfill.is_some(),
        }))
    }

    /// Reads the facts as if only the replaced table were configured.
    async fn facts_of(
        &self,
        client: &Client,
        replaced: &Candidate<'_>,
    ) -> anyhow::Result<SlotFacts> {
        let names = self.setup.names();
        let mut outbox = names.tables[replaced.index].clone();
        outbox.table = replaced.name.clone();
        outbox.condition = None;
        let names = Names {
            tables: vec![outbox],
            ..names.clone()
        };
        query::facts(client, &names).await.map_err(explain)
    }

    /// Opens the replaced table with the mapping of its successor.
    async fn open(&self, client: Arc<Client>, replaced: &Candidate<'_>) -> anyhow::Result<Reader> {
        let info = self.setup.conninfo();
        let mut outbox = self.config.outbox[replaced.index].clone();
        outbox.table = replaced.name.clone();
        let mapping = config::mapping(&outbox, replaced.index);
        let mapping = Arc::new(mapping.map_err(|problem| anyhow::anyhow!("{problem}"))?);
        let reader = Reader::describe_on(client, info, &mapping).await?;
        reader.check(&info.user).await?;
        Ok(reader)
    }

    /// Returns the SQL condition for the rows of the gap that the operator has not given up.
    ///
    /// Up to three transactions are known before which no row is due, so the newest of them is the bound. If none is known,
    /// the rows of all transactions are due.
    async fn rows_of_gap(&self, reader: &Reader, gap: GapBounds) -> anyhow::Result<String> {
        // The rows of older transactions committed before the gap.
        let gap_begins_at = horizon::of_gap(reader.client(), self.facts)
            .await?
            .map(|horizon| horizon.xid);
        // The last publisher has recorded that the publication left out no row of an older transaction. The slot has
        // those rows, unless it has lost events.
        let slot_is_complete_before = self
            .facts
            .state
            .streamed_xid()
            .filter(|_| !self.has_slot_lost_events());
        // This is later than the gap's beginning if the operator has given up older rows with `--since LSN`.
        let backfill_starts_at = gap.transaction;
        let newest_bound = gap_begins_at
            .max(slot_is_complete_before)
            .max(backfill_starts_at);
        let by_transaction = newest_bound.map_or("true".into(), horizon::written_since);
        Ok(match gap.time {
            Some(time) => format!("{by_transaction} AND {}", reader.table().since_time(time)?),
            None => by_transaction,
        })
    }

    /// Returns a lower bound of the number of stranded rows. The comparison goes through ranges of `order_by`, newest first,
    /// and stops at the first range that has any. The slot is decoded only if the successor lacks a row.
    async fn count_stranded(
        &self,
        client: &Client,
        mut comparison: Comparison<'_>,
        replaced: &Candidate<'_>,
    ) -> anyhow::Result<u64> {
        let mut in_slot: Option<EventsInSlot> = None;
        while let Some(mut missing) = comparison.next_missing().await? {
            let in_slot = match &mut in_slot {
                Some(in_slot) => in_slot,
                None => in_slot.insert(
                    self.read_slot(client, comparison.lookup(), replaced)
                        .await?,
                ),
            };
            missing.cancel_out(&mut in_slot.rows);
            if missing.rows() > 0 {
                // The part of the slot that was not read may have these rows, so they cannot be called stranded.
                ensure!(!in_slot.has_more, "the slot has too many of its rows");
                return Ok(missing.rows());
            }
        }
        Ok(0)
    }

    /// Returns the events that a publisher will get from the slot under the outbox's name.
    async fn read_slot(
        &self,
        client: &Client,
        lookup: &RowLookup,
        replaced: &Candidate<'_>,
    ) -> anyhow::Result<EventsInSlot> {
        if !self.is_slot_readable() {
            return Ok(EventsInSlot::default());
        }
        let names = self.setup.names();
        let outbox = &names.tables[replaced.index].table;
        let server = (self.setup.conninfo(), client);
        let mut copy = SlotCopy::open(
            self.config,
            server,
            (names, self.facts),
            &self.setup.application(),
        )
        .await?;
        // A publisher skips the rows that follow `walpost.quiet()`, as the application intends. They count as delivered
        // here, so that they are not stranded, unless a backfill was to publish them.
        if replaced.backfill.is_none() {
            copy.include_quiet_events();
        }
        let end = copy.end_of_wal().await?;
        let mut rows = RowSet::default();
        let read = copy.read_to(end, |row| {
            if row.shape.mapping.table == *outbox
                && let Some(digest) = lookup.digest(row.tuple, |name| row.column_index(name))
            {
                rows.insert(digest);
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
    fn copy_statement(
        &self,
        replaced: &Candidate<'_>,
        replaced_facts: &SlotFacts,
        condition: &str,
    ) -> String {
        let own_columns = Vec::from_iter(written_columns(replaced_facts, 0));
        let common =
            written_columns(self.facts, replaced.index).filter(|name| own_columns.contains(name));
        let columns = Vec::from_iter(common.map(ident)).join(", ");
        format!(
            "BEGIN; SELECT walpost.quiet(); INSERT INTO {} ({columns}) OVERRIDING SYSTEM VALUE SELECT {columns} FROM {} WHERE {condition} \
             ON CONFLICT DO NOTHING; COMMIT",
            table(&self.setup.names().tables[replaced.index].table),
            table(replaced.name)
        )
    }
}

/// Returns whether the publication may have failed to cover the replaced table at some time since it was recorded.
/// `replaced_facts` were read as if only that table were configured.
fn may_have_left_publication(replaced_facts: &SlotFacts) -> bool {
    !replaced_facts.has_kept_coverage_of_configured()
}

/// Returns the columns of a configured table that are not generated.
fn written_columns(facts: &SlotFacts, index: usize) -> impl Iterator<Item = &str> {
    let columns = facts.tables[index]
        .table
        .iter()
        .flat_map(|found| &found.columns);
    let written = columns.filter(|column| column.generated.is_empty());
    written.map(|column| column.name.as_str())
}
