//! The Kafka clients of the consumers' checks. All topics share one that asks about topics, and those for groups and samples.

use std::{collections::BTreeMap, time::Duration};

use anyhow::Context as _;
use rdkafka::consumer::Consumer as _;
use tokio::{task::spawn_blocking, time::timeout};
use tokio_postgres::Client;

use super::readers::{Answers, Question, Readers};
use crate::{
    base::finding::Findings,
    config::Config,
    consume::{
        consumer::Consumer,
        core::start::{StoredPositions, TopicFacts},
        source::kafka::{KAFKA_TIMEOUT, topic_round::TopicRound},
        store::positions,
    },
    kafka::{
        Broker, SETTINGS_AT_ONCE, Settings, SettingsUnknown, TopicClient, from_advertised,
        topic_configs, warn_of_sole_address,
    },
};

/// The groups and samples of this many consumers are read together.
pub const CONSUMERS_AT_ONCE: usize = 20;

pub struct SharedClients {
    topics: TopicClient,
    round: TopicRound,
    /// A topic has no entry if Kafka has not answered.
    settings: BTreeMap<String, Option<Settings>>,
    has_judged_address: bool,
    readers: Option<Readers>,
    /// The result of the last [`SharedClients::ask_about`], by the consumers' names.
    answers: BTreeMap<String, Answers>,
}

impl SharedClients {
    /// Asks for the partitions and the settings of all topics that these consumers read.
    pub async fn new<'a>(
        topics: TopicClient,
        consumers: impl Iterator<Item = &'a Consumer>,
    ) -> Self {
        let round = TopicRound::ask(&topics, consumers).await;
        let (client, names) = (topics.clone(), round.described());
        let settings = spawn_blocking(move || query_settings(&client, &names)).await;
        SharedClients {
            topics,
            round,
            settings: settings.unwrap_or_default(),
            has_judged_address: false,
            readers: None,
            answers: BTreeMap::new(),
        }
    }

    pub fn topics(&self) -> &TopicClient {
        &self.topics
    }

    pub fn facts(&self, topic: &str) -> anyhow::Result<TopicFacts> {
        self.round.facts(topic)
    }

    /// Warns once if `kafka.brokers` depends on one broker. The check of an outbox does so too.
    pub async fn judge_address(&mut self, config: &Config, topic: &str, findings: &mut Findings) {
        if std::mem::replace(&mut self.has_judged_address, true) || !config.outbox.is_empty() {
            return;
        }
        let (client, topic) = (self.topics().clone(), topic.to_owned());
        let ask = move || {
            client.ask(|it| {
                Ok(Broker::all(&from_advertised(
                    it.client(),
                    Some(&topic),
                    KAFKA_TIMEOUT,
                )?))
            })
        };
        if let Ok(Ok(brokers)) = spawn_blocking(ask).await {
            warn_of_sole_address(&config.kafka.brokers, &brokers, findings);
        }
    }

    pub fn topic_settings(&self, topic: &str) -> Result<&Settings, SettingsUnknown> {
        let answer = self.settings.get(topic).ok_or(SettingsUnknown::NoAnswer)?;
        answer.as_ref().ok_or(SettingsUnknown::Refused)
    }

    /// Reads the groups and samples of those consumers whose topics have facts.
    pub async fn ask_about(
        &mut self,
        config: &Config,
        consumers: Vec<&Consumer>,
        client: Option<&Client>,
    ) -> anyhow::Result<()> {
        let mut questions = Vec::new();
        for consumer in consumers {
            let (None, Ok(topic)) = (&consumer.queue, self.facts(&consumer.topic)) else {
                continue;
            };
            // Other checks report a failure to read the positions.
            let positions = match client {
                Some(client) => positions::read(client, consumer).await.unwrap_or_default(),
                None => StoredPositions::new(),
            };
            questions.push(Question {
                consumer: consumer.clone(),
                topic,
                positions,
            });
        }
        let Some(first) = questions.first() else {
            return Ok(());
        };
        let mut readers = match self.readers.take() {
            Some(readers) => readers,
            None => Readers::new(config, &first.consumer)?,
        };
        let (answers, readers) = spawn_blocking(move || (readers.ask(&questions), readers)).await?;
        self.readers = Some(readers);
        self.answers = answers?;
        Ok(())
    }

    pub fn answers(&self, consumer: &Consumer) -> anyhow::Result<&Answers> {
        let answers = self.answers.get(&consumer.name);
        answers.context("internal error: Kafka was not asked about a consumer")
    }

    /// Closing waits for the group's coordinator without a limit, so the check does not wait for long.
    pub async fn close(self) {
        let readers = self.readers;
        let _ = timeout(
            Duration::from_secs(1),
            spawn_blocking(move || drop(readers)),
        )
        .await;
    }
}

/// Returns the settings of the topics, with `None` for a refusal. It ends at the first request without an answer. Blocks.
fn query_settings(client: &TopicClient, topics: &[String]) -> BTreeMap<String, Option<Settings>> {
    let mut all = BTreeMap::new();
    for some in topics.chunks(SETTINGS_AT_ONCE) {
        let names: Vec<_> = some.iter().map(String::as_str).collect();
        let found = client.ask(|it| Ok(topic_configs(it.client(), &names, KAFKA_TIMEOUT)?));
        let Ok(mut found) = found else { break };
        for topic in some {
            all.insert(topic.clone(), found.remove(topic).map(|it| it.values));
        }
    }
    all
}
