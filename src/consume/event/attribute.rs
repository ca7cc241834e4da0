//! Where an attribute of an event, such as its id, is in a record: in a header, or in the JSON value.

use std::{borrow::Cow, collections::HashMap, fmt};

use serde_json::value::RawValue;

use crate::{consume::core::ConsumerRecord, core::record::path::Path};

/// What a path calls the record's value, as `walpost.event` does.
const PAYLOAD: &str = "payload";

#[derive(Clone, Debug)]
pub struct Attribute {
    /// As configured.
    name: String,
    /// The steps of a path such as `payload->id`. Empty for a header.
    steps: Vec<String>,
}

impl Attribute {
    /// Takes a path into the value, such as `payload->a->0` or `payload->>'id'`. Any other name is that of a
    /// header.
    pub fn new(name: &str) -> Self {
        // `column` is the part before the first arrow. A name without an arrow is no path.
        let path = Path::parse(name).filter(|path| path.column == PAYLOAD);
        let steps = path.into_iter().flat_map(|path| path.steps);
        Attribute {
            name: name.to_owned(),
            steps: steps.map(str::to_owned).collect(),
        }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn is_in_payload(&self) -> bool {
        !self.steps.is_empty()
    }

    /// Returns the attribute's text, which is not empty and has no zero byte, as PostgreSQL cannot store one. A
    /// header of exactly this name takes precedence over the path, as a column does for the publisher.
    pub fn read<'a>(&self, record: &'a ConsumerRecord) -> Option<Cow<'a, str>> {
        let header = record.header(&self.name).map(Cow::Borrowed);
        header.or_else(|| self.in_payload(record.value.as_deref()?))
    }

    /// Returns the string or the number at the end of the path. `None`: the attribute is a header, the value is not
    /// JSON, or the path finds no valid text.
    pub fn in_payload<'a>(&self, value: &'a [u8]) -> Option<Cow<'a, str>> {
        if !self.is_in_payload() {
            return None;
        }
        let mut json = std::str::from_utf8(value).ok()?;
        for step in &self.steps {
            json = child(json, step)?.get();
        }
        let text = match json.as_bytes().first()? {
            b'"' => Cow::Owned(serde_json::from_str::<String>(json).ok()?),
            // As written: a float would round a long id.
            b'-' | b'0'..=b'9' => Cow::Borrowed(json),
            _ => return None,
        };
        (!text.is_empty() && !text.contains('\0')).then_some(text)
    }
}

impl fmt::Display for Attribute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_in_payload() {
            write!(f, "field {}", self.name)
        } else {
            write!(f, "header {}", self.name)
        }
    }
}

/// Returns a field of an object, or an element of an array.
fn child<'a>(json: &'a str, step: &str) -> Option<&'a RawValue> {
    if json.trim_start().starts_with('[') {
        let elements: Vec<&RawValue> = serde_json::from_str(json).ok()?;
        return elements.get(step.parse::<usize>().ok()?).copied();
    }
    let fields: HashMap<String, &RawValue> = serde_json::from_str(json).ok()?;
    fields.get(step).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_finds_a_string_or_a_number_and_nothing_else() {
        for (name, value, expected) in [
            ("payload->id", r#" {"id": "a\u00e9"} "#, Some("aé")),
            ("payload->>'id'", r#"{"id": 1, "id": 2}"#, Some("2")),
            (
                "payload->id",
                r#"{"id": 123456789012345678901}"#,
                Some("123456789012345678901"),
            ),
            (
                "payload->a->1->b",
                r#"{"a": [0, {"b": "deep"}]}"#,
                Some("deep"),
            ),
            ("payload->id", r#"{"data": {"id": "inner"}}"#, None),
            ("payload->id", r#"{"id": null}"#, None),
            ("payload->id", r#"{"id": {}}"#, None),
            ("payload->id", r#"{"id": ""}"#, None),
            ("payload->id", r#"{"id": "a\u0000"}"#, None),
            ("payload->id", r#"{"id": "a""#, None),
            ("id", r#"{"id": "a"}"#, None),
        ] {
            let record = ConsumerRecord {
                value: Some(value.into()),
                ..ConsumerRecord::default()
            };
            let found = Attribute::new(name).read(&record);
            assert_eq!(found.as_deref(), expected, "{name} in {value}");
        }
    }
}
