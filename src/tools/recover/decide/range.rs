//! Decides where the backfill of each table starts.
//!
//! The *gap* is the events that a damaged slot may not deliver. A *horizon* is a recorded LSN with the oldest transaction that
//! was open there. [`horizon_to_find`] names a horizon, the caller looks it up, and [`requests`] takes two steps.
//!
//! First it takes the start that the operator asks for. The first row that fits decides:
//!
//! | the operator's flag | condition | the backfill starts |
//! |---|---|---|
//! | `--all` | | At the table's first row |
//! | `--since TIME` | The time is before the gap, and the table has no unfinished backfill | With the rows from that time on, and also those from the horizon on |
//! | `--since TIME` | Any other | At that time |
//! | `--since LSN` | | At the horizon of that LSN |
//! | None, or `--accept-gap` | The table has an unfinished backfill | Where that one started |
//! | None, or `--accept-gap` | There is a horizon | At the horizon |
//! | `--accept-gap` | There is no horizon | At the table's first row |
//!
//! If that needs a horizon and there is none, the operator is asked. A table that the slot has never published starts at its
//! first row instead of the horizon.
//!
//! Then it widens that start to include the rows of an unfinished backfill, and the rows that wait in a healthy slot. Otherwise those older
//! rows would arrive after the backfill's newer ones.
//!
//! For example, an unfinished backfill started at transaction 60, and the operator asks for `--since 10:00`. The new start has the
//! rows from 10:00 on, and those from transaction 60 on.
//!
//! `gather/first_rows.rs` may later drop the transaction from the start of `--since TIME`, if that would select old rows.
//!
//! With `--accept-gap` no backfill is requested. The result then only serves to count the rows that are left out.

use jiff::Timestamp;

use super::{Case, Choice};
use crate::{
    core::{record::row::Reread, wal::position::Lsn},
    postgres::slot::{
        backfill::{BackfillRequest, BackfillStart},
        facts::{Backfill, TableFacts},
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
    /// The horizon after which rows are to be published, as [`horizon_to_find`] has named it. `None`: it has named none, or no such
    /// horizon is recorded.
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

    /// Returns whether every row after that horizon was written after this time.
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
    let backfills = case.facts.unfinished();
    let oldest = backfills
        .filter_map(|backfill| backfill.since().transaction)
        .min();
    let requested = oldest.map(HorizonKey::Transaction);
    if !case.has_gap() {
        // An earlier `recover` has repaired the slot, and the backfill of its gap is not finished.
        return requested;
    }
    // A half-made slot has forgotten its position. The requests of an automatic recovery still show where the gap begins.
    let continues = case.facts.state.is_recovering_automatically();
    Some(requested.filter(|_| continues).unwrap_or(HorizonKey::Gap))
}

/// Returns one request for each configured table. `None`: nothing shows which rows were published.
pub fn requests(case: Case<'_>, horizons: &Horizons) -> Option<Vec<BackfillRequest>> {
    let mut requests = Vec::new();
    for (configured, facts) in case.names.tables.iter().zip(&case.facts.tables) {
        let table = Table {
            case,
            horizons,
            name: configured.table.to_string(),
            facts,
        };
        requests.push(BackfillRequest {
            since: table.include_older_rows(table.asked_start()?),
            reason: table.reason(),
            outbox: table.name,
            doubts: None,
            floor: None,
        });
    }
    Some(requests)
}

/// One configured table.
struct Table<'a> {
    case: Case<'a>,
    horizons: &'a Horizons,
    name: String,
    facts: &'a TableFacts,
}

impl Table<'_> {
    /// The first step: applies the table at the top of this file.
    fn asked_start(&self) -> Option<BackfillStart> {
        let (unfinished, at_horizon) = (self.start_of_unfinished(), self.start_at_horizon());
        match self.case.choice {
            Choice::AllRows => Some(BackfillStart::ALL),
            Choice::SinceTime(time) => {
                let at_time = BackfillStart::time(time);
                let is_before_gap = self.case.has_gap() && self.horizons.is_before_gap(time);
                if is_before_gap && unfinished.is_none() {
                    // The time alone would miss a row of the gap that the application has backdated.
                    Some(at_time.with_rows_of(at_horizon?))
                } else {
                    Some(at_time)
                }
            }
            Choice::SincePosition(_) => at_horizon,
            Choice::Gap => unfinished.or(at_horizon),
            Choice::AcceptGap => unfinished.or(at_horizon).or(Some(BackfillStart::ALL)),
        }
    }

    /// The second step: widens the start so that no older row arrives after the backfill.
    fn include_older_rows(&self, mut start: BackfillStart) -> BackfillStart {
        if let Some(unfinished) = self.start_of_unfinished() {
            start = start.with_rows_of(unfinished);
        } else if let Some(time) = self.unfinished().and_then(|it| it.since().time) {
            // A restore has voided the transaction of that start, but not its time.
            start = start.with_rows_of(BackfillStart::time(time));
        }
        if !self.case.has_gap() {
            // The rows that wait in the healthy slot come after the last horizon that it has passed. Without one, any row may wait.
            start = start.with_rows_of(match &self.horizons.passed_by_slot {
                Some(passed) => BackfillStart::transaction(passed.xid),
                None => BackfillStart::ALL,
            });
        }
        start
    }

    /// Returns the reason that the request records. It inherits that of an unfinished backfill.
    fn reason(&self) -> Reread {
        match self.unfinished().map(|it| it.wanted().reason) {
            _ if self.case.choice.names_a_start() => Reread::RecoverChosen,
            // `init` has requested all rows that are not marked as sent. None is marked until that is done, so they include the gap.
            Some(Reread::Unsent) => Reread::Unsent,
            Some(reason) if reason.is_chosen() => Reread::RecoverChosen,
            _ => Reread::Recover,
        }
    }

    fn unfinished(&self) -> Option<&Backfill> {
        self.case.unfinished_backfill(&self.name)
    }

    /// Returns where the table's unfinished backfill started. `None` also if that was at a transaction, and a restore from a dump
    /// has given all rows new transaction IDs since.
    fn start_of_unfinished(&self) -> Option<BackfillStart> {
        let start = self.unfinished()?.since();
        let is_void = start.transaction.is_some() && self.may_be_restored();
        (!is_void).then_some(start)
    }

    /// A restore from a dump voids all horizons, so a gap without one is its sign. But the sign says nothing while a slot is being
    /// created: an interrupted `recover` has then recorded its request after the restore, with today's transaction IDs.
    fn may_be_restored(&self) -> bool {
        let was_interrupted = matches!(self.case.facts.state, SlotState::Creating(..));
        self.case.has_gap() && self.horizons.of_backfill.is_none() && !was_interrupted
    }

    fn start_at_horizon(&self) -> Option<BackfillStart> {
        let horizon = self.horizons.horizon()?;
        Some(if self.was_never_published() {
            BackfillStart::ALL
        } else {
            BackfillStart::transaction(horizon.xid)
        })
    }

    /// Returns whether the slot's record lacks this table, so that none of its rows is known to be published.
    fn was_never_published(&self) -> bool {
        if self.horizons.continued_tables.contains(&self.name) {
            return false;
        }
        let state = &self.case.facts.state;
        // A record from another cluster or database has no valid OIDs. It has names, unless an old release wrote it.
        let names_in_foreign_record = state.foreign().map(|record| &record.tables);
        let lacks_name = names_in_foreign_record
            .is_some_and(|names| !names.is_empty() && !names.contains(&self.name));
        let record_and_table = state.record().zip(self.facts.table.as_ref());
        let lacks_oid =
            record_and_table.is_some_and(|(record, table)| !record.has_table(table.oid));
        lacks_name || lacks_oid
    }
}

/// Returns whether a request may include rows from before the slot, which no earlier command has approved. That holds for a
/// start that the operator names, and for a table that is requested in full for the first time.
pub fn may_reach_before_slot(case: Case<'_>, request: &BackfillRequest) -> bool {
    let is_new_request = case.unfinished_backfill(&request.outbox).is_none();
    case.choice.names_a_start()
        || (case.choice == Choice::Gap && request.since == BackfillStart::ALL && is_new_request)
}
