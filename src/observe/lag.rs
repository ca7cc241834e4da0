//! What holds the slot back, and where its lag is heading. `status`, `drain`, the web UI and the
//! warning of a slot near its limit all take their cause from here.

use std::{
    fmt,
    time::{Duration, Instant},
};

use bytesize::ByteSize;
use serde::{Deserialize, Serialize};

use super::{
    backlog::Backlog,
    lag_trend::BEHIND,
    snapshot::{Role, Snapshot, Streaming},
    wal::duration,
};
use crate::{
    core::{session::standbys::Awaited, wal::position::Lsn},
    postgres::slot::facts::{Backfill, SlotFacts},
};

/// If nothing is published for this long, the cause is no longer the backlog.
const STANDSTILL: Duration = Duration::from_secs(10);

/// The first words of the causes that [`delay`] has for a backlog, and for a standby server.
const CATCHING_UP: &str = "catching up";
const BACKLOG: &str = "a backlog";
const AWAITS_STANDBY: &str = "the slot waits for";

/// Object `lag` of `walpost status --json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Lag {
    /// `None` without a backlog, and in its first seconds.
    pub trend: Option<Direction>,
    /// The time until the lag is gone, if it shrinks.
    pub seconds_left: Option<u64>,
    /// What holds the slot back now.
    pub cause: Option<String>,
    /// The physical slot of the standby server that the slot waits for.
    pub awaited_standby: Option<String>,
    /// The physical slots of those that it no longer waits for.
    pub ignored_standbys: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Direction {
    Shrinks,
    Stands,
    Grows,
}

impl Lag {
    pub fn of(state: &Snapshot, not_ready_after: Duration) -> Lag {
        let blocker = blocker(state, not_ready_after);
        let backlog = state.lag_trend.backlog().filter(|_| state.slot.is_some());
        let (trend, seconds_left) = match backlog {
            Some(Backlog::Grows) => (Some(Direction::Grows), None),
            Some(Backlog::Stands) => (Some(Direction::Stands), None),
            Some(Backlog::Shrinks { seconds_left }) if blocker.is_none() => {
                (Some(Direction::Shrinks), Some(seconds_left))
            }
            // Progress from before a blocker predicts nothing.
            Some(Backlog::Shrinks { .. }) | None => (None, None),
        };
        let stream = state.stream.as_ref();
        let standbys = stream.map(|it| it.standbys.clone()).unwrap_or_default();
        Lag {
            trend,
            seconds_left,
            cause: blocker.or_else(|| delay(state, stream?, backlog)),
            awaited_standby: match standbys.waits_for {
                Some(Awaited::Standby(slot)) => Some(slot),
                Some(Awaited::UnseenCopy) | None => None,
            },
            ignored_standbys: standbys.ignored,
        }
    }

    /// Returns the cause, unless that is only a backlog or a standby server that holds the slot back.
    /// The JSON has no field for the kind of a cause, so its words decide.
    pub fn obstacle(&self) -> Option<&str> {
        let delays = [CATCHING_UP, BACKLOG, AWAITS_STANDBY];
        let cause = self.cause.as_deref()?;
        (!delays.iter().any(|words| cause.starts_with(words))).then_some(cause)
    }

    /// Describes the trend, as a clause.
    pub fn outlook(&self) -> Option<String> {
        Some(match self.trend? {
            Direction::Grows => "the lag grows".into(),
            Direction::Stands => "the lag does not shrink".into(),
            Direction::Shrinks => {
                let left = duration(self.seconds_left? as f64);
                format!("the lag shrinks, done in about {left}")
            }
        })
    }

    /// Describes each standby server that is ignored.
    pub fn ignored(&self) -> impl Iterator<Item = String> {
        self.ignored_standbys.iter().map(|slot| {
            format!("the standby of physical slot {slot} is ignored until it catches up")
        })
    }
}

/// Returns what keeps the slot from advancing at all.
fn blocker(state: &Snapshot, not_ready_after: Duration) -> Option<String> {
    let facts = state.slot.as_ref().map(|(facts, _)| facts);
    if state.role == Role::Standby && facts.is_none_or(SlotFacts::may_have_publisher) {
        // Only the active publisher has the cause.
        return None;
    }
    let Some(stream) = &state.stream else {
        let why = state.not_ready(not_ready_after).unwrap_or_default();
        return Some(format!("publisher stopped: {why}"));
    };
    (state.trouble.clone())
        .or_else(|| state.stuck.as_ref().map(|(_, text)| text.clone()))
        .or_else(|| state.overdue_check())
        .or_else(|| blocker_of_rows(state, stream))
        .or_else(|| stream.standby_wait())
        .or_else(|| blocker_on_server(state, stream))
        .or_else(|| state.standstill(not_ready_after.min(STANDSTILL)))
        .or_else(|| facts?.to_publish().map(Backfill::progress))
}

/// Returns what keeps rows from being settled. Without rows, an outage does not hold the slot.
fn blocker_of_rows(state: &Snapshot, stream: &Streaming) -> Option<String> {
    if stream.in_flight_rows == 0 {
        return None;
    }
    if let Some(error) = state.broker_error() {
        return Some(format!("{} {error}", state.sink_name));
    }
    if let Some(trouble) = &stream.dead_letter_error {
        return Some(format!("letters cannot be written: {trouble}"));
    }
    if let Some(topic) = stream.waiting_topics.iter().find(|topic| topic.holds_slot) {
        return Some(format!("topic {} waits: {}", topic.topic, topic.reason));
    }
    if stream.is_storing_oldest && state.behind.stands(Instant::now()) >= BEHIND {
        return Some("PostgreSQL has not committed a write to walpost.dead_letter yet".into());
    }
    stream.cause.clone()
}

fn blocker_on_server(state: &Snapshot, stream: &Streaming) -> Option<String> {
    // Servers translate their warnings, but not the names in them.
    let setting = "synchronized_standby_slots";
    let warning = stream.server_warning.as_ref();
    if let Some(warning) = warning.filter(|text| text.contains(setting)) {
        return Some(format!("standby in {setting}: {warning}"));
    }
    let lasts = stream.is_beyond_reserve && state.lag_trend.backlog().is_some();
    lasts.then(|| {
        "the progress of the slot is not written to walpost.slot: the publisher's log says why"
            .into()
    })
}

/// Returns why the slot is behind although events are published.
fn delay(state: &Snapshot, stream: &Streaming, backlog: Option<Backlog>) -> Option<String> {
    if let Some(awaited) = &stream.standbys.waits_for {
        return Some(format!(
            "{AWAITS_STANDBY} {awaited}: see `walpost docs failover`"
        ));
    }
    let is_late = state.oldest_unpublished() >= Some(BEHIND.as_secs_f64());
    let is_at_work = backlog.is_some() && stream.in_flight_rows > 0;
    let describe = || match backlog {
        Some(Backlog::Shrinks { seconds_left }) => {
            format!("{CATCHING_UP} (ETA {})", duration(seconds_left as f64))
        }
        Some(Backlog::Grows) => format!("{BACKLOG} that grows"),
        Some(Backlog::Stands) => format!("{BACKLOG} that does not shrink"),
        None => BACKLOG.into(),
    };
    let large = state.large_transaction();
    large.or_else(|| (is_late || is_at_work).then(describe))
}

/// A standby server that may have a copy of the slot, and lacks some WAL. The database does not show
/// whether the publisher waits for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaggingStandby {
    /// Its physical slot.
    pub slot: String,
    pub flushed_lsn: Lsn,
    pub lag_bytes: u64,
}

impl LaggingStandby {
    pub fn all(facts: &SlotFacts) -> Vec<LaggingStandby> {
        facts
            .standbys
            .iter()
            .map(|(slot, &flushed_lsn)| LaggingStandby {
                slot: slot.clone(),
                flushed_lsn,
                lag_bytes: facts.behind(flushed_lsn).unwrap_or(0),
            })
            .filter(|standby| standby.lag_bytes > 0)
            .collect()
    }
}

impl fmt::Display for LaggingStandby {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the standby of physical slot {} has flushed the WAL up to {}, {} behind",
            self.slot,
            self.flushed_lsn,
            ByteSize(self.lag_bytes)
        )
    }
}

#[cfg(test)]
mod tests;
