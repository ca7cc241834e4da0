//! Rows of the tables that `init` or `recover` requested: published before the slot is read.

use std::time::Duration;

use anyhow::anyhow;
use tracing::info;

use super::{HOLDS_LOCKS, Publisher};
use crate::{
    core::{
        OwnDeadLetters, Start, dead_letter::model::Owner, session::table::Requested,
        wal::position::Lsn,
    },
    error::{Exit, Failure},
    pipeline::driver::{self, Locks, TimeLimit},
    postgres::{
        client::tls::Stream,
        outbox::{
            columns::known_tables, extent::Pass, ranges, reader::Reader, selection::Selection,
            table::known_types,
        },
        replication::stream::Replication,
        slot::{
            backfill::Work,
            facts::{Backfill, SlotFacts},
        },
    },
};

/// Between two looks at transactions that must end first.
const POLL_EVERY: Duration = Duration::from_millis(500);

/// The locks are held and the slot is taken over.
pub(super) struct Begun {
    pub session: Replication<Stream>,
    pub facts: SlotFacts,
    pub epoch: i64,
}

impl Publisher {
    /// Publishes what was requested of one table, or what is left of it when a signal comes.
    pub(super) async fn publish_table(&mut self, begun: Begun) -> Result<(), Failure> {
        let Some(request) = begun.facts.to_publish().cloned() else {
            return Ok(());
        };
        match self.publish_request(begun, &request).await {
            Err(Failure::Passing(error)) => {
                let what = format!("cannot publish rows of table {}", request.outbox);
                Err(Failure::Passing(error.context(what)))
            }
            result => result,
        }
    }

    async fn publish_request(&mut self, begun: Begun, request: &Backfill) -> Result<(), Failure> {
        let Begun {
            session,
            facts,
            epoch,
        } = begun;
        let (pid, limit) = (session.pid(), Duration::from_millis(HOLDS_LOCKS.into()));
        let mut locks = Locks::keep(session, limit);
        let stop = self.shutdown.requested.clone();
        let prepared = async {
            let prepared = self.prepare(request, epoch, facts.server.timeline).await?;
            let client = prepared.0.reader().client();
            let known = async {
                Ok((
                    known_tables(client, &facts).await?,
                    known_types(client).await?,
                ))
            };
            let known = self.table_limit.bound(known).await.map_err(failure)?;
            Ok::<_, Failure>((prepared, known))
        };
        let ((selection, from, mut work, letters), (tables, types)) = tokio::select! {
            biased;
            () = stop.cancelled() => return Ok(()),
            lost = locks.lost() => return Err(lost),
            prepared = prepared => prepared?,
        };
        let confirmed = facts.confirmed().unwrap_or(Lsn::ZERO);
        let start = Start {
            confirmed,
            reserved: confirmed,
            tables,
            types,
            epoch,
            letters: Some(letters),
            server: facts.server.identity(),
            checked: locks.answered(),
            pid,
            wal_sender_timeout: Some(limit),
            quiet_key: None,
            table: Some(Requested {
                shape: selection.reader().shape().clone(),
                reason: work.reason,
                letters: std::mem::take(&mut work.letters),
            }),
        };
        let rows = driver::Table::new(
            selection.ranges(from),
            work,
            &mut locks,
            self.table_limit.clone(),
        );
        self.driver
            .run(rows, start, &mut self.monitor, &self.shutdown)
            .await?;
        self.table_limit.reset();
        // The stream needs them at once; one that stops doesn't wait.
        self.shutdown.until_requested(locks.release()).await;
        Ok(())
    }

    async fn prepare(
        &mut self,
        request: &Backfill,
        epoch: i64,
        timeline: u32,
    ) -> Result<(Selection, ranges::Start, Work, OwnDeadLetters), Failure> {
        let (slot, limit) = (&self.names.slot, &self.table_limit);
        let mut mappings = self.mappings.iter();
        let Some(mapping) = mappings.find(|mapping| mapping.table.to_string() == request.outbox)
        else {
            return Err(crate::stop!(
                Exit::Slot,
                "rows of {} are to be published, but the configuration no longer has this table: run `walpost recover --all`, or add \
                 the table again",
                request.outbox
            )
            .into());
        };
        let application = format!("walpost:{slot}");
        let reader = Reader::open_within(&self.info, mapping, &application, limit.for_server());
        let mut selection = Selection::all(limit.bound(reader).await.map_err(failure)?);
        let work = limit
            .bound(Work::begin(&self.info, (slot, epoch), &request.outbox))
            .await;
        let work = work.map_err(failure)?;
        let mut logged = String::new();
        while let Some(oldest) = limit.bound(work.waits_for()).await.map_err(failure)? {
            if oldest != logged {
                info!(
                    "waiting for transactions that were open when the rows were requested; the oldest is {oldest}"
                );
                logged = oldest;
            }
            tokio::time::sleep(POLL_EVERY).await;
        }
        let start = begin(&mut selection, &work, &request.outbox, limit).await;
        let start = start.map_err(failure)?;
        let owner = Owner {
            slot: slot.clone(),
            epoch,
            timeline,
            generation: work.generation,
        };
        let letters = self
            .driver
            .load_letters(owner, Lsn::ZERO, Some(Lsn::ZERO))
            .await?;
        Ok((selection, start, work, letters))
    }
}

/// Where reading begins. A new request also gets its end, and its rows are counted.
/// The limit applies to each slice, so a large table does not look like a silent server.
async fn begin(
    selection: &mut Selection,
    work: &Work,
    table: &str,
    limit: &TimeLimit,
) -> anyhow::Result<ranges::Start> {
    if let Some(place) = &work.reached {
        selection.only_until(work.last.as_deref());
        info!(
            table,
            "publishing rows of the table, from where the last attempt ended"
        );
        return Ok(ranges::Start::After(place.clone()));
    }
    let last = limit.bound(selection.reader().last()).await?;
    selection.only_until(last.as_deref());
    let mut pass = Pass::new(selection.reader(), work.since)?;
    while limit.bound(pass.step()).await? {}
    // Nothing is there: an empty range tells.
    let (start, rows) = match pass.extent() {
        Some(extent) => (extent.start, extent.rows),
        None => (ranges::Start::Nulls, 0),
    };
    let first = match &start {
        ranges::Start::At(first) => Some(first.as_str()),
        _ => None,
    };
    limit
        .bound(work.starts(first, last.as_deref(), rows))
        .await?;
    info!(table, rows, first, "publishing rows of the table");
    Ok(start)
}

/// What an operator must act on ends `run`; everything else is tried again.
fn failure(error: anyhow::Error) -> Failure {
    match error.downcast::<crate::error::Stop>() {
        Ok(stop) => stop.into(),
        Err(error) => Failure::Passing(anyhow!("{error:#}")),
    }
}
