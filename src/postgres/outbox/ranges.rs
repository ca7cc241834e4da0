//! Reads a [`Selection`](super::selection::Selection) for publishing: sorted, within a bound on
//! memory, and from any saved place. Unlike a [`Walk`](super::read::Walk), it therefore ends a range
//! after a number of selected rows, even among equal values.
//!
//! Rows with a value in `order_by` come first, then those with NULL. With the values 1 to 250 and
//! one NULL, the ranges are 1 to 100, 101 to 250 (less than the grown limit, so the values end),
//! and the NULL row.

mod position;

use std::{
    ops::ControlFlow,
    time::{Duration, Instant},
    vec,
};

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
        client::{
            predicate::{Predicate, predicate},
            quote::literal,
        },
        outbox::{
            order_by,
            read::{
                self, BY_INDEX, Direction, RangeSize, ReadError, SCANNED_ROWS, Scope, Transaction,
            },
            reader::Reader,
            table::{Order, OrderColumn},
        },
    },
};

/// A range has at most this many rows, and about this many bytes.
const ROWS: u64 = 5_000;
const BYTES: usize = 4 << 20;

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
    /// Spawns the task that reads the rows. It ends when this is dropped. `nulls` selects the rows
    /// without a value.
    pub(super) fn spawn(reader: Reader, scope: Scope, nulls: Predicate, start: ReadFrom) -> Ranges {
        let (sender, ranges) = mpsc::channel(1);
        tokio::spawn(async move {
            let opened = tokio::select! {
                opened = Cursor::open(reader, scope, nulls, start) => opened,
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
pub enum ReadFrom {
    First,
    /// At this value of `order_by`.
    At(String),
    /// After all rows with this value.
    Above(String),
    /// At the rows where it is NULL, which come last.
    Nulls,
    After(RowPlace),
}

impl ReadFrom {
    /// Selects the rows from here on. Rows with a NULL in `order_by` are read
    /// separately, because no comparison finds them.
    pub(super) fn condition(&self, order_by: &OrderColumn) -> Predicate {
        let after = |columns: &str, values: &[Option<String>]| {
            let values: Vec<_> = values.iter().flatten().map(|v| literal(v)).collect();
            predicate!("({columns}) > ({})", values.join(", "))
        };
        match self {
            ReadFrom::First => predicate!("{} IS NOT NULL", order_by.quoted()),
            ReadFrom::At(value) => order_by.compared(">=", value),
            ReadFrom::Above(value) => order_by.compared(">", value),
            ReadFrom::Nulls => order_by.nulls(),
            ReadFrom::After(RowPlace(values)) => match values.as_slice() {
                [None, ties @ ..] => {
                    let after = after(&order_by.tie_breakers.join(", "), ties);
                    order_by.nulls().and(after)
                }
                values => after(&order_by.sort_key(), values),
            },
        }
    }

    /// Returns its value of `order_by`.
    fn value(&self) -> Option<&str> {
        match self {
            ReadFrom::First | ReadFrom::Nulls => None,
            ReadFrom::At(value) | ReadFrom::Above(value) => Some(value),
            ReadFrom::After(RowPlace(values)) => values.first()?.as_deref(),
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
    scope: Scope,
    nulls: Predicate,
    position: ReadPosition,
    /// How many selected rows the next range asks for.
    limit: RangeSize,
    /// A value at which ranges end, however few rows the filter has left of them.
    edge: Option<String>,
    /// How many rows of the table lie before the next edge.
    to_edge: RangeSize,
}

impl Cursor {
    async fn open(
        reader: Reader,
        scope: Scope,
        nulls: Predicate,
        start: ReadFrom,
    ) -> anyhow::Result<Cursor> {
        Ok(Cursor {
            position: ReadPosition::new(start, order_by::random_key(&reader).await?),
            reader,
            scope,
            nulls,
            limit: RangeSize::default(),
            edge: None,
            to_edge: RangeSize::of(SCANNED_ROWS),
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
        let mut patience = self.reader.patience();
        loop {
            let follows_index = self.follows_index();
            if follows_index && self.edge.is_none() && !self.scope.filter.is_all() {
                let start = self.position.start().condition(self.reader.order_by());
                let among = self.scope.values.clone().and(start);
                self.edge =
                    read::edge(&self.reader, &among, Direction::Up, self.to_edge.rows()).await?;
            }
            let settings = if follows_index { BY_INDEX } else { "" };
            let transaction = self.reader.access().begin(settings, &patience).await?;
            match self.fetch(transaction).await {
                Err(ReadError::GaveWay(_)) => {}
                fetched => return Ok(self.advance(fetched?)),
            }
            self.scope.is_quick = false;
            self.edge = None;
            // Without an index, a smaller range reads the whole table too.
            if !(self.follows_index() && (self.limit.shrink() | self.to_edge.shrink())) {
                self.reader.try_again(&mut patience, None)?;
            }
        }
    }

    /// Whether the next range is a stretch of the index of `order_by`.
    fn follows_index(&self) -> bool {
        self.reader.order() == Order::Indexed
            && !(self.scope.is_quick
                || self.position.is_at_nulls()
                || self.position.reads_ties_by_key())
    }

    async fn fetch(&self, transaction: Transaction<'_>) -> Result<Fetched, ReadError> {
        let table = self.reader.table();
        let order_by = &table.order_by;
        let values = self.scope.values.clone();
        let among = match &self.edge {
            _ if self.position.is_at_nulls() => self.nulls.clone(),
            Some(edge) => values.and(order_by.compared("<=", edge)),
            None => values,
        };
        let rows = self
            .scope
            .filter
            .clone()
            .and(among)
            .and(self.position.unread(order_by));
        let select = format!(
            "SELECT {}, {} FROM {} WHERE {rows} ORDER BY {} LIMIT {}",
            table.select_list(),
            order_by.sort_key(),
            table.source(),
            self.position.sort_key(order_by),
            self.limit.rows(),
        );
        let mut fetched = Fetched::default();
        let keep = |mut tuple: Vec<u8>| {
            fetched.bytes += tuple.len();
            fetched
                .places
                .push(take_place(&mut tuple, 1 + order_by.tie_breakers.len())?);
            fetched.rows.push(tuple);
            // What the server sends beyond this is read again.
            Ok(if fetched.bytes < BYTES {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            })
        };
        let began = Instant::now();
        fetched.transfer = transaction.copy(&select, keep).await?;
        fetched.statement = began.elapsed();
        Ok(fetched)
    }

    /// Moves past the rows. A range that is not full is the last one before the edge, or with the position's condition.
    fn advance(&mut self, mut fetched: Fetched) -> Range {
        let rows = fetched.rows.len() as u64;
        let mut range = Range {
            rows: fetched.rows,
            ..Range::default()
        };
        if fetched.bytes >= BYTES || rows == self.limit.rows() {
            range.last = self.position.advance(fetched.places);
            let fitting = rows * BYTES as u64 / fetched.bytes as u64;
            self.limit
                .adapt(Duration::ZERO, fetched.transfer, fitting.clamp(1, ROWS));
            return range;
        }
        range.last = fetched
            .places
            .pop()
            .and_then(|last| self.position.final_place(last));
        self.to_edge
            .adapt(fetched.statement, fetched.transfer, SCANNED_ROWS);
        match self.edge.take_if(|_| !self.position.reads_ties_by_key()) {
            Some(edge) => self.position.skip_to(edge),
            None => range.is_end = !self.position.next_condition(self.reader.order_by()),
        }
        range
    }
}

/// The result of one statement.
#[derive(Default)]
struct Fetched {
    rows: Vec<Vec<u8>>,
    /// The sort key of each row.
    places: Vec<RowPlace>,
    bytes: usize,
    statement: Duration,
    /// The time from the first row on.
    transfer: Duration,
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
