//! The slot's row in `walpost.slot`, parsed once.
//!
//! The row arrives as JSON, because its columns depend on the schema's version. A column that a
//! version lacks is `None`. Only this folder reads the positions; other code asks [`SlotState`].

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

use super::{
    auto_recovery::AutoRecovery,
    fingerprint::Fingerprint,
    halt::Halt,
    origin::{self, Foreign},
    timeline::FirstTakeOvers,
};
use crate::core::{quiet, wal::position::Lsn};

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(try_from = "Value")]
pub enum SlotState {
    /// The slot was never initialised in this database, or was uninstalled.
    #[default]
    Absent,
    /// `init` or `recover` has begun to create the slot, and has not finished.
    Creating(SlotRecord, Positions),
    /// The row came from another cluster or database, so its positions mean nothing here.
    Foreign(SlotRecord, Foreign),
    Ready(SlotRecord, Positions),
}

/// The columns that are not positions.
#[derive(Clone, Debug, Deserialize)]
pub struct SlotRecord {
    #[serde(default, rename = "group_name")]
    pub group: String,
    pub system_identifier: Option<String>,
    pub database: Option<String>,
    pub(super) database_oid: Option<String>,
    /// The publication's fingerprint when it was last accepted.
    pub(super) publication: Option<Fingerprint>,
    /// The publication's name at that time. Releases before schema version 10 did not record it.
    publication_name: Option<String>,
    /// The names of the slot's tables, by their OIDs.
    pub(super) outboxes: Option<BTreeMap<u32, String>>,
    /// Rises when the slot is created again and with each backfill, as positions may then repeat.
    #[serde(rename = "life")]
    pub generation: Option<i32>,
    pub epoch: Option<i64>,
    /// How many epochs began with a take-over for exactly-once delivery.
    pub once_epochs: Option<i64>,
    pub last_once_epoch: Option<i64>,
    /// The last publisher took the events of `walpost.emit`.
    pub(super) takes_messages: Option<bool>,
    /// The publisher of another slot of our group takes the events of `walpost.emit`.
    #[serde(default)]
    pub messages_go_elsewhere: bool,
    #[serde(flatten)]
    pub(super) take_overs: FirstTakeOvers,
    pub halted: Option<Halt>,
    pub quiet_key: Option<quiet::Key>,
    /// The hosts of `postgres.url` at the last take-over, sorted.
    pub hosts: Option<Vec<String>>,
    auto_recoveries: Option<Vec<AutoRecovery>>,
}

/// The columns that are valid only in the cluster that wrote them; see [`position`](super::position).
#[derive(Clone, Copy, Debug, Default, Deserialize)]
pub struct Positions {
    consistent_point: Option<Lsn>,
    pub(super) confirmed_lsn: Option<Lsn>,
    pub(super) reserved_lsn: Option<Lsn>,
    noted_lsn: Option<Lsn>,
    pub(super) repeats_to: Option<Lsn>,
    /// The server's timeline when a publisher last took the slot over.
    pub(super) timeline: Option<u32>,
    streamed_xid: Option<u64>,
    streamed_epoch: Option<i64>,
    /// These three show a [stale](super::stale) slot.
    pub(super) first_restart_lsn: Option<Lsn>,
    pub(super) stale_until: Option<Lsn>,
    pub(super) undecodable_after: Option<Lsn>,
}

impl TryFrom<Value> for SlotState {
    type Error = serde_json::Error;

    fn try_from(row: Value) -> Result<SlotState, serde_json::Error> {
        if row.is_null() {
            return Ok(SlotState::Absent);
        }
        let record = SlotRecord::deserialize(&row)?;
        let positions = Positions::deserialize(&row)?;
        // Besides `creating`, the oldest schema has the unfinished state `backfilling`.
        let is_created = row["state"] == "ready";
        Ok(if row["is_foreign"] == true {
            origin::foreign_state(record, positions.published_to(), is_created)
        } else if is_created {
            SlotState::Ready(record, positions)
        } else {
            SlotState::Creating(record, positions)
        })
    }
}

impl SlotState {
    pub fn is_absent(&self) -> bool {
        matches!(self, SlotState::Absent)
    }

    /// Returns whether the slot's creation has finished, here or where a foreign row came from.
    pub fn is_created(&self) -> bool {
        match self {
            SlotState::Absent | SlotState::Creating(..) => false,
            SlotState::Foreign(_, foreign) => foreign.was_created(),
            SlotState::Ready(..) => true,
        }
    }

    /// Returns the word of column `state`, for output.
    pub fn printed(&self) -> Option<&'static str> {
        let word = if self.is_created() {
            "ready"
        } else {
            "creating"
        };
        self.record().map(|_| word)
    }

    pub fn record(&self) -> Option<&SlotRecord> {
        match self {
            SlotState::Absent => None,
            SlotState::Creating(record, _)
            | SlotState::Foreign(record, _)
            | SlotState::Ready(record, _) => Some(record),
        }
    }

    pub fn foreign(&self) -> Option<&Foreign> {
        match self {
            SlotState::Foreign(_, foreign) => Some(foreign),
            _ => None,
        }
    }

    pub fn epoch(&self) -> Option<i64> {
        self.record()?.epoch
    }

    pub fn generation(&self) -> Option<i32> {
        self.record()?.generation
    }

    pub fn halt(&self) -> Option<&Halt> {
        self.record()?.halted.as_ref()
    }

    /// Returns the last recoveries that publishers have made by themselves, newest first.
    pub fn auto_recoveries(&self) -> &[AutoRecovery] {
        let recorded = self.record().and_then(|it| it.auto_recoveries.as_deref());
        recorded.unwrap_or_default()
    }

    /// Returns whether the slot is half made by a publisher's recovery, and not by an operator's command.
    pub fn is_recovering_automatically(&self) -> bool {
        let last = self.auto_recoveries().first();
        matches!(self, SlotState::Creating(..))
            && last.is_some_and(|it| Some(it.epoch) == self.epoch())
    }

    /// Returns the position after which commits are in the slot.
    pub fn begins_at(&self) -> Option<Lsn> {
        self.positions().consistent_point
    }

    /// Returns the recorded position before which no commit waits in the slot.
    pub fn published_to(&self) -> Option<Lsn> {
        self.positions().published_to()
    }

    /// Returns whether a publisher has recorded that it confirmed `position`.
    pub fn has_confirmed(&self, position: Lsn) -> bool {
        self.positions().confirmed_lsn >= Some(position)
    }

    /// Each take-over sets `takes_messages`, and `recover` keeps it. Older releases recorded only the position.
    pub fn has_had_publisher(&self) -> bool {
        self.record().is_some_and(|it| it.takes_messages.is_some())
            || self.positions().confirmed_lsn.is_some()
    }

    /// Returns the position that the publisher of this epoch has settled, if it notes that.
    pub fn settled_to(&self) -> Option<Lsn> {
        self.positions().noted_lsn
    }

    /// Returns a transaction before which the publication has left out no row, as the last publisher has recorded it.
    pub fn oldest_xid_that_publication_may_miss(&self) -> Option<u64> {
        let positions = self.positions();
        positions
            .streamed_xid
            .filter(|_| positions.streamed_epoch == self.epoch())
    }

    /// Returns the position after which the stream showed that the publication was missing.
    pub fn missed_after(&self) -> Option<&str> {
        self.fingerprint()?.missed_after()
    }

    /// Changes this copy as `init --accept-publication` would change the row.
    pub fn accept_publication(&mut self, fingerprint: Option<Fingerprint>) {
        // No change of the publication brings back rows that the stream has missed.
        if self.missed_after().is_none()
            && let SlotState::Creating(record, _)
            | SlotState::Foreign(record, _)
            | SlotState::Ready(record, _) = self
        {
            record.publication = fingerprint;
            record.outboxes = None;
        }
    }

    /// Returns the name that the publication had when it was last accepted.
    pub fn publication_name(&self) -> Option<&str> {
        self.record()?.publication_name.as_deref()
    }

    pub fn fingerprint(&self) -> Option<&Fingerprint> {
        self.record()?.publication.as_ref()
    }

    pub(super) fn positions(&self) -> Positions {
        match self {
            SlotState::Creating(_, positions) | SlotState::Ready(_, positions) => *positions,
            SlotState::Absent | SlotState::Foreign(..) => Positions::default(),
        }
    }
}

impl SlotRecord {
    /// Returns whether the recorded publication covered the table.
    pub fn has_table(&self, oid: u32) -> bool {
        self.publication.as_ref().is_none_or(|it| it.has_table(oid))
    }

    pub fn table_names(&self) -> impl Iterator<Item = &String> {
        self.outboxes.iter().flat_map(BTreeMap::values)
    }
}

impl Positions {
    fn published_to(&self) -> Option<Lsn> {
        self.confirmed_lsn.max(self.consistent_point)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::postgres::slot::facts::tests::state_with;

    #[test]
    fn each_stored_state_parses_without_any_other_column() {
        let parse = |row| SlotState::try_from(row).unwrap();
        assert!(parse(Value::Null).is_absent());
        assert!(matches!(
            parse(json!({"state": "ready"})),
            SlotState::Ready(..)
        ));
        for state in ["creating", "backfilling"] {
            assert!(matches!(
                parse(json!({"state": state})),
                SlotState::Creating(..)
            ));
        }
    }

    #[test]
    fn a_foreign_row_has_no_position_and_no_oid() {
        let row = |is_foreign| json!({"is_foreign": is_foreign, "noted_lsn": "0/9", "outboxes": {"5": "public.outbox"}});
        let answers = |state: SlotState| {
            let has_oids = state.record().unwrap().outboxes.is_some();
            [
                state.is_created(),
                state.published_to().is_some(),
                state.settled_to().is_some(),
                has_oids,
            ]
        };
        assert_eq!(answers(state_with(row(false))), [true; 4]);
        assert_eq!(answers(state_with(row(true))), [true, false, false, false]);
    }
}
