//! Divides a read into ranges of `order_by`, each in a transaction of its own.
//!
//! A range is a number of entries of that column's index, whether their rows are wanted or not. Rows
//! with equal values stay together, and so do those with NULL, which sort last. Without the index,
//! the whole table is one range.

use std::{
    ops::ControlFlow,
    time::{Duration, Instant},
};

use tokio_postgres::Row;

use super::{Patience, RangeSize, ReadError, Transaction};
use crate::postgres::{
    client::predicate::{Predicate, predicate},
    outbox::{reader::Reader, table::Order},
};

/// The most rows of a range that the server aggregates. More would not fit into its default `work_mem`.
pub const SCANNED_ROWS: u64 = 20_000;

/// The most rows of a range that the server sends.
const COPIED_ROWS: u64 = 100_000;

/// Without statistics, as after an upgrade, the server would read or sort the whole table for a range.
pub const BY_INDEX: &str = "SET LOCAL enable_seqscan = off; SET LOCAL enable_sort = off";

/// The rows of a read.
#[derive(Clone)]
pub struct Scope {
    /// Tests only `order_by`, so that its index serves.
    pub values: Predicate,
    /// The rows whose `order_by` is NULL are read too.
    pub has_nulls: bool,
    /// Selects the wanted ones among these rows.
    pub filter: Predicate,
    /// One statement is expected to be quick, as with an index for `filter`. The read is divided only
    /// after that has given way.
    pub is_quick: bool,
}

impl Scope {
    /// Selects all rows that meet `filter`.
    pub fn all(filter: Predicate) -> Scope {
        Scope {
            values: Predicate::All,
            has_nulls: true,
            filter,
            is_quick: false,
        }
    }

    /// Like [`Scope::all`], for rows that one statement is expected to find quickly.
    pub fn quick(filter: Predicate) -> Scope {
        Scope {
            is_quick: true,
            ..Scope::all(filter)
        }
    }

    /// Selects the events with some values of `order_by`.
    pub fn events(reader: &Reader, values: Predicate) -> Scope {
        Scope {
            values,
            has_nulls: false,
            filter: reader.table().events(),
            is_quick: false,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    Up,
    Down,
}

impl Direction {
    pub fn keyword(self) -> &'static str {
        match self {
            Direction::Up => "ASC",
            Direction::Down => "DESC",
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RangeEnd {
    Complete,
    /// The rows that were passed on for this range will come again.
    GaveWay,
}

/// Some rows that are not read yet.
#[derive(Clone)]
enum Part {
    /// The index of `order_by` divides them into ranges.
    Divisible(Predicate),
    /// They are one range.
    Undivided(Predicate),
}

pub struct Walk<'a> {
    reader: &'a Reader,
    scope: Scope,
    direction: Direction,
    /// What follows `FROM`.
    source: String,
    /// `SET LOCAL` statements for each range.
    settings: String,
    /// The next part is the last one.
    left: Vec<Part>,
    size: RangeSize,
    patience: Patience,
}

impl<'a> Walk<'a> {
    pub fn new(reader: &'a Reader, scope: Scope, direction: Direction) -> Self {
        Walk {
            left: parts(reader, &scope, direction),
            source: reader.table().source(),
            settings: String::new(),
            size: RangeSize::default(),
            patience: reader.patience(),
            reader,
            scope,
            direction,
        }
    }

    /// Like [`Walk::new`], for an aggregate of all rows, which gains nothing by small first ranges.
    pub fn to_the_end(reader: &'a Reader, scope: Scope) -> Self {
        let mut walk = Walk::new(reader, scope, Direction::Up);
        walk.set_next_rows(SCANNED_ROWS);
        walk
    }

    /// Also reads the tables that inherit from this one.
    pub fn with_children(mut self) -> Self {
        self.source = self.reader.table().quoted();
        self
    }

    /// Lets the server cancel a range after `limit`.
    pub fn with_timeout(mut self, limit: Duration) -> Self {
        self.settings = format!("SET LOCAL statement_timeout = {};", limit.as_millis());
        self
    }

    pub fn next_rows(&self) -> u64 {
        self.size.rows()
    }

    pub fn set_next_rows(&mut self, rows: u64) {
        self.size = RangeSize::of(rows);
    }

    pub fn is_done(&self) -> bool {
        self.left.is_empty()
    }

    /// Returns whether any row is wanted.
    pub async fn any(mut self) -> Result<bool, ReadError> {
        let select = "SELECT EXISTS (SELECT FROM range_rows) AS has_rows";
        while let Some(row) = self.aggregate("1", select).await? {
            if row.try_get("has_rows")? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub async fn count(mut self) -> Result<u64, ReadError> {
        let mut rows = 0;
        while let Some(row) = self
            .aggregate("1", "SELECT count(*) AS rows FROM range_rows")
            .await?
        {
            rows += row.try_get::<_, i64>("rows")?.unsigned_abs();
        }
        Ok(rows)
    }

    /// Runs `select` for the next range; `None` after the last one. `select` returns one row. It reads
    /// relation `range_rows`, which has the range's wanted rows with these `columns`.
    pub async fn aggregate(
        &mut self,
        columns: &str,
        select: &str,
    ) -> Result<Option<Row>, ReadError> {
        while let Some(part) = self.left.last().cloned() {
            let text = self.aggregate_sql(&part, columns, select);
            let transaction = self.begin(&part).await?;
            let began = Instant::now();
            match transaction.query(&text).await {
                Err(ReadError::GaveWay(_)) => self.give_way(&part)?,
                rows => {
                    let row = rows?.pop().expect("an aggregate has a row");
                    self.size
                        .adapt(began.elapsed(), Duration::ZERO, SCANNED_ROWS);
                    self.advance(row.try_get("edge")?);
                    return Ok(Some(row));
                }
            }
        }
        Ok(None)
    }

    /// One statement finds the range's edge and its answer, so that each row is read once.
    fn aggregate_sql(&self, part: &Part, columns: &str, select: &str) -> String {
        let source = &self.source;
        let filter = &self.scope.filter;
        match part {
            Part::Undivided(among) => format!(
                "WITH range_rows AS NOT MATERIALIZED (SELECT {columns} FROM {source} WHERE {among} AND {filter})
                 SELECT *, NULL::text AS edge FROM ({select}) AS answer"
            ),
            Part::Divisible(among) => format!(
                "WITH scanned (sort_value, is_wanted) AS MATERIALIZED (SELECT {n}, {filter}, {columns} FROM {source}
                     WHERE {among} ORDER BY 1 {direction} FETCH FIRST {rows} ROWS WITH TIES),
                   range_rows AS NOT MATERIALIZED (SELECT * FROM scanned WHERE is_wanted)
                 SELECT *, (SELECT sort_value FROM scanned ORDER BY 1 {direction} OFFSET {rows} - 1 LIMIT 1)::text AS edge
                 FROM ({select}) AS answer",
                n = self.reader.order_by().quoted(),
                direction = self.direction.keyword(),
                rows = self.size.rows(),
            ),
        }
    }

    /// Passes the wanted rows of the next range to `on_row`, which must not wait or print; `None` after
    /// the last range. `clauses` end the statement, such as `ORDER BY`.
    pub async fn copy(
        &mut self,
        columns: &str,
        clauses: &str,
        mut on_row: impl FnMut(Vec<u8>) -> anyhow::Result<()>,
    ) -> Result<Option<RangeEnd>, ReadError> {
        let Some(part) = self.left.last().cloned() else {
            return Ok(None);
        };
        let (among, edge) = match &part {
            Part::Undivided(among) => (among, None),
            Part::Divisible(among) => (
                among,
                edge(self.reader, among, self.direction, self.size.rows()).await?,
            ),
        };
        let up_to_edge = edge.as_deref().map_or(Predicate::All, |edge| {
            predicate!("NOT {}", self.beyond(edge))
        });
        let rows = among.clone().and(up_to_edge).and(self.scope.filter.clone());
        let select = format!(
            "SELECT {columns} FROM {} WHERE {rows} {clauses}",
            self.source
        );
        let transaction = self.begin(&part).await?;
        let began = Instant::now();
        match transaction
            .copy(&select, |tuple| on_row(tuple).map(ControlFlow::Continue))
            .await
        {
            Err(ReadError::GaveWay(_)) => {
                self.give_way(&part)?;
                Ok(Some(RangeEnd::GaveWay))
            }
            transfer => {
                self.size.adapt(began.elapsed(), transfer?, COPIED_ROWS);
                self.advance(edge.as_deref());
                Ok(Some(RangeEnd::Complete))
            }
        }
    }

    /// Passes all wanted rows to an `on_row` for which it makes no difference if a range comes again.
    pub async fn copy_all(
        mut self,
        columns: &str,
        clauses: &str,
        mut on_row: impl FnMut(Vec<u8>) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        while self.copy(columns, clauses, &mut on_row).await?.is_some() {}
        Ok(())
    }

    async fn begin(&self, part: &Part) -> anyhow::Result<Transaction<'a>> {
        let settings = match part {
            Part::Divisible(_) => &format!("{}{BY_INDEX}", self.settings),
            Part::Undivided(_) => &self.settings,
        };
        self.reader.access().begin(settings, &self.patience).await
    }

    /// Selects the values that come after `edge`, the last value of a range.
    fn beyond(&self, edge: &str) -> Predicate {
        match self.direction {
            Direction::Up => self.reader.order_by().compared(">", edge),
            Direction::Down => self.reader.order_by().compared("<", edge),
        }
    }

    /// Moves past a complete range. Without an `edge` it was the last one of its part.
    fn advance(&mut self, edge: Option<&str>) {
        let rest = edge.map(|edge| self.scope.values.clone().and(self.beyond(edge)));
        self.left.pop();
        self.left.extend(rest.map(Part::Divisible));
        self.patience = self.reader.patience();
    }

    /// Makes the next range smaller. Only where that is impossible does it count as a try.
    fn give_way(&mut self, part: &Part) -> anyhow::Result<()> {
        self.reader.note_giving_way();
        if self.scope.is_quick && self.reader.order() == Order::Indexed {
            self.scope.is_quick = false;
            self.left = parts(self.reader, &self.scope, self.direction);
            return Ok(());
        }
        if matches!(part, Part::Divisible(_)) && self.size.shrink() {
            return Ok(());
        }
        self.reader.try_again(&mut self.patience, None)
    }
}

/// Returns the parts of a read, the first one last.
fn parts(reader: &Reader, scope: &Scope, direction: Direction) -> Vec<Part> {
    let values = scope.values.clone();
    let has_nulls =
        scope.has_nulls && reader.order() != Order::None && reader.order_by().is_nullable;
    let nulls = has_nulls.then(|| reader.order_by().nulls());
    if scope.is_quick || reader.order() != Order::Indexed {
        return vec![Part::Undivided(values.or(nulls.unwrap_or(Predicate::None)))];
    }
    let mut parts = Vec::from_iter(nulls.map(Part::Undivided));
    let has_value = predicate!("{} IS NOT NULL", reader.order_by().quoted());
    parts.push(Part::Divisible(values.and(has_value)));
    if direction == Direction::Down {
        parts.reverse();
    }
    parts
}

/// Returns the value of `order_by` at which a range of `rows` ends, or `None` if fewer are left `among`
/// the values. It needs only the index.
pub async fn edge(
    reader: &Reader,
    among: &Predicate,
    direction: Direction,
    rows: u64,
) -> Result<Option<String>, ReadError> {
    let text = format!(
        "SELECT (SELECT {} FROM {} WHERE {among} ORDER BY 1 {} OFFSET {rows} - 1 LIMIT 1)::text AS edge",
        reader.order_by().quoted(),
        reader.table().source(),
        direction.keyword(),
    );
    Ok(reader.query(BY_INDEX, &text).await?[0].try_get("edge")?)
}
