//! Finds the *doubtful* rows of an outbox table: those that may never have been events. A read of the table cannot tell them
//! from published rows, so it publishes them only if an operator has given the [`Answer`] to send them.
//!
//! | kind | which rows | recorded in |
//! |---|---|---|
//! | Old | With setting `unsent`, a row from before the slot that is not unsent. A relay has sent it, or it was cancelled | `walpost.covered` |
//! | Quiet | A row that was inserted after a call of `walpost.quiet()` in its transaction | `walpost.quiet_call` |
//!
//! A row is from before the slot if its `order_by` is within a recorded [`Bound`]. A pooled id or a backdated time can put a later row
//! there too. So a row that walpost itself has marked is not old: `walpost.marked_by` has the transactions that marked rows.
//!
//! A recovery that an operator has given no start needs only the rows of its gap. It leaves out an earlier doubtful row without asking.
//!
//! A row that was inserted under a savepoint has another `xmin` than its transaction, and is not recognised as quiet. Nor is a row
//! of a table that the transaction had written before its call. So the question depends on the calls, and not on their rows.
//!
//! # Example
//!
//! The bound is 150, and row 120 was cancelled. A pool gives the application the ids 51 and 52, and walpost marks row 52. Row 51 is
//! in a gap. The recovery begins there, repeats row 52, and leaves out row 120. A replay of all rows asks about row 120.

use std::fmt;

use tokio_postgres::types::Type;

use super::{
    ranges::ReadFrom,
    read::{ReadError, Scope, Walk},
    reader::Reader,
    unpublished::wanted::{inserted_since, wanted_nulls, written_since},
};
use crate::{
    base::fix::Fix,
    core::record::row::Reread,
    os::terminal::quantity,
    postgres::{
        client::{
            error::{OUR_ROLE, explain, unless_denied},
            predicate::{Predicate, predicate},
            quote::literal,
            script::{ToLiteral, sql_file},
        },
        slot::{
            backfill::Wanted,
            condition::is_refusal,
            doubts::{Answer, Bound, Doubts},
            horizon::full_xid,
        },
    },
};

/// Reads the bounds of a table and its partitions. A table without setting `unsent` has none.
pub async fn read_bounds(reader: &Reader, slot: &str) -> anyhow::Result<Vec<Bound>> {
    let table = reader.table();
    if reader.shape().mapping.unsent.is_none() {
        return Ok(Vec::new());
    }
    let (client, name) = (reader.client(), table.name.to_string());
    let values = [(&slot as _, Type::TEXT), (&name as _, Type::TEXT)];
    let rows = client.query_typed(sql_file!("doubtful/bound_of_table"), &values);
    let mut rows = rows.await.map_err(explain_records)?;
    if table.is_partitioned() {
        let values = [(&table.oid as _, Type::OID)];
        let more = client.query_typed(sql_file!("doubtful/bounds_of_partitions"), &values);
        rows.extend(more.await.map_err(explain_records)?);
    }
    let mut bounds = Vec::new();
    for row in rows {
        bounds.push(Bound {
            partition: row.try_get("partition")?,
            since_xid: row.try_get::<_, i64>("since_xid")?.unsigned_abs(),
            order_by: row.try_get("order_by")?,
            above: row.try_get("above")?,
        });
    }
    Ok(bounds)
}

/// Selects the rows within a bound. For a read that has none of them, it returns [`Predicate::None`], which saves that read.
async fn rows_within(
    bound: &Bound,
    reader: &Reader,
    reach: Reach<'_>,
) -> anyhow::Result<Predicate> {
    // Without a value to compare, only a horizon can show that a row is newer. Its `xmin` may be that of an UPDATE.
    let is_new = written_since(bound.since_xid).and(inserted_since(reader, bound.since_xid));
    let may_be_older = is_new.complement();
    let order_by = reader.order_by();
    let rows = match values_within(bound, reader, reach.first).await? {
        Some(values) if reach.has_nulls && order_by.is_nullable => {
            values.or(order_by.nulls().and(may_be_older))
        }
        Some(values) => values,
        None => may_be_older,
    };
    let partition = bound.partition.map(|oid| predicate!("tableoid = {oid}"));
    Ok(rows.and(partition.unwrap_or(Predicate::All)))
}

/// Selects the values up to the bound. `None`: it is no value of today's `order_by`.
async fn values_within(
    bound: &Bound,
    reader: &Reader,
    first: Option<&str>,
) -> anyhow::Result<Option<Predicate>> {
    let order_by = reader.order_by();
    let is_of_column = bound.order_by.as_ref() == Some(&order_by.name);
    let Some(above) = bound.above.as_deref().filter(|_| is_of_column) else {
        return Ok(None);
    };
    let comparison = format!(
        sql_file!("doubtful/begins_above_bound"),
        table = reader.table().source(),
        order_by = order_by.quoted(),
        first = first.to_literal(),
        above = literal(above)
    );
    let rows = match reader.query("", &comparison).await {
        Err(ReadError::Sql(error)) if is_refusal(&error) => return Ok(None),
        rows => rows?,
    };
    Ok(Some(if rows[0].try_get("begins_above")? {
        Predicate::None
    } else {
        order_by.compared("<=", above)
    }))
}

/// Which values of `order_by` a read has.
#[derive(Clone, Copy)]
struct Reach<'a> {
    /// `None`: all values.
    first: Option<&'a str>,
    has_nulls: bool,
}

impl Reach<'_> {
    const ALL: Reach<'static> = Reach {
        first: None,
        has_nulls: true,
    };
}

/// Selects the rows that a backfill leaves out.
///
/// Without an answer, a [`DoubtSearch`] has found no doubtful row. One that appears later is newer than the request, so the
/// stream has it if it is an event.
pub async fn left_out(
    doubts: &Doubts,
    reader: &Reader,
    wanted: Wanted,
) -> anyhow::Result<Predicate> {
    let not_unsent = not_unsent_within(reader, &doubts.bounds, Reach::ALL).await?;
    let before_gap = gap_of(wanted).map_or(Predicate::None, |gap| {
        let is_doubtful = not_unsent.clone().or(quiet_rows(0));
        written_since(gap).complement().and(is_doubtful)
    });
    if doubts.answer == Some(Answer::Send) {
        return Ok(before_gap);
    }
    let old = unless_marked(reader, not_unsent.and(needs_answer(reader, wanted))).await?;
    let quiet = doubts.quiet_since.map_or(Predicate::None, quiet_rows);
    Ok(before_gap.or(old).or(quiet))
}

/// Selects the old rows of a table.
pub async fn old_rows(reader: &Reader, slot: &str) -> anyhow::Result<Predicate> {
    let bounds = read_bounds(reader, slot).await?;
    let rows = not_unsent_within(reader, &bounds, Reach::ALL).await?;
    unless_marked(reader, rows).await
}

/// Selects the rows that this transaction or a later one has inserted after its call of `walpost.quiet()`.
pub fn quiet_rows(since_xid: u64) -> Predicate {
    let condition = format!(
        sql_file!("doubtful/is_quiet_row"),
        calls = quiet_calls(since_xid),
        writer = full_xid("xmin")
    );
    Predicate::sql(condition)
}

fn quiet_calls(since_xid: u64) -> String {
    format!(
        sql_file!("doubtful/quiet_calls"),
        since_xid = since_xid,
        writer = full_xid("q.xmin")
    )
}

/// Returns the first transaction of the gap, if the backfill is for nothing else.
fn gap_of(wanted: Wanted) -> Option<u64> {
    let start = wanted.since.transaction;
    start.filter(|_| wanted.reason == Reread::Recover)
}

/// Selects the rows that a backfill can neither leave out as older than its gap, nor take for new.
fn needs_answer(reader: &Reader, wanted: Wanted) -> Predicate {
    let is_new = |xid| written_since(xid).and(inserted_since(reader, xid));
    let is_new = wanted.since.transaction.map_or(Predicate::None, is_new);
    let in_gap = gap_of(wanted).map_or(Predicate::All, written_since);
    in_gap.and(is_new.complement())
}

/// Selects the rows within any bound for which `unsent` is false.
async fn not_unsent_within(
    reader: &Reader,
    bounds: &[Bound],
    reach: Reach<'_>,
) -> anyhow::Result<Predicate> {
    let Some(may_be_unsent) = reader.shape().mapping.maybe_unsent() else {
        return Ok(Predicate::None);
    };
    let mut within = Predicate::None;
    for bound in bounds {
        within = within.or(rows_within(bound, reader, reach).await?);
    }
    Ok(within.and(Predicate::sql(may_be_unsent).complement()))
}

/// Takes the rows that walpost has marked out of `rows`.
async fn unless_marked(reader: &Reader, rows: Predicate) -> anyhow::Result<Predicate> {
    if rows == Predicate::None {
        return Ok(rows);
    }
    // `recover` reads before it migrates the schema.
    let text = sql_file!("doubtful/has_marked_by");
    let found = reader.client().query_typed(text, &[]).await;
    if found.map_err(explain)?.is_empty() {
        return Ok(rows);
    }
    let is_marked = format!(
        sql_file!("doubtful/is_marked_row"),
        writer = full_xid("xmin")
    );
    Ok(rows.and(Predicate::sql(is_marked).complement()))
}

fn explain_records(error: tokio_postgres::Error) -> anyhow::Error {
    unless_denied(error, "read which rows are from before the slot", || {
        Fix::from(&format!(
            "let the owner of schema walpost run `GRANT SELECT ON ALL TABLES IN SCHEMA walpost TO {OUR_ROLE}; \
             GRANT EXECUTE ON FUNCTION walpost.partition_coverage TO {OUR_ROLE}`"
        ))
    })
}

/// The reasons to ask an operator about a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Doubtful {
    /// The table's quoted name.
    pub table: String,
    pub old_rows: u64,
    /// The transactions of the gap that have called `walpost.quiet()`.
    pub quiet_transactions: u64,
}

impl fmt::Display for Doubtful {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} has rows that may never have been events", self.table)?;
        if self.old_rows > 0 {
            write!(
                f,
                ". `unsent` is false for {} from before the slot, which may have been sent or cancelled",
                quantity(self.old_rows, "row")
            )?;
        }
        if self.quiet_transactions > 0 {
            write!(
                f,
                ". {} of the gap called walpost.quiet(); such a row cannot be left out if it was inserted under a savepoint, \
                 or into a table that was written before the call",
                quantity(self.quiet_transactions, "transaction")
            )?;
        }
        Ok(())
    }
}

/// Finds out whether a backfill needs an answer. It reads no row before the backfill's first one, and none at all if that
/// lies above the bounds.
pub struct DoubtSearch<'a> {
    /// Reads the old rows. `None`: there can be none.
    walk: Option<Walk<'a>>,
    found: Doubtful,
}

impl<'a> DoubtSearch<'a> {
    /// `first` is the backfill's first row, if it has one.
    pub async fn begin(
        reader: &'a Reader,
        doubts: Option<&Doubts>,
        wanted: Wanted,
        first: Option<&ReadFrom>,
    ) -> anyhow::Result<Self> {
        let found = Doubtful {
            table: reader.table().quoted(),
            old_rows: 0,
            quiet_transactions: 0,
        };
        let mut search = DoubtSearch { walk: None, found };
        let Some(doubts) = doubts.filter(|doubts| doubts.answer.is_none()) else {
            return Ok(search);
        };
        if let Some(xid) = doubts.quiet_since {
            let text = format!("SELECT count(*) AS calls FROM ({}) c", quiet_calls(xid));
            let row = reader.client().query_typed_one(&text, &[]).await;
            let calls: i64 = row.map_err(explain_records)?.try_get("calls")?;
            search.found.quiet_transactions = calls.unsigned_abs();
        }
        if let Some(first) = first {
            let scope = scope_of_old_rows(reader, &doubts.bounds, wanted, first).await?;
            search.walk = scope.map(|scope| Walk::to_the_end(reader, scope));
        }
        Ok(search)
    }

    /// Reads one range, so that the caller can limit the time of each. `false`: none was left.
    pub async fn step(&mut self) -> anyhow::Result<bool> {
        let Some(walk) = &mut self.walk else {
            return Ok(false);
        };
        let select = "SELECT count(*) AS rows FROM range_rows";
        let Some(row) = walk.aggregate("1", select).await? else {
            return Ok(false);
        };
        self.found.old_rows += row.try_get::<_, i64>("rows")?.unsigned_abs();
        Ok(true)
    }

    /// Returns whether the steps so far have found a reason to ask.
    pub fn has_found(&self) -> bool {
        self.found.old_rows + self.found.quiet_transactions > 0
    }

    /// Returns what the steps so far have found. `None`: no answer is needed.
    pub fn found(self) -> Option<Doubtful> {
        self.has_found().then_some(self.found)
    }
}

/// Selects the old rows of a backfill that need an answer. `None`: it can have none.
async fn scope_of_old_rows(
    reader: &Reader,
    bounds: &[Bound],
    wanted: Wanted,
    first: &ReadFrom,
) -> anyhow::Result<Option<Scope>> {
    let order_by = reader.order_by();
    let reach = Reach {
        first: match first {
            ReadFrom::At(value) => Some(value.as_str()),
            _ => None,
        },
        // Any other backfill takes a row without a value only if it is unsent or new.
        has_nulls: wanted.reason.is_chosen(),
    };
    let rows = not_unsent_within(reader, bounds, reach).await?;
    let rows = unless_marked(reader, rows.and(needs_answer(reader, wanted))).await?;
    if rows == Predicate::None {
        return Ok(None);
    }
    let is_read = order_by
        .nulls()
        .complement()
        .or(wanted_nulls(reader, wanted)?);
    Ok(Some(Scope {
        values: match first {
            ReadFrom::Nulls => Predicate::None,
            first => first.condition(order_by),
        },
        has_nulls: reach.has_nulls,
        filter: reader.table().events_among(rows.and(is_read)),
        is_quick: false,
    }))
}
