//! Searches an outbox table once for the rows of a command. Their values of `order_by` then let the index
//! of that column find them for every later statement.
//!
//! A row can commit after rows with higher values. So the search first notes the highest value, and waits
//! for the transactions that are writing to the table. Its result covers only the values below that one. If
//! a writer stays open, the result covers none, and each statement searches for itself.

use std::time::{Duration, Instant};

use tokio::time::sleep;
use tokio_postgres::types::Type;
use tracing::info;

use super::{
    long_read::{LongRead, sequential_scans},
    order_by::fixes,
    reader::Reader,
    table::Order,
};
use crate::postgres::client::{error::explain, quote::literal, script::sql_file};

/// A smaller table is read again sooner than its writers end.
const SMALL_TABLE: u64 = 10_000;

/// Up to so many rows are remembered one by one, because those of a key can lie all over the table.
const MOST_LISTED: u64 = 5_000;

/// A long search reports its progress after so many pages.
const PAGES: i64 = 8_192;

const WRITERS_END_WITHIN: Duration = Duration::from_secs(3);

pub struct Search<'a> {
    pub reader: &'a Reader,
    /// Selects the rows, as SQL.
    pub condition: String,
    /// Selects other rows, which are only counted.
    pub has_null: String,
    /// An index on this expression would find the rows.
    pub indexable: Option<&'a str>,
}

#[derive(Default)]
pub struct FoundRows {
    pub rows: u64,
    pub nulls: u64,
    pub(super) bounds: Option<Bounds>,
}

/// SQL conditions on `order_by`. Each selected row meets one of them.
pub(super) struct Bounds {
    /// The rows that the search has found.
    pub found: String,
    /// Those that it may have missed, because they were written meanwhile.
    pub later: String,
}

/// The values of `order_by` that the found rows have, as text.
#[derive(Default)]
struct FoundValues {
    count: u64,
    listed: Vec<String>,
    lowest: Option<String>,
    highest: Option<String>,
}

impl Search<'_> {
    pub async fn run(&self) -> anyhow::Result<FoundRows> {
        let reader = self.reader;
        let mut sizes = sequential_scans(reader, "true").await;
        let is_large = sizes.values().sum::<u64>() > SMALL_TABLE;
        let mut complete_below = None;
        if is_large && reader.order() == Order::Indexed {
            let highest = reader.last().await?;
            // Without the right to see them, there may be writers.
            if self.wait_for_writers().await.unwrap_or(false) {
                complete_below = highest;
            }
        }
        let scanned = sequential_scans(reader, &self.either()).await;
        sizes.retain(|table, _| scanned.contains_key(table));
        let total = sizes.values().sum();
        let mut progress = LongRead::begin(reader, total);
        let mut slices = vec!["true".to_owned()];
        if progress.is_long() {
            slices = self
                .page_ranges(sizes.into_keys().collect())
                .await
                .unwrap_or(slices);
        }

        let mut found = FoundRows::default();
        let mut values = complete_below.as_ref().map(|_| FoundValues::default());
        // One snapshot for all slices, so that an UPDATE cannot move a row between two of them.
        reader.begin().await?;
        for slice in &slices {
            self.read(slice, &mut found, values.as_mut()).await?;
            progress.add(total / slices.len() as u64);
        }
        reader.end().await?;

        if progress.is_long() && found.rows + found.nulls < total / 10 {
            self.advise_index().await;
        }
        // No bound includes a row whose `order_by` is NULL.
        let values = values.filter(|values| values.count == found.rows);
        let n = reader.order_by().quoted();
        found.bounds = values
            .zip(complete_below)
            .and_then(|(values, end)| values.bounds(&n, &end));
        Ok(found)
    }

    fn either(&self) -> String {
        format!("(({}) OR ({}))", self.condition, self.has_null)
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

    /// Returns SQL conditions that divide these tables, also if they grow.
    async fn page_ranges(&self, tables: Vec<String>) -> anyhow::Result<Vec<String>> {
        let values = [(&tables as _, Type::TEXT_ARRAY)];
        let row = self
            .reader
            .client()
            .query_typed_one(sql_file!("outbox/most_pages"), &values)
            .await?;
        let last = row.try_get::<_, i64>("pages")? / PAGES;
        let start = |slice: i64| format!("'({},0)'", slice * PAGES);
        let closed =
            (0..last).map(|at| format!("ctid >= {} AND ctid < {}", start(at), start(at + 1)));
        Ok(closed.chain([format!("ctid >= {}", start(last))]).collect())
    }

    /// Adds the rows of one slice, in the open transaction.
    async fn read(
        &self,
        slice: &str,
        found: &mut FoundRows,
        values: Option<&mut FoundValues>,
    ) -> anyhow::Result<()> {
        let mut unused = FoundValues::default();
        let (n, values) = match values {
            Some(values) => (self.reader.order_by().quoted(), values),
            None => ("0".into(), &mut unused),
        };
        let [lowest, highest] = [&values.lowest, &values.highest]
            .map(|it| it.as_deref().map_or("NULL".into(), literal));
        // Not every type that has an order has min() and max(), but its array does.
        let text = format!(
            "SELECT count(*) FILTER (WHERE is_selected) AS rows, count(*) FILTER (WHERE has_null) AS nulls, count(n) AS count,
               array_agg(n::text) FILTER (WHERE n IS NOT NULL AND number <= {room}) AS listed,
               least((min(ARRAY[n]) FILTER (WHERE n IS NOT NULL))[1], {lowest})::text AS lowest,
               greatest((max(ARRAY[n]) FILTER (WHERE n IS NOT NULL))[1], {highest})::text AS highest
             FROM (SELECT CASE WHEN {condition} THEN {n} END, {condition}, {has_null}, row_number() OVER ()
               FROM {source} WHERE {either} AND {slice}) AS r (n, is_selected, has_null, number)",
            room = MOST_LISTED.saturating_sub(values.count),
            condition = self.condition,
            has_null = self.has_null,
            source = self.reader.table().source(),
            either = self.either(),
        );
        let row = self.reader.client().query_typed_one(&text, &[]).await;
        let row = row.map_err(explain)?;
        let count = |name| row.try_get(name).map(i64::unsigned_abs);
        found.rows += count("rows")?;
        found.nulls += count("nulls")?;
        values.count += count("count")?;
        let listed: Option<Vec<String>> = row.try_get("listed")?;
        values.listed.extend(listed.into_iter().flatten());
        values.lowest = row.try_get("lowest")?;
        values.highest = row.try_get("highest")?;
        Ok(())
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

impl FoundValues {
    /// `n` is the column, and `end` its highest value before the search.
    fn bounds(&self, n: &str, end: &str) -> Option<Bounds> {
        let found = if self.count == 0 {
            "false".into()
        } else if self.listed.len() as u64 == self.count {
            let listed = Vec::from_iter(self.listed.iter().map(|it| literal(it)));
            format!("{n} IN ({})", listed.join(","))
        } else {
            let (lowest, highest) = self.lowest.as_deref().zip(self.highest.as_deref())?;
            format!("{n} BETWEEN {} AND {}", literal(lowest), literal(highest))
        };
        let later = format!("{n} >= {}", literal(end));
        Some(Bounds { found, later })
    }
}
