//! Checks or encodes a row's payload and key with the schema that the row names. This module
//! performs no I/O: a schema that is not in the [`Cache`] makes the row fail with [`PENDING`], and
//! whoever maps rows runs the cache's lookups and maps the row again.

pub mod cache;
pub mod rule;
pub mod warnings;

use self::{
    cache::{Cache, Loaded},
    rule::{Origin, Rule, Version},
    warnings::{Warning, Warnings},
};
use super::{
    mapping::Role,
    row::{OutboxRow, Unmappable},
    topic_template::{Part, Template},
};
use crate::codec::{Doubt, Event, Mismatch};

/// The first lookup of the row's schema has no answer yet. No dead letter has this code.
pub const PENDING: &str = "schema_pending";
pub const MISMATCH: &str = "schema_mismatch";

/// In bytes: the longest subject, event type or version.
const LONGEST_NAME: usize = 500;

/// Room for this many doubts is kept between rows.
const KEPT_DOUBTS: usize = 64;

/// A record's key and value.
pub(super) type KeyAndValue<'a> = (Option<&'a [u8]>, Option<&'a [u8]>);

/// The schemas of a mapper, with buffers that are used again for every row.
#[derive(Default)]
pub struct Schemas {
    cache: Cache,
    /// Payloads and keys pass unchecked.
    is_off: bool,
    subject: String,
    message: String,
    key: Vec<u8>,
    doubts: Vec<Doubt>,
    warnings: Warnings,
}

impl Schemas {
    /// For a mapper that only looks for a row's other faults.
    pub(super) fn off() -> Self {
        Schemas {
            is_off: true,
            ..Schemas::default()
        }
    }

    pub fn cache(&self) -> &Cache {
        &self.cache
    }

    pub fn cache_mut(&mut self) -> &mut Cache {
        &mut self.cache
    }

    pub fn take_warnings(&mut self) -> Vec<Warning> {
        self.warnings.take()
    }

    /// Returns key and value in the wire format. A tombstone stays one, and needs no schema.
    #[inline(never)]
    pub(super) fn encode<'a>(
        &'a mut self,
        row: &OutboxRow<'_>,
        topic: &str,
        (key, payload): KeyAndValue<'a>,
        value: &'a mut Vec<u8>,
    ) -> Result<KeyAndValue<'a>, Unmappable> {
        let Some(rules) = row.shape.mapping.schemas.as_ref().filter(|_| !self.is_off) else {
            return Ok((key, payload));
        };
        let key = match (&rules.key, key) {
            (Some(rule), Some(key)) => {
                let version = name(rule, row, topic, &mut self.subject)?;
                let (schema, to) = (self.cache.get(rule, &self.subject, version)?, &mut self.key);
                to.clear();
                let encoded = schema.encoder().encode_key(key, to);
                encoded.map_err(|why| mismatch("key", schema, &why, ""))?;
                self.warnings.note(schema, &[]);
                Some(&self.key[..])
            }
            _ => key,
        };
        let Some(payload) = payload else {
            return Ok((key, None));
        };
        let version = name(&rules.value, row, topic, &mut self.subject)?;
        let message = rules.value.message.as_ref();
        if let Some(template) = message {
            render(template, row, |_| None, &mut self.message)?;
        }
        let event_type = row.role(Role::EventType).ok().flatten();
        let event_type = event_type.and_then(|text| str::from_utf8(text).ok());
        let event = Event {
            event_type: event_type.unwrap_or_default().trim_end_matches(' '),
            message: message.map(|_| self.message.as_str()),
        };
        let latest = self.cache.get(&rules.value, &self.subject, version)?;
        let encoded = encode_value(latest, event, payload, value, &mut self.doubts);
        let schema = encoded.map_err(|(schema, why)| misfit(&rules.value, schema, &why))?;
        self.warnings.note(schema, &self.doubts);
        self.doubts.clear();
        self.doubts.shrink_to(KEPT_DOUBTS);
        Ok((key, Some(&value[..])))
    }

    /// Checks the payload against its file, if the table has a folder of schemas.
    pub(super) fn validate(
        &mut self,
        row: &OutboxRow<'_>,
        payload: &[u8],
    ) -> Result<(), Unmappable> {
        let rules = row.shape.mapping.schemas.as_ref().filter(|_| !self.is_off);
        let Some(rule) = rules
            .map(|rules| &rules.value)
            .filter(|it| it.is_of_files())
        else {
            return Ok(());
        };
        let version = name(rule, row, "", &mut self.subject)?;
        let schema = self.cache.get(rule, &self.subject, version)?;
        let checked = schema.schema.validate(payload);
        checked.map_err(|why| mismatch("payload", schema, &why, ""))
    }
}

/// Encodes with the newest version that fits, and returns it. The error is that of the newest one
/// that was tried.
fn encode_value<'a>(
    latest: &'a Loaded,
    event: Event<'_>,
    payload: &[u8],
    out: &mut Vec<u8>,
    doubts: &mut Vec<Doubt>,
) -> Result<&'a Loaded, (&'a Loaded, Mismatch)> {
    let mut newest = latest;
    if !latest.earlier.is_empty() {
        // A version without the event's record could only send it as another one.
        let has_record = |it: &Loaded| it.encoder().has_record_for(event.event_type);
        let needs_record = latest.versions().any(has_record);
        let versions = latest.versions();
        let mut versions = versions.filter(|it| !needs_record || has_record(it));
        newest = versions.clone().next().unwrap_or(latest);
        let fitting = versions.find(|it| it.encoder().try_event(event, payload, out, doubts));
        if let Some(fitting) = fitting {
            return Ok(fitting);
        }
    }
    let encoded = newest.encoder().encode_event(event, payload, out, doubts);
    encoded.map(|()| newest).map_err(|why| (newest, why))
}

#[cold]
fn misfit(rule: &Rule, schema: &Loaded, why: &Mismatch) -> Unmappable {
    let advice = match rule.version {
        Version::Latest if !schema.is_first_version => {
            "; if an application still writes an earlier version, set `subject_version = \"newest-fitting\"` in [[outbox]]"
        }
        Version::NewestFitting => "; it fits no other version either",
        _ => "",
    };
    mismatch("payload", schema, why, advice)
}

#[cold]
fn mismatch(part: &str, schema: &Loaded, why: &Mismatch, advice: &str) -> Unmappable {
    let what = format!("the {part} does not fit {}", schema.title);
    Unmappable {
        code: MISMATCH,
        text: format!("{what}: {why}{advice}"),
        summary: Some(format!("{what}: {}{advice}", why.summary()).into()),
    }
}

/// Writes the row's subject, and returns its version, which is empty for the latest.
fn name<'a>(
    rule: &'a Rule,
    row: &'a OutboxRow<'_>,
    topic: &str,
    subject: &mut String,
) -> Result<&'a str, Unmappable> {
    let topic = |name: &str| rule.means_topic(name).then_some(topic);
    render(&rule.subject, row, topic, subject)?;
    // Servers resolve these segments of a URL even if they are percent-encoded.
    if matches!(subject.as_str(), "" | "." | "..") {
        let text = format!("{subject:?} cannot be the name of a schema");
        return Err(Unmappable::new("schema_name_invalid", text));
    }
    let column = match &rule.version {
        Version::Fixed(version) => return Ok(version),
        Version::Latest | Version::NewestFitting => return Ok(""),
        Version::Column(column) => column,
    };
    let version = text(row, column)?.unwrap_or_default();
    if matches!(rule.origin, Origin::Registry { .. }) && !rule::is_version(version) {
        return Err(bad_name(column, "is no number from 1 to 2147483647"));
    }
    Ok(version)
}

/// Fills a template in. `other` has the text of a name that is no column.
fn render<'a>(
    template: &Template,
    row: &OutboxRow<'_>,
    other: impl Fn(&str) -> Option<&'a str>,
    to: &mut String,
) -> Result<(), Unmappable> {
    to.clear();
    for part in template.parts() {
        to.push_str(match part {
            Part::Literal(text) => text,
            Part::Column(name) => match other(name) {
                Some(text) => text,
                None => text(row, name)?.ok_or_else(|| bad_name(name, "is NULL"))?,
            },
        });
    }
    Ok(())
}

fn text<'a>(row: &'a OutboxRow<'_>, column: &str) -> Result<Option<&'a str>, Unmappable> {
    let Some(bytes) = row.optional_text(row.shape.schema_field(column))? else {
        return Ok(None);
    };
    let text = std::str::from_utf8(bytes).ok();
    match text.filter(|text| text.len() <= LONGEST_NAME && !text.contains(char::is_control)) {
        // Type char(n) fills its values with blanks.
        Some(text) => Ok(Some(text.trim_end_matches(' '))),
        None => {
            let why = format!("is no text of at most {LONGEST_NAME} bytes on one line");
            Err(bad_name(column, &why))
        }
    }
}

#[cold]
fn bad_name(column: &str, why: &str) -> Unmappable {
    let text = format!("column {column} selects the event's schema, but {why}");
    Unmappable::new("schema_name_invalid", text)
}
