//! Protobuf's scalar types and its tags. <https://protobuf.dev/programming-guides/encoding/>

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use prost::encoding::WireType;
use prost_reflect::Kind;

use crate::{
    base::uuid_text::parse_hyphenated,
    codec::{
        error::{CAST_TO_TEXT, Mismatch, list},
        json::{self, Value},
        number::{float, integer, write_float, write_integer},
        text::{EXPECTED_BYTES, read_bytes, write_base64, write_boolean, write_string},
        wire::{Reader, insert_varint, unzigzag, utf8, write_varint, zigzag},
    },
};

const NULL_VALUE: &str = "google.protobuf.NullValue";

/// One occurrence of a field in a message. It has `bits` or `bytes`, by its wire type.
#[derive(Clone, Copy)]
pub struct Entry<'a> {
    pub number: u32,
    pub wire_type: WireType,
    pub bits: u64,
    pub bytes: &'a [u8],
}

impl<'a> Entry<'a> {
    /// Makes the entry that a field without one counts as.
    pub fn zero(wire_type: WireType) -> Self {
        Entry {
            number: 0,
            wire_type,
            bits: 0,
            bytes: &[],
        }
    }

    pub fn read(reader: &mut Reader<'a>) -> Result<Self, Mismatch> {
        let tag = reader.varint()?;
        match (u32::try_from(tag >> 3), WireType::try_from(tag & 7)) {
            (Ok(number @ 1..), Ok(wire_type)) => Ok(Entry {
                number,
                ..Entry::read_untagged(reader, wire_type)?
            }),
            _ => Err(Mismatch::damaged("a field has no valid tag")),
        }
    }

    pub fn read_untagged(reader: &mut Reader<'a>, wire_type: WireType) -> Result<Self, Mismatch> {
        let mut entry = Entry::zero(wire_type);
        match wire_type {
            WireType::Varint => entry.bits = reader.varint()?,
            WireType::ThirtyTwoBit => entry.bits = reader.fixed(4)?,
            WireType::SixtyFourBit => entry.bits = reader.fixed(8)?,
            WireType::LengthDelimited => {
                let length = reader.varint()?;
                entry.bytes = reader.take(length)?;
            }
            WireType::StartGroup | WireType::EndGroup => return Err(no_groups()),
        }
        Ok(entry)
    }

    pub fn expect(self, wire_type: WireType) -> Result<Self, Mismatch> {
        if self.wire_type != wire_type {
            return Err(Mismatch::damaged("a field has another wire type"));
        }
        Ok(self)
    }
}

pub fn no_groups() -> Mismatch {
    Mismatch::new("the groups of proto2 are not supported")
}

pub fn write_tag(out: &mut Vec<u8>, number: u32, wire_type: WireType) {
    write_varint(out, u64::from(number) << 3 | wire_type as u64);
}

/// Appends a varint field, unless it is zero.
pub fn write_number(out: &mut Vec<u8>, number: u32, value: i64) {
    if value != 0 {
        write_tag(out, number, WireType::Varint);
        write_varint(out, value as u64);
    }
}

pub fn write_bytes(out: &mut Vec<u8>, number: u32, bytes: &[u8]) {
    write_tag(out, number, WireType::LengthDelimited);
    write_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Inserts the length of all that follows `start`.
pub fn insert_length(out: &mut Vec<u8>, start: usize) {
    insert_varint(out, start, (out.len() - start) as u64);
}

/// Whether JSON's null is a value of the type. For other types it leaves the field unset.
pub fn takes_null(kind: &Kind) -> bool {
    match kind {
        Kind::Message(message) => message.full_name() == "google.protobuf.Value",
        Kind::Enum(enumeration) => enumeration.full_name() == NULL_VALUE,
        _ => false,
    }
}

/// Appends a value without a tag.
pub fn encode(kind: &Kind, value: Value<'_>, out: &mut Vec<u8>) -> Result<(), Mismatch> {
    let encoded = match (kind, value.kind()) {
        (Kind::Bool, _) => value.boolean().map(|is_true| out.push(is_true.into())),
        (Kind::Enum(_), json::Kind::Null) if takes_null(kind) => {
            encode_text(&Kind::Int32, "0", out)
        }
        (Kind::String | Kind::Bytes, _) => value.string().and_then(|s| encode_text(kind, s, out)),
        _ => value.numeral().and_then(|s| encode_text(kind, s, out)),
    };
    encoded.ok_or_else(|| match (kind, value.kind()) {
        (Kind::String, json::Kind::Number) => {
            Mismatch::expected(describe(kind), format_args!("{value}{CAST_TO_TEXT}"))
        }
        _ => Mismatch::expected(describe(kind), value),
    })
}

/// Appends the value that a number, a string or the key of a map spells.
pub fn encode_text(kind: &Kind, text: &str, out: &mut Vec<u8>) -> Option<()> {
    match kind {
        Kind::Double => out.extend(float::<f64>(text)?.to_le_bytes()),
        Kind::Float => out.extend(float::<f32>(text)?.to_le_bytes()),
        Kind::Int32 => write_varint(out, i64::from(integer::<i32>(text)?) as u64),
        Kind::Int64 => write_varint(out, integer::<i64>(text)? as u64),
        Kind::Uint32 => write_varint(out, integer::<u32>(text)?.into()),
        Kind::Uint64 => write_varint(out, integer(text)?),
        Kind::Sint32 => write_varint(out, zigzag(integer::<i32>(text)?.into())),
        Kind::Sint64 => write_varint(out, zigzag(integer(text)?)),
        Kind::Fixed32 => out.extend(integer::<u32>(text)?.to_le_bytes()),
        Kind::Fixed64 => out.extend(integer::<u64>(text)?.to_le_bytes()),
        Kind::Sfixed32 => out.extend(integer::<i32>(text)?.to_le_bytes()),
        Kind::Sfixed64 => out.extend(integer::<i64>(text)?.to_le_bytes()),
        Kind::Bool => out.push(text.parse::<bool>().ok()?.into()),
        Kind::String => {
            write_varint(out, text.len() as u64);
            out.extend_from_slice(text.as_bytes());
        }
        // A uuid is also base64 for URLs, of 27 bytes that nobody means.
        Kind::Bytes if parse_hyphenated(text).is_some() => return None,
        Kind::Bytes => {
            let start = out.len();
            if read_bytes(text, out).is_none() {
                // The JSON mapping also allows the alphabet for URLs, and no padding.
                out.truncate(start);
                let text = text
                    .trim_end_matches('=')
                    .replace('+', "-")
                    .replace('/', "_");
                URL_SAFE_NO_PAD.decode_vec(text, out).ok()?;
            }
            insert_length(out, start);
        }
        Kind::Enum(enumeration) => {
            let by_number = || enumeration.get_value(integer(text)?);
            let value = enumeration.get_value_by_name(text).or_else(by_number)?;
            write_varint(out, i64::from(value.number()) as u64);
        }
        Kind::Message(_) => return None,
    }
    Some(())
}

/// Says what a type takes, for an error.
pub fn describe(kind: &Kind) -> String {
    match kind {
        Kind::Double => "a number that a double can hold",
        Kind::Float => "a number that a float can hold",
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => "a whole number of 32 bits",
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => "a whole number of 64 bits",
        Kind::Uint32 | Kind::Fixed32 => "an unsigned whole number of 32 bits",
        Kind::Uint64 | Kind::Fixed64 => "an unsigned whole number of 64 bits",
        Kind::Bool => "true or false",
        Kind::String => "a string",
        Kind::Bytes => EXPECTED_BYTES,
        Kind::Enum(enumeration) => {
            let names = enumeration.values().map(|value| value.name().to_owned());
            return format!("one of {}", list(names));
        }
        Kind::Message(message) => return format!("an object for {}", message.full_name()),
    }
    .to_owned()
}

/// Appends an entry as JSON.
pub fn decode(kind: &Kind, entry: Entry<'_>, out: &mut Vec<u8>) -> Result<(), Mismatch> {
    let Entry { bits, bytes, .. } = entry.expect(kind.wire_type())?;
    // Like each Protobuf parser, these cut a number to the field's width.
    match kind {
        Kind::Double => write_float(out, f64::from_bits(bits)),
        Kind::Float => write_float(out, f32::from_bits(bits as u32)),
        Kind::Int32 | Kind::Sfixed32 => write_integer(out, bits as i32),
        Kind::Int64 | Kind::Sfixed64 => write_integer(out, bits as i64),
        Kind::Uint32 | Kind::Fixed32 => write_integer(out, bits as u32),
        Kind::Uint64 | Kind::Fixed64 => write_integer(out, bits),
        Kind::Sint32 => write_integer(out, unzigzag((bits as u32).into())),
        Kind::Sint64 => write_integer(out, unzigzag(bits)),
        Kind::Bool => write_boolean(out, bits != 0),
        Kind::String => write_string(out, utf8(bytes)?),
        Kind::Bytes | Kind::Message(_) => write_base64(out, bytes),
        Kind::Enum(_) if takes_null(kind) => out.extend_from_slice(b"null"),
        Kind::Enum(enumeration) => match enumeration.get_value(bits as i32) {
            Some(value) => write_string(out, value.name()),
            None => write_integer(out, bits as i32),
        },
    }
    Ok(())
}
