//! The user's librdkafka properties. Those that would break the promise that a confirmed row is in
//! Kafka, in order, are refused when the configuration is read. Those that only keep a client from
//! working are refused when one is needed, so `status` works without Kafka's login.

pub(super) mod brokers;
mod create_topics;
mod java;
mod login;

use std::{
    collections::HashMap,
    path::{Path, PathBuf},
    sync::Once,
};

use tracing::warn;

pub use self::create_topics::CreateTopics;
use super::{Kafka, Problem};
use crate::{
    base::error::{Exit, Stop},
    core::sink::kafka::partitioner::Partitioner,
    os::text_file,
    stop,
};

/// Java's default: producers of other services and we agree on a key's partition.
pub const PARTITIONER: &str = "murmur2_random";

/// librdkafka's own default of `message.max.bytes`.
pub const DEFAULT_MESSAGE_MAX_BYTES: u64 = 1_000_000;

/// Replaces what a topic's name cannot have. Two databases may get one name, but a server's slots differ.
pub(super) fn plain_name(database: &str) -> String {
    database.replace(
        |c: char| !c.is_ascii_alphanumeric() && !".-".contains(c),
        "_",
    )
}

/// In bytes, of the largest record that the client accepts.
pub fn largest_record(kafka: &Kafka) -> u64 {
    let limit = kafka.properties.get("message.max.bytes");
    let limit = limit.and_then(|text| text.trim().parse().ok());
    limit.unwrap_or(DEFAULT_MESSAGE_MAX_BYTES)
}

/// The user's properties for a producer by their canonical names. The first call of a process warns
/// of what is allowed but unwise.
pub fn producer_settings(kafka: &Kafka) -> Result<Vec<(String, String)>, Stop> {
    static WARNED: Once = Once::new();
    let settings = quiet_settings(kafka)?;
    WARNED.call_once(|| {
        for (_, warning) in unwise(kafka) {
            warn!("{warning}");
        }
    });
    Ok(settings)
}

/// The same without warnings, for `walpost check`, which reports them as findings.
pub fn quiet_settings(kafka: &Kafka) -> Result<Vec<(String, String)>, Stop> {
    refuse(kafka).map_err(|problem| stop!(Exit::Usage, "{problem}"))?;
    client_settings(kafka, &Properties::of(kafka))
}

/// The same for a consumer.
pub fn consumer_settings(kafka: &Kafka) -> Result<Vec<(String, String)>, Stop> {
    let all = Properties::of(kafka);
    for (name, value) in &all.0 {
        let why = match name.as_str() {
            "group.protocol" if value == "consumer" => {
                "walpost assigns partitions with cooperative-sticky, which needs the classic protocol"
            }
            "isolation.level" if value == "read_uncommitted" => {
                "events of aborted Kafka transactions would be applied"
            }
            "auto.offset.reset" => {
                "consumer.from says where the first start begins, and no later one may skip events"
            }
            "enable.auto.commit" | "enable.auto.offset.store" | "auto.commit.interval.ms" => {
                "positions are in the database, committed with the effects"
            }
            "group.id" => "the group has the consumer's name",
            "partition.assignment.strategy" => {
                "partitions are given one by one (cooperative-sticky)"
            }
            _ => continue,
        };
        return Err(stop!(
            Exit::Usage,
            "kafka.properties.{name}: cannot be set for `walpost consume`: {why}; leave it out"
        ));
    }
    client_settings(kafka, &all)
}

/// Refuses what no client can work with, and returns the properties that are not in files.
fn client_settings(kafka: &Kafka, all: &Properties) -> Result<Vec<(String, String)>, Stop> {
    let java = java::objections(all);
    let objection = (!java.is_empty())
        .then(|| java.join(". "))
        .or_else(|| match all.protocol() {
            Properties::UNREADABLE => None,
            protocol => brokers::objection(&kafka.brokers, protocol),
        })
        .or_else(|| match kafka.token.source() {
            Some(_) => login::objection_to_token(all),
            None => login::objection(all),
        });
    if let Some(objection) = objection {
        return Err(stop!(Exit::Usage, "{objection}"));
    }
    let mut settings: Vec<_> = kafka
        .properties
        .iter()
        .map(|(n, v)| spelled(n, v))
        .collect();
    if kafka.token.source().is_some() && all.get("sasl.mechanism").is_none() {
        settings.push(("sasl.mechanism".into(), "OAUTHBEARER".into()));
    }
    Ok(settings)
}

/// Names a probable cause of a refused login that the broker cannot see, such as a blank after the
/// password. Reads the files of secrets.
pub fn login_hint(kafka: &Kafka) -> Option<String> {
    login::hint(&Properties::of(kafka))
}

/// Whether librdkafka fetches the tokens from an issuer.
pub fn uses_oidc(kafka: &Kafka) -> bool {
    Properties::of(kafka).get("sasl.oauthbearer.method") == Some("oidc")
}

/// The properties of both tables by their canonical names, with what their files hold now.
struct Properties(Vec<(String, String)>);

impl Properties {
    /// The value of a property whose file cannot be read. No real one has a zero byte.
    const UNREADABLE: &str = "\0";

    fn of(kafka: &Kafka) -> Properties {
        let values = kafka
            .properties
            .iter()
            .map(|(name, value)| spelled(name, value));
        let files = kafka.property_files.iter().map(|(name, file)| {
            read_property_file(name, file)
                .unwrap_or_else(|_| (canonical(name).into(), Self::UNREADABLE.into()))
        });
        Properties(values.chain(files).collect())
    }

    fn get(&self, name: &str) -> Option<&str> {
        let found = self.0.iter().find(|(known, _)| known == name);
        found.map(|(_, value)| value.as_str())
    }

    fn protocol(&self) -> &str {
        let protocol = self
            .get("security.protocol")
            .filter(|value| !value.is_empty());
        protocol.unwrap_or("plaintext")
    }
}

/// Returns the canonical name, and the value as librdkafka spells it if it is an enumerated one.
fn spelled(name: &str, value: &str) -> (String, String) {
    let name = canonical(name);
    let value = match name {
        "sasl.mechanism" => value.trim().to_ascii_uppercase(),
        "acks"
        | "compression.type"
        | "group.protocol"
        | "isolation.level"
        | "partitioner"
        | "sasl.oauthbearer.method"
        | "security.protocol"
        | "ssl.endpoint.identification.algorithm" => value.trim().to_ascii_lowercase(),
        _ => value.to_owned(),
    };
    (name.to_owned(), value)
}

/// Describes a partitioner other than Java's, for the publisher's log. It is no fault: `check` compares it with the
/// records of the topics, and may have advised it.
pub fn other_partitioner(kafka: &Kafka) -> Option<String> {
    let mut properties = kafka.properties.iter();
    let (_, value) = properties.find(|(name, _)| canonical(name) == "partitioner")?;
    (!value.trim().eq_ignore_ascii_case(PARTITIONER)).then(|| {
        format!(
            "kafka.properties: partitioner = {value}: keys go to other partitions than with the Java client, which is right \
             if the topics were written with this partitioner"
        )
    })
}

/// Properties that are allowed, and what speaks against them.
pub fn unwise(kafka: &Kafka) -> Vec<(&str, String)> {
    let warning = |(name, value): (&'_ String, &String)| match canonical(name) {
        "allow.auto.create.topics" if !is_false(value) => Some(format!(
            "kafka.properties: allow.auto.create.topics = {value}: a misspelt topic is created instead of reported"
        )),
        "plugin.library.paths" => Some(format!(
            "kafka.properties: plugin.library.paths = {value}: these libraries run inside walpost and can change or drop records"
        )),
        _ => None,
    };
    let properties = kafka.properties.iter();
    properties
        .filter_map(|property| Some((property.0.as_str(), warning(property)?)))
        .collect()
}

/// The first property that must not be set so.
pub(super) fn refuse(kafka: &Kafka) -> Result<(), Problem> {
    let values = kafka.properties.iter();
    let values = values.map(|(name, value)| ("properties", name, value.as_str()));
    // What decides over the promise is not left to a file that may change.
    let files = kafka.property_files.keys();
    let files = files.map(|name| ("property_files", name, "a file"));
    let mut set = HashMap::new();
    for (table, name, value) in values.chain(files) {
        let path = format!("kafka.{table}.{name}");
        let (name, value) = spelled(name, value);
        if let Some(why) = objection(&name, &value) {
            return Err(Problem::new(path, why));
        }
        if let Some(first) = set.insert(name, path.clone()) {
            let why = format!("sets the same property as {first}; leave one out");
            return Err(Problem::new(path, why));
        }
    }
    create_topics::check(kafka)
}

/// The properties whose values are in files, as the files are now. A line's end behind a value is
/// not part of it.
pub fn read_property_files(kafka: &Kafka) -> anyhow::Result<Vec<(String, String)>> {
    let read = |(name, file): (&String, &PathBuf)| read_property_file(name, file);
    kafka.property_files.iter().map(read).collect()
}

fn read_property_file(name: &str, file: &Path) -> anyhow::Result<(String, String)> {
    let text = text_file::read_secret(file, &format!("kafka.property_files.{name}"))?;
    let text = text.trim_end_matches(['\r', '\n']);
    anyhow::ensure!(
        !text.is_empty(),
        "kafka.property_files.{name}: {} is empty",
        file.display()
    );
    Ok(spelled(name, text))
}

/// One name for each property. librdkafka has several for some, and the value that it is given last
/// counts: with two names in a hash map that would be either.
fn canonical(name: &str) -> &str {
    let name = match name.strip_prefix("topic.") {
        // Properties of the client whose own names begin so.
        Some(rest) if rest.starts_with("metadata.") || rest == "blacklist" => name,
        Some(rest) => rest,
        None => name,
    };
    match name {
        "request.required.acks" => "acks",
        "delivery.timeout.ms" => "message.timeout.ms",
        "message.send.max.retries" => "retries",
        "max.in.flight.requests.per.connection" => "max.in.flight",
        "compression.codec" => "compression.type",
        "metadata.broker.list" => "bootstrap.servers",
        "sasl.mechanisms" => "sasl.mechanism",
        "sasl.oauthbearer.client.credentials.client.id" => "sasl.oauthbearer.client.id",
        "sasl.oauthbearer.client.credentials.client.secret" => "sasl.oauthbearer.client.secret",
        name => name,
    }
}

/// Whether the property sets the pause before a request is repeated.
pub fn is_retry_backoff(name: &str) -> bool {
    matches!(canonical(name), "retry.backoff.ms" | "retry.backoff.max.ms")
}

/// Why this property cannot have this value. No value is repeated here: it may be a secret.
fn objection(name: &str, value: &str) -> Option<&'static str> {
    let value = value.trim();
    match name {
        "enable.idempotence" | "enable.gapless.guarantee" if !is_true(value) => Some(
            "must stay true: otherwise later records of a key could overtake a failed one; leave it out",
        ),
        "acks" if !matches!(value, "all" | "-1") => Some(
            "must stay all: with fewer acknowledgements a confirmed row can be lost with its broker; leave it out",
        ),
        "message.timeout.ms" if value != "0" => Some(
            "must stay 0 (no limit): an outage must pause the publisher, not fail records; leave it out",
        ),
        "retries" => Some(
            "cannot be set: records are retried without limit, so that none is lost; leave it out",
        ),
        "max.in.flight" if !matches!(value.parse(), Ok(1..=5_u8)) => Some(
            "must be 1 to 5: the broker keeps order and rejects duplicates for at most 5 requests",
        ),
        "delivery.report.only.error" if !is_false(value) => Some(
            "must stay false: a row is confirmed only by its successful delivery report; leave it out",
        ),
        "transactional.id" => Some(
            "cannot be set: use `delivery.transactional_id`, with `delivery.guarantee = \"exactly-once\"`",
        ),
        "queue.buffering.max.ms" => Some("cannot be set: use linger.ms"),
        name if name.starts_with("queue.buffering.") => Some(
            "cannot be set: the queue's limits follow from delivery.in_flight_rows and delivery.in_flight_bytes",
        ),
        "bootstrap.servers" => Some("cannot be set: use kafka.brokers"),
        "partitioner" if !Partitioner::named(value).keeps_keys() => Some(
            "must send each key to one partition, or its events lose their order: leave it out, or set murmur2, fnv1a or consistent, with or \
             without _random (for records without key)",
        ),
        name if name.starts_with("test.mock.") => Some(
            "cannot be set: a mock broker would confirm rows that never reach Kafka; leave it out",
        ),
        _ => None,
    }
}

// The spellings of librdkafka.
fn is_true(value: &str) -> bool {
    ["true", "t", "1"]
        .iter()
        .any(|word| value.eq_ignore_ascii_case(word))
}

fn is_false(value: &str) -> bool {
    ["false", "f", "0"]
        .iter()
        .any(|word| value.eq_ignore_ascii_case(word))
}

/// Whether librdkafka has this property and accepts the value.
pub fn is_valid_property(name: &str, value: &str) -> bool {
    let mut config = rdkafka::ClientConfig::new();
    config.set(name, value).create_native_config().is_ok()
}

/// Properties of Kafka's clients that name files with private keys.
const KEY_FILES: [&str; 3] = [
    "ssl.key.location",
    "ssl.keystore.location",
    "sasl.kerberos.keytab",
];

/// Returns the files with secrets that `[kafka]` names.
pub(super) fn secret_files(kafka: &Kafka) -> impl Iterator<Item = &Path> {
    let keys = KEY_FILES
        .iter()
        .filter_map(|name| kafka.properties.get(*name));
    let values = kafka.property_files.values().map(PathBuf::as_path);
    values.chain(keys.map(Path::new))
}

/// Whether this key of the configuration is a property whose value is a secret.
pub(super) fn holds_secret(key: &str) -> bool {
    let words = ["password", "passphrase", "secret", "key.pem"];
    let name = key.strip_prefix("kafka.properties.");
    name.is_some_and(|name| words.iter().any(|word| name.contains(word)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kafka(name: &str, value: &str) -> Kafka {
        Kafka {
            properties: [(name.to_string(), value.to_string())].into(),
            ..Kafka::default()
        }
    }

    #[test]
    fn what_breaks_the_promise_is_refused_by_any_name() {
        for (name, value) in [
            ("enable.idempotence", "false"),
            ("enable.idempotence", ""),
            ("enable.gapless.guarantee", "f"),
            ("acks", "1"),
            ("request.required.acks", "0"),
            ("topic.acks", "1"),
            ("message.timeout.ms", "5000"),
            ("topic.delivery.timeout.ms", "5000"),
            ("retries", "3"),
            ("message.send.max.retries", "2147483647"),
            ("max.in.flight", "6"),
            ("max.in.flight.requests.per.connection", "0x10"),
            ("delivery.report.only.error", "true"),
            ("transactional.id", "x"),
            ("queue.buffering.max.messages", "100"),
            ("queue.buffering.max.kbytes", "1000"),
            ("queue.buffering.max.ms", "5"),
            ("queue.buffering.backpressure.threshold", "1"),
            ("bootstrap.servers", "a:1"),
            ("metadata.broker.list", "a:1"),
            ("partitioner", "random"),
            ("topic.partitioner", "random"),
            ("test.mock.num.brokers", "1"),
            ("test.mock.broker.rtt", "1"),
        ] {
            let stop = producer_settings(&kafka(name, value)).expect_err(name);
            assert_eq!(stop.exit, Exit::Usage);
            assert!(
                stop.to_string()
                    .starts_with(&format!("kafka.properties.{name}: ")),
                "{stop}"
            );
        }
    }

    #[test]
    fn harmless_properties_pass_by_their_canonical_names() {
        for (name, value, canonical) in [
            ("enable.idempotence", "TRUE", "enable.idempotence"),
            ("request.required.acks", "all", "acks"),
            ("acks", "-1", "acks"),
            ("topic.delivery.timeout.ms", "0", "message.timeout.ms"),
            (
                "max.in.flight.requests.per.connection",
                "5",
                "max.in.flight",
            ),
            (
                "delivery.report.only.error",
                "false",
                "delivery.report.only.error",
            ),
            ("linger.ms", "100", "linger.ms"),
            ("topic.partitioner", "consistent_random", "partitioner"),
            (
                "allow.auto.create.topics",
                "true",
                "allow.auto.create.topics",
            ),
            (
                "topic.metadata.refresh.sparse",
                "true",
                "topic.metadata.refresh.sparse",
            ),
            ("topic.blacklist", "x", "topic.blacklist"),
            ("sasl.mechanisms", "PLAIN", "sasl.mechanism"),
        ] {
            let settings = producer_settings(&kafka(name, value)).unwrap();
            assert_eq!(settings, [(canonical.into(), value.into())]);
        }
    }

    /// The settings go through a hash map: of two names of one property either could win.
    #[test]
    fn settings_of_a_producer_have_one_name_for_each_property() {
        let ours = crate::kafka::settings::main_producer(
            "a:1",
            &producer_settings(&kafka("topic.partitioner", "murmur2")).unwrap(),
            &crate::config::Delivery::default(),
            "test",
        );
        for (name, _) in ours.config_map() {
            assert!(canonical(name) == name, "{name}");
        }
        assert_eq!(ours.get("partitioner"), Some("murmur2"));
    }

    #[test]
    fn one_property_by_two_names_is_refused() {
        let mut both = kafka("partitioner", "murmur2");
        both.properties
            .insert("topic.partitioner".into(), "fnv1a".into());
        let error = producer_settings(&both).unwrap_err().to_string();
        assert_eq!(
            error,
            "kafka.properties.topic.partitioner: sets the same property as kafka.properties.partitioner; leave one out"
        );
        let mut file = kafka("sasl.mechanisms", "PLAIN");
        file.property_files
            .insert("sasl.mechanism".into(), "/x".into());
        let error = producer_settings(&file).unwrap_err().to_string();
        assert!(
            error.contains("kafka.properties.sasl.mechanisms"),
            "{error}"
        );
    }

    #[test]
    fn enumerated_values_have_any_letter_case() {
        for (name, typed, passed) in [
            ("acks", "ALL", "all"),
            ("partitioner", "Murmur2", "murmur2"),
            ("sasl.mechanism", "scram-sha-512 ", "SCRAM-SHA-512"),
            ("client.id", "Shop", "Shop"),
        ] {
            let settings = producer_settings(&kafka(name, typed)).unwrap();
            assert_eq!(settings[0], (name.into(), passed.into()));
        }
        assert!(producer_settings(&kafka("partitioner", "RANDOM")).is_err());
    }

    #[test]
    fn what_no_client_can_use_is_refused_only_when_one_is_needed() {
        let prefixed = Kafka {
            brokers: "SASL_SSL://a:1".into(),
            ..Kafka::default()
        };
        let mut token = kafka("security.protocol", "SASL_SSL");
        token
            .properties
            .insert("sasl.mechanisms".into(), "oauthbearer".into());
        for kafka in [prefixed, token, kafka("sasl.jaas.config", "x")] {
            assert!(refuse(&kafka).is_ok());
            assert_eq!(producer_settings(&kafka).unwrap_err().exit, Exit::Usage);
            assert_eq!(consumer_settings(&kafka).unwrap_err().exit, Exit::Usage);
        }
    }

    #[test]
    fn a_consumer_keeps_its_group_protocol_and_reads_only_what_is_committed() {
        for (name, good, bad) in [
            ("group.protocol", "classic", "Consumer"),
            ("isolation.level", "read_committed", "READ_UNCOMMITTED"),
        ] {
            assert!(consumer_settings(&kafka(name, good)).is_ok());
            let stop = consumer_settings(&kafka(name, bad)).unwrap_err();
            assert!(stop.exit == Exit::Usage && stop.to_string().contains(name));
        }
    }

    #[test]
    fn a_secret_loses_its_byte_order_mark_and_its_blank_is_named() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let kafka = Kafka {
            property_files: [("sasl.password".into(), file.path().into())].into(),
            ..Kafka::default()
        };
        std::fs::write(&file, "\u{feff}secret\r\n").unwrap();
        assert_eq!(read_property_files(&kafka).unwrap()[0].1, "secret");
        assert_eq!(login_hint(&kafka), None);
        std::fs::write(&file, "secret \n").unwrap();
        let hint = "the value of sasl.password ends with a blank";
        assert_eq!(login_hint(&kafka).as_deref(), Some(hint));
    }

    #[test]
    fn each_name_of_the_codec_sets_it() {
        for name in [
            "compression.type",
            "compression.codec",
            "topic.compression.type",
        ] {
            assert_eq!(
                producer_settings(&kafka(name, "lz4")).unwrap(),
                [("compression.type".into(), "lz4".into())]
            );
        }
    }
}
