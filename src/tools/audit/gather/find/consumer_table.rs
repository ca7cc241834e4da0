//! Reads what the table of a consumer with handler `table` has of an event. That consumer's inbox lacks most events.

use super::facts::EventFacts;
use crate::{
    base::table_name::TableName,
    config,
    consume::{
        consumer::{TableMode, Target},
        core::{ConsumerRecord, identity::may_equal, table::StoredVersions},
        event::EventParser,
        store::table::lookup::{self, Lookup},
    },
    tools::audit::gather::Database,
};

#[derive(Clone, Debug)]
pub struct InConsumerTable {
    pub table: TableName,
    pub found: TableEvidence,
}

#[derive(Clone, Debug)]
pub enum TableEvidence {
    /// A table with one row for each event has this one.
    Row,
    NoRow,
    /// What a table with versions has of the event's key, and the event's own version if its record shows that.
    Versions(StoredVersions, Option<i64>),
    /// Why the table was not searched.
    Unknown(String),
}

impl InConsumerTable {
    /// Whether the table has the event, or a state of its key that is at least as new.
    pub fn has_event(&self) -> bool {
        match self.found {
            TableEvidence::Row => true,
            TableEvidence::Versions(stored, own) => {
                own.is_some() && stored.row.max(stored.tombstone) >= own
            }
            TableEvidence::NoRow | TableEvidence::Unknown(_) => false,
        }
    }
}

/// `name` is the consumer's in the database. Returns `None` for another handler.
pub async fn read(
    database: Database<'_>,
    section: &config::Consumer,
    name: &str,
    facts: &EventFacts,
) -> Option<InConsumerTable> {
    let Target::Table(target) = Target::of(section) else {
        return None;
    };
    let unknown = |why: &str| TableEvidence::Unknown(why.into());
    let event = event_of(database, section, facts).await;
    let found = if target.mode == TableMode::State && event.key.is_none() {
        unknown("the event's key is not known")
    } else {
        match lookup::find(database.client, name, &target, &event).await {
            Err(error) => unknown(&format!("{error:#}")),
            Ok(Lookup { has_row: true, .. }) if target.mode == TableMode::Events => {
                TableEvidence::Row
            }
            Ok(_) if target.mode == TableMode::Events => TableEvidence::NoRow,
            Ok(found) if !may_equal(found.scope.as_ref(), event.scope.as_ref()) => {
                unknown("it takes another aggregate type")
            }
            Ok(found) => TableEvidence::Versions(found.versions, event.row_version()),
        }
    };
    let table = target.name.clone();
    Some(InConsumerTable { table, found })
}

/// Returns the event as the consumer reads it. Without its record, only its id and what its row shows are known.
async fn event_of(
    database: Database<'_>,
    section: &config::Consumer,
    facts: &EventFacts,
) -> ConsumerRecord {
    if let Some(record) = &facts.record {
        let is_queue = false;
        let mut parser = EventParser::new(database.config, section, is_queue);
        if let Some(decoder) = &mut parser.decoder {
            decoder.set_topic(&record.topic);
        }
        let mut event = parser.parse_kafka_record((*record.content).clone());
        if !parser.is_encoded(&event) || parser.decode(&mut event).await.is_ok() {
            return event;
        }
    }
    let row = facts.tables.row.as_ref();
    let with_key = row.filter(|row| section.key.is_empty() && !row.expected.is_key_encoded);
    ConsumerRecord {
        event_id: facts.names().event_id,
        key: with_key.and_then(|row| row.expected.key.clone()),
        scope: row.and_then(|row| row.aggregate_type.clone()),
        ..ConsumerRecord::default()
    }
}
