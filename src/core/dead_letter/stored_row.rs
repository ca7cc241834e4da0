//! A row as its dead letter stores it: the record that it became, or its columns.

use crate::core::{
    ledger::{Content, Ledger, Row, Seq},
    record::{
        giant::Converted,
        mapper,
        row::{OutboxRow, Unmappable},
        stored::{Raw, StoredRecord},
    },
    send::{Enqueue, Sender, map},
    wal::pgoutput::Tuple,
};

/// What is stored of a row: a record, or the raw row where none could be made of it.
pub struct StoredRow {
    pub topic: String,
    pub key: Option<Vec<u8>>,
    pub stored: Option<StoredRecord>,
    pub raw: Option<Raw>,
    pub(super) unmappable: Option<Unmappable>,
}

impl<P: Enqueue> Sender<P> {
    /// The row's record with bytes of its own, except for a giant value.
    fn stored(&mut self, row: &Row) -> Result<StoredRecord, Unmappable> {
        let mut record = map(&mut self.mapper, row)?;
        let Some(value) = row.giant_value() else {
            return Ok(StoredRecord::of(&record));
        };
        record.payload = None;
        Ok(StoredRecord {
            payload: Some(value.clone()),
            ..StoredRecord::of(&record)
        })
    }

    pub(super) fn stored_row(&mut self, row: &Row) -> StoredRow {
        let stored = self.stored(row);
        self.mapper.shrink();
        let unmappable = match stored {
            Ok(stored) => {
                return StoredRow {
                    topic: stored.topic.clone(),
                    key: stored.key.clone(),
                    stored: Some(stored),
                    raw: None,
                    unmappable: None,
                };
            }
            Err(unmappable) => unmappable,
        };
        let mut stored_row = StoredRow {
            topic: String::new(),
            key: None,
            stored: None,
            raw: None,
            unmappable: Some(unmappable),
        };
        if let Content::Tuple { shape, tuple } = &row.content {
            let whole = match row.converted() {
                None => tuple.clone().into(),
                Some(Converted::Unmappable(whole, _)) => whole.clone(),
                Some(_) => unreachable!("the conversion has mapped this row"),
            };
            stored_row.raw = Some(Raw::of(shape, &whole));
            (stored_row.topic, stored_row.key, _) = self.address(row);
        }
        stored_row
    }

    /// Topic, key and chosen partition, as far as the row has them. Does not touch the payload, which may be giant.
    fn address(&mut self, row: &Row) -> (String, Option<Vec<u8>>, Option<i32>) {
        let row = match &row.content {
            Content::StoredRecord(stored) => {
                return (stored.topic.clone(), stored.key.clone(), stored.partition);
            }
            Content::Tuple { shape, tuple } => OutboxRow::new(shape, Tuple::from_bytes(tuple)),
        };
        let Ok(row) = row else {
            return Default::default();
        };
        let topic = self.mapper.topic(&row).unwrap_or_default().to_owned();
        let key = self.mapper.key(&row).ok().flatten().map(<[u8]>::to_vec);
        (topic, key, mapper::partition(&row).ok().flatten())
    }

    /// An open row by its names, and what it waits for.
    pub fn named(&mut self, ledger: &Ledger, seq: Seq) -> Option<String> {
        let row = ledger.row(seq)?;
        let (topic, key, chosen) = self.address(row);
        let number = self.topics.number(&topic);
        let partition = self.topics.partition(number, key.as_deref(), chosen);
        let partition = partition.filter(|_| self.topics.partitions(number) > 0);
        let partition = partition.map_or(String::new(), |number| format!("partition {number} of "));
        let event_id = event_id_of(row).unwrap_or_else(|| "without an id".into());
        let position = row.position;
        if row.is_converting() {
            return Some(format!(
                "event {event_id} at {position} waits for the conversion of its payload"
            ));
        }
        Some(format!(
            "event {event_id} at {position} waits for {partition}topic {topic}"
        ))
    }

    /// What a letter that was sent holds.
    pub fn stored_row_of_letter(&mut self, row: &Row) -> StoredRow {
        match &row.content {
            // As it was stored, without the header of its replay.
            Content::StoredRecord(stored) => StoredRow {
                topic: stored.topic.clone(),
                key: stored.key.clone(),
                stored: Some(StoredRecord::clone(stored)),
                raw: None,
                unmappable: None,
            },
            Content::Tuple { .. } => self.stored_row(row),
        }
    }
}

pub(super) fn outbox_name(row: &Row) -> String {
    match (&row.letter, &row.content) {
        (Some(letter), _) => letter.outbox.to_string(),
        (None, Content::Tuple { shape, .. }) => shape.mapping.table.to_string(),
        (None, Content::StoredRecord(_)) => String::new(),
    }
}

/// The event's id, also of a row that has no record.
pub(in crate::core) fn event_id_of(row: &Row) -> Option<String> {
    if let Some(letter) = &row.letter {
        return letter.event_id.clone();
    }
    let Content::Tuple { shape, tuple } = &row.content else {
        return None;
    };
    let row = OutboxRow::new(shape, Tuple::from_bytes(tuple)).ok()?;
    let id = row.event_id()?;
    Some(String::from_utf8_lossy(id).into_owned())
}
