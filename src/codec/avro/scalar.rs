//! Encodes the Avro types that contain no others.

use super::types::Shape;
use crate::{
    base::uuid_text::parse_hyphenated,
    codec::{
        json::{Kind, Tape, Value},
        limits::MAX_PRECISION,
        number::{Number, float, integer, is_not_finite, write_decimal},
        text::read_bytes,
        time::{self, Unit},
        wire::{insert_varint, write_long, write_sized, zigzag},
    },
};

/// The seconds from 2001 to 2100. In each unit this is a range of its own.
const RECENT: std::ops::Range<i128> = 1_000_000_000..4_102_444_800;

/// Appends a value, if it fits. Otherwise the caller discards what was appended.
#[inline]
pub fn encode(shape: &Shape, value: Value<'_>, out: &mut Vec<u8>) -> Option<()> {
    encode_text(shape, value.kind(), value.text(), out)
}

#[inline]
fn encode_text(shape: &Shape, kind: Kind, text: &str, out: &mut Vec<u8>) -> Option<()> {
    let start = out.len();
    if !shape.takes(kind) {
        return None;
    }
    let is_number = kind == Kind::Number;
    match *shape {
        Shape::Null => {}
        Shape::Boolean => out.push((kind == Kind::True).into()),
        Shape::Int => write_long(out, integer::<i32>(text)?.into()),
        Shape::Long => write_long(out, integer(text)?),
        Shape::Float | Shape::Double if !is_number && !is_not_finite(text) => return None,
        Shape::Float => out.extend(float::<f32>(text)?.to_le_bytes()),
        Shape::Double => out.extend(float::<f64>(text)?.to_le_bytes()),
        Shape::String => write_sized(out, text.as_bytes()),
        Shape::Bytes(size) => {
            read_bytes(text, out)?;
            end_bytes(out, start, size)?;
        }
        Shape::Uuid(Some(_)) => out.extend(parse_hyphenated(text)?.into_bytes()),
        Shape::Uuid(None) => {
            parse_hyphenated(text)?;
            write_sized(out, text.as_bytes());
        }
        Shape::Decimal {
            size,
            precision,
            scale,
        } => {
            Number::parse(text)?.write_unscaled(precision, scale, out)?;
            if let Some(size) = size {
                let padding = size.checked_sub(out.len() - start)?;
                let sign = if out[start] >= 0x80 { 0xff } else { 0 };
                out.resize(start + size, sign);
                out[start..].rotate_right(padding);
            }
            end_bytes(out, start, size)?;
        }
        Shape::BigDecimal => {
            let number = Number::parse(text)?;
            let scale = number.written_scale()?;
            number.write_unscaled(MAX_PRECISION, scale, out)?;
            end_bytes(out, start, None)?;
            write_long(out, scale as i64);
            end_bytes(out, start, None)?;
        }
        Shape::Date if is_number => write_long(out, integer::<i32>(text)?.into()),
        Shape::Date => write_long(out, time::date(text)?),
        Shape::Time(unit) if is_number => {
            let is_in_day = |units: &i64| (0..unit.per_day()).contains(units);
            write_long(out, integer(text).filter(is_in_day)?);
        }
        Shape::Time(unit) => write_long(out, time::time_of_day(text, unit)?),
        Shape::Timestamp(..) if is_number => write_long(out, integer(text)?),
        Shape::Timestamp(unit, zone) => {
            let (seconds, fraction) = time::timestamp(text, unit, zone)?;
            let units = i128::from(seconds) * i128::from(unit.per_second()) + i128::from(fraction);
            write_long(out, units.try_into().ok()?);
        }
        Shape::Enum(_, ref names) => write_long(out, names.position(text)? as i64),
        Shape::Array(_) | Shape::Map(_) | Shape::Union(_) | Shape::Record(..) => return None,
    }
    Some(())
}

/// Appends a time without the digits that its type lacks, if it fits then.
#[cold]
pub fn encode_truncated(shape: &Shape, value: Value<'_>, out: &mut Vec<u8>) -> Option<()> {
    let (Shape::Time(unit) | Shape::Timestamp(unit, _)) = shape else {
        return None;
    };
    if value.kind() == Kind::Number {
        // The fraction of a number of seconds is no excess: the whole number is wrong.
        let units = whole_part(value).filter(|_| other_unit(shape, value).is_none())?;
        return encode_text(shape, Kind::Number, itoa::Buffer::new().format(units), out);
    }
    let (text, mut buffer) = (value.string()?, [0; 64]);
    let copy = buffer.get_mut(..text.len())?;
    copy.copy_from_slice(text.as_bytes());
    let fraction = copy[text.find('.')? + 1..].iter_mut();
    let digits = fraction.take_while(|byte| byte.is_ascii_digit());
    digits.skip(unit.digits()).for_each(|digit| *digit = b'0');
    encode_text(shape, Kind::String, str::from_utf8(copy).ok()?, out)
}

/// Returns the unit, other than its type's, in which a number would be a recent time.
#[inline]
pub fn other_unit(shape: &Shape, value: Value<'_>) -> Option<&'static str> {
    let own = match (shape, value.kind()) {
        (Shape::Timestamp(unit, _), Kind::Number) => Some(unit.per_second()),
        (Shape::Date, Kind::Number) => None,
        _ => return None,
    };
    let number = whole_part(value)?;
    let finer = [Unit::Millis, Unit::Micros, Unit::Nanos].map(|it| (it.name(), it.per_second()));
    let mut units = [("seconds", 1)].into_iter().chain(finer);
    let (name, per_second) = units.find(|(_, per_second)| {
        let per_second = i128::from(*per_second);
        (RECENT.start * per_second..RECENT.end * per_second).contains(&number)
    })?;
    (Some(per_second) != own).then_some(name)
}

/// Rounds a number down, as cutting off the digits of a time's text does.
fn whole_part(value: Value<'_>) -> Option<i128> {
    const DIGITS: u32 = 18;
    let scaled = || Number::parse(value.text())?.to_integer(DIGITS as usize);
    integer(value.text()).or_else(|| Some(scaled()?.div_euclid(10_i128.pow(DIGITS))))
}

/// Appends a schema's default. There, a string stands for bytes with one character for each.
pub fn encode_default(shape: &Shape, value: Value<'_>, out: &mut Vec<u8>) -> Option<()> {
    let size = match (shape, value.string()) {
        // By the specification "0.00" is the bytes of 8083333.60, which no author means.
        (Shape::Decimal { .. }, Some(text)) if Number::parse(text).is_some() => return None,
        (Shape::Bytes(size) | Shape::Decimal { size, .. }, Some(_)) => *size,
        (Shape::Uuid(Some(size)), Some(text)) if parse_hyphenated(text).is_none() => Some(*size),
        _ => return encode(shape, value, out),
    };
    let start = out.len();
    for character in value.text().chars() {
        out.push(character.try_into().ok()?);
    }
    if let Shape::Decimal { scale, .. } = shape {
        // Java cannot read a decimal of no bytes, and the precision holds for a default too.
        let mut text = Vec::new();
        out.get(start)?;
        write_decimal(&mut text, &out[start..], *scale as i64)?;
        out.truncate(start);
        let mut tape = Tape::default();
        return encode(shape, tape.parse(&text).ok()?.root(), out);
    }
    end_bytes(out, start, size)
}

/// Checks the size of a `fixed` that begins at `start`, or inserts the length of `bytes`.
fn end_bytes(out: &mut Vec<u8>, start: usize, size: Option<usize>) -> Option<()> {
    let length = out.len() - start;
    if size.is_none() {
        insert_varint(out, start, zigzag(length as i64));
    }
    size.is_none_or(|size| size == length).then_some(())
}

/// Rates how far a value that fits is from the type's own values; 0 if it is one of them. A union
/// prefers the nearest branch: `"12"` is a string rather than a long, and 0.123456789 is a double
/// rather than a float.
pub fn distance(shape: &Shape, value: Value<'_>) -> usize {
    let is_string = value.kind() == Kind::String;
    let digits = || Number::parse(value.text()).map_or(usize::MAX, |number| number.digits());
    match shape {
        Shape::Float if digits() > f32::DIGITS as usize => 2,
        Shape::Double if digits() > f64::DIGITS as usize => 1,
        Shape::Bytes(_) => 1,
        Shape::Long | Shape::Decimal { .. } | Shape::BigDecimal => is_string.into(),
        Shape::Date | Shape::Time(_) | Shape::Timestamp(..) => (!is_string).into(),
        _ => 0,
    }
}
