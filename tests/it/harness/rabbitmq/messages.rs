//! Publishing to a virtual host and reading its queues, as an ordinary client does.

use futures_util::StreamExt as _;
use lapin::{
    BasicProperties, Channel, Confirmation, Connection, ConnectionProperties, Queue,
    options::{BasicAckOptions, BasicPublishOptions, QueueDeclareOptions},
    types::{AMQPValue, FieldTable},
};

use super::Vhost;
use crate::harness::{block_on, pass, records::Record, until};

/// Tells the tests' own connections from the program's.
pub(super) const CONNECTION_NAME: &str = "walpost-tests";

/// How many messages are taken before they are acknowledged.
const BATCH: u16 = 2000;

/// A message as a consumer gets it.
#[derive(Clone, Debug)]
pub struct Message {
    pub exchange: String,
    pub routing_key: String,
    pub properties: BasicProperties,
    pub body: Vec<u8>,
}

impl Message {
    /// A queue is a topic of one partition.
    pub fn record(&self, queue: &str, offset: usize) -> Record {
        let bytes = |value: &AMQPValue| match value {
            AMQPValue::Void => None,
            AMQPValue::LongString(text) => Some(text.as_bytes().to_vec()),
            AMQPValue::ByteArray(bytes) => Some(bytes.as_slice().to_vec()),
            other => Some(format!("{other:?}").into_bytes()),
        };
        let mut headers: Vec<_> = (self.properties.headers().iter().flatten())
            .map(|(name, value)| (name.to_string(), bytes(value)))
            .collect();
        // The publisher has these headers for what a message has no place for.
        let mut take = |wanted: &str| {
            let at = headers.iter().position(|(name, _)| name == wanted)?;
            headers.remove(at).1
        };
        let (key, tombstone) = (take("walpost_key"), take("walpost_tombstone"));
        let timestamp = take("walpost_timestamp").and_then(|text| String::from_utf8(text).ok());
        Record {
            topic: queue.to_owned(),
            partition: 0,
            offset: offset as i64,
            key,
            value: tombstone.is_none().then(|| self.body.clone()),
            headers,
            timestamp: timestamp.and_then(|text| text.parse().ok()),
        }
    }
}

/// The properties of a message with these headers.
pub fn properties(headers: &[(&str, &str)]) -> BasicProperties {
    let mut table = FieldTable::default();
    for (name, value) in headers {
        table.insert((*name).into(), AMQPValue::LongString((*value).into()));
    }
    BasicProperties::default().with_headers(table)
}

impl Vhost {
    /// Counts the messages that no consumer has been given.
    #[track_caller]
    pub fn ready(&self, queue: &str) -> u32 {
        let found = self.on_channel(async |channel| look_at(channel, queue).await);
        found.expect("look at the queue").message_count()
    }

    #[track_caller]
    pub fn consumers(&self, queue: &str) -> u32 {
        let found = self.on_channel(async |channel| look_at(channel, queue).await);
        found.expect("look at the queue").consumer_count()
    }

    #[track_caller]
    pub fn publish(&self, exchange: &str, key: &str, body: &[u8], properties: BasicProperties) {
        self.publish_all(exchange, key, [(body.to_vec(), properties)]);
    }

    /// Returns when a queue has stored them all.
    #[track_caller]
    pub fn publish_all(
        &self,
        exchange: &str,
        key: &str,
        messages: impl IntoIterator<Item = (Vec<u8>, BasicProperties)>,
    ) {
        let options = BasicPublishOptions {
            mandatory: true,
            ..Default::default()
        };
        let published = self.on_channel(async move |channel| {
            channel.confirm_select(Default::default()).await?;
            let mut confirms = Vec::new();
            for (body, properties) in messages {
                let persistent = properties.with_delivery_mode(2);
                let sent =
                    channel.basic_publish(exchange.into(), key.into(), options, &body, persistent);
                confirms.push(sent.await?);
            }
            for confirm in confirms {
                assert_eq!(confirm.await?, Confirmation::Ack(None));
            }
            Ok(())
        });
        published.expect("publish");
    }

    /// Empties the queue, and returns all that was ever taken from it.
    #[track_caller]
    pub fn messages(&self, queue: &str) -> Vec<Message> {
        let new = self.take(queue).expect("read the queue");
        let mut taken = self.taken.lock().expect("no panic under this lock");
        let all = taken.entry(queue.to_owned()).or_default();
        all.extend(new);
        all.clone()
    }

    /// The same as records.
    #[track_caller]
    pub fn read(&self, queue: &str) -> Vec<Record> {
        let messages = self.messages(queue);
        (messages.iter().enumerate())
            .map(|(offset, message)| message.record(queue, offset))
            .collect()
    }

    /// All records, once there are `count`.
    #[track_caller]
    pub fn wait(&self, queue: &str, count: usize, seconds: u64) -> Vec<Record> {
        until(format_args!("{count} messages in {queue}"), seconds, || {
            let records = self.read(queue);
            if records.len() < count {
                // Each reading costs a login.
                pass(150);
                return None;
            }
            Some(records)
        })
    }

    /// Takes the messages that are in the queue at the time of the call.
    pub fn take(&self, queue: &str) -> lapin::Result<Vec<Message>> {
        self.on_channel(async |channel| {
            let count = look_at(channel, queue).await?.message_count() as usize;
            let mut messages = Vec::new();
            while messages.len() < count {
                let batch = (count - messages.len()).min(BATCH.into());
                take_batch(channel, queue, batch as u16, &mut messages).await?;
            }
            Ok(messages)
        })
    }

    fn on_channel<T>(
        &self,
        work: impl AsyncFnOnce(&Channel) -> lapin::Result<T>,
    ) -> lapin::Result<T> {
        block_on(async {
            let named =
                ConnectionProperties::default().with_connection_name(CONNECTION_NAME.into());
            let connection = Connection::connect(&self.url(), named).await?;
            let channel = connection.create_channel().await?;
            let result = work(&channel).await?;
            // The channel first, so that the broker has handled its acknowledgements.
            channel.close(200, "done".into()).await?;
            connection.close(200, "done".into()).await?;
            Ok(result)
        })
    }
}

async fn look_at(channel: &Channel, queue: &str) -> lapin::Result<Queue> {
    let passive = QueueDeclareOptions {
        passive: true,
        ..Default::default()
    };
    channel
        .queue_declare(queue.into(), passive, FieldTable::default())
        .await
}

/// The broker hands out exactly `count`, so none goes back into the queue, perhaps to another place.
async fn take_batch(
    channel: &Channel,
    queue: &str,
    count: u16,
    messages: &mut Vec<Message>,
) -> lapin::Result<()> {
    channel.basic_qos(count, Default::default()).await?;
    let (options, arguments) = Default::default();
    let mut consumer = channel
        .basic_consume(queue.into(), "".into(), options, arguments)
        .await?;
    let mut last = 0;
    for _ in 0..count {
        let delivery = consumer.next().await.expect("the queue stays")?;
        last = delivery.delivery_tag;
        messages.push(Message {
            exchange: delivery.exchange.to_string(),
            routing_key: delivery.routing_key.to_string(),
            properties: delivery.properties,
            body: delivery.data,
        });
    }
    channel
        .basic_cancel(consumer.tag(), Default::default())
        .await?;
    channel
        .basic_ack(last, BasicAckOptions { multiple: true })
        .await
}
