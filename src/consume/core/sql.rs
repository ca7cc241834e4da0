//! The handler `sql`: effects are in the transaction that settles their records.

mod page;

use std::{
    collections::{HashMap, VecDeque},
    time::{Duration, Instant},
};

use tracing::warn;

use self::page::DeadLetterPage;
use super::{
    batch::{ApplySettings, BatchSummary, LETTER_STEPS, PAUSE, SettledBatch},
    blame::{FailureHistory, HandlerHealth},
    decision::{InboxFacts, RecordAction},
    record::ConsumerRecord,
    scheduler::{DeadLetterScheduler, Room},
    store::{CallResult, DueDeadLetter, Ownership, PartitionStore, RetryOutcome},
    versions::{VersionGaps, VersionGuard},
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
pub enum SqlStep {
    /// Go on at once.
    Worked(BatchSummary),
    /// Nothing is waiting.
    Idle,
    /// The handler gives no answer. Nothing is open meanwhile.
    Wait(Duration, Fault),
    /// The partition isn't as this owner left it: another process has it, a commit got through unnoticed, or the database
    /// was put back. Forget this lane, and take the partition over again if it is still ours.
    Fenced,
}

#[derive(Debug)]
pub struct SqlApplier {
    ownership: Ownership,
    settings: ApplySettings,
    queue: VecDeque<ConsumerRecord>,
    health: HandlerHealth,
    /// By offset.
    suspects: HashMap<i64, FailureHistory>,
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
    letters: DeadLetterScheduler,
    /// Letters in the next page, at most. It shrinks while transactions leave some untried.
    page_rows: usize,
    /// Letters that were applied since a call of letters failed.
    letter_streak: usize,
    /// Letters in the next call, at most. It grows while they succeed.
    letter_rows: usize,
}

impl SqlApplier {
    pub fn new(ownership: Ownership, settings: ApplySettings, seed: u64) -> Self {
        SqlApplier {
            ownership,
            call_rows: settings.batch_rows,
            page_rows: settings.batch_rows,
            settings,
            queue: VecDeque::new(),
            health: HandlerHealth::default(),
            suspects: HashMap::new(),
            random: Random::new(seed),
            backoff: Backoff::new(PAUSE.0, PAUSE.1),
            singly_to: None,
            cut: None,
            letter_steps: LETTER_STEPS,
            probe_from: 0,
            letters: DeadLetterScheduler::new(seed),
            letter_streak: 0,
            letter_rows: 1,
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

    /// Records that wait.
    pub fn waiting(&self) -> usize {
        self.queue.len()
    }

    /// How often the record at the position has failed.
    pub fn head_failures(&self) -> u32 {
        let first = self.queue.front();
        let history = first.and_then(|record| self.suspects.get(&record.offset));
        history.map_or(0, FailureHistory::tries)
    }

    /// The next record of the partition.
    pub fn push(&mut self, record: ConsumerRecord) {
        self.queue.push_back(record);
    }

    /// One transaction: letters that are due with those behind them, or the next records. With neither it looks whether the partition is still
    /// as it was left. If the future is dropped, so must be lane and transaction.
    pub async fn step<S: PartitionStore>(
        &mut self,
        store: &mut S,
        now: impl Fn() -> Instant,
    ) -> Result<SqlStep, S::Error> {
        // Records that the broker may drop need no call, so they wait for none.
        let urgent = self.queue.iter().take_while(|it| it.must_be_stored).count();
        if self.queue.is_empty() {
            match store.has_due_letter(&self.ownership, &[]).await? {
                None => return Ok(SqlStep::Fenced),
                Some(false) => {
                    self.letters.none_is_due(&[]);
                    return Ok(SqlStep::Idle);
                }
                Some(true) => {}
            }
        }
        if !store.begin(&self.ownership).await? {
            return Ok(SqlStep::Fenced);
        }
        if urgent == 0
            && (self.letter_steps > 0 || self.queue.is_empty())
            && let Some(page) = self.read_letters(store, now()).await?
        {
            let left = std::mem::take(&mut self.letter_steps);
            let step = self.run(store, page, now).await?;
            if matches!(&step, SqlStep::Worked(done) if done.applied + done.stale.count() > 0) {
                self.letter_steps = left.saturating_sub(1);
            }
            return Ok(step);
        }
        self.letter_steps = LETTER_STEPS;
        if self.queue.is_empty() {
            store.rollback().await?;
            return Ok(SqlStep::Idle);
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
            Some(_) => self.singly(store, records, now).await,
            None => self.together(store, records, now).await,
        };
        if let Ok((_, true)) = settled {
            queue.drain(..count);
        }
        self.queue = queue;
        settled.map(|(step, _)| step)
    }

    /// One call for all. Whether they are settled.
    async fn together<S: PartitionStore>(
        &mut self,
        store: &mut S,
        records: &[ConsumerRecord],
        now: impl Fn() -> Instant,
    ) -> Result<(SqlStep, bool), S::Error> {
        let mut facts = claim(store, records, self.settings.version_gaps).await?;
        let (mut batch, mut calls) = (SettledBatch::default(), Vec::new());
        for record in records {
            match facts.decide(record) {
                RecordAction::Call => {
                    // If the call fails, the whole batch is decided again.
                    facts.versions.raise(record);
                    batch.apply(record);
                    calls.push(record);
                }
                decision => batch.settle(decision, record, &mut facts),
            }
        }
        if !calls.is_empty() {
            let (call, began) = (self.health.begin(), now());
            let answer = store.call(&calls).await?;
            self.resize_calls(calls.len(), &answer, now().saturating_duration_since(began));
            if answer != CallResult::Applied {
                store.rollback().await?;
                self.singly_to = records.last().map(|last| last.offset);
                return Ok((SqlStep::Worked(BatchSummary::default()), false));
            }
            self.health.answers_batch(call, calls.len());
        }
        self.commit(store, records, batch).await
    }

    /// Halves the next calls after one that ran out of time, and doubles them while they are quick.
    fn resize_calls(&mut self, rows: usize, answer: &CallResult, took: Duration) {
        let is_quick = took < self.settings.transaction / 4;
        match answer {
            CallResult::Transient(fault) if fault.code == TIMED_OUT && rows > 1 && !is_quick => {
                self.call_rows = rows / 2;
                warn!(
                    "a batch of {rows} events took longer than consumer.timeout, so the next ones are smaller; \
                     if this recurs, lower consumer.batch_rows or raise consumer.timeout"
                );
            }
            CallResult::Applied if is_quick => {
                self.call_rows = (2 * rows).clamp(self.call_rows, self.settings.batch_rows);
            }
            _ => {}
        }
    }

    /// Each has a call of its own, and what comes before a failure is committed without it.
    async fn singly<S: PartitionStore>(
        &mut self,
        store: &mut S,
        records: &[ConsumerRecord],
        now: impl Fn() -> Instant,
    ) -> Result<(SqlStep, bool), S::Error> {
        let mut facts = claim(store, records, self.settings.version_gaps).await?;
        let mut batch = SettledBatch::default();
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
                return self.again(store, Some(index)).await;
            }
            let decision = facts.decide(record);
            if decision != RecordAction::Call {
                batch.settle(decision, record, &mut facts);
                continue;
            }
            let call = self.health.begin();
            let fault = match store.call(&[record]).await? {
                CallResult::Transient(_) if doubted.is_some() => continue,
                CallResult::Transient(fault) => {
                    let before = self.suspects.get(&record.offset);
                    let history = self.health.record_fails(before, &fault, now(), limit);
                    self.suspects.insert(record.offset, history);
                    if !history.is_blamed() {
                        if index > 0 {
                            return self.again(store, Some(index)).await;
                        }
                        doubted = Some(fault);
                        if history.has_had_its_tries() {
                            // A head that ran into its timeout has used up the time.
                            began = now();
                            continue;
                        }
                        break;
                    }
                    Some(fault)
                }
                CallResult::Permanent(fault) => {
                    self.health.answers(call);
                    Some(fault)
                }
                CallResult::Applied => {
                    self.health.answers(call);
                    None
                }
            };
            if doubted.is_some() {
                // The head has its last try alone, so that it is committed however long that takes.
                return self.again(store, Some(1)).await;
            }
            match fault {
                None => {
                    facts.versions.raise(record);
                    batch.apply(record);
                }
                Some(fault) => {
                    let retry_after = self.settings.pause(0, &mut self.random);
                    batch.fail(record, fault, retry_after, &mut facts);
                }
            }
        }
        if let Some(fault) = doubted {
            store.rollback().await?;
            // Whether others do better is only seen in a batch that has others.
            self.cut = None;
            let longest = self.backoff.longest();
            return Ok((SqlStep::Wait(self.random.up_to(longest), fault), false));
        }
        self.commit(store, records, batch).await
    }

    /// The transaction had no effect; the next one has `cut` records.
    async fn again<S: PartitionStore>(
        &mut self,
        store: &mut S,
        cut: Option<usize>,
    ) -> Result<(SqlStep, bool), S::Error> {
        store.rollback().await?;
        self.cut = cut;
        Ok((SqlStep::Worked(BatchSummary::default()), false))
    }

    async fn commit<S: PartitionStore>(
        &mut self,
        store: &mut S,
        records: &[ConsumerRecord],
        mut batch: SettledBatch<'_>,
    ) -> Result<(SqlStep, bool), S::Error> {
        let last = records.last().expect("a batch has records").offset;
        let position = last + 1;
        let ownership = Ownership {
            position,
            ..self.ownership
        };
        if !batch.repeated().is_empty() {
            store.unclaim(batch.repeated()).await?;
        }
        batch
            .store_versions(store, self.settings.version_gaps)
            .await?;
        let token = store.commit(&ownership, batch.dead_letters()).await?;
        self.ownership = Ownership { token, ..ownership };
        for (_, history) in self.suspects.extract_if(|offset, _| *offset < position) {
            if !history.is_blamed() {
                self.health.recovers(&history);
            }
        }
        self.backoff.reset();
        self.cut = None;
        let done = batch.into_done();
        if !done.failed.is_empty() || self.singly_to.is_some_and(|to| to < position) {
            self.singly_to = None;
        }
        Ok((SqlStep::Worked(done), true))
    }

    /// Locks the letters that are due, and those behind them.
    async fn read_letters<S: PartitionStore>(
        &mut self,
        store: &mut S,
        now: Instant,
    ) -> Result<Option<DeadLetterPage>, S::Error> {
        let (most, gaps) = (self.page_rows, self.settings.version_gaps);
        let must_wait = |letter: &DueDeadLetter| yields(letter, &self.queue);
        let room = Room {
            most,
            running: &[],
            must_wait,
        };
        let heads = self.letters.next(store, room, &self.health, now).await?;
        if heads.is_empty() {
            return Ok(None);
        }
        let page = DeadLetterPage::read(store, heads, most, gaps, must_wait);
        page.await.map(Some)
    }

    /// Calls the function for a page of letters, and commits. Calls shrink until a failing letter is alone.
    async fn run<S: PartitionStore>(
        &mut self,
        store: &mut S,
        mut page: DeadLetterPage,
        now: impl Fn() -> Instant,
    ) -> Result<SqlStep, S::Error> {
        // Records, operators and a shutdown all wait for this transaction.
        let deadline = now() + self.settings.transaction / 10;
        // A failed call leaves no savepoint, and it shrinks the page or the next call.
        while page.successful_calls() < SINGLY {
            if !self.call_letters(store, &mut page, &now).await? || now() > deadline {
                break;
            }
        }
        let rows = if page.is_finished() {
            self.page_rows * 2
        } else {
            SINGLY.max(self.page_rows / 2)
        };
        self.page_rows = rows.min(self.settings.batch_rows);
        let (ends, done) = page.commit(store, &mut self.ownership).await?;
        for (id, end) in ends {
            if end == RetryOutcome::Resolved {
                self.letters.record_success(id, &mut self.health);
            }
            end.log(id);
            self.letters.ends(id);
        }
        Ok(SqlStep::Worked(done))
    }

    /// Makes the page's next call. Returns whether the transaction may make another.
    async fn call_letters<S: PartitionStore>(
        &mut self,
        store: &mut S,
        page: &mut DeadLetterPage,
        now: impl Fn() -> Instant,
    ) -> Result<bool, S::Error> {
        let Some((first, records)) = page.next_call(self.letter_rows) else {
            return Ok(false);
        };
        let count = records.len();
        let call = self.health.begin();
        let began = now();
        let (fault, is_transient) = match store.call(&records).await? {
            CallResult::Applied => {
                self.health.answers_batch(call, count);
                page.apply(count);
                self.letter_streak += count;
                self.letter_rows = self.letter_rows.max(self.letter_streak);
                return Ok(true);
            }
            CallResult::Permanent(fault) => (fault, false),
            CallResult::Transient(fault) => (fault, true),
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
            page.end_first(RetryOutcome::Failed(fault, pause));
        } else {
            page.skip_first();
        }
        Ok(!is_deadlock)
    }

    /// Counts a transient failure of a letter. Unless the letter is to blame, it stays due.
    fn blames(&mut self, id: i64, now: Instant) -> bool {
        let limit = self.settings.retry_limit;
        let history = self.letters.judge(id, &mut self.health, now, limit);
        if !history.is_blamed() {
            self.letters.retry(id, history, now);
        }
        history.is_blamed()
    }
}

fn yields(letter: &DueDeadLetter, queue: &VecDeque<ConsumerRecord>) -> bool {
    letter.is_gap && queue.iter().any(|record| letter.yields_to(record))
}

/// Claims the records' events, and reads what is known of them and of their keys' versions.
async fn claim<S: PartitionStore>(
    store: &mut S,
    records: &[ConsumerRecord],
    gaps: VersionGaps,
) -> Result<InboxFacts, S::Error> {
    let records: Vec<_> = records.iter().collect();
    let mut facts = store.claim(&records).await?;
    facts.versions = VersionGuard::read(store, &records, gaps).await?;
    Ok(facts)
}
