//! Finds the row at which each table's backfill begins.
//!
//! A request names a transaction or a time. The backfill begins at the lowest value of `order_by` among the rows of
//! that transaction or time and later ones, and includes all rows after it. One old row that only looks new would
//! therefore make it repeat most of the table. A row *looks new* if an UPDATE, a rewrite of the table or a copy has
//! given it a recent transaction.

use jiff::Timestamp;

use crate::{
    postgres::{
        outbox::{
            ranges::ReadFrom,
            reader::Reader,
            unpublished::{before_slot, first_row, floor, records, rewritten, start_time},
        },
        slot::{
            backfill::{BackfillRequest, BackfillStart},
            horizon::Horizon,
            outboxes::former_tables,
        },
    },
    tools::recover::decide::{Case, Choice, range::may_reach_before_slot},
};

/// As the oldest transaction to consider, this excludes no row.
const ANY_TRANSACTION: u64 = 0;

/// A table, and the rows of it that the backfill is to publish.
pub struct RequestedTable<'a> {
    pub reader: &'a Reader,
    pub request: BackfillRequest,
    /// `None`: the table has no requested row, or the search is left to the publisher.
    pub first_row: Option<ReadFrom>,
    /// Old rows look new, so only a time selects the rows. An unpublished row may have an earlier time, and sort before them.
    pub may_miss_backdated_rows: bool,
}

impl<'a> RequestedTable<'a> {
    /// Finds the first row of a request.
    ///
    /// The exact answer may take a read of the whole table. Unless it `must_be_exact`, the first row may be estimated
    /// from the lowest and the highest values of `order_by`. That misses a row between them that was written recently.
    /// The publisher searches again, exactly, so the backfill itself misses no row.
    pub async fn find(
        reader: &'a Reader,
        request: BackfillRequest,
        must_be_exact: bool,
    ) -> anyhow::Result<Self> {
        Ok(RequestedTable {
            reader,
            first_row: first_row::find(reader, request.wanted(), must_be_exact).await?,
            request,
            may_miss_backdated_rows: false,
        })
    }

    /// Returns the first row's value of `order_by`, if it has one.
    pub fn first_value(&self) -> Option<&str> {
        match &self.first_row {
            Some(ReadFrom::At(value)) => Some(value),
            _ => None,
        }
    }

    /// Returns whether the first row is an old one that looks new, because it was updated, rewritten or copied.
    pub async fn begins_at_old_row(&self, case: Case<'_>) -> anyhow::Result<bool> {
        let (reader, slot) = (self.reader, &case.names.slot);
        let Some(first) = self.first_value() else {
            return Ok(false);
        };
        if self.request.since != BackfillStart::ALL {
            return rewritten::begins_at_rewritten(reader, slot, self.request.since, first).await;
        }
        // All rows of a table are new, unless it has replaced another one and was filled from that.
        let former = former_tables(case.facts, case.names);
        let has_replaced_table = former.iter().any(|table| table.name == self.request.outbox);
        let was_requested_before = case.unfinished_backfill(&self.request.outbox).is_some();
        if !has_replaced_table || was_requested_before {
            return Ok(false);
        }
        Ok(
            before_slot::was_written_before_slot(reader, slot, first).await?
                || rewritten::is_rewritten(reader, slot, first, ANY_TRANSACTION).await?,
        )
    }
}

/// Finds the first row of each table. `requests` has the order of `readers`.
pub async fn find<'a>(
    case: Case<'_>,
    readers: &'a [Reader],
    requests: Vec<BackfillRequest>,
) -> anyhow::Result<Vec<RequestedTable<'a>>> {
    let mut tables = Vec::new();
    for (reader, request) in readers.iter().zip(requests) {
        let must_be_exact = must_be_exact(case, reader, &request).await?;
        let mut table = RequestedTable::find(reader, request, must_be_exact).await?;
        if let Choice::SinceTime(chosen) = case.choice
            && table.begins_at_old_row(case).await?
        {
            table = find_by_time_alone(case, table, chosen).await?;
        }
        tables.push(table);
    }
    Ok(tables)
}

async fn must_be_exact(
    case: Case<'_>,
    reader: &Reader,
    request: &BackfillRequest,
) -> anyhow::Result<bool> {
    // The slot must not seem complete only because an estimate has missed a row that it lacks.
    if case.compares_slot_with_tables() {
        return Ok(true);
    }
    // If clean-up has removed rows, a row from before the slot could stay the last event of its key. The command must see that row to
    // refuse it.
    Ok(may_reach_before_slot(case, request) && records::removed_rows(reader).await? > 0)
}

/// Does the work of [`find`] for an automatic recovery. The publisher searches and judges the first row anyway, so this reads no row
/// of a gap, and gives the request a floor if it can.
pub async fn leave_to_publisher<'a>(
    case: Case<'_>,
    readers: &'a [Reader],
    requests: Vec<BackfillRequest>,
    gap: Option<&Horizon>,
) -> anyhow::Result<Vec<RequestedTable<'a>>> {
    let mut tables = Vec::new();
    for (reader, mut request) in readers.iter().zip(requests) {
        if may_reach_before_slot(case, &request) {
            let must_be_exact = must_be_exact(case, reader, &request).await?;
            tables.push(RequestedTable::find(reader, request, must_be_exact).await?);
            continue;
        }
        request.floor = match (case.unfinished_backfill(&request.outbox), gap) {
            // An earlier attempt has chosen the start.
            (Some(earlier), _) => earlier.floor().filter(|_| earlier.since() == request.since),
            (None, Some(gap)) if request.since == BackfillStart::transaction(gap.xid) => {
                floor::find(reader, gap).await?
            }
            (None, _) => None,
        };
        tables.push(RequestedTable {
            reader,
            request,
            first_row: None,
            may_miss_backdated_rows: false,
        });
    }
    Ok(tables)
}

/// Finds the first row again, by a time alone. `--since TIME` is the operator's way to start after old rows that look new, and the
/// request's transaction would select those.
///
/// Without the transaction, the request would miss the backdated rows, whose time is earlier than their insert. So the time is
/// lowered to include them. For example, the operator chooses 10:00, and the first unpublished row has the time 08:00.
/// The start then becomes 08:00.
async fn find_by_time_alone<'a>(
    case: Case<'_>,
    table: RequestedTable<'a>,
    chosen: Timestamp,
) -> anyhow::Result<RequestedTable<'a>> {
    let (reader, mut request, slot) = (table.reader, table.request, &case.names.slot);
    // An unfinished backfill may have made the request's time earlier than the chosen one.
    let mut start = request.since.time.unwrap_or(chosen);
    if let Some(xid) = request.since.transaction
        && let Some(time) = start_time::for_rows_since_transaction(reader, slot, xid).await?
    {
        start = start.min(time);
    }
    request.since = BackfillStart::time(start);
    let mut table = RequestedTable::find(reader, request, case.compares_slot_with_tables()).await?;
    // The table may have no sequence, or a row may have taken its number long before its insert. So only a start that includes all
    // rows since the slot's creation is sure to miss none.
    let latest_sure_start = start_time::for_all_rows_of_slot(reader, slot).await?;
    let is_sure = latest_sure_start.is_some_and(|latest| start <= latest);
    table.may_miss_backdated_rows = !is_sure;
    Ok(table)
}

/// Counts the requested rows, including those that have committed since [`find`].
pub async fn count(tables: &[RequestedTable<'_>]) -> anyhow::Result<u64> {
    let mut rows = 0;
    for table in tables {
        rows += first_row::count_from(
            table.reader,
            table.first_row.clone(),
            table.request.wanted(),
        )
        .await?;
    }
    Ok(rows)
}
