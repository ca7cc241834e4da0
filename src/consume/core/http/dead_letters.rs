//! The dead letters that handler `http` is retrying. One transaction takes a dead letter from the table,
//! and a later one stores its outcome. In between, while its request is in flight, it is kept here.
//!
//! A search for due dead letters passes all those that were resolved since the oldest snapshot began. So the
//! transaction that stores a success takes its *successor*, the next held dead letter of its key, without a search.

use std::{
    collections::{BTreeMap, HashMap},
    time::{Duration, Instant},
};

use crate::consume::core::{
    batch::SettledBatch,
    blame::CallNumber,
    store::{DueDeadLetter, LookupStore, PartitionStore, RetryOutcome},
    versions::{VersionGaps, VersionGuard},
};

/// A key goes from successor to successor for this long. Then a search lets other due dead letters go first, such
/// as an earlier one of the key that an operator has opened again.
const FOLLOW_FOR: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub struct LetterRetry {
    /// The number of its request. An answer can blame only those events that first failed before it began.
    pub call: CallNumber,
    pub began: Instant,
    /// When a search last returned a dead letter of its key.
    found_at: Instant,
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
    pub fn new(
        letter: &DueDeadLetter,
        call: CallNumber,
        began: Instant,
        found_at: Instant,
    ) -> Self {
        let mut version = VersionGuard::default();
        version.raise(&letter.record);
        LetterRetry {
            call,
            began,
            found_at,
            attempts: letter.attempts,
            outcome: None,
            key: letter.record.key.clone(),
            is_gap: letter.is_gap,
            version,
        }
    }

    /// Whether it was applied, and its successor may follow without a search.
    pub fn may_be_followed(&self, now: Instant) -> bool {
        let holds_key = self.key.is_some() && !self.is_gap;
        holds_key
            && self.outcome == Some(RetryOutcome::Resolved)
            && now < self.found_at + FOLLOW_FOR
    }
}

#[derive(Default)]
pub struct EndedRetries {
    /// By the dead letter's id.
    pub outcomes: Vec<(i64, RetryOutcome)>,
    /// They are locked and due.
    pub successors: Vec<DueDeadLetter>,
    /// By a successor's id, when a search last returned a dead letter of its key.
    pub found_at: HashMap<i64, Instant>,
}

/// Stores the outcomes of the retries that have ended, and locks up to `room` successors. Adds the applied ones to
/// `batch`, with which the caller stores their versions.
pub async fn store_ended<S: LookupStore>(
    store: &mut S,
    retries: &BTreeMap<i64, LetterRetry>,
    batch: &mut SettledBatch<'_>,
    room: usize,
    now: Instant,
) -> Result<EndedRetries, S::Error> {
    let mut ended = EndedRetries::default();
    let mut followed = Vec::new();
    for (id, retry) in retries {
        if followed.len() < room && retry.may_be_followed(now) {
            followed.push(*id);
        } else if let Some(outcome) = &retry.outcome {
            ended.outcomes.push((*id, outcome.clone()));
        }
        if retry.outcome == Some(RetryOutcome::Resolved) {
            batch.apply_letter(&retry.version);
        }
    }
    if !ended.outcomes.is_empty() {
        store.store_outcomes(&ended.outcomes).await?;
    }
    if !followed.is_empty() {
        for (predecessor, letter) in store.resolve_and_lock_successors(&followed).await? {
            ended
                .found_at
                .insert(letter.id, retries[&predecessor].found_at);
            ended.successors.push(letter);
        }
    }
    let resolved = followed.into_iter().map(|id| (id, RetryOutcome::Resolved));
    ended.outcomes.extend(resolved);
    Ok(ended)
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
    letters.retain_mut(|letter| {
        versions.give_present_version(letter);
        let Some(outcome) = letter.outcome_without_call(&versions) else {
            return true;
        };
        batch.count_outcome(&letter.record.event_id, &outcome);
        outcomes.push((letter.id, outcome));
        false
    });
    if !outcomes.is_empty() {
        store.store_outcomes(&outcomes).await?;
    }
    Ok(outcomes)
}
