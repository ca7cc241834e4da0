//! Aggregates over a table in slices of `order_by`, each in a transaction of its own. DDL on the
//! table then waits for one slice at most, and so does the application that is queued behind it.

use crate::postgres::{
    client::{error::explain, quote::literal},
    outbox::{ranges::Start, reader::Reader, table::Order},
};

/// Rows in a slice. The server does not send them, so a slice may have more than a range.
pub(super) const ROWS: u64 = 20_000;

/// Rows in a slice that only probes one end of the index.
const FEW_ROWS: u64 = 1_000;

/// Without statistics, as after an upgrade, the server would read or sort the whole table for a slice. A sort that it cannot
/// avoid then counts as so expensive that it would compile the statement.
const BY_INDEX: &str =
    "SET LOCAL enable_seqscan = off; SET LOCAL enable_sort = off; SET LOCAL jit = off";

/// The direction of a scan, and its opposite.
const UP: (&str, &str) = ("ASC", "DESC");
const DOWN: (&str, &str) = ("DESC", "ASC");

pub(super) struct Slices<'a> {
    reader: &'a Reader,
    /// Selects the rows of all slices, as SQL.
    among: String,
    /// Selects the rows after the current slice, as SQL; `None` after the last slice.
    left: Option<String>,
    is_open: bool,
}

/// Which rows [`scan`] reads, by `order_by`. Rows with the same value stay together.
#[derive(Clone, Copy)]
pub(super) enum Window {
    /// The lowest [`ROWS`].
    Next,
    /// The highest [`ROWS`].
    Previous,
    /// [`FEW_ROWS`] each.
    Lowest,
    Highest,
    All,
}

pub(super) struct Scanned {
    /// The lowest wanted row.
    pub first: Option<Start>,
    /// How many of the rows that were read are at or above it.
    pub rows: u64,
    /// The last value that was read, if more rows may follow.
    pub edge: Option<String>,
}

pub(super) struct Slice {
    /// Its highest value, unless it is the last one.
    pub last: Option<String>,
}

impl<'a> Slices<'a> {
    /// Slices the rows that meet `among`, an SQL condition on `order_by`.
    pub fn new(reader: &'a Reader, among: String) -> Self {
        Slices {
            reader,
            left: Some(among.clone()),
            among,
            is_open: false,
        }
    }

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
        if reader.order() != Order::Indexed {
            return Ok(Some(Slice { last: None }));
        }
        let by_index = reader.client().batch_execute(BY_INDEX).await;
        by_index.map_err(explain)?;
        if let Some(Start::At(last)) = nth(reader, &rows, ROWS - 1).await? {
            let (n, value) = (reader.order_by().quoted(), literal(&last));
            self.left = Some(format!("{} AND {n} > {value}", self.among));
            let last = Some(last);
            return Ok(Some(Slice { last }));
        }
        Ok(Some(Slice { last: None }))
    }
}

/// Reads one slice of the events `among`, in a transaction of its own.
pub(super) async fn scan(
    reader: &Reader,
    among: &str,
    wanted: &str,
    window: Window,
) -> anyhow::Result<Scanned> {
    let among = &reader.table().events(among);
    reader.begin().await?;
    let scanned = match (reader.order(), window) {
        (Order::Indexed, Window::Next) => scan_index(reader, among, wanted, ROWS, UP).await,
        (Order::Indexed, Window::Previous) => scan_index(reader, among, wanted, ROWS, DOWN).await,
        (Order::Indexed, Window::Lowest) => scan_index(reader, among, wanted, FEW_ROWS, UP).await,
        (Order::Indexed, Window::Highest) => {
            scan_index(reader, among, wanted, FEW_ROWS, DOWN).await
        }
        // Without an index each slice would read the whole table.
        _ => scan_all(reader, among, wanted).await,
    }?;
    reader.end().await?;
    Ok(scanned)
}

async fn scan_index(
    reader: &Reader,
    among: &str,
    wanted: &str,
    rows: u64,
    (forward, backward): (&str, &str),
) -> anyhow::Result<Scanned> {
    reader
        .client()
        .batch_execute(BY_INDEX)
        .await
        .map_err(explain)?;
    let (n, source) = (reader.order_by().quoted(), reader.table().source());
    let text = format!(
        "WITH slice (n, wanted) AS MATERIALIZED (
             SELECT {n}, {wanted} FROM {source} WHERE {among} ORDER BY 1 {forward} FETCH FIRST {rows} ROWS WITH TIES),
           first AS (SELECT n FROM slice WHERE wanted ORDER BY 1 LIMIT 1),
           edge AS (SELECT n FROM slice ORDER BY 1 {backward} LIMIT 1)
         SELECT (SELECT n::text FROM first), pg_catalog.count(*) FILTER (WHERE n >= (SELECT n FROM first)),
           CASE WHEN pg_catalog.count(*) >= {rows} THEN (SELECT n::text FROM edge) END FROM slice"
    );
    let row = reader.client().query_typed_one(&text, &[]).await;
    let row = row.map_err(explain)?;
    Ok(Scanned {
        first: row.try_get::<_, Option<String>>(0)?.map(Start::At),
        rows: row.try_get::<_, i64>(1)?.try_into()?,
        edge: row.try_get(2)?,
    })
}

async fn scan_all(reader: &Reader, among: &str, wanted: &str) -> anyhow::Result<Scanned> {
    let first = nth(reader, &format!("{among} AND ({wanted})"), 0).await?;
    let rows = match &first {
        Some(first) => {
            reader
                .count_where(&format!(
                    "{among} AND {}",
                    first.condition(reader.order_by())
                ))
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

/// Returns the value of the first row that meets the condition, after skipping `others` such rows.
async fn nth(reader: &Reader, condition: &str, others: u64) -> anyhow::Result<Option<Start>> {
    let (n, source) = (reader.order_by().quoted(), reader.table().source());
    let text = format!(
        "SELECT n::text FROM (SELECT {n} FROM {source} WHERE {condition} ORDER BY 1 OFFSET {others} LIMIT 1) AS r (n)"
    );
    let rows = reader
        .client()
        .query_typed(&text, &[])
        .await
        .map_err(explain)?;
    let value = rows.first().map(|row| row.try_get(0)).transpose()?;
    Ok(value.map(|value: Option<String>| value.map_or(Start::Nulls, Start::At)))
}
