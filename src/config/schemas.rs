//! The keys of `[[outbox]]` and `[[consumer]]` that concern schemas, and the rules made of them.

use std::{fmt, sync::Arc};

use serde::{
    Deserialize, Deserializer,
    de::{Error, Visitor},
};

use super::{Outbox, Problem};
use crate::{
    codec,
    core::record::{
        mapping::{Encoding, Format},
        schemas::rule::{Origin, Rule, Rules, Version, is_version},
        topic_template::{Part, Template},
    },
};

pub(super) const NO_FEATURE: &str = "this build of walpost lacks the feature `schemas`: use a release, or build with `--features schemas`";

const NEWEST_FITTING: &str = "newest-fitting";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UnknownFields {
    #[default]
    Error,
    Ignore,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum KeyFormat {
    /// Not encoded with a schema.
    #[default]
    Text,
    Avro,
    Protobuf,
    JsonSchema,
}

/// What becomes of a time with more digits than its Avro type has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TimePrecision {
    /// It is refused.
    #[default]
    Exact,
    Truncate,
}

/// What a rule of a data contract that encrypts leads to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EncryptionRules {
    /// The schema cannot be used.
    #[default]
    Error,
    /// Events are sent in the clear.
    Ignore,
}

/// The parts of a record that a consumer turns from the wire format into JSON.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Decode {
    None,
    #[default]
    Value,
    /// Not the default, as a binary key may begin with a zero byte too.
    KeyAndValue,
}

/// Takes a number as its text.
pub(super) fn version<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    struct Text;
    impl Visitor<'_> for Text {
        type Value = String;
        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("\"latest\", \"newest-fitting\", a number, or a column such as \"{schema_version}\"")
        }
        fn visit_str<E: Error>(self, text: &str) -> Result<String, E> {
            Ok(text.into())
        }
        fn visit_i64<E: Error>(self, number: i64) -> Result<String, E> {
            Ok(number.to_string())
        }
    }
    deserializer.deserialize_any(Text)
}

/// Returns how the table's rows find their schemas. `path` is that of the `[[outbox]]`.
pub(super) fn rules(outbox: &Outbox, path: &str) -> Result<Option<Rules>, Problem> {
    check(outbox).map_err(|(key, why)| Problem::new(format!("{path}.{key}"), why))?;
    let format = match outbox.format {
        Format::Avro => codec::Format::Avro,
        Format::Protobuf => codec::Format::Protobuf,
        Format::JsonSchema => codec::Format::JsonSchema,
        _ => return Ok(files(outbox, path)),
    };
    let origin = |format, options| Origin::Registry {
        format,
        options: codec::Options {
            truncate_times: outbox.time_precision == TimePrecision::Truncate,
            ..options
        },
        ignores_encryption: outbox.encryption_rules == EncryptionRules::Ignore,
    };
    let message = Some(&outbox.protobuf_message).filter(|name| !name.is_empty());
    let template = message.map(|name| Template::parse(name)).transpose();
    let template = template
        .map_err(|why| Problem::new(format!("{path}.protobuf_message"), why.to_string()))?
        .filter(|template| template.columns().next().is_some());
    let options = codec::Options {
        message: message.filter(|_| template.is_none()).cloned(),
        drop_unknown_fields: outbox.unknown_fields == UnknownFields::Ignore,
        ..codec::Options::default()
    };
    let value = registered(
        format!("{path}.subject"),
        origin(format, options),
        or(&outbox.subject, "{topic}-value"),
        &outbox.subject_version,
        template,
    )?;
    let format = match outbox.key_format {
        KeyFormat::Text => return Ok(Some(Rules { value, key: None })),
        KeyFormat::Avro => codec::Format::Avro,
        KeyFormat::Protobuf => codec::Format::Protobuf,
        KeyFormat::JsonSchema => codec::Format::JsonSchema,
    };
    let key = Some(registered(
        format!("{path}.key_subject"),
        origin(format, codec::Options::default()),
        or(&outbox.key_subject, "{topic}-key"),
        &outbox.key_subject_version,
        None,
    )?);
    Ok(Some(Rules { value, key }))
}

fn or<'a>(text: &'a str, default: &'a str) -> &'a str {
    if text.is_empty() { default } else { text }
}

fn registered(
    key: String,
    origin: Origin,
    subject: &str,
    version: &str,
    message: Option<Template>,
) -> Result<Arc<Rule>, Problem> {
    if subject.contains(char::is_control) {
        return Err(Problem::new(key, "cannot have control characters"));
    }
    let subject = Template::parse(subject).map_err(|why| Problem::new(&key, why.to_string()))?;
    let template = Template::parse(version).ok();
    let version = match (version, template.as_ref().map(Template::parts)) {
        ("" | "latest", _) => Version::Latest,
        (NEWEST_FITTING, _) => Version::NewestFitting,
        _ if is_version(version) => Version::Fixed(version.into()),
        (_, Some([Part::Column(name)])) => Version::Column(name.clone()),
        _ => {
            let why = "write \"latest\", \"newest-fitting\", a number from 1 on, or a column in braces, such as \"{schema_version}\"";
            return Err(Problem::new(format!("{key}_version"), why));
        }
    };
    Ok(Arc::new(Rule {
        key,
        origin,
        subject,
        version,
        message,
    }))
}

fn files(outbox: &Outbox, path: &str) -> Option<Rules> {
    let event_type = outbox.columns.event_type.as_ref();
    let event_type = event_type.filter(|_| !outbox.schemas.is_empty())?;
    let version = outbox.columns.schema_version.clone();
    let value = Arc::new(Rule {
        key: format!("{path}.schemas"),
        origin: Origin::Folder(outbox.schemas.clone().into()),
        subject: Template::column(event_type),
        version: version.map_or(Version::Latest, Version::Column),
        message: None,
    });
    Some(Rules { value, key: None })
}

/// Refuses keys that would have no effect or cannot work. The error is the key, and why.
fn check(outbox: &Outbox) -> Result<(), (&'static str, &'static str)> {
    const REGISTERED: &str =
        "applies only to formats avro, protobuf and json-schema: remove it, or set `format`";
    const OF_KEYS: &str = "applies only to an encoded key: remove it, or set `key_format`";
    let (is_registered, has_files) = (outbox.format.is_registered(), !outbox.schemas.is_empty());
    let encodes_key = outbox.key_format != KeyFormat::Text;
    let is_set = |text: &str| !text.is_empty();
    let refusals = [
        (!codec::AVAILABLE && is_registered, "format", NO_FEATURE),
        (!codec::AVAILABLE && has_files, "schemas", NO_FEATURE),
        (
            !is_registered && is_set(&outbox.subject),
            "subject",
            REGISTERED,
        ),
        (
            !is_registered && is_set(&outbox.subject_version),
            "subject_version",
            REGISTERED,
        ),
        (!is_registered && encodes_key, "key_format", REGISTERED),
        (
            !encodes_key && is_set(&outbox.key_subject),
            "key_subject",
            OF_KEYS,
        ),
        (
            !encodes_key && is_set(&outbox.key_subject_version),
            "key_subject_version",
            OF_KEYS,
        ),
        (
            outbox.unknown_fields == UnknownFields::Ignore
                && !matches!(outbox.format, Format::Avro | Format::Protobuf),
            "unknown_fields",
            "applies only to formats avro and protobuf; a JSON Schema decides by its `additionalProperties`: remove it",
        ),
        (
            outbox.key_subject_version == NEWEST_FITTING,
            "key_subject_version",
            "cannot be \"newest-fitting\", as the version decides a key's partition: write a number",
        ),
        (
            outbox.time_precision == TimePrecision::Truncate
                && outbox.format != Format::Avro
                && outbox.key_format != KeyFormat::Avro,
            "time_precision",
            "applies only to format avro: remove it",
        ),
        (
            !is_registered && outbox.encryption_rules == EncryptionRules::Ignore,
            "encryption_rules",
            REGISTERED,
        ),
        (
            is_set(&outbox.protobuf_message) && outbox.format != Format::Protobuf,
            "protobuf_message",
            "applies only to format protobuf: remove it",
        ),
        (
            encodes_key && !is_set(&outbox.key),
            "key_format",
            "has no effect, as records have no key: remove it, or set `key`",
        ),
        (
            encodes_key && outbox.key_encoding != Encoding::Text,
            "key_format",
            "excludes `key_encoding`: remove one of them",
        ),
        (
            has_files && is_registered,
            "schemas",
            "is for tables without a registry, and this `format` takes its schemas from one: remove one of them",
        ),
        (
            has_files && outbox.columns.event_type.is_none(),
            "schemas",
            "has a file for each event type, but columns.event_type is switched off: name a column",
        ),
        (
            (has_files || is_registered) && outbox.columns.payload.is_none(),
            "columns.payload",
            "is switched off, so a schema has nothing to check: name a column",
        ),
    ];
    match refusals.into_iter().find(|(applies, ..)| *applies) {
        Some((_, key, why)) => Err((key, why)),
        None => Ok(()),
    }
}
