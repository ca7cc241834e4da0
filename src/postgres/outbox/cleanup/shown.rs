//! The rows that `walpost cleanup --before-slot` shows to an operator, who may take long to answer.
//!
//! More rows can count as from before the slot by then, as after `recover --accept-gap`. So the count uses one proof for all rows,
//! and the DELETE takes only those that both that proof and its own allow.

use tokio_postgres::Row;

use super::{Cleaner, CoverageSource, counts, statement::cleanup_sql};
use crate::{base::error::Exit, postgres::client::script::ToLiteral as _, stop};

#[derive(Debug)]
pub struct ShownRows {
    pub rows: u64,
    /// The proof by which they were counted, as a relation in SQL.
    pub(super) proof: String,
    /// Every slot had passed the rows of older transactions. `None`: no row could be deleted.
    pub(super) published_xid: Option<i64>,
}

impl ShownRows {
    pub(super) async fn count(cleaner: &Cleaner) -> anyhow::Result<ShownRows> {
        cleaner.record_coverage(CoverageSource::Rows).await?;
        let row = cleaner
            .query_one(cleanup_sql!(cleaner, "shown/read_proof"))
            .await?;
        let json = |name| row.try_get::<_, Option<String>>(name);
        let proof = cleanup_sql!(
            cleaner,
            "shown/proof",
            partitions = json("partitions")?.to_literal(),
            letter_keys = json("letter_keys")?.to_literal()
        );
        let counts = counts::count(cleaner, Some(&proof), None).await?;
        Ok(ShownRows {
            rows: counts.unwrap_or_default().before_slot_passed,
            proof,
            published_xid: row.try_get("published_xid")?,
        })
    }

    /// Fails if the table's coverage has changed since the count.
    pub(super) async fn ensure_unchanged(&self, cleaner: &Cleaner) -> anyhow::Result<()> {
        refuse_change(
            cleaner,
            &cleaner.query_one(self.has_changed(cleaner)).await?,
        )
    }

    /// Returns the query that tests for such a change.
    pub(super) fn has_changed(&self, cleaner: &Cleaner) -> String {
        cleanup_sql!(cleaner, "shown/has_changed", shown_proof = self.proof)
    }
}

/// Fails if a result of [`ShownRows::has_changed`] shows a change.
pub(super) fn refuse_change(cleaner: &Cleaner, result: &Row) -> anyhow::Result<()> {
    if !result.try_get::<_, bool>("has_changed")? {
        return Ok(());
    }
    let stop = stop!(
        Exit::Error,
        "a slot or a partition of {} has changed since the rows were counted, so no further row is removed",
        cleaner.name()
    );
    let fix = "run the command again, which counts them anew";
    Err(stop.with_fix("; ", fix).into())
}
