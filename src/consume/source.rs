//! Where a consumer's records come from: a Kafka topic or a RabbitMQ queue.
//!
//! Each source has a *driver*, the loop that finds out which partitions this process may read. It starts
//! a worker for each, and gives it a `PartitionReader`. From there on, both sources take the same path.

pub mod kafka;
pub mod rabbitmq;
pub mod topic_set;

use std::{sync::Arc, time::Duration};

use tokio_postgres::Client;

use super::{consumer::Consumer, core::start::StartAttempts, worker::runtime::ConsumerRuntime};
use crate::{base::error::Exit, config::Config, os::shutdown::Shutdown, stop};

/// How long a driver may take to disconnect. After that, the broker's own timeout ends the session.
pub const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long it may take to compare the stored positions with the broker.
pub const VERIFY_TIMEOUT: Duration = Duration::from_secs(120);

/// Fails if a credential file is missing. At the start that is a configuration error, not an outage.
pub fn check_credentials(config: &Config, consumer: &Consumer) -> anyhow::Result<()> {
    let Some(queue) = &consumer.queue else {
        // Building the settings reads the files.
        return kafka::client_settings(config, consumer).map(drop);
    };
    rabbitmq::check_files(&queue.broker).map_err(|error| stop!(Exit::Usage, "{error:#}").into())
}

/// Creates the positions at the first start. Fails if the broker has lost events that were not applied,
/// unless the operator has passed `--accept-gap`. With Kafka and `from = "latest"`, `attempts` lets a start that
/// an outage has delayed read from the time of its first attempt.
pub async fn prepare(
    runtime: &ConsumerRuntime,
    client: &Client,
    accepts_gap: bool,
    attempts: StartAttempts,
) -> anyhow::Result<()> {
    let consumer = &runtime.consumer;
    if let Some(queue) = &consumer.queue {
        // Check `dead_letters.max_held_rows` before subscribing. A later stop would return the messages to
        // the queue, and RabbitMQ drops a message that is returned too often.
        runtime.guard.count_held(client, consumer).await?;
        runtime.guard.check_held()?;
        return rabbitmq::prepare_queue(client, consumer, queue, accepts_gap).await;
    }
    let settings = kafka::client_settings(runtime.config(), consumer)?;
    let topic_client = &runtime.process.topic_client;
    let topic_id = kafka::startup::prepare_positions(
        client,
        runtime.config(),
        topic_client,
        &settings,
        consumer,
        accepts_gap,
        attempts,
    )
    .await?;
    if let Some(id) = topic_id {
        runtime.topic_id.get_or_init(|| id);
    }
    Ok(())
}

/// Applies events until a signal or a fatal error.
pub async fn run(runtime: &Arc<ConsumerRuntime>, shutdown: &Shutdown) -> anyhow::Result<()> {
    match &runtime.consumer.queue {
        Some(queue) => Ok(rabbitmq::driver::run(runtime, queue, shutdown).await?),
        None => kafka::run(runtime, shutdown).await,
    }
}
