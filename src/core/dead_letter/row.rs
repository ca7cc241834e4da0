//! What a dead letter stores of an open row: its names, and its record or its columns.

use super::messages::NewDeadLetter;
use crate::core::{
    ledger::{OpenRow, RowContent},
    record::{
        giant::Converted,
        mapper::Mapper,
        row::{Origin, Unmappable},
        stored::{LogPosition, Raw, SourceRow, StoredRecord},
    },
    rows::{Address, address, columns, event_id, map},
    sink::Fault,
};

/// Returns the row's key as it is before a schema encodes it.
#[cold]
pub(super) fn plain_key(row: &OpenRow) -> Option<Vec<u8>> {
    let mut mapper = Mapper::default();
    Some(mapper.key(&columns(row)?).ok()??.to_vec())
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

/// Returns whether the row lacks a column that gives its key or topic.
pub(super) fn hides_address(row: &OpenRow) -> bool {
    matches!(&row.content, RowContent::Tuple { shape, .. } if shape.hides_address)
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
                let Address { topic, key, .. } = address(mapper, row);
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
