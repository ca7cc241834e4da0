//! Applies one partition's records with handler `http`. The effects happen in another service, so a
//! record is looked up in the inbox, sent, and committed afterwards. Each step returns the requests to
//! send, and the caller reports their results.
//!
//! # Invariants
//!
//! - At most `concurrency` requests are in flight, and at most one for each key. The handler's window may allow fewer.
//! - Results are stored before anything new is looked up. So a lookup finds every settled event, and a
//!   key's next event is sent only after the result before it is durable.
//! - The position is the first offset that is not settled. Settled records above it are in the inbox.
//! - While the handler is down, one record at a time probes it, with growing pauses. It is *down* after
//!   three transient failures of records with no answer between them.
//! - A lookup of records begins the dead letters' *turn*. They go first for up to four steps, or until one fails.
//!
//! A record in the `queue` is first `Queued`, then `InFlight`, then has a result, and at last is `Committed`. A
//! transient failure makes it `Queued` again. It blocks the later records of its key until it has a result. So a step
//! can choose those before it commits that result, as their lookup sees what the commit stores.
//!
//! Two helpers decide about failures:
//!
//! - `judge` turns a response into applied, failed or retry. It retries a transient error until the event is
//!   blamed, and status 409 for a while, because an earlier request for the event may still run. It also
//!   records each result in `health`, and a dead letter's success or transient failure in the `scheduler`.
//! - The `scheduler` counts the steps of the dead letters' turn, and remembers those that fail transiently,
//!   with their pauses. It forgets one that has an outcome (`remove`), and all that are no longer due (`reset`).
//!
//! # Example
//!
//! Offsets 0 and 2 have key a, and 1 has key b.
//!
//! | result | the next step commits | it looks up | position |
//! |---|---|---|---|
//! | none yet | nothing | 0 and 1, which are sent | 0 |
//! | 1 is applied | the id of 1 | nothing | 0 |
//! | 0 is rejected | a dead letter for 0 | 2, whose key is now held | 2 |
//! | none | a held dead letter for 2 | nothing | 3 |

mod dead_letters;
mod poll;
mod queue;
mod verdict;

use std::{
    collections::BTreeMap,
    fmt,
    time::{Duration, Instant},
};

use self::{
    dead_letters::{EndedRetries, LetterRetry, store_ended, store_unsendable},
    poll::LetterPoll,
    queue::{QueueEntry, RecordQueue, RecordState},
    verdict::{RequestVerdict, SentRequest},
};
use super::{
    applier::{Applier, ApplySettings, FIRST_PAUSE, LONGEST_PAUSE},
    batch::BatchSummary,
    blame::{FailureHistory, HandlerHealth, TopicResults},
    decision::InboxFacts,
    record::ConsumerRecord,
    scheduler::{DeadLetterScheduler, LetterDemand},
    store::{CallResult, DueDeadLetter, LookupStore, Ownership, RetryOutcome},
};
use crate::{base::backoff::Backoff, core::Random};

/// The event of a request: a record by its offset, or a dead letter by its id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EventRef {
    Offset(i64),
    DeadLetter(i64),
}

/// A limit that a partition shares with others, so it can change during a step.
pub trait RequestRoom: fmt::Debug + Send + Sync {
    /// Returns how many further requests may begin now.
    fn room(&self) -> usize;
}

type Requests = Vec<(EventRef, ConsumerRecord)>;

#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "it is never stored")]
pub enum HttpStep {
    /// There is no work until a result or a record comes, or a pause ends.
    Idle,
    /// What was committed, and the requests to send.
    Worked(BatchSummary, Requests),
    /// The fencing token has changed. Drop the applier, and take the partition over again.
    Fenced,
}

#[derive(Debug)]
pub struct HttpApplier {
    ownership: Ownership,
    settings: ApplySettings,
    concurrency: usize,
    window: Option<Box<dyn RequestRoom>>,
    queue: RecordQueue,
    /// The dead letters that were sent and whose outcomes are not committed, by id.
    letters: BTreeMap<i64, LetterRetry>,
    scheduler: DeadLetterScheduler,
    poll: LetterPoll,
    /// Numbers the requests, and tells from their results whether the handler is down or an event is to blame.
    health: HandlerHealth,
    /// While the handler is down, no record is sent before this.
    next_probe: Option<Instant>,
    backoff: Backoff,
    random: Random,
}

impl Applier for HttpApplier {
    fn push(&mut self, record: ConsumerRecord) {
        self.queue.push(record);
    }

    fn position(&self) -> i64 {
        self.ownership.position
    }

    fn waiting(&self) -> usize {
        self.queue.len()
    }

    fn head_failures(&self) -> u32 {
        self.queue.head().map_or(0, QueueEntry::tries)
    }

    fn ownership(&mut self) -> &mut Ownership {
        &mut self.ownership
    }
}

impl HttpApplier {
    pub fn new(
        ownership: Ownership,
        settings: ApplySettings,
        concurrency: usize,
        seed: u64,
    ) -> Self {
        HttpApplier {
            ownership,
            settings,
            concurrency,
            window: None,
            queue: RecordQueue::default(),
            letters: BTreeMap::new(),
            scheduler: DeadLetterScheduler::new(seed),
            poll: LetterPoll::default(),
            health: HandlerHealth::default(),
            next_probe: None,
            backoff: Backoff::new(FIRST_PAUSE, LONGEST_PAUSE),
            random: Random::new(seed),
        }
    }

    pub fn with_window(self, window: impl RequestRoom + 'static) -> Self {
        HttpApplier {
            window: Some(Box::new(window)),
            ..self
        }
    }

    /// Lets the results of the topic's other partitions protect this one's events from blame.
    pub fn with_topic_results(self, topic: TopicResults) -> Self {
        HttpApplier {
            health: HandlerHealth::in_topic(topic),
            ..self
        }
    }

    pub fn has_uncommitted_results(&self) -> bool {
        self.letters.values().any(|it| it.outcome.is_some()) || self.queue.needs_commit()
    }

    /// Whether a record or a dead letter has failed, and is still being retried.
    pub fn is_failing(&self) -> bool {
        self.scheduler.is_failing() || self.queue.is_failing()
    }

    /// Begins no further request. Results are still committed.
    pub fn finish(&mut self) {
        self.concurrency = 0;
    }

    /// Commits results, or else takes due dead letters, or else looks up records. It is not
    /// cancel-safe: whoever drops the future must drop the applier and the transaction.
    pub async fn step<S: LookupStore>(
        &mut self,
        store: &mut S,
        now: Instant,
    ) -> Result<HttpStep, S::Error> {
        let must_poll = self.poll.is_due(now);
        let room = self.room_for_letters(now);
        if self.has_uncommitted_results() {
            return self.run_transaction(store, room, now).await;
        }
        let next = self.next_lookup(now);
        // An idle applier polls too, which verifies its fencing token.
        let is_idle = next.is_empty() && self.in_flight() == 0;
        if is_idle || must_poll && room > 0 {
            let in_flight: Vec<_> = self.letters.keys().copied().collect();
            match store.has_due_letter(&self.ownership, &in_flight).await? {
                None => return Ok(HttpStep::Fenced),
                // No other dead letter is due.
                Some(false) => {
                    self.scheduler.reset(&in_flight);
                    self.poll.record_all_found(now);
                }
                // One is due, but no request may begin for it now.
                Some(true) if room == 0 => {}
                Some(true) => match self.run_transaction(store, room, now).await? {
                    HttpStep::Idle => {}
                    step => return Ok(step),
                },
            }
        }
        if next.is_empty() {
            return Ok(HttpStep::Idle);
        }
        let records = self.queue.records(&next);
        let gaps = self.settings.version_gaps;
        let Some(facts) = store.look_up(&self.ownership, &records, gaps).await? else {
            return Ok(HttpStep::Fenced);
        };
        let requests = self.start_records(&next, facts, now);
        Ok(HttpStep::Worked(BatchSummary::default(), requests))
    }

    /// Commits all results. The same transaction takes up to `room` due dead letters, or its commit
    /// shares a round trip with the next lookup.
    async fn run_transaction<S: LookupStore>(
        &mut self,
        store: &mut S,
        room: usize,
        now: Instant,
    ) -> Result<HttpStep, S::Error> {
        // The store may postpone the comparison of the fencing token until `commit_and_look_up` below.
        if !store.begin_deferred(&self.ownership).await? {
            return Ok(HttpStep::Fenced);
        }
        let failed_retries = 0;
        let retry_delay = || self.settings.retry_delay(failed_retries, &mut self.random);
        // `batch` has the records' results, and `claims` the records whose ids go into the inbox. The claim's facts
        // are not needed: the lookups have already decided about these records.
        let (mut batch, claims) = self.queue.uncommitted(retry_delay);
        if !claims.is_empty() {
            store.claim(&claims).await?;
        }
        // This writes the outcomes of the dead letters whose requests have ended, and adds the applied ones to `batch`.
        // It comes before `lock_next`, because closing a dead letter makes the next one of its key due.
        let EndedRetries {
            mut outcomes,
            successors: mut due,
            found_at,
        } = store_ended(store, &self.letters, &mut batch, room, now).await?;
        let gaps = self.settings.version_gaps;
        batch.store_versions(store, gaps).await?;

        // A dead letter waits while a request of its key is in flight. A gap letter also waits for queued
        // records with a lower version, and for new dead letters of its key that are not stored yet.
        let must_wait = |letter: &DueDeadLetter| {
            let key = &letter.record.key;
            let has_key = |it: &LetterRetry| it.key == *key && it.outcome.is_none();
            key.is_some() && (self.queue.blocks(letter) || self.letters.values().any(has_key))
        };
        due.retain(|letter| !must_wait(letter));
        // An outcome without a successor may have made another dead letter due. A transaction without results
        // begins only because one is due.
        if due.len() < outcomes.len() || !self.has_uncommitted_results() {
            self.poll.expect_due();
        }
        if due.len() < room && self.poll.is_due(now) {
            let most = room - due.len();
            let in_flight = &Vec::from_iter(self.letters.keys().chain(found_at.keys()).copied());
            let demand = LetterDemand {
                most,
                in_flight,
                must_wait,
            };
            let found = self.scheduler.lock_next(store, demand, &self.health, now);
            let found = found.await?;
            // The scheduler has returned fewer than were asked for, so the next poll can wait.
            if found.len() < most {
                self.poll.record_all_found(now);
            }
            // A key has one request at a time. A successor that yields stays due.
            due.retain(|letter| found.iter().all(|it| it.record.key != letter.record.key));
            due.extend(found);
        }
        let locked = due.len();
        if locked > 0 {
            self.scheduler.count_step();
            // This removes from `due` the dead letters that are invalid or whose version forbids a request.
            outcomes.extend(store_unsendable(store, &mut due, &mut batch, gaps).await?);
        } else if !self.has_uncommitted_results() {
            store.rollback().await?;
            return Ok(HttpStep::Idle);
        }

        let new_letters = batch.dead_letters();
        // A new dead letter may be due at once, and one that ended unsent may have released the next of its key.
        if !new_letters.is_empty() || due.len() < locked {
            self.poll.expect_due();
        }
        let mut next = Vec::new();
        // After a new gap letter the lookup waits for the next step, where due gap letters can run first.
        // No event overtakes a gap letter, so each further event of its key would otherwise become one too.
        if locked == 0 && !new_letters.iter().any(|letter| letter.is_gap()) {
            next = self.next_lookup(now);
        }
        // The position passes the leading records that have a result, and stays if the first has none.
        let position = self.queue.next_position().unwrap_or(self.position());
        let advanced = self.ownership.at(position);
        let records = self.queue.records(&next);
        let committed = store.commit_and_look_up(&advanced, new_letters, &records, gaps);
        let Some((token, facts)) = committed.await? else {
            return Ok(HttpStep::Fenced);
        };

        let summary = batch.into_summary();
        self.ownership = Ownership { token, ..advanced };
        self.mark_committed(outcomes);
        let mut requests = self.start_records(&next, facts, now);
        for letter in due {
            let found_at = found_at.get(&letter.id).copied().unwrap_or(now);
            let retry = LetterRetry::new(&letter, self.health.begin_call(), now, found_at);
            self.letters.insert(letter.id, retry);
            requests.push((EventRef::DeadLetter(letter.id), letter.record));
        }
        // This comes last, because it shifts the indexes that `next` has.
        self.queue.remove_before(position);
        Ok(HttpStep::Worked(summary, requests))
    }

    fn mark_committed(&mut self, outcomes: Vec<(i64, RetryOutcome)>) {
        for (id, outcome) in outcomes {
            outcome.log(&self.settings.consumer, id);
            self.letters.remove(&id);
            self.scheduler.remove(id);
        }
        self.queue.mark_committed();
    }

    /// Returns the requests for the records at these indexes in the queue. A record that needs no request, such as
    /// a duplicate, gets its result at once. One that finds no room stays queued for another lookup.
    fn start_records(&mut self, looked_up: &[usize], facts: InboxFacts, now: Instant) -> Requests {
        if looked_up.is_empty() {
            return Vec::new();
        }
        self.scheduler.begin_turn();
        let room = self.room_for_records(now);
        self.queue.decide(looked_up, facts, room, &mut self.health)
    }

    fn letters_in_flight(&self) -> impl Iterator<Item = &LetterRetry> {
        self.letters.values().filter(|it| it.outcome.is_none())
    }

    fn in_flight(&self) -> usize {
        self.queue.in_flight() + self.letters_in_flight().count()
    }

    fn is_paused(&self, now: Instant) -> bool {
        self.health.is_down() && self.next_probe > Some(now)
    }

    /// Returns how many requests for records may begin.
    fn room_for_records(&self, now: Instant) -> usize {
        let mut most = self.concurrency;
        if self.health.is_down() {
            most = most.min(if self.is_paused(now) { 0 } else { 1 });
        }
        self.room_below(most)
    }

    /// Returns how many requests for dead letters may begin.
    fn room_for_letters(&self, now: Instant) -> usize {
        let is_urgent = self.queue.head().is_some_and(|it| it.record.must_be_stored);
        // Dead letters also run outside their turn if no record could be sent instead.
        let has_turn =
            self.scheduler.has_turn() || self.is_paused(now) || self.candidates(1, now).is_empty();
        // `may_run` is false during a `Retry-After` that pauses all dead letters.
        if is_urgent || !has_turn || !self.scheduler.may_run(now) {
            return 0;
        }
        self.room_below(self.concurrency)
    }

    /// Returns how many requests may begin, if the partition may have `most` in flight.
    fn room_below(&self, most: usize) -> usize {
        let room = most.saturating_sub(self.in_flight());
        match &self.window {
            Some(window) if room > 0 => room.min(window.room()),
            _ => room,
        }
    }

    /// Returns the indexes in the queue of the records to look up.
    fn next_lookup(&self, now: Instant) -> Vec<usize> {
        // Urgent records are stored without a request, even in an outage.
        let urgent = self.queue.urgent();
        match self.room_for_records(now) {
            room if room > 0 && urgent.is_empty() => self.candidates(room, now),
            _ => urgent,
        }
    }

    /// Returns the indexes of the records that may be sent next, if `room` requests may begin.
    fn candidates(&self, room: usize, now: Instant) -> Vec<usize> {
        // During the dead letters' turn, a record stays queued while a dead letter of its key is in flight.
        // A lookup would only store it as held, and those transactions would halve the rate of the retries.
        // A gap letter does not hold its key in the database, so its key's records always wait here.
        let goes_first = |it: &&LetterRetry| it.is_gap || self.scheduler.has_turn();
        let letters = self.letters_in_flight().filter(goes_first);
        let keys = letters.filter_map(|it| it.key.clone()).collect();
        // While the handler is down, the result is one probe: the record with the fewest tries.
        self.queue
            .candidates(keys, room, self.health.is_down(), now)
    }

    /// Takes the result of a request. `pause` is the response's `Retry-After`.
    pub fn record_result(
        &mut self,
        event: EventRef,
        result: CallResult,
        pause: Option<Duration>,
        now: Instant,
    ) {
        if result.is_transient() {
            // Requests that were in flight together lengthen the pause once.
            if matches!(event, EventRef::Offset(_)) && self.next_probe <= Some(now) {
                // Each call of `longest` doubles the bound.
                self.next_probe = Some(now + self.random.up_to(self.backoff.longest()));
            }
            self.next_probe = self.next_probe.max(pause.map(|pause| now + pause));
        } else {
            self.next_probe = None;
            self.backoff.reset();
        }
        let Some(request) = self.sent_request(event) else {
            return;
        };
        let limit = self.settings.retry_limit;
        let verdict = request.judge(result, &mut self.health, &mut self.scheduler, limit, now);
        // `Retry-After` pauses all dead letters if it answers one of them, or if the handler is down.
        if let (RequestVerdict::Retry(_), Some(pause)) = (&verdict, pause)
            && (matches!(event, EventRef::DeadLetter(_)) || self.health.is_down())
        {
            self.scheduler.pause_until(now + pause);
        }
        self.apply_verdict(event, verdict, pause.unwrap_or_default(), now);
    }

    /// Takes a response that limits the rate, which counts as no try. The event gets a pause of its
    /// own, so that others go on if the limit is only for some events.
    pub fn record_throttled(&mut self, event: EventRef, now: Instant) {
        if let Some(request) = self.sent_request(event) {
            let history = FailureHistory::throttled(request.failures.as_ref(), now);
            self.apply_verdict(event, RequestVerdict::Retry(history), Duration::ZERO, now);
        }
    }

    /// Takes back a request that was not sent. Its event is looked up again.
    pub fn record_not_sent(&mut self, event: EventRef) {
        // `Queued(None)` has no pause. A dead letter is still due in the table.
        match event {
            EventRef::Offset(offset) => self.queue.entry(offset).state = RecordState::Queued(None),
            EventRef::DeadLetter(id) => drop(self.letters.remove(&id)),
        }
    }

    /// Returns `None` if no request was sent for this event.
    fn sent_request(&mut self, event: EventRef) -> Option<SentRequest> {
        let (call, failures) = match event {
            EventRef::Offset(offset) => {
                let entry = self.queue.entry(offset);
                let RecordState::InFlight(call) = entry.state else {
                    return None;
                };
                (call, entry.failures)
            }
            EventRef::DeadLetter(id) => (self.letters.get(&id)?.call, self.scheduler.history(id)),
        };
        Some(SentRequest {
            event,
            call,
            failures,
        })
    }

    /// Keeps the event's result for the next commit, or schedules its next try. A record waits at least
    /// `least_pause` for that.
    fn apply_verdict(
        &mut self,
        event: EventRef,
        verdict: RequestVerdict,
        least_pause: Duration,
        now: Instant,
    ) {
        let entry = match event {
            EventRef::Offset(offset) => self.queue.entry(offset),
            EventRef::DeadLetter(id) => return self.apply_letter_verdict(id, verdict, now),
        };
        // The record's lookup has found gap letters of its aggregate, and one of them may be due now.
        if entry.is_awaited {
            self.poll.expect_due();
        }
        entry.state = match verdict {
            RequestVerdict::Applied => RecordState::Applied,
            RequestVerdict::Failed(fault) => RecordState::Failed(fault),
            RequestVerdict::Retry(history) => {
                entry.failures = Some(history);
                RecordState::Queued(Some(now + history.pause(&mut self.random).max(least_pause)))
            }
        };
    }

    fn apply_letter_verdict(&mut self, id: i64, verdict: RequestVerdict, now: Instant) {
        let letter = self.letters.get_mut(&id).expect("it is in flight");
        if !matches!(verdict, RequestVerdict::Applied) {
            self.poll.expect_due();
            self.scheduler.end_turn();
            // After a long run of failures, the scheduler takes the due dead letters from the other end.
            self.scheduler.record_failed_call(letter.began, now);
        }
        letter.outcome = Some(match verdict {
            RequestVerdict::Applied => RetryOutcome::Resolved,
            RequestVerdict::Failed(fault) => {
                let attempts = letter.attempts + 1;
                RetryOutcome::Failed(fault, self.settings.retry_delay(attempts, &mut self.random))
            }
            RequestVerdict::Retry(history) => {
                // An operator may ignore it meanwhile, so it is read again before the next try.
                self.letters.remove(&id);
                return self.scheduler.retry_later(id, history, now);
            }
        });
        self.scheduler.remove(id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{consume::core::FencingToken, core::dead_letter::messages::Fault};

    fn fault(code: &str) -> Fault {
        Fault::event(code, String::new())
    }

    /// The seconds after which an event becomes a dead letter, with one call a second while other events succeed.
    fn seconds_until_dead_letter(first: CallResult, later: CallResult) -> Option<u64> {
        let ownership = Ownership {
            partition: 0,
            token: FencingToken(0),
            position: 0,
            gaps_accepted: 0,
        };
        let settings = ApplySettings {
            batch_rows: 1,
            consumer: String::new(),
            retry_limit: Duration::from_secs(3600),
            transaction: Duration::ZERO,
            retry_after: Vec::new(),
            version_gaps: Default::default(),
        };
        let (mut applier, start) = (HttpApplier::new(ownership, settings, 1, 0), Instant::now());
        applier.push(ConsumerRecord::default());
        let mut first = Some(first);
        (0..1000).find(|second| {
            applier.queue.entry(0).state = RecordState::InFlight(applier.health.begin_call());
            let other = applier.health.begin_call();
            applier.health.record_answer(other);
            let answer = first.take().unwrap_or_else(|| later.clone());
            let now = start + Duration::from_secs(*second);
            applier.record_result(EventRef::Offset(0), answer, None, now);
            applier.has_uncommitted_results()
        })
    }

    #[test]
    fn a_conflict_is_waited_for_briefly_and_for_minutes_after_a_timeout() {
        let conflict = || CallResult::Permanent(fault("409"));
        let timeout = CallResult::Transient(fault("timeout"));
        assert_eq!(seconds_until_dead_letter(conflict(), conflict()), Some(5));
        assert_eq!(seconds_until_dead_letter(timeout, conflict()), Some(300));
    }

    #[test]
    fn an_event_that_fails_alone_gets_three_tries_also_with_a_status_of_a_proxy() {
        for code in ["500", "502", "503", "504"] {
            let failure = || CallResult::Transient(fault(code));
            let seconds = seconds_until_dead_letter(failure(), failure());
            assert_eq!(seconds, Some(2), "{code}");
        }
    }
}
