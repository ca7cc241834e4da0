//! Rows from before the slot or their partition's attachment, in a table of which clean-up has removed newer ones.
//! Such a row that is published comes without the later events of its key, and stays the last record.

use std::time::Duration;

use jiff::Timestamp;
use tokio_postgres::{Row, types::Type};

use super::{
    read::{self, Direction},
    reader::Reader,
    rewritten::{exists, is_at_most},
    sequence_gaps::OF_COLUMN,
};
use crate::{
    core::record::column_types::{TIMESTAMP, TIMESTAMPTZ},
    postgres::client::{error::explain, quote::literal},
};

/// A table whose requested rows may begin with such a row.
#[derive(Clone, Debug)]
pub struct OldRows {
    pub table: String,
    /// Selects these rows, as SQL. `None`: values of `order_by` cannot show that there are any.
    pub condition: Option<String>,
}

/// As SQL, with the table in `$1` and its column `order_by` in `$2`: for each partition that was attached with rows, their highest
/// value. A restore changes the OIDs, so a record counts unless it is known to be of another table.
pub(super) const ATTACHED: &str = "SELECT r.partition, r.above, r.xmin AS recorded_by FROM walpost.covered_partition r
    WHERE r.since_xid <> '0' AND r.above <> '' AND r.order_by = $2
      AND EXISTS (SELECT FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
        WHERE n.nspname || '.' || c.relname = $1 AND c.relkind = 'p'
          AND (c.oid IN (SELECT relid FROM pg_catalog.pg_partition_ancestors(r.partition))
            OR NOT EXISTS (SELECT FROM pg_catalog.pg_class WHERE oid = r.partition AND relispartition)))";

/// Returns whether clean-up has removed rows of the table.
pub async fn has_removed_rows(reader: &Reader) -> anyhow::Result<bool> {
    let name = literal(&reader.table().name.to_string());
    let text = format!("SELECT FROM walpost.cleanup WHERE outbox = {name} AND removed_rows > 0");
    let rows = reader.client().query_typed(&text, &[]).await;
    Ok(!rows.map_err(explain)?.is_empty())
}

/// Returns whether the time of each row is later than clean-up's last removal. Then no removed event is newer than any of them.
pub async fn are_newer_than_removed(reader: &Reader) -> anyhow::Result<bool> {
    let table = reader.table();
    let text = "SELECT pg_catalog.to_json(last_at) #>> '{}' AS at FROM walpost.cleanup WHERE outbox = $1 AND last_at IS NOT NULL";
    let Some(row) = query(reader, "", text).await?.pop() else {
        return Ok(false);
    };
    let Ok(is_newer) = table.since_time(row.try_get::<_, &str>("at")?.parse()?) else {
        return Ok(false);
    };
    let older = table.events(&format!("({is_newer}) IS NOT TRUE"));
    Ok(!exists(reader, &older).await?)
}

/// Judges the rows from the value `first` of `order_by` on. `keep`: how long clean-up leaves a row.
///
/// Clean-up leaves the rows from before any of the table's slots. Without a number that shows what it has
/// removed, the other slots count only for one that has no record. Without any record, as after
/// `uninstall`, each row may be from before the slot.
pub async fn judge(
    reader: &Reader,
    slot: &str,
    keep: Duration,
    first: &str,
) -> anyhow::Result<Option<OldRows>> {
    let is_time = [TIMESTAMP, TIMESTAMPTZ].contains(&reader.order_by().type_oid);
    let removed = if is_time {
        format!("c.last_at - interval '{} milliseconds'", keep.as_millis())
    } else {
        format!("CASE WHEN {OF_COLUMN} THEN c.removed_to END")
    };
    let text = format!(
        "SELECT DISTINCT CASE WHEN v.order_by = $2 THEN v.above END, ({removed})::text
         FROM walpost.cleanup c LEFT JOIN walpost.covered v ON v.outbox = c.outbox
           AND (v.slot = $3 OR c.removed_to IS NOT NULL OR NOT EXISTS (SELECT FROM walpost.covered WHERE outbox = $1 AND slot = $3))
         WHERE c.outbox = $1 AND c.removed_rows > 0 AND v.since_xid IS DISTINCT FROM '0' AND v.above IS DISTINCT FROM ''
         UNION SELECT p.above, ({removed})::text FROM walpost.cleanup c, ({ATTACHED}) p WHERE c.outbox = $1 AND c.removed_rows > 0"
    );
    let (table, n) = (reader.table().name.to_string(), reader.order_by().quoted());
    let first = format!("{n} = {}", literal(first));
    'slots: for row in query(reader, slot, &text).await? {
        let (above, removed): (Option<&str>, Option<&str>) = (row.try_get(0)?, row.try_get(1)?);
        let mut parts = Vec::new();
        for bound in above.into_iter().chain(removed) {
            if !is_at_most(reader, &first, bound).await? {
                continue 'slots;
            }
            parts.push(format!("{n} <= {}", literal(bound)));
        }
        let condition = removed.map(|_| parts.join(" AND "));
        return Ok(Some(OldRows { table, condition }));
    }
    Ok(None)
}

/// Returns the time of the first row after those from before the slot and those that clean-up has
/// removed. A backfill from that time includes all later rows, whatever their times.
/// It is the latest possible time without such a row, and `None` if the row has no time.
pub async fn first_time_after(reader: &Reader, slot: &str) -> anyhow::Result<Option<Timestamp>> {
    let (table, n) = (reader.table(), reader.order_by().quoted());
    let Some(Ok(time)) = table.time_column.as_ref().map(|name| table.time(name)) else {
        return Ok(None);
    };
    let bounds = format!("SELECT above FROM walpost.covered WHERE outbox = $1 AND order_by = $2 AND slot = $3 AND above <> ''
        UNION SELECT removed_to::text FROM walpost.cleanup WHERE outbox = $1 AND order_by = $2 AND removed_to IS NOT NULL
        UNION SELECT above FROM ({ATTACHED}) p");
    let mut is_later = "true".to_owned();
    for row in query(reader, slot, &bounds).await? {
        is_later += &format!(" AND {n} > {}", literal(row.try_get(0)?));
    }
    let statement = |events: &str| {
        format!(
            "SELECT pg_catalog.count(*) = 0, pg_catalog.to_json(pg_catalog.min(t)) #>> '{{}}'
         FROM (SELECT {n}, {time} FROM {} WHERE {events} ORDER BY 1 LIMIT 1) r (n, t)",
            table.source(),
        )
    };
    let row = &read::sample(reader, &is_later, Direction::Up, statement).await?[0];
    let (is_empty, time): (bool, Option<&str>) = (row.try_get(0)?, row.try_get(1)?);
    let time = time.and_then(|time| time.parse().ok());
    Ok(time.or(is_empty.then_some(Timestamp::MAX)))
}

/// Queries the bookkeeping with the table in `$1`, its column `order_by` in `$2`, and the slot in `$3`.
pub(super) async fn query(reader: &Reader, slot: &str, text: &str) -> anyhow::Result<Vec<Row>> {
    let name = reader.table().name.to_string();
    let values = [name.as_str(), &reader.order_by().name, slot];
    let values = values.each_ref().map(|value| (value as _, Type::TEXT));
    let rows = reader.client().query_typed(text, &values).await;
    rows.map_err(explain)
}
