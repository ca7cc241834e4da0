//! Events without a table: logical messages of prefix `walpost`, as `walpost.emit` writes them. One
//! becomes the row that it would have been, so all that follows is the same.
//!
//! Anybody who can connect may write such a message, so nothing in it is taken for granted.

use std::{borrow::Cow, sync::Arc};

use bytes::Bytes;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::{
    GIANT,
    catalogue::CatalogueTable,
    mapping::{Mapping, Role},
    own_messages,
    row::{OutboxRow, Unmappable},
    shape::Shape,
};
use crate::base::uuid_text;
use crate::core::record::column_types::{BYTES, INT4, INT8, JSONB, TEXT, TIMESTAMPTZ, Types, UUID};
use crate::core::wal::pgoutput::{self, Column, Relation};

/// Of messages that are events.
pub const PREFIX: &[u8] = b"walpost";

/// Of messages that call for a look at the dead letters.
pub const COMMAND: &[u8] = b"walpost.command";

/// Columns that tell a kept message from a row. What kind it is, is in the name: a message has the
/// types of its function's parameters, whatever the table's are.
const JSON_MARK: &str = "walpost.emit";
const BYTES_MARK: &str = "walpost.emit_bytes";
/// Of a message whose payload was not read.
pub(super) const CUT_MARK: &str = "walpost.cut_message";
/// The content of a message that is malformed.
const CONTENT: &str = "walpost.message";

pub(super) const TOO_LONG: &str = "its message is longer than delivery.in_flight_bytes and the client's limit (\"message.max.bytes\" or max_message_size) allow, so its payload \
    was not kept. If it is an event of yours, raise one of them and publish it once more; then ignore this one";

/// The only version there is of the line before the payload.
const VERSION: u32 = 1;

/// Makes rows of messages, for one mapping.
#[derive(Clone, Debug)]
pub struct Messages {
    json: Arc<Shape>,
    bytes: Arc<Shape>,
    /// The table's keys are uuids, which it writes in small letters: the same id must be the same key.
    has_uuids: bool,
    /// They are the application's own, and not those of `walpost.emit`.
    are_own: bool,
}

/// What stands before the payload.
#[derive(Deserialize)]
struct Line<'a> {
    v: u32,
    #[serde(borrow)]
    event_id: Option<Cow<'a, str>>,
    #[serde(borrow)]
    aggregate_type: Option<Cow<'a, str>>,
    #[serde(borrow)]
    aggregate_id: Option<Cow<'a, str>>,
    aggregate_version: Option<i64>,
    #[serde(borrow)]
    event_type: Option<Cow<'a, str>>,
    schema_version: Option<i32>,
    #[serde(borrow)]
    headers: Option<&'a RawValue>,
    #[serde(borrow)]
    occurred_at: Option<Cow<'a, str>>,
    #[serde(default = "json")]
    payload: Option<Kind>,
}

fn json() -> Option<Kind> {
    Some(Kind::Json)
}

/// What the payload is; without one it is NULL.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Kind {
    Json,
    Bytes,
}

impl Messages {
    pub fn new(mapping: &Arc<Mapping>) -> Self {
        Messages {
            json: Arc::new(shape(mapping, &names(mapping, JSON_MARK), JSONB)),
            bytes: Arc::new(shape(mapping, &names(mapping, BYTES_MARK), BYTES)),
            has_uuids: false,
            are_own: false,
        }
    }

    /// For the prefixes that the mapping lists.
    pub fn own(mapping: &Arc<Mapping>) -> Self {
        let shape = Arc::new(own_messages::shape(mapping));
        Messages {
            json: shape.clone(),
            bytes: shape,
            has_uuids: false,
            are_own: true,
        }
    }

    pub fn mapping(&self) -> &Mapping {
        &self.json.mapping
    }

    /// Notes whether the table's keys are uuids, so that a message spells its key as a row would.
    pub fn match_key_type(&mut self, table: &CatalogueTable, types: &Types) {
        let name = self.json.mapping.column(Role::AggregateId);
        let mut columns = table.stream_columns.iter();
        self.has_uuids = name.is_some()
            && columns.any(|column| {
                column.name.as_deref() == name && types.base(column.type_oid) == UUID
            });
    }

    /// Why no message can be mapped: a mapped column that messages don't have.
    pub fn fault(&self) -> Option<&Unmappable> {
        self.json.error.as_ref()
    }

    /// The row that the message stands for: its shape and its tuple. Of one that is malformed, or that
    /// was not read whole, as it has `length` bytes, a row that cannot be mapped and says why.
    pub fn row(&self, content: &[u8], length: usize) -> (Arc<Shape>, Box<[u8]>) {
        if self.are_own {
            return own_messages::row(&self.json, content, length);
        }
        let row = match content.len() < length {
            true => self.cut(content, length),
            false => self.well_formed(content),
        };
        row.unwrap_or_else(|why| {
            let fault = Unmappable::new("message_malformed", format!("its message {why}"));
            let shape = Shape::unmappable(&self.json.mapping, CONTENT, fault);
            (
                Arc::new(shape),
                Tuple::new(1, content.len()).text(content).done(),
            )
        })
    }

    /// The same, but the tuple of a giant message is written around its payload, in the message's buffer.
    pub fn row_in_place(&self, content: Bytes, length: usize) -> (Arc<Shape>, Box<[u8]>) {
        if content.len() > GIANT
            && !self.are_own
            && content.len() == length
            && let Ok((shape, line, payload)) = self.checked(&content)
            && let mut rest = self.tuple(shape, &line, b"", 0)
            && let Ok(row) = OutboxRow::new(shape, pgoutput::Tuple::from_bytes(&rest))
            && let Ok(Some(empty)) = row.role(Role::Payload)
            && empty.is_empty()
        {
            let at = empty.as_ptr().addr() - rest.as_ptr().addr();
            rest[at - 4..at].copy_from_slice(&(payload.len() as u32).to_be_bytes());
            let before_payload = ..length - payload.len();
            let mut tuple = Vec::from(content);
            tuple.splice(before_payload, rest[..at].iter().copied());
            tuple.extend(&rest[at..]);
            return (shape.clone(), tuple.into());
        }
        self.row(&content, length)
    }

    fn well_formed(&self, content: &[u8]) -> Result<(Arc<Shape>, Box<[u8]>), String> {
        let (shape, line, payload) = self.checked(content)?;
        let tuple = self.tuple(shape, &line, payload, content.len());
        Ok((shape.clone(), tuple))
    }

    fn checked<'a>(&self, content: &'a [u8]) -> Result<(&Arc<Shape>, Line<'a>, &'a [u8]), String> {
        let (line, payload) = parts(content)?;
        let shape = match line.payload {
            Some(Kind::Bytes) => &self.bytes,
            _ => &self.json,
        };
        let is_json = || serde_json::from_slice::<serde::de::IgnoredAny>(payload).is_ok();
        if line.payload == Some(Kind::Json) && !is_json() {
            return Err("has a payload that is not JSON".into());
        }
        Ok((shape, line, payload))
    }

    /// It keeps its id, topic and key.
    fn cut(&self, content: &[u8], length: usize) -> Result<(Arc<Shape>, Box<[u8]>), String> {
        let (mut line, _) = parts(content)?;
        line.payload = None;
        let mapping = &self.json.mapping;
        let mut shape = cut_shape(mapping, &names(mapping, CUT_MARK));
        if let Some(fault) = &mut shape.error {
            fault.text = format!("{} ({length} bytes)", fault.text);
        }
        let tuple = self.tuple(&shape, &line, b"", 0);
        Ok((Arc::new(shape), tuple))
    }

    /// `room`: bytes to reserve for the values.
    fn tuple(&self, shape: &Shape, line: &Line<'_>, payload: &[u8], room: usize) -> Box<[u8]> {
        let mut tuple = Tuple::new(shape.columns.len(), room).null();
        for role in roles(&shape.mapping) {
            tuple = match role {
                Role::EventId => tuple.string(line.event_id.as_deref()),
                Role::AggregateType => tuple.string(line.aggregate_type.as_deref()),
                Role::AggregateId if self.has_uuids => {
                    tuple.string(line.aggregate_id.as_deref().map(as_uuid).as_deref())
                }
                Role::AggregateId => tuple.string(line.aggregate_id.as_deref()),
                Role::AggregateVersion => tuple.number(line.aggregate_version),
                Role::EventType => tuple.string(line.event_type.as_deref()),
                Role::SchemaVersion => tuple.number(line.schema_version.map(i64::from)),
                Role::Headers => tuple.string(line.headers.map(RawValue::get)),
                Role::OccurredAt => tuple.string(line.occurred_at.as_deref()),
                Role::Payload => match line.payload {
                    None => tuple.null(),
                    Some(Kind::Json | Kind::Bytes) => tuple.text(payload),
                },
            };
        }
        tuple.done()
    }
}

/// As a column of type uuid would have it, so that both come to the same key.
fn as_uuid(text: &str) -> String {
    match uuid_text::parse_digits(text, b"{-}") {
        Some(uuid) => uuid.to_string(),
        None => text.to_ascii_lowercase(),
    }
}

/// The line before the payload, and the payload.
fn parts(content: &[u8]) -> Result<(Line<'_>, &[u8]), String> {
    let end = content.iter().position(|b| *b == b'\n');
    let end = end.ok_or("has no line before its payload")?;
    let (line, payload) = (&content[..end], &content[end + 1..]);
    // The parser's message may quote a value; its place says enough.
    let line: Line<'_> = serde_json::from_slice(line).map_err(|error| {
        format!(
            "does not begin with the line that walpost.emit writes (byte {})",
            error.column()
        )
    })?;
    if line.v != VERSION {
        return Err(format!("has version {}, not {VERSION}", line.v));
    }
    Ok((line, payload))
}

/// The roles that have a column, in the order of a message's tuple. A role that is switched off is
/// nothing in a message either.
fn roles(mapping: &Mapping) -> impl Iterator<Item = Role> {
    Role::ALL
        .into_iter()
        .filter(|role| mapping.column(*role).is_some())
}

/// The columns of a message's row: its mark, and the roles'.
fn names(mapping: &Mapping, mark: &str) -> Vec<String> {
    let roles = roles(mapping).filter_map(|role| mapping.column(role));
    [mark].into_iter().chain(roles).map(str::to_owned).collect()
}

/// Returns whether these are the columns of a message.
pub(super) fn is_message(names: &[String]) -> bool {
    let marks = [JSON_MARK, BYTES_MARK, CUT_MARK, CONTENT];
    names.iter().any(|name| marks.contains(&name.as_str()))
}

/// The shape of a message that was kept as columns; `None`: these are the columns of a row.
pub fn stored(mapping: &Arc<Mapping>, names: &[String]) -> Option<Shape> {
    let has = |mark: &str| names.iter().any(|name| name == mark);
    if has(CONTENT) {
        let text = "its message was not written by walpost.emit";
        let fault = Unmappable::new("message_malformed", text);
        return Some(Shape::unmappable(mapping, CONTENT, fault));
    }
    if has(CUT_MARK) {
        return Some(cut_shape(mapping, names));
    }
    let payload = match (has(JSON_MARK), has(BYTES_MARK)) {
        (true, _) => JSONB,
        (_, true) => BYTES,
        _ => return None,
    };
    Some(shape(mapping, names, payload))
}

/// Of a message whose payload was not read.
fn cut_shape(mapping: &Arc<Mapping>, names: &[String]) -> Shape {
    let mut shape = shape(mapping, names, JSONB);
    shape.error = Some(Unmappable::new("message_too_long", TOO_LONG));
    shape
}

/// A table of these columns, with the types that they have in a message.
fn shape(mapping: &Arc<Mapping>, names: &[String], payload: u32) -> Shape {
    let type_of = |name: &String| {
        let role = roles(mapping).find(|role| mapping.column(*role) == Some(name));
        match role {
            Some(Role::EventId) => UUID,
            Some(Role::AggregateVersion) => INT8,
            Some(Role::SchemaVersion) => INT4,
            Some(Role::Payload) => payload,
            Some(Role::Headers) => JSONB,
            Some(Role::OccurredAt) => TIMESTAMPTZ,
            Some(Role::AggregateType | Role::AggregateId | Role::EventType) | None => TEXT,
        }
    };
    let column = |name: &String| Column {
        name: name.clone(),
        type_oid: type_of(name),
    };
    let relation = Relation {
        id: 0,
        namespace: mapping.table.schema.clone(),
        name: mapping.table.name.clone(),
        columns: names.iter().map(column).collect(),
    };
    let mut shape = Shape::new(&relation, mapping, &Types::default());
    if let Some(fault) = &mut shape.error {
        fault.text = fault
            .text
            .replace("its table had", "it is a message, which has")
            .replace(
                " when it was written; map the earlier column until such events are published",
                "; use only columns of `[outbox.columns]`, or give an additional one `missing = \"ignore\"`",
            );
    }
    shape
}

/// A tuple as pgoutput writes one.
pub(super) struct Tuple(Vec<u8>);

impl Tuple {
    /// Of a message of this length: its values are no longer than that.
    pub(super) fn new(columns: usize, length: usize) -> Self {
        let mut tuple = Vec::with_capacity(2 + 5 * columns + length);
        tuple.extend((columns as u16).to_be_bytes());
        Tuple(tuple)
    }

    fn null(mut self) -> Self {
        self.0.push(b'n');
        self
    }

    pub(super) fn text(mut self, text: &[u8]) -> Self {
        self.0.push(b't');
        // A message of more than 4 GiB does not exist.
        self.0.extend((text.len() as u32).to_be_bytes());
        self.0.extend_from_slice(text);
        self
    }

    fn string(self, text: Option<&str>) -> Self {
        match text {
            None => self.null(),
            Some(text) => self.text(text.as_bytes()),
        }
    }

    fn number(self, number: Option<i64>) -> Self {
        match number {
            None => self.null(),
            Some(number) => self.text(number.to_string().as_bytes()),
        }
    }

    pub(super) fn done(self) -> Box<[u8]> {
        self.0.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Another key could move an aggregate to another partition.
    #[test]
    fn a_key_of_32_hex_digits_among_hyphens_and_braces_is_hyphenated() {
        for text in uuid_text::tests::spellings() {
            let mut expected = text.to_ascii_lowercase();
            let digits = expected.replace(['{', '-', '}'], "");
            if digits.len() == 32 && digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
                let groups = [0..8, 8..12, 12..16, 16..20, 20..32];
                expected = groups.map(|group| &digits[group]).join("-");
            }
            assert_eq!(as_uuid(&text), expected, "{text}");
        }
    }
}
