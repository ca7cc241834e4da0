//! Kafka's clients. [`KafkaIo`] is the I/O half of the sink; `consume` uses the parts that all
//! clients share, such as [`factory`] and [`settings`].

pub mod bootstrap;
mod check;
mod clients;
pub mod cluster;
pub mod contact;
pub mod context;
mod copies;
pub mod credential_files;
pub mod errors;
pub mod factory;
pub mod group_rights;
pub mod inquiry;
mod io;
pub mod log_line;
mod metadata;
mod newest;
mod poller;
pub mod producer;
mod profile;
pub mod settings;
mod throttle;
mod tokens;
pub mod tools;
pub mod topic_id;
mod topic_limits;

pub use self::io::KafkaIo;
