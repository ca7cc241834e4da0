//! The rounds of one table: which step comes next, when, and what is reported of them.
//!
//! A round notes the rows of the due entries, waits for the slots to pass them, and marks them. A failure ends the round, and leaves
//! its entries due.
//!
//! That would allow only one round's rows for each lag of the slots. So while the queue is *long*, with more due entries than a round
//! takes, a round notes only rows that the slots have passed already. [`Cutoffs`] tells which these are.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use tokio::time::Instant;
use tokio_postgres::Client;
use tracing::debug;

use super::{
    Marking,
    cutoffs::Cutoffs,
    next_look, rested_after,
    strays::{Counted, StrayCount},
};
use crate::{
    base::backoff::Backoff,
    core::{record::mapping::Mapping, wal::position::Lsn},
    observe::marking::MarkingStatus,
    pipeline::cleanup::log_if_new,
    postgres::{
        outbox::{
            reader::Reader,
            sent::{
                Marker, is_lock_timeout,
                queue::{DueBatches, WaitingCommits},
                rows::{NotedRows, Outcome, RowGroup},
            },
        },
        slot::tables::no_table,
    },
};

/// From the start of one round to the start of the next, unless more entries are due.
pub(super) const ROUND: Duration = Duration::from_secs(5);

/// How often the index is looked for, and the batches of former columns are deleted.
const UPKEEP_EVERY: Duration = Duration::from_secs(60);

/// The most entries of a round, and of the rounds of all tables. A noted row takes about 40 bytes.
const ROUND_ENTRIES: usize = 100_000;
const ALL_ENTRIES: usize = 1_000_000;

/// A round halves at most this many refused groups. It takes about ten to single out one row.
const SPLITS: u32 = 200;

/// A wait for another publisher's slot, or for a lock, is reported after this.
const LONG_WAIT: Duration = Duration::from_secs(60);

/// The pause after a lock timeout. Marking waits only briefly for a lock, so it meets many that soon end.
const AFTER_LOCK: Duration = Duration::from_secs(1);

/// The pauses after other failures.
const RETRY: Backoff = Backoff::new(ROUND, Duration::from_secs(60));

/// A refusal is reported for this long. Its rows are tried again sooner, but most rounds in between lack them.
const REFUSAL_LASTS: Duration = Duration::from_secs(90);

enum Step {
    Begin,
    Wait {
        noted: NotedRows,
        since: Instant,
        round: Round,
    },
    Mark(Updates),
}

/// The batches whose rows a round marks.
struct Round {
    due: DueBatches,
    /// Many other entries were due when the round began, so it prunes only its own.
    is_part_of_queue: bool,
}

/// The updates of a round. A group that is refused is tried again in halves, so that one row does not keep the others unsent.
struct Updates {
    round: Round,
    lsn: Lsn,
    hashes: Vec<i64>,
    /// Halves join at the end, so the largest groups are marked before the splits are used up.
    groups: VecDeque<RowGroup>,
    splits_left: u32,
    /// The first group that was given up, and why.
    refused: Option<(RowGroup, anyhow::Error)>,
}

impl Updates {
    fn new(round: Round, noted: NotedRows) -> Self {
        Updates {
            round,
            lsn: noted.lsn,
            hashes: noted.hashes,
            groups: noted.groups.into(),
            splits_left: SPLITS,
            refused: None,
        }
    }

    fn refuse(&mut self, group: RowGroup, why: anyhow::Error) {
        let is_first = |(first, _): &(RowGroup, _)| group.rank() < first.rank();
        if let Some(halves) = group.halves().filter(|_| self.splits_left > 0) {
            self.splits_left -= 1;
            self.groups.extend(halves);
        } else if self.refused.as_ref().is_none_or(is_first) {
            self.refused = Some((group, why));
        }
    }
}

pub(super) struct Table<'a> {
    mapping: &'a Arc<Mapping>,
    /// `None`: the next step describes the table, which may have changed.
    reader: Option<Reader>,
    has_index: bool,
    step: Step,
    next_step: Instant,
    next_round: Instant,
    next_upkeep: Instant,
    /// Empty unless the queue is long.
    cutoffs: Cutoffs,
    strays: StrayCount,
    retry: Backoff,
    /// Since when each round has ended at a lock.
    locked_since: Option<Instant>,
    /// Until when `status.error` names a refused row.
    refused_until: Instant,
    status: MarkingStatus,
    logged: Option<String>,
    logged_wait: Option<String>,
    logged_strays: Option<String>,
}

impl<'a> Table<'a> {
    pub fn new(mapping: &'a Arc<Mapping>) -> Self {
        let now = Instant::now();
        Table {
            mapping,
            reader: None,
            has_index: false,
            step: Step::Begin,
            next_step: now,
            next_round: now,
            next_upkeep: now,
            cutoffs: Cutoffs::default(),
            strays: StrayCount::new(),
            retry: RETRY,
            locked_since: None,
            refused_until: now,
            status: MarkingStatus {
                outbox: mapping.table.to_string(),
                ..MarkingStatus::default()
            },
            logged: None,
            logged_wait: None,
            logged_strays: None,
        }
    }

    pub fn next_step(&self) -> Instant {
        // Only a round describes the table.
        match self.reader {
            Some(_) => self.next_step.min(self.strays.next_step()),
            None => self.next_step,
        }
    }

    pub fn status(&self) -> MarkingStatus {
        self.status.clone()
    }

    /// Takes the next step.
    pub async fn advance(&mut self, task: &Marking, client: &Arc<Client>) {
        if self.strays.next_step() < self.next_step
            && let Some(marker) = self.reader.as_ref().and_then(Marker::of)
        {
            let counted = self.strays.advance(marker).await;
            if !client.is_closed() {
                self.report_strays(counted);
            }
            return;
        }
        let Err(error) = self.try_advance(task, client).await else {
            return;
        };
        let now = Instant::now();
        if is_lock_timeout(&error) {
            self.next_step = now + AFTER_LOCK;
            if now >= *self.locked_since.get_or_insert(now) + LONG_WAIT {
                let table = &self.mapping.table;
                self.report(format!(
                    "cannot mark rows of {table} as sent, because it is locked: find the session in pg_locks"
                ));
            }
        // The publisher reports a server that is gone.
        } else if !client.is_closed() {
            self.report(format!("{error:#}"));
            self.next_step = now + self.retry.longest();
        }
    }

    fn report(&mut self, error: String) {
        log_if_new("marking", Some(error.clone()), &mut self.logged);
        self.status.error = Some(error);
    }

    async fn try_advance(&mut self, task: &Marking, client: &Arc<Client>) -> anyhow::Result<()> {
        let step = std::mem::replace(&mut self.step, Step::Begin);
        let reader = match self.reader.take() {
            Some(reader) => reader,
            None => self.describe(task, client).await?,
        };
        let marker = Marker::of(&reader).ok_or_else(|| no_table(&self.mapping.table))?;
        self.next_step = Instant::now();
        self.step = match step {
            Step::Begin => self.begin(task, marker).await?,
            Step::Wait {
                noted,
                since,
                round,
            } => self.wait(task, marker, noted, since, round).await?,
            Step::Mark(updates) => self.mark(task, marker, updates).await?,
        };
        self.reader = Some(reader);
        Ok(())
    }

    async fn describe(&mut self, task: &Marking, client: &Arc<Client>) -> anyhow::Result<Reader> {
        let reader = Reader::describe_on(client.clone(), &task.info, self.mapping).await?;
        reader.check(&task.info.user).await?;
        let reader = reader.giving_up(true);
        if let Some(marker) = Marker::of(&reader) {
            marker
                .coverage()
                .record_marking(&task.config.postgres.slot)
                .await?;
        }
        Ok(reader)
    }

    async fn begin(&mut self, task: &Marking, marker: Marker<'_>) -> anyhow::Result<Step> {
        let began = Instant::now();
        self.read_queue(task, marker).await?;
        if began >= self.next_upkeep {
            self.has_index = marker.has_index().await?;
            marker.queue().drop_former_batches().await?;
            self.next_upkeep = began + UPKEEP_EVERY;
        }
        self.next_round = began + ROUND;
        let progress = self.cutoffs.advance(marker).await?;
        self.report_wait(task, &progress.behind, progress.since);
        let cutoff = progress.passed.as_ref();
        if cutoff.is_none() && !self.cutoffs.is_empty() {
            self.next_step = next_look(progress.since);
            return Ok(Step::Begin);
        }
        let Some(due) = marker.queue().due(most_entries(task), cutoff).await? else {
            return Ok(self.end_round());
        };
        if due.are_more_due {
            marker.queue().requeue(&due).await?;
            self.next_round = began;
        }
        // Rows can share an entry, and the last batch can exceed the limit.
        let most_rows = 2 * most_entries(task) + 5_000;
        let noted = marker
            .rows()
            .read(&due, cutoff, most_rows, task.config.cleanup.batch_rows)
            .await?;
        if !self.has_index {
            self.next_round = self.next_round.max(rested_after(began));
        }
        let round = Round {
            is_part_of_queue: due.are_more_due || cutoff.is_some(),
            due,
        };
        let Some(noted) = noted else {
            prune(task, marker, &round, &[]).await?;
            return Ok(self.end_round());
        };
        Ok(match cutoff {
            Some(_) => Step::Mark(Updates::new(round, noted)),
            None => Step::Wait {
                noted,
                since: began,
                round,
            },
        })
    }

    /// Updates the status, and keeps cutoffs for as long as the queue is long.
    async fn read_queue(&mut self, task: &Marking, marker: Marker<'_>) -> anyhow::Result<()> {
        let queue = marker.queue().state().await?;
        self.status.queued_entries = queue.entries;
        self.status.overdue_seconds = queue.overdue_seconds;
        if queue.due_entries > most_entries(task) as u64 {
            self.cutoffs.offer(queue.cutoff);
        } else {
            self.cutoffs.clear();
        }
        Ok(())
    }

    /// A count that fails is no failure of marking, so it is only logged.
    fn report_strays(&mut self, counted: anyhow::Result<Counted>) {
        let table = &self.mapping.table;
        (self.status.stray_rows, self.status.first_stray) = match counted {
            Ok(Counted::NotYet) => return,
            Ok(Counted::NoStray) => (Some(0), None),
            Ok(Counted::Strays(strays)) => (Some(strays.rows), Some(strays.first)),
            Err(error) => {
                let text = format!("cannot count the strays of {table}: {}", error.root_cause());
                return log_if_new("marking", Some(text), &mut self.logged_strays);
            }
        };
        let text = self.status.describe_strays();
        let text = text.map(|text| format!("{table}: {text}"));
        log_if_new("marking", text, &mut self.logged_strays);
    }

    /// Reports a slot of another publisher that has been `behind` for long. The publisher reports the state of its own slot.
    fn report_wait(&mut self, task: &Marking, behind: &[String], since: Instant) {
        let other = behind.iter().find(|it| **it != task.config.postgres.slot);
        self.status.awaited_slot = other.filter(|_| since.elapsed() >= LONG_WAIT).cloned();
        let text = self.status.describe_wait();
        let text = text.map(|text| format!("{}: {text}", self.mapping.table));
        log_if_new("marking", text, &mut self.logged_wait);
    }

    async fn wait(
        &mut self,
        task: &Marking,
        marker: Marker<'_>,
        noted: NotedRows,
        since: Instant,
        round: Round,
    ) -> anyhow::Result<Step> {
        let behind = marker.rows().slots_behind(noted.lsn).await?;
        self.report_wait(task, &behind, since);
        if behind.is_empty() {
            return Ok(Step::Mark(Updates::new(round, noted)));
        }
        if since.elapsed() >= ROUND {
            self.read_queue(task, marker).await?;
        }
        self.next_step = next_look(since);
        Ok(Step::Wait {
            noted,
            since,
            round,
        })
    }

    /// Updates the next group. After the last one it prunes at once, because a row that is set back before that is marked again.
    async fn mark(
        &mut self,
        task: &Marking,
        marker: Marker<'_>,
        mut updates: Updates,
    ) -> anyhow::Result<Step> {
        if let Some(group) = updates.groups.pop_front() {
            match marker.rows().mark(updates.lsn, &group).await? {
                Outcome::Marked(rows) => {
                    debug!(rows, "marked rows of {} as sent", self.mapping.table)
                }
                Outcome::Refused(why) => updates.refuse(group, why),
            }
        }
        if !updates.groups.is_empty() {
            return Ok(Step::Mark(updates));
        }
        prune(task, marker, &updates.round, &updates.hashes).await?;
        let Some((group, why)) = updates.refused else {
            return Ok(self.end_round());
        };
        if let Some(rows) = marker.rows().name(&group).await? {
            self.report(format!("{rows} stays unsent: {why:#}"));
            self.refused_until = Instant::now() + REFUSAL_LASTS;
        }
        self.next_step = self.next_round;
        // Each refusal is also an error in the server's log.
        if updates.splits_left == 0 {
            self.next_step = self.next_round.max(Instant::now() + self.retry.longest());
        }
        Ok(Step::Begin)
    }

    fn end_round(&mut self) -> Step {
        self.next_step = self.next_round;
        self.locked_since = None;
        if Instant::now() >= self.refused_until {
            self.retry.reset();
            self.status.error = None;
            self.logged = None;
        }
        Step::Begin
    }
}

/// Prunes the round's batches, and those that have become due meanwhile. They may repeat its entries, as another group's do.
async fn prune(
    task: &Marking,
    marker: Marker<'_>,
    round: &Round,
    hashes: &[i64],
) -> anyhow::Result<()> {
    let commits = if task.config.postgres.wait_for_sync_standby {
        WaitingCommits::Held
    } else {
        WaitingCommits::Read
    };
    let mut all_due = None;
    if !round.is_part_of_queue && !hashes.is_empty() {
        all_due = marker.queue().due(2 * most_entries(task), None).await?;
    }
    let batches = all_due.as_ref().unwrap_or(&round.due);
    marker
        .queue()
        .prune(batches, &round.due, hashes, commits)
        .await
}

fn most_entries(task: &Marking) -> usize {
    ROUND_ENTRIES.min(ALL_ENTRIES.div_ceil(task.mappings.len()))
}
