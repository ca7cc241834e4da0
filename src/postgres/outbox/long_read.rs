//! Finds out whether a statement reads a large table whole, and logs that and its progress.

use std::{
    collections::BTreeMap,
    fmt,
    time::{Duration, Instant},
};

use indicatif::HumanCount;
use serde_json::Value;
use tracing::info;

use super::reader::Reader;
use crate::postgres::client::{predicate::Predicate, quote::ident};

/// A smaller table is read again sooner than its writers end.
const SMALL_TABLE: u64 = 10_000;

const MANY_ROWS: u64 = 1_000_000;
const REPORT_EVERY: Duration = Duration::from_secs(5);

/// Returns the tables or partitions that the server would read whole for a condition, each with the
/// rows that it expects to find there. The result only tunes and reports, so it is empty after an error.
pub async fn sequential_scans(reader: &Reader, condition: &Predicate) -> BTreeMap<String, u64> {
    let source = reader.table().source();
    let text =
        format!("EXPLAIN (FORMAT JSON, VERBOSE) SELECT ctid FROM {source} WHERE {condition}");
    let row = reader.read_one(&text).await.ok();
    let plan: Value = row.and_then(|row| row.try_get(0).ok()).unwrap_or_default();
    let mut nodes = vec![&plan[0]["Plan"]];
    let mut scans = BTreeMap::new();
    while let Some(node) = nodes.pop() {
        nodes.extend(node["Plans"].as_array().into_iter().flatten());
        if node["Node Type"] == "Seq Scan" {
            let name =
                ["Schema", "Relation Name"].map(|it| ident(node[it].as_str().unwrap_or_default()));
            scans.insert(name.join("."), node["Plan Rows"].as_u64().unwrap_or(0));
        }
    }
    scans
}

/// How many rows the server expects to read for a condition.
pub struct ScanEstimate {
    pub table_rows: u64,
    /// The rows of the table or of its partitions that no index spares.
    pub scanned_rows: u64,
}

impl ScanEstimate {
    pub async fn of(reader: &Reader, condition: &Predicate) -> ScanEstimate {
        let mut sizes = sequential_scans(reader, &Predicate::All).await;
        let table_rows = sizes.values().sum();
        let scanned = sequential_scans(reader, condition).await;
        sizes.retain(|table, _| scanned.contains_key(table));
        ScanEstimate {
            table_rows,
            scanned_rows: sizes.values().sum(),
        }
    }

    pub fn is_table_large(&self) -> bool {
        self.table_rows > SMALL_TABLE
    }

    pub fn spares_most_rows(&self) -> bool {
        self.scanned_rows < self.table_rows / 2
    }
}

/// The progress of a pass over a table. Both numbers are estimates.
pub struct LongRead {
    table: String,
    read: u64,
    total: u64,
    reported_at: Instant,
}

impl LongRead {
    pub async fn of_whole_table(reader: &Reader) -> LongRead {
        LongRead::begin(
            reader,
            sequential_scans(reader, &Predicate::All)
                .await
                .values()
                .sum(),
        )
    }

    /// Logs that the pass begins, if it is long.
    pub fn begin(reader: &Reader, total: u64) -> LongRead {
        let pass = LongRead {
            table: reader.table().quoted(),
            read: 0,
            total,
            reported_at: Instant::now(),
        };
        if pass.is_long() {
            info!(
                "reading about {} rows of {}, which may take a while",
                HumanCount(total),
                pass.table
            );
        }
        pass
    }

    pub fn is_long(&self) -> bool {
        self.total > MANY_ROWS
    }

    pub fn add(&mut self, rows: u64) {
        self.read += rows;
        if self.is_long() && self.reported_at.elapsed() >= REPORT_EVERY {
            self.reported_at = Instant::now();
            info!("{self}");
        }
    }
}

impl fmt::Display for LongRead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [read, total] = [self.read, self.total.max(self.read)].map(HumanCount);
        write!(f, "searching {}: {read} of about {total} rows", self.table)
    }
}
