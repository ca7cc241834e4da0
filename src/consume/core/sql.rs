//! Applies one partition's records with handler `sql`, a function in the consumer's database. Each
//! step is one transaction, either for the next records or for dead letters that are due. Handler `table` takes the
//! same path, with a write of its rows as the call.
//!
//! Records normally share one call. If it fails, the error does not name the event, so the applier
//! goes through the [`Mode`]s to find it. The *head* is the first record that is not settled.
//!
//! # Invariants
//!
//! - Event ids, effects, dead letters and position commit together, or not at all.
//! - A commit settles a prefix of the queue, so effects keep the order of the partition.
//! - Only a call for a single event makes a dead letter. After a transient failure the event must also
//!   be *blamed*: it has failed several times while the function worked for others.
//! - Calls behind a failing head only probe the function, and are always rolled back.
//! - After a step for records, dead letters go first for up to four steps. One that resolves none ends their *turn*.
//!   They get no step if the last transaction has found none due, so the next one claims its records at once.
//! - A transaction has at most `MOST_CALLS` successful calls. Each leaves a subtransaction, and more than 64
//!   slow the server down.
//! - Its *deadline* is `settings.transaction`, the configured `timeout`, or a tenth of that for dead letters. Only
//!   probes begin after it.
//!
//! Three helpers keep what earlier calls have shown:
//!
//! - `health` decides about blame. It numbers the calls, because only an *answer* (a success or a permanent failure)
//!   to a call that began after an event's first failure shows that the function works for others.
//! - `sizes` shrinks the calls after failures, and lets them grow until they take about a second.
//! - `scheduler` counts the steps of the dead letters' turn, and chooses among the due ones. It keeps the history
//!   and the pause of each that fails transiently.
//!
//! # Example
//!
//! Records 1 to 3 wait, and 2 always times out.
//!
//! | mode | calls | end of the transaction |
//! |---|---|---|
//! | `Batch` | 1 to 3 fail together | rollback |
//! | `OneByOne` | 1 succeeds, 2 fails | rollback |
//! | `Prefix` of one | 1 succeeds | commit |
//! | `OneByOne` | 2 fails | rollback, and a pause |
//! | `OneByOne` | 2 fails a third time, probe 3 succeeds | rollback |
//! | `Prefix` of one | 2 fails, and is blamed | commit of its dead letter |
//! | `Batch` | 3 succeeds | commit |

mod page;
mod search;
mod sizes;

use std::{
    collections::{HashMap, VecDeque},
    mem,
    time::{Duration, Instant},
};

use self::{
    page::DeadLetterPage,
    search::Search,
    sizes::{CallSizes, MOST_CALLS},
};
use super::{
    applier::{Applier, ApplySettings, FIRST_PAUSE, LONGEST_PAUSE},
    batch::{BatchSummary, SettledBatch},
    blame::{CallNumber, FailureHistory, HandlerHealth},
    decision::{InboxFacts, RecordAction},
    record::ConsumerRecord,
    scheduler::{DeadLetterScheduler, LetterDemand},
    store::{CallResult, DueDeadLetter, FunctionStore, Ownership, RetryOutcome},
    versions::VersionGuard,
};
use crate::{
    base::backoff::Backoff,
    core::{
        Random,
        dead_letter::{messages::Fault, privacy::describe},
    },
};

/// The SQLSTATE of a deadlock.
const DEADLOCK: &str = "40P01";

#[derive(Debug, PartialEq, Eq)]
pub enum SqlStep {
    /// The next step can follow at once.
    Worked(BatchSummary),
    /// No record waits, and no dead letter is due.
    Idle,
    /// The head has failed transiently. Pause for this long.
    Wait(Duration, Fault),
    /// The fencing token has changed. Drop the applier, and take the partition over again.
    Fenced,
}

/// How the next transaction calls the function. `last` is the last offset of the batch that failed.
#[derive(Clone, Copy, Debug)]
enum Mode {
    /// One call for all records.
    Batch,
    /// Only for a table: calls for many records find the failing ones by halving, until a transaction has none.
    Searching,
    /// One call for each record, until a dead letter or `last` is committed.
    OneByOne { last: i64 },
    /// The same for only `count` records, so that they commit before a failure or the deadline.
    Prefix { last: i64, count: usize },
    /// The head and all probes failed until the deadline. The next probes begin at offset `from`.
    Probing { last: i64, from: i64 },
}

/// How the calls of a transaction for records ended.
#[allow(clippy::large_enum_variant, reason = "it is never stored")]
enum Attempt<'a> {
    /// So many of the first records are settled.
    Settled(SettledBatch<'a>, usize),
    /// Roll back, and go on in this mode.
    Retry(Mode),
    /// The same after a pause, because the head has failed with this error.
    RetryLater(Mode, Fault),
}

#[derive(Debug)]
pub struct SqlApplier {
    ownership: Ownership,
    settings: ApplySettings,
    queue: VecDeque<ConsumerRecord>,
    mode: Mode,
    sizes: CallSizes,
    health: HandlerHealth,
    /// The transient failures of queued records, by offset.
    failures: HashMap<i64, FailureHistory>,
    scheduler: DeadLetterScheduler,
    backoff: Backoff,
    random: Random,
}

impl Applier for SqlApplier {
    fn push(&mut self, record: ConsumerRecord) {
        self.queue.push_back(record);
    }

    fn position(&self) -> i64 {
        self.ownership.position
    }

    fn waiting(&self) -> usize {
        self.queue.len()
    }

    fn head_failures(&self) -> u32 {
        let head = self.queue.front();
        let history = head.and_then(|record| self.failures.get(&record.offset));
        history.map_or(0, FailureHistory::tries)
    }

    fn ownership(&mut self) -> &mut Ownership {
        &mut self.ownership
    }
}

impl SqlApplier {
    pub fn new(ownership: Ownership, settings: ApplySettings, seed: u64) -> Self {
        SqlApplier {
            ownership,
            queue: VecDeque::new(),
            mode: Mode::Batch,
            sizes: CallSizes::new(settings.batch_rows, settings.transaction),
            settings,
            health: HandlerHealth::default(),
            failures: HashMap::new(),
            scheduler: DeadLetterScheduler::new(seed),
            backoff: Backoff::new(FIRST_PAUSE, LONGEST_PAUSE),
            random: Random::new(seed),
        }
    }

    /// Says why the partition waits after [`SqlStep::Wait`].
    pub fn describe_wait(&self, fault: &Fault) -> String {
        let mut text = describe(fault);
        if self.health.has_spent_quota(fault) {
            text += "; this error has used up its quota of dead letters, so it stops the partition until it is \
                repaired or retry_limit is over";
        }
        text
    }

    pub fn has_failing_letters(&self) -> bool {
        self.scheduler.is_failing()
    }

    /// Runs one transaction, or only verifies the fencing token if there is no work. It is not
    /// cancel-safe: whoever drops the future must drop the applier and the transaction.
    pub async fn step<S: FunctionStore>(
        &mut self,
        store: &mut S,
        now: impl Fn() -> Instant,
    ) -> Result<SqlStep, S::Error> {
        if self.queue.is_empty() {
            // The empty list excludes no dead letter: none is in flight between two steps.
            let Some(is_due) = store.has_due_letter(&self.ownership, &[]).await? else {
                return Ok(SqlStep::Fenced);
            };
            if !is_due {
                // No dead letter is due or in flight, so the scheduler drops all histories.
                self.scheduler.reset(&[]);
                return Ok(SqlStep::Idle);
            }
        }
        // RabbitMQ messages near their queue's delivery limit are stored as dead letters without a call. They go
        // before due dead letters, whose calls could be slow.
        let urgent = self.queue.iter().take_while(|it| it.must_be_stored).count();
        let has_turn =
            self.scheduler.has_turn() && store.may_have_left_due(self.ownership.partition);
        let tries_letters = urgent == 0 && (has_turn || self.queue.is_empty());
        if tries_letters && !store.begin(&self.ownership).await? {
            return Ok(SqlStep::Fenced);
        }
        if tries_letters && let Some(page) = self.lock_letters(store, now()).await? {
            if store.needs_new_session() {
                store.rollback().await?;
                return Ok(SqlStep::Worked(BatchSummary::default()));
            }
            let summary = self.retry_letters(store, page, now).await;
            match &summary {
                Ok(it) if it.applied + it.stale.count() + it.unlisted > 0 => {
                    self.scheduler.count_step()
                }
                _ => self.scheduler.end_turn(),
            }
            return summary.map(SqlStep::Worked);
        }
        self.scheduler.begin_turn();
        if self.queue.is_empty() {
            store.rollback().await?;
            return Ok(SqlStep::Idle);
        }
        let count = self.transaction_size(urgent);
        // The queue leaves `self`, so that its records can be borrowed while `self` changes.
        let mut queue = mem::take(&mut self.queue);
        let step = self
            .apply_records(store, &mut queue, count, tries_letters, now)
            .await;
        self.queue = queue;
        step
    }

    /// Returns how many records the next transaction takes. `urgent` leading records must be stored without a call.
    fn transaction_size(&self, urgent: usize) -> usize {
        let mut size = match self.mode {
            _ if urgent > 0 => urgent,
            Mode::Batch | Mode::Searching => self.sizes.records_per_call(),
            _ => MOST_CALLS,
        };
        if let Mode::Prefix { count, .. } = self.mode {
            size = size.min(count);
        }
        size.min(self.settings.batch_rows).min(self.queue.len())
    }

    /// Claims the first `count` records, calls the function, and ends the transaction.
    async fn apply_records<S: FunctionStore>(
        &mut self,
        store: &mut S,
        queue: &mut VecDeque<ConsumerRecord>,
        count: usize,
        has_begun: bool,
        now: impl Fn() -> Instant,
    ) -> Result<SqlStep, S::Error> {
        let records: Vec<_> = queue.iter().take(count).collect();
        // `facts` decides for each record whether it is skipped, becomes a dead letter, or needs a call.
        let facts = if has_begun {
            Some(store.claim(&records).await?)
        } else {
            store.begin_and_claim(&self.ownership, &records).await?
        };
        let Some(mut facts) = facts else {
            return Ok(SqlStep::Fenced);
        };
        facts.versions = VersionGuard::read(store, &records, self.settings.version_gaps).await?;
        let attempt = match self.mode {
            Mode::Batch => self.call_batch(store, &records, facts, now).await?,
            Mode::Searching => self.search(store, &records, facts, now).await?,
            Mode::OneByOne { last } | Mode::Prefix { last, .. } | Mode::Probing { last, .. } => {
                self.call_each(store, &records, facts, last, now).await?
            }
        };
        match attempt {
            Attempt::Settled(batch, count) => {
                let position = records[count - 1].offset + 1;
                let summary = self.commit(store, position, batch).await?;
                queue.drain(..count);
                // A process may have a thousand queues, of which few are long at a time.
                if queue.is_empty() {
                    queue.shrink_to(16);
                }
                Ok(SqlStep::Worked(summary))
            }
            Attempt::Retry(mode) => {
                store.rollback().await?;
                self.mode = mode;
                Ok(SqlStep::Worked(BatchSummary::default()))
            }
            Attempt::RetryLater(mode, fault) => {
                store.rollback().await?;
                self.mode = mode;
                // Each call of `longest` doubles the bound, until a commit resets it.
                let pause = self.random.up_to(self.backoff.longest());
                Ok(SqlStep::Wait(pause, fault))
            }
        }
    }

    /// Passes all records that need the function to one call, and settles the others without it.
    async fn call_batch<'a, S: FunctionStore>(
        &mut self,
        store: &mut S,
        records: &[&'a ConsumerRecord],
        mut facts: InboxFacts,
        now: impl Fn() -> Instant,
    ) -> Result<Attempt<'a>, S::Error> {
        let mut batch = SettledBatch::default();
        let mut called = Vec::new();
        for &record in records {
            match facts.decide(record) {
                RecordAction::Call => {
                    // The record counts as applied before the call, so that the next ones are judged against its
                    // version. If the call fails, the whole batch is decided again.
                    facts.versions.raise(record);
                    batch.apply(record);
                    called.push(record);
                }
                action => batch.settle(action, record, &mut facts),
            }
        }
        let rows = called.len();
        if rows > 0 {
            let call = self.health.begin_call();
            let began = now();
            let result = store.call_or_abort(&called).await?;
            self.sizes
                .adapt_to_record_call(rows, &result, now() - began, store.event_times());
            if result != CallResult::Applied {
                let last = records[records.len() - 1].offset;
                let halves = store.halves_batches() && !result.is_transient();
                return Ok(Attempt::Retry(if halves {
                    Mode::Searching
                } else {
                    Mode::OneByOne { last }
                }));
            }
            self.health.record_batch_answer(call, rows);
            batch.recount(&called, store.skipped());
        }
        Ok(Attempt::Settled(batch, records.len()))
    }

    /// Calls the table for runs of records, which shrink until a failing one is alone. An event of a key that has failed
    /// before is alone at once.
    async fn search<'a, S: FunctionStore>(
        &mut self,
        store: &mut S,
        records: &[&'a ConsumerRecord],
        mut facts: InboxFacts,
        now: impl Fn() -> Instant,
    ) -> Result<Attempt<'a>, S::Error> {
        let mut batch = SettledBatch::default();
        let mut search = Search::new(records.len());
        // Other partitions may wait for this transaction's locks.
        let deadline = now() + self.settings.transaction / 10;
        let (mut at, mut successful_calls) = (0, 0);
        while at < records.len() && successful_calls < MOST_CALLS && (at == 0 || now() < deadline) {
            let first = records[at];
            let action = facts.decide(first);
            if action != RecordAction::Call {
                batch.settle(action, first, &mut facts);
                at += 1;
                continue;
            }
            let joins = |it: &&&ConsumerRecord| {
                !facts.has_failed(it) && facts.decide(it) == RecordAction::Call
            };
            let count = records[at..]
                .iter()
                .take(search.most())
                .take_while(joins)
                .count();
            let run = &records[at..at + count.max(1)];
            let call = self.health.begin_call();
            match store.call(run).await? {
                CallResult::Transient(_) => {
                    let last = run[run.len() - 1].offset;
                    return Ok(Attempt::Retry(Mode::OneByOne { last }));
                }
                CallResult::Permanent(_) if run.len() > 1 => search.record_failure(at, run.len()),
                CallResult::Permanent(fault) => {
                    self.health.record_answer(call);
                    if !facts.has_failed(first) {
                        search.record_failure(at, 1);
                    }
                    let failed_retries = 0;
                    let delay = self.settings.retry_delay(failed_retries, &mut self.random);
                    batch.fail(first, fault, delay, &mut facts);
                    at += 1;
                }
                CallResult::Applied => {
                    self.health.record_batch_answer(call, run.len());
                    run.iter().for_each(|it| batch.apply(it));
                    batch.recount(run, store.skipped());
                    successful_calls += 1;
                    at += run.len();
                    search.record_success(at);
                }
            }
        }
        batch.leave(&records[at..], &facts);
        Ok(Attempt::Settled(batch, at))
    }

    /// Calls the function for each record, until one fails transiently and is not blamed.
    async fn call_each<'a, S: FunctionStore>(
        &mut self,
        store: &mut S,
        records: &[&'a ConsumerRecord],
        mut facts: InboxFacts,
        last: i64,
        now: impl Fn() -> Instant,
    ) -> Result<Attempt<'a>, S::Error> {
        let mut batch = SettledBatch::default();
        let began = now();
        for (count, &record) in records.iter().enumerate() {
            if count > 0 && now() - began > self.settings.transaction {
                return Ok(Attempt::Retry(Mode::Prefix { last, count }));
            }
            let action = facts.decide(record);
            if action != RecordAction::Call {
                batch.settle(action, record, &mut facts);
                continue;
            }
            let fault = match self.call_one(store, record).await? {
                CallResult::Applied => {
                    facts.versions.raise(record);
                    batch.apply(record);
                    batch.recount(&[record], store.skipped());
                    continue;
                }
                CallResult::Permanent(fault) => fault,
                CallResult::Transient(fault) => match self.count_failure(record, &fault, now()) {
                    history if history.is_blamed() => fault,
                    // The records before this one commit first, which makes it the head.
                    _ if count > 0 => return Ok(Attempt::Retry(Mode::Prefix { last, count })),
                    // After three tries, an answer for another record can get it blamed.
                    history if history.has_minimum_tries() => {
                        let others = &records[1..];
                        return self.probe(store, others, facts, last, fault, now).await;
                    }
                    _ => return Ok(Attempt::RetryLater(Mode::OneByOne { last }, fault)),
                },
            };
            let failed_retries = 0;
            let delay = self.settings.retry_delay(failed_retries, &mut self.random);
            batch.fail(record, fault, delay, &mut facts);
        }
        Ok(Attempt::Settled(batch, records.len()))
    }

    /// Finds out whether the function works for the records behind a head that has failed with `fault`.
    async fn probe<'a, S: FunctionStore>(
        &mut self,
        store: &mut S,
        others: &[&'a ConsumerRecord],
        mut facts: InboxFacts,
        last: i64,
        fault: Fault,
        now: impl Fn() -> Instant,
    ) -> Result<Attempt<'a>, S::Error> {
        // The time starts again, because a head that timed out has used it up.
        let began = now();
        for record in others {
            if matches!(self.mode, Mode::Probing { from, .. } if record.offset < from) {
                continue;
            }
            if now() - began > self.settings.transaction {
                let from = record.offset;
                return Ok(Attempt::RetryLater(Mode::Probing { last, from }, fault));
            }
            let action = facts.decide(record);
            if action != RecordAction::Call {
                // Nothing is stored, but the record may hold its key against later probes.
                SettledBatch::default().settle(action, record, &mut facts);
            } else if !self.call_one(store, record).await?.is_transient() {
                // The head gets its last try alone, so that it commits however long that takes.
                return Ok(Attempt::Retry(Mode::Prefix { last, count: 1 }));
            }
        }
        Ok(Attempt::RetryLater(Mode::OneByOne { last }, fault))
    }

    async fn call_one<S: FunctionStore>(
        &mut self,
        store: &mut S,
        record: &ConsumerRecord,
    ) -> Result<CallResult, S::Error> {
        let call = self.health.begin_call();
        let result = store.call(&[record]).await?;
        if !result.is_transient() {
            self.health.record_answer(call);
        }
        Ok(result)
    }

    /// Counts a record's transient failure, and returns its new history, which says whether it is blamed now.
    fn count_failure(
        &mut self,
        of: &ConsumerRecord,
        fault: &Fault,
        now: Instant,
    ) -> FailureHistory {
        let before = self.failures.get(&of.offset);
        let limit = self.settings.retry_limit;
        let history = self
            .health
            .record_function_failure(before, fault, now, limit);
        self.failures.insert(of.offset, history);
        history
    }

    /// Commits the batch with the new position, and chooses the next mode.
    async fn commit<S: FunctionStore>(
        &mut self,
        store: &mut S,
        position: i64,
        mut batch: SettledBatch<'_>,
    ) -> Result<BatchSummary, S::Error> {
        // Some skipped records were claimed with the rest, but stay out of the inbox: a publisher's receipts and
        // its copies of dead letters, which are no events, and repeats of a dead letter's event that is older than
        // the inbox.
        if !batch.unclaimed().is_empty() {
            store.unclaim(batch.unclaimed()).await?;
        }
        let gaps = self.settings.version_gaps;
        batch.store_versions(store, gaps).await?;
        let advanced = self.ownership.at(position);
        let token = store.commit(&advanced, batch.dead_letters()).await?;
        self.ownership = Ownership { token, ..advanced };
        // Failures that ended without blame show a flaky function, so later events get more tries.
        for (_, history) in self.failures.extract_if(|offset, _| *offset < position) {
            if !history.is_blamed() {
                self.health.record_recovery(&history);
            }
        }
        self.backoff.reset();
        let summary = batch.into_summary();
        // The search goes on until a dead letter explains the failed batch, or all its records are settled.
        self.mode = match self.mode {
            Mode::OneByOne { last } | Mode::Prefix { last, .. } | Mode::Probing { last, .. }
                if summary.failed.is_empty() && position <= last =>
            {
                Mode::OneByOne { last }
            }
            Mode::Searching if !summary.failed.is_empty() => Mode::Searching,
            _ => Mode::Batch,
        };
        Ok(summary)
    }

    /// Locks the dead letters that are due, and those that they hold. Returns `None` if none may run now.
    async fn lock_letters<S: FunctionStore>(
        &mut self,
        store: &mut S,
        now: Instant,
    ) -> Result<Option<DeadLetterPage>, S::Error> {
        let most = self.sizes.letters_per_transaction();
        // An event that waits for a missing version lets queued records with a lower version go first.
        // Otherwise they would become dead letters with code `version_late`.
        let must_wait =
            |it: &DueDeadLetter| it.is_gap && self.queue.iter().any(|record| it.yields_to(record));
        let demand = LetterDemand {
            most,
            in_flight: &[],
            must_wait,
        };
        let heads = self
            .scheduler
            .lock_next(store, demand, &self.health, now)
            .await?;
        if heads.is_empty() {
            return Ok(None);
        }
        // `heads` has the first dead letter of each key. The page also locks those that come next in these keys.
        let page = DeadLetterPage::read(store, heads, most, self.settings.version_gaps, must_wait);
        page.await.map(Some)
    }

    /// Calls the function for the locked dead letters, and commits. Calls shrink until a failing one is alone.
    async fn retry_letters<S: FunctionStore>(
        &mut self,
        store: &mut S,
        mut page: DeadLetterPage,
        now: impl Fn() -> Instant,
    ) -> Result<BatchSummary, S::Error> {
        // Records, operators and a shutdown all wait for this transaction.
        let deadline = now() + self.settings.transaction / 10;
        // The page is a queue. `next_call` returns the records at its front, and they stay there until `apply`,
        // `end_first` or `skip_first` removes them. `first` is the dead letter at the very front.
        //
        // Before that, `next_call` removes the leading dead letters that need no call. An invalid one becomes
        // `dead`. One behind a missing version waits for it. One below the applied version is resolved as stale, or
        // becomes `dead` if `version_gaps` is `hold`.
        while page.successful_calls() < MOST_CALLS
            && let Some((first, records)) = page.next_call(self.sizes.letters_per_call())
        {
            let rows = records.len();
            let call = self.health.begin_call();
            let began = now();
            let result = store.call(&records).await?;
            // If a call for several fails, they all stay on the page, and this makes the next call smaller.
            self.sizes
                .adapt_to_letter_call(rows, &result, now() - began, store.event_times());
            // The locks of this transaction may be the cause of a deadlock.
            let must_commit = result.error_code() == Some(DEADLOCK);
            if result == CallResult::Applied {
                self.health.record_batch_answer(call, rows);
                page.apply(rows, store.skipped());
            } else if rows == 1 {
                // After at least three failures in a row over at least three seconds, the scheduler switches
                // between oldest first and newest first. Dead letters of one cause tend to be adjacent, and their
                // slow failures would delay all others.
                self.scheduler.record_failed_call(began, now());
                // With or without an outcome, the later dead letters of its key leave the page and stay held.
                match self.judge_letter(first, call, result, now()) {
                    Some(outcome) => page.end_first(outcome),
                    None => page.skip_first(),
                }
            }
            if must_commit || now() > deadline {
                break;
            }
        }
        // The page is finished once it is empty, even if some were skipped. The next transaction may then lock
        // twice as many, up to `batch_rows`. Otherwise some were locked in vain, so the number halves, down to
        // `MOST_CALLS`.
        self.sizes.adapt_to_letter_transaction(page.is_finished());
        let (outcomes, summary) = page.commit(store, &mut self.ownership).await?;
        for (id, outcome) in outcomes {
            if outcome == RetryOutcome::Resolved {
                // If it had failed transiently, that was an outage, and the other dead letters' failures no longer
                // count.
                self.scheduler.record_success(id, &mut self.health);
            }
            outcome.log(&self.settings.consumer, id);
            self.scheduler.remove(id);
        }
        Ok(summary)
    }

    /// Returns the outcome of a dead letter's failed call. `None`: it is not blamed, and stays due.
    fn judge_letter(
        &mut self,
        letter: &DueDeadLetter,
        call: CallNumber,
        result: CallResult,
        now: Instant,
    ) -> Option<RetryOutcome> {
        let Self {
            scheduler,
            health,
            settings,
            ..
        } = self;
        if result.is_transient() {
            let history =
                scheduler.count_transient_failure(letter.id, health, now, settings.retry_limit);
            if !history.is_blamed() {
                scheduler.retry_later(letter.id, history, now);
                return None;
            }
        } else {
            health.record_answer(call);
        }
        let delay = settings.retry_delay(letter.attempts + 1, &mut self.random);
        // The call has failed, so it has a fault. Without a delay no retry is left, and the dead letter becomes
        // `dead`.
        Some(RetryOutcome::Failed(result.fault()?.clone(), delay))
    }
}
