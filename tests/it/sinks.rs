//! Brokers and their topics.

pub mod brokers;
pub mod topics;
