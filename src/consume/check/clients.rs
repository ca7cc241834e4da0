//! The Kafka clients of the consumers' checks. All topics share one that asks about topics, and one for groups and samples.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use rdkafka::consumer::{BaseConsumer, Consumer as _};
use tokio::{task::spawn_blocking, time::timeout};

use crate::{
    base::finding::Findings,
    config::Config,
    consume::{
        consumer::Consumer,
        core::start::TopicFacts,
        source::kafka::{KAFKA_TIMEOUT, client_settings, topic_round::TopicRound},
    },
    kafka::{
        Broker, SETTINGS_AT_ONCE, Settings, SettingsUnknown, TopicClient, describe_topics,
        from_advertised,
        reader::{LastFailure, Reader},
        topic_configs, warn_of_sole_address,
    },
};

pub struct SharedClients {
    topics: TopicClient,
    round: TopicRound,
    /// A topic has no entry if Kafka has not answered.
    settings: BTreeMap<String, Option<Settings>>,
    has_judged_address: bool,
    reader: Option<GroupClient>,
    /// The topics that `reader` has read.
    sampled: BTreeSet<String>,
}

impl SharedClients {
    /// Asks for the partitions and the settings of all topics that these consumers read.
    pub async fn new<'a>(
        topics: TopicClient,
        consumers: impl Iterator<Item = &'a Consumer>,
    ) -> Self {
        // Each request has a timeout of its own.
        let round = TopicRound::ask(&topics, consumers, Duration::MAX).await;
        let (client, names) = (topics.clone(), round.described());
        let settings = spawn_blocking(move || query_settings(&client, &names)).await;
        SharedClients {
            topics,
            round,
            settings: settings.unwrap_or_default(),
            has_judged_address: false,
            reader: None,
            sampled: BTreeSet::new(),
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

    /// Returns a client that has not read the consumer's topic yet, because a client reports a denial only once.
    pub async fn reader(
        &mut self,
        config: &Config,
        consumer: &Consumer,
    ) -> anyhow::Result<&GroupClient> {
        if self.sampled.contains(&consumer.topic) {
            self.close_reader().await;
        }
        self.sampled.insert(consumer.topic.clone());
        if let Some(reader) = self.reader.take() {
            return Ok(self.reader.insert(reader));
        }
        let (reader, names) = (GroupClient::new(config, consumer)?, self.round.described());
        // By itself the client looks for the leaders of an assigned topic only once a second.
        let look_up = reader.ask(move |client| {
            let names: Vec<_> = names.iter().map(String::as_str).collect();
            let _ = describe_topics(client.client(), &names, KAFKA_TIMEOUT);
        });
        look_up.await?;
        Ok(self.reader.insert(reader))
    }

    pub async fn close_reader(&mut self) {
        self.sampled.clear();
        if let Some(reader) = self.reader.take() {
            reader.close().await;
        }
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

/// A client that has a consumer's group, without which it could not read. It never joins that group.
pub struct GroupClient(Arc<Reader>);

impl GroupClient {
    fn new(config: &Config, consumer: &Consumer) -> anyhow::Result<Self> {
        let mut factory = client_settings(config, consumer)?;
        // With this, reading a sample ends at a partition's end instead of at its deadline.
        factory.settings.set("enable.partition.eof", "true");
        Ok(GroupClient(Arc::new(
            factory.create(LastFailure::default())?,
        )))
    }

    pub async fn ask<T: Send + 'static>(
        &self,
        question: impl FnOnce(&BaseConsumer<LastFailure>) -> T + Send + 'static,
    ) -> anyhow::Result<T> {
        let client = self.0.clone();
        Ok(spawn_blocking(move || question(&client)).await?)
    }

    /// Closing waits for the group's coordinator without a limit, so the check does not wait for long.
    async fn close(self) {
        let _ = timeout(Duration::from_secs(1), spawn_blocking(move || drop(self))).await;
    }
}
