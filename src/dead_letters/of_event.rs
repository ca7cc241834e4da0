//! Looks up the dead letters of one event or table, in a slot and in its other shards, for
//! `walpost find` and `audit`. It only reads.

use tokio_postgres::{Client, types::Type};

use super::store::{self, OutboxSource};
use crate::{
    base::fix::Fix,
    core::dead_letter::{reread::EventsWithDeadLetter, state::Status},
    postgres::client::{
        error::{OUR_ROLE, explain, unless_denied},
        script::sql_file,
    },
};

const SHARD_SUFFIX: &str = "_shard_[0-9]+_of_[0-9]+$";

#[derive(Clone, Debug)]
pub struct DeadLetterOfEvent {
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
) -> anyhow::Result<Option<DeadLetterOfEvent>> {
    let text = sql_file!("dead_letters/of_event");
    let values = [
        (&slot as _, Type::TEXT),
        (&spellings as _, Type::TEXT_ARRAY),
        (&outbox as _, Type::TEXT),
    ];
    let rows = client
        .query_typed(text, &values)
        .await
        .map_err(read_error)?;
    let Some(row) = rows.first() else {
        return Ok(None);
    };
    Ok(Some(DeadLetterOfEvent {
        id: row.try_get("id")?,
        status: row.try_get("status")?,
        event_id: row.try_get("event_id")?,
        outbox: row.try_get("outbox")?,
        topic: row.try_get("topic")?,
        partition: row.try_get("partition")?,
        key: row.try_get("key")?,
        record_ms: row.try_get("record_ms")?,
        error_code: row.try_get("error_code")?,
        held_behind: row.try_get("held_behind")?,
    }))
}

/// Returns a slot of our group that has a dead letter of the event, and whose name differs from `slot` only by its shard.
pub async fn other_shard(
    client: &Client,
    slot: &str,
    spellings: &[String],
) -> anyhow::Result<Option<String>> {
    let text = sql_file!("dead_letters/shard_with_event");
    let values = [
        (&slot as _, Type::TEXT),
        (&spellings as _, Type::TEXT_ARRAY),
        (&SHARD_SUFFIX as _, Type::TEXT),
    ];
    let rows = client.query_typed(text, &values).await.map_err(explain)?;
    Ok(rows.first().map(|row| row.try_get("slot")).transpose()?)
}

/// Returns the table's events with an open or ignored dead letter: those of `slot`, and of each slot of its
/// group whose name differs only by its shard.
pub async fn of_table_by_shard(
    client: &Client,
    slot: &str,
    table: &OutboxSource,
) -> anyhow::Result<Vec<EventsWithDeadLetter>> {
    let text = sql_file!("dead_letters/shards_with_dead_letters");
    let values = [(&slot as _, Type::TEXT), (&SHARD_SUFFIX as _, Type::TEXT)];
    let shards = client.query_typed(text, &values).await;
    let mut all = Vec::new();
    for shard in shards.map_err(read_error)? {
        let tables = std::slice::from_ref(table);
        let loaded = store::load_all(client, shard.try_get("slot")?, tables).await;
        all.push(loaded.map_err(read_error)?.with_letter);
    }
    Ok(all)
}

fn read_error(error: tokio_postgres::Error) -> anyhow::Error {
    unless_denied(error, "read the dead letters", || {
        Fix::from(&format!(
            "let their owner run `GRANT SELECT ON walpost.dead_letter TO {OUR_ROLE}`"
        ))
    })
}
