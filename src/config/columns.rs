//! `consumer.columns`: what each column of handler `table` gets from an event.

use std::{collections::BTreeMap, fmt};

use serde::{
    Deserialize, Deserializer,
    de::{Error, SeqAccess, Visitor},
};

use super::{Consumer, consumer::VersionGaps};
use crate::core::record::path::Path;

/// By the name of the column, exactly as the catalogue has it.
pub type Columns = BTreeMap<String, ColumnSources>;

/// One or more alternatives, of which the first that exists counts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ColumnSources(Vec<Alternative>);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Alternative {
    pub source: ColumnSource,
    pub unit: Option<TimeUnit>,
    /// As configured.
    pub text: String,
}

/// What a number counts since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeUnit {
    Seconds,
    Milliseconds,
    Microseconds,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ColumnSource {
    Id,
    Type,
    Key,
    Version,
    OccurredAt,
    Header(String),
    /// The steps of a path into the value. Without any it is the whole value.
    Payload(Vec<String>),
}

impl ColumnSource {
    pub fn parse(text: &str) -> Option<Self> {
        if let Some(name) = text.strip_prefix("header.") {
            return (!name.is_empty()).then(|| ColumnSource::Header(name.into()));
        }
        Some(match text {
            "id" => ColumnSource::Id,
            "type" => ColumnSource::Type,
            "key" => ColumnSource::Key,
            "version" => ColumnSource::Version,
            "occurred_at" => ColumnSource::OccurredAt,
            "payload" => ColumnSource::Payload(Vec::new()),
            _ => {
                let path = Path::parse(text).filter(|path| path.column == "payload")?;
                // A cast would become part of the member's name, and the column would always be NULL.
                let is_cast = |step: &&str| step.contains("::") && !text.contains(['\'', '"']);
                if path.steps.iter().any(is_cast) {
                    return None;
                }
                ColumnSource::Payload(path.steps.into_iter().map(Into::into).collect())
            }
        })
    }
}

impl Alternative {
    /// Takes a source, or a unit with one, as in `seconds(payload->at)`.
    fn parse<E: Error>(text: &str) -> Result<Self, E> {
        let units = [
            ("seconds(", TimeUnit::Seconds),
            ("milliseconds(", TimeUnit::Milliseconds),
            ("microseconds(", TimeUnit::Microseconds),
        ];
        let with_unit = units.into_iter().find_map(|(start, unit)| {
            Some((
                text.strip_prefix(start)?.strip_suffix(')')?.trim(),
                Some(unit),
            ))
        });
        let (source, unit) = with_unit.unwrap_or((text, None));
        let source = ColumnSource::parse(source).ok_or_else(|| {
            E::custom(format!(
                "`{text}` is no source: write id, type, key, version, occurred_at, header.NAME, payload, \
                 or a path such as payload->total. A number since 1970 needs its unit, as in seconds(payload->at), \
                 milliseconds(…) or microseconds(…)"
            ))
        })?;
        let text = text.into();
        Ok(Alternative { source, unit, text })
    }
}

impl ColumnSources {
    pub fn alternatives(&self) -> &[Alternative] {
        &self.0
    }

    /// Whether this is its only source.
    pub fn is(&self, source: &ColumnSource) -> bool {
        matches!(&self.0[..], [only] if only.source == *source && only.unit.is_none())
    }

    pub fn has(&self, source: &ColumnSource) -> bool {
        self.0.iter().any(|it| it.source == *source)
    }
}

impl fmt::Display for ColumnSources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.0.iter().map(|it| it.text.as_str())).join(" or "))
    }
}

impl<'de> Deserialize<'de> for ColumnSources {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer
            .deserialize_any(OneOrSeveral)
            .map(ColumnSources)
    }
}

struct OneOrSeveral;

impl<'de> Visitor<'de> for OneOrSeveral {
    type Value = Vec<Alternative>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a source such as \"payload->total\", or a list of them")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
        Ok(vec![Alternative::parse(text)?])
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut texts: A) -> Result<Self::Value, A::Error> {
        let mut all = Vec::new();
        while let Some(text) = texts.next_element::<String>()? {
            all.push(Alternative::parse(&text)?);
        }
        if all.is_empty() {
            return Err(A::Error::invalid_length(0, &self));
        }
        Ok(all)
    }
}

/// Returns the key and the message of a setting with which the consumer's table could get a wrong row.
/// Empty `columns` pass, because `walpost check` proposes them.
pub(super) fn find_problem(
    consumer: &Consumer,
    earlier: &[Consumer],
) -> Option<(&'static str, &'static str)> {
    let keeps_state = !consumer.version.is_empty();
    let has = |source| consumer.columns.values().any(|it| it.has(&source));
    let lacks = |source| {
        !consumer.columns.is_empty() && !consumer.columns.values().any(|it| it.is(&source))
    };
    let shares_state = |other: &Consumer| {
        other.table == consumer.table && (keeps_state || !other.version.is_empty())
    };
    let problems = [
        (
            !keeps_state && !consumer.delete_types.is_empty(),
            "delete_types",
            "needs `version`, because without it each event is one row",
        ),
        (
            (consumer.delete_types.iter()).any(|it| consumer.types.contains(it)),
            "delete_types",
            "`types` has one of these types too: list it only once",
        ),
        (
            consumer.version_gaps == VersionGaps::Hold,
            "version_gaps",
            "\"hold\" is for events that are differences, and a table takes whole states: leave it out, or use a function",
        ),
        (
            keeps_state && consumer.has_several_topics(),
            "version",
            "a table with versions takes one topic, because the keys of two could collide: name it in `topic`",
        ),
        (
            earlier.iter().any(shares_state),
            "table",
            "an earlier `[[consumer]]` writes this table, and one with versions takes only one topic: give each its own",
        ),
        (
            keeps_state && (lacks(ColumnSource::Key) || lacks(ColumnSource::Version)),
            "columns",
            "with `version`, one column must have the source \"key\", and another \"version\"",
        ),
        (
            !keeps_state && has(ColumnSource::Version),
            "columns",
            "the source \"version\" needs the setting `version`, which names its header or path",
        ),
        (
            !keeps_state && lacks(ColumnSource::Id),
            "columns",
            "without `version` each event is one row, so a unique column of type uuid must have the source \"id\"; \
             for each key's newest state, set `version`",
        ),
    ];
    let (_, key, message) = problems.into_iter().find(|(applies, ..)| *applies)?;
    Some((key, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_is_a_word_a_header_or_a_path() {
        let path = |steps: &[&str]| {
            Some(ColumnSource::Payload(
                steps.iter().map(|it| (*it).into()).collect(),
            ))
        };
        for (text, expected) in [
            ("payload", path(&[])),
            ("payload->'a::b'->>0", path(&["a::b", "0"])),
            ("header.a.b", Some(ColumnSource::Header("a.b".into()))),
            ("header.", None),
            ("total", None),
            ("payload.total", None),
            ("payload->total::int", None),
        ] {
            assert_eq!(ColumnSource::parse(text), expected, "{text}");
        }
    }
}
