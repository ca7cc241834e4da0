//! The result of `walpost init` for a publisher.

use serde::Serialize;

use crate::{
    core::wal::position::Lsn,
    postgres::slot::facts::{Names, SlotFacts},
    tools::slot,
};

/// The state of the slot afterwards, and the changes. Its JSON is that of the command.
#[derive(Serialize)]
pub struct Report<'a> {
    slot: &'a str,
    publication: &'a str,
    tables: Vec<String>,
    state: Option<&'static str>,
    #[serde(rename = "life")]
    generation: Option<i32>,
    /// The rows that commit after this LSN are in the slot.
    consistent_point: Option<Lsn>,
    confirmed_lsn: Option<Lsn>,
    #[serde(flatten)]
    changes: slot::Report,
}

impl<'a> Report<'a> {
    pub fn new(names: &'a Names, facts: &SlotFacts, changes: slot::Report) -> Self {
        let slot = facts.slot.as_ref();
        Report {
            slot: &names.slot,
            publication: &names.publication,
            tables: names.tables(),
            state: facts.state.printed(),
            generation: facts.state.generation(),
            consistent_point: facts.state.begins_at(),
            confirmed_lsn: slot.and_then(|slot| slot.confirmed_flush_lsn),
            changes,
        }
    }
}
