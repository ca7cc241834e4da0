//! The consumers' part of `walpost check`. For each topic or queue it checks the database, the handler, a
//! running process and the source. It calls no handler, joins no group and takes no message.
//!
//! `Findings::judge` adds a failure for an error, or else a pass with the given text and returns the value.

mod abandoned;
mod clients;
mod connections;
mod failures;
mod group;
pub mod prerequisites;
pub mod privileges;
mod queue;
mod readers;
mod sample;
mod table;
mod topic;

pub use self::sample::Wrapping;

use tokio_postgres::Client;

use self::clients::{CONSUMERS_AT_ONCE, SharedClients};
use super::{consumer::Consumer, handler::Handler, source::topic_set::TopicSet, store::queue_gap};
use crate::{
    base::finding::Findings, config::Config, kafka::TopicClient,
    postgres::client::conninfo::ConnInfo,
};

/// `client` is connected to the consumers' database, if that answers. `ask_process` returns the status
/// of the consumer of that name, or `None` if no process answers. Its `reason` is set only while it is not ready.
pub async fn check(
    config: &Config,
    info: &ConnInfo,
    client: Option<&Client>,
    ask_process: impl AsyncFn(&str) -> Option<serde_json::Value>,
    findings: &mut Findings,
) -> anyhow::Result<()> {
    if let Some(client) = client.filter(|_| !config.consumer.is_empty()) {
        connections::check(config, client, &info.user, findings).await;
    }
    let topics = TopicClient::new(&config.kafka, "check");
    let all = consumers(config, &topics, findings).await?;
    let mut kafka = SharedClients::new(topics, all.iter().map(|(consumer, _)| consumer)).await;
    let mut queues = queue::check_all(all.iter().map(|(consumer, _)| consumer).collect()).await;
    for (index, (consumer, handler)) in all.iter().enumerate() {
        if index.is_multiple_of(CONSUMERS_AT_ONCE) {
            let next = all[index..].iter().take(CONSUMERS_AT_ONCE);
            let next = next.map(|(consumer, _)| consumer).collect();
            kafka.ask_about(config, next, client).await?;
        }
        let name = &consumer.name;
        let mut is_database_ready = false;
        // If a required privilege is missing, the other checks of the database would only fail for that reason.
        if let Some(client) = client
            && privileges::check(client, &info.user, consumer, findings).await
        {
            let checked = prerequisites::check(client, info, consumer).await;
            let passed = |(): &()| format!("consumer {name}: its database is ready");
            is_database_ready = findings
                .judge("consumer.function", name, checked, passed)
                .is_some();
        }

        check_receiver(name, handler, findings).await;
        // Only a call with an event shows how the handler answers, and `check` makes none.
        if let Some(answer) = ask_process(name).await
            && let Some(reason) = answer["reason"].as_str()
        {
            report_unready(name, reason, findings);
        }
        let client = client.filter(|_| is_database_ready);
        if consumer.queue.is_some() {
            findings.append(queues.remove(name).unwrap_or_default());
            table::check(client, consumer, &sample::Sample::default(), findings).await;
            if let Some(client) = client {
                // This fails if the queue was deleted with its messages, until an operator accepts that
                // gap.
                let gap = queue_gap::check(client, consumer).await;
                let passed = |(): &()| format!("consumer {name}: no gap is recorded");
                findings.judge("consumer.gap", name, gap, passed);
            }
        } else {
            topic::check(config, &mut kafka, consumer, client, findings).await?;
        }
    }
    kafka.close().await;
    if let Some(client) = client {
        abandoned::check(config, client, findings).await;
    }
    Ok(())
}

async fn check_receiver(name: &str, handler: &Handler, findings: &mut Findings) {
    if let Handler::Http(receiver) = handler {
        let passed = |route: &String| format!("consumer {name}: {handler} can be reached{route}");
        findings.judge("consumer.receiver", name, receiver.reach().await, passed);
        for word in receiver.unknown_placeholders() {
            let message = format!(
                "consumer {name}: {{{word}}} in its url is no placeholder, and is sent as it is"
            );
            let fix = "if it is misspelled, use {id}, {type}, {key}, {header.NAME} or {payload->FIELD}; otherwise write the braces as %7B and %7D";
            findings.warn("consumer.url", name, message, fix);
        }
    }
}

fn report_unready(name: &str, reason: &str, findings: &mut Findings) {
    let message = format!("consumer {name} runs and is not ready: {reason}");
    let fix = "repair that; after a change of the configuration, start the consumer again";
    // RabbitMQ's words for a login or a permission that waiting does not repair.
    if reason.contains("ACCESS_REFUSED") || reason.contains("NOT_ALLOWED") {
        findings.fail("consumer.ready", name, message, fix);
    } else {
        findings.warn("consumer.ready", name, message, fix);
    }
}

/// Returns the consumer of each topic, also of those that match a pattern now.
async fn consumers(
    config: &Config,
    kafka: &TopicClient,
    findings: &mut Findings,
) -> anyhow::Result<Vec<(Consumer, Handler)>> {
    let mut all = Vec::new();
    for section in &config.consumer {
        let topic_set = TopicSet::new(config, section)?;
        let name = &section.name;
        all.extend(topic_set.with_handler(topic_set.listed()));
        if topic_set.has_pattern() {
            let found = topic_set.discover(kafka).await;
            let passed = |found: &Vec<Consumer>| {
                format!("consumer {name}: its pattern adds {} topics", found.len())
            };
            let found = findings.judge("consumer.topic_pattern", name, found, passed);
            all.extend(topic_set.with_handler(found.unwrap_or_default()));
        }
    }
    Ok(all)
}
