//! Rows of the tables that `init` or `recover` requested: published before the slot is read.

use std::time::Duration;

use anyhow::anyhow;
use tracing::info;

use super::{HOLDS_LOCKS, Publisher};
use crate::{
    core::{OwnLetters, Start, dead_letter::model::Owner, position::Lsn, table::Requested},
    driver::{self, Locks},
    error::{Exit, Failure},
    postgres::{
        backfill::Work,
        ranges,
        slot::{Backfill, SlotFacts},
        table::{Reader, known_types},
        tls::Stream,
        today::known_tables,
        wire::Replication,
    },
};

/// Between two looks at transactions that must end first.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// The locks are held and the slot is taken over.
pub(super) struct Begun {
    pub session: Replication<Stream>,
    pub facts: SlotFacts,
    pub epoch: i64,
}

impl Publisher {
    /// Publishes what was requested of one table, or what is left of it when a signal comes.
    pub(super) async fn publish_table(&mut self, begun: Begun) -> Result<(), Failure> {
        let Begun {
            session,
            facts,
            epoch,
        } = begun;
        let Some(request) = facts.to_publish() else {
            return Ok(());
        };
        let (pid, limit) = (session.pid(), Duration::from_millis(HOLDS_LOCKS.into()));
        let mut locks = Locks::keep(session, limit);
        let stop = self.shutdown.requested.clone();
        let (reader, from, mut work, letters) = tokio::select! {
            biased;
            () = stop.cancelled() => return Ok(()),
            prepared = self.prepare(request, epoch) => prepared?,
        };
        let confirmed = facts.confirmed().unwrap_or(Lsn::ZERO);
        let start = Start {
            confirmed,
            reserved: confirmed,
            tables: known_tables(reader.client(), &facts)
                .await
                .map_err(failure)?,
            types: known_types(reader.client()).await.map_err(failure)?,
            epoch,
            letters: Some(letters),
            server: facts.server.identity(),
            checked: locks.answered(),
            pid,
            wal_sender_timeout: Some(limit),
            table: Some(Requested {
                shape: reader.shape.clone(),
                reason: work.reason,
                letters: std::mem::take(&mut work.letters),
            }),
        };
        let rows = driver::Table::new(reader.ranges(from), work, &mut locks);
        self.driver
            .run(rows, start, &mut self.monitor, &self.shutdown)
            .await?;
        // The stream needs them at once; one that stops doesn't wait.
        tokio::select! {
            () = locks.release() => {}
            () = stop.cancelled() => {}
        }
        Ok(())
    }

    async fn prepare(
        &mut self,
        request: &Backfill,
        epoch: i64,
    ) -> Result<(Reader, ranges::Start, Work, OwnLetters), Failure> {
        let slot = &self.names.slot;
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
        let reader = Reader::open(&self.info, mapping, &application).await;
        let mut reader = reader.map_err(failure)?;
        let work = Work::begin(&self.info, (slot, epoch), &request.outbox).await;
        let work = work.map_err(failure)?;
        let mut is_told = false;
        while !work.is_visible().await.map_err(failure)? {
            if !std::mem::replace(&mut is_told, true) {
                info!("waiting for transactions that were open when slot {slot} was created");
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        let last = match &work.reached {
            Some(_) => work.last.clone(),
            None => reader.last().await.map_err(failure)?,
        };
        reader.only_until(last.as_deref());
        let start = match &work.reached {
            Some(place) => Some(ranges::Start::After(place.clone())),
            None => reader.begin_since(work.since).await.map_err(failure)?,
        };
        // Nothing is there: an empty range tells.
        let start = start.unwrap_or(ranges::Start::Nulls);
        if work.reached.is_none() {
            let rows = reader.count_from(&start).await.map_err(failure)?;
            let first = match &start {
                ranges::Start::At(first) => Some(first.as_str()),
                _ => None,
            };
            work.starts(first, last.as_deref(), rows)
                .await
                .map_err(failure)?;
            info!(
                table = request.outbox,
                rows, first, "publishing rows of the table"
            );
        }
        let owner = Owner {
            slot: slot.clone(),
            epoch,
            life: work.life,
        };
        let letters = self
            .driver
            .load_letters(owner, Lsn::ZERO, Some(Lsn::ZERO))
            .await?;
        Ok((reader, start, work, letters))
    }
}

/// What an operator must act on ends `run`; everything else is tried again.
fn failure(error: anyhow::Error) -> Failure {
    match error.downcast::<crate::error::Stop>() {
        Ok(stop) => stop.into(),
        Err(error) => Failure::Passing(anyhow!("cannot publish rows of the table: {error:#}")),
    }
}
