//! Brokers and their topics.

pub mod brokers;
#[cfg(feature = "rabbitmq")]
mod rabbitmq;
pub mod topics;
