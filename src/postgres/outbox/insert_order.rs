//! Compares the order in which a transaction has inserted a key's events with the order that their rows state.
//!
//! System column `xmin` is a row's transaction, and `cmin` numbers that transaction's statements. An UPDATE
//! replaces both, and a DELETE that has not committed replaces `cmin`, so only untouched rows are evidence. The
//! physical order of one statement's rows need not be that of their insertion, so only a sequence can order those.

use super::{
    contents::{read, sample_of},
    reader::Reader,
};
use crate::postgres::client::quote::ident;

/// No column tells whether a row was updated, but the statistics tell whether few of its table's were.
const IS_SELDOM_UPDATED: &str = "10 * pg_catalog.pg_stat_get_tuples_updated(tableoid) <= pg_catalog.pg_stat_get_tuples_inserted(tableoid)";

/// Counts the sampled events that were inserted after one with a higher value of `column`, in the same transaction
/// and with the same values of `key`.
///
/// `serial` is a column that a sequence fills. Without one, the rows of one statement are not compared.
/// `unsent` is the SQL condition for the rows that a relay or walpost has not marked, if one of them marks rows.
pub async fn count_late_inserts(
    reader: &Reader,
    column: &str,
    key: &[&str],
    serial: Option<&str>,
    unsent: Option<&str>,
) -> anyhow::Result<u64> {
    let as_text = |name: &&str| format!("{}::text COLLATE \"C\"", reader.table().value("", name));
    let key = Vec::from_iter(key.iter().map(as_text)).join(", ");
    let expressions = format!(
        "xmin::text::int8 AS writer, cmin::text::int8 AS command, {} AS serial, ARRAY[{key}] AS sampled_key, {} AS stated,
         xmax::text = '0' AND ({}) AS is_untouched",
        serial.map_or("0".into(), ident),
        ident(column),
        unsent.unwrap_or(IS_SELDOM_UPDATED)
    );
    let query = format!(
        "SELECT pg_catalog.count(*) AS late FROM (
           SELECT stated < pg_catalog.max(stated) OVER (PARTITION BY writer, sampled_key ORDER BY command, serial
               GROUPS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) AS is_late
           FROM ({}) AS sample WHERE is_untouched AND pg_catalog.array_position(sampled_key, NULL) IS NULL) AS events
         WHERE is_late",
        sample_of(reader, &expressions)
    );
    let rows = read(reader, &query).await?;
    Ok(rows[0].try_get::<_, i64>("late")?.try_into()?)
}
