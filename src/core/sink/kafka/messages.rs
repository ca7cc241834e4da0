//! What the Kafka sink and its I/O half say to each other. The sink never waits: it returns a
//! [`KafkaCommand`], and the result comes back later as an [`KafkaEvent`].

use std::time::Duration;

use super::{
    candidates::CandidateOrder,
    metadata::TopicQuestion,
    producers::{ClientReport, DeliveryReport, ProducerRole},
    topic::TopicMetadata,
    topic_settings::TopicSettings,
    transaction::{TransactionEvent, TransactionStep},
};
use crate::core::sink::LaneId;

pub enum KafkaEvent<P> {
    /// The delivery report of one record.
    Delivery(DeliveryReport),
    /// The answer to [`KafkaCommand::MakeProducer`] or [`KafkaCommand::Promote`].
    Producer(ProducerRole, Box<anyhow::Result<P>>),
    /// The answer to [`KafkaCommand::MakeCandidates`]: the proved pool, or why there is none.
    Candidates(Box<anyhow::Result<P>>),
    Client(ClientReport),
    /// Files that the clients read have changed, so a new client may be able to log in.
    Credentials,
    /// The answers to [`KafkaCommand::AskTopics`]; `None` if no broker answered.
    Topics(Vec<(LaneId, Option<TopicMetadata>)>),
    /// The answer to [`KafkaCommand::AskTopics`] without a topic: whether a broker responded.
    Reached(bool),
    /// The answers to [`KafkaCommand::AskLimits`].
    Limits(Vec<(LaneId, TopicSettings)>),
    Transaction(Box<TransactionEvent<P>>),
}

pub enum KafkaCommand<P> {
    /// Create a single producer after a pause. `batch_size` replaces the configured one, in bytes.
    MakeProducer {
        source: ProducerRole,
        after: Duration,
        batch_size: Option<u32>,
    },
    /// Create a pool beside the working producer, and prove that it reaches the leaders.
    MakeCandidates(CandidateOrder),
    /// Hand proved candidates back as the main producer, whose failures count from now on.
    Promote(P),
    /// Destroy a producer that has reported all its records.
    EndProducer(ProducerRole, P),
    /// Fetch the metadata of these topics.
    AskTopics(Vec<TopicQuestion>),
    /// Fetch the settings of these topics.
    AskLimits(Vec<(LaneId, String)>),
    Transaction(TransactionStep),
}
