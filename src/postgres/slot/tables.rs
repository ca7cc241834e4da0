//! Checks that each configured table can be published from.

use super::{
    condition,
    facts::{Names, SlotFacts},
    outboxes::renamed_namesake,
    publication::check_columns,
};
use crate::{
    base::{
        error::{Exit, Stop},
        fix::{Fix, FixId},
        table_name::TableName,
    },
    postgres::client::quote::table,
};

/// A configured table or a mapped column does not exist. A migration may bring it back.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct MissingTableOrColumn(pub String);

/// Fails unless each configured table exists.
pub fn check_tables_exist(facts: &SlotFacts, names: &Names) -> Result<(), Stop> {
    (0..facts.tables.len()).try_for_each(|index| check_table_exists(facts, names, index))
}

/// Fails unless each configured table exists, has the mapped columns, and can have its row filter.
pub fn check_tables(facts: &SlotFacts, names: &Names) -> Result<(), Stop> {
    check_tables_exist(facts, names)?;
    for (index, (outbox, found)) in names.tables.iter().zip(&facts.tables).enumerate() {
        check_columns(facts, names, index)?;
        condition::possible(facts, outbox, found)?;
    }
    Ok(())
}

/// Fails unless the table is ordinary (`r`) or partitioned (`p`). A view often keeps the name of a table that was renamed.
pub fn check_table_exists(facts: &SlotFacts, names: &Names, index: usize) -> Result<(), Stop> {
    let outbox = &names.tables[index].table;
    match facts.tables[index].table.as_ref().map(|table| table.kind) {
        Some('r' | 'p') => Ok(()),
        kind => Err(missing_table(facts, names, outbox, kind.is_some())),
    }
}

/// `is_taken`: something else has the name.
fn missing_table(facts: &SlotFacts, names: &Names, outbox: &TableName, is_taken: bool) -> Stop {
    let stop = if is_taken {
        no_table(outbox)
    } else {
        let text = format!("table {} does not exist", table(outbox));
        let fix = Fix::steps(FixId::CreateTable).text("set `outbox.table`, or let ");
        let fix = fix.walpost("init --create-table").text(" create it");
        Stop::new(Exit::Usage, MissingTableOrColumn(text)).with_fix(": ", fix)
    };
    // After a rename, a new table under the old name would leave the events of the renamed one unpublished.
    match renamed_namesake(facts, names, outbox) {
        Some((_, name)) => {
            stop.with_fix(": ", &format!("set `outbox.table` to its new name, {name}"))
        }
        None => stop,
    }
}

pub fn no_table(outbox: &TableName) -> Stop {
    let text = format!(
        "{} is not a table, so it has no rows in the WAL",
        table(outbox)
    );
    Stop::new(Exit::Usage, MissingTableOrColumn(text)).with_fix(": ", "set `outbox.table`")
}
