//! Validation by JSON Schema. A `$ref` leads to one of the given references, never to a file or
//! a server.

mod bounds;
mod metered;
mod patterns;
#[cfg(test)]
mod tests;

use std::{
    error::Error,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use jsonschema::{
    Draft, Retrieve, Uri, ValidationError, Validator, error::ValidationErrorKind,
    paths::LocationSegment,
};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use self::{
    bounds::Graph,
    metered::{Metered, MeteredJson, within},
};
use super::{
    error::{MISSING_FIELD, Mismatch, REPEATED_FIELD, SchemaError, UNKNOWN_FIELD, shorten},
    json::{Kind, Tape, Value},
    limits::MAX_DEPTH,
    source::{Reference, check_size, without_bom},
};

/// The URI of the folder, for schemas without an `$id`.
const BASE: &str = "walpost:///";

/// A validation may take this many steps, and more for each byte of JSON, up to a maximum. The
/// search for the error gets no more than the first, since each of its steps may take memory.
const STEPS: usize = 50_000;
const STEPS_PER_BYTE: usize = 256;
const MAX_STEPS: usize = 64_000_000;

const NOT_IN_PATH: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'.')
    .remove(b'-')
    .remove(b'_');

#[derive(Debug)]
pub struct JsonSchema {
    validator: Validator<MeteredJson>,
    only_field: Option<String>,
}

impl JsonSchema {
    pub fn of_registry(text: &str, references: &[&Reference]) -> Result<Self, SchemaError> {
        let references = references.iter().copied().cloned().collect();
        // Draft 7 is the default of Confluent's registry.
        JsonSchema::compile("", text, references, Draft::Draft7)
    }

    pub fn of_folder(name: &str, files: &[Reference]) -> Result<Self, SchemaError> {
        let file = files.iter().find(|file| file.name == name);
        let file = file.ok_or_else(|| SchemaError::new(format_args!("there is no file {name}")))?;
        check_size(file.text.len(), 0)?;
        JsonSchema::compile(name, &file.text, files.into(), Draft::Draft202012)
    }

    fn compile(
        name: &str,
        text: &str,
        references: Arc<[Reference]>,
        default_draft: Draft,
    ) -> Result<Self, SchemaError> {
        let invalid = |problem: &dyn std::fmt::Display| {
            SchemaError::new(format_args!(
                "the schema is not a valid JSON Schema: {problem}"
            ))
        };
        let schema = parse(text).map_err(|mismatch| invalid(&mismatch))?;
        let unresolved = |error: &dyn Error| {
            let error = error.to_string().replace(BASE, "");
            SchemaError::new(format_args!(
                "a $ref or $schema cannot be resolved: {error}"
            ))
        };
        let base = format!("{BASE}{}", utf8_percent_encode(name, NOT_IN_PATH));
        let references = || References {
            all: references.clone(),
            is_folder: !name.is_empty(),
            bytes: text.len().into(),
            count: 0.into(),
        };
        let graph = Graph::of(&schema, &base, default_draft.detect(&schema), references());
        graph.map_err(|error| unresolved(&error))?.check()?;
        let mut options = jsonschema::options_for::<MeteredJson>()
            .with_base_uri(base)
            .should_validate_formats(true)
            .with_retriever(references());
        if schema.get("$schema").is_none() {
            options = options.with_draft(default_draft);
        }
        let validator = options.build(&schema).map_err(|error| match error.kind() {
            ValidationErrorKind::Referencing(error) => unresolved(error),
            _ => invalid(&locate(Mismatch::new(&error), &error)),
        })?;
        let properties = schema.get("properties").and_then(|all| all.as_object());
        let only = properties.filter(|all| all.len() == 1);
        Ok(JsonSchema {
            validator,
            only_field: only.and_then(|all| all.keys().next().cloned()),
        })
    }

    pub fn only_field(&self) -> Option<String> {
        self.only_field.clone()
    }

    pub fn validate(&self, value: Value<'_>) -> Result<(), Mismatch> {
        let instance = to_serde(value)?;
        let steps = (STEPS + STEPS_PER_BYTE * value.text().len()).min(MAX_STEPS);
        match within(steps, || self.validator.is_valid(Metered(&instance))) {
            Some(true) => return Ok(()),
            Some(false) => {}
            None => return Err(Mismatch::new("the validation takes too many steps")),
        }
        Err(
            match within(STEPS, || self.validator.validate(Metered(&instance))) {
                Some(Err(error)) => explain(&error, 0),
                _ => Mismatch::new(
                    "the payload is invalid, and too large or too deep to find the field",
                ),
            },
        )
    }
}

/// `level` counts the `anyOf` and `oneOf` around the error.
fn explain(error: &ValidationError<'_>, level: usize) -> Mismatch {
    use ValidationErrorKind as Why;
    let mismatch = match error.kind() {
        Why::Required { property } => {
            Mismatch::new(MISSING_FIELD).in_field(property.as_str().unwrap_or_default())
        }
        Why::AdditionalProperties { unexpected } | Why::UnevaluatedProperties { unexpected } => {
            Mismatch::new(UNKNOWN_FIELD).in_key(unexpected.first().map_or("", String::as_str))
        }
        // These would quote the payload even when masked.
        Why::UnevaluatedItems { .. } | Why::AdditionalItems { .. } => {
            Mismatch::new("the array has more items than the schema allows")
        }
        Why::PropertyNames { .. } => Mismatch::new("a key does not fit propertyNames"),
        kind => {
            // An optional object is "null or that object"; the fault is inside of the latter.
            if let Why::AnyOf { context } | Why::OneOfNotValid { context } = kind
                && level < MAX_DEPTH
            {
                let inner = context.iter().filter_map(|branch| branch.first());
                let deepest = inner
                    .rev()
                    .map(|error| explain(error, level + 1))
                    .max_by_key(Mismatch::depth);
                let own_depth = error.instance_path().segments().count();
                if let Some(deepest) = deepest.filter(|inner| inner.depth() > own_depth) {
                    return deepest;
                }
            }
            Mismatch::new(shorten(&error.masked_with("the value").to_string(), 200))
        }
    };
    locate(mismatch, error)
}

fn locate(mismatch: Mismatch, error: &ValidationError<'_>) -> Mismatch {
    let steps: Vec<_> = error.instance_path().segments().collect();
    let keywords = format!("{}/", error.evaluation_path());
    let is_declared = |name: &str| keywords.contains(&format!("/properties/{name}/"));
    steps.iter().rfold(mismatch, |mismatch, step| match step {
        LocationSegment::Property(name) if is_declared(name) => mismatch.in_field(name),
        LocationSegment::Property(name) => mismatch.in_key(name),
        // The library also takes a key of digits for an index. Items have one of these keywords.
        LocationSegment::Index(index) if !keywords.to_lowercase().contains("items/") => {
            mismatch.in_key(&index.to_string())
        }
        LocationSegment::Index(index) => mismatch.in_item(*index),
    })
}

fn parse(text: &str) -> Result<serde_json::Value, Mismatch> {
    let mut schema = to_serde(Tape::default().parse(without_bom(text).as_bytes())?.root())?;
    patterns::escape_hyphens(&mut schema);
    Ok(schema)
}

pub fn title(text: &str) -> Option<Arc<str>> {
    let mut tape = Tape::default();
    let document = tape.parse(text.as_bytes()).ok()?;
    document.root().get("title")?.string().map(Arc::from)
}

/// Refuses a repeated key: a consumer might read another of its values than was validated.
fn to_serde(value: Value<'_>) -> Result<serde_json::Value, Mismatch> {
    Ok(match value.kind() {
        Kind::Null => serde_json::Value::Null,
        Kind::False => false.into(),
        Kind::True => true.into(),
        Kind::String => value.text().into(),
        Kind::Number => {
            let expected = |_| Mismatch::expected("a number below 1e308", value);
            serde_json::Value::Number(value.text().parse().map_err(expected)?)
        }
        Kind::Array => {
            let items = value.items().enumerate();
            let items = items.map(|(index, item)| to_serde(item).map_err(|e| e.in_item(index)));
            serde_json::Value::Array(items.collect::<Result<_, _>>()?)
        }
        Kind::Object => {
            let mut object = serde_json::Map::new();
            for (key, member) in value.members() {
                let member = to_serde(member).map_err(|e| e.in_key(key))?;
                if object.insert(key.to_owned(), member).is_some() {
                    return Err(Mismatch::new(REPEATED_FIELD).in_key(key));
                }
            }
            object.into()
        }
    })
}

struct References {
    all: Arc<[Reference]>,
    is_folder: bool,
    /// What has been handed out, with the schema itself.
    bytes: AtomicUsize,
    count: AtomicUsize,
}

impl References {
    /// Finds a reference by its name, then by its `$id`, then by the end of the URI: an `$id`
    /// turns a relative `$ref` into a URL.
    fn find(&self, uri: &str) -> Option<&Reference> {
        let path = percent_decode_str(uri).decode_utf8_lossy();
        let relative = path.strip_prefix(BASE);
        let is_named = |other: &&Reference| other.name == relative.unwrap_or(uri);
        let has_id = |other: &&Reference| {
            let schema = parse(&other.text).unwrap_or_default();
            let id = schema.get("$id").or_else(|| schema.get("id"));
            let id = id
                .and_then(|id| id.as_str())
                .map(|id| id.trim_end_matches('#'));
            id == Some(relative.unwrap_or(uri))
        };
        let ends_path = |other: &&Reference| {
            let name = other.name.trim_start_matches(['.', '/']);
            path.strip_suffix(name)
                .is_some_and(|start| start.ends_with('/'))
        };
        let all = || self.all.iter();
        let found = all().find(is_named).or_else(|| all().find(has_id));
        if found.is_some() || (self.is_folder && relative.is_some()) {
            return found;
        }
        all().filter(ends_path).max_by_key(|other| other.name.len())
    }
}

impl Retrieve for References {
    fn retrieve(
        &self,
        uri: &Uri<String>,
    ) -> Result<serde_json::Value, Box<dyn Error + Send + Sync>> {
        let found = self.find(uri.as_str()).ok_or(if self.is_folder {
            "no file of the folder has that path or $id, and nothing is fetched"
        } else {
            "the schema is registered without a reference of that name, and nothing is fetched"
        })?;
        let bytes = self.bytes.fetch_add(found.text.len(), Ordering::Relaxed) + found.text.len();
        check_size(bytes, self.count.fetch_add(1, Ordering::Relaxed) + 1)?;
        Ok(parse(&found.text).map_err(|mismatch| format!("{}: {mismatch}", found.name))?)
    }
}
