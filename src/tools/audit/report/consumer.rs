//! The result of a consumer's audit, as `--json` prints it. `docs/operate/find.md` explains the counts.

use std::collections::BTreeMap;

use serde::Serialize;

use super::examples::{Example, Examples, UNDECIDED, name_in_json};
use crate::{
    consume::core::{
        ConsumerRecord,
        effect::{Doubt, Effect, Lack},
    },
    core::record::mapping::WAL_POSITION,
    tools::audit::{
        gather::{address::printable, consumer_topics::ConsumerTopic, window::Window},
        judge::fault::Fault,
    },
};

#[derive(Debug, Serialize)]
pub struct ConsumerReport {
    pub consumer: String,
    pub window: Window,
    #[serde(flatten)]
    pub counts: EventCounts,
    pub topics: Vec<TopicCounts>,
    pub examples: Vec<Example>,
    pub undecided_examples: Vec<Example>,
    pub passes: u64,
    /// Why events are undecided or left out.
    pub notes: Vec<String>,
    /// The first reason for which a topic was not audited to its end, or for which the consumer cannot go on.
    #[serde(skip)]
    pub incomplete: Option<anyhow::Error>,
}

impl ConsumerReport {
    /// Returns the name under which `walpost dead-letters` finds the first open dead letter.
    pub fn consumer_with_letters(&self) -> &str {
        let topic = self.topics.iter().find(|it| it.counts.with_open_letter > 0);
        topic.map_or(&self.consumer, |it| &it.consumer)
    }
}

#[derive(Debug, Serialize)]
pub struct TopicCounts {
    /// `NAME` or `NAME:TOPIC`.
    #[serde(skip)]
    consumer: String,
    pub topic: String,
    #[serde(flatten)]
    pub counts: EventCounts,
}

/// Each event is counted in `events`, and once more by its effect.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct EventCounts {
    pub records: u64,
    pub events: u64,
    pub applied: u64,
    /// `consumer.types` does not list their types.
    pub skipped: u64,
    pub pending: u64,
    pub with_letter: u64,
    /// Those of `with_letter` whose dead letters are not ignored.
    pub with_open_letter: u64,
    pub undecided: u64,
    pub missing: u64,
}

/// What the passes have found so far.
pub struct Tally {
    total: EventCounts,
    topics: Vec<TopicCounts>,
    doubts: BTreeMap<Doubt, u64>,
    examples: Examples,
    passes: u64,
    /// By the index of their topic.
    failures: BTreeMap<usize, anyhow::Error>,
}

impl Tally {
    pub fn new(topics: &[ConsumerTopic], examples: usize) -> Tally {
        let counts = |it: &ConsumerTopic| TopicCounts {
            consumer: it.consumer.name.clone(),
            topic: it.consumer.topic.clone(),
            counts: EventCounts::default(),
        };
        Tally {
            total: EventCounts::default(),
            topics: topics.iter().map(counts).collect(),
            doubts: BTreeMap::new(),
            examples: Examples::new(examples),
            passes: 0,
            failures: BTreeMap::new(),
        }
    }

    /// Each pass reads all records, so only the first one counts them.
    pub fn count_record(&mut self, topic: usize) {
        if self.passes == 0 {
            self.total.records += 1;
            self.topics[topic].counts.records += 1;
        }
    }

    pub fn count(&mut self, topic: usize, effect: Effect) {
        for counts in [&mut self.total, &mut self.topics[topic].counts] {
            counts.events += 1;
            counts.with_open_letter += u64::from(effect == Effect::DeadLetter);
            *match effect {
                Effect::Applied => &mut counts.applied,
                Effect::Unlisted => &mut counts.skipped,
                Effect::Pending => &mut counts.pending,
                Effect::DeadLetter | Effect::Ignored => &mut counts.with_letter,
                Effect::Undecided(_) => &mut counts.undecided,
                Effect::Missing(_) => &mut counts.missing,
            } += 1;
        }
        if let Effect::Undecided(doubt) = effect {
            *self.doubts.entry(doubt).or_default() += 1;
        }
    }

    /// Counts an event whose record is at hand. Returns its description if it is missing.
    pub fn add(
        &mut self,
        topic: usize,
        record: &ConsumerRecord,
        effect: Effect,
    ) -> Option<Example> {
        self.count(topic, effect);
        let describe = |fault, text| Example {
            fault,
            event_id: Some(printable(record.event_id.as_bytes())),
            key: record.key.as_deref().map(printable),
            topic: self.topics[topic].topic.clone(),
            partition: Some(record.partition),
            offset: Some(record.offset),
            position: record
                .header(WAL_POSITION)
                .map(|it| printable(it.as_bytes())),
            text,
        };
        match effect {
            Effect::Missing(lack) => {
                let example = describe(name_in_json(Fault::Lost), what_lacks(lack, record));
                self.examples.add(Fault::Lost, example.clone());
                return Some(example);
            }
            Effect::Undecided(doubt) if self.examples.room_for_undecided() > 0 => {
                self.examples
                    .add_undecided(describe(UNDECIDED, why_undecided(doubt).into()));
            }
            _ => {}
        }
        None
    }

    /// Takes for each topic why it was not read to its end.
    pub fn add_failures(&mut self, failures: Vec<Option<anyhow::Error>>) {
        for (topic, failure) in failures.into_iter().enumerate() {
            if let Some(failure) = failure {
                self.failures.entry(topic).or_insert(failure);
            }
        }
    }

    pub fn end_pass(&mut self) {
        self.passes += 1;
    }

    pub fn into_report(
        self,
        consumer: &str,
        window: Window,
        topics: Vec<ConsumerTopic>,
    ) -> ConsumerReport {
        let doubts = self.doubts.iter();
        let mut notes = Vec::from_iter(doubts.map(|(doubt, count)| {
            format!("{count} undecided: for each, {}", why_undecided(*doubt))
        }));
        let mut failures = Vec::new();
        for topic in topics {
            let name = &topic.consumer.topic;
            if topic.has_lost_start {
                notes.push(format!("Kafka has removed the first records of topic {name}. If any was of this period, its event is not counted"));
            }
            if topic.progress.partitions.is_empty() && topic.obstacle.is_none() {
                notes.push(format!("the consumer has not begun to read topic {name}"));
            }
            failures.extend(topic.obstacle);
        }
        failures.extend(self.failures.into_values());
        notes.extend(failures.iter().map(|it| format!("{it:#}")));
        ConsumerReport {
            consumer: consumer.into(),
            window,
            counts: self.total,
            topics: self.topics,
            undecided_examples: self.examples.undecided().to_vec(),
            examples: self.examples.into_worst_first(),
            passes: self.passes,
            notes,
            incomplete: failures.into_iter().next(),
        }
    }
}

fn what_lacks(lack: Lack, record: &ConsumerRecord) -> String {
    let own = record.row_version().unwrap_or_default();
    match lack {
        Lack::Entry => "the consumer has passed its record, and the inbox lacks its id".into(),
        Lack::Row => "the consumer has passed its record, and the table has no row for it".into(),
        Lack::Version(Some(row)) => {
            format!("it has version {own}, and the table's row has version {row}")
        }
        Lack::Version(None) => format!("it has version {own}, and the table's row has no version"),
        Lack::Deletion => {
            "it is a tombstone, and the table has a row of its key that is no newer".into()
        }
    }
}

fn why_undecided(doubt: Doubt) -> &'static str {
    match doubt {
        Doubt::WithoutPosition => {
            "the consumer's position counts in a former topic, or in a log that was truncated"
        }
        Doubt::BeforeStart => "its record precedes the position at which the consumer has begun",
        Doubt::StartUnknown => "the consumer may have begun after its record",
        Doubt::EntryForgotten => "the inbox may have forgotten its id, which it keeps for `keep`",
        Doubt::TombstoneForgotten => {
            "its key was deleted, and the version of that tombstone is not kept"
        }
        Doubt::SharedId => {
            "the inbox has its id with another key or time, so the consumer may have dropped it as a duplicate"
        }
        Doubt::OtherId => "the inbox has its record under another id than `event_id` names now",
        Doubt::Invalid => {
            "the present configuration or table cannot take its record, which has no dead letter"
        }
        Doubt::OtherScope => "the table takes another aggregate type",
        Doubt::RecordGone => "Kafka has not delivered its record a second time",
    }
}
