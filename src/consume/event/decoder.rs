//! Turns a record in Confluent's wire format into JSON before a handler gets it. Any other record
//! passes unchanged, so a topic may change its format while it is read.
//!
//! There are two kinds of error. A `Failure` means that the schema registry is down, and the record waits.
//! A `Fault` means that the record cannot be decoded, and it becomes a dead letter.
//!
//! The wire format is a zero byte, the schema's id in four bytes, and the data. `schema_id` returns `None` for any
//! other bytes.

use std::sync::Arc;

use crate::{
    codec::{TypeNames, schema_id},
    config::{self, Config, schemas::Decode},
    consume::core::ConsumerRecord,
    core::{
        dead_letter::{messages::Fault, privacy::UNDECODABLE},
        record::schemas::cache::{Failure, Kind},
    },
    registry::Source,
};

/// The headers for the type names that a value's JSON lacks: that of its message or record, and that of
/// the chosen record in an Avro envelope's union.
const MESSAGE_HEADER: &str = "walpost_message";
const BRANCH_HEADER: &str = "walpost_branch";

#[derive(Clone)]
pub struct SchemaDecoder {
    /// The client of the schema registry, which keeps the schemas that it has found.
    source: Source,
    decodes_keys: bool,
    /// The topic's subjects. A schema id is unique only within a context of the registry, which the subject
    /// identifies. A queue has none.
    key_subject: Option<Arc<str>>,
    value_subject: Option<Arc<str>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RecordPart {
    Key,
    Value,
}

/// The JSON, or why the record becomes a dead letter.
type Decoded = Result<Vec<u8>, Fault>;

/// A decoded key or value, with the names of its types. `None`: it was not in the wire format.
type DecodedPart = Option<(Decoded, TypeNames)>;

impl SchemaDecoder {
    /// Returns `None` if this consumer decodes nothing.
    pub fn new(config: &Config, section: &config::Consumer) -> Option<SchemaDecoder> {
        let decodes = config.registry.is_set() && section.decode != Decode::None;
        decodes.then(|| SchemaDecoder {
            source: Source::new(config),
            decodes_keys: section.decode == Decode::KeyAndValue,
            key_subject: None,
            value_subject: None,
        })
    }

    /// Sets the topic whose records it decodes.
    pub fn set_topic(&mut self, topic: &str) {
        self.key_subject = Some(format!("{topic}-key").into());
        self.value_subject = Some(format!("{topic}-value").into());
    }

    /// Verifies that the registry answers.
    pub async fn reach(&self) -> Result<(), Failure> {
        self.source.reach().await
    }

    /// Returns whether the record has a part to decode.
    pub fn is_encoded(&self, record: &ConsumerRecord) -> bool {
        let value = record.value.as_deref();
        self.has_encoded_key(record) || value.and_then(schema_id).is_some()
    }

    pub fn has_encoded_key(&self, record: &ConsumerRecord) -> bool {
        self.decodes_keys && record.key.as_deref().and_then(schema_id).is_some()
    }

    /// Decodes key and value, and returns the fault of a part that has to stay as it is. Fails only
    /// while the registry is down and the record can wait. Then, and if it is cancelled, the record
    /// is unchanged.
    pub async fn decode(&self, record: &mut ConsumerRecord) -> Result<Option<Fault>, Failure> {
        match self.key_and_value(record).await {
            // RabbitMQ has redelivered this message so often that it must be saved now, as a dead letter.
            Err(failure) if record.must_be_stored => {
                let text = format!(
                    "stored undecoded before the queue's delivery limit drops it, so replay it when the registry works: {failure}"
                );
                Ok(Some(Fault::event(UNDECODABLE, text)))
            }
            decoded => decoded,
        }
    }

    /// Fetches both schemas before it changes the record. If both parts fail, it returns the value's fault.
    async fn key_and_value(&self, record: &mut ConsumerRecord) -> Result<Option<Fault>, Failure> {
        let key = record.key.as_deref().filter(|_| self.decodes_keys);
        let key = self.decode_part(key, RecordPart::Key).await?;
        let value = self
            .decode_part(record.value.as_deref(), RecordPart::Value)
            .await?;
        let of_key = replace(&mut record.key, key);
        Ok(replace_value(record, value).or(of_key))
    }

    /// Decodes a dead letter's value. Its key stays as it is stored, as others wait behind that key. Returns the
    /// fault of a value that cannot be decoded, or of a key that is still encoded.
    pub async fn decode_dead_letter(
        &self,
        record: &mut ConsumerRecord,
    ) -> Result<Option<Fault>, Failure> {
        let value = self
            .decode_part(record.value.as_deref(), RecordPart::Value)
            .await?;
        let of_key = self.has_encoded_key(record).then(|| {
            let text = "its key was stored without being decoded: ignore this dead letter, and send the event again";
            Fault::event(UNDECODABLE, text.into())
        });
        Ok(replace_value(record, value).or(of_key))
    }

    /// Returns `None` for a value that is not in the wire format.
    pub async fn value(&self, value: Option<&[u8]>) -> Result<Option<Decoded>, Failure> {
        Ok(self
            .decode_part(value, RecordPart::Value)
            .await?
            .map(|(json, _)| json))
    }

    async fn decode_part(
        &self,
        bytes: Option<&[u8]>,
        part: RecordPart,
    ) -> Result<DecodedPart, Failure> {
        let Some((bytes, id)) = bytes.zip(bytes.and_then(schema_id)) else {
            return Ok(None);
        };
        let is_key = part == RecordPart::Key;
        let (part, subject) = if is_key {
            ("key", &self.key_subject)
        } else {
            ("value", &self.value_subject)
        };
        let refuse = |fault| Some((Err(fault), TypeNames::default()));
        let schema = match self.source.by_id(id, subject.as_ref()).await {
            Ok(schema) => schema,
            Err(failure) if failure.kind == Kind::Unavailable => return Err(failure),
            // The registry has answered, but the schema is missing or unusable, so waiting would not help.
            Err(Failure { text, .. }) => return Ok(refuse(Fault::event(UNDECODABLE, text))),
        };
        let mut json = Vec::new();
        let decoded = if is_key {
            // A key that is a string gets no quotes.
            let decoded = schema.decode_key(bytes, &mut json);
            decoded.map(|()| TypeNames::default())
        } else {
            schema.decode(bytes, &mut json)
        };
        Ok(match decoded {
            Ok(names) => Some((Ok(json), names)),
            Err(why) => {
                let what = format!("the {part} does not fit the schema with id {id}");
                // The full text may quote the record. The summary does not, and may be logged.
                let summary = format!("{what}: {}", why.summary());
                refuse(Fault::quoting(
                    UNDECODABLE,
                    format!("{what}: {why}"),
                    summary,
                ))
            }
        })
    }
}

/// Replaces the value by its JSON, or returns its fault. It also names the value's types in headers, and
/// drops the encoded value's media type, which handler `http` would pass on.
fn replace_value(record: &mut ConsumerRecord, decoded: DecodedPart) -> Option<Fault> {
    if let Some((Ok(_), names)) = &decoded {
        let headers = &mut record.headers;
        headers.retain(|(name, _)| !name.eq_ignore_ascii_case("content-type"));
        for (header, name) in [
            (MESSAGE_HEADER, &names.message),
            (BRANCH_HEADER, &names.branch),
        ] {
            // A service may have copied it from the event that caused this one.
            headers.retain(|(other, _)| other != header);
            // PostgreSQL stores no text with a zero byte.
            let name = name.as_deref().filter(|name| !name.contains('\0'));
            headers.extend(name.map(|name| (header.into(), Some(name.into()))));
        }
    }
    replace(&mut record.value, decoded)
}

/// Replaces `part` by its JSON if it was decoded. Returns the fault if decoding failed.
fn replace(part: &mut Option<Vec<u8>>, decoded: DecodedPart) -> Option<Fault> {
    decoded?.0.map(|json| *part = Some(json)).err()
}
