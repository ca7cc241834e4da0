//! Keeps a backfill from publishing rows that are older than the slot, after clean-up has removed newer ones.
//!
//! The slot never had the rows that a table held before `init`, or a partition before it was attached. Clean-up leaves
//! those rows. If a backfill published one, the later events of its key would not follow, because they are removed.
//!
//! # Example
//!
//! Rows 1 to 3 were there before `init`. Rows 4 to 9 were published, and clean-up has removed 4 to 7. A backfill of all
//! rows would publish row 2, and not row 5 of the same key. So row 2 would stay that key's last record.

use std::time::Duration;

use jiff::Timestamp;

use super::records::{self, EarlierRows};
use crate::postgres::{
    client::quote::literal,
    outbox::{
        column,
        read::{self, Direction},
        reader::Reader,
    },
    slot::horizon,
};

/// A table whose backfill may begin with a row from before the slot, after clean-up has removed newer ones.
#[derive(Clone, Debug)]
pub struct OldRows {
    pub table: String,
    /// The SQL condition for these rows. `None`: the values of `order_by` cannot show whether there are any.
    pub condition: Option<String>,
}

/// Checks whether the row with the value `first` of `order_by` is older than both the slot and a removed row. An unknown
/// bound counts as met. `keep`: how long clean-up leaves a row.
pub async fn find_old_rows(
    reader: &Reader,
    slot: &str,
    keep: Duration,
    first: &str,
) -> anyhow::Result<Option<OldRows>> {
    let order_by = reader.order_by().quoted();
    for removal in records::removals(reader, slot, keep).await? {
        let mut bounds = match &removal.earlier_rows {
            EarlierRows::None => continue,
            EarlierRows::UpTo(highest) => vec![highest],
            EarlierRows::Unknown => Vec::new(),
        };
        bounds.extend(&removal.removed_to);
        let conditions = Vec::from_iter(
            bounds
                .iter()
                .map(|bound| format!("{order_by} <= {}", literal(bound))),
        );
        let is_old = conditions.join(" AND ");
        let is_first_old = format!("{order_by} = {} AND {is_old}", literal(first));
        if bounds.is_empty() || read::has_row(reader, &is_first_old).await? {
            return Ok(Some(OldRows {
                table: reader.table().name.to_string(),
                condition: removal.removed_to.is_some().then_some(is_old),
            }));
        }
    }
    Ok(None)
}

/// Returns whether each row's time is later than clean-up's last removal. No removed event is then newer than any row.
pub async fn are_all_newer_than_removed(reader: &Reader) -> anyhow::Result<bool> {
    let table = reader.table();
    let last_removal = records::last_removal(reader).await?;
    let Some(Ok(is_newer)) = last_removal.map(|time| table.since_time(time)) else {
        return Ok(false);
    };
    let is_older = table.events(&format!("({is_newer}) IS NOT TRUE"));
    Ok(!read::has_row(reader, &is_older).await?)
}

/// Returns whether the row with this value of `order_by` was written before the slot published a table of this name.
pub async fn was_written_before_slot(
    reader: &Reader,
    slot: &str,
    value: &str,
) -> anyhow::Result<bool> {
    let Some(xid) = records::first_covered_transaction(reader, slot).await? else {
        return Ok(false);
    };
    let table = reader.table();
    let is_row = table.events(&format!(
        "{} = {}",
        reader.order_by().quoted(),
        literal(value)
    ));
    let text = format!(
        "SELECT EXISTS (SELECT FROM {} WHERE {is_row} AND NOT {}) AS is_older",
        table.source(),
        horizon::written_since(xid)
    );
    Ok(reader.read_one(&text).await?.try_get("is_older")?)
}

/// Returns the latest time from which a backfill includes every row that may be unpublished, even a backdated one.
///
/// That is the time of the first row that sorts after the rows from before the slot, and after the removed ones. A backfill
/// from that time begins at or before that row, so it includes all later rows, whatever their times.
///
/// Without such a row any time will do, so this returns the latest possible one. `None`: the row has no time.
pub async fn latest_safe_start_time(
    reader: &Reader,
    slot: &str,
) -> anyhow::Result<Option<Timestamp>> {
    time_of_first_row_after(reader, &records::bounds_of_old_rows(reader, slot).await?).await
}

/// Returns the latest time from which a backfill includes every row that took its number after transaction `xid` began to write,
/// even a backdated one. `None`: `order_by` has no ascending sequence, its number from then is unknown, or that row has no time.
pub async fn latest_start_time_by_number(
    reader: &Reader,
    slot: &str,
    xid: u64,
) -> anyhow::Result<Option<Timestamp>> {
    let sequence = column::facts(reader, &reader.order_by().name)
        .await?
        .sequence;
    let Some(sequence) = sequence.filter(|sequence| sequence.increment > 0) else {
        return Ok(None);
    };
    let mut bounds = records::bounds_of_old_rows(reader, slot).await?;
    // Without a horizon from before that transaction, any row of the slot's time may be one of its rows.
    if let Some(earlier) = horizon::written_before(reader.client(), xid).await? {
        let Some(number) = earlier.number(sequence.oid) else {
            return Ok(None);
        };
        bounds.push(number.to_string());
    }
    time_of_first_row_after(reader, &bounds).await
}

/// Returns the time of the first row whose `order_by` is above all `bounds`, or the latest possible time if there is no such row.
async fn time_of_first_row_after(
    reader: &Reader,
    bounds: &[String],
) -> anyhow::Result<Option<Timestamp>> {
    let table = reader.table();
    let order_by = reader.order_by().quoted();
    let Some(Ok(time)) = table.time_column.as_ref().map(|name| table.time(name)) else {
        return Ok(None);
    };
    let mut is_later = "true".to_owned();
    for bound in bounds {
        is_later += &format!(" AND {order_by} > {}", literal(bound));
    }
    let statement = |events: &str| {
        format!(
            "SELECT pg_catalog.count(*) = 0 AS is_empty, pg_catalog.to_json(pg_catalog.min(t)) #>> '{{}}' AS time
             FROM (SELECT {order_by}, {time} FROM {} WHERE {events} ORDER BY 1 LIMIT 1) r (n, t)",
            table.source(),
        )
    };
    let row = &read::sample(reader, &is_later, Direction::Up, statement).await?[0];
    if row.try_get("is_empty")? {
        return Ok(Some(Timestamp::MAX));
    }
    let time: Option<&str> = row.try_get("time")?;
    // PostgreSQL also has the times `infinity` and `-infinity`.
    Ok(time.and_then(|time| time.parse().ok()))
}
