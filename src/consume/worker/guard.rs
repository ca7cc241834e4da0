//! The two limits that stop a consumer before it turns a whole topic into dead letters.
//! `dead_letters.guard` bounds the events that fail within a time, and `dead_letters.max_held_rows`
//! those that wait behind a dead letter of their key.
//!
//! An event that waits for an earlier version of its aggregate also counts as held, but only once this
//! process has itself made an event wait. Otherwise a consumer above the limit would stop at each start,
//! before it could read the missing version.

use std::{
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Instant,
};

use tokio_postgres::Client;
use tracing::warn;

use crate::{
    base::error::{Exit, Stop},
    config::Config,
    consume::{
        consumer::Consumer,
        core::BatchSummary,
        store::{cleanup, halt::GuardTripped},
    },
    core::dead_letter::{
        circuit_breaker::CircuitBreaker,
        privacy::{describe, public},
    },
    stop,
};

pub struct DeadLetterGuard {
    /// Counts the recent failures, for `dead_letters.guard`.
    failures: Mutex<CircuitBreaker>,
    max_held: u64,
    /// The held events of all processes, as last counted in the database.
    held: AtomicU64,
    /// This process has made an event wait, behind a dead letter or for a version.
    has_held_any: AtomicBool,
}

impl DeadLetterGuard {
    pub fn new(config: &Config) -> Self {
        let guard = config.dead_letters.guard;
        DeadLetterGuard {
            failures: Mutex::new(CircuitBreaker::new(guard.count, guard.within)),
            max_held: config.dead_letters.max_held_rows,
            held: AtomicU64::new(0),
            has_held_any: AtomicBool::new(false),
        }
    }

    /// Notes whether a transaction has made an event wait.
    pub fn note_held(&self, batch: &BatchSummary) {
        let waiting_for_version = batch.gaps.count();
        if batch.held + waiting_for_version > 0 {
            self.has_held_any.store(true, Relaxed);
        }
    }

    /// Logs and counts the events that a transaction made dead letters. Fails if there are too many.
    pub fn count_batch(&self, batch: &BatchSummary) -> Result<(), Stop> {
        let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        for (event, fault) in &batch.failed {
            let code = fault.code.to_string();
            // `public` returns the error without the event's data. `describe` adds the code to that.
            let text = public(fault);
            warn!(event_id = event, code, "event became a dead letter: {text}");
            let what = || format!("event {event}: {}", describe(fault));
            // `fails` counts one failure, and returns whether there are now too many.
            if !batch.expected.contains(event) && failures.fails(Instant::now(), what) {
                let reason = failures.text();
                // The supervisor recognises `GuardTripped`, and stores the stop so that a restart stops too.
                return Err(Stop::new(Exit::Policy, GuardTripped { reason, code }));
            }
        }
        Ok(())
    }

    /// Counts the held events in the database, for [`DeadLetterGuard::check_held`]. It releases those behind
    /// a deleted dead letter, because no replay could lift a stop that they cause.
    pub async fn count_held(&self, client: &Client, consumer: &Consumer) -> anyhow::Result<()> {
        let includes_version_gaps = self.has_held_any.load(Relaxed);
        let count = || cleanup::count_held(client, consumer, includes_version_gaps);
        let mut held = count().await?;
        if held > 0
            && let keys @ 1.. = cleanup::release_orphans(client, consumer).await?
        {
            warn!(keys, "released the events behind deleted dead letters");
            held = count().await?;
        }
        self.held.store(held, Relaxed);
        Ok(())
    }

    /// Fails if the last count exceeds the limit.
    pub fn check_held(&self) -> Result<(), Stop> {
        let held = self.held.load(Relaxed);
        let most = self.max_held;
        if held <= most {
            return Ok(());
        }
        Err(stop!(
            Exit::Policy,
            "{held} events wait behind dead letters of their keys, more than dead_letters.max_held_rows = {most}: \
            replay or ignore the dead letters that they wait for. In a table with versions, the further failed events of a key count too. If they wait for a version (code version_gap), \
            a replay would skip it: raise dead_letters.max_held_rows until that version has arrived"
        ))
    }
}
