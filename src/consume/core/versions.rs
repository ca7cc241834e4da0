//! The version guard: an event is stale if a higher version of its key was applied. An equal one
//! is not, because one change of an aggregate can have several events.
//!
//! Versions are read before the handler is called, and stored in the transaction that settles the
//! event. Records without a version cause no statement.

use std::collections::HashMap;

use super::{record::Record, session::Session};

/// The highest version of some keys.
#[derive(Clone, Debug, Default)]
pub struct Versions(HashMap<Vec<u8>, i64>);

impl Versions {
    /// Reads the stored versions of these records' keys.
    pub async fn read<S: Session>(session: &mut S, records: &[&Record]) -> Result<Self, S::Lost> {
        let keys = records.iter().filter_map(|record| record.key_and_version());
        let mut keys: Vec<_> = keys.map(|(key, _)| key).collect();
        if keys.is_empty() {
            return Ok(Versions::default());
        }
        keys.sort_unstable();
        keys.dedup();
        Ok(Versions(
            session.versions(&keys).await?.into_iter().collect(),
        ))
    }

    /// Stores these versions as applied.
    pub async fn store<S: Session>(&self, session: &mut S) -> Result<(), S::Lost> {
        if self.0.is_empty() {
            return Ok(());
        }
        session.raise_versions(&self.0).await
    }

    pub fn is_stale(&self, record: &Record) -> bool {
        let highest = |key: &[u8]| self.0.get(key).copied();
        record
            .key_and_version()
            .is_some_and(|(key, version)| highest(key) > Some(version))
    }

    /// Takes the record's version into account.
    pub fn raise(&mut self, record: &Record) {
        if let Some((key, version)) = record.key_and_version() {
            self.raise_key(key, version);
        }
    }

    pub fn merge(&mut self, other: &Versions) {
        for (key, version) in &other.0 {
            self.raise_key(key, *version);
        }
    }

    fn raise_key(&mut self, key: &[u8], version: i64) {
        let highest = self.0.entry(key.to_vec()).or_insert(version);
        *highest = version.max(*highest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lower_version_of_the_same_key_is_stale() {
        let record = |key: Option<&str>, version| Record {
            key: key.map(Into::into),
            version,
            ..Record::default()
        };
        let mut versions = Versions::default();
        for (key, version) in [(Some("a"), 5), (Some("a"), 3), (None, 9)] {
            versions.raise(&record(key, Some(version)));
        }
        for (key, version, is_stale) in [
            (Some("a"), Some(4), true),
            (Some("a"), Some(5), false),
            (Some("a"), Some(6), false),
            (Some("a"), None, false),
            (Some("b"), Some(-1), false),
            (None, Some(1), false),
        ] {
            let found = versions.is_stale(&record(key, version));
            assert_eq!(found, is_stale, "{key:?} {version:?}");
        }
    }
}
