//! A *pass* goes through an outbox table once, and deletes batch after batch. After each batch it pauses for as long
//! as that took, which leaves the server to the application.

use std::{mem::take, ops::Range, time::Duration};

use tokio::time::{Instant, sleep};
use tokio_postgres::{Error, types::Type};
use tracing::debug;

use super::{
    Cleaner, CleanupTarget, ShownRows,
    batch::{self, Deletion},
    coverage::{self, CoverageSource},
    hold::Hold,
    number,
    statement::{cleanup_sql, query},
};
use crate::{
    base::error::Exit,
    core::cleanup_cursor::{BatchCounts, IndexCursor, PageCursor},
    postgres::{
        client::{
            error::explain,
            predicate::{Predicate, predicate},
            quote::literal,
            script::{ToLiteral, sql_file},
        },
        outbox::table::Order,
    },
    stop,
};

const SHORTEST_PAUSE: Duration = Duration::from_millis(50);

/// At [`Pace::Slow`] a batch waits this many usual pauses more, up to the limit. Clean-up then uses the server for a
/// twentieth of the time instead of half.
const SLOW_FACTOR: u32 = 18;
const SLOW_LIMIT: Duration = Duration::from_secs(30);

/// A batch that waits asks for the pace again at this interval.
const ASK_PACE_EVERY: Duration = Duration::from_secs(1);

/// After so many rollbacks in a row, the batches have a tenth of their rows.
const ROLLBACKS_TO_SHRINK: u32 = 3;

/// After so many rollbacks in a row, the pass fails.
const ROLLBACKS_TO_FAIL: u32 = 7;

/// When the next batch may begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    Normal,
    /// The publisher lags, so the batch begins after a longer pause.
    Slow,
    /// No further batch begins.
    Stop,
}

/// Returns how much longer a batch waits at [`Pace::Slow`].
fn slow_pause(usual: Duration) -> Duration {
    (usual * SLOW_FACTOR).min(SLOW_LIMIT)
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PassOutcome {
    pub removed: u64,
    /// The removable rows of the batches that were rolled back, usually because another session had a lock.
    pub locked: u64,
    /// The pass was stopped, or a batch was rolled back.
    pub is_incomplete: bool,
    /// What has kept published rows in the table.
    pub hold: Option<Hold>,
}

pub(super) async fn run(
    cleaner: &Cleaner,
    target: CleanupTarget<'_>,
    slot: &str,
    pace: &(dyn Fn() -> Pace + Send + Sync),
) -> anyhow::Result<PassOutcome> {
    cleaner.record_coverage(CoverageSource::Rows).await?;
    query!(cleaner, "pass/prepare_progress").await?;
    if cleaner.limits.where_may_change {
        return Ok(PassOutcome {
            hold: Some(Hold::WhereMayChange),
            ..PassOutcome::default()
        });
    }
    let mut pass = Pass {
        cleaner,
        target,
        pace,
        outcome: PassOutcome::default(),
        batch_rows: u64::from(cleaner.limits.batch_rows),
        rollbacks: 0,
        last_pause: Duration::ZERO,
        has_skipped_rows: false,
    };
    match target {
        CleanupTarget::Published => pass.delete_published(slot).await?,
        CleanupTarget::BeforeSlot(shown) => pass.delete_before_slot(shown).await?,
    }
    Ok(pass.outcome)
}

struct Pass<'a> {
    cleaner: &'a Cleaner,
    target: CleanupTarget<'a>,
    pace: &'a (dyn Fn() -> Pace + Send + Sync),
    outcome: PassOutcome,
    batch_rows: u64,
    /// The number of batches that were rolled back since the last commit.
    rollbacks: u32,
    last_pause: Duration,
    /// A DELETE has left removable rows without an error, as a trigger or a policy can make it do.
    has_skipped_rows: bool,
}

impl Pass<'_> {
    async fn delete_published(&mut self, slot: &str) -> anyhow::Result<()> {
        let cleaner = self.cleaner;
        let progress = cleaner
            .query_one(cleanup_sql!(cleaner, "pass/read_progress"))
            .await?;
        let mut emptied_to = None;
        let mut is_swept = false;
        if self.may_have_removable_rows().await? {
            let is_sweep_due: bool = progress.try_get("is_sweep_due")?;
            if is_sweep_due || cleaner.reader.order() != Order::Indexed {
                self.sweep().await?;
                is_swept = !self.outcome.is_incomplete;
            } else {
                emptied_to = self.follow_index(progress.try_get("emptied_to")?).await?;
            }
        }
        // A trigger may keep some rows on purpose, so a pass that has removed others is not held back.
        let has_skipped_all = self.has_skipped_rows && self.outcome.removed == 0;
        let hold = cleaner.find_hold(slot).await?;
        self.outcome.hold = hold.or(has_skipped_all.then_some(Hold::Skipped));
        let is_success = self.outcome.hold.is_none() && !self.outcome.is_incomplete;
        if emptied_to.is_some() || is_swept || is_success {
            query!(
                cleaner,
                "pass/save_progress",
                emptied_to = emptied_to.to_literal(),
                is_swept = is_swept,
                is_success = is_success
            )
            .await?;
        }
        Ok(())
    }

    /// Returns `false` if it is certain, without a read of the table, that no published row may be deleted.
    async fn may_have_removable_rows(&self) -> anyhow::Result<bool> {
        let cleaner = self.cleaner;
        let row = cleaner
            .query_one(cleanup_sql!(cleaner, "pass/has_old_rows"))
            .await?;
        Ok(row.try_get("may_have_old_rows")?)
    }

    async fn delete_before_slot(&mut self, shown: &ShownRows) -> anyhow::Result<()> {
        let cleaner = self.cleaner;
        if shown.published_xid.is_none() {
            return Ok(());
        }
        shown.ensure_unchanged(cleaner).await?;
        self.sweep().await?;
        if self.outcome.is_incomplete {
            return Ok(());
        }
        coverage::give_up_rows_before_slot(cleaner, shown).await
    }

    /// Goes through all pages of the table.
    async fn sweep(&mut self) -> anyhow::Result<()> {
        let cleaner = self.cleaner;
        let text = sql_file!("cleanup/pass/count_pages");
        let values = [(&cleaner.oid as _, Type::OID)];
        let row = cleaner.client().query_typed_one(text, &values).await;
        let mut cursor = PageCursor::new(number(&row.map_err(explain)?, "pages")?);
        while let Some(Range { start, end }) = cursor.batch()
            && self.wait_for_next_batch().await?
        {
            let began = Instant::now();
            let batch = predicate!("o.ctid >= '({start},0)' AND o.ctid < '({end},0)'");
            let counts = batch::inspect(cleaner, self.target, &batch).await?;
            if cursor.shrink_to_fit(counts.candidates, self.batch_rows) {
                continue;
            }
            self.delete(&batch, counts).await?;
            cursor.advance(counts.candidates, self.batch_rows);
            self.pause_after(began).await;
        }
        Ok(())
    }

    /// Goes up the index of `order_by` from above `start`. Returns the value above which the next pass begins.
    async fn follow_index(&mut self, start: Option<String>) -> anyhow::Result<Option<String>> {
        let cleaner = self.cleaner;
        let column = format!("o.{}", cleaner.reader.order_by().quoted());
        let mut cursor = IndexCursor::new(start);
        while !cursor.is_done() && self.wait_for_next_batch().await? {
            let began = Instant::now();
            let unread = match cursor.read_to() {
                Some(value) => predicate!("{column} > {}", literal(value)),
                None => predicate!("{column} IS NOT NULL"),
            };
            let inspected =
                batch::inspect_first(cleaner, self.target, &unread, &column, self.batch_rows);
            let (counts, Some(last)) = inspected.await? else {
                break;
            };
            let batch = unread.and(predicate!("{column} <= {}", literal(&last)));
            let deleted = self.delete(&batch, counts).await?;
            cursor.advance(last, counts, deleted);
            self.pause_after(began).await;
        }
        Ok(cursor.into_emptied_to())
    }

    /// Deletes the removable rows of a batch, and returns their number.
    async fn delete(&mut self, batch: &Predicate, counts: BatchCounts) -> anyhow::Result<u64> {
        if counts.removable == 0 {
            return Ok(0);
        }
        let deleted = match batch::delete(self.cleaner, self.target, batch).await? {
            Deletion::Committed { rows } => rows,
            Deletion::RolledBack(error) => {
                self.note_rollback(counts, error)?;
                return Ok(0);
            }
        };
        self.rollbacks = 0;
        self.outcome.removed += deleted;
        if deleted < counts.removable && matches!(self.target, CleanupTarget::Published) {
            // Another session may have deleted the other rows, so they are counted again.
            let left = batch::inspect(self.cleaner, self.target, batch).await?;
            self.has_skipped_rows |= left.removable > 0;
        }
        Ok(deleted)
    }

    /// Leaves a batch to the next pass, and fails after too many in a row.
    fn note_rollback(&mut self, counts: BatchCounts, error: Error) -> anyhow::Result<()> {
        let name = self.cleaner.name();
        debug!("a batch of {name} was given up: {error}");
        self.outcome.locked += counts.removable;
        self.outcome.is_incomplete = true;
        self.rollbacks += 1;
        if self.rollbacks == ROLLBACKS_TO_SHRINK {
            self.batch_rows = (self.batch_rows / 10).max(1);
        }
        if self.rollbacks < ROLLBACKS_TO_FAIL {
            return Ok(());
        }
        let stop = stop!(
            Exit::Error,
            "{} batches in a row of {name} could not be removed: {:#}. Find the session that locks the table or its rows in pg_locks",
            self.rollbacks,
            explain(error)
        );
        Err(stop.into())
    }

    async fn pause_after(&mut self, batch_began: Instant) {
        self.last_pause = batch_began.elapsed().max(SHORTEST_PAUSE);
        sleep(self.last_pause).await;
    }

    /// Waits until the next batch may begin. Returns `false` if the pass must stop, which makes it incomplete.
    async fn wait_for_next_batch(&mut self) -> anyhow::Result<bool> {
        let until = Instant::now() + slow_pause(take(&mut self.last_pause));
        loop {
            match (self.pace)() {
                Pace::Slow if Instant::now() < until => sleep(ASK_PACE_EVERY).await,
                Pace::Normal | Pace::Slow => return Ok(true),
                Pace::Stop => {
                    self.outcome.is_incomplete = true;
                    return Ok(false);
                }
            }
            // The server would end this session if it stayed idle, because it has the table's clean-up lock.
            let kept_alive = self.cleaner.client().batch_execute("SELECT").await;
            kept_alive.map_err(explain)?;
        }
    }
}
