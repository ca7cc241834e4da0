//! Reads the offsets that the consumer's group has committed in Kafka. Reading never starts from them.
//!
//! walpost copies a position to the group after its commit, so an offset is never beyond the position.
//! If it is, a member that does not use this database has read the partition.

use std::time::Duration;

use rdkafka::{
    Offset, TopicPartitionList,
    consumer::{BaseConsumer, Consumer, ConsumerContext},
    error::{KafkaError, KafkaResult},
    types::RDKafkaErrorCode as Code,
};

use super::{KAFKA_TIMEOUT, member::GroupMember};
use crate::{consume::store::positions::PartitionOffsets, kafka::reader::LastFailure};

/// Asks Kafka for the offsets that the member's group has committed in these partitions. Blocks.
pub(super) fn of_group(
    member: &GroupMember,
    topic: &str,
    partitions: &[i32],
) -> KafkaResult<PartitionOffsets> {
    query(&**member, topic, partitions, KAFKA_TIMEOUT)
}

/// Reads the same offsets with a client that has the group's name, but has not joined it. Blocks.
pub fn from_outside(
    client: &BaseConsumer<LastFailure>,
    topic: &str,
    partitions: &[i32],
) -> KafkaResult<PartitionOffsets> {
    // Without a right on the group the question only times out, and the refusal is in the client's
    // queue. The first try is short, so that this is seen soon.
    let ask = |timeout| {
        query(client, topic, partitions, timeout).map_err(|error| {
            let polls = (0..20).filter_map(|_| client.poll(Duration::from_millis(10)));
            polls
                .filter_map(Result::err)
                .find(is_denied)
                .unwrap_or(error)
        })
    };
    match ask(Duration::from_secs(1)) {
        Err(error) if !is_denied(&error) => ask(KAFKA_TIMEOUT),
        answer => answer,
    }
}

/// Whether the login lacks a right on the group.
pub fn is_denied(error: &KafkaError) -> bool {
    error.rdkafka_error_code() == Some(Code::GroupAuthorizationFailed)
}

/// Omits the partitions in which the group has committed no offset.
fn query<C: ConsumerContext>(
    client: &impl Consumer<C>,
    topic: &str,
    partitions: &[i32],
    timeout: Duration,
) -> KafkaResult<PartitionOffsets> {
    let mut list = TopicPartitionList::new();
    for partition in partitions {
        list.add_partition(topic, *partition);
    }
    let found = client.committed_offsets(list, timeout)?;
    let found = found.elements();
    let committed = found.iter().filter_map(|one| match one.offset() {
        Offset::Offset(offset) => Some((one.partition(), offset)),
        _ => None,
    });
    Ok(committed.collect())
}

/// Returns "partition 1" or "partitions 1, 3", for a message.
pub fn named(offsets: &PartitionOffsets) -> String {
    let numbers: Vec<_> = offsets.keys().map(i32::to_string).collect();
    let plural = if numbers.len() == 1 { "" } else { "s" };
    format!("partition{plural} {}", numbers.join(", "))
}
