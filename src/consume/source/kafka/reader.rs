//! The records of one partition, as the Kafka client has read them ahead. They have a queue of their own there: a partition
//! whose handler is slow holds up no other.

use std::{
    ops::Range,
    sync::Arc,
    time::{Duration, SystemTime},
};

use anyhow::Context as _;
use futures_util::FutureExt as _;
use rdkafka::{
    Message as _, Offset,
    consumer::{Consumer as _, stream_consumer::StreamPartitionQueue},
    error::{KafkaError, KafkaResult},
    message::BorrowedMessage,
    types::RDKafkaErrorCode as Code,
};
use tokio::task::spawn_blocking;

use super::member::{GroupMember, MemberContext};
use crate::{
    base::error::{Exit, Stop},
    consume::{
        consumer::Consumer, core::ConsumerRecord, event::LAST_TIME,
        store::positions::PartitionOffsets,
    },
    core::receipt::is_receipt,
    kafka::reader::headers_of,
    stop,
};

/// Comes last, so it counts even if the record has a header of this name.
const TOPIC_HEADER: &str = "walpost_topic";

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
    consumer.parser.parse_kafka_record(record)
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
    fn a_dead_letter_is_a_copy_everywhere_but_in_its_own_topic() {
        let copy = with(&[("dead_letter_id", "1"), ("dead_letter_topic", "orders")]);
        assert!(is_copy(&copy, "dead") && !is_copy(&copy, "orders"));
        assert!(!is_copy(&with(&[]), "dead"));
    }
}
