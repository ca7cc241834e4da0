//! The messages whose JSON is not an object of their fields.

use prost::encoding::WireType;
use prost_reflect::{FieldDescriptor, MessageDescriptor};

use super::scalar::{Entry, write_bytes, write_number};
use crate::codec::{
    error::Mismatch,
    json::Value,
    limits::MAX_PRECISION,
    number::{Number, write_decimal, write_integer},
    text::write_string,
    time::{self, Unit, Zone},
    wire::utf8,
};

const NANOS: i64 = 1_000_000_000;

/// The seconds of the longest `Duration`: 10,000 years.
const MAX_DURATION: u64 = 315_576_000_000;

pub enum WellKnown {
    /// Its JSON is that of its only field: the wrappers, `Struct` and `ListValue`.
    Transparent(FieldDescriptor),
    Value,
    Any,
    Scalar(Scalar),
}

/// A message whose JSON is a string or a number.
#[derive(Clone, Copy)]
pub enum Scalar {
    Timestamp,
    Duration,
    FieldMask,
    Decimal,
}

pub fn of(message: &MessageDescriptor) -> Option<WellKnown> {
    if message.full_name() == "confluent.type.Decimal" {
        return Some(WellKnown::Scalar(Scalar::Decimal));
    }
    // By the file, since a schema could define other messages of these names.
    let file = message.parent_file_descriptor_proto().name();
    Some(match file.strip_prefix("google/protobuf/")? {
        "struct.proto" if message.name() == "Value" => WellKnown::Value,
        "struct.proto" | "wrappers.proto" => WellKnown::Transparent(message.get_field(1)?),
        "any.proto" => WellKnown::Any,
        "timestamp.proto" => WellKnown::Scalar(Scalar::Timestamp),
        "duration.proto" => WellKnown::Scalar(Scalar::Duration),
        "field_mask.proto" => WellKnown::Scalar(Scalar::FieldMask),
        _ => return None,
    })
}

/// Finds the message that the type URL of an `Any` names.
pub fn packed_type(any: &MessageDescriptor, url: &str) -> Option<MessageDescriptor> {
    any.parent_pool()
        .get_message_by_name(url.rsplit_once('/')?.1)
}

/// Returns the last entry of a field, which is the one that counts.
pub fn last<'a>(
    entries: &[Entry<'a>],
    number: u32,
    wire_type: WireType,
) -> Result<Entry<'a>, Mismatch> {
    let entry = entries.iter().rfind(|entry| entry.number == number);
    entry.map_or(Ok(Entry::zero(wire_type)), |entry| entry.expect(wire_type))
}

impl Scalar {
    /// Appends the message's fields.
    pub fn encode(self, value: Value<'_>, out: &mut Vec<u8>) -> Result<(), Mismatch> {
        let expected = match self {
            Scalar::Timestamp => {
                "a timestamp like 2026-01-31T12:30:00Z with an offset and at most 9 digits after \
                 the point"
            }
            Scalar::Duration => "a duration like \"1.5s\"",
            Scalar::FieldMask => "paths like \"name,address.postalCode\"",
            Scalar::Decimal => "a decimal",
        };
        let encoded = self.try_encode(value, out);
        encoded.ok_or_else(|| Mismatch::expected(expected, value))
    }

    fn try_encode(self, value: Value<'_>, out: &mut Vec<u8>) -> Option<()> {
        match self {
            Scalar::Timestamp => {
                let parts = time::timestamp(value.string()?, Unit::Nanos, Zone::Utc);
                let (seconds, nanos) = parts.filter(|(seconds, _)| time::has_text(*seconds))?;
                write_number(out, 1, seconds);
                write_number(out, 2, nanos);
            }
            Scalar::Duration => {
                let nanos = Number::parse(value.string()?.strip_suffix('s')?)?.to_integer(9)?;
                let seconds = i64::try_from(nanos / i128::from(NANOS)).ok();
                write_number(
                    out,
                    1,
                    seconds.filter(|s| s.unsigned_abs() <= MAX_DURATION)?,
                );
                write_number(out, 2, (nanos % i128::from(NANOS)) as i64);
            }
            Scalar::FieldMask => {
                for path in value.string()?.split(',').filter(|path| !path.is_empty()) {
                    let mut snake = String::new();
                    for character in path.chars() {
                        snake.extend(character.is_ascii_uppercase().then_some('_'));
                        snake.push(character.to_ascii_lowercase());
                    }
                    write_bytes(out, 1, snake.as_bytes());
                }
            }
            Scalar::Decimal => {
                let number = Number::parse(value.numeral()?)?;
                let (scale, mut unscaled) = (number.written_scale()?, Vec::new());
                let precision = number.write_unscaled(MAX_PRECISION, scale, &mut unscaled)?;
                write_bytes(out, 1, &unscaled);
                write_number(out, 2, precision.max(1) as i64);
                write_number(out, 3, scale as i64);
            }
        }
        Some(())
    }

    /// Appends the message as JSON.
    pub fn decode(self, entries: &[Entry<'_>], out: &mut Vec<u8>) -> Result<(), Mismatch> {
        let long = |number| last(entries, number, WireType::Varint).map(|e| e.bits as i64);
        let int = |number| long(number).map(|long| i64::from(long as i32));
        let out_of_range = || Mismatch::damaged("a time or a decimal is out of range");
        match self {
            Scalar::Timestamp => {
                let parts = Some((long(1)?, int(2)?)).filter(|(_, n)| (0..NANOS).contains(n));
                parts
                    .and_then(|parts| time::write_timestamp(out, parts, Unit::Nanos, Zone::Utc))
                    .ok_or_else(out_of_range)?;
            }
            Scalar::Duration => {
                let (seconds, nanos) = (long(1)?, int(2)?);
                if nanos.abs() >= NANOS || seconds.signum() * nanos.signum() < 0 {
                    return Err(out_of_range());
                }
                out.push(b'"');
                out.extend((seconds < 0 || nanos < 0).then_some(b'-'));
                write_integer(out, seconds.unsigned_abs());
                time::write_fraction(out, nanos.abs(), Unit::Nanos);
                out.extend_from_slice(b"s\"");
            }
            Scalar::FieldMask => {
                let mut paths = String::new();
                for entry in entries.iter().filter(|entry| entry.number == 1) {
                    paths.extend((!paths.is_empty()).then_some(','));
                    let path = utf8(entry.expect(WireType::LengthDelimited)?.bytes)?;
                    let mut characters = path.chars().peekable();
                    while let Some(character) = characters.next() {
                        let next =
                            characters.next_if(|c| character == '_' && c.is_ascii_lowercase());
                        paths.push(next.map_or(character, |next| next.to_ascii_uppercase()));
                    }
                }
                write_string(out, &paths);
            }
            Scalar::Decimal => {
                let unscaled = last(entries, 1, WireType::LengthDelimited)?.bytes;
                write_decimal(out, unscaled, int(3)?).ok_or_else(out_of_range)?;
            }
        }
        Ok(())
    }
}
