//! Mapped columns that the server computes. PostgreSQL streams stored ones from version 18 on, if the publication asks for
//! them, and virtual ones never.

use super::{
    facts::{Column, Names, SlotFacts},
    publication::mapped_columns,
};
use crate::{
    base::{
        error::{Exit, Stop},
        fix::{Fix, RunAs},
    },
    postgres::client::quote::{ident, table},
    stop,
};

pub const FIRST_VERSION: i32 = 180_000;

/// The first advice. It needs no change of table or application, and also fits the events that wait.
pub const MAP_A_PATH: &str =
    "if its value comes from a JSON column, map a path in its place, such as `payload->order`";

/// Returns the mapped columns of a configured table that are generated.
pub fn mapped<'a>(
    facts: &'a SlotFacts,
    names: &'a Names,
    index: usize,
) -> impl Iterator<Item = &'a Column> {
    let found = facts.tables[index].table.iter();
    let columns = found.flat_map(move |found| mapped_columns(found, &names.tables[index]));
    columns.filter(|column| !column.generated.is_empty())
}

fn is_streamable(facts: &SlotFacts, column: &Column) -> bool {
    column.is_stored() && facts.server.version_num >= FIRST_VERSION
}

/// Returns whether a new publication needs `publish_generated_columns`.
pub fn needs_option(facts: &SlotFacts, names: &Names) -> bool {
    let mut columns = (0..facts.tables.len()).flat_map(|index| mapped(facts, names, index));
    columns.any(|column| is_streamable(facts, column))
}

/// Fails if the table has a mapped column that no publication of this server can carry.
pub fn check_streamable(facts: &SlotFacts, names: &Names, index: usize) -> Result<(), Stop> {
    let mut columns = mapped(facts, names, index);
    let Some(column) = columns.find(|column| !is_streamable(facts, column)) else {
        return Ok(());
    };
    let name = &column.name;
    let outbox = table(&names.tables[index].table);
    let otherwise = if column.is_stored() {
        format!(
            "let the application write it, after `ALTER TABLE {outbox} ALTER COLUMN {} DROP EXPRESSION`",
            ident(name)
        )
    } else {
        "map a column that is not virtual".into()
    };
    let fix = Fix::from(&format!("{MAP_A_PATH}, or else {otherwise}"));
    let stop = stop!(
        Exit::Slot,
        "column {name} of table {outbox} is mapped and generated, and this server does not publish such a column"
    );
    Err(stop.with_fix(": ", fix.by(RunAs::Walpost)))
}
