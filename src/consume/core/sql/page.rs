//! The dead letters that one transaction of handler `sql` has locked for a retry, and their outcomes.
//!
//! # Invariants
//!
//! - The dead letters of a key are adjacent and in order.
//! - One that fails takes the rest of its key off the page, so none overtakes it, unless a table orders them by version.
//! - Those without an outcome stay open in the table, so the page can be committed after any call.
//!
//! # Example
//!
//! The page has a1 a2 b1 b2, of keys a and b. The call for all four fails, and so does the one for a1
//! alone. That leaves b1 b2 for the next call, and a2 stays held.

use std::{collections::VecDeque, iter::once};

use crate::consume::core::{
    batch::{BatchSummary, SettledBatch},
    record::ConsumerRecord,
    store::{DueDeadLetter, Ownership, PartitionStore, RetryOutcome, SkippedInCall},
    versions::{VersionGaps, VersionGuard},
};

pub struct DeadLetterPage {
    /// The dead letters without an outcome, each with the id of its key's first one, which stands for the key.
    waiting: VecDeque<(i64, DueDeadLetter)>,
    ended: Vec<(DueDeadLetter, RetryOutcome)>,
    /// The applied versions and the gap letters of these aggregates, including this transaction's changes.
    versions: VersionGuard,
    gaps: VersionGaps,
    /// The counts for the summary, and the versions to store. It gets no new dead letter, so it borrows no record.
    batch: SettledBatch<'static>,
    successful_calls: usize,
}

impl DeadLetterPage {
    /// Locks up to `most` dead letters. `heads` has the first one of each key, and must not be empty.
    /// The keys get equal shares, and each ends before a dead letter that `must_wait`.
    pub async fn read<S: PartitionStore>(
        store: &mut S,
        heads: Vec<DueDeadLetter>,
        most: usize,
        gaps: VersionGaps,
        must_wait: impl Fn(&DueDeadLetter) -> bool,
    ) -> Result<Self, S::Error> {
        // A key's share includes its head. `followers` has one list for each head, in the order of `heads`.
        let followers = match most / heads.len() {
            0 | 1 => vec![Vec::new(); heads.len()],
            share => store.lock_followers(&heads, share - 1).await?,
        };
        let mut waiting = VecDeque::new();
        for (head, followers) in heads.into_iter().zip(followers) {
            let first = head.id;
            let followers = followers.into_iter().take_while(|it| !must_wait(it));
            waiting.extend(once(head).chain(followers).map(|it| (first, it)));
        }
        let records: Vec<_> = waiting.iter().map(|(_, it)| &it.record).collect();
        let versions = VersionGuard::read(store, &records, gaps).await?;
        Ok(DeadLetterPage {
            waiting,
            ended: Vec::new(),
            versions,
            gaps,
            batch: SettledBatch::default(),
            successful_calls: 0,
        })
    }

    /// Ends the leading letters that need no call. Returns the first letter of the next call, and
    /// that call's records, which are at most `most`. Returns `None` once no letter waits.
    ///
    /// A letter needs no call if it is invalid, or if its version is out of order.
    pub fn next_call(&mut self, most: usize) -> Option<(&DueDeadLetter, Vec<&ConsumerRecord>)> {
        loop {
            let (_, letter) = self.waiting.front_mut()?;
            self.versions.give_present_version(letter);
            let Some(outcome) = letter.outcome_without_call(&self.versions) else {
                break;
            };
            self.batch.count_outcome(&letter.record.event_id, &outcome);
            self.end_first(outcome);
        }
        // Each letter is judged as if those before it were applied. The call may fail, so this uses a copy.
        let mut versions = self.versions.clone();
        let mut records = Vec::new();
        for (_, letter) in self.waiting.iter().take(most) {
            if letter.record.takes_present_version
                || letter.outcome_without_call(&versions).is_some()
            {
                break;
            }
            versions.raise(&letter.record);
            records.push(&letter.record);
        }
        Some((&self.waiting.front()?.1, records))
    }

    /// Resolves the first `count` letters, whose call has succeeded.
    pub fn apply(&mut self, count: usize, skipped: &SkippedInCall) {
        self.successful_calls += 1;
        for (index, (_, letter)) in self.waiting.drain(..count).enumerate() {
            let outcome = match skipped.hidden.binary_search_by_key(&index, |it| it.0) {
                Ok(at) => RetryOutcome::Hidden(skipped.hidden[at].1),
                Err(_) if skipped.stale.binary_search(&index).is_ok() => RetryOutcome::Stale,
                Err(_) => {
                    self.versions.raise(&letter.record);
                    self.batch.apply(&letter.record);
                    RetryOutcome::Resolved
                }
            };
            self.batch.count_outcome(&letter.record.event_id, &outcome);
            self.ended.push((letter, outcome));
        }
    }

    pub fn successful_calls(&self) -> usize {
        self.successful_calls
    }

    pub fn is_finished(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Leaves the first letter and the rest of its key for another transaction.
    pub fn skip_first(&mut self) {
        if let Some((key, _)) = self.waiting.pop_front() {
            self.waiting.retain(|(other, _)| *other != key);
        }
    }

    /// Ends the first letter, which was not applied.
    pub fn end_first(&mut self, outcome: RetryOutcome) {
        let Some((key, letter)) = self.waiting.pop_front() else {
            return;
        };
        match outcome {
            // The letter is resolved or holds no key, so the rest of its key goes on.
            RetryOutcome::Stale | RetryOutcome::Unlisted | RetryOutcome::Hidden(_) => {}
            // It becomes a gap letter, which does not hold its key. The rest of the key stays on the page,
            // because the missing version may be among them.
            RetryOutcome::Waits { .. } if !letter.is_gap => {
                // Later ones with its version or a higher one then wait behind it.
                self.versions
                    .add_gap_letter(&letter.record, Some(letter.id));
            }
            // Only the first later one without a version has to wait for it, with all behind that.
            RetryOutcome::Failed(..) if letter.record.row_version().is_some() => {
                let mut passes = true;
                self.waiting.retain(|(other, it)| {
                    passes &= *other != key || it.record.row_version().is_some();
                    *other != key || passes
                });
            }
            // It has failed and holds its key, or it stays a gap letter, and only gap letters follow it.
            _ => self.waiting.retain(|(other, _)| *other != key),
        }
        self.ended.push((letter, outcome));
    }

    /// Ends the transaction, and returns the stored outcomes by the dead letter's id. A commit puts its new fencing
    /// token into `ownership`.
    pub async fn commit<S: PartitionStore>(
        mut self,
        store: &mut S,
        ownership: &mut Ownership,
    ) -> Result<(Vec<(i64, RetryOutcome)>, BatchSummary), S::Error> {
        let mut outcomes = Vec::new();
        for (letter, mut outcome) in self.ended {
            // A later call of this transaction may have applied the version that a gap letter waits for.
            if let RetryOutcome::Waits { is_due, .. } = &mut outcome {
                *is_due = self.versions.has_no_gap(&letter.record);
            }
            outcomes.push((letter.id, outcome));
        }
        if outcomes.is_empty() {
            store.rollback().await?;
        } else {
            self.batch.store_versions(store, self.gaps).await?;
            store.store_outcomes(&outcomes).await?;
            // The position stays, and a retry makes no new dead letter.
            ownership.token = store.commit(ownership, &[]).await?;
        }
        Ok((outcomes, self.batch.into_summary()))
    }
}
