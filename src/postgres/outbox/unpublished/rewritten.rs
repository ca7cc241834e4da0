//! Detects an old row that looks new.
//!
//! An UPDATE, `ALTER COLUMN … TYPE` or pg_repack gives a row a new `xmin`, so it looks unpublished beside any horizon.
//! But the row keeps its value of `order_by` and its time. It counts as *rewritten* if those are much older than the
//! transaction in its `xmin`. There are two tests, and each uses only what was recorded before that transaction:
//!
//! 1. Its value is among those of the rows that are older than the slot. `walpost.covered` has the highest of them.
//! 2. If `order_by` has a sequence: its number is far below the sequence's last one, which `walpost.mark` has, or among the numbers
//!    of the rows that clean-up has removed. Without a sequence: it and the next rows have times from over a day earlier.
//!
//! For example, the sequence stood at 50,000 before transaction 70, and row 12 has that transaction in its `xmin`. An insert would
//! have got a number above 50,000, so transaction 70 has only updated the row.
//!
//! This is only evidence, because an application may insert a low number late. So the caller asks the operator, and skips no row.

use jiff::SignedDuration;

use super::{records, wanted::inserted_since};
use crate::postgres::{
    client::{
        predicate::{Predicate, predicate},
        quote::{ident, literal},
    },
    outbox::{
        column::{self, Sequence},
        read::{self, Direction},
        reader::Reader,
    },
    slot::{
        backfill::BackfillStart,
        horizon::{self, Horizon},
    },
};

/// An application may take a number well before it inserts the row. Repeating up to this many published rows is cheaper than a question.
pub(super) const TOLERATED_NUMBERS: i64 = 1_000;

/// An application may also backdate events, so only a run of this many old times counts.
const RUN_OF_OLD_TIMES: usize = read::SAMPLE_ROWS;

/// A column without a time zone may be off by its offset, which is less than this.
const TOLERATED_AGE: SignedDuration = SignedDuration::from_hours(24);

/// Returns whether a backfill would begin at its first row only because that row was rewritten. `first` is the row's `order_by`.
pub async fn begins_at_rewritten(
    reader: &Reader,
    slot: &str,
    start: BackfillStart,
    first: &str,
) -> anyhow::Result<bool> {
    // Only a transaction selects rows by their `xmin`.
    let Some(xid) = start.transaction else {
        return Ok(false);
    };
    if let Some(time) = start.time {
        let is_selected_by_time = event_with(reader, first).and(reader.table().since_time(time)?);
        if read::has_row(reader, is_selected_by_time).await? {
            return Ok(false);
        }
    }
    // A new row that was marked a moment after its insert is not an old one, however many numbers lie in between.
    if reader.shape().mapping.unsent.is_some() {
        let is_new = event_with(reader, first).and(inserted_since(reader, xid));
        if read::has_row(reader, is_new).await? {
            return Ok(false);
        }
    }
    is_rewritten(reader, slot, first, xid).await
}

/// Applies the tests at the top of this file to the row with this `value` of `order_by`. Rows that are older than
/// transaction `since_xid` are ignored.
pub async fn is_rewritten(
    reader: &Reader,
    slot: &str,
    value: &str,
    since_xid: u64,
) -> anyhow::Result<bool> {
    let Some(xid) = last_writer(reader, value, since_xid).await? else {
        return Ok(false);
    };
    let sequence = column::facts(reader, &reader.order_by().name)
        .await?
        .sequence;
    if is_older_than_slot(reader, slot, value, xid, sequence.as_ref()).await? {
        return Ok(true);
    }
    let Some(horizon) = horizon::written_before(reader.client(), xid).await? else {
        return Ok(false);
    };
    if let Some(sequence) = &sequence
        && let Some(taken) = horizon.number(sequence.oid)
        && let Ok(number) = value.parse()
    {
        let removed_to = records::highest_removed_number(reader).await?;
        return Ok(is_old_number(number, sequence, taken, removed_to));
    }
    begins_run_of_old_times(reader, value, &horizon).await
}

/// Selects the events with this value of `order_by`.
fn event_with(reader: &Reader, value: &str) -> Predicate {
    reader
        .table()
        .events_among(reader.order_by().compared("=", value))
}

/// Returns the newest transaction that has written a row with this value, unless it is older than `since_xid`.
async fn last_writer(reader: &Reader, value: &str, since_xid: u64) -> anyhow::Result<Option<u64>> {
    let text = format!(
        "SELECT pg_catalog.max({}) AS xid FROM {} WHERE {} AND {}",
        horizon::full_xid("xmin"),
        reader.table().source(),
        event_with(reader, value),
        horizon::written_since(since_xid)
    );
    let xid: Option<i64> = reader.read_one(&text).await?.try_get("xid")?;
    Ok(xid.map(i64::cast_unsigned))
}

/// Returns whether the row's value is among those of the rows that are older than the slot. A *bound* is the highest such value of
/// a table or partition. Only one that was recorded before transaction `xid` counts.
///
/// A bound may be for a former `order_by`, because filling a new one is a usual cause of rewritten rows.
async fn is_older_than_slot(
    reader: &Reader,
    slot: &str,
    value: &str,
    xid: u64,
    sequence: Option<&Sequence>,
) -> anyhow::Result<bool> {
    for bound in records::bounds_recorded_before(reader, slot, xid).await? {
        // After a restart of the sequence, new rows get the old numbers, so the bound says nothing.
        if let Some(sequence) = sequence
            && bound.column == reader.order_by().name
            && let Ok(number) = bound.highest.parse()
            && has_restarted(sequence, number)
        {
            continue;
        }
        let is_in_partition = bound
            .partition
            .map_or(Predicate::All, |oid| predicate!("tableoid = {oid}"));
        let is_within = predicate!(
            "({} > {}) IS NOT TRUE",
            ident(&bound.column),
            literal(&bound.highest)
        );
        let rows = event_with(reader, value).and(is_in_partition);
        if read::has_row(reader, rows.and(is_within)).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns whether the [`RUN_OF_OLD_TIMES`] rows from this value on all have a time long before the horizon.
async fn begins_run_of_old_times(
    reader: &Reader,
    value: &str,
    horizon: &Horizon,
) -> anyhow::Result<bool> {
    let Ok(is_new) = reader.table().since_time(horizon.at - TOLERATED_AGE) else {
        return Ok(false);
    };
    let order_by = reader.order_by().quoted();
    let source = reader.table().source();
    let statement = |events: &Predicate| {
        format!(
            "SELECT pg_catalog.count(*) FILTER (WHERE NOT is_new) = {RUN_OF_OLD_TIMES} AS are_all_old
             FROM (SELECT {order_by}, {is_new} FROM {source} WHERE {events} ORDER BY 1 LIMIT {RUN_OF_OLD_TIMES}) AS r (n, is_new)"
        )
    };
    let from_value = reader.order_by().compared(">=", value);
    let rows = read::sample(reader, from_value, Direction::Up, statement).await?;
    Ok(rows[0].try_get("are_all_old")?)
}

/// Returns whether the sequence is below a number that it had reached, as after `RESTART IDENTITY`.
fn has_restarted(sequence: &Sequence, reached: i64) -> bool {
    sequence.last.is_some_and(|last| last < reached)
}

/// Returns whether a number is too low for a new row. `taken` is the sequence's last number before the row's transaction.
///
/// Up to `removed_to` no row is tolerated, because clean-up may have removed the later events of its key.
fn is_old_number(number: i64, sequence: &Sequence, taken: i64, removed_to: Option<i64>) -> bool {
    if sequence.increment < 0 || has_restarted(sequence, taken) {
        return false;
    }
    // Each session reserves this many numbers at once.
    let reserved = sequence.increment.saturating_mul(sequence.cache);
    let far_below = taken.saturating_sub(reserved.saturating_mul(TOLERATED_NUMBERS));
    number <= far_below || removed_to.is_some_and(|removed| number <= removed.min(taken))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_is_old_far_below_the_mark_or_among_removed_rows() {
        for (number, cache, last, removed_to, is_old) in [
            (1, 1, 5010, None, true),
            (4990, 1, 5010, None, false),
            (4990, 1, 5010, Some(4995), true),
            (5001, 1, 5010, Some(5005), false),
            // A connection has kept its cached numbers.
            (1, 50, 5050, None, false),
            // The numbers began again.
            (1, 1, 10, Some(4995), false),
        ] {
            let sequence = Sequence {
                oid: 1,
                name: "s".into(),
                increment: 1,
                cache,
                is_readable: true,
                last: Some(last),
            };
            let found = is_old_number(number, &sequence, 5000, removed_to);
            assert_eq!(found, is_old, "{number}, {sequence:?}, {removed_to:?}");
        }
    }
}
