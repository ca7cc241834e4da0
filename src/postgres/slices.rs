//! A pass over a table that sends no rows, in slices of `order_by` with a transaction each: a change of the table
//! waits for one slice at most, and so does the application that is queued behind it.

use crate::postgres::{
    quote::{ident, literal},
    ranges::Start,
    setup::explain,
    table::{Order, Reader},
};

/// Rows in a slice. The server does not send them, so a slice may have more than a range.
const ROWS: u64 = 20_000;

/// Without statistics, as after an upgrade, the server would read or sort the whole table for a slice. A sort that it cannot
/// avoid then counts as so expensive that it would compile the statement.
const BY_INDEX: &str =
    "SET LOCAL enable_seqscan = off; SET LOCAL enable_sort = off; SET LOCAL jit = off";

pub(super) struct Slices<'a> {
    reader: &'a Reader,
    /// True of all rows of the pass, as SQL.
    among: String,
    /// True of those that no slice had, as SQL.
    left: Option<String>,
    is_open: bool,
}

pub(super) struct Slice {
    /// True of its rows, as SQL.
    pub rows: String,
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
        let Some(mut rows) = self.left.take() else {
            return Ok(None);
        };
        reader.begin().await?;
        // Without an index each slice would read the whole table.
        if reader.order != Order::Indexed {
            return Ok(Some(Slice { rows, last: None }));
        }
        let by_index = reader.client.batch_execute(BY_INDEX).await;
        by_index.map_err(explain)?;
        if let Some(Start::At(last)) = reader.nth(&rows, ROWS - 1).await? {
            let (n, value) = (ident(&reader.order_by), literal(&last));
            rows += &format!(" AND {n} <= {value}");
            self.left = Some(format!("{} AND {n} > {value}", self.among));
            let last = Some(last);
            return Ok(Some(Slice { rows, last }));
        }
        Ok(Some(Slice { rows, last: None }))
    }
}

impl Reader {
    /// Of the rows that meet a condition on `order_by`.
    pub(super) fn slices(&self, among: String) -> Slices<'_> {
        Slices {
            reader: self,
            left: Some(among.clone()),
            among,
            is_open: false,
        }
    }

    /// The value of the first row that meets the condition, after skipping `others` such rows.
    pub(super) async fn nth(&self, condition: &str, others: u64) -> anyhow::Result<Option<Start>> {
        let (n, source) = (ident(&self.order_by), self.source());
        let text = format!(
            "SELECT n::text FROM (SELECT {n} FROM {source} WHERE {condition} ORDER BY 1 OFFSET {others} LIMIT 1) AS r (n)"
        );
        let rows = self.client.query_typed(&text, &[]).await.map_err(explain)?;
        let value = rows.first().map(|row| row.try_get(0)).transpose()?;
        Ok(value.map(|value: Option<String>| value.map_or(Start::Nulls, Start::At)))
    }
}
