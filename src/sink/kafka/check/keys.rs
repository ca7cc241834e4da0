//! Whether walpost would give events the keys and partitions that their topic's newest records have.
//! If not, the events of a key lose their order when walpost takes over from another publisher.
//!
//! Keys are the application's data, so messages describe them and never show them.

use std::collections::HashSet;

use serde_json::Value;

use crate::{
    base::finding::Findings,
    core::{record::mapping::Encoding, sink::kafka::partitioner::Partitioner},
    sink::{
        kafka::newest::Sampled,
        sample::{Expected, Row},
    },
};

const ID: &str = "kafka.keys";

/// The partitioners of other clients, by librdkafka's names.
const PARTITIONERS: [(&str, &str); 3] = [
    ("murmur2_random", "Java's client"),
    ("consistent_random", "librdkafka"),
    ("fnv1a_random", "Sarama"),
];

/// The fix for keys that move for no known reason.
const CATCH_UP: &str = "if the topic's publisher has another key or a partition column, set `key` or `additional` in the `[[outbox]]`. \
    Otherwise stop that publisher, let all consumers catch up, and only then start walpost; see `walpost docs move`";

/// Headers in which publishers send an event's id, in lower case and without punctuation.
const ID_HEADERS: [&str; 5] = ["id", "ceid", "eventid", "messageid", "capmsgid"];

/// Returns the sampled row whose event id is in one of the record's headers.
fn row_of<'a>(expected: &'a Expected, record: &Sampled) -> Option<&'a Row> {
    let is_id = |name: &String| {
        let plain = name.to_lowercase().replace(['_', '-', '.'], "");
        ID_HEADERS.contains(&plain.as_str()) || expected.id_headers.contains(name)
    };
    let mut ids = record.headers.iter().filter(|(name, _)| is_id(name));
    ids.find_map(|(_, id)| expected.rows.get(&decode(id).1).filter(|_| !id.is_empty()))
}

/// Returns the encoding that a key appears to have, and the text inside it. A number is the same
/// in `text` and in `json`, and counts as text.
fn decode(key: &[u8]) -> (Encoding, Vec<u8>) {
    match serde_json::from_slice(key) {
        Ok(Value::String(text)) => (Encoding::Json, text.into_bytes()),
        Ok(Value::Object(fields))
            if fields.len() == 2
                && fields.contains_key("schema")
                && fields.contains_key("payload") =>
        {
            let text = match &fields["payload"] {
                Value::String(text) => text.clone(),
                other => other.to_string(),
            };
            (Encoding::JsonWithSchema, text.into_bytes())
        }
        _ => (Encoding::Text, key.to_vec()),
    }
}

/// Returns the value of `key_encoding`, and how a message calls such a key.
fn names(encoding: Encoding) -> (&'static str, &'static str) {
    match encoding {
        Encoding::Text => ("text", "plain text"),
        Encoding::Json => ("json", "a JSON string"),
        Encoding::JsonWithSchema => ("json-with-schema", "JSON with a schema"),
    }
}

/// What differs, and the fix.
type Difference = (String, String);

fn other_encoding(theirs: Encoding, ours: Encoding) -> Difference {
    let ((value, theirs), (_, ours)) = (names(theirs), names(ours));
    (
        format!("has its key as {theirs}, and walpost would send {ours}"),
        format!("set `key_encoding = \"{value}\"` in the `[[outbox]]`"),
    )
}

fn key_of_row(theirs: Option<&[u8]>, ours: Option<&[u8]>) -> Option<Difference> {
    const FIX: &str = "set `key` and `key_encoding` in the `[[outbox]]` to what the topic's publisher uses; `walpost preview --from-table` shows walpost's keys";
    if theirs == ours {
        return None;
    }
    let what = match (theirs.map(decode), ours.map(decode)) {
        (Some(theirs), Some(ours)) if theirs.1 == ours.1 && theirs.0 != ours.0 => {
            return Some(other_encoding(theirs.0, ours.0));
        }
        (Some(_), Some(_)) => "has another key than walpost would send for its row",
        (Some(_), None) => "has a key, and walpost would send none for its row",
        // Records without a key have no order to lose.
        (None, _) => return None,
    };
    Some((what.into(), FIX.into()))
}

/// Many applications delete a row in the transaction that inserts it. The encoding shows without it.
fn key_without_row(theirs: &[u8], expected: &Expected) -> Option<Difference> {
    let mut keys = expected.rows.values().filter_map(|row| row.key.as_deref());
    let (encoding, _) = decode(theirs);
    let ours = match keys.next() {
        Some(key) => decode(key).0,
        None => expected.encoding?,
    };
    // Numbers, booleans and null have no quotes in JSON.
    let is_json = serde_json::from_slice::<Value>(theirs).is_ok();
    let is_same =
        encoding == ours || (encoding, ours, is_json) == (Encoding::Text, Encoding::Json, true);
    (!is_same).then(|| other_encoding(encoding, ours))
}

/// A topic with its newest records, the newest first.
pub struct Compared<'a> {
    pub topic: &'a str,
    pub partitions: usize,
    pub records: &'a [Sampled],
    pub expected: &'a Expected,
    /// Only then are moved keys counted. Later, added partitions would cause false warnings.
    pub precedes_first_run: bool,
}

impl Compared<'_> {
    pub fn judge(&self, partitioner: Partitioner, findings: &mut Findings) {
        let (topic, Some(newest)) = (self.topic, self.records.first()) else {
            return;
        };
        let row = row_of(self.expected, newest);
        let key = match (row, newest.key.as_deref()) {
            (Some(row), key) => key_of_row(key, row.key.as_deref()),
            (None, key) => key.and_then(|key| key_without_row(key, self.expected)),
        };
        let partition = match row.and_then(|row| row.partition) {
            Some(chosen) => (chosen != newest.partition).then(|| {
                let fix = "set `additional` in the `[[outbox]]` to the partition column that the topic's publisher uses, if any";
                (format!("has a row whose column chooses partition {chosen}"), fix.into())
            }),
            None if row.is_none() && self.expected.chooses_partition => None,
            None => self.partitioner(partitioner),
        };
        // Without its row, a key in the wrong encoding seems to stay, so the count waits until the keys agree.
        let moved = self.moved_keys(partitioner).filter(|_| key.is_none());
        if let (Some(moved), None) = (&moved, &partition) {
            let message = format!(
                "topic {topic}: {moved} would change their partitions, and their events lose their order"
            );
            findings.warn(ID, topic, message, CATCH_UP);
        } else if row.is_some() && key.is_none() && partition.is_none() {
            let message = format!(
                "topic {topic}: walpost would keep the key and the partition of its newest record"
            );
            findings.pass(ID, topic, message);
        }
        let keys = moved.as_deref().unwrap_or("Keys");
        for (what, fix) in [key, partition].into_iter().flatten() {
            let message = format!(
                "topic {topic}: its newest record (partition {}, offset {}) {what}. {keys} would change their partitions, and their events \
                 lose their order",
                newest.partition, newest.offset
            );
            findings.warn(ID, topic, message, &fix);
        }
    }

    /// Returns words such as "3 of 20 sampled keys", if any key has a record in another partition than walpost would choose.
    fn moved_keys(&self, ours: Partitioner) -> Option<String> {
        if !self.precedes_first_run || self.partitions == 1 {
            return None;
        }
        let mut all = HashSet::new();
        let mut moved = HashSet::new();
        for record in self.records {
            let Some(key) = record.key.as_deref().filter(|key| !key.is_empty()) else {
                continue;
            };
            let partition = match row_of(self.expected, record) {
                Some(Row {
                    partition: Some(chosen),
                    ..
                }) => usize::try_from(*chosen).ok(),
                Some(row) => ours.partition(row.key.as_deref(), self.partitions),
                None if self.expected.chooses_partition => continue,
                None => ours.partition(self.expected.encoding.and(Some(key)), self.partitions),
            };
            all.insert(key);
            if partition != usize::try_from(record.partition).ok() {
                moved.insert(key);
            }
        }
        (!moved.is_empty()).then(|| format!("{} of {} sampled keys", moved.len(), all.len()))
    }

    /// Judges the records' own keys, so that a wrong partitioner is found even beside a wrong key.
    fn partitioner(&self, ours: Partitioner) -> Option<Difference> {
        self.expected.encoding?;
        let has_key = |record: &&Sampled| record.key.as_ref().is_some_and(|key| !key.is_empty());
        let keyed = || self.records.iter().filter(has_key);
        let places = |partitioner: Partitioner, record: &Sampled| {
            partitioner.partition(record.key.as_deref(), self.partitions)
                == usize::try_from(record.partition).ok()
        };
        // One key agrees with any partitioner by chance, so all sampled records count.
        if keyed().all(|record| places(ours, record)) {
            return None;
        }
        let explains = |(name, _): &&(&str, &str)| {
            keyed().all(|record| places(Partitioner::named(name), record))
        };
        if let Some((name, client)) = PARTITIONERS.iter().find(explains) {
            return Some((
                format!(
                    "and those before it are where the partitioner of {client} puts their keys, not where walpost's does"
                ),
                format!(
                    "set `partitioner = \"{name}\"` in `[kafka.properties]`, unless partitions were added since"
                ),
            ));
        }
        if self.precedes_first_run {
            // No partitioner would help, and `moved_keys` reports these records.
            return None;
        }
        // Older records may be from before partitions were added.
        let newest = self.records.first().filter(has_key)?;
        (!places(ours, newest)).then(|| {
            (
                "is not in the partition that walpost's partitioner chooses for its key".into(),
                "set `partitioner` in `[kafka.properties]`, or a partition column in `additional`, as the topic's publisher has it; if partitions \
                 were added since, nothing is wrong".into(),
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::finding::Level;

    const PARTITIONS: usize = 6;
    const JAVA: &str = "murmur2_random";
    const WITH_SCHEMA: &str = r#"{"schema":{"type":"string","optional":false},"payload":"k"}"#;

    fn record(key: &str, partitioner: &str) -> Sampled {
        let partition = Partitioner::named(partitioner).partition(Some(key.as_bytes()), PARTITIONS);
        Sampled {
            partition: partition.unwrap().try_into().unwrap(),
            key: Some(key.into()),
            headers: vec![
                ("schema_version".into(), "2".into()),
                ("id".into(), "1".into()),
            ],
            ..Sampled::default()
        }
    }

    /// `rows`: event ids and keys.
    fn expected(encoding: Encoding, rows: &[(&str, &str)]) -> Expected {
        let row = |(id, key): &(&str, &str)| {
            let (key, partition) = (Some((*key).into()), None);
            ((*id).into(), Row { key, partition })
        };
        Expected {
            encoding: Some(encoding),
            rows: rows.iter().map(row).collect(),
            ..Expected::default()
        }
    }

    /// The first quoted part of each warning's fix.
    fn fixes(records: &[Sampled], expected: &Expected) -> Vec<String> {
        let mut findings = Findings::default();
        let compared = Compared {
            topic: "t",
            partitions: PARTITIONS,
            records,
            expected,
            precedes_first_run: false,
        };
        compared.judge(Partitioner::named(JAVA), &mut findings);
        let warnings = findings
            .found()
            .iter()
            .filter(|one| one.level == Level::Warn);
        warnings
            .filter_map(|one| Some(one.fix.as_ref()?.split('`').nth(1)?.to_owned()))
            .collect()
    }

    #[test]
    fn a_key_is_compared_with_that_of_its_row() {
        for (theirs, ours, fix) in [
            ("k", "k", None),
            ("\"k\"", "k", Some("key_encoding = \"json\"")),
            (
                WITH_SCHEMA,
                "\"k\"",
                Some("key_encoding = \"json-with-schema\""),
            ),
            ("k", WITH_SCHEMA, Some("key_encoding = \"text\"")),
            ("other", "k", Some("key")),
        ] {
            let expected = expected(Encoding::Text, &[("1", ours), ("2", "of another row")]);
            assert_eq!(
                fixes(&[record(theirs, JAVA)], &expected),
                Vec::from_iter(fix),
                "{theirs}"
            );
        }
    }

    #[test]
    fn without_its_row_only_the_encoding_of_a_key_is_compared() {
        for (theirs, ours, fix) in [
            ("other", Encoding::Text, None),
            ("42", Encoding::Json, None),
            (WITH_SCHEMA, Encoding::JsonWithSchema, None),
            ("\"k\"", Encoding::Text, Some("key_encoding = \"json\"")),
            ("k", Encoding::Json, Some("key_encoding = \"text\"")),
        ] {
            let found = fixes(&[record(theirs, JAVA)], &expected(ours, &[]));
            assert_eq!(found, Vec::from_iter(fix), "{theirs}");
        }
    }

    #[test]
    fn the_partitioner_that_explains_all_records_is_named() {
        let expected = expected(Encoding::Text, &[]);
        let records = |name| {
            (0..20)
                .map(|n| record(&format!("k{n}"), name))
                .collect::<Vec<_>>()
        };
        for name in ["consistent_random", "fnv1a_random"] {
            assert_eq!(
                fixes(&records(name), &expected),
                [format!("partitioner = \"{name}\"")]
            );
        }
        let mut records = records(JAVA);
        records[9].partition += 1;
        assert_eq!(fixes(&records, &expected), [""; 0], "partitions were added");
        records[0].partition += 1;
        assert_eq!(fixes(&records, &expected), ["partitioner"]);
    }

    #[test]
    fn before_the_first_run_each_moved_key_is_counted_once() {
        let found = |records: &[Sampled], expected: &Expected| {
            let mut findings = Findings::default();
            let compared = Compared {
                topic: "t",
                partitions: PARTITIONS,
                records,
                expected,
                precedes_first_run: true,
            };
            compared.judge(Partitioner::named(JAVA), &mut findings);
            format!("{:?}", findings.found())
        };
        let written = |name| Vec::from_iter((0..20).map(|n| record(&format!("k{}", n % 10), name)));
        let keyed = expected(Encoding::Text, &[]);
        let mut records = written(JAVA);
        assert_eq!(found(&records, &keyed), "[]");
        assert!(
            found(&records, &Expected::default()).contains("10 of 10"),
            "walpost has no key"
        );
        for (index, count) in [(9, "1 of 10"), (19, "1 of 10"), (0, "2 of 10")] {
            records[index].partition += 1;
            let found = found(&records, &keyed);
            assert!(
                found.contains(count) && found.contains("catch up"),
                "{found}"
            );
        }
        let found = found(&written("fnv1a_random"), &keyed);
        assert!(
            found.contains("of 10 sampled") && found.contains("fnv1a_random"),
            "{found}"
        );
    }

    #[test]
    fn a_partition_column_is_compared_instead_of_the_partitioner() {
        let mut expected = expected(Encoding::Text, &[("1", "k")]);
        expected.chooses_partition = true;
        let mut records = [record("k", JAVA)];
        records[0].partition += 1;
        for (chosen, fix) in [(records[0].partition, None), (99, Some("additional"))] {
            expected
                .rows
                .values_mut()
                .for_each(|row| row.partition = Some(chosen));
            assert_eq!(fixes(&records, &expected), Vec::from_iter(fix));
        }
    }
}
