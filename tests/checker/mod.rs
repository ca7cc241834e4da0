//! The one judgement of a run: what the database committed against what is in Kafka. No I/O.
//!
//! It holds all records in memory, and applies the rules of `walpost audit`. The simulator and the tests on real servers share it.

pub mod consumer;
mod key;

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
};

use walpost::{
    core::wal::position::Position,
    tools::audit::{Content, Fault, Part},
};

/// An event whose transaction committed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    pub id: String,
    /// `None` has no order.
    pub key: Option<Vec<u8>>,
    /// Rises with the commit order of its key, and inside a transaction with the statement order.
    pub seq: u64,
    pub value: Option<Vec<u8>>,
}

/// A record as it lies in Kafka.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Arrived {
    /// Header `event_id`.
    pub id: Option<String>,
    pub key: Option<Vec<u8>>,
    pub value: Option<Vec<u8>>,
    pub topic: String,
    pub partition: i32,
    pub offset: i64,
    /// Header `wal_position`; records that were read from the table have none.
    pub position: Option<Position>,
}

/// One violation and the fewest records that show it, as text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub fault: Fault,
    pub history: String,
}

/// The outcome. `Display` gives the figures and, of each kind of fault, the first violation.
#[derive(Clone, Debug, Default)]
pub struct Verdict {
    pub committed: usize,
    pub arrived: usize,
    /// Records of events that had arrived before. At-least-once allows them.
    pub repeats: usize,
    /// How many violations of each kind; kinds without one are absent.
    pub faults: BTreeMap<Fault, usize>,
    /// At most `EXAMPLES` of each kind, in the order they were found.
    pub examples: Vec<Violation>,
}

/// More of a kind tell no more, and a run that lost a million events must not need a million texts.
pub const EXAMPLES: usize = 10;

/// The topic and the key whose stream is looked at.
type Stream<'a> = (&'a str, &'a [u8]);

/// Compares what was committed with what arrived; `arrived` in any order.
pub fn judge(committed: &[Committed], arrived: &[Arrived]) -> Verdict {
    let mut verdict = Verdict {
        committed: committed.len(),
        arrived: arrived.len(),
        ..Verdict::default()
    };
    let ids = committed.iter().map(|event| event.id.as_str());
    let numbers: HashMap<&str, usize> = ids.zip(0..).collect();
    let mut partitions: BTreeMap<(&str, i32), Vec<&Arrived>> = BTreeMap::new();
    for record in arrived {
        let partition = partitions.entry((&record.topic, record.partition));
        partition.or_default().push(record);
    }
    for records in partitions.values_mut() {
        records.sort_by_key(|r| r.offset);
    }

    let mut first: Vec<Option<&Arrived>> = vec![None; committed.len()];
    let mut topics: BTreeMap<&str, BTreeMap<&[u8], Vec<Sight>>> = BTreeMap::new();
    for record in partitions.into_values().flatten() {
        let Some(&number) = record.id.as_deref().and_then(|id| numbers.get(id)) else {
            verdict.add(Fault::Invented, || format!("{record} was never committed"));
            continue;
        };
        let event = &committed[number];
        let sight = Sight {
            record,
            event,
            number,
        };
        let [ours, theirs] =
            [(&event.key, &event.value), (&record.key, &record.value)].map(|(key, value)| {
                Content {
                    key,
                    value,
                    headers: (),
                }
            });
        if let Some(part) = ours.differences(&theirs).next() {
            verdict.add(Fault::Altered, || sight.difference(part));
        }
        match first[number] {
            None => first[number] = Some(record),
            Some(before) => {
                verdict.repeats += 1;
                if before.topic != record.topic {
                    verdict.add(Fault::Split, || format!("{before}, then {record}"));
                }
                // A record of a row that was read from the table has none.
                let both = before.position.is_some() && record.position.is_some();
                if both && before.position != record.position {
                    verdict.add(Fault::Misplaced, || {
                        format!("{before}, repeated as {record}")
                    });
                }
            }
        }
        if let Some(key) = &event.key {
            let keys = topics.entry(&record.topic).or_default();
            keys.entry(key).or_default().push(sight);
        }
    }

    let first_of = |event: &Committed| first[numbers[event.id.as_str()]];
    for (event, record) in committed.iter().zip(&first) {
        // Of different events with one id, a consumer keeps only one.
        let is_same = || committed[numbers[event.id.as_str()]].value == event.value;
        if record
            .or_else(|| first_of(event).filter(|_| is_same()))
            .is_none()
        {
            verdict.add(Fault::Lost, || lost(event, committed, first_of));
        }
    }
    for (topic, keys) in &topics {
        for (key, sights) in keys {
            key::judge_key(&mut verdict, &(topic, key), sights);
        }
    }
    let mut once: Vec<&Arrived> = first.into_iter().flatten().collect();
    once.retain(|r| r.position.is_some());
    once.sort_unstable_by_key(|r| (r.position, r.offset, r.partition, &r.topic));
    for pair in once.windows(2) {
        if pair[0].position == pair[1].position {
            verdict.add(Fault::Misplaced, || {
                format!("two events at one position: {} and {}", pair[0], pair[1])
            });
        }
    }
    verdict
}

/// A record together with the event it is of.
struct Sight<'a> {
    record: &'a Arrived,
    event: &'a Committed,
    /// The event's index among those that were committed.
    number: usize,
}

impl Sight<'_> {
    /// From the table, not from the stream.
    fn is_reread(&self) -> bool {
        self.record.position.is_none()
    }

    fn difference(&self, part: Part) -> String {
        let (record, event) = (self.record, self.event);
        let what = if part == Part::Key {
            ("key", &event.key, &record.key)
        } else {
            ("value", &event.value, &record.value)
        };
        format!(
            "{record}: {} was {}, is {}",
            what.0,
            excerpt(what.1),
            excerpt(what.2)
        )
    }
}

impl fmt::Display for Sight<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "seq {} at {}", self.event.seq, self.record)
    }
}

impl fmt::Display for Arrived {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}@{}", self.topic, self.partition, self.offset)?;
        write!(f, " event {}", self.id.as_deref().unwrap_or("without id"))?;
        self.position
            .map_or(Ok(()), |position| write!(f, " from {position}"))
    }
}

/// The first bytes as text, without control characters.
fn excerpt(bytes: &Option<Vec<u8>>) -> String {
    let Some(bytes) = bytes else {
        return "null".into();
    };
    let shown = bytes[..bytes.len().min(40)].escape_ascii();
    format!(
        "\"{shown}\"{}",
        if bytes.len() > 40 {
            format!("… of {} bytes", bytes.len())
        } else {
            String::new()
        }
    )
}

/// What arrived of the lost event's neighbours in its key.
fn lost<'a>(
    event: &Committed,
    committed: &[Committed],
    first: impl Fn(&Committed) -> Option<&'a Arrived>,
) -> String {
    let of_key = || {
        committed
            .iter()
            .filter(|other| event.key.is_some() && other.key == event.key)
    };
    let before = of_key()
        .filter(|other| other.seq < event.seq)
        .max_by_key(|other| other.seq);
    let after = of_key()
        .filter(|other| other.seq > event.seq)
        .min_by_key(|other| other.seq);
    let describe = |other: Option<&Committed>| match other {
        None => "nothing".to_owned(),
        Some(other) => match first(other) {
            Some(record) => format!("seq {} at {record}", other.seq),
            None => format!("seq {}, lost too", other.seq),
        },
    };
    format!(
        "event {} of key {}, seq {}; before it {}; behind it {}",
        event.id,
        excerpt(&event.key),
        event.seq,
        describe(before),
        describe(after)
    )
}

impl Verdict {
    /// Of these kinds, the violations that `other` found count instead: another view of the same records.
    pub fn replace(&mut self, kinds: &[Fault], other: Verdict) {
        self.faults.retain(|fault, _| !kinds.contains(fault));
        self.examples.retain(|e| !kinds.contains(&e.fault));
        let faults = other.faults.into_iter();
        self.faults
            .extend(faults.filter(|(f, _)| kinds.contains(f)));
        let examples = other.examples.into_iter();
        self.examples
            .extend(examples.filter(|e| kinds.contains(&e.fault)));
    }

    /// Nothing lost, invented, altered or out of order. Repeats are allowed.
    pub fn is_clean(&self) -> bool {
        self.faults.is_empty()
    }

    pub fn count(&self, fault: Fault) -> usize {
        self.faults.get(&fault).copied().unwrap_or(0)
    }

    fn add(&mut self, fault: Fault, history: impl FnOnce() -> String) {
        let count = self.faults.entry(fault).or_default();
        *count += 1;
        if *count <= EXAMPLES {
            self.examples.push(Violation {
                fault,
                history: history(),
            });
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} committed, {} arrived, {} repeated",
            self.committed, self.arrived, self.repeats
        )?;
        for (fault, count) in &self.faults {
            write!(f, "\n{count} {fault}")?;
            if let Some(first) = self.examples.iter().find(|v| v.fault == *fault) {
                write!(f, ": {}", first.history)?;
            }
        }
        Ok(())
    }
}
