//! The dead letter that tells most about one event, for `walpost find`.

use tokio_postgres::{Client, types::Type};

use crate::{
    base::fix::Fix,
    core::dead_letter::state::Status,
    postgres::{
        client::error::{OUR_ROLE, explain, unless_denied},
        slot::{
            group::IS_OWN_LETTER,
            letter_status::{OPEN, quoted},
        },
    },
};

const SHARD_SUFFIX: &str = "_shard_[0-9]+_of_[0-9]+$";

#[derive(Clone, Debug)]
pub struct OfEvent {
    pub id: i64,
    pub status: Status,
    pub event_id: String,
    pub outbox: String,
    /// Empty if the row gives no valid topic.
    pub topic: String,
    pub partition: Option<i32>,
    pub key: Option<Vec<u8>>,
    /// The record's timestamp, in milliseconds since 1970.
    pub record_ms: Option<i64>,
    pub error_code: Option<String>,
    pub held_behind: Option<i64>,
}

/// Returns an open one, or else the newest. A resend that was not sent says nothing about its event.
/// `outbox`: only those of this table.
pub async fn of_event(
    client: &Client,
    slot: &str,
    outbox: Option<&str>,
    spellings: &[String],
) -> anyhow::Result<Option<OfEvent>> {
    let text = format!(
        "SELECT id, status, event_id, outbox, topic, partition, key, record_ms, error_code, held_behind
         FROM (SELECT * FROM walpost.dead_letter WHERE event_id = ANY ($2) OFFSET 0) d
         WHERE slot = $1 AND outbox = coalesce($3, outbox) AND (position_lsn IS NOT NULL OR status = {})
         ORDER BY {OPEN} DESC, id DESC LIMIT 1",
        quoted(Status::Resolved)
    );
    let values = [
        (&slot as _, Type::TEXT),
        (&spellings as _, Type::TEXT_ARRAY),
        (&outbox as _, Type::TEXT),
    ];
    let rows = client.query_typed(&text, &values).await.map_err(|error| {
        unless_denied(error, "read the dead letters", || {
            Fix::from(&format!(
                "let their owner run `GRANT SELECT ON walpost.dead_letter TO {OUR_ROLE}`"
            ))
        })
    })?;
    let Some(row) = rows.first() else {
        return Ok(None);
    };
    Ok(Some(OfEvent {
        id: row.try_get(0)?,
        status: row.try_get(1)?,
        event_id: row.try_get(2)?,
        outbox: row.try_get(3)?,
        topic: row.try_get(4)?,
        partition: row.try_get(5)?,
        key: row.try_get(6)?,
        record_ms: row.try_get(7)?,
        error_code: row.try_get(8)?,
        held_behind: row.try_get(9)?,
    }))
}

/// Returns a slot of our group that has a dead letter of the event, and whose name differs from `slot` only by its shard.
pub async fn other_shard(
    client: &Client,
    slot: &str,
    spellings: &[String],
) -> anyhow::Result<Option<String>> {
    let text = format!(
        "SELECT slot FROM (SELECT * FROM walpost.dead_letter WHERE event_id = ANY ($2) OFFSET 0) d
         WHERE slot <> $1 AND pg_catalog.regexp_replace(slot, $3, '') = pg_catalog.regexp_replace($1, $3, '') AND {IS_OWN_LETTER}
         ORDER BY {OPEN} DESC, id DESC LIMIT 1"
    );
    let values = [
        (&slot as _, Type::TEXT),
        (&spellings as _, Type::TEXT_ARRAY),
        (&SHARD_SUFFIX as _, Type::TEXT),
    ];
    let rows = client.query_typed(&text, &values).await.map_err(explain)?;
    Ok(rows.first().map(|row| row.try_get(0)).transpose()?)
}

/// Returns `slot`, and each slot of its group with dead letters whose name differs from it only by its shard.
pub async fn with_other_shards(
    client: &Client,
    slot: &str,
) -> Result<Vec<String>, tokio_postgres::Error> {
    let text = format!(
        "SELECT $1 UNION SELECT slot FROM (SELECT DISTINCT slot, former_group FROM walpost.dead_letter) d
         WHERE pg_catalog.regexp_replace(slot, $2, '') = pg_catalog.regexp_replace($1, $2, '') AND {IS_OWN_LETTER}"
    );
    let values = [(&slot as _, Type::TEXT), (&SHARD_SUFFIX as _, Type::TEXT)];
    let rows = client.query_typed(&text, &values).await?;
    rows.iter().map(|row| row.try_get(0)).collect()
}
