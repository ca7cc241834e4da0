//! The rounds of one table: which step comes next, when, and what is reported of them.
//!
//! A round marks the rows of the due entries. Once a minute, a count of the strays takes the place of one. Both note rows, wait
//! for the slots to pass them, and then act. A failure ends the round, and leaves its entries due.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use tokio::time::Instant;
use tokio_postgres::Client;
use tracing::debug;

use super::{Marking, POLL};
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

const STRAYS_EVERY: Duration = Duration::from_secs(60);

/// Strays are not counted beside more entries, because the count reads them all.
const MOST_ENTRIES_FOR_STRAYS: u64 = 1_000_000;

/// A read that no index limits is followed by a rest this many times as long.
const REST_FACTOR: u32 = 20;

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
        then: Purpose,
    },
    Mark(Updates),
}

/// Why rows were noted.
enum Purpose {
    Mark(DueBatches),
    CountStrays,
}

/// The updates of a round. A group that is refused is tried again in halves, so that one row does not keep the others unsent.
struct Updates {
    due: DueBatches,
    lsn: Lsn,
    hashes: Vec<i64>,
    /// Halves join at the end, so the largest groups are marked before the splits are used up.
    groups: VecDeque<RowGroup>,
    splits_left: u32,
    /// The first group that was given up, and why.
    refused: Option<(RowGroup, anyhow::Error)>,
}

impl Updates {
    fn new(due: DueBatches, noted: NotedRows) -> Self {
        Updates {
            due,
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
    next_strays: Instant,
    retry: Backoff,
    /// Since when each round has ended at a lock.
    locked_since: Option<Instant>,
    /// Until when `status.error` names a refused row.
    refused_until: Instant,
    status: MarkingStatus,
    logged: Option<String>,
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
            next_strays: now,
            retry: RETRY,
            locked_since: None,
            refused_until: now,
            status: MarkingStatus {
                outbox: mapping.table.to_string(),
                ..MarkingStatus::default()
            },
            logged: None,
            logged_strays: None,
        }
    }

    pub fn next_step(&self) -> Instant {
        self.next_step
    }

    pub fn status(&self) -> MarkingStatus {
        self.status.clone()
    }

    /// Takes the next step.
    pub async fn advance(&mut self, task: &Marking, client: &Arc<Client>) {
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
            Step::Wait { noted, since, then } => {
                self.wait(task, marker, noted, since, then).await?
            }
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
        self.read_queue(marker).await?;
        if began >= self.next_strays {
            return self.note_strays(marker).await;
        }
        self.next_round = began + ROUND;
        let Some(due) = marker.queue().due(most_entries(task)).await? else {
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
            .read(&due, most_rows, task.config.cleanup.batch_rows)
            .await?;
        if !self.has_index {
            self.next_round = self.next_round.max(rested_after(began));
        }
        let Some(noted) = noted else {
            prune(task, marker, &due, &[]).await?;
            return Ok(self.end_round());
        };
        Ok(Step::Wait {
            noted,
            since: began,
            then: Purpose::Mark(due),
        })
    }

    async fn read_queue(&mut self, marker: Marker<'_>) -> anyhow::Result<()> {
        let queue = marker.queue().queue_length().await?;
        self.status.queued_entries = queue.entries;
        self.status.overdue_seconds = queue.overdue_seconds;
        Ok(())
    }

    /// This also does what else is due once a minute.
    async fn note_strays(&mut self, marker: Marker<'_>) -> anyhow::Result<Step> {
        let began = Instant::now();
        self.next_strays = began + STRAYS_EVERY;
        self.has_index = marker.has_index().await?;
        marker.queue().drop_former_batches().await?;
        if self.status.queued_entries > MOST_ENTRIES_FOR_STRAYS {
            return Ok(Step::Begin);
        }
        let noted = marker.rows().read_strays().await;
        self.next_strays = self.next_strays.max(rested_after(began));
        let Some(noted) = noted? else {
            self.set_strays(0, None);
            return Ok(Step::Begin);
        };
        Ok(Step::Wait {
            noted,
            since: began,
            then: Purpose::CountStrays,
        })
    }

    fn set_strays(&mut self, rows: u64, first: Option<String>) {
        self.status.stray_rows = Some(rows);
        self.status.first_stray = first;
        let text = self.status.describe_strays();
        let text = text.map(|text| format!("{}: {text}", self.mapping.table));
        log_if_new("marking", text, &mut self.logged_strays);
    }

    /// Looks at the slots, less often the longer they stay behind.
    async fn wait(
        &mut self,
        task: &Marking,
        marker: Marker<'_>,
        noted: NotedRows,
        since: Instant,
        then: Purpose,
    ) -> anyhow::Result<Step> {
        let behind = marker.rows().slots_behind(noted.lsn).await?;
        let waited = since.elapsed();
        // The publisher reports the state of its own slot.
        let other = behind.iter().find(|it| **it != task.config.postgres.slot);
        self.status.awaited_slot = other.filter(|_| waited >= LONG_WAIT).cloned();
        if !behind.is_empty() {
            if let Some(text) = self.status.describe_wait() {
                log_if_new(
                    "marking",
                    Some(format!("{}: {text}", self.mapping.table)),
                    &mut self.logged,
                );
            }
            if waited >= ROUND {
                self.read_queue(marker).await?;
            }
            self.next_step = Instant::now() + (waited / 4).clamp(POLL, ROUND);
            return Ok(Step::Wait { noted, since, then });
        }
        match then {
            Purpose::Mark(due) => Ok(Step::Mark(Updates::new(due, noted))),
            Purpose::CountStrays => {
                match marker.rows().confirm_strays(&noted).await? {
                    Some(strays) => self.set_strays(strays.rows, Some(strays.first)),
                    None => self.set_strays(0, None),
                }
                // A wait of over a minute must not lead to the next count at once.
                self.next_strays = self.next_strays.max(Instant::now() + STRAYS_EVERY / 2);
                Ok(Step::Begin)
            }
        }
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
        prune(task, marker, &updates.due, &updates.hashes).await?;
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
    of_round: &DueBatches,
    hashes: &[i64],
) -> anyhow::Result<()> {
    let commits = if task.config.postgres.wait_for_sync_standby {
        WaitingCommits::Held
    } else {
        WaitingCommits::Read
    };
    let mut all_due = None;
    if !of_round.are_more_due && !hashes.is_empty() {
        all_due = marker.queue().due(2 * most_entries(task)).await?;
    }
    let batches = all_due.as_ref().unwrap_or(of_round);
    marker
        .queue()
        .prune(batches, of_round, hashes, commits)
        .await
}

fn most_entries(task: &Marking) -> usize {
    ROUND_ENTRIES.min(ALL_ENTRIES.div_ceil(task.mappings.len()))
}

fn rested_after(began: Instant) -> Instant {
    Instant::now() + began.elapsed() * REST_FACTOR
}
