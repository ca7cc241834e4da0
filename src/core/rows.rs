//! Makes the record of an *open row*, which is a row that was read and is still in the ledger. [`map`]
//! returns the whole record, and the other functions return single facts for messages and metrics.
//!
//! An open row is usually a tuple from the replication stream. A dead letter that is sent again may
//! bring its finished record instead.

use std::time::Duration;

use crate::core::{
    clock::Now,
    lane::{LaneId, Lanes},
    ledger::{Ledger, OpenRow, RowContent, Seq},
    receipt::Run,
    record::{
        mapper::{self, Mapper, Record},
        mapping::OnPoison,
        row::{OutboxRow, Unmappable},
        schemas::cache::is_of_schema,
        span::{Operation, Parent, Span, TracedEvent},
    },
    sink::Backlog,
    wal::{
        pgoutput::Tuple,
        position::{Lsn, PgTime},
    },
};

/// The open rows and the means to send them, borrowed from the engine for one call.
pub struct Context<'a> {
    pub now: Now,
    /// Keeps each row until the broker has acknowledged it.
    pub ledger: &'a mut Ledger,
    /// Has a queue for each topic, in which rows wait while that topic takes no records.
    pub lanes: &'a mut Lanes,
    pub mapper: &'a mut Mapper,
}

/// Maps a row to its record, which borrows the mapper's buffers. A giant payload, one of more than
/// 1 MiB, must have been converted outside the event loop before.
#[inline]
pub fn map<'a>(mapper: &'a mut Mapper, row: &'a OpenRow) -> Result<Record<'a>, Unmappable> {
    match &row.content {
        RowContent::Tuple { shape, tuple } => {
            let fields = OutboxRow::new(shape, Tuple::from_bytes(tuple))?;
            if row.giant.is_none() {
                return mapper.record(&fields, row.origin, row.position, row.committed_at);
            }
            let payload = row.converted().expect("dispatch waits for the conversion");
            mapper.record_of_giant(&fields, payload, row.origin, row.position, row.committed_at)
        }
        RowContent::StoredRecord(stored) => {
            let is_resend = row.letter.as_ref().is_some_and(|letter| letter.resend);
            Ok(mapper.record_of_dead_letter(stored, is_resend))
        }
    }
}

/// Where a row's record goes, as far as the row has these parts.
#[derive(Debug, Default)]
pub struct Address {
    pub topic: String,
    pub key: Option<Vec<u8>>,
    /// The partition, if the row names one.
    pub partition: Option<i32>,
}

/// Returns the row's address without reading its payload, which may be giant.
pub fn address(mapper: &mut Mapper, row: &OpenRow) -> Address {
    if let RowContent::StoredRecord(stored) = &row.content {
        return Address {
            topic: stored.topic.clone(),
            key: stored.key.clone(),
            partition: stored.partition,
        };
    }
    let Some(row) = columns(row) else {
        return Address::default();
    };
    Address {
        topic: mapper.topic(&row).unwrap_or_default().to_owned(),
        key: mapper.key(&row).ok().flatten().map(<[u8]>::to_vec),
        partition: mapper::partition(&row).ok().flatten(),
    }
}

/// Returns the event's id, also for a row that cannot be mapped.
pub fn event_id(row: &OpenRow) -> Option<String> {
    if let Some(letter) = &row.letter {
        return letter.event_id.clone();
    }
    Some(String::from_utf8_lossy(columns(row)?.event_id()?).into_owned())
}

/// Returns the event's id as a message shows it.
pub fn event_name(row: &OpenRow) -> String {
    event_id(row).unwrap_or_else(|| "without an id".into())
}

/// Returns what the configuration orders if this row cannot be delivered.
pub fn on_poison(row: &OpenRow) -> OnPoison {
    match &row.content {
        RowContent::Tuple { shape, .. } => shape.mapping.on_poison,
        RowContent::StoredRecord(_) => OnPoison::Skip,
    }
}

/// Returns whether a schema encodes the row's key.
pub fn encodes_key(row: &OpenRow) -> bool {
    matches!(&row.content, RowContent::Tuple { shape, .. } if shape.mapping.encodes_key())
}

/// Maps a row that has a schema, and returns whether that fails because of the schema.
pub fn lacks_schema(mapper: &mut Mapper, row: &OpenRow) -> bool {
    matches!(&row.content, RowContent::Tuple { shape, .. } if shape.mapping.schemas.is_some())
        && map(mapper, row).is_err_and(|why| is_of_schema(why.code))
}

/// Returns the row's fields, or `None` if it is a finished record or its tuple cannot be read.
pub fn columns(row: &OpenRow) -> Option<OutboxRow<'_>> {
    match &row.content {
        RowContent::Tuple { shape, tuple } => OutboxRow::new(shape, Tuple::from_bytes(tuple)).ok(),
        RowContent::StoredRecord(_) => None,
    }
}

/// Records the row's tracing span from its commit until now, if it is sampled. Its headers are made
/// once more, so that no row has to keep its trace context.
#[cold]
pub fn end_span(mapper: &mut Mapper, row: &OpenRow, now: Now, error_code: Option<&str>) {
    if !mapper.records_spans() {
        return;
    }
    let (topic, headers) = match (&row.content, columns(row)) {
        (RowContent::StoredRecord(stored), _) => (
            stored.topic.clone(),
            &*mapper.record_of_dead_letter(stored, false).headers,
        ),
        (_, Some(columns)) => (
            mapper.topic(&columns).unwrap_or_default().to_owned(),
            mapper.headers(&columns, row.origin, row.position),
        ),
        (_, None) => return,
    };
    let Some(parent) = Parent::of(headers) else {
        return;
    };
    let id = event_id(row).unwrap_or_default();
    let event = TracedEvent::new(parent, headers.get("tracestate"), &topic, &id);
    // Negative if the server's clock is ahead of ours.
    let seconds = row.committed_at.seconds_until(PgTime::from(now.time));
    mapper.push_span(Span {
        event,
        operation: Operation::Send,
        end: now.time,
        duration: Duration::try_from_secs_f64(seconds).unwrap_or_default(),
        error_code: error_code.map(str::to_owned),
    });
}

impl Backlog for Context<'_> {
    fn open_rows(&self) -> usize {
        self.ledger.window().rows()
    }

    fn waiting(&self, lane: LaneId) -> usize {
        self.lanes[lane].waiting().len()
    }

    fn is_needed(&self, lane: LaneId) -> bool {
        self.lanes[lane].is_needed()
    }

    fn name(&self, seq: Seq, generation: i32) -> Option<Run> {
        self.ledger.window().row(seq)?.name(generation)
    }

    fn read_to(&self) -> Lsn {
        self.ledger.read_up_to().commit
    }
}
