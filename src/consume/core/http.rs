//! The handler `http`: effects are elsewhere, and many calls are under way at once, one for each key.
//!
//! Answers are written before anything new is looked at. So a key's next event is called only after the failure before it
//! is committed, and a lookup finds every event that was settled.
//!
//! The transaction that writes the ends of dead letters also takes the next ones. So a held event costs one transaction, as
//! a free one does, and all keys share it.

use std::{
    collections::{HashMap, HashSet, VecDeque},
    time::{Duration, Instant},
};

use super::{
    batch::{Batch, Done, LETTER_STEPS, PAUSE, Settings},
    blame::{Call, Health, Suspect},
    decision::{Decision, Known, Wait},
    record::Record,
    session::{Answer, DeadLetter, DeadLetterEnd, Lookup, Owned, Session},
    turns::Turns,
    versions::{VersionGaps, Versions},
};
use crate::{
    base::backoff::Backoff,
    core::{Random, dead_letter::messages::Fault},
};

/// Records that a lookup asks about, for each call that may be under way.
const LOOKED_AT: usize = 8;

/// How long an event is tried again in place while the receiver answers 409. By the draft of
/// `Idempotency-Key` that means that an earlier request is still at work, which is likely only after
/// a call that failed. A conflict that lasts longer is the event's.
const CONFLICT_WAIT: Duration = Duration::from_secs(5);
const CONFLICT_WAIT_AFTER_FAILURE: Duration = Duration::from_secs(300);

/// What a call is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum For {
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
pub enum Step {
    /// Nothing is to be done until an answer or a record comes, or a pause ends.
    Idle,
    /// What was written, and the calls to begin.
    Worked(Done, Vec<(For, Record)>),
    /// The partition isn't as this owner left it: see [`super::sql::Step::Fenced`].
    Fenced,
}

#[derive(Debug)]
pub struct Lane {
    owned: Owned,
    settings: Settings,
    /// Calls under way, at most.
    concurrency: usize,
    queue: VecDeque<Entry>,
    letters: HashMap<i64, Running>,
    turns: Turns,
    /// While nothing gets an answer, no call begins before this.
    until: Option<Instant>,
    backoff: Backoff,
    /// The last step took the letters that were due, so the next need not ask for more.
    after_letter: bool,
    /// Steps that may take letters before waiting records are looked up.
    letter_steps: u32,
    /// Whether a lookup may include several records of one key. That pays only for runs of duplicates or held records, so it is
    /// set when the last lookup found one. Otherwise a busy key's waiting records would be looked up again before each call.
    looks_ahead: bool,
    health: Health,
    random: Random,
}

/// A record that was read.
#[derive(Debug)]
struct Entry {
    record: Record,
    state: State,
    suspect: Option<Suspect>,
}

#[derive(Debug)]
enum State {
    /// To be looked at, but not before this.
    New(Option<Instant>),
    Calling(Call),
    /// To be written.
    Applied,
    Failed(Fault),
    Waits(Decision),
    Written,
}

/// A letter that is run.
#[derive(Debug)]
struct Running {
    call: Call,
    attempts: u32,
    end: Option<DeadLetterEnd>,
    /// Its version, to be stored if it is applied.
    version: Versions,
    /// The key of a gap letter, which does not hold it in the database.
    gap_key: Option<Vec<u8>>,
}

/// What follows from an answer.
enum Verdict {
    Applied,
    Failed(Fault),
    /// The event is tried again in place.
    Again(Suspect),
}

impl Entry {
    fn is_settled(&self) -> bool {
        !matches!(self.state, State::New(_) | State::Calling(_))
    }

    fn is_unwritten(&self) -> bool {
        self.is_settled() && !matches!(self.state, State::Written)
    }
}

impl Lane {
    pub fn new(owned: Owned, settings: Settings, concurrency: usize, seed: u64) -> Self {
        Lane {
            owned,
            settings,
            concurrency,
            queue: VecDeque::new(),
            letters: HashMap::new(),
            turns: Turns::default(),
            until: None,
            backoff: Backoff::new(PAUSE.0, PAUSE.1),
            after_letter: false,
            letter_steps: LETTER_STEPS,
            looks_ahead: false,
            health: Health::default(),
            random: Random::new(seed),
        }
    }

    /// With nothing waiting: see [`Owned::pass`].
    pub async fn pass<S: Session>(&mut self, session: &mut S, to: i64) -> Result<bool, S::Lost> {
        self.owned.pass(session, to).await
    }

    /// The first offset that is not settled.
    pub fn position(&self) -> i64 {
        self.owned.position
    }

    /// Answers that are not written.
    pub fn has_answers(&self) -> bool {
        let has_ended = self.letters.values().any(|letter| letter.end.is_some());
        has_ended || self.queue.iter().any(Entry::is_unwritten)
    }

    /// A record or a letter has failed, and is still being tried.
    pub fn is_failing(&self) -> bool {
        let fails = |entry: &Entry| entry.suspect.is_some() && !entry.is_settled();
        self.turns.is_failing() || self.queue.iter().any(fails)
    }

    /// Records that are not settled and written.
    pub fn waiting(&self) -> usize {
        self.queue.len()
    }

    /// How often the record at the position has failed.
    pub fn failures_of_first(&self) -> u32 {
        let suspect = self.queue.front().and_then(|entry| entry.suspect);
        suspect.map_or(0, |suspect| suspect.tries())
    }

    /// The next record of the partition.
    pub fn push(&mut self, record: Record) {
        self.queue.push_back(Entry {
            record,
            state: State::New(None),
            suspect: None,
        });
    }

    /// Begins no further call. Answers are still written.
    pub fn finish(&mut self) {
        self.concurrency = 0;
    }

    /// One transaction or lookup: answers are written, else letters that are due are called, else records. If the future is
    /// dropped, so must be lane and transaction.
    pub async fn step<S: Lookup>(
        &mut self,
        session: &mut S,
        now: Instant,
    ) -> Result<Step, S::Lost> {
        let after_letter = std::mem::take(&mut self.after_letter);
        if self.has_answers() {
            let has_ended = self.letters.values().any(|letter| letter.end.is_some());
            let room = if has_ended {
                self.room_for_letters(now)
            } else {
                0
            };
            return self.write(session, room).await;
        }
        // These need no call, so they do not wait for a handler that is down.
        let urgent = self
            .queue
            .iter()
            .take_while(|entry| entry.record.must_be_stored);
        let urgent = urgent.enumerate().filter(|(_, entry)| !entry.is_settled());
        let urgent: Vec<_> = urgent.map(|(at, _)| at).collect();
        if !urgent.is_empty() {
            return self.look_up(session, &urgent, 0).await;
        }
        let free = self.free(now);
        let records = match free {
            0 => Vec::new(),
            _ => self.candidates(now, free),
        };
        let room = self.room_for_letters(now);
        // With nothing to do, this still verifies that the partition is as it was left.
        if !after_letter && (records.is_empty() || room > 0) {
            let running: Vec<_> = self.letters.keys().copied().collect();
            match session.rest(&self.owned, &running).await? {
                None => return Ok(Step::Fenced),
                Some(false) => self.turns.none_is_due(&running),
                Some(true) if room == 0 => {}
                Some(true) => match self.write(session, room).await? {
                    Step::Idle => {}
                    step => return Ok(step),
                },
            }
        }
        if records.is_empty() {
            return Ok(Step::Idle);
        }
        self.letter_steps = LETTER_STEPS;
        self.look_up(session, &records, free).await
    }

    /// Returns how many letters may begin.
    fn room_for_letters(&self, now: Instant) -> usize {
        let is_urgent = self
            .queue
            .front()
            .is_some_and(|it| it.record.must_be_stored);
        let has_turn = self.letter_steps > 0 || self.candidates(now, 1).is_empty();
        if has_turn && !is_urgent && self.turns.may_run(now) {
            self.free(now)
        } else {
            0
        }
    }

    /// Reads what is known of the records at these places in the queue, and begins up to `free` calls.
    async fn look_up<S: Lookup>(
        &mut self,
        session: &mut S,
        records: &[usize],
        free: usize,
    ) -> Result<Step, S::Lost> {
        let asked: Vec<_> = records.iter().map(|at| &self.queue[*at].record).collect();
        let Some(mut known) = session.look_up(&self.owned, &asked).await? else {
            return Ok(Step::Fenced);
        };
        known.versions = Versions::read(session, &asked, self.settings.version_gaps).await?;
        let calls = self.decide(records, known, free);
        self.looks_ahead = records.iter().any(|at| self.queue[*at].is_settled());
        Ok(Step::Worked(Done::default(), calls))
    }

    /// The answer to a call. The handler may say how long it wants to be left alone.
    pub fn answers(&mut self, of: For, answer: Answer, pause: Option<Duration>, now: Instant) {
        if let Answer::Passing(_) = answer {
            // Calls that were under way together lengthen the pause once.
            let running = self.until.filter(|until| now < *until);
            let until = running.unwrap_or_else(|| now + self.random.up_to(self.backoff.longest()));
            self.until = Some(until.max(now + pause.unwrap_or_default()));
        } else {
            self.until = None;
            self.backoff.reset();
        }
        if let Some((call, before)) = self.call_of(of) {
            let verdict = self.judge(call, before.as_ref(), answer, now);
            self.settle(of, verdict, pause, now);
        }
    }

    /// The receiver limits its rate, which is no try of the event. The event has a pause of its
    /// own, so that others get their turn if the limit is only for some events.
    pub fn throttled(&mut self, of: For, now: Instant) {
        if let Some((_, before)) = self.call_of(of) {
            let suspect = Suspect::throttled(before.as_ref(), now);
            self.settle(of, Verdict::Again(suspect), None, now);
        }
    }

    /// The call was not made. Its event is looked up again.
    pub fn not_sent(&mut self, of: For) {
        match of {
            For::Offset(offset) => self.entry(offset).state = State::New(None),
            For::DeadLetter(id) => drop(self.letters.remove(&id)),
        }
    }

    /// Calls that may begin. While nothing gets an answer, one at a time asks whether the handler is back.
    fn free(&self, now: Instant) -> usize {
        let entries = self.queue.iter();
        let calling = entries.filter(|entry| matches!(entry.state, State::Calling(_)));
        let letters = self.letters.values().filter(|letter| letter.end.is_none());
        let under_way = calling.count() + letters.count();
        let most = match self.health.is_silent() {
            true if self.until.is_some_and(|until| now < until) => 0,
            true => self.concurrency.min(1),
            false => self.concurrency,
        };
        most.saturating_sub(under_way)
    }

    /// Records that may be called, as far as others of their key or event don't come first.
    fn candidates(&self, now: Instant, free: usize) -> Vec<usize> {
        let is_silent = self.health.is_silent();
        let mut busy = Busy::default();
        busy.keys.extend(
            self.letters
                .values()
                .filter(|letter| letter.end.is_none())
                .filter_map(|letter| letter.gap_key.clone()),
        );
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
            let tries = |at: &usize| self.queue[*at].suspect.map_or(0, |suspect| suspect.tries());
            let least = found.into_iter().min_by_key(|at| (tries(at), *at));
            return least.into_iter().collect();
        }
        found
    }

    /// Settles what isn't to be called, and begins calls.
    fn decide(&mut self, records: &[usize], mut known: Known, free: usize) -> Vec<(For, Record)> {
        let mut busy = Busy::default();
        let mut calls = Vec::new();
        for at in records {
            let entry = &mut self.queue[*at];
            if busy.has(&entry.record) {
                busy.add(&entry.record);
                continue;
            }
            let decision = known.decide(&entry.record);
            match decision {
                Decision::Call => {
                    busy.add(&entry.record);
                    if calls.len() < free {
                        entry.state = State::Calling(self.health.begin());
                        let mut record = entry.record.clone();
                        record.stored_as = known.names.get(&record.offset).cloned();
                        calls.push((For::Offset(record.offset), record));
                    }
                }
                Decision::Duplicate | Decision::Repeated | Decision::Copy => {
                    entry.state = State::Waits(decision)
                }
                Decision::Stale | Decision::Keep(_) | Decision::Refuse => {
                    entry.state = State::Waits(decision);
                    match decision {
                        Decision::Stale => {}
                        Decision::Keep(Wait::Version(_)) => {
                            known.versions.add_gap_letter(&entry.record, None)
                        }
                        _ => known.hold(&entry.record),
                    }
                    // The inbox will have it when its repetition is looked at.
                    busy.events.insert(entry.record.event_id.clone());
                }
            }
        }
        calls
    }

    /// Writes all answers and takes up to `room` letters, in one transaction. The position is the first offset that isn't
    /// settled; what is settled above it is in the inbox.
    async fn write<S: Session>(&mut self, session: &mut S, room: usize) -> Result<Step, S::Lost> {
        if !session.begin(&self.owned).await? {
            return Ok(Step::Fenced);
        }
        let (mut batch, claims) = unwritten(&self.queue, &self.settings, &mut self.random);
        if !claims.is_empty() {
            session.claim(&claims).await?;
        }
        let mut ends = Vec::new();
        for (id, letter) in &self.letters {
            ends.extend(letter.end.clone().map(|end| (*id, end)));
            if letter.end == Some(DeadLetterEnd::Resolved) {
                batch.apply_letter(&letter.version);
            }
        }
        if !ends.is_empty() {
            session.end_letters(&ends).await?;
        }
        let gaps = self.settings.version_gaps;
        batch.store_versions(session, gaps).await?;
        let mut taken = Vec::new();
        if room > 0 {
            let running: Vec<_> = self.letters.keys().copied().collect();
            let must_wait = |letter: &DeadLetter| yields(letter, &self.queue);
            taken = self.turns.next(session, &running, room, must_wait).await?;
        }
        if !taken.is_empty() {
            self.letter_steps = self.letter_steps.saturating_sub(1);
            ends.extend(end_without_calls(session, &mut taken, &mut batch, gaps).await?);
        } else if !self.has_answers() {
            session.rollback().await?;
            return Ok(Step::Idle);
        }
        let settled = self.queue.iter().take_while(|entry| entry.is_settled());
        let position = settled.last().map(|last| last.record.offset + 1);
        let owned = Owned {
            position: position.unwrap_or(self.owned.position),
            ..self.owned
        };
        let token = session.commit(&owned, batch.dead_letters()).await?;
        let done = batch.into_done();
        self.owned = Owned { token, ..owned };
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
        while self.queue.front().is_some_and(Entry::is_settled) {
            self.queue.pop_front();
        }
        self.after_letter = !taken.is_empty();
        let calls = taken.into_iter().map(|letter| self.begin_letter(letter));
        Ok(Step::Worked(done, calls.collect()))
    }

    fn begin_letter(&mut self, letter: DeadLetter) -> (For, Record) {
        let mut version = Versions::default();
        version.raise(&letter.record);
        let running = Running {
            call: self.health.begin(),
            attempts: letter.attempts,
            end: None,
            version,
            gap_key: letter.record.key.clone().filter(|_| letter.is_gap),
        };
        self.letters.insert(letter.id, running);
        (For::DeadLetter(letter.id), letter.record)
    }

    fn entry(&mut self, offset: i64) -> &mut Entry {
        let at = self
            .queue
            .binary_search_by_key(&offset, |entry| entry.record.offset);
        &mut self.queue[at.expect("records that are called stay in the queue")]
    }

    /// The call that is in flight, and the earlier failures of its event.
    fn call_of(&mut self, of: For) -> Option<(Call, Option<Suspect>)> {
        match of {
            For::Offset(offset) => match *self.entry(offset) {
                Entry {
                    state: State::Calling(call),
                    suspect,
                    ..
                } => Some((call, suspect)),
                _ => None,
            },
            For::DeadLetter(id) => {
                Some((self.letters.get(&id)?.call, self.turns.suspect(id).copied()))
            }
        }
    }

    fn judge(
        &mut self,
        call: Call,
        before: Option<&Suspect>,
        answer: Answer,
        now: Instant,
    ) -> Verdict {
        let limit = self.settings.retry_limit;
        match answer {
            Answer::Done => {
                self.health.answers(call);
                if let Some(suspect) = before {
                    self.health.recovers(suspect);
                }
                Verdict::Applied
            }
            Answer::Refused(fault) if fault.code == "409" && may_wait(before, now, limit) => {
                Verdict::Again(Suspect::postponed(before, now))
            }
            Answer::Refused(fault) => {
                self.health.answers(call);
                Verdict::Failed(fault)
            }
            Answer::Passing(fault) => match self.health.fails(before, now, limit) {
                suspect if suspect.is_blamed() => Verdict::Failed(fault),
                suspect => Verdict::Again(suspect),
            },
        }
    }

    fn settle(&mut self, of: For, verdict: Verdict, pause: Option<Duration>, now: Instant) {
        if matches!(of, For::DeadLetter(_)) && !matches!(verdict, Verdict::Applied) {
            self.letter_steps = 0;
        }
        match (of, verdict) {
            (For::Offset(offset), Verdict::Applied) => self.entry(offset).state = State::Applied,
            (For::Offset(offset), Verdict::Failed(fault)) => {
                self.entry(offset).state = State::Failed(fault);
            }
            (For::Offset(offset), Verdict::Again(suspect)) => {
                let until = now + wait(&suspect, pause, &mut self.random);
                let entry = self.entry(offset);
                (entry.state, entry.suspect) = (State::New(Some(until)), Some(suspect));
            }
            (For::DeadLetter(id), Verdict::Applied) => self.end_letter(id, None),
            (For::DeadLetter(id), Verdict::Failed(fault)) => self.end_letter(id, Some(fault)),
            (For::DeadLetter(id), Verdict::Again(suspect)) => {
                // An operator may ignore it meanwhile, so its status is read again before the next try.
                self.letters.remove(&id);
                let until = now + wait(&suspect, pause, &mut self.random);
                self.turns.fails(id, suspect, until);
            }
        }
    }

    fn end_letter(&mut self, id: i64, fault: Option<Fault>) {
        self.turns.ends(id);
        if let Some(letter) = self.letters.get_mut(&id) {
            letter.end = Some(fault.map_or(DeadLetterEnd::Resolved, |fault| {
                let pause = self.settings.pause(letter.attempts + 1, &mut self.random);
                DeadLetterEnd::Failed(fault, pause)
            }));
        }
    }
}

/// Returns the batch of the records that are settled and not written, and those that need a claim.
fn unwritten<'a>(
    queue: &'a VecDeque<Entry>,
    settings: &Settings,
    random: &mut Random,
) -> (Batch<'a>, Vec<&'a Record>) {
    let (mut batch, mut known) = (Batch::default(), Known::default());
    let mut claims = Vec::new();
    for entry in queue.iter().filter(|entry| entry.is_unwritten()) {
        let record = &entry.record;
        match &entry.state {
            State::Applied => batch.apply(record),
            State::Waits(decision) => batch.settle(*decision, record, &mut known),
            State::Failed(fault) => {
                batch.fail(record, fault.clone(), settings.pause(0, random), &mut known);
            }
            State::New(_) | State::Calling(_) | State::Written => {}
        }
        if !matches!(
            entry.state,
            State::Waits(Decision::Duplicate | Decision::Repeated | Decision::Copy)
        ) {
            claims.push(record);
        }
    }
    (batch, claims)
}

/// Whether a gap letter waits for a record of its key, whose outcome the database does not have yet.
fn yields(letter: &DeadLetter, queue: &VecDeque<Entry>) -> bool {
    letter.is_gap
        && queue.iter().any(|entry| match entry.state {
            State::Written => false,
            State::New(_) => letter.yields_to(&entry.record),
            _ => entry.record.key == letter.record.key,
        })
}

/// Removes the letters that must not be called, and stores their ends while their versions are locked.
async fn end_without_calls<S: Session>(
    session: &mut S,
    letters: &mut Vec<DeadLetter>,
    batch: &mut Batch<'_>,
    gaps: VersionGaps,
) -> Result<Vec<(i64, DeadLetterEnd)>, S::Lost> {
    let records: Vec<_> = letters.iter().map(|letter| &letter.record).collect();
    let versions = Versions::read(session, &records, gaps).await?;
    let mut ends = Vec::new();
    letters.retain(|letter| {
        let Some(end) = letter.end_without_call(&versions) else {
            return true;
        };
        if end == DeadLetterEnd::Resolved {
            batch.count_stale(&letter.record.event_id);
        }
        ends.push((letter.id, end));
        false
    });
    if !ends.is_empty() {
        session.end_letters(&ends).await?;
    }
    Ok(ends)
}

/// Whether an event that got 409 is tried again in place.
fn may_wait(before: Option<&Suspect>, now: Instant, limit: Duration) -> bool {
    before.is_none_or(|suspect| {
        let longest = match suspect.tries() {
            0 => CONFLICT_WAIT,
            _ => CONFLICT_WAIT_AFTER_FAILURE,
        };
        suspect.failing_for(now) < longest.min(limit)
    })
}

/// Until the next try, and at least as long as the handler asks for.
fn wait(suspect: &Suspect, asked: Option<Duration>, random: &mut Random) -> Duration {
    let longest = PAUSE
        .0
        .saturating_mul(1 << suspect.calls().min(20))
        .min(PAUSE.1);
    random.up_to(longest).max(asked.unwrap_or_default())
}

/// Keys and events whose records come first.
#[derive(Default)]
struct Busy {
    keys: HashSet<Vec<u8>>,
    events: HashSet<String>,
}

impl Busy {
    fn has(&self, record: &Record) -> bool {
        let key = record.key.as_ref();
        key.is_some_and(|key| self.keys.contains(key)) || self.events.contains(&record.event_id)
    }

    fn add_key(&mut self, record: &Record) {
        if let Some(key) = record.key.as_ref().filter(|key| !self.keys.contains(*key)) {
            self.keys.insert(key.clone());
        }
    }

    fn add(&mut self, record: &Record) {
        self.add_key(record);
        self.events.insert(record.event_id.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consume::core::Token;
    use crate::core::dead_letter::messages::Class;

    fn fault(code: &str) -> Fault {
        Fault {
            class: Class::Event,
            code: code.into(),
            text: String::new(),
        }
    }

    /// The seconds after which 409 makes a dead letter, if the first call gets `first`.
    fn conflict_lasts(first: Answer) -> Option<u64> {
        let owned = Owned {
            partition: 0,
            token: Token(0),
            position: 0,
            gaps_accepted: 0,
        };
        let settings = Settings {
            batch_rows: 1,
            retry_limit: Duration::from_secs(3600),
            transaction: Duration::ZERO,
            retry_after: Vec::new(),
            version_gaps: Default::default(),
        };
        let (mut lane, start) = (Lane::new(owned, settings, 1, 0), Instant::now());
        lane.push(Record::default());
        let mut first = Some(first);
        (0..1000).find(|second| {
            lane.queue[0].state = State::Calling(lane.health.begin());
            let other = lane.health.begin();
            lane.health.answers(other);
            let answer = first.take().unwrap_or(Answer::Refused(fault("409")));
            let now = start + Duration::from_secs(*second);
            lane.answers(For::Offset(0), answer, None, now);
            lane.has_answers()
        })
    }

    #[test]
    fn a_conflict_is_waited_for_briefly_and_for_minutes_after_a_timeout() {
        assert_eq!(conflict_lasts(Answer::Refused(fault("409"))), Some(5));
        assert_eq!(conflict_lasts(Answer::Passing(fault("timeout"))), Some(300));
    }
}
