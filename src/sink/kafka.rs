//! [`KafkaIo`], the I/O half of Kafka's sink: its producers, and its part of `walpost check`.

mod candidates;
mod check;
mod clients;
mod commit;
pub mod connections;
pub mod contact;
mod context;
mod copies;
mod create_topics;
pub mod inquiry;
mod io;
mod markers;
mod metadata;
mod newest;
mod open_transactions;
mod poller;
pub mod producer;
mod profile;
mod receipt_writer;
mod receipts;
mod throttle;
mod topic_limits;
mod transactions;

pub use self::io::KafkaIo;
