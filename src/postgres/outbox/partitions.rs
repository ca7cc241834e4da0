//! Finds the partitions of the outbox tables.

use std::collections::HashMap;

use tokio_postgres::{Client, types::Type};

use crate::{
    base::table_name::TableName,
    postgres::{
        client::{error::explain, script::sql_file},
        slot::facts::{Names, SlotFacts},
    },
};

/// Returns the configured table of each partition, by the partition's OID.
pub async fn partition_roots(
    client: &Client,
    names: &Names,
    facts: &SlotFacts,
) -> anyhow::Result<HashMap<u32, TableName>> {
    let mut roots = HashMap::new();
    for (outbox, found) in names.tables.iter().zip(&facts.tables) {
        let Some(root) = found.table.as_ref().filter(|it| it.is_partitioned()) else {
            continue;
        };
        let values = [(&root.oid as _, Type::OID)];
        let rows = client
            .query_typed(sql_file!("outbox/partitions"), &values)
            .await;
        for row in rows.map_err(explain)? {
            roots.insert(row.try_get("partition")?, outbox.table.clone());
        }
    }
    Ok(roots)
}
