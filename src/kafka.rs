//! The parts of Kafka's clients that sink, consumer and tools share: logins, settings, questions to the cluster, and
//! reading topics outside a group.

pub(crate) mod bootstrap;
pub(crate) mod cluster;
pub(crate) mod credential_files;
pub mod errors;
pub(crate) mod factory;
pub(crate) mod group_rights;
pub(crate) mod log_line;
pub(crate) mod metadata;
pub mod settings;
pub(crate) mod tokens;
pub(crate) mod tools;
pub(crate) mod topic_id;
pub(crate) mod topic_reader;
pub(crate) mod topic_scan;
