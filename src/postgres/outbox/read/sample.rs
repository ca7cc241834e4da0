//! Runs a statement that needs only the first events of a table. That is quick, unless `where` leaves few of its rows.

use tokio_postgres::Row;

use super::{Direction, ReadError, Scope, Walk};
use crate::postgres::{
    client::{
        predicate::{Predicate, predicate},
        quote::literal,
    },
    outbox::{reader::Reader, table::Order},
};

/// The most events that such a statement may need.
pub const SAMPLE_ROWS: usize = 1_000;

/// `statement` makes the query from a condition for the events with these `values` of `order_by`.
/// If it gives way, a walk in `direction` finds the first events, and the condition then names them.
pub async fn sample(
    reader: &Reader,
    values: Predicate,
    direction: Direction,
    statement: impl Fn(&Predicate) -> String,
) -> anyhow::Result<Vec<Row>> {
    let scope = Scope::events(reader, values);
    let mut events = scope.values.clone().and(scope.filter.clone());
    if reader.order() == Order::Indexed {
        let transaction = reader.access().begin("", &reader.patience()).await?;
        match transaction.query(&statement(&events)).await {
            Err(ReadError::GaveWay(_)) => reader.note_giving_way(),
            rows => return Ok(rows?),
        }
        events = first_values(reader, scope, direction).await?.and(events);
    }
    Ok(reader.query("", &statement(&events)).await?)
}

/// Selects the first events that have a value of `order_by`, and all without one.
async fn first_values(
    reader: &Reader,
    scope: Scope,
    direction: Direction,
) -> anyhow::Result<Predicate> {
    let n = reader.order_by().quoted();
    let column = format!("{n} AS n");
    let select = format!(
        "SELECT array(SELECT n::text FROM range_rows ORDER BY range_rows.n {} LIMIT {SAMPLE_ROWS}) AS found",
        direction.keyword()
    );
    let mut walk = Walk::new(reader, scope, direction);
    // An SQL list cannot be empty.
    let mut values = vec!["NULL".to_owned()];
    while values.len() <= SAMPLE_ROWS
        && let Some(row) = walk.aggregate(&column, &select).await?
    {
        values.extend(
            row.try_get::<_, Vec<&str>>("found")?
                .into_iter()
                .map(literal),
        );
    }
    Ok(predicate!("{n} IN ({}) OR {n} IS NULL", values.join(",")))
}
