//! Schedules the retries of a partition's dead letters for both handlers: when they go before new
//! records, and which of the due ones go first.
//!
//! A dead letter whose retry fails transiently stays due, and is *failing*. It uses up a retry only
//! once it is blamed, that is, once the handler evidently works for other events.
//!
//! A *step* of an applier is at most one transaction. The handler *answers* with a success or a permanent failure.
//!
//! # Invariants
//!
//! - Dead letters get at most four steps in a row while records wait. A failure ends their turn.
//! - Those that are not failing come first, and without a pause.
//! - A failing one gets its remaining tries once the handler has answered for enough other events since its first
//!   failure: one for each 16 that are failing. So a single answer in an outage cannot blame thousands.
//! - Until then it may be an outage. One at a time, drawn at random, probes the handler.
//! - A failing one that succeeds shows that it was an outage, and all others start afresh.
//!
//! # Example
//!
//! Dead letters 1 and 2 are broken, and 3 is repaired. 1 and 2 fail, and 3 is applied. Then 1 and 2
//! fail twice more, and use up a retry. If 3 fails too, all three stay due.

use std::{
    collections::{BTreeMap, HashSet},
    time::{Duration, Instant},
};

use super::{
    applier::{FIRST_PAUSE, LONGEST_PAUSE},
    blame::{FailureHistory, HandlerHealth},
    store::{DueDeadLetter, IdOrder, PartitionStore},
};
use crate::{base::backoff::Backoff, core::Random};

/// Steps for dead letters per step for records. A busy key's new events are held until its last
/// dead letter is applied, so with equal shares it would never catch up.
const STEPS_PER_TURN: u32 = 4;

/// After only failures for so long, the order is reversed. Failures can be slow, and dead letters
/// of one cause tend to be adjacent.
const REVERSE_AFTER: Duration = Duration::from_secs(3);

/// Fewer failures say little about their neighbours. Reversing has a price: dead letters that first
/// fail after the last success look like an outage.
const REVERSE_AFTER_FAILURES: u32 = 3;

#[derive(Debug)]
pub(super) struct DeadLetterScheduler {
    /// What remains of the dead letters' turn.
    steps_left: u32,
    /// By the dead letter's id.
    failing: BTreeMap<i64, FailingLetter>,
    /// The handler has asked for no call before this.
    paused_until: Option<Instant>,
    /// No failing dead letter probes the handler before this. `None`, which compares below any time: at once.
    next_probe: Option<Instant>,
    probe_pauses: Backoff,
    /// The end from which due dead letters are taken.
    order: IdOrder,
    /// When `order` was last reversed.
    reversed_at: Option<Instant>,
    /// When the present run of failures began, and their number.
    failures: Option<(Instant, u32)>,
    random: Random,
}

#[derive(Debug)]
struct FailingLetter {
    history: FailureHistory,
    not_before: Instant,
    /// Its failures were during an outage, and do not count.
    is_excused: bool,
}

/// A request for up to `most` dead letters, except those that are in flight or must wait.
pub(super) struct LetterDemand<'a, F> {
    pub most: usize,
    pub in_flight: &'a [i64],
    /// Returns whether a due dead letter has to let another event of its key go first.
    pub must_wait: F,
}

impl DeadLetterScheduler {
    pub fn new(seed: u64) -> Self {
        DeadLetterScheduler {
            steps_left: STEPS_PER_TURN,
            failing: BTreeMap::new(),
            paused_until: None,
            next_probe: None,
            probe_pauses: Backoff::new(FIRST_PAUSE, LONGEST_PAUSE),
            order: IdOrder::OldestFirst,
            reversed_at: None,
            failures: None,
            random: Random::new(seed),
        }
    }

    /// Whether due dead letters go before waiting records.
    pub fn has_turn(&self) -> bool {
        self.steps_left > 0
    }

    /// Begins the dead letters' turn, after a step for records.
    pub fn begin_turn(&mut self) {
        self.steps_left = STEPS_PER_TURN;
    }

    pub fn count_step(&mut self) {
        self.steps_left = self.steps_left.saturating_sub(1);
    }

    pub fn end_turn(&mut self) {
        self.steps_left = 0;
    }

    /// Whether the pause is over that the handler has asked for with `Retry-After`.
    pub fn may_run(&self, now: Instant) -> bool {
        self.paused_until.is_none_or(|until| until <= now)
    }

    pub fn pause_until(&mut self, until: Instant) {
        self.paused_until = self.paused_until.max(Some(until));
    }

    pub fn is_failing(&self) -> bool {
        !self.failing.is_empty()
    }

    pub fn history(&self, id: i64) -> Option<FailureHistory> {
        self.failing.get(&id).map(|letter| letter.history)
    }

    /// Locks the dead letters whose turn it is, each the first open one of its key. Returns none if none may run
    /// now.
    pub async fn lock_next<S: PartitionStore>(
        &mut self,
        store: &mut S,
        demand: LetterDemand<'_, impl Fn(&DueDeadLetter) -> bool>,
        health: &HandlerHealth,
        now: Instant,
    ) -> Result<Vec<DueDeadLetter>, S::Error> {
        // First come the dead letters that are not failing, or whose failures do not count.
        let excused = self.failing_ids(|letter| letter.is_excused);
        let letters = self.lock(store, &demand, excused).await?;
        if !letters.is_empty() || self.failing.is_empty() {
            return Ok(letters);
        }
        // Next come failing ones whose pause is over, unless an outage may explain their failures.
        let ready = self.failing_ids(|letter| {
            // A call that the handler asked to repeat later, as at a rate limit, counts as no try.
            let is_postponed = letter.history.tries() == 0;
            letter.not_before <= now
                && (is_postponed || health.works_for_others(&letter.history, self.failing.len()))
        });
        if !ready.is_empty() {
            return self.lock(store, &demand, ready).await;
        }
        // An outage may explain all the failures. A probe needs the end of its pause, and no other retry in flight.
        let mut probes = self.failing_ids(|letter| letter.not_before <= now);
        if probes.is_empty() || !demand.in_flight.is_empty() || self.next_probe > Some(now) {
            return Ok(letters);
        }
        // One dead letter probes the handler. The store returns the first allowed one in `self.order`, so
        // dropping a random prefix draws it. If an operator has closed that one, the next takes its place.
        if self.order == IdOrder::NewestFirst {
            probes.reverse();
        }
        probes.drain(..self.random.number() as usize % probes.len());
        self.lock(store, &LetterDemand { most: 1, ..demand }, probes)
            .await
    }

    fn failing_ids(&self, is_wanted: impl Fn(&FailingLetter) -> bool) -> Vec<i64> {
        let wanted = self.failing.iter().filter(|(_, letter)| is_wanted(letter));
        wanted.map(|(id, _)| *id).collect()
    }

    /// Locks due dead letters. Failing ones are left out unless they are `allowed`.
    async fn lock<S: PartitionStore>(
        &mut self,
        store: &mut S,
        demand: &LetterDemand<'_, impl Fn(&DueDeadLetter) -> bool>,
        allowed: Vec<i64>,
    ) -> Result<Vec<DueDeadLetter>, S::Error> {
        let allowed: HashSet<_> = allowed.into_iter().collect();
        let mut except = demand.in_flight.to_vec();
        except.extend(self.failing.keys().filter(|id| !allowed.contains(id)));
        // If all that the store returns must wait, it is asked again without them.
        loop {
            let mut letters = store
                .lock_due_letters(&except, demand.most, self.order)
                .await?;
            if letters.is_empty() {
                // An operator has closed the failing ones that were allowed and not returned.
                let kept: HashSet<_> = except.into_iter().collect();
                self.failing.retain(|id, _| kept.contains(id));
                return Ok(letters);
            }
            let waiting = letters.extract_if(.., |it| (demand.must_wait)(it));
            except.extend(waiting.map(|it| it.id));
            if !letters.is_empty() {
                return Ok(letters);
            }
        }
    }

    /// Counts a transient failure, and returns the new history. Unless that is blamed, pass it to
    /// [`DeadLetterScheduler::retry_later`]. After failing for `limit`, a dead letter is blamed even in an outage.
    pub fn count_transient_failure(
        &self,
        id: i64,
        health: &mut HandlerHealth,
        now: Instant,
        limit: Duration,
    ) -> FailureHistory {
        let before = self.failing.get(&id).filter(|letter| !letter.is_excused);
        let before = before.map(|letter| &letter.history);
        // It is blamed after at least three tries, with enough answers for this number of failing ones.
        health.record_letter_failure(before, self.failing.len(), now, limit)
    }

    /// Keeps a dead letter for another try.
    pub fn retry_later(&mut self, id: i64, history: FailureHistory, now: Instant) {
        let letter = FailingLetter {
            history,
            not_before: now + history.pause(&mut self.random),
            is_excused: false,
        };
        self.failing.insert(id, letter);
        // Each call of `longest` doubles the bound. Retries that fail together double it only once.
        if self.next_probe <= Some(now) {
            self.next_probe = Some(now + self.random.up_to(self.probe_pauses.longest()));
        }
    }

    /// Counts a failed call, whatever its error, and reverses the order after a long run of them.
    pub fn record_failed_call(&mut self, began: Instant, now: Instant) {
        // A call from before the reversal says nothing about the new order.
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

    /// Counts a dead letter that was applied. If it had failed, that was an outage, which excuses all failing ones.
    pub fn record_success(&mut self, id: i64, health: &mut HandlerHealth) {
        self.failures = None;
        self.probe_pauses.reset();
        if let Some(letter) = self.failing.remove(&id)
            && !letter.is_excused
            && letter.history.tries() > 0
        {
            // The handler is flaky, so blame takes more tries from now on.
            health.record_recovery(&letter.history);
            for other in self.failing.values_mut() {
                other.is_excused = true;
            }
        }
    }

    /// Drops the history of a dead letter whose retry has an outcome.
    pub fn remove(&mut self, id: i64) {
        self.failing.remove(&id);
    }

    /// Drops the history of all but these dead letters, because no other is due.
    pub fn reset(&mut self, in_flight: &[i64]) {
        self.failing.retain(|id, _| in_flight.contains(id));
        self.order = IdOrder::OldestFirst;
        self.failures = None;
    }
}
