//! The background task that marks published rows as sent. [`Marker`] has the steps of a round, and this file says when
//! each is taken.
//!
//! The tables share one connection, and take one step at a time. So a table that waits for a slot delays no other one.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use anyhow::{Context as _, bail};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_postgres::Client;
use tracing::debug;

use super::cleanup::{log_if_new, pace_of_writes};
use crate::{
    base::backoff::Backoff,
    config::Config,
    core::{record::mapping::Mapping, wal::position::Lsn},
    observe::snapshot::State,
    postgres::{
        client::{conninfo::ConnInfo, error::explain, settings},
        outbox::{
            cleanup::{Cleaner, CoverageSource, Limits, Pace, STATEMENT_TIMEOUT, slow_pause},
            reader::Reader,
            sent::{
                Batch, Marker, Outcome,
                left_out::{ORDER_FIX, lacks_coverage, obstacle},
            },
        },
        slot::tables::no_table,
    },
};

const APPLICATION: &str = "walpost:mark";

/// From the start of one round to the start of the next.
const ROUND: Duration = Duration::from_secs(5);

/// The next round also waits this many times as long as the read of the last one took, which is long without an index.
const REST_FACTOR: u32 = 20;

/// The most rows of a round, and of the rounds of all tables. A row takes about 25 bytes.
const ROUND_ROWS: usize = 100_000;
const ALL_ROWS: usize = 1_000_000;

/// A round halves at most this many refused batches. It takes about ten to single out one row.
const SPLITS: u32 = 200;

/// The time between two looks at the publisher's role, and at first between two looks at the slots.
const POLL: Duration = Duration::from_millis(250);

/// A wait for another publisher's slot is logged after this.
const LONG_WAIT: Duration = Duration::from_secs(60);

/// The pauses after failures.
const RETRY: Backoff = Backoff::new(ROUND, Duration::from_secs(60));

/// A server that stays silent so long beyond its own limit for a statement is gone.
const ANSWER_TIMEOUT: Duration = STATEMENT_TIMEOUT.saturating_mul(3);

pub(super) struct Marking {
    pub config: Arc<Config>,
    pub info: ConnInfo,
    /// Only those that have the two keys.
    pub mappings: Vec<Arc<Mapping>>,
    pub state: Arc<State>,
}

impl Marking {
    /// Runs until the task is aborted.
    pub async fn work(self) {
        let mut logged = None;
        let is_stopped = || pace_of_writes(&self.state, &self.config) == Pace::Stop;
        loop {
            while is_stopped() {
                sleep(POLL).await;
            }
            let stopped = async {
                while !is_stopped() {
                    sleep(POLL).await;
                }
            };
            // This closes the connection too, for which a server that shuts down may be waiting.
            tokio::select! {
                served = self.serve(&mut logged) => {
                    let trouble = served.err().map(|error| format!("cannot mark rows as sent: {error:#}"));
                    log_if_new("marking", trouble, &mut logged);
                    sleep(ROUND).await;
                }
                () = stopped => {}
            }
        }
    }

    /// Marks rows for as long as one connection lasts. All rounds end with it.
    async fn serve(&self, logged: &mut Option<String>) -> anyhow::Result<()> {
        let client = answered(self.connect()).await??;
        *logged = None;
        let mut tables = Vec::from_iter(self.mappings.iter().map(Table::new));
        while let Some(table) = tables.iter_mut().min_by_key(|table| table.next_step) {
            sleep_until(table.next_step).await;
            if client.is_closed() {
                break;
            }
            let began = Instant::now();
            answered(table.advance(self, &client)).await?;
            // As clean-up does, it leaves the server to others for at least half of the time.
            let pause = began.elapsed();
            sleep(pause).await;
            if pace_of_writes(&self.state, &self.config) == Pace::Slow {
                sleep(slow_pause(pause)).await;
            }
        }
        Ok(())
    }

    async fn connect(&self) -> anyhow::Result<Arc<Client>> {
        let client = Reader::connect(&self.info, APPLICATION).await?;
        let limits = settings::cleanup(self.config.cleanup.lock_timeout, STATEMENT_TIMEOUT);
        client.batch_execute(&limits).await.map_err(explain)?;
        Ok(client)
    }
}

async fn answered<T>(work: impl Future<Output = T>) -> anyhow::Result<T> {
    let answer = timeout(ANSWER_TIMEOUT, work).await;
    answer.ok().context("PostgreSQL does not answer")
}

/// The next step of a table's round.
enum Step {
    Read,
    Wait {
        lsn: Lsn,
        batches: Vec<Batch>,
        since: Instant,
    },
    Mark(Updates),
}

/// The updates of a round. A batch that is refused is tried again in halves, so that one row does not keep the others unsent.
struct Updates {
    lsn: Lsn,
    /// Halves join at the end, so the largest batches are marked before the splits are used up.
    batches: VecDeque<Batch>,
    splits_left: u32,
    /// The first batch that was given up, and why.
    refused: Option<(Batch, anyhow::Error)>,
}

impl Updates {
    fn refuse(&mut self, batch: Batch, why: anyhow::Error) {
        if let Some(halves) = batch.halves().filter(|_| self.splits_left > 0) {
            self.splits_left -= 1;
            self.batches.extend(halves);
        } else if self
            .refused
            .as_ref()
            .is_none_or(|(first, _)| batch.rank() < first.rank())
        {
            self.refused = Some((batch, why));
        }
    }
}

struct Table<'a> {
    mapping: &'a Arc<Mapping>,
    /// `None`: the next step describes the table, which may have changed.
    reader: Option<Reader>,
    step: Step,
    next_step: Instant,
    next_round: Instant,
    retry: Backoff,
    logged: Option<String>,
}

impl<'a> Table<'a> {
    fn new(mapping: &'a Arc<Mapping>) -> Self {
        Table {
            mapping,
            reader: None,
            step: Step::Read,
            next_step: Instant::now(),
            next_round: Instant::now(),
            retry: RETRY,
            logged: None,
        }
    }

    /// Takes the next step. A failure ends the round.
    async fn advance(&mut self, task: &Marking, client: &Arc<Client>) {
        if let Err(error) = self.try_advance(task, client).await {
            // The publisher reports a server that is gone.
            if !client.is_closed() {
                log_if_new("marking", Some(format!("{error:#}")), &mut self.logged);
                self.next_step = Instant::now() + self.retry.longest();
            }
        }
    }

    async fn try_advance(&mut self, task: &Marking, client: &Arc<Client>) -> anyhow::Result<()> {
        let step = std::mem::replace(&mut self.step, Step::Read);
        let reader = match self.reader.take() {
            Some(reader) => reader,
            None => {
                let reader = Reader::describe_on(client.clone(), &task.info, self.mapping).await?;
                reader.check(&task.info.user).await?;
                reader.giving_up(true)
            }
        };
        let marker = Marker::of(&reader).ok_or_else(|| no_table(&self.mapping.table))?;
        self.next_step = Instant::now();
        self.step = match step {
            Step::Read => self.read(task, client, marker).await?,
            Step::Wait {
                lsn,
                batches,
                since,
            } => {
                let behind = marker.slots_behind(lsn).await?;
                if behind.is_empty() {
                    Step::Mark(Updates {
                        lsn,
                        batches: batches.into(),
                        splits_left: SPLITS,
                        refused: None,
                    })
                } else {
                    self.wait(task, &behind, since.elapsed());
                    Step::Wait {
                        lsn,
                        batches,
                        since,
                    }
                }
            }
            Step::Mark(updates) => self.mark(marker, updates).await?,
        };
        self.reader = Some(reader);
        Ok(())
    }

    async fn read(
        &mut self,
        task: &Marking,
        client: &Arc<Client>,
        marker: Marker<'_>,
    ) -> anyhow::Result<Step> {
        let most_rows = ROUND_ROWS.min(ALL_ROWS.div_ceil(task.mappings.len()));
        let began = Instant::now();
        if lacks_coverage(&marker).await?
            && let Err(error) = self.record_coverage(task, client).await
        {
            // The rows of the other partitions can be marked without it.
            debug!(
                "the coverage of {} is not recorded yet: {error:#}",
                self.mapping.table
            );
        }
        let round = marker.read(most_rows, task.config.cleanup.batch_rows);
        let round = round.await?;
        let rested = Instant::now() + began.elapsed() * REST_FACTOR;
        self.next_round = rested.max(began + ROUND);
        Ok(match round {
            Some(round) => Step::Wait {
                lsn: round.lsn,
                batches: round.batches,
                since: began,
            },
            None => match obstacle(&marker).await? {
                Some(obstacle) => bail!("{obstacle}; {ORDER_FIX}"),
                None => self.end_round(),
            },
        })
    }

    async fn record_coverage(&self, task: &Marking, client: &Arc<Client>) -> anyhow::Result<()> {
        let reader = Reader::describe_on(client.clone(), &task.info, self.mapping).await?;
        let limits = Limits {
            keep: Duration::ZERO,
            batch_rows: 1,
            lock_timeout: task.config.cleanup.lock_timeout,
            minds_updates: false,
        };
        let cleaner = Cleaner::new(reader.giving_up(true), None, limits).await?;
        cleaner.record_coverage(CoverageSource::Rows).await
    }

    /// Updates the next batch, or ends the round.
    async fn mark(&mut self, marker: Marker<'_>, mut updates: Updates) -> anyhow::Result<Step> {
        if let Some(batch) = updates.batches.pop_front() {
            match marker.mark(updates.lsn, &batch).await? {
                Outcome::Marked(rows) => {
                    debug!(rows, "marked rows of {} as sent", self.mapping.table)
                }
                Outcome::Refused(why) => updates.refuse(batch, why),
            }
            return Ok(Step::Mark(updates));
        }
        let Some((batch, why)) = updates.refused else {
            return Ok(self.end_round());
        };
        if let Some(rows) = marker.name(&batch).await? {
            let trouble = format!("{rows} stays unsent: {why:#}");
            log_if_new("marking", Some(trouble), &mut self.logged);
        }
        self.next_step = self.next_round;
        // Each refusal is also an error in the server's log.
        if updates.splits_left == 0 {
            self.next_step = self.next_round.max(Instant::now() + self.retry.longest());
        }
        Ok(Step::Read)
    }

    /// Schedules the next look at the slots. They are looked at less often the longer they stay `behind`.
    fn wait(&mut self, task: &Marking, behind: &[String], waited: Duration) {
        self.next_step = Instant::now() + (waited / 4).clamp(POLL, ROUND);
        // The publisher reports the state of its own slot.
        let mut others = behind.iter().filter(|it| **it != task.config.postgres.slot);
        if let Some(slot) = others.next().filter(|_| waited >= LONG_WAIT) {
            let trouble = format!(
                "rows of {} stay unsent until slot {slot} has passed them; run its publisher, or uninstall it with its configuration",
                self.mapping.table
            );
            log_if_new("marking", Some(trouble), &mut self.logged);
        }
    }

    fn end_round(&mut self) -> Step {
        self.next_step = self.next_round;
        self.retry.reset();
        self.logged = None;
        Step::Read
    }
}
