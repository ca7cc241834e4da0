//! `dead_letters.guard` of a consumer. Its stop is stored, or a supervisor's restarts would turn
//! the whole topic into dead letters. The newest dead letter carries it, so the operator's replay
//! or ignore, which follows the repair anyway, also lifts the stop.

use std::time::{Duration, Instant};

use tracing::warn;

use crate::{
    base::error::{Exit, Stop},
    consume::{
        consumer::Consumer,
        core::BatchSummary,
        status::ConsumerStatus,
        store::{connect, halt::GuardTripped, within},
    },
    core::dead_letter::{
        circuit_breaker::CircuitBreaker,
        privacy::{describe, public},
    },
    postgres::client::conninfo::ConnInfo,
    stop,
};

/// How long a process that ends tries to store why.
const STORE_WITHIN: Duration = Duration::from_secs(15);

/// Logs and counts the events that became dead letters. Too many end the process.
pub fn count(guard: &mut CircuitBreaker, done: &BatchSummary) -> Result<(), Stop> {
    for (event, fault) in &done.failed {
        let (code, text) = (&fault.code, public(fault));
        warn!(event_id = event, code, "event became a dead letter: {text}");
        let what = || format!("event {event}: {}", describe(fault));
        if !done.old_replays.contains(event) && guard.fails(Instant::now(), what) {
            return Err(Stop::new(
                Exit::Policy,
                GuardTripped {
                    reason: guard.text(),
                    code: code.to_string(),
                },
            ));
        }
    }
    Ok(())
}

/// Ends the process if more than `most` events wait behind dead letters of their keys.
pub fn count_held(status: &ConsumerStatus, most: u64) -> Result<(), Stop> {
    let held = status.lock().stuck;
    limit_held(held, most)
}

/// The same for a number that was just counted.
pub fn limit_held(held: u64, most: u64) -> Result<(), Stop> {
    if held <= most {
        return Ok(());
    }
    Err(stop!(
        Exit::Policy,
        "{held} events wait behind dead letters of their keys, more than dead_letters.max_held_rows = {most}: replay or ignore the dead letters that they wait for. \
        If they wait for a version (code version_gap), a replay would skip it: raise dead_letters.max_held_rows until that version has arrived"
    ))
}

/// Stores a stop that came from [`count`], and adds the way on to it. Returns any other as it is.
pub async fn persist(stop: Stop, info: &ConnInfo, consumer: &Consumer) -> Stop {
    let Some(tripped) = stop.cause.downcast_ref::<GuardTripped>() else {
        return stop;
    };
    let store = async {
        tripped
            .store(&connect(info, consumer).await?, &consumer.name)
            .await
    };
    match within(STORE_WITHIN, store).await {
        Ok(Some(stored)) => stored,
        // An operator has acted on all of them already.
        Ok(None) => stop,
        Err(error) => {
            warn!("cannot store the stop, so the next start goes on: {error:#}");
            stop
        }
    }
}
