//! The parts of Kafka's clients that sink, consumer and tools share: logins, settings, questions to the cluster, and
//! reading topics outside a group.

pub mod bootstrap;
pub mod cluster;
pub mod credential_files;
pub mod errors;
pub mod factory;
pub mod group_rights;
pub mod log_line;
pub mod settings;
pub mod tokens;
pub mod tools;
pub mod topic_id;
pub mod topic_reader;
pub mod topic_scan;
