//! Turns a [`BackfillStart`] into the SQL condition for its *wanted* rows: those that its transaction or a later one wrote, and
//! those that have its time or a later one.
//!
//! Marking a row as sent gives it a new transaction. So with key `unsent` only unsent rows are wanted, unless an operator has
//! chosen the start.

use crate::{
    core::record::row::Reread,
    postgres::{
        outbox::{reader::Reader, table::time_literal},
        slot::{
            backfill::{BackfillStart, Wanted},
            condition, horizon,
        },
    },
};

/// Returns the SQL condition for a wanted row.
pub fn wanted_rows(reader: &Reader, wanted: Wanted) -> anyhow::Result<String> {
    let since = rows_since(reader, wanted.since)?;
    Ok(unless_marked(reader, wanted.reason, &since))
}

/// Narrows an SQL condition to the unsent rows, if the table has key `unsent` and no operator has chosen the rows.
pub fn unless_marked(reader: &Reader, reason: Reread, rows: &str) -> String {
    let unsent = reader.shape().mapping.maybe_unsent();
    condition::and(rows, unsent.as_deref().filter(|_| !reason.is_chosen()))
}

fn rows_since(reader: &Reader, since: BackfillStart) -> anyhow::Result<String> {
    let mut alternatives = Vec::from_iter(since.transaction.map(horizon::written_since));
    if let Some(time) = since.time {
        alternatives.push(reader.table().since_time(time)?);
    }
    // A start with neither is the table's first row.
    if alternatives.is_empty() {
        return Ok("true".into());
    }
    Ok(alternatives.join(" OR "))
}

/// Returns the SQL condition for the wanted rows whose `order_by` is NULL.
///
/// If the backfill starts at a time, a row may have no time to compare either. It is then wanted unless it committed before that
/// time for certain. `walpost.mark` shows that: each of its rows has a time, and the oldest transaction that was open then.
pub fn wanted_nulls(reader: &Reader, wanted: Wanted) -> anyhow::Result<String> {
    let if_time_is_null = wanted.since.time.map_or("false".into(), |time| {
        format!(
            "{} >= (SELECT coalesce(pg_catalog.max(m.xid::text::bigint), 0) FROM walpost.mark m
               WHERE m.at <= {} AND {})",
            horizon::full_xid("xmin"),
            time_literal(time),
            horizon::IS_VALID
        )
    });
    let order_by = reader.order_by().quoted();
    let wanted = wanted_rows(reader, wanted)?;
    Ok(format!(
        "{order_by} IS NULL AND coalesce({wanted}, {if_time_is_null})"
    ))
}
