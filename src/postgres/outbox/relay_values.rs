//! Reads the columns in which a polling relay may keep the state of each row.

use anyhow::ensure;
use tokio_postgres::Row;

use super::{
    contents::{read, sample_of},
    reader::Reader,
    table::Order,
};
use crate::postgres::client::{predicate::Predicate, quote::ident};

/// A relay has few states, and their names are short.
const MOST_VALUES: usize = 20;
const MOST_CHARACTERS: usize = 40;

/// The sample has this many of the table's first rows.
const FIRST_ROWS: usize = 1000;

/// A count of all rows is given up after this many milliseconds, which is before `check` stops waiting for it.
const COUNT_WITHIN: u32 = 8000;

/// Rows in more groups than this are not counted.
const MOST_GROUPS: usize = 40;

/// What to group the rows by. Of the SQL conditions after `status`, one that is absent is false of every row.
#[derive(Default)]
pub struct Grouping<'a> {
    /// The condition for the rows that are events, in all shards. A proposed mapping can have another one than the reader's.
    pub events: Option<&'a str>,
    /// A column.
    pub status: Option<&'a str>,
    pub is_flagged: Option<String>,
    pub has_time: Option<String>,
    pub has_zero_time: Option<String>,
    pub has_error: Option<String>,
    pub is_withdrawn: Option<String>,
    pub has_zero_withdrawal: Option<String>,
    pub is_unsent: Option<String>,
    /// The columns whose values are counted in each group.
    pub counted: Vec<&'a str>,
}

/// The events that are equal in all parts of a [`Grouping`].
#[derive(Clone, Debug, Default)]
pub struct Group {
    pub rows: u64,
    pub status: Option<String>,
    pub is_flagged: bool,
    pub has_time: bool,
    pub has_zero_time: bool,
    pub has_error: bool,
    pub is_withdrawn: bool,
    pub has_zero_withdrawal: bool,
    pub is_unsent: bool,
    /// For each counted column, the number of rows that have a value.
    pub filled: Vec<u64>,
}

/// Which rows are grouped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    Table,
    /// The first and the newest ones.
    Sample,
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

/// Groups the events, the largest group first. It fails if that takes too long, or if there are too many groups.
pub async fn group(
    reader: &Reader,
    by: &Grouping<'_>,
    extent: Extent,
) -> anyhow::Result<Vec<Group>> {
    let conditions = [
        ("is_flagged", &by.is_flagged),
        ("has_time", &by.has_time),
        ("has_zero_time", &by.has_zero_time),
        ("has_error", &by.has_error),
        ("is_withdrawn", &by.is_withdrawn),
        ("has_zero_withdrawal", &by.has_zero_withdrawal),
        ("is_unsent", &by.is_unsent),
    ];
    let status = by.status.map_or("NULL::text".into(), as_text);
    // The row's place keeps UNION from merging different rows.
    let mut list = format!("tableoid, ctid, {status} AS status");
    let mut keys = "status".to_owned();
    for (name, condition) in conditions {
        let condition = condition.as_deref().unwrap_or("false");
        list += &format!(", ({condition}) IS TRUE AS {name}");
        keys += &format!(", {name}");
    }
    let mut counts = Vec::new();
    for (n, column) in by.counted.iter().enumerate() {
        list += &format!(", {} IS NOT NULL AS has_{n}", ident(column));
        counts.push(format!("pg_catalog.count(*) FILTER (WHERE has_{n})"));
    }
    let (source, events) = (reader.table().source(), Predicate::optional(by.events));
    let all = format!("SELECT {list} FROM {source} WHERE {events}");
    let rows = match extent {
        Extent::Table => all,
        Extent::Sample => format!(
            "({all} {} LIMIT {FIRST_ROWS}) UNION ({all} LIMIT {FIRST_ROWS})",
            newest_first(reader)
        ),
    };
    let query = format!(
        "SELECT {keys}, pg_catalog.count(*) AS rows, ARRAY[{}]::int8[] AS filled
         FROM ({rows}) AS r GROUP BY {keys} ORDER BY rows DESC, {keys} LIMIT {MOST_GROUPS} + 1",
        counts.join(", ")
    );
    let rows = match extent {
        Extent::Table => {
            let limit = format!("SET LOCAL statement_timeout = {COUNT_WITHIN}");
            reader.query(&limit, &query).await?
        }
        Extent::Sample => read(reader, &query).await?,
    };
    ensure!(rows.len() <= MOST_GROUPS, "the rows have too many states");
    rows.iter().map(group_of).collect()
}

/// Returns the clause that sorts the newest rows first, if an index serves it. The column needs its table, because the
/// result has columns of its own.
fn newest_first(reader: &Reader) -> String {
    let table = reader.table();
    match reader.order() {
        Order::Indexed => format!(
            "ORDER BY {}.{} DESC",
            table.quoted(),
            table.order_by.quoted()
        ),
        Order::None | Order::There => String::new(),
    }
}

fn group_of(row: &Row) -> anyhow::Result<Group> {
    let filled: Vec<i64> = row.try_get("filled")?;
    Ok(Group {
        rows: row.try_get::<_, i64>("rows")?.unsigned_abs(),
        status: row.try_get("status")?,
        is_flagged: row.try_get("is_flagged")?,
        has_time: row.try_get("has_time")?,
        has_zero_time: row.try_get("has_zero_time")?,
        has_error: row.try_get("has_error")?,
        is_withdrawn: row.try_get("is_withdrawn")?,
        has_zero_withdrawal: row.try_get("has_zero_withdrawal")?,
        is_unsent: row.try_get("is_unsent")?,
        filled: filled.into_iter().map(i64::unsigned_abs).collect(),
    })
}

/// Returns the median of a number in some of the events that meet `condition`. Both are SQL.
pub async fn median(reader: &Reader, number: &str, condition: &str) -> anyhow::Result<Option<f64>> {
    let table = reader.table();
    let query = format!(
        "SELECT pg_catalog.percentile_disc(0.5) WITHIN GROUP (ORDER BY number) AS median
         FROM (SELECT ({number})::float8 AS number FROM {} WHERE {} LIMIT {FIRST_ROWS}) AS sample",
        table.source(),
        table.events_among(Predicate::sql(condition))
    );
    let rows = read(reader, &query).await?;
    Ok(rows
        .first()
        .map(|row| row.try_get("median"))
        .transpose()?
        .flatten())
}
