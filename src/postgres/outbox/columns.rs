//! The outbox tables' columns as they are today, for rows that were written before that.

use std::collections::HashMap;

use tokio_postgres::{Client, SimpleQueryMessage, types::Type};

use crate::{
    core::{
        record::{
            catalogue::{CatalogueColumn, CatalogueTable},
            connect::column::Declared,
            mapping::Mapping,
        },
        wal::position::Lsn,
    },
    postgres::{
        client::error::explain,
        replication::connection::TextRow,
        slot::{
            facts::{SlotFacts, TableFacts},
            horizon::was_before,
        },
    },
};

/// As SQL: column `a` as a [`Declared`] in JSON. Texts that could be too long for an answer before the stream are left out. Without
/// its table's OID `pg_get_expr` takes no lock.
const DECLARED: &str = "pg_catalog.json_build_object('name', a.attname, 'not_null', a.attnotnull,
    'modifier', nullif(coalesce(nullif(a.atttypmod, -1), (SELECT t.typtypmod FROM pg_catalog.pg_type t WHERE t.oid = a.atttypid)), -1),
    'default', (SELECT e FROM pg_catalog.pg_attrdef d, pg_catalog.pg_get_expr(CASE WHEN a.attgenerated = '' THEN d.adbin END, 0) e
      WHERE d.adrelid = a.attrelid AND d.adnum = a.attnum AND pg_catalog.octet_length(e) < 4000),
    'labels', (SELECT pg_catalog.string_agg(e.enumlabel::text, ',' ORDER BY e.enumsortorder) FROM pg_catalog.pg_enum e
      WHERE e.enumtypid = a.atttypid HAVING pg_catalog.sum(pg_catalog.octet_length(e.enumlabel::text) + 1) < 12000))::text";

/// Dropped columns too, with whether no row of the stream can still have them, and generated ones only if they are published; partitions know
/// what older rows have, and a partitioned table itself doesn't.
pub fn query(facts: &SlotFacts) -> String {
    let publication = facts.publication.as_ref();
    let generated = match publication.is_some_and(|publication| publication.generated) {
        true => "'s'",
        false => "''",
    };
    let position = facts.confirmed().filter(|_| !facts.state.is_absent());
    let long_dropped = position.map_or("false".into(), |at| was_before("a.xmin", at));
    let oids: Vec<String> = facts.oids().map(|oid| oid.to_string()).collect();
    format!(
        "WITH RECURSIVE below (top, oid) AS (
           SELECT oid, oid FROM pg_catalog.pg_class WHERE oid = ANY ('{{{}}}'::pg_catalog.oid[])
           UNION SELECT b.top, i.inhrelid FROM below b JOIN pg_catalog.pg_inherits i ON i.inhparent = b.oid),
         missing AS MATERIALIZED (
           SELECT DISTINCT ON (b.top, p.attname) b.top, p.attname, (p.attmissingval::text::text[])[1] AS value
           FROM below b JOIN pg_catalog.pg_attribute p ON p.attrelid = b.oid WHERE p.atthasmissing)
         SELECT a.attrelid::bigint, CASE WHEN NOT a.attisdropped THEN a.attname END, a.atttypid::bigint,
           m.value, m.value IS NOT NULL OR NOT (a.attnotnull OR a.atthasdef), CASE WHEN NOT a.attisdropped THEN {DECLARED} END,
           (a.attisdropped AND {long_dropped}) IS NOT FALSE
         FROM pg_catalog.pg_attribute a LEFT JOIN missing m ON m.top = a.attrelid AND m.attname = a.attname
         WHERE a.attrelid IN (SELECT top FROM below) AND a.attnum > 0 AND a.attgenerated IN ('', {generated})
         ORDER BY a.attnum",
        oids.join(",")
    )
}

/// `rows`: what [`query`] returned.
pub fn tables(facts: &SlotFacts, rows: &[TextRow]) -> Vec<CatalogueTable> {
    let mut by_table: HashMap<_, Vec<_>> = HashMap::new();
    for row in rows {
        by_table.entry(text(row, 0)).or_default().push(row);
    }
    let table = |found: &TableFacts| {
        let oid = found.table.as_ref()?.oid;
        let of_it = by_table.get(&Some(oid.to_string())).into_iter().flatten();
        // With a column list the stream has only some of them, and which was which cannot be told.
        let published = found.published.as_ref();
        let has_list = published.is_some_and(|published| published.columns.is_some());
        let declared = of_it.clone().filter_map(|row| text(row, 5));
        let declared = declared.filter_map(|json| serde_json::from_str(&json).ok());
        let column = |row: &&TextRow| CatalogueColumn {
            name: text(row, 1),
            type_oid: text(row, 2).and_then(|oid| oid.parse().ok()).unwrap_or(0),
            value_in_older_rows: (text(row, 4).as_deref() == Some("t"))
                .then(|| text(row, 3).map(String::into_bytes)),
        };
        let of_stream = of_it
            .clone()
            .filter(|row| !has_list && text(row, 6).as_deref() != Some("t"));
        Some(CatalogueTable {
            oid,
            read_at: facts.server.wal_lsn.unwrap_or(Lsn::ZERO),
            stream_columns: of_stream.map(column).collect(),
            all_columns: of_it.map(column).collect(),
            declared: declared.collect(),
        })
    };
    facts.tables.iter().filter_map(table).collect()
}

fn text(row: &TextRow, column: usize) -> Option<String> {
    row.get(column)?.as_deref().map(str::to_owned)
}

/// The columns of the mapping's table, if its records depend on more than their types.
pub async fn declared(client: &Client, mapping: &Mapping) -> anyhow::Result<Vec<Declared>> {
    if !mapping.has_connect_types() {
        return Ok(Vec::new());
    }
    let text = format!(
        "SELECT {DECLARED} FROM pg_catalog.pg_attribute a
           JOIN pg_catalog.pg_class c ON c.oid = a.attrelid JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
         WHERE n.nspname = $1 AND c.relname = $2 AND a.attnum > 0 AND NOT a.attisdropped"
    );
    let names = [&mapping.table.schema, &mapping.table.name].map(|name| (name as _, Type::TEXT));
    let rows = client.query_typed(&text, &names).await.map_err(explain)?;
    rows.iter()
        .map(|row| Ok(serde_json::from_str(row.try_get(0)?)?))
        .collect()
}

pub async fn known_tables(
    client: &Client,
    facts: &SlotFacts,
) -> anyhow::Result<Vec<CatalogueTable>> {
    let found = client.simple_query(&query(facts)).await.map_err(explain)?;
    let rows = found.iter().filter_map(|message| match message {
        SimpleQueryMessage::Row(row) => {
            Some((0..row.len()).map(|n| row.get(n).map(Into::into)).collect())
        }
        _ => None,
    });
    Ok(tables(facts, &rows.collect::<Vec<_>>()))
}
