//! What a process is given: variables, secrets, and values with the place that they came from.

use std::{collections::BTreeMap, ffi::OsString};

use crate::{
    base::error::{Exit, Stop},
    stop,
};

/// A snapshot of the environment, so that nothing else reads the process's own and tests need not
/// touch it. A value that isn't UTF-8 is kept as unreadable and is an error only for who
/// asks for it.
#[derive(Clone, Default)]
pub struct Env(BTreeMap<String, Option<String>>);

impl Env {
    /// The environment of this process.
    pub fn of_process() -> Env {
        Env(std::env::vars_os()
            .map(|(name, value)| (lossy(name), value.into_string().ok()))
            .collect())
    }

    /// The value; `None` when it is not set.
    pub fn get(&self, name: &str) -> Result<Option<&str>, Stop> {
        match self.0.get(name) {
            None => Ok(None),
            Some(Some(value)) => Ok(Some(value)),
            Some(None) => Err(stop!(Exit::Usage, "{name}: the value is not UTF-8")),
        }
    }

    /// The value; `None` when it is not set or empty.
    pub fn filled(&self, name: &str) -> Result<Option<&str>, Stop> {
        Ok(self.get(name)?.filter(|value| !value.is_empty()))
    }

    /// Returns the same with one variable set, for a flag that stands for it.
    pub fn with(mut self, name: &str, value: &str) -> Env {
        self.0.insert(name.into(), Some(value.into()));
        self
    }

    /// Names, in alphabetical order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }
}

fn lossy(name: OsString) -> String {
    name.to_string_lossy().into_owned()
}

impl<N: Into<String>, V: Into<String>> FromIterator<(N, V)> for Env {
    fn from_iter<I: IntoIterator<Item = (N, V)>>(variables: I) -> Env {
        Env(variables
            .into_iter()
            .map(|(name, value)| (name.into(), Some(value.into())))
            .collect())
    }
}

impl std::fmt::Debug for Env {
    /// Names only: values may be secrets.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

/// Text that is never printed: `Debug` shows `***`.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    pub fn new(text: impl Into<String>) -> Self {
        Secret(text.into())
    }

    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("***")
    }
}

/// A value that is set somewhere.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    /// As in `outbox.0.columns.event_id`, or a parameter of the connection string.
    pub key: String,
    /// As TOML writes it; `None`: it may hold a secret.
    pub value: Option<String>,
    /// `file:line:column`, or a variable.
    pub from: String,
}

impl std::fmt::Display for Setting {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.value {
            Some(value) => write!(f, "{value} ({})", self.from),
            None => write!(f, "set, and not shown ({})", self.from),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt;

    use super::*;

    #[test]
    fn a_value_that_is_not_utf8_is_an_error_for_who_asks() {
        let value = OsString::from_vec(vec![0xff, b'x']);
        let env = Env(BTreeMap::from([(
            "PGUSER".to_string(),
            value.into_string().ok(),
        )]));
        assert_eq!(
            env.get("PGUSER").unwrap_err().to_string(),
            "PGUSER: the value is not UTF-8"
        );
        assert_eq!(env.get("PGHOST").unwrap(), None);
    }
}
