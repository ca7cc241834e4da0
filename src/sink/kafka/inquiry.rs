//! A producer's questions to the brokers. They block, so they are asked off the loop.

use std::{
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

use super::context::Context;
use crate::{
    core::sink::kafka::TopicMetadata,
    kafka::{
        self, NoAnswer, Ping, absent_brokers, answer, from_advertised, log_line::with_origin,
        may_read, may_write,
    },
};

/// Asks with a producer's client, whose own metadata is renewed by each answer.
#[derive(Clone)]
pub struct Inquiry {
    producer: Arc<kafka::Client<BaseProducer<Context>>>,
    /// As configured.
    brokers: Arc<str>,
    is_reserved: Arc<AtomicBool>,
    ping: Arc<Ping>,
}

impl Inquiry {
    pub(super) fn new(
        producer: Arc<kafka::Client<BaseProducer<Context>>>,
        brokers: Arc<str>,
    ) -> Self {
        let is_reserved = Arc::default();
        Inquiry {
            producer,
            brokers,
            is_reserved,
            ping: Arc::default(),
        }
    }

    /// Reserves the client for one thread's questions. Returns false if another thread has it.
    pub fn reserve(&self) -> bool {
        !self.is_reserved.swap(true, SeqCst)
    }

    pub fn release(&self) {
        self.is_reserved.store(false, SeqCst);
    }

    /// What the brokers say of a topic, and how many brokers there are, up or down. An error is no answer.
    pub fn ask(&self, topic: &str, timeout: Duration) -> KafkaResult<(TopicMetadata, usize)> {
        let client = self.producer.client();
        let metadata = from_advertised(timeout, |left| {
            let metadata = client.fetch_metadata(Some(topic), left)?;
            Ok((metadata.orig_broker_id(), metadata))
        })?;
        let failure = |broker| {
            let text = self.producer.context().failure_of(broker)?;
            Some(with_origin(text, &self.brokers))
        };
        let brokers = metadata.brokers().len() + absent_brokers(&metadata).len();
        Ok((answer(&metadata, topic, failure)?, brokers))
    }

    /// Returns whether the login has the right Write on the topic, if the brokers say.
    pub fn may_write(&self, topic: &str, timeout: Duration) -> Result<Option<bool>, NoAnswer> {
        may_write(self.producer.client(), topic, timeout)
    }

    /// The same for the right Read.
    pub fn may_read(&self, topic: &str, timeout: Duration) -> Result<Option<bool>, NoAnswer> {
        may_read(self.producer.client(), topic, timeout)
    }

    pub fn reaches(&self, timeout: Duration) -> bool {
        self.ping.reaches(self.producer.client(), timeout)
    }
}
