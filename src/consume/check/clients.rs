//! The Kafka clients of the consumers' checks. Only the questions that need a group take a client for each topic.

use std::{sync::Arc, time::Duration};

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
        Broker, Settings, SettingsUnknown, TopicClient, from_advertised,
        reader::{LastFailure, Reader},
        topic_configs, warn_of_sole_address,
    },
};

/// The client that all topics share. It connects when it is first asked.
pub struct SharedClients {
    topics: TopicRound,
    has_judged_address: bool,
}

impl SharedClients {
    pub fn new(config: &Config) -> Self {
        SharedClients {
            topics: TopicRound::new(TopicClient::new(&config.kafka, "check")),
            has_judged_address: false,
        }
    }

    pub fn topics(&self) -> &TopicClient {
        self.topics.client()
    }

    pub async fn describe_topic(&mut self, topic: &str) -> anyhow::Result<TopicFacts> {
        self.topics.describe(topic).await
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

    pub async fn topic_settings(&self, topic: &str) -> Result<Settings, SettingsUnknown> {
        let (client, name) = (self.topics().clone(), topic.to_owned());
        let ask = move || client.ask(|it| Ok(topic_configs(it.client(), &[&name], KAFKA_TIMEOUT)?));
        let Ok(Ok(mut found)) = spawn_blocking(ask).await else {
            return Err(SettingsUnknown::NoAnswer);
        };
        Ok(found.remove(topic).ok_or(SettingsUnknown::Refused)?.values)
    }
}

/// A client that has the consumer's group, and never joins it.
pub struct GroupClient(Arc<Reader>);

impl GroupClient {
    pub fn new(config: &Config, consumer: &Consumer) -> anyhow::Result<Self> {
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
    pub async fn close(self) {
        let _ = timeout(Duration::from_secs(1), spawn_blocking(move || drop(self))).await;
    }
}
