//! OutboxRow → Record: topic, key, headers, timestamp, partition, value. The mapper's buffers are
//! used again for every row, so nothing is allocated once they have grown. Giant ones are given back.

use std::{io::Write as _, sync::Arc};

use jiff::Timestamp;

use super::{
    GIANT,
    cloudevents::{CONTENT_TYPE, CloudEvents, media_type},
    connect::{self, Converter},
    empty_parts::{EmptyPart, EmptyParts},
    envelope,
    giant::Converted,
    headers::Headers,
    mapping::{
        ColumnText, Encoding, Mapping, OCCURRED_AT, Role, WAL_POSITION, WALPOST_REPLAY,
        WALPOST_TIME,
    },
    payload::{Content, Payload, Tools, bytes, payload},
    row::{Origin, OutboxRow, Reread, Unmappable},
    schemas::{Schemas, cache::Cache, warnings::Warning},
    shape::{Field, TemplatePart},
    span::{Parent, Span},
    tracing_context,
};
use crate::core::record::{
    event_time::{EventTimes, millis},
    topic_template::{TOPIC_NAMES, is_valid_topic},
};
use crate::core::{
    record::{
        mapping::{Format, Placement},
        stored::{DEAD_LETTER, StoredRecord, put_headers},
    },
    wal::position::{PgTime, Position},
};

/// What librdkafka adds to a record's own bytes at most.
const OVERHEAD: usize = 36;

/// What goes to Kafka. `None` is a null key or a null value, not an empty one.
pub struct Record<'a> {
    pub topic: &'a str,
    pub key: Option<&'a [u8]>,
    pub headers: &'a mut Headers,
    /// Milliseconds since 1970; never 0, which the client library takes for "now".
    pub timestamp: i64,
    /// `None`: the partition that the key gives.
    pub partition: Option<i32>,
    pub payload: Option<&'a [u8]>,
}

impl Record<'_> {
    /// Counts the bytes of key and payload.
    pub fn key_and_payload_size(&self) -> usize {
        self.key.map_or(0, <[u8]>::len) + self.payload.map_or(0, <[u8]>::len)
    }

    /// Its bytes, as librdkafka compares them with "message.max.bytes".
    pub fn size(&self) -> usize {
        let length = |part: Option<&[u8]>| part.map_or(0, <[u8]>::len);
        let headers = self.headers.iter();
        let headers: usize = headers
            .map(|(name, value)| name.len() + length(value) + 4)
            .sum();
        length(self.key) + length(self.payload) + headers + OVERHEAD
    }
}

/// Gives a record the time of its sending; its own time goes into a header.
pub fn stamp(record: &mut Record<'_>, now: Timestamp) {
    add_own_time(record.headers, record.timestamp);
    record.timestamp = now.as_millisecond();
}

/// Puts the event's time into a header, for a record that gets another timestamp.
#[cold]
fn add_own_time(headers: &mut Headers, millis: i64) {
    let own = Timestamp::from_millisecond(millis).unwrap_or_default();
    // Writing to a Vec does not fail.
    let write = |to: &mut Vec<u8>| drop(write!(to, "{own}"));
    // With preset `debezium` a column may have given that header.
    if headers.get(OCCURRED_AT).is_none() {
        headers.insert_built_in(OCCURRED_AT, write);
    }
}

/// Makes records out of rows.
#[derive(Default)]
pub struct Mapper {
    topic: String,
    /// What the topic is made of, where an expression makes it.
    routed: String,
    empty_parts: EmptyParts,
    headers: Headers,
    event_times: EventTimes,
    key: Vec<u8>,
    payload: Vec<u8>,
    value: Vec<u8>,
    tools: Tools,
    cloudevents: CloudEvents,
    converter: Converter,
    dropped_headers: u64,
    records_spans: bool,
    /// Those that have ended since the last turn: at most one for each open row.
    spans: Vec<Span>,
}

impl Mapper {
    /// Returns a mapper that neither checks nor encodes payloads and keys.
    pub(super) fn without_schemas() -> Self {
        let mut mapper = Mapper::default();
        mapper.tools.schemas = Schemas::off();
        mapper
    }

    pub fn schemas(&self) -> &Cache {
        self.tools.schemas.cache()
    }

    pub fn schemas_mut(&mut self) -> &mut Cache {
        self.tools.schemas.cache_mut()
    }

    /// Returns the warnings about schemas that are new since the last call.
    pub fn take_schema_warnings(&mut self) -> Vec<Warning> {
        self.tools.schemas.take_warnings()
    }

    /// Returns the topics with an empty part that are new since the last call.
    pub fn take_empty_parts(&mut self) -> Vec<EmptyPart> {
        self.empty_parts.take()
    }

    /// The record of a row; one of the stream stands at `position`, one of the table has none.
    pub fn record<'a>(
        &'a mut self,
        row: &OutboxRow<'a>,
        origin: Origin,
        position: Position,
        committed_at: PgTime,
    ) -> Result<Record<'a>, Unmappable> {
        self.make(row, origin, position, committed_at, |buffer, tools| {
            payload(row, buffer, tools)
        })
    }

    /// The same of a row whose giant values were taken out.
    pub fn record_of_giant<'a>(
        &'a mut self,
        row: &OutboxRow<'a>,
        converted: &'a Converted,
        origin: Origin,
        position: Position,
        committed_at: PgTime,
    ) -> Result<Record<'a>, Unmappable> {
        let (payload, content) = match converted {
            Converted::Value(value, content) => (Some(&value[..]), Some(*content)),
            Converted::Tombstone => (None, None),
            Converted::Unused => return self.record(row, origin, position, committed_at),
            Converted::Unmappable(_, why) => return Err(why.clone()),
        };
        let record = self.around(row, content, origin, position, committed_at)?;
        Ok(Record { payload, ..record })
    }

    /// The record with an empty payload of this kind in the place of the row's.
    pub(super) fn around<'a>(
        &'a mut self,
        row: &OutboxRow<'a>,
        content: Option<Content>,
        origin: Origin,
        position: Position,
        committed_at: PgTime,
    ) -> Result<Record<'a>, Unmappable> {
        let bytes = b"";
        let empty = content.map(|content| Payload { bytes, content });
        self.make(row, origin, position, committed_at, |_, _| Ok(empty))
    }

    fn make<'a>(
        &'a mut self,
        row: &OutboxRow<'a>,
        origin: Origin,
        position: Position,
        committed_at: PgTime,
        payload: impl FnOnce(&'a mut Vec<u8>, &mut Tools) -> Result<Option<Payload<'a>>, Unmappable>,
    ) -> Result<Record<'a>, Unmappable> {
        let (shape, mapping) = (row.shape, &row.shape.mapping);
        if let Some(fault) = &shape.error {
            return Err(fault.clone());
        }
        self.render_topic(row)?;
        self.make_headers(row, origin, position)?;
        let partition = partition(row)?;
        let event_times = &mut self.event_times;
        let mut time = |field, name| event_times.of(row, field, name, committed_at);
        let occurred_at = time(shape.role(Role::OccurredAt), "role occurred_at")?;
        let timestamp = match mapping.timestamp {
            Some(_) => time(shape.timestamp, "timestamp_column")?,
            None => occurred_at,
        };
        // A later repeat has the row's time, so a consumer must get that with the first record too.
        let is_past = |at: &Timestamp| at.as_millisecond() <= committed_at.unix_millis();
        if let Some(ahead) = timestamp.filter(|at| !is_past(at)) {
            add_own_time(&mut self.headers, ahead.as_millisecond());
        }
        let timestamp = timestamp.filter(is_past);
        // A consumer would take the time of reading for the event's, and a late repeat for a new event.
        // The rows of a gap are recent.
        let is_repeat = matches!(origin, Origin::Table(reason) | Origin::TableDeadLetter(reason) if reason != Reread::Recover);
        if is_repeat && timestamp.is_none_or(|at| at.as_millisecond() <= 0) {
            let unknown = |to: &mut Vec<u8>| to.extend(b"unknown");
            self.headers.insert_built_in(WALPOST_TIME, unknown);
        }
        let timestamp = millis(timestamp, committed_at);
        let key = key(row, &mut self.key, &mut self.converter)?;
        let payload = payload(&mut self.payload, &mut self.tools)?;
        let headers = &mut self.headers;
        if mapping.names_content_type {
            name_content_type(mapping, payload.as_ref(), headers);
        }
        let happened_at = || {
            let recorded = Timestamp::from_millisecond(timestamp).unwrap_or(Timestamp::UNIX_EPOCH);
            occurred_at.filter(is_past).unwrap_or(recorded)
        };
        self.value.clear();
        // A NULL payload is a tombstone; a table without payloads has events all the same.
        let has_value = payload.is_some() || mapping.column(Role::Payload).is_none();
        let payload = match (mapping.format, payload) {
            (Format::Raw, payload) if mapping.value_encoding == Encoding::Text => {
                payload.map(|payload| payload.bytes)
            }
            // Otherwise Connect writes JSON's null, which deletes nothing.
            (Format::Raw | Format::DebeziumEnvelope, None) if mapping.tombstone_on_empty => None,
            (Format::Raw | Format::DebeziumEnvelope, payload) => {
                self.converter
                    .value(row, payload.as_ref(), &mut self.value)?;
                Some(&self.value[..])
            }
            (Format::Avro | Format::Protobuf | Format::JsonSchema, payload) => {
                let (topic, plain) = (&self.topic, (key, payload.map(|it| it.bytes)));
                let schemas = &mut self.tools.schemas;
                let (key, payload) = schemas.encode(row, topic, plain, &mut self.value)?;
                return Ok(Record {
                    topic,
                    key,
                    headers: &mut self.headers,
                    timestamp,
                    partition,
                    payload,
                });
            }
            (Format::Envelope, _) if !has_value => None,
            (Format::Envelope, payload) => {
                let (payload, value) = (payload.as_ref(), &mut self.value);
                envelope::write(row, payload, headers, happened_at(), value)?;
                Some(&self.value[..])
            }
            (Format::CloudeventsStructured, payload) if has_value => {
                let (event, value) = (&mut self.cloudevents, &mut self.value);
                event.structured(row, payload.as_ref(), happened_at(), headers, value)?;
                Some(&self.value[..])
            }
            // A structured event without data would be no tombstone.
            (Format::Cloudevents | Format::CloudeventsStructured, payload) => {
                let content = payload.as_ref().map(|payload| payload.content);
                self.cloudevents
                    .binary(row, content, happened_at(), headers)?;
                payload.map(|payload| payload.bytes)
            }
        };
        Ok(Record {
            topic: &self.topic,
            key,
            headers: &mut self.headers,
            timestamp,
            partition,
            payload,
        })
    }

    /// The record that a letter keeps, with the reason why it goes out once more.
    pub fn record_of_dead_letter<'a>(
        &'a mut self,
        stored: &'a StoredRecord,
        resend: bool,
    ) -> Record<'a> {
        let reason = if resend {
            Reread::Resend.name()
        } else {
            DEAD_LETTER
        };
        self.headers.clear();
        put_headers(&stored.headers, reason, !resend, &mut self.headers);
        Record {
            topic: &stored.topic,
            key: stored.key.as_deref(),
            headers: &mut self.headers,
            timestamp: stored.timestamp,
            partition: stored.partition,
            payload: stored.payload.as_deref(),
        }
    }

    /// Frees the buffers that a giant row has grown.
    pub fn shrink(&mut self) {
        for buffer in [&mut self.key, &mut self.payload, &mut self.value] {
            if buffer.capacity() > GIANT {
                self.converter.shrink();
                *buffer = Vec::new();
            }
        }
    }

    /// The row's key before a schema encodes it, also of a row that no record can be made of.
    pub fn key<'a>(&'a mut self, row: &OutboxRow<'a>) -> Result<Option<&'a [u8]>, Unmappable> {
        key(row, &mut self.key, &mut self.converter)
    }

    /// The name of the row's topic. Also of a row that no record can be made of, if it has the topic's
    /// columns.
    pub fn topic(&mut self, row: &OutboxRow<'_>) -> Result<&str, Unmappable> {
        self.render_topic(row)?;
        Ok(&self.topic)
    }

    /// Makes only the headers of a row, as far as that succeeds.
    pub fn headers(&mut self, row: &OutboxRow<'_>, origin: Origin, position: Position) -> &Headers {
        // They were counted when the row was mapped.
        let dropped = self.dropped_headers;
        let _ = self.make_headers(row, origin, position);
        self.dropped_headers = dropped;
        &self.headers
    }

    pub fn set_records_spans(&mut self, records_spans: bool) {
        self.records_spans = records_spans;
    }

    pub fn records_spans(&self) -> bool {
        self.records_spans
    }

    /// Returns whether the record that was made last gets a span.
    #[inline]
    pub fn is_sampled(&self) -> bool {
        self.records_spans && Parent::of(&self.headers).is_some()
    }

    pub fn push_span(&mut self, span: Span) {
        self.spans.push(span);
    }

    pub fn take_spans(&mut self) -> Vec<Span> {
        std::mem::take(&mut self.spans)
    }

    /// Those of roles, of walpost's own knowledge, of additional columns, constant ones, and the JSON column's.
    fn make_headers(
        &mut self,
        row: &OutboxRow<'_>,
        origin: Origin,
        position: Position,
    ) -> Result<(), Unmappable> {
        let (shape, mapping) = (row.shape, &row.shape.mapping);
        let headers = &mut self.headers;
        let nulls = mapping.sends_null_headers();
        let is_connect = mapping.column_text == ColumnText::Connect;
        headers.clear();
        for (role, name) in mapping.headers() {
            if let Some(field) = shape.role(*role) {
                match row.column(field.index)? {
                    Some(value) if is_connect => connect::header(row, field, name, value, headers),
                    None if !nulls => {}
                    value => headers.push_entry(name, value),
                }
            }
        }
        if mapping.includes_position() && matches!(origin, Origin::Stream | Origin::DeadLetter) {
            headers.push_with(
                |to| to.extend_from_slice(WAL_POSITION.as_bytes()),
                |to| position.append_to(to),
            );
        }
        match origin {
            Origin::Stream => {}
            Origin::DeadLetter | Origin::TableDeadLetter(_) => {
                headers.push(WALPOST_REPLAY, DEAD_LETTER.as_bytes())
            }
            Origin::Table(reread) => headers.push(WALPOST_REPLAY, reread.name().as_bytes()),
        }
        headers.end_built_in();
        for (one, field) in mapping.additional.iter().zip(&shape.additional) {
            if let Some(field) = *field
                && one.placement == Placement::Header
            {
                let name = one.name_of(field);
                match row.column(field.index)? {
                    Some(value) if is_connect => connect::header(row, field, name, value, headers),
                    None if !nulls => {}
                    value => headers.push_entry(name, value),
                }
            }
        }
        for (name, value) in &mapping.constant_headers {
            headers.push(name, value.as_bytes());
        }
        if let Some(context) = row.field(shape.tracing)? {
            let context = std::str::from_utf8(context).map_err(|_| {
                Unmappable::new("tracing_context", "the tracing column's text is not UTF-8")
            })?;
            let is_taken = |name: &[u8]| mapping.is_built_in(name) || mapping.adds_header(name);
            self.dropped_headers += tracing_context::spread(context, headers, is_taken);
        }
        if let Some(json) = row.role(Role::Headers)? {
            let is_taken = |name: &[u8]| {
                let is_traced = shape.tracing.is_some() && tracing_context::NAMES.contains(&name);
                mapping.is_built_in(name) || mapping.adds_header(name) || is_traced
            };
            self.dropped_headers += headers.spread(json, is_taken)?;
        }
        Ok(())
    }

    fn render_topic(&mut self, row: &OutboxRow<'_>) -> Result<(), Unmappable> {
        self.topic.clear();
        if let Some(fault) = &row.shape.error
            && row.shape.topic.len() < row.shape.mapping.route.template.parts().len()
        {
            return Err(fault.clone());
        }
        let rewrite = row.shape.mapping.route.rewrite.as_ref();
        let to = match rewrite {
            None => &mut self.topic,
            Some(_) => {
                self.routed.clear();
                &mut self.routed
            }
        };
        // The column before, and where its text begins.
        let mut before: Option<(&str, usize)> = None;
        let mut empty_column = None;
        for (index, part) in row.shape.topic.iter().enumerate() {
            match part {
                TemplatePart::Literal(text) => {
                    let end = to.len();
                    to.push_str(text);
                    let Some((name, start)) = before.take() else {
                        continue;
                    };
                    let mut rest = row.shape.topic[index..].iter();
                    let is_between = rest.any(|part| matches!(part, TemplatePart::Column { .. }));
                    if is_between && to[start..].find(text) != Some(end - start) {
                        let text = format!(
                            "column {name} contains {text:?}, which separates it from the next column in the topic's name: the event could go to a \
                             topic of another {name}"
                        );
                        return Err(Unmappable::new("topic_ambiguous", text));
                    }
                }
                TemplatePart::Column { field, name } => {
                    let text = row.column(field.index)?.ok_or_else(|| {
                        let text = format!("column {name} is NULL, but part of the topic's name");
                        Unmappable::new("topic_null", text)
                    })?;
                    let text = std::str::from_utf8(text).map_err(|_| {
                        let text =
                            format!("column {name} is not UTF-8, but part of the topic's name");
                        Unmappable::new("topic_invalid", text)
                    })?;
                    before = Some((name, to.len()));
                    // Type char(n) fills its values with blanks.
                    let text = text.trim_end_matches(' ');
                    if text.is_empty() {
                        empty_column = Some(name);
                    }
                    to.push_str(text);
                }
            }
        }
        if let Some(rewrite) = rewrite {
            rewrite.append(&self.routed, &mut self.topic);
        }
        if is_valid_topic(&self.topic) {
            if let Some(column) = empty_column {
                let table = &row.shape.mapping.table;
                self.empty_parts.note(table, column, &self.topic);
            }
            return Ok(());
        }
        let text = format!(
            "{:?} is not a valid topic name: use {TOPIC_NAMES}",
            self.topic
        );
        Err(Unmappable {
            summary: Some("the topic name built from this row is invalid".into()),
            ..Unmappable::new("topic_invalid", text)
        })
    }

    /// Rows since the last call whose time lay ahead of their commit, and the table of one of them.
    pub fn take_times_ahead(&mut self) -> Option<(u64, Arc<Mapping>)> {
        self.event_times.take_ahead()
    }

    /// Entries of the JSON column that were dropped for their built-in name, since the last call.
    pub fn take_dropped_headers(&mut self) -> u64 {
        std::mem::take(&mut self.dropped_headers)
    }
}

/// Adds header `content-type`, unless the event has its own, or its format adds one.
#[inline(never)]
fn name_content_type(mapping: &Mapping, payload: Option<&Payload<'_>>, headers: &mut Headers) {
    let content = match (mapping.format, mapping.value_encoding) {
        _ if mapping.is_cloudevents() || headers.get(CONTENT_TYPE).is_some() => None,
        (Format::Raw, Encoding::Text) => payload.map(|payload| payload.content),
        (format, _) if format.is_registered() => payload.map(|_| Content::Bytes),
        _ => Some(Content::Json),
    };
    if let Some(content) = content {
        headers.push(CONTENT_TYPE, media_type(content).as_bytes());
    }
}

fn key<'a>(
    row: &OutboxRow<'a>,
    buffer: &'a mut Vec<u8>,
    converter: &mut Converter,
) -> Result<Option<&'a [u8]>, Unmappable> {
    let Some(field) = row.shape.key else {
        return Ok(None);
    };
    if row.shape.reworks_key {
        return reworked_key(row, field, buffer, converter);
    }
    match row.stored(field.index)? {
        Some(text) if bytes(text, field, "key", buffer)? => Ok(Some(buffer)),
        text => Ok(text),
    }
}

/// The key of a path, or in one of Connect's forms.
#[cold]
fn reworked_key<'a>(
    row: &OutboxRow<'_>,
    field: Field,
    buffer: &'a mut Vec<u8>,
    converter: &mut Converter,
) -> Result<Option<&'a [u8]>, Unmappable> {
    let mapping = &row.shape.mapping;
    buffer.clear();
    if mapping.key_encoding != Encoding::Text {
        converter.key(row, field, buffer)?;
        return Ok(Some(buffer));
    }
    let Some(text) = row.column(field.index)? else {
        return Ok(None);
    };
    if !bytes(text, field, "key", buffer)? {
        buffer.clear();
        match mapping.column_text {
            ColumnText::Postgres => buffer.extend(text),
            ColumnText::Connect => connect::text(row, field, text, buffer),
        }
    }
    Ok(Some(buffer))
}

/// The number that a column gives; whether the topic has such a partition, the producer says.
pub fn partition(row: &OutboxRow<'_>) -> Result<Option<i32>, Unmappable> {
    let mapping = &row.shape.mapping;
    let mut columns = mapping.additional.iter().zip(&row.shape.additional);
    let Some((one, field)) = columns.find(|(one, _)| one.placement == Placement::Partition) else {
        return Ok(None);
    };
    let Some(text) = row.field(*field)? else {
        return Ok(None);
    };
    let text = std::str::from_utf8(text).unwrap_or_default();
    match text.parse() {
        Ok(number @ 0..) => Ok(Some(number)),
        Ok(_) | Err(_) => {
            let text = format!(
                "column {} sets the partition, but its value is not a number from 0 to {}",
                one.column,
                i32::MAX
            );
            Err(Unmappable::new("partition_invalid", text))
        }
    }
}
