//! Checks that each configured table can be published from.

use super::{
    condition,
    facts::{Names, SlotFacts, Table},
    health::MissingTableOrColumn,
    publication::columns_are_there,
};
use crate::{
    base::{
        error::{Exit, Stop},
        table_name::TableName,
    },
    postgres::client::quote::table,
};

/// Each table that is there can be published from and has every column that becomes something.
pub fn check_table(facts: &SlotFacts, names: &Names) -> Result<(), Stop> {
    for (outbox, found) in names.tables.iter().zip(&facts.tables) {
        let Some(there) = &found.table else { continue };
        is_table(there, &outbox.table)?;
        columns_are_there(there, outbox)?;
        condition::possible(facts, outbox, found)?;
    }
    Ok(())
}

pub fn is_table(found: &Table, outbox: &TableName) -> Result<(), Stop> {
    if matches!(found.kind, 'r' | 'p') {
        return Ok(());
    }
    Err(no_table(outbox))
}

pub fn no_table(outbox: &TableName) -> Stop {
    let text = format!(
        "{} is not a table, so it has no rows in the WAL",
        table(outbox)
    );
    Stop::new(Exit::Usage, MissingTableOrColumn(text)).with_fix(": ", "set `outbox.table`")
}
