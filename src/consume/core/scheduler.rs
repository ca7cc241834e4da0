//! Which of a partition's due dead letters run next. One that fails for a transient reason stays
//! due as a *suspect*. Dead letters are expected to fail, so that delays no other event:
//!
//! - Dead letters that are not suspects come first, and without a pause.
//! - Suspects get their remaining tries once the handler has answered for enough other events.
//! - Until then it may be an outage. One suspect at a time, drawn at random, probes the handler.
//! - A suspect that succeeds shows that it was one, and all others start afresh.
//!
//! With 1 and 2 broken and 3 repaired: 1 and 2 fail, 3 is applied, and then 1 and 2 fail twice more
//! and use up a retry. If 3 fails too, all three stay due.

use std::{
    collections::{BTreeMap, HashSet},
    time::{Duration, Instant},
};

use super::{
    batch::PAUSE,
    blame::{FailureHistory, HandlerHealth},
    store::{DueDeadLetter, IdOrder, PartitionStore},
};
use crate::{base::backoff::Backoff, core::Random};

/// After only failures for so long, the order is reversed. Failures can be slow, and dead letters
/// of one cause tend to be adjacent.
const REVERSE_AFTER: Duration = Duration::from_secs(3);

/// Fewer failures say little about their neighbours. Reversing has a price: dead letters that first
/// fail after the last success look like an outage.
const REVERSE_AFTER_FAILURES: u32 = 3;

#[derive(Debug)]
pub(super) struct DeadLetterScheduler {
    /// By the dead letter's id.
    suspects: BTreeMap<i64, Retry>,
    /// The handler has asked for no call before this.
    paused_until: Option<Instant>,
    next_probe: Option<Instant>,
    probe_pauses: Backoff,
    order: IdOrder,
    reversed_at: Option<Instant>,
    /// When the present run of failures began, and their number.
    failures: Option<(Instant, u32)>,
    random: Random,
}

#[derive(Debug)]
struct Retry {
    history: FailureHistory,
    not_before: Instant,
    /// Its failures were during an outage, and do not count.
    is_excused: bool,
}

/// The dead letters that a lane can take.
pub(super) struct Room<'a, F> {
    pub most: usize,
    pub running: &'a [i64],
    pub must_wait: F,
}

impl DeadLetterScheduler {
    pub fn new(seed: u64) -> Self {
        DeadLetterScheduler {
            suspects: BTreeMap::new(),
            paused_until: None,
            next_probe: None,
            probe_pauses: Backoff::new(PAUSE.0, PAUSE.1),
            order: IdOrder::OldestFirst,
            reversed_at: None,
            failures: None,
            random: Random::new(seed),
        }
    }

    pub fn may_run(&self, now: Instant) -> bool {
        self.paused_until.is_none_or(|until| until <= now)
    }

    pub fn pause_until(&mut self, until: Instant) {
        self.paused_until = self.paused_until.max(Some(until));
    }

    pub fn is_failing(&self) -> bool {
        !self.suspects.is_empty()
    }

    pub fn history(&self, id: i64) -> Option<&FailureHistory> {
        self.suspects.get(&id).map(|retry| &retry.history)
    }

    /// Locks the dead letters whose turn it is.
    pub async fn next<S: PartitionStore>(
        &mut self,
        store: &mut S,
        room: Room<'_, impl Fn(&DueDeadLetter) -> bool>,
        health: &HandlerHealth,
        now: Instant,
    ) -> Result<Vec<DueDeadLetter>, S::Error> {
        let excused = self.select(|retry| retry.is_excused);
        let letters = self.take(store, &room, excused).await?;
        if !letters.is_empty() || self.suspects.is_empty() {
            return Ok(letters);
        }
        let ready = self.select(|retry| {
            let is_postponed = retry.history.tries() == 0;
            retry.not_before <= now
                && (is_postponed || health.works_for_others(&retry.history, self.suspects.len()))
        });
        if !ready.is_empty() {
            return self.take(store, &room, ready).await;
        }
        let mut probes = self.select(|retry| retry.not_before <= now);
        if probes.is_empty() || !room.running.is_empty() || self.next_probe > Some(now) {
            return Ok(letters);
        }
        // Those after the drawn one stand in for it if it was closed.
        if self.order == IdOrder::NewestFirst {
            probes.reverse();
        }
        probes.drain(..self.random.number() as usize % probes.len());
        self.take(store, &Room { most: 1, ..room }, probes).await
    }

    fn select(&self, is_wanted: impl Fn(&Retry) -> bool) -> Vec<i64> {
        let wanted = self.suspects.iter().filter(|(_, retry)| is_wanted(retry));
        wanted.map(|(id, _)| *id).collect()
    }

    /// Locks due dead letters, but no other suspects than `allowed`.
    async fn take<S: PartitionStore>(
        &mut self,
        store: &mut S,
        room: &Room<'_, impl Fn(&DueDeadLetter) -> bool>,
        allowed: Vec<i64>,
    ) -> Result<Vec<DueDeadLetter>, S::Error> {
        let allowed: HashSet<_> = allowed.into_iter().collect();
        let mut except = room.running.to_vec();
        except.extend(self.suspects.keys().filter(|id| !allowed.contains(id)));
        loop {
            let mut letters = store
                .lock_due_letters(&except, room.most, self.order)
                .await?;
            if letters.is_empty() {
                // An operator has closed the suspects that did not come up.
                let kept: HashSet<_> = except.into_iter().collect();
                self.suspects.retain(|id, _| kept.contains(id));
                return Ok(letters);
            }
            let waiting = letters.extract_if(.., |it| (room.must_wait)(it));
            except.extend(waiting.map(|it| it.id));
            if !letters.is_empty() {
                return Ok(letters);
            }
        }
    }

    /// Counts a transient failure. Unless the result is blamed, pass it to [`DeadLetterScheduler::retry`].
    pub fn judge(
        &self,
        id: i64,
        health: &mut HandlerHealth,
        now: Instant,
        limit: Duration,
    ) -> FailureHistory {
        let before = self.suspects.get(&id).filter(|retry| !retry.is_excused);
        let before = before.map(|retry| &retry.history);
        health.letter_fails(before, self.suspects.len(), now, limit)
    }

    /// Keeps a dead letter for another try.
    pub fn retry(&mut self, id: i64, history: FailureHistory, now: Instant) {
        let retry = Retry {
            history,
            not_before: now + history.pause(&mut self.random),
            is_excused: false,
        };
        self.suspects.insert(id, retry);
        // Calls that fail together lengthen the pause once.
        if self.next_probe <= Some(now) {
            self.next_probe = Some(now + self.random.up_to(self.probe_pauses.longest()));
        }
    }

    /// Records the time that a failed call has cost, whatever its error.
    pub fn record_failure(&mut self, began: Instant, now: Instant) {
        if Some(began) < self.reversed_at {
            return;
        }
        let (since, count) = self.failures.get_or_insert((began, 0));
        *count += 1;
        if now >= *since + REVERSE_AFTER && *count >= REVERSE_AFTER_FAILURES {
            self.order = match self.order {
                IdOrder::OldestFirst => IdOrder::NewestFirst,
                IdOrder::NewestFirst => IdOrder::OldestFirst,
            };
            self.reversed_at = Some(now);
            self.failures = None;
        }
    }

    pub fn record_success(&mut self, id: i64, health: &mut HandlerHealth) {
        self.failures = None;
        self.probe_pauses.reset();
        if let Some(retry) = self.suspects.remove(&id)
            && !retry.is_excused
            && retry.history.tries() > 0
        {
            health.recovers(&retry.history);
            for other in self.suspects.values_mut() {
                other.is_excused = true;
            }
        }
    }

    pub fn ends(&mut self, id: i64) {
        self.suspects.remove(&id);
    }

    pub fn none_is_due(&mut self, running: &[i64]) {
        self.suspects.retain(|id, _| running.contains(id));
        self.order = IdOrder::OldestFirst;
        self.failures = None;
    }
}
