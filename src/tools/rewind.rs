//! `walpost rewind` makes one consumer apply the events from some time on once more.
//!
//! A partition's *range* begins at its first record of that time or later, and ends after the last one that the consumer
//! has settled. The command reads the ranges twice: to count their events, and then within its transaction, to remove them
//! from the inbox. It removes only events that it has read. So the inbox still recognises a repeat of an event that
//! compaction has removed, or that was in a former topic of this name.
//!
//! | file | job |
//! |---|---|
//! | `range.rs` | Describes the ranges, and decides what becomes of each record |
//! | `records.rs` | Finds the ranges in Kafka, and reads them in batches |
//! | `plan.rs` | The refusals and the change for one topic |
//! | `report.rs` | Puts a plan into words |
//!
//! `consume/core/rewind.rs` has what the consumer does differently afterwards.

mod plan;
mod range;
mod records;
mod report;

use jiff::Timestamp;

use self::{plan::TopicPlan, records::RecordReader};
use super::progress::ShowsProgress;
use crate::{
    base::{
        error::{Exit, Stop},
        time::in_utc,
    },
    config::Config,
    consume::{
        check::prerequisites,
        consumer::{Consumer, TableMode, Target},
        core::VersionGaps,
        source::topic_set::TopicSet,
        store::rewind::RewindStore,
    },
    kafka::TopicClient,
    postgres::client::conninfo::ConnInfo,
    stop,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RewindTarget {
    Earliest,
    Time(Timestamp),
}

impl RewindTarget {
    fn millis(self) -> Option<i64> {
        match self {
            RewindTarget::Earliest => None,
            RewindTarget::Time(time) => Some(time.as_millisecond()),
        }
    }
}

pub struct Rewind {
    store: RewindStore,
    reader: RecordReader,
    /// One for each topic that the consumer has begun to read.
    plans: Vec<TopicPlan>,
}

impl Rewind {
    /// Changes nothing. `name` stands for all topics of a consumer, or is `NAME:TOPIC`.
    pub async fn plan(
        config: &Config,
        info: &ConnInfo,
        name: &str,
        target: RewindTarget,
        progress: &mut impl ShowsProgress,
    ) -> anyhow::Result<Rewind> {
        let topics = TopicSet::named(config, Some(name))?;
        refuse_unsuitable(topics.template(), target)?;
        prerequisites::require_columns(topics.template())?;
        let store = RewindStore::connect(info).await?;
        let kafka = TopicClient::new(&config.kafka, "rewind");
        let mut consumers = topics.listed();
        if topics.has_pattern() {
            consumers.extend(topics.discover(&kafka).await?);
        }
        let mut reader = RecordReader::open(config, &consumers[0], kafka)?;
        let mut plans = Vec::new();
        for consumer in consumers {
            prerequisites::check(store.client(), info, &consumer).await?;
            plans.extend(TopicPlan::make(&store, &mut reader, consumer, target, progress).await?);
        }
        if plans.is_empty() {
            let why = format!(
                "consumer {name} has not read anything in database {}",
                info.database
            );
            return Err(stop!(Exit::Usage, "{why}, so it cannot be rewound").into());
        }
        Ok(Rewind {
            store,
            reader,
            plans,
        })
    }

    /// Returns the lines that an operator reads before the question.
    pub fn describe(&self) -> Vec<String> {
        report::describe(&self.plans)
    }

    pub fn is_empty(&self) -> bool {
        self.plans.iter().all(TopicPlan::is_empty)
    }

    /// Rewinds all topics in one transaction.
    pub async fn apply(mut self, progress: &mut impl ShowsProgress) -> anyhow::Result<()> {
        self.store.begin().await?;
        for plan in &self.plans {
            plan.apply(&self.store, &mut self.reader, progress).await?;
        }
        self.store.commit().await
    }
}

/// Refuses what the configuration or the time alone rules out.
fn refuse_unsuitable(consumer: &Consumer, target: RewindTarget) -> Result<(), Stop> {
    if let RewindTarget::Time(time) = target
        && time > Timestamp::now()
    {
        let time = in_utc(time);
        return Err(stop!(
            Exit::Usage,
            "--to is {time}, which is in the future: a time without an offset is in UTC"
        ));
    }
    let why = match &consumer.target {
        _ if consumer.queue.is_some() => {
            "reads a RabbitMQ queue, which keeps no applied message: publish the events again; see `walpost docs consume-failures`"
        }
        Target::Table(table) if table.mode == TableMode::Events => {
            "appends to a table, which drops each event that it has: to fill a column or missing rows, see `walpost docs rebuild`"
        }
        _ if consumer.settings.version_gaps != VersionGaps::Allow
            && target != RewindTarget::Earliest =>
        {
            "has version_gaps = \"hold\", so each earlier version would become a dead letter: only `--to earliest` can forget the versions"
        }
        _ => return Ok(()),
    };
    Err(stop!(
        Exit::Usage,
        "consumer {} {why}",
        consumer.configured_name
    ))
}
