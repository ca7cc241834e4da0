//! What a transaction settles, and by which limits.

use std::{collections::HashSet, time::Duration};

use tracing::{info, warn};

use super::{
    decision::{Cause, Decision, Known, NewDeadLetter, Wait},
    record::Record,
    store::Session,
    versions::{VersionGaps, Versions},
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
pub struct Settings {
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

impl Settings {
    /// Before a letter that failed so often is tried again by itself.
    pub(super) fn pause(&self, attempts: u32, random: &mut Random) -> Option<Duration> {
        rule::pause(&self.retry_after, attempts as usize, random)
    }
}

/// What a transaction settled.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Done {
    pub applied: u64,
    pub duplicates: PassedOver,
    /// Copies of a publisher's dead letters, and its receipts.
    pub copies: PassedOver,
    /// Events and letters that the version guard passed over.
    pub stale: PassedOver,
    pub held: u64,
    /// Events that became gap letters.
    pub gaps: PassedOver,
    /// Events that became letters other than held ones, and why.
    pub failed: Vec<(String, Fault)>,
    /// Ids of those of `failed` that were replayed and are older than the inbox. That is no sign of a
    /// fault, so the guard does not count them.
    pub old_replays: HashSet<String>,
}

impl Done {
    /// Logs one line for each reason for which events got no call.
    pub fn log_passed_over(&self, partition: i32) {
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
pub struct PassedOver {
    count: u64,
    first_ids: Vec<String>,
}

impl PassedOver {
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
pub(super) struct Batch<'a> {
    letters: Vec<NewDeadLetter<'a>>,
    repeated: Vec<&'a Record>,
    /// The versions of the applied events.
    versions: Versions,
    done: Done,
}

impl<'a> Batch<'a> {
    pub fn apply(&mut self, record: &Record) {
        self.done.applied += 1;
        self.versions.raise(record);
    }

    /// Counts a letter that was applied, with its version.
    pub fn apply_letter(&mut self, version: &Versions) {
        self.done.applied += 1;
        self.versions.merge(version);
    }

    pub fn count_stale(&mut self, event_id: &str) {
        self.done.stale.add(event_id);
    }

    /// Stores the applied versions. A new gap letter whose predecessor is applied by now becomes due.
    pub async fn store_versions<S: Session>(
        &mut self,
        session: &mut S,
        gaps: VersionGaps,
    ) -> Result<(), S::Lost> {
        let waiting = self.letters.iter().filter(|letter| letter.is_gap());
        let waiting: Vec<_> = waiting.map(|letter| letter.record).collect();
        let stored = self.versions.store(session, &waiting, gaps).await?;
        for letter in self.letters.iter_mut().filter(|letter| letter.is_gap()) {
            letter.retry_after = stored.has_no_gap(letter.record).then_some(Duration::ZERO);
        }
        Ok(())
    }

    pub fn dead_letters(&self) -> &[NewDeadLetter<'a>] {
        &self.letters
    }

    /// The records that must leave no claim in the inbox: see [`Decision::Repeated`].
    pub fn repeated(&self) -> &[&'a Record] {
        &self.repeated
    }

    pub fn into_done(self) -> Done {
        self.done
    }

    /// A record that isn't called.
    pub fn settle(&mut self, decision: Decision, record: &'a Record, known: &mut Known) {
        match decision {
            Decision::Duplicate => self.done.duplicates.add(&record.event_id),
            Decision::Stale => self.count_stale(&record.event_id),
            Decision::Copy => {
                self.done.copies.add(&record.event_id);
                self.repeated.push(record);
            }
            Decision::Repeated => {
                self.done.duplicates.add(&record.event_id);
                self.repeated.push(record);
            }
            Decision::Keep(wait @ Wait::Version(_)) => {
                self.done.gaps.add(&record.event_id);
                known.versions.add_gap_letter(record, None);
                let (cause, retry_after) = (Cause::Waits(wait), None);
                self.letters.push(NewDeadLetter {
                    record,
                    cause,
                    retry_after,
                });
            }
            Decision::Keep(wait) => {
                match wait.fault() {
                    Some(fault) => self.done.failed.push((record.event_id.clone(), fault)),
                    None => self.done.held += 1,
                }
                if wait == Wait::OlderThanInbox && record.is_replay {
                    self.done.old_replays.insert(record.event_id.clone());
                }
                known.hold(record);
                self.letters.push(NewDeadLetter {
                    record,
                    cause: Cause::Waits(wait),
                    retry_after: None,
                });
            }
            Decision::Refuse => {
                let fault = record.fault.clone().expect("it was refused for its fault");
                self.fail(record, fault, None, known);
            }
            Decision::Call => unreachable!("a record that is called is settled by its answer"),
        }
    }

    pub fn fail(
        &mut self,
        record: &'a Record,
        fault: Fault,
        retry_after: Option<Duration>,
        known: &mut Known,
    ) {
        known.hold(record);
        let failed = (record.event_id.clone(), fault.clone());
        self.done.failed.push(failed);
        self.letters.push(NewDeadLetter {
            record,
            cause: Cause::Failed(fault),
            retry_after,
        });
    }
}
