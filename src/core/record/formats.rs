//! Makes the key and value of a record that is not plain.
//!
//! In a *plain* record, the value is the payload column's own bytes. The *mapping*, which is the
//! configuration of the row's table, can choose another format:
//!
//! | `format` | value | value if the payload is NULL |
//! |---|---|---|
//! | `raw` with a JSON `value_encoding` | The payload as Kafka Connect's `JsonConverter` writes it | JSON's `null`, or a tombstone with `tombstone_on_empty` |
//! | `debezium-envelope` | The payload and other columns, as Debezium's outbox event router wraps them | An envelope, or a tombstone with `tombstone_on_empty` |
//! | `avro`, `protobuf`, `json-schema` | The payload, encoded with a registry's schema. The key may be encoded too | A tombstone |
//! | `envelope` | A JSON object with the event's columns and its payload | A tombstone |
//! | `cloudevents` | The payload. The event's attributes become headers | A tombstone |
//! | `cloudevents-structured` | A JSON object with the event's attributes and its payload | A tombstone, with the attributes in headers |
//!
//! This module only chooses. Each format is written by a module of its own.

use jiff::Timestamp;

use super::{
    cloudevents::{CONTENT_TYPE, CloudEvents, media_type},
    connect::{self, Converter},
    envelope,
    headers::Headers,
    mapping::{ColumnText, Encoding, Format, Mapping, Role},
    payload::{Content, Payload, bytes as decode_if_bytea},
    row::{OutboxRow, Unmappable},
    schemas::{KeyAndValue, Schemas},
    shape::Field,
};

/// Returns whether a record's value is simply its payload.
#[inline]
pub(super) fn is_plain(mapping: &Mapping) -> bool {
    mapping.format == Format::Raw && mapping.value_encoding == Encoding::Text
}

/// The parts of the plain record, from which the other formats start.
pub(super) struct PlainParts<'a> {
    pub topic: &'a str,
    pub key: Option<&'a [u8]>,
    /// `None` if the payload is NULL, or if the mapping has no payload column.
    pub payload: Option<Payload<'a>>,
    pub event_time: Timestamp,
}

/// The writers that keep buffers from one row to the next.
#[derive(Default)]
pub(super) struct Formats {
    cloudevents: CloudEvents,
    connect: Converter,
}

impl Formats {
    /// Returns the key and value in the mapping's format, which must not be the plain one. Adds the
    /// format's headers. A value that is not the payload itself is written into `buffer`.
    pub fn encode<'a>(
        &mut self,
        row: &OutboxRow<'_>,
        plain: PlainParts<'a>,
        headers: &mut Headers,
        schemas: &'a mut Schemas,
        buffer: &'a mut Vec<u8>,
    ) -> Result<KeyAndValue<'a>, Unmappable> {
        let mapping = &row.shape.mapping;
        let time = plain.event_time;
        let payload = plain.payload.as_ref();
        let payload_bytes = payload.map(|payload| payload.bytes);
        // A table without a payload column has events all the same, so they are not tombstones.
        let is_tombstone = payload.is_none() && mapping.column(Role::Payload).is_some();
        buffer.clear();
        let value = match mapping.format {
            Format::Raw | Format::DebeziumEnvelope => {
                if payload.is_none() && mapping.tombstone_on_empty {
                    None
                } else {
                    self.connect.value(row, payload, buffer)?;
                    Some(&buffer[..])
                }
            }
            Format::Avro | Format::Protobuf | Format::JsonSchema => {
                return schemas.encode(row, plain.topic, (plain.key, payload_bytes), buffer);
            }
            Format::Envelope if is_tombstone => None,
            Format::Envelope => {
                envelope::write(row, payload, headers, time, buffer)?;
                Some(&buffer[..])
            }
            Format::CloudeventsStructured if !is_tombstone => {
                self.cloudevents
                    .structured(row, payload, time, headers, buffer)?;
                Some(&buffer[..])
            }
            // A structured event always has a value, so a tombstone is sent in binary mode.
            Format::Cloudevents | Format::CloudeventsStructured => {
                let content = payload.map(|payload| payload.content);
                self.cloudevents.binary(row, content, time, headers)?;
                payload_bytes
            }
        };
        Ok((plain.key, value))
    }

    /// Writes a key into `buffer` that cannot be borrowed from the row: one that comes from a JSON
    /// path, or that is written as Kafka Connect would write it.
    #[cold]
    pub fn rework_key<'a>(
        &mut self,
        row: &OutboxRow<'_>,
        field: Field,
        buffer: &'a mut Vec<u8>,
    ) -> Result<Option<&'a [u8]>, Unmappable> {
        let mapping = &row.shape.mapping;
        buffer.clear();
        if mapping.key_encoding != Encoding::Text {
            self.connect.key(row, field, buffer)?;
            return Ok(Some(buffer));
        }
        let Some(text) = row.text(field)? else {
            return Ok(None);
        };
        let is_decoded = decode_if_bytea(text, field, "key", buffer)?;
        if !is_decoded {
            // An attempt to decode may have left bytes behind.
            buffer.clear();
            match mapping.column_text {
                ColumnText::Postgres => buffer.extend(text),
                ColumnText::Connect => connect::text(row, field, text, buffer),
            }
        }
        Ok(Some(buffer))
    }

    /// Frees the buffers that a very long value has grown.
    pub fn shrink(&mut self) {
        self.connect.shrink();
    }
}

/// Adds the header `content-type`, for a broker whose messages have such a property. An event's own
/// header takes precedence, and a CloudEvent gets one from its writer.
#[inline(never)]
pub(super) fn add_content_type(
    mapping: &Mapping,
    payload: Option<&Payload<'_>>,
    headers: &mut Headers,
) {
    if mapping.is_cloudevents() || headers.get(CONTENT_TYPE).is_some() {
        return;
    }
    let content = if is_plain(mapping) {
        payload.map(|payload| payload.content)
    } else if mapping.format.is_registered() {
        // A registry's wire format is binary, even with a JSON schema.
        payload.map(|_| Content::Bytes)
    } else {
        Some(Content::Json)
    };
    if let Some(content) = content {
        headers.push(CONTENT_TYPE, media_type(content).as_bytes());
    }
}
