//! A value is *giant* if it has more than 1 MiB.
//!
//! A giant payload leaves its row and is converted to the record's value once, off the loop. The ledger, the producer
//! and a dead letter then share that value. Giant values of other columns leave the row too, and no record is made of them.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;

use super::{
    GIANT, REWORKED,
    column_types::Form,
    json,
    json_expansion::Pruner,
    mapper::Mapper,
    mapping::Role,
    payload::{Content, Payload, content_of, decode_digits, is_blank, is_hex, not_hex},
    row::{Origin, OutboxRow, Unmappable},
    shape::Shape,
};
use crate::core::wal::{
    pgoutput::{Tuple, Value},
    position::{PgTime, Position},
};

/// In bytes: no record is longer, and a dead letter has room for little more.
const LONGEST: usize = 1_000_000_000;

/// Digits that are decoded at once. A multiple of six, so that base64 pads only the last part.
const DIGITS: usize = 6 << 10;

/// A value's tag and length in a tuple.
const VALUE_HEAD: usize = 5;

/// Allocates an empty buffer of a capacity, if there is enough memory.
pub type Allocate = fn(usize) -> Option<Vec<u8>>;

/// The work on one row.
pub struct Conversion {
    shape: Arc<Shape>,
    tuple: Vec<u8>,
    /// Empty if the payload stays in its row.
    payload: Range<usize>,
    cut: Vec<usize>,
    /// What the mapper needs beside the columns.
    read: (Origin, Position, PgTime),
}

#[derive(Debug)]
pub enum Converted {
    /// The record's value, and what the payload in it is.
    Value(Bytes, Content),
    Tombstone,
    /// The record needs none of the giant values.
    Unused,
    /// The whole tuple, unchanged, for the dead letter.
    Unmappable(Bytes, Unmappable),
}

impl Conversion {
    /// Takes giant values and a payload of more than `most` bytes out of the tuple, and leaves NULL there.
    pub fn take(
        shape: &Arc<Shape>,
        tuple: &mut Box<[u8]>,
        most: usize,
        read: (Origin, Position, PgTime),
    ) -> Option<Conversion> {
        let (mut rest, mut payload, mut end) = (Vec::new(), 0..0, 0);
        let mut cut = Vec::new();
        for (index, value) in Tuple::from_bytes(tuple).values().enumerate() {
            let is_reworked = shape.reworks_column(index);
            let is_payload = !is_reworked
                && shape
                    .role(Role::Payload)
                    .is_some_and(|field| field.column_index() == Some(index));
            let most = match is_reworked {
                true => REWORKED,
                false if is_payload => most,
                false => GIANT,
            };
            if let Value::Text(text) = value
                && text.len() > most
            {
                let start = text.as_ptr().addr() - tuple.as_ptr().addr();
                rest.extend(&tuple[end..start - VALUE_HEAD]);
                rest.push(b'n');
                cut.push(index);
                end = start + text.len();
                if is_payload {
                    payload = start..end;
                }
            }
        }
        if rest.is_empty() {
            return None;
        }
        rest.extend(&tuple[end..]);
        Some(Conversion {
            shape: shape.clone(),
            tuple: std::mem::replace(tuple, rest.into()).into(),
            payload,
            cut,
            read,
        })
    }

    /// Returns the indexes of the columns that were taken out.
    pub fn cut(&self) -> &[usize] {
        &self.cut
    }

    /// May take seconds.
    pub fn run(mut self, allocate: Allocate) -> Converted {
        let converted = self.convert(allocate);
        converted.unwrap_or_else(|why| Converted::Unmappable(self.tuple.into(), why))
    }

    /// An error leaves the tuple unchanged.
    fn convert(&mut self, allocate: Allocate) -> Result<Converted, Unmappable> {
        let field = self.shape.role(Role::Payload);
        let Some(field) = field.filter(|_| !self.payload.is_empty()) else {
            let (origin, position, committed_at) = self.read;
            let row = OutboxRow::new(&self.shape, Tuple::from_bytes(&self.tuple))?;
            Mapper::without_schemas().record(&row, origin, position, committed_at)?;
            return Ok(Converted::Unused);
        };
        let (mapping, text) = (&self.shape.mapping, &self.tuple[self.payload.clone()]);
        let is_hex = matches!(field.form(), Form::Bytea | Form::Gone) && is_hex(text);
        let (content, bytes) = match field.form() {
            _ if is_hex => (Content::Bytes, &text[2..]),
            Form::Bytea => return Err(not_hex("payload")),
            form => (content_of(text, form, mapping), text),
        };
        let head = match mapping.tombstone_on_empty && is_blank(bytes, content) {
            true => return self.head(None).map(|_| Converted::Tombstone),
            false => self.head(Some(content))?,
        };
        let value = if is_hex {
            self.decode(head).into()
        } else if head.is_some() || content.is_pruned(mapping) {
            self.rewrite(head, content, allocate)?.into()
        } else {
            Bytes::from(std::mem::take(&mut self.tuple)).slice(self.payload.clone())
        };
        Ok(Converted::Value(value, content))
    }

    /// What precedes the payload in a format that makes it the last value of a JSON object.
    fn head(&self, content: Option<Content>) -> Result<Option<Vec<u8>>, Unmappable> {
        let (origin, position, committed_at) = self.read;
        let row = OutboxRow::new(&self.shape, Tuple::from_bytes(&self.tuple))?;
        let mut mapper = Mapper::default();
        let record =
            mapper.record_with_placeholder(&row, content, origin, position, committed_at)?;
        let end: &[u8] = match content {
            Some(Content::Json) => b"}",
            _ => b"\"\"}",
        };
        let object = record.payload.filter(|value| !value.is_empty());
        let head = object.map(|object| object.strip_suffix(end).expect("the payload comes last"));
        Ok(head.map(<[u8]>::to_vec))
    }

    /// In the tuple's own buffer: bytes and their base64 are both shorter than their digits.
    fn decode(&mut self, head: Option<Vec<u8>>) -> Vec<u8> {
        let mut value = std::mem::take(&mut self.tuple);
        let (mut bytes, mut quoted, mut length) = (Vec::new(), Vec::new(), 0);
        let Range { start, end } = self.payload;
        for at in (start + 2..end).step_by(DIGITS) {
            let digits = &value[at..end.min(at + DIGITS)];
            decode_digits(digits, &mut bytes).expect("the digits were checked");
            let mut part = &bytes[..];
            if head.is_some() {
                quoted.clear();
                json::base64(&mut quoted, part);
                part = &quoted[1..quoted.len() - 1];
            }
            value[length..length + part.len()].copy_from_slice(part);
            length += part.len();
        }
        value.truncate(length);
        if let Some(mut head) = head {
            head.push(b'"');
            value.splice(..0, head);
            value.extend(b"\"}");
        }
        value.shrink_to_fit();
        value
    }

    /// Into a second buffer.
    fn rewrite(
        &self,
        head: Option<Vec<u8>>,
        content: Content,
        allocate: Allocate,
    ) -> Result<Vec<u8>, Unmappable> {
        let (mapping, bytes) = (&self.shape.mapping, &self.tuple[self.payload.clone()]);
        let payload = Payload { bytes, content };
        let before = head.as_deref().unwrap_or_default();
        let length = before.len() + payload.json_length() + 1;
        if length > LONGEST {
            let text = format!("its value would have {length} bytes, more than a record can have");
            return Err(Unmappable::new("value_too_long", text));
        }
        let mut value = allocate(length).ok_or_else(|| {
            let text = format!(
                "not enough memory for its value of {length} bytes: raise the memory limit of this process"
            );
            Unmappable::new("out_of_memory", text)
        })?;
        value.extend(before);
        if content.is_pruned(mapping) {
            let (nulls, arrays) = (mapping.drop_nulls, mapping.drop_empty_arrays);
            Pruner::default().prune(bytes, nulls, arrays, &mut value);
            if head.is_some() {
                json::utf8(&value[before.len()..], "payload")?;
            }
        } else {
            payload.write_json(&mut value)?;
        }
        value.extend(head.map(|_| b'}'));
        Ok(value)
    }
}
