//! What `init` did, as the object of `--json`.

use serde::Serialize;

use crate::{
    core::wal::position::Lsn,
    postgres::slot::facts::{Names, SlotFacts},
};

/// What `--json` prints.
#[derive(Serialize)]
pub(super) struct Initialised<'a> {
    slot: &'a str,
    publication: &'a str,
    tables: Vec<String>,
    state: Option<String>,
    #[serde(rename = "life")]
    generation: Option<i32>,
    /// Rows committed after it are in the slot.
    consistent_point: Option<Lsn>,
    confirmed_lsn: Option<Lsn>,
    #[serde(flatten)]
    report: Report,
}

/// What one `init` did.
#[derive(Default, Serialize)]
pub(super) struct Report {
    /// `false`: all was there before.
    pub changed: bool,
    /// Rows of the tables that `run` publishes first; `null` when that was not asked for.
    pub requested_rows: Option<u64>,
    /// Rows of the tables that are older than the slot and are not published, each table's counted
    /// to a million; `null` when they were not looked at.
    pub left_out_rows: Option<i64>,
}

impl<'a> Initialised<'a> {
    pub fn of(names: &'a Names, facts: &SlotFacts, report: Report) -> Self {
        let record = facts.record.as_ref();
        let slot = facts.slot.as_ref();
        Initialised {
            slot: &names.slot,
            publication: &names.publication,
            tables: names.tables(),
            state: record.map(|record| record.state.clone()),
            generation: record.and_then(|record| record.generation),
            consistent_point: record.and_then(|record| record.consistent_point),
            confirmed_lsn: slot.and_then(|slot| slot.confirmed_flush_lsn),
            report,
        }
    }
}
