//! The background task that removes published rows and expired idempotency keys. It slows down
//! while the publisher lags, and removes no rows while the slot is about to be lost.

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep, sleep_until};
use tracing::{debug, info, warn};

use crate::{
    config::{Config, Mode, Outbox},
    core::record::mapping::Mapping,
    observe::{
        metrics::Metrics,
        snapshot::{Role, Snapshot, State},
    },
    postgres::{
        client::{conninfo::ConnInfo, sql},
        idempotency,
        outbox::{
            cleanup::{Cleaner, CleanupTarget, CoverageSource, Limits, Pace, hold::Hold},
            reader::Reader,
        },
    },
};

/// How often sizes and new partitions are polled, also if another program removes the rows.
const POLL_EVERY: Duration = Duration::from_secs(600);

/// How often a standby checks whether it has become the publisher.
const CHECK_ROLE_EVERY: Duration = Duration::from_secs(1);

/// The publisher lags if more WAL is unconfirmed, or if an older event is unpublished.
const LAG_BYTES: u64 = 64 << 20;
const LAG: Duration = Duration::from_secs(5);

const NEAR_LIMIT: &str = "no rows are deleted while the slot is about to reach max_slot_wal_keep_size, because deleting writes WAL";

pub(super) struct Cleanup {
    pub config: Arc<Config>,
    pub info: ConnInfo,
    pub mappings: Vec<Arc<Mapping>>,
    pub state: Arc<State>,
    pub metrics: Arc<Metrics>,
}

impl Cleanup {
    /// Runs until the task is aborted. The next pass retries what failed.
    pub async fn work(self) {
        let every = self
            .config
            .cleanup
            .every
            .filter(|_| self.config.cleanup.mode == Mode::Delete);
        let mut schedule = Schedule::new(every, Instant::now());
        let mut logged = vec![None; self.mappings.len()];
        let mut logged_of_keys = None;
        loop {
            sleep_until(schedule.next()).await;
            // Only the process that publishes the slot cleans up, so a standby waits here.
            while self.state.lock().role != Role::Publisher {
                self.metrics.tables().forget();
                sleep(CHECK_ROLE_EVERY).await;
            }
            let round = schedule.begin_round(Instant::now());
            let tables = self.config.outbox.iter().zip(&self.mappings);
            for ((outbox, mapping), logged) in tables.zip(&mut logged) {
                let visited = self.visit(outbox, mapping, round).await;
                if self.config.cleanup.mode == Mode::Delete {
                    // The table's metrics must exist even if the database could not be read.
                    self.metrics.tables().cleans(&outbox.table.to_string());
                }
                let trouble = match visited {
                    // The publisher reports the state of its own slot.
                    Ok(Some(Hold::OwnSlot(..) | Hold::LaterCheck(_))) => None,
                    Ok(Some(hold)) => Some(format!("{}: {hold}", outbox.table)),
                    Ok(None) if every.is_some() && self.state.lock().danger.is_some() => {
                        Some(format!("{}: {NEAR_LIMIT}", outbox.table))
                    }
                    Ok(None) => None,
                    Err(error) => Some(format!("{error:#}")),
                };
                log_if_new("cleanup", trouble, logged);
            }
            let failure = self.delete_expired_keys().await.err();
            let trouble =
                failure.map(|error| format!("cannot delete expired idempotency keys: {error:#}"));
            log_if_new("cleanup", trouble, &mut logged_of_keys);
        }
    }

    async fn delete_expired_keys(&self) -> anyhow::Result<()> {
        let client = sql::connect(&self.info, "walpost:cleanup").await?;
        idempotency::delete_expired_keys(&client).await
    }

    /// Updates a table's metrics and coverage, and makes a pass if the round has one.
    async fn visit(
        &self,
        outbox: &Outbox,
        mapping: &Arc<Mapping>,
        round: Round,
    ) -> anyhow::Result<Option<Hold>> {
        let name = outbox.table.to_string();
        let reader = Reader::describe(&self.info, mapping, "walpost:cleanup").await?;
        let cleaner = Cleaner::new(
            reader,
            outbox.columns.event_id.as_deref(),
            Limits::of(&self.config, outbox),
        )
        .await?;
        let is_on = self.config.cleanup.mode == Mode::Delete;
        if is_on {
            // The alert for a stalled clean-up needs this time even if the pass fails.
            let at = cleaner.last_success().await?;
            self.metrics.tables().set_cleanup_success(&name, at);
            self.metrics.tables().cleans(&name);
        }
        let hold = if round == Round::Pass {
            self.pass(&cleaner, &name).await?
        } else {
            // An operator's own job calls `walpost.proof`, which needs the coverage too.
            // Reading a table can run code of its owner, which the operator accepts by letting the publisher
            // clean up or mark rows.
            let cleans = is_on && self.config.cleanup.every.is_some();
            let source = if cleans || outbox.marks_rows() || cleaner.is_owned_by_us().await {
                CoverageSource::Rows
            } else {
                CoverageSource::Catalogue
            };
            if let Err(error) = cleaner.record_coverage(source).await {
                debug!("the coverage of {name} is not recorded yet: {error:#}");
            }
            if is_on {
                cleaner.find_hold(&self.config.postgres.slot).await?
            } else {
                None
            }
        };
        self.metrics.tables().set_size(&name, cleaner.size().await?);
        Ok(hold)
    }

    async fn pass(&self, cleaner: &Cleaner, name: &str) -> anyhow::Result<Option<Hold>> {
        cleaner.check().await?;
        if !cleaner.try_lock().await? {
            debug!("{name} is being cleaned up by another walpost");
            return Ok(None);
        }
        let slot = &self.config.postgres.slot;
        let pace = || pace_of_writes(&self.state, &self.config);
        let pass = cleaner.pass(CleanupTarget::Published, slot, &pace).await?;
        self.metrics.tables().cleaned(name, pass.removed);
        if pass.removed > 0 {
            info!(
                rows = pass.removed,
                locked = pass.locked,
                "cleaned up {name}"
            );
        }
        let at = cleaner.last_success().await?;
        self.metrics.tables().set_cleanup_success(name, at);
        Ok(pass.hold)
    }
}

/// Returns how fast a background task may write to an outbox table now. Its writes add WAL for the slot to keep.
pub(super) fn pace_of_writes(state: &State, config: &Config) -> Pace {
    let state = state.lock();
    match state.role {
        Role::Publisher if state.danger.is_some() => Pace::Stop,
        Role::Publisher if is_behind(&state, config) => Pace::Slow,
        Role::Publisher => Pace::Normal,
        _ => Pace::Stop,
    }
}

/// Warns of a trouble once, however many rounds it lasts.
pub(super) fn log_if_new(task: &str, trouble: Option<String>, logged: &mut Option<String>) {
    match &trouble {
        Some(text) if trouble == *logged => debug!("{task}: {text}"),
        Some(text) => warn!("{task}: {text}"),
        None => {}
    }
    *logged = trouble;
}

/// What one visit of all tables does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Round {
    /// It deletes the removable rows.
    Pass,
    /// It only reads sizes and records the coverage.
    Poll,
}

/// When the tables are visited: for each pass, and at least every [`POLL_EVERY`].
struct Schedule {
    every: Option<Duration>,
    next_pass: Option<Instant>,
    next_poll: Instant,
}

impl Schedule {
    fn new(every: Option<Duration>, now: Instant) -> Schedule {
        Schedule {
            every,
            next_pass: every.map(|_| now),
            next_poll: now,
        }
    }

    fn next(&self) -> Instant {
        self.next_poll.min(self.next_pass.unwrap_or(self.next_poll))
    }

    /// Returns the kind of the round that begins now, and schedules the next one.
    fn begin_round(&mut self, now: Instant) -> Round {
        self.next_poll = now + POLL_EVERY;
        if self.next_pass.is_none_or(|at| now < at) {
            return Round::Poll;
        }
        self.next_pass = self.every.and_then(|every| now.checked_add(every));
        Round::Pass
    }
}

/// Returns whether the publisher lags, so that clean-up must leave most of the time to it.
fn is_behind(state: &Snapshot, config: &Config) -> bool {
    let Some(stream) = &state.stream else {
        return true;
    };
    let end = state
        .slot
        .as_ref()
        .and_then(|(facts, _)| facts.server.wal_lsn);
    let lag = end.zip(stream.confirmed).map_or(0, |(end, confirmed)| {
        end.bytes().saturating_sub(confirmed.bytes())
    });
    lag > LAG_BYTES
        || stream.in_flight_rows >= config.delivery.in_flight_rows
        || state
            .oldest_unpublished()
            .is_none_or(|age| age > LAG.as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::{Round::*, *};

    /// The minutes of the first rounds, and their kinds.
    fn rounds(every_minutes: Option<u64>) -> [(u64, Round); 5] {
        let start = Instant::now();
        let every = every_minutes.map(|minutes| Duration::from_secs(60 * minutes));
        let mut schedule = Schedule::new(every, start);
        std::array::from_fn(|_| {
            let now = schedule.next();
            ((now - start).as_secs() / 60, schedule.begin_round(now))
        })
    }

    #[test]
    fn passes_keep_their_distance_while_sizes_are_polled() {
        assert_eq!(
            rounds(Some(25)),
            [(0, Pass), (10, Poll), (20, Poll), (25, Pass), (35, Poll)]
        );
        assert_eq!(rounds(Some(1)), [0, 1, 2, 3, 4].map(|at| (at, Pass)));
        assert_eq!(rounds(None), [0, 10, 20, 30, 40].map(|at| (at, Poll)));
    }
}
