//! Checks or encodes a row's payload and key with the schema that the row names. This module
//! performs no I/O: a schema that is not in the [`Cache`] makes the row fail with [`PENDING`], and
//! whoever maps rows runs the cache's lookups and maps the row again.

pub mod cache;
pub mod rule;

use self::{
    cache::{Cache, Loaded},
    rule::{Origin, Rule, Version},
};
use super::{
    row::{OutboxRow, Unmappable},
    topic_template::Part,
};

/// The first lookup of the row's schema has no answer yet. No dead letter has this code.
pub const PENDING: &str = "schema_pending";
pub const MISMATCH: &str = "schema_mismatch";

/// In bytes: the longest subject, event type or version.
const LONGEST_NAME: usize = 500;

/// A record's key and value.
type KeyAndValue<'a> = (Option<&'a [u8]>, Option<&'a [u8]>);

/// The schemas of a mapper, with buffers that are used again for every row.
#[derive(Default)]
pub struct Schemas {
    cache: Cache,
    /// Payloads and keys pass unchecked.
    is_off: bool,
    subject: String,
    key: Vec<u8>,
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
                encoded.map_err(|why| mismatch("key", schema, why))?;
                Some(&self.key[..])
            }
            _ => key,
        };
        let Some(payload) = payload else {
            return Ok((key, None));
        };
        let version = name(&rules.value, row, topic, &mut self.subject)?;
        let schema = self.cache.get(&rules.value, &self.subject, version)?;
        let encoded = schema.encoder().encode(payload, value);
        encoded.map_err(|why| mismatch("payload", schema, why))?;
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
        checked.map_err(|why| mismatch("payload", schema, why))
    }
}

#[cold]
fn mismatch(part: &str, schema: &Loaded, why: impl std::fmt::Display) -> Unmappable {
    let text = format!("the {part} does not fit {}: {why}", schema.title);
    Unmappable::new(MISMATCH, text)
}

/// Writes the row's subject, and returns its version, which is empty for the latest.
fn name<'a>(
    rule: &'a Rule,
    row: &'a OutboxRow<'_>,
    topic: &str,
    subject: &mut String,
) -> Result<&'a str, Unmappable> {
    subject.clear();
    for part in rule.subject.parts() {
        subject.push_str(match part {
            Part::Literal(text) => text,
            Part::Column(name) if rule.means_topic(name) => topic,
            Part::Column(name) => text(row, name)?.ok_or_else(|| bad_name(name, "is NULL"))?,
        });
    }
    // Servers resolve these segments of a URL even if they are percent-encoded.
    if matches!(subject.as_str(), "" | "." | "..") {
        let text = format!("{subject:?} cannot be the name of a schema");
        return Err(Unmappable::new("schema_name_invalid", text));
    }
    let column = match &rule.version {
        Version::Fixed(version) => return Ok(version),
        Version::Latest => return Ok(""),
        Version::Column(column) => column,
    };
    let version = text(row, column)?.unwrap_or_default();
    if matches!(rule.origin, Origin::Registry { .. }) && !rule::is_version(version) {
        return Err(bad_name(column, "is no number from 1 to 2147483647"));
    }
    Ok(version)
}

fn text<'a>(row: &'a OutboxRow<'_>, column: &str) -> Result<Option<&'a str>, Unmappable> {
    let Some(bytes) = row.field(row.shape.schema_field(column))? else {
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
