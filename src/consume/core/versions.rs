//! The version guard: an event is stale if a higher version of its aggregate was applied. An equal one
//! is not, because one change of an aggregate can have several events.
//!
//! An event that would be stale waits for an operator instead if its key's last tombstone [hides](Tombstone::hides) it.
//!
//! Versions are read before the handler is called, and stored in the transaction that settles the
//! event. A consumer without versions sends no statement for them.
//!
//! With [`VersionGaps::Hold`] an event that is ahead waits as a *gap letter*:
//!
//! - A gap letter does not hold its key, or the missing event could not pass.
//! - Gap letters run by version, and only while their aggregate has no other open dead letter.
//! - No event overtakes a gap letter of its own version or a lower one.
//! - The transaction that stores a version makes the gap letters of the next one due.
//!
//! After 1, the versions 4 and 3 wait. 2 is applied and makes 3 due, and 3 makes 4 due. If 5 arrives
//! meanwhile, it waits too.

use std::collections::HashMap;

use super::{
    identity::Aggregate,
    record::ConsumerRecord,
    store::{DueDeadLetter, PartitionStore},
    tombstone::Tombstone,
};

/// What becomes of an event whose version is not the next one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum VersionGaps {
    /// A higher version is applied at once, and a lower one is skipped.
    #[default]
    Allow,
    /// A higher version waits for those before it, and a lower one for an operator. `first` is the version that an
    /// aggregate begins with. `None`: any.
    Hold { first: Option<i64> },
}

/// What happens to an event because of its version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VersionVerdict {
    Apply,
    /// A higher version was applied, so the event is skipped. Only with [`VersionGaps::Allow`].
    Stale,
    /// It would be stale, but a tombstone of this version hides it.
    Hidden(i64),
    /// It waits for this version.
    Gap(i64),
    /// This higher version was applied. [`VersionGaps::Hold`] skips no event, so an operator decides.
    Late(i64),
}

/// The open gap letters of an aggregate.
#[derive(Clone, Copy, Debug)]
pub struct GapRange {
    /// The version and the dead letter's id of the first one, which is how they are ordered.
    pub first: (i64, i64),
    pub last_version: i64,
}

/// The highest applied version of some aggregates, and their open gap letters.
///
/// One that was read judges events. A transaction collects the versions that it applies in a second one, which begins
/// as the default and so lacks the `gaps` setting, and calls `store` on that.
#[derive(Clone, Debug, Default)]
pub struct VersionGuard {
    applied: HashMap<Aggregate, i64>,
    tombstones: HashMap<Aggregate, Tombstone>,
    gap_ranges: HashMap<Aggregate, GapRange>,
    gaps: VersionGaps,
}

impl VersionGuard {
    pub fn new(
        gaps: VersionGaps,
        applied: Vec<(Aggregate, i64)>,
        gap_ranges: Vec<(Aggregate, GapRange)>,
    ) -> Self {
        VersionGuard {
            applied: applied.into_iter().collect(),
            gap_ranges: gap_ranges.into_iter().collect(),
            tombstones: HashMap::new(),
            gaps,
        }
    }

    /// Reads the stored versions and gap letters of these records' aggregates. In a transaction it locks the
    /// versions.
    pub async fn read<S: PartitionStore>(
        store: &mut S,
        records: &[&ConsumerRecord],
        gaps: VersionGaps,
    ) -> Result<Self, S::Error> {
        let aggregates = VersionGuard::guarded(records);
        if aggregates.is_empty() {
            return Ok(VersionGuard::new(gaps, Vec::new(), Vec::new()));
        }
        store.read_version_guard(&aggregates, gaps).await
    }

    /// Returns the distinct aggregates whose versions decide about these records.
    pub fn guarded(records: &[&ConsumerRecord]) -> Vec<Aggregate> {
        let is_guarded = |it: &&&ConsumerRecord| it.version.is_some() || it.takes_present_version;
        let guarded = records.iter().filter(is_guarded);
        distinct(guarded.filter_map(|it| it.aggregate()))
    }

    pub fn has_gap_letters(&self, record: &ConsumerRecord) -> bool {
        !self.gap_ranges.is_empty()
            && record
                .aggregate()
                .is_some_and(|it| self.gap_ranges.contains_key(&it))
    }

    /// Stores these versions as applied, and makes due the stored gap letters that have waited for them. `waiting`
    /// has the records that become gap letters in this transaction. Returns the applied versions of their
    /// aggregates, including these, so that the caller can make due those whose gap has closed.
    pub async fn store<S: PartitionStore>(
        &self,
        store: &mut S,
        waiting: &[&ConsumerRecord],
        gaps: VersionGaps,
    ) -> Result<VersionGuard, S::Error> {
        let mut stored = VersionGuard {
            gaps,
            ..VersionGuard::default()
        };
        if !waiting.is_empty() {
            // Read again under the lock: another partition's owner may have closed the gap. The applied aggregates
            // are included so that one statement takes all locks, in the order that prevents deadlocks.
            let guarded = waiting.iter().filter_map(|it| it.aggregate_and_version());
            let all = guarded
                .map(|(aggregate, _)| aggregate)
                .chain(self.applied.keys().cloned());
            stored
                .applied
                .extend(store.read_versions(&distinct(all)).await?);
            stored.merge(self);
        }
        if !self.applied.is_empty() {
            store.raise_versions(&self.applied).await?;
            if !self.tombstones.is_empty() {
                store.keep_tombstones(&self.tombstones).await?;
            }
            if gaps != VersionGaps::Allow {
                store.wake_gap_letters(&self.applied).await?;
            }
        }
        Ok(stored)
    }

    /// Judges a new record, which comes after all gap letters of its version.
    pub fn judge(&self, record: &ConsumerRecord) -> VersionVerdict {
        // No dead letter has a higher id than this.
        self.judge_in_order(record, Some(i64::MAX))
    }

    /// Judges a dead letter that is locked for a retry.
    pub fn judge_letter(&self, letter: &DueDeadLetter) -> VersionVerdict {
        // An operator has replayed it although its version is out of order.
        if letter.is_accepted && self.gaps != VersionGaps::Allow {
            return VersionVerdict::Apply;
        }
        // The store returns gap letters in their order, so a gap letter is the first and needs no id.
        self.judge_in_order(&letter.record, (!letter.is_gap).then_some(letter.id))
    }

    /// Whether the version before the record's is applied.
    pub fn has_no_gap(&self, record: &ConsumerRecord) -> bool {
        // Without an id the other gap letters do not count, and only the applied version decides.
        !matches!(self.judge_in_order(record, None), VersionVerdict::Gap(_))
    }

    /// `id` orders the record among the gap letters of its version. `None`: no gap letter counts as being before
    /// it.
    fn judge_in_order(&self, record: &ConsumerRecord, id: Option<i64>) -> VersionVerdict {
        let Some((aggregate, version)) = record.aggregate_and_version() else {
            return VersionVerdict::Apply;
        };
        let applied = self.applied.get(&aggregate).copied();
        let VersionGaps::Hold { first } = self.gaps else {
            return match self.tombstones.get(&aggregate) {
                _ if applied <= Some(version) => VersionVerdict::Apply,
                // The key is deleted, as the event wants.
                Some(last) if record.is_tombstone() && applied == Some(last.version) => {
                    VersionVerdict::Stale
                }
                Some(last) if last.hides(record, version) => VersionVerdict::Hidden(last.version),
                _ => VersionVerdict::Stale,
            };
        };
        // `last` below is the applied version, or else the one before `first`. Without either, any version may
        // begin.
        let waiting = self.gap_ranges.get(&aggregate).zip(id);
        match (
            applied.or(first.map(|first| first.saturating_sub(1))),
            waiting,
        ) {
            (Some(last), _) if version < last => VersionVerdict::Late(last),
            (Some(last), _) if version > last.saturating_add(1) => VersionVerdict::Gap(last + 1),
            // No version is missing, but a gap letter comes first.
            (_, Some((range, id))) if range.first < (version, id) => {
                VersionVerdict::Gap(range.first.0)
            }
            _ => VersionVerdict::Apply,
        }
    }

    /// Counts the record's version as applied.
    pub fn raise(&mut self, record: &ConsumerRecord) {
        if let Some((aggregate, version)) = record.aggregate_and_version() {
            if record.is_tombstone() {
                self.add_tombstone(aggregate.clone(), Tombstone::of(record, version));
            }
            self.raise_to(aggregate, version);
        }
    }

    /// Keeps the aggregate's tombstone, unless it has one of this version or a higher one.
    pub fn add_tombstone(&mut self, aggregate: Aggregate, tombstone: Tombstone) {
        let last = self.tombstones.entry(aggregate).or_insert(tombstone);
        if last.version < tombstone.version {
            *last = tombstone;
        }
    }

    /// Gives a replayed tombstone without a version that of its key, if the key has one. Gap letters have come before
    /// it, so it takes the version of the last, and waits as one of them.
    pub fn give_present_version(&self, letter: &mut DueDeadLetter) {
        let record = &mut letter.record;
        if std::mem::take(&mut record.takes_present_version)
            && let Some(aggregate) = record.aggregate()
        {
            let waiting = self.gap_ranges.get(&aggregate).filter(|_| !letter.is_gap);
            let applied = self.applied.get(&aggregate).copied();
            record.version = applied.max(waiting.map(|it| it.last_version));
        }
    }

    /// Notes in memory that the record becomes a gap letter, so that later ones of its version or a higher one wait
    /// behind it. `id` is that of its dead letter, or `None` if that is not inserted yet.
    pub fn add_gap_letter(&mut self, record: &ConsumerRecord, id: Option<i64>) {
        if let Some((aggregate, version)) = record.aggregate_and_version() {
            // A dead letter without an id yet sorts after the stored ones, and before new records.
            let place = (version, id.unwrap_or(i64::MAX - 1));
            let range = self.gap_ranges.entry(aggregate).or_insert(GapRange {
                first: place,
                last_version: version,
            });
            range.first = place.min(range.first);
            range.last_version = version.max(range.last_version);
        }
    }

    /// Counts the other guard's applied versions as applied here too. Its gap letters are not copied.
    pub fn merge(&mut self, other: &VersionGuard) {
        for (aggregate, version) in &other.applied {
            self.raise_to(aggregate.clone(), *version);
        }
        for (aggregate, tombstone) in &other.tombstones {
            self.add_tombstone(aggregate.clone(), *tombstone);
        }
    }

    fn raise_to(&mut self, aggregate: Aggregate, version: i64) {
        let highest = self.applied.entry(aggregate).or_insert(version);
        *highest = version.max(*highest);
    }
}

fn distinct(aggregates: impl Iterator<Item = Aggregate>) -> Vec<Aggregate> {
    let mut aggregates: Vec<_> = aggregates.collect();
    aggregates.sort_unstable();
    aggregates.dedup();
    aggregates
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lower_version_of_the_same_key_is_stale() {
        let record = |key: Option<&str>, version| ConsumerRecord {
            key: key.map(Into::into),
            version,
            ..ConsumerRecord::default()
        };
        let mut versions = VersionGuard::default();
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
            let found = versions.judge(&record(key, version)) == VersionVerdict::Stale;
            assert_eq!(found, is_stale, "{key:?} {version:?}");
        }
    }

    #[test]
    fn with_hold_only_the_last_version_and_the_next_are_applied() {
        use VersionVerdict::{Apply, Gap, Late};
        let record = |version| ConsumerRecord {
            key: Some("a".into()),
            version: Some(version),
            ..ConsumerRecord::default()
        };
        for (first, applied, waiting, version, expected) in [
            (None, None, None, 7, Apply),
            (Some(1), None, None, 1, Apply),
            (Some(1), None, None, 2, Gap(1)),
            (Some(5), None, None, 3, Late(4)),
            (Some(1), Some(5), None, 4, Late(5)),
            (None, Some(5), Some(7), 5, Apply),
            (None, Some(5), Some(7), 6, Apply),
            (None, Some(5), Some(6), 6, Gap(6)),
            (None, Some(5), None, i64::MAX, Gap(6)),
            (None, Some(i64::MAX), None, i64::MAX, Apply),
            (Some(i64::MIN), None, None, i64::MIN, Apply),
        ] {
            let mut versions = VersionGuard {
                gaps: VersionGaps::Hold { first },
                ..VersionGuard::default()
            };
            applied.inspect(|it| versions.raise(&record(*it)));
            waiting.inspect(|it| versions.add_gap_letter(&record(*it), None));
            assert_eq!(
                versions.judge(&record(version)),
                expected,
                "{version} after {applied:?}"
            );
        }
    }
}
