//! Reads what the web UI shows beside a list of dead letters: keys, headers and the audit log. Each
//! answer is bounded, however large a dead letter is.

use std::collections::HashMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio_postgres::{Error, Row, types::Type};

use super::{
    Operator,
    owner::{DeadLetterOwner, statement_for},
};
use crate::{
    dead_letters::store::Values,
    postgres::client::{script::sql_file, sql::FromJson},
};

/// Bytes of a key that a [`Summary`] has. A key may be as long as a record.
const KEY_BYTES: i32 = 512;

/// Headers that are longer as JSON, in bytes, are left out of a [`Summary`].
const HEADER_BYTES: i32 = 32 << 10;

/// A dead letter's content without its payload. It is the application's data, too.
#[derive(Clone, Debug, Serialize)]
pub struct Summary {
    /// The start of the key, as text or as `\x` and hex digits.
    key: Option<String>,
    is_key_cut: bool,
    headers: Option<Value>,
    payload_bytes: Option<i32>,
}

/// Returns the summaries of these dead letters, by id.
pub async fn summaries(
    operator: Operator<'_>,
    ids: &[i64],
) -> Result<HashMap<i64, Summary>, Error> {
    let Operator { client, owner, .. } = operator;
    let text = statement_for!(owner, "summaries");
    let values: Values = &[
        (&owner.name(), Type::TEXT),
        (&ids, Type::INT8_ARRAY),
        (&KEY_BYTES, Type::INT4),
        (&HEADER_BYTES, Type::INT4),
    ];
    let rows = client.query_typed(text, values).await?;
    let summary = |row: &Row| {
        let key: Option<&[u8]> = row.try_get("key")?;
        let is_key_cut = row.try_get("is_key_cut")?;
        let headers: Option<FromJson<Value>> = row.try_get("headers")?;
        let summary = Summary {
            key: key.map(|key| key_text(key, is_key_cut)),
            is_key_cut,
            headers: headers.map(|FromJson(headers)| headers),
            payload_bytes: row.try_get("payload_bytes")?,
        };
        Ok((row.try_get("id")?, summary))
    };
    rows.iter().map(summary).collect()
}

/// Writes a key as the selection by key reads it.
fn key_text(key: &[u8], is_cut: bool) -> String {
    match std::str::from_utf8(key) {
        Ok(text) => text.to_owned(),
        // The cut went through a character.
        Err(error) if is_cut && error.error_len().is_none() => String::from_utf8_lossy(key).into(),
        Err(_) => {
            let digits = key.iter().map(|byte| format!("{byte:02x}"));
            std::iter::once("\\x".to_owned()).chain(digits).collect()
        }
    }
}

/// A row of `walpost.audit_log`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AuditEntry {
    pub id: i64,
    pub at: Timestamp,
    pub who: String,
    pub verb: String,
    pub dead_letter_id: Option<i64>,
    pub event_id: Option<String>,
    pub detail: Option<Value>,
}

/// Returns the newest entries of this owner, or of one of its dead letters, whose ids are below `before`.
/// The table names no slot, so a slot also gets the entries of others that have no dead letter.
pub async fn audit_log_before(
    operator: Operator<'_>,
    letter: Option<i64>,
    before: Option<i64>,
    limit: i64,
) -> Result<Vec<AuditEntry>, Error> {
    let Operator { client, owner, .. } = operator;
    let text = match owner {
        DeadLetterOwner::Slot(_) => sql_file!("dead_letters/operator/audit_log_of_slot"),
        DeadLetterOwner::Consumer(_) => sql_file!("dead_letters/operator/audit_log_of_consumer"),
    };
    let values: Values = &[
        (&owner.name(), Type::TEXT),
        (&letter, Type::INT8),
        (&limit, Type::INT8),
        (&before, Type::INT8),
    ];
    let rows = client.query_typed(text, values).await?;
    let entry = |row: &Row| row.try_get("entry").map(|FromJson(entry)| entry);
    rows.iter().map(entry).collect()
}

/// Returns the newest of all those entries.
pub async fn audit_log(
    operator: Operator<'_>,
    letter: Option<i64>,
    limit: i64,
) -> Result<Vec<AuditEntry>, Error> {
    audit_log_before(operator, letter, None, limit).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_text_unless_it_is_binary() {
        assert_eq!(key_text("é".as_bytes(), false), "é");
        assert_eq!(key_text(&[b'a', 0xc3], true), "a\u{fffd}");
        assert_eq!(key_text(&[b'a', 0xc3], false), "\\x61c3");
    }
}
