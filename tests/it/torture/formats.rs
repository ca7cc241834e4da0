//! The formats of a mixed run: how each is configured, and how the row's payload is read back without walpost's decoders.

use serde::Deserialize;
use serde_json::{Value, json};

use super::mix::Feature::{self, *};
use crate::harness::{Walpost, registry::Registry};

const SUBJECT: &str = "event";
const AVRO: &str = r#"{"type": "record", "name": "Event", "fields": [
    {"name": "seq", "type": ["null", "long"]}, {"name": "text", "type": ["null", "string"]}]}"#;
const PROTOBUF: &str =
    r#"syntax = "proto3"; message Event { optional int64 seq = 1; optional string text = 2; }"#;
const JSON_SCHEMA: &str =
    r#"{"type": "object", "properties": {"seq": {"type": "integer"}, "text": {"type": "string"}}}"#;

/// A zero, and the id of the registry's only schema.
const FRAME: &[u8] = &[0, 0, 0, 0, 1];

/// Sets the format, and starts a registry if it needs one.
pub fn configure(format: Feature, walpost: &mut Walpost) -> Option<Registry> {
    let (name, schema) = match format {
        Envelope => ("envelope", None),
        CloudEvents => ("cloudevents", None),
        StructuredCloudEvents => ("cloudevents-structured", None),
        DebeziumEnvelope => {
            walpost.set("outbox.value_encoding", "json");
            ("debezium-envelope", None)
        }
        Avro => ("avro", Some(("AVRO", AVRO))),
        Protobuf => ("protobuf", Some(("PROTOBUF", PROTOBUF))),
        JsonSchema => ("json-schema", Some(("JSON", JSON_SCHEMA))),
        _ => return None,
    };
    walpost.set("outbox.format", name);
    let (kind, schema) = schema?;
    let registry = Registry::start();
    registry.register(SUBJECT, json!({"schemaType": kind, "schema": schema}));
    walpost
        .set("registry.url", registry.url.as_str())
        .set("outbox.subject", SUBJECT);
    Some(registry)
}

/// Returns the payload in a record's value, as PostgreSQL prints it. `None`: the value does not have this format.
pub fn read_record(format: Feature, value: Vec<u8>) -> Option<Vec<u8>> {
    match format {
        Envelope | StructuredCloudEvents | DebeziumEnvelope => read_json(format, &value),
        JsonSchema => Some(value.strip_prefix(FRAME)?.to_vec()),
        Avro | Protobuf => read_binary(format, value.strip_prefix(FRAME)?),
        _ => Some(value),
    }
}

/// Returns the same from the JSON that a handler gets.
pub fn read_json(format: Feature, json: &[u8]) -> Option<Vec<u8>> {
    let value: Value = serde_json::from_slice(json).ok()?;
    let payload = match format {
        DebeziumEnvelope => return Some(value["payload"].as_str()?.into()),
        Envelope => &value["payload"],
        StructuredCloudEvents => &value["data"],
        _ => &value,
    };
    Some(Payload::deserialize(payload).ok()?.print())
}

/// Returns the same as SQL, for a function's event `e`.
pub fn read_sql(format: Feature) -> &'static str {
    match format {
        Envelope | DebeziumEnvelope => "(e).payload->>'payload'",
        StructuredCloudEvents => "(e).payload->>'data'",
        _ => "jsonb_strip_nulls((e).payload)::text",
    }
}

fn read_binary(format: Feature, mut rest: &[u8]) -> Option<Vec<u8>> {
    // Avro has a branch before each field, and doubles its numbers. Protobuf has a tag before each field that is set.
    let (tags, shift) = if format == Avro {
        ([2, 2], 1)
    } else {
        ([0x08, 0x12], 0)
    };
    if format == Protobuf {
        rest = rest.strip_prefix(&[0])?;
    }
    let mut numbers = [None; 2];
    for (number, tag) in numbers.iter_mut().zip(tags) {
        if let Some(field) = rest.strip_prefix(&[tag]) {
            let digits;
            (digits, rest) = field.split_at(field.iter().position(|byte| *byte < 0x80)? + 1);
            let varint = digits
                .iter()
                .rfold(0, |n, byte| n << 7 | u64::from(byte & 0x7f));
            *number = Some(varint >> shift);
        } else if format == Avro {
            rest = rest.strip_prefix(&[0])?;
        }
    }
    let [seq, length] = numbers;
    let text = length.and(Some(str::from_utf8(rest).ok()?.to_owned()));
    (length.unwrap_or(0) == rest.len() as u64).then(|| Payload { seq, text }.print())
}

/// All that the writers put into a payload.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Payload {
    seq: Option<u64>,
    text: Option<String>,
}

impl Payload {
    fn print(self) -> Vec<u8> {
        let seq = self.seq.map(|seq| format!(r#""seq": {seq}"#));
        let text = self
            .text
            .map(|text| format!(r#""text": "{}""#, text.replace('"', "\\\"")));
        let fields: Vec<_> = seq.into_iter().chain(text).collect();
        format!("{{{}}}", fields.join(", ")).into_bytes()
    }
}
