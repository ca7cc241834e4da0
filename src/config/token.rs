//! The keys that name a source of tokens or of passwords.

use std::path::PathBuf;

use serde::{Deserialize, Deserializer, de::Error as _};

use super::{Problem, units};
use crate::net::token::{Command, Source, aws::is_region};

/// `[kafka.token]`. At most one key is set.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Token {
    #[serde(deserialize_with = "units::path_or_empty")]
    pub file: Option<PathBuf>,
    #[serde(deserialize_with = "command")]
    pub command: Option<Command>,
    #[serde(deserialize_with = "region")]
    pub aws_msk: Option<String>,
}

impl Token {
    pub fn source(&self) -> Option<Source> {
        let file = self.file.clone().map(Source::File);
        file.or_else(|| self.command.clone().map(Source::Command))
            .or_else(|| self.aws_msk.clone().map(Source::AwsMsk))
    }

    pub(super) fn check(&self) -> Result<(), Problem> {
        at_most_one([
            ("kafka.token.file", self.file.is_some()),
            ("kafka.token.command", self.command.is_some()),
            ("kafka.token.aws_msk", self.aws_msk.is_some()),
        ])
    }
}

pub(super) fn at_most_one<const N: usize>(keys: [(&str, bool); N]) -> Result<(), Problem> {
    let mut set = keys.iter().filter(|(_, is_set)| *is_set);
    match (set.next(), set.next()) {
        (Some((first, _)), Some((second, _))) => {
            let why = format!("cannot be set together with {first}; leave one out");
            Err(Problem::new(*second, why))
        }
        _ => Ok(()),
    }
}

/// An empty array or text means "left out". The error shows no value, as it may contain a secret.
pub fn command<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Command>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Written {
        Words(Vec<String>),
        Text(String),
    }
    let is_program = |word: &String| !word.trim().is_empty();
    match Written::deserialize(deserializer) {
        Ok(Written::Words(words)) if words.first().is_none_or(is_program) => {
            Ok(Command::new(words))
        }
        Ok(Written::Text(text)) if text.is_empty() => Ok(None),
        _ => Err(D::Error::custom(
            r#"expected an array of strings, the program and its arguments, such as ["get-token", "--raw"]; no shell runs it"#,
        )),
    }
}

/// An empty text means "left out".
pub fn region<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    match String::deserialize(deserializer) {
        Ok(text) if text.is_empty() => Ok(None),
        Ok(text) if is_region(&text) => Ok(Some(text)),
        _ => Err(D::Error::custom(
            r#"expected an AWS region, such as "eu-central-1""#,
        )),
    }
}
