//! Derives from a row how its record is found: by id, topic, key, partition and time.

use crate::{
    core::record::{
        column_types::Form,
        connect,
        mapper::{self, Mapper},
        mapping::{ColumnText, Role},
        row::OutboxRow,
        shape::Shape,
    },
    tools::audit::judge::event::{Identity, TopicIndex, digest},
};

/// How far the application's clock may be ahead. A record then has its commit's time instead of its row's.
pub const CLOCK_SKEW_MS: i64 = 300_000;

/// A column without a time zone is read as UTC, which can put it this far ahead.
const ZONE_SKEW_MS: i64 = 14 * 3_600_000;

/// A part is `None` if the row gives none, or no valid one.
pub struct Address<'a> {
    /// The id as the record's header has it.
    pub id: Option<&'a [u8]>,
    pub topic: Option<&'a str>,
    pub key: Option<&'a [u8]>,
    pub partition: Option<i32>,
}

impl Address<'_> {
    /// Returns the digests of id and key, unless the row has no id.
    pub fn identity(&self, topic: TopicIndex) -> Option<Identity> {
        let id = digest(self.id?);
        let key = self.key.map(digest);
        Some(Identity { id, topic, key })
    }
}

/// Keeps its buffers from row to row.
#[derive(Default)]
pub struct AddressReader {
    mapper: Mapper,
    id: Vec<u8>,
    topic: String,
    key: Vec<u8>,
}

impl AddressReader {
    /// Also reads a row that no record can be made of.
    pub fn read(&mut self, row: &OutboxRow<'_>) -> Address<'_> {
        self.id.clear();
        let id = row.shape.role(Role::EventId).zip(row.event_id());
        if let Some((field, id)) = id {
            match row.shape.mapping.column_text {
                ColumnText::Connect => connect::text(row, field, id, &mut self.id),
                ColumnText::Postgres => self.id.extend(id),
            }
        }
        self.topic.clear();
        self.topic += self.mapper.topic(row).unwrap_or_default();
        self.key.clear();
        let key = self.mapper.key(row).ok().flatten();
        self.key.extend(key.unwrap_or_default());
        Address {
            id: id.map(|_| unquoted(&self.id)),
            topic: Some(self.topic.as_str()).filter(|topic| !topic.is_empty()),
            key: key.map(|_| &self.key[..]),
            partition: mapper::partition(row).ok().flatten(),
        }
    }
}

/// Removes the quotes that Kafka Connect's JSON converter adds to a header.
pub fn unquoted(id: &[u8]) -> &[u8] {
    match id {
        [b'"', inner @ .., b'"'] => inner,
        id => id,
    }
}

/// Returns how far a row's time may be ahead of its record's timestamp.
pub fn skew_ms(shape: &Shape) -> i64 {
    let occurred_at = shape.role(Role::OccurredAt);
    let mut times = shape.timestamp.into_iter().chain(occurred_at);
    let lacks_zone = times.any(|field| field.form() == Form::LocalTime);
    CLOCK_SKEW_MS + if lacks_zone { ZONE_SKEW_MS } else { 0 }
}

/// Returns an id or a key as text, cut to a length that suits a line.
pub fn printable(bytes: &[u8]) -> String {
    const MOST: usize = 1024;
    let mut text = String::new();
    for chunk in bytes[..bytes.len().min(MOST)].utf8_chunks() {
        text.push_str(chunk.valid());
        text.push_str(&chunk.invalid().escape_ascii().to_string());
    }
    if bytes.len() > MOST {
        text.push('…');
    }
    text
}
