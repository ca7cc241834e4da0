//! PostgreSQL: connections, the replication stream, slot and publication. Knows nothing of Kafka.

pub(crate) mod admin;
pub mod client;
pub mod dead_letter_status;
pub(crate) mod idempotency;
pub(crate) mod lock;
pub mod outbox;
pub mod replication;
pub mod schema_version;
pub mod slot;
