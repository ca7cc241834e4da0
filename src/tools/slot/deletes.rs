//! Answers whether the application may have deleted rows since a horizon. `recover` and `uninstall` rely on that before they drop a
//! slot that they could not search, because the slot has the only copy of such a row's event.
//!
//! There is one proof: the sequence of `order_by` counts by one and had no cache at the horizon, and each number since then has a
//! row. Otherwise only the operator can say that no row was deleted, with `--assume-rows-kept`. The server's statistics prove
//! nothing, because a connection reports its deletes late or never.

use crate::postgres::{
    outbox::{
        reader::Reader,
        unpublished::missing_numbers::{self, Allowance, MissingNumbers},
    },
    slot::horizon::Horizon,
};

/// The verb in `walpost.audit_log` for `--assume-rows-kept`.
pub const ASSUMED: &str = "assume-rows-kept";

pub struct Deletes {
    /// The error says why the numbers show nothing.
    pub numbers: Result<MissingNumbers, String>,
    /// The numbers cover each row that may be unpublished.
    pub are_all_rows_counted: bool,
}

impl Deletes {
    /// Looks for the numbers since the horizon that have no row.
    pub async fn count(
        reader: &Reader,
        horizon: Option<&Horizon>,
        allowance: Allowance,
    ) -> anyhow::Result<Deletes> {
        let numbers = missing_numbers::since(reader, horizon, allowance).await?;
        let are_all_rows_counted = match (&numbers, horizon) {
            (Err(_), _) => false,
            (Ok(numbers), _) if !numbers.has_both_ends() || !numbers.skipped.is_empty() => false,
            (Ok(numbers), Some(horizon)) => {
                !missing_numbers::has_holes_before(reader, horizon, numbers).await?
            }
            (Ok(_), None) => true,
        };
        Ok(Deletes {
            numbers,
            are_all_rows_counted,
        })
    }

    pub fn are_ruled_out(&self) -> bool {
        self.are_all_rows_counted && self.numbers.as_ref().is_ok_and(|it| it.missing == 0)
    }
}

/// Adds `--assume-rows-kept` to the way around a refusal that the flag would lift.
pub fn or_assume_rows_kept(way: &str) -> String {
    format!(
        "{way}. If you know that nothing but walpost's clean-up has removed rows since the last published event, repeat this \
         command with --assume-rows-kept instead"
    )
}
