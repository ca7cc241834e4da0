//! Where the requested rows of a table begin, and how many they are.
//!
//! No index finds rows by their transaction, so only a [`Pass`] over all rows is exact. The
//! publisher makes that pass. `recover` only needs a count and reads the two ends of the index:
//! in a table that is only appended to, the rows of recent transactions are the last ones.

use tokio_postgres::types::Type;

use crate::postgres::{
    client::{error::explain, quote::literal},
    outbox::{
        long_read::LongRead,
        ranges::Start,
        reader::Reader,
        slices::{self, Window, scan},
        table::{Order, time_literal},
    },
    slot::{backfill::BackfillStart, horizon},
};

pub struct Extent {
    pub start: Start,
    /// From there on. Others may commit meanwhile.
    pub rows: u64,
}

/// Counts the requested rows of all these tables.
pub async fn count(readers: &[Reader], since: BackfillStart) -> anyhow::Result<u64> {
    let mut rows = 0;
    for reader in readers {
        rows += Pass::new(reader, since)?.count().await?;
    }
    Ok(rows)
}

/// Finds the first wanted row and counts the rows from there on. It reads each row once.
pub struct Pass<'a> {
    reader: &'a Reader,
    /// As SQL.
    wanted: String,
    /// Selects the requested rows whose `order_by` is NULL, as SQL.
    nulls: String,
    /// Where the rows that are left begin.
    left: Option<Start>,
    extent: Option<Extent>,
    /// Begins once a pass from the first row needs a second slice.
    progress: Option<LongRead>,
}

impl<'a> Pass<'a> {
    pub fn new(reader: &'a Reader, since: BackfillStart) -> anyhow::Result<Self> {
        Ok(Pass {
            reader,
            wanted: wanted_rows(reader, since)?,
            nulls: wanted_nulls(reader, since)?,
            left: Some(Start::First),
            extent: None,
            progress: None,
        })
    }

    /// Reads one slice, so that the caller can limit the time of each. `false`: none was left.
    pub async fn step(&mut self) -> anyhow::Result<bool> {
        let reader = self.reader;
        let Some(left) = self.left.take() else {
            return Ok(false);
        };
        let is_last = left == Start::Nulls;
        let scanned = if is_last {
            scan(reader, &self.nulls, "true", Window::All).await?
        } else {
            let among = left.condition(reader.order_by());
            scan(reader, &among, &self.wanted, Window::Next).await?
        };
        if let Some(start) = scanned.first {
            self.extent.get_or_insert(Extent { start, rows: 0 }).rows += scanned.rows;
            self.wanted = "true".into();
        }
        if left == Start::First && scanned.edge.is_some() {
            self.progress = Some(LongRead::of_whole_table(reader).await);
        }
        if let Some(progress) = &mut self.progress {
            progress.add(slices::ROWS);
        }
        self.left = match scanned.edge {
            Some(edge) => Some(Start::Above(edge)),
            None => (reader.order_by().is_nullable && !is_last).then_some(Start::Nulls),
        };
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

    async fn start(mut self) -> anyhow::Result<Option<Start>> {
        while self.extent.is_none() && self.step().await? {}
        Ok(self.extent.map(|extent| extent.start))
    }
}

/// Finds where the rows begin, without a pass unless the ends of the index are not enough or the
/// caller needs the `exact` row: statistics that a crash has reset hide a row that was updated.
pub async fn find_start(
    reader: &Reader,
    since: BackfillStart,
    exact: bool,
) -> anyhow::Result<Option<Start>> {
    let xid = since.transaction.filter(|_| since.time.is_none() && !exact);
    let needs_pass = match xid {
        Some(xid) => reader.order() != Order::Indexed || may_have_changed_rows(reader, xid).await?,
        // The application chooses a row's time, so any row may have a recent one.
        None => true,
    };
    if needs_pass {
        return Pass::new(reader, since)?.start().await;
    }
    // A rewrite of the table gives a recent transaction to its oldest rows too.
    let (among, wanted) = (
        Start::First.condition(reader.order_by()),
        wanted_rows(reader, since)?,
    );
    match scan(reader, &among, &wanted, Window::Lowest).await?.first {
        None => extend_down(reader, None, &wanted).await,
        first => Ok(first),
    }
}

/// Counts the rows from an earlier result of [`find_start`] on, with those that have
/// committed since.
pub async fn count_from(
    reader: &Reader,
    start: Option<Start>,
    since: BackfillStart,
) -> anyhow::Result<u64> {
    let pass = Pass {
        left: extend_down(reader, start, &wanted_rows(reader, since)?).await?,
        wanted: "true".into(),
        ..Pass::new(reader, since)?
    };
    pass.count().await
}

/// Lowers `start` for as long as the rows just below it include wanted ones. Without a start
/// it begins at the end of the table.
pub(super) async fn extend_down(
    reader: &Reader,
    mut start: Option<Start>,
    wanted: &str,
) -> anyhow::Result<Option<Start>> {
    let below = |value: &str| format!("{} < {}", reader.order_by().quoted(), literal(value));
    let mut left = Some(match &start {
        Some(Start::At(value)) => below(value),
        _ => Start::First.condition(reader.order_by()),
    });
    // Most searches end at once. In a long one, the round trips of small slices would take most of the time.
    let mut small = std::iter::repeat_n(Window::Highest, 5);
    while let Some(among) = left.take() {
        let window = small.next().unwrap_or(Window::Previous);
        let scanned = scan(reader, &among, wanted, window).await?;
        if scanned.first.is_some() {
            start = scanned.first;
            left = scanned.edge.as_deref().map(below);
        }
    }
    if start.is_none() && reader.order_by().is_nullable {
        let nulls = Start::Nulls.condition(reader.order_by());
        start = scan(reader, &nulls, wanted, Window::All).await?.first;
    }
    Ok(start)
}

/// Whether rows in the middle of the table may be of this transaction or a later one: the
/// server has counted updates, or a partition was changed since.
async fn may_have_changed_rows(reader: &Reader, xid: u64) -> anyhow::Result<bool> {
    let text = format!(
        "SELECT EXISTS (SELECT FROM pg_catalog.pg_class
           WHERE oid IN (SELECT $1::pg_catalog.regclass UNION SELECT relid FROM pg_catalog.pg_partition_tree($1::pg_catalog.regclass))
             AND (pg_catalog.pg_stat_get_tuples_updated(oid) > 0 OR relispartition AND {}))",
        horizon::is_recent(xid)
    );
    let name = reader.table().quoted();
    let values = [(&name as _, Type::TEXT)];
    let row = reader.client().query_typed_one(&text, &values).await;
    Ok(row.map_err(explain)?.try_get(0)?)
}

/// Returns the SQL condition for the requested rows whose `order_by` is NULL. They have no place
/// in the order, so each must be wanted itself. One without a time is wanted unless a horizon
/// shows that it was committed earlier.
pub(super) fn wanted_nulls(reader: &Reader, since: BackfillStart) -> anyhow::Result<String> {
    let without_time = since.time.map_or("false".into(), |time| {
        format!(
            "{} >= (SELECT coalesce(pg_catalog.max(m.xid::text::bigint), 0) FROM walpost.mark m
               WHERE m.at <= {} AND m.xmin = m.written_by::pg_catalog.xid
                 AND NOT EXISTS (SELECT FROM walpost.mark o WHERE o.xmin = m.xmin AND o.lsn <> m.lsn))",
            horizon::writer("xmin"),
            time_literal(time)
        )
    });
    let n = reader.order_by().quoted();
    let wanted = wanted_rows(reader, since)?;
    Ok(format!(
        "{n} IS NULL AND coalesce({wanted}, {without_time})"
    ))
}

/// Returns the SQL condition for a row at which the requested rows may begin.
fn wanted_rows(reader: &Reader, since: BackfillStart) -> anyhow::Result<String> {
    let time = since
        .time
        .map(|at| reader.table().since_time(at))
        .transpose()?;
    let either = since.transaction.map(horizon::is_recent).into_iter();
    let either: Vec<_> = either.chain(time).collect();
    Ok(match either.as_slice() {
        [] => "true".into(),
        either => either.join(" OR "),
    })
}
