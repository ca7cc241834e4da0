//! Finds the *backdated* rows of a period: they were written in it, but the application gave them an earlier time.
//!
//! Only a row's transaction shows when it was written, and the horizons relate transactions to times.

use jiff::Timestamp;

use super::{
    long_read::ScanEstimate,
    reader::Reader,
    table::Order,
    unpublished::{first_row::extend_down, wanted::written_since},
};
use crate::postgres::{
    client::{
        predicate::{Predicate, predicate},
        quote::ident,
    },
    slot::horizon,
};

/// A table of this size is read whole, whatever indexes it has.
const SMALL_TABLE: u64 = 100_000;

pub enum BackdatedRows {
    /// No row was written in the period, or no horizon shows it.
    None,
    Where(Predicate),
    /// Only a read of the whole table could find them, and the period alone needs no such read.
    NotSearched,
}

/// `column` has the rows' times. The period includes `from`, and ends before `to`.
pub async fn find(
    reader: &Reader,
    column: &str,
    from: Timestamp,
    to: Option<Timestamp>,
) -> anyhow::Result<BackdatedRows> {
    let (client, table) = (reader.client(), reader.table());
    let is_before = |time| predicate!("{} < {}", ident(column), table.time_for(column, time));
    let after_start = horizon::first_transaction_after(client, from).await?;
    let before_start = horizon::at_time(client, from).await?;
    let after_end = match to {
        Some(to) => horizon::first_transaction_after(client, to).await?,
        None => None,
    };
    let mut is_written_since = after_start.map_or(Predicate::None, written_since);
    match &before_start {
        // A row between two horizons may have been written before the period. It is added only if it is backdated for certain.
        Some(start) => {
            let is_backdated = is_before(horizon::time_before(client, start).await?);
            is_written_since = is_written_since.or(written_since(start.xid).and(is_backdated));
        }
        None if after_start == after_end => return Ok(BackdatedRows::None),
        None => {}
    }
    let mut rows = is_before(from).and(is_written_since);
    if let Some(xid) = after_end {
        rows.narrow(predicate!("NOT {}", written_since(xid)));
    }

    let order_by = reader.order_by();
    if order_by.order == Order::Indexed && table.time(&order_by.name).is_err() {
        // The rows that were written since then are the last ones, whatever their times.
        let oldest = before_start.map(|it| it.xid).or(after_start).unwrap_or(0);
        let Some(first) = extend_down(reader, None, &written_since(oldest)).await? else {
            return Ok(BackdatedRows::None);
        };
        let mut last_rows = first.condition(order_by);
        if order_by.is_nullable {
            last_rows = last_rows.or(order_by.nulls());
        }
        rows.narrow(last_rows);
    } else if !is_read_whole(reader, &predicate!("NOT {}", is_before(from))).await {
        return Ok(BackdatedRows::NotSearched);
    }
    Ok(BackdatedRows::Where(rows))
}

/// Returns whether the table is small, or a search for `condition` reads most of it anyway.
async fn is_read_whole(reader: &Reader, condition: &Predicate) -> bool {
    let estimate = ScanEstimate::of(reader, condition).await;
    estimate.table_rows <= SMALL_TABLE || !estimate.spares_most_rows()
}
