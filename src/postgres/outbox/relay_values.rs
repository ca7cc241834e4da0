//! Reads the columns in which a polling relay may keep the state of each row.

use super::{
    contents::{read, sample_of},
    reader::Reader,
};
use crate::postgres::client::{predicate::Predicate, quote::ident};

/// A relay has few states, and their names are short.
const MOST_VALUES: usize = 20;
const MOST_CHARACTERS: usize = 40;

/// The sample has this many of the table's first rows.
const FIRST_ROWS: usize = 1000;

/// The rows that have one value in a column.
pub struct ValueCount {
    pub value: Option<String>,
    pub rows: u64,
}

fn as_text(column: &str) -> String {
    format!(
        "pg_catalog.left({}::text, {MOST_CHARACTERS}) COLLATE \"C\"",
        ident(column)
    )
}

/// Returns the values that a column has in a sample, without NULL. The sample also has the table's first rows,
/// because all of the newest ones may be unsent.
pub async fn sample(reader: &Reader, column: &str) -> anyhow::Result<Vec<String>> {
    let value = format!("{} AS value", as_text(column));
    let query = format!(
        "SELECT value FROM (({}) UNION (SELECT {value} FROM {} LIMIT {FIRST_ROWS})) AS sample
         WHERE value IS NOT NULL ORDER BY value LIMIT {MOST_VALUES}",
        sample_of(reader, &value),
        reader.table().source()
    );
    let rows = read(reader, &query).await?;
    rows.iter().map(|row| Ok(row.try_get("value")?)).collect()
}

/// Counts all events that meet `condition`, by their value of `column` if one is given. The largest group comes first.
/// Without an index it reads the whole table, and so fails if that takes longer than [`read`] allows.
pub async fn count(
    reader: &Reader,
    condition: &str,
    column: Option<&str>,
) -> anyhow::Result<(u64, Vec<ValueCount>)> {
    let table = reader.table();
    let query = format!(
        "SELECT {} AS value, pg_catalog.count(*) AS rows, (pg_catalog.sum(pg_catalog.count(*)) OVER ())::int8 AS total
         FROM {} WHERE {} GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT {MOST_VALUES}",
        column.map_or("NULL::text".into(), as_text),
        table.source(),
        table.events_among(Predicate::sql(condition))
    );
    let mut total = 0;
    let mut counts = Vec::new();
    for row in read(reader, &query).await? {
        total = row.try_get::<_, i64>("total")?.try_into()?;
        counts.push(ValueCount {
            value: row.try_get("value")?,
            rows: row.try_get::<_, i64>("rows")?.try_into()?,
        });
    }
    Ok((total, counts))
}
