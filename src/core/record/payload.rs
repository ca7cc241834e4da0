//! A row's payload: its bytes, and what they are.

use super::{
    GIANT, json,
    relation::{Field, Role},
    row::{OutboxRow, Unmappable},
};
use crate::core::record::{column_types::Form, json_expansion::Pruner};

/// What the bytes of a payload are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    Json,
    Text,
    Bytes,
}

pub struct Payload<'a> {
    pub bytes: &'a [u8],
    pub content: Content,
}

impl Payload<'_> {
    /// Appends it as the last value of a JSON object.
    pub fn write_json(&self, to: &mut Vec<u8>) -> Result<(), Unmappable> {
        if self.bytes.len() > GIANT {
            // Without room for the closing brace the buffer would double.
            to.reserve_exact(self.json_length() + 1);
        }
        match self.content {
            Content::Json => to.extend(json::utf8(self.bytes, "payload")?.as_bytes()),
            Content::Text => json::string(to, self.bytes, "payload")?,
            Content::Bytes => json::base64(to, self.bytes),
        }
        Ok(())
    }

    /// In bytes, as a JSON value.
    fn json_length(&self) -> usize {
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

/// The row's payload; `None`: it is NULL, or the role is switched off. `buffer` takes what has to be written anew.
pub fn payload<'a>(
    row: &OutboxRow<'a>,
    buffer: &'a mut Vec<u8>,
    pruner: &mut Pruner,
) -> Result<Option<Payload<'a>>, Unmappable> {
    let mapping = &row.shape.mapping;
    let Some(field) = row.shape.role(Role::Payload) else {
        return Ok(None);
    };
    let Some(text) = row.column(field.index)? else {
        return Ok(None);
    };
    let (is_decoded, content) = match field.form {
        Form::Bytea | Form::Gone => match bytes(text, field, "payload", buffer)? {
            true => (true, Content::Bytes),
            false => (false, Content::Text),
        },
        Form::Bytes => (false, Content::Bytes),
        Form::Json => (false, Content::Json),
        _ if mapping.expand_json && is_json(text) => (false, Content::Json),
        _ => (false, Content::Text),
    };
    // Only a text can be blank: bytes up to 0x20 are small numbers.
    let is_empty = match content {
        Content::Bytes if is_decoded => buffer.is_empty(),
        Content::Bytes => text.is_empty(),
        Content::Json | Content::Text => text.iter().all(|b| *b <= b' '),
    };
    if mapping.tombstone_on_empty && is_empty {
        return Ok(None);
    }
    let is_pruned = content == Content::Json && (mapping.drop_nulls || mapping.drop_empty_arrays);
    if is_pruned {
        buffer.clear();
        buffer.reserve(text.len());
        pruner.prune(text, mapping.drop_nulls, mapping.drop_empty_arrays, buffer);
    }
    let bytes = match is_decoded || is_pruned {
        true => &buffer[..],
        false => text,
    };
    Ok(Some(Payload { bytes, content }))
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
    match field.form {
        Form::Bytea => {
            decode_bytea(text, buffer).ok_or_else(|| {
                let text = format!("the {what}'s bytea is not in hexadecimal form");
                Unmappable::new("bytea_form", text)
            })?;
            Ok(true)
        }
        // A text that looks like that by accident is less likely than a domain over bytea.
        Form::Gone => Ok(decode_bytea(text, buffer).is_some()),
        _ => Ok(false),
    }
}

/// `\x` and two digits a byte, as `bytea_output = hex` writes it.
pub fn decode_bytea(text: &[u8], to: &mut Vec<u8>) -> Option<()> {
    let digit = |c: u8| (c as char).to_digit(16).map(|d| d as u8);
    let digits = text
        .strip_prefix(b"\\x")
        .filter(|digits| digits.len() % 2 == 0)?;
    to.clear();
    to.reserve(digits.len() / 2);
    for pair in digits.chunks_exact(2) {
        to.push(digit(pair[0])? << 4 | digit(pair[1])?);
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_giant_payload_gets_exactly_the_room_that_its_json_takes() {
        let bytes: Vec<u8> = (0..128).cycle().take(GIANT + 1).collect();
        for content in [Content::Json, Content::Text, Content::Bytes] {
            let (bytes, mut to) = (&bytes[..], b"{".to_vec());
            Payload { bytes, content }.write_json(&mut to).unwrap();
            assert_eq!(to.capacity(), to.len() + 1, "{content:?}");
        }
    }
}
