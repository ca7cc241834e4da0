//! `dead_letters.guard` of a consumer. Its stop is stored, or a supervisor's restarts would turn
//! the whole topic into dead letters. The newest dead letter carries it, so the operator's replay
//! or ignore, which follows the repair anyway, also lifts the stop.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use tokio::time::timeout;
use tokio_postgres::{Client, types::Type};
use tracing::warn;

use crate::{
    base::error::{Exit, Stop},
    consume::{
        consumer::Consumer, core::BatchSummary, source::kafka::topics::connect,
        status::ConsumerStatus, store::statements::NO_GAP,
    },
    core::dead_letter::{
        circuit_breaker::CircuitBreaker,
        privacy::{describe, public},
    },
    dead_letters::operator::{NEEDS_DECISION, replay_risk},
    postgres::{
        client::{conninfo::ConnInfo, error::explain},
        slot::letter_status::{OPEN, statement},
    },
    stop,
};

/// How long a process that ends tries to store why.
const STORE_WITHIN: Duration = Duration::from_secs(15);

/// Too many events failed.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
struct Tripped {
    reason: String,
    /// The error code of the last one.
    code: String,
}

/// Logs and counts the events that became dead letters. Too many end the process.
pub fn count(guard: &mut CircuitBreaker, done: &BatchSummary) -> Result<(), Stop> {
    for (event, fault) in &done.failed {
        let (code, text) = (&fault.code, public(fault));
        warn!(event_id = event, code, "event became a dead letter: {text}");
        let what = || format!("event {event}: {}", describe(fault));
        if !done.old_replays.contains(event) && guard.fails(Instant::now(), what) {
            return Err(Stop::new(
                Exit::Policy,
                Tripped {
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
    let Some(tripped) = stop.cause.downcast_ref::<Tripped>() else {
        return stop;
    };
    let stored = timeout(STORE_WITHIN, store(tripped, info, consumer)).await;
    let stored = stored.context("PostgreSQL does not answer");
    match stored.and_then(|stored| stored) {
        Ok(Some((letter, code))) => halted(consumer, letter, &code, &tripped.reason),
        // An operator has acted on all of them already.
        Ok(None) => stop,
        Err(error) => {
            warn!("cannot store the stop, so the next start goes on: {error:#}");
            stop
        }
    }
}

/// Returns the id and the code of the dead letter that carries it. After a failure that is one which `replay --all` reaches.
async fn store(
    tripped: &Tripped,
    info: &ConnInfo,
    consumer: &Consumer,
) -> anyhow::Result<Option<(i64, String)>> {
    let text = statement!(
        "UPDATE walpost.consumer_dead_letter SET halt_reason = $2
        WHERE id = (SELECT id FROM walpost.consumer_dead_letter
          WHERE consumer = $1 AND {OPEN} AND error_code IS NOT NULL AND {NO_GAP} AND acted_at IS NULL
          ORDER BY $3 AND {NEEDS_DECISION}, id DESC LIMIT 1)
        RETURNING id, error_code"
    );
    let is_failure = replay_risk(&tripped.code).is_none();
    let values = [
        (&consumer.name as _, Type::TEXT),
        (&tripped.reason as _, Type::TEXT),
        (&is_failure as _, Type::BOOL),
    ];
    let client = connect(info, consumer).await?;
    let rows = client.query_typed(text, &values).await.map_err(explain)?;
    rows.first()
        .map(|row| Ok((row.try_get(0)?, row.try_get(1)?)))
        .transpose()
}

/// Fails while the consumer is stopped.
pub async fn check(client: &Client, consumer: &Consumer) -> anyhow::Result<()> {
    let text = statement!(
        "SELECT id, halt_reason, coalesce(error_code, '') FROM walpost.consumer_dead_letter
        WHERE consumer = $1 AND {OPEN} AND halt_reason IS NOT NULL AND acted_at IS NULL ORDER BY id LIMIT 1"
    );
    let values = [(&consumer.name as _, Type::TEXT)];
    let rows = client.query_typed(text, &values).await.map_err(explain)?;
    match rows.first() {
        Some(row) => {
            // In a reason that an earlier release stored, the errors may quote events.
            let reason: &str = row.try_get(1)?;
            let reason = reason.split("; the first ones").next().unwrap_or_default();
            Err(halted(consumer, row.try_get(0)?, row.try_get(2)?, reason).into())
        }
        None => Ok(()),
    }
}

fn halted(consumer: &Consumer, letter: i64, code: &str, reason: &str) -> Stop {
    let name = &consumer.name;
    let command = format!("walpost dead-letters --consumer {name}");
    let advice = match replay_risk(code) {
        None => format!("repair the cause, run `{command} replay --all`"),
        Some(risk) => format!(
            "its replay {risk}, so look at `{command} list --code {code}`, ignore or replay those with the same --code"
        ),
    };
    stop!(
        Exit::Policy,
        "{reason}. Consumer {name} stays stopped until dead letter {letter} is replayed or \
         ignored"
    )
    .with_fix(": ", &format!("{advice}, and start it again"))
}
