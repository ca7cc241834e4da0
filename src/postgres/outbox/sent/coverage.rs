//! The unsent rows that have no entry, as commands see them. Clean-up's coverage says which of them the slots have had.

use std::time::Duration;

use super::Marker;
use crate::{
    base::error::Exit,
    core::ledger::EntryBatch,
    os::terminal::quantity,
    postgres::{
        client::quote::literal,
        outbox::cleanup::{Cleaner, CoverageSource},
    },
    stop,
};

/// What to do about the rows of [`Unmarkable::before_slot`].
pub const BEFORE_SLOT_FIX: &str = "publish the ones that the broker lacks, or move them to another table, and mark the rest yourself; \
    see `walpost docs relay`";

/// `cleanup --before-slot` waits so long for its count, which reads the whole table.
const COUNT_WITHIN: Duration = Duration::from_secs(600);

/// Counts of the events of all shards that need an operator.
pub struct Unmarkable {
    /// The unsent ones that are older than the slot, or of an accepted gap.
    pub before_slot: u64,
    /// Those for which `unsent` is NULL.
    pub undecided: u64,
}

/// Compares the unsent rows with what the slots cover.
#[derive(Clone, Copy)]
pub struct UnsentCoverage<'a> {
    pub(super) marker: Marker<'a>,
}

impl UnsentCoverage<'_> {
    /// Counts in one read of the table. The server cancels that after `limit`.
    pub async fn count_unmarkable(&self, limit: Duration) -> anyhow::Result<Unmarkable> {
        let text = marking_sql!(
            self.marker,
            "count_unmarkable",
            rows_with_verdict = self.rows_with_verdict()
        );
        let settings = format!("SET LOCAL statement_timeout = {}", limit.as_millis());
        let row = &self.marker.read_table(&settings, &text).await?[0];
        let count = |name| row.try_get(name).map(i64::unsigned_abs);
        Ok(Unmarkable {
            before_slot: count("before_slot")?,
            undecided: count("undecided")?,
        })
    }

    /// Stores an entry for each unsent row that the slots cover, and returns their number.
    pub async fn assume_delivered(&self) -> anyhow::Result<u64> {
        let text = marking_sql!(
            self.marker,
            "assume_delivered",
            rows_with_verdict = self.rows_with_verdict(),
            order_type = self.marker.order_type()?
        );
        let row = &self.marker.query(&text).await?[0];
        Ok(row.try_get::<_, i64>("rows")?.unsigned_abs())
    }

    /// Stores those entries of a replay whose rows are unsent.
    pub async fn store_replayed(&self, batch: &EntryBatch) -> anyhow::Result<()> {
        let [order_values, event_ids] = batch.arrays();
        let text = marking_sql!(
            self.marker,
            "store_replayed",
            order_values = literal(&order_values),
            event_ids = literal(&event_ids),
            order_type = self.marker.order_type()?
        );
        self.marker.query(&text).await.map(drop)
    }

    fn rows_with_verdict(&self) -> String {
        marking_sql!(self.marker, "rows_with_verdict")
    }

    /// Returns whether the table has unsent rows, and this slot has published it without storing entries.
    pub async fn has_rows_without_entries(&self, slot: &str) -> anyhow::Result<bool> {
        let text = marking_sql!(
            self.marker,
            "has_rows_without_entries",
            slot = literal(slot)
        );
        Ok(self.marker.read_table("", &text).await?[0].try_get("answer")?)
    }

    /// Records that this slot stores entries for the table from now on.
    pub async fn record_marking(&self, slot: &str) -> anyhow::Result<()> {
        let text = marking_sql!(self.marker, "record_marking", slot = literal(slot));
        self.marker.query(&text).await.map(drop)
    }
}

/// Refuses `cleanup --before-slot` while a row from before the slot is unsent. Keeping only those rows would not do: once the
/// others are gone, all rows count as covered, and `init --assume-delivered` would mark them.
pub async fn refuse_unsent_before_slot(cleaner: &Cleaner) -> anyhow::Result<()> {
    let Some(marker) = Marker::of(cleaner.reader()) else {
        return Ok(());
    };
    cleaner.record_coverage(CoverageSource::Rows).await?;
    let rows = marker
        .coverage()
        .count_unmarkable(COUNT_WITHIN)
        .await?
        .before_slot;
    if rows == 0 {
        return Ok(());
    }
    let stop = stop!(
        Exit::Error,
        "{} has {} from before the slot, so nothing was removed",
        cleaner.reader().table().quoted(),
        quantity(rows, "unsent row")
    );
    Err(stop.with_fix(": ", BEFORE_SLOT_FIX).into())
}
