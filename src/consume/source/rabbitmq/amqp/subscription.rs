//! One AMQP subscription. It numbers the messages, passes them to the worker, and acknowledges those that
//! the worker has committed.
//!
//! After `prefetch` was lowered, the queue may have more returned messages than fit. Taking only some could
//! reorder them. So one subscription has the old, larger `prefetch`, and goes through three [`Phase`]s.
//!
//! A message is *returned* if its subscription ends before it is acknowledged. A quorum queue drops one
//! that is returned too often, so the database counts the subscriptions that get messages.

use std::{
    collections::VecDeque,
    pin::pin,
    time::{Duration, Instant},
};

use anyhow::anyhow;
use futures_util::{StreamExt as _, stream::unfold};
use lapin::{
    Channel, Connection, ErrorKind,
    message::Delivery,
    options::{BasicAckOptions, BasicCancelOptions, BasicConsumeOptions, BasicQosOptions},
    types::FieldTable,
};
use tokio::time::sleep;

use super::{await_reply, count_messages, explain, message::record};
use crate::{
    base::problem::Problem,
    consume::{
        consumer::QueueSettings,
        source::rabbitmq::{PARTITION, admission::SubscriptionTerms, driver::QueueFeed},
        store::queue_gap::QueueDeleted,
    },
    sink::rabbitmq::connect::describe,
};

const CONSUMER_TAG: &str = "walpost";

/// How often the messages that wait in the queue are counted.
const COUNT_EVERY: Duration = Duration::from_secs(2);

/// RabbitMQ supports no shorter `consumer_timeout`.
const SHORTEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The client drops its connection at a message that it cannot take.
#[derive(Debug, thiserror::Error)]
#[error(
    "queue {queue} has a message that the AMQP client cannot read, {cause}: \
     move that message to another queue, and start walpost again"
)]
pub struct UnreadableMessage {
    queue: String,
    cause: &'static str,
}

pub enum SubscriptionEnd {
    Stopped,
    /// No returned message is left, so the next subscription can have the configured `prefetch`.
    Drained,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The only phase of a subscription with the configured `prefetch`.
    Steady,
    /// It takes the returned messages. It acknowledges none, so that no more arrive.
    Collecting,
    /// It has them all, and reads until RabbitMQ confirms the cancellation.
    Cancelled,
    /// It ends once the worker has committed them.
    Settling,
}

pub struct QueueSubscription {
    channel: Channel,
    deliveries: lapin::Consumer,
    /// Has the `prefetch` in use, which can exceed the configured one, and the count of earlier subscriptions.
    terms: SubscriptionTerms,
    phase: Phase,
    /// A channel numbers its deliveries from 1, so the message at this offset has tag 1.
    first: i64,
    /// The offset of the next message.
    next: i64,
    /// When each unacknowledged message arrived.
    arrivals: VecDeque<Instant>,
    /// Makes the fallback ids of messages without an id unique, as offsets can repeat after a restart.
    suffix: u64,
}

impl QueueSubscription {
    /// `first`: the offset of the first message.
    pub async fn subscribe(
        connection: &Connection,
        queue: &QueueSettings,
        terms: SubscriptionTerms,
        first: i64,
    ) -> lapin::Result<QueueSubscription> {
        let channel = connection.create_channel().await?;
        channel
            .basic_qos(terms.prefetch, BasicQosOptions::default())
            .await?;
        let (name, options) = (queue.name.as_str().into(), BasicConsumeOptions::default());
        let deliveries = channel
            .basic_consume(name, CONSUMER_TAG.into(), options, FieldTable::default())
            .await?;
        let is_larger = terms.prefetch > queue.prefetch;
        Ok(QueueSubscription {
            channel,
            deliveries,
            terms,
            phase: if is_larger {
                Phase::Collecting
            } else {
                Phase::Steady
            },
            first,
            next: first,
            arrivals: VecDeque::new(),
            suffix: rand::random(),
        })
    }

    pub fn channel(&self) -> &Channel {
        &self.channel
    }

    pub fn next_offset(&self) -> i64 {
        self.next
    }

    /// Runs until the stop, the last phase or an error. A subscription that gets messages must be counted
    /// in the database. Unless it `is_counted` already, its first message does that.
    pub async fn run(
        &mut self,
        connection: &Connection,
        feed: &mut QueueFeed,
        mut is_counted: bool,
    ) -> anyhow::Result<SubscriptionEnd> {
        let (queue, began) = (&feed.queue.clone(), Instant::now());
        // This stream counts the queue at once, and then periodically. It yields `None` if a count fails or is denied.
        let mut depths = pin!(unfold(Duration::ZERO, |pause| async move {
            sleep(pause).await;
            let depth = await_reply(queue, count_messages(connection, queue)).await;
            Some((depth.ok().flatten(), COUNT_EVERY))
        }));
        loop {
            // The stop is read before the position, so that the worker's last commit is acknowledged.
            let is_stopping = feed.stop.is_cancelled();
            let position = *feed.committed.borrow_and_update();
            if is_stopping || self.phase != Phase::Collecting {
                self.acknowledge(position).await;
            }
            if is_stopping {
                return Ok(SubscriptionEnd::Stopped);
            }
            // `next == first`: no message came, so the worker has nothing to commit.
            if self.phase == Phase::Settling && (self.next == self.first || position >= self.next) {
                return Ok(SubscriptionEnd::Drained);
            }
            // All returned messages have arrived once `prefetch` is used up, or once the queue is empty and
            // has no other consumer. If the queue cannot be counted, `COUNT_EVERY` has to suffice.
            let mut has_all = false;
            tokio::select! {
                () = feed.stop.cancelled() => {}
                Ok(()) = feed.committed.changed() => {}
                Some(depth) = depths.next() => {
                    // For the lag, the queue ends after the messages that are not delivered yet.
                    feed.runtime.status.set_end(PARTITION, depth.map(|depth| self.next + depth.ready));
                    has_all = began.elapsed() >= COUNT_EVERY
                        && depth.is_none_or(|depth| depth.ready == 0 && depth.consumers == 1);
                }
                delivery = self.deliveries.next(), if self.phase != Phase::Settling => match delivery {
                    Some(Ok(delivery)) => {
                        if !std::mem::replace(&mut is_counted, true) {
                            let has_messages = true;
                            self.terms.store_or_warn(&feed.runtime, has_messages).await;
                        }
                        self.hand_over(feed, delivery)?;
                        has_all = self.arrivals.len() >= self.terms.prefetch.into();
                    }
                    Some(Err(error)) => return Err(failure(queue, &error)),
                    None if self.phase == Phase::Cancelled => self.phase = Phase::Settling,
                    None => return Err(self.why_cancelled(connection, queue).await),
                },
            }
            if has_all && self.phase == Phase::Collecting {
                let options = BasicCancelOptions::default();
                let cancel = self.channel.basic_cancel(CONSUMER_TAG.into(), options);
                await_reply(queue, cancel).await?;
                self.phase = Phase::Cancelled;
            }
        }
    }

    /// Passes the message to the worker under the next offset. Fails if its tag does not match that offset, because
    /// `acknowledge` computes tags from offsets.
    fn hand_over(&mut self, feed: &QueueFeed, delivery: Delivery) -> anyhow::Result<()> {
        let tag = (self.next - self.first + 1).cast_unsigned();
        anyhow::ensure!(
            delivery.delivery_tag == tag,
            "RabbitMQ skipped delivery tag {tag}"
        );
        // After many subscriptions without progress, a returned message is saved as a dead letter.
        let must_be_stored = delivery.redelivered && self.terms.stores_returned();
        let mut record = record(&feed.runtime.consumer, delivery, self.next, self.suffix);
        record.must_be_stored |= must_be_stored;
        let _ = feed.records.send(record);
        self.arrivals.push_back(Instant::now());
        self.next += 1;
        Ok(())
    }

    /// Acknowledges the messages before `position`.
    async fn acknowledge(&mut self, position: i64) {
        let acknowledged = self.next - self.arrivals.len() as i64;
        if position <= acknowledged {
            return;
        }
        assert!(
            position <= self.next,
            "position {position} is beyond {}",
            self.next
        );
        let tag = (position - self.first).cast_unsigned();
        let sent = self
            .channel
            .basic_ack(tag, BasicAckOptions { multiple: true });
        // A failure means that the channel is closed. `run` gets the reason from `deliveries`.
        if sent.await.is_ok() {
            self.arrivals.drain(..(position - acknowledged) as usize);
        }
    }

    /// RabbitMQ cancels a subscription if its queue is deleted or down, and from version 4.3 on after
    /// `consumer_timeout`. A queue that answers right afterwards was therefore declared again, unless
    /// a message can have timed out.
    async fn why_cancelled(&self, connection: &Connection, queue: &QueueSettings) -> anyhow::Error {
        let oldest = self.arrivals.front();
        let may_have_timed_out = oldest.is_some_and(|at| at.elapsed() >= SHORTEST_TIMEOUT);
        let why = format!(
            "queue {}: RabbitMQ has cancelled the subscription",
            queue.name
        );
        match await_reply(queue, count_messages(connection, queue)).await {
            Err(error) if error.is::<QueueDeleted>() => error,
            Ok(_) if may_have_timed_out => anyhow!(
                "{why}, after its consumer_timeout or because the queue was deleted; in that case send its events again with `walpost replay`"
            ),
            Ok(_) if self.channel.status().connected() => {
                QueueDeleted(Problem::without_fix(why)).into()
            }
            _ => anyhow!(why),
        }
    }
}

/// Returns [`UnreadableMessage`] if a message has broken the connection, and otherwise the broker's error with advice.
fn failure(queue: &QueueSettings, error: &lapin::Error) -> anyhow::Error {
    let cause = if matches!(error.kind(), ErrorKind::ParsingError(_)) {
        "probably with a property or a header's name that is not UTF-8"
    } else if describe(error).contains("frame too large") {
        "with headers that do not fit in one frame"
    } else {
        return explain(queue, error);
    };
    let queue = queue.name.clone();
    UnreadableMessage { queue, cause }.into()
}
