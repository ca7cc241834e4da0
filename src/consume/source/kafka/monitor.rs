//! The comparison of the positions with Kafka: whether the topic still has what comes next, and
//! whether all members of the group use this database.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use anyhow::Context as _;
use tokio::{
    task::spawn_blocking,
    time::{sleep, timeout},
};
use tokio_postgres::Client;
use tracing::warn;

use super::{group_offsets, member::GroupMember, startup, topics};
use crate::{
    base::error::{Exit, Failure, Stop},
    consume::{
        consumer::Consumer,
        core::start::TopicFacts,
        status::{Component, ConsumerStatus},
        store::{
            classify, connect,
            positions::{self, PartitionOffsets},
        },
    },
    kafka::Factory,
    postgres::client::conninfo::ConnInfo,
    stop,
};

/// A topic that is recreated while its events are read may look like the old one: it is asked for its id. The client learns
/// the ends of partitions only by fetching, so this also shows that records wait which it cannot fetch.
const EVERY: Duration = Duration::from_secs(60);

/// After a comparison that failed or found something, because the process isn't ready until one is clean.
const AGAIN: Duration = Duration::from_secs(5);

pub struct TopicMonitor {
    pub info: ConnInfo,
    pub kafka: Factory,
    pub consumer: Arc<Consumer>,
    pub status: Arc<ConsumerStatus>,
    /// Weak, because whoever drops the member last waits until the group is left.
    pub member: Weak<GroupMember>,
    pub not_ready_after: Duration,
    /// Kafka has refused an offset, and no longer reads its partition: compare at once, and stop.
    pub is_refused: bool,
}

impl TopicMonitor {
    /// Compares regularly, until the consumer has to stop.
    pub async fn work(self) -> Stop {
        let every = self.not_ready_after.clamp(AGAIN, EVERY);
        let mut pause = if self.is_refused {
            Duration::ZERO
        } else {
            every
        };
        let mut behind = PartitionOffsets::new();
        loop {
            sleep(pause).await;
            let compared = timeout(topics::PATIENCE, self.compare(&mut behind)).await;
            let compared = compared.unwrap_or_else(|elapsed| Err(elapsed.into()));
            pause = match compared.map_err(classify) {
                Err(Failure::Stop(stop)) => return stop,
                Ok(()) if self.is_refused => {
                    let why = "Kafka refused an offset that the consumer has passed";
                    return stop!(Exit::Error, "{why}: start again");
                }
                Ok(()) => {
                    self.status.works(Component::Comparison);
                    if behind.is_empty() { every } else { AGAIN }
                }
                Err(Failure::Passing(error)) => {
                    let why = format!("cannot compare the positions with the topic: {error:#}");
                    if self.status.fails(Component::Comparison, why.clone()) {
                        warn!("{why}; trying again");
                    }
                    AGAIN
                }
            };
        }
    }

    /// `behind`: the positions that were behind the group's offsets at the last comparison.
    async fn compare(&self, behind: &mut PartitionOffsets) -> anyhow::Result<()> {
        let consumer = &self.consumer;
        let client = connect(&self.info, consumer).await?;
        let facts = startup::read_facts(&client, &self.kafka, consumer).await?;
        for ends in &facts.topic.partitions {
            self.status.sees_end(ends.partition, ends.end);
        }
        if let Some(missing) = facts.missing() {
            positions::mark_truncated(&client, &consumer.name, &missing.gaps).await?;
            let idle_at = |partition| {
                let seen = self.status.lock();
                let ours = seen.partitions.get(&partition)?;
                ours.oldest.is_none().then_some(ours.position)
            };
            if self.is_refused || missing.is_final(&facts.topic, idle_at) {
                return Err(positions::gap_error(consumer, &missing.why, missing.remedy));
            }
        }
        if self.is_refused {
            return Ok(());
        }
        let mut missed = self.behind_group(&client, &facts.topic).await?;
        let before = std::mem::replace(behind, missed.clone());
        // After a database is restored its positions are behind, too, but then they move.
        missed.retain(|partition, position| before.get(partition) == Some(position));
        self.report(&missed, &facts.topic);
        Ok(())
    }

    /// The positions of other members' partitions that are behind the group's offsets.
    async fn behind_group(
        &self,
        client: &Client,
        topic: &TopicFacts,
    ) -> anyhow::Result<PartitionOffsets> {
        let mut others: Vec<_> = topic.partitions.iter().map(|ends| ends.partition).collect();
        {
            let seen = self.status.lock();
            others.retain(|partition| seen.has_joined && !seen.partitions.contains_key(partition));
        }
        let Some(member) = self.member.upgrade().filter(|_| !others.is_empty()) else {
            return Ok(PartitionOffsets::new());
        };
        let name = self.consumer.topic.clone();
        let group =
            spawn_blocking(move || group_offsets::of_group(&member, &name, &others)).await?;
        let group = group.context("ask Kafka for the group's offsets")?;
        positions::behind_group(client, &self.consumer.name, &group).await
    }

    fn report(&self, missed: &PartitionOffsets, topic: &TopicFacts) {
        let ends = topic.partitions.iter();
        self.status.misses(
            ends.filter_map(|ends| Some((ends.partition, *missed.get(&ends.partition)?, ends.end))),
        );
        if missed.is_empty() {
            return self.status.works(Component::OtherDatabase);
        }
        let why = format!(
            "events of {} do not reach this database: a member of group {} that uses another database, or another program, reads them; \
             give each consumer a name of its own",
            group_offsets::named(missed),
            self.consumer.name
        );
        if self.status.fails(Component::OtherDatabase, why.clone()) {
            warn!("{why}");
        }
    }
}
