//! Asks about many topics and partitions at once. Calls block.
//!
//! The requests grow with the number of leaders, and hardly with that of topics. Each topic has a result of its own, so one that
//! is missing or denied, or whose leader is silent, fails no other. `configs.rs` does the same for settings.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    thread,
    time::Duration,
};

use anyhow::{Context as _, anyhow};
use rdkafka::{ClientContext, Offset, client::Client, error::KafkaResult};

use super::{
    metadata::from_advertised,
    reader::{LastFailure, Offsets, Reader, offsets},
    topic_id::describe,
};
use crate::core::sink::kafka::TopicMetadata;

/// The most topics in one request, whose answer must arrive in time on a slow link.
pub const TOPICS_AT_ONCE: usize = 200;

/// Offsets by partition.
pub type Ranges = BTreeMap<i32, Range<i64>>;

/// Returns the metadata of the topics in their order, with their ids. It also renews the client's cache of leaders, so a
/// reader can fetch from them at once. `timeout` is for each request.
pub fn describe_topics(
    client: &Client<impl ClientContext>,
    topics: &[&str],
    timeout: Duration,
) -> KafkaResult<Vec<KafkaResult<TopicMetadata>>> {
    let Some(first) = topics.first() else {
        return Ok(Vec::new());
    };
    let broker = from_advertised(client, Some(first), timeout)?.orig_broker_id();
    let mut all = Vec::with_capacity(topics.len());
    for some in topics.chunks(TOPICS_AT_ONCE) {
        let described = describe(client, broker, some, false, timeout)?;
        all.extend(described.iter().map(|topic| topic.metadata(|_| None)));
    }
    Ok(all)
}

/// Returns where the partitions of each topic begin and end, by the client's isolation level. `described` is the result of
/// [`describe_topics`]. A topic that is missing or denied has no partition.
pub fn extents(
    client: &Reader,
    topics: &[&str],
    described: &[KafkaResult<TopicMetadata>],
    timeout: Duration,
) -> Vec<anyhow::Result<Ranges>> {
    let mut by_leader = BTreeMap::<&str, BTreeSet<(&str, i32)>>::new();
    for (name, topic) in topics.iter().zip(described) {
        for (partition, leader) in topic.iter().flat_map(leaders) {
            if let Some(leader) = leader {
                by_leader
                    .entry(leader)
                    .or_default()
                    .insert((name, partition));
            }
        }
    }
    // librdkafka returns no offset at all if one leader fails, so each leader is asked apart.
    let answers: BTreeMap<_, _> = thread::scope(|scope| {
        let mut asking = Vec::new();
        for (leader, partitions) in &by_leader {
            asking.push((
                *leader,
                scope.spawn(|| both_ends(client, partitions, timeout)),
            ));
        }
        let answers = asking.into_iter().map(|(leader, thread)| {
            let answer = thread.join();
            (
                leader,
                answer.unwrap_or_else(|_| Err(anyhow!("internal error"))),
            )
        });
        answers.collect()
    });
    let extent = |name: &str, partition: i32, leader: Option<&str>| {
        let answer = &answers[leader.context("it has no leader")?];
        let (starts, ends) = answer.as_ref().map_err(|error| anyhow!("{error:#}"))?;
        let place = (name.to_owned(), partition);
        let both = starts.get(&place).zip(ends.get(&place));
        let (start, end) = both.context("its leader's answer has no offset")?;
        anyhow::Ok(*start..*end)
    };
    let of_topic = |(name, topic): (&&str, &KafkaResult<TopicMetadata>)| {
        let topic = topic.as_ref().map_err(Clone::clone);
        let topic = topic.with_context(|| format!("ask Kafka for topic {name}"))?;
        let ranges = leaders(topic).map(|(partition, leader)| {
            let range = extent(name, partition, leader).with_context(|| {
                format!("ask Kafka where partition {partition} of topic {name} begins and ends")
            })?;
            anyhow::Ok((partition, range))
        });
        ranges.collect()
    };
    topics.iter().zip(described).map(of_topic).collect()
}

/// Returns the pause before the next attempt. A partition that is new, or whose leader changes, refuses requests for a while.
pub fn pause_after(attempts: u32) -> Duration {
    Duration::from_millis(100) * attempts.min(5)
}

/// Returns each partition with its leader's address.
fn leaders(topic: &TopicMetadata) -> impl Iterator<Item = (i32, Option<&str>)> {
    let leaders = topic.health.iter().map(|health| health.leader.as_ref());
    (0..).zip(leaders.map(|leader| Some(leader?.address.as_str())))
}

/// Asks for the beginnings first, so that none lies behind its end.
fn both_ends(
    client: &Reader,
    partitions: &BTreeSet<(&str, i32)>,
    timeout: Duration,
) -> anyhow::Result<(Offsets, Offsets)> {
    let ask = |at| {
        let found = offsets(&**client, partitions.iter().copied(), at, timeout);
        found.map_err(|error| LastFailure::explain(client, error))
    };
    Ok((ask(Offset::Beginning)?, ask(Offset::End)?))
}
