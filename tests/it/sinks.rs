//! Brokers and their topics.

pub mod brokers;
mod distance;
#[cfg(feature = "rabbitmq")]
mod rabbitmq;
pub mod topics;
