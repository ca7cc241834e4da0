//! Reads a connector's records for `walpost shadow`. It joins no group, commits no offset and creates no topic. Its calls block.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use anyhow::{Context as _, anyhow, ensure};
use rdkafka::{
    Message, Offset, TopicPartitionList,
    consumer::Consumer as _,
    error::{KafkaError, KafkaResult, RDKafkaErrorCode},
    message::BorrowedMessage,
    metadata::MetadataTopic,
};
use tracing::debug;

use crate::{
    config::Config,
    core::sink::kafka::partitioner::Partitioner,
    kafka::{
        Factory, Tools,
        reader::{LastFailure, Offsets, Reader, configure, headers_of, offsets, offsets_in},
    },
};

/// For one request; one that is not answered is sent a second time.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A batch ends after this time, or at this size. The WAL is not read meanwhile, and pauses of 200 ms would look
/// like a stalled sender to its socket.
const BATCH_TIME: Duration = Duration::from_millis(100);
const BATCH_BYTES: usize = 8 << 20;

/// Brokers that send none of the records that they have for so long are given up.
const PATIENCE: Duration = Duration::from_secs(60);

/// A search reads at most so many partitions, for at most so long.
const SEARCH_PARTITIONS: usize = 2000;
const SEARCH_TIME: Duration = Duration::from_secs(10);

/// Headers with the event id, the router's first.
const ID_HEADERS: [&[u8]; 3] = [b"id", b"event_id", b"ce_id"];

pub type Header = (Vec<u8>, Option<Vec<u8>>);

/// A record of either side.
#[derive(Clone, Debug, Default)]
pub struct Record {
    pub topic: String,
    /// `None` of ours: the key decides.
    pub partition: Option<i32>,
    pub key: Option<Vec<u8>>,
    pub value: Option<Vec<u8>>,
    pub headers: Vec<Header>,
    /// `None` of ours: no column gives it, so it is not compared.
    pub timestamp: Option<i64>,
}

impl Record {
    /// Without the quotes that a JSON converter for headers adds.
    pub fn id(&self) -> Option<&[u8]> {
        let value = |name: &&[u8]| self.headers.iter().find(|h| h.0 == *name)?.1.as_deref();
        Some(match ID_HEADERS.iter().find_map(value)? {
            [b'"', inner @ .., b'"'] => inner,
            id => id,
        })
    }

    /// About what it takes in memory, with its entries in indexes.
    pub fn bytes(&self) -> usize {
        let length = |part: &Option<Vec<u8>>| part.as_ref().map_or(0, Vec::len);
        let headers = self.headers.iter();
        let headers: usize = headers.map(|h| 64 + h.0.len() + length(&h.1)).sum();
        400 + self.topic.len() + length(&self.key) + length(&self.value) + headers
    }
}

/// A record of the connector.
pub struct Found {
    pub record: Record,
    pub offset: i64,
}

/// Offsets in one partition.
struct Cursor {
    /// Of the record that is read next.
    next: i64,
    /// Records before it need not be read again.
    passed: i64,
    /// Records from here on belong to events that the copy of the slot has, if they belong to any.
    covered: i64,
}

/// Where the partitions ended at one moment.
pub struct Checkpoint {
    ends: Offsets,
    /// How many offsets were left to read, and since when.
    left: (i64, Instant),
}

pub struct Topics {
    factory: Factory,
    client: Reader,
    partitioner: Partitioner,
    /// The command that lets the login read a topic.
    allow: String,
    cursors: BTreeMap<String, BTreeMap<i32, Cursor>>,
}

impl Topics {
    /// Does not wait for a broker.
    pub fn open(config: &Config) -> anyhow::Result<Topics> {
        let tuning = [
            ("enable.partition.eof", "false"),
            // The client counts what it reads ahead as compressed, so it may be many times as much here.
            ("queued.max.messages.kbytes", "2048"),
            ("fetch.message.max.bytes", "131072"),
            ("queued.min.messages", "10000"),
            ("fetch.queue.backoff.ms", "10"),
            // Other requests to a broker wait behind a fetch.
            ("fetch.wait.max.ms", "100"),
        ];
        let (factory, partitioner) = configure(config, "walpost-shadow", &tuning)?;
        let allow = Tools::new(&config.kafka, 0).allow_reading("TOPIC");
        Topics::new(factory, partitioner, allow.to_string())
    }

    fn new(factory: Factory, partitioner: Partitioner, allow: String) -> anyhow::Result<Topics> {
        let client = factory.create(LastFailure::default());
        Ok(Topics {
            client: client.context("make a Kafka client")?,
            factory,
            partitioner,
            allow,
            cursors: BTreeMap::new(),
        })
    }

    /// Closing a client can wait for its group's coordinator without a limit.
    pub async fn close(self) {
        let closed = tokio::task::spawn_blocking(move || drop(self));
        let _ = tokio::time::timeout(Duration::from_secs(2), closed).await;
    }

    /// Fails at once where the brokers cannot be used, and not at the first event.
    pub fn reach(&self) -> anyhow::Result<()> {
        self.factory.wait_for_token()?;
        let metadata = self.client.fetch_metadata(None, TIMEOUT);
        let metadata = metadata.map_err(|error| LastFailure::explain(&self.client, error));
        metadata
            .map(drop)
            .context("cannot reach Kafka (`walpost check` tells more)")
    }

    pub fn has(&self, topic: &str) -> bool {
        self.cursors.contains_key(topic)
    }

    /// Where the publisher would send a record that has no partition of its own; `None`: anywhere.
    pub fn partition_of(&self, record: &Record) -> Option<i32> {
        let count = self.cursors.get(&record.topic)?.len();
        let partition = self.partitioner.partition(record.key.as_deref(), count)?;
        i32::try_from(partition).ok()
    }

    /// Also reads those of these topics that exist, from this timestamp on.
    pub fn watch(&mut self, topics: &[String], since: i64) -> anyhow::Result<()> {
        let mut partitions = Vec::new();
        for topic in topics.iter().filter(|topic| !self.has(topic)) {
            let metadata = twice(|| self.client.fetch_metadata(Some(topic), TIMEOUT));
            let metadata = metadata.with_context(|| format!("ask Kafka for topic {topic}"))?;
            for found in metadata.topics() {
                let error = found.error().map(RDKafkaErrorCode::from);
                if error == Some(RDKafkaErrorCode::TopicAuthorizationFailed) {
                    return Err(self.denied(topic));
                }
                partitions.extend(partitions_of(found));
            }
        }
        self.add(partitions, since)
    }

    fn add(&mut self, partitions: Vec<(String, i32)>, since: i64) -> anyhow::Result<()> {
        if partitions.is_empty() {
            return Ok(());
        }
        // The ends first: a record that arrives between the two requests is then read in either case.
        let ends = self.offsets(&partitions, Offset::End)?;
        let starts = self.offsets(&partitions, Offset::Offset(since))?;
        for (place, end) in ends {
            let next = starts.get(&place).map_or(end, |start| end.min(*start));
            let cursor = Cursor {
                next,
                passed: next,
                covered: end,
            };
            let (topic, partition) = place;
            let of_topic = self.cursors.entry(topic).or_default();
            of_topic.insert(partition, cursor);
        }
        self.assign()
    }

    fn offsets(&self, partitions: &[(String, i32)], at: Offset) -> anyhow::Result<Offsets> {
        let places = || partitions.iter().map(|place| (place.0.as_str(), place.1));
        let found = twice(|| offsets(&self.client, places(), at, TIMEOUT));
        found.context("ask Kafka for the offsets of the topics")
    }

    fn assign(&self) -> anyhow::Result<()> {
        let mut list = TopicPartitionList::new();
        for (topic, cursors) in &self.cursors {
            for (partition, cursor) in cursors {
                list.add_partition_offset(topic, *partition, Offset::Offset(cursor.next))?;
            }
        }
        self.client.assign(&list).context("read the topics")
    }

    /// Goes back to the first record that may belong to an event which was not read yet.
    pub fn rewind(&mut self) -> anyhow::Result<()> {
        for cursor in self.cursors.values_mut().flat_map(BTreeMap::values_mut) {
            cursor.next = cursor.passed;
        }
        self.assign()
    }

    /// The record has no event. `true`: it is not from before the first event that was read.
    pub fn pass(&mut self, found: &Found) -> bool {
        self.cursor(&found.record).is_some_and(|cursor| {
            cursor.passed = found.offset + 1;
            found.offset >= cursor.covered
        })
    }

    /// The record has an event.
    pub fn matched(&mut self, found: &Found) {
        if let Some(cursor) = self.cursor(&found.record) {
            cursor.passed = found.offset + 1;
            cursor.covered = cursor.covered.min(found.offset);
        }
    }

    fn cursor(&mut self, record: &Record) -> Option<&mut Cursor> {
        let of_topic = self.cursors.get_mut(&record.topic)?;
        of_topic.get_mut(&record.partition?)
    }

    /// The next records.
    pub fn poll(&mut self) -> anyhow::Result<Vec<Found>> {
        let (batch, is_denied) = self.batch();
        if is_denied {
            let topics: Vec<_> = self.cursors.keys().map(String::as_str).collect();
            return Err(self.denied(&topics.join(" or ")));
        }
        Ok(batch)
    }

    /// `true`: a topic may not be read.
    fn batch(&mut self) -> (Vec<Found>, bool) {
        let (mut batch, mut bytes, mut is_denied) = (Vec::new(), 0, false);
        let started = Instant::now();
        while bytes < BATCH_BYTES
            && let Some(left) = BATCH_TIME.checked_sub(started.elapsed())
        {
            let polled = self.client.poll(left);
            match polled.map(|result| result.map(|message| found(&message))) {
                Some(Ok(found)) => {
                    bytes += found.record.bytes();
                    batch.push(found);
                }
                Some(Err(KafkaError::MessageConsumption(
                    RDKafkaErrorCode::TopicAuthorizationFailed,
                ))) => is_denied = true,
                // The client library tries again; `has_reached` notices if that does not help.
                Some(Err(error)) => debug!(%error, "cannot read a topic"),
                None => {}
            }
        }
        for found in &batch {
            if let Some(cursor) = self.cursor(&found.record) {
                cursor.next = found.offset + 1;
            }
        }
        (batch, is_denied)
    }

    fn denied(&self, topic: &str) -> anyhow::Error {
        anyhow!(
            "this login may not read topic {topic}: allow it with `{}`",
            self.allow
        )
    }

    pub fn checkpoint(&self) -> anyhow::Result<Checkpoint> {
        let mut partitions = Vec::new();
        for (topic, cursors) in &self.cursors {
            partitions.extend(cursors.keys().map(|partition| (topic.clone(), *partition)));
        }
        Ok(Checkpoint {
            ends: self.offsets(&partitions, Offset::End)?,
            left: (i64::MAX, Instant::now()),
        })
    }

    /// All records before the checkpoint have been returned.
    pub fn has_reached(&self, checkpoint: &mut Checkpoint) -> anyhow::Result<bool> {
        // Only the client's own position passes the markers of Kafka's transactions.
        let positions = offsets_in(&self.client.position()?);
        let mut left = 0;
        for (place, end) in &checkpoint.ends {
            let cursor = self.cursors.get(&place.0).and_then(|all| all.get(&place.1));
            let next = cursor.map(|cursor| cursor.next);
            let position = next.max(positions.get(place).copied());
            left += (end - position.unwrap_or(*end)).max(0);
        }
        if left < checkpoint.left.0 {
            checkpoint.left = (left, Instant::now());
        }
        ensure!(
            checkpoint.left.1.elapsed() < PATIENCE,
            "Kafka sent no records for {} s, although the topics have {left} more: `walpost check` tells whether the brokers can be used",
            PATIENCE.as_secs()
        );
        Ok(left == 0)
    }

    /// The other topics of the cluster that have a wanted record from this timestamp on. Of a large cluster, those are read
    /// whose names are most like `like`.
    pub fn search(
        &self,
        like: &str,
        since: i64,
        is_wanted: impl Fn(&Record) -> bool,
    ) -> anyhow::Result<Vec<String>> {
        let metadata = self.client.fetch_metadata(None, TIMEOUT)?;
        let mut others: Vec<_> = metadata.topics().iter().collect();
        others.retain(|topic| {
            let has_leaders = topic.partitions().iter().all(|one| one.leader() >= 0);
            has_leaders && !topic.name().starts_with("__") && !self.has(topic.name())
        });
        others.sort_by_cached_key(|topic| strsim::levenshtein(like, topic.name()));
        let partitions = others.into_iter().flat_map(partitions_of);
        let mut reader = Topics::new(self.factory.clone(), self.partitioner, String::new())?;
        let partitions = partitions.take(SEARCH_PARTITIONS).collect();
        let found = reader.read_once(partitions, since, is_wanted);
        tokio::spawn(reader.close());
        found
    }

    fn read_once(
        &mut self,
        partitions: Vec<(String, i32)>,
        since: i64,
        is_wanted: impl Fn(&Record) -> bool,
    ) -> anyhow::Result<Vec<String>> {
        self.add(partitions, since)?;
        let (mut checkpoint, started) = (self.checkpoint()?, Instant::now());
        let mut topics = BTreeSet::new();
        while started.elapsed() < SEARCH_TIME && !self.has_reached(&mut checkpoint)? {
            let records = self.batch().0.into_iter().map(|found| found.record);
            topics.extend(records.filter(&is_wanted).map(|record| record.topic));
        }
        Ok(topics.into_iter().collect())
    }
}

/// A broker that restarts must not end an hour of comparing.
fn twice<T>(request: impl Fn() -> KafkaResult<T>) -> KafkaResult<T> {
    request().or_else(|error| {
        debug!(%error, "asking Kafka again");
        std::thread::sleep(Duration::from_secs(1));
        request()
    })
}

fn partitions_of(topic: &MetadataTopic) -> impl Iterator<Item = (String, i32)> {
    let partitions = topic.partitions().iter();
    partitions.map(|partition| (topic.name().to_owned(), partition.id()))
}

fn found(message: &BorrowedMessage<'_>) -> Found {
    let headers = headers_of(message).map(|(name, value)| (name.into(), value.map(Vec::from)));
    Found {
        offset: message.offset(),
        record: Record {
            topic: message.topic().to_owned(),
            partition: Some(message.partition()),
            key: message.key().map(<[u8]>::to_vec),
            value: message.payload().map(<[u8]>::to_vec),
            headers: headers.collect(),
            timestamp: message.timestamp().to_millis(),
        },
    }
}
