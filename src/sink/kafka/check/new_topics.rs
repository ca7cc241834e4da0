//! Whether Kafka would create the missing topics of `[kafka.create_topics]`. Nothing is created.

use std::collections::BTreeSet;

use rdkafka::client::DefaultClientContext;
use tokio::task::spawn_blocking;

use super::{Queried, properties};
use crate::{
    base::finding::Findings,
    config::{Config, kafka::CreateTopics},
    core::sink::kafka::{TopicState, creation::Creation},
    kafka::{Factory, Tools, no_producer, settings::reader},
    sink::{
        kafka::create_topics::{Mode, NO_RIGHT, refuses_all, request},
        sample::Sample,
    },
};

const ID: &str = "kafka.topic";

/// Returns the topics that need no other finding. A table without rows is judged by its example of a topic.
pub(super) async fn check(
    config: &Config,
    sample: &Sample,
    queried: &Queried,
    tools: &Tools,
    findings: &mut Findings,
) -> BTreeSet<String> {
    let mut judged = BTreeSet::new();
    let Some(rules) = &config.kafka.create_topics else {
        return judged;
    };
    let is_missing = |name: &&String| {
        let found = queried.topics.get(*name).and_then(|it| it.as_ref().ok());
        found.is_some_and(|found| found.state == TopicState::Missing)
    };
    // Copies of dead letters are no events, so their topic is not created.
    let missing = sample.topics().keys().filter(is_missing);
    let mut names: BTreeSet<_> = missing.cloned().collect();
    if names.len() > rules.limit {
        let (count, limit) = (names.len(), rules.limit);
        let message = format!("{count} topics do not exist, and a process creates at most {limit}");
        let fix =
            "raise `kafka.create_topics.limit`, or correct the `topic` that gives so many names";
        findings.warn("kafka.topics", "kafka.create_topics", message, fix);
    }
    names.extend(sample.unknown().iter().map(|table| table.topic.clone()));
    if names.is_empty() {
        return judged;
    }
    for (name, creation) in validate(config, rules.clone(), names).await {
        let seen = sample.topics().get(&name).filter(|_| is_missing(&&name));
        match (creation, seen) {
            (Creation::Refused(why) | Creation::Unanswered(why), _) => {
                let example = if seen.is_some() {
                    ""
                } else {
                    ", as an example"
                };
                let message = format!("topic {name}{example}: {}", why.text);
                let fix = if *why == NO_RIGHT {
                    format!("`{}`", tools.allow_all(config))
                } else {
                    "correct `[kafka.create_topics]` or the cluster, or create the topic yourself"
                        .into()
                };
                if refuses_all(why) || seen.is_some_and(|seen| !seen.is_guessed) {
                    findings.fail(ID, &name, message, &fix);
                } else {
                    findings.warn(ID, &name, message, &fix);
                }
            }
            (_, Some(seen)) if seen.waiting == 0 => {
                // librdkafka passes on a login's rights only for a topic that exists.
                let message = format!(
                    "topic {name} does not exist yet: its first event creates it. The right Write on it cannot be checked until then"
                );
                findings.pass(ID, &name, message);
            }
            // Rows wait in a publisher that has reached its limit or has other settings, or this is only an example.
            _ => continue,
        }
        judged.insert(name);
    }
    judged
}

pub(super) async fn validate(
    config: &Config,
    rules: CreateTopics,
    names: BTreeSet<String>,
) -> Vec<(String, Creation)> {
    let factory = properties(config).map(|properties| {
        let settings = reader(&config.kafka.brokers, &properties, "walpost-check");
        Factory::new(settings, &config.kafka)
    });
    let validated = spawn_blocking(move || {
        let admin = factory.and_then(|it| it.create(DefaultClientContext).map_err(no_producer));
        request(admin, &rules, names.into_iter().collect(), Mode::Validate)
    });
    validated.await.unwrap_or_default()
}
