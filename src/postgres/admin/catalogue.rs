//! What the catalogue and a few rows say of tables that the configuration does not fit yet. Read by
//! `check` alone.

use std::collections::BTreeMap;

use serde_json::Value;
use tokio_postgres::{Client, types::Type};

use crate::{
    base::table_name::TableName,
    core::record::column_types::{Form, UUID},
    postgres::{
        client::{quote::ident, script::sql_file},
        outbox::{
            column::{SEQUENCE, is_version_7_default},
            contents::read,
            reader::Reader,
            table::{RISES, UNIQUE, known_types},
        },
    },
};

/// A column, as far as it tells what it is for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Described {
    pub name: String,
    pub form: Form,
    pub is_uuid: bool,
    /// An identity, or a default from a sequence: it rises with each row.
    pub rises: bool,
    /// Its sequence has a cache or another increment than 1, so it may not rise after all.
    pub is_pooled: bool,
    /// It is a primary key or has a unique index, alone.
    pub is_unique: bool,
    pub is_nullable: bool,
    pub has_default: bool,
    /// Its default gives uuids of version 7.
    pub has_version_7_default: bool,
}

/// The columns that are in the log: no generated ones.
pub async fn columns(client: &Client, table: &TableName) -> anyhow::Result<Vec<Described>> {
    let text = format!("SELECT a.attname::text, a.atttypid::bigint,
          {RISES},
          {UNIQUE},
          a.atthasdef,
          EXISTS (SELECT FROM pg_catalog.pg_sequence q WHERE q.seqrelid = {SEQUENCE} AND (q.seqcache > 1 OR q.seqincrement <> 1)),
          coalesce((SELECT pg_catalog.pg_get_expr(d.adbin, d.adrelid) FROM pg_catalog.pg_attrdef d
            WHERE d.adrelid = a.attrelid AND d.adnum = a.attnum), '') AS default_sql,
          NOT a.attnotnull AS is_nullable
        FROM pg_catalog.pg_attribute a
          JOIN pg_catalog.pg_class c ON c.oid = a.attrelid JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
        WHERE n.nspname = $1 AND c.relname = $2 AND a.attnum > 0 AND NOT a.attisdropped AND a.attgenerated = ''
        ORDER BY a.attnum");
    let types = known_types(client).await?;
    let names = [
        (&table.schema as _, Type::TEXT),
        (&table.name as _, Type::TEXT),
    ];
    let mut columns = Vec::new();
    for row in client.query_typed(&text, &names).await? {
        let type_oid = u32::try_from(row.try_get::<_, i64>(1)?)?;
        columns.push(Described {
            name: row.try_get(0)?,
            form: types.form(type_oid),
            is_uuid: types.base(type_oid) == UUID,
            rises: row.try_get(2)?,
            is_pooled: row.try_get(5)?,
            is_unique: row.try_get(3)?,
            is_nullable: row.try_get("is_nullable")?,
            has_default: row.try_get(4)?,
            has_version_7_default: is_version_7_default(row.try_get("default_sql")?),
        });
    }
    Ok(columns)
}

/// The tables of the database that people made; of very many, some.
pub async fn tables(client: &Client) -> Result<Vec<TableName>, tokio_postgres::Error> {
    let text = "SELECT n.nspname::text, c.relname::text
        FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
        WHERE c.relkind IN ('r', 'p') AND NOT c.relispartition AND n.nspname !~ '^pg_' AND n.nspname NOT IN ('information_schema', 'walpost')
        LIMIT 10000";
    let rows = client.query_typed(text, &[]).await?;
    rows.iter()
        .map(|row| {
            Ok(TableName {
                schema: row.try_get(0)?,
                name: row.try_get(1)?,
            })
        })
        .collect()
}

/// The values that the rows of a table have most often, by column, as the last ANALYZE saw them. Only
/// of columns that this role may read.
pub async fn common_values(
    client: &Client,
    table: &TableName,
    columns: &[&str],
) -> Result<BTreeMap<String, Vec<String>>, tokio_postgres::Error> {
    let text = "SELECT attname::text, most_common_vals::text::text[] FROM pg_catalog.pg_stats
        WHERE schemaname = $1 AND tablename = $2 AND attname = ANY ($3) AND most_common_vals IS NOT NULL ORDER BY inherited";
    let wanted = [
        (&table.schema as _, Type::TEXT),
        (&table.name as _, Type::TEXT),
        (&columns as _, Type::TEXT_ARRAY),
    ];
    let rows = client.query_typed(text, &wanted).await?;
    rows.iter()
        .map(|row| Ok((row.try_get(0)?, row.try_get(1)?)))
        .collect()
}

/// Returns how many of these numbers are OIDs of large objects.
pub async fn count_large_objects(client: &Client, numbers: &[u32]) -> anyhow::Result<usize> {
    let text = sql_file!("outbox/count_large_objects");
    let row = client
        .query_typed_one(text, &[(&numbers, Type::OID_ARRAY)])
        .await?;
    Ok(usize::try_from(row.try_get::<_, i64>("objects")?)?)
}

/// Returns a trigger that keeps the rows of this table from being deleted. `table` is its name in SQL.
pub async fn refusing_trigger(client: &Client, table: &str) -> anyhow::Result<Option<String>> {
    let text = sql_file!("outbox/refusing_trigger");
    let rows = client.query_typed(text, &[(&table, Type::TEXT)]).await?;
    Ok(rows.first().map(|row| row.try_get("name")).transpose()?)
}

/// By column, the JSON objects that it holds in a few rows. Other columns have no entry.
pub type Objects = BTreeMap<String, Vec<Value>>;

pub async fn json_objects(reader: &Reader, columns: &[Described]) -> anyhow::Result<Objects> {
    const ROWS: u32 = 20;
    const MAX_BYTES: u32 = 256 << 10;
    let may_hold = |column: &&Described| matches!(column.form, Form::Json | Form::Text);
    let columns: Vec<_> = columns.iter().filter(may_hold).collect();
    let values = columns.iter().map(|column| {
        let text = format!("{}::pg_catalog.text", ident(&column.name));
        format!("CASE WHEN pg_catalog.octet_length({text}) <= {MAX_BYTES} THEN {text} END")
    });
    let values = values.collect::<Vec<_>>().join(", ");
    let query = format!(
        "SELECT {values} FROM {} LIMIT {ROWS}",
        reader.table().source()
    );
    let mut objects = Objects::new();
    for row in read(reader, &query).await? {
        for (index, column) in columns.iter().enumerate() {
            if let Ok(Some(text)) = row.try_get::<_, Option<&str>>(index)
                && let Ok(object @ Value::Object(_)) = text.parse()
            {
                objects.entry(column.name.clone()).or_default().push(object);
            }
        }
    }
    Ok(objects)
}

/// Whether the server has row filters, and this condition selects some sampled rows but not all.
pub async fn separates_rows(reader: &Reader, condition: &str) -> anyhow::Result<bool> {
    let query = format!(
        "SELECT FROM (SELECT ({condition}) IS TRUE FROM {} LIMIT 1000) sample (selected)
         HAVING pg_catalog.count(DISTINCT selected) = 2 AND pg_catalog.current_setting('server_version_num')::int >= 150000",
        reader.table().source()
    );
    Ok(!read(reader, &query).await?.is_empty())
}
