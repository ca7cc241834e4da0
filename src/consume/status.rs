//! How far this process is, for those who ask: `/ready`, `/metrics`, `/api/status`.

pub(crate) mod call_stats;
pub(crate) mod span;

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use rdkafka::Statistics;

use super::core::BatchSummary;
use crate::{core::dead_letter::messages::DeadLetterCounts, observe::backlog::LagSamples};

/// A handler may fail for so long before the process isn't ready.
const HANDLER_PATIENCE: Duration = Duration::from_secs(2);

/// One partition that this process has.
#[derive(Clone, Copy, Debug, Default)]
pub struct PartitionStatus {
    /// The first offset that is not settled.
    pub position: i64,
    /// Where the topic ends; `None` until Kafka said it.
    pub end: Option<i64>,
    /// When the oldest event that waits here occurred, in milliseconds since 1970.
    pub oldest: Option<i64>,
    /// Since when records wait, here or in Kafka, while the position has not moved.
    stands_since: Option<Instant>,
}

impl PartitionStatus {
    pub fn lag(&self) -> Option<i64> {
        self.end.map(|end| (end - self.position).max(0))
    }

    fn watch(&mut self) {
        let waits = self.oldest.is_some() || self.lag() > Some(0);
        self.stands_since = waits.then(|| self.stands_since.unwrap_or_else(Instant::now));
    }
}

/// What can fail. Each is cleared only by its own success, so that a busy partition does not hide a stuck one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Component {
    /// The checks before the group is joined.
    Start,
    /// For this partition.
    Database(i32),
    Handler(i32),
    /// The schema registry.
    Registry(i32),
    /// The wait for partitions.
    Group,
    /// The connections to the brokers.
    Kafka,
    /// The regular comparison of the positions with the topic.
    Comparison,
    /// A member of the group applies events elsewhere.
    OtherDatabase,
    /// The session with the advisory lock of a queue.
    Lock,
    /// The subscription to a queue.
    Queue,
}

#[derive(Clone, Debug, Default)]
pub struct StatusSnapshot {
    pub partitions: BTreeMap<i32, PartitionStatus>,
    /// Partitions whose events a member of the group applies elsewhere.
    missed: BTreeMap<i32, PartitionStatus>,
    pub applied: u64,
    pub duplicates: u64,
    pub stale: u64,
    pub held: u64,
    pub failed: u64,
    /// Assignments by the group, or subscriptions to the queue.
    pub rebalances: u64,
    pub lag_samples: LagSamples,
    /// Of all processes.
    pub letters: Option<DeadLetterCounts>,
    /// Held letters of keys that have no letter in replay.
    pub stuck: u64,
    /// Why events are not applied, and since when.
    failures: BTreeMap<Component, (String, Instant)>,
    /// The source is a RabbitMQ queue.
    pub is_queue: bool,
    /// The group has given it partitions, or none are left for it.
    pub has_joined: bool,
    /// The Kafka client's last error, until the group is joined or an event is settled.
    pub kafka_error: Option<String>,
    /// Why the broker does not answer. That explains all else, so it is reported first.
    pub silence: Option<String>,
    /// When the driver's loop last turned, while it runs.
    pub turned: Option<Instant>,
}

#[derive(Debug, Default)]
pub struct ConsumerStatus(Mutex<StatusSnapshot>);

impl ConsumerStatus {
    pub fn lock(&self) -> MutexGuard<'_, StatusSnapshot> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn has_done(&self, done: &BatchSummary) {
        let mut seen = self.lock();
        seen.kafka_error = None;
        seen.applied += done.applied;
        seen.duplicates += done.duplicates.count() + done.copies.count();
        seen.stale += done.stale.count();
        seen.held += done.held + done.gaps.count();
        seen.failed += done.failed.len() as u64;
    }

    pub fn moves(&self, partition: i32, position: i64, oldest: Option<i64>) {
        let mut all = self.lock();
        let seen = all.partitions.entry(partition).or_default();
        if position != seen.position {
            seen.stands_since = None;
        }
        // After a gap was accepted the log may be shorter.
        if position < seen.position {
            seen.end = None;
        }
        (seen.position, seen.oldest) = (position, oldest);
        seen.watch();
        sample_lag(&mut all);
    }

    /// The largest end counts: a client that may not fetch keeps reporting an old one.
    pub fn sees_end(&self, partition: i32, end: i64) {
        if let Some(seen) = self.lock().partitions.get_mut(&partition) {
            seen.end = seen.end.max(Some(end));
            seen.watch();
        }
    }

    /// The same for a queue, which can also shrink.
    pub fn sets_end(&self, partition: i32, end: Option<i64>) {
        let mut all = self.lock();
        if let Some(seen) = all.partitions.get_mut(&partition) {
            seen.end = end;
            seen.watch();
        }
        sample_lag(&mut all);
    }

    /// Sets the partitions whose events do not reach this database, each with its position and end.
    pub fn misses(&self, partitions: impl Iterator<Item = (i32, i64, i64)>) {
        let missed = partitions.map(|(number, position, end)| {
            let partition = PartitionStatus {
                position,
                end: Some(end),
                ..PartitionStatus::default()
            };
            (number, partition)
        });
        self.lock().missed = missed.collect();
    }

    /// The group has made an assignment, which may be empty.
    pub fn joins(&self) {
        let mut seen = self.lock();
        (seen.has_joined, seen.kafka_error) = (true, None);
        seen.failures.remove(&Component::Group);
    }

    /// Sets why the broker does not answer. Its first answer outdates the errors of that time.
    pub fn set_silence(&self, why: Option<String>) {
        let mut seen = self.lock();
        if seen.silence.is_some() && why.is_none() && seen.has_joined {
            seen.kafka_error = None;
            seen.failures.remove(&Component::Group);
        }
        seen.silence = why;
    }

    /// Keeps an error of the Kafka client. Returns whether it is new, and so worth a line in the log.
    pub fn kafka_reports(&self, error: &str) -> bool {
        let before = self.lock().kafka_error.replace(error.to_owned());
        before.as_deref() != Some(error)
    }

    /// Forgets the partitions that this process no longer has.
    pub fn keeps(&self, is_kept: impl Fn(&i32) -> bool) {
        let mut seen = self.lock();
        seen.partitions.retain(|partition, _| is_kept(partition));
        sample_lag(&mut seen);
        seen.failures.retain(|source, _| match source {
            Component::Database(partition)
            | Component::Handler(partition)
            | Component::Registry(partition) => is_kept(partition),
            _ => true,
        });
    }

    /// Whether the reason is new, and so worth a line in the log.
    pub fn fails(&self, source: Component, why: String) -> bool {
        let failures = &mut self.lock().failures;
        let is_news = failures.values().all(|(other, _)| *other != why);
        let since = failures.get(&source).map(|(_, since)| *since);
        failures.insert(source, (why, since.unwrap_or_else(Instant::now)));
        is_news
    }

    pub fn is_failing(&self, source: Component) -> bool {
        self.lock().failures.contains_key(&source)
    }

    pub fn works(&self, source: Component) {
        self.lock().failures.remove(&source);
    }

    /// What the client library knows of the ends of partitions.
    pub fn sees_ends(&self, statistics: &Statistics) {
        let mut brokers = statistics.brokers.values();
        if brokers.any(|broker| broker.state == "UP") {
            self.works(Component::Kafka);
        }
        let topics = statistics.topics.values();
        for (number, partition) in topics.flat_map(|topic| &topic.partitions) {
            // With `read_committed` nothing behind the last stable offset can be read.
            if partition.ls_offset >= 0 {
                self.sees_end(*number, partition.ls_offset);
            }
        }
        sample_lag(&mut self.lock());
    }
}

fn sample_lag(seen: &mut StatusSnapshot) {
    let lags = seen.partitions.values().filter_map(PartitionStatus::lag);
    let (lag, partitions) = lags.fold((0, 0), |(sum, count), lag| (sum + lag, count + 1));
    seen.lag_samples.add(Instant::now(), lag, partitions);
}

impl StatusSnapshot {
    /// The partitions whose lag this process reports: its own, and those that no process of this
    /// database has.
    pub fn reported(&self) -> BTreeMap<i32, PartitionStatus> {
        let mut all = self.missed.clone();
        all.extend(&self.partitions);
        all
    }

    /// Why it isn't ready.
    pub fn trouble(&self, not_ready_after: Duration) -> Option<String> {
        let trouble = self.failures.iter().find_map(|(source, (why, since))| {
            // A lost lock is no outage.
            let is_brief =
                matches!(source, Component::Handler(_)) && since.elapsed() < HANDLER_PATIENCE;
            (!is_brief).then(|| why.clone())
        });
        let stands = self.partitions.iter().find_map(|(number, partition)| {
            let stood = partition.stands_since?.elapsed();
            let what = match partition.oldest {
                Some(_) => "its position has not moved",
                None if self.is_queue => "RabbitMQ has delivered none to this consumer",
                None => "Kafka has delivered none",
            };
            let seconds = stood.as_secs();
            let why = format!("events wait in partition {number}, and {what} for {seconds} s");
            let cause = self
                .kafka_error
                .as_ref()
                .filter(|_| partition.oldest.is_none());
            (stood >= not_ready_after).then(|| match cause {
                Some(cause) => format!("{why}: {cause}"),
                None => why,
            })
        });
        let joins = || {
            let what = if self.is_queue {
                "the subscription to the queue"
            } else {
                "partitions from the group"
            };
            format!("waiting for {what}")
        };
        (self.silence.clone())
            .or(trouble)
            .or(stands)
            .or_else(|| (!self.has_joined).then(joins))
    }
}
