//! Rows that are read once more, after a slot was lost or because an operator asked for them: which of them are
//! left to their dead letters, and which dead letters may be sent. No SQL and no clock.
//!
//! Each reading of a table, and the stream after it, is a generation of the slot. Open letters take the places of their
//! rows in it: those of a table when its reading begins, by the column `order_by`; where the stream repeats what
//! was read, as each row comes. So the order of a key's letters is always that of their places.

use std::{cmp::Ordering, collections::HashMap};

use crate::core::{
    record::{
        event_time::{is_later, own_time},
        row::OutboxRow,
        stored::LogPosition,
    },
    wal::position::{Lsn, PgTime, Position},
};

/// Events with an open or ignored dead letter.
#[derive(Debug, Default)]
pub struct WithDeadLetter(HashMap<Box<[u8]>, Vec<Known>>);

/// What a row that comes again is left to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Left {
    /// An ignored letter.
    Ignored,
    /// The open letter with this id.
    Open(i64),
}

impl Left {
    pub fn open(self) -> Option<i64> {
        match self {
            Left::Open(id) => Some(id),
            Left::Ignored => None,
        }
    }
}

/// What distinguishes events with the same id: ids may start again (`TRUNCATE … RESTART IDENTITY`).
#[derive(Debug)]
pub struct Known {
    pub left: Left,
    /// The table, with its schema.
    pub outbox: Box<str>,
    pub order_by: Option<Box<str>>,
    pub record_ms: Option<i64>,
    pub committed_at: PgTime,
}

impl WithDeadLetter {
    /// `id`: of the event; where it has none, the value of `order_by`.
    pub fn add(&mut self, id: &[u8], known: Known) {
        self.0.entry(id.into()).or_default().push(known);
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The row's dead letter.
    pub fn of(&self, row: &OutboxRow<'_>) -> Option<Left> {
        if self.0.is_empty() {
            return None;
        }
        let order_by = row.order_by();
        let mut known = self.0.get(row.event_id().or(order_by)?)?.iter();
        known
            .find(|known| known.is(row, order_by))
            .map(|known| known.left)
    }
}

impl Known {
    fn is(&self, row: &OutboxRow<'_>, order_by: Option<&[u8]>) -> bool {
        let differs = |letter: &str| order_by.is_some_and(|row| row != letter.as_bytes());
        // The record of the dead letter's row has this time. Rows without one of their own have none to compare.
        let own = own_time(row, self.committed_at);
        let is_other_time = own.is_some_and(|own| self.record_ms.is_some_and(|ms| ms != own));
        row.shape.mapping.table.is(&self.outbox)
            && !self.order_by.as_deref().is_some_and(differs)
            && !is_other_time
            && !is_later(row, self.committed_at)
    }
}

/// A row's value of `order_by`, which says nothing of rows of other tables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rank {
    /// The table, with its schema.
    pub outbox: Box<str>,
    pub value: Box<str>,
}

/// The first open dead letter of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cause {
    pub place: LogPosition,
    /// Where the stream repeats rows, the letter's own may still come.
    pub rank: Option<Rank>,
}

impl From<LogPosition> for Cause {
    fn from(place: LogPosition) -> Self {
        Cause { place, rank: None }
    }
}

impl Cause {
    /// A row of the key waits for this dead letter. Otherwise it precedes it and is sent at once.
    pub fn precedes(&self, place: LogPosition, rank: Option<&Rank>) -> bool {
        match (rank, &self.rank) {
            (Some(row), Some(letter))
                if place.generation != self.place.generation && row.outbox == letter.outbox =>
            {
                // One with the same value may be a later one. If it is not, its place lets it go first.
                compare(&letter.value, &row.value) != Ordering::Greater
            }
            _ => self.place < place,
        }
    }
}

/// Compares values of `order_by`: numbers as such, everything else as text. Times are written in ISO
/// format and UTC.
fn compare(a: &str, b: &str) -> Ordering {
    let numbers = number(a).zip(number(b));
    numbers.map_or_else(|| a.cmp(b), |(a, b)| a.cmp(&b))
}

/// The whole part and the digits after the point. `None` for text, and for a negative number with a point.
fn number(text: &str) -> Option<(i128, &str)> {
    let parts = text.split_once('.').filter(|_| !text.starts_with('-'));
    let (whole, fraction) = parts.unwrap_or((text, ""));
    let whole = whole.parse().ok()?;
    let is_number = fraction.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then(|| (whole, fraction.trim_end_matches('0')))
}

/// Places of letters of a table are so far apart: as many as 2^51 rows come between.
pub const RANK: u64 = 1 << 20;

/// A dead letter's ordinal has 31 bits.
const ORDINALS: u64 = 1 << 30;

/// A table's open letters in the order of their rows, by the column `order_by`: each has the next [`RANK`].
#[derive(Debug, Default)]
pub struct Ranks {
    /// With their ids.
    letters: Vec<(i64, Box<str>)>,
    passed: usize,
    /// Since the last letter.
    rows: u64,
}

impl Ranks {
    pub fn new(letters: Vec<(i64, Box<str>)>) -> Self {
        Ranks {
            letters,
            ..Ranks::default()
        }
    }

    /// Where the next row stands, among letters and rows. `letter`: its own.
    pub fn next(&mut self, order_by: Option<&str>, letter: Option<i64>) -> Position {
        // Rows without a value come last, and those that share one in any order.
        let is_before =
            |letter: &str| order_by.is_none_or(|row| compare(letter, row) == Ordering::Less);
        let is_passed = |(_, value): &&(i64, Box<str>)| is_before(value);
        let left = &self.letters[self.passed..];
        let mut passed = left.iter().take_while(is_passed).count();
        if let Some(letter) = letter {
            let mut shared = left[passed..].iter();
            let shared = shared
                .by_ref()
                .take_while(|(_, value)| order_by == Some(value));
            let own = shared.enumerate().find(|(_, (id, _))| *id == letter);
            passed += own.map_or(0, |(before, _)| before + 1);
        }
        if passed > 0 {
            (self.passed, self.rows) = (self.passed + passed, 0);
        }
        self.rows += 1;
        Position {
            commit: Lsn::new(self.passed as u64 * RANK + self.rows / ORDINALS),
            ordinal: (self.rows % ORDINALS) as u32,
        }
    }
}

/// Where rows come from now.
#[derive(Debug, Default)]
pub enum Course {
    #[default]
    Stream,
    /// From this table, up to this place.
    Table {
        outbox: Box<str>,
        reached: Option<Position>,
    },
    /// The stream repeats what was read from the tables, up to this position. What is new is read once all of that
    /// is done.
    Repeats(Lsn),
}

impl Course {
    /// The stream was read up to `boundary`, and with that all that it repeats.
    pub fn has_repeated(&self, boundary: Option<Lsn>) -> bool {
        matches!(self, Course::Repeats(to) if boundary >= Some(*to))
    }

    /// The table whose rows are read. Of the others nothing is known then, and their letters wait.
    pub fn table(&self) -> Option<&str> {
        match self {
            Course::Table { outbox, .. } => Some(outbox),
            Course::Stream | Course::Repeats(_) => None,
        }
    }

    /// Letters before this position may be sent, as their rows were read; `None`: none may. `boundary`: how far
    /// the stream was read.
    pub fn read(&self, boundary: Option<Lsn>) -> Option<Position> {
        if crate::faults::is_on(crate::faults::SEND_UNREAD) {
            let (commit, ordinal) = (Lsn::new(u64::MAX), 0);
            return Some(Position { commit, ordinal });
        }
        match self {
            Course::Table { reached, .. } => reached.map(|reached| Position {
                ordinal: reached.ordinal + 1,
                ..reached
            }),
            Course::Repeats(_) => None,
            Course::Stream => Some(Position {
                commit: boundary.unwrap_or(Lsn::ZERO),
                ordinal: 0,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::{
        record::{
            mapping::Role,
            relation::{Shape, Types},
            tests::mapping,
        },
        send::tests::tuple,
        wal::pgoutput::{Column, Relation, Tuple},
    };

    #[test]
    fn a_repeated_row_passes_a_letter_only_with_a_lower_value() {
        let place = |generation| LogPosition {
            generation,
            position: Position {
                commit: Lsn::ZERO,
                ordinal: 1,
            },
        };
        let rank = |value: &str| Rank {
            outbox: "s.t".into(),
            value: value.into(),
        };
        let cause = Cause {
            place: place(1),
            rank: Some(rank("5")),
        };
        let waits = ["4", "5", "10"].map(|value| cause.precedes(place(2), Some(&rank(value))));
        assert_eq!(waits, [false, true, true]);
    }

    #[test]
    fn numbers_compare_as_numbers_and_times_as_text() {
        let numbers = ["-10", "-9", "9", "9.25", "9.5", "10", "10.5"];
        assert!(numbers.is_sorted_by(|a, b| compare(a, b) == Ordering::Less));
        assert_eq!(compare("1.50", "1.5"), Ordering::Equal);
        let times = ["2026-01-02 03:04:05+00", "2026-01-02 03:04:05.5+00"];
        assert_eq!(compare(times[0], times[1]), Ordering::Less);
    }

    #[test]
    fn rows_stand_between_the_letters_around_them() {
        let mut ranks = Ranks::new(vec![(7, "3".into()), (8, "20".into())]);
        let letter = |rank: u64| Position {
            commit: Lsn::new(rank * RANK),
            ordinal: 0,
        };
        let rows = [
            ("1", None),
            ("3", None),
            ("3", Some(7)),
            ("19", None),
            ("21", Some(9)),
        ];
        let places = rows.map(|(row, letter)| ranks.next(Some(row), letter));
        assert!(places.is_sorted_by(|a, b| a < b));
        assert!(places[1] < letter(1) && letter(1) < places[2]);
        assert!(places[3] < letter(2) && letter(2) < places[4]);
    }

    #[test]
    fn an_id_that_came_again_is_another_event() {
        let column = |role: Role| Column {
            name: role.name().into(),
            type_oid: 25,
        };
        let relation = Relation {
            id: 1,
            namespace: "s".into(),
            name: "t".into(),
            columns: Role::ALL.into_iter().map(column).collect(),
        };
        let mapping = mapping(
            "table = \"s.t\"\ntopic = \"x\"\norder_by = \"payload\"\ntimestamp_column = \"aggregate_id\"",
        );
        let shape = Shape::new(&relation, &mapping, &Types::default());
        let mut with_letter = WithDeadLetter::default();
        let known = |id, order_by: &str| Known {
            left: Left::Open(id),
            outbox: "s.t".into(),
            order_by: Some(order_by.into()),
            record_ms: None,
            committed_at: PgTime::new(0),
        };
        let row = tuple("x", None, "3");
        let row = OutboxRow::new(&shape, Tuple::from_bytes(&row)).unwrap();
        with_letter.add(b"3", known(1, "another number"));
        assert_eq!(with_letter.of(&row), None);
        with_letter.add(b"3", known(2, "3"));
        assert_eq!(with_letter.of(&row), Some(Left::Open(2)));
        // All numbers began again ten minutes after the dead letter's commit.
        let row = tuple("x", Some("2000-01-01 00:10:00+00"), "3");
        let row = OutboxRow::new(&shape, Tuple::from_bytes(&row)).unwrap();
        assert_eq!(with_letter.of(&row), None);
    }
}
