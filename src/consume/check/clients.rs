//! The Kafka clients of the consumers' checks. Only the questions that need a group take a client for each topic.

use std::{sync::Arc, time::Duration};

use rdkafka::consumer::BaseConsumer;
use tokio::{task::spawn_blocking, time::timeout};

use crate::{
    config::{
        Config,
        kafka::{producer_settings, read_property_files},
    },
    consume::{
        consumer::Consumer,
        core::start::TopicFacts,
        source::kafka::{KAFKA_TIMEOUT, client_settings, topic_round::TopicRound},
    },
    kafka::{
        Cluster, Factory, Settings, TopicClient,
        reader::{LastFailure, Reader},
        settings::main_producer,
    },
};

/// The clients that all topics share. Each connects when it is first asked.
pub struct SharedClients {
    topics: TopicRound,
    /// Only an admin client can read a topic's settings.
    cluster: Option<Cluster>,
}

impl SharedClients {
    pub fn new(config: &Config) -> Self {
        SharedClients {
            topics: TopicRound::new(TopicClient::new(&config.kafka, "check")),
            cluster: None,
        }
    }

    pub fn topics(&self) -> &TopicClient {
        self.topics.client()
    }

    /// Returns the topic's partitions, and its settings if they can be read.
    pub async fn describe_topic(
        &mut self,
        config: &Config,
        topic: &str,
    ) -> anyhow::Result<(TopicFacts, Option<Settings>)> {
        let facts = self.topics.describe(topic).await?;
        Ok((facts, self.topic_settings(config, topic).await?))
    }

    /// Returns `None` if the brokers refuse, or do not answer.
    async fn topic_settings(
        &mut self,
        config: &Config,
        topic: &str,
    ) -> anyhow::Result<Option<Settings>> {
        let cluster = match &mut self.cluster {
            Some(cluster) => cluster,
            none => none.insert(open_cluster(config).await?),
        };
        let settings = cluster.settings(&[topic], KAFKA_TIMEOUT).await;
        if settings.is_err() {
            // It would ask the same silent broker about the next topic.
            self.close_cluster();
        }
        Ok(settings.unwrap_or_default().remove(topic))
    }

    /// Closing waits for the brokers, so it runs in the background.
    fn close_cluster(&mut self) {
        if let Some(cluster) = self.cluster.take() {
            spawn_blocking(move || drop(cluster));
        }
    }
}

impl Drop for SharedClients {
    fn drop(&mut self) {
        self.close_cluster();
    }
}

async fn open_cluster(config: &Config) -> anyhow::Result<Cluster> {
    let mut properties = producer_settings(&config.kafka)?;
    properties.extend(read_property_files(&config.kafka)?);
    let brokers = &config.kafka.brokers;
    let producer = main_producer(brokers, &properties, &config.delivery, "walpost-check");
    let producer = Factory::new(producer, &config.kafka);
    spawn_blocking(move || Cluster::open(&producer)).await?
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
