//! Reports the closed lanes that events wait for, as rows or as dead letters. Each reason is logged
//! once, then the number of events each minute while it changes, and finally the lane's opening.

use std::time::{Duration, Instant};

use tracing::{info, warn};

use crate::{
    core::{
        lane::{Lane, LaneId, LaneState, Lanes},
        sink::ClosureKind,
    },
    observe::snapshot::WaitingTopic,
    sink::Fixes,
};

/// The end of the reason of a lane that has no room for more dead letters.
const STAYS_IN_SLOT: &str = "; its dead letters have reached dead_letters.max_held_rows, so further rows stay in the slot, which retains WAL and \
    blocks other topics once in_flight_rows wait: create the topic or grant the right to write to it";

const WARN_INTERVAL: Duration = Duration::from_secs(60);

pub struct ClosedLanes {
    fixes: Fixes,
    warnings: Vec<Warning>,
    stores_dead_letters: bool,
}

/// The last warning about a lane.
struct Warning {
    lane: LaneId,
    reason: String,
    events: usize,
    has_dead_letters: bool,
    fix: Option<String>,
    at: Instant,
}

impl ClosedLanes {
    pub fn new(fixes: Fixes) -> Self {
        let warnings = Vec::new();
        ClosedLanes {
            fixes,
            warnings,
            stores_dead_letters: true,
        }
    }

    pub fn announce_no_dead_letters(&mut self) {
        self.stores_dead_letters = false;
    }

    /// Logs what has changed, and returns the lanes that events wait for.
    pub fn update(
        &mut self,
        lanes: &Lanes,
        stays_in_slot: impl Fn(LaneId) -> bool,
        now: Instant,
    ) -> Vec<WaitingTopic> {
        let mut waiting = Vec::new();
        for (id, lane) in lanes.iter() {
            let Some(closure) = lane.closure().filter(|_| !lane.name().is_empty()) else {
                continue;
            };
            let events = lane.waiting().len() + dead_letters(lane) as usize;
            let (Some(since), 1..) = (lane.waiting_since().or(lane.closed_since()), events) else {
                continue;
            };
            let mut reason = closure.text.to_owned();
            if stays_in_slot(id) {
                reason += STAYS_IN_SLOT;
            }
            let warning = Warning {
                lane: id,
                reason: reason.clone(),
                events,
                has_dead_letters: dead_letters(lane) > 0,
                fix: None,
                at: now,
            };
            let fix = self.warn(lane, closure.kind, warning);
            if dead_letters(lane) > 0 {
                reason +=
                    "; its events become dead letters, which are published once it accepts records";
            }
            waiting.push(WaitingTopic {
                topic: lane.name().to_owned(),
                reason,
                rows: events,
                since: since.time,
                holds_slot: !lane.waiting().is_empty(),
                fix,
            });
        }
        // The cache of schemas logs its failures itself.
        for wait in lanes.schema_waits() {
            let lane = &lanes[wait.lane];
            if !lane.waiting().is_empty() && !lane.is_closed() {
                waiting.push(WaitingTopic {
                    topic: lane.name().to_owned(),
                    reason: wait.reason.clone(),
                    rows: lane.waiting().len() + dead_letters(lane) as usize,
                    since: wait.since.time,
                    holds_slot: true,
                    fix: None,
                });
            }
        }
        self.warnings.retain(|warning| {
            let lane = &lanes[warning.lane];
            match lane.state() {
                LaneState::Open => {
                    info!(topic = %lane.name(), "the topic accepts records again");
                    false
                }
                LaneState::Closed(_) => lane.has_dead_letters() || !lane.waiting().is_empty(),
                LaneState::Unknown | LaneState::Trial => true,
            }
        });
        waiting
    }

    /// Logs `new` unless it repeats the lane's last warning. Returns the command that opens the lane.
    fn warn(&mut self, lane: &Lane, kind: ClosureKind, mut new: Warning) -> Option<String> {
        let (topic, reason) = (lane.name(), &new.reason);
        let mut last = self.warnings.iter_mut().find(|last| last.lane == new.lane);
        if self.stores_dead_letters
            && new.has_dead_letters
            && !last.as_ref().is_some_and(|last| last.has_dead_letters)
        {
            warn!(%topic, "events of this topic are stored as dead letters, and are published once it accepts records");
            if let Some(last) = &mut last {
                last.has_dead_letters = true;
            }
        }
        match &last {
            Some(last) if last.reason == new.reason => {
                if last.events == new.events || new.at.duration_since(last.at) < WARN_INTERVAL {
                    return last.fix.clone();
                }
                new.fix.clone_from(&last.fix);
                let (rows, letters) = (new.events, dead_letters(lane));
                warn!(%topic, reason, rows, letters, "rows still wait for their topic");
            }
            _ => {
                new.fix = (self.fixes)(topic, kind);
                warn!(%topic, reason, fix = new.fix, "rows wait for their topic");
            }
        }
        let fix = new.fix.clone();
        match last {
            Some(last) => *last = new,
            None => self.warnings.push(new),
        }
        fix
    }
}

fn dead_letters(lane: &Lane) -> u64 {
    if lane.has_dead_letters() {
        lane.dead_letters()
    } else {
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{core::sink::Closure, pipeline::driver::clock};

    #[test]
    fn a_topic_that_stays_missing_is_reported_as_long_as_it_has_dead_letters() {
        const MISSING: Closure = Closure {
            kind: ClosureKind::Missing,
            code: "MISSING",
            text: "it does not exist",
        };
        let (mut closed, mut lanes) = (ClosedLanes::new(Box::new(|_, _| None)), Lanes::default());
        let lane = lanes.id("gone");
        lanes[lane].set_dead_letters(5);
        lanes.set_state(lane, LaneState::Closed(&MISSING));
        lanes.update_timers(clock());
        let [waiting] = &closed.update(&lanes, |_| false, Instant::now())[..] else {
            panic!("not reported");
        };
        assert_eq!((waiting.topic.as_str(), waiting.rows), ("gone", 5));
        lanes.keep_dead_letters(&[]);
        let waiting = closed.update(&lanes, |_| false, Instant::now());
        assert!(waiting.is_empty(), "its dead letters were ignored");
    }
}
