//! All of a queue's consumer that uses the AMQP client. This file connects, inspects a queue without
//! taking a message, and turns the broker's errors into advice. `subscriber` reads the messages.

mod arguments;
mod message;
mod subscriber;
mod subscription;

use std::time::Duration;

use anyhow::{Context as _, anyhow};
use lapin::{
    Connection,
    options::{BasicConsumeOptions, BasicQosOptions, QueueDeclareOptions},
    protocol::constants::REPLY_SUCCESS,
    types::{AMQPValue, FieldTable},
};
use tokio::time::timeout;

pub use self::{arguments::arguments, subscriber::run_subscriber};
use super::QueueDepth;
pub use crate::sink::rabbitmq::connect::check_files;
use crate::{
    base::problem::Problem,
    consume::{consumer::QueueSettings, store::queue_gap::QueueDeleted},
    sink::rabbitmq::connect::{Client, connect, describe, reply_code},
};

/// How long the broker may take to answer a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

const ACCESS_REFUSED: u16 = 403;
const NOT_FOUND: u16 = 404;
const PRECONDITION_FAILED: u16 = 406;

/// Connects under `name`, and tries the broker's hosts from index `first_host` on.
async fn open(queue: &QueueSettings, name: &str, first_host: usize) -> anyhow::Result<Client> {
    let client = connect(&queue.broker, name, first_host).await;
    client.with_context(|| format!("no connection to RabbitMQ at {}", queue.broker.address()))
}

/// Counts the queue's messages over a connection of its own. `None`: this login may not.
pub async fn depth(queue: &QueueSettings) -> anyhow::Result<Option<QueueDepth>> {
    let client = open(queue, "walpost:queue", 0).await?;
    let depth = await_reply(queue, count_messages(client.connection(), queue)).await;
    client.close().await;
    depth
}

/// Counts the queue's messages by a passive declaration, which creates nothing. Returns `None` if the login may not
/// do that. It uses a channel of its own, because a refusal closes the channel.
async fn count_messages(
    connection: &Connection,
    queue: &QueueSettings,
) -> lapin::Result<Option<QueueDepth>> {
    let passive = QueueDeclareOptions {
        passive: true,
        ..QueueDeclareOptions::default()
    };
    let channel = connection.create_channel().await?;
    let declared =
        channel.queue_declare(queue.name.as_str().into(), passive, FieldTable::default());
    match declared.await {
        Ok(found) => {
            // A dropped channel closes in the background, and would race with its connection.
            channel.close(REPLY_SUCCESS, "OK".into()).await?;
            Ok(Some(QueueDepth {
                ready: found.message_count().into(),
                consumers: found.consumer_count(),
            }))
        }
        Err(error) if reply_code(&error) == Some(ACCESS_REFUSED) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns whether the queue is a RabbitMQ stream. Fails if this login may not read it. Takes no message.
pub async fn is_stream(queue: &QueueSettings) -> anyhow::Result<bool> {
    let client = open(queue, "walpost:queue", 0).await?;
    let is_stream = await_reply(queue, probe(client.connection(), queue)).await;
    client.close().await;
    is_stream
}

/// Returns whether the queue is a stream. It subscribes with an invalid argument, so that RabbitMQ refuses
/// and delivers no message. A login that may not read gets `ACCESS_REFUSED`. Any other gets
/// `PRECONDITION_FAILED`, whose text ends with the queue's type if that is a stream.
async fn probe(connection: &Connection, queue: &QueueSettings) -> lapin::Result<bool> {
    let channel = connection.create_channel().await?;
    channel.basic_qos(1, BasicQosOptions::default()).await?;
    let mut invalid = FieldTable::default();
    invalid.insert("x-priority".into(), AMQPValue::LongString("probe".into()));
    let (name, options) = (queue.name.as_str().into(), BasicConsumeOptions::default());
    match channel
        .basic_consume(name, "walpost".into(), options, invalid)
        .await
    {
        Ok(_) => Ok(false),
        Err(error) if reply_code(&error) == Some(PRECONDITION_FAILED) => {
            Ok(describe(&error).ends_with("rabbit_stream_queue"))
        }
        Err(error) => Err(error),
    }
}

/// Bounds the wait for an answer, and explains a refusal.
async fn await_reply<T>(
    queue: &QueueSettings,
    request: impl Future<Output = lapin::Result<T>>,
) -> anyhow::Result<T> {
    let answer = timeout(REQUEST_TIMEOUT, request).await.ok();
    let answer =
        answer.with_context(|| format!("queue {}: RabbitMQ does not answer", queue.name))?;
    answer.map_err(|error| explain(queue, &error))
}

/// Adds advice to the broker's error. For a missing queue it returns [`QueueDeleted`], which callers take as a gap.
fn explain(queue: &QueueSettings, error: &lapin::Error) -> anyhow::Error {
    let cause = format!("queue {}: {}", queue.name, describe(error));
    let fix = match reply_code(error) {
        Some(NOT_FOUND) => "create and bind it as `walpost docs consume-rabbitmq` shows",
        Some(ACCESS_REFUSED) => "give this user the permission `read` on it",
        _ => return anyhow!(cause),
    };
    let problem = Problem::new(cause, "; ", fix);
    // A queue whose node is down has the same code, and other words.
    if reply_code(error) == Some(NOT_FOUND) && problem.cause.contains("no queue '") {
        return QueueDeleted(problem).into();
    }
    problem.into()
}
