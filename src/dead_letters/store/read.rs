//! Reads dead letters with their content, and turns each into what the publisher sends: the stored
//! record, or the stored row from which a record is made again.
//!
//! Content that cannot be used is no error of the request. It gives a [`DeadLetterBody::Broken`], so that this
//! dead letter fails with the reason, and the others go on.

use std::collections::HashMap;

use serde_json::Value;
use tokio_postgres::{Error, GenericClient, Row, types::Type};

use super::{BytesMoved, Values, giant, position_of};
use crate::{
    core::{
        dead_letter::{
            messages::{DeadLetter, DeadLetterBody},
            remap::origin,
            state::Status,
        },
        record::stored::{LogPosition, Raw, SourceRow, StoredRecord, headers_from_json, reread_of},
        wal::position::PgTime,
    },
    postgres::client::script::sql_file,
};

const NO_CONTENT: &str = "the dead letter has neither a record nor a row";

/// A row of `walpost.dead_letter`.
pub(super) struct StoredDeadLetter {
    pub id: i64,
    pub outbox: String,
    pub topic: String,
    pub key: Option<Vec<u8>>,
    pub place: Option<LogPosition>,
    pub event_id: Option<String>,
    pub committed_at: Option<PgTime>,
    pub status: Status,
    pub attempts: i32,
    pub error_class: Option<String>,
    /// The fingerprint of the mapping that it follows.
    pub mapped_by: Option<i64>,
    /// Why it could not follow the present mapping.
    pub obstacle: Option<String>,
    /// Empty where it was not asked for, and in dead letters of version 0.1.
    pub source: SourceRow,
    pub content: StoredContent,
}

pub(super) struct StoredContent {
    headers: Option<Value>,
    record_ms: Option<i64>,
    partition: Option<i32>,
    /// The row's columns, if no record could be made of them.
    raw: Option<Value>,
    /// `None` also where it is too large to come with its row.
    payload: Option<Vec<u8>>,
    payload_bytes: Option<i32>,
}

/// Returns those of the dead letters that exist, in the order of `ids`. `with_source`: all get their
/// source row, which only a new mapping needs.
pub(super) async fn read(
    client: &impl GenericClient,
    ids: &[i64],
    with_source: bool,
) -> Result<Vec<StoredDeadLetter>, Error> {
    let values: Values = &[(&ids, Type::INT8_ARRAY), (&with_source, Type::BOOL)];
    let mut by_id = HashMap::new();
    for row in client
        .query_typed(sql_file!("dead_letters/read"), values)
        .await?
    {
        let stored = StoredDeadLetter::of(&row)?;
        by_id.insert(stored.id, stored);
    }
    Ok(ids.iter().filter_map(|id| by_id.remove(id)).collect())
}

impl StoredDeadLetter {
    fn of(row: &Row) -> Result<Self, Error> {
        let source: Option<Value> = row.try_get("source_row")?;
        let source = source.and_then(|json| serde_json::from_value(json).ok());
        Ok(StoredDeadLetter {
            id: row.try_get("id")?,
            outbox: row.try_get("outbox")?,
            topic: row.try_get("topic")?,
            key: row.try_get("key")?,
            place: position_of(row)?,
            event_id: row.try_get("event_id")?,
            committed_at: (row.try_get::<_, Option<i64>>("committed_micros")?).map(PgTime::new),
            status: row.try_get("status")?,
            attempts: row.try_get("attempts")?,
            error_class: row.try_get("error_class")?,
            mapped_by: row.try_get("mapped_by")?,
            obstacle: row.try_get("obstacle")?,
            source: source.unwrap_or_default(),
            content: StoredContent {
                headers: row.try_get("headers")?,
                record_ms: row.try_get("record_ms")?,
                partition: row.try_get("partition")?,
                raw: row.try_get("raw")?,
                payload: row.try_get("payload")?,
                payload_bytes: row.try_get("payload_bytes")?,
            },
        })
    }

    /// Returns the dead letter as it was stored, and its source row.
    pub async fn into_parts(
        self,
        client: &impl GenericClient,
        moved: &BytesMoved,
    ) -> Result<(DeadLetter, SourceRow), Error> {
        let mut dead_letter = DeadLetter {
            id: self.id,
            outbox: self.outbox,
            topic: self.topic,
            key: self.key,
            place: self.place,
            event_id: self.event_id,
            committed_at: self
                .committed_at
                .unwrap_or_else(|| jiff::Timestamp::now().into()),
            attempts: self.attempts,
            failed: self.error_class.is_some(),
            resend: self.error_class.as_deref() == Some("resend"),
            body: DeadLetterBody::Broken(String::new()),
        };
        let content = self.content.complete(client, self.id, moved).await?;
        dead_letter.body = body(content, &self.source, &dead_letter);
        Ok((dead_letter, self.source))
    }

    /// Returns the dead letter to send. The record of an earlier mapping is never sent.
    pub async fn into_sendable(
        self,
        client: &impl GenericClient,
        moved: &BytesMoved,
    ) -> Result<DeadLetter, Error> {
        let obstacle = self.obstacle.clone();
        let (mut dead_letter, _) = self.into_parts(client, moved).await?;
        if let (DeadLetterBody::StoredRecord(_), Some(obstacle)) = (&dead_letter.body, obstacle) {
            dead_letter.body = DeadLetterBody::Stranded(obstacle);
        }
        Ok(dead_letter)
    }
}

impl StoredContent {
    /// Fetches a payload that did not come with the row of dead letter `id`, if there is memory for it.
    pub async fn complete(
        mut self,
        client: &impl GenericClient,
        id: i64,
        moved: &BytesMoved,
    ) -> Result<Self, Error> {
        if let (None, Some(bytes)) = (&self.payload, self.payload_bytes) {
            self.payload = giant::get(client, id, bytes, moved).await?;
        }
        Ok(self)
    }
}

/// Returns what `dead_letter` sends with this complete content.
pub(super) fn body(
    content: StoredContent,
    source: &SourceRow,
    dead_letter: &DeadLetter,
) -> DeadLetterBody {
    if let (None, Some(bytes)) = (&content.payload, content.payload_bytes) {
        return DeadLetterBody::Broken(format!(
            "not enough memory for its payload of {bytes} bytes: raise the memory limit of this process"
        ));
    }
    let payload = content.payload.map(Into::into);
    let headers = content.headers.as_ref().map(headers_from_json);
    if let Some(columns) = content.raw {
        let reread = headers.and_then(|headers| reread_of(&headers.ok()?));
        let raw = Raw {
            columns,
            long: payload,
        };
        let origin = origin(dead_letter, reread);
        let row = source.row(raw, reread.is_some());
        return row.map_or_else(DeadLetterBody::Broken, |row| DeadLetterBody::Row {
            row,
            origin,
        });
    }
    match headers.zip(content.record_ms) {
        None => DeadLetterBody::Broken(NO_CONTENT.into()),
        Some((Err(text), _)) => DeadLetterBody::Broken(text),
        Some((Ok(headers), timestamp)) => DeadLetterBody::StoredRecord(StoredRecord {
            topic: dead_letter.topic.clone(),
            key: dead_letter.key.clone(),
            headers,
            timestamp,
            partition: content.partition,
            payload,
        }),
    }
}
