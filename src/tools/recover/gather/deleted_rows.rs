//! Checks each table for rows that were deleted in the gap, which no backfill can publish.
//!
//! | evidence | finding |
//! |---|---|
//! | A number that the table's sequence gave out after the horizon has no row | Events may be lost |
//! | The numbers do not cover the whole gap, and the table is empty | Events may be lost |
//! | `order_by` has no sequence that counts by one | The table cannot be checked |
//! | Otherwise | No deleted row was found |

use crate::{
    base::time::in_utc,
    os::terminal::quantity,
    postgres::{
        client::quote::{ident, table},
        outbox::{
            reader::Reader,
            unpublished::missing_numbers::{Allowance, MissingNumbers, OpenBelow},
        },
    },
    tools::{
        missing_numbers::{MissingNumbersReport, list_ranges},
        recover::decide::range::Horizons,
        slot::{
            Setup,
            deletes::Deletes,
            plan::{Cost, CostKind},
        },
    },
};

pub struct DeletedRows {
    tables: Vec<CheckedTable>,
}

struct CheckedTable {
    name: String,
    /// `None`: its numbers show nothing.
    numbers: Option<MissingNumbers>,
    are_all_rows_counted: bool,
    finding: Finding,
    /// The finding in words.
    text: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Finding {
    MayBeLost,
    CannotCheck,
    NoneFound,
}

impl DeletedRows {
    pub async fn count<'a>(
        setup: &Setup,
        readers: impl IntoIterator<Item = &'a Reader>,
        horizons: &Horizons,
        allowance: Allowance,
    ) -> anyhow::Result<Self> {
        let mut tables = Vec::new();
        for reader in readers {
            let deletes = Deletes::count(reader, horizons.horizon(), allowance).await?;
            let role = &setup.conninfo().user;
            tables.push(CheckedTable::judge(reader, deletes, horizons, role).await?);
        }
        Ok(DeletedRows { tables })
    }

    pub fn costs(&self) -> Vec<Cost> {
        self.tables.iter().filter_map(CheckedTable::cost).collect()
    }

    /// Returns the costs of the tables whose result has changed since an `earlier` count.
    pub fn costs_since(&self, earlier: &DeletedRows) -> Vec<Cost> {
        let pairs = self.tables.iter().zip(&earlier.tables);
        let changed =
            pairs.filter(|(now, was)| now.finding != was.finding || now.missing() != was.missing());
        changed.filter_map(|(now, _)| now.cost()).collect()
    }

    pub fn has_missing_numbers(&self) -> bool {
        self.tables.iter().any(|table| table.missing() > Some(0))
    }

    /// Returns whether the numbers of a table do not cover its whole gap.
    pub fn has_uncounted_rows(&self) -> bool {
        !self.tables.iter().all(|table| table.are_all_rows_counted)
    }

    /// Returns a line for each table in which no deleted row was found.
    pub fn describe_complete_tables(&self) -> impl Iterator<Item = &str> {
        let complete = self
            .tables
            .iter()
            .filter(|table| table.finding == Finding::NoneFound);
        complete.map(|table| table.text.as_str())
    }

    pub fn into_reports(self) -> Vec<MissingNumbersReport> {
        let report =
            |table: CheckedTable| Some(MissingNumbersReport::new(table.name, table.numbers?));
        self.tables.into_iter().filter_map(report).collect()
    }
}

impl CheckedTable {
    /// Applies the table at the top of this file. `role` is ours, for the advice of a GRANT.
    async fn judge(
        reader: &Reader,
        deletes: Deletes,
        horizons: &Horizons,
        role: &str,
    ) -> anyhow::Result<Self> {
        let name = table(&reader.table().name);
        let Deletes {
            numbers,
            are_all_rows_counted,
        } = deletes;
        let (mut finding, mut text) = match &numbers {
            Ok(numbers) if numbers.missing > 0 => {
                (Finding::MayBeLost, describe(&name, numbers, role))
            }
            Ok(numbers) => (Finding::NoneFound, describe(&name, numbers, role)),
            Err(why) => (
                Finding::CannotCheck,
                format!("Cannot check {name} for deleted rows: {why}."),
            ),
        };
        let numbers = numbers.ok();
        let is_conclusive = finding == Finding::MayBeLost
            || numbers.as_ref().is_some_and(MissingNumbers::has_both_ends);
        if !is_conclusive && reader.is_empty().await? {
            let gap = horizons.of_backfill.as_ref();
            let since = gap.map(|gap| format!(" since {}", in_utc(gap.time_before)));
            finding = Finding::MayBeLost;
            text = format!(
                "Events may be lost: {name} is empty, and a row that was written{} and deleted again cannot be \
                 published.\n  {text}",
                since.unwrap_or_default()
            );
        }
        Ok(CheckedTable {
            name,
            numbers,
            are_all_rows_counted,
            finding,
            text,
        })
    }

    fn cost(&self) -> Option<Cost> {
        match self.finding {
            Finding::MayBeLost => Some(Cost::reported(CostKind::Events, self.text.clone())),
            Finding::CannotCheck => Some(Cost::unknown_past(self.text.clone())),
            Finding::NoneFound => None,
        }
    }

    fn missing(&self) -> Option<u64> {
        Some(self.numbers.as_ref()?.missing)
    }
}

/// Says how many rows of the table may be deleted, and which numbers could not be checked.
fn describe(table: &str, numbers: &MissingNumbers, role: &str) -> String {
    let MissingNumbers {
        column,
        from,
        to,
        missing,
        ranges,
        ..
    } = numbers;
    let mut text = match missing {
        0 if to < from => format!("No deleted rows found in {table}."),
        0 if to == from => format!("No deleted rows found in {table} ({column} {from})."),
        0 => format!("No deleted rows found in {table} ({column} {from} to {to})."),
        _ => format!(
            "Events may be lost: at most {} deleted from {table}, which has no row for {column} {}.\n  Rollbacks, crashes, failovers and \
             rows deleted after publishing leave such gaps too.",
            quantity(*missing, "row"),
            list_ranges(ranges, *missing)
        ),
    };
    if !numbers.skipped.is_empty() {
        text += &format!(
            "\n  The sequence has skipped {column} {}, as it does at a promotion. Rows that were deleted just then would look the same.",
            list_ranges(&numbers.skipped, 0)
        );
    }
    if let Some(open) = numbers.open_below {
        let why = match open {
            OpenBelow::NoOlderRow => "no older row is left",
            OpenBelow::Cache => "connections may have had such numbers in the sequence's cache",
        };
        text += &format!("\n  Not checked below {column} {from}: {why}.");
    }
    if numbers.is_open_above {
        let why = match &numbers.denied_sequence {
            Some(name) => format!(
                "that needs `GRANT SELECT ON SEQUENCE {name} TO {}`",
                ident(role)
            ),
            None => "no sequence has the last number".into(),
        };
        text += &format!("\n  Not checked above {column} {to}: {why}.");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_without_a_row_are_counted_and_named() {
        let mut numbers = MissingNumbers {
            column: "seq".into(),
            from: 4,
            to: 12,
            missing: 3,
            ranges: vec![(5, 6), (9, 9)],
            skipped: Vec::new(),
            open_below: None,
            is_open_above: true,
            denied_sequence: Some("s".into()),
        };
        let text = describe("t", &numbers, "r");
        let deleted = "at most 3 rows deleted from t, which has no row for seq 5-6, 9.";
        assert!(text.contains(deleted), "{text}");
        assert!(
            text.contains("above seq 12: that needs `GRANT SELECT ON SEQUENCE s TO r`"),
            "{text}"
        );
        numbers.missing = 40;
        assert!(describe("t", &numbers, "r").contains("5-6, 9, …"));
        numbers.missing = 1;
        assert!(describe("t", &numbers, "r").contains("at most 1 row deleted"));
        (numbers.missing, numbers.is_open_above) = (0, false);
        assert_eq!(
            describe("t", &numbers, "r"),
            "No deleted rows found in t (seq 4 to 12)."
        );
    }
}
