//! Finds the due rows that only a replaced table has, before `init` or `recover` records its successor.
//!
//! Rows are due after a gap, and during an unfinished backfill. A sound slot delivers the waiting events of a replaced
//! table itself. So no table is read if there is no backfill, and the publication has covered that table without a break.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use tokio::time::{Instant, timeout_at};
use tokio_postgres::Client;

use super::{
    plan::{
        ReplacedTable, StrandedRows,
        recover::{Gap, Marks, Rows},
    },
    setup::Setup,
};
use crate::{
    base::table_name::TableName,
    config::{self, Config},
    postgres::{
        client::{
            error::explain,
            quote::{ident, table},
        },
        outbox::{
            presence::{RowLookup, RowSet},
            reader::Reader,
            stranded::{self, Comparison},
        },
        slot::{
            backfill::BackfillStart,
            facts::{Backfill, Names, SlotFacts},
            health::unmoved,
            horizon,
            outboxes::{FormerTable, former_tables},
            query,
        },
    },
    tools::slot_copy::{SlotCopy, is_before_publication},
};

/// The digests of this many rows take about 35 MiB.
const MOST_ROWS: u64 = 1_000_000;

/// The gap that `recover` closes, and the rows that the operator has asked for.
#[derive(Clone, Copy)]
pub(super) struct Recovering<'a> {
    pub gap: Gap,
    pub marks: &'a Marks,
    pub rows: Rows,
}

pub(super) struct Search<'a> {
    pub setup: &'a Setup,
    pub config: &'a Config,
    pub facts: &'a SlotFacts,
    /// `None`: the operator accepts the publication, and so says that there is no gap.
    pub recovering: Option<Recovering<'a>>,
}

/// A replaced table that exists under another name.
struct Candidate<'a> {
    /// Of its `[[outbox]]`.
    index: usize,
    name: &'a TableName,
    backfill: Option<&'a Backfill>,
}

#[derive(Default)]
struct EventsInSlot {
    /// The oldest [`MOST_ROWS`] of them. The rows of the former table are older than those of its successor.
    rows: RowSet,
    has_more: bool,
}

impl Search<'_> {
    /// Takes at most half of `--timeout`, so that time is left to create a slot.
    pub async fn run(&self) -> anyhow::Result<Vec<ReplacedTable>> {
        let names = self.setup.names();
        let deadline = Instant::now() + self.setup.within().timeout / 2;
        let mut all = Vec::new();
        for former in former_tables(self.facts, names) {
            let Some(index) = names.tables.iter().position(|it| it.table.is(&former.name)) else {
                continue;
            };
            if let Some(stranded) = self.judge(&former, index, deadline).await? {
                all.push(ReplacedTable {
                    outbox: table(&names.tables[index].table),
                    former: former.new_name().map(table),
                    stranded,
                });
            }
        }
        Ok(all)
    }

    async fn judge(
        &self,
        former: &FormerTable,
        index: usize,
        deadline: Instant,
    ) -> anyhow::Result<Option<StrandedRows>> {
        let mut unfinished = self.facts.unfinished();
        let backfill = unfinished.find(|it| it.outbox == former.name && it.read_to.is_none());
        let Some(remains) = former.remains() else {
            // A restore gives every table a new OID, and leaves no horizon.
            let is_dropped = (backfill.is_some() || self.has_slot_gap())
                && horizon::of_slot(self.setup.client(), self.facts, None)
                    .await?
                    .is_some();
            return Ok(is_dropped.then_some(StrandedRows::Dropped));
        };
        if remains.is_attached || (backfill.is_none() && self.recovering.is_none()) {
            return Ok(None);
        }
        let replaced = Candidate {
            index,
            name: &remains.name,
            backfill,
        };
        let why = match timeout_at(deadline, self.compare(&replaced)).await {
            Ok(Ok(found)) => return Ok(found),
            Ok(Err(error)) => format!("{error:#}"),
            Err(_) => "it was not compared within half of `--timeout`".into(),
        };
        Ok(Some(StrandedRows::Unchecked(why)))
    }

    /// Returns whether a publisher can read the slot from where it stands.
    fn is_slot_readable(&self) -> bool {
        let is_valid = self.recovering.is_none_or(|it| it.gap.valid_from.is_some());
        is_valid && self.facts.state.missed_after().is_none()
    }

    /// Returns whether the slot lacks events, whatever the publication has covered.
    fn has_slot_gap(&self) -> bool {
        self.recovering.is_some()
            && (!self.is_slot_readable() || unmoved(self.facts, self.setup.names()).is_err())
    }

    /// A time-out may leave a connection in a transaction, so this has one of its own.
    async fn compare(&self, replaced: &Candidate<'_>) -> anyhow::Result<Option<StrandedRows>> {
        let info = self.setup.conninfo();
        let client = Reader::connect(info, &self.application()).await?;
        let as_former = self.facts_of(&client, replaced).await?;
        let has_gap = self.has_slot_gap() || !as_former.has_kept_coverage_of_configured();
        let recovering = self.recovering.filter(|_| has_gap);
        if recovering.is_none() && replaced.backfill.is_none() {
            return Ok(None);
        }
        let former = self.open(client, replaced).await?;
        let of_backfill = replaced
            .backfill
            .map(|it| stranded::of_backfill(&former, it));
        let of_backfill = of_backfill.transpose()?.unwrap_or("false".into());
        let of_gap = match recovering {
            Some(recovering) => stranded::of_gap(
                &former,
                &self.gap_starts(former.client(), recovering).await?,
            )?,
            None => "false".into(),
        };
        let due = format!("(({of_backfill}) OR ({of_gap}))");
        let successor = self.facts.tables[replaced.index].table.as_ref();
        let successor = successor.context("the new table was dropped meanwhile")?;
        let comparison = Comparison::new(&former, &due, successor.oid, info).await?;
        let rows = self
            .count_stranded(former.client(), comparison, replaced)
            .await?;
        let condition = stranded::rows_from_first(&former, &due);
        Ok((rows > 0).then(|| StrandedRows::Found {
            rows,
            copy: self.copy_statement(replaced, &as_former, &condition),
            has_backfill: replaced.backfill.is_some(),
        }))
    }

    fn application(&self) -> String {
        self.setup.within().command.replace(' ', ":")
    }

    /// Reads the facts as if only the replaced table were configured.
    async fn facts_of(
        &self,
        client: &Client,
        replaced: &Candidate<'_>,
    ) -> anyhow::Result<SlotFacts> {
        let names = self.setup.names();
        let mut outbox = names.tables[replaced.index].clone();
        outbox.table = replaced.name.clone();
        outbox.condition = None;
        let names = Names {
            tables: vec![outbox],
            ..names.clone()
        };
        query::facts(client, &names).await.map_err(explain)
    }

    /// Opens the replaced table with the mapping of its successor.
    async fn open(&self, client: Arc<Client>, replaced: &Candidate<'_>) -> anyhow::Result<Reader> {
        let info = self.setup.conninfo();
        let mut outbox = self.config.outbox[replaced.index].clone();
        outbox.table = replaced.name.clone();
        let mapping = config::mapping(&outbox, replaced.index);
        let mapping = Arc::new(mapping.map_err(|problem| anyhow::anyhow!("{problem}"))?);
        let reader = Reader::describe_on(client, info, &mapping).await?;
        reader.check(&info.user).await?;
        Ok(reader)
    }

    /// Returns the bounds of the gap's rows. An operator who chooses a later start gives up the rows before it.
    async fn gap_starts(
        &self,
        client: &Client,
        recovering: Recovering<'_>,
    ) -> anyhow::Result<Vec<BackfillStart>> {
        let passed = horizon::of_slot(client, self.facts, None).await?;
        let passed = passed.map(|mark| mark.xid);
        let chosen = recovering.marks.start.as_ref().map(|mark| mark.xid);
        let streamed = self
            .facts
            .state
            .streamed_xid()
            .filter(|_| !self.has_slot_gap());
        let xid = passed.max(chosen).max(streamed);
        let mut starts = vec![xid.map_or(BackfillStart::ALL, BackfillStart::transaction)];
        if let Rows::SinceTime(time) = recovering.rows
            && !recovering.marks.is_before_gap(time)
        {
            starts.push(BackfillStart::time(time));
        }
        Ok(starts)
    }

    /// Counts the due rows that neither the successor nor the slot has, in the newest range that has any.
    async fn count_stranded(
        &self,
        client: &Client,
        mut comparison: Comparison<'_>,
        replaced: &Candidate<'_>,
    ) -> anyhow::Result<u64> {
        let mut in_slot: Option<EventsInSlot> = None;
        while let Some(mut missing) = comparison.next_missing().await? {
            let in_slot = match &mut in_slot {
                Some(in_slot) => in_slot,
                None => in_slot.insert(
                    self.read_slot(client, comparison.lookup(), replaced)
                        .await?,
                ),
            };
            missing.cancel_out(&mut in_slot.rows);
            if missing.rows() > 0 {
                ensure!(!in_slot.has_more, "the slot has too many of its rows");
                return Ok(missing.rows());
            }
        }
        Ok(0)
    }

    /// Returns the events that a publisher will get from the slot under the outbox's name.
    async fn read_slot(
        &self,
        client: &Client,
        lookup: &RowLookup,
        replaced: &Candidate<'_>,
    ) -> anyhow::Result<EventsInSlot> {
        if !self.is_slot_readable() {
            return Ok(EventsInSlot::default());
        }
        let names = self.setup.names();
        let outbox = &names.tables[replaced.index].table;
        let server = (self.setup.conninfo(), client);
        let mut copy = SlotCopy::open(
            self.config,
            server,
            (names, self.facts),
            &self.application(),
        )
        .await?;
        // The application has left out its quiet rows on purpose. Only a backfill makes them due.
        if replaced.backfill.is_none() {
            copy.include_quiet_events();
        }
        let end = copy.end_of_wal().await?;
        let mut rows = RowSet::default();
        let read = copy.read_to(end, |row| {
            let index = |name: &str| row.shape.columns.iter().position(|it| it == name);
            if row.shape.mapping.table == *outbox
                && let Some(digest) = lookup.digest(row.tuple, index)
            {
                rows.insert(digest);
            }
            rows.rows() < MOST_ROWS
        });
        match read.await {
            Ok(is_whole) => Ok(EventsInSlot {
                rows,
                has_more: !is_whole,
            }),
            // `recover` replaces such a slot.
            Err(error) if is_before_publication(&error) => Ok(EventsInSlot::default()),
            Err(error) => Err(error),
        }
    }

    /// The copies are quiet, because in the stream they would follow the newer events of their keys.
    fn copy_statement(
        &self,
        replaced: &Candidate<'_>,
        as_former: &SlotFacts,
        condition: &str,
    ) -> String {
        let of_former = Vec::from_iter(written_columns(as_former, 0));
        let common =
            written_columns(self.facts, replaced.index).filter(|name| of_former.contains(name));
        let columns = Vec::from_iter(common.map(ident)).join(", ");
        format!(
            "BEGIN; SELECT walpost.quiet(); INSERT INTO {} ({columns}) OVERRIDING SYSTEM VALUE SELECT {columns} FROM {} WHERE {condition} \
             ON CONFLICT DO NOTHING; COMMIT",
            table(&self.setup.names().tables[replaced.index].table),
            table(replaced.name)
        )
    }
}

/// Returns the columns of a configured table that are not generated.
fn written_columns(facts: &SlotFacts, index: usize) -> impl Iterator<Item = &str> {
    let columns = facts.tables[index]
        .table
        .iter()
        .flat_map(|found| &found.columns);
    let written = columns.filter(|column| column.generated.is_empty());
    written.map(|column| column.name.as_str())
}
