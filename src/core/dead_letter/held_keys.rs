//! The keys that a publisher holds by the [`rule`](super::rule), and the progress of their release.
//! They are kept in memory because every row is looked up here.
//!
//! | from | to | when |
//! |---|---|---|
//! | | `Blocked` | a row of the key fails, or the table has an open dead letter at the start |
//! | `Blocked` | `Ready` | a poll finds that the first open dead letter may be sent, or was ignored |
//! | `Ready` | `Releasing` | a batch of its dead letters is requested |
//! | `Releasing` | `Blocked` | the first one waits for a retry, an operator or the stream |
//! | `Releasing` | `Ready` | the outcomes of the batch are written, or the request fails |
//! | `Releasing` | | the last dead letters are in the ledger: the key is free |
//!
//! Invariant: a key is in the queue `ready` exactly while it is `Ready`, and only once.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    time::Instant,
};

use super::{key_share::BatchPace, messages::TableGroups, reread::Cause};
use crate::core::{
    lane::LaneId,
    ledger::OpenRow,
    record::{
        hold_key::{HoldKey, Release},
        mapping::OnPoison,
        shape::Shape,
        stored::LogPosition,
    },
};

#[derive(Debug, PartialEq, Eq)]
enum Phase {
    Blocked,
    Ready,
    Releasing,
}

#[derive(Debug)]
struct KeyState {
    /// A key that is freed and held again gets a new id.
    hold_id: u64,
    /// The first open dead letter. Later rows are held; an earlier row is a repeat and is sent.
    cause: Cause,
    /// Open dead letters in the table that are not in flight, as far as known.
    stored: usize,
    /// Dead letters that are not in the table yet.
    unwritten: BTreeSet<LogPosition>,
    in_flight: usize,
    /// When its last batch was taken.
    taken_at: Option<Instant>,
    pace: BatchPace,
    /// The revision at the key's last failure.
    failed_at: u64,
    phase: Phase,
    /// A row was held during this release.
    is_busy: bool,
}

/// The key whose dead letters are requested next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadyKey {
    pub key: HoldKey,
    /// The first dead letter that is not in the table yet. Only earlier ones may be taken.
    pub first_unwritten: Option<LogPosition>,
    /// All remaining dead letters, written or not, as far as known.
    pub rest: usize,
    pub pace: BatchPace,
    /// The dead letters that the table has to take, as far as known.
    pub stored: usize,
    /// New rows of the key are arriving.
    pub is_busy: bool,
}

type KeysOfLane = HashMap<Box<[u8]>, KeyState>;

#[derive(Debug, Default)]
pub struct HeldKeys {
    /// By group and lane, then by key, so that a lookup needs no owned key.
    keys: BTreeMap<(usize, LaneId), KeysOfLane>,
    len: usize,
    ready: VecDeque<HoldKey>,
    /// The number of keys in `ready`, for each lane that has any.
    ready_by_lane: BTreeMap<LaneId, usize>,
    /// Rises with each new hold and each failure.
    revision: u64,
    /// The table at index `n` is group `n + 1`; see [`HoldKey::group`].
    tables_without_key_hold: Vec<Box<str>>,
}

impl HeldKeys {
    /// Frees all keys for a new stream, which loads them from the table.
    pub fn restart(&mut self, tables_without_key_hold: Vec<Box<str>>) {
        *self = HeldKeys {
            revision: self.revision + 1,
            tables_without_key_hold,
            ..HeldKeys::default()
        };
    }

    pub fn group_of(&self, shape: &Shape) -> usize {
        match shape.mapping.on_poison {
            OnPoison::HoldKey => 0,
            _ => self.find_group(|name| shape.mapping.table.is(name)),
        }
    }

    pub fn group_of_table(&self, outbox: &str) -> usize {
        self.find_group(|name| name == outbox)
    }

    fn find_group(&self, is_table: impl Fn(&str) -> bool) -> usize {
        let mut tables = self.tables_without_key_hold.iter();
        let index = tables.position(|name| is_table(name));
        index.map_or(0, |index| index + 1)
    }

    /// Returns the tables of a group. While the rows of table `being_read` are published, group 0
    /// consists of that table alone.
    pub fn tables(&self, group: usize, being_read: Option<&str>) -> TableGroups {
        let others = self.tables_without_key_hold.iter().map(|name| &**name);
        let only = match group.checked_sub(1) {
            Some(index) => others.clone().nth(index),
            None => being_read,
        };
        let without = others.filter(|name| Some(*name) != only);
        TableGroups {
            only: only.map(str::to_owned),
            without: without.map(str::to_owned).collect(),
        }
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    fn get(&self, key: &HoldKey) -> Option<&KeyState> {
        self.keys.get(&(key.group, key.lane))?.get(&key.key)
    }

    fn get_mut(&mut self, key: &HoldKey) -> Option<&mut KeyState> {
        self.keys.get_mut(&(key.group, key.lane))?.get_mut(&key.key)
    }

    /// Returns the key's first open dead letter.
    pub fn cause(&self, group: usize, lane: LaneId, key: &[u8]) -> Option<&Cause> {
        Some(&self.keys.get(&(group, lane))?.get(key)?.cause)
    }

    pub fn cause_of(&self, key: &HoldKey) -> Option<&Cause> {
        self.cause(key.group, key.lane, &key.key)
    }

    pub fn contains(&self, key: &HoldKey) -> bool {
        self.get(key).is_some()
    }

    pub fn has_unwritten(&self, key: &HoldKey) -> bool {
        self.get(key).is_some_and(|held| !held.unwritten.is_empty())
    }

    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns whether the row is a released dead letter, and an earlier event of its key has failed
    /// since the release.
    pub fn is_behind_failure(&self, row: &OpenRow) -> bool {
        let Some(letter) = &row.letter else {
            return false;
        };
        let (Some(release), Some(place)) = (&letter.release, letter.place) else {
            return false;
        };
        let held = self.get(&release.key);
        held.is_some_and(|held| held.failed_at > release.revision && place > held.cause.place)
    }

    /// Returns whether dead letters of any key are about to leave the table, or have left it.
    pub fn is_releasing(&self) -> bool {
        let mut keys = self.keys.values().flat_map(HashMap::values);
        keys.any(|held| held.phase != Phase::Blocked && held.stored + held.in_flight > 0)
    }

    // Holding.

    /// Holds the key. `cause` becomes its first open dead letter unless an earlier one is known.
    fn hold(&mut self, key: &HoldKey, cause: Cause) -> &mut KeyState {
        let keys = self.keys.entry((key.group, key.lane)).or_default();
        let held = keys.entry(key.key.clone()).or_insert_with(|| {
            self.len += 1;
            self.revision += 1;
            KeyState {
                hold_id: self.revision,
                cause: cause.clone(),
                stored: 0,
                unwritten: BTreeSet::new(),
                in_flight: 0,
                taken_at: None,
                pace: BatchPace::default(),
                failed_at: 0,
                phase: Phase::Blocked,
                is_busy: false,
            }
        });
        // Values of `order_by` of different tables cannot be compared, so positions decide.
        let ranks = held.cause.rank.as_ref().zip(cause.rank.as_ref());
        if ranks.is_some_and(|(known, new)| known.outbox != new.outbox) {
            held.cause.rank = None;
        }
        if !held.cause.precedes(cause.place, cause.rank.as_ref()) {
            held.cause = cause;
        }
        held
    }

    /// Adds the open dead letters that one outbox table has for this key at the start.
    pub fn load(&mut self, key: &HoldKey, first: Cause, letters: usize) {
        self.hold(key, first).stored += letters;
    }

    /// Holds the key of a row that failed. Later dead letters in flight go back behind it.
    pub fn hold_cause(&mut self, key: &HoldKey, cause: Cause) {
        self.revision += 1;
        let (revision, place) = (self.revision, cause.place);
        let held = self.hold(key, cause);
        held.failed_at = revision;
        held.unwritten.insert(place);
    }

    /// Adds a row to its held key. All later rows wait too, whatever their `order_by`.
    /// Returns whether the key is being released.
    pub fn hold_row(&mut self, key: &HoldKey, place: LogPosition) -> bool {
        self.get_mut(key).is_some_and(|held| {
            held.unwritten.insert(place);
            held.cause.rank = None;
            held.is_busy = held.phase != Phase::Blocked;
            held.is_busy
        })
    }

    /// Counts a new dead letter as stored.
    pub fn on_stored(&mut self, key: &HoldKey, place: LogPosition) {
        if let Some(held) = self.get_mut(key) {
            held.stored += usize::from(held.unwritten.remove(&place));
        }
    }

    /// Makes a redelivered dead letter that failed the cause, also if the key was freed meanwhile.
    /// Later dead letters in flight go back behind it.
    pub fn on_failed(&mut self, key: &HoldKey, place: LogPosition) {
        self.revision += 1;
        let revision = self.revision;
        let held = self.hold(key, place.into());
        (held.cause, held.failed_at) = (place.into(), revision);
    }

    // Releasing.

    /// Makes a blocked key ready.
    pub fn wake(&mut self, key: &HoldKey) {
        if self.get(key).map(|held| &held.phase) == Some(&Phase::Blocked) {
            self.make_ready(key);
        }
    }

    fn make_ready(&mut self, key: &HoldKey) {
        if let Some(held) = self.get_mut(key)
            && held.phase != Phase::Ready
            && held.in_flight == 0
        {
            held.phase = Phase::Ready;
            self.ready.push_back(key.clone());
            *self.ready_by_lane.entry(key.lane).or_default() += 1;
        }
    }

    /// Counts a key of this lane that has left the queue `ready`.
    fn on_dequeued(&mut self, lane: LaneId) {
        if let Some(keys @ 2..) = self.ready_by_lane.remove(&lane) {
            self.ready_by_lane.insert(lane, keys - 1);
        }
    }

    pub fn ready_by_lane(&self) -> &BTreeMap<LaneId, usize> {
        &self.ready_by_lane
    }

    pub fn ready_keys(&self) -> usize {
        self.ready.len()
    }

    /// Returns the first ready key.
    pub fn first_ready_key(&self) -> Option<ReadyKey> {
        let key = self.ready.front()?;
        let held = self.get(key)?;
        Some(ReadyKey {
            key: key.clone(),
            first_unwritten: held.unwritten.first().copied(),
            rest: held.stored + held.unwritten.len(),
            pace: held.pace,
            stored: held.stored,
            is_busy: held.is_busy || !held.unwritten.is_empty(),
        })
    }

    /// Moves the first ready key behind the others.
    pub fn postpone_ready_key(&mut self) {
        if !self.ready.is_empty() {
            self.ready.rotate_left(1);
        }
    }

    /// Starts the release of the first ready key.
    pub fn release_ready_key(&mut self) {
        if let Some(key) = self.ready.pop_front()
            && let Some(held) = self.get_mut(&key)
        {
            debug_assert_eq!(held.phase, Phase::Ready, "{key:?} was in the ready queue");
            held.phase = Phase::Releasing;
            self.on_dequeued(key.lane);
        }
    }

    /// Records that `taken` dead letters are in flight and `left` remain. Returns the hold's id.
    pub fn on_taken(&mut self, now: Instant, key: &HoldKey, taken: usize, left: usize) -> u64 {
        self.get_mut(key).map_or(0, |held| {
            (held.in_flight, held.stored) = (taken, left);
            if taken > 0 {
                held.taken_at = Some(now);
                held.pace.rows = taken;
            }
            held.phase = Phase::Releasing;
            held.hold_id
        })
    }

    /// Records that the outcome of a released dead letter is written. `is_open`: it was not resolved.
    pub fn on_settled(&mut self, now: Instant, release: &Release, is_open: bool) {
        let Some(held) = self.get_mut(&release.key) else {
            return;
        };
        held.stored += usize::from(is_open);
        if held.hold_id != release.hold_id {
            return;
        }
        held.in_flight = held.in_flight.saturating_sub(1);
        if held.in_flight == 0 && held.phase == Phase::Releasing {
            held.pace.took = now.duration_since(held.taken_at.unwrap_or(now));
            self.make_ready(&release.key);
        }
    }

    /// Blocks the key, because the table's `first` open dead letter waits for a retry or an operator.
    /// An earlier dead letter that is not written yet remains the cause.
    pub fn block(&mut self, key: &HoldKey, first: LogPosition) {
        if let Some(held) = self.get_mut(key) {
            held.phase = Phase::Blocked;
            if held.unwritten.first().is_none_or(|place| first < *place) {
                held.cause = first.into();
            }
        }
    }

    /// Blocks the key until the next poll, because the stream has not reached its `first` open dead
    /// letter. If the cause was closed, that one becomes the cause, which frees the rows before it.
    pub fn block_until_read(&mut self, key: &HoldKey, first: Option<LogPosition>) {
        let Some(held) = self.get_mut(key) else {
            return;
        };
        held.phase = Phase::Blocked;
        if let Some(first) = first.filter(|first| held.cause.place < *first) {
            self.block(key, first);
        }
    }

    /// Makes the key ready again after a request that took nothing.
    pub fn retry(&mut self, key: &HoldKey) {
        if let Some(held) = self.get_mut(key) {
            (held.phase, held.in_flight) = (Phase::Releasing, 0);
            self.make_ready(key);
        }
    }

    /// Frees the key: its next rows follow its dead letters in the ledger.
    pub fn free(&mut self, key: &HoldKey) {
        if self.get(key).is_some_and(|held| held.phase == Phase::Ready) {
            self.ready.retain(|ready| ready != key);
            self.on_dequeued(key.lane);
        }
        if let Some(keys) = self.keys.get_mut(&(key.group, key.lane)) {
            self.len -= usize::from(keys.remove(&key.key).is_some());
            if keys.is_empty() {
                self.keys.remove(&(key.group, key.lane));
            }
        }
    }
}
