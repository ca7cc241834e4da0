//! Reduces a table's row to an [`Event`], the small form in which it is compared with records.

use std::collections::HashMap;

use jiff::Timestamp;

use super::{address::Address, content::content_digests};
use crate::{
    core::{
        record::{
            event_time::own_time,
            mapper::Mapper,
            mapping::{Mapping, Role},
            row::{Origin, OutboxRow},
        },
        sink::kafka::partitioner::Partitioner,
        wal::position::{Lsn, PgTime, Position},
    },
    postgres::outbox::audited::RowFacts,
    tools::audit::judge::event::{
        ContentDigests, Event, Identity, PackedOption, Partitioning, RowState,
    },
};

/// Returns whether aggregate versions stand in for WAL positions. The key must then be the aggregate's id.
pub fn orders_by_version(mapping: &Mapping) -> bool {
    let is_aggregate =
        mapping.key.is_some() && mapping.key.as_deref() == mapping.column(Role::AggregateId);
    !mapping.includes_position() && is_aggregate && mapping.column(Role::AggregateVersion).is_some()
}

pub struct EventBuilder {
    partitioner: Partitioner,
    compares_values: bool,
    orders_by_version: bool,
    mapper: Mapper,
    now: PgTime,
    /// Numbers the first 255 aggregate types from 1. Events without a version have 0.
    aggregate_types: HashMap<Vec<u8>, u8>,
}

impl EventBuilder {
    pub fn new(mapping: &Mapping, partitioner: Partitioner, compares_values: bool) -> EventBuilder {
        EventBuilder {
            partitioner,
            compares_values,
            orders_by_version: orders_by_version(mapping),
            mapper: Mapper::default(),
            now: Timestamp::now().into(),
            aggregate_types: HashMap::new(),
        }
    }

    pub fn build(
        &mut self,
        row: &OutboxRow<'_>,
        address: &Address<'_>,
        identity: Identity,
        facts: RowFacts,
        state: RowState,
    ) -> Event {
        // With more partitions than any hash, a key's partition is its hash.
        let hash = self.partitioner.partition(address.key, usize::MAX);
        let partitioning = match (address.partition, hash) {
            (Some(partition), _) => Partitioning::ByColumn(partition),
            (None, None) => Partitioning::Random,
            (None, Some(_)) if row.shape.mapping.encodes_key() => Partitioning::ByEncodedKey,
            (None, Some(hash)) => Partitioning::ByHash(hash as u32),
        };
        let version = self.orders_by_version.then(|| version(row)).flatten();
        let aggregate_type = version.and_then(|_| self.aggregate_type(row));
        Event {
            id: identity.id,
            topic: identity.topic,
            key: identity.key,
            partitioning,
            row_order: PackedOption::new(facts.row_order),
            time_ms: PackedOption::new(own_time(row, self.now)),
            version: PackedOption::new(version.filter(|_| aggregate_type.is_some())),
            aggregate_type: aggregate_type.unwrap_or(0),
            content: self.content(row).unwrap_or_default(),
            state,
            is_before_slot: facts.is_before_slot,
            is_tombstone: is_tombstone(row),
            is_deleted: false,
            record_count: 0,
            is_partly_unchecked: false,
        }
    }

    fn aggregate_type(&mut self, row: &OutboxRow<'_>) -> Option<u8> {
        let name = row.role(Role::AggregateType).ok()?.unwrap_or_default();
        if !self.aggregate_types.contains_key(name) {
            let next = u8::try_from(self.aggregate_types.len() + 1).ok()?;
            self.aggregate_types.insert(name.to_vec(), next);
        }
        Some(self.aggregate_types[name])
    }

    /// Digests the record that the row would become today. Position and time are not part of the digests.
    fn content(&mut self, row: &OutboxRow<'_>) -> Option<ContentDigests> {
        if !self.compares_values {
            return None;
        }
        let position = Position {
            commit: Lsn::ZERO,
            ordinal: 0,
        };
        let record = self.mapper.record(row, Origin::Stream, position, self.now);
        let format = row.shape.mapping.format;
        record
            .ok()
            .map(|it| content_digests(format, it.payload, it.headers.iter()))
    }
}

fn version(row: &OutboxRow<'_>) -> Option<i64> {
    let text = row.role(Role::AggregateVersion).ok()??;
    std::str::from_utf8(text).ok()?.parse().ok()
}

fn is_tombstone(row: &OutboxRow<'_>) -> bool {
    match row.role(Role::Payload) {
        Ok(None) => true,
        Ok(Some(text)) => row.shape.mapping.tombstone_on_empty && text.trim_ascii().is_empty(),
        Err(_) => false,
    }
}
