//! Streams Kafka's records into a [`Comparison`].
//!
//! The oldest record of a partition and the last one of a key show what Kafka has removed, but only by
//! their rows. Those may lie outside the compared rows. So their ids are kept, and looked up afterwards.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use jiff::Timestamp;
use tracing::debug;

use super::{content::content_digests, id_headers::IdHeaders, undone::fate_of};
use crate::{
    core::{
        record::mapping::Format,
        wal::position::{Lsn, Position},
    },
    kafka::{CleanupPolicy, Ranges, Scan, reader::Record},
    postgres::outbox::{
        audited::{RowOfRecord, row_of_record},
        reader::Reader,
    },
    tools::audit::judge::{
        comparison::Comparison,
        event::{Digest, TopicIndex, digest},
        record::{Location, Relation, TopicFacts, TopicRecord},
        undone::{Failovers, Fate},
    },
};

#[derive(Default)]
pub struct RecordSettings {
    pub id_headers: IdHeaders,
    /// The records of the compared rows have timestamps from the first of these, and before the second.
    pub from_ms: Option<i64>,
    pub before_ms: Option<i64>,
    /// Like `from_ms`, without the backdated rows of a window of time.
    pub window_from_ms: Option<i64>,
    /// The format of the values, if they are compared.
    pub compared_format: Option<Format>,
    /// The positions of the slot's present generation, if it had an earlier one.
    pub generation_positions: Option<Range<Lsn>>,
    /// The key whose last record is kept.
    pub watched_key: Option<Digest>,
    pub failovers: Option<Arc<Failovers>>,
}

/// What a record's key and headers show. Reading them is the costly part, so the tables of a topic share it.
#[derive(Clone, Copy)]
pub struct ParsedRecord {
    id: Option<Digest>,
    key: Option<Digest>,
    position: Option<Position>,
    is_replay: bool,
    is_of_other_producer: bool,
    is_undone: bool,
}

struct KeptRecord {
    record: TopicRecord,
    /// `None` if its row is among the compared ones, or its id is no text.
    id_to_look_up: Option<String>,
}

pub struct RecordReader {
    settings: RecordSettings,
    /// By topic and partition.
    oldest: BTreeMap<(TopicIndex, i32), KeptRecord>,
    last_of_key: Option<KeptRecord>,
}

impl RecordReader {
    pub fn new(settings: RecordSettings) -> RecordReader {
        RecordReader {
            settings,
            oldest: BTreeMap::new(),
            last_of_key: None,
        }
    }

    /// Adds a record to the comparison, and returns whether it has a row there.
    pub fn add(&mut self, topic: TopicIndex, raw: &Record<'_>, into: &mut Comparison) -> bool {
        self.add_parsed(topic, raw, self.parse(raw), into)
    }

    /// Returns whether both can share the result of [`RecordReader::parse`].
    pub fn parses_like(&self, other: &RecordReader) -> bool {
        self.settings.id_headers == other.settings.id_headers
    }

    pub fn parse(&self, raw: &Record<'_>) -> ParsedRecord {
        let provenance = self.settings.id_headers.read(raw);
        let position = provenance.position;
        let fate = fate_of(raw, self.settings.failovers.as_deref());
        ParsedRecord {
            id: provenance.id.map(digest),
            key: raw.key().map(digest),
            position: position.and_then(|text| std::str::from_utf8(text).ok()?.parse().ok()),
            is_replay: provenance.is_replay,
            is_of_other_producer: provenance.is_of_other_producer,
            is_undone: matches!(fate, Fate::Undone(_)),
        }
    }

    pub fn add_parsed(
        &mut self,
        topic: TopicIndex,
        raw: &Record<'_>,
        parsed: ParsedRecord,
        into: &mut Comparison,
    ) -> bool {
        let settings = &self.settings;
        // A new row may have the id of an undone event, and its record may have that position.
        if parsed.is_undone {
            return false;
        }
        let record = topic_record(settings, topic, raw, parsed);
        let digests = |format| content_digests(format, raw.value(), raw.headers());
        let has_row = into.add_record(record, || settings.compared_format.map(digests));
        let keep = || {
            let id = settings.id_headers.read(raw).id.filter(|_| !has_row);
            let id = id.and_then(|id| std::str::from_utf8(id).ok());
            KeptRecord {
                record,
                id_to_look_up: id.filter(|id| !id.contains('\0')).map(str::to_owned),
            }
        };
        let oldest = self.oldest.get(&(topic, raw.partition()));
        let is_oldest = oldest.is_none_or(|kept| raw.offset() < kept.record.location.offset);
        if is_oldest && record.is_event_in_commit_order() {
            self.oldest.insert((topic, raw.partition()), keep());
        }
        let last = self.last_of_key.as_ref();
        let is_last = last.is_none_or(|kept| raw.offset() > kept.record.location.offset);
        if is_last && record.key.is_some() && record.key == settings.watched_key {
            self.last_of_key = Some(keep());
        }
        has_row
    }

    /// Looks up the rows of the kept records. A failure only leaves the comparison less certain.
    pub async fn look_up_rows(
        &self,
        table: &Reader,
        topic: TopicIndex,
        facts: &TopicFacts,
        into: &mut Comparison,
    ) {
        let edges = into.edge_records();
        let cut = (0..facts.partitions() as i32).filter(|it| facts.has_lost_start(*it));
        let oldest = cut.filter_map(|partition| self.oldest.get(&(topic, partition)));
        for kept in self.last_of_key.iter().chain(oldest) {
            if let Some(id) = &kept.id_to_look_up {
                match row_of_record(table, id).await {
                    Ok(RowOfRecord::Own { row_order }) => {
                        edges.set_row_order(&kept.record, row_order)
                    }
                    Ok(RowOfRecord::Unordered) => edges.forget_oldest(&kept.record),
                    Ok(RowOfRecord::NoRow) => {}
                    Err(error) => debug!("cannot look up the row of a record: {error:#}"),
                }
            }
        }
    }
}

fn topic_record(
    settings: &RecordSettings,
    topic: TopicIndex,
    raw: &Record<'_>,
    parsed: ParsedRecord,
) -> TopicRecord {
    let position = parsed.position;
    let positions = position.zip(settings.generation_positions.as_ref());
    TopicRecord {
        id: parsed.id,
        key: parsed.key,
        location: Location {
            topic,
            partition: raw.partition(),
            offset: raw.offset(),
            position,
        },
        is_replay: parsed.is_replay,
        is_of_other_producer: parsed.is_of_other_producer,
        is_of_former_slot: positions.is_some_and(|(it, own)| !own.contains(&it.commit)),
        by_timestamp: match raw.timestamp() {
            time if settings.from_ms.is_some_and(|from| time < from) => Relation::Earlier,
            time if settings.before_ms.is_some_and(|end| time >= end) => Relation::Later,
            _ => Relation::Unknown,
        },
        is_before_window: Some(raw.timestamp()) < settings.window_from_ms,
    }
}

/// Returns what is known of a topic with these offsets before it is read. A missing topic has none.
pub fn describe_topic(scan: &mut Scan, name: &str, offsets: &Ranges) -> TopicFacts {
    let policy = (!offsets.is_empty()).then(|| scan.cleanup_policy(name).ok());
    topic_facts(offsets, policy.flatten().as_ref())
}

/// Like [`describe_topic`], with the policy that Kafka has given, if any.
pub fn topic_facts(offsets: &Ranges, policy: Option<&CleanupPolicy>) -> TopicFacts {
    let mut facts = TopicFacts {
        start_offsets: start_offsets(offsets),
        ..TopicFacts::default()
    };
    if offsets.is_empty() {
        facts.is_compacted = Some(false);
    } else if let Some(policy) = policy {
        facts.is_compacted = Some(policy.is_compacted);
        // The other half allows for clocks that differ, and for the time that the topic takes to read.
        let now_ms = Timestamp::now().as_millisecond();
        facts.retained_since_ms = policy.retention_ms.map(|ms| now_ms - ms / 2);
        let may_be_cut = |range: &Range<i64>| match policy.retention_bytes {
            Some(i64::MAX) => false,
            // Kafka leaves at least that many bytes in the partition.
            Some(1..) => !range.is_empty(),
            _ => true,
        };
        let cut = offsets.iter().filter(|(_, range)| may_be_cut(range));
        facts.limited_by_size = cut.map(|(partition, _)| *partition).collect();
    }
    facts
}

pub fn start_offsets(offsets: &Ranges) -> Vec<i64> {
    offsets.values().map(|range| range.start).collect()
}

/// Cuts each partition's range where its range in `later` begins.
pub fn ending_before(mut ranges: Ranges, later: &Ranges) -> Ranges {
    for (range, later) in ranges.values_mut().zip(later.values()) {
        range.end = later.start;
    }
    ranges
}
