//! Rows that the table no longer has: numbers of `order_by` without a row.

use serde::Serialize;

use crate::postgres::sequence_gaps::SequenceGaps;

/// Rows that are gone, or transactions that were rolled back.
#[derive(Serialize)]
pub(in crate::commands) struct GapReport {
    pub table: String,
    column: String,
    from: i64,
    to: i64,
    pub without_row: u64,
    /// The first ones, each first and last.
    ranges: Vec<(i64, i64)>,
}

impl GapReport {
    pub fn of(table: String, gaps: SequenceGaps) -> GapReport {
        GapReport {
            table,
            column: gaps.column,
            from: gaps.from,
            to: gaps.to,
            without_row: gaps.missing,
            ranges: gaps.ranges,
        }
    }
}

/// How many, which ones, and how that is known.
pub(super) fn counted(gaps: &SequenceGaps) -> String {
    let SequenceGaps {
        column,
        from,
        to,
        missing,
        ranges,
        ..
    } = gaps;
    let mut text = match missing {
        0 if to < from => format!("none, as column {column} got no new number"),
        0 => format!(
            "probably none, as every number of column {column} from {from} to {to} has its row"
        ),
        _ => format!(
            "at most {missing}. {missing} numbers of column {column} from {from} to {to} have no row: {}. Transactions that were rolled \
             back or are still open, a crash or promotion of the server (up to 32 numbers), and rows that were deleted after they were \
             published leave the same gaps",
            named(ranges, *missing)
        ),
    };
    if gaps.is_open_below {
        text += &format!("; no older row is left, so below {from} nothing is known");
    }
    if gaps.is_open_above {
        text += &format!("; the column's sequence cannot be read, so above {to} nothing is known");
    }
    text
}

/// The ranges, as far as they are known.
pub(in crate::commands) fn named(ranges: &[(i64, i64)], missing: u64) -> String {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_without_a_row_are_counted_and_named() {
        let mut gaps = SequenceGaps {
            column: "seq".into(),
            from: 4,
            to: 12,
            missing: 3,
            ranges: vec![(5, 6), (9, 9)],
            is_open_below: false,
            is_open_above: true,
        };
        let text = counted(&gaps);
        assert!(
            text.starts_with("at most 3. ") && text.contains("from 4 to 12 have no row: 5-6, 9."),
            "{text}"
        );
        assert!(text.ends_with("above 12 nothing is known"), "{text}");
        gaps.missing = 40;
        assert!(counted(&gaps).contains("5-6, 9, …"));
    }
}
