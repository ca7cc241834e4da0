//! The members and headers of the sampled records, from which a proposal takes the sources of a table's columns.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash as _, Hasher as _},
};

use crate::{
    consume::core::ConsumerRecord,
    core::codec::json::{Kind, Tape, Value},
};

/// Deep enough for an object inside the state inside an envelope.
const DEEPEST: usize = 4;

/// A map with ids as its keys could have any number of members.
const MOST_SOURCES: usize = 10_000;

#[derive(Default)]
pub struct SampledSource {
    /// As `columns` writes it.
    pub text: String,
    /// The depth of a member. A header comes after all members.
    rank: usize,
    /// The folded names of the columns that it fits: its own, and that with its parent's in front.
    names: [String; 2],
    /// For each record that has it, the record's index and a hash of the value.
    values: Vec<(usize, u64)>,
    /// In how many records it equals the key.
    keys: usize,
    /// Some record has a number there.
    pub has_number: bool,
}

impl SampledSource {
    pub fn records(&self) -> usize {
        self.values.len()
    }

    pub fn is_key(&self) -> bool {
        self.keys == self.records()
    }

    /// Whether the other one adds nothing: wherever a record has that, this one has the same value.
    fn covers(&self, other: &SampledSource) -> bool {
        other.values.iter().all(|it| self.values.contains(it))
    }
}

pub struct SampledSources(Vec<SampledSource>);

impl SampledSources {
    pub fn of(records: &[&ConsumerRecord]) -> Self {
        let mut all = BTreeMap::<String, SampledSource>::new();
        let mut tape = Tape::lenient();
        for (index, record) in records.iter().enumerate() {
            let mut add = |text: String, rank, names, value: &[u8]| {
                if all.len() >= MOST_SOURCES && !all.contains_key(&text) {
                    return;
                }
                let source = all.entry(text.clone()).or_insert(SampledSource {
                    text,
                    rank,
                    names,
                    ..SampledSource::default()
                });
                let mut hash = DefaultHasher::new();
                value.hash(&mut hash);
                source.values.push((index, hash.finish()));
                source.keys += usize::from(record.key.as_deref() == Some(value));
                source.has_number |= str::from_utf8(value)
                    .is_ok_and(|it| it.parse::<f64>().is_ok_and(f64::is_finite));
            };
            for (name, value) in &record.headers {
                let value = value.as_deref().unwrap_or_default();
                add(
                    format!("header.{name}"),
                    usize::MAX,
                    [fold(name), fold(name)],
                    value,
                );
            }
            if let Some(Ok(json)) = record.value.as_deref().map(|value| tape.parse(value)) {
                add_members(json.root(), "payload", "", 1, &mut add);
            }
        }
        let mut all = Vec::from_iter(all.into_values());
        all.sort_by_key(|it| it.rank);
        SampledSources(all)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the sources that fit a column of this name, and differ from each other in some record.
    pub fn rivals(&self, column: &str) -> Vec<&SampledSource> {
        let name = fold(column);
        let mut rivals: Vec<&SampledSource> = Vec::new();
        for source in self.0.iter().filter(|it| it.names.contains(&name)) {
            if !rivals.iter().any(|it| it.covers(source)) {
                rivals.retain(|it| !source.covers(it));
                rivals.push(source);
            }
        }
        rivals
    }
}

fn add_members(
    object: Value<'_>,
    path: &str,
    parent: &str,
    depth: usize,
    add: &mut impl FnMut(String, usize, [String; 2], &[u8]),
) {
    // Kafka Connect's wrapper describes the state in member `schema`, with members such as `name` and `type`.
    let is_wrapper = depth == 1 && object.get("payload").is_some();
    for (name, value) in object
        .members()
        .filter(|(name, _)| !(is_wrapper && *name == "schema"))
    {
        let Some(text) = path_to(path, name) else {
            continue;
        };
        if depth < DEEPEST && value.kind() == Kind::Object {
            add_members(value, &text, name, depth + 1, add);
        }
        add(
            text,
            depth,
            [fold(name), fold(parent) + &fold(name)],
            value.text().as_bytes(),
        );
    }
}

/// `None`: no path can name this member.
pub fn path_to(parent: &str, name: &str) -> Option<String> {
    if is_bare(name) {
        return Some(format!("{parent}->{name}"));
    }
    (!name.contains('\'')).then(|| format!("{parent}->'{name}'"))
}

pub fn is_bare(name: &str) -> bool {
    !name.is_empty()
        && name
            .bytes()
            .all(|it| it.is_ascii_alphanumeric() || it == b'_')
}

/// Makes `customer_id` and `customerId` equal.
pub fn fold(name: &str) -> String {
    name.to_lowercase().replace(['_', '-'], "")
}
