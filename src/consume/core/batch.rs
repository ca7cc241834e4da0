//! Collects what one transaction settles. [`SettledBatch`] has what must be stored before the commit:
//! new dead letters and applied versions. [`BatchSummary`] has the counts for the log, the metrics and
//! `dead_letters.guard`, which stops a consumer if too many events fail. They are reported after the commit.

use std::{collections::HashSet, time::Duration};

use tracing::{info, warn};

use super::{
    decision::{DeadLetterCause, InboxFacts, NewDeadLetter, RecordAction, WaitReason},
    record::ConsumerRecord,
    store::PartitionStore,
    versions::{VersionGaps, VersionGuard},
};
use crate::core::dead_letter::messages::Fault;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct BatchSummary {
    pub applied: u64,
    pub duplicates: SkippedEvents,
    /// Copies of a publisher's dead letters, and its receipts.
    pub copies: SkippedEvents,
    /// Events and dead letters that were skipped because a higher version was applied.
    pub stale: SkippedEvents,
    /// Events that now wait behind a dead letter of their key.
    pub held: u64,
    /// Events that now wait for an earlier version, as gap letters.
    pub gaps: SkippedEvents,
    /// The id and the error of each other event that became a dead letter.
    pub failed: Vec<(String, Fault)>,
    /// The ids in `failed` that the publisher replayed and that are older than the inbox. That is
    /// expected, so `dead_letters.guard` does not count them.
    pub old_replays: HashSet<String>,
}

impl BatchSummary {
    /// Logs one line for each reason for which events got no call.
    pub fn log_skipped(&self, partition: i32) {
        for (skipped, what) in [
            (&self.duplicates, "duplicate events"),
            (
                &self.copies,
                "receipts or copies of the publisher's dead letters",
            ),
            (&self.stale, "stale events: a higher version was applied"),
        ] {
            if skipped.count > 0 {
                let (events, first_ids) = (skipped.count, skipped.first_ids.join(", "));
                info!(partition, events, first_ids, "skipped {what}");
            }
        }
        if self.gaps.count > 0 {
            let (events, first_ids) = (self.gaps.count, self.gaps.first_ids.join(", "));
            warn!(
                partition,
                events, first_ids, "events wait for an earlier version of their keys (version_gap)"
            );
        }
    }
}

/// Events that were settled without a call, for one reason.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SkippedEvents {
    count: u64,
    first_ids: Vec<String>,
}

impl SkippedEvents {
    /// Ids in a line of the log.
    const SHOWN: usize = 10;

    pub fn count(&self) -> u64 {
        self.count
    }

    fn add(&mut self, event_id: &str) {
        self.count += 1;
        if self.first_ids.len() < Self::SHOWN {
            self.first_ids.push(event_id.to_owned());
        }
    }
}

#[derive(Default)]
pub(super) struct SettledBatch<'a> {
    letters: Vec<NewDeadLetter<'a>>,
    unclaimed: Vec<&'a ConsumerRecord>,
    /// The versions of the applied events.
    versions: VersionGuard,
    summary: BatchSummary,
}

impl<'a> SettledBatch<'a> {
    pub fn apply(&mut self, record: &ConsumerRecord) {
        self.summary.applied += 1;
        self.versions.raise(record);
    }

    /// Counts a letter that was applied, with its version.
    pub fn apply_letter(&mut self, version: &VersionGuard) {
        self.summary.applied += 1;
        self.versions.merge(version);
    }

    pub fn count_stale(&mut self, event_id: &str) {
        self.summary.stale.add(event_id);
    }

    /// Stores the applied versions. A new gap letter whose predecessor is applied by now becomes due.
    pub async fn store_versions<S: PartitionStore>(
        &mut self,
        store: &mut S,
        gaps: VersionGaps,
    ) -> Result<(), S::Error> {
        let waiting = self.letters.iter().filter(|letter| letter.is_gap());
        let waiting: Vec<_> = waiting.map(|letter| letter.record).collect();
        // `stored` has the applied versions of the waiting records' aggregates, including this batch's.
        let stored = self.versions.store(store, &waiting, gaps).await?;
        for letter in self.letters.iter_mut().filter(|letter| letter.is_gap()) {
            letter.retry_after = stored.has_no_gap(letter.record).then_some(Duration::ZERO);
        }
        Ok(())
    }

    pub fn dead_letters(&self) -> &[NewDeadLetter<'a>] {
        &self.letters
    }

    /// Returns the records whose ids must not stay in the inbox: the publisher's receipts and copies, and
    /// repeats of events that are older than the inbox. The original record may still come.
    pub fn unclaimed(&self) -> &[&'a ConsumerRecord] {
        &self.unclaimed
    }

    pub fn into_summary(self) -> BatchSummary {
        self.summary
    }

    /// Settles a record without a call, and updates `facts` for the later records of its key.
    pub fn settle(
        &mut self,
        action: RecordAction,
        record: &'a ConsumerRecord,
        facts: &mut InboxFacts,
    ) {
        match action {
            RecordAction::Duplicate => self.summary.duplicates.add(&record.event_id),
            RecordAction::Stale => self.count_stale(&record.event_id),
            RecordAction::Copy => {
                self.summary.copies.add(&record.event_id);
                self.unclaimed.push(record);
            }
            RecordAction::Repeated => {
                self.summary.duplicates.add(&record.event_id);
                self.unclaimed.push(record);
            }
            RecordAction::Wait(wait @ WaitReason::Version(_)) => {
                self.summary.gaps.add(&record.event_id);
                // A gap letter does not hold its key, or the missing version could not pass.
                let letter_id = None;
                facts.versions.add_gap_letter(record, letter_id);
                self.add_letter(record, DeadLetterCause::Waits(wait), None);
            }
            RecordAction::Wait(wait) => {
                // An event that waits for an operator has a fault. One behind a dead letter has none.
                match wait.fault() {
                    Some(fault) => self.summary.failed.push((record.event_id.clone(), fault)),
                    None => self.summary.held += 1,
                }
                if wait == WaitReason::OlderThanInbox && record.is_replay {
                    self.summary.old_replays.insert(record.event_id.clone());
                }
                facts.hold(record);
                self.add_letter(record, DeadLetterCause::Waits(wait), None);
            }
            RecordAction::Reject => {
                let fault = record.fault.clone().expect("it was refused for its fault");
                self.fail(record, fault, None, facts);
            }
            RecordAction::Call => unreachable!("a record that is called is settled by its answer"),
        }
    }

    /// Makes the record a dead letter, which holds the later records of its key. Without `retry_after`
    /// it gets no automatic retry.
    pub fn fail(
        &mut self,
        record: &'a ConsumerRecord,
        fault: Fault,
        retry_after: Option<Duration>,
        facts: &mut InboxFacts,
    ) {
        facts.hold(record);
        let failed = (record.event_id.clone(), fault.clone());
        self.summary.failed.push(failed);
        self.add_letter(record, DeadLetterCause::Failed(fault), retry_after);
    }

    fn add_letter(
        &mut self,
        record: &'a ConsumerRecord,
        cause: DeadLetterCause,
        retry_after: Option<Duration>,
    ) {
        self.letters.push(NewDeadLetter {
            record,
            cause,
            retry_after,
        });
    }
}
