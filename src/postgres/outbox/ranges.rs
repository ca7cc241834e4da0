//! Some rows of the table, read in ranges of `order_by`: no lock and no snapshot outlives a range, so
//! a change of the table does not wait for them, nor does the application that is queued behind it.

use std::vec;

use anyhow::Context as _;
use jiff::Timestamp;
use tokio::sync::{mpsc, oneshot};

use crate::{
    core::{
        session::table::{RowPlace, TableRow},
        wal::pgoutput::{Tuple, Value},
    },
    error::{Exit, Stop},
    postgres::{
        client::{
            error::explain,
            quote::{ident, literal, table},
        },
        outbox::reader::Reader,
    },
    stop,
};

/// A range has at most this many rows, and about this many bytes.
const ROWS: usize = 5_000;
const BYTES: usize = 4 << 20;

/// How large the rows are is not known yet.
const FIRST_ROWS: usize = 100;

/// Types of columns that tell times.
const TIMESTAMPTZ: u32 = 1184;
const TIMESTAMP: u32 = 1114;
const DATE: u32 = 1082;

/// Rows that are read as they are taken, one range ahead, but not beyond a giant row.
pub struct Ranges {
    ranges: mpsc::Receiver<anyhow::Result<Range>>,
    rows: vec::IntoIter<Vec<u8>>,
    /// The last row of the range that is being taken.
    last: Option<RowPlace>,
    is_end: bool,
    brake: Option<oneshot::Sender<()>>,
}

#[derive(Default)]
struct Range {
    rows: Vec<Vec<u8>>,
    last: Option<RowPlace>,
    is_end: bool,
    /// The next range is read only after this is dropped.
    brake: Option<oneshot::Sender<()>>,
}

impl Range {
    /// Giant rows that are read ahead would add up in memory, so a range with one gets a brake.
    fn brake(&mut self) -> Option<oneshot::Receiver<()>> {
        self.rows.last().filter(|row| row.len() > BYTES)?;
        let (brake, released) = oneshot::channel();
        self.brake = Some(brake);
        Some(released)
    }
}

impl Ranges {
    /// These rows and no more.
    #[cfg(test)]
    pub fn of(rows: Vec<Vec<u8>>) -> Ranges {
        Ranges {
            ranges: mpsc::channel(1).1,
            rows: rows.into_iter(),
            is_end: true,
            brake: None,
            last: None,
        }
    }

    /// The next row; `None` behind the last one. Cancel-safe.
    pub async fn next(&mut self) -> anyhow::Result<Option<TableRow>> {
        loop {
            if let Some(row) = self.buffered() {
                return Ok(Some(row));
            }
            if self.is_end {
                return Ok(None);
            }
            self.brake = None;
            let range = self.ranges.recv().await;
            let range = range.context("internal error: the task that reads the table ended")??;
            (self.is_end, self.last, self.brake) = (range.is_end, range.last, range.brake);
            self.rows = range.rows.into_iter();
        }
    }

    /// The next row, if it is here already.
    pub fn buffered(&mut self) -> Option<TableRow> {
        let tuple = self.rows.next()?.into();
        let ends = self.last.take_if(|_| self.rows.len() == 0);
        Some(TableRow { tuple, ends })
    }
}

/// Where a reading begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Start {
    First,
    /// At this value of `order_by`.
    At(String),
    /// At the rows without one, which come last.
    Nulls,
    After(RowPlace),
}

impl Start {
    fn is_among_nulls(&self) -> bool {
        match self {
            Start::After(RowPlace(values)) => values.first() == Some(&None),
            start => *start == Start::Nulls,
        }
    }
}

/// Takes the values that tell a row's place off the end of its tuple.
fn take_place(tuple: &mut Vec<u8>, values: usize) -> anyhow::Result<RowPlace> {
    let whole = Tuple::from_bytes(tuple);
    let columns = whole.count().saturating_sub(values);
    anyhow::ensure!(columns > 0, "a line of COPY is too short");
    let (mut place, mut length) = (Vec::new(), tuple.len());
    for value in whole.values().skip(columns) {
        let text = match value {
            Value::Text(text) => Some(str::from_utf8(text).context("column order_by")?),
            _ => None,
        };
        // Each value has a tag, and a text has its length, too.
        length -= text.map_or(1, |text| 5 + text.len());
        place.push(text.map(str::to_owned));
    }
    tuple.truncate(length);
    tuple[..2].copy_from_slice(&u16::try_from(columns)?.to_be_bytes());
    Ok(RowPlace(place))
}

fn time_literal(at: Timestamp) -> String {
    format!("{}::timestamptz", literal(&at.to_string()))
}

impl Reader {
    /// Only rows with these numbers of `order_by`, both included.
    pub fn only_numbers(&mut self, from: Option<i64>, to: Option<i64>) {
        let n = ident(&self.order_by);
        let from = from.map(|from| format!("{n} >= {from}"));
        let to = to.map(|to| format!("{n} <= {to}"));
        self.within.extend(from.into_iter().chain(to));
    }

    /// Only rows up to the newest one of this moment, by `order_by`. Those that come meanwhile are the
    /// publisher's.
    pub async fn only_present(&mut self) -> anyhow::Result<()> {
        let newest = self.newest().await?;
        let n = ident(&self.order_by);
        self.within.push(match newest {
            Some(newest) => format!("{n} <= {}", literal(&newest)),
            None => "false".into(),
        });
        Ok(())
    }

    async fn newest(&self) -> anyhow::Result<Option<String>> {
        let n = ident(&self.order_by);
        // Not every type that has an order has max(). A bare name would order by the text.
        let text = format!(
            "SELECT {n}::text FROM {} AS r WHERE {n} IS NOT NULL ORDER BY r.{n} DESC LIMIT 1",
            self.source()
        );
        let rows = self.client.query_typed(&text, &[]).await.map_err(explain)?;
        Ok(rows.first().map(|row| row.try_get(0)).transpose()?)
    }

    /// The value of `order_by` up to which the table is read. What comes behind it comes from the slot: a row that
    /// committed since may follow another that no range saw.
    pub async fn last(&self) -> anyhow::Result<Option<String>> {
        self.begin().await?;
        let last = self.newest().await?;
        self.end().await?;
        Ok(last)
    }

    /// Only rows up to this one, and those without a value.
    pub fn only_until(&mut self, last: Option<&str>) {
        let n = ident(&self.order_by);
        let present = last.map(|last| format!("{n} <= {} OR ", literal(last)));
        self.within
            .push(format!("({}{n} IS NULL)", present.unwrap_or_default()));
    }

    /// Only rows whose column, a mapped one, is at or after `from` and before `to`. The error says why
    /// it tells no time.
    pub fn only_times(
        &mut self,
        column: &str,
        from: Option<Timestamp>,
        to: Option<Timestamp>,
    ) -> Result<(), String> {
        let time = self.time(column)?;
        let from = from.map(|from| format!("{time} >= {}", time_literal(from)));
        let to = to.map(|to| format!("{time} < {}", time_literal(to)));
        self.within.extend(from.into_iter().chain(to));
        Ok(())
    }

    /// The column's time, as SQL.
    pub(in crate::postgres) fn time(&self, column: &str) -> Result<String, String> {
        let name = ident(column);
        // Without a time zone it is read as UTC, as in records.
        match self.base_type(column) {
            Some(TIMESTAMPTZ) => Ok(name),
            Some(TIMESTAMP) => Ok(format!("({name} AT TIME ZONE 'UTC')")),
            Some(DATE) => Ok(format!("({name}::timestamp AT TIME ZONE 'UTC')")),
            _ => Err(format!("column {name} has no date or timestamp type")),
        }
    }

    /// True of rows that have this time or a later one, as SQL.
    pub fn since_time(&self, at: Timestamp) -> Result<String, Stop> {
        let column = self.time_column.as_deref();
        let time = column.ok_or_else(|| "no column has role occurred_at".to_owned());
        match time.and_then(|column| self.time(column)) {
            Ok(time) => Ok(format!("{time} >= {}", time_literal(at))),
            Err(why) => Err(stop!(
                Exit::Usage,
                "the times of the rows of {} are not known: {why}",
                table(&self.name)
            )),
        }
    }

    /// What these left, as a condition.
    pub(in crate::postgres) fn within(&self) -> String {
        match self.within.as_slice() {
            [] => "true".into(),
            all => all.join(" AND "),
        }
    }

    /// Events with a NULL in one of the columns: no range has them.
    pub async fn count_nulls(&self, columns: &[&str]) -> anyhow::Result<u64> {
        let nulls: Vec<_> = columns
            .iter()
            .map(|c| format!("{} IS NULL", ident(c)))
            .collect();
        self.count_where(&self.events(&nulls.join(" OR "))).await
    }

    /// The rows that were asked for, by `order_by`.
    pub fn ranges(self, mut start: Start) -> Ranges {
        let (ranges, read) = mpsc::channel(1);
        tokio::spawn(async move {
            let mut limit = FIRST_ROWS;
            // The receiver is gone when the command ends.
            while let Ok(place) = ranges.reserve().await {
                let mut range = tokio::select! {
                    range = self.short_range(&mut start, &mut limit) => range,
                    // The next attempt needs the memory of a giant row that is half read.
                    () = ranges.closed() => return,
                };
                let released = range.as_mut().ok().and_then(Range::brake);
                let is_end = range.as_ref().map_or(true, |range| range.is_end);
                place.send(range);
                if is_end {
                    return;
                }
                if let Some(released) = released {
                    // Nothing is ever sent: the error is the signal.
                    let _ = released.await;
                }
            }
        });
        Ranges {
            ranges: read,
            rows: Vec::new().into_iter(),
            last: None,
            is_end: false,
            brake: None,
        }
    }

    async fn short_range(&self, start: &mut Start, limit: &mut usize) -> anyhow::Result<Range> {
        self.begin().await?;
        let range = self.range(start, limit).await?;
        self.end().await?;
        Ok(range)
    }

    /// The columns that order the rows, as SQL.
    fn order(&self) -> String {
        let columns = [ident(&self.order_by)].into_iter();
        let columns: Vec<_> = columns.chain(self.ties.iter().cloned()).collect();
        columns.join(", ")
    }

    /// True of rows from there on, as SQL. Those without a value of `order_by` are read on their own: a
    /// comparison with them finds nothing.
    pub(in crate::postgres) fn from(&self, start: &Start) -> String {
        let n = ident(&self.order_by);
        let after = |columns: &str, values: &[Option<String>]| {
            let values: Vec<_> = values.iter().flatten().map(|v| literal(v)).collect();
            format!("({columns}) > ({})", values.join(", "))
        };
        match start {
            Start::First => format!("{n} IS NOT NULL"),
            Start::At(value) => format!("{n} >= {}", literal(value)),
            Start::Nulls => format!("{n} IS NULL"),
            Start::After(RowPlace(values)) => match values.as_slice() {
                [None, ties @ ..] => {
                    format!("{n} IS NULL AND {}", after(&self.ties.join(", "), ties))
                }
                values => after(&self.order(), values),
            },
        }
    }

    /// The next rows. A range that is not full ends what the table holds at that moment.
    async fn range(&self, start: &mut Start, limit: &mut usize) -> anyhow::Result<Range> {
        let order = self.order();
        let select = format!(
            "SELECT {}, {order} FROM {} WHERE {} AND {} ORDER BY {order} LIMIT {limit}",
            self.columns(),
            self.source(),
            self.within(),
            self.from(start),
        );
        let reads_nulls = start.is_among_nulls();
        let mut rows = self.copy(&select).await?;
        let (mut range, mut bytes) = (Range::default(), 0);
        // What the server sends beyond this is read again.
        while bytes < BYTES
            && let Some(mut tuple) = rows.next().await?
        {
            bytes += tuple.len();
            range.last = Some(take_place(&mut tuple, 1 + self.ties.len())?);
            range.rows.push(tuple);
        }
        let is_full = bytes >= BYTES || range.rows.len() == *limit;
        if let Some(last) = &range.last {
            *start = Start::After(last.clone());
        }
        if !is_full {
            range.is_end = reads_nulls || !self.has_nulls;
            *start = Start::Nulls;
        }
        *limit = match bytes >= BYTES {
            true => range.rows.len(),
            false => (*limit * 2).min(ROWS),
        };
        Ok(range)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::outbox::copy::tests::tuple;

    #[test]
    fn a_line_tells_its_place() {
        let mut row = tuple(b"a\t\\N\tx\\ty\t\\N\t(0,1)\n");
        let place = take_place(&mut row, 3).unwrap();
        assert_eq!(row, tuple(b"a\t\\N\n"));
        let values = [Some("x\ty".into()), None, Some("(0,1)".into())];
        assert_eq!(place.0, values);
        assert!(take_place(&mut tuple(b"1\t16385\t(0,1)\n"), 3).is_err());
    }
}
