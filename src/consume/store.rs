//! The consumer's tables in schema `walpost`: positions, inbox, dead letters and versions.
//!
//! A worker borrows a `StoreConnection` from the pool for each transaction. The start, the comparisons with Kafka and
//! the clean-up share the maintenance connection. A `[[consumer]]` has one of each for all its topics.
//!
//! Each statement has a file in `sql/queries/consumer/`. Names there are qualified, because the
//! role's `search_path` stays as it is for the handler's function.

pub mod audit;
pub mod cleanup;
pub mod client;
pub mod connection;
mod dead_letters;
mod deadlocks;
mod event_ids;
pub mod first_start;
pub mod halt;
pub mod history;
mod inbox;
mod lending;
pub mod maintenance;
pub mod poll;
pub mod pool;
pub mod positions;
pub mod queue_gap;
mod renewal;
pub mod rewind;
mod scope;
pub mod session;
pub mod statement;
pub mod table;
pub mod tombstones;
mod topic_cache;
mod transaction;
mod versions;

use std::time::Duration;

use anyhow::Context as _;
use tokio::{task::AbortHandle, time::timeout};
use tokio_postgres::Client;

use super::consumer::Consumer;
use crate::{
    base::error::{Failure, Stop},
    postgres::client::{conninfo::ConnInfo, settings::CONSUMER_OPTIONS, sql},
};

pub async fn connect(info: &ConnInfo, consumer: &Consumer) -> Result<Client, Failure> {
    let more_settings = "";
    let (client, _socket_task) = connect_with(info, consumer, more_settings).await?;
    Ok(client)
}

/// Connects with more settings, each as `-c name=value`. Also returns the task that owns the socket:
/// while a statement runs, only aborting that task closes the connection.
pub async fn connect_with(
    info: &ConnInfo,
    consumer: &Consumer,
    settings: &str,
) -> Result<(Client, AbortHandle), Failure> {
    let name = format!("walpost:consume:{}", consumer.configured_name);
    sql::connect_to_abort(info, &name, &format!("{CONSUMER_OPTIONS} {settings}")).await
}

/// Treats every error as transient, unless it is a [`Stop`].
pub fn classify(error: anyhow::Error) -> Failure {
    match error.downcast::<Stop>() {
        Ok(stop) => Failure::Fatal(stop),
        Err(error) => Failure::Transient(error),
    }
}

/// Fails if `work` on the database takes longer than `limit`.
pub async fn within<T>(
    limit: Duration,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let result = timeout(limit, work).await;
    result.context("PostgreSQL does not answer")?
}
