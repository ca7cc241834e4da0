//! The marker's statements on `walpost.to_mark`, the queue of entries that all publishers of a table share.

use tokio_postgres::types::Type;

use super::{Marker, READ_SETTINGS, cutoff::Cutoff};
use crate::postgres::client::{error::explain, predicate::Predicate, script::ToLiteral as _};

/// The first batches of entries that are due.
#[derive(Clone)]
pub struct DueBatches {
    ids: Vec<i64>,
    /// The limit has left further ones out.
    pub are_more_due: bool,
    /// Their rows lie in this range of `order_by`.
    pub(super) range: Predicate,
}

impl DueBatches {
    /// Returns their ids as an array in SQL.
    pub(super) fn ids(&self) -> String {
        format!("{}::bigint[]", self.ids.as_slice().to_literal())
    }
}

#[derive(Clone, Debug)]
pub struct QueueState {
    pub entries: u64,
    pub due_entries: u64,
    /// For how long the oldest batch has been due.
    pub overdue_seconds: f64,
    /// The moment of these counts.
    pub cutoff: Cutoff,
}

/// Whether the publisher reads a commit while it waits for a synchronous standby. Its rows are not visible until then.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitingCommits {
    Held,
    Read,
}

/// The table's part of `walpost.to_mark`.
#[derive(Clone, Copy)]
pub struct EntryQueue<'a> {
    pub(super) marker: Marker<'a>,
}

impl EntryQueue<'_> {
    /// Returns the due batches, up to about `most_entries`. With a cutoff, it leaves out the later ones. `None`: there is none.
    pub async fn due(
        &self,
        most_entries: usize,
        before: Option<&Cutoff>,
    ) -> anyhow::Result<Option<DueBatches>> {
        let is_stored = before.map_or(Predicate::All, |it| {
            it.has_committed(self.marker, "stored_by")
        });
        let text = marking_sql!(
            self.marker,
            "read_due",
            most_entries = most_entries,
            is_stored = is_stored,
            order_type = self.marker.order_type()?
        );
        let row = &self.marker.query(&text).await?[0];
        let range = if row.try_get("is_unbounded")? {
            Predicate::All
        } else {
            let bound = |name| {
                row.try_get::<_, Option<&str>>(name)
                    .map(Option::unwrap_or_default)
            };
            self.marker.between(bound("low")?, bound("high")?)
        };
        let due = DueBatches {
            ids: row.try_get("batches")?,
            are_more_due: row.try_get("are_more_due")?,
            range,
        };
        Ok((!due.ids.is_empty()).then_some(due))
    }

    /// Lets the table's other publishers take other batches than these first.
    pub async fn requeue(&self, due: &DueBatches) -> anyhow::Result<()> {
        let text = marking_sql!(self.marker, "requeue", batches = due.ids());
        self.marker.query(&text).await.map(drop)
    }

    /// Deletes the entries of `batches` whose rows are not unsent. The round has read `of_round`, and found the rows with these hashes.
    pub async fn prune(
        &self,
        batches: &DueBatches,
        of_round: &DueBatches,
        noted_hashes: &[i64],
        commits: WaitingCommits,
    ) -> anyhow::Result<()> {
        let text = marking_sql!(
            self.marker,
            "prune",
            batches = batches.ids(),
            of_round = of_round.ids(),
            in_range = batches.range,
            has_groups = self.marker.has_groups(),
            is_in_all_groups = self.marker.is_in_all_groups(),
            may_wait = commits == WaitingCommits::Read,
        );
        let client = self.marker.reader.client();
        let begin = format!("BEGIN ISOLATION LEVEL READ COMMITTED; {READ_SETTINGS}");
        client.batch_execute(&begin).await.map_err(explain)?;
        let values = [(&noted_hashes as _, Type::INT8_ARRAY)];
        let pruned = client.query_typed(&text, &values).await;
        // After an error, COMMIT rolls back.
        let ended = client.batch_execute("COMMIT").await;
        pruned
            .and(ended)
            .map_err(|error| self.marker.explain(error))
    }

    pub async fn state(&self) -> anyhow::Result<QueueState> {
        let row = &self
            .marker
            .query(&marking_sql!(self.marker, "read_queue"))
            .await?[0];
        Ok(QueueState {
            entries: row.try_get::<_, i64>("entries")?.unsigned_abs(),
            due_entries: row.try_get::<_, i64>("due_entries")?.unsigned_abs(),
            overdue_seconds: row.try_get("overdue_seconds")?,
            cutoff: Cutoff::parse(row)?,
        })
    }

    /// Deletes the batches that no publisher can use any more, because `order_by` or the event id has changed.
    pub async fn drop_former_batches(&self) -> anyhow::Result<()> {
        self.marker
            .query(&marking_sql!(self.marker, "drop_former"))
            .await
            .map(drop)
    }
}
