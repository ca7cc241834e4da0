//! What the Kafka sink and its I/O half say to each other. The sink never waits: it returns a
//! [`KafkaCommand`], and the result comes back later as a [`KafkaEvent`].

use std::time::Duration;

use super::{
    candidates::CandidateOrder,
    client::{ClientReport, DeliveryReport, ProducerRole},
    metadata::TopicQuestion,
    topic::status::TopicMetadata,
    topic_settings::TopicSettings,
    transaction::{TransactionEvent, TransactionStep},
};
use crate::core::sink::LaneId;

/// A result from the I/O half. A healthy row causes only a `Delivery`.
pub enum KafkaEvent<P> {
    /// The delivery report of one record.
    Delivery(DeliveryReport),
    /// The answer to [`KafkaCommand::MakeProducer`] or [`KafkaCommand::Promote`].
    Producer(ProducerRole, Box<anyhow::Result<P>>),
    /// The answer to [`KafkaCommand::MakeCandidates`]: a pool that has reached every leader, or why
    /// there is none.
    Candidates(Box<anyhow::Result<P>>),
    /// An error of the client library that concerns no record.
    Client(ClientReport),
    /// Files that the clients read have changed, so a new client may be able to log in.
    Credentials,
    /// The answers to [`KafkaCommand::AskTopics`]. A topic has `None` if no broker answered.
    Topics(Vec<(LaneId, Option<TopicMetadata>)>),
    /// The answer to [`KafkaCommand::AskTopics`] without a topic: whether a broker responded.
    Reached(bool),
    /// The answers to [`KafkaCommand::AskLimits`].
    Limits(Vec<(LaneId, TopicSettings)>),
    /// The start of exactly-once delivery, or the answer to [`KafkaCommand::Transaction`].
    Transaction(Box<TransactionEvent<P>>),
}

/// A request to the I/O half. Records need none, because the sink enqueues them itself.
pub enum KafkaCommand<P> {
    /// Create a single producer after a pause. `batch_size` replaces the configured one, in bytes.
    MakeProducer {
        source: ProducerRole,
        after: Duration,
        batch_size: Option<u32>,
    },
    /// Create a pool of producers, the candidates, beside the working producer, and check that each
    /// reaches every leader.
    MakeCandidates(CandidateOrder),
    /// Hand such candidates back as the main producer, whose failures count from now on.
    Promote(P),
    /// Destroy a producer that has reported all its records.
    EndProducer(ProducerRole, P),
    /// Fetch the metadata of these topics.
    AskTopics(Vec<TopicQuestion>),
    /// Fetch the settings of these topics.
    AskLimits(Vec<(LaneId, String)>),
    /// Take the next step of the open transaction, with exactly-once delivery.
    Transaction(TransactionStep),
}
