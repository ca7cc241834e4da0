//! The version guard: an event is stale if a higher version of its aggregate was applied. An equal one
//! is not, because one change of an aggregate can have several events.
//!
//! Versions are read before the handler is called, and stored in the transaction that settles the
//! event. Records without a version cause no statement.

use std::collections::HashMap;

use super::{identity::Aggregate, record::Record, session::Session};

/// The highest version of some aggregates.
#[derive(Clone, Debug, Default)]
pub struct Versions(HashMap<Aggregate, i64>);

impl Versions {
    /// Reads the stored versions of these records' aggregates.
    pub async fn read<S: Session>(session: &mut S, records: &[&Record]) -> Result<Self, S::Lost> {
        let guarded = records.iter().filter_map(|it| it.aggregate_and_version());
        let mut aggregates: Vec<_> = guarded.map(|(aggregate, _)| aggregate).collect();
        if aggregates.is_empty() {
            return Ok(Versions::default());
        }
        aggregates.sort_unstable();
        aggregates.dedup();
        let stored = session.versions(&aggregates).await?;
        Ok(Versions(stored.into_iter().collect()))
    }

    /// Stores these versions as applied.
    pub async fn store<S: Session>(&self, session: &mut S) -> Result<(), S::Lost> {
        if self.0.is_empty() {
            return Ok(());
        }
        session.raise_versions(&self.0).await
    }

    pub fn is_stale(&self, record: &Record) -> bool {
        record
            .aggregate_and_version()
            .is_some_and(|(aggregate, version)| self.0.get(&aggregate) > Some(&version))
    }

    /// Takes the record's version into account.
    pub fn raise(&mut self, record: &Record) {
        if let Some((aggregate, version)) = record.aggregate_and_version() {
            self.raise_to(aggregate, version);
        }
    }

    pub fn merge(&mut self, other: &Versions) {
        for (aggregate, version) in &other.0 {
            self.raise_to(aggregate.clone(), *version);
        }
    }

    fn raise_to(&mut self, aggregate: Aggregate, version: i64) {
        let highest = self.0.entry(aggregate).or_insert(version);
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
