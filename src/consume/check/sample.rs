//! The part of `walpost check` that reads the last records of a consumer's topic, and the oldest ones if the
//! consumer will begin with them. It shows whether they may be read, whether they have an id where
//! `consumer.event_id` says, and whether they need decoding.

mod shared_ids;
mod wrapping;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use tokio::runtime::Handle;

use self::shared_ids::SampledEvent;
pub use self::wrapping::Wrapping;
use super::failures::{self, Failure};
use crate::{
    base::{
        finding::Findings,
        fix::{Fix, FixId},
    },
    codec::schema_id,
    config::{Config, consumer::From},
    consume::{
        consumer::{Consumer, TableMode, Target},
        core::{
            ConsumerRecord,
            start::{PartitionRange, StoredPositions, TopicFacts},
        },
        event::NO_VERSION,
        source::kafka::copy_record,
    },
    core::receipt::is_receipt,
    kafka::{Next, Ranges, Scan, Tools, reader::Record},
};

/// The sample has this many records from each end of up to [`PARTITIONS`] partitions, as far as they come in time.
const RECORDS: i64 = 20;
const PARTITIONS: usize = 5;

/// A read may take this long, which includes connecting, and so much longer for each topic.
const READ_WITHIN: Duration = Duration::from_secs(10);
const TIME_PER_TOPIC: Duration = Duration::from_secs(1);

/// Names of headers in a message, at most.
const MOST_NAMED: usize = 10;

/// Where one record could have its id: the names of its headers whose values are text, which an id must be. If
/// `consumer.event_id` is a path into the value and finds an id, that path is in the set too.
type IdCandidates = BTreeSet<String>;

/// What the checks need of the sampled records. Only a table's checks keep their values.
#[derive(Default)]
pub struct Sample {
    /// One for each record. The last records come first.
    candidates: Vec<IdCandidates>,
    /// The number of the last records. The others are the oldest ones.
    newest: usize,
    /// The number of records in Confluent's wire format.
    encoded: usize,
    /// One for each record whose JSON is wrapped.
    wrappings: Vec<Wrapping>,
    events: Vec<SampledEvent>,
    /// The parsed and decoded records, if the handler is a table. Otherwise only the tombstones.
    records: Vec<ConsumerRecord>,
    /// For each partition, the first offset that the consumer has yet to apply.
    starts: BTreeMap<i32, i64>,
    /// Some records did not arrive in time.
    is_late: bool,
    is_registry_down: bool,
}

impl Sample {
    pub fn records(&self) -> &[ConsumerRecord] {
        &self.records
    }

    pub fn is_pending(&self, record: &ConsumerRecord) -> bool {
        Some(&record.offset) >= self.starts.get(&record.partition)
    }

    /// Blocks if the record needs a schema.
    fn add(&mut self, consumer: &Consumer, record: &Record<'_>) {
        let parser = &consumer.parser;
        let event_id = &parser.event_id;
        let decoder = parser.decoder.as_ref().filter(|_| !self.is_registry_down);
        // A topic that a pattern has found may hold a publisher's receipts. They have no event id, and the consumer
        // skips them.
        if consumer.skips_copies && record.value().is_some_and(is_receipt) {
            return;
        }
        let mut names = headers(record);
        let decoded = decoder.map(|it| Handle::current().block_on(it.value(record.value())));
        let json = match decoded.transpose() {
            // `None`: there is no decoder, the value is not encoded, or it cannot be decoded.
            Ok(json) => json.flatten().and_then(Result::ok),
            // The schema registry is down, which another check reports. The record is left out.
            Err(_) if event_id.is_in_payload() => return,
            // An id in a header can be checked without the registry.
            Err(_) => {
                self.is_registry_down = true;
                None
            }
        };
        let value = json.as_deref().or(record.value());
        let found = value.and_then(|value| event_id.in_payload(value));
        names.extend(found.map(|_| event_id.name().to_owned()));
        self.candidates.push(names);
        self.wrappings.extend(value.and_then(Wrapping::of));
        self.events.extend(SampledEvent::new(parser, record, value));
        // While the registry is down, an encoded value would seem to be no JSON.
        if value.is_none() || matches!(consumer.target, Target::Table(_)) && !self.is_registry_down
        {
            let value = value.map(Vec::from);
            let mut event = parser.parse_kafka_record(ConsumerRecord {
                value,
                ..copy_record(record)
            });
            // The key may be encoded too.
            if !parser.is_encoded(&event)
                || !self.is_registry_down
                    && Handle::current()
                        .block_on(parser.decode(&mut event))
                        .is_ok()
            {
                self.records.push(event);
            }
        }
        self.encoded += usize::from(record.value().and_then(schema_id).is_some());
    }
}

/// The offsets from which a consumer's sample is taken.
pub struct SamplePlan<'a> {
    consumer: &'a Consumer,
    newest: Ranges,
    /// The offsets before those, in the partitions that the consumer will read from their beginnings.
    older: Ranges,
    starts: BTreeMap<i32, i64>,
}

impl<'a> SamplePlan<'a> {
    /// `positions` are those that the consumer has stored.
    pub fn new(consumer: &'a Consumer, topic: &TopicFacts, positions: &StoredPositions) -> Self {
        let mut partitions: Vec<PartitionRange> = topic.partitions.clone();
        partitions.sort_by_key(|range| Reverse(range.end - range.beginning));
        let (mut newest, mut older) = (Ranges::new(), Ranges::new());
        let mut starts = BTreeMap::new();
        for range in partitions.iter().take(PARTITIONS) {
            let first = range.beginning.max(range.end - RECORDS);
            newest.insert(range.partition, first..range.end);
            let stored = positions.get(&range.partition);
            let is_new_at_end = consumer.from == From::Latest && positions.is_empty();
            let unstarted = if is_new_at_end {
                range.end
            } else {
                range.beginning
            };
            starts.insert(range.partition, stored.map_or(unstarted, |it| it.position));
            if consumer.from == From::Earliest
                && stored.is_none_or(|it| it.position <= range.beginning)
            {
                older.insert(range.partition, range.beginning..first);
            }
        }
        SamplePlan {
            consumer,
            newest,
            older,
            starts,
        }
    }
}

/// Returns the samples by their consumers' names, and leaves out those whose topics are denied. Blocks.
pub fn read(
    scan: &mut Scan,
    mut plans: Vec<SamplePlan<'_>>,
) -> anyhow::Result<BTreeMap<String, Sample>> {
    let mut all = BTreeMap::new();
    while !plans.is_empty() {
        // One read has each topic only once.
        let mut topics = BTreeSet::new();
        let is_first = |plan: &mut SamplePlan<'_>| topics.insert(plan.consumer.topic.clone());
        let some = Vec::from_iter(plans.extract_if(.., is_first));
        let mut samples = Vec::from_iter(some.iter().map(|plan| Sample {
            starts: plan.starts.clone(),
            ..Sample::default()
        }));
        let newest = read_first(scan, &some, |plan| plan.newest.clone(), &mut samples)?;
        for sample in &mut samples {
            sample.newest = sample.candidates.len();
        }
        read_first(scan, &some, |plan| plan.older.clone(), &mut samples)?;
        for ((plan, sample), may_read) in some.iter().zip(samples).zip(newest) {
            if may_read {
                all.insert(plan.consumer.name.clone(), sample);
            }
        }
    }
    Ok(all)
}

/// Adds the first records of each range to its plan's sample. Returns for each plan whether its topic may be read.
fn read_first(
    scan: &mut Scan,
    plans: &[SamplePlan<'_>],
    ranges: impl Fn(&SamplePlan<'_>) -> Ranges,
    samples: &mut [Sample],
) -> anyhow::Result<Vec<bool>> {
    let topics = plans
        .iter()
        .map(|plan| (plan.consumer.topic.as_str(), ranges(plan)));
    let topics = Vec::from_iter(topics);
    let deadline = Instant::now() + READ_WITHIN + TIME_PER_TOPIC * u32::try_from(plans.len())?;
    let mut counts = BTreeMap::<_, i64>::new();
    let results = scan.read_all(&topics, Some(deadline), |index, record| {
        samples[index].add(plans[index].consumer, record);
        let count = counts.entry((index, record.partition())).or_default();
        *count += 1;
        if *count < RECORDS {
            Next::Record
        } else {
            Next::OtherPartitions
        }
    })?;
    for (index, ((_, ranges), result)) in topics.iter().zip(&results).enumerate() {
        let lacks_records = |(partition, range): (&i32, &std::ops::Range<i64>)| {
            counts
                .get(&(index, *partition))
                .copied()
                .unwrap_or_default()
                < RECORDS.min(range.end - range.start)
        };
        // An offset need not have a record, so only the deadline shows that one is late.
        samples[index].is_late |= Instant::now() >= deadline
            && result.as_ref().is_ok_and(|it| !it.is_complete)
            && ranges.iter().any(lacks_records);
    }
    // The deadline comes before a scan gives up a silent topic, so only a denial is an error.
    Ok(results.iter().map(Result::is_ok).collect())
}

/// Without a `sample`, reading is denied.
pub fn check(
    config: &Config,
    consumer: &Consumer,
    sample: Option<&Sample>,
    findings: &mut Findings,
) {
    let Consumer { name, topic, .. } = consumer;
    match sample {
        Some(
            sample @ Sample {
                candidates,
                newest,
                encoded,
                wrappings,
                events,
                ..
            },
        ) => {
            if sample.is_late {
                let message = format!(
                    "consumer {name}: only {} records of the sample of topic {topic} arrived in time, so the others were not checked",
                    candidates.len()
                );
                findings.warn(
                    "consumer.sample",
                    name,
                    message,
                    "run `walpost check` again, if possible nearer to the brokers",
                );
            }
            if consumer.parser.needs_id() {
                check_ids(consumer, candidates, *newest, findings);
            } else if !candidates.is_empty() {
                let message = format!(
                    "consumer {name}: {} records were sampled, and its table needs no event id",
                    candidates.len()
                );
                findings.pass("consumer.event_id", name, message);
            }
            match &consumer.target {
                // It compares versions instead of ids.
                Target::Table(table) if table.mode == TableMode::State => {}
                Target::Table(_) => shared_ids::check(consumer, events, findings),
                Target::Function(_) | Target::Service => {
                    shared_ids::check(consumer, events, findings);
                    check_tombstones(name, sample, findings);
                }
            }
            // A function gets the value as `jsonb`. An HTTP service gets the bytes, and may decode them itself.
            let needs_json = matches!(consumer.target, Target::Function(_));
            if needs_json {
                wrapping::check(name, wrappings, candidates.len(), findings);
            }
            if *encoded > 0 && needs_json && consumer.parser.decoder.is_none() {
                let message = format!(
                    "consumer {name}: {encoded} of {} sampled records look like Confluent's wire format, and such records become dead letters",
                    candidates.len()
                );
                let fix = "add `[registry]`, and do not set `decode = \"none\"`; see `walpost docs schemas`";
                findings.warn("consumer.decode", name, message, fix);
            }
        }
        None => {
            let message =
                format!("consumer {name}: Kafka denies this login the right Read on topic {topic}");
            // `Tools` writes commands for Kafka's own tools. Only those that create a topic use this count.
            let broker_count = 0;
            let tools = Tools::new(&config.kafka, broker_count);
            // Without a configured user the command has a placeholder, and cannot be run as it is.
            let fix = Fix::steps(FixId::AllowReading)
                .command(tools.allow_reading(topic))
                .runnable_if(tools.names_user());
            findings.fail("consumer.read", name, message, fix);
        }
    }
}

fn check_tombstones(name: &str, sample: &Sample, findings: &mut Findings) {
    let failed = sample.records.iter().filter_map(|record| {
        let fault = record.fault.clone().filter(|it| it.code == NO_VERSION)?;
        let excuse = (!sample.is_pending(record)).then_some(failures::IS_PAST);
        Some(Failure {
            record,
            fault,
            excuse,
        })
    });
    failures::report(
        name,
        &Vec::from_iter(failed),
        sample.candidates.len(),
        findings,
    );
}

fn headers(record: &Record<'_>) -> IdCandidates {
    let texts = record.headers().filter_map(|(name, value)| {
        let text = std::str::from_utf8(value?).ok()?;
        let is_text = !text.is_empty() && !text.contains('\0');
        is_text.then(|| String::from_utf8_lossy(name).into())
    });
    texts.collect()
}

/// The records of `sample` after the `newest` are the oldest ones.
fn check_ids(consumer: &Consumer, sample: &[IdCandidates], newest: usize, findings: &mut Findings) {
    let (id, name, attribute) = (
        "consumer.event_id",
        &consumer.name,
        &consumer.parser.event_id,
    );
    let lacking = sample.iter().filter(|one| !one.contains(attribute.name()));
    let lacking: Vec<_> = lacking.collect();
    let (count, all) = (lacking.len(), sample.len());
    if count == 0 {
        if all > 0 {
            let message = format!("consumer {name}: all {all} sampled records have {attribute}");
            findings.pass(id, name, message);
        }
        return;
    }
    let names: BTreeSet<_> = lacking.iter().copied().flatten().collect();
    let names: Vec<_> = names.into_iter().take(MOST_NAMED).cloned().collect();
    let has = if names.is_empty() {
        "no header with text".to_owned()
    } else {
        format!("the headers {}", names.join(", "))
    };
    let oldest = &sample[newest..];
    let begins_without_ids =
        !oldest.is_empty() && oldest.iter().all(|one| !one.contains(attribute.name()));
    let message = format!(
        "consumer {name}: {count} of {all} sampled records have no id in {attribute}, and such records become dead letters; they have {has}"
    );
    // Another header is proposed only if all records have it. A running consumer has stored the ids of the configured one.
    let mut fix = match likely_id(&Vec::from_iter(sample)) {
        Some(other) if count < all => format!("all of them have header {other}: set `event_id = {other:?}` in this [[consumer]], if it has the same ids or the consumer is new"),
        Some(other) => format!("set `event_id = {other:?}` in this [[consumer]]"),
        None => "let the producers send a unique id as text in one header, and name it by `event_id` in this [[consumer]]; for an id in the JSON value, write a path such as `event_id = \"payload->id\"`".to_owned(),
    };
    if begins_without_ids && count < all {
        fix += "; the topic begins with such records, so `from = \"latest\"` would leave them out, with all others up to now";
    }
    // With `from = "latest"` the sampled records may never be read, so that is only a warning.
    if begins_without_ids || count == all && consumer.from == From::Earliest {
        findings.fail(id, name, message, &fix);
    } else {
        findings.warn(id, name, message, &fix);
    }
}

/// Returns a header that all these records have, and whose name is usual for an event's id. Different
/// events share an `aggregate_id` or a `correlation_id`, and would be skipped as duplicates.
fn likely_id<'a>(records: &[&'a IdCandidates]) -> Option<&'a String> {
    let is_usual = |name: &str| {
        let name = name.to_lowercase().replace(['_', '-', '.'], "");
        // Debezium's and CloudEvents'.
        ["id", "ceid"].contains(&name.as_str())
            || name.ends_with("eventid")
            || name.ends_with("messageid")
    };
    let is_in_all = |name: &str| records.iter().all(|one| one.contains(name));
    let mut names = records.first()?.iter();
    names.find(|name| is_usual(name) && is_in_all(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_header_that_is_called_like_an_events_id_is_proposed() {
        for (names, expected) in [
            (&["aggregate_id", "id"][..], Some("id")),
            (&["ce_id", "ce_type"], Some("ce_id")),
            (&["X-Message-ID"], Some("X-Message-ID")),
            (&["aggregate_id", "correlation_id"], None),
        ] {
            let record = names.iter().map(|name| (*name).into());
            let record: IdCandidates = record.collect();
            assert_eq!(likely_id(&[&record]).map(String::as_str), expected);
        }
    }
}
