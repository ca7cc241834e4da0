//! How the rows of a table find their schemas, as the configuration says it.

use std::{path::PathBuf, sync::Arc};

use crate::{codec, core::record::topic_template::Template};

/// In a subject's template, this name is the record's topic and no column.
const TOPIC: &str = "topic";

#[derive(Debug)]
pub struct Rules {
    pub value: Arc<Rule>,
    /// `None`: keys are not encoded.
    pub key: Option<Arc<Rule>>,
}

impl Rules {
    /// Returns the columns that select a schema.
    pub fn columns(&self) -> impl Iterator<Item = &str> {
        let rules = [&self.value].into_iter().chain(&self.key);
        rules.flat_map(|rule| {
            let version = match &rule.version {
                Version::Column(name) => Some(name.as_str()),
                Version::Latest | Version::NewestFitting | Version::Fixed(_) => None,
            };
            let subject = rule.subject.columns();
            subject
                .filter(|name| !rule.means_topic(name))
                .chain(version)
                .chain(rule.message.iter().flat_map(Template::columns))
        })
    }
}

/// Selects the schema of a row's value, or of its key.
#[derive(Debug)]
pub struct Rule {
    /// The configuration's key, such as `outbox.0.key_subject`. No two rules have the same.
    pub key: String,
    pub origin: Origin,
    /// Of files: the event type.
    pub subject: Template,
    pub version: Version,
    /// The Protobuf message, if columns select it.
    pub message: Option<Template>,
}

impl Rule {
    pub fn is_of_files(&self) -> bool {
        matches!(self.origin, Origin::Folder(_))
    }

    /// Returns whether this name in the subject's template stands for the record's topic.
    pub fn means_topic(&self, name: &str) -> bool {
        name == TOPIC && !self.is_of_files()
    }
}

#[derive(Debug)]
pub enum Origin {
    Registry {
        format: codec::Format,
        options: codec::Options,
        /// Events go out in the clear although a rule of their data contract encrypts them.
        ignores_encryption: bool,
    },
    /// JSON Schema files. The payload is only checked.
    Folder(PathBuf),
}

#[derive(Debug)]
pub enum Version {
    /// Of files: the one whose name has no version.
    Latest,
    /// The latest, or for a payload that does not fit it, the newest earlier one that it fits.
    NewestFitting,
    Fixed(String),
    Column(String),
}

/// Returns whether a registry can have a version of this number.
pub fn is_version(text: &str) -> bool {
    !text.starts_with('+') && text.parse::<i32>().is_ok_and(|number| number > 0)
}
