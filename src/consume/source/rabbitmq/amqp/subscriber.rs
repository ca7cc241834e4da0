//! The task that keeps a consumer subscribed to its queue. It connects, runs one subscription, and
//! decides what follows its end. Offsets go on across subscriptions, so the worker is not disturbed.
//!
//! | the subscription ends by | what follows |
//! |---|---|
//! | a stop | The task ends |
//! | `Drained`, see below | A subscription with the configured `prefetch` |
//! | a message that the client cannot parse | The task ends, and the consumer stays unready |
//! | a deleted queue | The loss of its messages is stored as a *gap*, and the process stops |
//! | any other error | A new subscription, once the delivered messages are settled |
//!
//! The end of a subscription returns its unsettled messages to the queue, which has two consequences:
//!
//! - A quorum queue drops a message that is returned too often. So the database counts the subscriptions
//!   that get messages without moving the position, and `SubscriptionTerms::request` fails after eight.
//! - Taking only some of the returned messages could reorder them. So after `prefetch` was lowered, one
//!   subscription keeps the old value, and ends as `Drained` once those messages are settled.

use std::time::Duration;

use anyhow::bail;
use lapin::protocol::constants::REPLY_SUCCESS;
use tokio::time::sleep;
use tracing::{error, info, warn};

use super::{
    await_reply, count_messages, open,
    subscription::{QueueSubscription, SubscriptionEnd, UnreadableMessage},
};
use crate::{
    base::{
        backoff::Backoff,
        error::{Failure, Stop},
    },
    consume::{
        source::rabbitmq::{
            admission::{SubscriptionTerms, in_time},
            driver::QueueFeed,
        },
        status::Component,
        store::{
            classify,
            queue_gap::{self, QueueDeleted},
        },
    },
    os::shutdown::{Vital, until},
    sink::rabbitmq::connect::Client,
};

struct Subscriber {
    feed: QueueFeed,
    /// The offset of the next message.
    next: i64,
    pauses: Backoff,
    /// Which of the broker's hosts is tried first.
    host: usize,
}

/// Reads until `feed.stop`, over as many connections as that takes. Fails if the queue was deleted. At an unreadable
/// message it returns `Ok` early, and leaves the failure recorded for `/ready`.
pub async fn run_subscriber(feed: QueueFeed) -> Result<(), Stop> {
    // If this task panics, the process ends.
    let _vital = Vital;
    let stop = feed.stop.clone();
    let mut subscriber = Subscriber {
        next: feed.position,
        feed,
        pauses: Backoff::new(Duration::from_millis(200), Duration::from_secs(10)),
        host: 0,
    };
    loop {
        let first = subscriber.next;
        let error = match subscriber.connect_and_read().await {
            Ok(SubscriptionEnd::Stopped) => return Ok(()),
            Ok(SubscriptionEnd::Drained) => continue,
            Err(error) => error,
        };
        let why = format!("{error:#}");
        let status = &subscriber.feed.runtime.status;
        let is_new = status.record_failure(Component::Queue, why.clone());
        if error.is::<UnreadableMessage>() {
            // Each attempt would count towards the delivery limit of all messages behind it.
            error!("{why}");
            return Ok(());
        }
        if error.is::<QueueDeleted>() {
            until(&stop, subscriber.stop_at_gap(first))
                .await
                .transpose()?;
        }
        if is_new {
            warn!("{why}; trying again");
        }
        // `until` returns `None` if the stop comes first.
        if until(&stop, subscriber.pause(first)).await.is_none() {
            return Ok(());
        }
    }
}

impl Subscriber {
    /// Waits until the messages from offset `first` on are settled, although they can no longer
    /// be acknowledged. So an outage of any length costs them one delivery, also where the broker
    /// closes the channel after its `consumer_timeout`.
    async fn wait_until_settled(&mut self, first: i64) {
        let next = self.next;
        if next > first {
            // This channel has the position of the worker's last commit.
            let committed = &mut self.feed.committed;
            if committed.wait_for(|at| *at >= next).await.is_err() {
                // The worker has ended, and the driver stops this task next.
                std::future::pending::<()>().await;
            }
            self.pauses.reset();
        }
    }

    async fn pause(&mut self, first: i64) {
        self.wait_until_settled(first).await;
        sleep(self.pauses.pause()).await;
    }

    /// Records that the queue was deleted. Then it waits until the delivered messages are settled, as no
    /// other copy of them is left, and returns the error that stops the process. It returns `Ok` if the
    /// queue was never read, so that the caller waits for it to be created.
    async fn stop_at_gap(&mut self, first: i64) -> Result<(), Stop> {
        loop {
            let runtime = &self.feed.runtime;
            let consumer = &runtime.consumer;
            let recorded = in_time(async {
                let client = runtime.connect().await?;
                // `record` stores nothing for a queue that was never read. `check` fails with a `Stop` if a
                // gap is stored, so `Failure::Fatal` is the usual result here.
                queue_gap::record(&client, consumer).await?;
                queue_gap::check(&client, consumer).await
            });
            match recorded.await.map_err(classify) {
                Ok(()) => return Ok(()),
                Err(Failure::Fatal(stop)) => {
                    runtime
                        .status
                        .record_failure(Component::Queue, stop.to_string());
                    self.wait_until_settled(first).await;
                    return Err(stop);
                }
                Err(Failure::Transient(error)) => {
                    let why = format!(
                        "queue {} was deleted, which cannot be recorded yet: {error:#}",
                        consumer.topic
                    );
                    runtime.status.warn_once(Component::Queue, why);
                }
            }
            sleep(self.pauses.pause()).await;
        }
    }

    async fn connect_and_read(&mut self) -> anyhow::Result<SubscriptionEnd> {
        let stop = self.feed.stop.clone();
        let Some(client) = until(&stop, self.connect()).await.transpose()? else {
            return Ok(SubscriptionEnd::Stopped);
        };
        let mut subscription = None;
        let ended = self.subscribe_and_read(&client, &mut subscription).await;
        // Closing the connection returns all its messages at once. Dropping the subscription earlier
        // would cancel it, and the next consumer could pass them.
        client.close().await;
        ended
    }

    async fn connect(&mut self) -> anyhow::Result<Client> {
        let QueueFeed { runtime, queue, .. } = &self.feed;
        let consumer = &runtime.consumer;
        // Until the first message, wait for the schema registry. A new process has no schemas, so it would
        // settle nothing, and each restart would return the messages. Later it has cached schemas.
        if self.next == self.feed.position
            && let Some(decoder) = &consumer.parser.decoder
            && let Err(failure) = decoder.reach().await
        {
            let name = &queue.name;
            bail!("queue {name} is not read until the registry answers: {failure}");
        }
        let name = format!("walpost:consume:{}", consumer.name);
        let client = open(queue, &name, self.host).await?;
        // Should this node fail, the next one is tried first.
        self.host = client.host_index() + 1;
        Ok(client)
    }

    /// Runs one subscription:
    ///
    /// 1. Read its *terms* from the database: the `prefetch` to use, and how many subscriptions have got
    ///    messages at this position. That fails if there were too many.
    /// 2. Subscribe, and store the terms. The count rises now if messages are sure to come, and otherwise
    ///    at the first delivery.
    /// 3. Pass messages to the worker and acknowledge them, until the subscription ends.
    /// 4. After `Drained`, store the configured `prefetch` for the next subscription.
    ///
    /// It leaves the subscription in `subscription`, so that the caller can drop it last.
    async fn subscribe_and_read(
        &mut self,
        client: &Client,
        subscription: &mut Option<QueueSubscription>,
    ) -> anyhow::Result<SubscriptionEnd> {
        let QueueFeed { runtime, queue, .. } = &self.feed;
        let consumer = &runtime.consumer;
        let connection = client.connection();
        let admitted = until(&self.feed.stop, async {
            // `None`: the login may not count messages. `await_reply` and `in_time` add timeouts.
            let depth = await_reply(queue, count_messages(connection, queue)).await?;
            let database = in_time(async { Ok(runtime.connect().await?) }).await?;
            let asked = SubscriptionTerms::request(&database, consumer, queue.prefetch, depth);
            anyhow::Ok((in_time(asked).await?, depth, database))
        });
        let Some((terms, depth, database)) = admitted.await.transpose()? else {
            return Ok(SubscriptionEnd::Stopped);
        };
        // A stop does not cancel step 2, because the subscription would return messages without being
        // counted.
        let subscribed = QueueSubscription::subscribe(connection, queue, terms, self.next);
        let subscription = subscription.insert(await_reply(queue, subscribed).await?);
        // Messages are sure to come if some are ready, and no other consumer can take them.
        let has_messages = depth.is_some_and(|depth| depth.ready > 0 && depth.consumers == 0);
        let stored = in_time(terms.store(&database, consumer, has_messages)).await;
        drop(database);
        info!(host = client.host(), "subscribed to the queue");
        // This ends the wait of `/ready` for a subscription.
        runtime.status.count_assignment();
        runtime.status.clear_failure(Component::Queue);
        // A failed store does not end the subscription, which would return its messages. `run` tries it again at the
        // first delivery.
        let is_counted = has_messages && stored.is_ok();
        let ended = subscription
            .run(connection, &mut self.feed, is_counted)
            .await;
        self.next = subscription.next_offset();
        if ended.is_ok() {
            let _ = subscription
                .channel()
                .close(REPLY_SUCCESS, "OK".into())
                .await;
        }
        if matches!(ended, Ok(SubscriptionEnd::Drained)) {
            let lowered = terms.lowered_to(self.feed.queue.prefetch);
            let raises_count = false;
            lowered
                .store_or_warn(&self.feed.runtime, raises_count)
                .await;
        }
        ended
    }
}
