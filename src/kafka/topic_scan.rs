//! Reads ranges of a topic's partitions for `find`, `audit` and receipts, without copying a record. It joins no group, commits no
//! offset and creates no topic. Its calls block.

use std::{
    collections::BTreeMap,
    ops::Range,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, anyhow, bail, ensure};
use rdkafka::{
    Offset, TopicPartitionList,
    consumer::Consumer as _,
    error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code},
};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::{
    config::Config,
    core::sink::kafka::{TopicMetadata, TopicState, partitioner::Partitioner},
    kafka::{
        configs::{Settings, SettingsUnknown, topic_configs},
        factory::Factory,
        metadata::answer,
        reader::{LastFailure, Reader, Record, configure, offsets, offsets_in},
        tools::Tools,
    },
};

/// Brokers that send none of the records that they have for so long are given up.
const PATIENCE: Duration = Duration::from_secs(60);

/// A partition ends early behind another producer's open transaction, which is waited for this long.
const OPEN_TRANSACTION: Duration = Duration::from_secs(5);

/// A partition that is new, or whose leader changes, refuses requests for a moment.
const ATTEMPTS: u32 = 5;

/// Offsets by partition.
pub type Ranges = BTreeMap<i32, Range<i64>>;

/// What is read after a record.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Next {
    Record,
    OtherPartitions,
    Nothing,
}

#[derive(Clone, Copy, Default)]
pub struct Read {
    /// No range has a record that was not read.
    pub is_complete: bool,
    /// An offset had no record, as after a compaction.
    pub has_gaps: bool,
}

/// How a topic removes records.
pub struct CleanupPolicy {
    pub is_compacted: bool,
    /// `i64::MAX` means no limit, and `None` that the broker does not report it.
    pub retention_ms: Option<i64>,
    /// The limit of each partition, with the same special values.
    pub retention_bytes: Option<i64>,
}

impl CleanupPolicy {
    fn parse(settings: &Settings) -> Option<CleanupPolicy> {
        let text = |name: &str| settings.get(name).map(String::as_str);
        // A negative number means no limit.
        let limit = |name| {
            let number: i64 = text(name)?.parse().ok()?;
            Some(if number < 0 { i64::MAX } else { number })
        };
        Some(CleanupPolicy {
            is_compacted: text("cleanup.policy")?.contains("compact"),
            retention_ms: limit("retention.ms"),
            retention_bytes: limit("retention.bytes"),
        })
    }
}

/// A client that is closed on a thread of its own, because closing can wait for a broker without a limit.
struct Detached<T: Send + 'static>(Option<T>);

impl<T: Send + 'static> Detached<T> {
    fn get(&mut self, make: impl FnOnce() -> KafkaResult<T>) -> anyhow::Result<&T> {
        let client = self.0.take().map_or_else(make, Ok);
        Ok(self.0.insert(client.context("make a Kafka client")?))
    }
}

impl<T: Send + 'static> Drop for Detached<T> {
    fn drop(&mut self) {
        if let Some(client) = self.0.take() {
            let _ = thread::Builder::new().spawn(move || drop(client));
        }
    }
}

pub struct Scan {
    /// Of clients without a group, which close at once even if no broker answers.
    factory: Factory,
    reader_factory: Factory,
    asker: Detached<Reader>,
    reader: Detached<Reader>,
    partitioner: Partitioner,
    tools: Tools,
    /// For one request.
    timeout: Duration,
    stop: CancellationToken,
    answers: bool,
}

impl Scan {
    /// Does not connect. Once `stop` is cancelled, calls fail.
    pub fn open(
        config: &Config,
        client_id: &str,
        timeout: Duration,
        stop: CancellationToken,
    ) -> anyhow::Result<Scan> {
        let tuning = [
            // The client counts what it reads ahead as compressed, so it may be many times as much here.
            ("queued.max.messages.kbytes", "4096"),
            ("fetch.message.max.bytes", "262144"),
            ("queued.min.messages", "20000"),
            ("fetch.queue.backoff.ms", "1"),
            ("fetch.wait.max.ms", "10"),
        ];
        let (reader_factory, partitioner) = configure(config, client_id, &tuning)?;
        let mut settings = reader_factory.settings.clone();
        // The ends of the partitions must include records that lie behind an open transaction.
        settings
            .remove("group.id")
            .set("isolation.level", "read_uncommitted");
        Ok(Scan {
            factory: Factory::new(settings, &config.kafka),
            reader_factory,
            asker: Detached(None),
            reader: Detached(None),
            partitioner,
            tools: Tools::new(&config.kafka, 0),
            timeout,
            stop,
            answers: false,
        })
    }

    /// Lets later reads include the records of open and aborted transactions.
    pub fn include_uncommitted(&mut self) {
        let settings = &mut self.reader_factory.settings;
        settings.set("isolation.level", "read_uncommitted");
        self.reader = Detached(None);
    }

    pub fn partitioner(&self) -> Partitioner {
        self.partitioner
    }

    /// Whether the last request got an answer, be it a refusal.
    pub fn answers(&self) -> bool {
        self.answers
    }

    /// Returns the names of the topics that the login may see.
    pub fn topics(&mut self) -> anyhow::Result<Vec<String>> {
        let metadata = self.ask(|client, timeout| client.fetch_metadata(None, timeout))?;
        let topics = metadata.topics().iter();
        Ok(topics.map(|topic| topic.name().to_owned()).collect())
    }

    /// Returns the partitions without a leader, of all topics that the login may see.
    pub fn leaderless(&mut self) -> anyhow::Result<Vec<(String, i32)>> {
        let metadata = self.ask(|client, timeout| client.fetch_metadata(None, timeout))?;
        let mut found = Vec::new();
        for topic in metadata.topics() {
            let lacking = topic.partitions().iter().filter(|one| one.leader() < 0);
            found.extend(lacking.map(|one| (topic.name().to_owned(), one.id())));
        }
        Ok(found)
    }

    /// Returns the cluster's id, which comes with the metadata of any topic, even a missing one.
    pub fn cluster_id(&mut self, topic: &str) -> anyhow::Result<String> {
        let id = self.ask(|client, timeout| {
            client.fetch_metadata(Some(topic), timeout)?;
            Ok(client.client().fetch_cluster_id(timeout))
        })?;
        id.context("Kafka does not tell the id of its cluster")
    }

    fn metadata(&mut self, topic: &str) -> anyhow::Result<TopicMetadata> {
        self.ask(|client, timeout| {
            answer(&client.fetch_metadata(Some(topic), timeout)?, topic, |_| {
                None
            })
        })
    }

    /// Returns whether Kafka answers that the topic does not exist.
    pub fn is_missing(&mut self, topic: &str) -> bool {
        self.metadata(topic)
            .is_ok_and(|found| found.state == TopicState::Missing)
    }

    /// Returns the offsets that each partition has now. A topic that does not exist has no partition.
    pub fn extents(&mut self, topic: &str) -> anyhow::Result<Ranges> {
        let found = self.metadata(topic)?;
        if found.state == TopicState::Denied {
            return Err(denied(&self.tools, topic));
        }
        let partitions: Vec<i32> = (0..).take(found.partitions).collect();
        let lows = self.offsets(topic, &partitions, Offset::Beginning)?;
        let ends = self.offsets(topic, &partitions, Offset::End)?;
        let extent = |partition: &i32| {
            let both = lows.get(partition).zip(ends.get(partition));
            let (low, end) = both.with_context(|| {
                format!("Kafka does not tell the offsets of partition {partition} of topic {topic}")
            })?;
            anyhow::Ok((*partition, *low..*end))
        };
        partitions.iter().map(extent).collect()
    }

    /// Cuts off the beginnings of the extents, up to the first record with this timestamp or a later one.
    pub fn since(&mut self, topic: &str, extents: &Ranges, millis: i64) -> anyhow::Result<Ranges> {
        let partitions: Vec<i32> = extents.keys().copied().collect();
        let starts = self.offsets(topic, &partitions, Offset::Offset(millis.max(0)))?;
        let cut = |(partition, extent): (&i32, &Range<i64>)| {
            let start = starts.get(partition).copied().unwrap_or(extent.end);
            (*partition, start.min(extent.end)..extent.end)
        };
        Ok(extents.iter().map(cut).collect())
    }

    /// Returns the timestamp of the first record of each range that has one.
    pub fn oldest(
        &mut self,
        topic: &str,
        ranges: &Ranges,
        deadline: Option<Instant>,
    ) -> anyhow::Result<BTreeMap<i32, i64>> {
        let mut oldest = BTreeMap::new();
        self.read(topic, ranges, deadline, |record| {
            oldest.insert(record.partition(), record.timestamp());
            Next::OtherPartitions
        })?;
        Ok(oldest)
    }

    pub fn cleanup_policy(&mut self, topic: &str) -> Result<CleanupPolicy, SettingsUnknown> {
        let found = self.cleanup_policies(&[topic])?.remove(topic);
        found.ok_or(SettingsUnknown::Refused)
    }

    /// Asks about all topics in one request, and leaves out those that the broker refuses to describe.
    pub fn cleanup_policies(
        &mut self,
        topics: &[&str],
    ) -> Result<BTreeMap<String, CleanupPolicy>, SettingsUnknown> {
        let found = self.ask(|client, timeout| topic_configs(client.client(), topics, timeout));
        let found = found.map_err(|_| SettingsUnknown::NoAnswer)?.into_iter();
        Ok(found
            .filter_map(|(topic, configs)| Some((topic, CleanupPolicy::parse(&configs.values)?)))
            .collect())
    }

    /// Passes on the records of the ranges, those of a partition in their order, until `deadline`.
    pub fn read(
        &mut self,
        topic: &str,
        ranges: &Ranges,
        deadline: Option<Instant>,
        on_record: impl FnMut(&Record<'_>) -> Next,
    ) -> anyhow::Result<Read> {
        let mut left = ranges.clone();
        left.retain(|_, range| !range.is_empty());
        if left.is_empty() {
            let (is_complete, has_gaps) = (true, false);
            return Ok(Read {
                is_complete,
                has_gaps,
            });
        }
        let mut list = TopicPartitionList::new();
        for (partition, range) in &left {
            list.add_partition_offset(topic, *partition, Offset::Offset(range.start))?;
        }
        let make = || self.reader_factory.create(LastFailure::default());
        let client = self.reader.get(make)?;
        client.assign(&list).context("read the topic")?;
        let reading = Reading {
            client,
            topic,
            left,
            tools: &self.tools,
            stop: &self.stop,
        };
        let read = reading.go(deadline, on_record);
        // A pause outlasts the assignment.
        client.resume(&list)?;
        client.unassign()?;
        read
    }

    fn offsets(
        &mut self,
        topic: &str,
        partitions: &[i32],
        at: Offset,
    ) -> anyhow::Result<BTreeMap<i32, i64>> {
        if partitions.is_empty() {
            return Ok(BTreeMap::new());
        }
        let places = || partitions.iter().map(|partition| (topic, *partition));
        let found = self.ask(|client, timeout| offsets(client, places(), at, timeout))?;
        Ok(found.into_iter().map(|(place, at)| (place.1, at)).collect())
    }

    /// All attempts together take no longer than the timeout.
    fn ask<T>(
        &mut self,
        request: impl Fn(&Reader, Duration) -> KafkaResult<T>,
    ) -> anyhow::Result<T> {
        self.answers = false;
        let client = self
            .asker
            .get(|| self.factory.create(LastFailure::default()))?;
        self.factory.wait_for_token()?;
        let (began, mut attempts) = (Instant::now(), 0);
        loop {
            ensure!(!self.stop.is_cancelled(), "interrupted");
            attempts += 1;
            let error = match request(client, self.timeout.saturating_sub(began.elapsed())) {
                Ok(answer) => {
                    self.answers = true;
                    return Ok(answer);
                }
                Err(error) => error,
            };
            let pause = Duration::from_millis(100) * attempts;
            if attempts == ATTEMPTS || began.elapsed() + pause >= self.timeout {
                let error = LastFailure::explain(client, error);
                return Err(error.context("cannot reach Kafka (`walpost check` tells more)"));
            }
            thread::sleep(pause);
        }
    }
}

/// One call of [`Scan::read`].
struct Reading<'a> {
    client: &'a Reader,
    topic: &'a str,
    /// What is not read yet.
    left: Ranges,
    tools: &'a Tools,
    stop: &'a CancellationToken,
}

impl Reading<'_> {
    fn go(
        mut self,
        deadline: Option<Instant>,
        mut on_record: impl FnMut(&Record<'_>) -> Next,
    ) -> anyhow::Result<Read> {
        let (client, mut read) = (self.client, Read::default());
        let (mut moved, mut ended) = (Instant::now(), Vec::new());
        while !self.left.is_empty() {
            let now = Instant::now();
            ensure!(!self.stop.is_cancelled(), "interrupted");
            ensure!(
                now - moved < PATIENCE,
                "Kafka sent no records of topic {} for {} s: `walpost check` tells whether the brokers can be used",
                self.topic,
                PATIENCE.as_secs()
            );
            let is_blocked =
                now - moved >= OPEN_TRANSACTION && self.left.keys().all(|one| ended.contains(one));
            if is_blocked || deadline.is_some_and(|deadline| now >= deadline) {
                return Ok(read);
            }
            let record = match client.poll(Duration::from_millis(50)) {
                Some(Ok(message)) => Record(message),
                Some(Err(KafkaError::MessageConsumption(Code::TopicAuthorizationFailed))) => {
                    bail!(denied(self.tools, self.topic))
                }
                Some(Err(KafkaError::PartitionEOF(partition))) => {
                    if !ended.contains(&partition) {
                        ended.push(partition);
                    }
                    self.pass_markers()?;
                    continue;
                }
                // The client library tries again.
                Some(Err(error)) => {
                    debug!(%error, "cannot read a topic");
                    continue;
                }
                None => continue,
            };
            let (partition, offset) = (record.partition(), record.offset());
            let Some(range) = self.left.get_mut(&partition) else {
                continue;
            };
            moved = now;
            read.has_gaps |= offset > range.start;
            let next = match range.contains(&offset) {
                true => on_record(&record),
                false => Next::Record,
            };
            range.start = range.start.max(offset + 1);
            match next {
                Next::Nothing => return Ok(read),
                Next::Record if !range.is_empty() => {}
                Next::Record | Next::OtherPartitions => self.end(partition)?,
            }
        }
        read.is_complete = true;
        Ok(read)
    }

    /// Only the client's own position passes the markers of Kafka's transactions.
    fn pass_markers(&mut self) -> KafkaResult<()> {
        for ((_, partition), position) in offsets_in(&self.client.position()?) {
            if self
                .left
                .get(&partition)
                .is_some_and(|range| position >= range.end)
            {
                self.end(partition)?;
            }
        }
        Ok(())
    }

    fn end(&mut self, partition: i32) -> KafkaResult<()> {
        self.left.remove(&partition);
        let mut list = TopicPartitionList::new();
        list.add_partition(self.topic, partition);
        self.client.pause(&list)
    }
}

fn denied(tools: &Tools, topic: &str) -> anyhow::Error {
    let allow = tools.allow_reading(topic);
    anyhow!("this login may not read topic {topic}: allow it with `{allow}`")
}
