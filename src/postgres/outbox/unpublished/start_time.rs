//! Finds a time from which a backfill includes backdated rows, whose time is earlier than their insert.
//!
//! A backfill from a time begins at the lowest row that has this time or a later one, and includes all rows after it, whatever
//! their times. So the time of a row is a start that includes that row and all higher ones.
//!
//! # Example
//!
//! | `order_by` | time | |
//! |---|---|---|
//! | 7 | 10:00 | Published |
//! | 8 | 08:00 | Unpublished, and backdated |
//! | 9 | 10:05 | Unpublished |
//!
//! A backfill from 10:01 begins at row 9, and misses row 8. One from 08:00 has both, and repeats row 7.

use jiff::Timestamp;

use super::records;
use crate::postgres::{
    client::predicate::Predicate,
    outbox::{
        column,
        read::{self, Direction},
        reader::Reader,
    },
    slot::horizon,
};

/// Returns a start that includes every row which is newer than the slot and than the rows that clean-up has removed.
/// `None`: the first such row has no time.
pub async fn for_all_rows_of_slot(
    reader: &Reader,
    slot: &str,
) -> anyhow::Result<Option<Timestamp>> {
    let bounds = records::bounds_of_old_rows(reader, slot).await?;
    time_of_first_row_above(reader, &bounds).await
}

/// Returns a start that includes the rows of transaction `xid` and all later ones. It recognises them by their numbers from the
/// sequence of `order_by`, because `xmin` misleads after an UPDATE or a rewrite.
///
/// `None`: there is no ascending sequence, its number at that time was not recorded, or the first such row has no time.
pub async fn for_rows_since_transaction(
    reader: &Reader,
    slot: &str,
    xid: u64,
) -> anyhow::Result<Option<Timestamp>> {
    let column = column::facts(reader, &reader.order_by().name).await?;
    let Some(sequence) = column.sequence.filter(|sequence| sequence.increment > 0) else {
        return Ok(None);
    };
    let mut bounds = records::bounds_of_old_rows(reader, slot).await?;
    // A horizon records each sequence's last number. If none is older than that transaction, all rows of the slot are included.
    if let Some(earlier) = horizon::written_before(reader.client(), xid).await? {
        let Some(last_older_number) = earlier.number(sequence.oid) else {
            return Ok(None);
        };
        bounds.push(last_older_number.to_string());
    }
    time_of_first_row_above(reader, &bounds).await
}

/// Returns the time of the first row whose `order_by` is above all `bounds`. Without such a row any start will do, so this
/// returns the latest possible time.
async fn time_of_first_row_above(
    reader: &Reader,
    bounds: &[String],
) -> anyhow::Result<Option<Timestamp>> {
    let table = reader.table();
    let order_by = reader.order_by().quoted();
    let Some(Ok(time)) = table.time_column.as_ref().map(|name| table.time(name)) else {
        return Ok(None);
    };
    let mut is_above = Predicate::All;
    for bound in bounds {
        is_above.narrow(reader.order_by().compared(">", bound));
    }
    let statement = |events: &Predicate| {
        format!(
            "SELECT pg_catalog.count(*) = 0 AS is_empty, pg_catalog.to_json(pg_catalog.min(t)) #>> '{{}}' AS time
             FROM (SELECT {order_by}, {time} FROM {} WHERE {events} ORDER BY 1 LIMIT 1) r (n, t)",
            table.source(),
        )
    };
    let row = &read::sample(reader, is_above, Direction::Up, statement).await?[0];
    if row.try_get("is_empty")? {
        return Ok(Some(Timestamp::MAX));
    }
    let time: Option<&str> = row.try_get("time")?;
    // PostgreSQL also has the times `infinity` and `-infinity`.
    Ok(time.and_then(|time| time.parse().ok()))
}
