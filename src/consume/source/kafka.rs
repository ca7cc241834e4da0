//! A Kafka topic as the source.

pub mod driver;
pub mod group_offsets;
pub mod member;
mod monitor;
pub mod reader;
pub mod startup;
pub mod topics;
