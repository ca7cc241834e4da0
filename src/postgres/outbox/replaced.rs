//! A table that is new to the slot can have old rows: those of a table that has become its partition.

use tokio_postgres::{Client, types::Type};

use super::{read_only, reader::Reader};
use crate::postgres::{
    client::{conninfo::ConnInfo, error::explain, quote::literal},
    slot::{
        facts::{Names, SlotFacts},
        horizon::{Horizon, writer},
        outboxes::former_tables,
    },
};

/// Returns the configured tables that have a former table of the slot as a partition, and no row
/// from before the horizon in another one. The horizon separates their published rows as before.
pub async fn continued(
    client: &Client,
    info: &ConnInfo,
    facts: &SlotFacts,
    names: &Names,
    horizon: Option<&Horizon>,
) -> anyhow::Result<Vec<String>> {
    let former = Vec::from_iter(former_tables(facts, names).iter().map(|table| table.oid));
    let mut tables = Vec::new();
    let Some(horizon) = horizon.filter(|_| !former.is_empty()) else {
        return Ok(tables);
    };
    // No DDL updates the catalogue rows of system columns, so they show when a partition was created.
    let text = format!(
        "SELECT pg_catalog.bool_or(is_former) IS TRUE AS has_former,
           pg_catalog.string_agg(t.relid::pg_catalog.oid::text, ', ') FILTER (WHERE NOT is_former AND is_old) AS others
         FROM pg_catalog.pg_partition_tree($1) t, LATERAL (SELECT
           EXISTS (SELECT FROM pg_catalog.pg_partition_ancestors(t.relid) a WHERE a.relid::pg_catalog.oid = ANY ($2)) AS is_former,
           EXISTS (SELECT FROM pg_catalog.pg_attribute WHERE attrelid = t.relid AND attnum = -1 AND NOT {}) AS is_old) k
         WHERE t.isleaf",
        horizon.is_recent()
    );
    for (outbox, oid) in names.tables.iter().zip(facts.oids()) {
        let values = [(&oid as _, Type::OID), (&former as _, Type::OID_ARRAY)];
        let row = client
            .query_typed_one(&text, &values)
            .await
            .map_err(explain)?;
        let mut is_continued: bool = row.try_get("has_former")?;
        if is_continued && let Some(others) = row.try_get::<_, Option<&str>>("others")? {
            let old = format!(
                "tableoid::bigint IN ({others}) AND NOT {}",
                horizon.is_recent()
            );
            is_continued =
                read_only::count_where(client, info, &outbox.table, &old).await == Some(0);
        }
        tables.extend(is_continued.then(|| outbox.table.to_string()));
    }
    Ok(tables)
}

/// Whether a row with this value of `order_by` was written before the slot covered a table of this name.
pub async fn is_before_slot(reader: &Reader, slot: &str, value: &str) -> anyhow::Result<bool> {
    let table = reader.table();
    let text = format!(
        "SELECT EXISTS (SELECT FROM {} WHERE {} AND {} <
           (SELECT c.since_xid::text::bigint FROM walpost.covered c WHERE c.slot = {} AND c.outbox = {}))",
        table.source(),
        table.events(&format!("{} = {}", reader.order_by().quoted(), literal(value))),
        writer("xmin"),
        literal(slot),
        literal(&table.name.to_string()),
    );
    Ok(reader.read_one(&text).await?.try_get(0)?)
}
