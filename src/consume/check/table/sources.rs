//! The members and headers of the sampled records, from which a proposal takes the sources of a table's columns.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash as _, Hasher as _},
};

use crate::{
    codec::json::{Kind, Tape, Value},
    consume::{
        core::{ConsumerRecord, identity::is_uuid},
        event::has_fallback_id,
    },
    core::record::mapping::OCCURRED_AT,
};

/// Deep enough for an object inside the state inside an envelope.
const DEEPEST: usize = 4;

/// A map with ids as its keys could have any number of members.
const MOST_SOURCES: usize = 10_000;

#[derive(Default)]
pub struct SampledSource {
    /// As `columns` writes it.
    pub text: String,
    /// The path of the object that has it. `None`: it is no member.
    pub parent: Option<String>,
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

    /// Whether the other one adds nothing: wherever a record has that, this one has the same value. Two members that are
    /// equal in a sample can still mean different things, as the previous and the new price do.
    fn covers(&self, other: &SampledSource) -> bool {
        (self.parent.is_none() || other.parent.is_none())
            && other.values.iter().all(|it| self.values.contains(it))
    }

    /// Whether it fits this column only by its own name, and not together with its parent's.
    pub fn fits_by_own_name(&self, column: &str) -> bool {
        self.names[0] == fold(column)
    }
}

pub struct SampledSources(Vec<SampledSource>);

impl SampledSources {
    pub fn of(records: &[&ConsumerRecord]) -> Self {
        let mut all = BTreeMap::<String, SampledSource>::new();
        let mut tape = Tape::lenient();
        for (index, record) in records.iter().enumerate() {
            let mut add = |text: &str, parent: Option<&str>, names, value: &[u8]| {
                if all.len() >= MOST_SOURCES && !all.contains_key(text) {
                    return;
                }
                let source = all.entry(text.into()).or_insert_with(|| SampledSource {
                    text: text.into(),
                    parent: parent.map(Into::into),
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
            let id = (!has_fallback_id(record)).then_some(record.event_id.as_bytes());
            // Without that header, the time is the broker's, which equals no member.
            let time = record.header(OCCURRED_AT).unwrap_or_default().as_bytes();
            for (source, names, value) in [
                ("id", ["eventid"; 2], id),
                (
                    "type",
                    ["eventtype", "type"],
                    record.event_type.as_deref().map(str::as_bytes),
                ),
                ("key", ["aggregateid", "key"], record.key.as_deref()),
                ("occurred_at", ["occurredat"; 2], Some(time)),
            ] {
                if let Some(value) = value {
                    add(source, None, names.map(Into::into), value);
                }
            }
            for (name, value) in &record.headers {
                let value = value.as_deref().unwrap_or_default();
                add(
                    &format!("header.{name}"),
                    None,
                    [fold(name), fold(name)],
                    value,
                );
            }
            if let Some(Ok(json)) = record.value.as_deref().map(|value| tape.parse(value)) {
                add_members(json.root(), "payload", "", 1, &mut add);
            }
        }
        let mut all = Vec::from_iter(all.into_values());
        // Of sources with equal values the first is taken: an attribute of the event, a member, and last a header.
        all.sort_by_key(|it| {
            (
                it.text.starts_with("header."),
                it.parent.as_ref().map(String::len),
            )
        });
        SampledSources(all)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the sources that fit a column of this name, without those that add nothing.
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
    add: &mut impl FnMut(&str, Option<&str>, [String; 2], &[u8]),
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
        // Such a name is a value, as in a map by address or by id. No column can follow it, and no report may show it.
        let is_data = name.contains(['@', ' '])
            || name.starts_with(|it: char| it.is_ascii_digit())
            || is_uuid(name);
        if depth < DEEPEST && value.kind() == Kind::Object && !is_data {
            add_members(value, &text, name, depth + 1, add);
        }
        add(
            &text,
            Some(path),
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
