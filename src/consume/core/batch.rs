//! What a transaction settles, and by which limits.

use std::{collections::HashSet, time::Duration};

use super::{
    decision::{Cause, Decision, Known, NewDeadLetter, Wait},
    record::Record,
    versions::Versions,
};
use crate::core::{
    Random,
    dead_letter::{messages::Fault, rule},
};

/// Between calls that fail for passing reasons.
pub(super) const PAUSE: (Duration, Duration) =
    (Duration::from_millis(100), Duration::from_secs(10));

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
    pub duplicates: u64,
    /// Events and letters that the version guard passed over.
    pub stale: u64,
    pub held: u64,
    /// Events that became letters other than held ones, and why.
    pub failed: Vec<(String, Fault)>,
    /// Ids of those of `failed` that were replayed and are older than the inbox. That is no sign of a
    /// fault, so the guard does not count them.
    pub old_replays: HashSet<String>,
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

    pub fn count_stale(&mut self) {
        self.done.stale += 1;
    }

    pub fn versions(&self) -> &Versions {
        &self.versions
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
            Decision::Duplicate => self.done.duplicates += 1,
            Decision::Stale => self.count_stale(),
            Decision::Repeated => {
                self.done.duplicates += 1;
                self.repeated.push(record);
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
