//! Writes one value as the text that its column's type reads. It refuses what PostgreSQL would take for another value,
//! such as seconds since 1970, whose digits the server reads as a year, a month and a day.

use std::io::Write as _;

use jiff::Timestamp;

use crate::{
    codec::{
        json::{Kind, Value},
        number::{self, Number},
    },
    config::columns::TimeUnit,
    core::record::json,
};

/// How a column takes a member of the event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TextForm {
    /// A string without its quotes, and any other value as it is written.
    Plain,
    Json,
    /// `{"a","b"}`, with plain elements.
    Array,
    /// The same with JSON as elements.
    JsonArray,
}

/// The type of a column or of its elements, behind any domain, as far as its text needs care.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scalar {
    Other,
    Integer,
    /// A date or a timestamp.
    Moment,
    /// A range or a multirange of those.
    Moments,
    /// A time of day or an interval.
    Duration,
    Bytes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ColumnType {
    pub form: TextForm,
    pub scalar: Scalar,
}

impl ColumnType {
    pub fn is_array(self) -> bool {
        matches!(self.form, TextForm::Array | TextForm::JsonArray)
    }
}

/// Why a value cannot fill its column. It quotes no value.
pub type Refusal = &'static str;

const HALF_A_CHARACTER: Refusal =
    "its text has half of a surrogate pair, as after a cut in an emoji";
const NO_DATE: Refusal = "a date or a timestamp must begin with YYYY-MM-DD";

/// `value` is not JSON's null.
pub fn write_member(
    to: &mut Vec<u8>,
    value: Value<'_>,
    column: ColumnType,
    unit: Option<TimeUnit>,
) -> Result<(), Refusal> {
    match (column.form, value.kind()) {
        _ if value.has_lone_surrogate() => return Err(HALF_A_CHARACTER),
        (TextForm::Json, Kind::String) => json::text(to, value.text()),
        (_, Kind::Array) if column.is_array() => return write_array(to, value, column, unit),
        // The server would take `{}` for an empty array.
        (_, Kind::Object) if column.is_array() => {
            return Err("it takes an array, and the event has an object");
        }
        _ => return write_text(to, value.text(), column, unit),
    }
    Ok(())
}

pub fn write_text(
    to: &mut Vec<u8>,
    text: &str,
    column: ColumnType,
    unit: Option<TimeUnit>,
) -> Result<(), Refusal> {
    match column.scalar {
        Scalar::Other => {}
        Scalar::Integer if !column.is_array() && text.contains(['.', 'e', 'E']) => {
            // The server refuses any other fraction.
            if let Some(whole) = number::integer::<i64>(text) {
                number::write_integer(to, whole);
                return Ok(());
            }
        }
        Scalar::Integer => {}
        // Nothing would examine the elements of an array's literal.
        _ if column.is_array() => return Err("it takes a JSON array"),
        Scalar::Moment if is_moment(text) => {}
        Scalar::Moment if is_numeral(text) => return write_since_1970(to, text, unit),
        Scalar::Moment => return Err(NO_DATE),
        Scalar::Moments => {
            let bounds = text.split(',');
            let mut bounds =
                bounds.map(|it| it.trim_matches([' ', '"', '[', ']', '(', ')', '{', '}']));
            if !bounds.all(|it| it.is_empty() || it == "empty" || is_moment(it)) {
                return Err(NO_DATE);
            }
        }
        Scalar::Duration if is_numeral(text) => {
            return Err(
                "a number alone is no time and no interval: send a text such as 12:30:00 or PT90S",
            );
        }
        // The server reads the days and hours of .NET's 1.02:03:04 as a fraction of days.
        Scalar::Duration
            if text
                .split_once(':')
                .is_some_and(|it| it.0.rsplit(' ').next().is_some_and(|it| it.contains('.'))) =>
        {
            return Err("days before a point would be misread: send a text such as P1DT2H3M4S");
        }
        Scalar::Duration => {}
        Scalar::Bytes if text.starts_with("\\x") => {}
        Scalar::Bytes => {
            return Err(
                "a member fills bytea only as \\x and hex digits, and base64 would be stored undecoded: use a text column, or a function",
            );
        }
    }
    to.extend_from_slice(text.as_bytes());
    Ok(())
}

fn is_moment(text: &str) -> bool {
    let has_date = text
        .as_bytes()
        .split_first_chunk::<10>()
        .is_some_and(|(date, rest)| {
            let fits = |(byte, form): (&u8, &u8)| {
                if *form == b'-' {
                    byte == form
                } else {
                    byte.is_ascii_digit()
                }
            };
            date.iter().zip(b"YYYY-MM-DD").all(fits)
                && !rest.first().is_some_and(u8::is_ascii_digit)
        });
    has_date || (text.strip_prefix(['+', '-']).unwrap_or(text)).eq_ignore_ascii_case("infinity")
}

fn is_numeral(text: &str) -> bool {
    let is_of_number = |it: char| it.is_ascii_digit() || it.is_whitespace() || "+-.eE".contains(it);
    // The interval 1-2 is a year and two months.
    text.chars().all(is_of_number) && text.trim().parse::<f64>().is_ok()
}

/// Goes through no float, which would lose microseconds.
fn write_since_1970(to: &mut Vec<u8>, text: &str, unit: Option<TimeUnit>) -> Result<(), Refusal> {
    let digits_to_nanoseconds = match unit {
        Some(TimeUnit::Seconds) => 9,
        Some(TimeUnit::Milliseconds) => 6,
        Some(TimeUnit::Microseconds) => 3,
        None => {
            return Err(
                "a number is no date or timestamp: if it counts from 1970, name its unit in `columns`, as in \"seconds(SOURCE)\" or \"milliseconds(SOURCE)\"",
            );
        }
    };
    let years_1_to_9999 = -62_135_596_800_000_000_000..253_402_207_200_000_000_000;
    let time = Number::parse(text)
        .and_then(|it| it.to_integer(digits_to_nanoseconds))
        .filter(|it| years_1_to_9999.contains(it))
        .and_then(|it| Timestamp::from_nanosecond(it).ok());
    let written = time.and_then(|time| write!(to, "{time}").ok());
    written.ok_or("in the unit that `columns` names, its number is no time of the years 1 to 9999")
}

/// <https://www.postgresql.org/docs/current/arrays.html#ARRAYS-IO>
fn write_array(
    to: &mut Vec<u8>,
    array: Value<'_>,
    column: ColumnType,
    unit: Option<TimeUnit>,
) -> Result<(), Refusal> {
    let form = match column.form {
        TextForm::JsonArray => TextForm::Json,
        _ => TextForm::Plain,
    };
    to.push(b'{');
    for (index, item) in array.items().enumerate() {
        if index > 0 {
            to.push(b',');
        }
        match item.kind() {
            Kind::Null => to.extend_from_slice(b"NULL"),
            Kind::Array if form == TextForm::Plain => write_array(to, item, column, unit)?,
            _ => {
                to.push(b'"');
                let start = to.len();
                write_member(to, item, ColumnType { form, ..column }, unit)?;
                escape_from(to, start);
                to.push(b'"');
            }
        }
    }
    to.push(b'}');
    Ok(())
}

fn escape_from(to: &mut Vec<u8>, start: usize) {
    let is_special = |byte: &u8| matches!(byte, b'"' | b'\\');
    if to[start..].iter().any(is_special) {
        for byte in to.split_off(start) {
            to.extend(is_special(&byte).then_some(b'\\'));
            to.push(byte);
        }
    }
}

pub fn write_hex(to: &mut Vec<u8>, bytes: &[u8]) {
    let digit = |value: u8| b"0123456789abcdef"[usize::from(value)];
    to.extend_from_slice(b"\\x");
    to.extend(
        bytes
            .iter()
            .flat_map(|byte| [digit(byte >> 4), digit(byte & 15)]),
    );
}

#[cfg(test)]
mod tests {
    use super::{Scalar::*, TextForm::*, TimeUnit::*, *};
    use crate::codec::json::Tape;

    #[test]
    fn a_value_arrives_unchanged_is_converted_exactly_or_is_refused() {
        #[rustfmt::skip]
        let cases = [
            ("12345678901234567890.10", Plain, Other, None, Some("12345678901234567890.10")),
            (r#""\u00e9\"""#, Plain, Other, None, Some("é\"")),
            (r#""cut \ud83d""#, Plain, Other, None, None),
            (r#""1""#, Json, Other, None, Some(r#""1""#)),
            (r#"[["NULL", null], ["\"\\", 1]]"#, Array, Other, None, Some(r#"{{"NULL",NULL},{"\"\\","1"}}"#)),
            (r#"["a", [1]]"#, JsonArray, Other, None, Some(r#"{"\"a\"","[1]"}"#)),
            ("{}", Array, Other, None, None),
            ("[3.0, 7E+3, 0.5]", Array, Integer, None, Some(r#"{"3","7000","0.5"}"#)),
            ("1767230115", Plain, Moment, None, None),
            (r#""20260304""#, Plain, Moment, None, None),
            (r#""04.03.2026""#, Plain, Moment, None, None),
            (r#""now""#, Plain, Moment, None, None),
            (r#""-Infinity""#, Plain, Moment, None, Some("-Infinity")),
            (r#""2026-03-04 1:00""#, Plain, Moment, Some(Seconds), Some("2026-03-04 1:00")),
            ("1767230115.000001", Plain, Moment, Some(Seconds), Some("2026-01-01T01:15:15.000001Z")),
            (r#"["-1"]"#, Array, Moment, Some(Milliseconds), Some(r#"{"1969-12-31T23:59:59.999Z"}"#)),
            ("1767230115000", Plain, Moment, Some(Seconds), None),
            (r#""{1767230115}""#, Array, Moment, None, None),
            ("[1767230115, 1767230116]", Plain, Moments, None, None),
            (r#""[2026-01-01,)""#, Plain, Moments, None, Some("[2026-01-01,)")),
            ("30", Plain, Duration, None, None),
            (r#""1.02:03:04""#, Plain, Duration, None, None),
            (r#""1.5 days 02:03:04.5""#, Plain, Duration, None, Some("1.5 days 02:03:04.5")),
            (r#""AAE=""#, Plain, Bytes, None, None),
            (r#""\\x0001""#, Plain, Bytes, None, Some("\\x0001")),
        ];
        for (json, form, scalar, unit, expected) in cases {
            let mut tape = Tape::lenient();
            let document = tape.parse(json.as_bytes()).unwrap();
            let mut text = Vec::new();
            let written = write_member(
                &mut text,
                document.root(),
                ColumnType { form, scalar },
                unit,
            );
            let found = written.ok().map(|()| str::from_utf8(&text).unwrap());
            assert_eq!(found, expected, "{json}");
        }
    }
}
