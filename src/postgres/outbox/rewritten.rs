//! Detects a row whose transaction is newer than its event.
//!
//! An UPDATE, `ALTER COLUMN … TYPE` or pg_repack gives rows a new `xmin`, so they look unpublished
//! beside any horizon. Their value of `order_by` and their time stay. These are only evidence (an
//! application may insert a low number late), so the caller asks the operator and skips nothing.

use jiff::SignedDuration;
use tokio_postgres::error::SqlState;

use crate::postgres::{
    client::quote::{ident, literal},
    outbox::{
        column::{self, Sequence},
        old_rows,
        read::{self, Direction, ReadError, Scope, Walk},
        reader::Reader,
        sequence_gaps::removed_to,
    },
    slot::{
        backfill::BackfillStart,
        horizon::{self, Horizon},
    },
};

/// An application may take a number well before it inserts the row, and may backdate an event.
/// Repeating up to this many published rows is cheaper than a question.
const TOLERATED_ROWS: i64 = read::SAMPLE_ROWS as i64;

/// More than the offset of any time zone, which a column without one hides.
const TOLERATED_AGE: SignedDuration = SignedDuration::from_hours(24);

/// Whether a backfill would begin at the row with the value `first` of `order_by` only because that row was written again.
pub async fn begins_at_rewritten(
    reader: &Reader,
    slot: &str,
    since: BackfillStart,
    first: &str,
) -> anyhow::Result<bool> {
    let Some(xid) = since.transaction else {
        return Ok(false);
    };
    if let Some(time) = since.time {
        let (n, has_time) = (reader.order_by().quoted(), reader.table().since_time(time)?);
        let row = format!("{n} = {} AND {has_time}", literal(first));
        if exists(reader, &reader.table().events(&row)).await? {
            return Ok(false);
        }
    }
    is_rewritten(reader, slot, first, xid).await
}

/// Whether the row with this value of `order_by`, which transaction `xid` or a later one wrote, existed before the transaction
/// in its `xmin`.
pub async fn is_rewritten(
    reader: &Reader,
    slot: &str,
    value: &str,
    xid: u64,
) -> anyhow::Result<bool> {
    let row = reader.table().events(&format!(
        "{} = {}",
        reader.order_by().quoted(),
        literal(value)
    ));
    let text = format!(
        "SELECT pg_catalog.max({}) FROM {} WHERE {row} AND {}",
        horizon::writer("xmin"),
        reader.table().source(),
        horizon::is_recent(xid)
    );
    let Some(writer) = reader.read_one(&text).await?.try_get::<_, Option<i64>>(0)? else {
        return Ok(false);
    };
    let sequence = column::facts(reader, &reader.order_by().name)
        .await?
        .sequence;
    for (rows, column, above) in left_out_up_to(reader, slot, writer).await? {
        let is_void = column == reader.order_by().name
            && above
                .parse()
                .is_ok_and(|above| has_restarted(sequence.as_ref(), above));
        let is_left_out = format!(
            "{row} AND {rows} AND ({} > {}) IS NOT TRUE",
            ident(&column),
            literal(&above)
        );
        if !is_void && exists(reader, &is_left_out).await? {
            return Ok(true);
        }
    }
    let Some(earlier) = horizon::written_before(reader.client(), writer.cast_unsigned()).await?
    else {
        return Ok(false);
    };
    let taken = sequence.as_ref().and_then(|s| earlier.number(s.oid));
    match (sequence, taken, value.parse()) {
        (Some(sequence), Some(taken), Ok(number)) => {
            let removed_to = removed_to(reader).await?;
            Ok(is_old_number(number, &sequence, taken, removed_to))
        }
        _ => begins_old_events(reader, value, &earlier).await,
    }
}

/// Returns what was noted before this transaction of the rows from before the slot, and of those of each attached partition: the SQL
/// condition for the table or partition, the column that was `order_by`, and its highest value. Filling a new `order_by` is a usual
/// cause of rewritten rows.
async fn left_out_up_to(
    reader: &Reader,
    slot: &str,
    writer: i64,
) -> anyhow::Result<Vec<(String, String, String)>> {
    let text = format!(
        "SELECT * FROM (
           SELECT 'true' AS rows, coalesce(order_by, $2) AS name, above, xmin AS recorded_by FROM walpost.covered
           WHERE outbox = $1 AND slot = $3 AND above <> ''
           UNION ALL SELECT 'tableoid = ' || partition, $2, above, recorded_by FROM ({}) p) noted
         WHERE {} < {writer}",
        old_rows::ATTACHED,
        horizon::writer("recorded_by")
    );
    let rows = old_rows::query(reader, slot, &text).await?;
    rows.iter()
        .map(|row| {
            Ok((
                row.try_get("rows")?,
                row.try_get("name")?,
                row.try_get("above")?,
            ))
        })
        .collect()
}

pub(super) async fn is_at_most(reader: &Reader, row: &str, bound: &str) -> anyhow::Result<bool> {
    let n = reader.order_by().quoted();
    exists(reader, &format!("{row} AND {n} <= {}", literal(bound))).await
}

pub(super) async fn exists(reader: &Reader, row: &str) -> anyhow::Result<bool> {
    match Walk::to_the_end(reader, Scope::all(row.into(), true))
        .any()
        .await
    {
        // A data exception: the bound was noted for another column, of another type.
        Err(ReadError::Sql(error)) if error.code().is_some_and(|c| c.code().starts_with("22")) => {
            Ok(false)
        }
        Err(ReadError::Sql(error)) if error.code() == Some(&SqlState::UNDEFINED_COLUMN) => {
            Ok(false)
        }
        has_rows => Ok(has_rows?),
    }
}

/// Whether many rows from this value on all have a time long before the horizon.
async fn begins_old_events(
    reader: &Reader,
    value: &str,
    horizon: &Horizon,
) -> anyhow::Result<bool> {
    let Ok(is_new) = reader.table().since_time(horizon.at - TOLERATED_AGE) else {
        return Ok(false);
    };
    let (n, source, value) = (
        reader.order_by().quoted(),
        reader.table().source(),
        literal(value),
    );
    let statement = |events: &str| {
        format!(
        "SELECT pg_catalog.count(*) FILTER (WHERE NOT is_new) = {TOLERATED_ROWS}
         FROM (SELECT {n}, {is_new} FROM {source} WHERE {events} ORDER BY 1 LIMIT {TOLERATED_ROWS}) AS r (n, is_new)"
    )
    };
    let rows = read::sample(reader, &format!("{n} >= {value}"), Direction::Up, statement).await?;
    Ok(rows[0].try_get(0)?)
}

/// Whether the sequence is below a number that it had reached, as after `RESTART IDENTITY`.
fn has_restarted(sequence: Option<&Sequence>, reached: i64) -> bool {
    sequence
        .and_then(|s| s.last)
        .is_some_and(|last| last < reached)
}

/// `taken`: the sequence's last number before the row's transaction began. Below `removed_to` even
/// one row does harm, because the later events of its key may be gone from the table.
fn is_old_number(number: i64, sequence: &Sequence, taken: i64, removed_to: Option<i64>) -> bool {
    if sequence.increment < 0 || has_restarted(Some(sequence), taken) {
        return false;
    }
    let pool = sequence.increment.saturating_mul(sequence.cache);
    let far_below = taken.saturating_sub(pool.saturating_mul(TOLERATED_ROWS));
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
