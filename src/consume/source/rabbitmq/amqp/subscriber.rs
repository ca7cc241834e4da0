//! Subscribes to a queue, again and again, and decides what the end of a subscription means.

use std::time::Duration;

use anyhow::{Context as _, bail};
use lapin::protocol::constants::REPLY_SUCCESS;
use tokio::time::{sleep, timeout};
use tokio_postgres::Client as Database;
use tracing::{error, info, warn};

use super::{
    PATIENCE, ask, count, open,
    subscription::{QueueSubscription, SubscriptionEnd, UnreadableMessage},
};
use crate::{
    base::{
        backoff::Backoff,
        error::{Failure, Stop},
    },
    consume::{
        source::rabbitmq::{Reading, admission::Admission},
        status::Component,
        store::{
            classify, connect,
            queue_gap::{self, QueueDeleted},
        },
    },
    os::shutdown::{Vital, until},
    sink::rabbitmq::connect::Client,
};

struct Subscriber {
    reading: Reading,
    /// The offset of the next message.
    next: i64,
    pauses: Backoff,
    /// Which of the broker's hosts is tried first.
    host: usize,
}

/// Reads until `reading.stop`, over as many connections as that takes. Fails at a gap.
pub async fn read(reading: Reading) -> Result<(), Stop> {
    let _vital = Vital;
    let stop = reading.stop.clone();
    let mut reader = Subscriber {
        next: reading.position,
        reading,
        pauses: Backoff::new(Duration::from_millis(200), Duration::from_secs(10)),
        host: 0,
    };
    loop {
        let first = reader.next;
        let error = match reader.connect_and_read().await {
            Ok(SubscriptionEnd::Stopped) => return Ok(()),
            Ok(SubscriptionEnd::Drained) => continue,
            Err(error) => error,
        };
        let why = format!("{error:#}");
        let is_news = reader.reading.status.fails(Component::Queue, why.clone());
        if error.is::<UnreadableMessage>() {
            // Each attempt would count towards the delivery limit of all messages behind it.
            error!("{why}");
            return Ok(());
        }
        if error.is::<QueueDeleted>() {
            until(&stop, reader.stop_at_gap(first)).await.transpose()?;
        }
        if is_news {
            warn!("{why}; trying again");
        }
        if until(&stop, reader.pause(first)).await.is_none() {
            return Ok(());
        }
    }
}

/// Opens a connection of its own, so that it does not wait for a worker.
async fn database(reading: &Reading) -> anyhow::Result<Database> {
    Ok(connect(&reading.info, &reading.consumer).await?)
}

async fn in_time<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let answer = timeout(PATIENCE, work).await;
    answer.ok().context("PostgreSQL does not answer")?
}

/// Stores a subscription that has begun. A failure does not end it, which would return its messages.
pub(super) async fn store(reading: &Reading, admission: Admission, has_messages: bool) {
    let stored = in_time(async {
        let client = database(reading).await?;
        (admission.store(&client, &reading.consumer, has_messages)).await
    });
    if let Err(error) = stored.await {
        warn!("cannot store the subscription: {error:#}");
    }
}

impl Subscriber {
    /// Waits until the messages from offset `first` on are settled, although they can no longer
    /// be acknowledged. So an outage of any length costs them one delivery, also where the broker
    /// closes the channel after its `consumer_timeout`.
    async fn settle(&mut self, first: i64) {
        let next = self.next;
        if next > first {
            let committed = &mut self.reading.inlet.committed;
            if committed
                .wait_for(|position| *position >= next)
                .await
                .is_err()
            {
                // The owner has ended, and the driver stops this task next.
                std::future::pending::<()>().await;
            }
            self.pauses.reset();
        }
    }

    async fn pause(&mut self, first: i64) {
        self.settle(first).await;
        sleep(self.pauses.pause()).await;
    }

    /// Records the gap, and fails once the messages in hand are settled: no other copy of them is
    /// left. It returns if the queue was never read.
    async fn stop_at_gap(&mut self, first: i64) -> Result<(), Stop> {
        loop {
            let (reading, consumer) = (&self.reading, &self.reading.consumer);
            let recorded = in_time(async {
                let client = database(reading).await?;
                queue_gap::record(&client, consumer).await?;
                queue_gap::check(&client, consumer).await
            });
            match recorded.await.map_err(classify) {
                Ok(()) => return Ok(()),
                Err(Failure::Stop(stop)) => {
                    reading.status.fails(Component::Queue, stop.to_string());
                    self.settle(first).await;
                    return Err(stop);
                }
                Err(Failure::Passing(error)) => {
                    let why = format!(
                        "queue {} was deleted, which cannot be recorded yet: {error:#}",
                        consumer.topic
                    );
                    if reading.status.fails(Component::Queue, why.clone()) {
                        warn!("{why}; trying again");
                    }
                }
            }
            sleep(self.pauses.pause()).await;
        }
    }

    async fn connect_and_read(&mut self) -> anyhow::Result<SubscriptionEnd> {
        let stop = self.reading.stop.clone();
        let Some(client) = until(&stop, self.connect()).await.transpose()? else {
            return Ok(SubscriptionEnd::Stopped);
        };
        let mut pump = None;
        let ended = self.subscribe_and_read(&client, &mut pump).await;
        // Closing the connection returns all its messages at once. Dropping the pump earlier would
        // cancel the subscription, and the next consumer could pass them.
        client.close().await;
        ended
    }

    async fn connect(&mut self) -> anyhow::Result<Client> {
        let Reading {
            consumer, queue, ..
        } = &self.reading;
        // A process that starts has no schemas, and each restart would cost the messages a delivery.
        // One that has had messages goes on with the schemas that it has.
        if self.next == self.reading.position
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

    /// Leaves the subscription in `pump`.
    async fn subscribe_and_read(
        &mut self,
        client: &Client,
        pump: &mut Option<QueueSubscription>,
    ) -> anyhow::Result<SubscriptionEnd> {
        let (reading, connection) = (&self.reading, client.connection());
        let (consumer, queue) = (&reading.consumer, &reading.queue);
        let admitted = until(&reading.stop, async {
            let depth = ask(queue, count(connection, queue)).await?;
            let database = in_time(database(reading)).await?;
            let asked = Admission::ask(&database, consumer, queue.prefetch, depth);
            anyhow::Ok((in_time(asked).await?, depth, database))
        });
        let Some((admission, depth, database)) = admitted.await.transpose()? else {
            return Ok(SubscriptionEnd::Stopped);
        };
        // No stop may come between the subscription and its count.
        let subscribed = QueueSubscription::subscribe(connection, queue, admission, self.next);
        let pump = pump.insert(ask(queue, subscribed).await?);
        let has_messages = depth.is_some_and(|depth| depth.ready > 0 && depth.consumers == 0);
        let stored = in_time(admission.store(&database, consumer, has_messages)).await;
        drop(database);
        info!(host = client.host(), "subscribed to the queue");
        reading.status.joins();
        reading.status.lock().rebalances += 1;
        reading.status.works(Component::Queue);
        let is_counted = has_messages && stored.is_ok();
        let ended = pump.run(connection, &mut self.reading, is_counted).await;
        self.next = pump.next_offset();
        if ended.is_ok() {
            let _ = pump.channel().close(REPLY_SUCCESS, "OK".into()).await;
        }
        if matches!(ended, Ok(SubscriptionEnd::Drained)) {
            let lowered = admission.lowered_to(self.reading.queue.prefetch);
            store(&self.reading, lowered, false).await;
        }
        ended
    }
}
