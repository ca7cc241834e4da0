//! Letters with their bytes, to be sent.

use serde_json::Value;
use tokio_postgres::{Client, GenericClient, Row};

use super::{BY_POSITION, COLUMNS, Commit, Moved, Refused, SIZE, begin, giant, place};
use crate::{
    core::{
        dead_letter::{
            messages::{Body, DeadLetter, Owner},
            remap::origin,
        },
        record::stored::{Raw, SourceRow, StoredRecord, headers_from_json, reread_of},
        wal::position::PgTime,
    },
    postgres::slot::letter_status::{REPLAYING, statement},
};

/// Letters that are still `replaying`, with their bytes: the first of these that fit `max_bytes`, a
/// larger one alone.
pub async fn fetch(
    client: &mut Client,
    owner: &Owner,
    ids: &[i64],
    max_bytes: u64,
    moved: &Moved,
) -> Result<Vec<DeadLetter>, Refused> {
    let transaction = begin(client, owner, Commit::Local).await?;
    let which = statement!("slot = $1 AND id = ANY ($2) AND {REPLAYING}");
    let sizes = format!(
        "SELECT id, {SIZE} FROM walpost.dead_letter d WHERE {which} ORDER BY {BY_POSITION}, id"
    );
    let (mut fitting, mut bytes) = (Vec::new(), 0);
    for row in transaction.query(&sizes, &[&owner.slot, &ids]).await? {
        let size = u64::try_from(row.try_get::<_, i64>(1)?).unwrap_or_default();
        if bytes + size > max_bytes && !fitting.is_empty() {
            break;
        }
        bytes += size;
        fitting.push(row.try_get::<_, i64>(0)?);
    }
    moved.allow(&transaction, bytes).await?;
    let text = format!(
        "SELECT {COLUMNS} FROM walpost.dead_letter d WHERE {which} ORDER BY {BY_POSITION}, id"
    );
    let rows = transaction.query(&text, &[&owner.slot, &fitting]).await?;
    let letters = letters(&transaction, &rows, moved).await?;
    transaction.commit().await?;
    Ok(letters)
}

pub(super) async fn letters(
    client: &impl GenericClient,
    rows: &[Row],
    moved: &Moved,
) -> Result<Vec<DeadLetter>, tokio_postgres::Error> {
    let mut letters = Vec::with_capacity(rows.len());
    for row in rows {
        let mut letter = letter(client, row, moved).await?;
        if let (Body::StoredRecord(_), Some(obstacle)) = (&letter.body, row.try_get("obstacle")?) {
            letter.body = Body::Stranded(obstacle);
        }
        letters.push(letter);
    }
    Ok(letters)
}

pub(super) async fn letter(
    client: &impl GenericClient,
    row: &Row,
    moved: &Moved,
) -> Result<DeadLetter, tokio_postgres::Error> {
    let class: Option<&str> = row.try_get(10)?;
    let mut letter = DeadLetter {
        id: row.try_get(0)?,
        outbox: row.try_get(1)?,
        topic: row.try_get(2)?,
        key: row.try_get(3)?,
        place: place(row.try_get(4)?, row.try_get(5)?, row.try_get(6)?),
        event_id: row.try_get(7)?,
        committed_at: (row.try_get::<_, Option<i64>>(8)?)
            .map_or_else(|| jiff::Timestamp::now().into(), PgTime::new),
        attempts: row.try_get(9)?,
        failed: class.is_some(),
        resend: class == Some("resend"),
        body: Body::Broken("the dead letter has neither a record nor a row".into()),
    };
    letter.body = body(client, &letter, row, moved).await?;
    Ok(letter)
}

pub(super) async fn body(
    client: &impl GenericClient,
    letter: &DeadLetter,
    row: &Row,
    moved: &Moved,
) -> Result<Body, tokio_postgres::Error> {
    let mut payload: Option<Vec<u8>> = row.try_get(13)?;
    if let (None, Some(length)) = (&payload, row.try_get(16)?) {
        payload = giant::get(client, row.try_get(0)?, length, moved).await?;
        if payload.is_none() {
            let text = format!(
                "not enough memory for its payload of {length} bytes: raise the memory limit of this process"
            );
            return Ok(Body::Broken(text));
        }
    }
    let payload = payload.map(Into::into);
    let headers: Option<Value> = row.try_get(11)?;
    if let Some(columns) = row.try_get(14)? {
        let reread = headers.and_then(|json| reread_of(&headers_from_json(&json).ok()?));
        let source = source_row(row, "source_of_raw")?;
        let raw = Raw {
            columns,
            long: payload,
        };
        return Ok(match source.row(raw, reread.is_some()) {
            Err(text) => Body::Broken(text),
            Ok(row) => Body::Row {
                row,
                origin: origin(letter, reread),
            },
        });
    }
    let timestamp: Option<i64> = row.try_get(12)?;
    let (Some(headers), Some(timestamp)) = (headers, timestamp) else {
        return Ok(Body::Broken(
            "the dead letter has neither a record nor a row".into(),
        ));
    };
    Ok(match headers_from_json(&headers) {
        Err(text) => Body::Broken(text),
        Ok(headers) => Body::StoredRecord(StoredRecord {
            topic: letter.topic.clone(),
            key: letter.key.clone(),
            headers,
            timestamp,
            partition: row.try_get(15)?,
            payload,
        }),
    })
}

/// Reads a copy of column `source_row`. Version 0.1 stored none.
pub(super) fn source_row(row: &Row, column: &str) -> Result<SourceRow, tokio_postgres::Error> {
    let json: Option<Value> = row.try_get(column)?;
    Ok(json
        .and_then(|json| serde_json::from_value(json).ok())
        .unwrap_or_default())
}
