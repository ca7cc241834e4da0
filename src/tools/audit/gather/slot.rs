//! Reads which events wait in the slot, from a temporary copy. The slot itself does not move.

use std::ops::Range;

use anyhow::anyhow;

use super::{
    Database,
    address::{Address, AddressReader},
};
use crate::{
    base::{error::Exit, table_name::TableName},
    core::{
        record::row::OutboxRow,
        wal::position::{Lsn, Position},
    },
    postgres::{
        admin::slot_position,
        slot::{
            diagnosis,
            facts::{Names, SlotFacts},
            health, horizon,
            query::query_facts,
            timeline::History,
        },
    },
    stop,
    tools::{
        audit::judge::verdict::InSlot,
        slot_copy::{Row, SlotCopy, Spare, Unread},
    },
};

/// Why the slot may have passed rows that no publisher has sent.
#[derive(Clone, Copy)]
pub enum SkipCause {
    SlotMoved,
    HistoryUnknown,
    PublicationChanged,
}

#[derive(Clone, Default)]
pub struct SlotHealth {
    /// The slot is missing, invalidated or not ours.
    pub is_lost: bool,
    pub skip_cause: Option<SkipCause>,
    /// What keeps a publisher from running, with the fix.
    pub obstacle: Option<String>,
}

impl SlotHealth {
    /// Returns what the slot proves about a row that does not wait in it.
    pub fn of_passed_rows(&self) -> InSlot {
        match self.skip_cause {
            Some(_) => InSlot::MaybeSkipped,
            None => InSlot::Confirmed,
        }
    }
}

pub struct WaitingEvent<'a> {
    pub table: &'a TableName,
    pub address: Address<'a>,
    pub position: Position,
}

/// The slot as it was at one moment.
pub struct SlotSnapshot<'a> {
    database: Database<'a>,
    names: Names,
    facts: SlotFacts,
    is_lost: bool,
    /// The temporary copy, which nothing has read yet, or why none could be made.
    copy: anyhow::Result<Unread>,
    /// The confirmed position, or the recorded one of a lost slot.
    pub position: Option<Lsn>,
    /// All transactions before this one have committed below `position`.
    horizon_xid: Option<u64>,
}

impl<'a> SlotSnapshot<'a> {
    /// Must come before dead letters and topics are read: a later copy has passed rows that they lacked.
    pub async fn take(database: Database<'a>, application: &str) -> anyhow::Result<Self> {
        SlotSnapshot::take_with(database, application, None).await
    }

    /// Like [`SlotSnapshot::take`], on the connection of an earlier snapshot if that still works.
    pub async fn take_with(
        database: Database<'a>,
        application: &str,
        spare: Option<Spare>,
    ) -> anyhow::Result<Self> {
        let names = Names::of(database.config)?;
        let mut facts = query_facts(database.client, &names, &database.info.user).await?;
        if facts.server.in_recovery {
            let command = application.replace(':', " ");
            let text = format!("the server is a standby: run `{command}` against the primary");
            return Err(stop!(Exit::Error, "{text}").into());
        }
        health::initialised(&facts, &names)?;
        History::complete_or_warn(database.info, &mut facts).await;
        let intact_slot = health::check_slot_usable(&facts, &names);
        let is_lost = intact_slot.is_err();
        let (copy, position) = match intact_slot {
            Ok(()) => {
                let copy = if let Some(spare) = spare
                    && let Ok(copy) = spare.copy(&names).await
                {
                    Ok(copy)
                } else {
                    Unread::copy(database.info, (&names, &facts), application).await
                };
                let position = copy.as_ref().ok().map(|copy| copy.position);
                (copy, position.or(facts.confirmed()))
            }
            Err(lost) => (Err(anyhow!("{lost}")), facts.state.published_to()),
        };
        let horizon = match position {
            Some(position) => horizon::newest(database.client, position).await?,
            None => None,
        };
        Ok(SlotSnapshot {
            database,
            names,
            facts,
            is_lost,
            copy,
            position,
            horizon_xid: horizon.map(|horizon| horizon.xid),
        })
    }

    /// Drops the unread copy, and returns its connection.
    pub async fn release(self) -> Option<Spare> {
        self.copy.ok()?.release().await.ok()
    }

    pub fn health(&self) -> SlotHealth {
        let SlotSnapshot { facts, names, .. } = self;
        // A running publisher moves the slot itself, so only an idle one can count as moved.
        let moved = health::unmoved(facts, names).err();
        let moved = moved.filter(|_| !self.has_reader());
        let is_moved = moved.is_some();
        let fails_regular_check = diagnosis::health(facts, names).is_err();
        let covers_same_tables = facts.has_kept_coverage_of_configured();
        let skip_cause = if is_moved && facts.is_origin_unknown() {
            Some(SkipCause::HistoryUnknown)
        } else if is_moved {
            Some(SkipCause::SlotMoved)
        } else if fails_regular_check && !covers_same_tables {
            Some(SkipCause::PublicationChanged)
        } else {
            None
        };
        // Another obstacle would hide why rows are undecided.
        let obstacle = moved.filter(|_| !self.is_lost);
        let obstacle = obstacle.or_else(|| diagnosis::fit_to_run(facts, names).err());
        SlotHealth {
            is_lost: self.is_lost,
            skip_cause,
            obstacle: obstacle.map(|stop| stop.to_string()),
        }
    }

    pub fn has_reader(&self) -> bool {
        self.facts.holder.is_some()
    }

    /// Returns the positions of a slot that was created again. Those before may be of another cluster.
    pub fn generation_positions(&self) -> Option<Range<Lsn>> {
        let state = &self.facts.state;
        let first = state.begins_at().filter(|_| state.generation() > Some(1))?;
        Some(first..self.facts.server.wal_lsn?)
    }

    /// Returns whether a horizon shows that the slot has passed this transaction, which spares reading the copy.
    pub fn has_passed(&self, xid: u64) -> bool {
        self.horizon_xid.is_some_and(|horizon| xid < horizon)
    }

    pub fn is_backfilling(&self, table: &TableName) -> bool {
        let mut backfills = self.facts.unfinished();
        backfills.any(|it| table.is(&it.outbox))
    }

    /// Passes on the unconfirmed events that have committed by now, as long as `wants_more` returns `true`.
    /// After an error, the slot proves nothing about the other events.
    pub async fn read_waiting(
        self,
        mut wants_more: impl FnMut(WaitingEvent<'_>) -> bool,
    ) -> anyhow::Result<()> {
        let Database { config, client, .. } = self.database;
        let mut addresses = AddressReader::default();
        let mut on_row = |source: Row<'_>| match OutboxRow::new(source.shape, source.tuple) {
            Ok(row) => wants_more(WaitingEvent {
                table: &source.shape.mapping.table,
                address: addresses.read(&row),
                position: source.position,
            }),
            Err(_) => true,
        };
        let mut copy =
            SlotCopy::start(self.copy?, config, client, (&self.names, &self.facts)).await?;
        let flushed = copy.end_of_wal().await?;
        let has_read_all = copy.read_to(flushed, &mut on_row).await?;
        // With `synchronous_commit = off`, a row is visible before its commit is flushed.
        if has_read_all && slot_position::has_wal_beyond(client, flushed).await? {
            let end = slot_position::after_all_commits(client, &self.names.slot).await?;
            copy.read_to(end, &mut on_row).await?;
        }
        Ok(())
    }
}
