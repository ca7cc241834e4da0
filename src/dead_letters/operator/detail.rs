//! One dead letter as operators see it, and its form in JSON. Key, headers and payload are the
//! application's data, so they are read and shown only on request.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use jiff::Timestamp;
use serde::{Deserialize, Serialize, Serializer, ser::SerializeMap};
use serde_json::Value;
use tokio_postgres::{Client, Error, Row, types::Type};

use super::owner::DeadLetterOwner;
use crate::{
    core::wal::position::Lsn,
    dead_letters::store::Values,
    postgres::client::{script::sql_file, sql::FromJson},
};

/// What is listed of a dead letter.
#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct DeadLetter {
    pub id: i64,
    pub slot: String,
    /// The outbox table, with its schema; empty where it is not known.
    pub outbox: String,
    pub event_id: Option<String>,
    pub position_lsn: Option<Lsn>,
    pub position_ordinal: Option<i32>,
    pub committed_at: Option<Timestamp>,
    /// Empty where no topic could be made of the row.
    pub topic: String,
    pub partition: Option<i32>,
    /// In the partition, of a consumer's dead letter.
    #[serde(default)]
    pub offset: Option<i64>,
    pub record_ms: Option<i64>,
    pub status: String,
    pub error_class: Option<String>,
    pub error_code: Option<String>,
    pub error_text: Option<String>,
    /// Replaces `error_text` for a client without the token.
    pub error_summary: Option<String>,
    pub attempts: i32,
    pub first_failed_at: Option<Timestamp>,
    pub last_failed_at: Option<Timestamp>,
    pub next_retry_at: Option<Timestamp>,
    pub held_behind: Option<i64>,
    pub acted_by: Option<String>,
    pub acted_at: Option<Timestamp>,
    #[serde(rename = "life")]
    pub generation: Option<i32>,
}

/// What is shown on demand only: the application's data.
#[derive(Clone, Debug, PartialEq)]
pub struct DeadLetterContent {
    pub key: Option<Vec<u8>>,
    pub headers: Value,
    pub payload: Option<Vec<u8>>,
    /// Column → text, of a row that no record could be made of.
    pub raw: Value,
}

/// A dead letter in the form of `walpost dead-letters list --json`: with its content if that was asked for.
#[derive(Clone, Debug, PartialEq)]
pub struct Listed {
    pub letter: DeadLetter,
    pub content: Option<DeadLetterContent>,
}

impl Listed {
    pub(super) fn of(row: &Row, with_content: bool) -> Result<Listed, Error> {
        let FromJson(letter) = row.try_get("details")?;
        let json = |column: &str| {
            let value: Option<FromJson<Value>> = row.try_get(column)?;
            Ok::<_, Error>(value.map_or(Value::Null, |FromJson(value)| value))
        };
        let mut content = None;
        if with_content {
            content = Some(DeadLetterContent {
                key: row.try_get("key")?,
                headers: json("headers")?,
                payload: row.try_get("payload")?,
                raw: json("raw")?,
            });
        }
        Ok(Listed { letter, content })
    }
}

impl Serialize for Listed {
    /// In the order of the table's columns.
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let Listed { letter: l, content } = self;
        let mut map = to.serialize_map(None)?;
        map.serialize_entry("id", &l.id)?;
        if l.offset.is_none() {
            map.serialize_entry("slot", &l.slot)?;
            map.serialize_entry("outbox", &l.outbox)?;
            map.serialize_entry("event_id", &l.event_id)?;
            map.serialize_entry("position_lsn", &l.position_lsn)?;
            map.serialize_entry("position_ordinal", &l.position_ordinal)?;
            map.serialize_entry("committed_at", &l.committed_at)?;
        } else {
            map.serialize_entry("consumer", &l.slot)?;
            map.serialize_entry("event_id", &l.event_id)?;
            map.serialize_entry("record_at", &l.committed_at)?;
        }
        map.serialize_entry("topic", &l.topic)?;
        map.serialize_entry("partition", &l.partition)?;
        if let Some(offset) = l.offset {
            map.serialize_entry("offset", &offset)?;
        }
        if let Some(content) = content {
            bytes(&mut map, "key", content.key.as_deref())?;
            map.serialize_entry("headers", &content.headers)?;
        }
        map.serialize_entry("record_ms", &l.record_ms)?;
        if let Some(content) = content {
            bytes(&mut map, "payload", content.payload.as_deref())?;
            map.serialize_entry("raw", &content.raw)?;
        }
        map.serialize_entry("status", &l.status)?;
        map.serialize_entry("error_class", &l.error_class)?;
        map.serialize_entry("error_code", &l.error_code)?;
        map.serialize_entry("error_text", &l.error_text)?;
        map.serialize_entry("attempts", &l.attempts)?;
        map.serialize_entry("first_failed_at", &l.first_failed_at)?;
        map.serialize_entry("last_failed_at", &l.last_failed_at)?;
        map.serialize_entry("next_retry_at", &l.next_retry_at)?;
        map.serialize_entry("held_behind", &l.held_behind)?;
        map.serialize_entry("acted_by", &l.acted_by)?;
        map.serialize_entry("acted_at", &l.acted_at)?;
        map.serialize_entry("life", &l.generation)?;
        map.end()
    }
}

/// Writes bytes as text, or under `<name>_base64` if they are not UTF-8.
fn bytes<M: SerializeMap>(map: &mut M, name: &str, bytes: Option<&[u8]>) -> Result<(), M::Error> {
    match bytes.map(|bytes| (std::str::from_utf8(bytes), bytes)) {
        None => map.serialize_entry(name, &None::<&str>),
        Some((Ok(text), _)) => map.serialize_entry(name, text),
        Some((Err(_), bytes)) => {
            map.serialize_entry(&format!("{name}_base64"), &STANDARD.encode(bytes))
        }
    }
}

/// What somebody did to a dead letter, from the audit log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AuditedAction {
    pub at: Timestamp,
    pub who: String,
    pub verb: String,
    pub detail: Option<Value>,
}

/// Returns all that was done to this dead letter, in order.
pub async fn audited_actions(
    client: &Client,
    owner: &DeadLetterOwner,
    id: i64,
) -> Result<Vec<AuditedAction>, Error> {
    let values: Values = &[(&id, Type::INT8), (&owner.consumer(), Type::TEXT)];
    let rows = client
        .query_typed(sql_file!("dead_letters/operator/history"), values)
        .await?;
    let action = |row: &Row| row.try_get("entry").map(|FromJson(action)| action);
    rows.iter().map(action).collect()
}

#[cfg(test)]
pub mod tests {
    use serde_json::json;

    use super::*;

    pub fn letter() -> DeadLetter {
        serde_json::from_value(json!({
            "id": 7, "slot": "s", "outbox": "public.outbox", "event_id": "e", "position_lsn": "0/16B3748", "position_ordinal": 3,
            "committed_at": "2026-01-02T03:04:05.5+00:00", "topic": "t", "partition": null, "record_ms": 5, "status": "pending",
            "error_class": "event", "error_code": "MSG_SIZE_TOO_LARGE", "error_text": "too large", "attempts": 0,
            "first_failed_at": "2026-01-02T03:04:06+00:00", "last_failed_at": null, "next_retry_at": null, "held_behind": null,
            "acted_by": null, "acted_at": null, "life": 1
        }))
        .unwrap()
    }

    #[test]
    fn a_list_hides_what_belongs_to_the_application() {
        let mut listed = Listed {
            letter: letter(),
            content: None,
        };
        let json = serde_json::to_value(&listed).unwrap();
        assert_eq!(
            (&json["position_lsn"], &json["committed_at"]),
            (&json!("0/16B3748"), &json!("2026-01-02T03:04:05.5Z"))
        );
        let object = json.as_object().unwrap();
        assert_eq!(object.len(), 22);
        for hidden in ["key", "headers", "payload", "raw"] {
            assert!(!object.contains_key(hidden), "{hidden}");
        }
        listed.content = Some(DeadLetterContent {
            key: Some(vec![0xff, 0]),
            headers: json!([["a", null]]),
            payload: Some(b"{}".to_vec()),
            raw: Value::Null,
        });
        let json = serde_json::to_value(&listed).unwrap();
        assert_eq!(
            (&json["key_base64"], json.get("key"), &json["payload"]),
            (&json!("/wA="), None, &json!("{}"))
        );
        assert_eq!(
            (&json["headers"], &json["raw"]),
            (&json!([["a", null]]), &Value::Null)
        );
        assert_eq!(json.as_object().unwrap().len(), 26);
    }
}
