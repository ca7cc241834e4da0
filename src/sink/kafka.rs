//! Kafka's clients. [`KafkaIo`] is the I/O half of the sink; `consume` uses the parts that all
//! clients share, such as [`factory`] and [`settings`].

mod check;
mod clients;
pub mod contact;
pub mod context;
mod copies;
pub mod inquiry;
mod io;
mod metadata;
mod newest;
mod poller;
pub mod producer;
mod profile;
mod throttle;
mod topic_limits;

pub use self::io::KafkaIo;
