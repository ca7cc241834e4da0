//! What `init` did, as the object of `--json`.

use serde::Serialize;

use crate::{
    core::wal::position::Lsn,
    postgres::slot::facts::{Names, SlotFacts},
    tools::slot::Report,
};

/// What `--json` prints.
#[derive(Serialize)]
pub(super) struct Initialised<'a> {
    slot: &'a str,
    publication: &'a str,
    tables: Vec<String>,
    state: Option<&'static str>,
    #[serde(rename = "life")]
    generation: Option<i32>,
    /// Rows committed after it are in the slot.
    consistent_point: Option<Lsn>,
    confirmed_lsn: Option<Lsn>,
    #[serde(flatten)]
    report: Report,
}

impl<'a> Initialised<'a> {
    pub fn of(names: &'a Names, facts: &SlotFacts, report: Report) -> Self {
        let slot = facts.slot.as_ref();
        Initialised {
            slot: &names.slot,
            publication: &names.publication,
            tables: names.tables(),
            state: facts.state.printed(),
            generation: facts.state.generation(),
            consistent_point: facts.state.begins_at(),
            confirmed_lsn: slot.and_then(|slot| slot.confirmed_flush_lsn),
            report,
        }
    }
}
