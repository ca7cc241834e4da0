//! Sequence gaps: numbers of `order_by` that no row has. They indicate deleted rows.

use tokio_postgres::types::Type;

use crate::{
    core::record::column_types::{INT2, INT4, INT8},
    postgres::{
        client::{error::explain, quote::ident},
        outbox::{
            column::{self, Sequence},
            extent::extend_down,
            ranges::Start,
            read::{Scope, Walk},
            reader::Reader,
            search::FoundRows,
        },
        slot::horizon::Horizon,
    },
};

/// This many of the ranges are named.
const NAMED: usize = 20;

/// The search's ranges grow over these rows. After a long gap it thus looks further below the horizon.
const SEARCHED_ABOVE_HORIZON: i64 = 50_000;

/// As SQL: the values in row `c` of our bookkeeping are of the column in `$2`, or of an unknown one.
/// Version 1 of the schema does not record the column.
pub(super) const OF_COLUMN: &str = "coalesce(pg_catalog.to_jsonb(c) ->> 'order_by', $2) = $2";

/// Numbers without a row among those that were taken since a horizon. A deleted row leaves one, and so
/// does a transaction that was rolled back: nothing tells the two apart.
#[derive(Clone, Debug)]
pub struct SequenceGaps {
    pub column: String,
    /// The lowest and the highest number that were looked at.
    pub from: i64,
    pub to: i64,
    /// How many in between have no row.
    pub missing: u64,
    /// Which ones, first and last of each range; the first ranges alone.
    pub ranges: Vec<(i64, i64)>,
    /// The horizon has no number and no row from before it is left: what lies below `from` is not known.
    pub is_open_below: bool,
    /// The sequence could not be read, so what lies above `to` is not known.
    pub is_open_above: bool,
    /// The sequence's name, if a missing right is the reason for that.
    pub denied_sequence: Option<String>,
}

/// Returns the sequence of `order_by`, or why a number without a row says nothing of deleted rows.
async fn counter(reader: &Reader) -> anyhow::Result<Result<Sequence, String>> {
    let column = &reader.order_by().name;
    if let Some(other) = other_type(reader).await? {
        return Ok(Err(format!(
            "column {column} has type {other}, not an integer type"
        )));
    }
    let sequence = column::facts(reader, column).await?.sequence;
    Ok(sequence
        .filter(|sequence| sequence.increment == 1)
        .ok_or_else(|| format!("column {column} has no sequence that counts by one")))
}

/// The highest number that clean-up has removed.
pub(super) async fn removed_to(reader: &Reader) -> anyhow::Result<Option<i64>> {
    let text = format!(
        "SELECT pg_catalog.max(removed_to) FROM walpost.cleanup c WHERE outbox = $1 AND {OF_COLUMN}"
    );
    let name = reader.table().name.to_string();
    let values = [
        (&name as _, Type::TEXT),
        (&reader.order_by().name as _, Type::TEXT),
    ];
    let row = reader.client().query_typed_one(&text, &values).await;
    Ok(row.map_err(explain)?.try_get(0)?)
}

/// The error says why nothing can be counted.
pub async fn since(
    reader: &Reader,
    horizon: Option<&Horizon>,
) -> anyhow::Result<Result<SequenceGaps, String>> {
    let column = &reader.order_by().name;
    // Before the rows: one that takes its number later is no gap.
    let sequence = match counter(reader).await? {
        Ok(sequence) => sequence,
        Err(why) => return Ok(Err(why)),
    };
    let last = sequence.last;
    let at_horizon = horizon.and_then(|horizon| horizon.number(sequence.oid));
    // Numbers may have begun again since.
    let at_horizon = at_horizon.filter(|number| last.is_none_or(|last| last >= *number));
    let highest = highest_number(reader).await?;
    // All numbers above the horizon's count anyway, so the search for recent rows can skip most of them.
    let counted_from = at_horizon
        .map(|number| number.saturating_add(SEARCHED_ABOVE_HORIZON))
        .filter(|number| Some(*number) < highest)
        .map(|number| Start::At(number.to_string()));
    let lowest = match horizon {
        Some(horizon) => extend_down(reader, counted_from, &horizon.is_recent()).await?,
        None => Some(Start::First),
    };
    let (n, outbox) = (ident(column), reader.table().quoted());
    let recent = match lowest {
        Some(Start::Nulls) | None => "false".into(),
        Some(start) => start.condition(reader.order_by()),
    };
    let text = format!(
        "SELECT (SELECT max({n}) FROM {outbox} WHERE NOT ({recent}))::int8 AS before,
           (SELECT min({n}) FROM {outbox} WHERE {recent})::int8 AS lowest"
    );
    let row = reader.read_one(&text).await?;
    let before: Option<i64> = row.try_get("before")?;
    let lowest: Option<i64> = row.try_get("lowest")?;
    // What clean-up removed was published.
    let removed_to = removed_to(reader).await?;
    let removed_to = removed_to.filter(|number| last.is_none_or(|last| last >= *number));
    let first = at_horizon.map(|number| number + 1).or(before);
    let low = [first, lowest].into_iter().flatten().min();
    let (Some(low), Some(high)) = (
        low.max(removed_to.map(|number| number + 1)),
        // One more is counted with.
        highest
            .max(last)
            .max(at_horizon)
            .map(|high| high.min(i64::MAX - 1)),
    ) else {
        return Ok(Err("the table is empty".into()));
    };
    Ok(Ok(SequenceGaps {
        is_open_below: first.is_none() && removed_to.is_none(),
        is_open_above: last.is_none(),
        denied_sequence: (!sequence.is_readable).then_some(sequence.name),
        ..gaps(reader, low, high).await?
    }))
}

/// Numbers without a row between these bounds, or where one is missing, between the lowest and the
/// highest of the rows that were `found`. The error says why nothing can be counted.
pub async fn between(
    reader: &Reader,
    found: &FoundRows,
    from: Option<i64>,
    to: Option<i64>,
) -> anyhow::Result<Result<SequenceGaps, String>> {
    let last = match counter(reader).await? {
        Ok(sequence) => sequence.last,
        Err(why) => return Ok(Err(why)),
    };
    let [lowest, highest] =
        [&found.lowest, &found.highest].map(|value| value.as_ref()?.parse::<i64>().ok());
    // A number that was not used yet is not a gap.
    let newest = highest_number(reader).await?.max(last);
    let high = to.map_or(highest, |to| newest.map(|newest| to.min(newest)));
    let high = high.map(|high| high.min(i64::MAX - 1));
    let (Some(low), Some(high)) = (from.or(lowest), high) else {
        return Ok(Err("the range is empty".into()));
    };
    Ok(Ok(gaps(reader, low, high).await?))
}

async fn highest_number(reader: &Reader) -> anyhow::Result<Option<i64>> {
    let n = reader.order_by().quoted();
    let text = format!("SELECT max({n})::int8 FROM {}", reader.table().quoted());
    Ok(reader.read_one(&text).await?.try_get(0)?)
}

/// Both bounds are included.
async fn gaps(reader: &Reader, from: i64, to: i64) -> anyhow::Result<SequenceGaps> {
    let n = reader.order_by().quoted();
    let scope = Scope {
        filter: "true".into(),
        ..Scope::events(reader, format!("{n} BETWEEN {from} AND {to}"))
    };
    // A table that inherits from this one takes its numbers from the same sequence.
    let mut walk = Walk::to_the_end(reader, scope).with_children();
    let column = format!("{n}::int8 AS n");
    let mut missing = 0_i64;
    let mut ranges = Vec::new();
    // The number after that of the last row that was read.
    let mut next = from;
    while let Some(row) = walk.aggregate(&column, &gaps_sql(next)).await? {
        missing = missing.saturating_add(row.try_get("missing")?);
        let firsts: Vec<i64> = row.try_get("firsts")?;
        ranges.extend(firsts.into_iter().zip(row.try_get::<_, Vec<i64>>("lasts")?));
        ranges.truncate(NAMED);
        next = row.try_get::<_, Option<i64>>("next")?.unwrap_or(next);
    }
    if next <= to {
        missing = missing.saturating_add((to + 1).saturating_sub(next));
        ranges.push((next, to));
        ranges.truncate(NAMED);
    }
    Ok(SequenceGaps {
        column: reader.order_by().name.clone(),
        from,
        to,
        missing: missing.try_into()?,
        ranges,
        is_open_below: false,
        is_open_above: false,
        denied_sequence: None,
    })
}

/// Returns the query for the gaps of one range, from the number `from` to its last row.
fn gaps_sql(from: i64) -> String {
    format!(
        "WITH gaps AS (SELECT first, last
             FROM (SELECT lag(n + 1, 1, '{from}') OVER (ORDER BY n), n - 1 FROM wanted) AS g (first, last) WHERE first <= last)
         SELECT coalesce(sum(last - first + 1), 0)::int8 AS missing, (SELECT max(n) + 1 FROM wanted) AS next,
           array(SELECT first FROM gaps ORDER BY 1 LIMIT {NAMED}) AS firsts, array(SELECT last FROM gaps ORDER BY 1 LIMIT {NAMED}) AS lasts
         FROM gaps"
    )
}

/// The type of `order_by`, if it is none of the integers and no domain over one.
pub async fn other_type(reader: &Reader) -> anyhow::Result<Option<String>> {
    let text = "SELECT pg_catalog.format_type($1, NULL) WHERE $1 <> ALL ($2)";
    let integers: &[u32] = &[INT2, INT4, INT8];
    let values = [
        (&reader.order_by().type_oid as _, Type::OID),
        (&integers as _, Type::OID_ARRAY),
    ];
    let rows = reader.client().query_typed(text, &values).await;
    let rows = rows.map_err(explain)?;
    Ok(rows.first().map(|row| row.try_get(0)).transpose()?)
}
