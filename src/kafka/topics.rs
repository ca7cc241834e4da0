//! Asks about many topics and partitions at once. Calls block.
//!
//! The requests grow with the number of leaders, and hardly with that of topics. Each topic has a result of its own, so one that
//! is missing or denied, or whose leader is silent or refuses it, fails no other. `configs.rs` does the same for settings.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    thread,
    time::Duration,
};

use anyhow::{Context as _, anyhow};
use rdkafka::{
    ClientContext, Offset,
    client::Client,
    error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code},
};

use super::{
    metadata::from_advertised,
    reader::{LastFailure, OffsetResults, Reader, offset_results},
    topic_id::{Description, describe},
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
    let described = descriptions(client, topics, false, timeout)?;
    Ok(described.iter().map(|it| it.metadata(|_| None)).collect())
}

/// Returns a description for each of `topics`, in their order. `timeout` is for each request.
pub(super) fn descriptions(
    client: &Client<impl ClientContext>,
    topics: &[&str],
    with_rights: bool,
    timeout: Duration,
) -> KafkaResult<Vec<Description>> {
    let Some(first) = topics.first() else {
        return Ok(Vec::new());
    };
    let broker = from_advertised(client, Some(first), timeout)?.orig_broker_id();
    let mut all = Vec::with_capacity(topics.len());
    for some in topics.chunks(TOPICS_AT_ONCE) {
        all.extend(describe(client, broker, some, with_rights, timeout)?);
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
    // librdkafka returns no offset at all if one leader is silent, so each leader is asked apart.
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
        let start = offset_of(starts, name, partition)?;
        let both = start.zip(offset_of(ends, name, partition)?);
        let (start, end) = both.context("its leader's answer has no offset")?;
        anyhow::Ok(start..end)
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

/// Cuts off the beginnings of each topic's extents, up to the first record with this timestamp or a later one. The outer
/// error means that a leader has not answered. An empty result may be wrong, so use `Scan::since`.
pub(super) fn extents_since(
    client: &Reader,
    topics: &[(&str, &Ranges)],
    millis: i64,
    timeout: Duration,
) -> KafkaResult<Vec<anyhow::Result<Ranges>>> {
    let partitions = topics
        .iter()
        .flat_map(|(topic, extents)| extents.keys().map(|partition| (*topic, *partition)));
    let starts = offset_results(
        &**client,
        partitions,
        Offset::Offset(millis.max(0)),
        timeout,
    )?;
    let of_topic = |(topic, extents): &(&str, &Ranges)| {
        let ranges = extents.iter().map(|(&partition, extent)| {
            let start = offset_of(&starts, topic, partition).with_context(|| {
                format!(
                    "ask Kafka for the offset of a time in partition {partition} of topic {topic}"
                )
            })?;
            let start = start.map_or(extent.end, |start| start.min(extent.end));
            anyhow::Ok((partition, start..extent.end))
        });
        ranges.collect()
    };
    Ok(topics.iter().map(of_topic).collect())
}

fn offset_of(results: &OffsetResults<'_>, topic: &str, partition: i32) -> KafkaResult<Option<i64>> {
    let result = results.get(&(topic, partition)).cloned();
    result.unwrap_or(Err(KafkaError::OffsetFetch(Code::Partial)))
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
fn both_ends<'a>(
    client: &Reader,
    partitions: &BTreeSet<(&'a str, i32)>,
    timeout: Duration,
) -> anyhow::Result<(OffsetResults<'a>, OffsetResults<'a>)> {
    let ask = |at| {
        let found = offset_results(&**client, partitions.iter().copied(), at, timeout);
        found.map_err(|error| LastFailure::explain(client, error))
    };
    Ok((ask(Offset::Beginning)?, ask(Offset::End)?))
}

#[cfg(test)]
mod tests {
    use rdkafka::{
        consumer::Consumer as _,
        mocking::MockCluster,
        producer::DefaultProducerContext,
        types::{RDKafkaApiKey, RDKafkaRespErr::RD_KAFKA_RESP_ERR_OFFSET_NOT_AVAILABLE},
    };

    use super::*;
    use crate::kafka::{Factory, settings};

    const TOPICS: [&str; 2] = ["sick", "sound"];
    const TIMEOUT: Duration = Duration::from_secs(60);

    /// Broker 1 leads both topics, and the reader has described them.
    struct Scene {
        reader: Reader,
        described: Vec<KafkaResult<TopicMetadata>>,
        kafka: MockCluster<'static, DefaultProducerContext>,
    }

    impl Scene {
        fn new() -> Scene {
            let kafka = MockCluster::new(2).unwrap();
            for topic in TOPICS {
                kafka.create_topic(topic, 1, 2).unwrap();
                kafka.partition_leader(topic, 0, Some(1)).unwrap();
            }
            let mut settings = settings::reader(&kafka.bootstrap_servers(), &[], "test");
            settings::make_questioner(&mut settings);
            let factory = Factory::without_token(settings);
            let reader: Reader = factory.create(LastFailure::default()).unwrap();
            let described = describe_topics(reader.client(), &TOPICS, TIMEOUT).unwrap();
            Scene {
                reader,
                described,
                kafka,
            }
        }

        /// Makes broker 1 refuse the partition of one topic.
        fn move_sick_partition(&self) {
            self.kafka.partition_leader("sick", 0, Some(2)).unwrap();
        }
    }

    #[test]
    fn a_refused_partition_fails_no_other_topic_of_its_leader() {
        let scene = Scene::new();
        scene.move_sick_partition();
        let found = extents(&scene.reader, &TOPICS, &scene.described, TIMEOUT);
        assert_eq!(found[1].as_ref().unwrap(), &Ranges::from([(0, 0..0)]));
    }

    #[test]
    fn a_refused_partition_fails_no_search_by_time_in_another_topic() {
        let scene = Scene::new();
        scene.move_sick_partition();
        let all = Ranges::from([(0, 2..5)]);
        let topics = TOPICS.map(|topic| (topic, &all));
        let found = extents_since(&scene.reader, &topics, 1, TIMEOUT).unwrap();
        assert_eq!(found[1].as_ref().unwrap(), &Ranges::from([(0, 5..5)]));
    }

    #[test]
    fn a_refusal_names_its_partition_and_no_earlier_failure_of_a_connection() {
        let scene = Scene::new();
        let failure = Some("Connection refused".to_owned());
        scene.reader.context().set(failure);
        let errors = [RD_KAFKA_RESP_ERR_OFFSET_NOT_AVAILABLE; 4];
        scene
            .kafka
            .request_errors(RDKafkaApiKey::ListOffsets, &errors);
        let mut found = extents(&scene.reader, &TOPICS, &scene.described, TIMEOUT);
        let error = format!("{:#}", found.remove(0).unwrap_err());
        assert!(error.contains("partition 0 of topic sick"), "{error}");
        assert!(error.contains("OffsetNotAvailable"), "{error}");
        assert!(!error.contains("Connection refused"), "{error}");

        let answer = KafkaError::MetadataFetch(Code::OffsetNotAvailable);
        let error = LastFailure::explain(&scene.reader, answer).to_string();
        assert!(!error.contains("Connection refused"), "{error}");
    }
}
