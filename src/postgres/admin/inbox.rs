//! What schema `walpost` records about one event for a consumer, for `walpost find`.

use jiff::Timestamp;
use tokio_postgres::{Client, Row, types::Type};

use crate::{
    core::dead_letter::state::Status,
    postgres::{client::error::explain, dead_letter_status::quoted},
};

/// An event that a consumer has read.
#[derive(Clone, Debug)]
pub struct InboxEntry {
    /// Its id, with a suffix if another event had that id first.
    pub name: String,
    pub scope: Option<String>,
    /// `None` without a key, and if the inbox does not have the event.
    pub key_hash: Option<i32>,
    pub partition: i32,
    pub offset: i64,
    /// `None`: the inbox does not have the event.
    pub processed_at: Option<Timestamp>,
    pub dead_letter: Option<i64>,
    pub dead_letter_status: Option<Status>,
}

/// Returns the events with these names, in this order. `with_shared`: and before them the dead
/// letters that are not resolved, and whose ids are among `names` although their names are not.
pub async fn entries(
    client: &Client,
    consumer: &str,
    names: &[String],
    with_shared: bool,
) -> anyhow::Result<Vec<InboxEntry>> {
    let text = format!(
        r#"SELECT event_id, coalesce(d.scope, i.scope) AS scope, i.key_hash, coalesce(i.partition, d.partition) AS partition,
          coalesce(i."offset", d."offset") AS "offset", (extract(epoch FROM i.processed_at) * 1000)::bigint AS processed_at, d.id, d.status
        FROM (SELECT * FROM walpost.inbox WHERE consumer = $1 AND event_id = ANY ($2)) i
          FULL JOIN (SELECT * FROM walpost.consumer_dead_letter
            WHERE consumer = $1 AND (event_id = ANY ($2) OR $3 AND shared_id = ANY ($2) AND status <> {})) d USING (event_id)
        ORDER BY pg_catalog.array_position($2, event_id) NULLS FIRST LIMIT 100"#,
        quoted(Status::Resolved)
    );
    let values = [
        (&consumer as _, Type::TEXT),
        (&names as _, Type::TEXT_ARRAY),
        (&with_shared as _, Type::BOOL),
    ];
    let rows = client.query_typed(&text, &values).await.map_err(explain)?;
    rows.iter().map(read).collect()
}

fn read(row: &Row) -> anyhow::Result<InboxEntry> {
    let processed_at: Option<i64> = row.try_get("processed_at")?;
    Ok(InboxEntry {
        name: row.try_get("event_id")?,
        scope: row.try_get("scope")?,
        key_hash: row.try_get("key_hash")?,
        partition: row.try_get("partition")?,
        offset: row.try_get("offset")?,
        processed_at: processed_at.map(Timestamp::from_millisecond).transpose()?,
        dead_letter: row.try_get("id")?,
        dead_letter_status: row.try_get("status")?,
    })
}
