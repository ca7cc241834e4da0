//! A load that lasts while nothing else fails: the publisher stays behind, and a held key keeps getting events. The
//! verdict is on progress: the slot passes each settled event in time, and a longer wait has a named cause.

use std::{collections::VecDeque, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{
    dice::Dice,
    history::{What, World},
    kafka::{Event, Harm},
    postgres::{Change, Copier},
    process::Process,
};

const SECOND: Duration = Duration::from_secs(1);
const TURN: Duration = Duration::from_millis(100);
const TURNS_BETWEEN_COMMITS: u32 = 5;

/// A settled event waits no longer for the slot, unless the publisher names a standby.
const USUAL_LIMIT: Duration = Duration::from_secs(5);

const STANDBY_LAG: Duration = Duration::from_secs(4);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum StandbyState {
    Absent,
    WithoutCopy,
    Healthy,
    Lagging,
    Down,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LastingLoad {
    /// The stream brings each transaction this long after its commit.
    backlog: Duration,
    standby: StandbyState,
    /// The publisher gets a signal, or loses its stream several times if the standby is down.
    is_interrupted: bool,
}

/// A transaction of the load that the slot has not passed.
struct Unpassed {
    last_event: usize,
    end: u64,
    settled_at: Option<Duration>,
    has_named_cause: bool,
}

impl LastingLoad {
    pub fn choose(dice: &mut Dice) -> Self {
        use StandbyState::{Absent, Down, Healthy, Lagging, WithoutCopy};
        LastingLoad {
            backlog: dice.pick(&[Duration::ZERO, 4 * SECOND]),
            standby: dice.pick(&[Absent, WithoutCopy, Healthy, Lagging, Down]),
            is_interrupted: dice.one_in(2),
        }
    }

    /// Returns how long a settled event may wait for the slot. `None`: until the load ends.
    fn limit(&self, copier: Copier) -> Option<Duration> {
        // An event can miss one waiting position, and then waits with the next.
        match (self.standby, copier) {
            (StandbyState::WithoutCopy, Copier::Patroni)
            | (StandbyState::Absent | StandbyState::Healthy, _) => Some(USUAL_LIMIT),
            (StandbyState::Lagging, _) => Some(2 * (STANDBY_LAG + SECOND) + SECOND),
            (StandbyState::Down, Copier::Patroni) => Some(55 * SECOND),
            (StandbyState::WithoutCopy, Copier::Postgres) => Some(95 * SECOND),
            (StandbyState::Down, Copier::Postgres) => None,
        }
    }
}

impl World {
    /// Runs the load, in a world whose faults have ended.
    pub fn run_load(&mut self, load: LastingLoad) {
        self.trace.say(self.clock, "all", || format!("{load:?}"));
        self.postgres.catch_up();
        if load.standby == StandbyState::Absent {
            self.postgres.remove_standby();
        }
        let limit = load.limit(self.setup.copier);
        let lasts = limit.unwrap_or_default() + 15 * SECOND;
        let arrivals = self.kafka.borrow().arrivals.len();
        let is_cut = load.is_interrupted && load.standby == StandbyState::Down;
        let mut wal_ends = vec![];
        let mut unpassed = VecDeque::new();
        let mut commits = 0;
        for turn in 0.. {
            let elapsed = turn * TURN;
            if elapsed < lasts && turn % TURNS_BETWEEN_COMMITS == 0 {
                unpassed.push_back(self.commit_with_held_key(turn == 0));
                commits += 1;
            } else if elapsed >= lasts && (unpassed.is_empty() || elapsed >= lasts + 15 * SECOND) {
                break;
            }
            wal_ends.push(self.postgres.disk.end);
            let wal_end_before = |ago| {
                wal_ends[(elapsed.saturating_sub(ago).as_millis() / TURN.as_millis()) as usize]
            };
            self.postgres.decoded_to = wal_end_before(load.backlog);
            match load.standby {
                StandbyState::Healthy => self.postgres.report_flushed(wal_end_before(TURN)),
                StandbyState::Lagging => self.postgres.report_flushed(wal_end_before(STANDBY_LAG)),
                StandbyState::WithoutCopy => self.postgres.hide_copy(),
                StandbyState::Absent | StandbyState::Down => {}
            }
            if is_cut && turn % 200 == 199 {
                self.apply(What::Cut);
            } else if load.is_interrupted && limit == Some(USUAL_LIMIT) && elapsed == 10 * SECOND {
                self.apply(What::Stop);
            }
            self.do_all_work();
            self.pass(TURN);
            self.judge_progress(&mut unpassed, limit);
            if self.has_failed() {
                return;
            }
        }
        self.postgres.decoded_to = u64::MAX;
        let arrived = self.kafka.borrow().arrivals.len() - arrivals;
        if arrived < commits || (arrived > commits && !is_cut) {
            self.fault = Some(format!("load: {arrived} records for {commits} free events"));
        }
    }

    /// Commits an event of the held key, and one of a free key.
    fn commit_with_held_key(&mut self, is_first: bool) -> Unpassed {
        let events = &mut self.kafka.borrow_mut().events;
        let harm = if is_first {
            Harm::Unmappable
        } else {
            Harm::None
        };
        let changes = [(0, harm), (1, Harm::None)].map(|(key, harm)| {
            let event = Event {
                topic: 0,
                key: Some(key),
                harm,
                has_arrived: false,
                is_ignored: false,
            };
            events.push(event);
            Change::Row(events.len() - 1, event)
        });
        self.postgres.commit(self.clock, &changes, 0);
        Unpassed {
            last_event: events.len() - 1,
            end: self.postgres.disk.end,
            settled_at: None,
            has_named_cause: false,
        }
    }

    fn judge_progress(&mut self, unpassed: &mut VecDeque<Unpassed>, limit: Option<Duration>) {
        unpassed.retain(|it| it.end > self.postgres.confirmed.bytes());
        let names_standby = self.processes.iter().any(Process::names_standby);
        for transaction in unpassed {
            let event = transaction.last_event;
            if transaction.settled_at.is_none()
                && (self.is_missing(event - 1) || self.is_missing(event))
            {
                return;
            }
            transaction.has_named_cause |= names_standby;
            let waited = self.clock - *transaction.settled_at.get_or_insert(self.clock);
            let is_named = transaction.has_named_cause;
            if limit.is_some_and(|limit| waited > limit) || (waited > USUAL_LIMIT && !is_named) {
                self.fault = Some(format!(
                    "progress: event {event} was settled {waited:?} ago, and the slot has not passed it; a cause is named: {is_named}"
                ));
                return;
            }
        }
    }
}
