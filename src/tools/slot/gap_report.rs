//! Rows that the table no longer has: numbers of `order_by` without a row.

use serde::Serialize;

use crate::{os::terminal::quantity, postgres::outbox::sequence_gaps::SequenceGaps};

/// Rows that are gone, or transactions that were rolled back.
#[derive(Serialize)]
pub struct GapReport {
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

/// Says how many rows of the table may be gone, and what could not be checked.
pub(super) fn counted(table: &str, gaps: &SequenceGaps, role: &str) -> String {
    let SequenceGaps {
        column,
        from,
        to,
        missing,
        ranges,
        ..
    } = gaps;
    let mut text = match missing {
        0 if to < from => format!("No deleted rows found in {table}."),
        0 if to == from => format!("No deleted rows found in {table} ({column} {from})."),
        0 => format!("No deleted rows found in {table} ({column} {from} to {to})."),
        _ => format!(
            "Events may be lost: at most {} deleted from {table}, which has no row for {column} {}.\n  Rollbacks, crashes, failovers and \
             rows deleted after publishing leave such gaps too.",
            quantity(*missing, "row"),
            named(ranges, *missing)
        ),
    };
    if gaps.is_open_below {
        text += &format!("\n  Not checked below {column} {from}: no older row is left.");
    }
    if gaps.is_open_above {
        let why = match &gaps.denied_sequence {
            Some(name) => format!("that needs `GRANT SELECT ON SEQUENCE {name} TO {role}`"),
            None => "no sequence has the last number".into(),
        };
        text += &format!("\n  Not checked above {column} {to}: {why}.");
    }
    text
}

/// The ranges, as far as they are known.
pub fn named(ranges: &[(i64, i64)], missing: u64) -> String {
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
            denied_sequence: Some("s".into()),
        };
        let text = counted("t", &gaps, "r");
        let deleted = "at most 3 rows deleted from t, which has no row for seq 5-6, 9.";
        assert!(text.contains(deleted), "{text}");
        assert!(
            text.contains("above seq 12: that needs `GRANT SELECT ON SEQUENCE s TO r`"),
            "{text}"
        );
        gaps.missing = 40;
        assert!(counted("t", &gaps, "r").contains("5-6, 9, …"));
        gaps.missing = 1;
        assert!(counted("t", &gaps, "r").contains("at most 1 row deleted"));
        (gaps.missing, gaps.is_open_above) = (0, false);
        assert_eq!(
            counted("t", &gaps, "r"),
            "No deleted rows found in t (seq 4 to 12)."
        );
    }
}
