//! Partitions that accept no record: without a leader, or with a broker that is away. A letter that failed before goes
//! alone, and the rows and letters of all partitions of its topic wait for it. So it does not wait for such a partition:
//! it goes back to the table until its next retry.

use std::time::{Duration, Instant};

use super::{Enqueue, Sender, poison::passing_fault};
use crate::core::{dead_letter::model::Fault, ledger::Ledger, random::Random};

/// A partition that has not answered a record that went alone by then counts as unavailable. Less than an operator waits for
/// the result of a replay.
const PATIENCE: Duration = Duration::from_secs(3);

/// For so long, unless it accepts another record: then a letter tries it again.
const HOLDS: Duration = Duration::from_secs(15);

/// Letters that are refused meanwhile come back within this time after that, not all at once.
const SPREAD: Duration = Duration::from_secs(5);

/// Of one topic.
#[derive(Debug, Default)]
pub struct Unavailable {
    /// When its record went alone.
    since: Option<Instant>,
    /// The record is withdrawn if that is still possible.
    is_given_up: bool,
    partitions: Vec<(i32, Instant)>,
}

impl Unavailable {
    /// A record goes alone.
    pub fn begin(&mut self, now: Instant) {
        (self.since, self.is_given_up) = (Some(now), false);
    }

    pub fn is_empty(&self) -> bool {
        self.partitions.is_empty()
    }

    pub fn is_given_up(&self) -> bool {
        self.is_given_up
    }

    /// Its letters don't try this partition for a while.
    pub fn add(&mut self, partition: i32, now: Instant) {
        self.accepts(partition);
        self.partitions.push((partition, now));
    }

    /// A record arrived there.
    pub fn accepts(&mut self, partition: i32) {
        self.partitions.retain(|(known, _)| *known != partition);
    }

    pub fn has(&self, partition: Option<usize>, now: Instant) -> bool {
        let mut known = self.partitions.iter();
        partition.is_some_and(|partition| {
            known.any(|(known, at)| {
                usize::try_from(*known) == Ok(partition)
                    && now.saturating_duration_since(*at) < HOLDS
            })
        })
    }

    /// `is_down`: no partition of any topic accepts records, which says nothing of this one.
    fn gives_up(&mut self, now: Instant, is_down: bool) -> bool {
        if is_down {
            self.since = Some(now);
        }
        let waits = self.since.map(|at| now.saturating_duration_since(at));
        self.is_given_up |= waits >= Some(PATIENCE);
        self.is_given_up
    }
}

impl<P: Enqueue> Sender<P> {
    /// `true`: a letter has waited too long for its partition. What is not on its way comes back when the queue is
    /// purged.
    pub(super) fn gives_up_letters(&mut self, ledger: &Ledger, is_down: bool) -> bool {
        let now = self.now.instant;
        let mut gives_up = false;
        for topic in self.topics.iter_mut() {
            let row = topic.alone.and_then(|seq| ledger.row(seq));
            if row.is_some_and(|row| row.letter.is_some()) {
                gives_up |= topic.unavailable.gives_up(now, is_down);
            }
        }
        gives_up
    }
}

/// When a letter that no broker has refused tries again.
pub(in crate::core) fn next_try(random: &mut Random) -> Duration {
    HOLDS + random.up_to(SPREAD)
}

/// Why a letter does not wait.
pub(super) fn unavailable() -> Fault {
    let text = format!(
        "its partition accepts no record for {} s: it has no leader, or its broker cannot be reached",
        PATIENCE.as_secs()
    );
    passing_fault("partition_unavailable", text)
}
