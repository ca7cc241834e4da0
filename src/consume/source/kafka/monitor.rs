//! Compares a running consumer's positions with Kafka, to find what reading alone does not show:
//!
//! - The topic was recreated or truncated, or retention removed unread records. That stops the consumer.
//! - Records wait that the client cannot fetch. It learns end offsets only by fetching.
//! - The group's offsets pass the positions, so a member applies events to another database.

use std::{
    mem,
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

use super::{group_offsets, member::GroupMember, startup};
use crate::{
    base::error::{Exit, Failure, Stop},
    consume::{
        core::start::{PartitionRange, TopicFacts},
        source::VERIFY_TIMEOUT,
        status::Component,
        store::{
            classify,
            positions::{self, PartitionOffsets},
        },
        worker::runtime::ConsumerRuntime,
    },
    kafka::Factory,
    stop,
};

/// The longest pause between two comparisons.
const EVERY: Duration = Duration::from_secs(60);

/// The pause after one that failed or found something, because the process is unready until one is clean.
const AGAIN: Duration = Duration::from_secs(5);

#[derive(PartialEq)]
pub enum MonitorMode {
    Periodic,
    /// A worker has met an offset out of range, or a new topic. Compare at once, and stop with the reason.
    ExplainGap,
}

pub struct TopicMonitor {
    pub runtime: Arc<ConsumerRuntime>,
    pub kafka: Factory,
    /// Weak, because dropping the last reference blocks until the group is left.
    pub member: Weak<GroupMember>,
    pub mode: MonitorMode,
}

impl TopicMonitor {
    /// Compares until the consumer has to stop.
    pub async fn run(self) -> Stop {
        let status = &self.runtime.status;
        // The pause follows the time after which `/ready` reports a stall, as a stall may only show by a comparison.
        let every = (self.runtime.config().http.not_ready_after).clamp(AGAIN, EVERY);
        if self.mode == MonitorMode::Periodic {
            sleep(every).await;
        }
        let mut behind = PartitionOffsets::new();
        loop {
            let compared = timeout(VERIFY_TIMEOUT, self.compare(&mut behind)).await;
            let compared = compared.unwrap_or_else(|elapsed| Err(elapsed.into()));
            let is_clean = compared.is_ok() && behind.is_empty();
            match compared.map_err(classify) {
                Ok(()) => status.clear_failure(Component::Comparison),
                Err(Failure::Fatal(stop)) => return stop,
                Err(Failure::Transient(error)) => {
                    let why = format!("cannot compare the positions with the topic: {error:#}");
                    status.warn_once(Component::Comparison, why);
                }
            }
            sleep(if is_clean { every } else { AGAIN }).await;
        }
    }

    /// Compares once. An error with a [`Stop`] ends the consumer, and any other is transient. `behind` has the
    /// positions that were behind the group's offsets at the last comparison, and gets those of this one.
    async fn compare(&self, behind: &mut PartitionOffsets) -> anyhow::Result<()> {
        let consumer = &self.runtime.consumer;
        let client = self.runtime.maintenance_client().await?;
        let topic_client = &self.runtime.process.topic_client;
        let facts = startup::read_facts(&client, topic_client, &self.kafka, consumer).await?;
        for range in &facts.topic.partitions {
            self.runtime.status.raise_end(range.partition, range.end);
        }
        // `missing` has the offset gaps: the partitions that Kafka cannot deliver from their stored positions.
        if let Some(missing) = facts.missing() {
            // Store which partitions end before their positions, as that no longer shows once they grow.
            positions::mark_truncated(&client, &consumer.name, &missing.gaps).await?;
            // A busy worker may already have read the records that retention has removed. So `is_final`
            // holds only if the topic was recreated or truncated, or a worker is idle at a missing offset.
            let owned = self.runtime.partitions();
            let idle_at = |number| Some(owned.get(&number).filter(|it| it.is_idle)?.position);
            if self.mode == MonitorMode::ExplainGap || missing.is_final(&facts.topic, idle_at) {
                return Err(positions::gap_error(consumer, &missing.why, missing.remedy));
            }
        }
        if self.mode == MonitorMode::ExplainGap {
            // No stored position has a gap, so the worker's was outdated. A restart reads from the positions.
            let why = "Kafka no longer has an offset that the consumer has passed";
            return Err(stop!(Exit::Error, "{why}: start again").into());
        }
        let mut missed = self.behind_group(&client, &facts.topic).await?;
        let before = mem::replace(behind, missed.clone());
        // Report only positions that have not moved since the last comparison. Those of a restored database
        // are behind too, but they move.
        missed.retain(|partition, position| before.get(partition) == Some(position));
        self.report_missed(&missed, &facts.topic);
        Ok(())
    }

    /// Returns the positions of other members' partitions that are behind the group's offsets.
    async fn behind_group(
        &self,
        client: &Client,
        topic: &TopicFacts,
    ) -> anyhow::Result<PartitionOffsets> {
        let owned = self.runtime.partitions();
        let mut others: Vec<_> = topic.partitions.iter().map(|it| it.partition).collect();
        others.retain(|partition| !owned.contains_key(partition));
        let has_others = self.runtime.status.has_joined() && !others.is_empty();
        let Some(member) = self.member.upgrade().filter(|_| has_others) else {
            return Ok(PartitionOffsets::new());
        };
        let name = self.runtime.consumer.topic.clone();
        let group = spawn_blocking(move || group_offsets::of_group(&member, &name, &others));
        let group = group.await?.context("ask Kafka for the group's offsets")?;
        positions::behind_group(client, &self.runtime.consumer.name, &group).await
    }

    /// Reports the lag of the `missed` partitions, whose events go to another database, and keeps the consumer
    /// unready while there are any.
    fn report_missed(&self, missed: &PartitionOffsets, topic: &TopicFacts) {
        let status = &self.runtime.status;
        let lag = |it: &PartitionRange| Some((it.partition, *missed.get(&it.partition)?, it.end));
        status.set_missed(topic.partitions.iter().filter_map(lag));
        if missed.is_empty() {
            return status.clear_failure(Component::OtherDatabase);
        }
        let why = format!(
            "events of {} do not reach this database: a member of group {} that uses another database, \
             or another program, reads them; give each consumer a name of its own",
            group_offsets::named(missed),
            self.runtime.consumer.name
        );
        let is_new = status.record_failure(Component::OtherDatabase, why.clone());
        if is_new {
            warn!("{why}");
        }
    }
}
