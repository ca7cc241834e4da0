//! What the tables show of rows that were deleted in the gap, and so are lost.

use crate::{
    base::time::in_utc,
    postgres::{
        client::quote::{ident, table},
        outbox::{
            deleted,
            reader::Reader,
            sequence_gaps::{self, SequenceGaps},
        },
    },
    tools::slot::{
        gap_report::{GapReport, counted},
        plan::{Cost, CostKind, recover::Marks},
    },
};

/// The result for each table.
pub(super) struct Deletions(Vec<OfTable>);

struct OfTable {
    table: String,
    gaps: Option<SequenceGaps>,
    /// `None`: no row is missing.
    kind: Option<CostKind>,
    text: String,
}

impl Deletions {
    /// `role`: ours, for the advice of a GRANT.
    pub async fn count(readers: &[Reader], marks: &Marks, role: &str) -> anyhow::Result<Self> {
        let mut tables = Vec::new();
        for reader in readers {
            let table = table(&reader.table().name);
            let gaps = sequence_gaps::since(reader, marks.start.as_ref()).await?;
            let (mut kind, mut text, is_whole) = match &gaps {
                Ok(gaps) => (
                    (gaps.missing > 0).then_some(CostKind::Events),
                    counted(&table, gaps, &ident(role)),
                    gaps.missing > 0 || !(gaps.is_open_below || gaps.is_open_above),
                ),
                Err(why) => {
                    let text = format!("Cannot check {table} for deleted rows: {why}.");
                    (Some(CostKind::Unchecked), text, false)
                }
            };
            if !is_whole && deleted::is_usual(reader).await? {
                let since = marks
                    .gap_start
                    .map(|start| format!(" since {}", in_utc(start.at)));
                kind = Some(CostKind::Events);
                text = format!(
                    "Events may be lost: {table} is empty or has its rows deleted, and a row that was written{} and deleted again cannot be \
                     published.\n  {text}",
                    since.unwrap_or_default()
                );
            }
            tables.push(OfTable {
                table,
                gaps: gaps.ok(),
                kind,
                text,
            });
        }
        Ok(Deletions(tables))
    }

    pub fn costs(&self) -> Vec<Cost> {
        self.0.iter().filter_map(OfTable::cost).collect()
    }

    /// Returns whether the count has left out the oldest or the newest rows of a table.
    pub fn has_uncounted_rows(&self) -> bool {
        let mut counts = self.0.iter().flat_map(|table| &table.gaps);
        counts.any(|gaps| gaps.is_open_below || gaps.is_open_above)
    }

    /// Returns the costs that an earlier count did not have.
    pub fn news(&self, earlier: &Deletions) -> impl Iterator<Item = Cost> {
        let both = self.0.iter().zip(&earlier.0);
        let changed =
            both.filter(|(now, was)| (now.kind, now.missing()) != (was.kind, was.missing()));
        changed.filter_map(|(now, _)| now.cost())
    }

    /// Returns a line for each table that lacks no row.
    pub fn reassurances(&self) -> impl Iterator<Item = &str> {
        let whole = self.0.iter().filter(|table| table.kind.is_none());
        whole.map(|table| table.text.as_str())
    }

    pub fn numbers(self) -> Vec<GapReport> {
        let report = |one: OfTable| Some(GapReport::of(one.table, one.gaps?));
        self.0.into_iter().filter_map(report).collect()
    }
}

impl OfTable {
    fn cost(&self) -> Option<Cost> {
        Some(match self.kind? {
            CostKind::Unchecked => Cost::unknown_past(self.text.clone()),
            kind => Cost::new(kind, self.text.clone()),
        })
    }

    fn missing(&self) -> Option<u64> {
        self.gaps.as_ref().map(|gaps| gaps.missing)
    }
}
