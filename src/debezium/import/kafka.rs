//! `[kafka]`: the brokers, and the properties of Kafka Connect's Java producer as librdkafka's.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

use regex::Regex;

use super::{
    converters::short_name,
    delivery::is_exactly_once,
    document::Section,
    keys::{Keys, WORKER, is_variable},
    postgres::secret_file,
};
use crate::{
    config::kafka::{is_retry_backoff, is_valid_property},
    net::token::aws::is_region,
};

/// Properties that both clients have, with the same meaning.
const SAME: [&str; 16] = [
    "batch.size",
    "client.dns.lookup",
    "client.id",
    "compression.type",
    "connections.max.idle.ms",
    "linger.ms",
    "metadata.max.age.ms",
    "reconnect.backoff.max.ms",
    "reconnect.backoff.ms",
    "request.timeout.ms",
    "retry.backoff.max.ms",
    "retry.backoff.ms",
    "sasl.kerberos.service.name",
    "sasl.mechanism",
    "security.protocol",
    "ssl.endpoint.identification.algorithm",
];

const RENAMED: [(&str, &str); 3] = [
    ("max.request.size", "message.max.bytes"),
    ("receive.buffer.bytes", "socket.receive.buffer.bytes"),
    ("send.buffer.bytes", "socket.send.buffer.bytes"),
];

/// Properties whose values are secrets or whole certificates: Java's name, librdkafka's, and a file for it.
const IN_FILES: [(&str, &str, &str); 5] = [
    ("ssl.key.password", "ssl.key.password", "kafka-key-password"),
    (
        "ssl.keystore.certificate.chain",
        "ssl.certificate.pem",
        "kafka-certificate.pem",
    ),
    ("ssl.keystore.key", "ssl.key.pem", "kafka-key.pem"),
    (
        "ssl.keystore.password",
        "ssl.keystore.password",
        "kafka-keystore-password",
    ),
    ("ssl.truststore.certificates", "ssl.ca.pem", "kafka-ca.pem"),
];

/// The defaults of Kafka Connect's producer that differ from walpost's, by librdkafka's names.
const JAVA_DEFAULTS: [(&str, &str); 1] = [
    // librdkafka's own is 1,000,000, which would refuse the connector's largest records.
    ("message.max.bytes", "1048576"),
];

const LOGINS: &str = "set the login by hand: `walpost docs platforms`";

struct Producer<'k> {
    keys: &'k mut Keys,
    /// The key in force for each of Java's properties.
    given: BTreeMap<String, String>,
    properties: Section,
    files: Section,
    token: Section,
    brokers: String,
    /// The names of the properties that were taken from the connector or the worker.
    translated: BTreeSet<String>,
}

/// `brokers_create`: a row can name a new topic, and only the broker would create it.
pub fn translate(keys: &mut Keys, brokers_create: bool) -> [Section; 4] {
    let mut given = BTreeMap::new();
    let bootstrap = format!("{WORKER}bootstrap.servers");
    if keys.has(&bootstrap) {
        given.insert("bootstrap.servers".to_owned(), bootstrap);
    }
    for prefix in [format!("{WORKER}producer."), "producer.override.".into()] {
        for property in keys.under(&prefix) {
            let key = format!("{prefix}{property}");
            if let Some(overridden) = given.insert(property, key.clone()) {
                keys.not_needed(&overridden, &format!("{} overrides it", keys.source(&key)));
            }
        }
    }
    let mut producer = Producer {
        keys,
        given,
        properties: Section::new("[kafka.properties]"),
        files: Section::new("[kafka.property_files]"),
        token: Section::new("[kafka.token]"),
        brokers: String::new(),
        translated: BTreeSet::new(),
    };
    let kafka = producer.brokers();
    for (property, key) in producer.given.clone() {
        producer.property(&property, &key);
    }
    for (name, value) in JAVA_DEFAULTS {
        if !producer.translated.contains(name) {
            let source = "the default of Kafka Connect's producer";
            producer.properties.string(name, value, source);
        }
    }
    if brokers_create {
        producer.let_brokers_create();
    }
    [kafka, producer.properties, producer.files, producer.token]
}

impl Producer<'_> {
    fn word(&self, property: &str) -> String {
        let key = self.given.get(property);
        key.map(|key| self.keys.word(key)).unwrap_or_default()
    }

    fn brokers(&mut self) -> Section {
        let mut section = Section::new("[kafka]");
        let fix = "set `kafka.brokers` or KAFKA_BROKERS";
        let key = self
            .given
            .remove("bootstrap.servers")
            .unwrap_or("bootstrap.servers".into());
        if self.keys.get(&key).is_none() {
            let fix = match self.keys.is_server() {
                true => fix.into(),
                false => format!("import again with `--worker FILE`, or {fix}"),
            };
            self.keys.warn(
                "import.brokers",
                &key,
                "is not set, so the brokers and their login are not known",
                &fix,
            );
        }
        self.keys.mapped(&key, "kafka.brokers");
        match self.keys.setting(&key, fix) {
            Some(list) if list.contains(['@', '=']) => {
                self.keys.warn(
                    "import.brokers",
                    &key,
                    "is not a list of host:port, so it is left out",
                    fix,
                );
            }
            Some(_) => {
                // Java ignores a protocol before the host, and librdkafka does not.
                let list = self.keys.list(&key);
                let hosts: Vec<_> = list
                    .iter()
                    .filter_map(|broker| broker.rsplit("://").next())
                    .collect();
                self.brokers = hosts.join(",");
                section.string("brokers", &self.brokers, &self.keys.source(&key));
            }
            None => {}
        }
        section
    }

    fn property(&mut self, property: &str, key: &str) {
        let word = self.keys.word(key);
        if let Some((_, ours, file)) = IN_FILES.iter().find(|(java, ..)| *java == property) {
            return self.secret(ours, key, file);
        }
        match property {
            "sasl.mechanism" if word == "aws_msk_iam" => self.aws_msk(key),
            "ssl.endpoint.identification.algorithm" if word.is_empty() => {
                self.write(property, "none", key)
            }
            _ if is_retry_backoff(property) && is_exactly_once(self.keys) => self
                .keys
                .not_needed(key, "exactly-once delivery sets this pause"),
            _ if SAME.contains(&property) => self.copy(property, key),
            "sasl.jaas.config" => self.jaas(key),
            "ssl.truststore.location" => self.truststore(key),
            "ssl.keystore.location" => self.keystore(key),
            "ssl.keystore.type" | "ssl.truststore.type" | "ssl.truststore.password" => {
                self.keys
                    .not_needed(key, "the name of walpost's property tells the kind of file");
            }
            "acks"
            | "enable.idempotence"
            | "retries"
            | "delivery.timeout.ms"
            | "max.block.ms"
            | "max.in.flight.requests.per.connection" => {
                self.keys.not_needed(
                    key,
                    "walpost is idempotent, waits for all replicas and retries without limit",
                );
            }
            "buffer.memory" => self
                .keys
                .not_needed(key, "delivery.in_flight_bytes bounds the memory"),
            "sasl.client.callback.handler.class" if word.contains(".msk.") => self
                .keys
                .not_needed(key, "walpost signs MSK's tokens itself"),
            "key.serializer" | "value.serializer" | "partitioner.class" => {
                let class = self.keys.get(key).unwrap_or_default();
                match short_name(&class) {
                    "" | "StringSerializer" | "ByteArraySerializer" | "DefaultPartitioner" => {
                        self.keys.not_needed(key, "walpost does the same")
                    }
                    _ => self.keys.fail(
                        "import.producer",
                        key,
                        "walpost cannot load this Java class",
                        "`walpost shadow` shows how records differ",
                    ),
                }
            }
            "partitioner.ignore.keys" if word == "true" => {
                self.keys.fail(
                    "import.producer",
                    key,
                    "walpost keeps each key in one partition",
                    "nothing, unless consumers need an even spread",
                );
            }
            _ => match RENAMED.iter().find(|(java, _)| *java == property) {
                Some((_, ours)) => self.copy(ours, key),
                None => self.keys.warn(
                    "import.unknown",
                    key,
                    "is a property of the Java producer that is not translated",
                    "if it is needed, set librdkafka's counterpart in [kafka.properties]",
                ),
            },
        }
    }

    fn write(&mut self, ours: &str, value: &str, key: &str) {
        self.translated.insert(ours.to_owned());
        self.properties.string(ours, value, &self.keys.source(key));
        self.keys
            .mapped(key, &format!("`{ours}` of [kafka.properties]"));
    }

    /// Writes the value if librdkafka takes it.
    fn copy(&mut self, ours: &str, key: &str) {
        let fix = format!("set `{ours}` in [kafka.properties]");
        match self.keys.setting(key, &fix) {
            Some(value) if is_valid_property(ours, &value) => self.write(ours, &value, key),
            Some(_) => self.keys.warn(
                "import.value",
                key,
                "has a value that librdkafka refuses, so it is left out",
                &fix,
            ),
            None => self.keys.not_needed(key, "it is empty"),
        }
    }

    fn secret(&mut self, ours: &str, key: &str, file: &str) {
        self.keys.not_needed(key, "it is empty");
        if self.keys.get(key).is_some() {
            let file = secret_file(key, file, self.keys);
            self.files.string(ours, &file, &self.keys.source(key));
        }
    }

    /// Takes apart `LoginModule required username="…" password="…";`.
    fn jaas(&mut self, key: &str) {
        static USER: LazyLock<Regex> = LazyLock::new(|| {
            Regex::new(r#"\busername\s*=\s*(?:"([^"]*)"|'([^']*)'|([^\s;"']+))"#)
                .expect("a valid expression")
        });
        let mechanism = self.word("sasl.mechanism");
        if mechanism == "aws_msk_iam" {
            return self
                .keys
                .not_needed(key, "walpost finds AWS credentials as its tools do");
        }
        if mechanism != "plain" && !mechanism.starts_with("scram") {
            return self.keys.fail(
                "import.login",
                key,
                "only logins with PLAIN, SCRAM and AWS_MSK_IAM are translated",
                LOGINS,
            );
        }
        let jaas = self.keys.get(key).unwrap_or_default();
        let user = USER
            .captures(&jaas)
            .and_then(|found| found.iter().skip(1).flatten().next());
        let source = self.keys.source(key);
        let mut fix = String::from(
            "write the password alone into the file kafka-password, beside walpost.toml",
        );
        match user.map(|user| user.as_str()) {
            // The first is the user of Azure Event Hubs, to the letter.
            Some(user) if user == "$ConnectionString" || !is_variable(user) => {
                self.properties.string("sasl.username", user, &source)
            }
            _ => {
                self.files
                    .string("sasl.username", "kafka-username", &source);
                fix += ", and the user into kafka-username";
            }
        }
        self.files
            .string("sasl.password", "kafka-password", &source);
        self.keys.warn(
            "import.secret",
            key,
            "becomes sasl.username and sasl.password; the password is not copied",
            &fix,
        );
    }

    fn aws_msk(&mut self, key: &str) {
        let before = self
            .brokers
            .split_once(".amazonaws.com")
            .map(|(before, _)| before);
        let region = before
            .and_then(|host| host.rsplit('.').next())
            .filter(|region| is_region(region));
        match region {
            Some(region) => {
                self.token.string("aws_msk", region, &self.keys.source(key));
                self.write("sasl.mechanism", "OAUTHBEARER", key);
            }
            None => self.keys.fail(
                "import.login",
                key,
                "the brokers' names do not tell the AWS region",
                "set `kafka.token.aws_msk` to it",
            ),
        }
    }

    fn truststore(&mut self, key: &str) {
        if self.word("ssl.truststore.type") == "pem" || self.keys.get(key).is_none() {
            return self.copy("ssl.ca.location", key);
        }
        self.write("ssl.ca.location", "kafka-ca.pem", key);
        let fix =
            "`keytool -list -rfc -keystore FILE > kafka-ca.pem`; put that file beside walpost.toml";
        self.keys.fail(
            "import.tls",
            key,
            "is a Java truststore, and walpost reads PEM",
            fix,
        );
    }

    fn keystore(&mut self, key: &str) {
        match self.word("ssl.keystore.type").as_str() {
            "pem" => {
                self.copy("ssl.certificate.location", key);
                self.copy("ssl.key.location", key);
            }
            kind if kind == "pkcs12" || self.keys.get(key).is_none() => {
                self.copy("ssl.keystore.location", key)
            }
            _ => {
                self.write("ssl.keystore.location", "kafka-client.p12", key);
                let fix = "`keytool -importkeystore -srckeystore FILE -destkeystore kafka-client.p12 -deststoretype PKCS12`; \
                    put that file beside walpost.toml";
                self.keys.fail(
                    "import.tls",
                    key,
                    "is a Java keystore, and walpost reads PKCS12 or PEM",
                    fix,
                );
            }
        }
    }

    /// Java's producer always lets the broker create a topic, and walpost only if it is told to.
    fn let_brokers_create(&mut self) {
        let ours = "allow.auto.create.topics";
        self.properties.string(
            ours,
            "true",
            "as in Kafka Connect: a row may name a new topic",
        );
        let message = "is set, so that the broker may create the topic that a row names, as it does for Debezium";
        self.keys.warn(
            "import.topics",
            ours,
            message,
            "remove it if all topics are created ahead, or replace it with `[kafka.create_topics]`",
        );
    }
}
