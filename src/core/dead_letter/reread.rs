//! Recognises rows that are read a second time and already have a dead letter. Such a row is not
//! sent. Its dead letter is redelivered instead, in the order of its key.
//!
//! If a resend has closed the dead letter, the stream sends the table's row in the place of the one in the WAL.
//! Otherwise an earlier event that it repeats would remain the last record of the key.
//!
//! After a restart the slot repeats rows at their old positions, so the position identifies a row.
//! After `recover` or `init --include-existing`, rows have new positions, and only the event's id and
//! columns identify them. Each reading of a table, and the stream after it, is then a new *generation*
//! of the slot. That stream begins with a *repeat*: it brings rows again that the tables had too.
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

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use self::rank::Ranks;
pub use self::{
    identity::{EventsWithDeadLetter, KnownEvent, StandIn},
    rank::{Cause, RANK, Rank},
};
use super::row;
use crate::{
    core::{
        ledger::{Ledger, OpenRow},
        record::{row::OutboxRow, shape::Shape, stored::LogPosition},
        wal::{
            pgoutput::Tuple,
            position::{Lsn, Position},
        },
    },
    fault,
};

/// Only a planted fault claims to have read this far.
const AFTER_ALL_ROWS: Position = Position {
    commit: Lsn::new(u64::MAX),
    ordinal: 0,
};

/// A table whose rows are read instead of the stream.
#[derive(Debug)]
pub struct TableReread {
    /// The table's name, with its schema.
    pub outbox: String,
    /// The id and the value of `order_by` for each open dead letter of the table, sorted by that value.
    pub letters: Vec<(i64, Box<str>)>,
}

/// The dead letter that a row of the stream has from an earlier reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExistingDeadLetter {
    /// The dead letter has the row's position already, or is closed. The row is skipped.
    Stays,
    /// The dead letter is open and has a position of an earlier generation. It must get the row's.
    MustMove { id: i64 },
}

/// A row of the table that is sent instead of a row of the stream.
#[derive(Debug)]
pub struct Replacement {
    pub shape: Arc<Shape>,
    pub tuple: Box<[u8]>,
}

/// The rows that have a dead letter at the start of a stream.
#[derive(Debug, Default)]
pub(super) struct StoredRows {
    /// The positions of this generation's open and ignored dead letters.
    pub positions: HashSet<Position>,
    /// The rows that replace those at some of these positions.
    pub resent: HashMap<Position, Replacement>,
    /// The events that have such a dead letter in any generation. In phase `Stream` it holds only the
    /// events that were ignored in another slot.
    pub events: EventsWithDeadLetter,
    /// The LSN at which all these dead letters were durable.
    pub durable: Lsn,
}

/// Where the rows come from. The table at the top of this file has the rules of each phase.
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

/// Matches the rows of one stream, or of one reading of a table, with the stored dead letters.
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

    /// Returns the row's position together with the present generation.
    pub fn position_of(&self, row: &OpenRow) -> LogPosition {
        LogPosition {
            generation: self.generation,
            position: row.position,
        }
    }

    /// Describes a failed row as a *cause*: the first open dead letter of a key, behind which the
    /// key's later rows wait.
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

    /// Takes the row that replaces the stream's row at this position, if there is one.
    pub fn take_replacement(&mut self, position: Position) -> Option<Replacement> {
        self.stored.resent.remove(&position)
    }

    /// Returns the dead letter that a row of the stream has from an earlier reading, if it has one.
    #[inline]
    pub fn existing_for(
        &self,
        position: Position,
        shape: &Shape,
        tuple: Tuple<'_>,
    ) -> Option<ExistingDeadLetter> {
        if self.has_dead_letter_at(position) {
            return Some(ExistingDeadLetter::Stays);
        }
        match self.dead_letter_of(shape, tuple)? {
            StandIn::Open(id) if !fault!(KeepPlaces) => Some(ExistingDeadLetter::MustMove { id }),
            _ => Some(ExistingDeadLetter::Stays),
        }
    }

    #[inline]
    fn has_dead_letter_at(&self, position: Position) -> bool {
        let positions = &self.stored.positions;
        !positions.is_empty() && positions.contains(&position) && !fault!(ForgetLetters)
    }

    /// Notes that a row is skipped because its dead letter is stored. The slot may pass that row only
    /// when the standbys have the dead letter too.
    pub fn skip_row(&self, ledger: &mut Ledger) {
        if !fault!(PassKnown) {
            let progress = ledger.progress_mut();
            progress.rely_on_dead_letters(self.stored.durable);
        }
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

    /// Looks for the dead letter of the row's event, whatever its position.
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
            _ if fault!(SendUnread) => AFTER_ALL_ROWS,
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

    /// Returns whether the stream is in its repeat. `max_held_rows` does not apply then, because no
    /// dead letter can be redelivered to make room.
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

/// Returns the row's *rank*: its table and its value of `order_by`, which order rows across generations.
fn rank_of(row: &OpenRow) -> Option<Rank> {
    Some(Rank {
        outbox: row::outbox(row).into(),
        value: row::order_by(row)?.into(),
    })
}
