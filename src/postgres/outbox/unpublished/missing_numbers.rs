//! Looks for deleted rows by the numbers of `order_by` that no row has.
//!
//! That works only if a sequence fills the column, and counts by one. A transaction that was rolled back leaves a missing
//! number too, so the count is an upper bound. A sequence with a cache gives each connection several numbers in advance, so any
//! lower number may be a new row's, and the count has no lower end.
//!
//! A promotion makes a sequence skip numbers. Nothing tells those from the numbers of rows that were deleted just then, so they are
//! set apart only if an operator has said that the application keeps its rows, and they never prove anything.
//!
//! # Example
//!
//! At the horizon the sequence stood at 10, and now it stands at 15. The table has rows 11, 12 and 15. So at most two rows
//! were deleted since the horizon: 13 and 14.
//!
//! A transaction that was open at the horizon may have taken its number before it. If row 8 is of such a transaction, the count
//! begins at 8 instead of 11. If that row was deleted, nothing leads to it, so [`has_holes_before`] looks at those numbers too.

use std::time::{Duration, Instant};

use tokio_postgres::types::Type;

use super::{first_row::extend_down, records};
use crate::{
    core::record::column_types::{INT2, INT4, INT8},
    postgres::{
        client::{
            error::explain,
            predicate::{Predicate, predicate},
            script::sql_file,
        },
        outbox::{
            column::{self, Sequence},
            ranges::ReadFrom,
            read::{Scope, Walk},
            reader::Reader,
            search::FoundRows,
        },
        slot::horizon::{self, Horizon},
    },
};

/// At most this many ranges of missing numbers are listed.
const LISTED_RANGES: usize = 20;

/// The search for the lowest recent row walks down the table. It begins at most this far above the horizon's number, because the
/// rows further up are all recent.
const SEARCHED_ABOVE_HORIZON: i64 = 50_000;

/// PostgreSQL writes a sequence to the WAL this many numbers ahead, besides its cache. A promoted standby continues from there.
const LOGGED_AHEAD: i64 = 32;

/// An ordinary transaction that has taken a number commits its row within this time.
pub const COMMIT_WITHIN: Duration = Duration::from_secs(1);

/// Which missing numbers do not stand for a deleted row.
#[derive(Clone, Copy, Debug)]
pub struct Allowance {
    /// The last range is set apart for each of this many promotions, if it is short enough for one.
    pub promotions: u32,
    /// How long to wait for the open transactions that have taken a number.
    pub commit_within: Duration,
}

impl Default for Allowance {
    fn default() -> Self {
        Allowance {
            promotions: 0,
            commit_within: COMMIT_WITHIN,
        }
    }
}

/// Why rows below the checked numbers may have been deleted too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenBelow {
    /// The horizon has no number, and no older row is left.
    NoOlderRow,
    /// The sequence has a cache, or is not known to have had none at the horizon.
    Cache,
}

#[derive(Clone, Debug)]
pub struct MissingNumbers {
    pub column: String,
    /// The lowest and the highest number that were checked.
    pub from: i64,
    pub to: i64,
    /// How many of them have no row.
    pub missing: u64,
    /// The lowest ranges of missing numbers, each with its first and its last one.
    pub ranges: Vec<(i64, i64)>,
    /// The ranges that a promotion explains. They are not among the missing numbers.
    pub skipped: Vec<(i64, i64)>,
    pub open_below: Option<OpenBelow>,
    /// Rows above `to` may have been deleted too: the sequence's last number is unknown.
    pub is_open_above: bool,
    /// The sequence's name, if a missing right is the reason for that.
    pub denied_sequence: Option<String>,
}

impl MissingNumbers {
    pub fn has_both_ends(&self) -> bool {
        self.open_below.is_none() && !self.is_open_above
    }

    /// Sets apart the last range for each promotion, if it is short enough for one.
    fn without_promotions(mut self, promotions: u32, cache: i64) -> Self {
        let is_list_whole = self.ranges.len() < LISTED_RANGES;
        let is_short = |(first, last): &mut (i64, i64)| *last - *first < LOGGED_AHEAD + cache;
        for _ in (0..promotions).take_while(|_| is_list_whole) {
            let Some((first, last)) = self.ranges.pop_if(is_short) else {
                break;
            };
            self.missing -= first.abs_diff(last) + 1;
            self.skipped.insert(0, (first, last));
        }
        self
    }
}

/// Returns the sequence of `order_by`, or why a number without a row says nothing of deleted rows.
async fn counting_sequence(reader: &Reader) -> anyhow::Result<Result<Sequence, String>> {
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

/// Finds the missing numbers among those that were given out since a horizon, or among all without one. The inner error says
/// why nothing can be counted.
pub async fn since(
    reader: &Reader,
    horizon: Option<&Horizon>,
    allowance: Allowance,
) -> anyhow::Result<Result<MissingNumbers, String>> {
    // The sequence is read before the rows, so that a number which is taken meanwhile does not count as missing.
    let sequence = match counting_sequence(reader).await? {
        Ok(sequence) => sequence,
        Err(why) => return Ok(Err(why)),
    };
    // A recorded number above the sequence's last one is void, because the sequence has restarted.
    let is_valid = |number: &i64| sequence.last.is_none_or(|last| last >= *number);
    let at_horizon = horizon
        .and_then(|it| it.number(sequence.oid))
        .filter(is_valid);
    let highest_row = highest_number(reader).await?;
    await_takers(reader, &sequence, allowance.commit_within).await?;
    let removed_to = records::highest_removed_number(reader)
        .await?
        .filter(is_valid);
    let first_recent = find_first_recent_row(reader, horizon, at_horizon, highest_row).await?;
    let edge = read_edge(reader, first_recent).await?;

    // Without the horizon's number, the last older row shows where the new numbers begin. It exists, so it adds nothing to the count.
    let known_start = at_horizon.map(|number| number + 1).or(edge.last_older);
    let first_unpublished = lowest([known_start, edge.first_recent]);
    // The rows that clean-up has removed were published, so the count begins after them.
    let from = highest([first_unpublished, removed_to.map(|number| number + 1)]);
    let to = highest([highest_row, sequence.last, at_horizon]);
    let Some((from, to)) = from.zip(to) else {
        return Ok(Err("the table is empty".into()));
    };
    let open_below = if known_start.is_none() && removed_to.is_none() {
        Some(OpenBelow::NoOlderRow)
    } else if sequence.cache > 1 || horizon.is_some_and(|it| it.may_have_cached(sequence.oid)) {
        Some(OpenBelow::Cache)
    } else {
        None
    };
    let counted = count(reader, from, to).await?;
    let counted = counted.without_promotions(allowance.promotions, sequence.cache);
    Ok(Ok(MissingNumbers {
        open_below,
        is_open_above: sequence.last.is_none(),
        denied_sequence: (!sequence.is_readable).then_some(sequence.name),
        ..counted
    }))
}

/// Waits for the open transactions that have taken a number. Under load, their rows would always count as missing.
async fn await_takers(reader: &Reader, sequence: &Sequence, limit: Duration) -> anyhow::Result<()> {
    let began = Instant::now();
    let mut open: Option<Vec<String>> = None;
    loop {
        let values = [
            (&sequence.oid as _, Type::OID),
            (&open as _, Type::TEXT_ARRAY),
        ];
        let text = sql_file!("unpublished/takers_of_numbers");
        let row = reader.client().query_typed_one(text, &values).await;
        let takers: Vec<String> = row.map_err(explain)?.try_get("transactions")?;
        if takers.is_empty() || began.elapsed() >= limit {
            return Ok(());
        }
        open = Some(takers);
        // A read of `pg_locks` locks the server's whole lock table, so a long wait asks less often.
        tokio::time::sleep((began.elapsed() / 20).max(COMMIT_WITHIN / 50)).await;
    }
}

/// Returns the lowest of the numbers that are known.
fn lowest<const N: usize>(numbers: [Option<i64>; N]) -> Option<i64> {
    numbers.into_iter().flatten().min()
}

/// Returns the highest of the numbers that are known.
fn highest<const N: usize>(numbers: [Option<i64>; N]) -> Option<i64> {
    numbers.into_iter().flatten().max()
}

/// Returns whether a number below those that were `counted` has no row, although a transaction that was open at the horizon may
/// have taken it. Such a number is usually of a published row or a rollback, so it is no reason to report a loss.
pub async fn has_holes_before(
    reader: &Reader,
    horizon: &Horizon,
    counted: &MissingNumbers,
) -> anyhow::Result<bool> {
    // This horizon is older than each transaction that was open at the given one.
    let earlier = horizon::written_before(reader.client(), horizon.xid).await?;
    let (Some(earlier), Ok(sequence)) = (earlier, counting_sequence(reader).await?) else {
        return Ok(false);
    };
    let removed_to = records::highest_removed_number(reader).await?;
    let Some(last_older) = highest([earlier.number(sequence.oid), removed_to]) else {
        return Ok(false);
    };
    Ok(count(reader, last_older + 1, counted.from - 1)
        .await?
        .missing
        > 0)
}

/// Returns whether the table is empty, or the last number of its sequence has no row and none after it has.
pub async fn lacks_newest_row(reader: &Reader) -> anyhow::Result<bool> {
    if let Ok(sequence) = counting_sequence(reader).await?
        && let Some(last) = sequence.last.filter(|_| sequence.cache == 1)
    {
        await_takers(reader, &sequence, COMMIT_WITHIN).await?;
        return Ok(highest_number(reader).await? < Some(last));
    }
    reader.is_empty().await
}

/// Returns the lowest row that is *recent*: by its `xmin`, it may have committed after the horizon. Without a horizon, all rows are.
async fn find_first_recent_row(
    reader: &Reader,
    horizon: Option<&Horizon>,
    at_horizon: Option<i64>,
    highest_row: Option<i64>,
) -> anyhow::Result<Option<ReadFrom>> {
    let Some(horizon) = horizon else {
        return Ok(Some(ReadFrom::First));
    };
    let search_from = at_horizon
        .map(|number| number.saturating_add(SEARCHED_ABOVE_HORIZON))
        .filter(|number| Some(*number) < highest_row)
        .map(|number| ReadFrom::At(number.to_string()));
    extend_down(reader, search_from, &Predicate::sql(horizon.is_recent())).await
}

/// The numbers on both sides of the place where the recent rows begin.
struct Edge {
    last_older: Option<i64>,
    first_recent: Option<i64>,
}

async fn read_edge(reader: &Reader, first_recent_row: Option<ReadFrom>) -> anyhow::Result<Edge> {
    let is_from_there_on = match first_recent_row {
        Some(ReadFrom::Nulls) | None => Predicate::None,
        Some(first) => first.condition(reader.order_by()),
    };
    let n = reader.order_by().quoted();
    let table = reader.table().quoted();
    let text = format!(
        "SELECT (SELECT max({n}) FROM {table} WHERE NOT {is_from_there_on})::int8 AS last_older,
           (SELECT min({n}) FROM {table} WHERE {is_from_there_on})::int8 AS first_recent"
    );
    let row = reader.read_one(&text).await?;
    Ok(Edge {
        last_older: row.try_get("last_older")?,
        first_recent: row.try_get("first_recent")?,
    })
}

/// Finds the missing numbers between two bounds, for `replay`. The rows that were `found` supply a bound that is not given.
/// The inner error says why nothing can be counted.
pub async fn between(
    reader: &Reader,
    found: &FoundRows,
    from: Option<i64>,
    to: Option<i64>,
) -> anyhow::Result<Result<MissingNumbers, String>> {
    let last = match counting_sequence(reader).await? {
        Ok(sequence) => sequence.last,
        Err(why) => return Ok(Err(why)),
    };
    let [lowest_found, highest_found] =
        [&found.lowest, &found.highest].map(|value| value.as_ref()?.parse::<i64>().ok());
    // A number that was not used yet is not missing.
    let newest = highest([highest_number(reader).await?, last]);
    let high = to.map_or(highest_found, |to| newest.map(|newest| to.min(newest)));
    let (Some(low), Some(high)) = (from.or(lowest_found), high) else {
        return Ok(Err("the range is empty".into()));
    };
    Ok(Ok(count(reader, low, high).await?))
}

async fn highest_number(reader: &Reader) -> anyhow::Result<Option<i64>> {
    let n = reader.order_by().quoted();
    let text = format!("SELECT max({n})::int8 FROM {}", reader.table().quoted());
    Ok(reader.read_one(&text).await?.try_get(0)?)
}

/// Counts the missing numbers between two bounds, which are included.
async fn count(reader: &Reader, from: i64, to: i64) -> anyhow::Result<MissingNumbers> {
    // The count needs the number after the last one.
    let to = to.min(i64::MAX - 1);
    let n = reader.order_by().quoted();
    let scope = Scope {
        filter: Predicate::All,
        ..Scope::events(reader, predicate!("{n} BETWEEN {from} AND {to}"))
    };
    // A table that inherits from this one takes its numbers from the same sequence.
    let mut walk = Walk::to_the_end(reader, scope).with_children();
    let column = format!("{n}::int8 AS n");
    let mut missing = 0_i64;
    let mut ranges = Vec::new();
    // The number after that of the last row that was read.
    let mut next = from;
    while let Some(row) = walk.aggregate(&column, &missing_in_range(next)).await? {
        missing = missing.saturating_add(row.try_get("missing")?);
        let firsts: Vec<i64> = row.try_get("firsts")?;
        ranges.extend(firsts.into_iter().zip(row.try_get::<_, Vec<i64>>("lasts")?));
        ranges.truncate(LISTED_RANGES);
        next = row.try_get::<_, Option<i64>>("next")?.unwrap_or(next);
    }
    if next <= to {
        missing = missing.saturating_add((to + 1).saturating_sub(next));
        ranges.push((next, to));
        ranges.truncate(LISTED_RANGES);
    }
    Ok(MissingNumbers {
        column: reader.order_by().name.clone(),
        from,
        to,
        missing: missing.try_into()?,
        ranges,
        skipped: Vec::new(),
        open_below: None,
        is_open_above: false,
        denied_sequence: None,
    })
}

/// Returns the query for the missing numbers of one range of the walk, from the number `from` to its last row.
fn missing_in_range(from: i64) -> String {
    format!(
        "WITH holes AS (SELECT first, last
             FROM (SELECT lag(n + 1, 1, '{from}') OVER (ORDER BY n), n - 1 FROM range_rows) AS g (first, last) WHERE first <= last)
         SELECT coalesce(sum(last - first + 1), 0)::int8 AS missing, (SELECT max(n) + 1 FROM range_rows) AS next,
           array(SELECT first FROM holes ORDER BY 1 LIMIT {LISTED_RANGES}) AS firsts, array(SELECT last FROM holes ORDER BY 1 LIMIT {LISTED_RANGES}) AS lasts
         FROM holes"
    )
}

/// Returns the name of the type of `order_by`, unless that is an integer or a domain over one.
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
