//! What a running consumer reports through `/ready`, `/live`, `/metrics` and `/api/status`: counters, the
//! lag of each partition, and its current failures. Its tasks update one [`ConsumerStatus`], and the HTTP
//! server reads snapshots. It serves reports and log lines only; no event's fate depends on it.

pub(crate) mod call_stats;
pub(crate) mod span;

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use tracing::warn;

use super::core::BatchSummary;
use crate::{
    core::dead_letter::messages::DeadLetterCounts,
    observe::{
        backlog::{Backlog, LagSamples},
        known_ends::KnownEnds,
    },
};

/// A handler may fail for so long before the process isn't ready.
const HANDLER_GRACE: Duration = Duration::from_secs(2);

/// One partition that this process has.
#[derive(Clone, Debug, Default)]
pub struct PartitionStatus {
    /// The first offset that is not settled.
    pub position: i64,
    /// The offset after the broker's last record. `None` while that is unknown.
    pub end: Option<i64>,
    /// The worker has read records that are not settled.
    has_unsettled: bool,
    /// Since when this process has known of the records from the position on, by reading them or from the broker's ends.
    known: KnownEnds<i64>,
    /// Since when records wait, here or in Kafka, while the position has not moved.
    stalled_since: Option<Instant>,
}

impl PartitionStatus {
    pub fn lag(&self) -> Option<i64> {
        self.end.map(|end| (end - self.position).max(0))
    }

    fn note_records_before(&mut self, end: i64) {
        if end > self.position {
            self.known.add(end, Instant::now());
        }
    }

    fn update_stall(&mut self) {
        let waits = self.has_unsettled || self.lag() > Some(0);
        self.stalled_since = waits.then(|| self.stalled_since.unwrap_or_else(Instant::now));
    }
}

/// What can fail. Each is cleared only by its own success, so that a busy partition does not hide a stuck one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Component {
    /// The checks before the group is joined.
    Start,
    /// This and the next three are kept for each partition.
    Database(i32),
    /// Another transaction keeps a row of the handler's table locked.
    RowLock(i32),
    Handler(i32),
    /// The schema registry.
    Registry(i32),
    /// The wait for partitions from Kafka's group. [`ConsumerStatus::mark_joined`] clears it.
    Group,
    /// An error of the Kafka client. It is cleared when the client's statistics show a connected broker.
    Kafka,
    /// The regular comparison of the positions with the topic.
    Comparison,
    /// A member of the group applies events elsewhere.
    OtherDatabase,
    /// The session with the advisory lock that decides which process reads a queue.
    Lock,
    /// The subscription to a queue.
    Queue,
}

#[derive(Clone, Debug, Default)]
pub struct StatusSnapshot {
    pub partitions: BTreeMap<i32, PartitionStatus>,
    /// Partitions that a member of the group applies to another database, by mistake.
    missed: BTreeMap<i32, PartitionStatus>,
    /// This and the next five count the events that this process has settled, by their outcome.
    pub applied: u64,
    pub duplicates: u64,
    pub stale: u64,
    pub unlisted: u64,
    pub held: u64,
    pub failed: u64,
    /// Assignments by the group, or subscriptions to the queue.
    pub rebalances: u64,
    lag_samples: LagSamples,
    /// The dead letters of all processes of this consumer, by stored status. `None` until they were counted.
    pub letters: Option<DeadLetterCounts>,
    /// Those of the pending ones that wait for a version.
    pub awaiting_version: u64,
    /// The size of the inbox, which all consumers of the database share.
    pub inbox_bytes: Option<u64>,
    /// Why events are not applied, and since when.
    failures: BTreeMap<Component, (String, Instant)>,
    /// The source is a RabbitMQ queue.
    is_queue: bool,
    /// The consumer has got an assignment (perhaps an empty one), subscribed to its queue, or become a standby for
    /// it. This never goes back to false.
    pub has_joined: bool,
    /// The Kafka client's last error, until a join begins or ends, or an event is settled. It only explains a stall
    /// or a slow join; unlike `failures`, it does not make the consumer unready.
    pub kafka_error: Option<String>,
    /// Why the broker does not answer the process's probe. That explains all else, so it is reported first.
    pub broker_outage: Option<String>,
    /// The last attempt to open the maintenance connection has failed. That shows which server a failed start or
    /// comparison lacks; it does not make the consumer unready.
    is_disconnected: bool,
    /// The last iteration of the driver's loop, while that runs.
    heartbeat: Option<Instant>,
}

#[derive(Debug, Default)]
pub struct ConsumerStatus(Mutex<StatusSnapshot>);

impl ConsumerStatus {
    pub fn new(is_queue: bool) -> Self {
        let status = Self::default();
        status.lock().is_queue = is_queue;
        status
    }

    fn lock(&self) -> MutexGuard<'_, StatusSnapshot> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn snapshot(&self) -> StatusSnapshot {
        self.lock().clone()
    }

    pub fn has_joined(&self) -> bool {
        self.lock().has_joined
    }

    pub fn heartbeat(&self) -> Option<Instant> {
        self.lock().heartbeat
    }

    pub fn set_heartbeat(&self, at: Option<Instant>) {
        self.lock().heartbeat = at;
    }

    pub fn set_dead_letters(&self, counts: DeadLetterCounts, awaiting_version: u64) {
        let mut state = self.lock();
        state.letters = Some(counts);
        state.awaiting_version = awaiting_version;
    }

    pub fn set_disconnected(&self, is_disconnected: bool) {
        self.lock().is_disconnected = is_disconnected;
    }

    pub fn set_inbox_bytes(&self, bytes: Option<u64>) {
        self.lock().inbox_bytes = bytes;
    }

    /// Adds the current lag to the samples from which the time to catch up is estimated.
    pub fn sample_lag(&self) {
        sample_lag(&mut self.lock());
    }

    /// Counts an assignment by the group, which may be empty, or a subscription to the queue.
    pub fn count_assignment(&self) {
        self.mark_joined();
        self.lock().rebalances += 1;
    }

    pub fn count_settled(&self, batch: &BatchSummary) {
        let mut state = self.lock();
        state.kafka_error = None;
        state.applied += batch.applied;
        // `copies` are a publisher's receipts and copies of dead letters, which are skipped.
        state.duplicates += batch.duplicates.count() + batch.copies.count();
        state.stale += batch.stale.count();
        state.unlisted += batch.unlisted;
        // `gaps` are the events that wait for an earlier version of their aggregate.
        state.held += batch.held + batch.gaps.count();
        state.failed += batch.failed.len() as u64;
    }

    /// Sets a partition's progress, and restarts its stall clock if the position has moved. `unsettled_end` is
    /// the offset after the last record that the worker has read, or `None` if it has no unsettled record.
    pub fn set_position(&self, partition: i32, position: i64, unsettled_end: Option<i64>) {
        let mut all = self.lock();
        let state = all.partitions.entry(partition).or_default();
        if position != state.position {
            state.stalled_since = None;
        }
        // A position can move back, as when `--accept-gap` follows a truncated log. The end is then
        // outdated.
        if position < state.position {
            state.end = None;
            state.known = KnownEnds::default();
        }
        state.position = position;
        state.has_unsettled = unsettled_end.is_some();
        state.known.pass(position);
        state.note_records_before(unsettled_end.unwrap_or(position));
        state.update_stall();
        sample_lag(&mut all);
    }

    /// Restarts the clock of a partition that stands still only because others are read first.
    pub fn excuse_stall(&self, partition: i32) {
        if let Some(state) = self.lock().partitions.get_mut(&partition) {
            state.stalled_since = None;
        }
    }

    /// Raises a partition's end offset. It never lowers it, because a client that may not fetch keeps
    /// reporting an old one.
    pub fn raise_end(&self, partition: i32, end: i64) {
        if let Some(state) = self.lock().partitions.get_mut(&partition) {
            state.end = state.end.max(Some(end));
            state.note_records_before(end);
            state.update_stall();
        }
    }

    /// Sets the end of a queue, which can also shrink.
    pub fn set_end(&self, partition: i32, end: Option<i64>) {
        let mut all = self.lock();
        if let Some(state) = all.partitions.get_mut(&partition) {
            state.end = end;
            if let Some(end) = end {
                state.known.cut(end);
                state.known.pass(state.position);
                state.note_records_before(end);
            }
            state.update_stall();
        }
        sample_lag(&mut all);
    }

    /// Sets the partitions whose events do not reach this database, each with its position and end.
    pub fn set_missed(&self, partitions: impl Iterator<Item = (i32, i64, i64)>) {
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

    /// Ends the wait for partitions, and clears the errors that explained it.
    pub fn mark_joined(&self) {
        let mut state = self.lock();
        (state.has_joined, state.kafka_error) = (true, None);
        state.failures.remove(&Component::Group);
    }

    /// Sets why the broker does not answer, or `None` if it does. The end of an outage clears the errors of that
    /// time. Before the first join they stay, because they may say why the consumer cannot join.
    pub fn set_broker_outage(&self, why: Option<String>) {
        let mut state = self.lock();
        if state.broker_outage.is_some() && why.is_none() && state.has_joined {
            state.kafka_error = None;
            state.failures.remove(&Component::Group);
        }
        state.broker_outage = why;
    }

    /// Keeps an error of the Kafka client. Returns whether it is new, and so worth a line in the log.
    pub fn record_kafka_error(&self, error: &str) -> bool {
        let before = self.lock().kafka_error.replace(error.to_owned());
        before.as_deref() != Some(error)
    }

    pub fn clear_kafka_error(&self) {
        self.lock().kafka_error = None;
    }

    /// Removes the partitions that this process no longer has.
    pub fn retain_partitions(&self, is_kept: impl Fn(&i32) -> bool) {
        let mut state = self.lock();
        state.partitions.retain(|partition, _| is_kept(partition));
        sample_lag(&mut state);
        state.failures.retain(|component, _| match component {
            Component::Database(partition)
            | Component::RowLock(partition)
            | Component::Handler(partition)
            | Component::Registry(partition) => is_kept(partition),
            _ => true,
        });
    }

    /// Makes the consumer unready until the failure is cleared. Returns whether the reason is new among all
    /// components, so that an outage that hits many partitions is logged once.
    pub fn record_failure(&self, component: Component, why: String) -> bool {
        let failures = &mut self.lock().failures;
        let is_new = failures.values().all(|(other, _)| *other != why);
        let since = failures.get(&component).map(|(_, since)| *since);
        failures.insert(component, (why, since.unwrap_or_else(Instant::now)));
        is_new
    }

    /// Records a transient failure, and logs it if its reason is new.
    pub fn warn_once(&self, component: Component, why: String) {
        if self.record_failure(component, why.clone()) {
            warn!("{why}; trying again");
        }
    }

    pub fn is_failing(&self, component: Component) -> bool {
        self.lock().failures.contains_key(&component)
    }

    pub fn clear_failure(&self, component: Component) {
        self.lock().failures.remove(&component);
    }
}

fn sample_lag(state: &mut StatusSnapshot) {
    let lags = state.partitions.values().filter_map(PartitionStatus::lag);
    let (lag, partitions) = lags.fold((0, 0), |(sum, count), lag| (sum + lag, count + 1));
    state.lag_samples.add(Instant::now(), lag, partitions);
}

impl StatusSnapshot {
    /// Returns the lag's trend. Past progress gives no time to drain while a failure stops a partition.
    pub fn backlog(&self) -> Option<Backlog> {
        let is_stopped = self.failures.iter().any(|(component, (_, since))| {
            matches!(
                component,
                Component::Handler(_)
                    | Component::RowLock(_)
                    | Component::Database(_)
                    | Component::Registry(_)
            ) && since.elapsed() >= HANDLER_GRACE
        });
        let backlog = self.lag_samples.backlog();
        backlog.filter(|it| !(is_stopped && matches!(it, Backlog::Shrinks { .. })))
    }

    /// Returns for how long this process has known of the oldest record that is not settled, if there is one.
    pub fn oldest_unapplied_seconds(&self) -> Option<f64> {
        let times = self.partitions.values().filter_map(|it| it.known.oldest());
        Some(times.min()?.elapsed().as_millis() as f64 / 1000.0)
    }

    pub fn is_broker_failing(&self) -> bool {
        let is_broker = |it: &Component| matches!(it, Component::Kafka | Component::Queue);
        self.broker_outage.is_some() || self.failures.keys().any(is_broker)
    }

    pub fn is_database_failing(&self) -> bool {
        self.failures.keys().any(|component| match component {
            Component::Database(_) | Component::Lock => true,
            Component::Start | Component::Comparison => self.is_disconnected,
            _ => false,
        })
    }

    /// The partitions whose lag this process reports: its own, and those that no process of this
    /// database has.
    pub fn reported(&self) -> BTreeMap<i32, &PartitionStatus> {
        let all = self.missed.iter().chain(&self.partitions);
        all.map(|(number, status)| (*number, status)).collect()
    }

    /// Returns why the consumer is not ready, if it is not. `not_ready_after` is how long a partition with waiting
    /// events may stand still.
    pub fn trouble(&self, not_ready_after: Duration) -> Option<String> {
        let trouble = self.failures.iter().find_map(|(component, (why, since))| {
            // A single failure, such as a lock timeout, is no outage.
            let is_brief = match component {
                Component::Handler(_) => since.elapsed() < HANDLER_GRACE,
                Component::RowLock(_) => since.elapsed() < not_ready_after,
                _ => false,
            };
            (!is_brief).then(|| why.clone())
        });
        let stalled = self.partitions.iter().find_map(|(number, partition)| {
            let stalled_for = partition.stalled_since?.elapsed();
            let what = if partition.has_unsettled {
                "its position has not moved"
            } else if self.is_queue {
                "RabbitMQ has delivered none to this consumer"
            } else {
                "Kafka has delivered none"
            };
            let seconds = stalled_for.as_secs();
            let why = format!("events wait in partition {number}, and {what} for {seconds} s");
            let lock = self.failures.get(&Component::RowLock(*number));
            // An error of the client explains a stall only if the worker has no record to apply.
            let cause = self
                .kafka_error
                .as_ref()
                .filter(|_| !partition.has_unsettled)
                .or(lock.map(|(why, _)| why));
            (stalled_for >= not_ready_after).then(|| match cause {
                Some(cause) => format!("{why}: {cause}"),
                None => why,
            })
        });
        let not_joined = || {
            let what = if self.is_queue {
                "the subscription to the queue"
            } else {
                "partitions from the group"
            };
            format!("waiting for {what}")
        };
        (self.broker_outage.clone())
            .or(trouble)
            .or(stalled)
            .or_else(|| (!self.has_joined).then(not_joined))
    }
}
