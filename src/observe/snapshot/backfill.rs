//! Counts the settled rows of a backfill. The database records them only once a range, and a slow backfill would seem
//! to stand still in between.

use jiff::Timestamp;

use crate::postgres::slot::facts::Backfill;

/// Its methods take `settled_rows`, the rows that this process has settled since its start.
#[derive(Clone, Debug, Default)]
pub struct BackfillCount {
    latest: Option<Attempt>,
}

#[derive(Clone, Debug)]
struct Attempt {
    outbox: String,
    requested_at: Timestamp,
    /// The rows before the one at which it began.
    saved_rows: u64,
    /// `settled_rows` at its beginning.
    settled_before: u64,
    /// How far earlier attempts came. Sending the same rows again is no progress.
    earlier_rows: u64,
}

impl BackfillCount {
    /// Notes that publishing continues after `saved_rows` of the request.
    pub fn begin(&mut self, request: &Backfill, saved_rows: u64, settled_rows: u64) {
        self.latest = Some(Attempt {
            outbox: request.outbox.clone(),
            requested_at: request.requested_at,
            saved_rows,
            settled_before: settled_rows,
            earlier_rows: self.counted_rows(request, settled_rows),
        });
    }

    /// Notes that the table is published. A second read of it counts from zero.
    pub fn end(&mut self) {
        self.latest = None;
    }

    /// Returns the settled rows of the request, including those that are not recorded yet.
    pub fn rows_sent(&self, request: &Backfill, settled_rows: u64) -> u64 {
        self.counted_rows(request, settled_rows)
            .max(request.rows_sent)
    }

    fn counted_rows(&self, request: &Backfill, settled_rows: u64) -> u64 {
        match &self.latest {
            Some(it) if it.outbox == request.outbox && it.requested_at == request.requested_at => {
                let settled = settled_rows.saturating_sub(it.settled_before);
                it.earlier_rows.max(it.saved_rows + settled)
            }
            _ => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn request(requested_at: &str, rows_sent: u64) -> Backfill {
        let row = json!({"outbox": "t", "reason": "recover", "requested_at": requested_at, "rows_sent": rows_sent});
        serde_json::from_value(row).expect("a request")
    }

    #[test]
    fn each_settled_row_counts_but_no_repeated_one() {
        let mut count = BackfillCount::default();
        let first = request("2026-01-02T03:04:05Z", 100);
        count.begin(&first, 100, 7);
        assert_eq!(count.rows_sent(&first, 10), 103);

        count.begin(&first, 100, 10);
        assert_eq!(count.rows_sent(&first, 12), 103);
        assert_eq!(count.rows_sent(&first, 14), 104);

        let second = request("2026-01-03T03:04:05Z", 5);
        assert_eq!(count.rows_sent(&second, 14), 5);
    }
}
