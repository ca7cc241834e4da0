//! Searches an outbox table once for the rows of a command. Their values of `order_by` then let the index
//! of that column find them for every later statement.

use std::time::{Duration, Instant};

use tokio::time::sleep;
use tokio_postgres::{Row, types::Type};
use tracing::info;

use super::{
    audited::is_numbered,
    long_read::{LongRead, ScanEstimate},
    order_by::fixes,
    read::{Scope, Walk},
    reader::Reader,
    table::Order,
};
use crate::postgres::client::{
    predicate::{Predicate, predicate},
    quote::literal,
    script::sql_file,
};

/// Up to so many rows are remembered one by one, because those of a key can lie all over the table.
pub(super) const MOST_LISTED: u64 = 5_000;

const WRITERS_END_WITHIN: Duration = Duration::from_secs(3);

/// What a command does about rows that commit after the search, with values of `order_by` that it has passed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum LateRows {
    LeftOut,
    /// The search first waits for the transactions that are writing to the table. If one stays open, each
    /// later statement searches for itself.
    Included,
}

pub struct Search<'a> {
    pub reader: &'a Reader,
    /// The values of `order_by` to search besides NULL. They end at one that the table has already.
    pub values: Predicate,
    pub condition: Predicate,
    /// Selects other rows, which are only counted.
    pub has_null: Predicate,
    /// An index on this expression would find the rows.
    pub indexable: Option<&'a str>,
    /// An operator has written a part of `condition`, which any index may serve.
    pub has_own_condition: bool,
    pub late_rows: LateRows,
}

#[derive(Default)]
pub struct FoundRows {
    pub rows: u64,
    pub nulls: u64,
    /// Their values of `order_by`, if that has an index or numbers.
    pub(super) lowest: Option<String>,
    pub(super) highest: Option<String>,
    /// A condition on `order_by` that each selected row with a value meets.
    pub(super) bounds: Option<Predicate>,
    /// The table is small, or another index or its partitions spare the search most rows.
    pub(super) is_quick: bool,
}

/// Sums up the ranges of a search, which rise.
#[derive(Default)]
struct Total {
    found: FoundRows,
    /// How many of the found rows have a value of `order_by`, and the first of those values.
    with_value: u64,
    listed: Vec<String>,
}

impl Search<'_> {
    pub async fn run(&self) -> anyhow::Result<FoundRows> {
        let reader = self.reader;
        let estimate = ScanEstimate::of(reader, &self.either()).await;
        let is_large = estimate.is_table_large();
        let is_indexed = reader.order() == Order::Indexed;
        // Without the right to see them, there may be writers.
        let finds_all = is_indexed
            && (self.late_rows == LateRows::LeftOut
                || is_large && self.wait_for_writers().await.unwrap_or(false));
        let scanned_rows = estimate.scanned_rows;
        let may_use_other_index = self.indexable.is_some() || self.has_own_condition;
        let is_quick = !is_large || may_use_other_index && estimate.spares_most_rows();

        let mut progress = LongRead::begin(reader, scanned_rows);
        let scope = Scope {
            values: self.values.clone(),
            is_quick,
            ..Scope::all(self.either())
        };
        let mut walk = Walk::to_the_end(reader, scope);
        // Any other column may have a type without an order.
        let n = if is_indexed || is_numbered(reader) {
            reader.order_by().quoted()
        } else {
            "NULL::int".into()
        };
        let columns = format!(
            "{n} AS n, {} AS is_selected, {} AS has_null",
            self.condition, self.has_null
        );
        let mut total = Total::default();
        let mut range_rows = walk.next_rows();
        while let Some(row) = walk.aggregate(&columns, &total.next_sql(reader)).await? {
            total.add(&row)?;
            if !walk.is_done() {
                progress.add(range_rows);
            }
            range_rows = walk.next_rows();
        }
        if progress.is_long() && total.found.rows + total.found.nulls < scanned_rows / 10 {
            self.advise_index().await;
        }
        Ok(FoundRows {
            bounds: total.bounds(&n).filter(|_| finds_all),
            is_quick,
            ..total.found
        })
    }

    fn either(&self) -> Predicate {
        self.condition.clone().or(self.has_null.clone())
    }

    /// Returns whether the transactions that are writing to the table have ended in time.
    async fn wait_for_writers(&self) -> anyhow::Result<bool> {
        let name = self.reader.table().quoted();
        let began = Instant::now();
        let mut writers: Option<Vec<String>> = None;
        while began.elapsed() < WRITERS_END_WITHIN {
            let values = [(&name as _, Type::TEXT), (&writers as _, Type::TEXT_ARRAY)];
            let row = self
                .reader
                .client()
                .query_typed_one(sql_file!("outbox/writers"), &values)
                .await?;
            writers = row.try_get("writers")?;
            if writers.is_none() {
                return Ok(true);
            }
            sleep(Duration::from_millis(50)).await;
        }
        info!(
            "a transaction that writes to {name} stays open, so each step searches the table again"
        );
        Ok(false)
    }

    /// Names the index that would spare the search, unless the table has it.
    async fn advise_index(&self) {
        let Some(expression) = self.indexable else {
            return;
        };
        let name = self.reader.table().quoted();
        let values = [(&name as _, Type::TEXT), (&expression as _, Type::TEXT)];
        let indexes = self
            .reader
            .client()
            .query_typed(sql_file!("outbox/find_index"), &values)
            .await;
        if indexes.is_ok_and(|rows| rows.is_empty()) {
            let fix = fixes::create_index(self.reader.table(), expression);
            info!("an index on {name} would spare this search: {fix}");
        }
    }
}

impl Total {
    /// Returns the query for the next range.
    fn next_sql(&self, reader: &Reader) -> String {
        let [lowest, highest] = ["min", "max"].map(|function| {
            if is_numbered(reader) {
                format!("{function}(n) FILTER (WHERE has_value)")
            } else {
                // Not every type that has an order has min() and max(), but its array does.
                format!("({function}(ARRAY[n]) FILTER (WHERE has_value))[1]")
            }
        });
        let has_room = match MOST_LISTED.saturating_sub(self.with_value) {
            0 => Predicate::None,
            room => predicate!("row_number() OVER () <= {room}"),
        };
        format!(
            "SELECT count(*) FILTER (WHERE is_selected) AS rows, count(*) FILTER (WHERE has_null) AS nulls,
               count(*) FILTER (WHERE has_value) AS with_value, array_agg(n::text) FILTER (WHERE has_value AND has_room) AS listed,
               ({lowest})::text AS lowest, ({highest})::text AS highest
             FROM (SELECT *, is_selected AND n IS NOT NULL AS has_value, {has_room} AS has_room FROM range_rows) AS r"
        )
    }

    fn add(&mut self, row: &Row) -> anyhow::Result<()> {
        let count = |name| row.try_get(name).map(i64::unsigned_abs);
        let found = &mut self.found;
        found.rows += count("rows")?;
        found.nulls += count("nulls")?;
        found.lowest = found.lowest.take().or(row.try_get("lowest")?);
        found.highest = row
            .try_get::<_, Option<String>>("highest")?
            .or(found.highest.take());
        self.with_value += count("with_value")?;
        let listed: Option<Vec<String>> = row.try_get("listed")?;
        self.listed.extend(listed.into_iter().flatten());
        Ok(())
    }

    /// `n` is the column.
    fn bounds(&self, n: &str) -> Option<Predicate> {
        Some(if self.with_value == 0 {
            Predicate::None
        } else if self.listed.len() as u64 == self.with_value {
            let listed = Vec::from_iter(self.listed.iter().map(|it| literal(it)));
            predicate!("{n} IN ({})", listed.join(","))
        } else {
            let (lowest, highest) = self
                .found
                .lowest
                .as_deref()
                .zip(self.found.highest.as_deref())?;
            predicate!("{n} BETWEEN {} AND {}", literal(lowest), literal(highest))
        })
    }
}
