//! Supplies the SQL for the holes of the files in `sql/queries/cleanup/`, such as `{table}`.

use std::time::Duration;

use super::Limits;
use crate::{
    base::table_name::TableName,
    postgres::{
        client::{
            predicate::{Predicate, predicate},
            quote::{ident, literal},
            script::sql_file,
        },
        outbox::{audited::is_numbered, reader::Reader, table::Order},
    },
};

/// Returns a file of `sql/queries/cleanup/`, filled from the cleaner's [`TableHoles`] and these further values:
/// `cleanup_sql!(cleaner, "delete_published", batch = rows)`.
macro_rules! cleanup_sql {
    ($cleaner:expr, $file:literal $(, $hole:ident = $sql:expr)* $(,)?) => {
        $crate::postgres::client::script::sql_for_table!(
            concat!("cleanup/", $file),
            $cleaner.holes,
            [table table_name oid outbox keep order_by order_by_name order_text id_text order_number
             is_event may_be_unsent where_may_change set_trigger_path]
            $(, $hole = $sql)*
        )
    };
}

/// Runs a [`cleanup_sql!`], and returns its rows: `query!(cleaner, "pass/prepare_progress")`.
macro_rules! query {
    ($cleaner:expr, $($file_and_values:tt)*) => {
        $cleaner.query($crate::postgres::outbox::cleanup::statement::cleanup_sql!($cleaner, $($file_and_values)*))
    };
}
pub(super) use {cleanup_sql, query};

/// The SQL of the holes that are the same in all statements of a table. `delete_published.sql` describes them.
pub struct TableHoles {
    pub table: String,
    pub table_name: String,
    pub oid: String,
    pub outbox: String,
    pub keep: String,
    pub order_by: String,
    pub order_by_name: String,
    pub order_text: String,
    pub id_text: String,
    pub order_number: String,
    pub is_event: String,
    pub may_be_unsent: String,
    pub where_may_change: String,
    pub set_trigger_path: String,
}

pub fn table_holes(
    reader: &Reader,
    oid: u32,
    event_id: Option<&str>,
    limits: &Limits,
) -> TableHoles {
    let (table, mapping) = (reader.table(), &reader.shape().mapping);
    let order_by = reader.order_by().quoted();
    let [order_text, id_text] = identifying_texts(reader, "o.", event_id);
    // The user's condition gets a query of its own, so that its names mean the row's columns and not the proof's.
    let row_meets = |condition: String| {
        let alias = ident(&table.name.name);
        predicate!("EXISTS (SELECT FROM (SELECT o.*) AS {alias} WHERE ({condition}))")
    };
    // This condition leaves out the shard. The proof covers all shards, so any of them cleans the whole table.
    let is_event = mapping
        .table_condition
        .clone()
        .map_or(Predicate::All, row_meets);
    let may_be_unsent = mapping.maybe_unsent().map_or(Predicate::None, row_meets);
    let order_number = if is_numbered(reader) {
        format!("o.{order_by}::int8")
    } else {
        "NULL::int8".into()
    };
    TableHoles {
        table: table.source(),
        table_name: literal(&table.quoted()),
        oid: oid.to_string(),
        outbox: literal(&table.name.to_string()),
        keep: interval(limits.keep),
        order_by,
        order_by_name: literal(&reader.order_by().name),
        order_text,
        id_text,
        order_number,
        is_event: is_event.to_string(),
        may_be_unsent: may_be_unsent.to_string(),
        where_may_change: limits.where_may_change.to_string(),
        set_trigger_path: use_role_path(&table.name),
    }
}

pub fn interval(duration: Duration) -> String {
    format!("interval '{} milliseconds'", duration.as_millis())
}

/// Returns a row's `order_by` and event id in SQL, by which its dead letter is found. `row` qualifies
/// the columns, as `"o."` does.
pub fn identifying_texts(reader: &Reader, row: &str, event_id: Option<&str>) -> [String; 2] {
    // A dead letter has the text that the stream gave it. For some types a cast gives another, but `format` does not.
    let as_text = |column: Option<&str>| match column.map(|name| reader.table().value(row, name)) {
        Some(value) => format!("nullif(pg_catalog.format('%s', {value}), '')"),
        None => "NULL".into(),
    };
    let order_by =
        as_text((reader.order() != Order::None).then_some(reader.order_by().name.as_str()));
    let mut id = as_text(event_id);
    let is_path_into_json = event_id.is_some_and(|name| reader.table().base_type(name).is_none());
    if is_path_into_json {
        // Either text finds the dead letter. Parsing each row is slow, and fails at one that is not JSON.
        id = format!("CASE WHEN {order_by} IS NULL THEN {id} END");
    }
    [order_by, id]
}

/// Returns the `search_path` that the role has without walpost's start-up options, as SQL.
pub fn role_search_path() -> &'static str {
    sql_file!("cleanup/role_search_path")
}

/// Returns an SQL condition that is always true, and sets the `search_path` for the triggers of a table.
pub fn use_role_path(table: &TableName) -> String {
    let first_schemas = literal(&format!("pg_catalog, {}, ", ident(&table.schema)));
    let path = format!("{first_schemas} || {}", role_search_path());
    format!("(SELECT pg_catalog.set_config('search_path', {path}, true)) IS NOT NULL")
}
