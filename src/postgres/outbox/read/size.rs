//! How many rows a range has, so that it lasts about a second.

use std::time::Duration;

/// A range begins this small where the size of the rows and the speed of the link are unknown.
const FEW: u64 = 100;

const GROWTH: u64 = 8;

/// Round trips and planning take the same time for any range, so a slow statement shrinks it only this far.
const LEAST_FOR_STATEMENT: u64 = 1_000;

const TARGET: Duration = Duration::from_secs(1);

pub struct RangeSize {
    rows: u64,
}

impl Default for RangeSize {
    fn default() -> Self {
        RangeSize::of(FEW)
    }
}

impl RangeSize {
    pub fn of(rows: u64) -> RangeSize {
        RangeSize { rows: rows.max(1) }
    }

    pub fn rows(&self) -> u64 {
        self.rows
    }

    /// Sizes the next range by the last one. `transfer` is the part of `statement` from its first row on.
    pub fn adapt(&mut self, statement: Duration, transfer: Duration, most: u64) {
        // The cast saturates if no time has passed.
        let fitting = |took| (self.rows as f64 * TARGET.div_duration_f64(took)) as u64;
        let rows = fitting(transfer).min(fitting(statement).max(LEAST_FOR_STATEMENT));
        self.rows = rows.clamp(1, most.min(self.rows * GROWTH));
    }

    /// Shrinks a range that gave way. Returns `false` if it was small already.
    pub fn shrink(&mut self) -> bool {
        let was_large = self.rows > FEW;
        self.rows = if was_large { FEW } else { 1 };
        was_large
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_follows_the_speed_of_its_rows_and_not_the_distance() {
        for (rows, statement_ms, transfer_ms, next) in [
            (100, 1, 0, 800),
            (10_000, 10, 5, 20_000),
            (100, 4_100, 4_000, 25),
            (1, 9_000, 9_000, 1),
            (20_000, 4_000, 0, 5_000),
            (1_000, 3_000, 10, 1_000),
        ] {
            let mut size = RangeSize::of(rows);
            let [statement, transfer] = [statement_ms, transfer_ms].map(Duration::from_millis);
            size.adapt(statement, transfer, 20_000);
            assert_eq!(size.rows(), next, "after {rows} rows in {statement_ms} ms");
        }
    }
}
