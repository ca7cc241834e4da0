//! Channels in confirm mode, which turn lapin's confirms into one [`Outcome`] for each message.
//!
//! `basic.return` has no delivery tag, and lapin does not match it to its message. It queues the
//! returns, and attaches one to whichever confirm it completes next; under a `multiple` ack that
//! order is a hash table's. So a returned message's own confirm may look clean, while another
//! carries its return. What holds is this: the broker sends a return before that message's ack, so
//! if the confirm looks clean, the return is on a confirm that was completed earlier. Hence:
//!
//! - A confirm counts only after a later pass over all pending ones has found no return.
//! - After a return the channel takes no more messages, and reports none until all are answered.
//!   Then every return is known, and each message with the route of one is `Unroutable`.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
    task::{Context, Poll, Waker},
};

use futures_util::future::BoxFuture;
use lapin::{
    BasicProperties, Channel, Confirmation, Connection, ErrorKind,
    options::{BasicPublishOptions, ConfirmSelectOptions},
    types::{AMQPValue, ShortString},
};

use super::connect::{describe, reply_code};
use crate::core::{
    ledger::Seq,
    sink::rabbitmq::{Event, Message, Outcome, Outgoing, message::CONTENT_TYPE},
};

/// The value of property `delivery_mode` for a message that is written to disk.
const PERSISTENT: u8 = 2;

pub async fn open(connection: &Connection) -> lapin::Result<Channel> {
    let channel = connection.create_channel().await?;
    let options = ConfirmSelectOptions::default();
    channel.confirm_select(options).await?;
    Ok(channel)
}

/// Publishes a message and waits for its confirm. The first poll gives the message its place.
pub async fn publish(channel: &Channel, message: &Message) -> lapin::Result<Confirmation> {
    let options = BasicPublishOptions {
        mandatory: true,
        immediate: false,
    };
    let (exchange, routing_key) = (message.exchange().into(), message.routing_key().into());
    let (body, properties) = (message.body(), properties(message));
    let written = channel.basic_publish(exchange, routing_key, options, body, properties);
    written.await?.await
}

/// [`Message`] has verified that each short string is one; lapin would panic at a longer one.
fn properties(message: &Message) -> BasicProperties {
    let mut headers = BTreeMap::new();
    for (name, value) in message.headers() {
        if name != CONTENT_TYPE.as_bytes() {
            let name = ShortString::from(String::from_utf8_lossy(name).into_owned());
            let text = |value: &[u8]| AMQPValue::LongString(value.into());
            let value = value.map_or(AMQPValue::Void, text);
            headers.entry(name).or_insert(value);
        }
    }
    let mut properties = BasicProperties::default()
        .with_delivery_mode(PERSISTENT)
        .with_timestamp(u64::try_from(message.timestamp() / 1000).unwrap_or(0))
        .with_headers(headers.into());
    if let Some(id) = message.message_id() {
        properties = properties.with_message_id(id.into());
    }
    if let Some(kind) = message.kind() {
        properties = properties.with_type(kind.into());
    }
    if let Some(content_type) = message.content_type() {
        properties = properties.with_content_type(content_type.into());
    }
    if let Some(id) = message.correlation_id() {
        properties = properties.with_correlation_id(id.into());
    }
    if let Some(name) = message.reply_to() {
        properties = properties.with_reply_to(name.into());
    }
    properties
}

/// Returns the outcome of a message whose confirm ended with this error.
pub fn failure(error: &lapin::Error) -> Outcome {
    let is_of_channel = matches!(
        error.kind(),
        ErrorKind::InvalidChannelState(..) | ErrorKind::ChannelsLimitReached
    );
    if !is_of_channel && !error.is_amqp_soft_error() {
        return Outcome::Lost;
    }
    Outcome::ChannelClosed {
        code: reply_code(error).unwrap_or(0),
        text: describe(error).into(),
    }
}

/// Returns the outcome of the messages whose channel could not be opened. The error says nothing about these
/// messages, so they are repeated on a new connection, unless the channels are merely all in use.
fn failure_to_open(error: &lapin::Error) -> Outcome {
    match error.kind() {
        ErrorKind::ChannelsLimitReached => failure(error),
        _ => Outcome::Lost,
    }
}

struct Pending {
    seq: Seq,
    message: Message,
    /// lapin has no way to publish without a future for each message.
    confirm: BoxFuture<'static, lapin::Result<Confirmation>>,
}

struct Answered {
    seq: Seq,
    message: Message,
    is_ack: bool,
}

struct ConfirmChannel<'c> {
    opening: Option<BoxFuture<'c, lapin::Result<Channel>>>,
    channel: Option<Arc<Channel>>,
    /// Its present message must stay alone.
    is_alone: bool,
    unsent: Vec<Outgoing>,
    pending: Vec<Pending>,
    answered: Vec<Answered>,
    /// The exchange and routing key of each return since the channel was last idle.
    returned: HashSet<(String, String)>,
    failure: Option<Outcome>,
    /// How often [`Channels::tick`] has found it closed.
    closed_ticks: u32,
}

impl<'c> ConfirmChannel<'c> {
    fn new(connection: &'c Connection) -> Self {
        ConfirmChannel {
            opening: Some(Box::pin(open(connection))),
            channel: None,
            is_alone: false,
            unsent: Vec::new(),
            pending: Vec::new(),
            answered: Vec::new(),
            returned: HashSet::new(),
            failure: None,
            closed_ticks: 0,
        }
    }

    fn is_idle(&self) -> bool {
        self.unsent.is_empty() && self.pending.is_empty() && self.answered.is_empty()
    }

    fn is_closed(&self) -> bool {
        let channel = self.channel.as_ref();
        self.failure.is_some() || channel.is_some_and(|channel| !channel.status().connected())
    }

    fn takes(&self, is_alone: bool) -> bool {
        let may_join = !is_alone && !self.is_alone && self.returned.is_empty();
        (may_join || self.is_idle()) && !self.is_closed()
    }

    fn push(&mut self, outgoing: Outgoing) {
        self.is_alone = outgoing.is_alone;
        self.unsent.push(outgoing);
    }

    fn poll(&mut self, cx: &mut Context<'_>, events: &mut Vec<Event>) {
        if let Some(Poll::Ready(opened)) = self.opening.as_mut().map(|it| it.as_mut().poll(cx)) {
            self.opening = None;
            match opened {
                Ok(channel) => self.channel = Some(Arc::new(channel)),
                Err(error) => return self.give_up(failure_to_open(&error), events),
            }
        }
        if let Some(channel) = &self.channel {
            for Outgoing { seq, message, .. } in self.unsent.drain(..) {
                let (channel, sent) = (channel.clone(), message.clone());
                let confirm = Box::pin(async move { publish(&channel, &sent).await });
                self.pending.push(Pending {
                    seq,
                    message,
                    confirm,
                });
            }
        }
        self.harvest(cx, events);
        // lapin never completes a confirm that was registered while the channel was being closed.
        if self.closed_ticks > 1 {
            let closed = || Outcome::ChannelClosed {
                code: 0,
                text: "the channel was closed".into(),
            };
            self.give_up(self.failure.clone().unwrap_or_else(closed), events);
        }
    }

    /// Passes over the pending confirms until one pass finds no new answer, and reports what is
    /// certain then.
    fn harvest(&mut self, cx: &mut Context<'_>, events: &mut Vec<Event>) {
        loop {
            let before = self.answered.len();
            self.pending.retain_mut(|pending| {
                let Poll::Ready(confirm) = pending.confirm.as_mut().poll(cx) else {
                    return true;
                };
                match confirm {
                    Ok(confirm) => {
                        self.answered.push(Answered {
                            seq: pending.seq,
                            message: pending.message.clone(),
                            is_ack: confirm.is_ack(),
                        });
                        let routes = confirm.take_message().map(|returned| {
                            let returned = returned.delivery;
                            (returned.exchange.into(), returned.routing_key.into())
                        });
                        self.returned.extend(routes);
                    }
                    Err(error) => {
                        let outcome = failure(&error);
                        self.failure.get_or_insert_with(|| outcome.clone());
                        events.push(Event::Outcome(pending.seq, outcome));
                    }
                }
                false
            });
            if self.answered.len() == before {
                break;
            }
        }
        if self.returned.is_empty() || self.pending.is_empty() {
            self.report_answered(events);
        }
    }

    fn report_answered(&mut self, events: &mut Vec<Event>) {
        let returned = std::mem::take(&mut self.returned);
        let is_returned = |message: &Message| {
            returned.contains(&(message.exchange().into(), message.routing_key().into()))
        };
        for answered in self.answered.drain(..) {
            let outcome = match &self.failure {
                _ if !answered.is_ack => Outcome::Nacked,
                _ if returned.is_empty() => Outcome::Confirmed,
                // More returns may have been lost with the channel.
                Some(failure) => failure.clone(),
                None if is_returned(&answered.message) => Outcome::Unroutable,
                None => Outcome::Confirmed,
            };
            events.push(Event::Outcome(answered.seq, outcome));
        }
    }

    /// Reports every message that is left.
    fn give_up(&mut self, outcome: Outcome, events: &mut Vec<Event>) {
        let unsent = self.unsent.drain(..).map(|outgoing| outgoing.seq);
        let pending = self.pending.drain(..).map(|pending| pending.seq);
        let seqs = unsent.chain(pending);
        events.extend(seqs.map(|seq| Event::Outcome(seq, outcome.clone())));
        self.failure = Some(outcome);
        self.report_answered(events);
    }
}

/// The channels of one connection. An idle one is used again, so their number stays near the most
/// messages that were alone at one time.
pub struct Channels<'c> {
    connection: &'c Connection,
    channels: Vec<ConfirmChannel<'c>>,
}

impl<'c> Channels<'c> {
    pub fn new(connection: &'c Connection) -> Self {
        let channels = Vec::new();
        Channels {
            connection,
            channels,
        }
    }

    /// The messages are sent by the next [`Self::poll`].
    pub fn publish(&mut self, batch: Vec<Outgoing>) {
        let mut shared = None;
        for outgoing in batch {
            let index = if outgoing.is_alone {
                self.choose(true)
            } else {
                *shared.get_or_insert_with(|| self.choose(false))
            };
            self.channels[index].push(outgoing);
        }
    }

    fn choose(&mut self, is_alone: bool) -> usize {
        let found = self.channels.iter().position(|one| one.takes(is_alone));
        found.unwrap_or_else(|| {
            self.channels.push(ConfirmChannel::new(self.connection));
            self.channels.len() - 1
        })
    }

    /// Is ready once there are outcomes.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Vec<Event>> {
        let mut events = Vec::new();
        self.channels.retain_mut(|channel| {
            channel.poll(cx, &mut events);
            !(channel.is_idle() && channel.is_closed())
        });
        if events.is_empty() {
            Poll::Pending
        } else {
            Poll::Ready(events)
        }
    }

    /// Notes the channels that are closed. At its second tick, such a channel gives up its messages.
    pub fn tick(&mut self) {
        for channel in &mut self.channels {
            channel.closed_ticks += u32::from(channel.is_closed());
        }
    }

    /// Returns the outcomes of all messages, after the connection has ended.
    pub fn abandon(self) -> Vec<Event> {
        let mut events = Vec::new();
        for mut channel in self.channels {
            // The reason for which a channel was closed finds the culprit, so it must not be lost.
            channel.harvest(&mut Context::from_waker(Waker::noop()), &mut events);
            channel.give_up(Outcome::Lost, &mut events);
        }
        events
    }
}
