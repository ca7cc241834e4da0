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
    os::terminal::quantity,
    postgres::{
        client::{
            error::explain,
            quote::{ident, table},
        },
        outbox::{
            presence::RowSet,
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
            return Ok(is_dropped.then(|| StrandedRows::Unchecked("it was dropped".into())));
        };
        if remains.is_attached || (backfill.is_none() && self.recovering.is_none()) {
            return Ok(None);
        }
        let replaced = Candidate {
            index,
            name: &remains.name,
            backfill,
        };
        // Rows that were found count even if the rest of the work fails.
        let mut found = None;
        let why = match timeout_at(deadline, self.compare(&replaced, &mut found)).await {
            Ok(Ok(())) => return Ok(found),
            Ok(Err(error)) => format!("{error:#}"),
            Err(_) => "it was not compared within half of `--timeout`".into(),
        };
        Ok(found.or(Some(StrandedRows::Unchecked(why))))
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
    async fn compare(
        &self,
        replaced: &Candidate<'_>,
        found: &mut Option<StrandedRows>,
    ) -> anyhow::Result<()> {
        let info = self.setup.conninfo();
        let client = Reader::connect(info, &self.application()).await?;
        let as_former = self.facts_of(&client, replaced).await?;
        let has_gap = self.has_slot_gap() || !as_former.has_kept_coverage_of_configured();
        let recovering = self.recovering.filter(|_| has_gap);
        if recovering.is_none() && replaced.backfill.is_none() {
            return Ok(());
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
        let mut comparison = Comparison::new(&former, successor.oid, info).await?;
        let rows = self
            .count_stranded(&former, &mut comparison, replaced, &due)
            .await?;
        if rows == 0 {
            return Ok(());
        }
        // A rotation may take the table out of the publication without a gap. The last published rows then seem to be missing.
        if recovering.is_some() && !self.has_slot_gap() {
            let is_unpublished = self.is_unpublished(&former, &comparison, &of_gap).await?;
            let certain = format!("(({of_backfill}) OR ({of_gap}) AND {is_unpublished})");
            ensure!(
                self.count_stranded(&former, &mut comparison, replaced, &certain)
                    .await?
                    > 0,
                "it has not stayed in the publication, and nothing shows whether its last {} reached the slot",
                quantity(rows, "row")
            );
        }
        let with_copy = |copy| StrandedRows::Found {
            rows,
            copy,
            has_backfill: replaced.backfill.is_some(),
        };
        *found = Some(with_copy(None));
        let condition = comparison.rows_from_first(&due).await?;
        let copy = Some(self.copy_statement(replaced, &as_former, &condition));
        *found = Some(with_copy(copy));
        Ok(())
    }

    /// Returns the SQL condition for a row of the gap that is reason enough to refuse.
    async fn is_unpublished(
        &self,
        former: &Reader,
        comparison: &Comparison<'_>,
        of_gap: &str,
    ) -> anyhow::Result<String> {
        let slot = &self.setup.names().slot;
        // An updated row counts too. Its place among old rows proves nothing, because an insert can have a low `order_by`.
        let is_after_stop = horizon::is_after_record(former.client(), self.facts, slot).await?;
        let Some(is_above) = horizon::is_above_slot(former.client(), self.facts).await? else {
            return Ok(is_after_stop);
        };
        // Beside a running publisher, an update of an old row must not stop a sound rotation.
        let is_old = format!("NOT ({of_gap})");
        let is_last = comparison.rows_after_last(&is_old).await?;
        Ok(format!("({is_after_stop} OR {is_above} AND {is_last})"))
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
        let passed = passed.context("no mark shows which of its rows were published")?;
        let chosen = recovering.marks.start.as_ref().map(|mark| mark.xid);
        let streamed = self
            .facts
            .state
            .streamed_xid()
            .filter(|_| !self.has_slot_gap());
        let xid = passed.xid.max(chosen.max(streamed).unwrap_or(0));
        let mut starts = vec![BackfillStart::transaction(xid)];
        if let Rows::SinceTime(time) = recovering.rows {
            starts.push(BackfillStart::time(time));
        }
        Ok(starts)
    }

    /// Returns a lower bound of the `due` rows that neither the successor nor the slot has.
    async fn count_stranded(
        &self,
        former: &Reader,
        comparison: &mut Comparison<'_>,
        replaced: &Candidate<'_>,
        due: &str,
    ) -> anyhow::Result<u64> {
        let Some(position) = self.facts.confirmed().filter(|_| self.is_slot_readable()) else {
            return Ok(comparison.find_missing(due, 1).await?.rows());
        };
        // The slot cannot have older rows, so these need no decoding, which takes long behind a backfill.
        let passed = horizon::newest(former.client(), position).await?;
        let is_recent = passed.map_or("true".into(), |mark| mark.is_recent());
        let older = format!("{due} AND NOT ({is_recent})");
        if let rows @ 1.. = comparison.find_missing(&older, 1).await?.rows() {
            return Ok(rows);
        }
        let recent = format!("{due} AND {is_recent}");
        let mut missing = comparison.find_missing(&recent, MOST_ROWS).await?;
        let is_complete = missing.rows() < MOST_ROWS;
        if missing.rows() > 0 {
            self.remove_events_of_slot(former.client(), comparison, replaced, &mut missing)
                .await?;
        }
        ensure!(
            is_complete || missing.rows() > 0,
            "it has too many rows that are due"
        );
        Ok(missing.rows())
    }

    async fn remove_events_of_slot(
        &self,
        client: &Client,
        comparison: &Comparison<'_>,
        replaced: &Candidate<'_>,
        missing: &mut RowSet,
    ) -> anyhow::Result<()> {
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
        let mut left = missing.clone();
        let read = copy.read_to(end, |row| {
            let index = |name: &str| row.shape.columns.iter().position(|it| it == name);
            if row.shape.mapping.table == *outbox
                && let Some(digest) = comparison.lookup().digest(row.tuple, index)
            {
                left.remove(digest);
            }
            true
        });
        match read.await {
            Ok(_) => *missing = left,
            // `recover` replaces such a slot.
            Err(error) if is_before_publication(&error) => {}
            Err(error) => return Err(error),
        }
        Ok(())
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
