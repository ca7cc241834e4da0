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

/// The age of a publication, beside the changes that a slot retains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PublicationAge {
    /// It was as it is now before all of them.
    Older,
    /// It was created since. Decoding fails at a change from before that.
    Created,
    /// It was altered since. Decoding silently leaves out what it did not cover then.
    Altered,
}

/// `tables`: the OIDs of those that matter.
pub async fn publication_age(
    client: &Client,
    publication: &str,
    slot: &str,
    tables: &[u32],
) -> anyhow::Result<PublicationAge> {
    // Each table or schema of a publication depends on it, by a row as old as that membership.
    let text = "WITH p AS (SELECT oid, xmin FROM pg_catalog.pg_publication WHERE pubname = $1),
          part (xid) AS (SELECT xmin FROM p UNION ALL
            SELECT d.xmin FROM p JOIN pg_catalog.pg_depend d ON d.refclassid = 'pg_catalog.pg_publication'::pg_catalog.regclass AND d.refobjid = p.oid
              LEFT JOIN pg_catalog.pg_publication_rel r ON d.classid = 'pg_catalog.pg_publication_rel'::pg_catalog.regclass AND r.oid = d.objid
            WHERE r.oid IS NULL OR r.prrelid = ANY ($3)
              OR r.prrelid IN (SELECT a.relid FROM pg_catalog.unnest($3) t, pg_catalog.pg_partition_ancestors(t) a))
        SELECT pg_catalog.bool_and(pg_catalog.age(xid) > pg_catalog.age(s.catalog_xmin) OR pg_catalog.age(xid) < 0) IS TRUE,
          pg_catalog.count(DISTINCT xid::text) > 1
        FROM part, pg_catalog.pg_replication_slots s WHERE s.slot_name = $2";
    let values = [
        (&publication as _, Type::TEXT),
        (&slot as _, Type::TEXT),
        (&tables as _, Type::OID_ARRAY),
    ];
    let row = client.query_typed_one(text, &values).await;
    let row = row.map_err(explain)?;
    Ok(match (row.try_get(0)?, row.try_get(1)?) {
        (true, _) => PublicationAge::Older,
        (false, false) => PublicationAge::Created,
        (false, true) => PublicationAge::Altered,
    })
}
