//! Where the requested rows of a table begin, and how many they are. No index finds rows by their transactions, so this
//! looks at all of them.

use crate::postgres::{backfill::Since, horizon, ranges::Start, slices::Slice, table::Reader};

pub struct Extent {
    pub start: Start,
    /// From there on. Others may commit meanwhile.
    pub rows: u64,
}

/// How many rows of these tables that are now.
pub async fn count(readers: &[Reader], since: Since) -> anyhow::Result<u64> {
    let mut rows = 0;
    for reader in readers {
        rows += reader.extent(since).await?.map_or(0, |extent| extent.rows);
    }
    Ok(rows)
}

impl Reader {
    /// `None`: there are no such rows.
    pub async fn extent(&self, since: Since) -> anyhow::Result<Option<Extent>> {
        let time = since.time.map(|at| self.since_time(at)).transpose()?;
        let either = since.transaction.map(horizon::is_recent).into_iter();
        let either: Vec<_> = either.chain(time).collect();
        let wanted = match either.as_slice() {
            [] => "true".into(),
            either => either.join(" OR "),
        };
        let Some(start) = self.first(&wanted).await? else {
            return Ok(None);
        };
        let mut rows = 0;
        for part in self.parts(&start) {
            let mut slices = self.slices(part);
            while let Some(slice) = slices.next().await? {
                rows += self.count_where(&slice.rows).await?;
            }
        }
        Ok(Some(Extent { start, rows }))
    }

    /// The first row that meets the condition.
    async fn first(&self, wanted: &str) -> anyhow::Result<Option<Start>> {
        for part in self.parts(&Start::First) {
            let mut slices = self.slices(part);
            while let Some(Slice { rows, .. }) = slices.next().await? {
                if let Some(start) = self.nth(&format!("{rows} AND ({wanted})"), 0).await? {
                    self.end().await?;
                    return Ok(Some(start));
                }
            }
        }
        Ok(None)
    }

    /// The rows from there on, as SQL: those with a value of `order_by`, then those without.
    fn parts(&self, start: &Start) -> Vec<String> {
        let mut parts = vec![self.from(start)];
        if self.has_nulls && *start != Start::Nulls {
            parts.push(self.from(&Start::Nulls));
        }
        parts
    }
}
