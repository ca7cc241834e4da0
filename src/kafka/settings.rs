//! The producer's settings: what the promise rests on, and the bounds that follow ours.

use std::time::Duration;

use rdkafka::{ClientConfig, config::RDKafkaLogLevel};

use crate::{
    config::{
        self,
        kafka::{DEFAULT_MESSAGE_MAX_BYTES, PARTITIONER},
    },
    core::sink::kafka::transaction::RETRY_BACKOFF,
};

/// A producer queue holds the headers too, which the ledger doesn't count.
const HEADERS_PER_ROW: u64 = 1024;

/// Only a client that reads its statistics may have this property: rdkafka logs those of any other.
pub(super) const STATISTICS: &str = "statistics.interval.ms";

/// librdkafka's own default.
pub const DEFAULT_BATCH_SIZE: u32 = 1_000_000;

/// Settings of the main producer. `properties` are the user's, checked to contradict none of ours.
pub fn main_producer(
    brokers: &str,
    properties: &[(String, String)],
    delivery: &config::Delivery,
    client_id: &str,
) -> ClientConfig {
    let mut settings = common(brokers, properties, client_id);
    // They show whether a quota holds the producer back, and to which brokers it is connected.
    let interval = properties.iter().rfind(|(name, _)| name == STATISTICS);
    settings.set(STATISTICS, interval.map_or("5000", |(_, value)| value));
    let largest = settings
        .get("message.max.bytes")
        .and_then(|n| n.parse().ok());
    let largest: u64 = largest.unwrap_or(DEFAULT_MESSAGE_MAX_BYTES);
    let bytes =
        delivery.in_flight_bytes.max(largest) + delivery.in_flight_rows as u64 * HEADERS_PER_ROW;
    let kilobytes = (bytes >> 10).clamp(1, i32::MAX as u64);
    settings
        // A record that can't be delivered stops the producer: nothing behind it overtakes.
        .set("enable.gapless.guarantee", "true")
        .set(
            "queue.buffering.max.messages",
            delivery.in_flight_rows.to_string(),
        )
        .set("queue.buffering.max.kbytes", kilobytes.to_string());
    settings
}

/// Turns the settings of the main producer into those for exactly-once delivery.
pub fn make_transactional(settings: &mut ClientConfig, id: &str) {
    let backoff = RETRY_BACKOFF.as_millis().to_string();
    settings
        .set("transactional.id", id)
        // The duration of a commit then shows whether its request was repeated.
        .set("retry.backoff.ms", &backoff)
        .set("retry.backoff.max.ms", backoff);
    // An empty receipt waits in the queue during each transaction, and must leave room for its events.
    let queue = "queue.buffering.max.messages";
    if let Some(rows) = settings.get(queue).and_then(|it| it.parse::<i32>().ok()) {
        settings.set(queue, rows.saturating_add(1).to_string());
    }
    // librdkafka refuses a request that may outlast its transaction.
    let longest = transaction_timeout(settings);
    if duration(settings, "socket.timeout.ms") > Some(longest) {
        settings.set("socket.timeout.ms", longest.as_millis().to_string());
    }
}

/// The default of `socket.timeout.ms`, and so the longest that any question to the brokers waits.
pub const LONGEST_REQUEST: Duration = Duration::from_secs(40);

/// Returns `transaction.timeout.ms`, or librdkafka's default.
pub fn transaction_timeout(settings: &ClientConfig) -> Duration {
    duration(settings, "transaction.timeout.ms").unwrap_or(Duration::from_secs(60))
}

fn duration(settings: &ClientConfig, name: &str) -> Option<Duration> {
    let millis = settings.get(name)?.trim().parse().ok()?;
    Some(Duration::from_millis(millis))
}

/// Settings of the producer that sends one suspect at a time: a refusal there isn't fatal.
pub fn probe_producer(
    brokers: &str,
    properties: &[(String, String)],
    client_id: &str,
) -> ClientConfig {
    let mut settings = common(brokers, properties, client_id);
    settings
        .set("enable.gapless.guarantee", "false")
        .set("linger.ms", "0");
    settings
}

/// Settings of the producer of copies of dead letters: nothing waits for them for long. At most
/// `kibibytes` of them are on their way.
pub fn copy_producer(
    brokers: &str,
    properties: &[(String, String)],
    client_id: &str,
    kibibytes: u32,
) -> ClientConfig {
    let mut settings = common(brokers, properties, client_id);
    settings
        .set("enable.gapless.guarantee", "false")
        .set("message.timeout.ms", "60000")
        // Their number and size are bounded before they come here.
        .set("queue.buffering.max.messages", kibibytes.to_string())
        .set("queue.buffering.max.kbytes", (2 * kibibytes).to_string());
    settings
}

/// Settings of a reader of topics. The user's are a producer's; what doesn't concern a reader is
/// passed over by the client library.
pub fn reader(brokers: &str, properties: &[(String, String)], client_id: &str) -> ClientConfig {
    let mut settings = for_any_client(client_id);
    pass_on(properties, &mut settings);
    settings
        .set("bootstrap.servers", brokers)
        // Asking for a topic's metadata must not create it.
        .set("allow.auto.create.topics", "false")
        // Needed to read at all; no group is joined, and nothing is committed.
        .set("group.id", client_id)
        .set("enable.auto.commit", "false")
        .set("enable.partition.eof", "true")
        .set("auto.offset.reset", "earliest")
        .set("isolation.level", "read_committed")
        .set("queued.max.messages.kbytes", "16384");
    settings
}

/// Settings of a member of a group that keeps its positions elsewhere. The user's are a producer's, too: what doesn't
/// concern a reader is passed over by the client library.
pub fn member(brokers: &str, properties: &[(String, String)], group: &str) -> ClientConfig {
    let mut settings = for_any_client(&format!("walpost-{group}"));
    settings
        .set("isolation.level", "read_committed")
        // Read ahead of each partition, and at a time, as compressed: it may be ten times as much here.
        .set("queued.max.messages.kbytes", "512")
        .set("fetch.message.max.bytes", "65536")
        // Keys, headers and the library's own bytes are not counted above.
        .set("queued.min.messages", "5000")
        // Once that much was read ahead the library would rest for a second.
        .set("fetch.queue.backoff.ms", "10")
        // So long a partition whose records were taken waits for others that have none.
        .set("fetch.wait.max.ms", "100")
        // As Kafka's own consumers do.
        .set("check.crcs", "true");
    pass_on(properties, &mut settings);
    settings
        .set("bootstrap.servers", brokers)
        .set("group.id", group)
        .set("partition.assignment.strategy", "cooperative-sticky")
        .set("enable.auto.commit", "false")
        .set("enable.auto.offset.store", "false")
        // A position that the topic doesn't have is a gap, which only an operator accepts.
        .set("auto.offset.reset", "error")
        .set(STATISTICS, "5000");
    settings
}

/// Turns the settings of any client into those of one that only asks about topics, and creates none.
pub fn make_questioner(settings: &mut ClientConfig) {
    // Closing a client with a group waits for its coordinator, without a limit.
    settings.remove("group.id").remove(STATISTICS);
    // Each question fetches its own metadata. A refresh would name every topic that the client has ever listed.
    settings.set("topic.metadata.refresh.interval.ms", "-1");
    settings.set("allow.auto.create.topics", "false");
    make_replaceable(settings);
}

/// Limits a client to about one attempt a second at each broker. Only for one that is replaced when it gets no answer.
///
/// When all brokers fail, librdkafka returns to the configured addresses, and thereby forgets its back-off. Here the next
/// client makes that return.
fn make_replaceable(settings: &mut ClientConfig) {
    let (recovery, longest_pause) = ("metadata.recovery.strategy", "reconnect.backoff.max.ms");
    let related = [recovery, longest_pause, "reconnect.backoff.ms"];
    if related.iter().all(|name| settings.get(name).is_none()) {
        settings.set(recovery, "none").set(longest_pause, "1000");
    }
}

/// Returns the defaults of producers and readers alike.
fn for_any_client(client_id: &str) -> ClientConfig {
    let mut settings = ClientConfig::new();
    settings
        .set("client.id", client_id)
        .set("socket.keepalive.enable", "true")
        // Gateways such as Azure's silently forget a connection after 240 idle seconds, and the system's
        // keep-alive probes begin only after hours.
        .set("connections.max.idle.ms", "230000");
    settings
}

/// The user's own. The wrapper would keep from us what `debug` asks the library to tell, and with a
/// quiet log of ours also why connections end.
fn pass_on(properties: &[(String, String)], settings: &mut ClientConfig) {
    for (name, value) in properties.iter().filter(|(name, _)| name != STATISTICS) {
        settings.set(name, value);
    }
    let debug = settings.get("debug");
    let level = match debug.is_some_and(|topics| !topics.is_empty()) {
        true => RDKafkaLogLevel::Debug,
        false => RDKafkaLogLevel::Info,
    };
    settings.set_log_level(level);
}

fn common(brokers: &str, properties: &[(String, String)], client_id: &str) -> ClientConfig {
    let mut settings = for_any_client(client_id);
    settings
        .set("partitioner", PARTITIONER)
        .set("allow.auto.create.topics", "false")
        // librdkafka's 5 ms would be most of an event's latency. The sink collects a backlog into batches itself.
        .set("linger.ms", "0")
        // One request that gets no answer holds up a whole producer. Brokers wait for their replicas for 30 s.
        .set("socket.timeout.ms", LONGEST_REQUEST.as_millis().to_string());
    pass_on(properties, &mut settings);
    settings
        .set("bootstrap.servers", brokers)
        .set("enable.idempotence", "true")
        .set("acks", "all")
        // An outage pauses; it never fails a record.
        .set("message.timeout.ms", "0");
    settings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_client_closes_idle_connections_unless_the_user_says_otherwise() {
        const IDLE: &str = "connections.max.idle.ms";
        for settings in [common, reader, member] {
            let default = duration(&settings("broker", &[], "id"), IDLE).unwrap();
            assert!((1..240).contains(&default.as_secs()));
            let own = [(IDLE.to_owned(), "0".to_owned())];
            assert_eq!(settings("broker", &own, "id").get(IDLE), Some("0"));
        }
    }
}
