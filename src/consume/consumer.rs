//! The settings of one consumer: a `[[consumer]]` section together with one of its topics, or its
//! queue. Each consumer has its own Kafka group, positions, inbox and dead letters.

use std::{sync::Arc, time::Duration};

use super::{
    core::{ApplySettings, ConsumerRecord, VersionGaps},
    event::{EventParser, row::RowReader},
    status::{call_stats::CallStats, span::HandlerSpan},
};
use crate::{
    base::{
        error::{Exit, Stop},
        table_name::TableName,
    },
    config::{
        self, Config, RabbitMq,
        columns::Columns,
        consumer::{BEFORE_TOPIC, From},
    },
    stop,
};

#[derive(Clone)]
pub struct Consumer {
    /// Names its rows in the database and its Kafka group: `NAME`, or `NAME:TOPIC`.
    pub name: String,
    /// `NAME`, which all topics of a `[[consumer]]` share.
    pub configured_name: String,
    /// The name of the topic, or of the queue.
    pub topic: String,
    /// `None`: it reads from Kafka.
    pub queue: Option<QueueSettings>,
    /// The handler gets the events of several topics, so each record gets a header with its topic.
    pub adds_topic_header: bool,
    /// Skip a publisher's receipts and copies of dead letters. A topic that `topic_pattern` found may have them.
    pub skips_copies: bool,
    /// Where the first start begins.
    pub from: From,
    /// Reads an event's id, type, scope and version from its record, and decodes it.
    pub parser: EventParser,
    pub target: Target,
    /// The metrics of the handler's calls.
    pub calls: CallStats,
    /// The limit for one statement.
    pub timeout: Duration,
    /// The most connections for this topic's transactions.
    pub workers: usize,
    /// How long the inbox keeps an event's id.
    pub keep: Duration,
    /// How long a key's version is kept after its last applied event.
    pub keep_versions: Duration,
    pub settings: ApplySettings,
}

/// Where the events take effect.
#[derive(Clone)]
pub enum Target {
    /// Handler `sql`.
    Function(TableName),
    /// Handler `table`.
    Table(Arc<TableTarget>),
    /// Handler `http`.
    Service,
}

impl Target {
    pub fn of(section: &config::Consumer) -> Target {
        if let Some(name) = &section.table {
            return Target::Table(Arc::new(TableTarget {
                name: name.clone(),
                mode: if section.version.is_empty() {
                    TableMode::Events
                } else {
                    TableMode::State
                },
                columns: section.columns.clone(),
                reader: RowReader::new(section),
            }));
        }
        section
            .function
            .clone()
            .map_or(Target::Service, Target::Function)
    }
}

pub struct TableTarget {
    pub name: TableName,
    pub mode: TableMode,
    pub columns: Columns,
    pub reader: RowReader,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum TableMode {
    /// With `consumer.version`: one row for each key, with its newest state.
    State,
    /// One row for each event.
    Events,
}

#[derive(Clone)]
pub struct QueueSettings {
    pub broker: RabbitMq,
    pub name: String,
    /// The most unacknowledged messages.
    pub prefetch: u16,
}

impl Consumer {
    /// Returns the consumer of the section's `queue` or `topic`. If the section has only `topics` or `topic_pattern`,
    /// its topic is empty, and it serves only as the template for their consumers.
    pub(super) fn new(config: &Config, section: &config::Consumer) -> Result<Consumer, Stop> {
        // A file without an outbox configures no publisher, so this key would have no effect.
        if config.outbox.is_empty() && !config.dead_letters.topic.is_empty() {
            return Err(stop!(
                Exit::Usage,
                "dead_letters.topic: only dead letters of a publisher are copied; leave it out"
            ));
        }
        let broker = (config.rabbitmq.as_ref()).filter(|_| !section.queue.is_empty());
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
            target: Target::of(section),
            calls: CallStats::default(),
            timeout: section.timeout,
            workers: section.workers,
            keep: section.keep,
            keep_versions: section.keep_versions,
            settings: ApplySettings {
                batch_rows: section.batch_rows,
                consumer: section.name.clone(),
                retry_limit: section.retry_limit,
                // A transaction begins no further call after this time.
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
