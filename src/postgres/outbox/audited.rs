//! The rows that `find` and `audit` look at, each with its place in the order of the commits.

use anyhow::Context as _;
use tokio_postgres::{error::SqlState, types::Type};

use super::{read::ReadError, reader::Reader, table::Order};
use crate::{
    base::fix::Fix,
    core::{
        record::{
            column_types::{INT2, INT4, INT8},
            mapping::Role,
            path::column_of,
        },
        wal::pgoutput::{Tuple, Value},
    },
    postgres::{
        client::{
            error::{OUR_ROLE, explain, unless_denied},
            quote::{ident, literal},
            script::sql_file,
        },
        slot::{condition, horizon::full_xid},
    },
};

/// What follows the mapped columns in each tuple.
#[derive(Clone, Copy, Debug)]
pub struct RowFacts {
    /// The transaction that wrote the row.
    pub xid: u64,
    /// Rises roughly with the order of the commits: the row's number, else its time, else its transaction,
    /// unless walpost marks the rows.
    pub row_order: Option<i64>,
    /// The row may have been there before the slot, which then never had it.
    pub is_before_slot: bool,
}

impl RowFacts {
    pub fn of(reader: &Reader, tuple: &[u8]) -> anyhow::Result<RowFacts> {
        let values = Tuple::from_bytes(tuple).values();
        let mut texts = values.skip(reader.shape().columns.len()).map(text);
        let mut next = || texts.next().flatten();
        let xid: i64 = next().context("a row has no transaction")?.parse()?;
        Ok(RowFacts {
            // A frozen row may seem older than the server's first transaction.
            xid: xid.max(0).cast_unsigned(),
            row_order: next().and_then(|text| text.parse().ok()),
            is_before_slot: next() == Some("t"),
        })
    }
}

fn text(value: Value<'_>) -> Option<&str> {
    match value {
        Value::Text(text) => std::str::from_utf8(text).ok(),
        _ => None,
    }
}

/// Column `order_by` holds whole numbers, which are then each row's `row_order`.
pub fn is_numbered(reader: &Reader) -> bool {
    [INT2, INT4, INT8].contains(&reader.order_by().type_oid)
}

/// Returns the row of an event, by one of the spellings of its id; of several rows one that has the first spelling.
pub async fn row_of(
    reader: &Reader,
    slot: &str,
    spellings: &[String],
) -> anyhow::Result<Option<Vec<u8>>> {
    let table = reader.table();
    let select = columns_and_facts(reader, slot, false).await?;
    by_id(
        reader,
        &select,
        table.shape.mapping.condition.as_deref(),
        spellings,
    )
    .await
}

/// Whose event a record is.
pub enum RowOfRecord {
    NoRow,
    /// The row is another shard's, or has no `row_order`. Its record is in no known order with ours.
    Unordered,
    Own {
        row_order: i64,
    },
}

pub async fn row_of_record(reader: &Reader, id: &str) -> anyhow::Result<RowOfRecord> {
    let table = reader.table();
    let (is_own, row_order) = (table.events(), row_order(reader));
    let select = format!("CASE WHEN {is_own} THEN {row_order} END");
    let Some(tuple) = by_id(reader, &select, None, &[id.into()]).await? else {
        return Ok(RowOfRecord::NoRow);
    };
    let value = Tuple::from_bytes(&tuple).values().next().and_then(text);
    Ok(match value.and_then(|value| value.parse().ok()) {
        Some(row_order) => RowOfRecord::Own { row_order },
        None => RowOfRecord::Unordered,
    })
}

/// Returns whether clean-up has removed rows of the table.
pub async fn was_cleaned(reader: &Reader) -> anyhow::Result<bool> {
    let text = "SELECT FROM walpost.cleanup WHERE outbox = $1 AND removed_rows > 0";
    let outbox = reader.table().name.to_string();
    let rows = reader
        .client()
        .query_typed(text, &[(&outbox, Type::TEXT)])
        .await;
    Ok(!rows.map_err(explain)?.is_empty())
}

/// Returns the index of the first SQL condition that the row of an event meets, whichever shard has it.
pub async fn first_met(
    reader: &Reader,
    spellings: &[String],
    conditions: &[String],
) -> anyhow::Result<Option<usize>> {
    let table = reader.table();
    let select = index_of_first_met(conditions.iter());
    let tuple = by_id(
        reader,
        &select,
        table.shape.mapping.table_condition.as_deref(),
        spellings,
    )
    .await?;
    Ok(tuple.and_then(|tuple| slot_index(&tuple)))
}

pub(super) async fn by_id(
    reader: &Reader,
    columns: &str,
    events: Option<&str>,
    spellings: &[String],
) -> anyhow::Result<Option<Vec<u8>>> {
    let table = reader.table();
    let Some(column) = table.shape.mapping.column(Role::EventId) else {
        return Ok(None);
    };
    let id = table.value("", column);
    // Constants without a type take the column's, so an index serves.
    let ids: Vec<_> = spellings.iter().map(|text| literal(text)).collect();
    let has_id = condition::and(&format!("{id} IN ({})", ids.join(", ")), events);
    let first = ids.first().context("no event id")?;
    let source = table.source();
    let select = format!(
        "SELECT {columns} FROM {source} WHERE {has_id} ORDER BY {id} = {first} DESC LIMIT 1"
    );
    let error = match reader.look_up(&select, &id).await {
        Err(ReadError::Sql(error)) => error,
        tuples => return Ok(tuples?.pop()),
    };
    let name = table.quoted();
    match error.code() {
        // No value of the column's type is written like this.
        Some(code) if code.code().starts_with("22") && table.base_type(column).is_some() => {
            // One spelling that does not fit, such as a uuid in quotes, fails the whole list.
            for one in spellings.chunks(1).filter(|_| spellings.len() > 1) {
                if let Some(tuple) = Box::pin(by_id(reader, columns, events, one)).await? {
                    return Ok(Some(tuple));
                }
            }
            Ok(None)
        }
        Some(&SqlState::QUERY_CANCELED) => Err(explain(error).context(format!(
            "searching table {name} took too long: raise --timeout, or let its owner run `CREATE INDEX CONCURRENTLY ON {name} ({id})`"
        ))),
        _ => Err(explain(error).context(format!("cannot search table {name}"))),
    }
}

/// Returns the mapped columns and the [`RowFacts`], as SQL. Without `has_payload` a payload that nothing else
/// depends on is left empty, which spares the server its large values.
pub async fn columns_and_facts(
    reader: &Reader,
    slot: &str,
    has_payload: bool,
) -> anyhow::Result<String> {
    let before_slot = before_slot(reader, slot).await?;
    Ok(with_facts(reader, has_payload, &before_slot))
}

/// Like [`columns_and_facts`] without the payload, for the rows of several slots. Each of those comes with the SQL
/// condition for its rows. [`slot_index`] tells which one a row meets.
pub async fn columns_facts_and_slot(
    reader: &Reader,
    slots: &[(String, String)],
) -> anyhow::Result<String> {
    let mut before_its_slot = String::new();
    for (condition, slot) in slots {
        before_its_slot += &format!(
            "WHEN {condition} THEN {} ",
            before_slot(reader, slot).await?
        );
    }
    let facts = with_facts(reader, false, &format!("CASE {before_its_slot}END"));
    let conditions = slots.iter().map(|(condition, _)| condition);
    Ok(format!("{facts}, {}", index_of_first_met(conditions)))
}

/// Returns the index in the last column of a tuple, such as one of [`columns_facts_and_slot`].
pub fn slot_index(tuple: &[u8]) -> Option<usize> {
    text(Tuple::from_bytes(tuple).values().last()?)?
        .parse()
        .ok()
}

/// Returns the index of the first of these SQL conditions that a row meets, as SQL.
fn index_of_first_met<'a>(conditions: impl Iterator<Item = &'a String>) -> String {
    let cases = conditions
        .enumerate()
        .map(|(index, condition)| format!("WHEN {condition} THEN {index}"));
    format!("CASE {} END", cases.collect::<Vec<_>>().join(" "))
}

fn with_facts(reader: &Reader, has_payload: bool, before_slot: &str) -> String {
    let columns = columns(reader, has_payload);
    format!(
        "{columns}, {}, {}, {before_slot}",
        full_xid("xmin"),
        row_order(reader)
    )
}

/// Returns the mapped columns, as SQL.
pub fn columns(reader: &Reader, has_payload: bool) -> String {
    let table = reader.table();
    let (shape, mapping) = (&table.shape, &table.shape.mapping);
    let is_unused = |column: &str| {
        let exists = |name: &str| shape.columns.iter().any(|one| one == name);
        let uses = mapping
            .all_columns()
            .filter(|name| column_of(name, exists) == column);
        mapping.column(Role::Payload) == Some(column)
            && uses.count() == 1
            && !mapping.tombstone_on_empty
    };
    let columns = shape
        .columns
        .iter()
        .map(|column| match !has_payload && is_unused(column) {
            true => format!("CASE WHEN {} IS NOT NULL THEN '' END", ident(column)),
            false => ident(column),
        });
    columns.collect::<Vec<_>>().join(", ")
}

/// Returns [`RowFacts::row_order`], as SQL.
pub(super) fn row_order(reader: &Reader) -> String {
    let table = reader.table();
    let time = table
        .time_column
        .as_deref()
        .and_then(|column| table.time(column).ok());
    match time {
        _ if is_numbered(reader) => table.order_by.quoted(),
        Some(time) => format!("pg_catalog.floor(extract(epoch FROM {time}) * 1000)"),
        // Marking gives a row a later transaction, in no order.
        None if table.shape.mapping.unsent.is_some() => "NULL::bigint".into(),
        None => full_xid("xmin"),
    }
}

/// Returns [`RowFacts::is_before_slot`], as SQL. An UPDATE gives such a row a later transaction, but no other `order_by`.
async fn before_slot(reader: &Reader, slot: &str) -> anyhow::Result<String> {
    let text = sql_file!("outbox/rows_before_slot");
    let outbox = reader.table().name.to_string();
    let unsent = reader.shape().mapping.unsent.as_ref();
    let marks_rows = unsent.is_some();
    let values = [
        (&slot as _, Type::TEXT),
        (&outbox as _, Type::TEXT),
        (&marks_rows as _, Type::BOOL),
    ];
    let rows = reader
        .client()
        .query_typed(text, &values)
        .await
        .map_err(|error| {
            unless_denied(error, "read walpost.covered", || {
                Fix::from(&format!(
                    "let its owner run `GRANT SELECT ON ALL TABLES IN SCHEMA walpost TO {OUR_ROLE}`"
                ))
            })
        })?;
    let Some(row) = rows.first() else {
        return Ok("false".into());
    };
    let mut is_older = match row.try_get::<_, i64>("since_xid")? {
        0 => "false".into(),
        since_xid => format!("{} < {since_xid}", full_xid("xmin")),
    };
    let order_by = reader.order_by();
    let column: Option<&str> = row.try_get("order_by")?;
    if let Some(above) = row.try_get::<_, Option<&str>>("above")?
        && order_by.order != Order::None
        && column == Some(order_by.name.as_str())
    {
        is_older += &format!(" OR {} <= {}", order_by.quoted(), literal(above));
    }
    Ok(match unsent {
        // No relay has sent such a row, so it was up to walpost.
        Some(unsent) if row.try_get("has_unsent_rows")? => {
            format!("(({is_older}) AND ({unsent}) IS FALSE)")
        }
        _ => format!("({is_older})"),
    })
}
