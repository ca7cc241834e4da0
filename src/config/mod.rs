//! The configuration as one tree of typed structs: defaults with their reasons, units, limits.
//! `layers` reads it from file, environment and flags.

mod cleanup;
pub(crate) mod columns;
pub(crate) mod condition;
pub(crate) mod consumer;
mod dead_letters;
mod exactly_once;
mod http_client;
pub mod kafka;
mod layers;
mod limits;
mod mapping;
mod origins;
pub(crate) mod outbox;
mod paths;
pub(crate) mod rabbitmq;
mod registry;
pub(crate) mod schemas;
mod shard;
mod spelling;
mod token;
mod units;
mod variables;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{Deserialize, Serialize};

pub use cleanup::{Cleanup, Mode};
pub use consumer::Consumer;
pub use dead_letters::{DeadLetters, Guard};
pub use exactly_once::RECEIPTS_PREFIX;
pub use layers::{load, parse};
pub use limits::Problem;
pub use mapping::{mapping, mappings};
pub use outbox::{Outbox, delayed::Delayed};
pub use rabbitmq::RabbitMq;
pub use registry::Registry;
pub use shard::Shard;
pub use token::Token;

use crate::{
    net::token::{Command, PasswordSource},
    os::env::Secret,
};

/// The whole of walpost.toml.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Config {
    pub postgres: Postgres,
    /// The tables to publish; one or more, each once.
    pub outbox: Vec<Outbox>,
    /// What `walpost consume` applies; each has a name.
    pub consumer: Vec<Consumer>,
    pub kafka: Kafka,
    /// If the section exists, RabbitMQ is the broker and `kafka` is not used.
    pub rabbitmq: Option<RabbitMq>,
    pub registry: Registry,
    pub delivery: Delivery,
    pub dead_letters: DeadLetters,
    pub wal: Wal,
    pub cleanup: Cleanup,
    pub http: Http,
    pub tracing: Tracing,
}

/// Whether the value of this key is always a secret. That of `postgres.url` is one only with a password.
pub fn holds_secret(key: &str) -> bool {
    kafka::holds_secret(key) || matches!(key, "registry.password" | "registry.token")
}

/// Whether a host is this machine. Traffic to it cannot be intercepted.
pub fn is_local(host: &str) -> bool {
    let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback())
}

/// In bytes: what stands before the payload in a message of `walpost.emit` takes more room than in its record.
const MESSAGE_HEAD: u64 = 1 << 20;

impl Config {
    /// Returns the `[[consumer]]` that stores its state under this name: `NAME`, or `NAME:TOPIC`.
    pub fn consumer_of(&self, name: &str) -> Option<&Consumer> {
        let find = |name: &str| self.consumer.iter().find(|it| it.name == name);
        let of_topic = || find(name.rsplit_once(consumer::BEFORE_TOPIC)?.0);
        find(name).or_else(|| of_topic().filter(|it| it.has_several_topics()))
    }

    /// Checks the limits that types don't express. `load` has called it.
    pub fn check(&self) -> Result<(), Problem> {
        limits::check(self)
    }

    /// Whether this key is a `proxy` whose URL has a login.
    pub fn has_proxy_login(&self, key: &str) -> bool {
        let mut consumers = self.consumer.iter().enumerate();
        let proxy = match consumers.find(|(index, _)| key == format!("consumer.{index}.proxy")) {
            Some((_, consumer)) => &consumer.proxy,
            None if key == "registry.proxy" => &self.registry.proxy,
            None => &None,
        };
        proxy.as_ref().is_some_and(|url| url.reveal().contains('@'))
    }

    /// Returns the files with secrets that the configuration names.
    pub fn secret_files(&self) -> impl Iterator<Item = &Path> {
        let headers = self
            .consumer
            .iter()
            .flat_map(|one| one.header_files.values().chain(&one.key_file));
        let files = headers
            .chain(&self.postgres.password_file)
            .chain(&self.registry.password_file)
            .chain(&self.registry.token_file)
            .chain(&self.registry.key_file)
            .chain(&self.http.admin_token_file);
        files
            .map(PathBuf::as_path)
            .chain(kafka::secret_files(&self.kafka))
            .chain(self.rabbitmq.iter().flat_map(RabbitMq::secret_files))
    }

    /// Returns the broker's name for messages.
    pub fn broker_title(&self) -> &'static str {
        self.rabbitmq.as_ref().map_or("Kafka", |_| "RabbitMQ")
    }

    pub fn receipts_topic(&self, database: &str) -> String {
        self.fill_in(&self.delivery.receipts_topic, database)
    }

    /// Returns the id by which each publisher of the slot fences the one before.
    pub fn transactional_id(&self, system_identifier: &str, database: &str) -> String {
        let default = format!("walpost.{system_identifier}.{{database}}.{{slot}}");
        let chosen = &self.delivery.transactional_id;
        self.fill_in(if chosen.is_empty() { &default } else { chosen }, database)
    }

    fn fill_in(&self, template: &str, database: &str) -> String {
        let name = template.replace("{slot}", &self.postgres.slot);
        name.replace("{database}", &kafka::plain_name(database))
    }

    /// Returns the settings that choose the topics, whatever the order and the names of the tables.
    pub fn topic_rules(&self) -> Vec<String> {
        let rules: BTreeSet<_> = self
            .outbox
            .iter()
            .map(|it| {
                let keys = [
                    &it.topic,
                    &it.topic_column,
                    &it.topic_regex,
                    &it.topic_replacement,
                ];
                let listed = it.topics.iter().flat_map(|(name, topic)| [name, topic]);
                Vec::from_iter(keys.into_iter().chain(listed))
            })
            .collect();
        rules.into_iter().flatten().cloned().collect()
    }

    /// How long the table's rows stay after they were confirmed.
    pub fn keep(&self, outbox: &Outbox) -> Duration {
        outbox.keep.unwrap_or(self.cleanup.keep)
    }

    /// In bytes: longer messages are not read whole, as no record can be made of them. 0: none
    /// is read. Unlike rows they may come from any role, and are up to 1 GB long.
    pub fn longest_message(&self) -> usize {
        if !self.outbox.iter().any(Outbox::takes_messages) {
            return 0;
        }
        let largest = match &self.rabbitmq {
            Some(rabbitmq) => rabbitmq.max_message_size,
            None => kafka::largest_record(&self.kafka),
        };
        let bytes = largest.max(self.delivery.in_flight_bytes) + MESSAGE_HEAD;
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }
}

#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Postgres {
    /// libpq connection string or URL. Falls back to `DATABASE_URL`, then to `PG*` alone.
    #[serde(deserialize_with = "units::secret_or_empty")]
    pub url: Option<Secret>,
    /// The folder of the configuration file if `url` is from there, for the relative paths in it.
    #[serde(skip)]
    pub url_folder: PathBuf,
    /// Lower case, digits, underscore; at most 63. `load` adds the shard to this name and the next.
    pub slot: String,
    pub publication: String,
    /// The part of the rows that this publisher has; `None`: all.
    #[serde(deserialize_with = "shard::deserialize")]
    pub shard: Option<Shard>,
    /// Publishers of a table exclude each other only within a group.
    pub group: String,
    /// `init` makes a slot that standbys keep in step, so that a promoted one has it. PostgreSQL 17+.
    pub failover_slot: bool,
    /// The application keeps its rows, so `run` itself recovers from an invalidated slot, and from a promotion without the slot.
    pub auto_recover: bool,
    /// A file whose first line is the password, read again at each connection.
    #[serde(deserialize_with = "units::path_or_empty")]
    pub password_file: Option<PathBuf>,
    /// A program whose first line of output is the password, run for each connection.
    #[serde(deserialize_with = "token::command")]
    pub password_command: Option<Command>,
    /// The AWS region for which an IAM token is signed, for each connection.
    #[serde(deserialize_with = "token::region")]
    pub aws_iam: Option<String>,
    /// Longest pause between two status reports.
    #[serde(deserialize_with = "units::duration")]
    pub status_interval: Duration,
    /// Silence longer than this is a dead connection.
    #[serde(deserialize_with = "units::duration")]
    pub receive_timeout: Duration,
    /// A server that shuts down while rows are not settled waits for us no longer than this.
    #[serde(deserialize_with = "units::duration")]
    pub server_shutdown_grace: Duration,
    /// No event is published while its commit waits for a synchronous standby.
    pub wait_for_sync_standby: bool,
}

impl Postgres {
    pub fn password_source(&self) -> Option<PasswordSource> {
        let command = self.password_command.clone().map(PasswordSource::Command);
        command.or_else(|| self.aws_iam.clone().map(PasswordSource::AwsIam))
    }

    fn check_password(&self) -> Result<(), Problem> {
        token::at_most_one([
            ("postgres.password_file", self.password_file.is_some()),
            ("postgres.password_command", self.password_command.is_some()),
            ("postgres.aws_iam", self.aws_iam.is_some()),
        ])
    }
}

impl Default for Postgres {
    fn default() -> Self {
        Postgres {
            url: None,
            url_folder: PathBuf::new(),
            slot: "walpost".into(),
            publication: "walpost".into(),
            shard: None,
            group: String::new(),
            failover_slot: false,
            auto_recover: false,
            password_file: None,
            password_command: None,
            aws_iam: None,
            status_interval: Duration::from_secs(1),
            receive_timeout: Duration::from_secs(30),
            server_shutdown_grace: Duration::from_secs(10),
            wait_for_sync_standby: true,
        }
    }
}

#[derive(Clone, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Kafka {
    /// `host:port`, comma-separated; the file may have an array. Falls back to `KAFKA_BROKERS`.
    #[serde(deserialize_with = "kafka::brokers::deserialize")]
    pub brokers: String,
    /// The most producers among which a publisher divides the partitions.
    pub max_producers: usize,
    /// librdkafka producer properties, passed on.
    #[serde(deserialize_with = "units::properties")]
    pub properties: BTreeMap<String, String>,
    /// Properties whose values are in files, read again for each new client; an authentication
    /// failure makes a new client.
    pub property_files: BTreeMap<String, PathBuf>,
    /// The source of tokens for OAUTHBEARER.
    pub token: Token,
    /// If the section exists, a publisher creates the missing topics of its events.
    pub create_topics: Option<kafka::CreateTopics>,
}

impl std::fmt::Debug for Kafka {
    /// Names of properties only: many values are secrets.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let names: Vec<_> = self.properties.keys().collect();
        f.debug_struct("Kafka")
            .field("brokers", &self.brokers)
            .field("max_producers", &self.max_producers)
            .field("properties", &names)
            .field("property_files", &self.property_files)
            .field("token", &self.token)
            .field("create_topics", &self.create_topics)
            .finish()
    }
}

impl Default for Kafka {
    fn default() -> Self {
        Kafka {
            brokers: "localhost:9092".into(),
            max_producers: 8,
            properties: BTreeMap::new(),
            property_files: BTreeMap::new(),
            token: Token::default(),
            create_topics: None,
        }
    }
}

#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Delivery {
    pub guarantee: Guarantee,
    /// Where exactly-once delivery keeps its receipts. May have `{database}` and `{slot}`.
    pub receipts_topic: String,
    /// With the same placeholders. Empty: an id with the server's system identifier.
    pub transactional_id: String,
    /// Rows read and not yet settled; at this many, reading pauses. At least 1.
    pub in_flight_rows: usize,
    /// Bytes of those rows; a larger row is sent alone. At least 1.
    #[serde(deserialize_with = "units::size")]
    pub in_flight_bytes: u64,
    /// How long rows wait for a topic that is missing or forbidden.
    #[serde(deserialize_with = "units::duration")]
    pub setup_retry_for: Duration,
    /// How long a stop may take to finish, flush and confirm.
    #[serde(deserialize_with = "units::duration")]
    pub shutdown_grace: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Guarantee {
    AtLeastOnce,
    ExactlyOnce,
}

impl Delivery {
    pub fn is_exactly_once(&self) -> bool {
        self.guarantee == Guarantee::ExactlyOnce
    }
}

impl Default for Delivery {
    fn default() -> Self {
        // 20,000 was twice as fast as librdkafka's own 100,000 and needed 75 MB less.
        Delivery {
            guarantee: Guarantee::AtLeastOnce,
            receipts_topic: format!("{RECEIPTS_PREFIX}{{database}}.{{slot}}"),
            transactional_id: String::new(),
            in_flight_rows: 20_000,
            in_flight_bytes: 16 << 20,
            setup_retry_for: Duration::from_secs(300),
            shutdown_grace: Duration::from_secs(10),
        }
    }
}

#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Wal {
    /// A slot that will be lost within this time, at the present rate, is warned of. Zero: never.
    #[serde(deserialize_with = "units::duration")]
    pub warn_before: Duration,
}

impl Default for Wal {
    fn default() -> Self {
        Wal {
            warn_before: Duration::from_secs(4 * 3600),
        }
    }
}

#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Http {
    /// `address:port`; empty switches it off.
    pub listen: String,
    /// Rows open and nothing settled for so long: `/ready` says no.
    #[serde(deserialize_with = "units::duration")]
    pub not_ready_after: Duration,
    /// A file whose first line is the token that changes and payloads need, read again at each
    /// request. Without one, both are refused.
    #[serde(deserialize_with = "units::path_or_empty")]
    pub admin_token_file: Option<PathBuf>,
    /// Serves the page at `/`.
    pub page: bool,
    /// A header in which a proxy names its user, for the audit log; empty: none.
    pub user_header: String,
}

impl Default for Http {
    fn default() -> Self {
        Http {
            listen: "127.0.0.1:9464".into(),
            not_ready_after: Duration::from_secs(60),
            admin_token_file: None,
            page: true,
            user_header: String::new(),
        }
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Tracing {
    /// `run` and `consume` export a span for each sampled event, as the `OTEL_*` variables say.
    pub enabled: bool,
}
