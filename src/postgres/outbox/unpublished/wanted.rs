//! Turns a [`BackfillStart`] into the condition for its *wanted* rows: those that its transaction or a later one wrote, and
//! those that have its time or a later one.
//!
//! Marking a row as sent gives it a new transaction. So with key `unsent`, a marked row is wanted only if an operator has chosen
//! the start, or if its number or time shows that it is *new*. The application may have inserted such a row as sent.

use crate::{
    core::record::column_types::TIMESTAMPTZ,
    postgres::{
        client::{
            predicate::{Predicate, predicate},
            quote::literal,
            script::sql_file,
        },
        outbox::{
            audited::is_numbered,
            column::SEQUENCE,
            doubtful::quiet_rows,
            reader::Reader,
            table::{OutboxTable, time_literal},
        },
        slot::{
            backfill::{BackfillStart, Wanted},
            horizon,
        },
    },
};

/// Selects the wanted rows.
pub fn wanted_rows(reader: &Reader, wanted: Wanted) -> anyhow::Result<Predicate> {
    let since = rows_since(reader, wanted.since)?;
    let skipped = wanted.skips_quiet_since.map_or(Predicate::None, quiet_rows);
    Ok(unless_marked(reader, wanted, since).and(skipped.complement()))
}

/// Narrows `rows` to the unsent and the new ones, unless an operator has chosen them.
pub fn unless_marked(reader: &Reader, wanted: Wanted, rows: Predicate) -> Predicate {
    if wanted.reason.is_chosen() {
        return rows;
    }
    let xid = wanted.since.transaction;
    let is_new = xid.map_or(Predicate::None, |xid| inserted_since(reader, xid));
    rows.and(maybe_unsent(reader).or(is_new))
}

/// Selects the rows whose number, or else whose time, is later than a horizon from before this transaction.
pub fn inserted_since(reader: &Reader, xid: u64) -> Predicate {
    let table = reader.table();
    let horizon = format!(
        sql_file!("unpublished/horizon_before"),
        xid = xid,
        is_valid = horizon::IS_VALID
    );
    let number = is_numbered(reader).then(|| table.order_by.quoted());
    let condition = format!(
        sql_file!("unpublished/is_new_row"),
        horizon = horizon,
        oid = table.oid.unwrap_or(0),
        column = literal(&table.order_by.name),
        number = number.unwrap_or("NULL::bigint".into()),
        time = latest_time(table),
        sequence = SEQUENCE
    );
    Predicate::sql(condition)
}

/// Returns the latest time that a row's column can mean, in SQL. A date, or a time without a zone, can be up to a day behind.
fn latest_time(table: &OutboxTable) -> String {
    for column in [&table.order_by.name].into_iter().chain(&table.time_column) {
        match table.time(column) {
            Ok(time) if table.base_type(column) == Some(TIMESTAMPTZ) => return time,
            Ok(time) => return format!("({time} + interval '24 hours')"),
            Err(_) => {}
        }
    }
    "NULL::timestamptz".into()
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
