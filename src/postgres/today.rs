//! The outbox tables' columns as they are today, for rows that were written before that.

use tokio_postgres::{Client, SimpleQueryMessage};

use super::{horizon::was_before, setup::explain, slot::SlotFacts, wire::TextRow};
use crate::core::{
    position::Lsn,
    record::today::{ColumnToday, Today},
};

/// Dropped columns too, where rows of the stream may still have them, and generated ones only if they are published; partitions know
/// what older rows have, and a partitioned table itself doesn't.
pub fn query(facts: &SlotFacts) -> String {
    let publication = facts.publication.as_ref();
    let generated = match publication.is_some_and(|publication| publication.generated) {
        true => "'s'",
        false => "''",
    };
    let position = facts.confirmed().filter(|_| facts.record.is_some());
    let long_dropped = position.map_or("false".into(), |at| was_before("a.xmin", at));
    let oids: Vec<String> = oids(facts).map(|oid| oid.to_string()).collect();
    format!(
        "WITH RECURSIVE below (top, oid) AS (
           SELECT oid, oid FROM pg_catalog.pg_class WHERE oid = ANY ('{{{}}}'::pg_catalog.oid[])
           UNION SELECT b.top, i.inhrelid FROM below b JOIN pg_catalog.pg_inherits i ON i.inhparent = b.oid)
         SELECT a.attrelid::bigint, CASE WHEN NOT a.attisdropped THEN a.attname END, a.atttypid::bigint,
           m.value, m.value IS NOT NULL OR NOT (a.attnotnull OR a.atthasdef)
         FROM pg_catalog.pg_attribute a LEFT JOIN LATERAL (
             SELECT (p.attmissingval::text::text[])[1] AS value FROM below b JOIN pg_catalog.pg_attribute p ON p.attrelid = b.oid
             WHERE b.top = a.attrelid AND p.attname = a.attname AND p.atthasmissing LIMIT 1) m ON true
         WHERE a.attrelid IN (SELECT top FROM below) AND a.attnum > 0 AND a.attgenerated IN ('', {generated})
           AND NOT (a.attisdropped AND {long_dropped})
         ORDER BY a.attnum",
        oids.join(",")
    )
}

fn oids(facts: &SlotFacts) -> impl Iterator<Item = u32> {
    let tables = facts.tables.iter();
    tables.filter_map(|found| Some(found.table.as_ref()?.oid))
}

/// `rows`: what [`query`] returned.
pub fn tables(facts: &SlotFacts, rows: &[TextRow]) -> Vec<Today> {
    let table = |oid: u32| {
        let of_it = rows
            .iter()
            .filter(|row| text(row, 0) == Some(oid.to_string()));
        // With a column list the stream has only some of them, and which was which cannot be told.
        let has_list = facts.tables.iter().any(|found| {
            found.table.as_ref().is_some_and(|table| table.oid == oid)
                && found
                    .published
                    .as_ref()
                    .is_some_and(|published| published.columns.is_some())
        });
        let columns = of_it.map(|row| ColumnToday {
            name: text(row, 1),
            type_oid: text(row, 2).and_then(|oid| oid.parse().ok()).unwrap_or(0),
            before: (text(row, 4).as_deref() == Some("t"))
                .then(|| text(row, 3).map(String::into_bytes)),
        });
        Today {
            oid,
            as_of: facts.server.wal_lsn.unwrap_or(Lsn::ZERO),
            columns: columns.filter(|_| !has_list).collect(),
        }
    };
    oids(facts).map(table).collect()
}

fn text(row: &TextRow, column: usize) -> Option<String> {
    row.get(column)?.as_deref().map(str::to_owned)
}

pub async fn known_tables(client: &Client, facts: &SlotFacts) -> anyhow::Result<Vec<Today>> {
    let found = client.simple_query(&query(facts)).await.map_err(explain)?;
    let rows = found.iter().filter_map(|message| match message {
        SimpleQueryMessage::Row(row) => {
            Some((0..row.len()).map(|n| row.get(n).map(Into::into)).collect())
        }
        _ => None,
    });
    Ok(tables(facts, &rows.collect::<Vec<_>>()))
}
