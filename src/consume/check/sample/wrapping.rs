//! JSON that Kafka Connect's converters have wrapped or quoted. A function that reads a field of such a value gets NULL,
//! and the event counts as applied. walpost does not open the value, because existing functions do that themselves.

use serde_json::Value;

use crate::base::finding::Findings;

/// Opens each of the forms, and leaves a plain event as it is.
const ANY_FORM: &str = "(CASE WHEN jsonb_typeof((e).payload) = 'string' THEN ((e).payload #>> '{}')::jsonb \
    WHEN jsonb_typeof((e).payload->'schema') IN ('object', 'null') AND (e).payload ? 'payload' \
    THEN ((e).payload->>'payload')::jsonb ELSE (e).payload END)";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wrapping {
    /// `"{\"a\": 1}"`
    Quoted,
    /// `{"schema": …, "payload": {"a": 1}}`
    Wrapped,
    /// `{"schema": …, "payload": "{\"a\": 1}"}`
    WrappedAndQuoted,
}

impl Wrapping {
    /// Returns `None` unless the value has an object or an array inside one of these forms.
    pub fn of(value: &[u8]) -> Option<Wrapping> {
        let is_document =
            |text: &str| matches!(text.parse(), Ok(Value::Object(_) | Value::Array(_)));
        // An application's own envelope may name its schema in a string.
        let is_schema = |schema: &Value| schema.is_null() || schema.is_object();
        match serde_json::from_slice(value).ok()? {
            Value::String(text) if is_document(&text) => Some(Wrapping::Quoted),
            Value::Object(fields)
                if fields.len() == 2 && fields.get("schema").is_some_and(is_schema) =>
            {
                match fields.get("payload")? {
                    Value::Object(_) | Value::Array(_) => Some(Wrapping::Wrapped),
                    Value::String(text) if is_document(text) => Some(Wrapping::WrappedAndQuoted),
                    _ => None,
                }
            }
            _ => None,
        }
    }

    fn place(self) -> &'static str {
        match self {
            Wrapping::Quoted => "a string",
            Wrapping::Wrapped => "Kafka Connect's wrapper",
            Wrapping::WrappedAndQuoted => "a string inside Kafka Connect's wrapper",
        }
    }

    /// Returns the SQL that gives the event as `jsonb`.
    fn expression(self) -> &'static str {
        match self {
            Wrapping::Quoted => "((e).payload #>> '{}')::jsonb",
            Wrapping::Wrapped => "((e).payload->'payload')",
            Wrapping::WrappedAndQuoted => "((e).payload->>'payload')::jsonb",
        }
    }
}

/// `wrappings` has an entry for each of the `sampled` records that is wrapped.
pub fn check(name: &str, wrappings: &[Wrapping], sampled: usize, findings: &mut Findings) {
    let Some(first) = wrappings.first() else {
        return;
    };
    let count = wrappings.len();
    let is_one_form = wrappings.iter().all(|it| it == first);
    let place = if is_one_form {
        first.place()
    } else {
        "a string or in Kafka Connect's wrapper"
    };
    // The expression for one form would make NULL of the other records.
    let expression = if is_one_form && count == sampled {
        first.expression()
    } else {
        ANY_FORM
    };
    let message = format!(
        "consumer {name}: {count} of {sampled} sampled records have their JSON in {place}. A function that reads (e).payload->>'FIELD' gets \
         NULL, and the event still counts as applied"
    );
    let fix = format!(
        "let the function read the event from `{expression}`; if it already does, nothing is wrong"
    );
    findings.warn("consumer.payload", name, message, &fix);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_that_only_resemble_a_wrapper_are_not_reported() {
        for value in [
            r#"{"payload": {}, "id": 1}"#,
            r#"{"schema": "order.v1", "payload": {}}"#,
            r#"{"schema": {}, "payload": {}, "id": 1}"#,
            r#""{not JSON""#,
            r#""42""#,
            "not JSON",
        ] {
            assert_eq!(Wrapping::of(value.as_bytes()), None, "{value}");
        }
    }
}
