//! A RabbitMQ queue as the source of a consumer.
//!
//! To the owner and the core, a queue is a topic with one partition, whose offsets are given to
//! the messages as they arrive. A message that is delivered again gets another offset, and the
//! inbox recognises it by its id.
//!
//! | rule | where |
//! |---|---|
//! | one process at a time subscribes, because AMQP does not tell a consumer whether it is the active one | `lock.rs` |
//! | it subscribes only after a take-over, so a database that is down costs no delivery | `driver.rs` |
//! | it subscribes first only when the schema registry answers, for the same reason | `amqp/reader.rs` |
//! | it subscribes only when no other consumer of the process is about to stop it | `../supervisor.rs` |
//! | subscriptions that settle nothing are counted, and end before the delivery limit | `admission.rs` |
//! | a subscription takes all returned messages, also after `prefetch` was lowered | `admission.rs`, `amqp/pump.rs` |
//! | a queue that was deleted is a gap | `../queue_gap.rs` |
//! | a message is acknowledged after the commit that settles it, and never rejected | `amqp/pump.rs` |
//! | after a lost channel, the messages in hand are settled before the next subscription | `amqp/reader.rs` |
//! | a message that nears a quorum queue's delivery limit is stored as a dead letter that is due at once | [`STORE_AFTER_RETURNS`] |
//! | if such a message cannot be decoded yet, its dead letter waits for a replay | `../decoder.rs` |

#[cfg(feature = "rabbitmq")]
mod admission;
#[cfg(feature = "rabbitmq")]
mod amqp;
pub mod driver;
mod lock;

use std::{collections::BTreeMap, sync::Arc};

use tokio_postgres::Client;
use tokio_util::sync::CancellationToken;

pub use self::amqp::{arguments, check_files, depth, is_stream, read};
use crate::{
    base::error::Exit,
    consume::{
        consumer::{Consumer, QueueSettings},
        status::ConsumerStatus,
        store::{queue_gap, statement::statement},
        worker::reader::Inlet,
    },
    postgres::client::conninfo::ConnInfo,
    stop,
};

/// The partition that stands for the queue in tables, status and metrics.
pub const PARTITION: i32 = 0;

/// A quorum queue drops a message that was returned more than 20 times, by default. Each restart
/// during an outage of the handler returns all messages in hand.
pub const STORE_AFTER_RETURNS: i64 = 5;

/// Follows the name of a queue that is refused.
pub const IS_STREAM: &str =
    "is a stream: walpost would miss the messages that arrive while it is not connected";

/// Column `topic_id` of a queue's position.
pub const TOPIC_ID: &str = "rabbitmq";

#[derive(Clone, Copy, Debug)]
pub struct QueueDepth {
    /// Messages that no consumer has been given.
    pub ready: i64,
    pub consumers: u32,
}

/// The arguments with which a queue was declared, and its `durable` and `auto_delete`, as text.
pub type QueueArguments = BTreeMap<String, String>;

/// What [`read`] works with.
pub struct Reading {
    pub consumer: Arc<Consumer>,
    pub queue: QueueSettings,
    pub info: ConnInfo,
    pub status: Arc<ConsumerStatus>,
    pub inlet: Inlet,
    /// The offset of the first message.
    pub position: i64,
    /// Acknowledge what is committed, and disconnect.
    pub stop: CancellationToken,
}

/// Verifies the queue before the consumer begins. With `accept_gap` it goes on after a gap.
pub async fn agree(
    client: &Client,
    consumer: &Consumer,
    queue: &QueueSettings,
    accept_gap: bool,
) -> anyhow::Result<()> {
    // A standby does not subscribe, and must not be ready with a wrong login.
    let found = depth(queue).await;
    if !accept_gap {
        if found
            .as_ref()
            .is_err_and(|it| it.is::<queue_gap::QueueDeleted>())
        {
            queue_gap::record(client, consumer).await?;
        }
        queue_gap::check(client, consumer).await?;
    }
    found?;
    // The reader reports what keeps the broker from answering.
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
    use super::{QueueArguments, QueueDepth, QueueSettings, Reading};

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

    pub async fn read(_: Reading) -> Result<(), crate::base::error::Stop> {
        unreachable!("{ABSENT}")
    }
}
