//! Compares a table that was replaced with its successor. A backfill reads only the successor, so a due row that was not
//! copied is *stranded*.

use anyhow::Context as _;

use super::{
    extent::wanted_rows,
    presence::{RowLookup, RowSet},
    ranges,
    read::{Direction, Scope, Walk},
    reader::Reader,
};
use crate::{
    core::record::{column_types::UUID, mapping::Role},
    postgres::{
        client::{conninfo::ConnInfo, quote::literal},
        slot::{backfill::BackfillStart, facts::Backfill},
    },
};

/// The first range is long enough to count the rows of a short gap.
const FIRST_RANGE: u64 = 10_000;

/// Returns the SQL condition for the rows of a gap, which meet each of its `starts`.
pub fn of_gap(former: &Reader, starts: &[BackfillStart]) -> anyhow::Result<String> {
    let each = starts
        .iter()
        .map(|start| Ok(format!("({})", wanted_rows(former, *start)?)));
    Ok(each.collect::<anyhow::Result<Vec<_>>>()?.join(" AND "))
}

/// Returns the SQL condition for the rows that a backfill has yet to publish.
pub fn of_backfill(former: &Reader, backfill: &Backfill) -> anyhow::Result<String> {
    let wanted = wanted_rows(former, backfill.since())?;
    let Some(place) = backfill.reached() else {
        return Ok(wanted);
    };
    let order_by = former.order_by();
    let rest = ranges::resume(&place, order_by).condition(order_by);
    Ok(format!(
        "({wanted}) AND ({rest} OR {} IS NULL)",
        order_by.quoted()
    ))
}

pub struct Comparison<'a> {
    former: &'a Reader,
    info: &'a ConnInfo,
    /// Finds rows in the successor.
    lookup: RowLookup,
}

impl<'a> Comparison<'a> {
    pub async fn new(
        former: &'a Reader,
        successor: u32,
        info: &'a ConnInfo,
    ) -> anyhow::Result<Self> {
        let mapping = &former.shape().mapping;
        // A uuid identifies an event even if the copy has changed a column's type. The successor may give out other ids again.
        let id_type = mapping
            .column(Role::EventId)
            .and_then(|id| former.table().base_type(id));
        let may_repeat_ids = id_type != Some(UUID);
        let lookup =
            RowLookup::find(former.client(), successor, Some(mapping), may_repeat_ids).await?;
        let lookup = lookup.context("the new table was dropped meanwhile")?;
        Ok(Comparison {
            former,
            info,
            lookup,
        })
    }

    pub fn lookup(&self) -> &RowLookup {
        &self.lookup
    }

    /// Returns the events that meet `condition`, and that the successor lacks. It stops once it has `enough` of them. It begins
    /// with the newest rows, because those of a gap are there.
    pub async fn find_missing(&mut self, condition: &str, enough: u64) -> anyhow::Result<RowSet> {
        let mut walk = Walk::new(self.former, self.scope(condition), Direction::Down);
        walk.set_next_rows(FIRST_RANGE);
        let mut missing = RowSet::default();
        while !walk.is_done() && missing.rows() < enough {
            let range = self
                .lookup
                .find_missing_of(&mut walk, self.former.client(), self.info);
            missing.extend(range.await?);
        }
        Ok(missing)
    }

    /// Returns a condition on `order_by` alone that selects the first event which meets `condition`, and all later rows.
    pub async fn rows_from_first(&self, condition: &str) -> anyhow::Result<String> {
        let order_by = self.former.order_by();
        let n = order_by.quoted();
        let mut either = Vec::from_iter(order_by.is_nullable.then(|| format!("{n} IS NULL")));
        if let Some(first) = self.first_value(condition, Direction::Up).await? {
            either.insert(0, format!("{n} >= {}", literal(&first)));
        }
        Ok(either.join(" OR "))
    }

    /// Returns a condition on `order_by` alone that selects the rows after the last event which meets `condition`, and those
    /// without a value.
    pub async fn rows_after_last(&self, condition: &str) -> anyhow::Result<String> {
        let n = self.former.order_by().quoted();
        let last = self.first_value(condition, Direction::Down).await?;
        Ok(last.map_or("true".into(), |last| {
            format!("({n} > {}) IS NOT FALSE", literal(&last))
        }))
    }

    /// Returns the first value of `order_by` in this direction among the events that meet `condition`.
    async fn first_value(
        &self,
        condition: &str,
        direction: Direction,
    ) -> anyhow::Result<Option<String>> {
        let column = format!("{} AS n", self.former.order_by().quoted());
        let select = format!(
            "SELECT (SELECT n FROM wanted WHERE n IS NOT NULL ORDER BY 1 {} LIMIT 1)::text AS first",
            direction.keyword()
        );
        let mut walk = Walk::new(self.former, self.scope(condition), direction);
        walk.set_next_rows(FIRST_RANGE);
        while let Some(range) = walk.aggregate(&column, &select).await? {
            if let Some(first) = range.try_get("first")? {
                return Ok(Some(first));
            }
        }
        Ok(None)
    }

    fn scope(&self, condition: &str) -> Scope {
        Scope::all(self.former.table().events(&format!("({condition})")), false)
    }
}
