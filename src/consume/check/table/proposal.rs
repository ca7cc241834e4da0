//! Proposes `consumer.columns` from the names of a table's columns, and those of sampled members and headers.

use std::collections::BTreeSet;

use crate::{
    base::toml_string::toml_string,
    consume::{
        consumer::{Consumer, TableMode},
        core::ConsumerRecord,
        event::row::TextForm,
        store::table::layout::Column,
    },
    core::codec::json::{Tape, Value},
};

/// Deep enough for an object inside the state inside an envelope.
const DEEPEST: usize = 4;

/// A map with ids as its keys could have any number of members.
const MOST_SOURCES: usize = 10_000;

/// A member or a header of the sampled records.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SampledSource {
    /// The lowest is preferred: the depth of a member, and then a header.
    rank: usize,
    /// As `columns` writes it.
    text: String,
    /// The folded names of the columns that it fits: its own, and that with its parent's in front.
    names: [String; 2],
}

/// Returns the line for the configuration, and names the columns for which no source was found.
pub fn advice(
    consumer: &Consumer,
    mode: TableMode,
    columns: &[Column],
    records: &[ConsumerRecord],
) -> String {
    let sampled = sampled_sources(records);
    let columns = Vec::from_iter(columns.iter().filter(|column| !column.is_generated));
    let unique = columns
        .iter()
        .position(|it| it.is_unique && (mode == TableMode::State || it.is_uuid()));
    let version_name = consumer.parser.version.as_ref().map(|it| fold(it.name()));
    let version = |fits: &dyn Fn(&str) -> bool| {
        let is_version = |it: &&Column| it.can_hold_version() && fits(&fold(&it.name));
        columns
            .iter()
            .position(is_version)
            .filter(|_| mode == TableMode::State)
    };
    let version = version(&|name| name == "version" || version_name.as_deref() == Some(name))
        .or_else(|| version(&|name| name.ends_with("version") || name == "revision"));
    let mut pairs = Vec::new();
    let mut others = Vec::new();
    for (index, column) in columns.iter().enumerate() {
        let source = match mode {
            TableMode::State if Some(index) == unique => Some("key".into()),
            TableMode::Events if Some(index) == unique => Some("id".into()),
            _ if Some(index) == version => Some("version".into()),
            _ => source_by_name(column, &sampled),
        };
        match source {
            Some(source) => pairs.push(format!(
                "{} = {}",
                toml_key(&column.name),
                toml_string(&source)
            )),
            None => others.push(column.name.as_str()),
        }
    }
    let mut advice = format!(
        "check this proposal, and add it to the [[consumer]]: columns = {{ {} }}",
        pairs.join(", ")
    );
    if !others.is_empty() {
        advice += &format!("; no source was found for {}", others.join(", "));
    }
    advice
}

fn source_by_name(column: &Column, sampled: &[SampledSource]) -> Option<String> {
    let name = fold(&column.name);
    let of_event = match name.as_str() {
        "eventid" => Some("id"),
        "eventtype" => Some("type"),
        "occurredat" => Some("occurred_at"),
        "aggregateid" => Some("key"),
        _ => None,
    };
    let found = sampled.iter().find(|source| source.names.contains(&name));
    let otherwise = match name.as_str() {
        "type" => Some("type"),
        "key" => Some("key"),
        "payload" | "data" | "state" | "document" | "body" if column.form == TextForm::Json => {
            Some("payload")
        }
        _ => None,
    };
    let source = of_event.or(found.map(|it| it.text.as_str())).or(otherwise);
    // Without records, the likeliest source of a value that the table needs is a member of its name.
    let guess =
        || (sampled.is_empty() && column.needs_value).then(|| path_to("payload", &column.name))?;
    source.map(Into::into).or_else(guess)
}

fn sampled_sources(records: &[ConsumerRecord]) -> Vec<SampledSource> {
    let mut all = BTreeSet::new();
    let mut tape = Tape::default();
    let mut add = |source| _ = all.len() < MOST_SOURCES && all.insert(source);
    for record in records {
        for (name, _) in &record.headers {
            add(SampledSource {
                rank: usize::MAX,
                text: format!("header.{name}"),
                names: [fold(name), fold(name)],
            });
        }
        if let Some(Ok(json)) = record.value.as_deref().map(|value| tape.parse(value)) {
            add_members(json.root(), "payload", "", 1, &mut add);
        }
    }
    Vec::from_iter(all)
}

fn add_members(
    object: Value<'_>,
    path: &str,
    parent: &str,
    depth: usize,
    add: &mut dyn FnMut(SampledSource),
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
        if depth < DEEPEST {
            add_members(value, &text, name, depth + 1, add);
        }
        let names = [fold(name), fold(parent) + &fold(name)];
        add(SampledSource {
            rank: depth,
            text,
            names,
        });
    }
}

/// `None`: no path can name this member.
fn path_to(parent: &str, name: &str) -> Option<String> {
    if is_bare(name) {
        return Some(format!("{parent}->{name}"));
    }
    (!name.contains('\'')).then(|| format!("{parent}->'{name}'"))
}

fn is_bare(name: &str) -> bool {
    !name.is_empty()
        && name
            .bytes()
            .all(|it| it.is_ascii_alphanumeric() || it == b'_')
}

fn toml_key(name: &str) -> String {
    if is_bare(name) {
        name.into()
    } else {
        toml_string(name)
    }
}

/// Makes `customer_id` and `customerId` equal.
fn fold(name: &str) -> String {
    name.to_lowercase().replace(['_', '-'], "")
}
