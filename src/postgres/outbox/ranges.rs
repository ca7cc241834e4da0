//! Reads a [`Selection`](super::selection::Selection) in ranges of `order_by`, each in a transaction
//! of its own. DDL on the table then waits for one range at most, and so does the application that
//! is queued behind the DDL.
//!
//! Rows with a value in `order_by` come first, then those with NULL. With the values 1 to 250 and
//! one NULL, the ranges are 1 to 100, 101 to 250 (less than the doubled limit, so the values end),
//! and the NULL row.

mod position;

use std::vec;

use anyhow::Context as _;
use tokio::sync::{mpsc, oneshot};

use self::position::ReadPosition;
pub use self::position::resume;
use crate::{
    core::{
        session::table::{RowPlace, TableRow},
        wal::pgoutput::{Tuple, Value},
    },
    postgres::{
        client::quote::literal,
        outbox::{order_by, reader::Reader, table::OrderColumn},
    },
};

/// A range has at most this many rows, and about this many bytes.
const ROWS: usize = 5_000;
const BYTES: usize = 4 << 20;

/// The first range is small, because the size of the rows is unknown.
const FIRST_ROWS: usize = 100;

/// The receiving end of the ranges. It reads one range ahead, but not beyond a giant row.
pub struct Ranges {
    ranges: mpsc::Receiver<anyhow::Result<Range>>,
    rows: vec::IntoIter<Vec<u8>>,
    /// The progress to save when the current range is settled.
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
    /// Spawns the task that reads the rows which meet an SQL condition. It ends when this is dropped.
    pub(super) fn spawn(reader: Reader, condition: String, start: Start) -> Ranges {
        let (sender, ranges) = mpsc::channel(1);
        tokio::spawn(async move {
            let opened = tokio::select! {
                opened = Cursor::open(reader, condition, start) => opened,
                () = sender.closed() => return,
            };
            match opened {
                Ok(cursor) => cursor.run(sender).await,
                // Without a receiver, nobody needs the error.
                Err(error) => drop(sender.send(Err(error)).await),
            }
        });
        Ranges {
            ranges,
            rows: Vec::new().into_iter(),
            last: None,
            is_end: false,
            brake: None,
        }
    }

    /// Returns exactly these rows, without a server.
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

    /// Returns the next row, or `None` after the last one. Cancel-safe.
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

    /// Returns the next row if it has been received.
    pub fn buffered(&mut self) -> Option<TableRow> {
        let tuple = self.rows.next()?.into();
        let ends = self.last.take_if(|_| self.rows.len() == 0);
        Some(TableRow { tuple, ends })
    }
}

/// The first row to read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Start {
    First,
    /// At this value of `order_by`.
    At(String),
    /// After all rows with this value.
    Above(String),
    /// At the rows where it is NULL, which come last.
    Nulls,
    After(RowPlace),
}

impl Start {
    /// Returns the SQL condition for the rows from here on. Rows with a NULL in `order_by` are read
    /// separately, because no comparison finds them.
    pub(super) fn condition(&self, order_by: &OrderColumn) -> String {
        let n = order_by.quoted();
        let after = |columns: &str, values: &[Option<String>]| {
            let values: Vec<_> = values.iter().flatten().map(|v| literal(v)).collect();
            format!("({columns}) > ({})", values.join(", "))
        };
        match self {
            Start::First => format!("{n} IS NOT NULL"),
            Start::At(value) => format!("{n} >= {}", literal(value)),
            Start::Above(value) => format!("{n} > {}", literal(value)),
            Start::Nulls => format!("{n} IS NULL"),
            Start::After(RowPlace(values)) => match values.as_slice() {
                [None, ties @ ..] => {
                    let after = after(&order_by.tie_breakers.join(", "), ties);
                    format!("{n} IS NULL AND {after}")
                }
                values => after(&order_by.sort_key(), values),
            },
        }
    }

    /// Returns its value of `order_by`.
    fn value(&self) -> Option<&str> {
        match self {
            Start::First | Start::Nulls => None,
            Start::At(value) | Start::Above(value) => Some(value),
            Start::After(RowPlace(values)) => values.first()?.as_deref(),
        }
    }
}

/// Removes the sort key, which is the last `values` columns, from a tuple and returns it.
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

/// Reads one range after another, each in a transaction of its own.
struct Cursor {
    reader: Reader,
    /// Selects the rows, as SQL.
    condition: String,
    position: ReadPosition,
    /// How many rows the next range asks for: doubled until a range reaches [`BYTES`] or [`ROWS`].
    limit: usize,
}

impl Cursor {
    async fn open(reader: Reader, condition: String, start: Start) -> anyhow::Result<Cursor> {
        Ok(Cursor {
            position: ReadPosition::new(start, order_by::random_key(&reader).await?),
            reader,
            condition,
            limit: FIRST_ROWS,
        })
    }

    /// Sends ranges until the last one, an error, or the receiver's end.
    async fn run(mut self, ranges: mpsc::Sender<anyhow::Result<Range>>) {
        while let Ok(permit) = ranges.reserve().await {
            let mut range = tokio::select! {
                range = self.next() => range,
                // The next attempt needs the memory of a giant row that is half read.
                () = ranges.closed() => return,
            };
            let released = range.as_mut().ok().and_then(Range::brake);
            let is_end = range.as_ref().map_or(true, |range| range.is_end);
            permit.send(range);
            if is_end {
                return;
            }
            if let Some(released) = released {
                // Nothing is ever sent: the error is the signal.
                let _ = released.await;
            }
        }
    }

    async fn next(&mut self) -> anyhow::Result<Range> {
        self.reader.begin().await?;
        let range = self.fetch().await?;
        self.reader.end().await?;
        Ok(range)
    }

    /// Reads the next rows. A range that is not full is the last one with the position's condition.
    async fn fetch(&mut self) -> anyhow::Result<Range> {
        let (table, limit) = (self.reader.table(), self.limit);
        let (order_by, key) = (&table.order_by, table.order_by.sort_key());
        let select = format!(
            "SELECT {}, {key} FROM {} WHERE {} AND {} LIMIT {limit}",
            table.select_list(),
            table.source(),
            self.condition,
            self.position.sql(order_by),
        );
        let mut places = Vec::new();
        let mut rows = self.reader.copy(&select).await?;
        let (mut range, mut bytes) = (Range::default(), 0);
        // What the server sends beyond this is read again.
        while bytes < BYTES
            && let Some(mut tuple) = rows.next().await?
        {
            bytes += tuple.len();
            places.push(take_place(&mut tuple, 1 + order_by.tie_breakers.len())?);
            range.rows.push(tuple);
        }
        let is_full = bytes >= BYTES || range.rows.len() == limit;
        if is_full {
            range.last = self.position.advance(places);
        } else {
            range.last = places
                .pop()
                .and_then(|last| self.position.final_place(last));
            range.is_end = !self.position.next_condition(order_by);
        }
        self.limit = if bytes >= BYTES {
            range.rows.len()
        } else {
            (limit * 2).min(ROWS)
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
