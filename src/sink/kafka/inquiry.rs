//! A producer's questions to the brokers. They block, so they are asked off the loop.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use rdkafka::{
    error::KafkaResult,
    producer::{BaseProducer, Producer as _},
};
use tracing::debug;

use super::context::Context;
use crate::{
    core::sink::kafka::TopicMetadata,
    kafka::{
        self, Configs, Description, Factory, LastAddresses, absent_brokers, answer, describe,
        from_advertised, log_line::with_origin, rights, topic_configs,
    },
};

/// What a broker says of a topic.
pub struct Answer {
    pub topic: TopicMetadata,
    /// How many brokers there are, up or down.
    pub brokers: usize,
    /// The id of the broker that answered.
    pub origin: i32,
}

/// Asks with a producer's client, whose own metadata is renewed by each answer.
///
/// It must name only the publisher's own topics. The client keeps refreshing each, with the user's
/// `allow.auto.create.topics`.
#[derive(Clone)]
pub struct Inquiry {
    producer: Arc<kafka::Client<BaseProducer<Context>>>,
    /// As configured.
    brokers: Arc<str>,
    last_addresses: LastAddresses,
    is_reserved: Arc<AtomicBool>,
}

impl Inquiry {
    pub(super) fn new(
        producer: Arc<kafka::Client<BaseProducer<Context>>>,
        factory: &Factory,
    ) -> Self {
        Inquiry {
            producer,
            brokers: factory.configured().into(),
            last_addresses: factory.last_addresses.clone(),
            is_reserved: Arc::default(),
        }
    }

    /// Reserves the client for one thread's questions. Returns false if another thread has it.
    pub fn reserve(&self) -> bool {
        !self.is_reserved.swap(true, SeqCst)
    }

    pub fn release(&self) {
        self.is_reserved.store(false, SeqCst);
    }

    /// Fetches a topic's metadata, without its id. An error is no answer.
    pub fn ask(&self, topic: &str, timeout: Duration) -> KafkaResult<Answer> {
        let metadata = from_advertised(self.producer.client(), Some(topic), timeout)?;
        self.last_addresses.update(&metadata);
        let failure = |broker| {
            let text = self.producer.context().errors().failure_of(broker)?;
            Some(with_origin(text, &self.brokers))
        };
        Ok(Answer {
            topic: answer(&metadata, topic, failure)?,
            brokers: metadata.brokers().len() + absent_brokers(&metadata).len(),
            origin: metadata.orig_broker_id(),
        })
    }

    /// Asks about one topic after another, until one has no answer. One more request then fetches the ids of all.
    pub fn ask_with_ids(&self, topics: &[&str], timeout: Duration) -> Vec<Answer> {
        let ask = |topic: &&str| {
            let answer = self.ask(topic, timeout);
            answer
                .inspect_err(|error| debug!(%error, "no topic metadata received"))
                .ok()
        };
        let mut answers: Vec<_> = topics.iter().map_while(ask).collect();
        // After a failure, the last broker that answered may be gone.
        let origin = answers.last().map(|last| last.origin);
        let origin = origin.filter(|_| answers.len() == topics.len());
        let (names, existing): (Vec<&str>, Vec<_>) = topics
            .iter()
            .zip(&mut answers)
            .filter(|(_, answer)| answer.topic.partitions > 0)
            .unzip();
        if let Some(origin) = origin.filter(|_| !names.is_empty()) {
            let described = describe(self.producer.client(), origin, &names, false, timeout);
            let described = described.inspect_err(|error| debug!(%error, "no topic ids received"));
            for (answer, described) in existing.into_iter().zip(described.unwrap_or_default()) {
                answer.topic.id = described.id;
            }
        }
        answers
    }

    /// Returns the login's rights on the topic, as far as the brokers say.
    pub fn rights(&self, topic: &str, timeout: Duration) -> KafkaResult<Description> {
        rights(self.producer.client(), topic, timeout)
    }

    /// Returns whether the login may write to each of these topics, as far as the brokers say. That takes two
    /// requests, however many topics there are.
    pub fn may_write(&self, topics: &[&str], timeout: Duration) -> KafkaResult<Vec<Option<bool>>> {
        let Some(first) = topics.first() else {
            return Ok(Vec::new());
        };
        let client = self.producer.client();
        let broker = from_advertised(client, Some(first), timeout)?.orig_broker_id();
        let described = describe(client, broker, topics, true, timeout)?;
        Ok(described.into_iter().map(|it| it.may_write).collect())
    }

    pub fn settings(
        &self,
        topics: &[&str],
        timeout: Duration,
    ) -> KafkaResult<BTreeMap<String, Configs>> {
        topic_configs(self.producer.client(), topics, timeout)
    }

    /// Returns whether a broker answers a question about this topic, or else about all.
    pub fn reaches(&self, topic: Option<&str>, timeout: Duration) -> bool {
        from_advertised(self.producer.client(), topic, timeout).is_ok()
    }
}
