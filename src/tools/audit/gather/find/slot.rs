//! Reads whether a few events still wait in the slot.

use std::time::Instant;

use tokio::time::timeout_at;

use super::{
    APPLICATION,
    facts::{EventFacts, EventNames},
};
use crate::{
    core::wal::position::Position,
    postgres::slot::horizon,
    tools::audit::gather::{
        Database,
        slot::{SlotHealth, SlotSnapshot},
    },
};

#[derive(Default)]
pub struct SlotResult {
    pub health: SlotHealth,
    pub event: SlotSearch,
}

#[derive(Default)]
pub enum SlotSearch {
    #[default]
    NotWaiting,
    /// The row's table is still to be published by a backfill.
    InBackfill,
    Found {
        names: EventNames,
        position: Position,
    },
    /// The slot could not be read, but it stands before the row's transaction.
    NotReached,
    Failed(String),
}

/// Reads one copy of the slot, and sets the `slot` of each event.
pub async fn read_slot(
    database: Database<'_>,
    events: &mut [&mut EventFacts],
    deadline: Instant,
) -> anyhow::Result<()> {
    let slot = SlotSnapshot::take(database, APPLICATION).await?;
    let health = slot.health();
    let position = slot.position;
    let mut undecided = Vec::new();
    for facts in events {
        facts.slot.health = health.clone();
        match &facts.tables.row {
            Some(row) if slot.is_backfilling(&row.shape.mapping.table) => {
                facts.slot.event = SlotSearch::InBackfill;
            }
            Some(row) if slot.has_passed(row.facts.xid) => {}
            _ => undecided.push(&mut **facts),
        }
    }
    let Err(failure) = search_copy(slot, &mut undecided, deadline).await else {
        return Ok(());
    };
    for facts in undecided {
        facts.slot.event = SlotSearch::Failed(failure.clone());
        // The row committed after this horizon, so it waits unless the slot is beyond that, or lost.
        if !health.is_lost
            && let Some(row) = &facts.tables.row
            && let Some(horizon) = horizon::written_before(database.client, row.facts.xid).await?
            && position.is_some_and(|position| position <= horizon.lsn)
        {
            facts.slot.event = SlotSearch::NotReached;
        }
    }
    Ok(())
}

/// Takes each event that waits out of `undecided`. The error says why the slot proves nothing about the others.
async fn search_copy(
    slot: SlotSnapshot<'_>,
    undecided: &mut Vec<&mut EventFacts>,
    deadline: Instant,
) -> Result<(), String> {
    if undecided.is_empty() {
        return Ok(());
    }
    let read = slot.read_waiting(|event| {
        undecided.retain_mut(|facts| {
            let has_id = |id: &String| event.address.id == Some(id.as_bytes());
            let row = facts.tables.row.as_ref();
            let is_wanted = facts.spellings.iter().any(has_id)
                && row.is_none_or(|row| row.shape.mapping.table == *event.table);
            if is_wanted {
                facts.slot.event = SlotSearch::Found {
                    names: EventNames::of(event.table, &event.address),
                    position: event.position,
                };
            }
            !is_wanted
        });
        !undecided.is_empty()
    });
    match timeout_at(deadline.into(), read).await {
        Ok(read) => read.map_err(|error| format!("{error:#}")),
        Err(_) => Err("the slot has more WAL than could be read in time".into()),
    }
}
