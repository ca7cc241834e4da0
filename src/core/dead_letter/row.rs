//! Views of a row in the ledger: its record, its names, its span, and what its dead letter stores.

use std::time::Duration;

use super::messages::NewDeadLetter;
use crate::core::{
    clock::Now,
    ledger::{OpenRow, RowContent},
    record::{
        giant::Converted,
        mapper::{self, Mapper, Record},
        mapping::OnPoison,
        row::{Origin, OutboxRow, Unmappable},
        schemas::cache::is_of_schema,
        span::{Operation, Parent, Span, TracedEvent},
        stored::{LogPosition, Raw, SourceRow, StoredRecord},
    },
    sink::Fault,
    wal::{pgoutput::Tuple, position::PgTime},
};

/// Maps a row to its record, in the mapper's buffers. A giant payload must be converted first.
#[inline]
pub fn map<'a>(mapper: &'a mut Mapper, row: &'a OpenRow) -> Result<Record<'a>, Unmappable> {
    match &row.content {
        RowContent::StoredRecord(stored) => {
            let resend = row.letter.as_ref().is_some_and(|letter| letter.resend);
            Ok(mapper.record_of_dead_letter(stored, resend))
        }
        RowContent::Tuple { shape, tuple } => {
            let mapped = OutboxRow::new(shape, Tuple::from_bytes(tuple))?;
            let (origin, position, committed_at) = (row.origin, row.position, row.committed_at);
            if row.giant.is_none() {
                return mapper.record(&mapped, origin, position, committed_at);
            }
            let converted = row.converted().expect("dispatch waits for the conversion");
            mapper.record_of_giant(&mapped, converted, origin, position, committed_at)
        }
    }
}

/// Returns topic, key and chosen partition, as far as the row has them. Does not touch the payload,
/// which may be giant.
pub fn address(mapper: &mut Mapper, row: &OpenRow) -> (String, Option<Vec<u8>>, Option<i32>) {
    if let RowContent::StoredRecord(stored) = &row.content {
        return (stored.topic.clone(), stored.key.clone(), stored.partition);
    }
    let Some(row) = columns(row) else {
        return Default::default();
    };
    let topic = mapper.topic(&row).unwrap_or_default().to_owned();
    let key = mapper.key(&row).ok().flatten().map(<[u8]>::to_vec);
    (topic, key, mapper::partition(&row).ok().flatten())
}

/// Records the row's span from its commit until now, if it is sampled. Its headers are made once
/// more, so that no row has to keep its trace context.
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

pub fn encodes_key(row: &OpenRow) -> bool {
    matches!(&row.content, RowContent::Tuple { shape, .. } if shape.mapping.encodes_key())
}

/// Maps a row that has a schema, and returns whether that fails because of the schema.
pub fn lacks_schema(mapper: &mut Mapper, row: &OpenRow) -> bool {
    matches!(&row.content, RowContent::Tuple { shape, .. } if shape.mapping.schemas.is_some())
        && map(mapper, row).is_err_and(|why| is_of_schema(why.code))
}

/// Returns the row's key as it is before a schema encodes it.
#[cold]
pub(super) fn plain_key(row: &OpenRow) -> Option<Vec<u8>> {
    let mut mapper = Mapper::default();
    Some(mapper.key(&columns(row)?).ok()??.to_vec())
}

/// Returns the event's id, also for a row that cannot be mapped.
pub fn event_id(row: &OpenRow) -> Option<String> {
    if let Some(letter) = &row.letter {
        return letter.event_id.clone();
    }
    Some(String::from_utf8_lossy(columns(row)?.event_id()?).into_owned())
}

/// Returns the event's id for a message.
pub(super) fn event_name(row: &OpenRow) -> String {
    event_id(row).unwrap_or_else(|| "without an id".into())
}

/// Returns the row's table, with its schema.
pub(super) fn outbox(row: &OpenRow) -> String {
    match (&row.letter, &row.content) {
        (Some(letter), _) => letter.outbox.to_string(),
        (None, RowContent::Tuple { shape, .. }) => shape.mapping.table.to_string(),
        (None, RowContent::StoredRecord(_)) => String::new(),
    }
}

/// Returns the row's value in the column `order_by`.
pub(super) fn order_by(row: &OpenRow) -> Option<String> {
    Some(String::from_utf8_lossy(columns(row)?.order_by()?).into_owned())
}

pub fn on_poison(row: &OpenRow) -> OnPoison {
    match &row.content {
        RowContent::Tuple { shape, .. } => shape.mapping.on_poison,
        RowContent::StoredRecord(_) => OnPoison::Skip,
    }
}

/// Returns whether the row lacks a column that gives its key or topic.
pub(super) fn hides_address(row: &OpenRow) -> bool {
    matches!(&row.content, RowContent::Tuple { shape, .. } if shape.hides_address)
}

fn columns(row: &OpenRow) -> Option<OutboxRow<'_>> {
    match &row.content {
        RowContent::Tuple { shape, tuple } => OutboxRow::new(shape, Tuple::from_bytes(tuple)).ok(),
        RowContent::StoredRecord(_) => None,
    }
}

/// What a dead letter stores of a row: its record, or its columns if it cannot be mapped or has
/// a schema. Columns can be stored while the registry is down, and read by people.
pub(super) struct StoredRow {
    pub topic: String,
    pub key: Option<Vec<u8>>,
    pub record: Option<StoredRecord>,
    pub raw: Option<Raw>,
    /// Why there is no record.
    pub fault: Option<Fault>,
}

impl StoredRow {
    pub fn of(mapper: &mut Mapper, row: &OpenRow) -> Self {
        let record = match &row.content {
            // Mapping would add the header that marks a replay.
            RowContent::StoredRecord(stored) => Ok(StoredRecord::clone(stored)),
            RowContent::Tuple { shape, .. } if shape.mapping.schemas.is_some() => Err(None),
            RowContent::Tuple { .. } => owned_record(mapper, row).map_err(Some),
        };
        mapper.shrink();
        match record {
            Ok(record) => StoredRow {
                topic: record.topic.clone(),
                key: record.key.clone(),
                record: Some(record),
                raw: None,
                fault: None,
            },
            Err(unmappable) => {
                let (topic, key, _) = address(mapper, row);
                StoredRow {
                    topic,
                    key,
                    record: None,
                    raw: raw(row),
                    fault: unmappable.map(Fault::from),
                }
            }
        }
    }

    /// Returns a dead letter that waits behind no other and has no retry yet.
    pub fn into_new_letter(self, row: &OpenRow, place: LogPosition) -> Box<NewDeadLetter> {
        let (mut source, mut mapped_by) = (None, None);
        if let RowContent::Tuple { shape, tuple } = &row.content {
            let source = source.insert(SourceRow::of(shape));
            if let Some(record) = &self.record {
                let cut = row.giant.as_ref().map_or(&[][..], |giant| &giant.cut);
                source.keep_values(shape, &shape.columns, tuple, cut, record);
            }
            mapped_by = Some(shape.mapping.fingerprint);
        }
        Box::new(NewDeadLetter {
            place,
            outbox: outbox(row),
            event_id: event_id(row),
            order_by: order_by(row),
            committed_at: row.committed_at,
            topic: self.topic,
            partition: None,
            key: self.key,
            stored: self.record,
            raw: self.raw,
            source,
            mapped_by,
            reread: match row.origin {
                Origin::Table(reason) => Some(reason),
                Origin::Stream | Origin::DeadLetter | Origin::TableDeadLetter(_) => None,
            },
            fault: self.fault,
            behind: None,
            retry_after: None,
        })
    }
}

/// Copies the row's record out of the mapper. A giant payload is shared instead.
fn owned_record(mapper: &mut Mapper, row: &OpenRow) -> Result<StoredRecord, Unmappable> {
    let mut record = map(mapper, row)?;
    let Some(value) = row.giant_value() else {
        return Ok(StoredRecord::of(&record));
    };
    record.payload = None;
    Ok(StoredRecord {
        payload: Some(value.clone()),
        ..StoredRecord::of(&record)
    })
}

fn raw(row: &OpenRow) -> Option<Raw> {
    let RowContent::Tuple { shape, tuple } = &row.content else {
        return None;
    };
    let whole = match row.converted() {
        None | Some(Converted::Unused) => tuple.clone().into(),
        Some(Converted::Unmappable(whole, _)) => whole.clone(),
        Some(_) => unreachable!("the conversion has mapped this row"),
    };
    Some(Raw::of(&shape.columns, &whole))
}
