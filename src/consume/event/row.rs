//! Reads the values of a table's columns out of records, as the text that PostgreSQL casts to each column's type.
//! A record's JSON is parsed once for all paths, and all values of a batch share one buffer.

use std::{io::Write as _, ops::Range};

use jiff::Timestamp;

use super::{
    paths::PathTree,
    value::{ColumnType, Refusal, Scalar, TextForm, write_hex, write_member, write_text},
};
use crate::{
    codec::{
        Mismatch,
        json::{Kind, Tape, Value},
        schema_id,
    },
    config::{
        self,
        columns::{Alternative, ColumnSource},
    },
    consume::core::ConsumerRecord,
    core::{
        dead_letter::messages::Fault,
        record::{json, mapping::OCCURRED_AT},
    },
};

/// A column to read: its index in `consumer.columns`, and its type.
pub type WantedColumn = (usize, ColumnType);

pub struct RowReader {
    /// For each column its name, and its alternatives, each with the node of its path in `paths`.
    columns: Vec<(String, Vec<(Alternative, usize)>)>,
    paths: PathTree,
    /// An event that has none of the paths would empty its row, and no list of types says that this is meant.
    needs_some_path: bool,
}

/// The values of some columns for some records.
#[derive(Default)]
pub struct Rows {
    text: Vec<u8>,
    /// The ranges in `text`, row by row. `None` is NULL.
    cells: Vec<Option<Range<usize>>>,
    width: usize,
    missing: Vec<(usize, usize)>,
}

impl Rows {
    pub fn width(&self) -> usize {
        self.width
    }

    pub fn column(&self, index: usize) -> impl ExactSizeIterator<Item = Option<&[u8]>> {
        let cells = self.cells.iter().skip(index).step_by(self.width);
        cells.map(|cell| Some(&self.text[cell.clone()?]))
    }

    /// Lists the row and the column of each NULL whose member or header the event lacks. A JSON null is not missing.
    pub fn missing(&self) -> &[(usize, usize)] {
        &self.missing
    }
}

/// What a source has given a column.
#[derive(PartialEq, Eq)]
enum Cell {
    Value,
    Null,
    Missing,
}

/// A record's JSON, and the index of the value at each node of the paths.
#[derive(Clone, Copy)]
struct Members<'a> {
    root: Option<Value<'a>>,
    found: &'a [Option<u32>],
}

impl<'a> Members<'a> {
    fn at(self, node: usize) -> Option<Value<'a>> {
        Some(self.root?.at(self.found[node]?))
    }
}

impl RowReader {
    pub fn new(section: &config::Consumer) -> Self {
        let mut paths = PathTree::default();
        let mut columns = Vec::new();
        for (name, sources) in &section.columns {
            let with_node = |one: &Alternative| match &one.source {
                ColumnSource::Payload(steps) => (one.clone(), paths.add(steps)),
                _ => (one.clone(), PathTree::ROOT),
            };
            let alternatives = sources.alternatives().iter().map(with_node).collect();
            columns.push((name.clone(), alternatives));
        }
        let needs_some_path = !section.version.is_empty() && section.types.is_empty();
        RowReader {
            needs_some_path: needs_some_path && !paths.is_empty(),
            columns,
            paths,
        }
    }

    pub fn column_name(&self, index: usize) -> &str {
        &self.columns[index].0
    }

    /// Reads some columns. Fails at the first record that cannot fill one.
    pub fn read(
        &self,
        records: &[&ConsumerRecord],
        wanted: &[WantedColumn],
    ) -> Result<Rows, Fault> {
        self.read_and_test(records, wanted, |_, _| Ok(()))
    }

    /// Reads the rows to write, of `all` columns. It also fails at a record that is invalid, or is no state.
    pub fn read_rows(
        &self,
        records: &[&ConsumerRecord],
        all: &[WantedColumn],
    ) -> Result<Rows, Fault> {
        if let Some(fault) = records.iter().find_map(|it| it.fault.as_ref()) {
            return Err(fault.clone());
        }
        self.read_and_test(records, all, |reader, members| {
            let mut nodes = reader.columns.iter().flat_map(|(_, all)| all);
            let is_found = |(_, node): &(_, usize)| *node != PathTree::ROOT && members.found[*node].is_some();
            if !reader.needs_some_path || nodes.any(is_found) {
                return Ok(());
            }
            let text = "the event has none of the paths in `columns`, and would empty its row: correct them, or list the types \
                that are whole states in `types`";
            Err(Fault::event("no_state", text.into()))
        })
    }

    fn read_and_test(
        &self,
        records: &[&ConsumerRecord],
        wanted: &[WantedColumn],
        test: impl Fn(&Self, Members<'_>) -> Result<(), Fault>,
    ) -> Result<Rows, Fault> {
        let with_json = wanted.iter().find(|(index, column)| {
            let mut alternatives = self.columns[*index].1.iter();
            alternatives.any(|(one, _)| is_parsed(&one.source, *column))
        });
        let mut rows = Rows {
            cells: Vec::with_capacity(records.len() * wanted.len()),
            width: wanted.len(),
            ..Rows::default()
        };
        let mut tape = Tape::lenient();
        let mut found = Vec::new();
        for (row, record) in records.iter().enumerate() {
            let parse = |(value, (index, _)): (_, &WantedColumn)| (value, *index);
            let document = match record.value.as_deref().zip(with_json).map(parse) {
                Some((value, index)) => {
                    let parsed = tape.parse(value);
                    Some(parsed.map_err(|why| no_json(self.column_name(index), value, &why))?)
                }
                None => None,
            };
            let root = document.as_ref().map(|document| document.root());
            self.paths.find(root, &mut found);
            let members = Members {
                root,
                found: &found,
            };
            for &(index, column) in wanted {
                let start = rows.text.len();
                let cell = self.write_cell(&mut rows.text, record, members, (index, column));
                let cell = cell.map_err(|why| refusal(self.column_name(index), why))?;
                rows.cells
                    .push((cell == Cell::Value).then_some(start..rows.text.len()));
                if cell == Cell::Missing && record.value.is_some() {
                    rows.missing.push((row, index));
                }
            }
            test(self, members)?;
        }
        Ok(rows)
    }

    /// The first alternative that exists counts.
    fn write_cell(
        &self,
        to: &mut Vec<u8>,
        record: &ConsumerRecord,
        members: Members<'_>,
        (index, column): WantedColumn,
    ) -> Result<Cell, Refusal> {
        let alternatives = &self.columns[index].1;
        for (one, node) in alternatives {
            let cell = if is_parsed(&one.source, column) {
                match members.at(*node) {
                    None => Cell::Missing,
                    Some(value) if value.kind() == Kind::Null => Cell::Null,
                    Some(value) => {
                        write_member(to, value, column, one.unit).map(|()| Cell::Value)?
                    }
                }
            } else {
                write_attribute(to, record, one, column)?
            };
            if cell != Cell::Missing {
                return Ok(cell);
            }
        }
        let ends_in_quoted_json = |(_, node): &(_, usize)| {
            let last = self.paths.ancestors(*node).find_map(|it| members.at(it));
            let text = last.and_then(Value::string).unwrap_or_default();
            matches!(text.trim().as_bytes(), [b'{', .., b'}'] | [b'[', .., b']'])
        };
        if alternatives.iter().any(ends_in_quoted_json) {
            return Err(
                "its path ends in a string with quoted JSON: let the producer send that JSON without quotes, or use a function",
            );
        }
        Ok(Cell::Missing)
    }
}

/// Returns the fault of an event whose value does not fit this column.
pub fn refusal(column: &str, why: Refusal) -> Fault {
    Fault::event("column_value", format!("column {column}: {why}"))
}

fn is_parsed(source: &ColumnSource, column: ColumnType) -> bool {
    matches!(source, ColumnSource::Payload(steps) if column.is_array() || !steps.is_empty())
}

fn no_json(column: &str, value: &[u8], why: &Mismatch) -> Fault {
    let advice = match schema_id(value) {
        Some(_) => {
            "; it looks like Confluent's wire format: add `[registry]`, and do not set `decode = \"none\"`"
        }
        None => "",
    };
    let why = why.summary();
    let why = why.trim_start_matches("$: ");
    let text =
        format!("column {column} has a path, and the record's value cannot be read: {why}{advice}");
    Fault::event("not_json", text)
}

fn write_attribute(
    to: &mut Vec<u8>,
    record: &ConsumerRecord,
    Alternative { source, unit, .. }: &Alternative,
    column: ColumnType,
) -> Result<Cell, Refusal> {
    let takes_bytes = column.scalar == Scalar::Bytes && !column.is_array();
    let mut digits = itoa::Buffer::new();
    let mut time = [0; 40];
    let bytes = match source {
        ColumnSource::Id => Some(record.event_id.as_bytes()),
        ColumnSource::Type => record.event_type.as_deref().map(str::as_bytes),
        ColumnSource::Key => record.key.as_deref(),
        ColumnSource::Version => record.row_version().map(|it| digits.format(it).as_bytes()),
        ColumnSource::OccurredAt => Some(format_time(record, &mut time)?),
        ColumnSource::Header(name) => {
            match record.headers.iter().rfind(|(found, _)| found == name) {
                Some((_, None)) => return Ok(Cell::Null),
                header => header.and_then(|(_, value)| value.as_deref()),
            }
        }
        ColumnSource::Payload(_) => match record.value.as_deref() {
            Some(value) if takes_bytes || value.trim_ascii() != b"null" => Some(value),
            _ => return Ok(Cell::Null),
        },
    };
    let Some(bytes) = bytes else {
        return Ok(Cell::Missing);
    };
    let as_text = || str::from_utf8(bytes).ok().filter(|it| !it.contains('\0'));
    let text = || as_text().ok_or("its source is not text");
    match (column.form, source) {
        _ if takes_bytes => write_hex(to, bytes),
        (TextForm::Json, ColumnSource::Payload(_) | ColumnSource::Version) => {
            to.extend_from_slice(bytes)
        }
        (TextForm::Json, _) => json::text(to, text()?),
        // A function gets such a key in the same form.
        (_, ColumnSource::Key) if as_text().is_none() => write_hex(to, bytes),
        // The server refuses bytes that are no text.
        _ if column.scalar == Scalar::Other => to.extend_from_slice(bytes),
        _ => write_text(to, text()?, column, *unit)?,
    }
    Ok(Cell::Value)
}

/// Formats the event's time in UTC. The header has more digits than `record.at`.
fn format_time<'a>(record: &ConsumerRecord, buffer: &'a mut [u8]) -> Result<&'a [u8], Refusal> {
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

#[cfg(test)]
mod tests {
    use super::{TextForm::*, *};

    /// Returns the text of the column, `NULL`, `missing`, or the code of the fault.
    fn cell(source: &str, form: TextForm, scalar: Scalar, value: &str) -> String {
        let section = format!("name = 'c'\nversion = 'v'\ncolumns = {{ c = {source} }}");
        let record = ConsumerRecord {
            key: Some(vec![0, 255]),
            headers: vec![
                ("empty".into(), Some(Vec::new())),
                ("at".into(), Some("86400".into())),
                (
                    OCCURRED_AT.into(),
                    Some("2026-01-01T02:00:00.123456+02:00".into()),
                ),
            ],
            value: Some(value.into()),
            ..ConsumerRecord::default()
        };
        let reader = RowReader::new(&toml::from_str(&section).unwrap());
        match reader.read_rows(&[&record], &[(0, ColumnType { form, scalar })]) {
            Err(fault) => fault.code.to_string(),
            Ok(rows) if !rows.missing().is_empty() => "missing".into(),
            Ok(rows) => {
                let text = rows.column(0).next().unwrap().unwrap_or(b"NULL");
                str::from_utf8(text).unwrap().into()
            }
        }
    }

    #[test]
    fn a_column_gets_the_first_of_its_sources_that_exists() {
        use Scalar::{Bytes, Moment, Other};
        let two = "['payload->a', 'payload->b']";
        #[rustfmt::skip]
        let cases = [
            ("'payload->a'", Plain, Other, r#"{"a": "", "b": "\ud83d"}"#, ""),
            ("'payload->a'", Plain, Other, r#"{"a": null}"#, "NULL"),
            ("'payload->a->b'", Plain, Other, r#"{"a": {"b": 1}, "a": {}}"#, "no_state"),
            ("'payload->a->1'", Plain, Other, r#"{"a": [0, true]}"#, "true"),
            ("'payload->a'", Plain, Other, r#"{"a": 1"#, "not_json"),
            ("'payload->a'", Plain, Other, r#""{\"a\": 1}""#, "column_value"),
            ("'payload->a->b'", Plain, Other, r#"{"a": "{\"b\": 1}"}"#, "column_value"),
            (two, Plain, Other, r#"{"b": 2}"#, "2"),
            (two, Plain, Other, r#"{"a": null, "b": 2}"#, "NULL"),
            ("'payload'", JsonArray, Other, "[1]", r#"{"1"}"#),
            ("'payload'", Plain, Other, "no JSON", "no JSON"),
            ("'payload'", Json, Other, " null", "NULL"),
            ("'payload'", Plain, Bytes, "\\", "\\x5c"),
            ("'key'", Plain, Other, "", "\\x00ff"),
            ("'header.empty'", Plain, Other, "", ""),
            ("'header.other'", Plain, Other, "", "missing"),
            ("'header.at'", Plain, Moment, "", "column_value"),
            ("'seconds(header.at)'", Plain, Moment, "", "1970-01-02T00:00:00Z"),
            ("'occurred_at'", Plain, Moment, "", "2026-01-01T00:00:00.123456Z"),
        ];
        for (source, form, scalar, value, expected) in cases {
            assert_eq!(
                cell(source, form, scalar, value),
                expected,
                "{source} of {value}"
            );
        }
    }
}
