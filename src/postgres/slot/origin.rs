//! Positions, transaction ids and OIDs count only in the cluster and database that made them.
//!
//! A dump, a copy or `pg_upgrade` takes schema `walpost` elsewhere. [`foreign_state`] removes these
//! values from such a record before any other code reads it. [`Foreign`] keeps them private, and has
//! only the operations that hold in both places. Names, times and values of `order_by` stay valid.

use tokio_postgres::Client;

use super::{
    facts::{Server, SlotFacts},
    horizon::{self, Horizon},
    state::{SlotRecord, SlotState},
};
use crate::core::wal::position::Lsn;

/// The OID of this database, as SQL. Its name may change, or pass to a restored copy.
const DATABASE: &str =
    "(SELECT oid FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database())";

/// Returns whether `j`, a row of `walpost.slot` as jsonb, was recorded elsewhere, as SQL.
pub fn is_foreign() -> String {
    format!(
        "((j ->> 'system_identifier' <> (SELECT system_identifier::text FROM pg_catalog.pg_control_system())
           OR j ->> 'database_oid' <> {DATABASE}::text) IS TRUE)"
    )
}

/// What was recorded of a slot in another cluster or database.
#[derive(Clone, Debug)]
pub struct Foreign {
    position: Option<Lsn>,
    system_identifier: Option<String>,
    was_created: bool,
    /// Its horizons came from a dump, and were deleted.
    is_restored: bool,
    /// The names of its tables; empty if an earlier release recorded none.
    pub tables: Vec<String>,
}

impl Foreign {
    pub(super) fn was_created(&self) -> bool {
        self.was_created
    }

    /// Returns its last position, for messages.
    pub fn printed_position(&self) -> Option<String> {
        self.position.map(|position| position.to_string())
    }

    /// Returns the newest horizon at or below its position, or below the one that an operator has `chosen`.
    ///
    /// Only a copy of the data files keeps the rows' transaction ids. `pg_upgrade` creates each table again
    /// and then copies its files, so the horizons of the former cluster are those that are older than their table.
    pub async fn horizon(
        &self,
        client: &Client,
        server: &Server,
        chosen: Option<Lsn>,
    ) -> anyhow::Result<Option<Horizon>> {
        let Some(position) = chosen.or(self.position).filter(|_| !self.is_restored) else {
            return Ok(None);
        };
        let condition = format!(
            "lsn <= '{position}' AND ({} OR written_by::text::bigint < (SELECT {} FROM pg_catalog.pg_attribute a
               WHERE a.attrelid = 'walpost.mark'::pg_catalog.regclass AND a.attnum = -1))",
            self.system_identifier.as_ref() == Some(&server.system_identifier),
            horizon::full_xid("a.xmin"),
        );
        horizon::read(client, &condition).await
    }
}

/// Returns the state of a row from elsewhere, whose `record` then has no OIDs.
pub(super) fn foreign_state(
    mut record: SlotRecord,
    position: Option<Lsn>,
    was_created: bool,
) -> SlotState {
    let foreign = Foreign {
        position,
        system_identifier: record.system_identifier.clone(),
        was_created,
        is_restored: record.database_oid.as_deref() == Some("0"),
        tables: Vec::from_iter(record.outboxes.take().unwrap_or_default().into_values()),
    };
    record.publication = record.publication.map(|it| it.without_oids());
    SlotState::Foreign(record, foreign)
}

/// Removes the positions from the backfills of a foreign row, and drops those that have finished.
pub fn set_aside_backfills(facts: &mut SlotFacts) {
    if facts.state.foreign().is_some()
        && let Some(requests) = &mut facts.backfill
    {
        requests.retain_mut(|request| request.read_to.take().is_none() || request.reads_again);
    }
}
