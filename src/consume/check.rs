//! The consumers' part of `walpost check`: their function, their topic, and all events since their positions.

mod group;
pub mod prerequisites;
pub mod privileges;
mod queue;
mod sample;

use std::time::Duration;

use rdkafka::consumer::BaseConsumer;
use tokio::{task::spawn_blocking, time::timeout};
use tokio_postgres::Client;

use super::{
    consumer::Consumer,
    core::start::TopicFacts,
    handler::Handler,
    source::{
        kafka::{client_settings, startup, topics},
        topic_set::TopicSet,
    },
    store::{positions, queue_gap},
};
use crate::{
    base::finding::Findings,
    config::{
        Config,
        kafka::{producer_settings, read_property_files},
    },
    kafka::{
        self, Cluster, Factory, Settings, Tools, reader::LastFailure, settings::main_producer,
    },
    postgres::client::conninfo::ConnInfo,
};

/// How long the brokers may take to answer.
const PATIENCE: Duration = Duration::from_secs(10);

/// `client`: of the consumers' database, if it answers. `ask_process` returns the status of a
/// consumer that is running.
pub async fn check(
    config: &Config,
    info: &ConnInfo,
    client: Option<&Client>,
    ask_process: impl AsyncFn(&str) -> Option<serde_json::Value>,
    findings: &mut Findings,
) -> anyhow::Result<()> {
    for (consumer, handler) in consumers(config, findings).await? {
        let name = &consumer.name;
        let mut is_ready = false;
        if let Some(client) = client
            && privileges::check(client, &info.user, &consumer, findings).await
        {
            let checked = prerequisites::check(client, info, &consumer).await;
            let well = |(): &()| format!("consumer {name}: its database is ready");
            is_ready = findings
                .judge("consumer.function", name, checked, well)
                .is_some();
        }
        if let Handler::Http(receiver) = &handler {
            let well = |(): &()| format!("consumer {name}: {handler} can be reached");
            findings.judge("consumer.receiver", name, receiver.reach().await, well);
            for word in receiver.unknown_placeholders() {
                let message = format!(
                    "consumer {name}: {{{word}}} in its url is no placeholder, and is sent as it is"
                );
                let fix = "if it is misspelled, use {id}, {type}, {key}, {header.NAME} or {payload->FIELD}; otherwise write the braces as %7B and %7D";
                findings.warn("consumer.url", name, message, fix);
            }
        }
        // Only a call with an event shows how the handler answers, and `check` makes none.
        if let Some(answer) = ask_process(name).await
            && let Some(reason) = answer["reason"].as_str()
        {
            let message = format!("consumer {name} runs and is not ready: {reason}");
            let fix = "repair that; after a change of the configuration, start the consumer again";
            // RabbitMQ's words for a login or a permission that waiting does not repair.
            if reason.contains("ACCESS_REFUSED") || reason.contains("NOT_ALLOWED") {
                findings.fail("consumer.ready", name, message, fix);
            } else {
                findings.warn("consumer.ready", name, message, fix);
            }
        }
        if let Some(source) = &consumer.queue {
            queue::check(name, source, findings).await;
            if let Some(client) = client.filter(|_| is_ready) {
                let gap = queue_gap::check(client, &consumer).await;
                let well = |(): &()| format!("consumer {name}: no gap is recorded");
                findings.judge("consumer.gap", name, gap, well);
            }
            continue;
        }
        let found = topic(config, &consumer).await;
        let topic = &consumer.topic;
        let well = |found: &(TopicFacts, Option<Settings>)| {
            format!(
                "consumer {name}: topic {topic} has {} partitions",
                found.0.partitions.len()
            )
        };
        let Some((found, settings)) = findings.judge("consumer.topic", name, found, well) else {
            continue;
        };
        let settings = settings.unwrap_or_else(|| {
            let message = format!(
                "consumer {name}: the settings of topic {topic} cannot be read, so its compaction and timestamps were not checked"
            );
            let fix = Tools::new(&config.kafka, 0).allow_topic_settings(topic);
            findings.warn("consumer.settings", name, message, fix);
            Settings::new()
        });
        let has =
            |setting: &str, value: &str| settings.get(setting).is_some_and(|v| v.contains(value));
        if has("cleanup.policy", "compact") {
            let message = format!(
                "topic {topic} is compacted: of the events of a key only the last one may be left when consumer {name} comes to them"
            );
            findings.warn(
                "consumer.compaction",
                name,
                message,
                "set cleanup.policy=delete on the topic",
            );
        }
        if has("message.timestamp.type", "LogAppendTime") {
            let message = format!(
                "topic {topic} has the broker's times: an event that is repeated after `keep` looks new, unless it has header occurred_at"
            );
            findings.warn(
                "consumer.timestamps",
                name,
                message,
                "set message.timestamp.type=CreateTime on the topic",
            );
        }
        let client = client.filter(|_| is_ready);
        group::check(config, &consumer, &found, client, findings).await?;
        sample::check(config, &consumer, &found, findings).await?;
        if let Some(client) = client {
            let facts =
                startup::read_facts(client, &client_settings(config, &consumer)?, &consumer).await;
            let gaps = facts.and_then(|facts| match facts.missing() {
                Some(missing) => Err(positions::gap_error(
                    &consumer,
                    &missing.why,
                    missing.remedy,
                )),
                None => Ok(()),
            });
            let well = |(): &()| format!("consumer {name}: the topic has all events that it needs");
            findings.judge("consumer.gap", name, gaps, well);
        }
    }
    Ok(())
}

/// Returns the consumer of each topic, also of those that match a pattern now.
async fn consumers(
    config: &Config,
    findings: &mut Findings,
) -> anyhow::Result<Vec<(Consumer, Handler)>> {
    let mut all = Vec::new();
    for one in &config.consumer {
        let (subscription, name) = (TopicSet::new(config, one)?, &one.name);
        all.extend(subscription.with_handler(subscription.listed()));
        if subscription.has_pattern() {
            let found = subscription.discover(config).await;
            let well = |found: &Vec<Consumer>| {
                format!("consumer {name}: its pattern adds {} topics", found.len())
            };
            let found = findings.judge("consumer.topic_pattern", name, found, well);
            all.extend(subscription.with_handler(found.unwrap_or_default()));
        }
    }
    Ok(all)
}

/// Asks Kafka with a client that has the consumer's group, and never joins it.
async fn ask<T: Send + 'static>(
    config: &Config,
    consumer: &Consumer,
    question: impl FnOnce(&BaseConsumer<LastFailure>) -> T + Send + 'static,
) -> anyhow::Result<T> {
    let mut factory = client_settings(config, consumer)?;
    factory.settings.set("enable.partition.eof", "true");
    let client: kafka::Client<BaseConsumer<LastFailure>> = factory.create(LastFailure::default())?;
    let (answer, client) = spawn_blocking(move || (question(&client), client)).await?;
    // Closing it waits for the group's coordinator, without a limit.
    let _ = timeout(Duration::from_secs(1), spawn_blocking(move || drop(client))).await;
    Ok(answer)
}

/// Where its partitions begin and end, and its settings if they can be read.
async fn topic(
    config: &Config,
    consumer: &Consumer,
) -> anyhow::Result<(TopicFacts, Option<Settings>)> {
    let (reader, name) = (client_settings(config, consumer)?, consumer.topic.clone());
    let topic = spawn_blocking(move || topics::query_topic(&reader, &name)).await??;
    let mut properties = producer_settings(&config.kafka)?;
    properties.extend(read_property_files(&config.kafka)?);
    let brokers = &config.kafka.brokers;
    let producer = main_producer(brokers, &properties, &config.delivery, "walpost-check");
    let producer = Factory::new(producer, &config.kafka);
    let cluster = spawn_blocking(move || Cluster::open(&producer)).await??;
    let settings = cluster.settings(&[&consumer.topic], PATIENCE).await;
    let settings = settings.unwrap_or_default().remove(&consumer.topic);
    // Ending a client waits for brokers.
    spawn_blocking(move || drop(cluster));
    Ok((topic, settings))
}
