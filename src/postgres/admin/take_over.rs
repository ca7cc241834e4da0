//! The queries of `walpost init --from-slot`, which begins at the position of another program's slot.

use serde_json::{Value, json};
use tokio_postgres::{Client, types::Type};

use crate::{
    core::wal::position::Lsn,
    postgres::{client::error::explain, slot::bookkeeping},
};

/// The verb of its entries in `walpost.audit_log`.
const VERB: &str = "from-slot";

/// Records that `slot` begins at the position of slot `from`.
pub async fn record(client: &Client, slot: &str, from: &str, position: Lsn) -> anyhow::Result<()> {
    bookkeeping::audit(client, VERB, &detail(slot, from, Some(position))).await
}

/// Whether [`record`] was called with these values.
pub async fn is_recorded(
    client: &Client,
    slot: &str,
    from: &str,
    position: Option<Lsn>,
) -> anyhow::Result<bool> {
    let text =
        "SELECT FROM walpost.audit_log WHERE verb = $1 AND detail @> $2::text::jsonb LIMIT 1";
    let detail = detail(slot, from, position).to_string();
    let values = [(&VERB as _, Type::TEXT), (&detail as _, Type::TEXT)];
    let entries = client.query_typed(text, &values).await.map_err(explain)?;
    Ok(!entries.is_empty())
}

fn detail(slot: &str, from: &str, position: Option<Lsn>) -> Value {
    json!({"slot": slot, "from": from, "position": position})
}

/// Whether the publication is older than every change that the slot retains.
pub async fn publication_precedes_slot(
    client: &Client,
    publication: &str,
    slot: &str,
) -> anyhow::Result<bool> {
    let text = "SELECT FROM pg_catalog.pg_publication p, pg_catalog.pg_replication_slots s
        WHERE p.pubname = $1 AND s.slot_name = $2 AND pg_catalog.age(p.xmin) > pg_catalog.age(s.catalog_xmin)";
    let values = [(&publication as _, Type::TEXT), (&slot as _, Type::TEXT)];
    let rows = client.query_typed(text, &values).await.map_err(explain)?;
    Ok(!rows.is_empty())
}
