//! Kafka: producers and what they report, topics and whether they take records. Knows nothing of
//! positions in the WAL: a record is known by its row's sequence number.

pub mod bootstrap;
pub mod check;
pub mod clients;
pub mod cluster;
pub mod contact;
pub mod context;
pub mod copies;
pub mod credential_files;
pub mod errors;
pub mod factory;
pub mod group_rights;
pub mod inquiry;
pub mod log_line;
pub mod metadata;
pub mod newest;
mod poller;
pub mod producer;
pub mod settings;
mod tokens;
pub mod tools;
pub mod topic_id;
pub mod topic_limits;
