//! A record as an AMQP message. Making one checks every limit of the protocol, because the broker
//! answers a malformed frame by closing the connection, without naming the message.

use std::sync::Arc;

use bytes::Bytes;

use super::routing::{MessageAddress, SHORT_STRING};
use crate::core::{record::mapper::Record, sink::Fault};

/// The header with the record's key. AMQP has no place of its own for one.
pub const KEY: &str = "walpost_key";
/// The header that tells a null value from an empty one.
pub const TOMBSTONE: &str = "walpost_tombstone";
/// The header with the record's time in milliseconds. Property `timestamp` has whole seconds.
pub const TIMESTAMP: &str = "walpost_timestamp";
/// The headers that tell aggregates with equal keys apart in one queue: the first that exists.
/// A record that has neither gets the second.
pub const SCOPES: [&str; 2] = ["aggregate_type", "walpost_topic"];
/// The record's header that becomes property `content_type`.
pub const CONTENT_TYPE: &str = "content-type";

/// The largest frame that walpost agrees to, in bytes, which is also RabbitMQ's default. The client's
/// buffers take 64 frames, so a broker without a limit must not choose the size.
pub const FRAME_MAX: u32 = 128 << 10;

/// The headers that give property `message_id` and property `type`: the first that exists.
const ID_HEADERS: [&str; 2] = ["event_id", "id"];
const TYPE_HEADERS: [&str; 2] = ["event_type", "ce_type"];

/// Stands for the length of a null header.
const NULL: u32 = u32::MAX;

/// An upper bound of what a header frame holds besides the headers, `correlation_id` and `reply_to`.
const FRAME_OVERHEAD: usize = 3 * (SHORT_STRING + 1) + 64;

#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The connection's largest frame, in bytes. All headers must fit in one.
    pub frame_max: usize,
    /// The largest body, in bytes.
    pub body: usize,
}

/// Cheap to clone: the sink keeps a message until it is confirmed, to send it again.
#[derive(Clone)]
pub struct Message(Arc<Content>);

struct Content {
    /// The exchange, the routing key, and the properties `correlation_id` and `reply_to`.
    address: String,
    exchange_end: usize,
    routing_key_end: usize,
    correlation_id_end: usize,
    /// Each header as a length of 1 byte, its name, a length of 4 bytes and its value. Then the body.
    bytes: Vec<u8>,
    body_start: usize,
    /// The body instead, if it is too large to copy.
    giant: Option<Bytes>,
    timestamp: i64,
}

impl Message {
    pub fn new(
        address: &MessageAddress,
        record: &Record<'_>,
        giant_payload: Option<&Bytes>,
        limits: Limits,
    ) -> Result<Self, Fault> {
        let MessageAddress {
            exchange,
            routing_key,
            correlation_id,
            reply_to,
        } = address;
        let parts = [exchange, routing_key, correlation_id, reply_to].map(String::as_str);
        assert!(parts.iter().all(|part| part.len() <= SHORT_STRING));
        let body = record.payload.unwrap_or_default();
        if body.len() > limits.body {
            return Err(too_large(body.len(), limits.body));
        }
        let mut digits = itoa::Buffer::new();
        let own = [
            (KEY, record.key),
            (TIMESTAMP, Some(digits.format(record.timestamp).as_bytes())),
            (TOMBSTONE, record.payload.is_none().then_some(&b"true"[..])),
        ];
        let is_own = |name: &[u8]| own.iter().any(|(own, _)| own.as_bytes() == name);
        let lacks_scope = SCOPES.iter().all(|name| record.headers.get(name).is_none());
        let topic = lacks_scope.then_some((SCOPES[1].as_bytes(), Some(record.topic.as_bytes())));
        let headers = || {
            let own = own.iter().filter(|(_, value)| value.is_some());
            let others = record.headers.iter().filter(|(name, _)| !is_own(name));
            let own = own.map(|(name, value)| (name.as_bytes(), *value));
            others.chain(own).chain(topic)
        };
        // On the wire a header has two lengths and a type.
        let size = headers().map(|(name, value)| name.len() + value.map_or(0, <[u8]>::len) + 6);
        let size: usize = size.sum();
        if size + correlation_id.len() + reply_to.len() + FRAME_OVERHEAD > limits.frame_max {
            return Err(headers_too_large(size, limits.frame_max));
        }

        let giant = giant_payload.filter(|giant| std::ptr::eq(&giant[..], body));
        let copied = if giant.is_some() { &[][..] } else { body };
        let mut bytes = Vec::with_capacity(size + copied.len());
        for (name, value) in headers() {
            check_name(name)?;
            bytes.push(name.len() as u8);
            bytes.extend_from_slice(name);
            let length = value.map_or(NULL, |value| value.len() as u32);
            bytes.extend_from_slice(&length.to_ne_bytes());
            bytes.extend_from_slice(value.unwrap_or_default());
        }
        let body_start = bytes.len();
        bytes.extend_from_slice(copied);
        let message = Message(Arc::new(Content {
            address: parts.concat(),
            exchange_end: exchange.len(),
            routing_key_end: exchange.len() + routing_key.len(),
            correlation_id_end: exchange.len() + routing_key.len() + correlation_id.len(),
            bytes,
            body_start,
            giant: giant.cloned(),
            timestamp: record.timestamp,
        }));
        message.check_properties()?;
        Ok(message)
    }

    fn check_properties(&self) -> Result<(), Fault> {
        for (property, names) in [
            ("message_id", &ID_HEADERS[..]),
            ("content_type", &[CONTENT_TYPE]),
        ] {
            if let Some(value) = self.first_of(names)
                && !is_short_string(value)
            {
                let text = format!(
                    "header {} becomes the AMQP property {property}, which takes at most \
                     {SHORT_STRING} bytes of UTF-8, and no zero byte",
                    names[0]
                );
                return Err(Fault::event("header_invalid", text));
            }
        }
        Ok(())
    }

    pub fn exchange(&self) -> &str {
        &self.0.address[..self.0.exchange_end]
    }

    pub fn routing_key(&self) -> &str {
        &self.0.address[self.0.exchange_end..self.0.routing_key_end]
    }

    pub fn correlation_id(&self) -> Option<&str> {
        let id = &self.0.address[self.0.routing_key_end..self.0.correlation_id_end];
        (!id.is_empty()).then_some(id)
    }

    pub fn reply_to(&self) -> Option<&str> {
        let name = &self.0.address[self.0.correlation_id_end..];
        (!name.is_empty()).then_some(name)
    }

    pub fn body(&self) -> &[u8] {
        let copied = &self.0.bytes[self.0.body_start..];
        self.0.giant.as_deref().unwrap_or(copied)
    }

    /// Returns the record's time in milliseconds since 1970.
    pub fn timestamp(&self) -> i64 {
        self.0.timestamp
    }

    /// Returns names and values in order. Each name is UTF-8 and a short string.
    pub fn headers(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        let mut rest = &self.0.bytes[..self.0.body_start];
        std::iter::from_fn(move || {
            let (&length, tail) = rest.split_first()?;
            let (name, tail) = tail.split_at(length.into());
            let (length, tail) = tail.split_first_chunk()?;
            let length = u32::from_ne_bytes(*length);
            let (value, tail) = tail.split_at(if length == NULL { 0 } else { length as usize });
            rest = tail;
            Some((name, (length != NULL).then_some(value)))
        })
    }

    pub fn header(&self, name: &str) -> Option<&[u8]> {
        let mut headers = self.headers();
        headers.find_map(|(known, value)| value.filter(|_| known == name.as_bytes()))
    }

    pub fn message_id(&self) -> Option<&str> {
        self.property(&ID_HEADERS)
    }

    /// Returns property `type`. One that AMQP cannot carry is left out, because its header has it too.
    pub fn kind(&self) -> Option<&str> {
        self.property(&TYPE_HEADERS)
            .filter(|kind| is_short_string(kind.as_bytes()))
    }

    pub fn content_type(&self) -> Option<&str> {
        self.property(&[CONTENT_TYPE])
    }

    fn property(&self, names: &[&str]) -> Option<&str> {
        std::str::from_utf8(self.first_of(names)?).ok()
    }

    fn first_of(&self, names: &[&str]) -> Option<&[u8]> {
        names.iter().find_map(|name| self.header(name))
    }
}

fn is_short_string(bytes: &[u8]) -> bool {
    bytes.len() <= SHORT_STRING && !bytes.contains(&0) && std::str::from_utf8(bytes).is_ok()
}

fn check_name(name: &[u8]) -> Result<(), Fault> {
    let text = match name {
        b"CC" | b"BCC" => "RabbitMQ reserves the headers CC and BCC for more routing keys".into(),
        _ if is_short_string(name) => return Ok(()),
        _ => format!(
            "a header's name has {} bytes, but AMQP takes at most {SHORT_STRING} bytes of UTF-8, and no zero byte",
            name.len()
        ),
    };
    Err(Fault::event("header_invalid", text))
}

/// The code of a body that is over walpost's limit or the broker's.
pub const TOO_LARGE: &str = "message_too_large";

pub fn too_large(size: usize, limit: usize) -> Fault {
    let text = format!(
        "the message has {size} bytes, and rabbitmq.max_message_size is {limit}: raise that setting \
         and the broker's max_message_size"
    );
    Fault::event(TOO_LARGE, text)
}

fn headers_too_large(size: usize, frame_max: usize) -> Fault {
    let fix = if frame_max < FRAME_MAX as usize {
        "make them smaller, or raise the broker's frame_max to 131072"
    } else {
        "make them smaller, as walpost uses no larger frames"
    };
    let text = format!(
        "its key and headers have {size} bytes, and must fit with its properties in one AMQP \
         frame of {frame_max} bytes: {fix}"
    );
    Fault::event("headers_too_large", text)
}
