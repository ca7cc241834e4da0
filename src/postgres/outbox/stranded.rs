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
        client::conninfo::ConnInfo,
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

/// Returns the SQL condition for the first `due` event and all later rows. These follow it, so that each key ends with its newest row.
pub fn rows_from_first(former: &Reader, due: &str) -> String {
    let (table, order_by) = (former.table(), former.order_by());
    let n = order_by.quoted();
    let first = format!(
        "SELECT {n} FROM {} WHERE {} ORDER BY 1 LIMIT 1",
        table.source(),
        table.events(due)
    );
    if order_by.is_nullable {
        format!("{n} >= ({first}) OR {n} IS NULL")
    } else {
        format!("{n} >= ({first})")
    }
}

/// One walk through the due rows of a replaced table. It begins with the newest, because those of a gap are there.
pub struct Comparison<'a> {
    former: &'a Reader,
    walk: Walk<'a>,
    info: &'a ConnInfo,
    /// Finds rows in the successor.
    lookup: RowLookup,
}

impl<'a> Comparison<'a> {
    pub async fn new(
        former: &'a Reader,
        due: &str,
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
        let scope = Scope::all(former.table().events(due), false);
        let mut walk = Walk::new(former, scope, Direction::Down);
        walk.set_next_rows(FIRST_RANGE);
        Ok(Comparison {
            former,
            walk,
            info,
            lookup,
        })
    }

    pub fn lookup(&self) -> &RowLookup {
        &self.lookup
    }

    /// Reads on to the next range with due events that the successor lacks, and returns those. `None`: the table is read.
    pub async fn next_missing(&mut self) -> anyhow::Result<Option<RowSet>> {
        while !self.walk.is_done() {
            let client = self.former.client();
            let missing = self
                .lookup
                .find_missing_of(&mut self.walk, client, self.info);
            let missing = missing.await?;
            if missing.rows() > 0 {
                return Ok(Some(missing));
            }
        }
        Ok(None)
    }
}
