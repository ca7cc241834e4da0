//! What a transaction settles, and by which limits.

use std::{collections::HashSet, time::Duration};

use tracing::{info, warn};

use super::{
    decision::{DeadLetterCause, InboxFacts, NewDeadLetter, RecordAction, WaitReason},
    record::ConsumerRecord,
    store::PartitionStore,
    versions::{VersionGaps, VersionGuard},
};
use crate::core::{
    Random,
    dead_letter::{messages::Fault, rule},
};

/// Between calls that fail for passing reasons.
pub(super) const PAUSE: (Duration, Duration) =
    (Duration::from_millis(100), Duration::from_secs(10));

/// Steps of letters that succeed, for each one of records. A busy key's new events are held until its
/// last letter is applied, so with equal shares it would never catch up.
pub(super) const LETTER_STEPS: u32 = 4;

#[derive(Clone, Debug)]
pub struct ApplySettings {
    /// Events in a transaction, at most.
    pub batch_rows: usize,
    /// An event whose calls find no answer becomes a letter after this, whatever happens to others.
    pub retry_limit: Duration,
    /// A transaction begins no further call after this.
    pub transaction: Duration,
    /// Pauses before a letter is tried again, at most.
    pub retry_after: Vec<Duration>,
    pub version_gaps: VersionGaps,
}

impl ApplySettings {
    /// Before a letter that failed so often is tried again by itself.
    pub(super) fn pause(&self, attempts: u32, random: &mut Random) -> Option<Duration> {
        rule::pause(&self.retry_after, attempts as usize, random)
    }
}

/// What a transaction settled.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct BatchSummary {
    pub applied: u64,
    pub duplicates: SkippedEvents,
    /// Copies of a publisher's dead letters, and its receipts.
    pub copies: SkippedEvents,
    /// Events and letters that the version guard passed over.
    pub stale: SkippedEvents,
    pub held: u64,
    /// Events that became gap letters.
    pub gaps: SkippedEvents,
    /// Events that became letters other than held ones, and why.
    pub failed: Vec<(String, Fault)>,
    /// Ids of those of `failed` that were replayed and are older than the inbox. That is no sign of a
    /// fault, so the guard does not count them.
    pub old_replays: HashSet<String>,
}

impl BatchSummary {
    /// Logs one line for each reason for which events got no call.
    pub fn log_skipped(&self, partition: i32) {
        for (passed, what) in [
            (&self.duplicates, "duplicate events"),
            (
                &self.copies,
                "receipts or copies of the publisher's dead letters",
            ),
            (&self.stale, "stale events: a higher version was applied"),
        ] {
            if passed.count > 0 {
                let (events, first_ids) = (passed.count, passed.first_ids.join(", "));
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

/// What a transaction settles.
#[derive(Default)]
pub(super) struct SettledBatch<'a> {
    letters: Vec<NewDeadLetter<'a>>,
    repeated: Vec<&'a ConsumerRecord>,
    /// The versions of the applied events.
    versions: VersionGuard,
    done: BatchSummary,
}

impl<'a> SettledBatch<'a> {
    pub fn apply(&mut self, record: &ConsumerRecord) {
        self.done.applied += 1;
        self.versions.raise(record);
    }

    /// Counts a letter that was applied, with its version.
    pub fn apply_letter(&mut self, version: &VersionGuard) {
        self.done.applied += 1;
        self.versions.merge(version);
    }

    pub fn count_stale(&mut self, event_id: &str) {
        self.done.stale.add(event_id);
    }

    /// Stores the applied versions. A new gap letter whose predecessor is applied by now becomes due.
    pub async fn store_versions<S: PartitionStore>(
        &mut self,
        store: &mut S,
        gaps: VersionGaps,
    ) -> Result<(), S::Error> {
        let waiting = self.letters.iter().filter(|letter| letter.is_gap());
        let waiting: Vec<_> = waiting.map(|letter| letter.record).collect();
        let stored = self.versions.store(store, &waiting, gaps).await?;
        for letter in self.letters.iter_mut().filter(|letter| letter.is_gap()) {
            letter.retry_after = stored.has_no_gap(letter.record).then_some(Duration::ZERO);
        }
        Ok(())
    }

    pub fn dead_letters(&self) -> &[NewDeadLetter<'a>] {
        &self.letters
    }

    /// The records that must leave no claim in the inbox: see [`RecordAction::Repeated`].
    pub fn repeated(&self) -> &[&'a ConsumerRecord] {
        &self.repeated
    }

    pub fn into_done(self) -> BatchSummary {
        self.done
    }

    /// A record that isn't called.
    pub fn settle(
        &mut self,
        decision: RecordAction,
        record: &'a ConsumerRecord,
        facts: &mut InboxFacts,
    ) {
        match decision {
            RecordAction::Duplicate => self.done.duplicates.add(&record.event_id),
            RecordAction::Stale => self.count_stale(&record.event_id),
            RecordAction::Copy => {
                self.done.copies.add(&record.event_id);
                self.repeated.push(record);
            }
            RecordAction::Repeated => {
                self.done.duplicates.add(&record.event_id);
                self.repeated.push(record);
            }
            RecordAction::Wait(wait @ WaitReason::Version(_)) => {
                self.done.gaps.add(&record.event_id);
                facts.versions.add_gap_letter(record, None);
                let (cause, retry_after) = (DeadLetterCause::Waits(wait), None);
                self.letters.push(NewDeadLetter {
                    record,
                    cause,
                    retry_after,
                });
            }
            RecordAction::Wait(wait) => {
                match wait.fault() {
                    Some(fault) => self.done.failed.push((record.event_id.clone(), fault)),
                    None => self.done.held += 1,
                }
                if wait == WaitReason::OlderThanInbox && record.is_replay {
                    self.done.old_replays.insert(record.event_id.clone());
                }
                facts.hold(record);
                self.letters.push(NewDeadLetter {
                    record,
                    cause: DeadLetterCause::Waits(wait),
                    retry_after: None,
                });
            }
            RecordAction::Reject => {
                let fault = record.fault.clone().expect("it was refused for its fault");
                self.fail(record, fault, None, facts);
            }
            RecordAction::Call => unreachable!("a record that is called is settled by its answer"),
        }
    }

    pub fn fail(
        &mut self,
        record: &'a ConsumerRecord,
        fault: Fault,
        retry_after: Option<Duration>,
        facts: &mut InboxFacts,
    ) {
        facts.hold(record);
        let failed = (record.event_id.clone(), fault.clone());
        self.done.failed.push(failed);
        self.letters.push(NewDeadLetter {
            record,
            cause: DeadLetterCause::Failed(fault),
            retry_after,
        });
    }
}
