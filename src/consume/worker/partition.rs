//! The task that owns one partition.
//!
//! 1. **Take over**: store a new fencing token, and read the position from the database.
//! 2. **Read**: ask the source's driver for the records from there on.
//! 3. **Apply**: pass records to the applier, and lend it a connection for each step.
//! 4. **Release**, on a stop: wait for the requests in flight, and commit their results.
//!
//! A step that finds another token goes back to 1. That also covers a commit whose result was lost with
//! its connection: if it succeeded, the token has changed. So a failed step is simply repeated.
//!
//! `until` and `unless_stopped` return `None` if the stop ends their wait. The second leaves the database a
//! moment to answer first. `input.during(work)` awaits `work`, and reads further records meanwhile.

use std::{
    ops::ControlFlow,
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::{
    sync::{mpsc::UnboundedSender, oneshot},
    time::sleep,
};
use tokio_postgres::error::SqlState;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::{
    WorkerEvent, WorkerReport, added_partition::wait_if_added, read_ahead::ReadAhead,
    reader::PartitionReader, runtime::ConsumerRuntime,
};
use crate::{
    base::{
        backoff::Backoff,
        error::{Failure, Stop},
    },
    consume::{
        consumer::Target,
        core::{BatchSummary, Ownership, PartitionStore as _},
        handler::executor::{PartitionExecutor, StepResult},
        status::Component,
        store::{
            client::{StoreError, unless_stopped},
            poll::PollResults,
            pool::PooledConnection,
        },
    },
    os::{
        retry::{Attempted, Retried, keep_trying},
        shutdown::{Vital, until},
    },
    postgres::client::error::sqlstates,
};

/// How often an idle worker looks at its source. That needs no statement.
const IDLE_TICK: Duration = Duration::from_secs(2);

/// How often it takes a step while records wait for a response or a retry.
const BUSY_POLL: Duration = Duration::from_millis(100);

pub struct PartitionWorker<R> {
    pub partition: i32,
    pub reader: R,
    pub runtime: Arc<ConsumerRuntime>,
    pub reports: UnboundedSender<WorkerReport>,
    /// Asks it to finish the open transaction, and to release the partition.
    pub stop: CancellationToken,
}

/// One attempt lasts from a take-over until the worker is fenced or stopped. `keep_trying` begins the next
/// at once after `Continue`, and with a pause after a transient error. `Break`, a fatal error or the stop
/// ends it.
impl<R: PartitionReader> Retried for &PartitionWorker<R> {
    async fn attempt(&mut self, backoff: &mut Backoff) -> Attempted {
        let Some(ownership) = unless_stopped(&self.stop, self.take_over()).await else {
            return Ok(ControlFlow::Break(()));
        };
        let ownership = ownership?;
        self.start_reading(ownership.position).await;
        let applied = self.apply(ownership, backoff).await;
        if R::IS_PAUSABLE && !self.stop.is_cancelled() {
            // No one reads the source until the next take-over resumes it, so it must not fetch.
            self.reader.set_paused(true)?;
            // Reading frees what it has fetched.
            while self.reader.try_next().is_some() {}
        }
        applied?;
        Ok(ControlFlow::Continue(()))
    }

    /// Records the error for `/ready`. Returns whether it is new, in which case `keep_trying` warns.
    fn failed(&mut self, error: &str) -> bool {
        let database = Component::Database(self.partition);
        self.runtime.status.record_failure(database, error.into())
    }
}

impl<R: PartitionReader> PartitionWorker<R> {
    pub async fn run(self) {
        // If this task panics, the process ends.
        let _vital = Vital;
        let budget = &self.runtime.process.read_budget;
        let _counted = budget.count_partition(&self.runtime.consumer.configured_name);
        let backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
        if let Err(stop) = keep_trying(&mut &self, backoff, &self.stop).await {
            let _ = self.reports.send(WorkerReport::Fatal(stop));
        }
    }

    async fn take_over(&self) -> Result<Ownership, Failure> {
        Ok(self
            .runtime
            .pool
            .borrow()
            .await?
            .take_over(self.partition)
            .await?)
    }

    /// Waits until the source delivers from `position` on, or until the stop.
    async fn start_reading(&self, position: i64) {
        let partition = self.partition;
        let unsettled_end = None;
        self.runtime
            .set_position(partition, position, unsettled_end);
        info!(partition, position, "partition taken over");
        // Partitions start a few milliseconds apart, so that they do not all fetch a batch at once.
        until(&self.stop, self.runtime.process.read_budget.wait_to_start()).await;
        let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));
        while !self.stop.is_cancelled() {
            let (started, confirmation) = oneshot::channel();
            self.send(WorkerEvent::TakenOver {
                partition,
                position,
                started,
            });
            // The driver drops `started` if the source cannot deliver yet.
            if until(&self.stop, confirmation).await == Some(Ok(())) {
                return;
            }
            until(&self.stop, sleep(backoff.pause())).await;
        }
    }

    /// Applies records until the worker is fenced or stopped.
    async fn apply(&self, ownership: Ownership, backoff: &mut Backoff) -> Result<(), Failure> {
        let partition = self.partition;
        let runtime = &*self.runtime;
        let mut input = ReadAhead::new(ownership, &self.reader, runtime);
        // The executor owns the applier, and makes its calls of the handler.
        let mut executor = runtime.handler.executor(&runtime.consumer, ownership);
        // A partition that was added to the topic takes keys from the older ones, so its first record waits
        // for their backlog. That does not apply if `--accept-gap` has put the position at 0.
        let mut may_be_added =
            partition > 0 && ownership.position == 0 && ownership.gaps_accepted == 0;
        let mut polls = runtime.poll.subscribe();
        let mut needs_step = true;
        while !self.stop.is_cancelled() {
            let applier = executor.applier();
            // This passes the records that have arrived to the applier, where `waiting` counts them until they settle.
            input.fill(applier, &self.stop).await?;
            // Kafka no longer has the next record: an offset gap.
            if input.missing_offset().is_some() || input.has_new_topic() {
                break;
            }
            runtime.set_position(partition, applier.position(), input.unsettled_end());
            if may_be_added && applier.waiting() > 0 {
                let wait = wait_if_added(partition, &self.reader, &runtime.pool, &runtime.consumer);
                input.during(until(&self.stop, wait)).await.transpose()?;
                may_be_added = false;
                continue;
            }
            if !needs_step && applier.waiting() == 0 {
                needs_step = self
                    .wait_for_work(&mut executor, &mut input, &mut polls)
                    .await?;
                continue;
            }
            needs_step = true;
            let began = Instant::now();
            let Some(borrowed) = input.during(until(&self.stop, runtime.pool.borrow())).await
            else {
                break;
            };
            // With many partitions that wait takes seconds. Records that came meanwhile join this transaction.
            if !may_be_added {
                input.top_up(applier);
                runtime.set_position(partition, applier.position(), input.unsettled_end());
            }
            let step = self.step(borrowed, &mut executor, backoff);
            match input.during(step).await? {
                None => {}
                Some(StepResult::Worked(summary)) => {
                    self.reader.acknowledge(executor.applier().position());
                    // The pause keeps a function's rate limit. Without one it ends at once.
                    let pause = runtime.handler.pause_after(summary.applied, began);
                    self.report_settled(summary);
                    input.during(until(&self.stop, pause)).await;
                }
                Some(StepResult::Failing(pause, why)) => {
                    let why = format!("{} fails: {why}", runtime.handler);
                    runtime.status.warn_once(Component::Handler(partition), why);
                    input.during(until(&self.stop, sleep(pause))).await;
                }
                Some(StepResult::Idle) => {
                    needs_step = self
                        .wait_for_work(&mut executor, &mut input, &mut polls)
                        .await?;
                }
                Some(StepResult::Fenced) => {
                    warn!(
                        partition,
                        "the partition was taken over by another process, a transaction was interrupted, \
                         or the database was put back: reading again from its position"
                    );
                    // Wait for the HTTP requests in flight. The next take-over sends their events again, and a key
                    // must not have two requests at once.
                    input.during(executor.drain()).await;
                    return Ok(());
                }
            }
        }
        if let Some(offset) = input.missing_offset() {
            // `skip_empty_offsets` may have moved the position further, and the store ignores an offset before it.
            let offset = offset.max(executor.applier().position());
            self.store_gap(&ownership, offset, backoff).await?;
        }
        // A new topic needs no record in the database, because its id shows the gap.
        if input.missing_offset().is_some() || input.has_new_topic() {
            // The driver reports what is missing, and ends the process.
            self.send(WorkerEvent::Gap);
            self.stop.cancelled().await;
        }
        input.during(self.release(executor)).await
    }

    /// Runs one step on a pooled connection. `None`: the database failed.
    async fn step(
        &self,
        borrowed: Result<PooledConnection<'_>, Failure>,
        executor: &mut PartitionExecutor,
        backoff: &mut Backoff,
    ) -> Result<Option<StepResult>, Stop> {
        let partition = self.partition;
        let result = match borrowed {
            Ok(mut connection) => {
                // The stop may then abandon a poll for due dead letters that gets no answer.
                connection.set_stop(&self.stop);
                executor.step(&mut connection).await
            }
            Err(Failure::Transient(error)) => Err(StoreError(error)),
            Err(Failure::Fatal(stop)) => return Err(stop),
        };
        match &result {
            Ok(_) => {
                backoff.reset();
                let status = &self.runtime.status;
                status.clear_failure(Component::Database(partition));
                status.clear_failure(Component::RowLock(partition));
            }
            Err(StoreError(error)) if self.stop.is_cancelled() => warn!(partition, "{error:#}"),
            Err(StoreError(error)) => {
                self.report_database_error(error);
                until(&self.stop, sleep(backoff.pause())).await;
            }
        }
        Ok(result.ok())
    }

    /// Waits for a record, a response, the poll, a tick or the stop. Returns whether a step must follow even if no
    /// record has come.
    async fn wait_for_work(
        &self,
        executor: &mut PartitionExecutor,
        input: &mut ReadAhead<'_, R>,
        polls: &mut PollResults,
    ) -> Result<bool, Failure> {
        // An HTTP applier is also idle while an event waits for its retry. Its failure then stays recorded.
        if !executor.is_failing() {
            let status = &self.runtime.status;
            status.clear_failure(Component::Handler(self.partition));
        }
        let is_empty = executor.applier().waiting() == 0;
        let ownership = *executor.applier().ownership();
        let is_woken = tokio::select! {
            () = self.stop.cancelled() => return Ok(false),
            () = executor.wait_for_response() => return Ok(true),
            () = input.wait_for_news() => return Ok(false),
            () = polls.wait_for_wake(ownership) => true,
            () = sleep(if is_empty { IDLE_TICK } else { BUSY_POLL }) => false,
        };
        // The source has returned all records before `to`, and all are settled.
        if is_empty
            && let Some(to) = input.read_position()
            && to > ownership.position
        {
            let skip = self.skip_empty_offsets(executor.applier().ownership(), to);
            input
                .during(unless_stopped(&self.stop, skip))
                .await
                .transpose()?;
            return Ok(true);
        }
        Ok(is_woken || executor.is_retrying())
    }

    /// Moves the position past offsets without a record, which would otherwise count as lag.
    async fn skip_empty_offsets(&self, ownership: &mut Ownership, to: i64) -> Result<(), Failure> {
        let mut connection = self.runtime.pool.borrow().await?;
        // If the worker is fenced, its next step shows that.
        if let Err(StoreError(error)) = ownership.advance_to(&mut *connection, to).await {
            self.report_database_error(&error);
        }
        Ok(())
    }

    /// Stores that Kafka no longer has `offset`. It retries even after a stop: once a truncated log has
    /// grown again, nothing else shows that events are missing.
    async fn store_gap(
        &self,
        ownership: &Ownership,
        offset: i64,
        backoff: &mut Backoff,
    ) -> Result<(), Failure> {
        loop {
            let store = async {
                let connection = self.runtime.pool.borrow().await?;
                Ok(connection.mark_out_of_range(ownership, offset).await?)
            };
            match store.await {
                Err(Failure::Transient(error)) => self.report_database_error(&error),
                stored => return stored,
            }
            sleep(backoff.pause()).await;
        }
    }

    /// Waits for the HTTP requests in flight, and commits their results. `drain` returns whether any result
    /// is still uncommitted.
    async fn release(&self, mut executor: PartitionExecutor) -> Result<(), Failure> {
        while executor.drain().await {
            let mut connection = self.runtime.pool.borrow().await?;
            match executor.step(&mut connection).await {
                Err(StoreError(error)) => return Err(Failure::Transient(error)),
                Ok(StepResult::Fenced) => break,
                Ok(StepResult::Worked(summary)) => summary.log_skipped(self.partition),
                Ok(StepResult::Idle | StepResult::Failing(..)) => {}
            }
            let position = executor.applier().position();
            self.reader.acknowledge(position);
            let unsettled_end = None;
            self.runtime
                .set_position(self.partition, position, unsettled_end);
        }
        Ok(())
    }

    fn send(&self, event: WorkerEvent) {
        let _ = self.reports.send(WorkerReport::Event(event));
    }

    fn report_settled(&self, summary: BatchSummary) {
        // A step may only have started requests. That settles nothing, and does not show that the handler works.
        if summary != BatchSummary::default() {
            let status = &self.runtime.status;
            status.clear_failure(Component::Handler(self.partition));
            status.count_settled(&summary);
            // Once this process has held an event, gap letters count towards `max_held_rows` too.
            self.runtime.guard.note_held(&summary);
            summary.log_skipped(self.partition);
            let _ = self.reports.send(WorkerReport::Settled(summary));
        }
    }

    fn report_database_error(&self, error: &anyhow::Error) {
        let status = &self.runtime.status;
        let is_table = matches!(self.runtime.consumer.target, Target::Table(_));
        let component = if is_table && sqlstates(error).contains(&SqlState::LOCK_NOT_AVAILABLE) {
            Component::RowLock(self.partition)
        } else {
            Component::Database(self.partition)
        };
        status.warn_once(component, format!("{error:#}"));
    }
}
