//! The part of `walpost check` for a consumer's Kafka topic: it exists, its settings lose no event, its
//! group and its records may be read, and it still has all records from the stored positions on, or
//! for a first start from its beginning.

use tokio_postgres::Client;

use super::{clients::SharedClients, group, sample, table};
use crate::{
    base::finding::Findings,
    config::{Config, consumer::From},
    consume::{
        consumer::Consumer,
        core::start::{GET_THE_HISTORY, TopicFacts},
        source::kafka::{client_settings, startup},
        store::positions,
    },
    kafka::{Settings, SettingsUnknown, Tools},
};

/// `client` is connected to the consumer's database, if that is ready.
pub async fn check(
    config: &Config,
    kafka: &mut SharedClients,
    consumer: &Consumer,
    client: Option<&Client>,
    findings: &mut Findings,
) -> anyhow::Result<()> {
    let name = &consumer.name;
    let found = kafka.facts(&consumer.topic);
    let topic = &consumer.topic;
    let passed = |facts: &TopicFacts| {
        let count = facts.partitions.len();
        format!("consumer {name}: topic {topic} has {count} partitions")
    };
    // `judge` adds a failure and returns `None` for an error. Otherwise it adds a pass and returns the
    // value.
    let Some(found) = findings.judge("consumer.topic", name, found, passed) else {
        table::check(client, consumer, &sample::Sample::default(), findings).await;
        return Ok(());
    };
    kafka.judge_address(config, topic, findings).await;
    match kafka.topic_settings(topic) {
        Ok(settings) => check_settings(consumer, settings, findings),
        Err(SettingsUnknown::NoAnswer) => {
            let message = format!(
                "consumer {name}: no answer about the settings of topic {topic}, so they were not checked"
            );
            findings.warn(
                "consumer.settings",
                name,
                message,
                "run `walpost check` again",
            );
        }
        Err(SettingsUnknown::Refused) => {
            let message = format!(
                "consumer {name}: the settings of topic {topic} cannot be read, so its compaction and timestamps were not checked"
            );
            // `Tools` writes commands for Kafka's own tools. Only those that create a topic use this count.
            let broker_count = 0;
            let fix = Tools::new(&config.kafka, broker_count).allow_topic_settings(topic);
            findings.warn("consumer.settings", name, message, fix);
        }
    }
    let answers = kafka.answers(consumer)?;
    let is_group_new =
        group::check(config, &answers.group, consumer, &found, client, findings).await;
    sample::check(config, consumer, answers.sample.as_ref(), findings);
    let unread = sample::Sample::default();
    let sample = answers.sample.as_ref().unwrap_or(&unread);
    table::check(client, consumer, sample, findings).await;
    if let Some(loss) = found.describe_lost_beginning(name, topic)
        && consumer.from == From::Earliest
        && !has_started(client, consumer).await
    {
        findings.warn("consumer.history", name, loss, GET_THE_HISTORY);
    } else if let Some(client) = client {
        // This compares the stored positions with the topic as a start does, but it writes nothing.
        let settings = client_settings(config, consumer)?;
        let gaps = async {
            if startup::fits_earlier_facts(client, consumer, found, is_group_new).await? {
                return Ok(());
            }
            let facts = startup::read_facts(client, kafka.topics(), &settings, consumer).await?;
            match facts.missing() {
                Some(missing) => Err(startup::refusal(consumer, &missing)),
                None => Ok(()),
            }
        };
        let gaps = gaps.await;
        let passed = |(): &()| format!("consumer {name}: the topic has the events that come next");
        findings.judge("consumer.gap", name, gaps, passed);
    }
    Ok(())
}

/// Positions that cannot be read count as a start, so that their comparison with the topic reports the error.
async fn has_started(client: Option<&Client>, consumer: &Consumer) -> bool {
    let Some(client) = client else {
        return false;
    };
    let stored = positions::read(client, consumer).await;
    !stored.is_ok_and(|stored| stored.is_empty())
}

fn check_settings(consumer: &Consumer, settings: &Settings, findings: &mut Findings) {
    let Consumer { name, topic, .. } = consumer;
    let has = |setting: &str, value| settings.get(setting).is_some_and(|it| it.contains(value));
    if has("cleanup.policy", "compact") && !consumer.parser.needs_only_last_record() {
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
