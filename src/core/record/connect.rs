//! Keys and values as Kafka Connect's `JsonConverter` writes what Debezium's outbox event router gives it.

pub mod column;
mod expansion;
mod java;
mod value;

use self::{column::Column, expansion::Expansion, value::Style};
use super::{
    GIANT,
    column_types::Form,
    headers::Headers,
    json,
    mapping::{Encoding, Format, Placement, Role},
    payload::{Content, Payload},
    row::{OutboxRow, Unmappable},
    shape::{Field, TemplatePart},
};

/// Buffers that are used again for every record.
#[derive(Default)]
pub struct Converter {
    schema: Vec<u8>,
    value: Vec<u8>,
    name: String,
    expansion: Expansion,
}

impl Converter {
    /// Appends the key in a JSON encoding. NULL is JSON's null.
    pub fn key(
        &mut self,
        row: &OutboxRow<'_>,
        field: Field,
        to: &mut Vec<u8>,
    ) -> Result<(), Unmappable> {
        self.clear();
        let encoding = row.shape.mapping.key_encoding;
        self.column(row, field, encoding)?;
        self.finish(encoding, to);
        Ok(())
    }

    /// Appends the value: the payload, or the router's envelope around it.
    pub fn value(
        &mut self,
        row: &OutboxRow<'_>,
        payload: Option<&Payload<'_>>,
        to: &mut Vec<u8>,
    ) -> Result<(), Unmappable> {
        self.clear();
        let mut name = std::mem::take(&mut self.name);
        schema_name(row, &mut name)?;
        match row.shape.mapping.format {
            Format::DebeziumEnvelope => self.envelope(row, payload, &name)?,
            _ => self.payload(row, payload, Some(&*name).filter(|name| !name.is_empty()))?,
        }
        self.name = name;
        self.finish(row.shape.mapping.value_encoding, to);
        Ok(())
    }

    /// Frees the buffers that a giant row has grown.
    pub fn shrink(&mut self) {
        if self.value.capacity().max(self.schema.capacity()) > GIANT {
            *self = Converter::default();
        }
    }

    fn clear(&mut self) {
        self.schema.clear();
        self.value.clear();
    }

    /// Until here a schema lacks its closing brace, so that a struct can add the name of its field.
    fn finish(&self, encoding: Encoding, to: &mut Vec<u8>) {
        let (schema, value) = (&self.schema[..], &self.value[..]);
        match encoding {
            Encoding::JsonWithSchema => {
                let parts: [&[u8]; 5] = [b"{\"schema\":", schema, b"},\"payload\":", value, b"}"];
                parts.into_iter().for_each(|part| to.extend(part));
            }
            Encoding::Json | Encoding::Text => to.extend(value),
        }
    }

    fn envelope(
        &mut self,
        row: &OutboxRow<'_>,
        payload: Option<&Payload<'_>>,
        name: &str,
    ) -> Result<(), Unmappable> {
        let (shape, mapping) = (row.shape, &row.shape.mapping);
        self.schema.extend(br#"{"type":"struct","fields":["#);
        self.value.extend(br#"{"payload":"#);
        self.payload(row, payload, None)?;
        self.schema.extend(br#","field":"payload"}"#);
        for (one, field) in mapping.additional.iter().zip(&shape.additional) {
            if let Some(field) = *field
                && one.placement == Placement::Envelope
            {
                self.schema.push(b',');
                self.value.push(b',');
                java::string(&mut self.value, one.name_of(field));
                self.value.push(b':');
                self.column(row, field, mapping.value_encoding)?;
                self.schema.extend(br#","field":"#);
                java::string(&mut self.schema, one.name_of(field));
                self.schema.push(b'}');
            }
        }
        self.value.push(b'}');
        self.schema.extend(br#"],"optional":false,"name":"#);
        java::string(&mut self.schema, name);
        Ok(())
    }

    /// `name`: instead of its schema's own.
    fn payload(
        &mut self,
        row: &OutboxRow<'_>,
        payload: Option<&Payload<'_>>,
        name: Option<&str>,
    ) -> Result<(), Unmappable> {
        let (shape, mapping) = (row.shape, &row.shape.mapping);
        let field = shape.role(Role::Payload).expect("the encoding needs one");
        let (column, encoding) = (shape.connect_column(field), mapping.value_encoding);
        match payload {
            Some(Payload {
                bytes,
                content: Content::Bytes,
            }) => json::base64(&mut self.value, bytes),
            None => self.value.extend(b"null"),
            Some(Payload { bytes, content }) => {
                let text = json::utf8(bytes, "payload")?;
                // The router expands objects only, and sends all else as the text that it was.
                let is_expanded = has_json_type(row, field)
                    || (mapping.expand_json && *content == Content::Json && text.starts_with('{'));
                if is_expanded && self.expand(row, text, column, name, encoding) {
                    return Ok(());
                }
                column.write(text, Style::Json, &mut self.value);
            }
        }
        self.schema_of(column, name, encoding);
        Ok(())
    }

    fn column(
        &mut self,
        row: &OutboxRow<'_>,
        field: Field,
        encoding: Encoding,
    ) -> Result<(), Unmappable> {
        let column = row.shape.connect_column(field);
        match row.text(field)? {
            None => self.value.extend(b"null"),
            Some(bytes) if field.form() == Form::Bytes => json::base64(&mut self.value, bytes),
            Some(text) => {
                let text = json::utf8(text, &column.name)?;
                if has_json_type(row, field) && self.expand(row, text, column, None, encoding) {
                    return Ok(());
                }
                column.write(text, Style::Json, &mut self.value);
            }
        }
        self.schema_of(column, None, encoding);
        Ok(())
    }

    fn schema_of(&mut self, column: &Column, name: Option<&str>, encoding: Encoding) {
        if encoding == Encoding::JsonWithSchema {
            column.open_schema(name, &mut self.schema);
        }
    }

    /// `false`: Connect has no type for this JSON, and nothing was written.
    fn expand(
        &mut self,
        row: &OutboxRow<'_>,
        json: &str,
        column: &Column,
        name: Option<&str>,
        encoding: Encoding,
    ) -> bool {
        let before = (self.schema.len(), self.value.len());
        let (expansion, schema) = (&mut self.expansion, &mut self.schema);
        let is_done = expansion
            .read(json, !row.shape.mapping.drop_nulls)
            .is_some()
            && expansion.write(json, &mut self.value).is_some()
            && (encoding != Encoding::JsonWithSchema
                || (expansion.open_schema(json, &column.name, name, schema)).is_some());
        if !is_done {
            self.schema.truncate(before.0);
            self.value.truncate(before.1);
        }
        is_done
    }
}

/// A value from inside JSON that is no string there is none in the record either.
fn has_json_type(row: &OutboxRow<'_>, field: Field) -> bool {
    field.is_json_path() && row.form(field) != Form::Text
}

fn schema_name(row: &OutboxRow<'_>, to: &mut String) -> Result<(), Unmappable> {
    to.clear();
    for part in &row.shape.schema_name {
        to.push_str(match part {
            TemplatePart::Literal(text) => text,
            // As Java joins a null to a text.
            TemplatePart::Column { field, name } => {
                json::utf8(row.text(*field)?.unwrap_or(b"null"), name)?
            }
        });
    }
    Ok(())
}

/// Appends Connect's text of a column's value, as its `SimpleHeaderConverter` writes it.
pub fn text(row: &OutboxRow<'_>, field: Field, value: &[u8], to: &mut Vec<u8>) {
    match std::str::from_utf8(value) {
        Ok(text) if field.form() != Form::Bytes => {
            row.shape
                .connect_column(field)
                .write(text, Style::Header, to);
        }
        _ => to.extend(value),
    }
}

/// Adds a header with Connect's text of a column.
#[cold]
pub fn header(row: &OutboxRow<'_>, field: Field, name: &str, value: &[u8], headers: &mut Headers) {
    headers.push_with(
        |to| to.extend(name.as_bytes()),
        |to| text(row, field, value, to),
    );
}
