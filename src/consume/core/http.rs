//! The handler `http`: effects are elsewhere, and many calls are under way at once, one for each key.
//!
//! Answers are written before anything new is looked at. So a key's next event is called only after the failure before it
//! is committed, and a lookup finds every event that was settled.
//!
//! The transaction that writes the ends of dead letters also takes the next ones. So a held event costs one transaction, as
//! a free one does, and all keys share it. Likewise, the next records are looked up in the round trip of the commit.

use std::{
    collections::{HashMap, HashSet, VecDeque},
    time::{Duration, Instant},
};

use super::{
    batch::{ApplySettings, BatchSummary, LETTER_STEPS, PAUSE, SettledBatch},
    blame::{CallNumber, FailureHistory, HandlerHealth},
    decision::{InboxFacts, RecordAction, WaitReason},
    record::ConsumerRecord,
    scheduler::{DeadLetterScheduler, Room},
    store::{CallResult, DueDeadLetter, LookupStore, Ownership, PartitionStore, RetryOutcome},
    versions::{VersionGaps, VersionGuard},
};
use crate::{
    base::backoff::Backoff,
    core::{Random, dead_letter::messages::Fault},
};

/// Records that a lookup asks about, for each call that may be under way.
const LOOKED_AT: usize = 8;

/// How often a busy lane asks for dead letters that their time or an operator has made due.
const ASK_EVERY: Duration = Duration::from_millis(500);

/// How long an event is tried again in place while the receiver answers 409. By the draft of
/// `Idempotency-Key` that means that an earlier request is still at work, which is likely only after
/// a call that failed. A conflict that lasts longer is the event's.
const CONFLICT_WAIT: Duration = Duration::from_secs(5);
const CONFLICT_WAIT_AFTER_FAILURE: Duration = Duration::from_secs(300);

/// What a call is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EventRef {
    /// The record at this offset.
    Offset(i64),
    /// The dead letter of this id.
    DeadLetter(i64),
}

#[derive(Debug)]
#[allow(
    clippy::large_enum_variant,
    reason = "it is returned, and never stored"
)]
pub enum HttpStep {
    /// Nothing is to be done until an answer or a record comes, or a pause ends.
    Idle,
    /// What was written, and the calls to begin.
    Worked(BatchSummary, Vec<(EventRef, ConsumerRecord)>),
    /// The partition isn't as this owner left it: see [`super::sql::HttpStep::Fenced`].
    Fenced,
}

#[derive(Debug)]
pub struct HttpApplier {
    ownership: Ownership,
    settings: ApplySettings,
    /// Calls under way, at most.
    concurrency: usize,
    queue: VecDeque<Entry>,
    letters: HashMap<i64, Running>,
    turns: DeadLetterScheduler,
    /// While nothing gets an answer, no record is called before this.
    until: Option<Instant>,
    backoff: Backoff,
    /// When to ask for due letters. `None`: at once, because this lane may have made some due.
    ask_at: Option<Instant>,
    /// Steps that may take letters before waiting records are looked up.
    letter_steps: u32,
    /// Whether a lookup may include several records of one key. That pays only for runs of duplicates or held records, so it is
    /// set when the last lookup found one. Otherwise a busy key's waiting records would be looked up again before each call.
    looks_ahead: bool,
    health: HandlerHealth,
    random: Random,
}

/// A record that was read.
#[derive(Debug)]
struct Entry {
    record: ConsumerRecord,
    state: State,
    history: Option<FailureHistory>,
    /// Gap letters of its aggregate may wait for it.
    is_awaited: bool,
}

#[derive(Debug)]
enum State {
    /// To be looked at, but not before this.
    New(Option<Instant>),
    Calling(CallNumber),
    /// To be written.
    Applied,
    Failed(Fault),
    Waits(RecordAction),
    Written,
}

/// A letter that is run.
#[derive(Debug)]
struct Running {
    call: CallNumber,
    began: Instant,
    attempts: u32,
    end: Option<RetryOutcome>,
    /// Its version, to be stored if it is applied.
    version: VersionGuard,
    key: Option<Vec<u8>>,
    /// A gap letter does not hold its key in the database.
    is_gap: bool,
}

/// What follows from an answer.
enum Verdict {
    Applied,
    Failed(Fault),
    /// The event is tried again in place.
    Again(FailureHistory),
}

impl Entry {
    fn is_settled(&self) -> bool {
        !matches!(self.state, State::New(_) | State::Calling(_))
    }

    fn is_unwritten(&self) -> bool {
        self.is_settled() && !matches!(self.state, State::Written)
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
            queue: VecDeque::new(),
            letters: HashMap::new(),
            turns: DeadLetterScheduler::new(seed),
            until: None,
            backoff: Backoff::new(PAUSE.0, PAUSE.1),
            ask_at: None,
            letter_steps: LETTER_STEPS,
            looks_ahead: false,
            health: HandlerHealth::default(),
            random: Random::new(seed),
        }
    }

    /// With nothing waiting: see [`Ownership::pass`].
    pub async fn pass<S: PartitionStore>(
        &mut self,
        store: &mut S,
        to: i64,
    ) -> Result<bool, S::Error> {
        self.ownership.pass(store, to).await
    }

    /// The first offset that is not settled.
    pub fn position(&self) -> i64 {
        self.ownership.position
    }

    /// Answers that are not written.
    pub fn has_answers(&self) -> bool {
        let has_ended = self.letters.values().any(|letter| letter.end.is_some());
        has_ended || self.queue.iter().any(Entry::is_unwritten)
    }

    /// A record or a letter has failed, and is still being tried.
    pub fn is_failing(&self) -> bool {
        let fails = |entry: &Entry| entry.history.is_some() && !entry.is_settled();
        self.turns.is_failing() || self.queue.iter().any(fails)
    }

    /// Records that are not settled and written.
    pub fn waiting(&self) -> usize {
        self.queue.len()
    }

    /// How often the record at the position has failed.
    pub fn head_failures(&self) -> u32 {
        let history = self.queue.front().and_then(|entry| entry.history);
        history.map_or(0, |history| history.tries())
    }

    /// The next record of the partition.
    pub fn push(&mut self, record: ConsumerRecord) {
        self.queue.push_back(Entry {
            record,
            state: State::New(None),
            history: None,
            is_awaited: false,
        });
    }

    /// Begins no further call. Answers are still written.
    pub fn finish(&mut self) {
        self.concurrency = 0;
    }

    /// One transaction or lookup: answers are written, else letters that are due are called, else records. If the future is
    /// dropped, so must be lane and transaction.
    pub async fn step<S: LookupStore>(
        &mut self,
        store: &mut S,
        now: Instant,
    ) -> Result<HttpStep, S::Error> {
        let must_ask = self.ask_at <= Some(now);
        let room = self.room_for_letters(now);
        if self.has_answers() {
            return self
                .write(store, if must_ask { room } else { 0 }, now)
                .await;
        }
        let records = self.next_records(now);
        // With nothing to do, this still verifies that the partition is as it was left.
        let is_idle = records.is_empty() && self.in_flight() == 0;
        if is_idle || must_ask && room > 0 {
            let running: Vec<_> = self.letters.keys().copied().collect();
            match store.has_due_letter(&self.ownership, &running).await? {
                None => return Ok(HttpStep::Fenced),
                Some(false) => {
                    self.turns.none_is_due(&running);
                    self.ask_at = Some(now + ASK_EVERY);
                }
                Some(true) if room == 0 => {}
                Some(true) => match self.write(store, room, now).await? {
                    HttpStep::Idle => {}
                    step => return Ok(step),
                },
            }
        }
        if records.is_empty() {
            return Ok(HttpStep::Idle);
        }
        let asked: Vec<_> = records.iter().map(|at| &self.queue[*at].record).collect();
        let gaps = self.settings.version_gaps;
        let Some(facts) = store.look_up(&self.ownership, &asked, gaps).await? else {
            return Ok(HttpStep::Fenced);
        };
        let calls = self.decide(&records, facts, self.free(now));
        Ok(HttpStep::Worked(BatchSummary::default(), calls))
    }

    /// Returns how many letters may begin.
    fn room_for_letters(&self, now: Instant) -> usize {
        let is_urgent = self
            .queue
            .front()
            .is_some_and(|it| it.record.must_be_stored);
        let has_turn =
            self.letter_steps > 0 || self.is_paused(now) || self.candidates(now, 1).is_empty();
        if has_turn && !is_urgent && self.turns.may_run(now) {
            self.concurrency.saturating_sub(self.in_flight())
        } else {
            0
        }
    }

    /// Returns the places in the queue of the records to look up.
    fn next_records(&self, now: Instant) -> Vec<usize> {
        // These need no call, so they do not wait for a handler that is down.
        let urgent = self.queue.iter().take_while(|it| it.record.must_be_stored);
        let urgent = urgent.enumerate().filter(|(_, entry)| !entry.is_settled());
        let urgent: Vec<_> = urgent.map(|(at, _)| at).collect();
        match self.free(now) {
            free if free > 0 && urgent.is_empty() => self.candidates(now, free),
            _ => urgent,
        }
    }

    /// The answer to a call. The handler may say how long it wants to be left alone.
    pub fn answers(
        &mut self,
        of: EventRef,
        answer: CallResult,
        pause: Option<Duration>,
        now: Instant,
    ) {
        if let CallResult::Transient(_) = answer {
            // Calls that were under way together lengthen the pause once.
            if matches!(of, EventRef::Offset(_)) && self.until <= Some(now) {
                self.until = Some(now + self.random.up_to(self.backoff.longest()));
            }
            self.until = self.until.max(pause.map(|pause| now + pause));
        } else {
            self.until = None;
            self.backoff.reset();
        }
        if let Some((call, before)) = self.call_of(of) {
            let verdict = self.judge(of, call, before.as_ref(), answer, now);
            self.settle(of, verdict, pause, now);
        }
    }

    /// The receiver limits its rate, which is no try of the event. The event has a pause of its
    /// own, so that others get their turn if the limit is only for some events.
    pub fn throttled(&mut self, of: EventRef, now: Instant) {
        if let Some((_, before)) = self.call_of(of) {
            let history = FailureHistory::throttled(before.as_ref(), now);
            self.settle(of, Verdict::Again(history), None, now);
        }
    }

    /// The call was not made. Its event is looked up again.
    pub fn not_sent(&mut self, of: EventRef) {
        match of {
            EventRef::Offset(offset) => self.entry(offset).state = State::New(None),
            EventRef::DeadLetter(id) => drop(self.letters.remove(&id)),
        }
    }

    fn letters_in_flight(&self) -> impl Iterator<Item = &Running> {
        self.letters.values().filter(|letter| letter.end.is_none())
    }

    fn in_flight(&self) -> usize {
        let entries = self.queue.iter();
        let calling = entries.filter(|entry| matches!(entry.state, State::Calling(_)));
        calling.count() + self.letters_in_flight().count()
    }

    fn is_paused(&self, now: Instant) -> bool {
        self.health.is_silent() && self.until > Some(now)
    }

    /// Calls of records that may begin. While none gets an answer, one at a time asks whether the handler is back.
    fn free(&self, now: Instant) -> usize {
        let most = if self.health.is_silent() {
            self.concurrency.min(usize::from(!self.is_paused(now)))
        } else {
            self.concurrency
        };
        most.saturating_sub(self.in_flight())
    }

    /// Records that may be called, as far as others of their key or event don't come first.
    fn candidates(&self, now: Instant, free: usize) -> Vec<usize> {
        let is_silent = self.health.is_silent();
        let mut busy = Busy::default();
        // Storing a held key's new records one by one would slow its letters to half of a free key's rate.
        let comes_first = |letter: &&Running| letter.is_gap || self.letter_steps > 0;
        let letters = self.letters_in_flight().filter(comes_first);
        busy.keys
            .extend(letters.filter_map(|letter| letter.key.clone()));
        let mut found = Vec::new();
        for (at, entry) in self.queue.iter().enumerate() {
            match entry.state {
                State::New(until) if until.is_none_or(|until| until <= now) => {
                    if busy.has(&entry.record) {
                        // It may wait for another event with its id, and its key must not pass it.
                        busy.add_key(&entry.record);
                        continue;
                    }
                    found.push(at);
                    if is_silent || !self.looks_ahead {
                        busy.add(&entry.record);
                    }
                }
                State::New(_) | State::Calling(_) => busy.add(&entry.record),
                _ => {}
            }
            if found.len() == free * LOOKED_AT && !is_silent {
                break;
            }
        }
        if is_silent {
            // The one that was called least: a failure may be the first one's own fault.
            let tries = |at: &usize| self.queue[*at].history.map_or(0, |history| history.tries());
            let least = found.into_iter().min_by_key(|at| (tries(at), *at));
            return least.into_iter().collect();
        }
        found
    }

    /// Settles what isn't to be called, and begins calls.
    fn decide(
        &mut self,
        records: &[usize],
        mut facts: InboxFacts,
        free: usize,
    ) -> Vec<(EventRef, ConsumerRecord)> {
        let mut busy = Busy::default();
        let mut calls = Vec::new();
        for at in records {
            let entry = &mut self.queue[*at];
            if busy.has(&entry.record) {
                busy.add(&entry.record);
                continue;
            }
            let decision = facts.decide(&entry.record);
            match decision {
                RecordAction::Call => {
                    busy.add(&entry.record);
                    if calls.len() < free {
                        entry.state = State::Calling(self.health.begin());
                        entry.is_awaited = facts.versions.has_gap_letters(&entry.record);
                        let mut record = entry.record.clone();
                        record.stored_as = facts.names.get(&record.offset).cloned();
                        calls.push((EventRef::Offset(record.offset), record));
                    }
                }
                RecordAction::Duplicate | RecordAction::Repeated | RecordAction::Copy => {
                    entry.state = State::Waits(decision)
                }
                RecordAction::Stale | RecordAction::Wait(_) | RecordAction::Reject => {
                    entry.state = State::Waits(decision);
                    match decision {
                        RecordAction::Stale => {}
                        RecordAction::Wait(WaitReason::Version(_)) => {
                            facts.versions.add_gap_letter(&entry.record, None)
                        }
                        _ => facts.hold(&entry.record),
                    }
                    // The inbox will have it when its repetition is looked at.
                    busy.events.insert(entry.record.event_id.clone());
                }
            }
        }
        if !records.is_empty() {
            self.letter_steps = LETTER_STEPS;
            self.looks_ahead = records.iter().any(|at| self.queue[*at].is_settled());
        }
        calls
    }

    /// Writes all answers and takes up to `room` letters, in one transaction. The position is the first offset that isn't
    /// settled; what is settled above it is in the inbox.
    async fn write<S: LookupStore>(
        &mut self,
        store: &mut S,
        room: usize,
        now: Instant,
    ) -> Result<HttpStep, S::Error> {
        if !store.begin_deferred(&self.ownership).await? {
            return Ok(HttpStep::Fenced);
        }
        let (mut batch, claims) = unwritten(&self.queue, &self.settings, &mut self.random);
        if !claims.is_empty() {
            store.claim(&claims).await?;
        }
        let mut ends = Vec::new();
        for (id, letter) in &self.letters {
            ends.extend(letter.end.clone().map(|end| (*id, end)));
            if letter.end == Some(RetryOutcome::Resolved) {
                batch.apply_letter(&letter.version);
            }
        }
        if !ends.is_empty() {
            store.store_outcomes(&ends).await?;
        }
        let gaps = self.settings.version_gaps;
        batch.store_versions(store, gaps).await?;
        let mut taken = Vec::new();
        if room > 0 {
            let running: Vec<_> = self.letters.keys().copied().collect();
            let must_wait = |letter: &DueDeadLetter| yields(letter, &self.queue, &self.letters);
            let room = Room {
                most: room,
                running: &running,
                must_wait,
            };
            taken = self.turns.next(store, room, &self.health, now).await?;
        }
        let found = taken.len();
        if found < room {
            self.ask_at = Some(now + ASK_EVERY);
        }
        if !taken.is_empty() {
            self.letter_steps = self.letter_steps.saturating_sub(1);
            ends.extend(end_without_calls(store, &mut taken, &mut batch, gaps).await?);
        } else if !self.has_answers() {
            store.rollback().await?;
            return Ok(HttpStep::Idle);
        }
        let settled = self.queue.iter().take_while(|entry| entry.is_settled());
        let position = settled.last().map(|last| last.record.offset + 1);
        let ownership = Ownership {
            position: position.unwrap_or(self.ownership.position),
            ..self.ownership
        };
        let letters = batch.dead_letters();
        if !letters.is_empty() || taken.len() < found {
            self.ask_at = None;
        }
        // Gap letters get their turn first, or each further event of their keys would become one.
        let is_letters_turn = found > 0 || letters.iter().any(|letter| letter.is_gap());
        let records = if is_letters_turn {
            Vec::new()
        } else {
            self.next_records(now)
        };
        let asked: Vec<_> = records.iter().map(|at| &self.queue[*at].record).collect();
        let committed = store.commit_and_look_up(&ownership, letters, &asked, gaps);
        let Some((token, facts)) = committed.await? else {
            return Ok(HttpStep::Fenced);
        };
        let done = batch.into_done();
        self.ownership = Ownership { token, ..ownership };
        self.mark_written(ends);
        let mut calls = self.decide(&records, facts, self.free(now));
        calls.extend(taken.into_iter().map(|it| self.begin_letter(it, now)));
        let passed = self
            .queue
            .partition_point(|it| it.record.offset < ownership.position);
        self.queue.drain(..passed);
        Ok(HttpStep::Worked(done, calls))
    }

    fn mark_written(&mut self, ends: Vec<(i64, RetryOutcome)>) {
        for (id, end) in ends {
            end.log(id);
            self.letters.remove(&id);
            self.turns.ends(id);
        }
        for entry in &mut self.queue {
            if entry.is_unwritten() {
                entry.state = State::Written;
            }
        }
    }

    fn begin_letter(&mut self, letter: DueDeadLetter, now: Instant) -> (EventRef, ConsumerRecord) {
        let mut version = VersionGuard::default();
        version.raise(&letter.record);
        let running = Running {
            call: self.health.begin(),
            attempts: letter.attempts,
            end: None,
            version,
            began: now,
            key: letter.record.key.clone(),
            is_gap: letter.is_gap,
        };
        self.letters.insert(letter.id, running);
        (EventRef::DeadLetter(letter.id), letter.record)
    }

    fn entry(&mut self, offset: i64) -> &mut Entry {
        let at = self
            .queue
            .binary_search_by_key(&offset, |entry| entry.record.offset);
        &mut self.queue[at.expect("records that are called stay in the queue")]
    }

    /// The call that is in flight, and the earlier failures of its event.
    fn call_of(&mut self, of: EventRef) -> Option<(CallNumber, Option<FailureHistory>)> {
        match of {
            EventRef::Offset(offset) => match *self.entry(offset) {
                Entry {
                    state: State::Calling(call),
                    history,
                    ..
                } => Some((call, history)),
                _ => None,
            },
            EventRef::DeadLetter(id) => {
                Some((self.letters.get(&id)?.call, self.turns.history(id).copied()))
            }
        }
    }

    fn judge(
        &mut self,
        of: EventRef,
        call: CallNumber,
        before: Option<&FailureHistory>,
        answer: CallResult,
        now: Instant,
    ) -> Verdict {
        let limit = self.settings.retry_limit;
        match answer {
            CallResult::Applied => {
                self.health.answers(call);
                match (of, before) {
                    (EventRef::DeadLetter(id), _) => {
                        self.turns.record_success(id, &mut self.health)
                    }
                    (EventRef::Offset(_), Some(history)) => self.health.recovers(history),
                    (EventRef::Offset(_), None) => {}
                }
                Verdict::Applied
            }
            CallResult::Permanent(fault) if fault.code == "409" && may_wait(before, now, limit) => {
                Verdict::Again(FailureHistory::postponed(before, now))
            }
            CallResult::Permanent(fault) => {
                self.health.answers(call);
                Verdict::Failed(fault)
            }
            CallResult::Transient(fault) => {
                let history = match of {
                    EventRef::Offset(_) => self.health.fails(before, now, limit),
                    EventRef::DeadLetter(id) => self.turns.judge(id, &mut self.health, now, limit),
                };
                if history.is_blamed() {
                    Verdict::Failed(fault)
                } else {
                    Verdict::Again(history)
                }
            }
        }
    }

    fn settle(&mut self, of: EventRef, verdict: Verdict, pause: Option<Duration>, now: Instant) {
        match of {
            EventRef::DeadLetter(id) => {
                self.ask_at = None;
                if !matches!(verdict, Verdict::Applied) {
                    self.letter_steps = 0;
                    self.turns.record_failure(self.letters[&id].began, now);
                }
            }
            EventRef::Offset(offset) if self.entry(offset).is_awaited => self.ask_at = None,
            EventRef::Offset(_) => {}
        }
        if let (Verdict::Again(_), Some(pause)) = (&verdict, pause)
            && (matches!(of, EventRef::DeadLetter(_)) || self.health.is_silent())
        {
            self.turns.pause_until(now + pause);
        }
        match (of, verdict) {
            (EventRef::Offset(offset), Verdict::Applied) => {
                self.entry(offset).state = State::Applied
            }
            (EventRef::Offset(offset), Verdict::Failed(fault)) => {
                self.entry(offset).state = State::Failed(fault);
            }
            (EventRef::Offset(offset), Verdict::Again(history)) => {
                let until = now
                    + history
                        .pause(&mut self.random)
                        .max(pause.unwrap_or_default());
                let entry = self.entry(offset);
                (entry.state, entry.history) = (State::New(Some(until)), Some(history));
            }
            (EventRef::DeadLetter(id), Verdict::Applied) => self.end_letter(id, None),
            (EventRef::DeadLetter(id), Verdict::Failed(fault)) => self.end_letter(id, Some(fault)),
            (EventRef::DeadLetter(id), Verdict::Again(history)) => {
                // An operator may ignore it meanwhile, so its status is read again before the next try.
                self.letters.remove(&id);
                self.turns.retry(id, history, now);
            }
        }
    }

    fn end_letter(&mut self, id: i64, fault: Option<Fault>) {
        self.turns.ends(id);
        if let Some(letter) = self.letters.get_mut(&id) {
            letter.end = Some(fault.map_or(RetryOutcome::Resolved, |fault| {
                let pause = self.settings.pause(letter.attempts + 1, &mut self.random);
                RetryOutcome::Failed(fault, pause)
            }));
        }
    }
}

/// Returns the batch of the records that are settled and not written, and those that need a claim.
fn unwritten<'a>(
    queue: &'a VecDeque<Entry>,
    settings: &ApplySettings,
    random: &mut Random,
) -> (SettledBatch<'a>, Vec<&'a ConsumerRecord>) {
    let (mut batch, mut facts) = (SettledBatch::default(), InboxFacts::default());
    let mut claims = Vec::new();
    for entry in queue.iter().filter(|entry| entry.is_unwritten()) {
        let record = &entry.record;
        match &entry.state {
            State::Applied => batch.apply(record),
            State::Waits(decision) => batch.settle(*decision, record, &mut facts),
            State::Failed(fault) => {
                batch.fail(record, fault.clone(), settings.pause(0, random), &mut facts);
            }
            State::New(_) | State::Calling(_) | State::Written => {}
        }
        if !matches!(
            entry.state,
            State::Waits(RecordAction::Duplicate | RecordAction::Repeated | RecordAction::Copy)
        ) {
            claims.push(record);
        }
    }
    (batch, claims)
}

/// Whether a letter waits for another event of its key. Neither a gap letter nor one that was
/// ignored has held the key, so a request may be in flight, or its outcome not yet be stored.
fn yields(
    letter: &DueDeadLetter,
    queue: &VecDeque<Entry>,
    running: &HashMap<i64, Running>,
) -> bool {
    let key = &letter.record.key;
    let comes_first = |entry: &Entry| match entry.state {
        State::Written | State::Applied => false,
        State::New(_) => letter.yields_to(&entry.record),
        State::Calling(_) => true,
        State::Failed(_) | State::Waits(_) => letter.is_gap,
    };
    let mut records = queue.iter().filter(|it| it.record.key == *key);
    let mut letters = running.values().filter(|it| it.key == *key);
    key.is_some() && (records.any(comes_first) || letters.any(|it| it.end.is_none()))
}

/// Removes the letters that must not be called, and stores their ends while their versions are locked.
async fn end_without_calls<S: PartitionStore>(
    store: &mut S,
    letters: &mut Vec<DueDeadLetter>,
    batch: &mut SettledBatch<'_>,
    gaps: VersionGaps,
) -> Result<Vec<(i64, RetryOutcome)>, S::Error> {
    let records: Vec<_> = letters.iter().map(|letter| &letter.record).collect();
    let versions = VersionGuard::read(store, &records, gaps).await?;
    let mut ends = Vec::new();
    letters.retain(|letter| {
        let Some(end) = letter.outcome_without_call(&versions) else {
            return true;
        };
        if end == RetryOutcome::Stale {
            batch.count_stale(&letter.record.event_id);
        }
        ends.push((letter.id, end));
        false
    });
    if !ends.is_empty() {
        store.store_outcomes(&ends).await?;
    }
    Ok(ends)
}

/// Whether an event that got 409 is tried again in place.
fn may_wait(before: Option<&FailureHistory>, now: Instant, limit: Duration) -> bool {
    before.is_none_or(|history| {
        let longest = match history.tries() {
            0 => CONFLICT_WAIT,
            _ => CONFLICT_WAIT_AFTER_FAILURE,
        };
        history.failing_for(now) < longest.min(limit)
    })
}

/// Keys and events whose records come first.
#[derive(Default)]
struct Busy {
    keys: HashSet<Vec<u8>>,
    events: HashSet<String>,
}

impl Busy {
    fn has(&self, record: &ConsumerRecord) -> bool {
        let key = record.key.as_ref();
        key.is_some_and(|key| self.keys.contains(key)) || self.events.contains(&record.event_id)
    }

    fn add_key(&mut self, record: &ConsumerRecord) {
        if let Some(key) = record.key.as_ref().filter(|key| !self.keys.contains(*key)) {
            self.keys.insert(key.clone());
        }
    }

    fn add(&mut self, record: &ConsumerRecord) {
        self.add_key(record);
        self.events.insert(record.event_id.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consume::core::FencingToken;

    fn fault(code: &str) -> Fault {
        Fault::event(code, String::new())
    }

    /// The seconds after which 409 makes a dead letter, if the first call gets `first`.
    fn conflict_lasts(first: CallResult) -> Option<u64> {
        let ownership = Ownership {
            partition: 0,
            token: FencingToken(0),
            position: 0,
            gaps_accepted: 0,
        };
        let settings = ApplySettings {
            batch_rows: 1,
            retry_limit: Duration::from_secs(3600),
            transaction: Duration::ZERO,
            retry_after: Vec::new(),
            version_gaps: Default::default(),
        };
        let (mut lane, start) = (HttpApplier::new(ownership, settings, 1, 0), Instant::now());
        lane.push(ConsumerRecord::default());
        let mut first = Some(first);
        (0..1000).find(|second| {
            lane.queue[0].state = State::Calling(lane.health.begin());
            let other = lane.health.begin();
            lane.health.answers(other);
            let answer = first.take().unwrap_or(CallResult::Permanent(fault("409")));
            let now = start + Duration::from_secs(*second);
            lane.answers(EventRef::Offset(0), answer, None, now);
            lane.has_answers()
        })
    }

    #[test]
    fn a_conflict_is_waited_for_briefly_and_for_minutes_after_a_timeout() {
        assert_eq!(conflict_lasts(CallResult::Permanent(fault("409"))), Some(5));
        assert_eq!(
            conflict_lasts(CallResult::Transient(fault("timeout"))),
            Some(300)
        );
    }
}
