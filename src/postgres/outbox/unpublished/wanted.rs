//! Turns a [`BackfillStart`] into the SQL condition for its *wanted* rows: those that its transaction or a later one wrote, and
//! those that have its time or a later one.

use crate::postgres::{
    outbox::{reader::Reader, table::time_literal},
    slot::{backfill::BackfillStart, horizon},
};

/// Returns the SQL condition for a wanted row.
pub fn wanted_rows(reader: &Reader, since: BackfillStart) -> anyhow::Result<String> {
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
pub fn wanted_nulls(reader: &Reader, since: BackfillStart) -> anyhow::Result<String> {
    let if_time_is_null = since.time.map_or("false".into(), |time| {
        format!(
            "{} >= (SELECT coalesce(pg_catalog.max(m.xid::text::bigint), 0) FROM walpost.mark m
               WHERE m.at <= {} AND {})",
            horizon::full_xid("xmin"),
            time_literal(time),
            horizon::IS_VALID
        )
    });
    let order_by = reader.order_by().quoted();
    let wanted = wanted_rows(reader, since)?;
    Ok(format!(
        "{order_by} IS NULL AND coalesce({wanted}, {if_time_is_null})"
    ))
}
