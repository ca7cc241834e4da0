//! The rows of a backfill as a source.

use std::{pin::Pin, sync::Arc, time::Instant};

use super::{Input, RowSource, locks::Locks, time_limit::TimeLimit};
use crate::{
    base::error::Failure,
    core::{Event, ledger::EntryBatch, session::table::Reached},
    postgres::{outbox::ranges::Ranges, slot::backfill::BackfillRun},
};

type Saving = Pin<Box<dyn Future<Output = anyhow::Result<()>> + Send>>;

pub struct TableSource<'a> {
    rows: Ranges,
    /// The request, which also stores the progress.
    work: Arc<BackfillRun>,
    locks: &'a mut Locks,
    /// The write of the progress that is in flight.
    saving: Option<Saving>,
    limit: TimeLimit,
    /// When the wait for the next row began. It spans calls of `next`, which the driver cancels.
    waiting_since: Option<Instant>,
}

impl<'a> TableSource<'a> {
    pub fn new(rows: Ranges, work: BackfillRun, locks: &'a mut Locks, limit: TimeLimit) -> Self {
        TableSource {
            rows,
            work: Arc::new(work),
            locks,
            saving: None,
            limit,
            waiting_since: None,
        }
    }
}

impl RowSource for TableSource<'_> {
    async fn next(&mut self, reading: bool) -> Result<Input, Failure> {
        let since = self.waiting_since.unwrap_or_else(Instant::now);
        self.waiting_since = reading.then_some(since);
        let is_saving = self.saving.is_some();
        let saved = async { self.saving.as_mut().expect("a write is in flight").await };
        let event = tokio::select! {
            biased;
            verified_at = self.locks.next_verification() => Event::LocksVerified(verified_at?),
            result = saved, if is_saving => {
                self.saving = None;
                result.map_err(Failure::Transient)?;
                Event::ProgressSaved
            }
            row = self.limit.bound_since(since.into(), self.rows.next()), if reading => {
                self.waiting_since = None;
                row.map_err(Failure::Transient)?.map_or(Event::TableEnd, Event::Row)
            }
        };
        Ok(Input::Event(event))
    }

    fn buffered(&mut self) -> Option<Result<Input, Failure>> {
        let row = self.rows.buffered()?;
        self.waiting_since = None;
        Some(Ok(Input::Event(Event::Row(row))))
    }

    fn save_progress(&mut self, reached: Reached, entries: Vec<Arc<EntryBatch>>) {
        let (work, limit) = (self.work.clone(), self.limit.clone());
        self.saving = Some(Box::pin(async move {
            limit.bound(work.record_progress(&reached, &entries)).await
        }));
    }
}
