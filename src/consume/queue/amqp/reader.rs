//! Subscribes to a queue, hands its messages to the owner, and acknowledges those that are committed.

use std::{pin::pin, time::Duration};

use anyhow::{anyhow, bail};
use futures_util::{StreamExt as _, stream::unfold};
use lapin::{
    Channel, Connection, ErrorKind,
    options::{BasicAckOptions, BasicConsumeOptions, BasicQosOptions},
    protocol::constants::REPLY_SUCCESS,
    types::FieldTable,
};
use tokio::time::sleep;
use tracing::{error, info, warn};

use super::{ask, count, explain, message::record, open};
use crate::{
    backoff::Backoff,
    consume::{
        progress::Source,
        queue::{PARTITION, Queue, Reading},
    },
    shutdown::{Vital, until},
    sink::rabbitmq::connect::Client,
};

/// How often the messages that wait in the queue are counted.
const COUNT_EVERY: Duration = Duration::from_secs(2);

/// The client drops its connection at a message that it cannot parse.
#[derive(Debug, thiserror::Error)]
#[error(
    "queue {0} has a message that the AMQP client cannot read, probably with a property or a header's name that is not UTF-8: \
     move that message to another queue, and start walpost again"
)]
struct Unreadable(String);

struct Reader {
    reading: Reading,
    /// The offset of the next message.
    next: i64,
    pauses: Backoff,
    /// Which of the broker's hosts is tried first.
    host: usize,
}

/// Reads until `reading.stop`, over as many connections as that takes.
pub async fn read(reading: Reading) {
    let _vital = Vital;
    let stop = reading.stop.clone();
    let mut reader = Reader {
        next: reading.position,
        reading,
        pauses: Backoff::new(Duration::from_millis(200), Duration::from_secs(10)),
        host: 0,
    };
    loop {
        let first = reader.next;
        let Err(error) = reader.connect_and_read().await else {
            return;
        };
        let why = format!("{error:#}");
        let is_news = reader.reading.progress.fails(Source::Queue, why.clone());
        if error.is::<Unreadable>() {
            // Each attempt would count towards the delivery limit of all messages behind it.
            error!("{why}");
            return;
        }
        if is_news {
            warn!("{why}; trying again");
        }
        if until(&stop, reader.pause(first)).await.is_none() {
            return;
        }
    }
}

impl Reader {
    /// Waits until the messages from offset `first` on are settled, although they can no longer
    /// be acknowledged. So an outage of any length costs them one delivery, also where the broker
    /// closes the channel after its `consumer_timeout`.
    async fn pause(&mut self, first: i64) {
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
        sleep(self.pauses.pause()).await;
    }

    /// `Ok`: it was told to stop.
    async fn connect_and_read(&mut self) -> anyhow::Result<()> {
        let stop = self.reading.stop.clone();
        let Some(subscribed) = until(&stop, self.subscribe()).await else {
            return Ok(());
        };
        let (client, channel, mut deliveries) = subscribed?;
        info!(host = client.host(), "subscribed to the queue");
        self.reading.progress.joins();
        self.reading.progress.works(Source::Queue);
        // Closing the channel returns all its messages at once. Dropping `deliveries` earlier
        // would cancel the subscription, and the next consumer could pass them.
        let ended = self
            .pump(client.connection(), &channel, &mut deliveries)
            .await;
        if ended.is_ok() {
            let _ = channel.close(REPLY_SUCCESS, "OK".into()).await;
        }
        client.close().await;
        ended
    }

    async fn subscribe(&mut self) -> anyhow::Result<(Client, Channel, lapin::Consumer)> {
        let Reading {
            consumer, queue, ..
        } = &self.reading;
        // A process that starts has no schemas, and each restart would cost the messages a delivery.
        // One that has had messages goes on with the schemas that it has.
        if self.next == self.reading.position
            && let Some(decoder) = &consumer.decoder
            && let Err(failure) = decoder.reach().await
        {
            let name = &queue.name;
            bail!("queue {name} is not read until the registry answers: {failure}");
        }
        let name = format!("walpost:consume:{}", consumer.name);
        let client = open(queue, &name, self.host).await?;
        // Should this node fail, the next one is tried first.
        self.host = client.host_index() + 1;
        let (channel, deliveries) = ask(queue, consume(client.connection(), queue)).await?;
        Ok((client, channel, deliveries))
    }

    async fn pump(
        &mut self,
        connection: &Connection,
        channel: &Channel,
        deliveries: &mut lapin::Consumer,
    ) -> anyhow::Result<()> {
        let Reading {
            consumer,
            queue,
            progress,
            inlet,
            stop,
            ..
        } = &mut self.reading;
        let queue = &*queue;
        // A channel numbers its deliveries from 1, so the message at offset `first` has tag 1.
        let first = self.next;
        let mut acknowledged = first;
        let suffix: u64 = rand::random();
        let mut depths = pin!(unfold(Duration::ZERO, |pause| async move {
            sleep(pause).await;
            let depth = ask(queue, count(connection, queue)).await;
            Some((depth.ok().flatten(), COUNT_EVERY))
        }));
        loop {
            // In this order, so that the last commit is acknowledged before the stop.
            let is_stopping = stop.is_cancelled();
            let position = *inlet.committed.borrow_and_update();
            if position > acknowledged {
                assert!(
                    position <= self.next,
                    "position {position} is beyond {}",
                    self.next
                );
                let tag = (position - first).cast_unsigned();
                let sent = channel
                    .basic_ack(tag, BasicAckOptions { multiple: true })
                    .await;
                // The deliveries end with the reason why the channel is closed.
                if sent.is_ok() {
                    acknowledged = position;
                }
            }
            if is_stopping {
                return Ok(());
            }
            tokio::select! {
                () = stop.cancelled() => {}
                Ok(()) = inlet.committed.changed() => {}
                Some(depth) = depths.next() => {
                    progress.sets_end(PARTITION, depth.map(|depth| self.next + depth.ready));
                }
                delivery = deliveries.next() => match delivery {
                    Some(Ok(delivery)) => {
                        let tag = (self.next - first + 1).cast_unsigned();
                        anyhow::ensure!(delivery.delivery_tag == tag, "RabbitMQ skipped delivery tag {tag}");
                        let _ = inlet.records.send(record(consumer, queue, delivery, self.next, suffix));
                        self.next += 1;
                    }
                    Some(Err(error)) if matches!(error.kind(), ErrorKind::ParsingError(_)) => {
                        return Err(Unreadable(queue.name.clone()).into());
                    }
                    Some(Err(error)) => return Err(explain(queue, &error)),
                    None => return Err(anyhow!("queue {}: RabbitMQ has cancelled the subscription", queue.name)),
                },
            }
        }
    }
}

async fn consume(
    connection: &Connection,
    queue: &Queue,
) -> lapin::Result<(Channel, lapin::Consumer)> {
    let channel = connection.create_channel().await?;
    channel
        .basic_qos(queue.prefetch, BasicQosOptions::default())
        .await?;
    let (name, options) = (queue.name.as_str().into(), BasicConsumeOptions::default());
    let deliveries = channel
        .basic_consume(name, "walpost".into(), options, FieldTable::default())
        .await?;
    Ok((channel, deliveries))
}
