//! The dead letters that handler `http` is retrying. One transaction takes a dead letter from the table,
//! and a later one stores its outcome. In between, while its request is in flight, it is kept here.

use std::{collections::HashMap, time::Instant};

use crate::consume::core::{
    batch::SettledBatch,
    blame::CallNumber,
    store::{DueDeadLetter, PartitionStore, RetryOutcome},
    versions::{VersionGaps, VersionGuard},
};

#[derive(Debug)]
pub struct LetterRetry {
    /// The number of its request. An answer can blame only those events that first failed before it began.
    pub call: CallNumber,
    pub began: Instant,
    /// Its failed retries before this one.
    pub attempts: u32,
    /// `None` while its request is in flight.
    pub outcome: Option<RetryOutcome>,
    pub key: Option<Vec<u8>>,
    /// It has waited for an earlier version, so it does not hold its key in the database.
    pub is_gap: bool,
    /// Has only its aggregate and its version, if it has one. That is stored if it is applied.
    version: VersionGuard,
}

impl LetterRetry {
    pub fn new(letter: &DueDeadLetter, call: CallNumber, began: Instant) -> Self {
        let mut version = VersionGuard::default();
        version.raise(&letter.record);
        LetterRetry {
            call,
            began,
            attempts: letter.attempts,
            outcome: None,
            key: letter.record.key.clone(),
            is_gap: letter.is_gap,
            version,
        }
    }
}

/// Stores and returns the outcomes of the retries that have ended, by id. Adds the applied ones to `batch`, with
/// which the caller stores their versions.
pub async fn store_ended<S: PartitionStore>(
    store: &mut S,
    retries: &HashMap<i64, LetterRetry>,
    batch: &mut SettledBatch<'_>,
) -> Result<Vec<(i64, RetryOutcome)>, S::Error> {
    let mut outcomes = Vec::new();
    for (id, retry) in retries {
        outcomes.extend(retry.outcome.clone().map(|outcome| (*id, outcome)));
        if retry.outcome == Some(RetryOutcome::Resolved) {
            batch.apply_letter(&retry.version);
        }
    }
    if !outcomes.is_empty() {
        store.store_outcomes(&outcomes).await?;
    }
    Ok(outcomes)
}

/// Removes from `letters` those that are invalid or whose version forbids a request: they are stale, late, or wait
/// for a missing version. Stores their outcomes, and returns them by id.
pub async fn store_unsendable<S: PartitionStore>(
    store: &mut S,
    letters: &mut Vec<DueDeadLetter>,
    batch: &mut SettledBatch<'_>,
    gaps: VersionGaps,
) -> Result<Vec<(i64, RetryOutcome)>, S::Error> {
    let records: Vec<_> = letters.iter().map(|letter| &letter.record).collect();
    // This also locks the versions until the commit, so no other worker can raise one before the outcomes are
    // stored.
    let versions = VersionGuard::read(store, &records, gaps).await?;
    let mut outcomes = Vec::new();
    letters.retain(|letter| {
        let Some(outcome) = letter.outcome_without_call(&versions) else {
            return true;
        };
        if outcome == RetryOutcome::Stale {
            batch.count_stale(&letter.record.event_id);
        }
        outcomes.push((letter.id, outcome));
        false
    });
    if !outcomes.is_empty() {
        store.store_outcomes(&outcomes).await?;
    }
    Ok(outcomes)
}
