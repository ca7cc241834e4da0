//! Walks a message's descriptor over a JSON value and writes the binary encoding. Fields are
//! written in the order of their numbers and zeros are left out, as generated code does it, so
//! that a key has the same bytes as from another producer.

use std::collections::HashSet;

use prost::encoding::WireType;
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};

use super::{
    scalar::{self, insert_length, no_groups, takes_null, write_bytes, write_tag},
    well_known::{self, WellKnown},
};
use crate::codec::{
    error::{MISSING_FIELD, Mismatch, REPEATED_FIELD, UNKNOWN_FIELD},
    json::{self, Value},
    limits::MAX_PAYLOAD_BYTES,
};

pub fn encode(
    message: &MessageDescriptor,
    value: Value<'_>,
    drop_unknown_fields: bool,
    out: &mut Vec<u8>,
) -> Result<(), Mismatch> {
    let mut walk = Walk {
        drop_unknown_fields,
        end: out.len() + MAX_PAYLOAD_BYTES,
        out,
    };
    walk.message(message, value)
}

struct Walk<'a> {
    drop_unknown_fields: bool,
    out: &'a mut Vec<u8>,
    /// The length that `out` may reach.
    end: usize,
}

impl Walk<'_> {
    fn message(&mut self, message: &MessageDescriptor, value: Value<'_>) -> Result<(), Mismatch> {
        match well_known::of(message) {
            Some(WellKnown::Scalar(scalar)) => scalar.encode(value, self.out),
            Some(WellKnown::Transparent(field)) => self.field(&field, value),
            Some(WellKnown::Value) => {
                let number = match value.kind() {
                    json::Kind::Null => 1,
                    json::Kind::Number => 2,
                    json::Kind::String => 3,
                    json::Kind::False | json::Kind::True => 4,
                    json::Kind::Object => 5,
                    json::Kind::Array => 6,
                };
                let field = message.get_field(number);
                self.field(&field.expect("struct.proto is built in"), value)
            }
            _ if value.kind() != json::Kind::Object => {
                let expected = scalar::describe(&Kind::Message(message.clone()));
                Err(Mismatch::expected(expected, value))
            }
            Some(WellKnown::Any) => self.any(message, value),
            None => self.fields(message, value, None),
        }
    }

    /// Writes an object's members, except for the one named `skipped`.
    fn fields(
        &mut self,
        message: &MessageDescriptor,
        value: Value<'_>,
        skipped: Option<&str>,
    ) -> Result<(), Mismatch> {
        let mut given = Vec::new();
        for (name, member) in value.members().filter(|(name, _)| Some(*name) != skipped) {
            let field = message.get_field_by_name(name);
            match field.or_else(|| message.get_field_by_json_name(name)) {
                Some(field) => given.push((field, name, member)),
                None if self.drop_unknown_fields => {}
                None => return Err(Mismatch::new(UNKNOWN_FIELD).in_key(name)),
            }
        }
        given.sort_by_key(|(field, ..)| field.number());
        if let Some(pair) = given.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            return Err(Mismatch::new(REPEATED_FIELD).in_field(pair[1].1));
        }
        given.retain(|(field, _, member)| {
            member.kind() != json::Kind::Null || (!field.is_list() && takes_null(&field.kind()))
        });
        for field in message.fields().filter(FieldDescriptor::is_required) {
            if !given.iter().any(|(other, ..)| *other == field) {
                return Err(Mismatch::new(MISSING_FIELD).in_field(field.name()));
            }
        }
        let mut oneofs = Vec::new();
        for (field, name, member) in given {
            if let Some(oneof) = field.containing_oneof() {
                if let Some((_, other)) = oneofs.iter().find(|(set, _)| *set == oneof) {
                    let oneof = oneof.name();
                    let problem =
                        format!("{other} is set too, and the oneof {oneof} takes one field");
                    return Err(Mismatch::new(problem).in_field(name));
                }
                oneofs.push((oneof, name));
            }
            self.field(&field, member).map_err(|e| e.in_field(name))?;
        }
        Ok(())
    }

    fn field(&mut self, field: &FieldDescriptor, value: Value<'_>) -> Result<(), Mismatch> {
        let (number, kind) = (field.number(), field.kind());
        match &kind {
            _ if field.is_group() => Err(no_groups()),
            Kind::Message(entry) if field.is_map() => self.map(number, entry, value),
            _ if field.is_list() => self.list(field, &kind, value),
            _ => {
                let start = self.out.len();
                write_tag(self.out, number, kind.wire_type());
                let content = self.out.len();
                self.untagged(&kind, value)?;
                // The zero of each type is all zero bytes; an empty string is its length.
                if !field.supports_presence() && self.out[content..].iter().all(|byte| *byte == 0) {
                    self.out.truncate(start);
                }
                Ok(())
            }
        }
    }

    fn untagged(&mut self, kind: &Kind, value: Value<'_>) -> Result<(), Mismatch> {
        let start = self.out.len();
        if start > self.end {
            return Err(Mismatch::too_large());
        }
        let Kind::Message(message) = kind else {
            return scalar::encode(kind, value, self.out);
        };
        self.message(message, value)?;
        insert_length(self.out, start);
        Ok(())
    }

    fn list(
        &mut self,
        field: &FieldDescriptor,
        kind: &Kind,
        value: Value<'_>,
    ) -> Result<(), Mismatch> {
        if value.kind() != json::Kind::Array {
            return Err(Mismatch::expected("an array", value));
        }
        let is_packed = field.is_packed() && value.items().next().is_some();
        if is_packed {
            write_tag(self.out, field.number(), WireType::LengthDelimited);
        }
        let start = self.out.len();
        for (index, item) in value.items().enumerate() {
            if !is_packed {
                write_tag(self.out, field.number(), kind.wire_type());
            }
            self.untagged(kind, item).map_err(|e| e.in_item(index))?;
        }
        if is_packed {
            insert_length(self.out, start);
        }
        Ok(())
    }

    fn map(
        &mut self,
        number: u32,
        entry: &MessageDescriptor,
        value: Value<'_>,
    ) -> Result<(), Mismatch> {
        if value.kind() != json::Kind::Object {
            return Err(Mismatch::expected("an object", value));
        }
        let keys = entry.map_entry_key_field().kind();
        let values = entry.map_entry_value_field().kind();
        // Compared as bytes, since "1" and "1.0" are the same number.
        let mut seen = HashSet::new();
        for (key, member) in value.members() {
            write_tag(self.out, number, WireType::LengthDelimited);
            let start = self.out.len();
            write_tag(self.out, 1, keys.wire_type());
            if scalar::encode_text(&keys, key, self.out).is_none() {
                let problem = format!("expected {} as the key", scalar::describe(&keys));
                return Err(Mismatch::new(problem).in_key(key));
            }
            if !seen.insert(self.out[start..].to_vec()) {
                return Err(Mismatch::new(REPEATED_FIELD).in_key(key));
            }
            write_tag(self.out, 2, values.wire_type());
            self.untagged(&values, member).map_err(|e| e.in_key(key))?;
            insert_length(self.out, start);
        }
        Ok(())
    }

    fn any(&mut self, any: &MessageDescriptor, value: Value<'_>) -> Result<(), Mismatch> {
        if value.members().next().is_none() {
            return Ok(());
        }
        if let Some(key) = value.repeated_key(&mut Vec::new()) {
            return Err(Mismatch::new(REPEATED_FIELD).in_key(key));
        }
        let member = |name| {
            let missing = || Mismatch::new(MISSING_FIELD).in_field(name);
            value.get(name).ok_or_else(missing)
        };
        let url = member("@type")?;
        let Some(message) = url
            .string()
            .and_then(|url| well_known::packed_type(any, url))
        else {
            let expected = "the type URL of a message that the schema defines or imports";
            return Err(Mismatch::expected(expected, url).in_field("@type"));
        };
        write_bytes(self.out, 1, url.text().as_bytes());
        write_tag(self.out, 2, WireType::LengthDelimited);
        let start = self.out.len();
        if well_known::of(&message).is_none() {
            self.fields(&message, value, Some("@type"))?;
        } else {
            let mut names = value.members().map(|(name, _)| name);
            let unknown = names.find(|name| !["@type", "value"].contains(name));
            if let Some(name) = unknown.filter(|_| !self.drop_unknown_fields) {
                return Err(Mismatch::new(UNKNOWN_FIELD).in_key(name));
            }
            let encoded = self.message(&message, member("value")?);
            encoded.map_err(|mismatch| mismatch.in_field("value"))?;
        }
        insert_length(self.out, start);
        Ok(())
    }
}
