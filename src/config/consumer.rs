//! One `[[consumer]]`: whose effects happen once, and how.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use regex::Regex;
use serde::Deserialize;

use super::{
    Problem,
    columns::{self, Columns},
    http_client,
    schemas::Decode,
    units,
};
use crate::{
    base::table_name::TableName,
    core::record::topic_template::is_valid_topic,
    net::{http_client::ClientSettings, tls::TlsFiles},
    os::env::Secret,
};

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub struct Consumer {
    /// Also the group's name in Kafka. It belongs to `topic`; any other topic is read as `NAME:TOPIC`.
    pub name: String,
    #[serde(default)]
    pub topic: String,
    #[serde(default)]
    pub topics: Vec<String>,
    /// A regular expression for whole names of topics, also of those that are created later.
    #[serde(default)]
    pub topic_pattern: String,
    /// Where it begins when it is started for the first time. Required with topics.
    pub from: Option<From>,
    /// A queue of `[rabbitmq]`, instead of topics. The next two keys are for it alone.
    #[serde(default)]
    pub queue: String,
    /// Messages that are delivered and not acknowledged, at most.
    #[serde(default = "prefetch")]
    pub prefetch: u16,
    /// The header or path with a message's key. Empty: the header that the publisher uses.
    #[serde(default)]
    pub key: String,
    /// The header, or a path such as `payload->id`, whose value is unique in the topic.
    #[serde(default = "event_id")]
    pub event_id: String,
    #[serde(default = "event_type")]
    pub event_type: String,
    /// The header or path with the version of the key's aggregate. Empty: no version guard.
    #[serde(default)]
    pub version: String,
    #[serde(default)]
    pub version_gaps: VersionGaps,
    /// The version that a key begins with, if gaps hold. `None`: any.
    pub first_version: Option<i64>,
    /// Applies if there is a registry.
    #[serde(default)]
    pub decode: Decode,
    #[serde(default)]
    pub handler: Handler,
    /// Of handler `sql`: it takes a `walpost.event`.
    pub function: Option<TableName>,
    /// This key and the next three are for handler `table`.
    pub table: Option<TableName>,
    /// Empty: `walpost check` proposes them, and the consumer does not start.
    #[serde(default)]
    pub columns: Columns,
    /// The event types to apply. Empty: all.
    #[serde(default)]
    pub types: Vec<String>,
    /// The event types that act as a tombstone.
    #[serde(default)]
    pub delete_types: Vec<String>,
    /// This key and those up to `key_file` are for handler `http`. Path and query may have placeholders.
    #[serde(default)]
    pub url: String,
    /// `None`: POST.
    pub method: Option<Method>,
    /// For a record without a value. `None`: `method`.
    pub tombstone_method: Option<Method>,
    /// Statuses that count as applied, besides 2xx.
    #[serde(default)]
    pub done_statuses: Vec<u16>,
    /// Keys under way in a partition.
    pub concurrency: Option<usize>,
    /// The most open requests of a process, over all topics and partitions. 0: the number follows the service's speed.
    #[serde(default)]
    pub max_requests: usize,
    #[serde(default)]
    pub headers: BTreeMap<String, String>,
    /// Headers whose values are in files, read for each call.
    #[serde(default)]
    pub header_files: BTreeMap<String, PathBuf>,
    /// A URL, or `environment`.
    #[serde(default, deserialize_with = "units::secret_or_empty")]
    pub proxy: Option<Secret>,
    /// Certificates in PEM that are trusted instead of the system's.
    #[serde(default, deserialize_with = "units::path_or_empty")]
    pub ca_file: Option<PathBuf>,
    /// A client certificate and its key, in PEM.
    #[serde(default, deserialize_with = "units::path_or_empty")]
    pub cert_file: Option<PathBuf>,
    #[serde(default, deserialize_with = "units::path_or_empty")]
    pub key_file: Option<PathBuf>,
    /// Of one statement, which is one call for all events of a batch.
    #[serde(default = "timeout", deserialize_with = "units::duration")]
    pub timeout: Duration,
    /// An event whose calls find no answer becomes a dead letter after this.
    #[serde(default = "retry_limit", deserialize_with = "units::duration")]
    pub retry_limit: Duration,
    /// Events in a transaction, at most.
    #[serde(default = "batch_rows")]
    pub batch_rows: usize,
    /// Events a second that a process gives the handler, at most. 0: no limit.
    #[serde(default, deserialize_with = "units::rate")]
    pub rate_limit: u32,
    /// The most connections to PostgreSQL that apply one topic's events.
    #[serde(default = "workers")]
    pub workers: usize,
    /// How long the ids of events are remembered.
    #[serde(default = "keep", deserialize_with = "units::duration")]
    pub keep: Duration,
    /// How long the version of a key is remembered after its last applied event.
    #[serde(default = "keep_versions", deserialize_with = "units::duration")]
    pub keep_versions: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum From {
    Earliest,
    Latest,
}

/// What becomes of an event whose version is not the next one of its key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum VersionGaps {
    #[default]
    Allow,
    Hold,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Handler {
    /// A function of the consumer's own database.
    #[default]
    Sql,
    /// A request for each event.
    Http,
    /// Rows of a table in the consumer's own database.
    Table,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Method {
    Post,
    Put,
    Patch,
    Delete,
}

/// Keys under way in a partition, where nothing else is said.
pub const CONCURRENCY: usize = 16;

/// Topics of one consumer, at most. Each has a Kafka client.
pub const MOST_TOPICS: usize = 50;

/// Stands between a consumer's name and one of its topics. No topic's name has it.
pub const BEFORE_TOPIC: char = ':';

fn event_id() -> String {
    "event_id".into()
}

fn event_type() -> String {
    "event_type".into()
}

fn timeout() -> Duration {
    Duration::from_secs(30)
}

fn retry_limit() -> Duration {
    Duration::from_secs(3600)
}

fn batch_rows() -> usize {
    500
}

fn prefetch() -> u16 {
    500
}

fn workers() -> usize {
    4
}

/// Longer than a publisher's dead letters wait by themselves, and than an operator is away.
pub const DEFAULT_KEEP: Duration = Duration::from_secs(14 * 24 * 3600);

fn keep() -> Duration {
    DEFAULT_KEEP
}

/// Far longer than `keep`: the guard matters most for events that the inbox has forgotten.
fn keep_versions() -> Duration {
    Duration::from_secs(365 * 24 * 3600)
}

impl Consumer {
    /// Whether it has more than `topic`.
    pub fn has_several_topics(&self) -> bool {
        !self.topics.is_empty() || !self.topic_pattern.is_empty()
    }

    /// Returns `queue` or `topic`, whichever is set. It is empty if neither is.
    pub fn source(&self) -> &String {
        if self.queue.is_empty() {
            &self.topic
        } else {
            &self.queue
        }
    }

    /// Refuses the keys of the broker that the file does not have.
    pub fn check_source(&self, index: usize, is_rabbitmq: bool) -> Result<(), Problem> {
        let refuse = |key: &str, message: &str| {
            Err(Problem::new(format!("consumer.{index}.{key}"), message))
        };
        let of_kafka = [
            ("topic", !self.topic.is_empty()),
            ("topics", !self.topics.is_empty()),
            ("topic_pattern", !self.topic_pattern.is_empty()),
            ("from", self.from.is_some()),
        ];
        let of_rabbitmq = [
            ("queue", !self.queue.is_empty()),
            ("prefetch", self.prefetch != prefetch()),
            ("key", !self.key.is_empty()),
        ];
        let (foreign, why) = if is_rabbitmq {
            (
                &of_kafka[..],
                "is for Kafka, and the configuration has `[rabbitmq]`: leave it out, and name what to read with `queue`",
            )
        } else {
            (
                &of_rabbitmq[..],
                "is for a RabbitMQ queue: add `[rabbitmq]`, or leave it out",
            )
        };
        if let Some((key, _)) = foreign.iter().find(|(_, is_set)| *is_set) {
            return refuse(key, why);
        }
        if !is_rabbitmq && self.from.is_none() {
            return refuse(
                "from",
                "missing field `from`: write \"earliest\" or \"latest\", for where the first start begins",
            );
        }
        if is_rabbitmq
            && (!(1..=255).contains(&self.queue.len()) || self.queue.contains(char::is_control))
        {
            return refuse(
                "queue",
                "name the queue to read, with 1 to 255 bytes and no control characters",
            );
        }
        // A quorum queue gives a consumer no more than that.
        if !(1..=2000).contains(&self.prefetch) {
            return refuse("prefetch", "1 to 2000 messages");
        }
        Ok(())
    }

    pub fn client_settings(&self) -> ClientSettings {
        let tls = TlsFiles {
            ca_file: self.ca_file.clone(),
            cert_file: self.cert_file.clone(),
            key_file: self.key_file.clone(),
        };
        ClientSettings {
            section: Some("consumer"),
            proxy: self.proxy.clone(),
            tls,
            timeout: self.timeout,
            ..ClientSettings::default()
        }
    }

    /// Compiles `topic_pattern`.
    pub fn pattern(&self) -> Result<Option<Regex>, regex::Error> {
        if self.topic_pattern.is_empty() {
            return Ok(None);
        }
        // Alone first, so that an error quotes what the user wrote.
        Regex::new(&self.topic_pattern)?;
        Regex::new(&format!("^(?:{})$", self.topic_pattern)).map(Some)
    }

    /// Whether one of its topics could be read under this name.
    fn may_use_name(&self, name: &str) -> bool {
        let parts = name.rsplit_once(BEFORE_TOPIC);
        self.has_several_topics() && parts.is_some_and(|(consumer, _)| consumer == self.name)
    }

    /// The limits that types don't express.
    pub fn check(&self, index: usize, earlier: &[Consumer]) -> Result<(), Problem> {
        let sound = |key: &str, holds: bool, message: &str| match holds {
            true => Ok(()),
            false => Err(Problem::new(format!("consumer.{index}.{key}"), message)),
        };
        let is_visible = |text: &str| !text.is_empty() && !text.contains(char::is_control);
        sound(
            "name",
            is_visible(&self.name) && self.name.len() <= 249,
            "a name has 1 to 249 bytes and no control characters",
        )?;
        sound(
            "name",
            earlier.iter().all(|other| other.name != self.name),
            "an earlier `[[consumer]]` has this name",
        )?;
        let collides =
            |other: &Consumer| other.may_use_name(&self.name) || self.may_use_name(&other.name);
        sound(
            "name",
            !earlier.iter().any(collides),
            "a consumer with several topics uses the names NAME:TOPIC, and another `[[consumer]]` has such a name: rename one of the two",
        )?;
        sound(
            "topic",
            !self.source().is_empty() || self.has_several_topics(),
            "name what to read with `topic`, `topics` or `topic_pattern`",
        )?;
        sound(
            "queue",
            self.queue.is_empty() || earlier.iter().all(|other| other.queue != self.queue),
            "an earlier `[[consumer]]` reads this queue, and a message reaches only one: give each a queue of its own",
        )?;
        sound(
            "topic",
            self.topic.is_empty() || is_valid_topic(&self.topic),
            "not a topic's name",
        )?;
        for (at, topic) in self.topics.iter().enumerate() {
            sound(
                "topics",
                is_valid_topic(topic),
                &format!("{topic:?} is not a topic's name; for a pattern use `topic_pattern`"),
            )?;
            let is_repeated = *topic == self.topic || self.topics[..at].contains(topic);
            sound(
                "topics",
                !is_repeated,
                &format!("topic {topic} is named twice"),
            )?;
        }
        sound(
            "topics",
            self.topics.len() <= MOST_TOPICS,
            &format!("at most {MOST_TOPICS} topics"),
        )?;
        if let Err(error) = self.pattern() {
            sound(
                "topic_pattern",
                false,
                &format!("not a regular expression: {error}"),
            )?;
        }
        sound(
            "from",
            self.topic_pattern.is_empty() || self.from == Some(From::Earliest),
            "`topic_pattern` needs \"earliest\", or a new topic would lose its first events; to begin at the end, list the topics in `topics`",
        )?;
        sound(
            "event_id",
            !self.event_id.is_empty(),
            "name a header, or a field such as \"payload->id\"",
        )?;
        let holds = self.version_gaps == VersionGaps::Hold;
        sound(
            "version_gaps",
            !(holds && self.version.is_empty()),
            "\"hold\" needs `version`: name the header, or a field such as \"payload->version\"",
        )?;
        sound(
            "first_version",
            holds || self.first_version.is_none(),
            "is for `version_gaps = \"hold\"` alone: set that, or leave it out",
        )?;
        let is_sql = self.handler == Handler::Sql;
        let is_http = self.handler == Handler::Http;
        let is_table = self.handler == Handler::Table;
        for (key, is_set) in [
            ("table", self.table.is_some()),
            ("columns", !self.columns.is_empty()),
            ("types", !self.types.is_empty()),
            ("delete_types", !self.delete_types.is_empty()),
        ] {
            sound(
                key,
                is_table || !is_set,
                "is for a table: add `handler = \"table\"`",
            )?;
        }
        sound(
            "table",
            !is_table || self.table.is_some(),
            "handler \"table\" needs a table, such as \"public.order_view\"",
        )?;
        if is_table && let Some((key, message)) = columns::find_problem(self, earlier) {
            sound(key, false, message)?;
        }
        sound(
            "url",
            !is_sql || self.function.is_some() || self.url.is_empty(),
            "is for an HTTP service: add `handler = \"http\"`",
        )?;
        sound(
            "function",
            is_sql == self.function.is_some(),
            "handler \"sql\" needs a function, such as \"inventory.on_event\", and the other handlers have none",
        )?;
        sound(
            "url",
            is_http != self.url.is_empty(),
            "handler \"http\" needs a url, such as \"http://localhost:8080/events\", and the other handlers have none",
        )?;
        for (key, is_set) in [
            ("method", self.method.is_some()),
            ("tombstone_method", self.tombstone_method.is_some()),
            ("done_statuses", !self.done_statuses.is_empty()),
            ("concurrency", self.concurrency.is_some()),
            ("max_requests", self.max_requests > 0),
            ("headers", !self.headers.is_empty()),
            ("header_files", !self.header_files.is_empty()),
        ] {
            sound(key, is_http || !is_set, "is for handler \"http\" alone")?;
        }
        let client = self.client_settings();
        for key in http_client::set_keys(&client) {
            sound(key, is_http, "is for handler \"http\" alone")?;
        }
        http_client::check(&client, &format!("consumer.{index}"), &self.url)?;
        let may_be_done =
            |status: &u16| (300..500).contains(status) && ![401, 403, 408, 429].contains(status);
        sound(
            "done_statuses",
            self.done_statuses.iter().all(may_be_done),
            "list statuses from 300 to 499, but not 401, 403, 408 or 429, which would drop all events during an outage; 2xx always counts",
        )?;
        let concurrency = self.concurrency.unwrap_or(CONCURRENCY);
        sound(
            "concurrency",
            (1..=1000).contains(&concurrency),
            "1 to 1000 keys",
        )?;
        sound(
            "max_requests",
            self.max_requests <= 1024,
            "1 to 1024 requests, or 0 to adapt to the service",
        )?;
        let second = Duration::from_secs(1);
        sound(
            "timeout",
            (second..=3600 * second).contains(&self.timeout),
            "must be 1s to 1h",
        )?;
        sound(
            "batch_rows",
            (1..=10_000).contains(&self.batch_rows),
            "1 to 10000 events",
        )?;
        sound(
            "rate_limit",
            self.rate_limit <= 1_000_000,
            "1 to 1000000 events a second, or 0 for no limit",
        )?;
        sound(
            "workers",
            (1..=1000).contains(&self.workers),
            "1 to 1000 connections",
        )?;
        sound(
            "keep_versions",
            (second..=100 * keep_versions()).contains(&self.keep_versions),
            "must be 1s to 36500d",
        )?;
        sound("keep", self.keep >= second, "must be at least 1s")
    }
}
