//! Turns a [`BackfillStart`] into the condition for its *wanted* rows: those that its transaction or a later one wrote, and
//! those that have its time or a later one.
//!
//! Marking a row as sent gives it a new transaction. So with key `unsent` only unsent rows are wanted, unless an operator has
//! chosen the start.

use crate::{
    core::record::row::Reread,
    postgres::{
        client::predicate::{Predicate, predicate},
        outbox::{reader::Reader, table::time_literal},
        slot::{
            backfill::{BackfillStart, Wanted},
            horizon,
        },
    },
};

/// Selects the wanted rows.
pub fn wanted_rows(reader: &Reader, wanted: Wanted) -> anyhow::Result<Predicate> {
    let since = rows_since(reader, wanted.since)?;
    Ok(unless_marked(reader, wanted.reason, since))
}

/// Narrows `rows` to the unsent ones, unless an operator has chosen them.
pub fn unless_marked(reader: &Reader, reason: Reread, rows: Predicate) -> Predicate {
    if reason.is_chosen() {
        return rows;
    }
    rows.and(maybe_unsent(reader))
}

/// Selects the rows that are not marked as sent. Without key `unsent` those are all.
pub fn maybe_unsent(reader: &Reader) -> Predicate {
    Predicate::optional(reader.shape().mapping.maybe_unsent().as_deref())
}

/// Selects the rows that this transaction or a later one wrote.
pub fn written_since(xid: u64) -> Predicate {
    Predicate::sql(horizon::written_since(xid))
}

fn rows_since(reader: &Reader, since: BackfillStart) -> anyhow::Result<Predicate> {
    let by_transaction = since.transaction.map(written_since);
    let Some(time) = since.time else {
        // A start with neither a transaction nor a time is the table's first row.
        return Ok(by_transaction.unwrap_or(Predicate::All));
    };
    let by_time = reader.table().since_time(time)?;
    Ok(by_transaction.unwrap_or(Predicate::None).or(by_time))
}

/// Selects the wanted rows whose `order_by` is NULL.
///
/// If the backfill starts at a time, a row may have no time to compare either. It is then wanted unless it committed before that
/// time for certain. `walpost.mark` shows that: each of its rows has a time, and the oldest transaction that was open then.
pub fn wanted_nulls(reader: &Reader, wanted: Wanted) -> anyhow::Result<Predicate> {
    let if_time_is_null = wanted.since.time.map_or(Predicate::None, |time| {
        predicate!(
            "{} >= (SELECT coalesce(pg_catalog.max(m.xid::text::bigint), 0) FROM walpost.mark m
               WHERE m.at <= {} AND {})",
            horizon::full_xid("xmin"),
            time_literal(time),
            horizon::IS_VALID
        )
    });
    let wanted = wanted_rows(reader, wanted)?;
    let is_wanted = predicate!("coalesce({wanted}, {if_time_is_null})");
    Ok(reader.order_by().nulls().and(is_wanted))
}
