//! Different records that have one event id. The consumer applies the first, and skips the others as duplicates
//! or stores them as dead letters.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use serde_json::Value;

use crate::{
    base::finding::Findings,
    consume::{
        consumer::Consumer,
        core::{ConsumerRecord, identity::may_equal},
        event::EventParser,
        source::kafka::copy_record,
    },
    kafka::reader::Record,
};

pub struct SampledEvent {
    /// `PARTITION/OFFSET`.
    position: String,
    id: String,
    scope: Option<String>,
    event_type: Option<String>,
    /// A hash of key and value.
    content: u64,
}

impl SampledEvent {
    /// `value` is the decoded one. Returns `None` for a record without an id, and for a replay, whose row may have changed.
    pub fn new(parser: &EventParser, record: &Record<'_>, value: Option<&[u8]>) -> Option<Self> {
        let event = parser.parse_kafka_record(ConsumerRecord {
            value: value.map(<[u8]>::to_vec),
            ..copy_record(record)
        });
        if event.is_replay {
            return None;
        }
        let mut content = DefaultHasher::new();
        record.key().hash(&mut content);
        // During a migration two publishers send the same event, each with its own spaces and order of fields.
        match value.map(serde_json::from_slice::<Value>) {
            Some(Ok(json)) => json.hash(&mut content),
            _ => value.hash(&mut content),
        }
        let id = parser.event_id.read(&event)?.into_owned();
        Some(SampledEvent {
            position: format!("{}/{}", record.partition(), record.offset()),
            id,
            scope: event.scope,
            event_type: event.event_type,
            content: content.finish(),
        })
    }

    fn has_id_of(&self, other: &Self) -> bool {
        self.id == other.id && may_equal(self.scope.as_ref(), other.scope.as_ref())
    }

    fn differs_from(&self, other: &Self) -> bool {
        self.content != other.content
            || !may_equal(self.event_type.as_ref(), other.event_type.as_ref())
    }
}

pub fn check(consumer: &Consumer, events: &[SampledEvent], findings: &mut Findings) {
    let skipped = Vec::from_iter(events.iter().filter_map(|event| {
        let first = events.iter().find(|first| event.has_id_of(first))?;
        event.differs_from(first).then_some((first, event))
    }));
    let Some((first, second)) = skipped.first() else {
        return;
    };
    let name = &consumer.name;
    let message = format!(
        "consumer {name}: {} of {} sampled records would be skipped as duplicates or become dead letters, although their key, type or value \
         differs: records {} and {} have the same id in {}",
        skipped.len(),
        events.len(),
        first.position,
        second.position,
        consumer.parser.event_id
    );
    let fix = "set `event_id` in this [[consumer]] to a header or a path that is unique for each event, or let the producers send one";
    findings.warn("consumer.shared_id", name, message, fix);
}
