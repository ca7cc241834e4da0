//! Column `source_row`: the shape that a dead letter's row had, and the values that its record was made of.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::{
    IN_PAYLOAD, Raw, StoredRecord, as_ascii,
    kept_row::{KeptRow, Layout},
    text_to_json,
};
use crate::core::{
    record::{
        GIANT,
        column_types::{BYTEA, Form},
        emitted,
        mapping::{Format, Mapping, Role},
        own_messages,
        path::column_of,
        payload::{Content, decode_bytea},
        shape::Shape,
    },
    wal::pgoutput::{Tuple, Value as Cell},
};

/// Beside [`IN_PAYLOAD`]: the column's text is the record's value in hexadecimal form.
const IS_HEX: &str = "is_hex";

/// Version 0.2.0 reads and writes only `columns` and `is_partial`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SourceRow {
    /// The values that a record was made of, as in [`Raw`]. A payload that is the record's value is
    /// stored only there. Any other giant value is left out.
    #[serde(skip_serializing_if = "Map::is_empty")]
    columns: Map<String, Value>,
    /// The row has a giant value. Version 0.2.0 then left out its NULLs too.
    is_partial: bool,
    layout: Layout,
    /// The columns that are deleted when the dead letter is resolved.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unmapped: Vec<String>,
    /// The [`Mapping::content_fingerprint`] that the record was made with.
    #[serde(skip_serializing_if = "Option::is_none")]
    made_by: Option<i64>,
    /// Why the dead letter cannot follow the present mapping.
    #[serde(skip_serializing_if = "Option::is_none")]
    obstacle: Option<String>,
}

impl SourceRow {
    /// Describes a row of the stream, without its values.
    pub fn of(shape: &Shape) -> Self {
        SourceRow {
            layout: Layout::of(shape),
            unmapped: unmapped(shape, &shape.columns),
            ..SourceRow::default()
        }
    }

    /// Stores the values that `record` was made of, under `names`. The giant ones at the indexes
    /// `cut` were taken out of the tuple.
    pub fn keep_values(
        &mut self,
        shape: &Shape,
        names: &[String],
        tuple: &[u8],
        cut: &[usize],
        record: &StoredRecord,
    ) {
        self.columns.clear();
        self.made_by = Some(shape.mapping.content_fingerprint);
        let values = names.iter().zip(Tuple::from_bytes(tuple).values());
        for (index, (name, cell)) in values.enumerate() {
            let field = shape
                .role(Role::Payload)
                .filter(|it| it.column_index() == Some(index));
            let payload = field.zip(record.payload.as_deref());
            let value = match cell {
                _ if cut.contains(&index) => {
                    self.is_partial = true;
                    payload.and_then(|(field, value)| {
                        giant_payload(&shape.mapping, field.form(), value)
                    })
                }
                Cell::Null | Cell::Unchanged => Some(Value::Null),
                Cell::Text(text) | Cell::Binary(text) => {
                    self.is_partial |= text.len() > GIANT;
                    if payload.is_some_and(|(_, value)| value == text) {
                        Some(json!({ IN_PAYLOAD: text.len() }))
                    } else {
                        // Without topic and key the record could not follow even an unrelated setting.
                        let is_kept = text.len() <= GIANT || gives_address(shape, index);
                        is_kept.then(|| text_to_json(text))
                    }
                }
            };
            self.columns
                .extend(value.map(|value| (name.clone(), value)));
        }
    }

    /// Forgets the values, because column `raw` has them now.
    pub fn drop_values(&mut self) {
        self.columns.clear();
        self.made_by = None;
    }

    /// Lists those of the row's columns that `shape` does not read.
    pub fn list_unmapped(&mut self, shape: &Shape, row: &KeptRow) {
        self.unmapped = unmapped(shape, &row.names);
    }

    /// Drops the unmapped values that `earlier` lacks: the publication may keep them from walpost.
    pub fn drop_new_unmapped(&mut self, earlier: &SourceRow) {
        let before = self.columns.len();
        self.columns.retain(|name, value| {
            !self.unmapped.contains(name) || earlier.columns.get(name) == Some(&*value)
        });
        self.is_partial |= self.columns.len() < before;
    }

    /// Adds the types that a record of version 0.2.0 proves: only a bytea's text is decoded.
    pub fn learn_types(&mut self, record: &StoredRecord) {
        let mut bytes = Vec::new();
        for (name, value) in &self.columns {
            if self.layout.index(name).is_none()
                && let Some(text) = value.as_str()
                && decode_bytea(text.as_bytes(), &mut bytes).is_some()
                && [record.payload.as_deref(), record.key.as_deref()].contains(&Some(&bytes[..]))
            {
                self.layout.columns.push((name.clone(), BYTEA));
            }
        }
    }

    pub fn has_values(&self) -> bool {
        !self.columns.is_empty()
    }

    pub fn is_partial(&self) -> bool {
        self.is_partial
    }

    /// Returns whether it has all that the stream had.
    pub fn is_whole(&self) -> bool {
        self.layout.table != 0 && self.columns.len() == self.layout.columns.len()
    }

    pub fn made_by(&self) -> Option<i64> {
        self.made_by
    }

    pub fn obstacle(&self) -> Option<&str> {
        self.obstacle.as_deref()
    }

    pub fn set_obstacle(&mut self, obstacle: Option<String>) {
        self.obstacle = obstacle;
    }

    /// Returns about how many bytes it has.
    pub fn weight(&self) -> usize {
        self.columns
            .values()
            .filter_map(Value::as_str)
            .map(str::len)
            .sum()
    }

    /// `ascii`: the database may have no character for what the values say.
    pub fn to_json(&self, ascii: bool) -> Value {
        let mut json = json!(self);
        if let Some(columns) = json.get_mut("columns").filter(|_| ascii) {
            *columns = as_ascii(columns.take());
        }
        json
    }

    /// Returns the row of a record with this value. `is_reread`: it was read from its table, and so
    /// has only the columns that were mapped.
    pub fn row_of_record(
        &self,
        mut value: Option<Bytes>,
        is_reread: bool,
    ) -> Result<KeptRow, String> {
        if self.columns.values().any(|it| it.get(IS_HEX).is_some()) {
            value = value.map(|bytes| bytea_text(&bytes));
        }
        let columns = self.columns.clone().into();
        self.row(
            Raw {
                columns,
                long: value,
            },
            is_reread,
        )
    }

    /// The same for the values in column `raw`.
    pub fn row(&self, raw: Raw, is_reread: bool) -> Result<KeptRow, String> {
        let (names, tuple) = raw.into_tuple()?;
        let has_dropped = self.unmapped.iter().any(|name| !names.contains(name));
        Ok(KeptRow {
            is_partial: self.is_partial || is_reread || has_dropped,
            layout: self.layout.clone(),
            names,
            tuple,
        })
    }
}

/// Returns what stands for a giant payload, if the record's value has all of it and nothing else.
fn giant_payload(mapping: &Mapping, form: Form, value: &[u8]) -> Option<Value> {
    let is_bare = matches!(mapping.format, Format::Raw | Format::Cloudevents);
    match form {
        _ if !is_bare || Content::Json.is_pruned(mapping) => None,
        Form::Gone => None,
        Form::Bytea => Some(json!({ IN_PAYLOAD: value.len(), IS_HEX: true })),
        _ => Some(json!({ IN_PAYLOAD: value.len() })),
    }
}

fn bytea_text(bytes: &[u8]) -> Bytes {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let mut text = Vec::with_capacity(2 + 2 * bytes.len());
    text.extend(b"\\x");
    for byte in bytes {
        text.push(DIGITS[usize::from(byte >> 4)]);
        text.push(DIGITS[usize::from(byte & 15)]);
    }
    text.into()
}

/// Returns the columns that these columns and paths read.
fn columns_behind<'a>(shape: &Shape, mapped: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let exists = |name: &str| shape.columns.iter().any(|column| column == name);
    if exists(own_messages::CONTENT) {
        return vec![own_messages::CONTENT];
    }
    mapped.map(|name| column_of(name, exists)).collect()
}

fn gives_address(shape: &Shape, index: usize) -> bool {
    let columns = columns_behind(shape, shape.mapping.address_columns());
    let name = shape.columns.get(index);
    name.is_some_and(|name| columns.contains(&name.as_str()))
}

/// Returns those of the stored `names` whose columns the mapping does not read.
fn unmapped(shape: &Shape, names: &[String]) -> Vec<String> {
    if emitted::is_message(names) {
        return Vec::new();
    }
    let order_by = shape.order_by.and_then(|field| shape.name(field));
    let mapped = columns_behind(shape, shape.mapping.all_columns().chain(order_by));
    let others = names
        .iter()
        .zip(&shape.columns)
        .filter(|(_, column)| !mapped.contains(&column.as_str()));
    others.map(|(name, _)| name.clone()).collect()
}
