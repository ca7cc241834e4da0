//! A *lane* is the queue and the state of one destination, such as a Kafka topic. Each has its own, so
//! that a destination that takes no records delays no other. A healthy row only looks its lane up, and
//! is not queued.
//!
//! A lane is *closed* while its destination refuses all records, as a missing topic does. A dead letter
//! that has failed before is *isolated*: it is sent alone, so that a new failure affects no other record.
//!
//! | state | its rows | until the sink reports |
//! |---|---|---|
//! | `Unknown` | wait | the broker's answer |
//! | `Open` | are offered, and wait only while the lane is busy | that a record failed for the destination |
//! | `Closed` | wait, or become dead letters once the lane has some | another answer, or a trial |
//! | `Trial` | are offered, but the time that they have waited keeps counting | the result of a record |
//!
//! # Invariants
//!
//! - Rows wait in commit order, and a row is not offered while an earlier one waits.
//! - At most one isolated dead letter stands among the waiting rows, or is in the sink.
//! - An open lane has no `waiting_since`.
//!
//! # Example
//!
//! Rows 1 and 2 name a topic that does not exist. They wait while the lane is `Unknown`, then
//! `Closed`. After `delivery.setup_retry_for` the dispatcher stores them as dead letters, and row 3
//! follows them at once. An operator creates the topic. The lane becomes `Open`, and
//! [`Lanes::take_opened`] returns its name, which makes the three dead letters due.

use std::{
    collections::{HashMap, VecDeque},
    ops::{Index, IndexMut},
    time::{Duration, Instant},
};

pub use crate::core::sink::{LaneId, LaneState};
use crate::core::{clock::Now, ledger::Seq, sink::Closure};

/// Up to this number of lanes, comparing their names is faster than hashing one.
const FEW: usize = 4;

/// After this many failed dead letters were delivered in a row, the cause counts as repaired.
const REPAIRED_AFTER: u8 = 4;

/// A longer pause ends such a run: the next dead letter belongs to another replay.
const REPAIRED_FOR: Duration = Duration::from_secs(5);

/// The rows that wait for one destination, and why they do.
#[derive(Debug)]
pub struct Lane {
    name: Box<str>,
    state: LaneState,
    waiting: VecDeque<Seq>,
    /// Dead letters that take a round trip each. They join `waiting` one at a time, so that a new
    /// row does not wait for all of them.
    isolated: VecDeque<Seq>,
    /// The isolated dead letter that is in `waiting` or in the sink.
    admitted: Option<Seq>,
    /// How many failed dead letters were delivered in a row, and when the last one was.
    redelivered: Option<(u8, Instant)>,
    waiting_since: Option<Now>,
    closed_since: Option<Now>,
    has_dead_letters: bool,
    dead_letters: u64,
    is_state_wanted: bool,
}

impl Lane {
    fn new(name: &str) -> Self {
        Lane {
            name: name.into(),
            state: LaneState::Unknown,
            waiting: VecDeque::new(),
            isolated: VecDeque::new(),
            admitted: None,
            redelivered: None,
            waiting_since: None,
            closed_since: None,
            has_dead_letters: false,
            dead_letters: 0,
            is_state_wanted: false,
        }
    }

    /// Returns the destination's name, which is empty for rows that cannot be routed.
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn state(&self) -> LaneState {
        self.state
    }

    pub fn is_closed(&self) -> bool {
        self.closure().is_some()
    }

    pub fn closure(&self) -> Option<&'static Closure> {
        match self.state {
            LaneState::Closed(closure) => Some(closure),
            _ => None,
        }
    }

    pub fn takes_records(&self) -> bool {
        matches!(self.state, LaneState::Open | LaneState::Trial)
    }

    pub fn waiting(&self) -> &VecDeque<Seq> {
        &self.waiting
    }

    /// Returns whether any row or dead letter is queued here.
    pub fn has_work(&self) -> bool {
        !self.waiting.is_empty() || !self.isolated.is_empty()
    }

    /// Returns whether rows or dead letters depend on the lane's state.
    pub fn is_needed(&self) -> bool {
        self.has_work() || self.has_dead_letters || self.is_state_wanted
    }

    /// Returns since when rows have waited for the destination itself, not for earlier rows.
    pub fn waiting_since(&self) -> Option<Now> {
        self.waiting_since
    }

    /// Returns since when the lane has been closed or on trial without a break.
    pub fn closed_since(&self) -> Option<Now> {
        self.closed_since
    }

    /// Returns whether rows became dead letters because the lane is closed. Later rows then follow
    /// them at once.
    pub fn has_dead_letters(&self) -> bool {
        self.has_dead_letters
    }

    /// Estimates the number of those dead letters.
    pub fn dead_letters(&self) -> u64 {
        self.dead_letters
    }

    pub fn set_dead_letters(&mut self, count: u64) {
        (self.has_dead_letters, self.dead_letters) = (true, count);
    }

    /// Has the sink ask for the state although no row waits, because a stored dead letter does.
    pub fn want_state(&mut self) {
        self.is_state_wanted = true;
    }

    /// Queues a row behind the others.
    pub fn push(&mut self, seq: Seq, now: Now) {
        if !self.takes_records() {
            self.waiting_since.get_or_insert(now);
        }
        self.waiting.push_back(seq);
    }

    /// Gives a row its place before the others back.
    pub(super) fn push_front(&mut self, seq: Seq) {
        debug_assert!(!self.waiting.contains(&seq), "{seq:?} would wait twice");
        self.waiting.push_front(seq);
    }

    /// Returns whether failed dead letters may share batches, because the last ones were delivered.
    /// One that fails there costs as much as a new bad event.
    pub(super) fn is_repaired(&self, now: Now) -> bool {
        self.redelivered(now) >= REPAIRED_AFTER
    }

    fn redelivered(&self, now: Now) -> u8 {
        let recent = self
            .redelivered
            .filter(|(_, at)| now.since(*at) < REPAIRED_FOR);
        recent.map_or(0, |(count, _)| count)
    }

    /// Counts the delivery of a dead letter that had failed.
    pub(super) fn on_redelivered(&mut self, now: Now) {
        self.redelivered = Some((self.redelivered(now).saturating_add(1), now.instant));
    }

    /// Isolates failed dead letters again, because the broker has refused a record.
    pub(super) fn on_refused(&mut self) {
        self.redelivered = None;
    }

    /// Queues a dead letter that is sent in isolation.
    pub(super) fn push_isolated(&mut self, seq: Seq) {
        self.isolated.push_back(seq);
    }

    /// Returns the row to offer next. First admits an isolated dead letter behind the waiting rows,
    /// if the last one `is_done`.
    pub(super) fn front(&mut self, is_done: impl Fn(Seq) -> bool) -> Option<Seq> {
        if self.admitted.is_none_or(is_done) {
            self.admitted = self.isolated.pop_front();
            self.waiting.extend(self.admitted);
        }
        self.waiting.front().copied()
    }

    pub(super) fn pop_front(&mut self) {
        self.waiting.pop_front();
    }

    /// Removes and returns the entries that `selects` accepts, isolated dead letters last.
    pub(super) fn extract(&mut self, mut selects: impl FnMut(Seq) -> bool) -> Vec<Seq> {
        let mut extracted = Vec::new();
        let mut stays = |seq: &Seq| {
            let leaves = selects(*seq);
            extracted.extend(leaves.then_some(*seq));
            !leaves
        };
        self.waiting.retain(&mut stays);
        self.isolated.retain(&mut stays);
        extracted
    }

    /// Starts and stops the two timers. A trial restarts neither, or rows would wait without limit
    /// for a destination that fails every trial.
    fn update_timers(&mut self, now: Now) {
        let is_trial = self.state == LaneState::Trial;
        let is_closed = is_trial || self.is_closed();
        self.closed_since = is_closed.then(|| self.closed_since.unwrap_or(now));
        if self.state != LaneState::Open && !self.waiting.is_empty() {
            self.waiting_since.get_or_insert(now);
        } else if !is_trial {
            debug_assert!(self.state != LaneState::Open || self.waiting_since.is_none());
            self.waiting_since = None;
        }
    }
}

/// A lane whose first row waits for a schema that cannot be looked up.
#[derive(Debug)]
pub struct SchemaWait {
    pub lane: LaneId,
    pub reason: String,
    pub since: Now,
}

/// The lanes of all destinations that rows or dead letters have named.
#[derive(Debug, Default)]
pub struct Lanes {
    lanes: Vec<Lane>,
    ids: HashMap<Box<str>, LaneId>,
    /// Destinations with dead letters that take records again.
    opened: Vec<Box<str>>,
    /// Emptied at each tick. The next turn finds those that last.
    schema_waits: Vec<SchemaWait>,
}

impl Lanes {
    /// Returns the destination's lane, which the first call creates. Later calls do not allocate.
    pub fn id(&mut self, name: &str) -> LaneId {
        let known = if self.lanes.len() <= FEW {
            let index = self.lanes.iter().position(|lane| *lane.name == *name);
            index.map(LaneId::new)
        } else {
            self.ids.get(name).copied()
        };
        known.unwrap_or_else(|| self.add(name))
    }

    #[cold]
    fn add(&mut self, name: &str) -> LaneId {
        let id = LaneId::new(self.lanes.len());
        self.lanes.push(Lane::new(name));
        self.ids.insert(name.into(), id);
        id
    }

    pub fn len(&self) -> usize {
        self.lanes.len()
    }

    pub fn is_empty(&self) -> bool {
        self.lanes.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = (LaneId, &Lane)> {
        (0..).map(LaneId::new).zip(&self.lanes)
    }

    /// Counts the rows that wait in blocked lanes.
    pub fn waiting_closed(&self) -> usize {
        let blocked = self.iter().filter(|(id, _)| self.is_blocked(*id));
        blocked.map(|(_, lane)| lane.waiting.len()).sum()
    }

    /// Returns whether the lane is closed, or lacks a schema.
    pub fn is_blocked(&self, id: LaneId) -> bool {
        self[id].is_closed() || self.schema_waits.iter().any(|wait| wait.lane == id)
    }

    pub fn schema_waits(&self) -> &[SchemaWait] {
        &self.schema_waits
    }

    pub(super) fn wait_for_schema(
        &mut self,
        lane: LaneId,
        reason: impl FnOnce() -> String,
        since: Now,
    ) {
        if !self.is_blocked(lane) {
            self.schema_waits.push(SchemaWait {
                lane,
                reason: reason(),
                since,
            });
        }
    }

    pub(super) fn clear_schema_waits(&mut self) {
        self.schema_waits.clear();
    }

    /// Makes the dead letters due that open lanes have stored for lack of a schema.
    pub fn on_schema_found(&mut self) {
        self.schema_waits.clear();
        for id in (0..self.len()).map(LaneId::new) {
            if self[id].state == LaneState::Open {
                self.set_state(id, LaneState::Open);
                // No poll corrects the count from now on, and a full one would leave the next
                // outage no room.
                self[id].dead_letters = 0;
            }
        }
    }

    /// Applies the state that the sink reports.
    pub fn set_state(&mut self, id: LaneId, state: LaneState) {
        let lane = &mut self.lanes[id.index()];
        (lane.state, lane.is_state_wanted) = (state, false);
        if state == LaneState::Open {
            lane.waiting_since = None;
            if std::mem::take(&mut lane.has_dead_letters) {
                self.opened.push(lane.name.clone());
            }
        }
    }

    /// Returns the next destination whose dead letters are due because its lane has opened.
    pub fn take_opened(&mut self) -> Option<Box<str>> {
        self.opened.pop()
    }

    /// Corrects the counts of dead letters by those of the table. Rows of a lane that has none
    /// left wait again.
    pub fn keep_dead_letters(&mut self, closed: &[(String, u64)]) {
        for lane in self.lanes.iter_mut().filter(|lane| lane.has_dead_letters) {
            let found = closed.iter().find(|(name, _)| **name == *lane.name);
            lane.dead_letters = found.map_or(0, |(_, count)| *count);
            lane.has_dead_letters = found.is_some();
        }
    }

    /// Starts and stops the timers of all lanes. Called at each tick.
    pub fn update_timers(&mut self, now: Now) {
        for lane in &mut self.lanes {
            lane.update_timers(now);
        }
    }

    /// Empties the queues before the rows are dispatched again. States and timers stay.
    pub(super) fn clear_queues(&mut self) {
        for lane in &mut self.lanes {
            lane.waiting.clear();
            lane.isolated.clear();
            lane.admitted = None;
        }
    }
}

impl Index<LaneId> for Lanes {
    type Output = Lane;

    fn index(&self, id: LaneId) -> &Lane {
        &self.lanes[id.index()]
    }
}

impl IndexMut<LaneId> for Lanes {
    fn index_mut(&mut self, id: LaneId) -> &mut Lane {
        &mut self.lanes[id.index()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::sink::ClosureKind;

    const CLOSED: LaneState = LaneState::Closed(&Closure {
        kind: ClosureKind::Missing,
        code: "MISSING",
        text: "it does not exist",
    });

    fn start() -> Now {
        Now {
            instant: Instant::now(),
            time: jiff::Timestamp::UNIX_EPOCH,
        }
    }

    #[test]
    fn a_name_keeps_its_lane_however_many_there_are() {
        let mut lanes = Lanes::default();
        for count in 1..=2 * FEW {
            for index in 0..count {
                assert_eq!(lanes.id(&format!("t{index}")), LaneId::new(index));
            }
        }
    }

    #[test]
    fn the_dead_letters_of_a_past_outage_of_the_registry_take_no_room() {
        let mut lanes = Lanes::default();
        let (open, closed) = (lanes.id("open"), lanes.id("closed"));
        for (id, state) in [(open, LaneState::Open), (closed, CLOSED)] {
            lanes.set_state(id, state);
            lanes[id].set_dead_letters(7);
        }
        lanes.on_schema_found();
        assert_eq!(lanes[open].dead_letters(), 0);
        assert_eq!(lanes[closed].dead_letters(), 7);
        assert_eq!(lanes.take_opened().as_deref(), Some("open"));
    }

    #[test]
    fn a_row_waits_behind_at_most_one_isolated_dead_letter() {
        let mut lane = Lane::new("t");
        lane.push_isolated(Seq(1));
        lane.push_isolated(Seq(2));
        assert_eq!(lane.front(|_| false), Some(Seq(1)));
        lane.pop_front();
        assert_eq!(lane.front(|_| false), None, "the first is in the sink");
        lane.push(Seq(3), start());
        assert_eq!(lane.front(|_| true), Some(Seq(3)));
        assert_eq!(*lane.waiting(), [Seq(3), Seq(2)]);
    }

    #[test]
    fn a_trial_neither_restarts_the_wait_nor_makes_dead_letters_due() {
        let (mut lanes, mut now) = (Lanes::default(), start());
        let (id, began) = (lanes.id("t"), now.instant);
        lanes.set_state(id, CLOSED);
        lanes[id].push(Seq(1), now);
        lanes[id].set_dead_letters(1);
        lanes.update_timers(now);
        now.instant += Duration::from_secs(30);
        lanes.set_state(id, LaneState::Trial);
        lanes[id].pop_front();
        lanes.update_timers(now);
        let timers = [lanes[id].waiting_since(), lanes[id].closed_since()];
        assert_eq!(timers.map(|at| at.unwrap().instant), [began; 2]);
        assert_eq!(lanes.take_opened(), None);

        lanes.set_state(id, LaneState::Open);
        assert!(lanes[id].waiting_since().is_none());
        assert_eq!(lanes.take_opened().as_deref(), Some("t"));
    }
}
