//! Finds the open dead letters that a relay takes over when the last slot of a table with key `unsent` is uninstalled.
//!
//! The relay sends their rows, and then later events of their keys. If the dead letters stayed, the next slot would publish them
//! after those. A dead letter without a row is not among them, because it may be the only copy of its event.

use crate::{
    core::record::mapping::Role,
    postgres::{
        client::{quote::literal, script::sql_file},
        outbox::{cleanup::identifying_texts, reader::Reader},
    },
};

pub struct RelayedDeadLetter {
    pub id: i64,
    /// It may be of a shard that was uninstalled earlier.
    pub slot: String,
}

/// Returns none if the table lacks key `unsent`, or has another slot than `slot`.
pub async fn dead_letters(reader: &Reader, slot: &str) -> anyhow::Result<Vec<RelayedDeadLetter>> {
    let (table, mapping) = (reader.table(), &reader.shape().mapping);
    let (Some(oid), Some(may_be_unsent)) = (table.oid, mapping.maybe_unsent()) else {
        return Ok(Vec::new());
    };
    let [order_text, id_text] = identifying_texts(reader, "", mapping.column(Role::EventId));
    let statement = format!(
        sql_file!("unpublished/relays_dead_letters"),
        table = table.source(),
        oid = oid,
        outbox = literal(&table.name.to_string()),
        slot = literal(slot),
        order_text = order_text,
        id_text = id_text,
        may_be_unsent = may_be_unsent
    );
    // No index serves the comparison of texts, so a nested loop would read the table once for each dead letter.
    let settings = "SET LOCAL enable_nestloop = off; SET LOCAL jit = off";
    let mut found = Vec::new();
    for row in reader.query(settings, &statement).await? {
        found.push(RelayedDeadLetter {
            id: row.try_get("id")?,
            slot: row.try_get("slot")?,
        });
    }
    Ok(found)
}
