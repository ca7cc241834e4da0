//! Rows of a table instead of the stream: what `init` or `recover` requested comes first. The slot is not read
//! meanwhile. A session of its own holds the slot's locks, and each answer of it renews the right to send.
//!
//! Rows come in ranges. Once each row of a range is in Kafka or has a dead letter, that is written down, and the
//! next publisher continues after it.

use std::{collections::VecDeque, sync::Arc};

use serde::{Deserialize, Serialize};
use tracing::info;

use crate::core::{Command, Core, Now};
use crate::core::{
    dead_letter::again::{Left, Ranks},
    ledger::{Content, Seq},
    record::{
        relation::Shape,
        row::{Origin, OutboxRow, Reread},
    },
    send::Enqueue,
    wal::pgoutput::Tuple,
};

/// A row's place in the order of its table: its value of `order_by`, then what tells rows with the same
/// value apart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RowPlace(pub Vec<Option<String>>);

/// The table whose rows are published.
#[derive(Clone, Debug)]
pub struct Requested {
    pub shape: Arc<Shape>,
    pub reason: Reread,
    /// Ids of its open letters and their values of `order_by`, in that order.
    pub letters: Vec<(i64, Box<str>)>,
}

/// A row as it was read.
#[derive(Debug)]
pub struct TableRow {
    pub tuple: Box<[u8]>,
    /// Its place, if it is the last one of a range: another reading may begin after it.
    pub ends: Option<RowPlace>,
}

/// What is to be written down.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reached {
    /// All rows up to this one, and how many were read since the last note.
    Row(RowPlace, u64),
    /// All rows of the table.
    End,
}

/// A range that was read and is not written down.
#[derive(Debug)]
struct Range {
    /// The ledger's number of the row that comes next.
    next: Seq,
    last: RowPlace,
    rows: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Reading,
    /// The last row was read.
    Read,
    /// That all of them are done is being written down.
    Ending,
    Ended,
}

/// How far the table is.
#[derive(Debug)]
pub struct Reading {
    requested: Requested,
    stage: Stage,
    /// A row that has no room yet.
    held: Option<TableRow>,
    ranks: Ranks,
    /// Rows since the last range.
    rows: u64,
    ranges: VecDeque<Range>,
    is_noting: bool,
}

impl Reading {
    pub fn new(mut requested: Requested) -> Self {
        Reading {
            ranks: Ranks::new(std::mem::take(&mut requested.letters)),
            requested,
            stage: Stage::Reading,
            held: None,
            rows: 0,
            ranges: VecDeque::new(),
            is_noting: false,
        }
    }

    /// The next row may be taken.
    pub fn wants_row(&self) -> bool {
        self.stage == Stage::Reading && self.held.is_none()
    }

    pub fn reason(&self) -> Reread {
        self.requested.reason
    }

    pub fn is_noting(&self) -> bool {
        self.is_noting
    }

    /// All rows are done. What begins now would not be finished.
    pub fn is_ending(&self) -> bool {
        matches!(self.stage, Stage::Ending | Stage::Ended)
    }
}

impl<P: Enqueue> Core<P> {
    /// A row without room is kept, and reading stops until it has.
    pub(in crate::core) fn on_row(&mut self, now: Now, row: TableRow) {
        if !self.ledger.has_room(row.tuple.len()) {
            if let Some(table) = &mut self.session.table {
                table.held = Some(row);
            }
            return;
        }
        let may_send = self.session.may(now).send;
        let Some(table) = &mut self.session.table else {
            return;
        };
        let (shape, dead_letters) = (&table.requested.shape, &mut self.sender.dead_letters);
        let tuple = Tuple::from_bytes(&row.tuple);
        let order_by = OutboxRow::new(shape, tuple)
            .ok()
            .and_then(|row| row.order_by());
        let order_by = order_by.map(String::from_utf8_lossy);
        let left = dead_letters.leaves(shape, tuple);
        let letter = left.and_then(Left::open);
        let position = table.ranks.next(order_by.as_deref(), letter);
        dead_letters.reach(position);
        table.rows += 1;
        if left.is_none() {
            let content = Content::Tuple {
                shape: shape.clone(),
                tuple: row.tuple,
            };
            let origin = Origin::Table(table.requested.reason);
            self.ledger.open(origin, position, now.time.into(), content);
            if may_send {
                self.sender.walk(&mut self.ledger);
            }
        }
        if let Some(last) = row.ends {
            table.ranges.push_back(Range {
                next: self.ledger.next_seq(),
                last,
                rows: std::mem::take(&mut table.rows),
            });
        }
    }

    /// The row that had no room.
    pub(in crate::core) fn take_held_row(&mut self, now: Now) {
        let table = self.session.table.as_mut();
        if let Some(row) = table.and_then(|table| table.held.take()) {
            self.on_row(now, row);
        }
    }

    /// No row is left.
    pub(in crate::core) fn on_table_end(&mut self) {
        if let Some(table) = &mut self.session.table {
            table.stage = Stage::Read;
        }
    }

    /// The last note is written.
    pub(in crate::core) fn on_noted(&mut self) {
        if let Some(table) = &mut self.session.table {
            table.is_noting = false;
            if table.stage == Stage::Ending {
                table.stage = Stage::Ended;
                let Requested { shape, reason, .. } = &table.requested;
                // A replay tells its operator more than that.
                if *reason != Reread::Replay {
                    info!(table = %shape.mapping.table, "the rows of the table are published");
                }
            }
        }
    }

    /// Has written down what is done, one note at a time. `true`: the whole table is.
    pub(in crate::core) fn note_rows(&mut self) -> bool {
        let Some(table) = self.session.table.as_mut() else {
            return false;
        };
        if table.is_noting {
            return false;
        }
        // Letters that are being taken would be left on their way.
        let takes = self.schedule.is_busy();
        let open = self.ledger.first_from(Seq(0));
        let open = open.filter(|_| !crate::faults::is_on(crate::faults::NOTE_EARLY));
        let is_done = |range: &&Range| open.is_none_or(|open| open >= range.next);
        let done = table.ranges.iter().take_while(is_done).count();
        let rows = table.ranges.iter().take(done).map(|range| range.rows).sum();
        let reached = match table.ranges.drain(..done).next_back() {
            Some(range) => Reached::Row(range.last, rows),
            None if table.stage == Stage::Read
                && table.held.is_none()
                && open.is_none()
                && !takes =>
            {
                table.stage = Stage::Ending;
                Reached::End
            }
            None => return table.stage == Stage::Ended,
        };
        table.is_noting = true;
        self.commands.push(Command::NoteRows(reached));
        false
    }
}
