//! CloudEvents 1.0: the attributes of an event, as headers (binary mode) or with its data in one JSON
//! object (structured mode).
//! <https://github.com/cloudevents/spec/blob/v1.0.2/cloudevents/bindings/kafka-protocol-binding.md>

use std::fmt::Write as _;

use jiff::Timestamp;
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};

use super::{
    event_time::parse,
    headers::Headers,
    json::{self, Object},
    mapping::Role,
    payload::{Content, Payload},
    row::{OutboxRow, Unmappable},
    shape::TemplatePart,
};
use crate::base::uri::RESERVED;
use crate::core::record::column_types::Form;
use crate::core::record::mapping::Placement;

/// What no URI has anywhere.
const OUTSIDE: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'<')
    .add(b'>')
    .add(b'\\')
    .add(b'^')
    .add(b'`')
    .add(b'{')
    .add(b'|')
    .add(b'}');

pub(super) const CONTENT_TYPE: &str = "content-type";
/// An additional column may say it better than the payload's type. In binary mode it is the header above.
const DATA_CONTENT_TYPE: &str = "datacontenttype";
const STRUCTURED: &str = "application/cloudevents+json; charset=UTF-8";

/// What the data is, as a media type.
pub(super) fn media_type(content: Content) -> &'static str {
    match content {
        Content::Json => "application/json",
        Content::Text => "text/plain; charset=UTF-8",
        Content::Bytes => "application/octet-stream",
    }
}

/// Buffers that are used again for every event.
#[derive(Default)]
pub struct CloudEvents {
    attributes: Headers,
    text: String,
}

impl CloudEvents {
    /// Adds the attributes to the record's headers; the value is the data itself. Without data the
    /// record is a tombstone, which only this mode has.
    pub fn binary(
        &mut self,
        row: &OutboxRow<'_>,
        content: Option<Content>,
        happened_at: Timestamp,
        headers: &mut Headers,
    ) -> Result<(), Unmappable> {
        self.collect(row, happened_at, headers)?;
        let is_included = |(name, _): &(&[u8], _)| *name != DATA_CONTENT_TYPE.as_bytes();
        for (name, value) in self.attributes.iter().filter(is_included) {
            let value = value.unwrap_or_default();
            // The binding wants UTF-8 of each header.
            json::utf8(value, std::str::from_utf8(name).unwrap_or_default())?;
            headers.push_with(
                |to| {
                    to.extend(b"ce_");
                    to.extend(name);
                },
                |to| to.extend(value),
            );
        }
        if let Some(content) = content {
            let own = self.attributes.get(DATA_CONTENT_TYPE);
            headers.push(CONTENT_TYPE, own.unwrap_or(media_type(content).as_bytes()));
        }
        Ok(())
    }

    /// Appends the event as one JSON object, with or without data, and adds the header that says so.
    pub fn structured(
        &mut self,
        row: &OutboxRow<'_>,
        payload: Option<&Payload<'_>>,
        happened_at: Timestamp,
        headers: &mut Headers,
        to: &mut Vec<u8>,
    ) -> Result<(), Unmappable> {
        self.collect(row, happened_at, headers)?;
        let mut event = Object::new(to);
        for (name, value) in self.attributes.iter() {
            let name = std::str::from_utf8(name).unwrap_or_default();
            json::string(event.key(name), value.unwrap_or_default(), name)?;
        }
        if let Some(payload) = payload {
            if self.attributes.get(DATA_CONTENT_TYPE).is_none() {
                json::text(event.key(DATA_CONTENT_TYPE), media_type(payload.content));
            }
            payload.write_json(event.key(match payload.content {
                Content::Json | Content::Text => "data",
                Content::Bytes => "data_base64",
            }))?;
        }
        event.end();
        headers.push(CONTENT_TYPE, STRUCTURED.as_bytes());
        Ok(())
    }

    /// Every attribute but the data's type.
    fn collect(
        &mut self,
        row: &OutboxRow<'_>,
        happened_at: Timestamp,
        headers: &Headers,
    ) -> Result<(), Unmappable> {
        let (shape, mapping) = (row.shape, &row.shape.mapping);
        let attributes = &mut self.attributes;
        attributes.clear();
        attributes.push("specversion", b"1.0");
        attributes.push("id", needed(row, Role::EventId)?);
        self.text.clear();
        source(row, &mut self.text)?;
        attributes.push("source", self.text.as_bytes());
        attributes.push("type", needed(row, Role::EventType)?);
        if let Some(subject) = row.role(Role::AggregateId)?.filter(|s| !s.is_empty()) {
            attributes.push("subject", subject);
        }
        self.text.clear();
        // Writing to a String cannot fail.
        let _ = write!(self.text, "{happened_at}");
        attributes.push("time", self.text.as_bytes());
        for name in ["traceparent", "tracestate"] {
            if let Some(value) = headers.get(name) {
                attributes.push(name, value);
            }
        }
        for (one, field) in mapping.additional.iter().zip(&shape.additional) {
            if let Some(field) = field
                && one.placement == Placement::Envelope
                && let Some(value) = row.text(*field)?
            {
                self.text.clear();
                let value = match field.form() {
                    Form::Boolean => json::boolean(value).as_bytes(),
                    Form::Time if write_time(value, &mut self.text) => self.text.as_bytes(),
                    _ => value,
                };
                attributes.push(one.name_of(*field), value);
            }
        }
        Ok(())
    }
}

/// As the specification writes times. `false`: it is none, such as infinity.
fn write_time(text: &[u8], to: &mut String) -> bool {
    let event_time = std::str::from_utf8(text).ok().and_then(parse);
    event_time.is_some_and(|event_time| write!(to, "{event_time}").is_ok())
}

/// The text of a role that an event cannot be without.
fn needed<'a>(row: &'a OutboxRow<'_>, role: Role) -> Result<&'a [u8], Unmappable> {
    let value = row.role(role)?.filter(|value| !value.is_empty());
    value.ok_or_else(|| {
        let column = row.shape.mapping.column(role).unwrap_or(role.name());
        let text = format!("column {column} is NULL or empty, but a CloudEvent needs it");
        Unmappable::new("cloudevent_incomplete", text)
    })
}

/// A column's text in it is made fit for a URI; one that is all of it may be a whole URI.
fn source(row: &OutboxRow<'_>, to: &mut String) -> Result<(), Unmappable> {
    let unfit = match row.shape.source.len() {
        1 => OUTSIDE,
        _ => RESERVED,
    };
    for part in &row.shape.source {
        match part {
            TemplatePart::Literal(text) => to.push_str(text),
            TemplatePart::Column { field, name } => {
                let text = row.text(*field)?.ok_or_else(|| {
                    let text =
                        format!("column {name} is NULL, but part of the CloudEvent's source");
                    Unmappable::new("cloudevent_incomplete", text)
                })?;
                to.extend(percent_encode(text, unfit));
            }
        }
    }
    match to.is_empty() {
        true => Err(Unmappable::new(
            "cloudevent_incomplete",
            "the CloudEvent's source is empty",
        )),
        false => Ok(()),
    }
}
