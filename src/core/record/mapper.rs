//! Makes a record from an outbox row: its topic, headers, partition, timestamp, key and value.
//!
//! `Mapper::build` has these steps from top to bottom. The row's *shape* says where each value is,
//! and carries the *mapping*, which is the configuration of the row's table. In the *plain* record,
//! the value is the payload column's own bytes. `formats.rs` makes all other values.
//!
//! The mapper reuses its buffers for every row, so it allocates nothing once they have grown. A
//! [`Record`] borrows from those buffers and from the row, and is valid until the next call.
//!
//! Two rare kinds of record have an entry point of their own:
//!
//! - A *giant* value, of more than 1 MiB, is taken out of its row and converted on another thread.
//! - A *dead letter* is an event that could not be delivered, and was stored to be sent later.

use std::{io::Write as _, sync::Arc};

use jiff::Timestamp;

use super::{
    GIANT,
    empty_parts::EmptyPart,
    event_time::{EventTimes, millis},
    formats::{self, Formats, PlainParts},
    giant::Converted,
    headers::Headers,
    mapping::{Mapping, OCCURRED_AT, Placement, Role, WALPOST_TIME},
    payload::{
        Content, Payload, Tools as PayloadTools, bytes as decode_if_bytea, payload as read_payload,
    },
    row::{Origin, OutboxRow, Reread, Unmappable},
    row_headers,
    schemas::{Schemas, cache::Cache, warnings::Warning},
    span::{Parent, Span},
    stored::{DEAD_LETTER, StoredRecord, put_headers},
    topic_name::TopicRenderer,
};
use crate::core::wal::position::{PgTime, Position};

/// The most bytes that librdkafka adds to a record's key, value and headers.
const RECORD_OVERHEAD: usize = 36;

/// The bytes that are counted for each header besides its name and value.
const HEADER_OVERHEAD: usize = 4;

/// What is sent to the broker.
pub struct Record<'a> {
    pub topic: &'a str,
    /// `None` is a null key, which differs from an empty one.
    pub key: Option<&'a [u8]>,
    pub headers: &'a mut Headers,
    /// Milliseconds since 1970. It is never 0, which librdkafka takes for the current time.
    pub timestamp: i64,
    /// `None` lets the key decide the partition.
    pub partition: Option<i32>,
    /// The record's value. `None` is a tombstone.
    pub payload: Option<&'a [u8]>,
}

impl Record<'_> {
    pub fn key_and_payload_size(&self) -> usize {
        self.key.map_or(0, <[u8]>::len) + self.payload.map_or(0, <[u8]>::len)
    }

    /// Returns the size in bytes that librdkafka compares with `message.max.bytes`.
    pub fn size(&self) -> usize {
        let headers = self.headers.iter();
        let headers: usize = headers
            .map(|(name, value)| name.len() + value.map_or(0, <[u8]>::len) + HEADER_OVERHEAD)
            .sum();
        self.key_and_payload_size() + headers + RECORD_OVERHEAD
    }
}

/// Makes records from rows. It also collects what it notices on the way, for logs, metrics and
/// traces. The `take_` methods hand that over.
#[derive(Default)]
pub struct Mapper {
    topic: TopicRenderer,
    headers: Headers,
    /// The value of header `wal_timeline`. The records of the first timeline do not have it.
    timeline: Option<String>,
    event_times: EventTimes,
    /// Holds a key that had to be decoded or encoded. Other keys are borrowed from the row.
    key: Vec<u8>,
    /// Holds a payload that had to be decoded or rewritten. Other payloads are borrowed from the row.
    payload: Vec<u8>,
    payload_tools: PayloadTools,
    /// Holds a value that `formats` has made from the payload.
    value: Vec<u8>,
    formats: Formats,
    dropped_headers: u64,
    /// OpenTelemetry spans are exported for the records whose trace context asks for one.
    records_spans: bool,
    /// The spans that have ended since `take_spans` was last called.
    spans: Vec<Span>,
}

/// Where `Mapper::build` gets the payload.
#[derive(Clone, Copy)]
enum PayloadSource {
    Row,
    /// The payload is giant, so the caller supplies it later. Until then an empty payload with this
    /// kind of content stands for it. `None` stands for NULL.
    Placeholder(Option<Content>),
}

impl Mapper {
    /// Makes the record of a row. `position` is the row's place in the WAL, and is ignored if the row
    /// was selected from its table.
    pub fn record<'a>(
        &'a mut self,
        row: &OutboxRow<'a>,
        origin: Origin,
        position: Position,
        committed_at: PgTime,
    ) -> Result<Record<'a>, Unmappable> {
        self.build(row, PayloadSource::Row, origin, position, committed_at)
    }

    // Each of the two callers gets its own copy, so that a plain row pays nothing for the other.
    #[inline(always)]
    fn build<'a>(
        &'a mut self,
        row: &OutboxRow<'a>,
        payload_source: PayloadSource,
        origin: Origin,
        position: Position,
        committed_at: PgTime,
    ) -> Result<Record<'a>, Unmappable> {
        if let Some(error) = &row.shape.error {
            return Err(error.clone());
        }
        let mapping = &row.shape.mapping;
        let headers = &mut self.headers;

        let topic = self.topic.render(row)?;
        let timeline = self.timeline.as_deref();
        row_headers::write(
            row,
            origin,
            position,
            timeline,
            headers,
            &mut self.dropped_headers,
        )?;
        let partition = partition(row)?;
        let times = read_times(row, origin, committed_at, &mut self.event_times, headers)?;
        let key = read_key(row, &mut self.key, &mut self.formats)?;
        let payload = match payload_source {
            PayloadSource::Row => read_payload(row, &mut self.payload, &mut self.payload_tools)?,
            PayloadSource::Placeholder(content) => content.map(empty_payload),
        };
        if mapping.names_content_type {
            formats::add_content_type(mapping, payload.as_ref(), headers);
        }

        let (key, value) = if formats::is_plain(mapping) {
            (key, payload.map(|payload| payload.bytes))
        } else {
            let plain = PlainParts {
                topic,
                key,
                payload,
                event_time: times.event_time(committed_at),
            };
            let schemas = &mut self.payload_tools.schemas;
            self.formats
                .encode(row, plain, headers, schemas, &mut self.value)?
        };
        Ok(Record {
            topic,
            key,
            headers,
            timestamp: times.timestamp,
            partition,
            payload: value,
        })
    }

    /// Makes the record of a row whose giant values were taken out. `converted` is what became of them.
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
            Converted::Unmappable(_, error) => return Err(error.clone()),
        };
        let record = self.record_with_placeholder(row, content, origin, position, committed_at)?;
        Ok(Record { payload, ..record })
    }

    /// Makes the record that the row would have if its payload were empty, with this kind of
    /// `content`. If `content` is `None`, the payload counts as NULL.
    pub(super) fn record_with_placeholder<'a>(
        &'a mut self,
        row: &OutboxRow<'a>,
        content: Option<Content>,
        origin: Origin,
        position: Position,
        committed_at: PgTime,
    ) -> Result<Record<'a>, Unmappable> {
        let placeholder = PayloadSource::Placeholder(content);
        self.build(row, placeholder, origin, position, committed_at)
    }

    /// Returns the record that a dead letter has stored, with the header `walpost_replay` that says
    /// why it is sent again. If an operator has asked for a `resend`, it has no WAL position.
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
        let with_position = !resend;
        self.headers.clear();
        let timeline = self.timeline.as_deref();
        put_headers(
            &stored.headers,
            reason,
            with_position,
            timeline,
            &mut self.headers,
        );
        Record {
            topic: &stored.topic,
            key: stored.key.as_deref(),
            headers: &mut self.headers,
            timestamp: stored.timestamp,
            partition: stored.partition,
            payload: stored.payload.as_deref(),
        }
    }

    /// Returns only the row's topic. That may succeed even if the whole record cannot be made.
    pub fn topic(&mut self, row: &OutboxRow<'_>) -> Result<&str, Unmappable> {
        self.topic.render(row)
    }

    /// Returns only the row's key, before a registry's schema encodes it. That may succeed even if the
    /// whole record cannot be made.
    pub fn key<'a>(&'a mut self, row: &OutboxRow<'a>) -> Result<Option<&'a [u8]>, Unmappable> {
        read_key(row, &mut self.key, &mut self.formats)
    }

    /// Returns only the row's headers, up to the first one that fails.
    pub fn headers(&mut self, row: &OutboxRow<'_>, origin: Origin, position: Position) -> &Headers {
        // The dropped headers were counted when the row's record was made.
        let mut dropped = 0;
        let timeline = self.timeline.as_deref();
        let _ = row_headers::write(
            row,
            origin,
            position,
            timeline,
            &mut self.headers,
            &mut dropped,
        );
        &self.headers
    }

    /// Frees the buffers that a giant value has grown.
    pub fn shrink(&mut self) {
        for buffer in [&mut self.key, &mut self.payload, &mut self.value] {
            if buffer.capacity() > GIANT {
                self.formats.shrink();
                *buffer = Vec::new();
            }
        }
    }

    /// Returns a mapper that neither validates nor encodes with schemas, and so needs none loaded.
    pub(super) fn without_schemas() -> Self {
        let mut mapper = Mapper::default();
        mapper.payload_tools.schemas = Schemas::off();
        mapper
    }

    /// Returns the schemas that were loaded from the registry or from files.
    pub fn schemas(&self) -> &Cache {
        self.payload_tools.schemas.cache()
    }

    pub fn schemas_mut(&mut self) -> &mut Cache {
        self.payload_tools.schemas.cache_mut()
    }

    /// Sets the timeline of the server from which rows and dead letters are read. After a promotion the
    /// same positions name other commits, so a position needs its timeline.
    pub fn set_timeline(&mut self, timeline: u32) {
        self.timeline = (timeline > 1).then(|| timeline.to_string());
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

    /// Returns the warnings about schemas that are new since the last call.
    pub fn take_schema_warnings(&mut self) -> Vec<Warning> {
        self.payload_tools.schemas.take_warnings()
    }

    /// Returns the topics that are new since the last call, and got an empty column into their names.
    pub fn take_empty_parts(&mut self) -> Vec<EmptyPart> {
        self.topic.take_empty_parts()
    }

    /// Returns how many rows since the last call had a time well after their commit, and the mapping
    /// of one of them.
    pub fn take_times_ahead(&mut self) -> Option<(u64, Arc<Mapping>)> {
        self.event_times.take_ahead()
    }

    /// Returns how many of the application's headers were dropped since the last call, because their
    /// names are reserved.
    pub fn take_dropped_headers(&mut self) -> u64 {
        std::mem::take(&mut self.dropped_headers)
    }
}

/// Returns the partition that a column of the row chooses, if the mapping has such a column. Only the
/// producer can check that the topic has this partition.
#[inline]
pub fn partition(row: &OutboxRow<'_>) -> Result<Option<i32>, Unmappable> {
    let mapping = &row.shape.mapping;
    let mut additional = mapping.additional.iter().zip(&row.shape.additional);
    let Some((entry, field)) = additional.find(|(it, _)| it.placement == Placement::Partition)
    else {
        return Ok(None);
    };
    let Some(text) = row.optional_text(*field)? else {
        return Ok(None);
    };
    match std::str::from_utf8(text).unwrap_or_default().parse() {
        Ok(number @ 0..) => Ok(Some(number)),
        Ok(_) | Err(_) => {
            let text = format!(
                "column {} sets the partition, but its value is not a number from 0 to {}",
                entry.column,
                i32::MAX
            );
            Err(Unmappable::new("partition_invalid", text))
        }
    }
}

/// Returns the row's key: the text of its column, or the bytes of a `bytea`, decoded into `buffer`.
#[inline(always)]
fn read_key<'a>(
    row: &OutboxRow<'a>,
    buffer: &'a mut Vec<u8>,
    formats: &mut Formats,
) -> Result<Option<&'a [u8]>, Unmappable> {
    let Some(field) = row.shape.key else {
        return Ok(None);
    };
    if row.shape.reworks_key {
        return formats.rework_key(row, field, buffer);
    }
    let Some(text) = row.column_text(field)? else {
        return Ok(None);
    };
    let is_decoded = decode_if_bytea(text, field, "key", buffer)?;
    Ok(Some(if is_decoded { buffer } else { text }))
}

fn empty_payload(content: Content) -> Payload<'static> {
    Payload {
        bytes: b"",
        content,
    }
}

/// The times of one record.
struct Times {
    /// The record's timestamp, in milliseconds since 1970.
    timestamp: i64,
    /// The time in the column with role `occurred_at`.
    occurred_at: Option<Timestamp>,
}

impl Times {
    /// Returns the time that an envelope or a CloudEvent states: `occurred_at`, unless that is missing
    /// or lies after the commit, and otherwise the record's timestamp.
    #[inline]
    fn event_time(&self, committed_at: PgTime) -> Timestamp {
        match self.occurred_at {
            Some(time) if !is_after(time, committed_at) => time,
            _ => Timestamp::from_millisecond(self.timestamp).unwrap_or(Timestamp::UNIX_EPOCH),
        }
    }
}

/// Reads the row's times. The record's timestamp is the row's own time. The commit time replaces one
/// that is missing, lies after the commit, or is not after 1970.
#[inline(always)]
fn read_times(
    row: &OutboxRow<'_>,
    origin: Origin,
    committed_at: PgTime,
    event_times: &mut EventTimes,
    headers: &mut Headers,
) -> Result<Times, Unmappable> {
    let shape = row.shape;
    let mut read = |field, name| event_times.of(row, field, name, committed_at);
    let occurred_at = read(shape.role(Role::OccurredAt), "role occurred_at")?;
    let mut own_time = match shape.mapping.timestamp {
        Some(_) => read(shape.timestamp, "timestamp_column")?,
        None => occurred_at,
    };
    if let Some(future) = own_time.take_if(|time| is_after(*time, committed_at)) {
        // A later replay of this row will have that time, so the first record must carry it too.
        add_occurred_at_header(headers, future.as_millisecond());
    }
    if origin.may_be_old() && own_time.is_none_or(|time| time.as_millisecond() <= 0) {
        // Otherwise a consumer would take the time of the replay for the time of a new event.
        add_unknown_time_header(headers);
    }
    Ok(Times {
        timestamp: millis(own_time, committed_at),
        occurred_at,
    })
}

#[inline]
fn is_after(time: Timestamp, committed_at: PgTime) -> bool {
    time.as_millisecond() > committed_at.unix_millis()
}

/// Replaces the record's timestamp by `now`, for a topic that would refuse or soon delete a record
/// with the original one. The original moves into the header `occurred_at`.
pub fn stamp(record: &mut Record<'_>, now: Timestamp) {
    add_occurred_at_header(record.headers, record.timestamp);
    record.timestamp = now.as_millisecond();
}

#[cold]
fn add_occurred_at_header(headers: &mut Headers, millis: i64) {
    // With preset `debezium`, a column may have set this header already.
    if headers.get(OCCURRED_AT).is_none() {
        let time = Timestamp::from_millisecond(millis).unwrap_or_default();
        // Writing to a Vec cannot fail.
        headers.insert_built_in(OCCURRED_AT, |to| drop(write!(to, "{time}")));
    }
}

#[cold]
fn add_unknown_time_header(headers: &mut Headers) {
    headers.insert_built_in(WALPOST_TIME, |to| to.extend(b"unknown"));
}
