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

use super::records::{self, EarlierRows};
use crate::postgres::{
    client::{
        predicate::{Predicate, predicate},
        quote::literal,
    },
    outbox::{read, reader::Reader},
    slot::horizon,
};

/// A table whose backfill may begin with a row from before the slot, after clean-up has removed newer ones.
#[derive(Clone, Debug)]
pub struct OldRows {
    pub table: String,
    /// The SQL condition for these rows, by which the operator can remove them. `None`: the highest removed value of `order_by` is
    /// not known, so there may be no such row.
    pub condition: Option<String>,
}

/// Checks whether the row with the value `first` of `order_by` is older than both the slot and a removed row. What is not known
/// counts as true.
///
/// `keep` is how long clean-up leaves a row. If `order_by` is a time, the highest removed value follows from it.
pub async fn find_old_rows(
    reader: &Reader,
    slot: &str,
    keep: Duration,
    first: &str,
) -> anyhow::Result<Option<OldRows>> {
    let order_by = reader.order_by().quoted();
    let up_to = |highest: &String| format!("{order_by} <= {}", literal(highest));
    // There is one of these for the table, and one for each partition that was attached with rows. Each has the highest value of
    // the rows that were there before, and the highest value that clean-up has removed.
    for removal in records::removals(reader, slot, keep).await? {
        let is_before_slot = match &removal.earlier_rows {
            EarlierRows::None => continue,
            EarlierRows::UpTo(highest) => Some(up_to(highest)),
            EarlierRows::Unknown => None,
        };
        let is_below_removed_row = removal.removed_to.as_ref().map(up_to);
        let table = reader.table().name.to_string();
        let is_old = match (is_before_slot, is_below_removed_row) {
            (Some(one), Some(other)) => format!("{one} AND {other}"),
            (Some(only), None) | (None, Some(only)) => only,
            (None, None) => {
                return Ok(Some(OldRows {
                    table,
                    condition: None,
                }));
            }
        };
        let is_first = reader.order_by().compared("=", first);
        if read::has_row(reader, is_first.and(Predicate::sql(&is_old))).await? {
            let condition = removal.removed_to.is_some().then_some(is_old);
            return Ok(Some(OldRows { table, condition }));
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
    let is_older = table.events_among(predicate!("{is_newer} IS NOT TRUE"));
    Ok(!read::has_row(reader, is_older).await?)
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
    let is_row = table.events_among(reader.order_by().compared("=", value));
    let text = format!(
        "SELECT EXISTS (SELECT FROM {} WHERE {is_row} AND NOT {}) AS is_older",
        table.source(),
        horizon::written_since(xid)
    );
    Ok(reader.read_one(&text).await?.try_get("is_older")?)
}
