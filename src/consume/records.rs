//! The records of one partition, as the Kafka client has read them ahead. They have a queue of their own there: a partition
//! whose handler is slow holds up no other.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    time::SystemTime,
};

use futures_util::FutureExt as _;
use jiff::Timestamp;
use rdkafka::{
    Message as _, Offset,
    consumer::{Consumer as _, stream_consumer::StreamPartitionQueue},
    error::{KafkaError, KafkaResult},
    message::{BorrowedMessage, Headers as _},
    types::RDKafkaErrorCode as Code,
};

use super::{
    consumer::Consumer,
    core::Record,
    group::{Context, Member},
};
use crate::core::dead_letter::model::Fault;

/// An id must fit into an index entry, and a little more.
const LONGEST_ID: usize = 1000;

/// PostgreSQL knows later times, and people don't: 9999-12-31, in milliseconds.
const LAST_TIME: i64 = 253_402_300_799_999;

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

pub struct Records {
    queue: StreamPartitionQueue<Context>,
    member: Arc<Member>,
    consumer: Arc<Consumer>,
    partition: i32,
}

impl Records {
    /// To be made before the partition is assigned to the client.
    pub fn new(member: &Arc<Member>, consumer: Arc<Consumer>, partition: i32) -> Option<Records> {
        Some(Records {
            queue: member.split_partition_queue(&consumer.topic, partition)?,
            member: member.clone(),
            consumer,
            partition,
        })
    }

    /// Whoever gives up waiting loses none.
    pub async fn next(&self) -> KafkaResult<Record> {
        let message = self.queue.recv().await?;
        Ok(record(&self.consumer, &message))
    }

    /// One that is there already.
    pub fn ready(&self) -> Option<KafkaResult<Record>> {
        self.next().now_or_never()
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

/// The record, owned, with what the consumer's headers say of its event.
fn record(consumer: &Consumer, message: &BorrowedMessage<'_>) -> Record {
    let (partition, offset) = (message.partition(), message.offset());
    let mut headers = Vec::new();
    if let Some(all) = message.headers() {
        for at in 0..all.count() {
            // The client library's wrapper panics at a name that is not UTF-8. Such a header is left out.
            let one = catch_unwind(AssertUnwindSafe(|| all.try_get(at)));
            if let Ok(Some(header)) = one {
                headers.push((header.key.to_owned(), header.value.map(<[u8]>::to_vec)));
            }
        }
    }
    let value = |name: &str| {
        let header = headers.iter().find(|(found, _)| found == name);
        let value = header.and_then(|(_, value)| value.as_deref())?;
        let text = std::str::from_utf8(value).ok()?;
        (!text.is_empty() && !text.contains('\0')).then(|| text.to_owned())
    };
    let event_id = value(&consumer.event_id).filter(|id| id.len() <= LONGEST_ID);
    let occurred_at = value("occurred_at").and_then(|text| text.parse::<Timestamp>().ok());
    let sent_at = message.timestamp().to_millis().filter(|at| *at >= 0);
    let now = || {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        now.map_or(0, |now| now.as_millis() as i64)
    };
    let fault = event_id.is_none().then(|| Fault {
        class: "event",
        code: "no_event_id".into(),
        text: format!(
            "header {} is missing, or no text of 1 to {LONGEST_ID} bytes; consumer.event_id names the header",
            consumer.event_id
        ),
    });
    let at = occurred_at.map(|at| at.as_millisecond()).or(sent_at);
    Record {
        partition,
        offset,
        event_id: event_id.unwrap_or_else(|| format!("{partition}/{offset}")),
        event_type: value(&consumer.event_type),
        key: message.key().map(<[u8]>::to_vec),
        at: at.unwrap_or_else(now).clamp(0, LAST_TIME),
        is_replay: value("walpost_replay").as_deref() == Some("replay"),
        headers,
        value: message.payload().map(<[u8]>::to_vec),
        fault,
    }
}
