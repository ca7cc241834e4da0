//! Questions to the brokers about themselves and their topics. They block, so they are asked off the loop.
//!
//! Only an answer from an address that the cluster advertises counts. Records go there, and a configured address may work
//! while no advertised one does.

#![expect(unsafe_code)]

use std::{
    collections::BTreeSet,
    slice, thread,
    time::{Duration, Instant},
};

use rdkafka::{
    ClientContext,
    bindings::{rd_kafka_brokers_learned_ids, rd_kafka_mem_free},
    client::Client,
    error::{KafkaError, KafkaResult},
    metadata::{Metadata, MetadataPartition},
    types::RDKafkaErrorCode as Native,
};

use crate::core::sink::kafka::{
    TopicMetadata, TopicState,
    partition_health::{Health, Leader},
};

/// The client closes its connection to a configured address once it has learned the advertised ones.
const ASK_AGAIN: Duration = Duration::from_millis(5);

/// A broker has answered with an empty list of brokers, as the only one does while it is fenced.
pub(super) const NO_BROKERS: KafkaError = KafkaError::MetadataFetch(Native::BrokerNotAvailable);

/// Fetches the metadata of one topic, or of all, until an advertised broker answers. It tries for at most `timeout`.
pub fn from_advertised(
    client: &Client<impl ClientContext>,
    topic: Option<&str>,
    timeout: Duration,
) -> KafkaResult<Metadata> {
    let began = Instant::now();
    while let Some(left) = timeout.checked_sub(began.elapsed()) {
        let metadata = client.fetch_metadata(topic, left)?;
        // A configured address has no id. A broker that is leaving does not list itself, and the client then forgets it.
        let (brokers, origin) = (metadata.brokers(), metadata.orig_broker_id());
        if brokers.iter().any(|broker| broker.id() == origin) {
            return Ok(metadata);
        }
        // Asking again at once would flood that broker.
        if brokers.is_empty() {
            return Err(NO_BROKERS);
        }
        thread::sleep(ASK_AGAIN);
    }
    Err(KafkaError::MetadataFetch(Native::OperationTimedOut))
}

/// Returns the ids of the brokers whose advertised addresses the client has learned. It asks none of them.
pub(super) fn known_brokers(client: &Client<impl ClientContext>) -> Vec<i32> {
    let (client, mut count) = (client.native_ptr(), 0);
    // SAFETY: the client is alive. The list has `count` ids, and is ours to free.
    unsafe {
        let list = rd_kafka_brokers_learned_ids(client, &raw mut count);
        let ids = (count > 0).then(|| slice::from_raw_parts(list, count).to_vec());
        rd_kafka_mem_free(client, list.cast());
        ids.unwrap_or_default()
    }
}

/// One partition in a broker's answer.
#[derive(Clone, Debug)]
pub(super) struct Partition {
    pub id: i32,
    /// The id and the address of its leader, if that is up.
    pub leader: Option<(i32, String)>,
    pub replicas: Vec<i32>,
    pub in_sync: Vec<i32>,
}

/// What the brokers say of a topic that they were asked for. An error is no answer. `failure`: why the broker with this
/// number could not be reached.
pub fn answer(
    metadata: &Metadata,
    topic: &str,
    failure: impl Fn(i32) -> Option<String>,
) -> KafkaResult<TopicMetadata> {
    let found = metadata.topics().iter().find(|t| t.name() == topic);
    let Some(found) = found else {
        return Ok(TopicMetadata::new(TopicState::Missing, 0));
    };
    let partition = |partition: &MetadataPartition| {
        let mut brokers = metadata.brokers().iter();
        let leader = brokers.find(|broker| broker.id() == partition.leader());
        Partition {
            id: partition.id(),
            leader: leader.map(|it| (it.id(), format!("{}:{}", it.host(), it.port()))),
            replicas: partition.replicas().to_vec(),
            in_sync: partition.isr().to_vec(),
        }
    };
    let partitions: Vec<_> = found.partitions().iter().map(partition).collect();
    interpret(found.error().map(Native::from), &partitions, failure)
}

/// Returns what a topic's error and partitions mean, whichever request has fetched them.
pub(super) fn interpret(
    error: Option<Native>,
    partitions: &[Partition],
    failure: impl Fn(i32) -> Option<String>,
) -> KafkaResult<TopicMetadata> {
    let state = match error {
        None if partitions.is_empty() => TopicState::Missing,
        None => TopicState::Open,
        Some(Native::TopicAuthorizationFailed) => TopicState::Denied,
        Some(Native::UnknownTopicOrPartition | Native::UnknownTopic | Native::InvalidTopic) => {
            TopicState::Missing
        }
        // A new topic has no leaders for a moment; the producer waits for them by itself.
        Some(Native::LeaderNotAvailable) if !partitions.is_empty() => TopicState::Open,
        Some(code) => return Err(KafkaError::MetadataFetch(code)),
    };
    let health = |partition: &Partition| {
        let replicas = partition.replicas.iter().copied();
        Health {
            leader: partition.leader.as_ref().map(|(id, address)| Leader {
                address: address.clone(),
                failure: failure(*id),
            }),
            replicas: partition.replicas.len(),
            in_sync: partition.in_sync.len(),
            out_of_sync: replicas
                .filter(|id| !partition.in_sync.contains(id))
                .collect(),
        }
    };
    let mut sorted: Vec<_> = partitions.iter().collect();
    sorted.sort_by_key(|partition| partition.id);
    Ok(TopicMetadata {
        health: sorted.into_iter().map(health).collect(),
        ..TopicMetadata::new(state, partitions.len())
    })
}

/// Returns the ids of the brokers that have replicas and are down. Metadata lists only brokers that are up.
pub fn absent_brokers(metadata: &Metadata) -> BTreeSet<i32> {
    let partitions = metadata
        .topics()
        .iter()
        .flat_map(|topic| topic.partitions());
    let mut ids: BTreeSet<_> = partitions.flat_map(|one| one.replicas()).copied().collect();
    for broker in metadata.brokers() {
        ids.remove(&broker.id());
    }
    ids
}
