//! PostgreSQL: connections, the replication stream, slot and publication. Knows nothing of Kafka.

pub(crate) mod admin;
pub mod client;
pub mod outbox;
pub mod replication;
pub mod slot;
