//! A row's payload: its bytes, and what they are.

use base64::{
    Engine as _, alphabet,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};

use super::{
    json,
    mapping::{Encoding, Mapping, Role},
    row::{OutboxRow, Unmappable},
    schemas::Schemas,
    shape::Field,
};
use crate::core::record::{column_types::Form, json_expansion::Pruner};

/// What the bytes of a payload are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    Json,
    Text,
    Bytes,
}

impl Content {
    /// Connect's encodings leave the same fields out by rules of their own.
    pub fn is_pruned(self, mapping: &Mapping) -> bool {
        self == Content::Json
            && (mapping.drop_nulls || mapping.drop_empty_arrays)
            && mapping.value_encoding == Encoding::Text
    }
}

/// What is needed to change or check a payload.
#[derive(Default)]
pub struct Tools {
    pub pruner: Pruner,
    pub schemas: Schemas,
}

pub struct Payload<'a> {
    pub bytes: &'a [u8],
    pub content: Content,
}

impl Payload<'_> {
    /// Appends it as the last value of a JSON object.
    pub fn write_json(&self, to: &mut Vec<u8>) -> Result<(), Unmappable> {
        match self.content {
            Content::Json => to.extend(json::utf8(self.bytes, "payload")?.as_bytes()),
            Content::Text => json::string(to, self.bytes, "payload")?,
            Content::Bytes => json::base64(to, self.bytes),
        }
        Ok(())
    }

    /// In bytes, as a JSON value.
    pub fn json_length(&self) -> usize {
        let escaped = |byte: &u8| match byte {
            b'"' | b'\\' | b'\n' | b'\r' | b'\t' | 8 | 12 => 2,
            ..b' ' => 6,
            _ => 1,
        };
        match self.content {
            Content::Json => self.bytes.len(),
            Content::Text => 2 + self.bytes.iter().map(escaped).sum::<usize>(),
            Content::Bytes => 2 + self.bytes.len().div_ceil(3) * 4,
        }
    }
}

/// The row's payload; `None`: it is NULL, or the role is switched off. `buffer` takes what has to be rewritten.
pub fn payload<'a>(
    row: &OutboxRow<'a>,
    buffer: &'a mut Vec<u8>,
    tools: &mut Tools,
) -> Result<Option<Payload<'a>>, Unmappable> {
    let mapping = &row.shape.mapping;
    let Some(field) = row.shape.role(Role::Payload) else {
        return Ok(None);
    };
    if row.shape.reworks_payload {
        return reworked(row, field, buffer, tools);
    }
    let Some(text) = row.payload_text(field)? else {
        return Ok(None);
    };
    let is_decoded = bytes(text, field, "payload", buffer)?;
    let (content, decoded) = match is_decoded {
        true => (Content::Bytes, &buffer[..]),
        false => (content_of(text, field.form(), mapping), text),
    };
    if mapping.tombstone_on_empty && is_blank(decoded, content) {
        return Ok(None);
    }
    let is_pruned = content.is_pruned(mapping);
    if is_pruned {
        buffer.clear();
        buffer.reserve(text.len());
        let pruner = &mut tools.pruner;
        pruner.prune(text, mapping.drop_nulls, mapping.drop_empty_arrays, buffer);
    }
    let bytes = match is_decoded || is_pruned {
        true => &buffer[..],
        false => text,
    };
    Ok(Some(Payload { bytes, content }))
}

/// The same for a path, base64, a schema or one of Connect's encodings: always in `buffer`.
#[cold]
fn reworked<'a>(
    row: &OutboxRow<'_>,
    field: Field,
    buffer: &'a mut Vec<u8>,
    Tools { pruner, schemas }: &mut Tools,
) -> Result<Option<Payload<'a>>, Unmappable> {
    let mapping = &row.shape.mapping;
    let Some(text) = row.text_to_rework(field)? else {
        return Ok(None);
    };
    let content = if mapping.decode_base64 {
        decode_base64(text, field.form(), buffer).ok_or_else(|| {
            Unmappable::new(
                "base64_invalid",
                "the payload is not base64, though decode_base64 is set",
            )
        })?;
        Content::Bytes
    } else if bytes(text, field, "payload", buffer)? {
        Content::Bytes
    } else {
        let content = match (field.form(), row.form(field)) {
            (Form::Path, Form::Integer | Form::Number) => Content::Json,
            (_, form) => content_of(text, form, mapping),
        };
        buffer.clear();
        match content.is_pruned(mapping) {
            true => pruner.prune(text, mapping.drop_nulls, mapping.drop_empty_arrays, buffer),
            false => buffer.extend(text),
        }
        content
    };
    if mapping.tombstone_on_empty && is_blank(buffer, content) {
        return Ok(None);
    }
    let bytes = &buffer[..];
    schemas.validate(row, bytes)?;
    Ok(Some(Payload { bytes, content }))
}

/// With or without padding and line breaks, which PostgreSQL's `encode` writes, and in either alphabet.
fn decode_base64(text: &[u8], form: Form, to: &mut Vec<u8>) -> Option<()> {
    const CONFIG: GeneralPurposeConfig =
        GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
    static ENGINE: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, CONFIG);
    let text = match text {
        [b'"', string @ .., b'"'] if form == Form::Json => string,
        text => text,
    };
    let (mut part, mut length) = ([0; 1024], 0);
    to.clear();
    for byte in text.iter().filter(|byte| !byte.is_ascii_whitespace()) {
        if length == part.len() {
            ENGINE.decode_vec(&part[..length], to).ok()?;
            length = 0;
        }
        part[length] = match byte {
            b'-' => b'+',
            b'_' => b'/',
            byte => *byte,
        };
        length += 1;
    }
    ENGINE.decode_vec(&part[..length], to).ok()
}

/// Of a payload that is not in hexadecimal.
pub fn content_of(text: &[u8], form: Form, mapping: &Mapping) -> Content {
    match form {
        Form::Bytes => Content::Bytes,
        Form::Json => Content::Json,
        Form::Gone => Content::Text,
        _ if mapping.expand_json && is_json(text) => Content::Json,
        _ => Content::Text,
    }
}

/// Only a text can be blank without being empty: bytes up to 0x20 are small numbers.
pub fn is_blank(bytes: &[u8], content: Content) -> bool {
    match content {
        Content::Bytes => bytes.is_empty(),
        Content::Json | Content::Text => bytes.iter().all(|b| *b <= b' '),
    }
}

/// An object or an array. Other texts that JSON knows, such as `1`, stay texts, as the router has it.
fn is_json(text: &[u8]) -> bool {
    matches!(text.first(), Some(b'{' | b'['))
        && serde_json::from_slice::<serde::de::IgnoredAny>(text).is_ok()
}

/// What the text of a bytea stands for, in `buffer`; `false`: the text is itself.
pub fn bytes(
    text: &[u8],
    field: Field,
    what: &str,
    buffer: &mut Vec<u8>,
) -> Result<bool, Unmappable> {
    match field.form() {
        Form::Bytea => {
            decode_bytea(text, buffer).ok_or_else(|| not_hex(what))?;
            Ok(true)
        }
        // A text that looks like that by accident is less likely than a domain over bytea.
        Form::Gone => Ok(decode_bytea(text, buffer).is_some()),
        _ => Ok(false),
    }
}

pub fn not_hex(what: &str) -> Unmappable {
    let text = format!("the {what}'s bytea is not in hexadecimal form");
    Unmappable::new("bytea_form", text)
}

/// Whether [`decode_bytea`] accepts it.
pub fn is_hex(text: &[u8]) -> bool {
    let digits = text.strip_prefix(b"\\x");
    digits.is_some_and(|digits| digits.len() % 2 == 0 && digits.iter().all(u8::is_ascii_hexdigit))
}

/// `\x` and two digits a byte, as `bytea_output = hex` writes it.
pub fn decode_bytea(text: &[u8], to: &mut Vec<u8>) -> Option<()> {
    decode_digits(text.strip_prefix(b"\\x")?, to)
}

pub fn decode_digits(mut digits: &[u8], to: &mut Vec<u8>) -> Option<()> {
    let digit = |c: u8| (c as char).to_digit(16);
    to.clear();
    to.reserve(digits.len() / 2);
    while let [high, low, rest @ ..] = digits {
        to.push((digit(*high)? << 4 | digit(*low)?) as u8);
        digits = rest;
    }
    digits.is_empty().then_some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_length_of_a_payload_in_json_is_known_before_it_is_written() {
        let bytes: Vec<u8> = (0..128).collect();
        for content in [Content::Json, Content::Text, Content::Bytes] {
            let (bytes, mut to) = (&bytes[..], Vec::new());
            let payload = Payload { bytes, content };
            payload.write_json(&mut to).unwrap();
            assert_eq!(payload.json_length(), to.len(), "{content:?}");
        }
    }
}
