//! Rows that are read a second time and already have a dead letter. Such a row is not sent: its dead
//! letter is, when its turn comes.
//!
//! After a restart the slot repeats rows at their old positions, and the position identifies them.
//! After `recover` or `init --include-existing` they have new positions: each reading of a table, and
//! the stream after it, is a new *generation* of the slot. Then the event identifies them.
//!
//! | phase | open dead letters move to their rows | redelivered | next phase |
//! |---|---|---|---|
//! | `Table` | all at its start, by `order_by` | up to the last row read | `Table` or `Repeat`, by a restart |
//! | `Repeat` | as each row arrives | none | `Stream`, when all repeated rows are settled |
//! | `Stream` | never | up to the last row read | |
//!
//! Invariant: whenever dead letters of a key may be redelivered, their positions are in the order of
//! their events, and in line with the rows that are being read.
//!
//! Example: events 1 to 3 have one key, 3 is an open dead letter, and a backfill reads all three. It
//! sends 1 and 2, skips 3, and only then lets dead letter 3 go. If the dead letter kept its old
//! position, it would go first, and could follow a 1 that an interrupted repeat had just sent.

mod identity;
mod rank;

use std::collections::HashSet;

use self::rank::Ranks;
pub use self::{
    identity::{EventsWithDeadLetter, KnownEvent, StandIn},
    rank::{Cause, RANK, Rank},
};
use super::row;
use crate::{
    core::{
        ledger::{Ledger, OpenRow},
        record::{relation::Shape, row::OutboxRow, stored::LogPosition},
        wal::{
            pgoutput::Tuple,
            position::{Lsn, Position},
        },
    },
    fault,
};

/// A table whose rows are read instead of the stream.
#[derive(Debug)]
pub struct TableReread {
    /// The table, with its schema.
    pub outbox: String,
    /// Id and value of `order_by` of its open dead letters, in that order.
    pub letters: Vec<(i64, Box<str>)>,
}

/// What to do with a row of the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamRow {
    /// It is delivered or stored already.
    Skip,
    Open,
    /// Open it, and move the dead letter with this id to its position instead of sending it.
    Move(i64),
}

/// The rows that have a dead letter at the start of a stream.
#[derive(Debug, Default)]
pub(super) struct StoredRows {
    /// Positions of open and ignored dead letters in this generation.
    pub positions: HashSet<Position>,
    /// Their events, in all generations. In phase `Stream` only those that were ignored in another slot.
    pub events: EventsWithDeadLetter,
    /// The WAL position at which all of them were durable.
    pub durable: Lsn,
}

#[derive(Debug, Default)]
enum RereadPhase {
    #[default]
    Stream,
    Table {
        outbox: String,
        ranks: Ranks,
        last_row: Option<Position>,
    },
    /// Up to this position the stream repeats rows that were read from the tables.
    Repeat(Lsn),
}

#[derive(Debug, Default)]
pub(super) struct Reread {
    generation: i32,
    phase: RereadPhase,
    stored: StoredRows,
}

impl Reread {
    pub fn new(
        generation: i32,
        stored: StoredRows,
        table: Option<TableReread>,
        repeats_to: Option<Lsn>,
    ) -> Self {
        let phase = match table {
            Some(TableReread { outbox, letters }) => RereadPhase::Table {
                outbox,
                ranks: Ranks::new(letters),
                last_row: None,
            },
            None => repeats_to.map_or(RereadPhase::Stream, RereadPhase::Repeat),
        };
        Reread {
            generation,
            phase,
            stored,
        }
    }

    pub fn position_of(&self, row: &OpenRow) -> LogPosition {
        LogPosition {
            generation: self.generation,
            position: row.position,
        }
    }

    /// Returns the row as the first open dead letter of its key.
    pub fn cause_at(&self, row: &OpenRow) -> Cause {
        Cause {
            place: self.position_of(row),
            rank: self.is_repeating().then(|| rank_of(row)).flatten(),
        }
    }

    /// Returns whether the row comes after this dead letter of its key. Only a repeated row can
    /// precede a dead letter of an earlier generation.
    pub fn follows(&self, row: &OpenRow, cause: &Cause) -> bool {
        let may_precede = cause.place.generation != self.generation && self.is_repeating();
        let rank = may_precede.then(|| rank_of(row)).flatten();
        cause.precedes(self.position_of(row), rank.as_ref())
    }

    #[inline]
    pub fn on_stream_row(
        &self,
        ledger: &mut Ledger,
        position: Position,
        shape: &Shape,
        tuple: Tuple<'_>,
    ) -> StreamRow {
        let positions = &self.stored.positions;
        let is_stored =
            !positions.is_empty() && positions.contains(&position) && !fault!(ForgetLetters);
        if !is_stored {
            match self.dead_letter_of(shape, tuple) {
                None if ledger.is_already_delivered() => return StreamRow::Skip,
                None => return StreamRow::Open,
                Some(StandIn::Open(id)) if !fault!(KeepPlaces) => {
                    return StreamRow::Move(id);
                }
                Some(_) => {}
            }
        }
        if !fault!(PassKnown) {
            let progress = ledger.progress_mut();
            progress.rely_on_dead_letters(self.stored.durable);
        }
        StreamRow::Skip
    }

    /// Returns the position for the table's next row, or `None` if its event has a dead letter.
    pub fn on_table_row(&mut self, shape: &Shape, tuple: Tuple<'_>) -> Option<Position> {
        let letter = self.dead_letter_of(shape, tuple);
        let RereadPhase::Table {
            ranks, last_row, ..
        } = &mut self.phase
        else {
            unreachable!("a row of a table in phase {:?}", self.phase);
        };
        let row = OutboxRow::new(shape, tuple).ok();
        let order_by = row.and_then(|row| row.order_by());
        let order_by = order_by.map(String::from_utf8_lossy);
        let position = ranks.next(order_by.as_deref(), letter.and_then(StandIn::open));
        debug_assert!(*last_row < Some(position), "{position} after {last_row:?}");
        *last_row = Some(position);
        letter.is_none().then_some(position)
    }

    #[inline]
    fn dead_letter_of(&self, shape: &Shape, tuple: Tuple<'_>) -> Option<StandIn> {
        if self.stored.events.is_empty() || fault!(SendLeft) {
            return None;
        }
        let row = OutboxRow::new(shape, tuple).ok()?;
        match self.phase {
            RereadPhase::Table { .. } => self.stored.events.of(&row),
            RereadPhase::Stream | RereadPhase::Repeat(_) => self.stored.events.of_streamed(&row),
        }
    }

    /// Returns the table whose rows are read instead of the stream.
    pub fn table(&self) -> Option<&str> {
        match &self.phase {
            RereadPhase::Table { outbox, .. } => Some(outbox),
            RereadPhase::Stream | RereadPhase::Repeat(_) => None,
        }
    }

    /// Returns whether this table's dead letters wait because another table is being read.
    pub fn postpones(&self, outbox: &str) -> bool {
        self.table().is_some_and(|table| table != outbox)
    }

    /// Returns the position below which dead letters may be redelivered, or `None` if none may.
    pub fn read_up_to(&self, ledger: &Ledger) -> Option<LogPosition> {
        let position = match &self.phase {
            _ if fault!(SendUnread) => Position {
                commit: Lsn::new(u64::MAX),
                ordinal: 0,
            },
            RereadPhase::Table { last_row, .. } => last_row.map(|last| Position {
                ordinal: last.ordinal + 1,
                ..last
            })?,
            RereadPhase::Repeat(_) => return None,
            RereadPhase::Stream => Position {
                commit: ledger.progress().boundary().unwrap_or(Lsn::ZERO),
                ordinal: 0,
            },
        };
        Some(LogPosition {
            generation: self.generation,
            position: position.max(ledger.read_up_to()),
        })
    }

    /// Returns whether a dead letter of this table, at this position, may be redelivered.
    pub fn is_read(&self, ledger: &Ledger, outbox: &str, place: LogPosition) -> bool {
        !self.postpones(outbox) && Some(place) < self.read_up_to(ledger)
    }

    /// `max_held_rows` does not apply during a repeat, because nothing can be released then.
    pub fn is_repeating(&self) -> bool {
        matches!(self.phase, RereadPhase::Repeat(_))
    }

    /// Returns whether all repeated rows are read. New rows compare with dead letters by another
    /// rule, so none is read before the repeat has ended.
    #[inline]
    pub fn is_finishing_repeat(&self, ledger: &Ledger) -> bool {
        matches!(self.phase, RereadPhase::Repeat(to) if ledger.progress().boundary() >= Some(to))
    }

    /// Ends the repeat once its rows are settled and a check has verified the publication. If that
    /// had left out a row, its dead letter would not have moved, and would overtake those that have.
    pub fn end_repeat(&mut self, ledger: &Ledger) {
        if let RereadPhase::Repeat(to) = self.phase
            && ledger.window().rows() == 0
            && ledger.progress().verified_lsn() >= Some(to)
        {
            self.phase = RereadPhase::Stream;
            self.stored.events = EventsWithDeadLetter::default();
        }
    }
}

fn rank_of(row: &OpenRow) -> Option<Rank> {
    Some(Rank {
        outbox: row::outbox(row).into(),
        value: row::order_by(row)?.into(),
    })
}
