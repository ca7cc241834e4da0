//! Schemas as text, before they are compiled.

use std::{collections::HashSet, fmt};

use super::{
    error::SchemaError,
    limits::{MAX_REFERENCES, MAX_SCHEMA_BYTES},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Avro,
    Protobuf,
    JsonSchema,
}

impl Format {
    /// Reads a registry's `schemaType`, which it leaves out for Avro.
    pub fn from_schema_type(schema_type: Option<&str>) -> Option<Format> {
        match schema_type {
            None | Some("AVRO") => Some(Format::Avro),
            Some("PROTOBUF") => Some(Format::Protobuf),
            Some("JSON") => Some(Format::JsonSchema),
            Some(_) => None,
        }
    }
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Format::Avro => "Avro",
            Format::Protobuf => "Protobuf",
            Format::JsonSchema => "JSON Schema",
        })
    }
}

/// What a schema is compiled for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    Encoding,
    /// Its records exist already, so no part that decoding does not need is a reason to refuse it.
    Decoding,
}

/// A schema that another may refer to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reference {
    /// The registry's name of the reference, or a file's path in its folder.
    pub name: String,
    pub text: String,
}

/// Returns the first reference of each name.
pub fn distinct(references: &[Reference]) -> Vec<&Reference> {
    let mut names = HashSet::new();
    let all = references.iter();
    all.filter(|other| names.insert(&other.name)).collect()
}

pub fn check_size(bytes: usize, references: usize) -> Result<(), SchemaError> {
    if bytes > MAX_SCHEMA_BYTES {
        return Err(SchemaError::new(format!(
            "the schema with its references is larger than the limit of {} MiB",
            MAX_SCHEMA_BYTES >> 20
        )));
    }
    if references > MAX_REFERENCES {
        return Err(SchemaError::new(format!(
            "the schema refers to more than the limit of {MAX_REFERENCES} others"
        )));
    }
    Ok(())
}

pub fn without_bom(text: &str) -> &str {
    text.strip_prefix('\u{feff}').unwrap_or(text)
}
