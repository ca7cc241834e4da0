//! Where the next range of a table begins, and how rows with equal values of `order_by` are sorted.
//!
//! Such *ties* are sorted by the primary key. If that is random, the physical order is better: it is
//! usually the order of the inserts. But UPDATE and VACUUM FULL move rows, so a `ctid` cannot mark
//! progress. Instead, the next range leaves out the keys that were read with the current value.
//!
//! # Invariants
//!
//! - All rows up to a saved place, by `order_by` and primary key, have been read.
//! - At most [`MOST_KEYS`] and one range of keys are kept. The rest of that value is read by key.
//!
//! # Example
//!
//! The rows (time, key) lie in the order (1, c), (1, a), (2, d), (2, b). A range of three rows saves
//! that time 1 is complete. The next one reads from time 2 on, without d. A restart repeats d.

use super::ReadFrom;
use crate::{
    core::session::table::RowPlace,
    postgres::{
        client::{
            predicate::{Predicate, predicate},
            quote::literal,
        },
        outbox::table::OrderColumn,
    },
};

/// Bounds memory, the length of a statement, and the rows that a restart repeats.
const MOST_KEYS: usize = 10_000;

pub(super) struct ReadPosition {
    start: ReadFrom,
    /// The only tie-breaker as SQL, if its values are random.
    random_key: Option<String>,
    /// The keys of the rows with the value of `start` that were read in physical order.
    read_keys: Vec<String>,
}

impl ReadPosition {
    pub fn new(start: ReadFrom, random_key: Option<String>) -> Self {
        ReadPosition {
            start,
            random_key,
            read_keys: Vec::new(),
        }
    }

    pub fn start(&self) -> &ReadFrom {
        &self.start
    }

    pub fn is_at_nulls(&self) -> bool {
        self.start.value().is_none() && self.start != ReadFrom::First
    }

    /// Moves past all rows up to this value.
    pub fn skip_to(&mut self, value: String) {
        self.start = ReadFrom::Above(value);
        self.read_keys.clear();
    }

    /// Selects the rows among which the next range has the first ones.
    pub fn unread(&self, order_by: &OrderColumn) -> Predicate {
        let start = self.start.condition(order_by);
        let Some(key) = &self.random_key else {
            return start;
        };
        let is_tie = match self.start.value() {
            Some(value) => order_by.compared("=", value),
            None => order_by.nulls(),
        };
        let is_unread = if self.read_keys.is_empty() {
            Predicate::All
        } else {
            let keys = Vec::from_iter(self.read_keys.iter().map(|key| literal(key)));
            // PostgreSQL 14 hashes the list of IN, but not that of NOT IN.
            predicate!("({is_tie} AND {key} IN ({})) IS NOT TRUE", keys.join(","))
        };
        if !self.reads_ties_by_key() {
            return start.and(is_unread);
        }
        // Unlike a comparison of both columns, this can use the primary key's index.
        let last_key = match &self.start {
            ReadFrom::After(RowPlace(values)) => values.get(1).and_then(Option::as_deref),
            _ => None,
        };
        let is_after = last_key.map(|last| predicate!("{key} > {}", literal(last)));
        is_tie
            .and(is_after.unwrap_or(Predicate::All))
            .and(is_unread)
    }

    /// Returns the columns that sort the next range, as SQL.
    pub fn sort_key(&self, order_by: &OrderColumn) -> String {
        match &self.random_key {
            None => order_by.sort_key(),
            Some(key) if self.reads_ties_by_key() => key.clone(),
            Some(_) => format!("{}, tableoid, ctid", order_by.quoted()),
        }
    }

    /// Whether the next range has only the remaining rows of one value, sorted by their random key.
    pub fn reads_ties_by_key(&self) -> bool {
        self.random_key.is_some()
            && (matches!(self.start, ReadFrom::After(_)) || self.read_keys.len() >= MOST_KEYS)
    }

    /// Moves past a full range with these sort keys. Returns the progress that can be saved, if any.
    pub fn advance(&mut self, mut places: Vec<RowPlace>) -> Option<RowPlace> {
        if self.random_key.is_none() || self.reads_ties_by_key() {
            let last = places.pop()?;
            self.start = ReadFrom::After(last.clone());
            return Some(last);
        }
        let value = places.last()?.0[0].clone();
        let ties = places.split_off(places.partition_point(|place| place.0[0] != value));
        let start = value.map_or(ReadFrom::Nulls, ReadFrom::At);
        let mut complete = places.pop();
        if start != self.start {
            let earlier_key = self.read_keys.drain(..).next_back();
            let earlier = self.start.value().map(str::to_owned).zip(earlier_key);
            complete = complete.or(earlier.map(|(n, key)| RowPlace(vec![Some(n), Some(key)])));
            self.start = start;
        }
        let keys = ties.into_iter().filter_map(|mut place| place.0.pop()?);
        self.read_keys.extend(keys);
        complete.map(with_all_ties)
    }

    /// Returns the progress that can be saved after the last row that meets the current condition.
    pub fn final_place(&self, last: RowPlace) -> Option<RowPlace> {
        if self.random_key.is_none() {
            return Some(last);
        }
        last.0[0].is_some().then(|| with_all_ties(last))
    }

    /// Moves past all rows that meet the current condition. Returns `false` at the end of the table.
    pub fn next_condition(&mut self, order_by: &OrderColumn) -> bool {
        self.start = match self.start.value() {
            Some(value) if self.reads_ties_by_key() => ReadFrom::Above(value.to_owned()),
            None if self.start != ReadFrom::First => return false,
            _ if order_by.is_nullable => ReadFrom::Nulls,
            _ => return false,
        };
        self.read_keys.clear();
        true
    }
}

/// Marks a place whose value is complete by a final NULL. Earlier releases ignore that, and repeat some ties.
fn with_all_ties(mut place: RowPlace) -> RowPlace {
    place.0.push(None);
    place
}

/// Returns where reading continues after a saved place.
pub fn resume(place: &RowPlace, order_by: &OrderColumn) -> ReadFrom {
    match place.0.as_slice() {
        [Some(value), _, None] => ReadFrom::Above(value.clone()),
        [value, ties @ ..] => {
            // Rows may have moved since, or the table may have another primary key.
            let may_have_ties = value.is_none() || !order_by.is_unique;
            let depends_on_location = may_have_ties && order_by.breaks_ties_by_location();
            if depends_on_location || ties.len() != order_by.tie_breakers.len() {
                value.clone().map_or(ReadFrom::Nulls, ReadFrom::At)
            } else {
                ReadFrom::After(place.clone())
            }
        }
        [] => ReadFrom::First,
    }
}
