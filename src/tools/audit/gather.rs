//! Step 1: reads the table, the slot, the dead letters and the topics. It returns plain values, and
//! streams records into a comparison. The calls that read Kafka block their thread.

pub mod address;
pub mod consumer_topics;
pub mod content;
pub mod dead_letters;
mod events;
pub mod fault_rows;
pub mod find;
pub mod id_headers;
pub mod pass_rows;
pub mod records;
pub mod replay_scope;
pub mod slot;
pub mod table;
pub mod topic_reads;
pub mod topics;
pub mod undone;
pub mod window;

use tokio_postgres::Client;

use crate::{config::Config, postgres::client::conninfo::ConnInfo};

/// A connection to the configured database, and the way to open more.
#[derive(Clone, Copy)]
pub struct Database<'a> {
    pub config: &'a Config,
    pub info: &'a ConnInfo,
    pub client: &'a Client,
}

/// Returns why the published events cannot be read back from the configured broker.
pub fn why_unreadable(config: &Config) -> Option<&'static str> {
    let why = "a queue of RabbitMQ cannot be read without consuming it";
    config.rabbitmq.as_ref().map(|_| why)
}
