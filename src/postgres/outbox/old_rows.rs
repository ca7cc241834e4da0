//! Rows from before the slot, in a table of which clean-up has removed newer ones. Such a row that is
//! published comes without the later events of its key, and stays the last record.

use std::time::Duration;

use tokio_postgres::types::Type;

use super::{ranges::Start, reader::Reader, rewritten::is_at_most, sequence_gaps::OF_COLUMN};
use crate::{
    core::record::column_types::{TIMESTAMP, TIMESTAMPTZ},
    postgres::client::{error::explain, quote::literal},
};

/// A table whose requested rows may begin with such a row.
#[derive(Clone, Debug)]
pub struct OldRows {
    pub table: String,
    /// Values of `order_by` show that they do.
    pub is_certain: bool,
}

/// The values of `order_by` that both hold of such a row, as far as they are known.
pub struct Bounds {
    /// The highest one when the slot began.
    before_slot: Option<String>,
    /// The highest one that clean-up can have removed.
    removed: Option<String>,
}

/// Returns `None` if the table has no such rows. `uninstall` deletes the record of where the slot
/// began, so then each table with removed rows counts. `keep`: how long clean-up leaves a row.
pub async fn bounds(reader: &Reader, slot: &str, keep: Duration) -> anyhow::Result<Option<Bounds>> {
    let is_time = [TIMESTAMP, TIMESTAMPTZ].contains(&reader.order_by().type_oid);
    let removed = if is_time {
        format!("c.last_at - interval '{} milliseconds'", keep.as_millis())
    } else {
        format!("CASE WHEN {OF_COLUMN} THEN c.removed_to END")
    };
    let text = format!(
        "SELECT CASE WHEN v.order_by = $2 THEN v.above END, ({removed})::text
         FROM walpost.cleanup c LEFT JOIN walpost.covered v ON v.outbox = c.outbox AND v.slot = $3
         WHERE c.outbox = $1 AND c.removed_rows > 0 AND v.since_xid IS DISTINCT FROM '0' AND v.above IS DISTINCT FROM ''"
    );
    let name = reader.table().name.to_string();
    let values = [name.as_str(), &reader.order_by().name, slot];
    let values = values.each_ref().map(|value| (value as _, Type::TEXT));
    let rows = reader.client().query_typed(&text, &values).await;
    let Some(row) = rows.map_err(explain)?.pop() else {
        return Ok(None);
    };
    Ok(Some(Bounds {
        before_slot: row.try_get(0)?,
        removed: row.try_get(1)?,
    }))
}

/// Judges the rows from `start` on.
pub async fn judge(
    reader: &Reader,
    bounds: &Bounds,
    start: &Start,
) -> anyhow::Result<Option<OldRows>> {
    let Start::At(first) = start else {
        return Ok(None);
    };
    let row = format!("{} = {}", reader.order_by().quoted(), literal(first));
    for bound in [&bounds.before_slot, &bounds.removed].into_iter().flatten() {
        if !is_at_most(reader, &row, bound).await? {
            return Ok(None);
        }
    }
    Ok(Some(OldRows {
        table: reader.table().name.to_string(),
        is_certain: bounds.removed.is_some(),
    }))
}
