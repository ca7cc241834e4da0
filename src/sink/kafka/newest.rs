//! Reads the last few records of topics, without joining a group or committing an offset.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    thread,
    time::{Duration, Instant},
};

use rdkafka::{Offset, TopicPartitionList, error::KafkaResult};
use tokio::{sync::oneshot, time::timeout};
use tracing::debug;

use crate::{
    kafka::{
        Factory,
        reader::{LastFailure, Reader, Record, offset_results, read_sample},
    },
    sink::sample::MAX_BYTES,
};

/// The sample: this many records of each partition, of at most this many partitions in all.
const RECORDS: i64 = 5;
const MAX_PARTITIONS: usize = 128;

/// Reading ends after this with the records that have arrived.
const READ_WITHIN: Duration = Duration::from_secs(4);

/// A record without its value.
#[derive(Debug, Default)]
pub struct Sampled {
    pub partition: i32,
    pub offset: i64,
    pub timestamp: i64,
    pub key: Option<Vec<u8>>,
    /// Without null headers. A value that is too long to keep is empty.
    pub headers: Vec<(String, Vec<u8>)>,
    pub is_tombstone: bool,
}

#[derive(Default)]
pub struct Newest {
    /// By topic, the newest record first.
    pub records: BTreeMap<String, Vec<Sampled>>,
    /// Topics that were written to, and that the login may not read.
    pub denied: BTreeSet<String>,
}

/// `topics`: names and partition counts. Topics that are empty or do not answer are left out.
pub async fn newest(mut factory: Factory, topics: Vec<(String, usize)>) -> Newest {
    let settings = &mut factory.settings;
    settings.set("allow.auto.create.topics", "false");
    // The end of a partition is reported only after a fetch that found nothing.
    settings.set("fetch.wait.max.ms", "10");
    let (send, receive) = oneshot::channel();
    // Closing a client waits for its group's coordinator without a limit, so nothing joins this thread.
    thread::spawn(move || {
        let mut client = None;
        let records = sample(&factory, &topics, &mut client);
        let records = records.inspect_err(|error| debug!(%error, "cannot read the newest records"));
        drop(send.send(records.unwrap_or_default()));
    });
    let records = timeout(READ_WITHIN + Duration::from_secs(1), receive).await;
    records.ok().and_then(Result::ok).unwrap_or_default()
}

/// Leaves its client in `client`, so that the caller can deliver the result before closing it.
fn sample(
    factory: &Factory,
    topics: &[(String, usize)],
    client: &mut Option<Reader>,
) -> KafkaResult<Newest> {
    let deadline = Instant::now() + READ_WITHIN;
    let starts = starts(factory, topics)?;
    if starts.count() == 0 {
        return Ok(Newest::default());
    }
    let client = client.insert(factory.create(LastFailure::default())?);
    let mut newest = Newest::default();
    // A busy partition has more records than were asked for.
    let most = 2 * RECORDS as usize * starts.count();
    let may_read = read_sample(client, &starts, most, deadline, |record| {
        let records = newest.records.entry(record.topic().to_owned()).or_default();
        records.extend(sampled(&record));
    })?;
    if !may_read {
        let topics = starts.elements().into_iter();
        newest.denied = topics.map(|it| it.topic().to_owned()).collect();
        (newest.denied).retain(|topic| !newest.records.contains_key(topic));
    }
    for records in newest.records.values_mut() {
        records.sort_by_key(|record| Reverse((record.timestamp, record.offset)));
    }
    Ok(newest)
}

/// Returns where to begin in each partition that was ever written to.
fn starts(factory: &Factory, topics: &[(String, usize)]) -> KafkaResult<TopicPartitionList> {
    // Without a group the client does not look for a coordinator, and closes at once.
    let mut factory = factory.clone();
    factory.settings.remove("group.id");
    let client: Reader = factory.create(LastFailure::default())?;
    let asked = topics.iter().flat_map(|(topic, partitions)| {
        let share = (MAX_PARTITIONS / topics.len()).max(1);
        let numbers = (0..).take(share.min(*partitions));
        numbers.map(move |partition| (topic.as_str(), partition))
    });
    let mut starts = TopicPartitionList::new();
    for ((topic, partition), end) in offset_results(&*client, asked, Offset::End, READ_WITHIN)? {
        if let Ok(Some(end @ 1..)) = end {
            let start = Offset::Offset((end - RECORDS).max(0));
            starts.add_partition_offset(topic, partition, start)?;
        }
    }
    Ok(starts)
}

fn sampled(message: &Record<'_>) -> Option<Sampled> {
    if message.key().is_some_and(|key| key.len() > MAX_BYTES) {
        return None;
    }
    let headers = message.headers().filter_map(|(name, value)| {
        let value = value?;
        let value = if value.len() <= MAX_BYTES { value } else { &[] };
        Some((String::from_utf8_lossy(name).into(), value.to_vec()))
    });
    Some(Sampled {
        partition: message.partition(),
        offset: message.offset(),
        timestamp: message.timestamp(),
        key: message.key().map(<[u8]>::to_vec),
        headers: headers.collect(),
        is_tombstone: message.value().is_none(),
    })
}
