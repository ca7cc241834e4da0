//! Orders rows that are read again against open dead letters, by the column `order_by`.

use std::cmp::Ordering;

use crate::core::{
    record::stored::LogPosition,
    wal::position::{Lsn, Position},
};

/// A row's value of `order_by`. It is comparable only within its table.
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
    /// Set while the stream repeats rows, because the dead letter's own row may still be ahead.
    pub rank: Option<Rank>,
}

impl From<LogPosition> for Cause {
    fn from(place: LogPosition) -> Self {
        Cause { place, rank: None }
    }
}

impl Cause {
    /// Returns whether a row of the key must wait for this dead letter. An earlier row is sent at once.
    pub fn precedes(&self, place: LogPosition, rank: Option<&Rank>) -> bool {
        match (rank, &self.rank) {
            (Some(row), Some(letter))
                if place.generation != self.place.generation && row.outbox == letter.outbox =>
            {
                // A row with the same value may be the later one. If not, its position releases it first.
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

/// Returns the whole part and the digits after the point; `None` for text, and for a negative number with a point.
fn number(text: &str) -> Option<(i128, &str)> {
    let parts = text.split_once('.').filter(|_| !text.starts_with('-'));
    let (whole, fraction) = parts.unwrap_or((text, ""));
    let whole = whole.parse().ok()?;
    let is_number = fraction.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then(|| (whole, fraction.trim_end_matches('0')))
}

/// The distance between the positions of a table's dead letters. It leaves room for 2^50 rows.
pub const RANK: u64 = 1 << 20;

/// A dead letter's ordinal has 31 bits.
const ORDINALS: u64 = 1 << 30;

/// Gives the rows of a table positions between those of its open dead letters. The `n`th dead letter
/// by `order_by` stands at `n *` [`RANK`].
#[derive(Debug, Default)]
pub struct Ranks {
    /// Id and value of `order_by` of each, in that order.
    letters: Vec<(i64, Box<str>)>,
    /// The number of dead letters before the last row.
    passed: usize,
    /// Rows since the last dead letter.
    rows: u64,
}

impl Ranks {
    pub fn new(letters: Vec<(i64, Box<str>)>) -> Self {
        Ranks {
            letters,
            ..Ranks::default()
        }
    }

    /// Returns the position of the next row. `letter` is the id of its own dead letter.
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

#[cfg(test)]
mod tests {
    use super::*;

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
}
