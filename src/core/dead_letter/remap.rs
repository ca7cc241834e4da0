//! Maps a dead letter again after its table's mapping has changed.
//!
//! The configuration changes only with a start, so this runs before the held keys are loaded. The
//! table then has the present topics and keys, and new rows wait behind the right dead letters.
//!
//! What is sent for a dead letter is the record that the stream would make of its row. A stored
//! record is that record, with the present topic and key, if no other setting has changed. Otherwise
//! it is made again. If the stored row suffices for neither, the dead letter is *stranded*: it keeps
//! its content and its place among the dead letters of its former key, and each attempt fails.
//! Every start tries again.
//!
//! A record of version 0.1 has neither its row nor its settings. It is sent unchanged unless its
//! topic [shows a change](is_misrouted). So is a giant record of version 0.2.0, which has only a part
//! of its row.

use bytes::Bytes;

use super::messages::{DeadLetter, DeadLetterBody};
use crate::core::{
    record::{
        GIANT, REWORKED,
        mapper::Mapper,
        mapping::{ColumnText, Mapping},
        relations::Relations,
        row::{Origin, OutboxRow, Reread},
        shape::Shape,
        stored::{Header, KeptRow, RESEND, SourceRow, StoredRecord, reread_of},
        topic_template::is_valid_topic,
    },
    wal::{
        pgoutput::Tuple,
        position::{Lsn, Position},
    },
};

/// What [`remap`] has done, besides changing topic, key and source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Remapped {
    /// The body is another one.
    pub is_rewritten: bool,
    /// The dead letter is known to follow the mapping, so only its present key decides its order.
    pub follows: bool,
}

/// Topic and key of a row, as a new dead letter would have them.
struct Address {
    topic: String,
    key: Option<Vec<u8>>,
    /// Neither has failed for the row's values.
    is_valid: bool,
}

impl Address {
    /// Returns `None` if the row lacks one of their columns.
    fn of(shape: &Shape, row: &KeptRow) -> Option<Self> {
        if shape.lacks_address() {
            return None;
        }
        let row = OutboxRow::new(shape, Tuple::from_bytes(&row.tuple)).ok()?;
        let mut mapper = Mapper::default();
        let topic = mapper.topic(&row).map(str::to_owned);
        let key = mapper.key(&row).map(|key| key.map(<[u8]>::to_vec));
        Some(Address {
            is_valid: topic.is_ok() && key.is_ok(),
            topic: topic.unwrap_or_default(),
            key: key.unwrap_or_default(),
        })
    }

    /// Moves the dead letter here, and returns whether the address is valid.
    fn assign(self, letter: &mut DeadLetter) -> bool {
        if let DeadLetterBody::StoredRecord(record) = &mut letter.body {
            record.topic.clone_from(&self.topic);
            record.key.clone_from(&self.key);
        }
        letter.topic = self.topic;
        letter.key = self.key;
        self.is_valid
    }
}

/// Gives a dead letter the topic, key and body of the present mapping, or gives its `source` an
/// obstacle.
pub fn remap(relations: &Relations, letter: &mut DeadLetter, source: &mut SourceRow) -> Remapped {
    let result = follow(relations, letter, source);
    source.set_obstacle(result.as_ref().err().cloned());
    result.unwrap_or_default()
}

fn follow(
    relations: &Relations,
    letter: &mut DeadLetter,
    source: &mut SourceRow,
) -> Result<Remapped, String> {
    let Some(mapping) = relations.mapping_of(&letter.outbox) else {
        return Ok(Remapped::default());
    };
    let outbox = letter.outbox.clone();
    let shape_of = |row: &KeptRow| {
        relations
            .shape_of_stored(&outbox, row)
            .expect("its table is configured")
    };
    let keep_body = |follows| {
        Ok(Remapped {
            is_rewritten: false,
            follows,
        })
    };
    let record = match &letter.body {
        DeadLetterBody::StoredRecord(record) => record,
        DeadLetterBody::Row { row, .. } => {
            let shape = shape_of(row);
            source.list_unmapped(&shape, row);
            let has_address = Address::of(&shape, row).is_some_and(|it| it.assign(letter));
            return require_columns(&shape).and(keep_body(has_address));
        }
        DeadLetterBody::Stranded(text) | DeadLetterBody::Broken(text) => return Err(text.clone()),
    };
    if !source.has_values() && source.made_by().is_none() {
        if is_misrouted(mapping, &record.topic, &record.headers) {
            let topic = &record.topic;
            return Err(format!(
                "the mapping no longer sends it to topic {topic}, and its row was not stored: {RESEND}; or configure that topic again"
            ));
        }
        return keep_body(false);
    }
    let reread = reread_of(&record.headers);
    source.learn_types(record);
    // No topic or key is made of so long a value, and a copy may not fit into memory.
    let is_long = record
        .payload
        .as_ref()
        .is_some_and(|it| it.len() > REWORKED);
    let value = if is_long {
        Some(Bytes::new())
    } else {
        record.payload.clone()
    };
    let mut row = source.row_of_record(value, reread.is_some())?;
    let shape = shape_of(&row);
    source.list_unmapped(&shape, &row);
    let is_giant_of_0_2 = source.is_partial() && source.made_by().is_none();
    // An obstacle proves that an earlier start has found a change.
    if is_giant_of_0_2
        && source.obstacle().is_none()
        && !is_misrouted(mapping, &record.topic, &record.headers)
    {
        return keep_body(false);
    }
    let follows = Address::of(&shape, &row).is_some_and(|it| it.assign(letter));
    if follows && source.made_by() == Some(mapping.content_fingerprint) {
        return keep_body(true);
    }
    require_columns(&shape)?;
    // A giant row is stored as a row, because its new record may not have all of it.
    let is_small = !is_long && row.tuple.len() <= GIANT;
    if is_small && let Some(record) = record_of(letter, &shape, &row.tuple, reread) {
        source.keep_values(&shape, &row.names, &row.tuple, &[], &record);
        letter.body = DeadLetterBody::StoredRecord(record);
    } else {
        if is_long && let DeadLetterBody::StoredRecord(record) = &mut letter.body {
            row = source.row_of_record(record.payload.take(), reread.is_some())?;
        }
        source.drop_values();
        let origin = origin(letter, reread);
        letter.body = DeadLetterBody::Row { row, origin };
    }
    Ok(Remapped {
        is_rewritten: true,
        follows,
    })
}

fn require_columns(shape: &Shape) -> Result<(), String> {
    shape
        .error
        .as_ref()
        .map_or(Ok(()), |fault| Err(fault.text.clone()))
}

/// Uses the row that a stranded dead letter's event has in its table now.
///
/// If too little was stored, and that row gives the stored value and headers, then only topic or key
/// have changed, and the record follows. Otherwise the dead letter stays stranded. It then holds the
/// key that a resend would publish it under, so that new events wait for it.
pub fn remap_by_table(
    relations: &Relations,
    letter: &mut DeadLetter,
    source: &mut SourceRow,
    row: &KeptRow,
) -> Remapped {
    let Some(shape) = relations.shape_of_stored(&letter.outbox, row) else {
        return Remapped::default();
    };
    let Some(address) = Address::of(&shape, row).filter(|it| it.is_valid) else {
        return Remapped::default();
    };
    if let DeadLetterBody::StoredRecord(stored) = &letter.body
        && !source.is_whole()
        && let Some(record) = record_of(letter, &shape, &row.tuple, reread_of(&stored.headers))
        && record.payload == stored.payload
        && record.headers == stored.headers
    {
        let earlier = std::mem::replace(source, SourceRow::of(&shape));
        source.keep_values(&shape, &row.names, &row.tuple, &[], &record);
        source.drop_new_unmapped(&earlier);
        letter.body = DeadLetterBody::StoredRecord(record);
        return Remapped {
            is_rewritten: true,
            follows: address.assign(letter),
        };
    }
    // Without a row it could not return to its former address. Without a key it would hold nothing.
    let has_row = source.has_values() || matches!(letter.body, DeadLetterBody::Row { .. });
    if has_row && address.key.is_some() {
        address.assign(letter);
    }
    Remapped::default()
}

/// Returns the origin with which a dead letter's row is mapped for an attempt.
pub fn origin(letter: &DeadLetter, reread: Option<Reread>) -> Origin {
    if letter.resend {
        return Origin::Table(Reread::Resend);
    }
    reread.map_or(Origin::DeadLetter, Origin::TableDeadLetter)
}

/// Returns the record that a new dead letter of this row would store.
fn record_of(
    letter: &DeadLetter,
    shape: &Shape,
    tuple: &[u8],
    reread: Option<Reread>,
) -> Option<StoredRecord> {
    if shape.mapping.schemas.is_some() {
        return None;
    }
    let row = OutboxRow::new(shape, Tuple::from_bytes(tuple)).ok()?;
    let origin = reread.map_or(Origin::Stream, Origin::Table);
    let nowhere = Position {
        commit: Lsn::ZERO,
        ordinal: 0,
    };
    let position = letter.place.map_or(nowhere, |place| place.position);
    let mut mapper = Mapper::default();
    let record = mapper.record(&row, origin, position, letter.committed_at);
    let mut record = StoredRecord::of(&record.ok()?);
    // A backfill gives a dead letter another position, but not its record.
    if let DeadLetterBody::StoredRecord(earlier) = &letter.body {
        record = record.with_position_of(earlier);
    }
    Some(record)
}

/// Returns whether the mapping is known to give a record with these headers another topic.
pub fn is_misrouted(mapping: &Mapping, topic: &str, headers: &[Header]) -> bool {
    !mapping.route.may_choose(topic)
        || topic_by_headers(mapping, headers).is_some_and(|present| present != topic)
}

/// Returns a record's present topic, if the headers of roles have all the columns that it depends on.
fn topic_by_headers(mapping: &Mapping, headers: &[Header]) -> Option<String> {
    let value = |column: &str| {
        let mut roles = mapping.headers().iter();
        let (_, name) = roles.find(|(role, _)| mapping.column(*role) == Some(column))?;
        let (_, value) = headers.iter().find(|(known, _)| known == name)?;
        let text = std::str::from_utf8(value.as_deref()?).ok()?;
        (mapping.column_text == ColumnText::Postgres).then(|| text.trim_end_matches(' '))
    };
    mapping
        .route
        .of(value)
        .filter(|topic| is_valid_topic(topic))
}

/// Returns whether a row of the table can have this topic. A table that is not configured may have
/// been renamed, so the topics of all others count for it.
pub fn may_choose(relations: &Relations, outbox: &str, topic: &str) -> bool {
    match relations.mapping_of(outbox) {
        Some(mapping) => mapping.route.may_choose(topic),
        None => relations
            .mappings()
            .any(|mapping| mapping.route.may_choose(topic)),
    }
}
