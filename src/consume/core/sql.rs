//! The handler `sql`: effects are in the transaction that settles their records.

mod page;

use std::{
    collections::{HashMap, VecDeque},
    time::{Duration, Instant},
};

use tracing::warn;

use self::page::LetterPage;
use super::{
    batch::{Batch, Done, LETTER_STEPS, PAUSE, Settings},
    blame::{Health, Suspect},
    decision::{Decision, Known},
    record::Record,
    scheduler::{Room, Turns},
    store::{Answer, DeadLetter, DeadLetterEnd, Owned, Session},
    versions::{VersionGaps, Versions},
};
use crate::{
    base::backoff::Backoff,
    core::{Random, dead_letter::messages::Fault},
};

/// Events in a transaction that are called one by one: each has a savepoint, and more than 64 of them in a transaction
/// slow down the whole server.
const SINGLY: usize = 50;

/// The SQLSTATE of a statement that has run into `consumer.timeout`.
const TIMED_OUT: &str = "57014";

const DEADLOCK: &str = "40P01";

/// What a step came to.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// Go on at once.
    Worked(Done),
    /// Nothing is waiting.
    Idle,
    /// The handler gives no answer. Nothing is open meanwhile.
    Wait(Duration, Fault),
    /// The partition isn't as this owner left it: another process has it, a commit got through unnoticed, or the database
    /// was put back. Forget this lane, and take the partition over again if it is still ours.
    Fenced,
}

#[derive(Debug)]
pub struct Lane {
    owned: Owned,
    settings: Settings,
    queue: VecDeque<Record>,
    health: Health,
    /// By offset.
    suspects: HashMap<i64, Suspect>,
    random: Random,
    backoff: Backoff,
    /// Events in one call. It is below `batch_rows` after a call of several ran out of time.
    call_rows: usize,
    /// Up to this offset events are called one by one: one of them fails.
    singly_to: Option<i64>,
    /// The next batch ends before a record that failed: its place is at the head.
    cut: Option<usize>,
    /// Records before this offset failed like the head, until the time was up. The next transaction tries those after them.
    probe_from: i64,
    /// Letters and records take turns: steps that are left to letters before records go on.
    letter_steps: u32,
    letters: Turns,
    /// Letters in the next page, at most. It shrinks while transactions leave some untried.
    page_rows: usize,
    /// Letters that were applied since a call of letters failed.
    letter_streak: usize,
    /// Letters in the next call, at most. It grows while they succeed.
    letter_rows: usize,
}

impl Lane {
    pub fn new(owned: Owned, settings: Settings, seed: u64) -> Self {
        Lane {
            owned,
            call_rows: settings.batch_rows,
            page_rows: settings.batch_rows,
            settings,
            queue: VecDeque::new(),
            health: Health::default(),
            suspects: HashMap::new(),
            random: Random::new(seed),
            backoff: Backoff::new(PAUSE.0, PAUSE.1),
            singly_to: None,
            cut: None,
            letter_steps: LETTER_STEPS,
            probe_from: 0,
            letters: Turns::new(seed),
            letter_streak: 0,
            letter_rows: 1,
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

    /// Records that wait.
    pub fn waiting(&self) -> usize {
        self.queue.len()
    }

    /// How often the record at the position has failed.
    pub fn failures_of_first(&self) -> u32 {
        let first = self.queue.front();
        let suspect = first.and_then(|record| self.suspects.get(&record.offset));
        suspect.map_or(0, Suspect::tries)
    }

    /// The next record of the partition.
    pub fn push(&mut self, record: Record) {
        self.queue.push_back(record);
    }

    /// One transaction: letters that are due with those behind them, or the next records. With neither it looks whether the partition is still
    /// as it was left. If the future is dropped, so must be lane and transaction.
    pub async fn step<S: Session>(
        &mut self,
        session: &mut S,
        now: impl Fn() -> Instant,
    ) -> Result<Step, S::Lost> {
        // Records that the broker may drop need no call, so they wait for none.
        let urgent = self.queue.iter().take_while(|it| it.must_be_stored).count();
        if self.queue.is_empty() {
            match session.rest(&self.owned, &[]).await? {
                None => return Ok(Step::Fenced),
                Some(false) => {
                    self.letters.none_is_due(&[]);
                    return Ok(Step::Idle);
                }
                Some(true) => {}
            }
        }
        if !session.begin(&self.owned).await? {
            return Ok(Step::Fenced);
        }
        if urgent == 0
            && (self.letter_steps > 0 || self.queue.is_empty())
            && let Some(page) = self.read_letters(session, now()).await?
        {
            let left = std::mem::take(&mut self.letter_steps);
            let step = self.run(session, page, now).await?;
            if matches!(&step, Step::Worked(done) if done.applied + done.stale.count() > 0) {
                self.letter_steps = left.saturating_sub(1);
            }
            return Ok(step);
        }
        self.letter_steps = LETTER_STEPS;
        if self.queue.is_empty() {
            session.rollback().await?;
            return Ok(Step::Idle);
        }
        let most = match self.singly_to {
            _ if urgent > 0 => urgent.min(self.settings.batch_rows),
            Some(_) => SINGLY.min(self.settings.batch_rows),
            None => self.call_rows,
        };
        let count = self.cut.unwrap_or(most).min(most).min(self.queue.len());
        let mut queue = std::mem::take(&mut self.queue);
        let records = &queue.make_contiguous()[..count];
        let settled = match self.singly_to {
            Some(_) => self.singly(session, records, now).await,
            None => self.together(session, records, now).await,
        };
        if let Ok((_, true)) = settled {
            queue.drain(..count);
        }
        self.queue = queue;
        settled.map(|(step, _)| step)
    }

    /// One call for all. Whether they are settled.
    async fn together<S: Session>(
        &mut self,
        session: &mut S,
        records: &[Record],
        now: impl Fn() -> Instant,
    ) -> Result<(Step, bool), S::Lost> {
        let mut known = claim(session, records, self.settings.version_gaps).await?;
        let (mut batch, mut calls) = (Batch::default(), Vec::new());
        for record in records {
            match known.decide(record) {
                Decision::Call => {
                    // If the call fails, the whole batch is decided again.
                    known.versions.raise(record);
                    batch.apply(record);
                    calls.push(record);
                }
                decision => batch.settle(decision, record, &mut known),
            }
        }
        if !calls.is_empty() {
            let (call, began) = (self.health.begin(), now());
            let answer = session.call(&calls).await?;
            self.resize_calls(calls.len(), &answer, now().saturating_duration_since(began));
            if answer != Answer::Done {
                session.rollback().await?;
                self.singly_to = records.last().map(|last| last.offset);
                return Ok((Step::Worked(Done::default()), false));
            }
            self.health.answers_batch(call, calls.len());
        }
        self.commit(session, records, batch).await
    }

    /// Halves the next calls after one that ran out of time, and doubles them while they are quick.
    fn resize_calls(&mut self, rows: usize, answer: &Answer, took: Duration) {
        let is_quick = took < self.settings.transaction / 4;
        match answer {
            Answer::Passing(fault) if fault.code == TIMED_OUT && rows > 1 && !is_quick => {
                self.call_rows = rows / 2;
                warn!(
                    "a batch of {rows} events took longer than consumer.timeout, so the next ones are smaller; \
                     if this recurs, lower consumer.batch_rows or raise consumer.timeout"
                );
            }
            Answer::Done if is_quick => {
                self.call_rows = (2 * rows).clamp(self.call_rows, self.settings.batch_rows);
            }
            _ => {}
        }
    }

    /// Each has a call of its own, and what comes before a failure is committed without it.
    async fn singly<S: Session>(
        &mut self,
        session: &mut S,
        records: &[Record],
        now: impl Fn() -> Instant,
    ) -> Result<(Step, bool), S::Lost> {
        let mut known = claim(session, records, self.settings.version_gaps).await?;
        let mut batch = Batch::default();
        let (mut began, limit) = (now(), self.settings.retry_limit);
        // The first record, if it had its tries and it isn't known whether others do better: they are asked.
        let mut doubted = None;
        let probe_from = std::mem::take(&mut self.probe_from);
        for (index, record) in records.iter().enumerate() {
            if doubted.is_some() && record.offset < probe_from {
                continue;
            }
            if index > 0 && now().saturating_duration_since(began) > self.settings.transaction {
                if doubted.is_some() {
                    self.probe_from = record.offset;
                    break;
                }
                return self.again(session, Some(index)).await;
            }
            let decision = known.decide(record);
            if decision != Decision::Call {
                batch.settle(decision, record, &mut known);
                continue;
            }
            let call = self.health.begin();
            let fault = match session.call(&[record]).await? {
                Answer::Passing(_) if doubted.is_some() => continue,
                Answer::Passing(fault) => {
                    let before = self.suspects.get(&record.offset);
                    let suspect = self.health.record_fails(before, &fault, now(), limit);
                    self.suspects.insert(record.offset, suspect);
                    if !suspect.is_blamed() {
                        if index > 0 {
                            return self.again(session, Some(index)).await;
                        }
                        doubted = Some(fault);
                        if suspect.has_had_its_tries() {
                            // A head that ran into its timeout has used up the time.
                            began = now();
                            continue;
                        }
                        break;
                    }
                    Some(fault)
                }
                Answer::Refused(fault) => {
                    self.health.answers(call);
                    Some(fault)
                }
                Answer::Done => {
                    self.health.answers(call);
                    None
                }
            };
            if doubted.is_some() {
                // The head has its last try alone, so that it is committed however long that takes.
                return self.again(session, Some(1)).await;
            }
            match fault {
                None => {
                    known.versions.raise(record);
                    batch.apply(record);
                }
                Some(fault) => {
                    let retry_after = self.settings.pause(0, &mut self.random);
                    batch.fail(record, fault, retry_after, &mut known);
                }
            }
        }
        if let Some(fault) = doubted {
            session.rollback().await?;
            // Whether others do better is only seen in a batch that has others.
            self.cut = None;
            let longest = self.backoff.longest();
            return Ok((Step::Wait(self.random.up_to(longest), fault), false));
        }
        self.commit(session, records, batch).await
    }

    /// The transaction had no effect; the next one has `cut` records.
    async fn again<S: Session>(
        &mut self,
        session: &mut S,
        cut: Option<usize>,
    ) -> Result<(Step, bool), S::Lost> {
        session.rollback().await?;
        self.cut = cut;
        Ok((Step::Worked(Done::default()), false))
    }

    async fn commit<S: Session>(
        &mut self,
        session: &mut S,
        records: &[Record],
        mut batch: Batch<'_>,
    ) -> Result<(Step, bool), S::Lost> {
        let last = records.last().expect("a batch has records").offset;
        let position = last + 1;
        let owned = Owned {
            position,
            ..self.owned
        };
        if !batch.repeated().is_empty() {
            session.unclaim(batch.repeated()).await?;
        }
        batch
            .store_versions(session, self.settings.version_gaps)
            .await?;
        let token = session.commit(&owned, batch.dead_letters()).await?;
        self.owned = Owned { token, ..owned };
        for (_, suspect) in self.suspects.extract_if(|offset, _| *offset < position) {
            if !suspect.is_blamed() {
                self.health.recovers(&suspect);
            }
        }
        self.backoff.reset();
        self.cut = None;
        let done = batch.into_done();
        if !done.failed.is_empty() || self.singly_to.is_some_and(|to| to < position) {
            self.singly_to = None;
        }
        Ok((Step::Worked(done), true))
    }

    /// Locks the letters that are due, and those behind them.
    async fn read_letters<S: Session>(
        &mut self,
        session: &mut S,
        now: Instant,
    ) -> Result<Option<LetterPage>, S::Lost> {
        let (most, gaps) = (self.page_rows, self.settings.version_gaps);
        let must_wait = |letter: &DeadLetter| yields(letter, &self.queue);
        let room = Room {
            most,
            running: &[],
            must_wait,
        };
        let heads = self.letters.next(session, room, &self.health, now).await?;
        if heads.is_empty() {
            return Ok(None);
        }
        let page = LetterPage::read(session, heads, most, gaps, must_wait);
        page.await.map(Some)
    }

    /// Calls the function for a page of letters, and commits. Calls shrink until a failing letter is alone.
    async fn run<S: Session>(
        &mut self,
        session: &mut S,
        mut page: LetterPage,
        now: impl Fn() -> Instant,
    ) -> Result<Step, S::Lost> {
        // Records, operators and a shutdown all wait for this transaction.
        let deadline = now() + self.settings.transaction / 10;
        // A failed call leaves no savepoint, and it shrinks the page or the next call.
        while page.successful_calls() < SINGLY {
            if !self.call_letters(session, &mut page, &now).await? || now() > deadline {
                break;
            }
        }
        let rows = if page.is_finished() {
            self.page_rows * 2
        } else {
            SINGLY.max(self.page_rows / 2)
        };
        self.page_rows = rows.min(self.settings.batch_rows);
        let (ends, done) = page.commit(session, &mut self.owned).await?;
        for (id, end) in ends {
            if end == DeadLetterEnd::Resolved {
                self.letters.record_success(id, &mut self.health);
            }
            end.log(id);
            self.letters.ends(id);
        }
        Ok(Step::Worked(done))
    }

    /// Makes the page's next call. Returns whether the transaction may make another.
    async fn call_letters<S: Session>(
        &mut self,
        session: &mut S,
        page: &mut LetterPage,
        now: impl Fn() -> Instant,
    ) -> Result<bool, S::Lost> {
        let Some((first, records)) = page.next_call(self.letter_rows) else {
            return Ok(false);
        };
        let count = records.len();
        let call = self.health.begin();
        let began = now();
        let (fault, is_transient) = match session.call(&records).await? {
            Answer::Done => {
                self.health.answers_batch(call, count);
                page.apply(count);
                self.letter_streak += count;
                self.letter_rows = self.letter_rows.max(self.letter_streak);
                return Ok(true);
            }
            Answer::Refused(fault) => (fault, false),
            Answer::Passing(fault) => (fault, true),
        };
        // The locks of this transaction may be the cause.
        let is_deadlock = fault.code == DEADLOCK;
        self.letter_streak = 0;
        self.letter_rows = if is_transient { 1 } else { count.div_ceil(4) };
        if count > 1 {
            return Ok(!is_deadlock);
        }
        self.letters.record_failure(began, now());
        if !is_transient {
            self.health.answers(call);
        }
        if !is_transient || self.blames(first.id, now()) {
            let pause = self.settings.pause(first.attempts + 1, &mut self.random);
            page.end_first(DeadLetterEnd::Failed(fault, pause));
        } else {
            page.skip_first();
        }
        Ok(!is_deadlock)
    }

    /// Counts a transient failure of a letter. Unless the letter is to blame, it stays due.
    fn blames(&mut self, id: i64, now: Instant) -> bool {
        let limit = self.settings.retry_limit;
        let suspect = self.letters.judge(id, &mut self.health, now, limit);
        if !suspect.is_blamed() {
            self.letters.retry(id, suspect, now);
        }
        suspect.is_blamed()
    }
}

fn yields(letter: &DeadLetter, queue: &VecDeque<Record>) -> bool {
    letter.is_gap && queue.iter().any(|record| letter.yields_to(record))
}

/// Claims the records' events, and reads what is known of them and of their keys' versions.
async fn claim<S: Session>(
    session: &mut S,
    records: &[Record],
    gaps: VersionGaps,
) -> Result<Known, S::Lost> {
    let records: Vec<_> = records.iter().collect();
    let mut known = session.claim(&records).await?;
    known.versions = Versions::read(session, &records, gaps).await?;
    Ok(known)
}
