//! In what two records of one event differ. No I/O.

use serde::Serialize;
use serde_json::Value;

use crate::core::record::mapping::OCCURRED_AT;
use crate::{
    debezium::{
        Ignored,
        shadow::topics::{Header, Record},
    },
    tools::audit::{CONNECTOR_HEADERS, Content, Part},
};

/// So many bytes are shown of each side, and so many of them before the first that differs.
const SHOWN: usize = 200;
const SHOWN_BEFORE: usize = 60;

/// Returns the event id as it is shown.
pub fn id_text(record: &Record) -> Option<String> {
    record.id().map(|id| excerpt(Some(id), 0))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Class {
    Missing,
    Topic,
    Partition,
    Key,
    Value,
    Headers,
    Timestamp,
    Order,
    /// The values are the same JSON in other bytes.
    JsonEqual,
}

#[derive(Clone, Debug, Serialize)]
pub struct Difference {
    pub class: Class,
    pub walpost: String,
    pub connector: String,
}

/// What is compared.
pub struct Rules {
    ignores_timestamp: bool,
    ignored_headers: Vec<Vec<u8>>,
}

impl Rules {
    pub fn new(ignored: &[Ignored]) -> Rules {
        let header = |ignored: &Ignored| match ignored {
            Ignored::Header(name) => Some(name.clone().into_bytes()),
            Ignored::Timestamp | Ignored::ValueBytes => None,
        };
        Rules {
            ignores_timestamp: ignored.contains(&Ignored::Timestamp),
            ignored_headers: ignored.iter().filter_map(header).collect(),
        }
    }

    /// `partition`: where ours would go; `None`: anywhere. `is_overtaken`: a later event of the key came first.
    pub fn compare(
        &self,
        ours: &Record,
        partition: Option<i32>,
        theirs: &Record,
        is_overtaken: bool,
    ) -> Vec<Difference> {
        let mut differences = Vec::new();
        let mut add = |class, (walpost, connector): (String, String)| {
            differences.push(Difference {
                class,
                walpost,
                connector,
            });
        };
        let number = |n: Option<i64>| n.map_or("none".into(), |n| n.to_string());
        if ours.topic != theirs.topic {
            add(Class::Topic, (ours.topic.clone(), theirs.topic.clone()));
        }
        // Another topic or key explains another partition.
        let is_comparable = ours.topic == theirs.topic && ours.key == theirs.key;
        if is_comparable && partition.is_some() && partition != theirs.partition {
            let [a, b] = [partition, theirs.partition].map(|p| number(p.map(i64::from)));
            add(Class::Partition, (a, b));
        }
        let [mut our_content, their_content] = [ours, theirs].map(|record| Content {
            key: &record.key,
            value: &record.value,
            headers: self.headers(record).collect::<Vec<_>>(),
        });
        // This header accompanies a replaced timestamp, and that is a difference of its own.
        let is_own_time = |(name, _): &Header| name == OCCURRED_AT.as_bytes();
        if ours.timestamp < theirs.timestamp && !theirs.headers.iter().any(is_own_time) {
            our_content.headers.retain(|header| !is_own_time(header));
        }
        for part in our_content.differences(&their_content) {
            match part {
                Part::Key => {
                    let keys = excerpts(ours.key.as_deref(), theirs.key.as_deref());
                    add(Class::Key, keys);
                }
                Part::Value => {
                    let (a, b) = (ours.value.as_deref(), theirs.value.as_deref());
                    let class = match is_same_json(a, b) {
                        true => Class::JsonEqual,
                        false => Class::Value,
                    };
                    add(class, excerpts(a, b));
                }
                Part::Headers => {
                    let (a, b) = (self.listed(ours), self.listed(theirs));
                    add(Class::Headers, excerpts(Some(&a), Some(&b)));
                }
            }
        }
        let has_time = ours.timestamp.is_some() && !self.ignores_timestamp;
        if has_time && ours.timestamp != theirs.timestamp {
            let times = (number(ours.timestamp), number(theirs.timestamp));
            add(Class::Timestamp, times);
        }
        if is_overtaken {
            let theirs = "after a later event of its key";
            add(Class::Order, ("in commit order".into(), theirs.into()));
        }
        differences
    }

    fn headers<'a>(&'a self, record: &'a Record) -> impl Iterator<Item = &'a Header> {
        let all = record.headers.iter();
        all.filter(|(name, _)| {
            !name.starts_with(CONNECTOR_HEADERS) && !self.ignored_headers.contains(name)
        })
    }

    fn listed(&self, record: &Record) -> Vec<u8> {
        let one = |(name, value): &Header| match value {
            Some(value) => [name, &b"="[..], value].concat(),
            None => [name, &b" (null)"[..]].concat(),
        };
        let all: Vec<_> = self.headers(record).map(one).collect();
        all.join(&b", "[..])
    }
}

fn is_same_json(a: Option<&[u8]>, b: Option<&[u8]>) -> bool {
    let parse = |bytes: Option<&[u8]>| serde_json::from_slice::<Value>(bytes?).ok();
    parse(a).is_some_and(|a| Some(a) == parse(b))
}

/// Of both sides, the part in which they begin to differ.
fn excerpts(a: Option<&[u8]>, b: Option<&[u8]>) -> (String, String) {
    let pairs = a.unwrap_or_default().iter().zip(b.unwrap_or_default());
    let same = pairs.take_while(|(a, b)| a == b).count();
    let start = match same < SHOWN - SHOWN_BEFORE {
        true => 0,
        false => same - SHOWN_BEFORE,
    };
    (excerpt(a, start), excerpt(b, start))
}

/// On one line; bytes that are not UTF-8 as `\xNN`.
fn excerpt(bytes: Option<&[u8]>, start: usize) -> String {
    let bytes = match bytes {
        None => return "(null)".into(),
        Some([]) => return "(empty)".into(),
        Some(bytes) => bytes,
    };
    let end = bytes.len().min(start + SHOWN);
    let mut text = String::from(if start > 0 { "…" } else { "" });
    for chunk in bytes[start..end].utf8_chunks() {
        text.push_str(&chunk.valid().replace('\n', "\\n"));
        text.push_str(&chunk.invalid().escape_ascii().to_string());
    }
    if end < bytes.len() {
        text.push_str(&format!("… ({} bytes)", bytes.len()));
    }
    text
}

#[cfg(test)]
pub mod tests {
    use super::*;

    pub fn record(id: &str, key: &str, value: &str) -> Record {
        Record {
            topic: "t".into(),
            partition: Some(1),
            key: Some(key.into()),
            value: Some(value.into()),
            headers: vec![header("id", id)],
            timestamp: Some(5),
        }
    }

    fn header(name: &str, value: &str) -> Header {
        (name.into(), Some(value.into()))
    }

    fn classes(ignored: &[Ignored], change: impl FnOnce(&mut Record)) -> Vec<Class> {
        let ours = record("1", "k", r#"{"a": 10.50, "b": 1}"#);
        let mut theirs = ours.clone();
        change(&mut theirs);
        let differences = Rules::new(ignored).compare(&ours, Some(1), &theirs, false);
        differences.iter().map(|one| one.class).collect()
    }

    #[test]
    fn each_difference_has_its_class_and_consequences_are_not_counted() {
        assert_eq!(classes(&[], |_| {}), []);
        assert_eq!(classes(&[], |r| r.partition = Some(2)), [Class::Partition]);
        let key = |r: &mut Record| (r.key, r.partition) = (Some(b"\"k\"".into()), Some(2));
        assert_eq!(classes(&[], key), [Class::Key]);
        let topic = |r: &mut Record| (r.topic, r.partition) = ("u".into(), Some(2));
        assert_eq!(classes(&[], topic), [Class::Topic]);
        assert_eq!(classes(&[], |r| r.value = None), [Class::Value]);
        let json = |r: &mut Record| r.value = Some(br#"{"b":1,"a":10.5}"#.into());
        assert_eq!(classes(&[], json), [Class::JsonEqual]);
    }

    #[test]
    fn context_headers_and_what_is_ignored_are_no_differences() {
        let context = header("__debezium.context.runId", "x");
        assert_eq!(classes(&[], |r| r.headers.insert(0, context)), []);
        let change = |r: &mut Record| {
            r.headers.push(header("tenant", "x"));
            r.timestamp = Some(6);
        };
        assert_eq!(classes(&[], change), [Class::Headers, Class::Timestamp]);
        let ignored = [Ignored::Header("tenant".into()), Ignored::Timestamp];
        assert_eq!(classes(&ignored, change), []);
    }

    #[test]
    fn an_excerpt_shows_where_long_values_begin_to_differ() {
        let same = "x".repeat(1000);
        let (a, b) = (
            format!("{same}a{same}"),
            [same.as_bytes(), b"\xff"].concat(),
        );
        let (a, b) = excerpts(Some(a.as_bytes()), Some(&b));
        assert!(a.contains("xax") && a.ends_with("… (2001 bytes)"), "{a}");
        assert_eq!(b, format!("…{}\\xff", &same[..SHOWN_BEFORE]));
        assert_eq!(
            excerpts(None, Some(b"")),
            ("(null)".into(), "(empty)".into())
        );
    }
}
