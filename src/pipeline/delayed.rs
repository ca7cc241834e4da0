//! The background task that moves delayed events into their outboxes.
//!
//! It keeps nothing that matters: each round asks the tables what is due. Any active publisher moves
//! the rows of all shards and groups, so no row waits for one that is absent.

use std::{sync::Arc, time::Duration};

use anyhow::anyhow;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{debug, info, warn};

use crate::{
    base::growing_timeout::GrowingTimeout,
    config::Delayed,
    observe::{
        delayed::DelayedStatus,
        snapshot::{Role, State},
    },
    postgres::{
        client::conninfo::ConnInfo,
        outbox::delayed::{
            Backlog,
            mover::{Attempt, Batch, Mover, SINGLE_ROWS, STATEMENT_TIMEOUT},
        },
    },
};

/// From the start of one round to the start of the next, unless due rows are left.
const ROUND: Duration = Duration::from_secs(1);

/// A table begins no further batch in a round after this, so that the others do not wait.
const TIME_SLICE: Duration = Duration::from_millis(250);

/// The least time between two logins.
const RECONNECT: Duration = Duration::from_secs(5);

/// A server that stays silent beyond its own limit for a statement is gone, unless the link is slow: a batch takes
/// several round trips.
const ANSWER_TIMEOUT: Duration = STATEMENT_TIMEOUT.saturating_add(Duration::from_secs(5));
const LONGEST_TIMEOUT: Duration = ANSWER_TIMEOUT.saturating_mul(4);

const BATCH_ROWS: u32 = 1000;

/// Runs until the task is aborted.
pub(super) async fn work(tables: Vec<Delayed>, info: ConnInfo, state: Arc<State>) {
    let is_publisher = || state.lock().role == Role::Publisher;
    loop {
        while !is_publisher() {
            sleep(TIME_SLICE).await;
        }
        let deposed = async {
            while is_publisher() {
                sleep(TIME_SLICE).await;
            }
        };
        // This closes the connection too, for which a server that shuts down may be waiting.
        tokio::select! {
            () = serve(&tables, &info, &state) => {}
            () = deposed => state.lock().delayed.clear(),
        }
    }
}

/// Moves rows until it is dropped, and connects again after a failure.
async fn serve(tables: &[Delayed], info: &ConnInfo, state: &State) {
    let mut tables: Vec<_> = tables.iter().map(Table::new).collect();
    let report = |tables: &[Table<'_>]| {
        state.lock().delayed = tables.iter().map(|table| table.status.clone()).collect();
    };
    report(&tables);
    let patience = GrowingTimeout::new(ANSWER_TIMEOUT, LONGEST_TIMEOUT);
    loop {
        let next_login = Instant::now() + RECONNECT;
        let served = async {
            let mover = answered(&patience, Mover::connect(info)).await??;
            while !mover.is_closed() {
                let next_round = Instant::now() + ROUND;
                let has_more = round(&mover, &mut tables, &patience).await?;
                report(&tables);
                if !has_more {
                    sleep_until(next_round).await;
                }
            }
            anyhow::Ok(())
        };
        if let Err(error) = served.await {
            let error = error.context("cannot move delayed events");
            tables.iter_mut().for_each(|table| table.on_unread(&error));
            report(&tables);
        }
        sleep_until(next_login).await;
    }
}

/// Moves rows of each table. Returns whether due rows are left, and fails if the server is silent.
async fn round(
    mover: &Mover,
    tables: &mut [Table<'_>],
    patience: &GrowingTimeout,
) -> anyhow::Result<bool> {
    // Sent together, so that many tables cost one round trip.
    let queries = tables.iter().map(|table| mover.backlog(table.delayed));
    let backlogs = answered(patience, join_all(queries)).await?;
    let mut has_more = false;
    for (table, backlog) in tables.iter_mut().zip(backlogs) {
        match backlog {
            Ok(backlog) => has_more |= table.move_rows(mover, backlog, patience).await?,
            Err(error) => table.on_unread(&error),
        }
    }
    Ok(has_more)
}

async fn answered<T>(
    patience: &GrowingTimeout,
    work: impl Future<Output = T>,
) -> anyhow::Result<T> {
    let limit = patience.get();
    let began = Instant::now();
    let answer = timeout(limit, work).await;
    patience.record(began.elapsed(), answer.is_ok());
    answer.map_err(|_| anyhow!("PostgreSQL did not answer within {} s", limit.as_secs()))
}

struct Table<'a> {
    delayed: &'a Delayed,
    status: DelayedStatus,
    /// When `status.overdue_seconds` was set.
    measured_at: Instant,
    /// The size of the next batch, for each [`Attempt`].
    limits: [u32; 2],
}

impl<'a> Table<'a> {
    fn new(delayed: &'a Delayed) -> Self {
        Table {
            delayed,
            status: DelayedStatus::of(delayed, Backlog::default()),
            measured_at: Instant::now(),
            limits: [BATCH_ROWS; 2],
        }
    }

    /// Moves the rows that are due, and then retries refused ones. Returns whether rows of the first
    /// kind are left, and fails if the server is silent.
    async fn move_rows(
        &mut self,
        mover: &Mover,
        backlog: Backlog,
        patience: &GrowingTimeout,
    ) -> anyhow::Result<bool> {
        self.on_read(backlog);
        let attempts = [
            (Attempt::First, backlog.overdue_seconds.is_some()),
            (Attempt::Retry, backlog.has_retries),
        ];
        let (end, mut has_more) = (Instant::now() + TIME_SLICE, false);
        for (attempt, mut has_rows) in attempts {
            while has_rows {
                // After a failure one row goes alone, which gets large ones through in time.
                let limit = std::mem::replace(&mut self.limits[attempt as usize], 1);
                let batch =
                    answered(patience, mover.move_batch(self.delayed, attempt, limit)).await?;
                if let Ok(batch) = batch {
                    self.limits[attempt as usize] = next_limit(limit, batch);
                }
                has_rows = match batch {
                    Ok(Batch::Moved(rows)) => {
                        debug!(rows, "moved delayed events of {}", self.delayed.table);
                        rows == limit
                    }
                    Ok(Batch::Tried(rows)) => rows > 0,
                    Err(error) => {
                        self.set_error(Some(&error));
                        return Ok(false);
                    }
                };
                if Instant::now() >= end {
                    break;
                }
            }
            has_more |= has_rows && attempt == Attempt::First;
        }
        self.set_error(None);
        Ok(has_more)
    }

    fn on_read(&mut self, backlog: Backlog) {
        if backlog.failed_rows > self.status.failed_rows {
            warn!(
                "the outbox has refused {} rows of {}, which are tried again each minute: their column `error` says why",
                backlog.failed_rows, self.delayed.table
            );
        }
        self.status = DelayedStatus {
            error: self.status.error.take(),
            ..DelayedStatus::of(self.delayed, backlog)
        };
        self.measured_at = Instant::now();
    }

    /// While the table cannot be read, any row may be due. So the time counts as overdue, and the
    /// alert fires.
    fn on_unread(&mut self, error: &anyhow::Error) {
        let now = Instant::now();
        self.status.overdue_seconds += (now - self.measured_at).as_secs_f64();
        self.measured_at = now;
        self.set_error(Some(error));
    }

    /// Logs an error once, however many rounds it lasts.
    fn set_error(&mut self, error: Option<&anyhow::Error>) {
        let error = error.map(|error| format!("{error:#}"));
        match &error {
            _ if error == self.status.error => {}
            Some(text) => warn!("{text}"),
            None => info!("the delayed events of {} move again", self.delayed.table),
        }
        self.status.error = error;
    }
}

/// Lets batches grow. They stay small near a refused row, because each refusal wastes its batch.
fn next_limit(limit: u32, batch: Batch) -> u32 {
    match batch {
        Batch::Moved(_) => BATCH_ROWS.min(limit * 4),
        Batch::Tried(_) => SINGLE_ROWS.min(limit * 4),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_row_anywhere_in_a_batch_is_found_in_few_transactions() {
        for position in 0..BATCH_ROWS {
            let (mut passed, mut limit, mut batches) = (0, BATCH_ROWS, 0);
            while passed <= position {
                let batch = if passed + limit <= position {
                    Batch::Moved(limit)
                } else {
                    Batch::Tried(limit.min(SINGLE_ROWS))
                };
                let (Batch::Moved(rows) | Batch::Tried(rows)) = batch;
                passed += rows;
                limit = next_limit(limit, batch);
                batches += 1;
            }
            assert!(batches <= 15, "{batches} for row {position}");
        }
    }
}
