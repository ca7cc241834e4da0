//! A producer's questions to the brokers. They block, so they are asked off the loop.

use std::{sync::Arc, time::Duration};

use rdkafka::{
    error::KafkaResult,
    producer::{BaseProducer, Producer as _},
};

use super::context::Context;
use crate::{
    core::sink::kafka::Answer,
    kafka::{self, NoAnswer, answer, from_advertised, log_line::with_origin, may_write, reaches},
};

/// Asks with a producer's client, whose own metadata is renewed by each answer.
pub struct Inquiry {
    producer: Arc<kafka::Client<BaseProducer<Context>>>,
    /// As configured.
    brokers: Arc<str>,
}

impl Inquiry {
    pub(super) fn new(
        producer: Arc<kafka::Client<BaseProducer<Context>>>,
        brokers: Arc<str>,
    ) -> Self {
        Inquiry { producer, brokers }
    }

    /// What the brokers say of a topic, and how many brokers there are. An error is no answer.
    pub fn ask(&self, topic: &str, timeout: Duration) -> KafkaResult<(Answer, usize)> {
        let client = self.producer.client();
        let metadata = from_advertised(timeout, |left| {
            let metadata = client.fetch_metadata(Some(topic), left)?;
            Ok((metadata.orig_broker_id(), metadata))
        })?;
        let failure = |broker| {
            let text = self.producer.context().failure_of(broker)?;
            Some(with_origin(text, &self.brokers))
        };
        Ok((answer(&metadata, topic, failure)?, metadata.brokers().len()))
    }

    /// Returns whether the login has the right Write on the topic, if the brokers say.
    pub fn may_write(&self, topic: &str, timeout: Duration) -> Result<Option<bool>, NoAnswer> {
        may_write(self.producer.client(), topic, timeout)
    }

    pub fn reaches(&self, timeout: Duration) -> bool {
        reaches(self.producer.client(), timeout)
    }
}
