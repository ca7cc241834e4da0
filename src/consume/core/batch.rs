//! Collects what one transaction settles. [`SettledBatch`] has what must be stored before the commit:
//! new dead letters and applied versions. [`BatchSummary`] has the counts for the log, the metrics and
//! `dead_letters.guard`, which stops a consumer if too many events fail. They are reported after the commit.
//!
//! A *copy* is a record that is no event: a publisher's receipt, or the copy of a dead letter that a publisher
//! sends to `dead_letters.topic`. A consumer meets copies if its topic pattern matches such a topic, and skips them.

use std::{collections::HashSet, time::Duration};

use tracing::{info, warn};

use super::{
    decision::{DeadLetterCause, InboxFacts, NewDeadLetter, RecordAction, WaitReason},
    record::ConsumerRecord,
    store::{PartitionStore, RetryOutcome, SkippedInCall},
    versions::{VersionGaps, VersionGuard},
};
use crate::core::dead_letter::messages::Fault;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct BatchSummary {
    pub applied: u64,
    pub duplicates: SkippedEvents,
    pub copies: SkippedEvents,
    /// Events and dead letters that were skipped because a higher version was applied.
    pub stale: SkippedEvents,
    /// Events and dead letters that were skipped because `consumer.types` does not list their types.
    pub unlisted: u64,
    /// Events that now wait behind a dead letter of their key.
    pub held: u64,
    /// Events that now wait for an earlier version, as gap letters.
    pub gaps: SkippedEvents,
    /// The id and the error of each other event that became a dead letter.
    pub failed: Vec<(String, Fault)>,
    /// The ids in `failed` that `dead_letters.guard` does not count: replays that are older than the inbox or have another
    /// key by now, events that a tombstone hides, and further failures of a key that its dead letter does not hold.
    pub expected: HashSet<String>,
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
    /// The highest version of each aggregate among the events that this batch has applied.
    versions: VersionGuard,
    summary: BatchSummary,
}

impl<'a> SettledBatch<'a> {
    /// Counts a record that the handler has applied, and keeps its version for `store_versions`.
    pub fn apply(&mut self, record: &ConsumerRecord) {
        self.summary.applied += 1;
        self.versions.raise(record);
    }

    /// Does the same for a dead letter. `version` has only that letter's aggregate and version, if it has one.
    pub fn apply_letter(&mut self, version: &VersionGuard) {
        self.summary.applied += 1;
        self.versions.merge(version);
    }

    /// Corrects the counts for those records of a call that were counted as applied, and that the handler has skipped.
    pub fn recount(&mut self, called: &[&'a ConsumerRecord], skipped: &SkippedInCall) {
        let SkippedInCall {
            duplicates,
            stale,
            hidden,
        } = skipped;
        self.summary.applied -= (duplicates.len() + stale.len() + hidden.len()) as u64;
        for index in duplicates {
            self.summary.duplicates.add(&called[*index].event_id);
        }
        for index in stale {
            self.count_stale(&called[*index].event_id);
        }
        for (index, deleted) in hidden {
            self.wait(called[*index], WaitReason::Hidden(*deleted));
        }
    }

    /// Counts a dead letter that ends without an effect.
    pub fn count_outcome(&mut self, event_id: &str, outcome: &RetryOutcome) {
        match outcome {
            RetryOutcome::Stale => self.count_stale(event_id),
            RetryOutcome::Unlisted => self.summary.unlisted += 1,
            _ => {}
        }
    }

    fn count_stale(&mut self, event_id: &str) {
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
        // This writes the batch's versions, and makes the stored gap letters due that waited for them. The new gap
        // letters are not in the table yet, so it also locks and reads the versions of their aggregates: this batch
        // or another partition's worker may have applied the missing one meanwhile.
        let stored = self.versions.store(store, &waiting, gaps).await?;
        for letter in self.letters.iter_mut().filter(|letter| letter.is_gap()) {
            // Without a delay, a gap letter waits until a later transaction stores the missing version.
            letter.retry_after = stored.has_no_gap(letter.record).then_some(Duration::ZERO);
        }
        Ok(())
    }

    pub fn dead_letters(&self) -> &[NewDeadLetter<'a>] {
        &self.letters
    }

    /// Returns the records whose ids must not stay in the inbox: copies, and repeats of events that are older than
    /// the inbox. A repeat without a key can go to another partition than its original, and be read first. Its id
    /// would then make the original a duplicate.
    pub fn unclaimed(&self) -> &[&'a ConsumerRecord] {
        &self.unclaimed
    }

    /// Leaves these records for a later transaction, and takes their claims back.
    pub fn leave(&mut self, records: &[&'a ConsumerRecord], facts: &InboxFacts) {
        let claimed = records
            .iter()
            .filter(|it| it.enters_inbox() && !facts.duplicates.contains(&it.offset));
        self.unclaimed.extend(claimed);
    }

    pub fn into_summary(self) -> BatchSummary {
        self.summary
    }

    /// Settles a record without a call, and updates `facts` for the later records of its key. `action` is what
    /// `facts` decided for the record, and must not be `Call`.
    pub fn settle(
        &mut self,
        action: RecordAction,
        record: &'a ConsumerRecord,
        facts: &mut InboxFacts,
    ) {
        match action {
            RecordAction::Duplicate => self.summary.duplicates.add(&record.event_id),
            RecordAction::Stale => self.count_stale(&record.event_id),
            RecordAction::Unlisted => self.summary.unlisted += 1,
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
                // A gap letter does not hold its key, or the missing version could not pass. But later records of
                // its aggregate with the same version or a higher one must now wait behind it, as gap letters too.
                // It gets its id only when it is inserted.
                let letter_id = None;
                facts.versions.add_gap_letter(record, letter_id);
                // `store_versions` decides whether it is due.
                let retry_after = None;
                self.add_letter(record, DeadLetterCause::Waits(wait), retry_after);
            }
            RecordAction::Wait(wait) => {
                if wait.holds_key() {
                    facts.hold(record);
                }
                self.wait(record, wait);
            }
            RecordAction::Reject => {
                let fault = record.fault.clone().expect("it was refused for its fault");
                // An invalid record would fail an automatic retry in the same way.
                let retry_after = None;
                self.fail(record, fault, retry_after, facts);
            }
            RecordAction::Call => unreachable!("a record that is called is settled by its answer"),
        }
    }

    fn wait(&mut self, record: &'a ConsumerRecord, wait: WaitReason) {
        // An event that waits for an operator has a fault. One behind a dead letter has none.
        match wait.fault() {
            Some(fault) => self.summary.failed.push((record.event_id.clone(), fault)),
            None => self.summary.held += 1,
        }
        let may_be_repeat = matches!(wait, WaitReason::OlderThanInbox | WaitReason::ReusedId);
        if may_be_repeat && record.is_replay || !wait.holds_key() {
            self.summary.expected.insert(record.event_id.clone());
        }
        // No timer starts its retry: the end of the dead letter before it does, or an operator.
        let retry_after = None;
        self.add_letter(record, DeadLetterCause::Waits(wait), retry_after);
    }

    /// Makes the record a dead letter. Without `retry_after` it gets no automatic retry.
    pub fn fail(
        &mut self,
        record: &'a ConsumerRecord,
        fault: Fault,
        retry_after: Option<Duration>,
        facts: &mut InboxFacts,
    ) {
        match record.row_version() {
            None => facts.hold(record),
            Some(_) if facts.has_failed(record) => {
                self.summary.expected.insert(record.event_id.clone());
            }
            Some(_) => facts.failed.extend(record.key.clone()),
        }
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
