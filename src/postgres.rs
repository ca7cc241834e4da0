//! Everything that speaks to PostgreSQL. It does not depend on any broker.
//!
//! The folders have the connections, the replication stream, the slot, the outbox tables and the
//! administration. The single files serve both the publisher and the consumer.

pub(crate) mod admin;
pub mod client;
pub mod dead_letter_status;
pub(crate) mod idempotency;
pub(crate) mod lock;
pub mod outbox;
pub mod replication;
pub mod schema_version;
pub mod slot;
