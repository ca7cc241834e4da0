//! Compares the order of `order_by` with the order in which a sample of rows was written.
//!
//! No single witness tells the order of writing. Concurrent transactions insert in another order
//! than they began, and VACUUM frees places for later rows. So two rows are compared only if they
//! share a page, and their places, transactions and times all agree which one came first.

use std::{collections::HashSet, ops::Range};

use jiff::Timestamp;
use uuid::Uuid;

use crate::base::uuid_text::{leading_millisecond, parse_hyphenated};

/// Fewer comparable pairs (those of ten rows) can be in order by chance.
const ENOUGH_PAIRS: usize = 45;

/// Disorder takes this many rows on each side: a process can be delayed between taking a number
/// and inserting its row.
const MISPLACED_ROWS: usize = 3;

/// 2015-01-01 in milliseconds, before the first ULID.
const EARLIEST_ID_TIME: i64 = 1_420_070_400_000;

const DAY: i64 = 86_400_000;

pub struct Row {
    /// The table's OID and the block number.
    pub page: (u32, i64),
    /// The rank of its value of `order_by`.
    pub rank: i64,
    pub writer: i64,
    /// The rank of its time.
    pub time: i64,
    /// The value, if it is a short ASCII text.
    pub text: Option<String>,
}

/// Rows in their physical order.
#[derive(Default)]
pub struct Sample {
    rows: Vec<Row>,
    pairs: usize,
    /// Pairs whose later row has the lower value, as indexes.
    inverted: Vec<(usize, usize)>,
    /// The number of pairs whose later row has a text that is lower as bytes, or has none.
    inverted_as_bytes: usize,
}

impl Sample {
    pub fn new(rows: Vec<Row>) -> Sample {
        let (mut pairs, mut inverted, mut inverted_as_bytes) = (0, Vec::new(), 0);
        for (i, early) in rows.iter().enumerate() {
            let later = rows.iter().enumerate().skip(i + 1);
            for (j, late) in later.take_while(|(_, late)| late.page == early.page) {
                if early.writer <= late.writer && early.time <= late.time {
                    pairs += 1;
                    let texts = early.text.as_ref().zip(late.text.as_ref());
                    inverted_as_bytes +=
                        usize::from(texts.is_none_or(|(early, late)| late < early));
                    if late.rank < early.rank {
                        inverted.push((i, j));
                    }
                }
            }
        }
        Sample {
            rows,
            pairs,
            inverted,
            inverted_as_bytes,
        }
    }

    pub fn has_enough_pairs(&self) -> bool {
        self.pairs >= ENOUGH_PAIRS
    }

    fn has_many_inversions(&self) -> bool {
        self.inverted.len() * 10 >= self.pairs
    }

    pub fn is_disordered(&self) -> bool {
        let (early, late): (HashSet<_>, HashSet<_>) = self.inverted.iter().copied().unzip();
        self.has_many_inversions() && early.len().min(late.len()) >= MISPLACED_ROWS
    }

    /// Whether most disorder is that of a collation, as with ids in base 62 that begin with a time.
    pub fn rises_only_as_bytes(&self) -> bool {
        self.inverted.len() > 2 * self.inverted_as_bytes
    }

    fn texts(&self) -> impl Iterator<Item = &str> {
        self.rows.iter().filter_map(|row| row.text.as_deref())
    }

    pub fn has_uuids(&self) -> bool {
        self.texts().any(|text| parse_hyphenated(text).is_some())
    }

    /// Whether the values are uuids that neither begin with a time nor rise from row to row.
    pub fn has_random_uuids(&self, now: Timestamp) -> bool {
        let times = EARLIEST_ID_TIME..now.as_millisecond() + DAY;
        let uuids = self.texts().filter_map(parse_hyphenated);
        let uuids: Vec<_> = uuids.filter(|id| !begins_with_time(*id, &times)).collect();
        let rises = self.has_enough_pairs() && !self.has_many_inversions();
        // Version 1 begins with the low bits of its time: it rises for seven minutes at most.
        !uuids.is_empty()
            && (self.is_disordered()
                || uuids.iter().all(|id| id.get_version_num() == 1)
                || !rises && uuids.iter().any(|id| id.get_version_num() == 4))
    }

    /// Finds two texts that end in numbers and sort against them, as "10" does before "9". Few
    /// pairs show that, since it happens only at each power of ten.
    pub fn misplaced_number(&self) -> Option<(&str, &str)> {
        fn split(text: &str) -> Option<(&str, u128)> {
            let prefix = text.trim_end_matches(|c: char| c.is_ascii_digit());
            Some((prefix, text[prefix.len()..].parse().ok()?))
        }
        let mut rows: Vec<_> = self.rows.iter().collect();
        rows.sort_by_key(|row| row.rank);
        rows.windows(2).find_map(|pair| {
            let (first, second) = (pair[0].text.as_deref()?, pair[1].text.as_deref()?);
            let (a, b) = (split(first)?, split(second)?);
            (a.0 == b.0 && a.1 > b.1).then_some((first, second))
        })
    }

    /// Whether the values are numbers that a sequence with this increment gives out one by one.
    pub fn steps_by(&self, increment: i64) -> bool {
        let numbers = self.texts().filter_map(|text| text.parse::<i64>().ok());
        let remainders: Vec<_> = numbers.map(|n| n.rem_euclid(increment)).collect();
        remainders.len() > 1 && remainders.iter().all(|r| *r == remainders[0])
    }
}

/// True of versions 6 and 7, and of a ULID, whose first 48 bits are milliseconds.
fn begins_with_time(id: Uuid, times: &Range<i64>) -> bool {
    matches!(id.get_version_num(), 6 | 7) || times.contains(&leading_millisecond(id))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Values in the order of writing, on one page, a transaction each.
    fn rows<T: Ord + ToString>(values: &[T]) -> Vec<Row> {
        let row = |(at, value): (i64, &T)| Row {
            page: (1, 0),
            rank: values.iter().filter(|other| *other < value).count() as i64,
            writer: at,
            time: at,
            text: Some(value.to_string()),
        };
        (0..).zip(values).map(row).collect()
    }

    fn sample<T: Ord + ToString>(values: impl Iterator<Item = T>) -> Sample {
        Sample::new(rows(&values.collect::<Vec<_>>()))
    }

    fn uuids(values: impl Iterator<Item = u128>) -> Sample {
        sample(values.map(Uuid::from_u128))
    }

    #[test]
    fn pools_are_disorder_and_one_late_row_is_not() {
        assert!(sample((0..20).map(|n| 1 + n / 2 + 50 * (n % 2))).is_disordered());
        assert!(sample((0..20).rev()).is_disordered());
        assert!(!sample(0..20).is_disordered());
        assert!(!sample((1..12).chain([0])).is_disordered());
        assert!(!sample(0..0).is_disordered());
    }

    #[test]
    fn rows_are_compared_only_if_all_witnesses_agree() {
        // Later rows took the places that VACUUM had freed.
        let mut reused = rows(&(10..20).chain(0..10).collect::<Vec<_>>());
        reused.iter_mut().for_each(|row| row.writer = row.rank);
        assert!(!Sample::new(reused).is_disordered());
        // Old rows were updated, last one first.
        let mut updated = rows(&(0..20).rev().collect::<Vec<_>>());
        updated.iter_mut().for_each(|row| row.time = row.rank);
        assert!(!Sample::new(updated).is_disordered());
    }

    #[test]
    fn uuids_are_random_unless_they_rise_or_begin_with_a_time() {
        let now: Timestamp = "2026-01-02T03:04:05Z".parse().unwrap();
        let millis = u128::from(now.as_millisecond().cast_unsigned());
        let v4 = |prefix: u128| prefix << 80 | 4 << 76;
        let scattered = |n: u128| v4((n * 7 % 20 + 1) << 43);
        assert!(uuids((0..20).map(scattered)).has_random_uuids(now));
        assert!(uuids((0..1).map(scattered)).has_random_uuids(now));
        assert!(uuids((0..20).map(|n| n << 96 | 1 << 76)).has_random_uuids(now));
        assert!(!uuids((0..2).map(|n| v4(millis + n))).has_random_uuids(now));
        assert!(!uuids((0..20).map(v4)).has_random_uuids(now));
    }

    #[test]
    fn a_collation_can_sort_rising_ids_in_another_way() {
        let ids = ["1Y", "1Z", "1a", "1b", "2A", "2B", "3A"];
        assert!(!sample(ids.into_iter()).rises_only_as_bytes());
        assert!(!sample(ids.into_iter().rev()).rises_only_as_bytes());
        let mut collated = rows(&ids.map(str::to_lowercase));
        for (row, id) in collated.iter_mut().zip(ids) {
            row.text = Some(id.into());
        }
        assert!(Sample::new(collated).rises_only_as_bytes());
    }

    #[test]
    fn numbers_in_a_text_need_leading_zeros() {
        let plain = sample((8..12).map(|n| format!("e-{n}")));
        assert_eq!(plain.misplaced_number(), Some(("e-11", "e-8")));
        let padded = sample((8..12).map(|n| format!("e-{n:04}")));
        assert_eq!(padded.misplaced_number(), None);
    }
}
