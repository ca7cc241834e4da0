//! A RabbitMQ queue as a consumer's source.
//!
//! To the worker, a queue is a topic with one partition. Messages get their offsets as they arrive. One
//! that is delivered again gets another offset, and the inbox recognises it by its id.
//!
//! A subscription that ends *returns* its unacknowledged messages, and a quorum queue drops a message
//! that was returned too often. Most rules protect against that delivery limit.
//!
//! | rule | where |
//! |---|---|
//! | One process at a time subscribes, because AMQP does not say which consumer is active | `lock.rs` |
//! | It subscribes only after a take-over, so a database that is down costs no delivery | `driver.rs` |
//! | Likewise, its first subscription waits for the schema registry | `amqp/subscriber.rs` |
//! | It also waits for the first checks of the process's other consumers | `process/supervisor.rs` |
//! | Subscriptions that settle nothing are counted, and end before the limit | `admission.rs` |
//! | A subscription takes all returned messages, also after `prefetch` was lowered | `admission.rs` |
//! | A message is acknowledged after the commit that settles it, and never rejected | `amqp/subscription.rs` |
//! | After a lost channel, its messages are settled before the next subscription | `amqp/subscriber.rs` |
//! | A message near the limit is stored as a dead letter that is due at once | [`STORE_AFTER_RETURNS`] |
//! | If it cannot be decoded yet, that dead letter waits for a replay | `event/decoder.rs` |
//! | A deleted queue has lost messages. That *gap* stops the consumer | `store/queue_gap.rs` |

#[cfg(feature = "rabbitmq")]
mod admission;
#[cfg(feature = "rabbitmq")]
mod amqp;
pub mod driver;
mod lock;

use std::collections::BTreeMap;

use tokio_postgres::Client;

pub use self::amqp::{arguments, check_files, depth, is_stream, run_subscriber};
use crate::{
    base::error::Exit,
    consume::{
        consumer::{Consumer, QueueSettings},
        store::{queue_gap, statement::statement},
    },
    stop,
};

/// The partition that stands for the queue in tables, status and metrics.
pub const PARTITION: i32 = 0;

/// A message that was returned this often is stored as a dead letter, and retried from there. By default a
/// quorum queue drops it after 20 returns, and each restart during an outage of the handler is one.
pub const STORE_AFTER_RETURNS: i64 = 5;

/// The text after the queue's name in the error that refuses a RabbitMQ stream.
pub const IS_STREAM: &str =
    "is a stream: walpost would miss the messages that arrive while it is not connected";

/// Marks a position as a queue's. It stands in column `topic_id`, where a topic has its id from Kafka.
pub const TOPIC_ID: &str = "rabbitmq";

#[derive(Clone, Copy, Debug)]
pub struct QueueDepth {
    /// Messages that no consumer has been given.
    pub ready: i64,
    pub consumers: u32,
}

/// A command asks about this many queues side by side. Each question has a connection of its own.
pub const QUEUES_AT_ONCE: usize = 8;

/// The arguments with which a queue was declared, and its `durable` and `auto_delete`, as text.
pub type QueueArguments = BTreeMap<String, String>;

/// Verifies the queue before the consumer begins, and creates its position at the first start. With `accept_gap`
/// it clears a recorded gap, once the queue exists again.
pub async fn prepare_queue(
    client: &Client,
    consumer: &Consumer,
    queue: &QueueSettings,
    accept_gap: bool,
) -> anyhow::Result<()> {
    // Counting the messages tests the queue and the login. A process that stands by never subscribes, and would
    // otherwise be ready with a wrong login.
    let found = depth(queue).await;
    if !accept_gap {
        if (found.as_ref()).is_err_and(|it| it.is::<queue_gap::QueueDeleted>()) {
            // This records nothing for a queue that was never read, which may just not be created yet.
            queue_gap::record(client, consumer).await?;
        }
        // This fails while a gap is recorded, even if the queue exists again.
        queue_gap::check(client, consumer).await?;
    }
    found?;
    // An error is ignored here, because the subscriber meets it again and reports it.
    if matches!(is_stream(queue).await, Ok(true)) {
        let name = &queue.name;
        return Err(stop!(Exit::Usage, "queue {name} {IS_STREAM}; use a quorum queue").into());
    }
    if accept_gap {
        queue_gap::accept(client, consumer).await?;
    }
    let Consumer { name, topic, .. } = consumer;
    let register = statement!("queue/register", name, PARTITION, topic, TOPIC_ID);
    register.execute(client).await
}

/// The configuration of such a build has no queue, so nothing calls these.
#[cfg(not(feature = "rabbitmq"))]
mod amqp {
    use super::{QueueArguments, QueueDepth, QueueSettings};

    const ABSENT: &str = "this build lacks the feature `rabbitmq`";

    pub fn check_files(_: &crate::config::RabbitMq) -> anyhow::Result<()> {
        anyhow::bail!(ABSENT)
    }

    pub async fn depth(_: &QueueSettings) -> anyhow::Result<Option<QueueDepth>> {
        anyhow::bail!(ABSENT)
    }

    pub async fn is_stream(_: &QueueSettings) -> anyhow::Result<bool> {
        anyhow::bail!(ABSENT)
    }

    pub async fn arguments(_: &QueueSettings) -> anyhow::Result<QueueArguments> {
        anyhow::bail!(ABSENT)
    }

    pub async fn run_subscriber(
        _: super::driver::QueueFeed,
    ) -> Result<(), crate::base::error::Stop> {
        unreachable!("{ABSENT}")
    }
}
