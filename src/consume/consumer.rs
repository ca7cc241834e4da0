//! One `[[consumer]]` with one of its topics, as all its parts need it.

use std::{
    fmt,
    sync::{Arc, Once},
    time::Duration,
};

use super::{
    core::{ApplySettings, VersionGaps},
    event::{attribute::Attribute, decoder::SchemaDecoder},
    handler::{http::HttpHandler, rate_limit::RateLimit},
    source::rabbitmq::QueueSettings,
    status::call_stats::CallStats,
    store::statements,
};
use crate::{
    base::{
        error::{Exit, Stop},
        table_name::TableName,
    },
    config::{
        self, Config,
        consumer::{BEFORE_TOPIC, CONCURRENCY, From},
        kafka::{consumer_settings, read_property_files},
    },
    kafka::{Factory, check_properties, settings::member},
    postgres::client::quote::table,
    stop,
};

/// What applies the events.
#[derive(Clone)]
pub enum Handler {
    /// A function, and the statement that calls it.
    Sql {
        function: TableName,
        call: String,
        rate_limit: Option<Arc<RateLimit>>,
    },
    Http {
        receiver: Arc<HttpHandler>,
        /// Calls under way in a partition.
        concurrency: usize,
    },
}

impl fmt::Display for Handler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Handler::Sql { function, .. } => write!(f, "function {}", table(function)),
            Handler::Http { receiver, .. } => write!(f, "{}", receiver.shown()),
        }
    }
}

#[derive(Clone)]
pub struct Consumer {
    /// Of its state in the database, and of its group in Kafka: `NAME`, or `NAME:TOPIC`.
    pub name: String,
    /// `NAME`, which all topics of a `[[consumer]]` share.
    pub configured_name: String,
    /// The name of the topic, or of the queue.
    pub topic: String,
    /// `None`: it reads from Kafka.
    pub queue: Option<QueueSettings>,
    /// The handler gets the events of several topics, so each record gets a header with its topic.
    pub adds_topic_header: bool,
    /// A pattern has found the topic, which may be that of a publisher's receipts or copies of dead letters.
    pub skips_copies: bool,
    pub from: From,
    pub event_id: Attribute,
    pub event_type: Attribute,
    /// `None`: no version guard.
    pub version: Option<Attribute>,
    /// `None`: records pass as they are.
    pub decoder: Option<SchemaDecoder>,
    pub handler: Handler,
    pub calls: CallStats,
    /// Of one statement.
    pub timeout: Duration,
    pub workers: usize,
    pub keep: Duration,
    pub keep_versions: Duration,
    pub settings: ApplySettings,
}

impl Consumer {
    /// Returns the consumer of `one.queue` or `one.topic`, which may be empty.
    pub(super) fn new(config: &Config, one: &config::Consumer) -> Result<Consumer, Stop> {
        if config.outbox.is_empty() && !config.dead_letters.topic.is_empty() {
            return Err(stop!(
                Exit::Usage,
                "dead_letters.topic: only dead letters of a publisher are copied; leave it out"
            ));
        }
        let mut batch_rows = one.batch_rows;
        let handler = match one.handler {
            config::consumer::Handler::Sql => {
                let function = one.function.clone().expect("it was checked");
                let call = statements::call(&table(&function));
                let rate_limit = RateLimit::new(one.rate_limit).map(Arc::new);
                if let Some(limit) = &rate_limit {
                    batch_rows = batch_rows.min(limit.batch_rows());
                }
                Handler::Sql {
                    function,
                    call,
                    rate_limit,
                }
            }
            config::consumer::Handler::Http => {
                let receiver = HttpHandler::new(one).map_err(|e| stop!(Exit::Usage, "{e:#}"))?;
                Handler::Http {
                    receiver: Arc::new(receiver),
                    concurrency: one.concurrency.unwrap_or(CONCURRENCY),
                }
            }
        };
        let broker = config.rabbitmq.as_ref().filter(|_| !one.queue.is_empty());
        let queue = broker.map(|broker| QueueSettings {
            broker: broker.clone(),
            name: one.queue.clone(),
            prefetch: one.prefetch,
            key: (!one.key.is_empty()).then(|| Attribute::new(&one.key)),
            no_key: Arc::new(Once::new()),
        });
        Ok(Consumer {
            name: one.name.clone(),
            configured_name: one.name.clone(),
            topic: one.source().clone(),
            queue,
            adds_topic_header: one.has_several_topics(),
            skips_copies: false,
            // A queue begins with the messages that it has.
            from: one.from.unwrap_or(From::Earliest),
            event_id: Attribute::new(&one.event_id),
            event_type: Attribute::new(&one.event_type),
            version: (!one.version.is_empty()).then(|| Attribute::new(&one.version)),
            decoder: SchemaDecoder::new(config, one),
            handler,
            calls: CallStats::default(),
            timeout: one.timeout,
            workers: one.workers,
            keep: one.keep,
            keep_versions: one.keep_versions,
            settings: ApplySettings {
                batch_rows,
                retry_limit: one.retry_limit,
                transaction: one.timeout,
                retry_after: config.dead_letters.retry_after.clone(),
                version_gaps: match one.version_gaps {
                    config::consumer::VersionGaps::Allow => VersionGaps::Allow,
                    config::consumer::VersionGaps::Hold => VersionGaps::Hold {
                        first: one.first_version,
                    },
                },
            },
        })
    }

    /// Returns the name that the topic has if it is in `topics` or matches `topic_pattern`.
    pub fn name_with(&self, topic: &str) -> String {
        format!("{}{BEFORE_TOPIC}{topic}", self.configured_name)
    }
}

/// The settings of a Kafka client that reads the topic, with what the files of secrets say now.
pub fn reader(config: &Config, consumer: &Consumer) -> anyhow::Result<Factory> {
    let mut properties = consumer_settings(&config.kafka)?;
    properties.extend(read_property_files(&config.kafka)?);
    let mut settings = member(&config.kafka.brokers, &properties, &consumer.name);
    // The group learns of added partitions only by this, and the default is five minutes.
    let refresh = "topic.metadata.refresh.interval.ms";
    if settings.get(refresh).is_none() {
        settings.set(refresh, "30000");
    }
    check_properties(&settings)?;
    Ok(Factory::new(settings, &config.kafka))
}
