//! The lag of the consumers: their positions in the database, the ends at the broker, and the status
//! of a running process.

use std::{collections::BTreeMap, time::Duration};

use futures_util::{StreamExt as _, stream};
use serde::{Deserialize as _, Serialize};
use tokio::time::timeout;
use tokio_postgres::Client;

use super::QUERY_TIMEOUT;
use crate::{
    config::Config,
    consume::{
        consumer::{Consumer, QueueSettings},
        source::{kafka::topic_round::TopicRound, rabbitmq, topic_set::TopicSet},
        store::{connect, queue_gap},
    },
    core::dead_letter::messages::DeadLetterCounts,
    kafka::TopicClient,
    observe::{backlog::Backlog, remote::ask_process},
    os::env::Env,
    postgres::{
        admin::consumers::{count_dead_letters, inbox_bytes, positions, topics},
        client::conninfo::ConnInfo,
    },
};

/// The state of one consumer. Its JSON is that of the command.
#[derive(Debug, Serialize)]
pub struct ConsumerReport {
    pub consumer: String,
    /// The name of the topic, or of the queue.
    pub topic: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue: Option<String>,
    /// The events that a queue has lost, with the repair.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gap: Option<String>,
    /// Empty before the first start.
    pub partitions: Vec<PartitionLag>,
    pub dead_letters: DeadLetterCounts,
    /// The size of the inbox with its indexes, for all consumers of the database. `null` if it cannot be read.
    pub inbox_bytes: Option<u64>,
    /// The process at `http.listen` reports this field and the next four. They are `null` without one.
    pub ready: Option<bool>,
    pub reason: Option<String>,
    /// The backlog in the partitions of that process.
    pub backlog: Option<Backlog>,
    /// For how long that process has known of its oldest unapplied event. `null` if none waits.
    pub oldest_unapplied_seconds: Option<f64>,
    /// The window of that process's HTTP handler, in requests.
    pub request_window: Option<u64>,
    /// For each column, the events that lacked its member or header since that process began.
    #[serde(skip)]
    pub missing_members: BTreeMap<String, u64>,
    /// The configuration has other `[[consumer]]` sections.
    #[serde(skip)]
    pub is_one_of_several: bool,
}

impl ConsumerReport {
    /// Returns the lag of all partitions. It is `None` before the first start, or if the broker does not answer.
    pub(super) fn lag(&self) -> Option<u64> {
        let lags = self
            .partitions
            .iter()
            .map(|it| it.lag.map(i64::unsigned_abs));
        lags.sum::<Option<u64>>()
            .filter(|_| !self.partitions.is_empty())
    }

    pub(super) fn open_dead_letters(&self) -> u64 {
        let counts = &self.dead_letters;
        counts.pending + counts.replaying + counts.held + counts.dead
    }
}

#[derive(Debug, Serialize)]
pub struct PartitionLag {
    pub partition: i32,
    pub position: i64,
    /// `null` if the broker does not answer.
    pub end: Option<i64>,
    pub lag: Option<i64>,
}

/// Reads the consumers' state repeatedly, and keeps its Kafka client in between.
pub struct ConsumerReader<'a> {
    config: &'a Config,
    info: ConnInfo,
    kafka: TopicClient,
}

impl<'a> ConsumerReader<'a> {
    pub fn new(config: &'a Config, env: &Env) -> anyhow::Result<Self> {
        Ok(Self::on(config, ConnInfo::resolve(&config.postgres, env)?))
    }

    /// Creates a reader for a server whose address is resolved already.
    pub(super) fn on(config: &'a Config, info: ConnInfo) -> Self {
        ConsumerReader {
            config,
            info,
            kafka: TopicClient::new(&config.kafka, "status"),
        }
    }

    /// Returns a report for each consumer of the configuration.
    pub async fn read(&self) -> anyhow::Result<Vec<ConsumerReport>> {
        let config = self.config;
        let mut stored = Vec::new();
        for one in &config.consumer {
            let subscription = TopicSet::new(config, one)?;
            let template = subscription.template();
            let client = with_timeout(async { Ok(connect(&self.info, template).await?) }).await?;
            let mut consumers = subscription.listed();
            if subscription.has_pattern() {
                // These are the pattern's topics that have positions, even if Kafka does not answer.
                let prefix = template.name_with("");
                let started = with_timeout(topics(&client, &prefix)).await?;
                consumers.extend(subscription.matching(&started));
            }
            for consumer in consumers {
                stored.push(with_timeout(StoredState::read(&client, consumer)).await?);
            }
        }
        // The ends are read after the positions, so that no lag looks smaller than it is.
        let round = TopicRound::ask(&self.kafka, stored.iter().map(|it| &it.consumer)).await;
        let report = |stored| build_report(config, &round, stored);
        let reports: Vec<_> = stored.into_iter().map(report).collect();
        let reports = stream::iter(reports).buffered(rabbitmq::QUEUES_AT_ONCE);
        Ok(reports.collect().await)
    }
}

async fn with_timeout<T>(query: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let seconds = QUERY_TIMEOUT.as_secs();
    let answer = timeout(QUERY_TIMEOUT, query).await;
    answer.unwrap_or_else(|_| Err(anyhow::anyhow!("no answer within {seconds} s")))
}

/// The state of one consumer in its database.
struct StoredState {
    consumer: Consumer,
    positions: Vec<(i32, i64)>,
    dead_letters: DeadLetterCounts,
    gap: Option<String>,
    inbox_bytes: Option<u64>,
}

impl StoredState {
    async fn read(client: &Client, consumer: Consumer) -> anyhow::Result<StoredState> {
        Ok(StoredState {
            positions: positions(client, &consumer.name).await?,
            dead_letters: count_dead_letters(client, &consumer.name).await?,
            gap: match consumer.queue {
                Some(_) => queue_gap::describe(client, &consumer).await?,
                None => None,
            },
            inbox_bytes: inbox_bytes(client).await,
            consumer,
        })
    }
}

/// Adds the ends at the broker and the status of a running process.
async fn build_report(config: &Config, round: &TopicRound, stored: StoredState) -> ConsumerReport {
    let StoredState {
        consumer,
        positions,
        dead_letters,
        gap,
        inbox_bytes,
    } = stored;
    let ends = match &consumer.queue {
        Some(queue) => queue_end(queue, &positions).await,
        None => partition_ends(round, &consumer),
    };
    let broker = config.broker_title();
    let ends = ends.inspect_err(|error| tracing::warn!("{broker} doesn't answer: {error:#}"));
    let ends = ends.unwrap_or_default();
    let mut positions = BTreeMap::from_iter(positions);
    if !positions.is_empty() {
        // A partition that was added has no position until a process takes it over.
        for partition in ends.keys() {
            positions.entry(*partition).or_insert(0);
        }
    }
    let mut partitions = Vec::new();
    for (partition, position) in positions {
        let end = ends.get(&partition).copied();
        partitions.push(PartitionLag {
            partition,
            position,
            end,
            lag: end.map(|end| (end - position).max(0)),
        });
    }
    let answer = ask_process(config, &consumer.name).await;
    ConsumerReport {
        consumer: consumer.name.clone(),
        topic: consumer.topic.clone(),
        queue: consumer.queue.as_ref().map(|queue| queue.name.clone()),
        gap,
        partitions,
        dead_letters,
        inbox_bytes,
        backlog: answer
            .as_ref()
            .and_then(|answer| Backlog::deserialize(&answer["backlog"]).ok()),
        oldest_unapplied_seconds: answer
            .as_ref()
            .and_then(|answer| answer["oldest_unapplied_seconds"].as_f64()),
        request_window: answer
            .as_ref()
            .and_then(|answer| answer["request_window"].as_u64()),
        missing_members: answer
            .as_ref()
            .and_then(|answer| BTreeMap::deserialize(&answer["missing_members"]).ok())
            .unwrap_or_default(),
        is_one_of_several: config.consumer.len() > 1,
        ready: answer.as_ref().and_then(|answer| answer["ready"].as_bool()),
        reason: answer.and_then(|answer| Some(answer["reason"].as_str()?.to_owned())),
    }
}

fn partition_ends(round: &TopicRound, consumer: &Consumer) -> anyhow::Result<BTreeMap<i32, i64>> {
    let ends = round.facts(&consumer.topic)?.partitions;
    Ok(ends.iter().map(|ends| (ends.partition, ends.end)).collect())
}

/// Returns the end of a queue, which is the position plus the number of ready messages.
async fn queue_end(
    queue: &QueueSettings,
    positions: &[(i32, i64)],
) -> anyhow::Result<BTreeMap<i32, i64>> {
    let depth = timeout(Duration::from_secs(10), rabbitmq::depth(queue)).await??;
    let ends = positions
        .iter()
        .filter_map(|(partition, position)| Some((*partition, position + depth?.ready)));
    Ok(ends.collect())
}
