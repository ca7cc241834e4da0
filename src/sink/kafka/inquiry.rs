//! A producer's questions to the brokers. They block, so they are asked off the loop.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use rdkafka::{
    error::KafkaResult,
    producer::{BaseProducer, Producer as _},
};
use tracing::debug;

use super::context::Context;
use crate::{
    core::sink::kafka::{TopicMetadata, TopicState},
    kafka::{
        self, Configs, Description, Factory, LastAddresses, absent_brokers, answer, describe,
        from_advertised, log_line::with_origin, rights, rights_of_all, topic_configs,
    },
};

/// A broker that has described topics this recently gets the next batch without a request before it.
const JUST_ANSWERED: Duration = Duration::from_millis(250);

/// The broker that gave an answer.
#[derive(Clone, Copy)]
pub struct Origin {
    pub id: i32,
    /// How many brokers were up.
    up: usize,
}

/// What a broker says of a topic.
pub struct Answer {
    pub topic: TopicMetadata,
    /// How many brokers there are, up or down.
    pub brokers: usize,
    pub origin: Origin,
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
    /// Which broker has last described topics, and when.
    last_description: Arc<Mutex<Option<(Origin, Instant)>>>,
    /// The brokers are asked to create a missing topic.
    creates_topics: bool,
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
            last_description: Arc::default(),
            creates_topics: factory.settings.get("allow.auto.create.topics") != Some("false"),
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
        let up = metadata.brokers().len();
        Ok(Answer {
            topic: answer(&metadata, topic, |broker| self.failure_of(broker))?,
            brokers: up + absent_brokers(&metadata).len(),
            origin: Origin {
                id: metadata.orig_broker_id(),
                up,
            },
        })
    }

    fn failure_of(&self, broker: i32) -> Option<String> {
        let text = self.producer.context().errors().failure_of(broker)?;
        Some(with_origin(text, &self.brokers))
    }

    /// Returns the answers about the topics with their ids, up to the first topic that has no answer.
    ///
    /// A request about the first topic finds a broker that answers at its advertised address, unless one has just done so. That
    /// broker then describes all topics at once. A topic gets a request of its own only if that has failed for it, or if the
    /// brokers are to create it.
    pub fn ask_with_ids(&self, topics: &[&str], timeout: Duration) -> Vec<Answer> {
        let ask = |topic: &str| {
            let answer = self.ask(topic, timeout);
            answer
                .inspect_err(|error| debug!(%error, "no topic metadata received"))
                .ok()
        };
        let recent = self.recent_origin().filter(|_| topics.len() > 1);
        let mut described = recent.and_then(|origin| self.describe(origin, topics, timeout));
        let mut first = None;
        if described.is_none() {
            let Some(answer) = topics.first().and_then(|topic| ask(topic)) else {
                return Vec::new();
            };
            // A closed topic has no id, and each question about a denied one leaves a line in the broker's log.
            if topics.len() == 1 && answer.topic.partitions == 0 {
                return vec![answer];
            }
            described = self.describe(answer.origin, topics, timeout);
            first = Some(answer);
        }
        let has_described = described.is_some();
        let mut described = described.into_iter().flatten();
        let answer = |topic: &&str| {
            let asked = first.take();
            if let Some(answer) = described.next().flatten() {
                return Some(answer);
            }
            let alone = asked.or_else(|| ask(topic))?;
            // The topic has just been created, and only a description has its id.
            if has_described && alone.topic.partitions > 0 {
                let again = self.describe(alone.origin, &[topic], timeout);
                return again.and_then(|mut it| it.pop()?).or(Some(alone));
            }
            Some(alone)
        };
        topics.iter().map_while(answer).collect()
    }

    fn last_description(&self) -> MutexGuard<'_, Option<(Origin, Instant)>> {
        let last = self.last_description.lock();
        last.unwrap_or_else(PoisonError::into_inner)
    }

    fn recent_origin(&self) -> Option<Origin> {
        let (origin, at) = self.last_description().take()?;
        (at.elapsed() < JUST_ANSWERED).then_some(origin)
    }

    /// Asks a broker that has just answered. The result has `None` for each topic that needs a request of its own.
    fn describe(
        &self,
        origin: Origin,
        topics: &[&str],
        timeout: Duration,
    ) -> Option<Vec<Option<Answer>>> {
        let described = describe(self.producer.client(), origin.id, topics, false, timeout);
        let described = described.inspect_err(|error| debug!(%error, "no topic ids received"));
        *self.last_description() = described.is_ok().then(|| (origin, Instant::now()));
        let answer = |description: Description| {
            let topic = description.metadata(|it| self.failure_of(it)).ok()?;
            let is_to_create = self.creates_topics && topic.state == TopicState::Missing;
            (!is_to_create).then_some(Answer {
                topic,
                brokers: origin.up + description.absent_brokers.len(),
                origin,
            })
        };
        Some(described.ok()?.into_iter().map(answer).collect())
    }

    /// Returns the login's rights on the topic, as far as the brokers say.
    pub fn rights(&self, topic: &str, timeout: Duration) -> KafkaResult<Description> {
        rights(self.producer.client(), topic, timeout)
    }

    /// Returns whether the login may write to each of these topics, as far as the brokers say.
    pub fn may_write(&self, topics: &[&str], timeout: Duration) -> KafkaResult<Vec<Option<bool>>> {
        let described = rights_of_all(self.producer.client(), topics, timeout)?;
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
