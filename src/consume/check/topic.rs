//! The part of `walpost check` for a consumer's Kafka topic: it exists, its settings lose no event, its
//! group and its records may be read, and it still has all records from the stored positions on.

use tokio::task::spawn_blocking;
use tokio_postgres::Client;

use super::{group, sample};
use crate::{
    base::finding::Findings,
    config::{
        Config,
        kafka::{producer_settings, read_property_files},
    },
    consume::{
        consumer::Consumer,
        core::start::TopicFacts,
        source::kafka::{KAFKA_TIMEOUT, client_settings, startup, topics},
    },
    kafka::{Cluster, Factory, Settings, Tools, settings::main_producer},
};

/// `client` is connected to the consumer's database, if that is ready.
pub async fn check(
    config: &Config,
    consumer: &Consumer,
    client: Option<&Client>,
    findings: &mut Findings,
) -> anyhow::Result<()> {
    let name = &consumer.name;
    let found = describe_topic(config, consumer).await;
    let topic = &consumer.topic;
    let passed = |found: &(TopicFacts, Option<Settings>)| {
        let (facts, _settings) = found;
        let count = facts.partitions.len();
        format!("consumer {name}: topic {topic} has {count} partitions")
    };
    // `judge` adds a failure and returns `None` for an error. Otherwise it adds a pass and returns the
    // value.
    let Some((found, settings)) = findings.judge("consumer.topic", name, found, passed) else {
        return Ok(());
    };
    let settings = settings.unwrap_or_else(|| {
            let message = format!(
                "consumer {name}: the settings of topic {topic} cannot be read, so its compaction and timestamps were not checked"
            );
            // `Tools` writes commands for Kafka's own tools. Only those that create a topic use this count.
            let broker_count = 0;
            let fix = Tools::new(&config.kafka, broker_count).allow_topic_settings(topic);
            findings.warn("consumer.settings", name, message, fix);
            Settings::new()
        });
    check_settings(name, topic, &settings, findings);
    group::check(config, consumer, &found, client, findings).await?;
    sample::check(config, consumer, &found, findings).await?;
    if let Some(client) = client {
        // This compares the stored positions with the topic as a start does, but it writes nothing.
        let facts =
            startup::read_facts(client, &client_settings(config, consumer)?, consumer).await;
        let gaps = facts.and_then(|facts| match facts.missing() {
            Some(missing) => Err(startup::refusal(consumer, &missing)),
            None => Ok(()),
        });
        let passed = |(): &()| format!("consumer {name}: the topic has all events that it needs");
        findings.judge("consumer.gap", name, gaps, passed);
    }
    Ok(())
}

fn check_settings(name: &str, topic: &str, settings: &Settings, findings: &mut Findings) {
    let has = |setting: &str, value| settings.get(setting).is_some_and(|it| it.contains(value));
    if has("cleanup.policy", "compact") {
        let message = format!(
            "topic {topic} is compacted: of the events of a key only the last one may be left when consumer {name} comes to them"
        );
        let fix = "set cleanup.policy=delete on the topic";
        findings.warn("consumer.compaction", name, message, fix);
    }
    if has("message.timestamp.type", "LogAppendTime") {
        let message = format!(
            "topic {topic} has the broker's times: an event that is repeated after `keep` looks new, unless it has header occurred_at"
        );
        let fix = "set message.timestamp.type=CreateTime on the topic";
        findings.warn("consumer.timestamps", name, message, fix);
    }
}

/// Returns the topic's partitions, and its settings if they can be read.
async fn describe_topic(
    config: &Config,
    consumer: &Consumer,
) -> anyhow::Result<(TopicFacts, Option<Settings>)> {
    let (reader, name) = (client_settings(config, consumer)?, consumer.topic.clone());
    let topic = spawn_blocking(move || topics::query_topic(&reader, &name)).await??;
    // Only an admin client can read a topic's settings. `Cluster` is one, and takes a producer's properties.
    let mut properties = producer_settings(&config.kafka)?;
    properties.extend(read_property_files(&config.kafka)?);
    let brokers = &config.kafka.brokers;
    let producer = main_producer(brokers, &properties, &config.delivery, "walpost-check");
    let producer = Factory::new(producer, &config.kafka);
    let cluster = spawn_blocking(move || Cluster::open(&producer)).await??;
    let settings = cluster.settings(&[&consumer.topic], KAFKA_TIMEOUT).await;
    // Both an error and a refusal leave the topic out of the map.
    let settings = settings.unwrap_or_default().remove(&consumer.topic);
    // Closing the client waits for the brokers, so it runs in the background.
    spawn_blocking(move || drop(cluster));
    Ok((topic, settings))
}
