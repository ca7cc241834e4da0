//! The rows before and after some rows of an outbox table. All are read without their payloads.

use super::{
    audited::{by_id, columns, row_order},
    read::{Direction, Scope, Walk},
    reader::Reader,
    selection::Selection,
    table::Order,
};
use crate::{
    core::{
        record::mapping::Role,
        wal::pgoutput::{Tuple, Value},
    },
    postgres::client::{
        predicate::{Predicate, predicate},
        quote::literal,
    },
};

/// Some rows of a table.
pub struct Chosen {
    condition: Predicate,
    /// Finds those that the table had when they were chosen.
    scope: Scope,
}

#[derive(Clone, Copy)]
pub enum Side {
    Before,
    /// Also the rows that `order_by` does not tell from the chosen one.
    After,
}

impl Side {
    fn direction(self) -> Direction {
        match self {
            Side::Before => Direction::Down,
            Side::After => Direction::Up,
        }
    }

    /// Returns the SQL clause that sorts the nearest rows first.
    pub fn nearest_first(self, reader: &Reader) -> String {
        format!("ORDER BY {} {}", order(reader), self.direction().keyword())
    }
}

impl Chosen {
    pub fn of(selection: &Selection) -> Chosen {
        let scope = selection.scope();
        Chosen {
            condition: scope.values.clone().and(scope.filter.clone()),
            scope,
        }
    }

    /// Includes the rows that were written since the selection was made.
    pub fn asked(selection: &Selection) -> Chosen {
        Chosen {
            condition: selection.asked(),
            scope: selection.scope(),
        }
    }

    /// Chooses the row of an event. `None`: the table has no such row.
    pub async fn event(reader: &Reader, id: &str) -> anyhow::Result<Option<Chosen>> {
        let mapping = &reader.shape().mapping;
        let row = by_id(reader, "1", mapping.condition.as_deref(), &[id.into()]).await?;
        Ok(row.and(mapping.column(Role::EventId)).map(|column| {
            let table = reader.table();
            Chosen::by_index(table.events_among(predicate!(
                "{} = {}",
                table.value("", column),
                literal(id)
            )))
        }))
    }

    /// Chooses the events of any shard that have one of these ids in `column`. The ids must come from its rows.
    pub fn events(reader: &Reader, column: &str, ids: &[&str]) -> Chosen {
        let ids = Vec::from_iter(ids.iter().map(|id| literal(id))).join(", ");
        let has_id = predicate!("{} IN ({ids})", reader.table().value("", column));
        let is_event = reader.shape().mapping.table_condition.as_deref();
        Chosen::by_index(has_id.and(Predicate::optional(is_event)))
    }

    fn by_index(condition: Predicate) -> Chosen {
        Chosen {
            scope: Scope::quick(condition.clone()),
            condition,
        }
    }

    /// Chooses the rows of these events. A read fails if one id does not fit the column's type. `None`: the events have no ids.
    pub fn with_ids(reader: &Reader, ids: &[&str]) -> Option<Chosen> {
        let table = reader.table();
        let column = table.value("", reader.shape().mapping.column(Role::EventId)?);
        let ids = Vec::from_iter(ids.iter().map(|id| literal(id))).join(", ");
        Some(Chosen::by_index(
            table.events_among(predicate!("{column} IN ({ids})")),
        ))
    }

    /// Passes on the chosen rows in any order, some perhaps twice.
    pub async fn read(
        &self,
        reader: &Reader,
        on_row: impl FnMut(Vec<u8>) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let walk = Walk::new(reader, self.scope.clone(), Direction::Up);
        walk.copy_all(&columns(reader, false), "", on_row).await
    }

    /// Returns whether an event that is not chosen lies on this side of the first chosen one.
    pub async fn has_others(&self, reader: &Reader, side: Side) -> anyhow::Result<bool> {
        let mut scope = self.side(reader, side).await?;
        scope
            .filter
            .narrow(predicate!("{} IS NOT TRUE", self.condition));
        Ok(Walk::new(reader, scope, side.direction()).any().await?)
    }

    /// Passes on all events from the first chosen one to the table's end, in order. It may go back, and
    /// repeat the events from there. [`Chosen::includes`] tells the chosen ones, which come first among
    /// rows with the same `order_by`.
    pub async fn read_from_first(
        &self,
        reader: &Reader,
        on_row: impl FnMut(Vec<u8>) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let is_chosen = format!("{} IS TRUE", self.condition);
        let columns = format!("{}, {is_chosen}", columns(reader, false));
        let order = format!("{}, {is_chosen} DESC", Side::After.nearest_first(reader));
        let walk = self.neighbours(reader, Side::After).await?;
        walk.copy_all(&columns, &order, on_row).await
    }

    /// Returns whether a tuple of [`Chosen::read_from_first`] is a chosen row.
    pub fn includes(tuple: &[u8]) -> bool {
        matches!(
            Tuple::from_bytes(tuple).values().last(),
            Some(Value::Text(b"t"))
        )
    }

    /// Returns a walk over the events on one side of the first chosen one, the nearest range first.
    pub async fn neighbours<'a>(&self, reader: &'a Reader, side: Side) -> anyhow::Result<Walk<'a>> {
        let scope = self.side(reader, side).await?;
        Ok(Walk::new(reader, scope, side.direction()))
    }

    async fn side(&self, reader: &Reader, side: Side) -> anyhow::Result<Scope> {
        let order = order(reader);
        let values = match (self.first(reader).await?.as_deref().map(literal), side) {
            (None, _) => Predicate::None,
            (Some(first), Side::Before) => predicate!("{order} < {first}"),
            // On a slow link, ranges might never catch up with the application's inserts.
            (Some(first), Side::After) if reader.order() == Order::Indexed => {
                let present = reader.up_to(reader.last().await?.as_deref());
                predicate!("{order} >= {first}").and(present)
            }
            (Some(first), Side::After) => predicate!("{order} >= {first}"),
        };
        Ok(Scope::events(reader, values))
    }

    /// Returns the value by which the first chosen row is sorted.
    async fn first(&self, reader: &Reader) -> anyhow::Result<Option<String>> {
        let column = format!("{} AS n", order(reader));
        // OFFSET keeps the planner from trying the whole index of `order_by` for an early hit.
        let select = "SELECT (SELECT n FROM (SELECT n FROM range_rows OFFSET 0) AS r ORDER BY 1 LIMIT 1)::text AS first";
        let mut walk = Walk::new(reader, self.scope.clone(), Direction::Up);
        while let Some(row) = walk.aggregate(&column, select).await? {
            if let Some(first) = row.try_get("first")? {
                return Ok(Some(first));
            }
        }
        Ok(None)
    }
}

/// Returns what the rows are sorted by, as SQL.
fn order(reader: &Reader) -> String {
    match reader.order() {
        Order::None => row_order(reader),
        Order::There | Order::Indexed => reader.order_by().quoted(),
    }
}
