//! Backfills: rows of a table that `init` or `recover` requested. They are published before the
//! stream starts, one table for each attempt of the publisher.

use std::{sync::Arc, time::Duration};

use anyhow::anyhow;
use tracing::info;

use super::{
    receipts,
    search::Search,
    slot::SlotKeeper,
    take_over::{IDLE_TIMEOUT, Owned},
};
use crate::{
    base::error::{Exit, Failure, Stop},
    core::{
        OwnedSlot, Start,
        dead_letter::messages::SlotOwner,
        record::{mapping::Mapping, row::Reread},
        session::table::Requested,
        wal::position::Lsn,
    },
    os::shutdown::Shutdown,
    pipeline::{
        driver::Driver,
        source::{locks::Locks, table::TableSource, time_limit::TimeLimit},
    },
    postgres::{
        outbox::{
            columns::known_tables, doubtful, ranges, reader::Reader, selection::Selection,
            table::known_types,
        },
        slot::backfill::BackfillRun,
    },
    sink::SinkIo,
    stop,
};

/// The time between two polls of the transactions that must end first.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub struct Backfills {
    mappings: Vec<Arc<Mapping>>,
    /// Outlives an attempt, because it grows with each attempt that exceeds it.
    limit: TimeLimit,
}

impl Backfills {
    pub fn new(mappings: Vec<Arc<Mapping>>, receive_timeout: Duration) -> Self {
        let limit = TimeLimit::new(receive_timeout);
        Backfills { mappings, limit }
    }

    /// Publishes the requested rows of the next table, until they are done or a signal comes.
    pub async fn run(
        &self,
        slot: &mut SlotKeeper,
        driver: &mut Driver<impl SinkIo>,
        shutdown: &Shutdown,
        owned: Owned,
    ) -> Result<(), Failure> {
        let Some(table) = owned
            .facts
            .to_publish()
            .map(|request| request.outbox.clone())
        else {
            return Ok(());
        };
        let result = self.publish(slot, driver, shutdown, owned, &table).await;
        slot.state().lock().search = None;
        match result {
            Err(Failure::Transient(error)) => {
                let what = format!("cannot publish rows of table {table}");
                Err(Failure::Transient(error.context(what)))
            }
            result => result,
        }
    }

    async fn publish(
        &self,
        slot: &mut SlotKeeper,
        driver: &mut Driver<impl SinkIo>,
        shutdown: &Shutdown,
        owned: Owned,
        table: &str,
    ) -> Result<(), Failure> {
        let (facts, pid) = (owned.facts, owned.session.pid());
        let mut locks = Locks::keep(owned.session, IDLE_TIMEOUT);
        let prepare = async {
            let (selection, work, from) = self.open(slot, table).await.map_err(classify)?;
            let owner = SlotOwner {
                slot: slot.names().slot.clone(),
                epoch: slot.epoch(),
                timeline: facts.server.timeline,
                generation: work.generation,
            };
            let receipts = receipts::read(slot, driver, &facts, &owner, owned.confirmed).await?;
            let (delivered, receipted) = receipts.unzip();
            let schema = self.limit.bound(async {
                let client = selection.reader().client();
                Ok((
                    known_tables(client, &facts).await?,
                    known_types(client).await?,
                ))
            });
            let schema = schema.await.map_err(classify)?;
            let (tables, types) = schema.clone();
            let letters = driver
                .load_dead_letters(owner, Lsn::ZERO, Some(Lsn::ZERO), receipted, tables, types)
                .await?;
            Ok::<_, Failure>((selection, work, from, letters, delivered, schema))
        };
        let (selection, mut work, from, letters, delivered, (tables, types)) = tokio::select! {
            biased;
            () = shutdown.requested.cancelled() => return Ok(()),
            lost = locks.lost() => return Err(lost),
            prepared = prepare => prepared?,
        };
        let owned_slot = OwnedSlot {
            confirmed: owned.confirmed,
            reserved: owned.confirmed,
            tables,
            types,
            epoch: slot.epoch(),
            dead_letters: Some(letters),
            server: facts.server.identity(),
            verified_at: locks.verified_at(),
            // The rows of a table do not pass through the publication.
            publication_checked_to: Lsn::ZERO,
            pid,
            wal_sender_timeout: Some(IDLE_TIMEOUT),
            delivered,
        };
        let start = Start::Backfill {
            slot: owned_slot,
            table: Requested {
                shape: selection.reader().shape().clone(),
                reason: work.reason,
                letters: std::mem::take(&mut work.letters),
            },
        };
        if let Some(request) = facts.to_publish() {
            // A second read of the table begins at its first row.
            let saved_rows = work.reached.as_ref().map_or(0, |_| request.rows_sent);
            let state = &mut *slot.state().lock();
            state
                .backfill
                .begin(request, saved_rows, state.settled_rows);
        }
        let mut rows =
            TableSource::new(selection.ranges(from), work, &mut locks, self.limit.clone());
        driver
            .run(&mut rows, start, slot.monitor(), shutdown)
            .await?;
        drop(rows);
        slot.state().lock().backfill.end();
        self.limit.reset();
        // The next attempt needs the locks at once. A process that stops does not wait for this.
        shutdown.until_requested(locks.release()).await;
        Ok(())
    }

    /// Opens the table and its request, and finds the first row to read.
    async fn open(
        &self,
        slot: &SlotKeeper,
        table: &str,
    ) -> anyhow::Result<(Selection, BackfillRun, ranges::ReadFrom)> {
        let mut mappings = self.mappings.iter();
        let Some(mapping) = mappings.find(|mapping| mapping.table.to_string() == table) else {
            return Err(stop!(
                Exit::Slot,
                "rows of {table} are to be published, but the configuration no longer has this table: run `walpost init --accept-publication`, or add \
                 the table again"
            )
            .into());
        };
        let (info, application, limit) = (slot.info(), slot.application_name(), &self.limit);
        let reader = Reader::open_within(info, mapping, &application, limit.for_server());
        let mut selection = Selection::all(limit.bound(reader).await?);
        let work = BackfillRun::begin(info, &slot.names().slot, slot.epoch(), table);
        let mut work = limit.bound(work).await?;
        if work.reason == Reread::Unsent {
            let Some(unsent) = &mapping.unsent else {
                return Err(stop!(
                    Exit::Slot,
                    "the unsent rows of {table} are to be published, but the configuration no longer says which they are: set `unsent` and \
                     `mark_sent` again until that is done"
                )
                .into());
            };
            work = limit.bound(work.select_unsent(unsent)).await?;
            selection.only_unsent();
        }
        wait_for_open_transactions(&work, limit).await?;
        if let (Reread::Recover, Some(gap), None) =
            (work.reason, work.since.transaction, work.since.time)
        {
            limit
                .bound(selection.only_since_init(&slot.names().slot, gap))
                .await?;
        }
        if let Some(doubts) = &work.doubts {
            let left_out = doubtful::left_out(doubts, selection.reader(), work.wanted());
            let left_out = limit.bound(left_out).await?;
            selection.leave_out(left_out);
        }
        let search = Search {
            work: &work,
            slot,
            table,
            limit,
        };
        let start = search.find_start(&mut selection).await?;
        Ok((selection, work, start))
    }
}

async fn wait_for_open_transactions(work: &BackfillRun, limit: &TimeLimit) -> anyhow::Result<()> {
    let mut logged = String::new();
    while let Some(oldest) = limit.bound(work.waits_for()).await? {
        if oldest != logged {
            info!(
                "waiting for transactions that were open when the rows were requested; the oldest is {oldest}"
            );
            logged = oldest;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Keeps a fatal error, which needs an operator. Every other error is transient.
fn classify(error: anyhow::Error) -> Failure {
    match error.downcast::<Stop>() {
        Ok(stop) => stop.into(),
        Err(error) => Failure::Transient(anyhow!("{error:#}")),
    }
}
