//! The topics of an audited consumer: which offsets the period has, and where the consumer stands.

use std::collections::BTreeSet;

use anyhow::anyhow;
use futures_util::future::try_join_all;
use tokio::task::spawn_blocking;
use tokio_postgres::Client;

use crate::{
    base::error::Exit,
    consume::{
        check::prerequisites::check_handler_kind,
        consumer::{Consumer, Target},
        core::{start::StartFacts, trace::ConsumerProgress},
        source::kafka::{startup::refusal, topics::query_topics},
        store::{history::History, positions, table::lookup::read_scope},
    },
    kafka::{Ranges, Read, Scan, TopicClient},
    stop,
    tools::audit::judge::sightings::Standing,
};

/// A partition without a leader is asked about for this long.
const PATIENCE: std::time::Duration = std::time::Duration::from_secs(10);

pub struct ConsumerTopic {
    pub consumer: Consumer,
    /// From the period's start to where the topic ended when the audit began. An open transaction is beyond that end.
    pub ranges: Ranges,
    /// A partition begins within the period, and has had earlier records.
    pub has_lost_start: bool,
    /// It was read after the topic's end. The consumer has settled each record before its positions.
    pub progress: ConsumerProgress,
    /// The one scope that a table of states takes.
    pub table_scope: Option<String>,
    /// Why the topic cannot be audited, or why the consumer cannot go on in it.
    pub obstacle: Option<anyhow::Error>,
    /// The partitions whose offsets other records have had before.
    reused: BTreeSet<i32>,
}

impl ConsumerTopic {
    /// Describes the topic of each of `consumers`. Fails if the database has a position of none, or no broker answers.
    pub async fn read_all(
        client: &Client,
        kafka: &TopicClient,
        scan: &mut Scan,
        consumers: Vec<Consumer>,
        from_ms: i64,
    ) -> anyhow::Result<Vec<ConsumerTopic>> {
        let read_positions =
            || try_join_all(consumers.iter().map(|it| positions::read(client, it)));
        let before = read_positions().await?;
        if before.iter().all(|it| it.is_empty()) {
            let name = &consumers[0].configured_name;
            let why = format!("this database has no position of consumer {name}");
            let fix = "start the consumer first, or use the configuration with which it runs";
            return Err(stop!(Exit::Error, "{why}: {fix}").into());
        }
        try_join_all(consumers.iter().map(|it| check_handler_kind(client, it))).await?;
        let names = Vec::from_iter(consumers.iter().map(|it| it.topic.clone()));
        let kafka = kafka.clone();
        let ask = move || {
            query_topics(
                &kafka,
                &Vec::from_iter(names.iter().map(String::as_str)),
                PATIENCE,
            )
        };
        let facts = spawn_blocking(ask).await??;
        let after = read_positions().await?;
        let progress = try_join_all(
            consumers
                .iter()
                .map(|it| History::of(client, it).progress()),
        )
        .await?;

        let mut topics = Vec::new();
        let stored = before.into_iter().zip(after).zip(progress);
        for ((consumer, facts), ((before, after), progress)) in
            consumers.into_iter().zip(facts).zip(stored)
        {
            let table_scope = match &consumer.target {
                Target::Table(target) => read_scope(client, &consumer.name, target).await?,
                Target::Function(_) | Target::Service => None,
            };
            let mut topic = ConsumerTopic {
                consumer,
                ranges: Ranges::new(),
                has_lost_start: false,
                progress,
                table_scope,
                obstacle: None,
                reused: BTreeSet::new(),
            };
            match facts {
                Ok(facts) => {
                    topic.ranges = facts
                        .partitions
                        .iter()
                        .map(|it| (it.partition, it.beginning..it.end))
                        .collect();
                    let start = StartFacts {
                        before,
                        topic: facts,
                        has_group_offsets: false,
                        after,
                    };
                    if let Some(missing) = start.missing() {
                        let recreated = missing.gaps.iter().filter(|it| it.is_recreated);
                        topic.reused = recreated.map(|it| it.partition).collect();
                        topic.obstacle = Some(refusal(&topic.consumer, &missing));
                    }
                }
                Err(error) => topic.obstacle = Some(error),
            }
            topics.push(topic);
        }
        let all = Vec::from_iter(
            topics
                .iter()
                .map(|it| (it.consumer.topic.as_str(), it.ranges.clone())),
        );
        let periods = scan.since_in_all(&all, from_ms)?;
        for (topic, period) in topics.iter_mut().zip(periods) {
            let period = period.unwrap_or_else(|error| {
                topic.obstacle.get_or_insert(error);
                Ranges::new()
            });
            let mut both = period.values().zip(topic.ranges.values());
            topic.has_lost_start =
                both.any(|(period, all)| all.start > 0 && period.start == all.start);
            topic.ranges = period;
        }
        Ok(topics)
    }

    pub fn standing(&self, partition: i32, offset: i64) -> Standing {
        let passed = self.progress.passed(partition);
        if self.reused.contains(&partition) {
            Standing::WithoutPosition
        } else if offset >= passed.next {
            Standing::Pending
        } else if offset < passed.first && !passed.may_begin_earlier {
            Standing::BeforeStart
        } else {
            Standing::Passed
        }
    }
}

/// Returns why each topic was not read to its end, if it was not.
pub fn read_failures(
    topics: &[ConsumerTopic],
    reads: Vec<anyhow::Result<Read>>,
) -> Vec<Option<anyhow::Error>> {
    let failure = |(topic, read): (&ConsumerTopic, anyhow::Result<Read>)| match read {
        Ok(read) if read.is_complete => None,
        Ok(_) => Some(anyhow!(
            "topic {} ends earlier than it did when the audit began",
            topic.consumer.topic
        )),
        Err(error) => Some(error),
    };
    topics.iter().zip(reads).map(failure).collect()
}
