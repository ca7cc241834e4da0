//! Finds the row at which a backfill begins, and counts the rows from there on.
//!
//! A row is *wanted* if it meets the backfill's [`BackfillStart`]. The backfill begins at the wanted row with the lowest
//! `order_by`, and includes all rows after it. Rows whose `order_by` is NULL come last, and only if they are wanted.
//!
//! No index finds rows by their transaction, so there are two methods:
//!
//! | method | reads | result |
//! |---|---|---|
//! | A [`Pass`] | Every row | Exact. The publisher uses it |
//! | Probes | Both ends of the index on `order_by` | Right if the table is only appended to. `recover` uses it for its count |

use tokio_postgres::types::Type;

use crate::postgres::{
    client::{error::explain, quote::literal},
    outbox::{
        long_read::LongRead,
        ranges::ReadFrom,
        read::{Direction, Scope, Walk},
        reader::Reader,
        table::{Order, time_literal},
    },
    slot::{backfill::BackfillStart, horizon},
};

/// A probe of one end of the index looks at this many events.
const PROBED_EVENTS: u64 = 1_000;

/// The rows of a backfill.
pub struct Extent {
    pub start: ReadFrom,
    /// The number of rows from the first one on. More may commit meanwhile.
    pub rows: u64,
}

/// Counts the rows of a backfill exactly.
pub async fn count(reader: &Reader, since: BackfillStart) -> anyhow::Result<u64> {
    Pass::new(reader, since)?.count().await
}

/// Finds the first wanted row and counts the rows from there on. It reads each row once, in *ranges* of `order_by`
/// that each take one statement.
pub struct Pass<'a> {
    reader: &'a Reader,
    /// The SQL condition for a wanted row. Once the first one is found it is `true`, because all later rows count.
    wanted: String,
    /// Selects the requested rows whose `order_by` is NULL, as SQL, until they are counted.
    nulls: Option<String>,
    /// Reads the rows that have a value.
    walk: Walk<'a>,
    is_whole_table: bool,
    extent: Option<Extent>,
    /// Begins once a pass over the whole table needs a second range.
    progress: Option<LongRead>,
}

impl<'a> Pass<'a> {
    pub fn new(reader: &'a Reader, since: BackfillStart) -> anyhow::Result<Self> {
        Pass::beginning_at(reader, &ReadFrom::First, since)
    }

    fn beginning_at(
        reader: &'a Reader,
        start: &ReadFrom,
        since: BackfillStart,
    ) -> anyhow::Result<Self> {
        let values = match start {
            ReadFrom::Nulls => "false".into(),
            start => start.condition(reader.order_by()),
        };
        Ok(Pass {
            reader,
            wanted: wanted_rows(reader, since)?,
            nulls: Some(wanted_nulls(reader, since)?),
            walk: Walk::to_the_end(reader, Scope::events(reader, values)),
            is_whole_table: *start == ReadFrom::First,
            extent: None,
            progress: None,
        })
    }

    /// Reads one range, so that the caller can limit the time of each. `false`: none was left.
    pub async fn step(&mut self) -> anyhow::Result<bool> {
        let reader = self.reader;
        let range_rows = self.walk.next_rows();
        let found = if let Some(scanned) = scan(reader, &mut self.walk, &self.wanted).await? {
            scanned.extent
        } else if let Some(nulls) = self.nulls.take() {
            scan_nulls(reader, &nulls).await?
        } else {
            return Ok(false);
        };
        if let Some(Extent { start, rows }) = found {
            self.extent.get_or_insert(Extent { start, rows: 0 }).rows += rows;
            self.wanted = "true".into();
        }
        if self.is_whole_table && self.progress.is_none() && !self.walk.is_done() {
            self.progress = Some(LongRead::of_whole_table(reader).await);
        }
        if let Some(progress) = &mut self.progress {
            progress.add(range_rows);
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

    async fn start(mut self) -> anyhow::Result<Option<ReadFrom>> {
        while self.extent.is_none() && self.step().await? {}
        Ok(self.extent.map(|extent| extent.start))
    }
}

/// What one range holds.
struct Scanned {
    /// Its lowest wanted event, and the number of its events from there on.
    extent: Option<Extent>,
    events: u64,
}

/// Reads the next range of a walk; `None` after the last one.
async fn scan(
    reader: &Reader,
    walk: &mut Walk<'_>,
    wanted: &str,
) -> anyhow::Result<Option<Scanned>> {
    let columns = format!(
        "{} AS n, ({wanted}) AS may_be_first",
        reader.order_by().quoted()
    );
    let select = "WITH first AS (SELECT n FROM wanted WHERE may_be_first ORDER BY 1 LIMIT 1)
        SELECT (SELECT n::text FROM first) AS first, count(*) FILTER (WHERE n >= (SELECT n FROM first)) AS rows, count(*) AS events
        FROM wanted";
    let Some(row) = walk.aggregate(&columns, select).await? else {
        return Ok(None);
    };
    let rows = row.try_get::<_, i64>("rows")?.unsigned_abs();
    let first: Option<String> = row.try_get("first")?;
    Ok(Some(Scanned {
        extent: first.map(ReadFrom::At).map(|start| Extent { start, rows }),
        events: row.try_get::<_, i64>("events")?.unsigned_abs(),
    }))
}

/// Counts the wanted events whose `order_by` is NULL.
async fn scan_nulls(reader: &Reader, wanted: &str) -> anyhow::Result<Option<Extent>> {
    if !reader.order_by().is_nullable {
        return Ok(None);
    }
    let scope = Scope {
        values: "false".into(),
        ..Scope::all(reader.table().events(&format!("({wanted})")), false)
    };
    let rows = Walk::to_the_end(reader, scope).count().await?;
    Ok((rows > 0).then_some(Extent {
        start: ReadFrom::Nulls,
        rows,
    }))
}

/// Returns the lowest wanted row of the next range that has one, unless [`PROBED_EVENTS`] others come first.
async fn probe(
    reader: &Reader,
    walk: &mut Walk<'_>,
    wanted: &str,
) -> anyhow::Result<Option<ReadFrom>> {
    let mut events = 0;
    while events < PROBED_EVENTS
        && let Some(scanned) = scan(reader, walk, wanted).await?
    {
        if let Some(extent) = scanned.extent {
            return Ok(Some(extent.start));
        }
        events += scanned.events;
    }
    Ok(None)
}

/// Finds the first row of a backfill. `None`: no row is wanted.
///
/// It uses probes if the statistics show that the table is only appended to. A crash resets the statistics, so a caller
/// that needs the `exact` row gets a pass.
pub async fn find_first_row(
    reader: &Reader,
    since: BackfillStart,
    exact: bool,
) -> anyhow::Result<Option<ReadFrom>> {
    // The application chooses a row's time, so any row may have a recent one.
    let may_probe = !exact && since.time.is_none() && reader.order() == Order::Indexed;
    let needs_pass = match since.transaction {
        Some(xid) if may_probe => may_have_changed_rows(reader, xid).await?,
        _ => true,
    };
    if needs_pass {
        return Pass::new(reader, since)?.start().await;
    }
    // The lower end comes first, because a rewrite of the table gives a recent transaction to its oldest rows too.
    let wanted = wanted_rows(reader, since)?;
    let all_values = ReadFrom::First.condition(reader.order_by());
    let mut walk = Walk::new(reader, Scope::events(reader, all_values), Direction::Up);
    walk.set_next_rows(PROBED_EVENTS);
    match probe(reader, &mut walk, &wanted).await? {
        None => extend_down(reader, None, &wanted).await,
        first => Ok(first),
    }
}

/// Counts the rows from an earlier result of [`find_first_row`] on, with those that have
/// committed since.
pub async fn count_from(
    reader: &Reader,
    start: Option<ReadFrom>,
    since: BackfillStart,
) -> anyhow::Result<u64> {
    let Some(start) = extend_down(reader, start, &wanted_rows(reader, since)?).await? else {
        return Ok(0);
    };
    let pass = Pass {
        wanted: "true".into(),
        ..Pass::beginning_at(reader, &start, since)?
    };
    pass.count().await
}

/// Lowers `start` for as long as the rows just below it include wanted ones. Without a start
/// it begins at the end of the table.
pub async fn extend_down(
    reader: &Reader,
    mut start: Option<ReadFrom>,
    wanted: &str,
) -> anyhow::Result<Option<ReadFrom>> {
    let below = match &start {
        Some(ReadFrom::At(value)) => format!("{} < {}", reader.order_by().quoted(), literal(value)),
        _ => ReadFrom::First.condition(reader.order_by()),
    };
    let mut walk = Walk::new(reader, Scope::events(reader, below), Direction::Down);
    for probes in 0_u64.. {
        // Most searches end at once. In a long one, the round trips of small ranges would take most of the time.
        if probes < 5 {
            walk.set_next_rows(PROBED_EVENTS);
        }
        match probe(reader, &mut walk, wanted).await? {
            None => break,
            lower => start = lower,
        }
    }
    if start.is_none() {
        start = scan_nulls(reader, wanted).await?.map(|nulls| nulls.start);
    }
    Ok(start)
}

/// Returns whether this transaction or a later one may have written rows in the middle of the table. That is so if the
/// server has counted updates, or if a partition was changed since.
async fn may_have_changed_rows(reader: &Reader, xid: u64) -> anyhow::Result<bool> {
    let text = format!(
        "SELECT EXISTS (SELECT FROM pg_catalog.pg_class
           WHERE oid IN (SELECT $1::pg_catalog.regclass UNION SELECT relid FROM pg_catalog.pg_partition_tree($1::pg_catalog.regclass))
             AND (pg_catalog.pg_stat_get_tuples_updated(oid) > 0 OR relispartition AND {}))",
        horizon::written_since(xid)
    );
    let name = reader.table().quoted();
    let values = [(&name as _, Type::TEXT)];
    let row = reader.client().query_typed_one(&text, &values).await;
    Ok(row.map_err(explain)?.try_get(0)?)
}

/// Returns the SQL condition for the wanted rows whose `order_by` is NULL.
///
/// If the backfill starts at a time, a row may have no time to compare either. It is then wanted unless the last horizon
/// before that time shows that it was committed earlier.
pub fn wanted_nulls(reader: &Reader, since: BackfillStart) -> anyhow::Result<String> {
    let without_time = since.time.map_or("false".into(), |time| {
        format!(
            "{} >= (SELECT coalesce(pg_catalog.max(m.xid::text::bigint), 0) FROM walpost.mark m
               WHERE m.at <= {} AND {})",
            horizon::full_xid("xmin"),
            time_literal(time),
            horizon::IS_VALID
        )
    });
    let n = reader.order_by().quoted();
    let wanted = wanted_rows(reader, since)?;
    Ok(format!(
        "{n} IS NULL AND coalesce({wanted}, {without_time})"
    ))
}

/// Returns the SQL condition for a wanted row.
pub fn wanted_rows(reader: &Reader, since: BackfillStart) -> anyhow::Result<String> {
    let time = since
        .time
        .map(|at| reader.table().since_time(at))
        .transpose()?;
    let either = since.transaction.map(horizon::written_since).into_iter();
    let either: Vec<_> = either.chain(time).collect();
    Ok(match either.as_slice() {
        [] => "true".into(),
        either => either.join(" OR "),
    })
}
