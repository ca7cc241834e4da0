//! What commands record beside the slot's own row, which [`super::store`] writes: the audit log, and
//! the rows that clean-up may count as published.

use serde_json::{Value, json};
use tokio_postgres::{
    Client,
    types::{ToSql, Type},
};

use super::{
    facts::{Names, SlotFacts},
    horizon, outboxes,
    store::SlotStore,
};
use crate::{
    base::fix::Fix,
    postgres::client::{
        error::{ASK_CHECK, explain, unless_denied},
        script::sql_file,
    },
};

/// Explains why a command could not write to schema `walpost`.
pub fn write_error(error: tokio_postgres::Error) -> anyhow::Error {
    unless_denied(error, "write to schema walpost", || {
        Fix::from(&format!(
            "its owner is another role: let that role run this command, or {ASK_CHECK}"
        ))
    })
}

/// Tells clean-up that only rows from now on count as published. An operator has chosen where a
/// recovery begins, so older rows may never have been.
pub async fn reset_coverage(client: &Client, slot: &str) -> anyhow::Result<()> {
    let text = "UPDATE walpost.covered SET since_xid = pg_catalog.pg_current_xact_id(), above = NULL WHERE slot = $1";
    query(client, text, &[(&slot, Type::TEXT)]).await.map(drop)
}

/// Tells clean-up of the tables whose names others have taken. Returns those whose values of `order_by` mean nothing in the new
/// table. They still do after a restore, which has replaced the horizons too, and if the former table is now a partition.
pub async fn record_replaced(
    client: &Client,
    facts: &SlotFacts,
    names: &Names,
) -> anyhow::Result<Vec<String>> {
    let mut former = outboxes::former_tables(facts, names);
    former.retain(|table| table.is_replaced);
    let mut renumbered = Vec::new();
    if former.is_empty() || horizon::of_gap(client, facts).await?.is_none() {
        return Ok(renumbered);
    }
    let oids = Vec::from_iter(facts.oids());
    for table in former {
        let text = sql_file!("slot/continue_coverage");
        let values = [(&table.oid as _, Type::OID), (&oids as _, Type::OID_ARRAY)];
        if query(client, text, &values).await?.is_empty() {
            let text = "DELETE FROM walpost.cleanup WHERE outbox = $1";
            query(client, text, &[(&table.name, Type::TEXT)]).await?;
            renumbered.push(table.name);
        }
    }
    Ok(renumbered)
}

/// Logs a decision of an operator that may cost events. It is written before the deed: an entry for
/// what was not done in the end does no harm.
pub async fn audit(client: &Client, verb: &str, detail: &Value) -> anyhow::Result<()> {
    let text = "INSERT INTO walpost.audit_log (verb, detail) VALUES ($1, $2::text::jsonb)";
    let detail = detail.to_string();
    let values: &[(&(dyn ToSql + Sync), Type)] = &[(&verb, Type::TEXT), (&detail, Type::TEXT)];
    query(client, text, values).await.map(drop)
}

/// Accepts the publication as an operator has reviewed it. After a mere rewrite of a table, clean-up
/// still counts the rows that were published before.
pub async fn accept(client: &Client, facts: &SlotFacts, names: &Names) -> anyhow::Result<()> {
    let was = facts.state.fingerprint();
    let detail = json!({
        "slot": names.slot, "publication": names.publication, "was": was, "is": facts.fingerprint(),
        "confirmed_lsn": facts.slot.as_ref().and_then(|slot| slot.confirmed_flush_lsn),
    });
    audit(client, "accept-publication", &detail).await?;
    let store = SlotStore::new(client, &names.slot);
    let may_lack_rows = !facts.has_kept_coverage();
    let recorded = store.record_publication(facts, names, may_lack_rows, &[]);
    recorded.await.map_err(write_error)
}

/// Drops the slot if it is there and no process reads it.
pub async fn drop_slot(client: &Client, slot: &str) -> anyhow::Result<()> {
    let text =
        "SELECT pg_catalog.pg_drop_replication_slot(slot_name) FROM pg_catalog.pg_replication_slots
        WHERE slot_name = $1 AND NOT active";
    client
        .query_typed(text, &[(&slot, Type::TEXT)])
        .await
        .map_err(explain)?;
    Ok(())
}

async fn query(
    client: &Client,
    text: &str,
    values: &[(&(dyn ToSql + Sync), Type)],
) -> anyhow::Result<Vec<tokio_postgres::Row>> {
    client.query_typed(text, values).await.map_err(write_error)
}
