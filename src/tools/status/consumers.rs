//! How far consumers are: positions in their database, ends in Kafka, and what a running process says.

use std::{collections::BTreeMap, io::Write, time::Duration};

use bytesize::ByteSize;
use comfy_table::{Table, presets};
use serde::{Deserialize as _, Serialize};
use tokio::time::{sleep, timeout};
use tokio_postgres::Client;

use super::{QUERY_TIMEOUT, WATCH_EVERY};
use crate::{
    base::error::Exit,
    cli,
    config::Config,
    consume::{
        consumer::{Consumer, QueueSettings},
        source::{
            kafka::{KAFKA_TIMEOUT, topic_round::TopicRound},
            rabbitmq,
            topic_set::TopicSet,
        },
        store::{connect, queue_gap},
    },
    core::dead_letter::messages::DeadLetterCounts,
    kafka::TopicClient,
    observe::{backlog::Backlog, remote::ask_process},
    os::{env::Env, terminal::shown},
    postgres::{
        admin::consumers::{count_dead_letters, inbox_bytes, positions, topics},
        client::conninfo::ConnInfo,
    },
};

/// One consumer, as `status --json` has it.
#[derive(Debug, Serialize)]
pub struct Seen {
    consumer: String,
    /// For a queue, its name too.
    topic: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    queue: Option<String>,
    /// The events that a queue has lost, with the repair.
    #[serde(skip_serializing_if = "Option::is_none")]
    gap: Option<String>,
    /// Empty before the first start.
    partitions: Vec<Partition>,
    dead_letters: DeadLetterCounts,
    /// For all consumers of the database, with the indexes. `null` if it cannot be read.
    inbox_bytes: Option<u64>,
    /// As the process says that answers at `http.listen`; `null` without one.
    ready: Option<bool>,
    reason: Option<String>,
    /// In the partitions of that process.
    backlog: Option<Backlog>,
    /// The window of that process's HTTP handler, in requests.
    request_window: Option<u64>,
}

#[derive(Debug, Serialize)]
struct Partition {
    partition: i32,
    position: i64,
    /// `null`: the broker doesn't answer.
    end: Option<i64>,
    lag: Option<i64>,
}

/// `walpost status` of a configuration that has no table to publish.
pub async fn status(config: &Config, env: &Env, options: &cli::Status) -> anyhow::Result<Exit> {
    let info = ConnInfo::resolve(&config.postgres, env)?;
    let kafka = topic_client(config);
    loop {
        let seen = query(config, &info, &kafka).await?;
        let mut out = std::io::stdout().lock();
        match options.json {
            true => {
                let object = serde_json::json!({ "consumers": seen });
                writeln!(out, "{}", shown(&object.to_string()))?;
            }
            false => writeln!(out, "{}", shown(&text(&seen)))?,
        }
        drop(out);
        if !options.watch {
            return Ok(Exit::Done);
        }
        sleep(WATCH_EVERY).await;
    }
}

pub fn topic_client(config: &Config) -> TopicClient {
    TopicClient::new(&config.kafka, "status")
}

/// All consumers of the configuration.
pub async fn query(
    config: &Config,
    info: &ConnInfo,
    kafka: &TopicClient,
) -> anyhow::Result<Vec<Seen>> {
    let mut stored = Vec::new();
    for one in &config.consumer {
        let subscription = TopicSet::new(config, one)?;
        let template = subscription.template();
        let client = in_time(async { Ok(connect(info, template).await?) }).await?;
        let mut consumers = subscription.listed();
        if subscription.has_pattern() {
            // These are the pattern's topics that have positions, even if Kafka does not answer.
            let prefix = template.name_with("");
            let started = in_time(topics(&client, &prefix)).await?;
            consumers.extend(subscription.matching(&started));
        }
        for consumer in consumers {
            stored.push(in_time(Stored::read(&client, consumer)).await?);
        }
    }
    // The client's own timeout comes first, because its error names the cause.
    let limit = KAFKA_TIMEOUT + Duration::from_secs(2);
    // The ends are read after the positions, so that no lag looks smaller than it is.
    let round = TopicRound::ask(kafka, stored.iter().map(|it| &it.consumer), limit).await;
    let mut all = Vec::new();
    for stored in stored {
        all.push(complete(config, &round, stored).await);
    }
    Ok(all)
}

async fn in_time<T>(query: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let seconds = QUERY_TIMEOUT.as_secs();
    let answer = timeout(QUERY_TIMEOUT, query).await;
    answer.unwrap_or_else(|_| Err(anyhow::anyhow!("no answer within {seconds} s")))
}

/// What the database has of one consumer.
struct Stored {
    consumer: Consumer,
    positions: Vec<(i32, i64)>,
    dead_letters: DeadLetterCounts,
    gap: Option<String>,
    inbox_bytes: Option<u64>,
}

impl Stored {
    async fn read(client: &Client, consumer: Consumer) -> anyhow::Result<Stored> {
        Ok(Stored {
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

/// Adds what the broker and a running process say.
async fn complete(config: &Config, round: &TopicRound, stored: Stored) -> Seen {
    let Stored {
        consumer,
        positions,
        dead_letters,
        gap,
        inbox_bytes,
    } = stored;
    let ends = match &consumer.queue {
        Some(queue) => end_of_queue(queue, &positions).await,
        None => ends_of(round, &consumer),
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
        partitions.push(Partition {
            partition,
            position,
            end,
            lag: end.map(|end| (end - position).max(0)),
        });
    }
    let answer = ask_process(config, &consumer.name).await;
    Seen {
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
        request_window: answer
            .as_ref()
            .and_then(|answer| answer["request_window"].as_u64()),
        ready: answer.as_ref().and_then(|answer| answer["ready"].as_bool()),
        reason: answer.and_then(|answer| Some(answer["reason"].as_str()?.to_owned())),
    }
}

fn ends_of(round: &TopicRound, consumer: &Consumer) -> anyhow::Result<BTreeMap<i32, i64>> {
    let ends = round.facts(&consumer.topic)?.partitions;
    Ok(ends.iter().map(|ends| (ends.partition, ends.end)).collect())
}

/// A queue ends its ready messages after the position.
async fn end_of_queue(
    queue: &QueueSettings,
    positions: &[(i32, i64)],
) -> anyhow::Result<BTreeMap<i32, i64>> {
    let depth = timeout(Duration::from_secs(10), rabbitmq::depth(queue)).await??;
    let ends = positions
        .iter()
        .filter_map(|(partition, position)| Some((*partition, position + depth?.ready)));
    Ok(ends.collect())
}

pub fn text(all: &[Seen]) -> String {
    let mut texts = Vec::new();
    for seen in all {
        let Seen {
            consumer,
            topic,
            reason,
            dead_letters,
            ..
        } = seen;
        let state = match (seen.ready, seen.gap.as_ref().or(reason.as_ref())) {
            (Some(true), _) if seen.gap.is_none() => "running".to_owned(),
            (_, Some(reason)) => format!("not ready: {reason}"),
            _ => "no process answers at http.listen".to_owned(),
        };
        let mut table = Table::new();
        table.load_style(presets::NOTHING);
        table.set_header(["PARTITION", "POSITION", "END", "LAG"]);
        let number = |number: Option<i64>| number.map_or_else(|| "-".into(), |n| n.to_string());
        for one in &seen.partitions {
            let (partition, position) = (one.partition.to_string(), one.position.to_string());
            table.add_row([partition, position, number(one.end), number(one.lag)]);
        }
        let DeadLetterCounts {
            pending,
            replaying,
            held,
            dead,
            ..
        } = dead_letters;
        let kind = if seen.queue.is_some() {
            "queue"
        } else {
            "topic"
        };
        let backlog = seen
            .backlog
            .map_or_else(String::new, |it| format!("backlog: {it}\n"));
        let window = seen
            .request_window
            .map_or_else(String::new, |it| format!("request window: {it}\n"));
        texts.push(format!(
            "consumer {consumer} of {kind} {topic}: {state}\n{}\n{backlog}{window}dead letters: {pending} pending, {replaying} replaying, {held} held, {dead} dead",
            table.trim_fmt()
        ));
    }
    if let Some(bytes) = all.iter().find_map(|seen| seen.inbox_bytes) {
        texts.push(format!(
            "inbox: {} with its indexes, for all consumers of the database",
            ByteSize(bytes)
        ));
    }
    texts.join("\n\n")
}
