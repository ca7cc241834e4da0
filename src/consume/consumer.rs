//! The settings of one consumer: a `[[consumer]]` section together with one of its topics, or its
//! queue. Each consumer has its own Kafka group, positions, inbox and dead letters.

use std::{fmt, sync::Arc, time::Duration};

use super::{
    core::{ApplySettings, ConsumerRecord, VersionGaps},
    event::EventParser,
    handler::{http::HttpHandler, rate_limit::RateLimit},
    status::{call_stats::CallStats, span::HandlerSpan},
};
use crate::{
    base::{
        error::{Exit, Stop},
        table_name::TableName,
    },
    config::{
        self, Config, RabbitMq,
        consumer::{BEFORE_TOPIC, CONCURRENCY, From},
    },
    postgres::client::quote::table,
    stop,
};

/// What applies the events.
#[derive(Clone)]
pub enum Handler {
    /// A function, and the statement that calls it.
    Sql {
        function: TableName,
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
            Handler::Http { receiver, .. } => write!(f, "{}", receiver.describe()),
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
    pub parser: EventParser,
    /// The function of handler `sql`. `None`: the handler is `http`.
    pub function: Option<TableName>,
    pub handler: Handler,
    pub calls: CallStats,
    /// Of one statement.
    pub timeout: Duration,
    pub workers: usize,
    pub keep: Duration,
    pub keep_versions: Duration,
    pub settings: ApplySettings,
}

#[derive(Clone)]
pub struct QueueSettings {
    pub broker: RabbitMq,
    pub name: String,
    /// The most unacknowledged messages.
    pub prefetch: u16,
}

impl Consumer {
    /// Returns the consumer of `one.queue` or `one.topic`, which may be empty.
    pub(super) fn new(config: &Config, section: &config::Consumer) -> Result<Consumer, Stop> {
        if config.outbox.is_empty() && !config.dead_letters.topic.is_empty() {
            return Err(stop!(
                Exit::Usage,
                "dead_letters.topic: only dead letters of a publisher are copied; leave it out"
            ));
        }
        let mut batch_rows = section.batch_rows;
        let handler = match section.handler {
            config::consumer::Handler::Sql => {
                let function = section.function.clone().expect("it was checked");
                let rate_limit = RateLimit::new(section.rate_limit).map(Arc::new);
                if let Some(limit) = &rate_limit {
                    batch_rows = batch_rows.min(limit.batch_rows());
                }
                Handler::Sql {
                    function,
                    rate_limit,
                }
            }
            config::consumer::Handler::Http => {
                let receiver =
                    HttpHandler::new(section).map_err(|e| stop!(Exit::Usage, "{e:#}"))?;
                Handler::Http {
                    receiver: Arc::new(receiver),
                    concurrency: section.concurrency.unwrap_or(CONCURRENCY),
                }
            }
        };
        let broker = config
            .rabbitmq
            .as_ref()
            .filter(|_| !section.queue.is_empty());
        let queue = broker.map(|broker| QueueSettings {
            broker: broker.clone(),
            name: section.queue.clone(),
            prefetch: section.prefetch,
        });
        Ok(Consumer {
            name: section.name.clone(),
            configured_name: section.name.clone(),
            topic: section.source().clone(),
            queue,
            adds_topic_header: section.has_several_topics(),
            skips_copies: false,
            // A queue begins with the messages that it has.
            from: section.from.unwrap_or(From::Earliest),
            parser: EventParser::new(config, section, broker.is_some()),
            function: section.function.clone(),
            handler,
            calls: CallStats::default(),
            timeout: section.timeout,
            workers: section.workers,
            keep: section.keep,
            keep_versions: section.keep_versions,
            settings: ApplySettings {
                batch_rows,
                retry_limit: section.retry_limit,
                transaction: section.timeout,
                retry_after: config.dead_letters.retry_after.clone(),
                version_gaps: match section.version_gaps {
                    config::consumer::VersionGaps::Allow => VersionGaps::Allow,
                    config::consumer::VersionGaps::Hold => VersionGaps::Hold {
                        first: section.first_version,
                    },
                },
            },
        })
    }

    /// Returns `None` unless tracing is on and the record is sampled.
    pub fn begin_span(&self, record: &ConsumerRecord) -> Option<HandlerSpan> {
        HandlerSpan::begin(&self.name, &self.topic, record)
    }

    /// Returns the name that the topic has if it is in `topics` or matches `topic_pattern`.
    pub fn name_with(&self, topic: &str) -> String {
        format!("{}{BEFORE_TOPIC}{topic}", self.configured_name)
    }
}
