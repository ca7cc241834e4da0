//! Reads the values of a table's columns out of records, as the text that PostgreSQL casts to each column's type.
//! A record's JSON is parsed once for all paths, and all values of a batch share one buffer.

use std::{io::Write as _, ops::Range};

use jiff::Timestamp;

use super::paths::PathTree;
use crate::{
    config::columns::{ColumnSource, Columns},
    consume::core::ConsumerRecord,
    core::{
        codec::{
            json::{Kind, Tape, Value},
            schema_id,
        },
        dead_letter::messages::Fault,
        record::{json, mapping::OCCURRED_AT},
    },
};

/// The text that a column's type reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TextForm {
    /// A string without its quotes, and any other value as it is written.
    Plain,
    Json,
    /// `\x` and hex digits.
    Bytes,
    /// `{"a","b"}`, with plain elements.
    Array,
    /// The same with JSON as elements.
    JsonArray,
}

/// A column to read: its index in `consumer.columns`, and its form.
pub type WantedColumn = (usize, TextForm);

pub struct RowReader {
    /// For each column its name, its source, and the node of its path in `paths`.
    columns: Vec<(String, ColumnSource, usize)>,
    paths: PathTree,
}

/// The values of some columns for some records.
pub struct Rows {
    text: Vec<u8>,
    /// The ranges in `text`, row by row. `None` is NULL.
    cells: Vec<Option<Range<usize>>>,
    width: usize,
}

impl Rows {
    pub fn width(&self) -> usize {
        self.width
    }

    pub fn column(&self, index: usize) -> impl ExactSizeIterator<Item = Option<&[u8]>> {
        let cells = self.cells.iter().skip(index).step_by(self.width);
        cells.map(|cell| Some(&self.text[cell.clone()?]))
    }
}

impl RowReader {
    pub fn new(columns: &Columns) -> Self {
        let mut paths = PathTree::default();
        let column = |(name, source): (&String, &ColumnSource)| {
            let node = match source {
                ColumnSource::Payload(steps) => paths.add(steps),
                _ => PathTree::ROOT,
            };
            (name.clone(), source.clone(), node)
        };
        let columns = columns.iter().map(column).collect();
        RowReader { columns, paths }
    }

    /// Fails at the first record that cannot fill a column.
    pub fn read(
        &self,
        records: &[&ConsumerRecord],
        wanted: &[WantedColumn],
    ) -> Result<Rows, Fault> {
        let needs_json = wanted
            .iter()
            .any(|(index, form)| is_parsed(&self.columns[*index].1, *form));
        let mut text = Vec::new();
        let mut cells = Vec::with_capacity(records.len() * wanted.len());
        let mut tape = Tape::default();
        let mut found = Vec::new();
        for record in records {
            let document = match record.value.as_deref().filter(|_| needs_json) {
                Some(value) => Some(
                    tape.parse(value)
                        .map_err(|why| no_json(value, &why.summary()))?,
                ),
                None => None,
            };
            let root = document.as_ref().map(|document| document.root());
            self.paths.find(root, &mut found);
            for &(index, form) in wanted {
                let (name, source, node) = &self.columns[index];
                let start = text.len();
                let written = if is_parsed(source, form) {
                    let value = root.zip(found[*node]).map(|(root, at)| root.at(at));
                    write_member(&mut text, value, form)
                } else {
                    write_attribute(&mut text, record, source, form)
                };
                let has_value = written
                    .map_err(|why| Fault::event("column_value", format!("column {name}: {why}")))?;
                cells.push(has_value.then_some(start..text.len()));
            }
        }
        let width = wanted.len();
        Ok(Rows { text, cells, width })
    }

    /// Returns the columns whose paths lead to nothing in this JSON, not even to a null.
    pub fn missing_paths(&self, root: Value<'_>) -> Vec<&str> {
        let mut found = Vec::new();
        self.paths.find(Some(root), &mut found);
        let missing = self
            .columns
            .iter()
            .filter(|(.., node)| found[*node].is_none());
        missing.map(|(name, ..)| name.as_str()).collect()
    }
}

fn is_parsed(source: &ColumnSource, form: TextForm) -> bool {
    let is_array = matches!(form, TextForm::Array | TextForm::JsonArray);
    matches!(source, ColumnSource::Payload(steps) if is_array || !steps.is_empty())
}

fn no_json(value: &[u8], why: &str) -> Fault {
    let advice = match schema_id(value) {
        Some(_) => {
            "; it looks like Confluent's wire format: add `[registry]`, and do not set `decode = \"none\"`"
        }
        None => "",
    };
    let text =
        format!("consumer.columns has a path into the record's value, which is {why}{advice}");
    Fault::event("not_json", text)
}

/// Whether the column has a value, or why the event cannot fill it.
type Written = Result<bool, &'static str>;

fn write_attribute(
    to: &mut Vec<u8>,
    record: &ConsumerRecord,
    source: &ColumnSource,
    form: TextForm,
) -> Written {
    let mut digits = itoa::Buffer::new();
    let mut time = [0; 40];
    let bytes = match source {
        ColumnSource::Id => Some(record.event_id.as_bytes()),
        ColumnSource::Type => record.event_type.as_deref().map(str::as_bytes),
        ColumnSource::Key => record.key.as_deref(),
        ColumnSource::Version => record.row_version().map(|it| digits.format(it).as_bytes()),
        ColumnSource::OccurredAt => Some(format_time(record, &mut time)?),
        ColumnSource::Header(name) => {
            let header = record.headers.iter().rfind(|(found, _)| found == name);
            header.and_then(|(_, value)| value.as_deref())
        }
        ColumnSource::Payload(_) => {
            let is_null = |value: &[u8]| form != TextForm::Bytes && value.trim_ascii() == b"null";
            record.value.as_deref().filter(|value| !is_null(value))
        }
    };
    let Some(bytes) = bytes else {
        return Ok(false);
    };
    let as_text = || {
        str::from_utf8(bytes)
            .ok()
            .filter(|text| !text.contains('\0'))
    };
    match (form, source) {
        (TextForm::Bytes, _) => write_hex(to, bytes),
        (TextForm::Json, ColumnSource::Payload(_) | ColumnSource::Version) => {
            to.extend_from_slice(bytes)
        }
        (TextForm::Json, _) => json::text(to, as_text().ok_or("its source is not text")?),
        // A function gets such a key in the same form.
        (_, ColumnSource::Key) if as_text().is_none() => write_hex(to, bytes),
        // The server refuses bytes that are no text.
        _ => to.extend_from_slice(bytes),
    }
    Ok(true)
}

/// Formats the event's time in UTC. The header has more digits than `record.at`.
fn format_time<'a>(
    record: &ConsumerRecord,
    buffer: &'a mut [u8],
) -> Result<&'a [u8], &'static str> {
    const OUT_OF_RANGE: &str = "the event's time is out of range";
    let exact = record
        .header(OCCURRED_AT)
        .and_then(|text| text.parse().ok());
    let time = exact.or_else(|| Timestamp::from_millisecond(record.at).ok());
    let mut rest = &mut *buffer;
    write!(rest, "{}", time.ok_or(OUT_OF_RANGE)?).map_err(|_| OUT_OF_RANGE)?;
    let unused = rest.len();
    Ok(&buffer[..buffer.len() - unused])
}

fn write_hex(to: &mut Vec<u8>, bytes: &[u8]) {
    let digit = |value: u8| b"0123456789abcdef"[usize::from(value)];
    to.extend_from_slice(b"\\x");
    to.extend(
        bytes
            .iter()
            .flat_map(|byte| [digit(byte >> 4), digit(byte & 15)]),
    );
}

fn write_member(to: &mut Vec<u8>, value: Option<Value<'_>>, form: TextForm) -> Written {
    let Some(value) = value.filter(|value| value.kind() != Kind::Null) else {
        return Ok(false);
    };
    match (form, value.kind()) {
        (TextForm::Json, Kind::String) => json::text(to, value.text()),
        (TextForm::Array | TextForm::JsonArray, Kind::Array) => write_array(to, value, form),
        // The server would take `{}` for an empty array.
        (TextForm::Array | TextForm::JsonArray, Kind::Object) => {
            return Err("it takes an array, and the event has an object");
        }
        _ => to.extend_from_slice(value.text().as_bytes()),
    }
    Ok(true)
}

/// <https://www.postgresql.org/docs/current/arrays.html#ARRAYS-IO>
fn write_array(to: &mut Vec<u8>, array: Value<'_>, form: TextForm) {
    to.push(b'{');
    for (index, item) in array.items().enumerate() {
        if index > 0 {
            to.push(b',');
        }
        match (item.kind(), form) {
            (Kind::Null, _) => to.extend_from_slice(b"NULL"),
            (Kind::Array, TextForm::Array) => write_array(to, item, form),
            (Kind::String, TextForm::JsonArray) => {
                let mut quoted = Vec::new();
                json::text(&mut quoted, item.text());
                write_element(to, &quoted);
            }
            _ => write_element(to, item.text().as_bytes()),
        }
    }
    to.push(b'}');
}

fn write_element(to: &mut Vec<u8>, text: &[u8]) {
    to.push(b'"');
    for byte in text {
        if matches!(byte, b'"' | b'\\') {
            to.push(b'\\');
        }
        to.push(*byte);
    }
    to.push(b'"');
}

#[cfg(test)]
mod tests {
    use super::{TextForm::*, *};

    fn cell(source: &str, form: TextForm, value: &str) -> Result<Option<String>, String> {
        let columns = Columns::from([("c".into(), ColumnSource::parse(source).unwrap())]);
        let record = ConsumerRecord {
            key: Some(vec![0, 255]),
            headers: vec![
                ("empty".into(), Some(Vec::new())),
                (
                    OCCURRED_AT.into(),
                    Some("2026-01-01T02:00:00.123456+02:00".into()),
                ),
            ],
            value: Some(value.into()),
            ..ConsumerRecord::default()
        };
        let rows = RowReader::new(&columns).read(&[&record], &[(0, form)]);
        let rows = rows.map_err(|fault| fault.code.to_string())?;
        let text = rows.column(0).next().unwrap();
        Ok(text.map(|it| str::from_utf8(it).unwrap().to_owned()))
    }

    #[test]
    fn values_arrive_unchanged_in_the_form_of_their_column() {
        for (source, form, value, expected) in [
            (
                "payload->a",
                Plain,
                r#"{"a": 12345678901234567890.10}"#,
                Some("12345678901234567890.10"),
            ),
            ("payload->a", Plain, r#"{"a": "\u00e9\""}"#, Some("é\"")),
            ("payload->a", Plain, r#"{"a": ""}"#, Some("")),
            ("payload->a", Plain, r#"{"a": null}"#, None),
            ("payload->a->b", Plain, r#"{"a": {"b": 1}, "a": {}}"#, None),
            ("payload->a->1", Plain, r#"{"a": [0, true]}"#, Some("true")),
            ("payload->a", Json, r#"{"a": "1"}"#, Some(r#""1""#)),
            (
                "payload->a",
                Array,
                r#"{"a": [["NULL", null], ["\"\\", 1]]}"#,
                Some(r#"{{"NULL",NULL},{"\"\\","1"}}"#),
            ),
            (
                "payload",
                JsonArray,
                r#"["a", [1]]"#,
                Some(r#"{"\"a\"","[1]"}"#),
            ),
            ("payload", Plain, "no JSON", Some("no JSON")),
            ("payload", Json, " null", None),
            ("payload", Bytes, "\\", Some("\\x5c")),
            ("key", Plain, "", Some("\\x00ff")),
            ("header.empty", Plain, "", Some("")),
            ("header.other", Plain, "", None),
            (
                "occurred_at",
                Plain,
                "",
                Some("2026-01-01T00:00:00.123456Z"),
            ),
        ] {
            assert_eq!(
                cell(source, form, value),
                Ok(expected.map(Into::into)),
                "{source} of {value}"
            );
        }
    }

    #[test]
    fn a_value_that_is_no_json_is_a_fault_and_not_null() {
        assert_eq!(
            cell("payload->a", Plain, r#"{"a": 1"#),
            Err("not_json".into())
        );
        assert_eq!(
            cell("payload->a", Array, r#"{"a": {}}"#),
            Err("column_value".into())
        );
    }
}
