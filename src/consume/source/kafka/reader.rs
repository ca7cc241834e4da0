//! Reads one Kafka partition for its worker. The partition has a queue of its own in the Kafka client,
//! so one whose handler is slow holds up no other.

use std::sync::Arc;

use anyhow::Context as _;
use futures_util::FutureExt as _;
use jiff::Timestamp;
use rdkafka::{
    Message as _, Offset, TopicPartitionList,
    consumer::{Consumer as _, stream_consumer::StreamPartitionQueue},
    error::{KafkaError, KafkaResult},
    message::BorrowedMessage,
};
use tokio::{
    sync::mpsc::UnboundedSender,
    task::{block_in_place, spawn_blocking},
};

use super::{
    KAFKA_TIMEOUT,
    errors::{classify_kafka_error, fatal},
    member::{GroupMember, MemberContext},
};
use crate::{
    base::error::Stop,
    consume::{
        consumer::Consumer,
        core::ConsumerRecord,
        event::LAST_TIME,
        store::positions::PartitionOffsets,
        worker::{
            reader::{PartitionReader, ReadError, ReadResult},
            runtime::ConsumerRuntime,
        },
    },
    core::receipt::is_receipt,
    kafka::{
        has_other_topic_id,
        reader::{headers_of, offsets},
    },
};

/// Names the record's topic. It is appended last, so it overrides a header of the same name.
const TOPIC_HEADER: &str = "walpost_topic";

pub struct KafkaReader {
    queue: StreamPartitionQueue<MemberContext>,
    member: Arc<GroupMember>,
    consumer: Arc<Consumer>,
    /// The id of the topic in which the positions count.
    topic_id: Option<String>,
    partition: i32,
    /// Takes transient errors to the driver, which reports them.
    errors: UnboundedSender<KafkaError>,
}

impl KafkaReader {
    /// Call it before the partition is assigned to the client, or records would reach the common queue.
    pub fn new(
        member: &Arc<GroupMember>,
        runtime: &ConsumerRuntime,
        partition: i32,
        errors: &UnboundedSender<KafkaError>,
    ) -> KafkaResult<Self> {
        let topic = &runtime.consumer.topic;
        let queue = member.shared().split_partition_queue(topic, partition);
        Ok(KafkaReader {
            queue: queue.ok_or_else(|| KafkaError::Subscription(topic.clone()))?,
            member: member.clone(),
            consumer: runtime.consumer.clone(),
            topic_id: runtime.topic_id.get().cloned(),
            partition,
            errors: errors.clone(),
        })
    }
}

impl PartitionReader for KafkaReader {
    const IS_PAUSABLE: bool = true;

    fn set_paused(&self, is_paused: bool) -> Result<(), Stop> {
        let mut list = TopicPartitionList::new();
        list.add_partition(&self.consumer.topic, self.partition);
        // Both wait for the client's main thread, but for no broker.
        let result = block_in_place(|| {
            if is_paused {
                self.member.pause(&list)
            } else {
                self.member.resume(&list)
            }
        });
        result.map_err(fatal)
    }

    async fn next(&self) -> ReadResult {
        let message = self.queue.recv().await.map_err(|error| {
            let place = || {
                format!(
                    "partition {} of topic {}",
                    self.partition, self.consumer.topic
                )
            };
            let class = classify_kafka_error(&error, place);
            if let ReadError::Transient = class {
                let _ = self.errors.send(error);
            }
            class
        })?;
        Ok(to_record(&self.consumer, &message))
    }

    fn try_next(&self) -> Option<ReadResult> {
        self.next().now_or_never()
    }

    /// The client fetches by the topic's id, so it has the new one before it gets a record of the new topic.
    fn has_new_topic(&self) -> bool {
        let id = self.topic_id.as_deref();
        id.is_some_and(|id| has_other_topic_id(self.member.client(), id))
    }

    /// Kafka needs no acknowledgement, because the position in the database says where to go on.
    fn acknowledge(&self, _: i64) {}

    /// Returns the client's own position, which also passes offsets without a record, such as transaction markers.
    /// `None`: the client has passed no offset since the last seek, or cannot report its position.
    fn read_position(&self) -> Option<i64> {
        let all = self.member.position().ok()?;
        let ours = all.find_partition(&self.consumer.topic, self.partition)?;
        match ours.offset() {
            Offset::Offset(position) => Some(position),
            _ => None,
        }
    }

    /// Asks Kafka for the end offsets of the partitions with lower numbers than this one.
    async fn ends_of_lower(&self) -> anyhow::Result<PartitionOffsets> {
        let (member, topic) = (self.member.clone(), self.consumer.topic.clone());
        let lower = 0..self.partition;
        let ask = move || {
            let places = lower.clone().map(|partition| (topic.as_str(), partition));
            let ends = offsets(&**member, places, Offset::End, KAFKA_TIMEOUT);
            let ends = ends.context("ask Kafka where the lower partitions end")?;
            let end_of = |partition| {
                let end = ends.get(&(topic.clone(), partition));
                let what = || format!("Kafka does not say where partition {partition} ends");
                Ok((partition, *end.with_context(what)?))
            };
            lower.map(end_of).collect()
        };
        spawn_blocking(ask).await?
    }
}

/// Copies the message, and reads the attributes of its event.
fn to_record(consumer: &Consumer, message: &BorrowedMessage<'_>) -> ConsumerRecord {
    let (partition, offset) = (message.partition(), message.offset());
    let headers = headers_of(message).map(|(name, value)| (name.into(), value.map(Vec::from)));
    let mut headers: Vec<_> = headers.collect();
    if consumer.adds_topic_header {
        headers.push((TOPIC_HEADER.into(), Some(consumer.topic.clone().into())));
    }
    let sent_at = message.timestamp().to_millis().filter(|at| *at >= 0);
    let record = ConsumerRecord {
        partition,
        offset,
        key: message.key().map(<[u8]>::to_vec),
        at: sent_at.unwrap_or_else(|| Timestamp::now().as_millisecond()),
        headers,
        value: message.payload().map(<[u8]>::to_vec),
        ..ConsumerRecord::default()
    };
    parse_record(consumer, record)
}

/// Reads the attributes of the record's event, or marks it as a copy.
pub fn parse_record(consumer: &Consumer, record: ConsumerRecord) -> ConsumerRecord {
    let ConsumerRecord {
        partition, offset, ..
    } = record;
    // `skips_copies` is set if a `topic_pattern` found the topic, which may then be one of the publisher's own.
    if consumer.skips_copies && (is_copy(&record, &consumer.topic) || has_receipt(&record)) {
        // The applier skips this record. It gets an id of its own, because the event's id would make the
        // real event a duplicate.
        return ConsumerRecord {
            partition,
            offset,
            event_id: format!("{partition}/{offset}"),
            // The parser, which this record bypasses, also cuts times at the year 9999.
            at: record.at.min(LAST_TIME),
            is_copy: true,
            ..ConsumerRecord::default()
        };
    }
    consumer.parser.parse_kafka_record(record)
}

/// Whether the record is the publisher's copy of a dead letter. Header `dead_letter_topic` names the topic that the
/// event was meant for. A copy that someone has forwarded to that topic counts as the event itself.
fn is_copy(record: &ConsumerRecord, topic: &str) -> bool {
    record.header("dead_letter_id").is_some() && record.header("dead_letter_topic") != Some(topic)
}

/// Recognises a receipt by its value, as the publishers' `receipts_topic` is not configured here.
fn has_receipt(record: &ConsumerRecord) -> bool {
    record.key.is_none() && record.value.as_deref().is_some_and(is_receipt)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(headers: &[(&str, &str)]) -> ConsumerRecord {
        let header = |(name, value): &(&str, &str)| (name.to_string(), Some((*value).into()));
        ConsumerRecord {
            headers: headers.iter().map(header).collect(),
            ..ConsumerRecord::default()
        }
    }

    #[test]
    fn a_dead_letter_is_a_copy_everywhere_but_in_its_own_topic() {
        let copy = with(&[("dead_letter_id", "1"), ("dead_letter_topic", "orders")]);
        assert!(is_copy(&copy, "dead") && !is_copy(&copy, "orders"));
        assert!(!is_copy(&with(&[]), "dead"));
    }
}
