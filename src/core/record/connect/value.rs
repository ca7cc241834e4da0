//! PostgreSQL's text of a value → Connect's JSON, or the text of a header.

use std::{borrow::Cow, fmt::LowerExp, io::Write as _};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use jiff::{Timestamp, tz::Offset};

use super::{column::Kind, java};
use crate::core::record::{event_time::parse, json};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Style {
    Json,
    Header,
    /// In an array or struct of a header.
    Embedded,
}

const DAY: i64 = 86_400_000_000;

/// The PostgreSQL JDBC driver's numbers for `infinity` and `-infinity`, in any unit.
const INFINITY: i64 = 9_223_372_036_825_200_000;
const MINUS_INFINITY: i64 = -9_223_372_036_832_400_000;

/// Appends a value that is not NULL. One that Connect's type cannot hold, such as a date BC, keeps its text.
pub(super) fn write(kind: Kind, is_array: bool, text: &str, style: Style, to: &mut Vec<u8>) {
    let start = to.len();
    let written = if is_array {
        array(kind, text, style, to)
    } else {
        scalar(kind, text, style, to)
    };
    if written.is_none() {
        to.truncate(start);
        string(text, style, to);
    }
}

fn scalar(kind: Kind, text: &str, style: Style, to: &mut Vec<u8>) -> Option<()> {
    let quote = if style == Style::Header { "" } else { "\"" };
    let unit = |in_millis| if in_millis { 1000 } else { 1 };
    match kind {
        Kind::String | Kind::Uuid | Kind::Json | Kind::Xml | Kind::Enum => string(text, style, to),
        Kind::Boolean => to.extend(json::boolean(text.as_bytes()).as_bytes()),
        Kind::Int16 | Kind::Int32 | Kind::Int64 => integer(text.parse().ok()?, to),
        Kind::Float => float(text.parse::<f32>().ok()?, style, to),
        Kind::Double => float(text.parse::<f64>().ok()?, style, to),
        Kind::Decimal { .. } | Kind::VariableDecimal if text.ends_with(['N', 'y']) => {
            to.extend(b"null");
        }
        Kind::Decimal { .. } if style != Style::Json => java::decimal(to, text),
        Kind::Decimal { scale, .. } => unscaled(text, scale, to)?,
        Kind::VariableDecimal => {
            let fraction = text.split_once('.').unwrap_or_default().1;
            let scale = i32::try_from(fraction.trim_end_matches('0').len()).ok()?;
            write!(to, r#"{{"scale":{scale},"value":"#).ok()?;
            unscaled(text, scale, to)?;
            to.push(b'}');
        }
        Kind::Bytes => {
            to.extend(quote.as_bytes());
            hex_to_base64(text.strip_prefix("\\x")?, to)?;
            to.extend(quote.as_bytes());
        }
        Kind::Date => integer(parse(text)?.as_microsecond().div_euclid(DAY), to),
        Kind::Time { in_millis } => integer(clock(text)? / unit(in_millis), to),
        Kind::ZonedTime => {
            let (time, offset) = text.split_at(text.find(['+', '-'])?);
            let utc = Timestamp::from_microsecond(clock(time)? - clock(offset)?).ok()?;
            write!(to, "{quote}{}Z{quote}", Offset::UTC.to_datetime(utc).time()).ok()?;
        }
        Kind::Timestamp { in_millis } => {
            let number = match text {
                "infinity" => INFINITY,
                "-infinity" => MINUS_INFINITY,
                _ => parse(text)?.as_microsecond().div_euclid(unit(in_millis)),
            };
            integer(number, to);
        }
        Kind::ZonedTimestamp { digits } => {
            write!(to, "{quote}{:.digits$}{quote}", parse(text)?).ok()?;
        }
        Kind::Interval => integer(interval(text)?, to),
    }
    Some(())
}

fn string(text: &str, style: Style, to: &mut Vec<u8>) {
    match style {
        Style::Json => java::string(to, text),
        Style::Header => to.extend(text.as_bytes()),
        Style::Embedded => {
            to.push(b'"');
            for byte in text.bytes() {
                to.extend(matches!(byte, b'"' | b'\\').then_some(b'\\'));
                to.push(byte);
            }
            to.push(b'"');
        }
    }
}

fn integer(number: i64, to: &mut Vec<u8>) {
    to.extend(itoa::Buffer::new().format(number).as_bytes());
}

pub fn float(number: impl LowerExp + Into<f64> + Copy, style: Style, to: &mut Vec<u8>) {
    let word = match number.into() {
        wide if wide.is_finite() => return java::float(to, number),
        wide if wide.is_nan() => "NaN",
        wide if wide > 0.0 => "Infinity",
        _ => "-Infinity",
    };
    match style {
        Style::Json => java::string(to, word),
        Style::Header | Style::Embedded => to.extend(word.as_bytes()),
    }
}

/// The number times ten to the power of `scale`, as a string of bytes.
fn unscaled(text: &str, scale: i32, to: &mut Vec<u8>) -> Option<()> {
    let unsigned = text.trim_start_matches('-');
    let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, ""));
    let digits = whole.bytes().chain(fraction.bytes());
    let count = whole.len().saturating_add_signed(scale as isize);
    let digits = digits.chain(std::iter::repeat(b'0')).take(count);
    let mut buffer = [0; java::INTEGER_BYTES];
    let bytes = java::integer_bytes(text.starts_with('-'), digits, &mut buffer)?;
    json::base64(to, bytes);
    Some(())
}

/// Three bytes at a time, so that no buffer is needed.
fn hex_to_base64(mut digits: &str, to: &mut Vec<u8>) -> Option<()> {
    while !digits.is_empty() {
        let (some, rest) = digits.split_at_checked(digits.len().min(6))?;
        let bytes = u32::from_str_radix(some, 16).ok()?.to_be_bytes();
        let mut coded = [0; 4];
        let bytes = &bytes[4 - some.len() / 2..];
        STANDARD.encode_slice(bytes, &mut coded).ok()?;
        to.extend(coded);
        digits = rest;
    }
    Some(())
}

/// The microseconds of `-04:05:06.789`, with or without minutes and seconds.
fn clock(text: &str) -> Option<i64> {
    let unsigned = text.trim_start_matches(['+', '-']);
    let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, ""));
    let mut micros = 0_i64;
    for (digit, worth) in fraction.chars().zip([100_000, 10_000, 1000, 100, 10, 1]) {
        micros += i64::from(digit.to_digit(10)?) * worth;
    }
    for (part, worth) in whole.split(':').zip([3_600_000_000, 60_000_000, 1_000_000]) {
        micros = micros.checked_add(part.parse::<i64>().ok()?.checked_mul(worth)?)?;
    }
    Some(if text.starts_with('-') {
        -micros
    } else {
        micros
    })
}

/// The microseconds of `1 year 2 mons 3 days 04:05:06`, in years of 365.25 days.
fn interval(text: &str) -> Option<i64> {
    const MONTH: i64 = DAY * 1461 / 48;
    let (mut words, mut micros) = (text.split(' '), 0_i64);
    while let Some(number) = words.next() {
        let times = |worth: i64| number.parse::<i64>().ok()?.checked_mul(worth);
        micros = micros.checked_add(match words.next().map(|u| u.trim_end_matches('s')) {
            None => clock(number)?,
            Some("year") => times(12 * MONTH)?,
            Some("mon") => times(MONTH)?,
            Some("day") => times(DAY)?,
            Some(_) => return None,
        })?;
    }
    Some(micros)
}

/// Of one dimension: `{a,"b c",NULL}`.
fn array(kind: Kind, text: &str, style: Style, to: &mut Vec<u8>) -> Option<()> {
    let style = match style {
        Style::Json => Style::Json,
        Style::Header | Style::Embedded => Style::Embedded,
    };
    let mut rest = text.strip_prefix('{')?.strip_suffix('}')?;
    to.push(b'[');
    while !rest.is_empty() {
        let (element, after) = match rest.as_bytes()[0] {
            b'{' => return None,
            b'"' => quoted(&rest[1..])?,
            _ => {
                let (element, after) = rest.split_at(rest.find(',').unwrap_or(rest.len()));
                (element.into(), after)
            }
        };
        match element == "NULL" && !rest.starts_with('"') {
            true => to.extend(b"null"),
            false => scalar(kind, &element, style, to)?,
        }
        rest = after.strip_prefix(',').unwrap_or(after);
        to.extend((!rest.is_empty()).then_some(b','));
    }
    to.push(b']');
    Some(())
}

/// An element up to its closing quote, and what follows that.
fn quoted(text: &str) -> Option<(Cow<'_, str>, &str)> {
    let (mut element, mut rest) = (Cow::Borrowed(""), text);
    loop {
        let (plain, after) = rest.split_at(rest.find(['"', '\\'])?);
        element += plain;
        if let Some(after) = after.strip_prefix('"') {
            return Some((element, after));
        }
        let (escaped, after) = after[1..].split_at_checked(1)?;
        element += escaped;
        rest = after;
    }
}
