//! The WAL that the server keeps for the slot: how fast it grows, when the slot is lost at this rate, and why.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytesize::ByteSize;
use serde::{Deserialize, Serialize};
use tracing::{info, warn};

use super::{
    lag::Lag,
    snapshot::{Role, Snapshot, State},
};
use crate::{
    config::Config,
    postgres::slot::{
        facts::{SlotFacts, Transaction},
        monitor::FactsObserver,
    },
};

/// The server removes WAL in files of this size: what is less needs no reason.
const FILE: u64 = 16 << 20;

/// The server notes open transactions every 15 s, and a slot lets go of WAL at the second note after they ended.
const OPEN: f64 = 30.0;

/// A forecast near the limit comes and goes: it is over after this time without one.
const OVER: Duration = Duration::from_secs(60);

/// Object `wal` of `walpost status --json`; `null` means unknown or not applicable.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Wal {
    /// Written by the server.
    pub rate_bytes_per_second: Option<f64>,
    /// Growth of what it keeps for the slot.
    pub retained_rate_bytes_per_second: Option<f64>,
    /// The server drops the slot's WAL beyond this.
    pub limit_bytes: Option<u64>,
    pub seconds_until_limit: Option<f64>,
    /// The time until `idle_replication_slot_timeout` lets the server invalidate the slot, while nothing reads it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seconds_until_idle_timeout: Option<f64>,
    /// Why WAL is kept.
    pub cause: Option<String>,
    /// The server's work on a large transaction, while that delays events.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub large_transaction: Option<String>,
}

impl Wal {
    pub fn of(state: &Snapshot, not_ready_after: Duration) -> Wal {
        let Some((facts, _)) = &state.slot else {
            return Wal::default();
        };
        let (forecast, headroom) = (&state.forecast, facts.headroom());
        Wal {
            rate_bytes_per_second: forecast.wal_rate(),
            retained_rate_bytes_per_second: forecast.retained_rate(headroom),
            limit_bytes: facts.server.slot_limit,
            seconds_until_limit: headroom.and_then(|headroom| forecast.seconds(headroom)),
            seconds_until_idle_timeout: facts.seconds_until_idle_timeout(),
            cause: cause(state, facts, not_ready_after),
            large_transaction: state.large_transaction(),
        }
    }

    /// Returns the part of the forecast that needs no publisher.
    pub fn of_facts(facts: &SlotFacts) -> Wal {
        Wal {
            seconds_until_idle_timeout: facts.seconds_until_idle_timeout(),
            ..Wal::default()
        }
    }

    /// Describes the idle timeout, if the slot reaches it within this time.
    pub fn idle_danger(&self, slot: &str, warn_before: Duration) -> Option<String> {
        let left = self.seconds_until_idle_timeout?;
        (left < warn_before.as_secs_f64()).then(|| {
            format!(
                "slot {slot} reaches idle_replication_slot_timeout in about {} and is then lost, unless a publisher reads it",
                duration(left)
            )
        })
    }

    /// One sentence, when the slot is lost within this time.
    pub fn danger(&self, slot: &str, warn_before: Duration) -> Option<String> {
        let left = self.seconds_until_limit?;
        (left < warn_before.as_secs_f64()).then(|| {
            let rate = self.retained_rate_bytes_per_second.unwrap_or_default();
            let cause = self.cause.as_deref().unwrap_or("the cause is not known");
            format!(
                "slot {slot} reaches max_slot_wal_keep_size in about {} and is then lost, as the WAL retained for it grows by {} a second: {cause}",
                duration(left),
                ByteSize(rate as u64),
            )
        })
    }
}

/// For people.
pub fn duration(seconds: f64) -> String {
    match seconds {
        ..1.0 => format!("{:.0} ms", seconds * 1000.0),
        ..120.0 => format!("{seconds:.0} s"),
        ..7200.0 => format!("{:.0} min", seconds / 60.0),
        _ => format!("{:.1} h", seconds / 3600.0),
    }
}

/// Why the server keeps WAL for the slot, if it is more than a file.
fn cause(state: &Snapshot, facts: &SlotFacts, not_ready_after: Duration) -> Option<String> {
    let (retained, lag) = (facts.retained_bytes()?, facts.confirmed_lag_bytes()?);
    if retained < FILE {
        return None;
    }
    // What lies before the confirmed position is kept for transactions that began there, and not for us.
    if retained.saturating_sub(lag) > lag {
        return open(facts.oldest_transaction.as_ref()?, facts);
    }
    Lag::of(state, not_ready_after).cause
}

/// The transaction that holds the slot's WAL, once it is older than others usually are.
fn open(transaction: &Transaction, facts: &SlotFacts) -> Option<String> {
    let since = transaction.since.or(transaction.seen)?;
    if facts.now.duration_since(since).as_secs_f64() < OPEN {
        return None;
    }
    let role = transaction.role.as_deref().unwrap_or("unknown role");
    let earlier = if transaction.since.is_none() {
        " or earlier"
    } else {
        ""
    };
    let what = match (&transaction.prepared, transaction.pid) {
        (Some(name), _) => format!("prepared transaction '{name}' ({role})"),
        (None, pid) => {
            let application = transaction.application.as_deref();
            let application = application.filter(|name| !name.is_empty());
            format!(
                "transaction of pid {} ({}, {role})",
                pid.unwrap_or_default(),
                application.unwrap_or("unknown application")
            )
        }
    };
    Some(format!("{what} open since {since:.0}{earlier}"))
}

/// Takes what each check finds, and logs when the slot comes into danger and when that is over.
pub fn seen(state: Arc<State>, slot: String, config: &Config) -> FactsObserver {
    let (warn_before, not_ready_after) = (config.wal.warn_before, config.http.not_ready_after);
    Box::new(move |facts| {
        let Some(facts) = facts else {
            state.lock().slot = None;
            return;
        };
        state.set_facts(facts.clone());
        let mut state = state.lock();
        // Lost or missing: that is said elsewhere, and is no danger that is over.
        let is_lost = facts.retained_bytes().is_none();
        let is_reported_by_another = state.role == Role::Standby && facts.may_have_publisher();
        if is_lost || is_reported_by_another {
            return;
        }
        let wal = Wal::of(&state, not_ready_after);
        let now = Instant::now();
        let by_size = change(&mut state.danger, wal.danger(&slot, warn_before), now);
        let idle_danger = wal.idle_danger(&slot, warn_before);
        let by_time = change(&mut state.idle_danger, idle_danger, now);
        drop(state);
        log_change(by_size, &slot, "max_slot_wal_keep_size");
        log_change(by_time, &slot, "idle_replication_slot_timeout");
    })
}

fn log_change(change: Option<Change>, slot: &str, setting: &str) {
    match change {
        Some(Change::Begins(danger)) => warn!("{danger}"),
        Some(Change::Ends) => info!("slot {slot} is no longer about to reach {setting}"),
        None => {}
    }
}

#[derive(Debug, PartialEq)]
enum Change {
    Begins(String),
    Ends,
}

/// `last`: when there was danger last; `None` once it is over.
fn change(last: &mut Option<Instant>, danger: Option<String>, now: Instant) -> Option<Change> {
    match (danger, *last) {
        (Some(danger), before) => {
            *last = Some(now);
            before.is_none().then_some(Change::Begins(danger))
        }
        (None, Some(before)) if now.duration_since(before) >= OVER => {
            *last = None;
            Some(Change::Ends)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests;
