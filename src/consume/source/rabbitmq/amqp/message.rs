//! Converts an AMQP message into a record. The headers in which walpost's publisher sends key, time and
//! tombstone become those fields. The message's properties become headers, so that the configuration can
//! name them and a dead letter keeps them.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use jiff::Timestamp;
use lapin::{message::Delivery, types::AMQPValue};
use serde_json::{Value, json};

use crate::{
    consume::{
        consumer::Consumer,
        core::ConsumerRecord,
        source::rabbitmq::{PARTITION, STORE_AFTER_RETURNS},
    },
    core::{
        record::stored::Header,
        sink::rabbitmq::message::{CONTENT_TYPE, KEY, TIMESTAMP, TOMBSTONE},
    },
};

/// How often a message was returned to its quorum queue.
const DELIVERY_COUNT: &str = "x-delivery-count";

/// Property `timestamp` has seconds, but many producers write a finer unit. As seconds this is
/// the year 5138, and as milliseconds 1973.
const MOST_SECONDS: i64 = 100_000_000_000;

/// Converts the message. `suffix` is random for each subscription. It makes the fallback id of a message without an
/// id unique, as offsets can repeat after a restart.
pub fn record(consumer: &Consumer, delivery: Delivery, offset: i64, suffix: u64) -> ConsumerRecord {
    let mut headers = headers(&delivery);
    let mut take = |name: &str| {
        let at = headers.iter().position(|(found, _)| found == name)?;
        headers.remove(at).1
    };
    let number = |text: Vec<u8>| String::from_utf8(text).ok()?.parse::<i64>().ok();
    let (key, is_tombstone) = (take(KEY), take(TOMBSTONE).is_some());
    let returns = take(DELIVERY_COUNT).and_then(number);
    let property = delivery.properties.timestamp().filter(|at| *at > 0);
    let at = (take(TIMESTAMP).and_then(number))
        .or(property.map(milliseconds))
        .unwrap_or_else(|| Timestamp::now().as_millisecond());
    let record = ConsumerRecord {
        partition: PARTITION,
        offset,
        key,
        at,
        headers,
        // A message that was returned this often is saved as a dead letter before the queue drops it. The
        // count is ignored on a first delivery, as a shovel may have copied it from another queue.
        must_be_stored: delivery.redelivered && returns >= Some(STORE_AFTER_RETURNS),
        value: Some(without_bom(delivery.data)).filter(|body| !(is_tombstone && body.is_empty())),
        ..ConsumerRecord::default()
    };
    // The parser reads the event's id, type, scope and version, and the key if it is configured elsewhere.
    consumer.parser.parse_queue_message(record, suffix)
}

/// Drops the byte order mark before a JSON object or array. Any other body stays as it is.
fn without_bom(mut body: Vec<u8>) -> Vec<u8> {
    const BOM: &[u8] = b"\xef\xbb\xbf";
    let is_json = |text: &[u8]| matches!(text.trim_ascii_start(), [b'{' | b'[', ..]);
    if body.strip_prefix(BOM).is_some_and(is_json) {
        body.drain(..BOM.len());
    }
    body
}

/// Returns the message's headers, and its properties where the header of that name is missing or empty.
fn headers(delivery: &Delivery) -> Vec<Header> {
    let properties = &delivery.properties;
    // PostgreSQL stores no name with a zero byte.
    let mut headers: Vec<Header> = (properties.headers().iter().flatten())
        .filter(|(name, _)| !name.as_str().contains('\0'))
        .map(|(name, value)| (name.to_string(), bytes(value)))
        .collect();
    for (name, value) in [
        ("event_id", properties.message_id().as_ref()),
        ("event_type", properties.kind().as_ref()),
        (CONTENT_TYPE, properties.content_type().as_ref()),
        ("amqp_message_id", properties.message_id().as_ref()),
        ("amqp_correlation_id", properties.correlation_id().as_ref()),
        ("amqp_reply_to", properties.reply_to().as_ref()),
        ("amqp_app_id", properties.app_id().as_ref()),
        (
            "amqp_content_encoding",
            properties.content_encoding().as_ref(),
        ),
        ("amqp_exchange", Some(&delivery.exchange)),
        ("amqp_routing_key", Some(&delivery.routing_key)),
    ] {
        if let Some(text) = value
            .map(|text| text.as_str())
            .filter(|text| !text.is_empty())
            && (headers.iter())
                .all(|(found, own)| found != name || own.as_ref().is_none_or(Vec::is_empty))
        {
            headers.retain(|(found, _)| found != name);
            headers.push((name.to_owned(), Some(text.into())));
        }
    }
    headers
}

/// Strings and byte arrays stay as they are; other values become text, and nested ones JSON.
fn bytes(value: &AMQPValue) -> Option<Vec<u8>> {
    match value {
        AMQPValue::LongString(text) => Some(text.as_bytes().to_vec()),
        AMQPValue::ByteArray(bytes) => Some(bytes.as_slice().to_vec()),
        other => match to_json(other) {
            Value::Null => None,
            Value::String(text) => Some(text.into_bytes()),
            json => Some(json.to_string().into_bytes()),
        },
    }
}

fn to_json(value: &AMQPValue) -> Value {
    let text = |bytes: &[u8]| match std::str::from_utf8(bytes) {
        Ok(text) => json!(text),
        Err(_) => json!({ "base64": STANDARD.encode(bytes) }),
    };
    match value {
        AMQPValue::Void => Value::Null,
        AMQPValue::Boolean(is_true) => json!(is_true),
        AMQPValue::ShortShortInt(number) => json!(number),
        AMQPValue::ShortShortUInt(number) => json!(number),
        AMQPValue::ShortInt(number) => json!(number),
        AMQPValue::ShortUInt(number) => json!(number),
        AMQPValue::LongInt(number) => json!(number),
        AMQPValue::LongUInt(number) => json!(number),
        AMQPValue::LongLongInt(number) => json!(number),
        AMQPValue::Float(number) => json!(number),
        AMQPValue::Double(number) => json!(number),
        // Exact, and signed as the clients write it.
        AMQPValue::DecimalValue(decimal) => json!(format!(
            "{}e-{}",
            decimal.value.cast_signed(),
            decimal.scale
        )),
        AMQPValue::Timestamp(at) => match Timestamp::from_millisecond(milliseconds(*at)) {
            Ok(time) => json!(time.to_string()),
            Err(_) => json!(at),
        },
        AMQPValue::ShortString(short) => json!(short.as_str()),
        AMQPValue::LongString(long) => text(long.as_bytes()),
        AMQPValue::ByteArray(bytes) => text(bytes.as_slice()),
        AMQPValue::FieldArray(array) => array.as_slice().iter().map(to_json).collect(),
        AMQPValue::FieldTable(table) => {
            let fields = table.into_iter();
            Value::Object(
                fields
                    .map(|(name, value)| (name.to_string(), to_json(value)))
                    .collect(),
            )
        }
    }
}

/// Converts a timestamp in any unit from seconds to nanoseconds. Its magnitude shows the unit.
fn milliseconds(timestamp: u64) -> i64 {
    let mut time = i64::try_from(timestamp).unwrap_or(i64::MAX);
    if time < MOST_SECONDS {
        return time * 1000;
    }
    while time >= MOST_SECONDS * 1000 {
        time /= 1000;
    }
    time
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timestamp_may_have_any_unit_from_seconds_to_nanoseconds() {
        for factor in [1, 1000, 1_000_000, 1_000_000_000] {
            assert_eq!(milliseconds(1_700_000_000 * factor), 1_700_000_000_000);
        }
    }
}
