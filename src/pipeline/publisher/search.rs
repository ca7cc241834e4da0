//! Finds the row at which a backfill begins, and refuses a start that needs an operator.
//!
//! The search begins above the request's [floor](crate::postgres::outbox::unpublished::floor), if it has one. It records how far it
//! has come. So the next attempt, as after a restart or during a pause, reads only from there on.

use std::time::{Duration, Instant};

use tracing::info;

use super::slot::SlotKeeper;
use crate::{
    core::record::row::Reread,
    pipeline::source::time_limit::TimeLimit,
    postgres::{
        outbox::{
            doubtful::{DoubtSearch, Doubtful},
            ranges::{self, ReadFrom},
            reader::Reader,
            selection::Selection,
            unpublished::{extent::Pass, floor, rewritten::begins_at_rewritten},
        },
        slot::{
            backfill::{BackfillRun, refused_start},
            search::Floor,
        },
    },
};

const RECORD_EVERY: Duration = Duration::from_secs(2);

pub(super) struct Search<'a> {
    pub work: &'a BackfillRun,
    pub slot: &'a SlotKeeper,
    pub table: &'a str,
    /// It applies to each range, so that a large table is not mistaken for a silent server.
    pub limit: &'a TimeLimit,
}

impl Search<'_> {
    /// Returns where reading begins. For a new request it also fixes the last row and counts the rows.
    pub async fn find_start(&self, selection: &mut Selection) -> anyhow::Result<ReadFrom> {
        let Search {
            work, table, limit, ..
        } = *self;
        if let Some(place) = &work.reached {
            selection.only_until(work.last.as_deref(), work.wanted())?;
            info!(
                table,
                "publishing rows of the table, from where the last attempt ended"
            );
            return Ok(ranges::resume(place, selection.reader().order_by()));
        }
        let last = limit.bound(selection.reader().last()).await?;
        selection.only_until(last.as_deref(), work.wanted())?;
        let reader = selection.reader();
        let floor = self.usable_floor(reader).await?;
        let mut pass = Pass::above(reader, work.wanted(), floor.map(|it| it.number))?;
        if let Some(earlier) = &work.search {
            pass.resume(earlier);
        }

        self.read_while(&mut pass, |pass| pass.first().is_none())
            .await?;
        // `recover` may have looked too, but an UPDATE or a quiet transaction may have committed since.
        let mut record = pass.record();
        record.refusal = self.find_doubtful_rows(reader, pass.first()).await?;
        if let (None, Some(ReadFrom::At(first))) = (&record.refusal, pass.first()) {
            record.refusal = self.find_rewritten_row(reader, first).await?;
        }
        limit.bound(work.record_search(&record)).await?;
        if let Some(why) = &record.refusal {
            return Err(refused_start(why).into());
        }
        self.read_while(&mut pass, |_| true).await?;

        let (start, rows) = match pass.extent() {
            Some(extent) => (extent.start, extent.rows),
            // No row qualifies. Reading an empty range completes the request.
            None => (ReadFrom::Nulls, 0),
        };
        let first = match &start {
            ReadFrom::At(first) => Some(first.as_str()),
            _ => None,
        };
        if let Some(floor) = floor {
            limit.bound(work.begin_later_check(floor)).await?;
        }
        limit
            .bound(work.record_range(first, last.as_deref(), rows))
            .await?;
        info!(table, rows, first, "publishing rows of the table");
        Ok(start)
    }

    async fn usable_floor(&self, reader: &Reader) -> anyhow::Result<Option<&Floor>> {
        let Some(floor) = &self.work.floor else {
            return Ok(None);
        };
        let is_of_use = floor::is_of_use(floor, reader, self.work.wanted());
        Ok(self.limit.bound(is_of_use).await?.then_some(floor))
    }

    /// Reads ranges while `goes_on` holds and any is left, and shows the progress.
    async fn read_while(
        &self,
        pass: &mut Pass<'_>,
        goes_on: fn(&Pass<'_>) -> bool,
    ) -> anyhow::Result<()> {
        let mut recorded_at = Instant::now();
        while goes_on(pass) && self.limit.bound(pass.step()).await? {
            self.slot.state().lock().search = pass.progress();
            if recorded_at.elapsed() >= RECORD_EVERY {
                let mut record = pass.record();
                record.progress = pass.progress();
                self.limit.bound(self.work.record_search(&record)).await?;
                recorded_at = Instant::now();
            }
        }
        self.slot.state().lock().search = None;
        Ok(())
    }

    /// Returns the reason to pause if the backfill has rows that may never have been events, and no answer for them.
    async fn find_doubtful_rows(
        &self,
        reader: &Reader,
        first: Option<&ReadFrom>,
    ) -> anyhow::Result<Option<String>> {
        let (work, limit) = (self.work, self.limit);
        let search = DoubtSearch::begin(reader, work.doubts.as_ref(), work.wanted(), first);
        let mut search = limit.bound(search).await?;
        // A paused publisher comes here again and again, so only `recover` counts all old rows.
        while !search.has_found() && limit.bound(search.step()).await? {}
        Ok(search.found().map(|found| {
            let found = Doubtful {
                old_rows: 0,
                ..found
            };
            format!("the backfill waits, because table {found}")
        }))
    }

    /// Returns the reason to pause if the first row is an old one that looks new.
    async fn find_rewritten_row(
        &self,
        reader: &Reader,
        first: &str,
    ) -> anyhow::Result<Option<String>> {
        let (work, slot) = (self.work, &self.slot.names().slot);
        let is_chosen = work.reason != Reread::Recover;
        if !work.since.may_select_old_rows_unasked(is_chosen) {
            return Ok(None);
        }
        let is_rewritten = begins_at_rewritten(reader, slot, work.since, first);
        Ok(self.limit.bound(is_rewritten).await?.then(|| {
            format!(
                "the backfill of {} would begin at an old row that was written again, as by an UPDATE, and publish old events \
                 after newer ones: its {} is {first}",
                self.table,
                reader.order_by().name
            )
        }))
    }
}
