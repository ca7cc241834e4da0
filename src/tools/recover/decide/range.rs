//! Decides where the backfill of each table starts.
//!
//! The *gap* is the events that a damaged slot may not deliver. A *horizon* is a recorded LSN with the oldest
//! transaction that was open there. [`horizon_to_find`] names a horizon, the caller looks it up, and [`requests`]
//! applies this table. The first row that fits decides:
//!
//! | the operator's flag | condition | the backfill starts |
//! |---|---|---|
//! | `--all` | | At the table's first row |
//! | `--since TIME` | The time is before the gap, and the table has no unfinished backfill | At that time, or where it would without the flag if that is earlier |
//! | `--since TIME` | The time is later, there is no gap or horizon, or the table has an unfinished backfill | At that time |
//! | None, or `--accept-gap` | The table has an unfinished backfill | Where that one started |
//! | None, `--since LSN` or `--accept-gap` | There is a horizon, but the slot never published the table | At the table's first row |
//! | None, `--since LSN` or `--accept-gap` | There is a horizon | At the horizon's transaction |
//! | `--accept-gap` | There is no horizon | At the table's first row |
//! | None, or `--since LSN` | There is no horizon | Nowhere: the operator is asked |
//!
//! In this table, an unfinished backfill does not count if a restore from a dump has voided the transaction of its start.
//!
//! The start is then lowered so that it includes an unfinished backfill, and the rows that wait in a healthy slot.
//! Otherwise those older rows would arrive after the backfill's newer ones.
//!
//! With `--accept-gap` no backfill is requested. The result then only serves to count the rows that are left out.

use jiff::Timestamp;

use super::{Case, Choice};
use crate::{
    core::{record::row::Reread, wal::position::Lsn},
    postgres::slot::{
        backfill::{BackfillRequest, BackfillStart},
        facts::TableFacts,
        horizon::Horizon,
        state::SlotState,
    },
};

/// Identifies a horizon. Each variant means the newest one at or below its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HorizonKey {
    /// The last LSN that is known to be published.
    Gap,
    Position(Lsn),
    Transaction(u64),
}

/// The horizons that the caller has looked up.
#[derive(Clone, Debug, Default)]
pub struct Horizons {
    /// The one that [`horizon_to_find`] has named. `None`: there is none, as after a restore from a dump.
    pub of_backfill: Option<DatedHorizon>,
    /// The newest one at or below the slot's confirmed LSN.
    pub passed_by_slot: Option<Horizon>,
    /// New partitioned tables whose older rows are all in a partition that the slot published before it was attached.
    /// The horizon applies to them as to a table that the slot has always published.
    pub continued_tables: Vec<String>,
}

#[derive(Clone, Debug)]
pub struct DatedHorizon {
    pub horizon: Horizon,
    /// Each transaction that committed after the horizon began to write after this time.
    pub time_before: Timestamp,
}

impl Horizons {
    pub fn horizon(&self) -> Option<&Horizon> {
        Some(&self.of_backfill.as_ref()?.horizon)
    }

    /// Returns whether every row of the gap was written after this time.
    pub fn is_before_gap(&self, time: Timestamp) -> bool {
        let dated = self.of_backfill.as_ref();
        dated.is_some_and(|dated| time <= dated.time_before)
    }
}

/// Returns the horizon after which rows are to be published. `None`: no row is unpublished outside the slot.
pub fn horizon_to_find(case: Case<'_>) -> Option<HorizonKey> {
    if let Choice::SincePosition(lsn) = case.choice {
        return Some(HorizonKey::Position(lsn));
    }
    if case.has_gap() {
        return Some(HorizonKey::Gap);
    }
    // An earlier `recover` has repaired the slot, and the backfill of its gap is not finished.
    let backfills = case.facts.unfinished();
    let oldest = backfills
        .filter_map(|backfill| backfill.since().transaction)
        .min();
    oldest.map(HorizonKey::Transaction)
}

/// Returns one request for each configured table. `None`: nothing shows which rows were published.
pub fn requests(case: Case<'_>, horizons: &Horizons) -> Option<Vec<BackfillRequest>> {
    let mut requests = Vec::new();
    for (configured, table) in case.names.tables.iter().zip(&case.facts.tables) {
        let outbox = configured.table.to_string();
        let unfinished = case.unfinished_backfill(&outbox);
        // A request that continues one whose start the operator chose counts as chosen too.
        let is_chosen = case.choice.names_a_start() || unfinished.is_some_and(|it| it.is_chosen);
        requests.push(BackfillRequest {
            since: start(case, horizons, &outbox, table)?,
            reason: if is_chosen {
                Reread::RecoverChosen
            } else {
                Reread::Recover
            },
            outbox,
        });
    }
    Some(requests)
}

/// Returns the start of one table, lowered so that no older row arrives after the backfill.
fn start(
    case: Case<'_>,
    horizons: &Horizons,
    outbox: &str,
    table: &TableFacts,
) -> Option<BackfillStart> {
    let mut start = start_by_choice(case, horizons, outbox, table)?;
    if let Some(backfill) = case.unfinished_backfill(outbox) {
        let of_unfinished = backfill.since();
        if is_still_valid(case, horizons, of_unfinished) {
            start = start.union(of_unfinished);
        } else if let Some(time) = of_unfinished.time {
            // A restore has voided its transaction, but not its time.
            start = start.union(BackfillStart::time(time));
        }
    }
    if !case.has_gap() {
        // The rows that wait in the healthy slot come after the last horizon that it has passed. Without one, any row may wait.
        let passed = horizons.passed_by_slot.as_ref();
        let of_waiting_rows =
            passed.map_or(BackfillStart::ALL, |it| BackfillStart::transaction(it.xid));
        start = start.union(of_waiting_rows);
    }
    Some(start)
}

/// Applies the table at the top of this file.
fn start_by_choice(
    case: Case<'_>,
    horizons: &Horizons,
    outbox: &str,
    table: &TableFacts,
) -> Option<BackfillStart> {
    let of_unfinished = case
        .unfinished_backfill(outbox)
        .map(|backfill| backfill.since())
        .filter(|start| is_still_valid(case, horizons, *start));
    let of_horizon = horizons.horizon().map(|horizon| {
        // A new partitioned table is no new source of rows if the slot has published its older rows from a partition.
        let is_continued = horizons.continued_tables.iter().any(|name| name == outbox);
        if is_new_to_slot(case, outbox, table) && !is_continued {
            BackfillStart::ALL
        } else {
            BackfillStart::transaction(horizon.xid)
        }
    });
    match (case.choice, of_unfinished, of_horizon) {
        (Choice::AllRows, ..) => Some(BackfillStart::ALL),
        // The time alone would miss a row of the gap that the application has backdated.
        (Choice::SinceTime(time), None, Some(of_horizon))
            if case.has_gap() && horizons.is_before_gap(time) =>
        {
            Some(BackfillStart::time(time).union(of_horizon))
        }
        (Choice::SinceTime(time), ..) => Some(BackfillStart::time(time)),
        (Choice::Gap | Choice::AcceptGap, Some(of_unfinished), _) => Some(of_unfinished),
        (_, _, Some(of_horizon)) => Some(of_horizon),
        (Choice::AcceptGap, _, None) => Some(BackfillStart::ALL),
        (Choice::Gap | Choice::SincePosition(_), _, None) => None,
    }
}

/// Returns whether a start that an earlier command has recorded still selects the same rows.
fn is_still_valid(case: Case<'_>, horizons: &Horizons, start: BackfillStart) -> bool {
    start.transaction.is_none() || has_same_xids(case, horizons)
}

/// Returns whether the rows still have the transaction IDs that earlier commands saw. A restore from a dump gives
/// them new ones, and leaves no horizon. An interrupted `recover` may have no horizon either, but has kept the IDs.
fn has_same_xids(case: Case<'_>, horizons: &Horizons) -> bool {
    let was_interrupted = matches!(case.facts.state, SlotState::Creating(..));
    !case.has_gap() || horizons.of_backfill.is_some() || was_interrupted
}

/// Returns whether the slot's record lacks this table, so that none of its rows is known to be published.
fn is_new_to_slot(case: Case<'_>, outbox: &str, table: &TableFacts) -> bool {
    let state = &case.facts.state;
    // A record from another cluster or database has no valid OIDs. It has names, unless an old release wrote it.
    let lacks_name = state.foreign().is_some_and(|foreign| {
        !foreign.tables.is_empty() && !foreign.tables.iter().any(|name| name == outbox)
    });
    let record_and_table = state.record().zip(table.table.as_ref());
    let lacks_oid = record_and_table.is_some_and(|(record, table)| !record.has_table(table.oid));
    lacks_name || lacks_oid
}

/// Returns whether a request may include rows from before the slot, which no earlier command has approved. That holds for a
/// start that the operator names, and for a table that is requested in full for the first time.
pub fn may_reach_before_slot(case: Case<'_>, request: &BackfillRequest) -> bool {
    let is_new_request = case.unfinished_backfill(&request.outbox).is_none();
    case.choice.names_a_start()
        || (case.choice == Choice::Gap && request.since == BackfillStart::ALL && is_new_request)
}
