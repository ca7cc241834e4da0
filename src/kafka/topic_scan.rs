//! Reads ranges of the partitions of topics for `find`, `audit`, `shadow`, `check` and receipts, without copying a record. It joins
//! no group, commits no offset and creates no topic. Its calls block.

mod reader;
mod reading;
mod time_search;

use std::{
    collections::BTreeMap,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, anyhow, ensure};
use rdkafka::{consumer::Consumer as _, error::KafkaResult};
use tokio_util::sync::CancellationToken;

pub use self::reader::Polled;
use self::{reader::TopicReader, reading::Reading};
use crate::{
    config::Config,
    core::sink::kafka::{TopicMetadata, TopicState, partitioner::Partitioner},
    kafka::{
        configs::{Settings, SettingsUnknown, topic_configs},
        errors::is_brokers_answer,
        factory::Factory,
        metadata::answer,
        reader::{LastFailure, Reader, Record, configure},
        tools::Tools,
        topics::{Ranges, TOPICS_AT_ONCE, describe_topics, extents, pause_after},
    },
};

const UNREACHABLE: &str = "cannot reach Kafka (`walpost check` tells more)";

/// A cluster that has never answered is asked this often. One that has may be restarting, and gets the whole timeout.
const ATTEMPTS: u32 = 5;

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
    asker: Detached<Reader>,
    reader: TopicReader,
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
        let mut scan = Scan::with_tuning(config, client_id, &tuning, timeout, stop)?;
        // The ends of the partitions must include records that lie behind an open transaction.
        let settings = &mut scan.factory.settings;
        settings.set("isolation.level", "read_uncommitted");
        Ok(scan)
    }

    /// Like [`Scan::open`], with other properties for fetching. Its partitions end where an open transaction begins.
    pub fn with_tuning(
        config: &Config,
        client_id: &str,
        tuning: &[(&str, &str)],
        timeout: Duration,
        stop: CancellationToken,
    ) -> anyhow::Result<Scan> {
        let (reader_factory, partitioner) = configure(config, client_id, tuning)?;
        Ok(Scan::with_factory(
            config,
            reader_factory,
            partitioner,
            timeout,
            stop,
        ))
    }

    /// Like [`Scan::open`], with the settings of any reader that has a `group.id` and `enable.partition.eof`.
    pub fn with_factory(
        config: &Config,
        reader_factory: Factory,
        partitioner: Partitioner,
        timeout: Duration,
        stop: CancellationToken,
    ) -> Scan {
        let mut settings = reader_factory.settings.clone();
        settings.remove("group.id");
        Scan {
            factory: Factory::new(settings, &config.kafka),
            asker: Detached(None),
            reader: TopicReader::new(reader_factory),
            partitioner,
            tools: Tools::new(&config.kafka, 0),
            timeout,
            stop,
            answers: false,
        }
    }

    /// Lets later reads include the records of open and aborted transactions.
    pub fn include_uncommitted(&mut self) {
        self.reader.include_uncommitted();
    }

    /// Returns the client that fetches, for a caller that follows partitions beyond their present ends.
    pub fn reader(&mut self) -> &mut TopicReader {
        &mut self.reader
    }

    /// Returns the error for a topic that may not be read.
    pub fn denial(&self, topics: &[&str]) -> anyhow::Error {
        let (named, granted) = match topics {
            [only] => ((*only).to_owned(), *only),
            _ => (topics.join(" or "), "TOPIC"),
        };
        let allow = self.tools.allow_reading(granted);
        anyhow!("this login may not read topic {named}: allow it with `{allow}`")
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
        self.extents_of_all(&[topic])?.remove(0)
    }

    /// Returns the extents of the topics in their order. The outer error means that no broker answers.
    pub fn extents_of_all(
        &mut self,
        topics: &[&str],
    ) -> anyhow::Result<Vec<anyhow::Result<Ranges>>> {
        let mut all = Vec::with_capacity(topics.len());
        for some in topics.chunks(TOPICS_AT_ONCE) {
            let found = self.ask_about_each(some, Scan::try_extents)?;
            for (topic, found) in some.iter().zip(found) {
                all.push(found.and_then(|it| it.ok_or_else(|| self.denial(&[topic]))));
            }
        }
        Ok(all)
    }

    /// Returns a result for each topic. It asks again about those that have failed, until the timeout.
    fn ask_about_each<Topic: Copy, T>(
        &mut self,
        topics: &[Topic],
        attempt: impl Fn(&mut Scan, &[Topic]) -> anyhow::Result<Vec<anyhow::Result<T>>>,
    ) -> anyhow::Result<Vec<anyhow::Result<T>>> {
        let (began, mut found) = (Instant::now(), attempt(self, topics)?);
        for pause in (1..).map(pause_after) {
            let failed = Vec::from_iter((0..topics.len()).filter(|it| found[*it].is_err()));
            if failed.is_empty() || began.elapsed() + pause >= self.timeout {
                break;
            }
            thread::sleep(pause);
            let rest = Vec::from_iter(failed.iter().map(|index| topics[*index]));
            for (index, again) in failed.into_iter().zip(attempt(self, &rest)?) {
                found[index] = again;
            }
        }
        let is_answer = |result: &anyhow::Result<T>| match result {
            Ok(_) => true,
            Err(error) => error.downcast_ref().is_some_and(is_brokers_answer),
        };
        self.answers = found.iter().any(is_answer);
        let explained = found.into_iter().map(|result| {
            if is_answer(&result) {
                result
            } else {
                result.context(UNREACHABLE)
            }
        });
        Ok(explained.collect())
    }

    /// `None` stands for a topic that is denied.
    fn try_extents(
        &mut self,
        topics: &[&str],
    ) -> anyhow::Result<Vec<anyhow::Result<Option<Ranges>>>> {
        // On a slow link, the logins at the configured and at the advertised address each need a whole timeout.
        if !self.answers {
            self.ask(|client, timeout| client.fetch_metadata(Some(topics[0]), timeout))?;
        }
        let described =
            self.ask(|client, timeout| describe_topics(client.client(), topics, timeout))?;
        let found = self.ask(|client, timeout| Ok(extents(client, topics, &described, timeout)))?;
        let results = found.into_iter().zip(&described).map(|(ranges, topic)| {
            let is_denied = matches!(topic, Ok(it) if it.state == TopicState::Denied);
            ranges.map(|ranges| (!is_denied).then_some(ranges))
        });
        Ok(results.collect())
    }

    /// Cuts off the beginnings of the extents, up to the first record with this timestamp or a later one.
    pub fn since(&mut self, topic: &str, extents: &Ranges, millis: i64) -> anyhow::Result<Ranges> {
        self.since_in_all(&[(topic, extents.clone())], millis)?
            .remove(0)
    }

    /// Like [`Scan::since`], for topics in their order. The outer error means that a leader has not answered.
    pub fn since_in_all(
        &mut self,
        topics: &[(&str, Ranges)],
        millis: i64,
    ) -> anyhow::Result<Vec<anyhow::Result<Ranges>>> {
        time_search::since(self, topics, millis)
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
        mut on_record: impl FnMut(&Record<'_>) -> Next,
    ) -> anyhow::Result<Read> {
        let topics = [(topic, ranges.clone())];
        let mut read = self.read_all(&topics, deadline, |_, record| on_record(record))?;
        read.remove(0)
    }

    /// Like [`Scan::read`], for different topics side by side. `on_record` also gets the index of the record's topic.
    pub fn read_all(
        &mut self,
        topics: &[(&str, Ranges)],
        deadline: Option<Instant>,
        on_record: impl FnMut(usize, &Record<'_>) -> Next,
    ) -> anyhow::Result<Vec<anyhow::Result<Read>>> {
        Reading::new(self, topics, deadline, on_record).run()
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
            let pause = pause_after(attempts);
            if (attempts == ATTEMPTS && !self.answers) || began.elapsed() + pause >= self.timeout {
                let error = LastFailure::explain(client, error);
                return Err(error.context(UNREACHABLE));
            }
            thread::sleep(pause);
        }
    }
}
