//! The records of one partition, as the Kafka client has read them ahead. They have a queue of their own there: a partition
//! whose handler is slow holds up no other.

use std::{
    borrow::Cow,
    ops::Range,
    sync::Arc,
    time::{Duration, SystemTime},
};

use anyhow::Context as _;
use futures_util::FutureExt as _;
use jiff::Timestamp;
use rdkafka::{
    Message as _, Offset,
    consumer::{Consumer as _, stream_consumer::StreamPartitionQueue},
    error::{KafkaError, KafkaResult},
    message::BorrowedMessage,
    types::RDKafkaErrorCode as Code,
};
use tokio::task::spawn_blocking;

use super::{
    group_offsets::PartitionOffsets,
    member::{GroupMember, MemberContext},
};
use crate::{
    base::error::{Exit, Stop},
    consume::{
        consumer::Consumer,
        core::{ConsumerRecord, identity::scope_headers},
        event::attribute::Attribute,
    },
    core::{
        dead_letter::messages::Fault,
        receipt::is_receipt,
        record::mapping::{OCCURRED_AT, WALPOST_REPLAY},
    },
    kafka::reader::headers_of,
    stop,
};

/// An id must fit into an index entry, and a little more.
pub const LONGEST_ID: usize = 1000;

/// Comes last, so it counts even if the record has a header of this name.
const TOPIC_HEADER: &str = "walpost_topic";

/// PostgreSQL knows later times, and people don't: 9999-12-31, in milliseconds.
const LAST_TIME: i64 = 253_402_300_799_999;

/// How long Kafka may take to say where a partition ends.
const KAFKA_TIMEOUT: Duration = Duration::from_secs(10);

/// Errors at which the client library skips a damaged batch. Reading on would lose its events.
pub fn is_final(error: &KafkaError) -> bool {
    let is_damaged = matches!(
        error.rdkafka_error_code(),
        Some(Code::BadMessage | Code::NotImplemented | Code::BadCompression)
    );
    is_damaged || matches!(error, KafkaError::MessageConsumptionFatal(_))
}

/// Kafka does not have the offset that comes next, and the client no longer reads the partition.
pub fn is_gap(error: &KafkaError) -> bool {
    let code = error.rdkafka_error_code();
    matches!(code, Some(Code::AutoOffsetReset | Code::OffsetOutOfRange))
}

pub struct KafkaReader {
    queue: StreamPartitionQueue<MemberContext>,
    member: Arc<GroupMember>,
    consumer: Arc<Consumer>,
    partition: i32,
}

impl KafkaReader {
    /// To be made before the partition is assigned to the client.
    pub fn new(
        member: &Arc<GroupMember>,
        consumer: Arc<Consumer>,
        partition: i32,
    ) -> Option<KafkaReader> {
        Some(KafkaReader {
            queue: member
                .shared()
                .split_partition_queue(&consumer.topic, partition)?,
            member: member.clone(),
            consumer,
            partition,
        })
    }

    /// Whoever gives up waiting loses none.
    pub async fn next(&self) -> KafkaResult<ConsumerRecord> {
        let message = self.queue.recv().await?;
        Ok(record(&self.consumer, &message))
    }

    /// One that is there already.
    pub fn ready(&self) -> Option<KafkaResult<ConsumerRecord>> {
        self.next().now_or_never()
    }

    /// Asks Kafka where these partitions of the topic end.
    pub async fn ends_of(&self, partitions: Range<i32>) -> anyhow::Result<PartitionOffsets> {
        let (member, topic) = (self.member.clone(), self.consumer.topic.clone());
        let end = move |partition| {
            let ends = member.fetch_watermarks(&topic, partition, KAFKA_TIMEOUT);
            let what = || format!("ask Kafka where partition {partition} ends");
            Ok((partition, ends.with_context(what)?.1))
        };
        spawn_blocking(move || partitions.map(end).collect()).await?
    }

    /// No record comes before this offset but those that were returned. It may be behind the last one: markers of transactions
    /// are no records.
    pub fn position(&self) -> Option<i64> {
        let all = self.member.position().ok()?;
        let ours = all.find_partition(&self.consumer.topic, self.partition)?;
        match ours.offset() {
            Offset::Offset(position) => Some(position),
            _ => None,
        }
    }
}

/// The record, owned, with the attributes of its event.
fn record(consumer: &Consumer, message: &BorrowedMessage<'_>) -> ConsumerRecord {
    let (partition, offset) = (message.partition(), message.offset());
    let headers = headers_of(message).map(|(name, value)| (name.into(), value.map(Vec::from)));
    let mut headers: Vec<_> = headers.collect();
    if consumer.adds_topic_header {
        headers.push((
            TOPIC_HEADER.to_owned(),
            Some(consumer.topic.clone().into_bytes()),
        ));
    }
    let sent_at = message.timestamp().to_millis().filter(|at| *at >= 0);
    let now = || {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        now.map_or(0, |now| now.as_millis() as i64)
    };
    let record = ConsumerRecord {
        partition,
        offset,
        key: message.key().map(<[u8]>::to_vec),
        at: sent_at.unwrap_or_else(now),
        headers,
        value: message.payload().map(<[u8]>::to_vec),
        ..ConsumerRecord::default()
    };
    if consumer.skips_copies && (is_copy(&record, &consumer.topic) || has_receipt(&record)) {
        // Under its place, so that it never claims the id of its event.
        return ConsumerRecord {
            partition,
            offset,
            event_id: format!("{partition}/{offset}"),
            at: record.at.min(LAST_TIME),
            is_copy: true,
            ..ConsumerRecord::default()
        };
    }
    let record = read_attributes(record, &consumer.event_id, &consumer.event_type);
    complete(record, consumer)
}

/// Whether it is the publisher's copy of a dead letter. One that was sent on to the event's own
/// topic is that event.
fn is_copy(record: &ConsumerRecord, topic: &str) -> bool {
    record.header("dead_letter_id").is_some() && record.header("dead_letter_topic") != Some(topic)
}

/// A consumer cannot know the `receipts_topic` of every publisher.
fn has_receipt(record: &ConsumerRecord) -> bool {
    record.key.is_none() && record.value.as_deref().is_some_and(is_receipt)
}

/// Fills in id, type and time of a record's event. Without an id it is known by its place.
pub fn read_attributes(
    record: ConsumerRecord,
    id: &Attribute,
    event_type: &Attribute,
) -> ConsumerRecord {
    let event_id = id.read(&record).filter(|id| id.len() <= LONGEST_ID);
    let fault = event_id.is_none().then(|| no_event_id(id));
    let place = || format!("{}/{}", record.partition, record.offset);
    let occurred_at = record.header(OCCURRED_AT);
    let occurred_at = occurred_at.and_then(|text| text.parse::<Timestamp>().ok());
    let at = occurred_at.map_or(record.at, |at| at.as_millisecond());
    ConsumerRecord {
        event_id: event_id.map_or_else(place, Cow::into_owned),
        event_type: event_type.read(&record).map(Cow::into_owned),
        at: at.clamp(0, LAST_TIME),
        is_undated: record.header("walpost_time") == Some("unknown"),
        is_replay: record.header(WALPOST_REPLAY).is_some(),
        fault,
        ..record
    }
}

/// Reads the attributes again after the record was decoded. `fault`: why a part of it was not.
pub fn decoded(
    mut record: ConsumerRecord,
    consumer: &Consumer,
    fault: Option<Fault>,
) -> ConsumerRecord {
    if let Some(queue) = &consumer.queue
        && queue.key.as_ref().is_some_and(Attribute::is_in_payload)
    {
        queue.read_key(&mut record);
    }
    let known_as = std::mem::take(&mut record.event_id);
    let mut record = read_attributes(record, &consumer.event_id, &consumer.event_type);
    // A queue's reader has made the place of a record without an id unique.
    if record.fault.is_some() {
        record.event_id = known_as;
    }
    record.fault = fault.or(record.fault);
    complete(record, consumer)
}

/// Reads the record of a dead letter by today's configuration. Its id was brought up to date when
/// the partition was taken over. Where today's attributes are missing, id and type stay as they were.
pub fn reread(record: ConsumerRecord, id: &Attribute, event_type: &Attribute) -> ConsumerRecord {
    // No configuration gives such a tombstone an id, so an operator's replay applies it under its place.
    let lacks_id = is_place(&record)
        && !cannot_have(&record, id)
        && id.read(&record).as_deref() != Some(record.event_id.as_str());
    let event_type = event_type.read(&record).map(Cow::into_owned);
    ConsumerRecord {
        event_type: event_type.or(record.event_type),
        fault: lacks_id.then(|| no_event_id(id)),
        ..record
    }
}

/// The last step for a record or a dead letter, after its id was read.
pub fn complete(mut record: ConsumerRecord, consumer: &Consumer) -> ConsumerRecord {
    let mut scopes = scope_headers(consumer.queue.is_some()).iter();
    record.scope = scopes.find_map(|name| Some(record.header(name)?.to_owned()));
    let Some(queue) = &consumer.queue else {
        return read_version(record, consumer.version.as_ref());
    };
    // A dead letter that was stored undecoded lacks such a key, and would pass the version guard.
    if record.key.is_none()
        && let Some(key) = queue.key.as_ref().filter(|key| key.is_in_payload())
    {
        record.key = key.read(&record).map(|text| text.as_bytes().to_vec());
    }
    let mut record = read_version(record, consumer.version.as_ref());
    if let Some(fault) = &mut record.fault
        && fault.code == "no_event_id"
        && consumer.event_id.name() == "event_id"
    {
        fault
            .text
            .push_str(", and property message_id counts if that header is missing");
    }
    record
}

/// Fills in the version of a record that has a key. Without one no handler may take the record: a
/// misspelled name would otherwise switch the guard off unnoticed.
fn read_version(mut record: ConsumerRecord, version: Option<&Attribute>) -> ConsumerRecord {
    let Some(version) = version.filter(|_| record.key.is_some() && record.fault.is_none()) else {
        return record;
    };
    let number = version.read(&record).and_then(|text| text.parse().ok());
    record.version = number;
    if number.is_none() && !cannot_have(&record, version) {
        record.fault = Some(Fault::event(
            "no_version",
            format!("{version} is missing, or no integer of 64 bits; consumer.version names it"),
        ));
    }
    record
}

/// Whether the attribute is in the value, and the record is a tombstone.
fn cannot_have(record: &ConsumerRecord, attribute: &Attribute) -> bool {
    attribute.is_in_payload() && record.value.is_none()
}

/// Whether the id is `PARTITION/OFFSET`. `--accept-gap` may have appended `@…`, and moved the dead
/// letter to another partition.
pub fn is_place(record: &ConsumerRecord) -> bool {
    let place = record.event_id.split('@').next().unwrap_or_default();
    place.split_once('/').is_some_and(|(partition, offset)| {
        partition.parse::<u32>().is_ok() && offset.parse() == Ok(record.offset)
    })
}

fn no_event_id(id: &Attribute) -> Fault {
    let kind = if id.is_in_payload() {
        "field"
    } else {
        "header"
    };
    Fault::event(
        "no_event_id",
        format!(
            "{id} is missing, or no text of 1 to {LONGEST_ID} bytes; consumer.event_id names the {kind}"
        ),
    )
}

/// The stop for an error after which the client is of no use.
pub fn broken(error: &KafkaError) -> Stop {
    stop!(Exit::Error, "the Kafka client cannot go on: {error}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(headers: &[(&str, &str)]) -> ConsumerRecord {
        let header = |(name, value): &(&str, &str)| (name.to_string(), Some((*value).into()));
        ConsumerRecord {
            partition: 2,
            offset: 7,
            headers: headers.iter().map(header).collect(),
            ..ConsumerRecord::default()
        }
    }

    #[test]
    fn the_last_of_two_headers_counts() {
        let record = with(&[
            ("id", "cause"),
            ("type", "Placed"),
            ("occurred_at", "1970-01-01T00:00:01Z"),
            ("id", "own"),
            ("type", "Paid"),
            ("occurred_at", "1970-01-01T00:00:02Z"),
        ]);
        let record = read_attributes(record, &Attribute::new("id"), &Attribute::new("type"));
        let event = (&*record.event_id, record.event_type.as_deref(), record.at);
        assert_eq!(event, ("own", Some("Paid"), 2000));
    }

    #[test]
    fn a_dead_letter_is_a_copy_everywhere_but_in_its_own_topic() {
        let copy = with(&[("dead_letter_id", "1"), ("dead_letter_topic", "orders")]);
        assert!(is_copy(&copy, "dead") && !is_copy(&copy, "orders"));
        assert!(!is_copy(&with(&[]), "dead"));
    }

    #[test]
    fn a_dead_letter_is_never_applied_under_its_place() {
        for (event_id, is_refused) in [
            ("2/7", true),
            ("5/7@1f", true),
            ("2/8", false),
            ("a", false),
        ] {
            let letter = ConsumerRecord {
                event_id: event_id.into(),
                ..with(&[("kind", "Paid")])
            };
            let letter = reread(letter, &Attribute::new("id"), &Attribute::new("kind"));
            assert_eq!(letter.fault.is_some(), is_refused, "{event_id}");
            assert_eq!(letter.event_type.as_deref(), Some("Paid"));
        }
    }

    #[test]
    fn a_record_with_a_key_needs_an_integer_as_its_version() {
        for (key, text, expected) in [
            (Some("a"), "12", (Some(12), false)),
            (Some("a"), "1.5", (None, true)),
            (Some("a"), "", (None, true)),
            (None, "", (None, false)),
        ] {
            let record = ConsumerRecord {
                key: key.map(Into::into),
                ..with(&[("v", text)])
            };
            let record = read_version(record, Some(&Attribute::new("v")));
            assert_eq!((record.version, record.fault.is_some()), expected, "{text}");
        }
    }
}
