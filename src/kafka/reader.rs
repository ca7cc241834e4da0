//! What all readers of topics share: their client, offsets, and the view of a record. Calls block.

use std::{
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use rdkafka::{
    ClientContext, Message as _, Offset, TopicPartitionList,
    config::RDKafkaLogLevel,
    consumer::{BaseConsumer, Consumer, ConsumerContext},
    error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code},
    message::{BorrowedMessage, Headers as _},
    topic_partition_list::TopicPartitionListElem,
};
use tracing::debug;

use super::{
    errors::{check_properties, is_brokers_answer},
    factory::{Client, Factory},
    list_offsets::{Isolation, list_offsets},
    log_line::LogLine,
    settings,
};
use crate::{
    config::{
        Config, Kafka,
        kafka::{PARTITIONER, consumer_settings, producer_settings, read_property_files},
    },
    core::sink::kafka::partitioner::Partitioner,
};

pub type Reader = Client<BaseConsumer<LastFailure>>;

/// By topic and partition.
pub type Offsets = BTreeMap<(String, i32), i64>;

/// Each partition's own result, by topic and partition. `None` means that it has no record from that timestamp on.
pub type OffsetResults<'a> = BTreeMap<(&'a str, i32), KafkaResult<Option<i64>>>;

/// Returns the factory of readers that log in as the publisher does, and the publisher's partitioner.
pub fn configure(
    config: &Config,
    client_id: &str,
    tuning: &[(&str, &str)],
) -> anyhow::Result<(Factory, Partitioner)> {
    let mut properties = producer_settings(&config.kafka)?;
    properties.extend(read_property_files(&config.kafka)?);
    let partitioner = properties.iter().find(|(name, _)| name == "partitioner");
    let partitioner = Partitioner::named(partitioner.map_or(PARTITIONER, |(_, value)| value));
    let mut settings = settings::reader(&config.kafka.brokers, &properties, client_id);
    for (name, value) in tuning {
        settings.set(*name, *value);
    }
    check_properties(&settings)?;
    Ok((Factory::new(settings, &config.kafka), partitioner))
}

/// Returns the factory of a consumer's clients. Each call reads the credential files again.
pub fn configure_member(kafka: &Kafka, group: &str) -> anyhow::Result<Factory> {
    let mut properties = consumer_settings(kafka)?;
    properties.extend(read_property_files(kafka)?);
    let mut settings = settings::member(&kafka.brokers, &properties, group);
    // The group learns of added partitions only by this, and the default is five minutes.
    let refresh = "topic.metadata.refresh.interval.ms";
    if settings.get(refresh).is_none() {
        settings.set(refresh, "30000");
    }
    check_properties(&settings)?;
    Ok(Factory::new(settings, kafka))
}

/// Like [`offset_results`], for a caller that needs all partitions. One without such a record has no entry.
pub fn offsets<'a, C: ConsumerContext>(
    client: &impl Consumer<C>,
    partitions: impl Iterator<Item = (&'a str, i32)>,
    at: Offset,
    timeout: Duration,
) -> KafkaResult<Offsets> {
    let mut offsets = Offsets::new();
    for ((topic, partition), result) in offset_results(client, partitions, at, timeout)? {
        offsets.extend(result?.map(|offset| ((topic.to_owned(), partition), offset)));
    }
    Ok(offsets)
}

/// Returns each partition's first offset at or after `at`, which is an end or a timestamp. The outer error means that a
/// leader has not answered.
///
/// librdkafka's plain call discards all results if a broker refuses one partition. The administrative request does not,
/// but it floods a leader that is down with connections. So it follows only such a refusal.
pub fn offset_results<'a, C: ConsumerContext>(
    client: &impl Consumer<C>,
    partitions: impl Iterator<Item = (&'a str, i32)>,
    at: Offset,
    timeout: Duration,
) -> KafkaResult<OffsetResults<'a>> {
    let (began, partitions) = (Instant::now(), Vec::from_iter(partitions));
    if partitions.is_empty() {
        return Ok(OffsetResults::new());
    }
    let mut list = TopicPartitionList::with_capacity(partitions.len());
    for (topic, partition) in &partitions {
        list.add_partition_offset(topic, *partition, at)?;
    }
    let results: Vec<_> = match client.offsets_for_times(list, timeout) {
        Ok(found) => {
            let result = |one: &TopicPartitionListElem<'_>| {
                one.error().map(|()| match one.offset() {
                    Offset::Offset(offset) => Some(offset),
                    _ => None,
                })
            };
            found.elements().iter().map(result).collect()
        }
        Err(error) if is_brokers_answer(&error) => {
            let (client, left) = (client.client(), timeout.saturating_sub(began.elapsed()));
            let listed = list_offsets(client, &partitions, at, Isolation::of(client), left);
            let results = listed.into_iter().map(|result| match result {
                Ok(found) => Ok(found.map(|it| it.offset)),
                Err(code) => Err(KafkaError::OffsetFetch(code)),
            });
            results.collect()
        }
        Err(error) => return Err(error),
    };
    Ok(partitions.into_iter().zip(results).collect())
}

pub fn offsets_in(list: &TopicPartitionList) -> Offsets {
    let known = list.elements().into_iter().filter_map(|one| {
        let Offset::Offset(offset) = one.offset() else {
            return None;
        };
        Some(((one.topic().to_owned(), one.partition()), offset))
    });
    known.collect()
}

/// Passes on at most `most` records, from `starts` to the ends of their partitions or until `deadline`. Returns whether the
/// login may read all of these topics.
pub fn read_sample(
    client: &BaseConsumer<LastFailure>,
    starts: &TopicPartitionList,
    mut most: usize,
    deadline: Instant,
    mut on_record: impl FnMut(Record<'_>),
) -> KafkaResult<bool> {
    client.assign(starts)?;
    // The end of a partition does not name its topic.
    let mut open: Vec<_> = starts.elements().iter().map(|it| it.partition()).collect();
    let mut denied = 0;
    while open.len() > denied && most > 0 && Instant::now() < deadline {
        match client.poll(Duration::from_millis(50)) {
            Some(Ok(message)) => {
                most -= 1;
                on_record(Record(message));
            }
            Some(Err(KafkaError::PartitionEOF(ended))) => {
                if let Some(at) = open.iter().position(|partition| *partition == ended) {
                    open.swap_remove(at);
                }
            }
            Some(Err(error))
                if error.rdkafka_error_code() == Some(Code::TopicAuthorizationFailed) =>
            {
                denied += 1
            }
            // The client tries again by itself.
            Some(Err(_)) | None => {}
        }
    }
    // Further requests of this client would wait behind its idle fetches.
    client.unassign()?;
    Ok(denied == 0)
}

/// Leaves out a header whose name is not UTF-8, at which the client library's wrapper panics.
pub fn headers_of<'a>(
    message: &'a BorrowedMessage<'_>,
) -> impl Iterator<Item = (&'a str, Option<&'a [u8]>)> {
    let headers = message.headers().into_iter().flat_map(|all| {
        let get = move |at| catch_unwind(AssertUnwindSafe(|| all.try_get(at))).ok()?;
        (0..all.count()).filter_map(get)
    });
    headers.map(|header| (header.key, header.value))
}

pub struct Record<'a>(pub(super) BorrowedMessage<'a>);

impl Record<'_> {
    pub fn topic(&self) -> &str {
        self.0.topic()
    }

    pub fn partition(&self) -> i32 {
        self.0.partition()
    }

    pub fn offset(&self) -> i64 {
        self.0.offset()
    }

    /// In milliseconds since 1970.
    pub fn timestamp(&self) -> i64 {
        self.0.timestamp().to_millis().unwrap_or_default()
    }

    pub fn key(&self) -> Option<&[u8]> {
        self.0.key()
    }

    pub fn value(&self) -> Option<&[u8]> {
        self.0.payload()
    }

    pub fn headers(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        headers_of(&self.0).map(|(name, value)| (name.as_bytes(), value))
    }

    pub fn header(&self, name: &str) -> Option<&[u8]> {
        self.headers().find(|one| one.0 == name.as_bytes())?.1
    }
}

/// Why a connection to a broker last failed. The client library says that only in its log.
#[derive(Default)]
pub struct LastFailure(Mutex<Option<String>>);

impl LastFailure {
    pub fn get(&self) -> Option<String> {
        let last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        last.clone()
    }

    pub fn set(&self, failure: Option<String>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = failure;
    }

    /// Adds the cause to an error of a client that is not polled otherwise. Blocks briefly.
    pub fn explain(client: &BaseConsumer<Self>, error: KafkaError) -> anyhow::Error {
        // A connection's failure may be old, or that of another broker.
        if is_brokers_answer(&error) {
            return error.into();
        }
        let end = Instant::now() + Duration::from_millis(200);
        while Instant::now() < end {
            client.poll(Duration::from_millis(20));
        }
        match client.context().get() {
            Some(cause) => anyhow::anyhow!("{error}: {cause}"),
            None => error.into(),
        }
    }
}

impl ClientContext for LastFailure {
    fn log(&self, _: RDKafkaLogLevel, facility: &str, message: &str) {
        debug!(facility, "{message}");
        if let LogLine::Failure(text) = LogLine::of(facility, message) {
            // With its times each repetition would be news to the log.
            self.set(text.split(" (after ").next().map(str::to_owned));
        }
    }

    fn error(&self, error: KafkaError, reason: &str) {
        debug!(%error, "{reason}");
    }

    fn stats_raw(&self, _: &[u8]) {}
}

impl ConsumerContext for LastFailure {}
