//! An open row: an event that was read, and that is neither acknowledged by the broker nor stored as a
//! dead letter yet. It has all that is needed to send it again.
//!
//! It comes from the replication stream, from an outbox table, or from the table of dead letters. Its
//! content never changes, except that a giant value (over 1 MiB) is taken out once and converted
//! outside the event loop. [`OpenRow::cost`] includes that value in either form.

use std::sync::Arc;

use bytes::Bytes;

use crate::core::{
    receipt::Run,
    record::{
        GIANT,
        giant::{Conversion, Converted},
        hold_key::Release,
        lane_id::LaneId,
        row::Origin,
        shape::Shape,
        stored::{LogPosition, StoredRecord},
    },
    wal::position::{Lsn, PgTime, Position},
};

/// The bytes that a row costs beside its content: its place in the window, and the allocator's overhead.
const ROW_OVERHEAD: u64 = 96;

/// A row's number, counted from 1 over the life of the process. A sink's reports name records by it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Seq(pub u64);

impl Seq {
    pub fn next(self) -> Seq {
        Seq(self.0 + 1)
    }
}

/// Formats a number of rows for a message.
pub fn row_count(rows: usize) -> String {
    match rows {
        1 => "1 row".into(),
        _ => format!("{rows} rows"),
    }
}

/// Returns what a row with this many bytes of content counts against `in_flight_bytes`.
pub(super) fn cost_of(content_bytes: usize) -> u64 {
    content_bytes as u64 + ROW_OVERHEAD
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowState {
    /// The row has yet to be offered to the sink.
    Waiting,
    /// The sink has accepted its record, and will report the result.
    InSink,
    /// Its outcome is being written to the table of dead letters.
    Storing,
}

/// What a row's record is made of.
#[derive(Debug)]
pub enum RowContent {
    /// A row of an outbox table, with the columns that the table had when the row was written. The
    /// tuple is a copy, so that it pins no read buffer.
    Tuple { shape: Arc<Shape>, tuple: Box<[u8]> },
    /// A record as a dead letter stores it.
    StoredRecord(Box<StoredRecord>),
}

/// The dead letter that a row was loaded from.
#[derive(Debug)]
pub struct SentDeadLetter {
    pub id: i64,
    /// How often it was sent before.
    pub attempts: i32,
    pub outbox: Box<str>,
    pub event_id: Option<String>,
    /// Where its event was committed. `None`: an operator sends a row of the table once more.
    pub place: Option<LogPosition>,
    /// Set if later events of its key are held behind it, and identifies that hold.
    pub release: Option<Release>,
    /// An operator asked for it with `resend`.
    pub resend: bool,
    /// It failed before, so it is sent alone, unless the last such dead letters of its topic were
    /// delivered. Its key stays held meanwhile, and rows of other keys may pass it.
    pub alone: bool,
}

/// The giant values that were taken out of a row's tuple.
#[derive(Debug)]
pub struct GiantValues {
    /// Their size in the tuple or after the conversion, whichever is larger.
    bytes: usize,
    /// The indexes of their columns.
    pub cut: Vec<usize>,
    /// `None`: the conversion is running, and the row has no record yet.
    pub converted: Option<Converted>,
}

#[derive(Debug)]
pub struct OpenRow {
    pub origin: Origin,
    /// The commit's LSN and the row's number in its transaction. A row that was read from its table
    /// has the slot's start instead, and a running number.
    pub position: Position,
    /// A row that was read from its table has the time of reading.
    pub committed_at: PgTime,
    pub content: RowContent,
    pub giant: Option<Box<GiantValues>>,
    /// Set if the row is a dead letter that is being sent again.
    pub letter: Option<Box<SentDeadLetter>>,
    /// The queue of its topic, known once the row was mapped.
    pub lane: Option<LaneId>,
    /// Bytes of key and payload, known once the sink has accepted the record.
    pub sent_bytes: u64,
    /// The record or its batch has failed, so it is sent alone, where a failure affects no other.
    pub isolate: bool,
    /// Its acknowledgement ends a tracing span. Known once the sink has accepted the record.
    pub is_sampled: bool,
    pub state: RowState,
    /// The furthest that the slot may advance while this row is open.
    pub(super) boundary_before: Option<Lsn>,
}

impl OpenRow {
    #[inline]
    pub(super) fn new(
        origin: Origin,
        position: Position,
        committed_at: PgTime,
        content: RowContent,
        boundary_before: Option<Lsn>,
    ) -> OpenRow {
        OpenRow {
            origin,
            position,
            committed_at,
            content,
            giant: None,
            letter: None,
            lane: None,
            sent_bytes: 0,
            isolate: false,
            is_sampled: false,
            state: RowState::Waiting,
            boundary_before,
        }
    }

    /// Returns what the row counts against `in_flight_bytes`.
    #[inline]
    pub(super) fn cost(&self) -> u64 {
        let content = match &self.content {
            RowContent::Tuple { tuple, .. } => tuple.len(),
            RowContent::StoredRecord(stored) => stored.weight(),
        };
        cost_of(content + self.giant.as_ref().map_or(0, |giant| giant.bytes))
    }

    /// Returns the name under which exactly-once delivery records the row in Kafka. Rows of a table and
    /// resends have none.
    pub fn name(&self, generation: i32) -> Option<Run> {
        let position = self.position;
        let place = match (&self.letter, self.origin) {
            (Some(letter), _) => letter.place?,
            (None, Origin::Stream) => LogPosition {
                generation,
                position,
            },
            (None, _) => return None,
        };
        Some(Run::of(place, self.committed_at, self.letter.is_some()))
    }

    /// Returns whether the row is a dead letter whose last attempt failed.
    #[inline]
    pub fn has_failed(&self) -> bool {
        self.letter.as_ref().is_some_and(|letter| letter.alone)
    }

    pub fn is_converting(&self) -> bool {
        self.giant.is_some() && self.converted().is_none()
    }

    pub fn converted(&self) -> Option<&Converted> {
        self.giant.as_ref()?.converted.as_ref()
    }

    /// Returns the value of its record, if that is giant and can be shared instead of copied.
    pub fn giant_value(&self) -> Option<&Bytes> {
        let value = match (&self.content, self.converted()) {
            (RowContent::StoredRecord(stored), _) => stored.payload.as_ref(),
            (_, Some(Converted::Value(value, _))) => Some(value),
            _ => None,
        };
        value.filter(|value| value.len() > GIANT)
    }
}

/// Takes the giant values out of the row's tuple, and returns the work of converting them. A second
/// call finds none.
pub(super) fn take_giant_values(row: &mut OpenRow) -> Option<Box<Conversion>> {
    let RowContent::Tuple { shape, tuple } = &mut row.content else {
        return None;
    };
    let before = tuple.len();
    if before <= GIANT {
        return None;
    }
    let read = (row.origin, row.position, row.committed_at);
    let conversion = Conversion::take(shape, tuple, GIANT, read)?;
    row.giant = Some(Box::new(GiantValues {
        bytes: before - tuple.len(),
        cut: conversion.cut().to_vec(),
        converted: None,
    }));
    Some(Box::new(conversion))
}

/// Stores the result of that work. Returns by how much the row's cost has grown: escapes and base64
/// make a value longer.
pub(super) fn store_converted(giant: &mut GiantValues, converted: Converted) -> u64 {
    let growth = match &converted {
        Converted::Value(value, ..) => value.len().saturating_sub(giant.bytes),
        _ => 0,
    };
    giant.bytes += growth;
    giant.converted = Some(converted);
    growth as u64
}
