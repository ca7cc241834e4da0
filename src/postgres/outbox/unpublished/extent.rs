//! Finds the row at which a backfill begins, and counts the rows from there on.
//!
//! [`Wanted`] says which rows are *wanted*. The backfill begins at the wanted row with the lowest
//! `order_by`, and includes all rows after it, wanted or not. Rows whose `order_by` is NULL come last, and only if they are wanted.
//!
//! No index finds rows by their transaction, so a [`Pass`] reads every row, or each one above a floor. A [`Walk`] divides that read into *ranges* of
//! `order_by`, each of which takes one short statement. An *event* is a row that the configuration's `where` selects.
//!
//! # Example
//!
//! The table has rows 1 to 9, of which 6 and 8 are wanted. The range 1 to 5 has no wanted row. In the range 6 to 9 the first one
//! is 6. So the backfill begins at 6, and has four rows.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use openssl::sha::sha256;

use super::wanted::{maybe_unsent, wanted_nulls, wanted_rows};
use crate::{
    core::record::row::Reread,
    postgres::{
        client::predicate::Predicate,
        outbox::{
            long_read::LongRead,
            ranges::ReadFrom,
            read::{Direction, Scope, Walk},
            reader::Reader,
        },
        slot::{backfill::Wanted, search::SearchRecord},
    },
};

/// Which rows of a range a [`Pass`] counts.
enum Phase {
    /// The first row is still sought, by this condition. Only the rows from there on count.
    Seeking(Predicate),
    /// The first row is known, so all further rows count.
    Counting,
}

/// The rows of a backfill.
pub struct Extent {
    pub start: ReadFrom,
    /// The number of rows from the first one on. More may commit meanwhile.
    pub rows: u64,
}

/// Counts the rows of a backfill exactly.
pub async fn count(reader: &Reader, wanted: Wanted) -> anyhow::Result<u64> {
    Pass::new(reader, wanted)?.count().await
}

/// Counts the rows of a backfill whose first row is known.
pub async fn count_from(reader: &Reader, first: &ReadFrom, wanted: Wanted) -> anyhow::Result<u64> {
    let mut pass = Pass::beginning_at(reader, first, wanted)?;
    pass.phase = Phase::Counting;
    pass.count().await
}

/// Finds the first wanted row and counts the rows from there on. It reads each row once.
pub struct Pass<'a> {
    reader: &'a Reader,
    phase: Phase,
    /// Selects the wanted rows whose `order_by` is NULL. `None` once they are counted.
    nulls: Option<Predicate>,
    /// Reads the rows that have a value of `order_by`.
    walk: Walk<'a>,
    is_whole_table: bool,
    extent: Option<Extent>,
    /// Begins once a pass over the whole table needs a second range.
    progress: Option<LongRead>,
    scope: Scope,
    record: SearchRecord,
}

impl<'a> Pass<'a> {
    pub fn new(reader: &'a Reader, wanted: Wanted) -> anyhow::Result<Self> {
        Pass::beginning_at(reader, &ReadFrom::First, wanted)
    }

    /// Like [`Pass::new`], but reads no row whose number is at or below `floor`.
    pub fn above(reader: &'a Reader, wanted: Wanted, floor: Option<i64>) -> anyhow::Result<Self> {
        let start = floor.map(|floor| ReadFrom::At(floor.saturating_add(1).to_string()));
        Pass::beginning_at(reader, &start.unwrap_or(ReadFrom::First), wanted)
    }

    fn beginning_at(reader: &'a Reader, start: &ReadFrom, wanted: Wanted) -> anyhow::Result<Self> {
        let values = match start {
            ReadFrom::Nulls => Predicate::None,
            start => start.condition(reader.order_by()),
        };
        let mut scope = Scope::events(reader, values);
        if wanted.reason == Reread::Unsent {
            // `init` has asked for the rows that a polling relay has left unsent. This backfill alone skips the sent rows after its
            // first one.
            scope.filter = scope.filter.and(maybe_unsent(reader));
        }
        let is_wanted = wanted_rows(reader, wanted)?;
        let (oid, column) = (reader.table().oid, &reader.order_by().name);
        let sought = format!(
            "{oid:?} {column} {} {} {is_wanted}",
            scope.values, scope.filter
        );
        Ok(Pass {
            reader,
            scope: scope.clone(),
            record: SearchRecord {
                sought: STANDARD.encode(sha256(sought.as_bytes())),
                from: None,
                rows_before: 0,
                progress: None,
                refusal: None,
            },
            is_whole_table: *start == ReadFrom::First,
            phase: Phase::Seeking(is_wanted),
            nulls: Some(wanted_nulls(reader, wanted)?),
            walk: Walk::to_the_end(reader, scope),
            extent: None,
            progress: None,
        })
    }

    /// Leaves out what an earlier pass has read, if that sought the same rows. The transactions that can have written an unpublished
    /// row must have ended before that pass.
    pub fn resume(&mut self, earlier: &SearchRecord) {
        let from = earlier.from.as_ref();
        let Some(from) = from.filter(|_| earlier.sought == self.record.sought) else {
            return;
        };
        let mut rest = self.scope.clone();
        rest.values
            .narrow(self.reader.order_by().compared(">=", from));
        // The first row is often the very next one, so the first range is small.
        self.walk = Walk::new(self.reader, rest, Direction::Up);
        self.record.from = Some(from.clone());
        self.record.rows_before = earlier.rows_before;
    }

    pub fn record(&self) -> SearchRecord {
        self.record.clone()
    }

    /// Returns the first wanted row, once it is found.
    pub fn first(&self) -> Option<&ReadFrom> {
        self.extent.as_ref().map(|extent| &extent.start)
    }

    /// Reads one range, so that the caller can limit the time of each. `false`: none was left.
    pub async fn step(&mut self) -> anyhow::Result<bool> {
        let reader = self.reader;
        let rows_in_range = self.walk.next_rows();
        let rows_before = self.record.rows_before;
        let may_be_first = match &self.phase {
            Phase::Seeking(is_wanted) => is_wanted,
            Phase::Counting => &Predicate::All,
        };
        let found = if let Some(scanned) = scan(reader, &mut self.walk, may_be_first).await? {
            if self.extent.is_none() {
                advance(&mut self.record, &scanned, rows_in_range);
            }
            scanned.extent
        } else if let Some(nulls) = self.nulls.take() {
            scan_nulls(reader, &nulls).await?
        } else {
            return Ok(false);
        };
        if let Some(Extent { start, rows }) = found {
            self.extent.get_or_insert(Extent { start, rows: 0 }).rows += rows;
            self.phase = Phase::Counting;
        }
        if self.is_whole_table && self.progress.is_none() && !self.walk.is_done() {
            let progress = LongRead::of_whole_table(reader).await;
            self.progress.insert(progress).add(rows_before);
        }
        if let Some(progress) = &mut self.progress {
            progress.add(rows_in_range);
        }
        Ok(true)
    }

    /// Describes how far the pass is, unless the table is small.
    pub fn progress(&self) -> Option<String> {
        self.progress.as_ref().map(LongRead::to_string)
    }

    /// Returns what the steps so far have found; `None`: no wanted row.
    pub fn extent(self) -> Option<Extent> {
        self.extent
    }

    async fn count(mut self) -> anyhow::Result<u64> {
        while self.step().await? {}
        Ok(self.extent.map_or(0, |extent| extent.rows))
    }

    /// Reads only up to the first wanted row, and returns it.
    pub(super) async fn first_row(mut self) -> anyhow::Result<Option<ReadFrom>> {
        while self.extent.is_none() && self.step().await? {}
        Ok(self.extent.map(|extent| extent.start))
    }
}

fn advance(record: &mut SearchRecord, scanned: &Scanned, rows: u64) {
    match (scanned.extent.as_ref().map(|it| &it.start), &scanned.edge) {
        (Some(ReadFrom::At(first)), _) => record.from = Some(first.clone()),
        (None, Some(edge)) => {
            record.from = Some(edge.clone());
            record.rows_before += rows;
        }
        _ => {}
    }
}

/// What one range holds.
pub(super) struct Scanned {
    /// Its first event that meets the condition, and the number of its events from there on.
    pub extent: Option<Extent>,
    pub events: u64,
    /// Its last value of `order_by`, unless it is the last range.
    edge: Option<String>,
}

/// Reads the next range of a walk; `None` after the last one. `may_be_first` selects the row at which counting begins.
pub(super) async fn scan(
    reader: &Reader,
    walk: &mut Walk<'_>,
    may_be_first: &Predicate,
) -> anyhow::Result<Option<Scanned>> {
    let columns = format!(
        "{} AS n, {may_be_first} AS may_be_first",
        reader.order_by().quoted()
    );
    // The walk supplies relation `range_rows`, which has all events of the range with those columns.
    let select = "WITH first AS (SELECT n FROM range_rows WHERE may_be_first ORDER BY 1 LIMIT 1)
        SELECT (SELECT n::text FROM first) AS first, count(*) FILTER (WHERE n >= (SELECT n FROM first)) AS rows, count(*) AS events
        FROM range_rows";
    let Some(row) = walk.aggregate(&columns, select).await? else {
        return Ok(None);
    };
    let rows = row.try_get::<_, i64>("rows")?.unsigned_abs();
    let first: Option<String> = row.try_get("first")?;
    Ok(Some(Scanned {
        extent: first.map(ReadFrom::At).map(|start| Extent { start, rows }),
        events: row.try_get::<_, i64>("events")?.unsigned_abs(),
        edge: row.try_get("edge")?,
    }))
}

/// Counts the wanted events whose `order_by` is NULL.
pub(super) async fn scan_nulls(
    reader: &Reader,
    wanted: &Predicate,
) -> anyhow::Result<Option<Extent>> {
    if !reader.order_by().is_nullable {
        return Ok(None);
    }
    let only_nulls = Scope {
        values: Predicate::None,
        ..Scope::all(reader.table().events_among(wanted.clone()))
    };
    let rows = Walk::to_the_end(reader, only_nulls).count().await?;
    Ok((rows > 0).then_some(Extent {
        start: ReadFrom::Nulls,
        rows,
    }))
}
