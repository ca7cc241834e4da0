//! Chooses the next batch of a *pass* of clean-up, which goes through an outbox table once. No cursor can make a DELETE
//! remove a wrong row. At worst it skips one, which the daily sweep then finds.
//!
//! A usual pass follows the index of `order_by` with an [`IndexCursor`]. A *sweep* goes through all pages with a
//! [`PageCursor`], so that it depends on no value of the rows.
//!
//! # Invariants of an [`IndexCursor`]
//!
//! - Each batch begins above the last value of the one before.
//! - The next pass begins below the first batch that has kept a *candidate*: a row that will be deleted some day.
//!
//! # Example
//!
//! Rows 1 to 100 are deleted. Row 150 has a dead letter, so the batch 101 to 200 keeps it. Rows 201 to 300 are deleted.
//! The next two batches have only rows that are not old enough, which ends the pass. The next pass begins above 100.

use std::ops::Range;

/// So many batches in a row whose candidates are all too young end a pass along the index.
const MOST_YOUNG_BATCHES: u32 = 2;

/// The pages of a sweep's first batch, and the most of any batch.
const FIRST_PAGES: u64 = 64;
const MOST_PAGES: u64 = 8 * 1024;

/// The rows of a batch before its DELETE.
#[derive(Clone, Copy)]
pub struct BatchCounts {
    /// The rows that this kind of pass deletes now or later.
    pub candidates: u64,
    /// The candidates that are not old enough.
    pub young: u64,
    /// The candidates that may be deleted now.
    pub removable: u64,
}

pub struct IndexCursor {
    /// This pass has looked at the rows up to this value.
    read_to: Option<String>,
    /// No candidate is left up to this value.
    emptied_to: Option<String>,
    young_batches: u32,
}

impl IndexCursor {
    /// Begins above the value that the last pass has stored, or at the first row.
    pub fn new(emptied_to: Option<String>) -> IndexCursor {
        IndexCursor {
            read_to: emptied_to.clone(),
            emptied_to,
            young_batches: 0,
        }
    }

    /// Returns whether the remaining rows are presumably all too young.
    pub fn is_done(&self) -> bool {
        self.young_batches >= MOST_YOUNG_BATCHES
    }

    /// Returns the value above which the next batch begins. `None` stands for the first row.
    pub fn read_to(&self) -> Option<&str> {
        self.read_to.as_deref()
    }

    /// Moves past the batch that ends with `last`, of which `deleted` rows are gone.
    pub fn advance(&mut self, last: String, counts: BatchCounts, deleted: u64) {
        let is_young = counts.young > 0 && counts.young == counts.candidates;
        self.young_batches = if is_young { self.young_batches + 1 } else { 0 };
        let has_kept_none_before = self.emptied_to == self.read_to;
        if has_kept_none_before && deleted >= counts.candidates {
            self.emptied_to = Some(last.clone());
        }
        self.read_to = Some(last);
    }

    /// Returns the value above which the next pass begins.
    pub fn into_emptied_to(self) -> Option<String> {
        self.emptied_to
    }
}

pub struct PageCursor {
    next_page: u64,
    batch_pages: u64,
    table_pages: u64,
}

impl PageCursor {
    pub fn new(table_pages: u64) -> PageCursor {
        PageCursor {
            next_page: 0,
            batch_pages: FIRST_PAGES,
            table_pages,
        }
    }

    /// Returns the pages of the next batch, unless the table has ended. With partitions it has these pages of each.
    pub fn batch(&self) -> Option<Range<u64>> {
        (self.next_page < self.table_pages)
            .then(|| self.next_page..self.next_page + self.batch_pages)
    }

    /// Shortens the next batch if it has more than `most` candidates. Returns whether it did.
    pub fn shrink_to_fit(&mut self, candidates: u64, most: u64) -> bool {
        let must_shrink = candidates > most && self.batch_pages > 1;
        if must_shrink {
            self.batch_pages = (self.batch_pages * most / candidates).max(1);
        }
        must_shrink
    }

    /// Moves past a batch. If that was less than half full, the next one has twice its pages.
    pub fn advance(&mut self, candidates: u64, most: u64) {
        self.next_page += self.batch_pages;
        if candidates < most / 2 {
            self.batch_pages = (self.batch_pages * 2).min(MOST_PAGES);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each batch is its last value, its candidates, the young ones, and the deleted ones.
    fn after(start: Option<&str>, batches: &[(&str, u64, u64, u64)]) -> IndexCursor {
        let mut cursor = IndexCursor::new(start.map(str::to_owned));
        for &(last, candidates, young, deleted) in batches {
            assert!(!cursor.is_done());
            let counts = BatchCounts {
                candidates,
                young,
                removable: deleted,
            };
            cursor.advance(last.into(), counts, deleted);
        }
        cursor
    }

    #[test]
    fn the_next_pass_begins_below_the_first_row_that_was_kept() {
        let cursor = after(
            None,
            &[
                ("1", 9, 0, 9),
                ("2", 0, 0, 0),
                ("3", 9, 0, 8),
                ("4", 9, 0, 9),
            ],
        );
        assert_eq!(cursor.read_to(), Some("4"));
        assert_eq!(cursor.into_emptied_to().as_deref(), Some("2"));
        for start in [None, Some("0")] {
            let cursor = after(start, &[("1", 9, 0, 0), ("2", 9, 0, 9)]);
            assert_eq!(cursor.into_emptied_to().as_deref(), start);
        }
    }

    #[test]
    fn only_two_young_batches_in_a_row_end_a_pass() {
        // Old rows, dead letters and rows that are no candidates each restart the count.
        for between in [("2", 9, 8, 1), ("2", 9, 8, 0), ("2", 0, 0, 0)] {
            assert!(!after(None, &[("1", 9, 9, 0), between, ("3", 9, 9, 0)]).is_done());
        }
        assert!(after(None, &[("1", 9, 9, 0), ("2", 1, 1, 0)]).is_done());
    }

    #[test]
    fn a_sweep_fits_its_batches_to_the_rows_and_skips_no_page() {
        let mut cursor = PageCursor::new(40);
        assert!(cursor.shrink_to_fit(400, 100) && !cursor.shrink_to_fit(100, 100));
        assert_eq!(cursor.batch(), Some(0..16));
        cursor.advance(49, 100);
        assert_eq!(cursor.batch(), Some(16..48));
        assert!(cursor.shrink_to_fit(9000, 100) && !cursor.shrink_to_fit(200, 100));
        cursor.advance(200, 100);
        assert_eq!(cursor.batch(), Some(17..18));
        (0..5).for_each(|_| cursor.advance(0, 100));
        assert_eq!(cursor.batch(), None);
    }
}
