//! A pass over a table that sends no rows, in slices of `order_by` with a transaction each: a change of the table
//! waits for one slice at most, and so does the application that is queued behind it.

use crate::postgres::{
    client::{
        error::explain,
        quote::{ident, literal},
    },
    outbox::{
        ranges::Start,
        reader::{Order, Reader},
    },
};

/// Rows in a slice. The server does not send them, so a slice may have more than a range.
const ROWS: u64 = 20_000;

/// Rows in a slice that is only a look at one end of the index.
const FEW_ROWS: u64 = 1_000;

/// Without statistics, as after an upgrade, the server would read or sort the whole table for a slice. A sort that it cannot
/// avoid then counts as so expensive that it would compile the statement.
const BY_INDEX: &str =
    "SET LOCAL enable_seqscan = off; SET LOCAL enable_sort = off; SET LOCAL jit = off";

/// The direction of a scan, and its opposite.
const UP: (&str, &str) = ("ASC", "DESC");
const DOWN: (&str, &str) = ("DESC", "ASC");

pub(in crate::postgres) struct Slices<'a> {
    reader: &'a Reader,
    /// True of all rows of the pass, as SQL.
    among: String,
    /// True of those that no slice had, as SQL.
    left: Option<String>,
    is_open: bool,
}

/// Which rows [`Reader::scan`] reads, by `order_by`. Rows with the same value stay together.
#[derive(Clone, Copy)]
pub(in crate::postgres) enum Window {
    /// The lowest [`ROWS`].
    Next,
    /// [`FEW_ROWS`] each.
    Lowest,
    Highest,
    All,
}

pub(in crate::postgres) struct Scanned {
    /// The lowest wanted row.
    pub first: Option<Start>,
    /// How many of the rows that were read are at or above it.
    pub rows: u64,
    /// The last value that was read, if more rows may follow.
    pub edge: Option<String>,
}

pub(in crate::postgres) struct Slice {
    /// Its highest value, unless it is the last one.
    pub last: Option<String>,
}

impl Slices<'_> {
    /// Ends the transaction of the last slice, and begins that of the next one.
    pub async fn next(&mut self) -> anyhow::Result<Option<Slice>> {
        let reader = self.reader;
        if std::mem::replace(&mut self.is_open, self.left.is_some()) {
            reader.end().await?;
        }
        let Some(rows) = self.left.take() else {
            return Ok(None);
        };
        reader.begin().await?;
        // Without an index each slice would read the whole table.
        if reader.order != Order::Indexed {
            return Ok(Some(Slice { last: None }));
        }
        let by_index = reader.client.batch_execute(BY_INDEX).await;
        by_index.map_err(explain)?;
        if let Some(Start::At(last)) = reader.nth(&rows, ROWS - 1).await? {
            let (n, value) = (ident(&reader.order_by), literal(&last));
            self.left = Some(format!("{} AND {n} > {value}", self.among));
            let last = Some(last);
            return Ok(Some(Slice { last }));
        }
        Ok(Some(Slice { last: None }))
    }
}

impl Reader {
    /// Of the rows that meet a condition on `order_by`.
    pub(in crate::postgres) fn slices(&self, among: String) -> Slices<'_> {
        Slices {
            reader: self,
            left: Some(among.clone()),
            among,
            is_open: false,
        }
    }

    /// Reads one slice of the events `among`, in a transaction of its own.
    pub(in crate::postgres) async fn scan(
        &self,
        among: &str,
        wanted: &str,
        window: Window,
    ) -> anyhow::Result<Scanned> {
        let among = &self.events(among);
        self.begin().await?;
        let scanned = match (self.order, window) {
            (Order::Indexed, Window::Next) => self.scan_index(among, wanted, ROWS, UP).await,
            (Order::Indexed, Window::Lowest) => self.scan_index(among, wanted, FEW_ROWS, UP).await,
            (Order::Indexed, Window::Highest) => {
                self.scan_index(among, wanted, FEW_ROWS, DOWN).await
            }
            // Without an index each slice would read the whole table.
            _ => self.scan_all(among, wanted).await,
        }?;
        self.end().await?;
        Ok(scanned)
    }

    async fn scan_index(
        &self,
        among: &str,
        wanted: &str,
        rows: u64,
        (forward, backward): (&str, &str),
    ) -> anyhow::Result<Scanned> {
        self.client.batch_execute(BY_INDEX).await.map_err(explain)?;
        let (n, source) = (ident(&self.order_by), self.source());
        let text = format!(
            "WITH slice (n, wanted) AS MATERIALIZED (
                 SELECT {n}, {wanted} FROM {source} WHERE {among} ORDER BY 1 {forward} FETCH FIRST {rows} ROWS WITH TIES),
               first AS (SELECT n FROM slice WHERE wanted ORDER BY 1 LIMIT 1),
               edge AS (SELECT n FROM slice ORDER BY 1 {backward} LIMIT 1)
             SELECT (SELECT n::text FROM first), pg_catalog.count(*) FILTER (WHERE n >= (SELECT n FROM first)),
               CASE WHEN pg_catalog.count(*) >= {rows} THEN (SELECT n::text FROM edge) END FROM slice"
        );
        let row = self.client.query_typed_one(&text, &[]).await;
        let row = row.map_err(explain)?;
        Ok(Scanned {
            first: row.try_get::<_, Option<String>>(0)?.map(Start::At),
            rows: row.try_get::<_, i64>(1)?.try_into()?,
            edge: row.try_get(2)?,
        })
    }

    async fn scan_all(&self, among: &str, wanted: &str) -> anyhow::Result<Scanned> {
        let first = self.nth(&format!("{among} AND ({wanted})"), 0).await?;
        let rows = match &first {
            Some(first) => {
                self.count_where(&format!("{among} AND {}", self.from(first)))
                    .await?
            }
            None => 0,
        };
        Ok(Scanned {
            first,
            rows,
            edge: None,
        })
    }

    /// The value of the first row that meets the condition, after skipping `others` such rows.
    async fn nth(&self, condition: &str, others: u64) -> anyhow::Result<Option<Start>> {
        let (n, source) = (ident(&self.order_by), self.source());
        let text = format!(
            "SELECT n::text FROM (SELECT {n} FROM {source} WHERE {condition} ORDER BY 1 OFFSET {others} LIMIT 1) AS r (n)"
        );
        let rows = self.client.query_typed(&text, &[]).await.map_err(explain)?;
        let value = rows.first().map(|row| row.try_get(0)).transpose()?;
        Ok(value.map(|value: Option<String>| value.map_or(Start::Nulls, Start::At)))
    }
}
