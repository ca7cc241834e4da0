//! One dead letter as operators see it, and its form in JSON. Key, headers and payload are the
//! application's data, so they are read and shown only on request.

use base64::{display::Base64Display, engine::general_purpose::STANDARD};
use jiff::Timestamp;
use serde::{Deserialize, Serialize, Serializer, ser::SerializeMap};
use serde_json::Value;
use tokio_postgres::{Error, Row};

use super::{
    Operator,
    meaning::{Explanation, explain},
};
use crate::{
    core::{dead_letter::state::Status, wal::position::Lsn},
    postgres::client::sql::FromJson,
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
    pub status: Status,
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
    /// It is a resend that reads the outbox table.
    #[serde(default)]
    pub from_table: bool,
    /// A consumer has removed the content of this ignored dead letter.
    #[serde(default)]
    pub is_emptied: bool,
    #[serde(default)]
    pub resends: Resends,
}

/// The later resends of a dead letter's event.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
pub struct Resends {
    pub published: Option<i64>,
    pub open: Option<i64>,
    /// One was published from the table, so the stored copy may be outdated.
    pub is_corrected: bool,
}

/// What has become of a dead letter's last attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    Queued,
    Delivered,
    /// It was skipped, because a higher version was applied.
    Stale,
    Held,
    AwaitsVersion,
    /// An outage was in the way, so it is tried again soon.
    Deferred,
    Failed,
    Ignored,
}

impl DeadLetter {
    pub fn code(&self) -> &str {
        self.error_code.as_deref().unwrap_or_default()
    }

    pub fn is_resend(&self) -> bool {
        self.error_class.as_deref() == Some("resend")
    }

    /// `None` if it has never failed: its only attempt was no retry.
    pub fn retries(&self) -> Option<String> {
        self.first_failed_at.map(|_| self.attempts.to_string())
    }

    pub fn outcome(&self) -> Outcome {
        // A resend keeps its class whatever fails. Only an outage leaves it pending.
        let is_outage = self.is_resend() || self.error_class.as_deref() == Some("passing");
        match self.status {
            Status::Replaying => Outcome::Queued,
            Status::Resolved if self.code() == "version_stale" => Outcome::Stale,
            Status::Resolved => Outcome::Delivered,
            Status::Held => Outcome::Held,
            Status::Pending if is_outage => Outcome::Deferred,
            Status::Pending if self.code() == "version_gap" => Outcome::AwaitsVersion,
            Status::Pending | Status::Dead => Outcome::Failed,
            Status::Ignored => Outcome::Ignored,
        }
    }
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
    pub explanation: Explanation,
}

impl Listed {
    pub(super) fn of(
        operator: Operator<'_>,
        row: &Row,
        with_content: bool,
    ) -> Result<Listed, Error> {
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
        Ok(Listed {
            explanation: explain(operator, &letter),
            letter,
            content,
        })
    }
}

impl Serialize for Listed {
    /// In the order of the table's columns.
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let l = &self.letter;
        let content = &self.content;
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
        map.serialize_entry("status", l.status.name())?;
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
        map.serialize_entry("resent_as", &l.resends.published)?;
        map.serialize_entry("meaning", &self.explanation.meaning)?;
        map.serialize_entry("actions", &self.explanation.actions)?;
        map.end()
    }
}

/// Writes bytes as text, or under `<name>_base64` if they are not UTF-8.
fn bytes<M: SerializeMap>(map: &mut M, name: &str, bytes: Option<&[u8]>) -> Result<(), M::Error> {
    match bytes.map(|bytes| (std::str::from_utf8(bytes), bytes)) {
        None => map.serialize_entry(name, &None::<&str>),
        Some((Ok(text), _)) => map.serialize_entry(name, text),
        Some((Err(_), bytes)) => {
            let encoded = Base64Display::new(bytes, &STANDARD);
            map.serialize_entry(&format!("{name}_base64"), &format_args!("{encoded}"))
        }
    }
}
