//! Finds the unpublished rows that only a replaced table has, before `init` or `recover` records its successor.
//!
//! A table is *replaced* if another one, its *successor*, has taken its name. A backfill reads only the successor. So a
//! row of the replaced table is *stranded* if it is due for publishing, and neither the successor nor the slot has it.
//! The *gap* is the events that a damaged slot may not deliver.
//!
//! This file decides which rows are due, and [`comparison`] looks for them in the successor and the slot.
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
//!
//! # Example
//!
//! `outbox` leaves the publication, and gets row 7. A migration renames it to `outbox_old`, and creates an empty `outbox`. Row 7 is
//! due, because it is of the gap. The slot never had it, and a backfill of the new `outbox` cannot read it. So it is stranded.

mod comparison;

use jiff::Timestamp;
use tokio_postgres::Client;

use self::comparison::{OpenedTable, is_slot_readable};
use super::{
    plan::{ReplacedTable, StrandedRows},
    setup::Setup,
};
use crate::{
    base::table_name::TableName,
    config::Config,
    postgres::{
        client::{predicate::Predicate, quote::table},
        outbox::{
            reader::Reader,
            unpublished::{former_table, wanted::written_since},
        },
        slot::{
            facts::{Backfill, SlotFacts},
            health::unmoved as check_not_moved,
            horizon,
            outboxes::{FormerTable, former_tables},
        },
    },
};

/// The rows of the gap that the operator gives up by choosing a later start. They are not due.
#[derive(Clone, Copy, Default)]
pub struct GivenUp {
    /// Those of the transactions before this one.
    pub before_transaction: Option<u64>,
    /// Those whose time is before this one.
    pub before_time: Option<Timestamp>,
}

/// Returns the replaced tables that have stranded rows, or could not be checked.
///
/// `has_gap` is false if the slot is healthy, or if the operator accepts the publication and so says that no row is missing.
pub async fn search(
    setup: &Setup,
    config: &Config,
    facts: &SlotFacts,
    has_gap: bool,
    given_up: GivenUp,
) -> anyhow::Result<Vec<ReplacedTable>> {
    let search = Search {
        setup,
        config,
        facts,
        has_gap,
        given_up,
    };
    let names = setup.names();
    let mut replaced = Vec::new();
    // A former table is one that the slot was recorded to publish. It is replaced if a configured table has its name now.
    for former in former_tables(facts, names) {
        if let Some(successor) = names.tables.iter().position(|it| it.table.is(&former.name))
            && let Some(stranded) = search.check_table(&former, successor).await?
        {
            replaced.push(ReplacedTable {
                outbox: table(&names.tables[successor].table),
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
    has_gap: bool,
    given_up: GivenUp,
}

impl Search<'_> {
    /// Checks one replaced table. `successor` is an index of the configured tables. `None`: it has no stranded row.
    async fn check_table(
        &self,
        former: &FormerTable,
        successor: usize,
    ) -> anyhow::Result<Option<StrandedRows>> {
        let backfill = self.backfill_with_unread_rows(&former.name);
        let Some(renamed) = former.remains() else {
            return self.check_dropped_table(backfill).await;
        };
        let is_partition_of_configured_table = renamed.is_attached;
        if is_partition_of_configured_table || (backfill.is_none() && !self.has_gap) {
            return Ok(None);
        }
        let compared = self.compare_due_rows(&renamed.name, successor, backfill);
        let unchecked = |error| Some(StrandedRows::Unchecked(format!("{error:#}")));
        Ok(compared.await.unwrap_or_else(unchecked))
    }

    /// Reports a table whose recorded OID no table has any more, if it may have had due rows.
    async fn check_dropped_table(
        &self,
        backfill: Option<&Backfill>,
    ) -> anyhow::Result<Option<StrandedRows>> {
        let were_rows_of_gap_due = self.has_gap && self.is_slot_lost_or_moved();
        if !were_rows_of_gap_due && backfill.is_none() {
            return Ok(None);
        }
        // After a restore from a dump every table has a new OID, and only seems to be dropped. A restore also voids the
        // record of where the gap begins.
        let may_be_restored = self.first_xid_of_gap(self.setup.client()).await?.is_none();
        Ok((!may_be_restored).then_some(StrandedRows::Dropped))
    }

    /// Applies the table at the top of this file to a replaced table that now has this `name`.
    async fn compare_due_rows(
        &self,
        name: &TableName,
        successor: usize,
        backfill: Option<&Backfill>,
    ) -> anyhow::Result<Option<StrandedRows>> {
        let replaced =
            OpenedTable::open(self.setup, self.config, self.facts, name, successor).await?;
        // If the table stayed in the publication of an intact slot, that slot delivers its rows of the gap.
        let are_rows_of_gap_due =
            self.has_gap && (replaced.may_have_left_publication() || self.is_slot_lost_or_moved());
        if !are_rows_of_gap_due && backfill.is_none() {
            return Ok(None);
        }
        let reader = replaced.reader().await?;
        let mut due = Predicate::None;
        if let Some(backfill) = backfill {
            due = former_table::rest_of_backfill(&reader, backfill)?;
        }
        if are_rows_of_gap_due {
            due = due.or(self.rows_of_gap(&reader).await?);
        }
        replaced
            .find_stranded(&reader, &due, backfill.is_some())
            .await
    }

    /// Returns the SQL condition for the rows of the gap that the operator has not given up.
    ///
    /// Up to three transactions are known before which no row is due, so the newest of them is the bound. If none is known,
    /// the rows of all transactions are due.
    async fn rows_of_gap(&self, reader: &Reader) -> anyhow::Result<Predicate> {
        // The rows of older transactions are published.
        let mut first_due_xid = self.first_xid_of_gap(reader.client()).await?;
        // The operator may have given up older rows with `--since LSN`.
        first_due_xid = first_due_xid.max(self.given_up.before_transaction);
        // An intact slot has all rows from before the table left the publication.
        if !self.is_slot_lost_or_moved() {
            first_due_xid =
                first_due_xid.max(self.facts.state.oldest_xid_that_publication_may_miss());
        }
        let by_transaction = first_due_xid.map_or(Predicate::All, written_since);
        Ok(match self.given_up.before_time {
            Some(time) => by_transaction.and(reader.table().since_time(time)?),
            None => by_transaction,
        })
    }

    /// Returns the oldest transaction that may have committed in the gap. `None`: no valid record shows it.
    async fn first_xid_of_gap(&self, client: &Client) -> anyhow::Result<Option<u64>> {
        let horizon = horizon::of_gap(client, self.facts).await?;
        Ok(horizon.map(|horizon| horizon.xid))
    }

    /// Returns the backfill of this table, unless it has read the table to its end.
    fn backfill_with_unread_rows(&self, outbox: &str) -> Option<&Backfill> {
        let mut backfills = self.facts.unfinished();
        backfills.find(|backfill| {
            let has_read_to_end = backfill.read_to.is_some();
            backfill.outbox == outbox && !has_read_to_end
        })
    }

    /// Returns whether the slot lacks events even of the tables that never left the publication.
    fn is_slot_lost_or_moved(&self) -> bool {
        let is_moved = check_not_moved(self.facts, self.setup.names()).is_err();
        !is_slot_readable(self.facts) || is_moved
    }
}
