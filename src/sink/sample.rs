//! What `walpost check` has learned from the outbox tables, for a sink's own checks.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use crate::core::record::{
    mapper::Record,
    mapping::{Encoding, Mapping},
    topic_template::is_valid_topic,
};

/// Longer keys, event ids and header values are not kept.
pub const MAX_BYTES: usize = 4096;

/// This many topics are asked for; names made of columns may be without number.
const MOST_TOPICS: usize = 100;

/// The names of headers that are kept for each topic and table. Each row may have names of its own.
const MOST_HEADERS: usize = 10_000;

/// The topics that records go to, and what the sampled rows require of them.
#[derive(Debug, Default)]
pub struct Sample {
    topics: BTreeMap<String, Use>,
    /// By topic: the keys that it would get.
    expected: BTreeMap<String, Expected>,
    /// More topics than these were named.
    has_more: bool,
    /// Tables without a row, whose topics depend on the row.
    unknown: Vec<Unknown>,
    /// Table and id of events that an operator gave up. Their rows ask for nothing any more.
    ignored: HashSet<(String, String)>,
    /// `None` without exactly-once delivery.
    receipts: Option<Receipts>,
    /// A failure's fix replaces the configured route, so advice on that route would mislead.
    is_route_proposed: bool,
    /// No publisher has used the slot yet, so the topics' records are another producer's.
    precedes_first_run: bool,
}

/// What exactly-once delivery uses in Kafka.
#[derive(Debug)]
pub struct Receipts {
    pub topic: String,
    /// `None`: PostgreSQL, whose identifier it contains, did not answer.
    pub transactional_id: Option<String>,
    /// A running publisher has begun its stream in this mode.
    pub is_in_use: bool,
}

impl Sample {
    pub fn receipts(&self) -> Option<&Receipts> {
        self.receipts.as_ref()
    }

    pub fn set_receipts(&mut self, receipts: Receipts) {
        self.receipts = Some(receipts);
    }

    pub fn is_route_proposed(&self) -> bool {
        self.is_route_proposed
    }

    pub fn set_route_proposed(&mut self) {
        self.is_route_proposed = true;
    }

    pub fn precedes_first_run(&self) -> bool {
        self.precedes_first_run
    }

    pub fn set_precedes_first_run(&mut self) {
        self.precedes_first_run = true;
    }

    pub fn topics(&self) -> &BTreeMap<String, Use> {
        &self.topics
    }

    pub fn expected(&self) -> &BTreeMap<String, Expected> {
        &self.expected
    }

    pub fn has_more(&self) -> bool {
        self.has_more
    }

    pub fn unknown(&self) -> &[Unknown] {
        &self.unknown
    }

    /// Leaves these events, given by table and id, out of the sample.
    pub fn ignore(&mut self, events: impl IntoIterator<Item = (String, String)>) {
        self.ignored.extend(events);
    }

    pub fn is_ignored(&self, table: &str, event: &str) -> bool {
        self.ignored.contains(&(table.into(), event.into()))
    }

    /// Adds the record of a row. `event` names the row in messages.
    pub fn add(&mut self, mapping: &Mapping, record: &Record<'_>, event_id: &[u8], event: String) {
        let Some(seen) = self.topic(record.topic) else {
            return;
        };
        seen.is_guessed = false;
        let time = record.timestamp;
        seen.oldest = Some(seen.oldest.map_or(time, |oldest| oldest.min(time)));
        if record.key.is_none() {
            seen.keyless.get_or_insert_with(|| event.clone());
        }
        let known = seen.partition.as_ref().map(|(partition, _)| *partition);
        if let Some(partition) = record.partition
            && Some(partition) > known
        {
            seen.partition = Some((partition, event));
        }
        let expected = self.expected_mut(record.topic, mapping);
        let names = expected.headers.entry(mapping.table.to_string());
        let names = names.or_default().get_or_insert_default();
        for (name, _) in record.headers.iter() {
            if name.len() <= MAX_BYTES && names.len() < MOST_HEADERS {
                names.insert(String::from_utf8_lossy(name).into());
            }
        }
        if event_id.len().max(record.key.map_or(0, <[u8]>::len)) <= MAX_BYTES {
            let (key, partition) = (record.key.map(<[u8]>::to_vec), record.partition);
            expected
                .rows
                .insert(event_id.to_vec(), Row { key, partition });
        }
    }

    /// The topic of a table whose rows all go to one.
    pub fn expect(&mut self, mapping: &Mapping) {
        if let Some(topic) = mapping.route.only() {
            self.topic(&topic);
            self.expected_mut(&topic, mapping);
        }
    }

    /// No row shows this table's topics.
    pub fn add_unknown(&mut self, table: &str, mapping: &Mapping) {
        const EXAMPLE: &str = "order";
        if !mapping.route.listed.is_empty() {
            return;
        }
        let columns = mapping.route.template.columns();
        let rows: Vec<_> = columns
            .map(|name| format!("{name} = '{EXAMPLE}'"))
            .collect();
        if let Some(topic) = mapping
            .route
            .of(|_| Some(EXAMPLE))
            .filter(|_| !rows.is_empty())
        {
            self.unknown.push(Unknown {
                table: table.to_owned(),
                topic,
                rows: rows.join(" and "),
            });
        }
    }

    /// Rows wait for it now.
    pub fn waits(&mut self, topic: &str, rows: usize) {
        if let Some(seen) = self.topic(topic) {
            seen.waiting = rows;
            seen.is_guessed = false;
        }
    }

    /// Adds a table's listed topics, and those of the values that its columns have most often. Of
    /// several columns not every combination exists, so only one of them may vary.
    pub fn guess(&mut self, mapping: &Mapping, values: &BTreeMap<String, Vec<String>>) {
        for topic in mapping.route.listed.values() {
            self.add_guessed(topic, mapping);
        }
        let varies = |column: &&str| values.get(*column).is_some_and(|values| values.len() > 1);
        let mut varying = mapping.route.template.columns().filter(varies);
        let (column, None) = (varying.next(), varying.next()) else {
            return;
        };
        let choices = column.map_or(1, |column| values[column].len());
        for choice in 0..choices {
            let value = |name: &str| {
                let at = if Some(name) == column { choice } else { 0 };
                values.get(name)?.get(at).map(String::as_str)
            };
            let topic = mapping
                .route
                .of(value)
                .filter(|topic| is_valid_topic(topic));
            if let Some(topic) = topic {
                self.add_guessed(&topic, mapping);
            }
        }
    }

    fn add_guessed(&mut self, topic: &str, mapping: &Mapping) {
        if !self.topics.contains_key(topic)
            && let Some(seen) = self.topic(topic)
        {
            seen.is_guessed = true;
            self.expected_mut(topic, mapping);
        }
    }

    fn expected_mut(&mut self, topic: &str, mapping: &Mapping) -> &mut Expected {
        let entry = self.expected.entry(topic.to_owned());
        let expected = entry.or_insert_with(|| Expected::new(mapping));
        expected
            .headers
            .entry(mapping.table.to_string())
            .or_default();
        expected
    }

    fn topic(&mut self, name: &str) -> Option<&mut Use> {
        if !self.topics.contains_key(name) {
            if self.topics.len() >= MOST_TOPICS {
                self.has_more = true;
                return None;
            }
            self.topics.insert(name.to_owned(), Use::default());
        }
        self.topics.get_mut(name)
    }
}

/// An example of a topic that a table will need.
#[derive(Debug, PartialEq, Eq)]
pub struct Unknown {
    pub table: String,
    pub topic: String,
    /// The rows that go there, as SQL.
    pub rows: String,
}

/// What the records of a topic are like.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Use {
    /// The largest partition that a column names, and in which event.
    pub partition: Option<(i32, String)>,
    /// The earliest time of a record, in milliseconds since 1970.
    pub oldest: Option<i64>,
    /// An event without key.
    pub keyless: Option<String>,
    /// By the table's statistics, `topics` or a proposed mapping alone, so perhaps no later row goes there.
    pub is_guessed: bool,
    /// This many rows wait for it in the publisher that is running.
    pub waiting: usize,
}

/// What walpost would send to one topic.
#[derive(Debug, Default)]
pub struct Expected {
    /// `None`: records have no key.
    pub encoding: Option<Encoding>,
    pub chooses_partition: bool,
    /// Additional headers that hold the event id.
    pub id_headers: Vec<String>,
    /// The sampled rows, by event id. One row without an id is kept under the empty one, as an
    /// example of a key.
    pub rows: HashMap<Vec<u8>, Row>,
    /// By table, the names of its sampled rows' headers. `None`: no sampled row of it goes to this topic.
    pub headers: BTreeMap<String, Option<BTreeSet<String>>>,
}

#[derive(Debug)]
pub struct Row {
    pub key: Option<Vec<u8>>,
    pub partition: Option<i32>,
}

impl Expected {
    fn new(mapping: &Mapping) -> Expected {
        Expected {
            encoding: mapping.key.as_ref().map(|_| mapping.key_encoding),
            chooses_partition: mapping.chooses_partition(),
            id_headers: mapping.additional_id_headers().map(str::to_owned).collect(),
            rows: HashMap::new(),
            headers: BTreeMap::new(),
        }
    }
}
