//! The Kafka clients of the consumers' checks. Only the questions that need a group take a client for each topic.

use std::{sync::Arc, time::Duration};

use rdkafka::consumer::{BaseConsumer, Consumer as _};
use tokio::{task::spawn_blocking, time::timeout};

use crate::{
    config::Config,
    consume::{
        consumer::Consumer,
        core::start::TopicFacts,
        source::kafka::{KAFKA_TIMEOUT, client_settings, topic_round::TopicRound},
    },
    kafka::{
        Settings, SettingsUnknown, TopicClient,
        reader::{LastFailure, Reader},
        topic_configs,
    },
};

/// The client that all topics share. It connects when it is first asked.
pub struct SharedClients {
    topics: TopicRound,
}

impl SharedClients {
    pub fn new(config: &Config) -> Self {
        SharedClients {
            topics: TopicRound::new(TopicClient::new(&config.kafka, "check")),
        }
    }

    pub fn topics(&self) -> &TopicClient {
        self.topics.client()
    }

    pub async fn describe_topic(&mut self, topic: &str) -> anyhow::Result<TopicFacts> {
        self.topics.describe(topic).await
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
