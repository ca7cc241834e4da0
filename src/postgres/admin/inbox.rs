//! What schema `walpost` records about one event for a consumer, for `walpost find`.

use jiff::Timestamp;
use tokio_postgres::{Client, types::Type};

use crate::{core::dead_letter::state::Status, postgres::client::error::explain};

/// An event that a consumer has read.
#[derive(Clone, Debug)]
pub struct Taken {
    pub event_id: String,
    pub partition: i32,
    pub offset: i64,
    /// `None`: the inbox does not have the event.
    pub processed_at: Option<Timestamp>,
    pub dead_letter: Option<(i64, Status)>,
}

/// Looks for any of the spellings of the event's id.
pub async fn taken(
    client: &Client,
    consumer: &str,
    spellings: &[String],
) -> anyhow::Result<Option<Taken>> {
    let text = r#"SELECT event_id, coalesce(i.partition, d.partition), coalesce(i."offset", d."offset"),
          (extract(epoch FROM i.processed_at) * 1000)::bigint, d.id, d.status
        FROM (SELECT * FROM walpost.inbox WHERE consumer = $1 AND event_id = ANY ($2)) i
          FULL JOIN (SELECT * FROM walpost.consumer_dead_letter WHERE consumer = $1 AND event_id = ANY ($2)) d USING (event_id)
        ORDER BY pg_catalog.array_position($2, event_id) LIMIT 1"#;
    let values = [
        (&consumer as _, Type::TEXT),
        (&spellings as _, Type::TEXT_ARRAY),
    ];
    let rows = client.query_typed(text, &values).await.map_err(explain)?;
    let Some(row) = rows.first() else {
        return Ok(None);
    };
    let processed_at: Option<i64> = row.try_get(3)?;
    let (id, status): (Option<i64>, Option<Status>) = (row.try_get(4)?, row.try_get(5)?);
    Ok(Some(Taken {
        event_id: row.try_get(0)?,
        partition: row.try_get(1)?,
        offset: row.try_get(2)?,
        processed_at: processed_at.map(Timestamp::from_millisecond).transpose()?,
        dead_letter: id.zip(status),
    }))
}
