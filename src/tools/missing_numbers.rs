//! How `recover` and `replay` report the numbers of `order_by` that have no row.

use serde::Serialize;

use crate::postgres::outbox::unpublished::missing_numbers::MissingNumbers;

/// Each missing number stands for a deleted row, or for a transaction that was rolled back.
#[derive(Serialize)]
pub struct MissingNumbersReport {
    pub table: String,
    column: String,
    from: i64,
    to: i64,
    pub without_row: u64,
    /// The lowest ranges of missing numbers, each with its first and its last one.
    ranges: Vec<(i64, i64)>,
}

impl MissingNumbersReport {
    pub fn new(table: String, numbers: MissingNumbers) -> Self {
        MissingNumbersReport {
            table,
            column: numbers.column,
            from: numbers.from,
            to: numbers.to,
            without_row: numbers.missing,
            ranges: numbers.ranges,
        }
    }
}

/// Writes ranges as in `5-6, 9`. It ends with an ellipsis if they have fewer numbers than are `missing`.
pub fn list_ranges(ranges: &[(i64, i64)], missing: u64) -> String {
    let each: Vec<_> = ranges
        .iter()
        .map(|(first, last)| match last - first {
            0 => first.to_string(),
            _ => format!("{first}-{last}"),
        })
        .collect();
    let shown: u64 = ranges
        .iter()
        .map(|(first, last)| last.abs_diff(*first) + 1)
        .sum();
    let more = if shown < missing { ", …" } else { "" };
    format!("{}{more}", each.join(", "))
}
