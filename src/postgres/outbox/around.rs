//! The rows before and after some rows of an outbox table. All are read without their payloads.

use super::{
    audited::{age, by_id, columns, select},
    copy::Rows,
    reader::Reader,
    selection::Selection,
    table::Order,
};
use crate::{
    core::{
        record::mapping::Role,
        wal::pgoutput::{Tuple, Value},
    },
    postgres::client::quote::literal,
};

/// Some rows of a table.
pub struct Chosen {
    /// As SQL.
    condition: String,
    /// A condition with the same first row, which is quicker to find by it.
    first_among: String,
}

#[derive(Clone, Copy)]
pub enum Side {
    Before,
    /// Also the rows that `order_by` does not tell from the chosen one.
    After,
}

impl Chosen {
    pub fn of(selection: &Selection) -> Chosen {
        Chosen::by(selection.condition())
    }

    /// Includes the rows that were written since the selection was made.
    pub fn asked(selection: &Selection) -> Chosen {
        Chosen {
            condition: selection.asked(),
            first_among: selection.first_among(),
        }
    }

    fn by(condition: String) -> Chosen {
        Chosen {
            first_among: condition.clone(),
            condition,
        }
    }

    /// Chooses the row of an event. `None`: the table has no such row.
    pub async fn event(reader: &Reader, id: &str) -> anyhow::Result<Option<Chosen>> {
        let (table, mapping) = (reader.table(), &reader.shape().mapping);
        let select = format!("SELECT 1 FROM {}", table.source());
        let row = by_id(reader, &select, mapping.condition.as_deref(), &[id.into()]).await?;
        let column = row.and(mapping.column(Role::EventId));
        let has_id = |column| format!("{} = {}", table.value("", column), literal(id));
        Ok(column.map(|column| Chosen::by(table.events(&has_id(column)))))
    }

    /// Reads the chosen rows in any order, in the open transaction.
    pub async fn rows(&self, reader: &Reader) -> anyhow::Result<Rows> {
        let (columns, source) = (columns(reader, false), reader.table().source());
        let select = format!("SELECT {columns} FROM {source} WHERE {}", self.condition);
        reader.copy(&select).await
    }

    /// Returns whether an event that is not chosen lies on this side of the first chosen one.
    pub async fn has_others(&self, reader: &Reader, side: Side) -> anyhow::Result<bool> {
        let (source, side) = (reader.table().source(), self.side(reader, side));
        // Without an order the server hopes for an early hit, and reads the table from its start.
        let sorted = match reader.order() {
            Order::Indexed => format!("ORDER BY {}", order(reader)),
            Order::None | Order::There => String::new(),
        };
        let others = format!(
            "SELECT FROM {source} WHERE {side} AND ({}) IS NOT TRUE {sorted} LIMIT 1",
            self.condition
        );
        let row = reader
            .read_one(&format!(
                "SELECT pg_catalog.count(*) > 0 FROM ({others}) AS r"
            ))
            .await?;
        Ok(row.try_get(0)?)
    }

    /// Reads all events from the first chosen one on, in order and in the open transaction. [`Chosen::includes`] tells the
    /// chosen ones, which come first among rows with the same `order_by`.
    pub async fn rows_from_first(&self, reader: &Reader) -> anyhow::Result<Rows> {
        let (columns, source) = (columns(reader, false), reader.table().source());
        let (later, order) = (self.side(reader, Side::After), order(reader));
        let is_chosen = format!("({}) IS TRUE", self.condition);
        let select = format!(
            "SELECT {columns}, {is_chosen} FROM {source} WHERE {later} ORDER BY {order}, {is_chosen} DESC"
        );
        reader.copy(&select).await
    }

    /// Returns whether a tuple of [`Chosen::rows_from_first`] is a chosen row.
    pub fn includes(tuple: &[u8]) -> bool {
        matches!(
            Tuple::from_bytes(tuple).values().last(),
            Some(Value::Text(b"t"))
        )
    }

    /// Reads at most `limit` events on one side of the first chosen one, the nearest first and in the open transaction. Each
    /// has its [`super::audited::RowFacts`].
    pub async fn neighbours(
        &self,
        reader: &Reader,
        slot: &str,
        side: Side,
        limit: usize,
    ) -> anyhow::Result<Rows> {
        let (select, condition) = (select(reader, slot, false).await?, self.side(reader, side));
        let direction = match side {
            Side::Before => "DESC",
            Side::After => "ASC",
        };
        let order = order(reader);
        let select =
            format!("{select} WHERE {condition} ORDER BY {order} {direction} LIMIT {limit}");
        reader.copy(&select).await
    }

    fn side(&self, reader: &Reader, side: Side) -> String {
        let (table, order) = (reader.table(), order(reader));
        let first = format!(
            "SELECT {order} FROM {} WHERE {} ORDER BY 1 LIMIT 1",
            table.source(),
            self.first_among
        );
        let operator = match side {
            Side::Before => "<",
            Side::After => ">=",
        };
        table.events(&format!("{order} {operator} ({first})"))
    }
}

/// Returns what the rows are sorted by, as SQL.
fn order(reader: &Reader) -> String {
    match reader.order() {
        Order::None => age(reader),
        Order::There | Order::Indexed => reader.order_by().quoted(),
    }
}
