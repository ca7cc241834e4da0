//! Reads the [`Evidence`] on which `recover` decides. Nothing here changes the database.
//!
//! The *gap* is the events that a damaged slot may not deliver. A *horizon* is a recorded LSN with the oldest transaction
//! that was open there, so it shows which rows belong to the gap. A table is *replaced* if another one, its *successor*,
//! has taken its name.
//!
//! The application goes on writing, so the order of the reads matters:
//!
//! 1. [`Gatherer::begin`] finds the horizons, and compares each replaced table with its successor.
//! 2. The caller waits for the open transactions, whose rows the slot may lack.
//! 3. [`first_rows`] finds the row at which each table's backfill begins.
//! 4. [`deleted_rows`] looks for rows that no backfill can read any more.
//! 5. [`slot_contents`] reads the requested rows, and then decodes the slot up to a later LSN.
//!
//! Steps 4 and 5 are repeated after a long wait.

pub(super) mod deleted_rows;
pub(super) mod first_rows;
mod slot_contents;

use std::time::Duration;

use self::{deleted_rows::DeletedRows, first_rows::RequestedTable, slot_contents::SlotInspector};
use super::decide::{
    Case, Choice,
    damage::Damage,
    evidence::{Evidence, SlotEvidence},
    range::{self, DatedHorizon, HorizonKey, Horizons},
};
use crate::{
    config::{Config, mappings},
    core::wal::position::Lsn,
    postgres::{
        outbox::{
            event_ids,
            reader::Reader,
            unpublished::{
                former_table,
                missing_numbers::{Allowance, COMMIT_WITHIN},
            },
        },
        slot::horizon,
    },
    tools::slot::{
        Setup,
        plan::{ReplacedTable, Survey},
        stranded::{self, GivenUp},
    },
};

/// What has become of the transactions that were open when `recover` began.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Writers {
    Ended,
    /// They have outlasted `--timeout`, and `--force` makes the command go on. Their rows are unknown, so no comparison is complete.
    StillOpen,
}

pub(super) struct Gatherer<'a> {
    setup: &'a Setup,
    config: &'a Config,
    case: Case<'a>,
    horizons: Horizons,
    replaced_tables: Vec<ReplacedTable>,
    /// `--assume-rows-kept`
    assumes_rows_kept: bool,
}

impl<'a> Gatherer<'a> {
    /// Reads what stays valid for the whole command.
    pub async fn begin(
        setup: &'a Setup,
        config: &'a Config,
        case: Case<'a>,
        assumes_rows_kept: bool,
    ) -> anyhow::Result<Self> {
        let horizons = find_horizons(setup, case).await?;
        let given_up = GivenUp {
            before_transaction: horizons.horizon().map(|horizon| horizon.xid),
            before_time: match case.choice {
                // A time before the gap gives up no row, because the backfill then includes the whole gap, even its backdated rows.
                Choice::SinceTime(time) if !horizons.is_before_gap(time) => Some(time),
                _ => None,
            },
        };
        Ok(Gatherer {
            setup,
            config,
            case,
            horizons,
            assumes_rows_kept,
            replaced_tables: stranded::search(setup, config, case.facts, case.has_gap(), given_up)
                .await?,
        })
    }

    pub fn horizons(&self) -> &Horizons {
        &self.horizons
    }

    /// Returns the replaced tables that have, or may have, unpublished rows of their own.
    pub fn replaced_tables(&self) -> &[ReplacedTable] {
        &self.replaced_tables
    }

    /// Counts the deleted rows of the gap. A healthy slot still has its deleted rows, so nothing is counted then.
    pub async fn count_deleted_rows(
        &self,
        tables: &[RequestedTable<'_>],
        commit_within: Duration,
    ) -> anyhow::Result<DeletedRows> {
        let tables = if self.case.has_gap() { tables } else { &[] };
        let readers = Vec::from_iter(tables.iter().map(|table| table.reader));
        self.count_deleted_rows_of(readers, commit_within).await
    }

    /// `commit_within`: how long to wait for the open transactions that have taken a number.
    pub async fn count_deleted_rows_of(
        &self,
        readers: Vec<&Reader>,
        commit_within: Duration,
    ) -> anyhow::Result<DeletedRows> {
        let allowance = Allowance {
            promotions: self.excused_promotions(),
            commit_within,
        };
        DeletedRows::count(self.setup, readers, &self.horizons, allowance).await
    }

    /// Returns how many promotions may have made the sequences skip numbers in the gap. Rows that were deleted just then would look
    /// the same, so it returns 0 unless the flag or `auto_recover` says that the application keeps its rows.
    fn excused_promotions(&self) -> u32 {
        let facts = self.case.facts;
        let keeps_rows = self.assumes_rows_kept || self.config.postgres.auto_recover;
        let former = facts.former_timeline().filter(|_| keeps_rows);
        former.map_or(0, |former| facts.server.timeline - former)
    }

    /// Takes steps 4 and 5, and combines their results with what the earlier steps have found.
    pub async fn evidence(
        &self,
        tables: &[RequestedTable<'_>],
        writers: Writers,
    ) -> anyhow::Result<(Evidence, DeletedRows)> {
        let mut deleted = self.count_deleted_rows(tables, COMMIT_WITHIN).await?;
        let names_where = |condition: fn(&RequestedTable<'_>) -> bool| {
            let chosen = tables.iter().filter(|table| condition(table));
            Vec::from_iter(chosen.map(|table| table.reader.table().quoted()))
        };
        let mut evidence = Evidence {
            horizons: self.horizons.clone(),
            requests: Vec::from_iter(tables.iter().map(|table| table.request.clone())),
            tables_with_ties: names_where(|table| !table.reader.order_by().is_unique),
            survey: self.survey(tables).await?,
            assumes_rows_kept: self.assumes_rows_kept,
            ..Evidence::default()
        };
        // Without a horizon `--since TIME` goes by the time in every table, so none gets a warning of its own.
        if self.horizons.of_backfill.is_some() {
            evidence.tables_by_time_alone = names_where(|table| table.may_miss_backdated_rows);
        }
        if self.may_reuse_event_ids() {
            let mappings = mappings(self.config)?;
            evidence.reused_event_ids =
                event_ids::reuse_warnings(self.setup.conninfo(), &mappings).await?;
        }
        // This comes last, so that the slot gets as few events as possible between its decoding and its repair.
        if self.case.damage.is_readable() {
            evidence.slot = self.inspect_slot(tables, writers).await?;
        }
        if self.case.facts.slot_has_wal() && !evidence.slot.is_decoded() {
            // These numbers may permit dropping the slot, so they must include the time that the decoding has taken.
            deleted = self.count_deleted_rows(tables, COMMIT_WITHIN).await?;
        }
        evidence.deleted_rows = deleted.costs();
        evidence.has_uncounted_rows = deleted.has_uncounted_rows();
        Ok((evidence, deleted))
    }

    /// Reads the evidence that other commands use too: the slot's waiting rows, the dead letters, the tables and the
    /// publication that are no longer configured, and the rows from before the slot.
    async fn survey(&self, tables: &[RequestedTable<'_>]) -> anyhow::Result<Survey> {
        let surveyor = self.setup.surveyor(self.config, self.case.facts);
        let mut survey = surveyor.with_contents().await?;
        survey.replaced.clone_from(&self.replaced_tables);
        if self.case.damage.is_readable() {
            survey.former_publication = surveyor.former_publication().await?;
        }
        for (table, outbox) in tables.iter().zip(&self.config.outbox) {
            if range::may_reach_before_slot(self.case, &table.request) {
                // Such a row may be published after a newer event of its key, whose row clean-up has removed.
                let rows_before_slot =
                    surveyor.old_rows(outbox, table.reader, table.first_row.as_ref());
                survey.old_rows.extend(rows_before_slot.await?);
            }
        }
        Ok(survey)
    }

    /// Decodes a copy of the slot, and compares its events with the tables.
    async fn inspect_slot(
        &self,
        tables: &[RequestedTable<'_>],
        writers: Writers,
    ) -> anyhow::Result<SlotEvidence> {
        let inspector = SlotInspector {
            setup: self.setup,
            config: self.config,
            case: self.case,
            tables,
        };
        // The rows of open transactions are not visible, so nothing could show that the slot has all requested rows.
        let seeks_rows = self.case.compares_slot_with_tables() && writers == Writers::Ended;
        let mut slot = inspector.inspect(seeks_rows).await?;
        slot.has_timed_out |= writers == Writers::StillOpen;
        Ok(slot)
    }

    /// Returns whether a sequence may have gone back, as after a restore, a failover, or the replacement of a table.
    fn may_reuse_event_ids(&self) -> bool {
        let facts = self.case.facts;
        let record = facts.state.record();
        let has_same_tables =
            record.is_some_and(|record| facts.oids().all(|oid| record.has_table(oid)));
        // A restore from a dump leaves no horizon, and a failover begins a new timeline.
        let has_same_history =
            self.horizons.of_backfill.is_some() && facts.former_timeline().is_none();
        match self.case.damage {
            Damage::Healthy => false,
            // The slot may have been created again on a restored server.
            Damage::Moved { .. } => true,
            // A backup has no slots. So a slot that still exists, even invalidated, shows that the server was not restored.
            Damage::Suspect { .. } | Damage::Unusable => {
                !(facts.slot.is_some() && has_same_tables && has_same_history)
            }
        }
    }
}

/// Looks up the horizon at which the backfill starts, and the newest one that the slot has passed.
async fn find_horizons(setup: &Setup, case: Case<'_>) -> anyhow::Result<Horizons> {
    let (client, facts) = (setup.client(), case.facts);
    let found = match range::horizon_to_find(case) {
        Some(HorizonKey::Gap) => horizon::of_gap(client, facts).await?,
        Some(HorizonKey::Position(lsn)) => horizon::of_slot_position(client, facts, lsn).await?,
        Some(HorizonKey::Transaction(xid)) => horizon::of_transaction(client, xid).await?,
        None => None,
    };
    let mut horizons = Horizons {
        passed_by_slot: horizon::newest(client, facts.confirmed().unwrap_or(Lsn::ZERO)).await?,
        ..Horizons::default()
    };
    if let Some(horizon) = found {
        let continued =
            former_table::continued_tables(client, setup.conninfo(), facts, case.names, &horizon);
        horizons.continued_tables = continued.await?;
        horizons.of_backfill = Some(DatedHorizon {
            time_before: horizon::time_before(client, &horizon).await?,
            horizon,
        });
    }
    Ok(horizons)
}
