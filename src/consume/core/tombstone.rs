//! The last tombstone of a key, and how a new event is told from the repeat of one that the tombstone has deleted.
//!
//! Both have a version up to the tombstone's, if the key began again at version 1. Only the publisher's headers show that the
//! new event was committed later. A repeat after a failover has a higher timeline too, and is then a false alarm.

use super::record::ConsumerRecord;
use crate::core::{
    record::mapping::{WAL_POSITION, WAL_TIMELINE},
    wal::position::Position,
};

/// Where the publisher has read an event from its slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamPlace {
    pub position: Position,
    pub timeline: i64,
}

impl StreamPlace {
    /// `None`: the record was read from the outbox table, or is of another producer.
    pub fn of(record: &ConsumerRecord) -> Option<Self> {
        Self::parse(record.header(WAL_POSITION), record.header(WAL_TIMELINE))
    }

    /// Takes the texts of the two headers. The records of the first timeline lack the second.
    pub fn parse(position: Option<&str>, timeline: Option<&str>) -> Option<Self> {
        Some(StreamPlace {
            position: position?.parse().ok()?,
            timeline: timeline.and_then(|it| it.parse().ok()).unwrap_or(1),
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tombstone {
    pub version: i64,
    pub place: Option<StreamPlace>,
}

impl Tombstone {
    pub fn of(record: &ConsumerRecord, version: i64) -> Self {
        let place = StreamPlace::of(record);
        Tombstone { version, place }
    }

    /// Whether the record may be a new event, which this tombstone's version would hide.
    pub fn hides(&self, record: &ConsumerRecord, version: i64) -> bool {
        let is_later = |other: StreamPlace| {
            (self.place)
                .is_none_or(|own| other.position > own.position || other.timeline > own.timeline)
        };
        version <= self.version && StreamPlace::of(record).is_some_and(is_later)
    }

    /// Stores this one in `last`, unless that has the same version or a higher one.
    pub fn raise(self, last: &mut Option<Tombstone>) {
        if last.is_none_or(|it| it.version < self.version) {
            *last = Some(self);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(position: &str, timeline: &str) -> ConsumerRecord {
        let headers = [(WAL_POSITION, position), (WAL_TIMELINE, timeline)];
        ConsumerRecord {
            headers: Vec::from(headers.map(|(name, text)| (name.into(), Some(text.into())))),
            ..ConsumerRecord::default()
        }
    }

    #[test]
    fn a_record_is_later_by_its_position_or_its_timeline_and_never_without_a_position() {
        for (tombstone, record, version, expected) in [
            (at("0/A:2", ""), at("0/A:3", ""), 3, true),
            (at("0/A:2", ""), at("0/10:1", ""), 1, true),
            (at("0/A:2", ""), at("0/10:1", ""), 4, false),
            (at("0/A:2", ""), at("0/A:2", ""), 3, false),
            (at("0/A:2", "2"), at("0/9:1", "2"), 1, false),
            (at("0/A:2", ""), at("0/9:1", "2"), 1, true),
            (at("", ""), at("0/9:1", ""), 1, true),
            (at("", ""), at("", ""), 1, false),
        ] {
            let found = Tombstone::of(&tombstone, 3).hides(&record, version);
            assert_eq!(found, expected, "{record:?} after {tombstone:?}");
        }
    }
}
