//! Reads a connector's records for `walpost shadow`. It joins no group, commits no offset and creates no topic. Its calls block.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use anyhow::ensure;
use tokio_util::sync::CancellationToken;

use crate::{
    config::Config,
    kafka::{
        Polled, Scan,
        reader::{self, Offsets},
    },
};

/// For all attempts of a request. A broker that restarts must not end an hour of comparing.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A batch ends after this time, or at this size. The WAL is not read meanwhile, and pauses of 200 ms would look
/// like a stalled sender to its socket.
const BATCH_TIME: Duration = Duration::from_millis(100);
const BATCH_BYTES: usize = 8 << 20;

/// Brokers that send none of the records that they have for so long are given up.
const PATIENCE: Duration = Duration::from_secs(60);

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
    scan: Scan,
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
        // A signal ends the comparison with a report, so it must not fail a request.
        let stop = CancellationToken::new();
        Ok(Topics {
            scan: Scan::with_tuning(config, "walpost-shadow", &tuning, TIMEOUT, stop)?,
            cursors: BTreeMap::new(),
        })
    }

    /// Fails at once where the brokers cannot be used, and not at the first event.
    pub fn reach(&mut self) -> anyhow::Result<()> {
        self.scan.topics().map(drop)
    }

    pub fn has(&self, topic: &str) -> bool {
        self.cursors.contains_key(topic)
    }

    /// Where the publisher would send a record that has no partition of its own; `None`: anywhere.
    pub fn partition_of(&self, record: &Record) -> Option<i32> {
        let count = self.cursors.get(&record.topic)?.len();
        let partition = self
            .scan
            .partitioner()
            .partition(record.key.as_deref(), count)?;
        i32::try_from(partition).ok()
    }

    /// Also reads those of these topics that exist, from this timestamp on.
    pub fn watch(&mut self, topics: &[String], since: i64) -> anyhow::Result<()> {
        let new = topics.iter().filter(|topic| !self.has(topic));
        let new: Vec<_> = new.map(String::as_str).collect();
        // The ends first: a record that arrives between the two requests is then read in either case.
        let mut existing = Vec::new();
        for (topic, extents) in new.iter().zip(self.scan.extents_of_all(&new)?) {
            existing.extend(Some((*topic, extents?)).filter(|(_, it)| !it.is_empty()));
        }
        if existing.is_empty() {
            return Ok(());
        }
        let later = self.scan.since_in_all(&existing, since)?;
        for ((topic, _), ranges) in existing.into_iter().zip(later) {
            let cursors = ranges?.into_iter().map(|(partition, range)| {
                let cursor = Cursor {
                    next: range.start,
                    passed: range.start,
                    covered: range.end,
                };
                (partition, cursor)
            });
            self.cursors.insert(topic.to_owned(), cursors.collect());
        }
        self.assign()
    }

    fn assign(&mut self) -> anyhow::Result<()> {
        let starts = self.cursors.iter().flat_map(|(topic, cursors)| {
            let cursors = cursors.iter();
            cursors.map(|(partition, cursor)| (topic.as_str(), *partition, cursor.next))
        });
        self.scan.reader().assign(starts, TIMEOUT)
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
        let (mut batch, mut bytes, mut is_denied) = (Vec::new(), 0, false);
        let started = Instant::now();
        while bytes < BATCH_BYTES
            && let Some(left) = BATCH_TIME.checked_sub(started.elapsed())
        {
            match self.scan.reader().poll(left) {
                Polled::Record(record) => {
                    let found = found(&record);
                    bytes += found.record.bytes();
                    batch.push(found);
                }
                Polled::Denied => is_denied = true,
                // `has_reached` notices if records stay away.
                Polled::End(_) | Polled::Nothing => {}
            }
        }
        if is_denied {
            let topics: Vec<_> = self.cursors.keys().map(String::as_str).collect();
            return Err(self.scan.denial(&topics));
        }
        for found in &batch {
            if let Some(cursor) = self.cursor(&found.record) {
                cursor.next = found.offset + 1;
            }
        }
        Ok(batch)
    }

    pub fn checkpoint(&mut self) -> anyhow::Result<Checkpoint> {
        let topics: Vec<_> = self.cursors.keys().map(String::as_str).collect();
        let mut ends = Offsets::new();
        for (topic, extents) in topics.iter().zip(self.scan.extents_of_all(&topics)?) {
            for (partition, extent) in extents? {
                ends.insert(((*topic).to_owned(), partition), extent.end);
            }
        }
        Ok(Checkpoint {
            ends,
            left: (i64::MAX, Instant::now()),
        })
    }

    /// All records before the checkpoint have been returned.
    pub fn has_reached(&mut self, checkpoint: &mut Checkpoint) -> anyhow::Result<bool> {
        let positions = self.scan.reader().positions()?;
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
}

fn found(record: &reader::Record<'_>) -> Found {
    let headers = record.headers();
    let headers = headers.map(|(name, value)| (name.into(), value.map(Vec::from)));
    Found {
        offset: record.offset(),
        record: Record {
            topic: record.topic().to_owned(),
            partition: Some(record.partition()),
            key: record.key().map(<[u8]>::to_vec),
            value: record.value().map(<[u8]>::to_vec),
            headers: headers.collect(),
            timestamp: Some(record.timestamp()),
        },
    }
}
