//! The marker's statements on `walpost.to_mark`, the queue of entries that all publishers of a table share.

use tokio_postgres::types::Type;

use super::{Marker, READ_SETTINGS};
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

#[derive(Clone, Copy, Debug, Default)]
pub struct QueueLength {
    pub entries: u64,
    /// For how long the oldest batch has been due.
    pub overdue_seconds: f64,
}

/// Whether the publisher reads a commit while it waits for a synchronous standby. Its rows are not visible until then.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitingCommits {
    Held,
    Read,
}

impl Marker<'_> {
    /// Returns the due batches, up to about `most_entries`. `None`: there is none.
    pub async fn due(&self, most_entries: usize) -> anyhow::Result<Option<DueBatches>> {
        let text = statement!(
            self,
            "read_due",
            most_entries = most_entries,
            order_type = self.order_type()?
        );
        let row = &self.query(&text).await?[0];
        let range = if row.try_get("is_unbounded")? {
            Predicate::All
        } else {
            let bound = |name| {
                row.try_get::<_, Option<&str>>(name)
                    .map(Option::unwrap_or_default)
            };
            self.between(bound("low")?, bound("high")?)
        };
        let due = DueBatches {
            ids: row.try_get("batches")?,
            are_more_due: row.try_get("are_more_due")?,
            range,
        };
        Ok((!due.ids.is_empty()).then_some(due))
    }

    /// Selects the rows between two texts of `order_by`. An empty one stands for NULL, which no range contains.
    pub(super) fn between(&self, low: &str, high: &str) -> Predicate {
        if low.is_empty() || high.is_empty() {
            return Predicate::All;
        }
        let column = self.reader.order_by();
        column.compared(">=", low).and(column.compared("<=", high))
    }

    /// Lets the table's other publishers take other batches than these first.
    pub async fn requeue(&self, due: &DueBatches) -> anyhow::Result<()> {
        let text = statement!(self, "requeue", batches = due.ids());
        self.query(&text).await.map(drop)
    }

    /// Deletes the entries of `batches` whose rows are not unsent. The round has read `of_round`, and found the rows with these hashes.
    pub async fn prune(
        &self,
        batches: &DueBatches,
        of_round: &DueBatches,
        noted_hashes: &[i64],
        commits: WaitingCommits,
    ) -> anyhow::Result<()> {
        let text = statement!(
            self,
            "prune",
            batches = batches.ids(),
            of_round = of_round.ids(),
            in_range = batches.range,
            has_groups = self.has_groups(),
            is_in_all_groups = self.is_in_all_groups(),
            may_wait = commits == WaitingCommits::Read,
        );
        let client = self.reader.client();
        let begin = format!("BEGIN ISOLATION LEVEL READ COMMITTED; {READ_SETTINGS}");
        client.batch_execute(&begin).await.map_err(explain)?;
        let values = [(&noted_hashes as _, Type::INT8_ARRAY)];
        let pruned = client.query_typed(&text, &values).await;
        // After an error, COMMIT rolls back.
        let ended = client.batch_execute("COMMIT").await;
        pruned.and(ended).map_err(|error| self.explain(error))
    }

    pub async fn queue_length(&self) -> anyhow::Result<QueueLength> {
        let row = &self.query(&statement!(self, "read_queue")).await?[0];
        Ok(QueueLength {
            entries: row.try_get::<_, i64>("entries")?.unsigned_abs(),
            overdue_seconds: row.try_get("overdue_seconds")?,
        })
    }

    /// Deletes the batches that no publisher can use any more, because `order_by` or the event id has changed.
    pub async fn drop_former_batches(&self) -> anyhow::Result<()> {
        self.query(&statement!(self, "drop_former")).await.map(drop)
    }
}
