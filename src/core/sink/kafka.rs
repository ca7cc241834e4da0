//! The decisions of the Kafka sink, without I/O.

pub mod error_code;
pub mod health;
pub mod metadata;
pub mod partition_health;
pub mod partitioner;
pub mod partitions;
pub mod producers;
pub mod suspicion;
pub mod topic_settings;
