//! Compares a temporary copy of the slot with the tables, in both directions.
//!
//! | module | question |
//! |---|---|
//! | [`unseen_rows`] | Does the slot have all *requested rows*, which the backfill would publish? |
//! | [`only_copies`] | Do the tables have all events of the slot? One that they lack is an *only copy*: no backfill can read it |
//!
//! The slot is decoded after the requested rows were read, and up to the end of the WAL. So each of those rows has committed
//! within the decoded part.

mod only_copies;
mod unseen_rows;

use anyhow::Context as _;
use bytesize::ByteSize;
use tokio_postgres::error::SqlState;
use tracing::{info, warn};

use self::{only_copies::OnlyCopies, unseen_rows::UnseenRows};
use super::first_rows::RequestedTable;
use crate::{
    base::error::{Exit, Stop},
    config::Config,
    core::wal::position::Lsn,
    postgres::{
        client::error::sqlstates,
        outbox::{presence::RowLookup, reader::Reader},
        slot::outboxes::former_tables,
    },
    tools::{
        recover::decide::{Case, evidence::SlotEvidence},
        slot::{Setup, plan::Decoding},
        slot_copy::{SlotCopy, is_before_publication},
    },
};

/// This many events are looked up at once.
const BATCH: u64 = 2000;

/// The decoding of more WAL than this takes long enough to be announced.
const MUCH_WAL: ByteSize = ByteSize::gib(1);

const APPLICATION: &str = "walpost:recover";

pub(super) struct SlotInspector<'a> {
    pub setup: &'a Setup,
    pub config: &'a Config,
    pub case: Case<'a>,
    /// Empty with `--accept-gap`, which reads no table.
    pub tables: &'a [RequestedTable<'a>],
}

/// A table, and the means to compare its rows with events.
struct OpenTable {
    reader: Reader,
    lookup: RowLookup,
}

impl SlotInspector<'_> {
    /// Counts the only copies. If `seeks_rows` is set, it also finds out whether the slot has all requested rows.
    ///
    /// If a read fails, it logs the cause and returns what it has found until then.
    pub async fn inspect(&self, seeks_rows: bool) -> Result<SlotEvidence, Stop> {
        let wal = ByteSize(self.case.facts.retained_bytes().unwrap_or(0));
        if wal > MUCH_WAL {
            info!("comparing the tables with {wal} of WAL in the slot, which may take a while");
        }
        let mut evidence = SlotEvidence::default();
        let mut unseen = None;
        if seeks_rows {
            let conditions = unseen_rows::conditions(self.case, self.tables)?;
            let read = async {
                UnseenRows::read(self.open_tables().await?, self.tables, &conditions).await
            };
            match read.await {
                Ok(rows) => unseen = Some(rows),
                Err(error) => {
                    evidence.has_timed_out = is_lock_timeout(&error);
                    warn!("cannot tell whether the slot has all rows of the gap: {error:#}");
                }
            }
        }
        match self.decode(&mut unseen, &mut evidence).await {
            Ok(()) => {
                evidence.decoding = Decoding::Complete;
                evidence.has_all_rows = unseen.is_some_and(|rows| rows.is_empty());
            }
            Err(error) if is_before_publication(&error) => {
                evidence.decoding = Decoding::LacksPublication
            }
            Err(error) => {
                evidence.has_timed_out |= is_lock_timeout(&error);
                warn!("cannot compare the slot with the tables: {error:#}");
            }
        }
        Ok(evidence)
    }

    /// Decodes the slot to the end of the WAL. It strikes the delivered rows out of `unseen`, and counts in `evidence`, so that
    /// the counts survive an error.
    async fn decode(
        &self,
        unseen: &mut Option<UnseenRows>,
        evidence: &mut SlotEvidence,
    ) -> anyhow::Result<()> {
        let Case { facts, names, .. } = self.case;
        let info = self.setup.conninfo();
        let published_lsn = self.case.published_lsn().unwrap_or(Lsn::ZERO);
        let mut only_copies = OnlyCopies::new(self.open_tables().await?, published_lsn);
        let server = (info, self.setup.client());
        let mut copy = SlotCopy::open(self.config, server, (names, facts), APPLICATION).await?;
        copy.include_partitions(names, facts).await?;
        let end = copy.end_of_wal().await?;
        while !copy.is_past(end) {
            let mut batch = 0;
            let read = copy.read_to(end, |event| {
                // A publisher passes an event that comes under the name of a partition, so the slot does not deliver it.
                if !event.is_of_partition {
                    evidence.events += 1;
                    if let Some(unseen) = unseen {
                        unseen.strike_out(&event);
                    }
                }
                only_copies.presume(&event, evidence);
                batch += 1;
                batch < BATCH
            });
            let read = read.await;
            // A failed read is reported only after the events before the failure are looked up.
            only_copies.subtract_found_rows(info, evidence).await?;
            read?;
        }
        Ok(())
    }

    /// Opens the tables on a new connection, because an error may have left an earlier one in a transaction.
    async fn open_tables(&self) -> anyhow::Result<Vec<OpenTable>> {
        let info = self.setup.conninfo();
        let client = self.setup.connect_for_reading().await?;
        let former = former_tables(self.case.facts, self.case.names);
        let mut opened = Vec::new();
        for (table, oid) in self.tables.iter().zip(self.case.facts.oids()) {
            let mapping = &table.reader.shape().mapping;
            let has_replaced_table = former.iter().any(|former| mapping.table.is(&former.name));
            let lookup = RowLookup::find(&client, oid, Some(mapping), has_replaced_table).await?;
            opened.push(OpenTable {
                lookup: lookup.context("a table was dropped meanwhile")?,
                reader: Reader::describe_on(client.clone(), info, mapping).await?,
            });
        }
        Ok(opened)
    }
}

fn is_lock_timeout(error: &anyhow::Error) -> bool {
    Exit::of(error) == Exit::Grace || sqlstates(error).contains(&SqlState::LOCK_NOT_AVAILABLE)
}
