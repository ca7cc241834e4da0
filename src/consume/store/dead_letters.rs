//! The consumer's rows of `walpost.dead_letter`.

use serde_json::Value;
use tokio_postgres::{Row, types::Type};

use super::{
    client::{PipelinedClient, StoreError},
    statement::Typed,
    statements,
};
use crate::{
    consume::{
        consumer::Consumer,
        core::{
            ConsumerRecord, DeadLetterCause, DueDeadLetter, NewDeadLetter, RetryOutcome,
            decision::WaitReason,
        },
    },
    core::{
        dead_letter::messages::Fault,
        record::stored::{headers_from_json, headers_to_json},
    },
};

/// Dead letters whose ids are looked at in one statement.
const PAGE: i64 = 1000;

/// If the ids are in their values, a page ends with the dead letter that reaches this many bytes.
const PAGE_BYTES: i64 = 1 << 20;

/// `name`: under which its event was claimed.
pub fn insert(
    client: &PipelinedClient,
    consumer: &Consumer,
    letter: &NewDeadLetter<'_>,
    name: &str,
) -> Result<(), StoreError> {
    let record = letter.record;
    let headers = headers_to_json(&record.headers);
    let fault = match &letter.cause {
        DeadLetterCause::Failed(fault) => Some(fault.clone()),
        DeadLetterCause::Waits(wait) => wait.fault(),
    };
    let is_held = fault.is_none();
    let class = fault.as_ref().map(|fault| fault.class.name());
    let code = fault.as_ref().map(|fault| &fault.code);
    let text = fault.as_ref().map(|fault| &fault.text);
    let summary = fault.as_ref().map(|fault| &fault.summary);
    let retry_after = letter.retry_after.map(|after| after.as_secs_f64());
    let status = letter.status().name();
    let version = match letter.cause {
        DeadLetterCause::Waits(WaitReason::Version(awaited)) => record.version.or(Some(awaited)),
        _ => record.version,
    };
    let shared_id = Some(&record.event_id).filter(|id| *id != name);
    client.defer(
        statements::insert_letter(),
        &[
            (&consumer.name, Type::TEXT),
            (&name, Type::TEXT),
            (&record.event_type, Type::TEXT),
            (&record.partition, Type::INT4),
            (&record.offset, Type::INT8),
            (&record.key, Type::BYTEA),
            (&headers, Type::JSONB),
            (&record.value, Type::BYTEA),
            (&record.at, Type::INT8),
            (&is_held, Type::BOOL),
            (&class, Type::TEXT),
            (&code, Type::TEXT),
            (&text, Type::TEXT),
            (&retry_after, Type::FLOAT8),
            (&status, Type::TEXT),
            (&record.scope, Type::TEXT),
            (&shared_id, Type::TEXT),
            (&version, Type::INT8),
            (&summary, Type::TEXT),
        ],
    )
}

/// Reads a row with the columns that a call needs of a dead letter.
pub async fn from_row(
    consumer: &Consumer,
    partition: i32,
    row: &Row,
) -> Result<DueDeadLetter, StoreError> {
    let headers: Value = row.try_get("headers")?;
    let attempts: i32 = row.try_get("attempts")?;
    let name: String = row.try_get("event_id")?;
    let (event_id, stored_as) = match row.try_get("shared_id")? {
        Some(shared_id) => (shared_id, Some(name)),
        None => (name, None),
    };
    let record = ConsumerRecord {
        partition,
        offset: row.try_get("offset")?,
        event_id,
        stored_as,
        event_type: row.try_get("event_type")?,
        key: row.try_get("key")?,
        at: row.try_get("at")?,
        headers: headers_from_json(&headers).map_err(|e| StoreError(anyhow::anyhow!(e)))?,
        value: row.try_get("value")?,
        ..ConsumerRecord::default()
    };
    let record = consumer.parser.parse_dead_letter(record).await;
    Ok(DueDeadLetter {
        id: row.try_get("id")?,
        attempts: attempts.unsigned_abs(),
        record: record.map_err(|failure| StoreError(failure.into()))?,
        is_gap: row.try_get("is_gap")?,
        is_accepted: row.try_get("is_accepted")?,
    })
}

/// Stores the ends of dead letters and releases those behind them.
pub fn end(client: &PipelinedClient, ends: &[(i64, RetryOutcome)]) -> Result<(), StoreError> {
    let (mut ids, mut statuses, mut pauses, mut versions) = (vec![], vec![], vec![], vec![]);
    let (mut classes, mut codes, mut texts) = (vec![], vec![], vec![]);
    let stale = Fault::event(
        "version_stale",
        "it was not applied, because its key already had a higher version".to_owned(),
    );
    let mut summaries = Vec::new();
    for (id, end) in ends {
        let (fault, pause, version) = match end {
            RetryOutcome::Resolved => (None, None, None),
            RetryOutcome::Stale => (Some(&stale), None, None),
            RetryOutcome::Failed(fault, pause) => {
                (Some(fault), pause.map(|it| it.as_secs_f64()), None)
            }
            RetryOutcome::Waits {
                fault,
                version,
                is_due,
            } => (Some(fault), is_due.then_some(0.0), Some(version)),
        };
        ids.push(id);
        statuses.push(end.change().target().name());
        pauses.push(pause);
        versions.push(version);
        classes.push(fault.map(|fault| fault.class.name()));
        codes.push(fault.map(|fault| &fault.code));
        texts.push(fault.map(|fault| &fault.text));
        summaries.push(fault.map(|fault| &fault.summary));
    }
    let values: [Typed<'_>; 8] = [
        (&ids, Type::INT8_ARRAY),
        (&statuses, Type::TEXT_ARRAY),
        (&pauses, Type::FLOAT8_ARRAY),
        (&versions, Type::INT8_ARRAY),
        (&classes, Type::TEXT_ARRAY),
        (&codes, Type::TEXT_ARRAY),
        (&texts, Type::TEXT_ARRAY),
        (&summaries, Type::TEXT_ARRAY),
    ];
    client.defer(statements::store_outcomes(), &values)?;
    client.defer(statements::RELEASE, &values[..1])
}

/// One page of open dead letters.
pub struct IdPage {
    /// The next page begins after this dead letter.
    pub last: i64,
    pub changed: Vec<ChangedId>,
}

/// A dead letter whose event has another id today.
pub struct ChangedId {
    pub letter: i64,
    pub event_id: String,
    pub scope: Option<String>,
    pub key_hash: Option<i32>,
}

/// Compares the stored event ids of the page after dead letter `after` with those that
/// `consumer.event_id` names today. `None`: there is no further page.
pub async fn changed_ids(
    client: &PipelinedClient,
    consumer: &Consumer,
    partition: i32,
    after: i64,
) -> Result<Option<IdPage>, StoreError> {
    let attribute = &consumer.parser.event_id;
    let (name, with_values) = (attribute.name(), attribute.is_in_payload());
    let values: [Typed<'_>; 7] = [
        (&consumer.name, Type::TEXT),
        (&partition, Type::INT4),
        (&name, Type::TEXT),
        (&after, Type::INT8),
        (&PAGE, Type::INT8),
        (&with_values, Type::BOOL),
        (&PAGE_BYTES, Type::INT8),
    ];
    let page = client.query(statements::letter_ids(), &values).await?;
    if page.is_empty() {
        return Ok(None);
    }
    let (mut last, mut changed) = (after, Vec::new());
    for row in &page {
        last = row.try_get(0)?;
        let (stored, header): (&str, Option<&str>) = (row.try_get(1)?, row.try_get(2)?);
        let value: Option<&[u8]> = row.try_get(3)?;
        let today = consumer.parser.read_id(header, value).await;
        if let Some(event_id) = today.filter(|id| id != stored) {
            changed.push(ChangedId {
                letter: last,
                event_id,
                scope: row.try_get("scope")?,
                key_hash: row.try_get("key_hash")?,
            });
        }
    }
    Ok(Some(IdPage { last, changed }))
}
