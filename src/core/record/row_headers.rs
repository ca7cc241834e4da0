//! Writes the headers that a record gets from its row and from its *mapping*, which is the
//! configuration of the row's table. They are sent in this order:
//!
//! | headers | source |
//! |---|---|
//! | `event_id`, `event_type` and so on | The columns that have these roles in the mapping |
//! | `wal_position`, `wal_timeline`, `walpost_replay` | Where the row was read |
//! | Additional columns | The mapping's `additional` entries with `placement = "header"` |
//! | Constants | The mapping's `constant_headers` |
//! | `traceparent` and so on | The tracing column |
//! | The application's own | The members of the JSON column with role `headers` |
//!
//! The first two groups are *built in*. The application chooses the names in the last two groups. It
//! must not be able to forge the other headers, so an entry with one of their names is dropped. A new
//! built-in header therefore belongs both in `write` and in `Mapping::is_built_in`.
//!
//! `mapper.rs` later adds the headers about the record's time, and `formats.rs` those of its format.

use super::{
    connect,
    headers::Headers,
    mapping::{ColumnText, Mapping, Placement, Role, WAL_POSITION, WAL_TIMELINE, WALPOST_REPLAY},
    row::{Origin, OutboxRow, Unmappable},
    shape::Field,
    stored::DEAD_LETTER,
    tracing_context,
};
use crate::core::wal::position::Position;

/// Replaces the contents of `headers` by the row's headers. Adds the number of dropped entries to
/// `dropped`.
pub(super) fn write(
    row: &OutboxRow<'_>,
    origin: Origin,
    position: Position,
    timeline: Option<&str>,
    headers: &mut Headers,
    dropped: &mut u64,
) -> Result<(), Unmappable> {
    let shape = row.shape;
    let mapping = &*shape.mapping;
    headers.clear();

    for (role, name) in mapping.headers() {
        if let Some(field) = shape.role(*role) {
            push_column(row, mapping, field, name, headers)?;
        }
    }
    push_origin(mapping, origin, position, timeline, headers);
    headers.end_built_in();

    for (entry, field) in mapping.additional.iter().zip(&shape.additional) {
        if let Some(field) = *field
            && entry.placement == Placement::Header
        {
            push_column(row, mapping, field, entry.name_of(field), headers)?;
        }
    }
    for (name, value) in &mapping.constant_headers {
        headers.push(name, value.as_bytes());
    }

    if let Some(context) = row.optional_text(shape.tracing)? {
        *dropped += push_trace_context(mapping, context, headers)?;
    }
    if let Some(json) = row.role(Role::Headers)? {
        let must_drop = |name: &[u8]| {
            is_reserved(mapping, name)
                || (shape.tracing.is_some() && tracing_context::NAMES.contains(&name))
        };
        *dropped += headers.spread(json, must_drop)?;
    }
    Ok(())
}

/// Adds a header with the value of one field. NULL gives no header, unless the mapping imitates
/// Debezium, which sends a null header.
// A call for each header would be a noticeable part of the work on a row.
#[inline(always)]
fn push_column(
    row: &OutboxRow<'_>,
    mapping: &Mapping,
    field: Field,
    name: &str,
    headers: &mut Headers,
) -> Result<(), Unmappable> {
    match row.text(field)? {
        // Kafka Connect prints some types, such as times, differently from PostgreSQL.
        Some(text) if mapping.column_text == ColumnText::Connect => {
            connect::header(row, field, name, text, headers);
        }
        None if !mapping.sends_null_headers() => {}
        value => headers.push_entry(name, value),
    }
    Ok(())
}

/// Adds the row's position in the WAL, if it has one. If the row does not come straight from the
/// replication stream, also adds the reason.
#[inline]
fn push_origin(
    mapping: &Mapping,
    origin: Origin,
    position: Position,
    timeline: Option<&str>,
    headers: &mut Headers,
) {
    if mapping.includes_position() && matches!(origin, Origin::Stream | Origin::DeadLetter) {
        headers.push_with(
            |to| to.extend_from_slice(WAL_POSITION.as_bytes()),
            |to| position.append_to(to),
        );
        if let Some(timeline) = timeline {
            headers.push(WAL_TIMELINE, timeline.as_bytes());
        }
    }
    let reason = match origin {
        Origin::Stream => return,
        Origin::DeadLetter | Origin::TableDeadLetter(_) => DEAD_LETTER,
        Origin::Table(reread) => reread.name(),
    };
    headers.push(WALPOST_REPLAY, reason.as_bytes());
}

/// Adds a header for each entry of the tracing column, which has the format of Java's properties.
/// Returns the number of dropped entries.
fn push_trace_context(
    mapping: &Mapping,
    context: &[u8],
    headers: &mut Headers,
) -> Result<u64, Unmappable> {
    let context = std::str::from_utf8(context).map_err(|_| {
        Unmappable::new("tracing_context", "the tracing column's text is not UTF-8")
    })?;
    let must_drop = |name: &[u8]| is_reserved(mapping, name);
    Ok(tracing_context::spread(context, headers, must_drop))
}

/// Returns whether walpost or the mapping sets the header with this name.
#[inline(always)]
fn is_reserved(mapping: &Mapping, name: &[u8]) -> bool {
    mapping.is_built_in(name) || mapping.adds_header(name)
}
