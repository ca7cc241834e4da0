//! The keys that a publisher holds by the [`rule`](super::rule), and how far each is with its release. Only what is known in
//! memory; no SQL, no clock.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use super::again::Cause;
use crate::core::record::stored::LogPosition;

/// Letters of a key that are taken at once, at most.
pub const BATCH: usize = 500;

/// Whose order counts: a key in one topic. A NULL key has no order.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct HoldKey {
    /// Rows of all tables with `on_poison = "hold-key"` wait for each other: 0. Each other table has a number of its own; it has
    /// held rows only from before it was configured so.
    pub group: usize,
    /// The number of the topic; where none could be made of the row, that of the empty name.
    pub topic: usize,
    pub key: Box<[u8]>,
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// On an operator or the next retry.
    Waits,
    /// Its letters may be taken.
    Ready,
    /// They are being taken, or in flight.
    Busy,
}

#[derive(Debug)]
struct Hold {
    /// A key that was released and is held again is another hold.
    born: u64,
    /// The first open letter: rows behind it are held, one before it is a repetition.
    cause: Cause,
    /// Open letters in the table that are not in flight, as far as known.
    waiting: usize,
    /// Held, and not in the table yet.
    unwritten: BTreeSet<LogPosition>,
    flying: usize,
    /// Another one whenever a letter of the key fails: those taken before belong behind it.
    revision: u64,
    step: Step,
}

/// A key to take letters of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Turn {
    pub hold_key: HoldKey,
    /// Only letters before it: one behind is not in the table yet.
    pub below: Option<LogPosition>,
    /// What is left may fit one batch: then the key is free once it is taken, provided that no row
    /// of it comes meanwhile.
    pub last: bool,
    /// Nothing is in the table to take, as far as known.
    pub is_empty: bool,
}

/// The held keys of one group in one topic.
type Line = HashMap<Box<[u8]>, Hold>;

#[derive(Debug, Default)]
pub struct Held {
    /// By group and topic.
    lines: BTreeMap<(usize, usize), Line>,
    keys: usize,
    ready: VecDeque<HoldKey>,
    revision: u64,
}

/// Then places alone tell which comes first.
fn is_other_table(a: &Cause, b: &Cause) -> bool {
    let tables = a.rank.as_ref().zip(b.rank.as_ref());
    tables.is_some_and(|(a, b)| a.outbox != b.outbox)
}

impl Held {
    /// Held keys.
    pub fn len(&self) -> usize {
        self.keys
    }

    pub fn is_empty(&self) -> bool {
        self.keys == 0
    }

    fn get(&self, group: usize, topic: usize, key: &[u8]) -> Option<&Hold> {
        self.lines.get(&(group, topic))?.get(key)
    }

    fn get_mut(&mut self, of: &HoldKey) -> Option<&mut Hold> {
        self.lines.get_mut(&(of.group, of.topic))?.get_mut(&of.key)
    }

    /// The letter that rows of this key wait behind.
    pub fn cause(&self, group: usize, topic: usize, key: &[u8]) -> Option<&Cause> {
        self.get(group, topic, key).map(|hold| &hold.cause)
    }

    pub fn contains(&self, of: &HoldKey) -> bool {
        self.get(of.group, of.topic, &of.key).is_some()
    }

    /// The revision of letters that are taken now.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// A letter that was taken belongs behind another one that failed since.
    pub fn is_behind(&self, of: &HoldKey, place: LogPosition, revision: u64) -> bool {
        let hold = self.get(of.group, of.topic, &of.key);
        hold.is_some_and(|hold| hold.revision > revision && place > hold.cause.place)
    }

    /// The key is held from now on, with `cause` as its first open letter if it is older than what
    /// is known.
    fn hold(&mut self, of: &HoldKey, cause: Cause) -> &mut Hold {
        let line = self.lines.entry((of.group, of.topic)).or_default();
        let (keys, revision) = (&mut self.keys, &mut self.revision);
        let hold = line.entry(of.key.clone()).or_insert_with(|| {
            *keys += 1;
            *revision += 1;
            Hold {
                born: *revision,
                cause: cause.clone(),
                waiting: 0,
                unwritten: BTreeSet::new(),
                flying: 0,
                revision: 0,
                step: Step::Waits,
            }
        });
        if is_other_table(&hold.cause, &cause) {
            hold.cause.rank = None;
        }
        if !hold.cause.precedes(cause.place, cause.rank.as_ref()) {
            hold.cause = cause;
        }
        hold
    }

    /// As the table says at the start: the first open letter of an outbox table, and how many there are.
    pub fn load(&mut self, of: &HoldKey, cause: Cause, waiting: usize) {
        self.hold(of, cause).waiting += waiting;
    }

    /// A row failed: the key is held from now on, and letters of it that were taken before belong behind it.
    pub fn hold_cause(&mut self, of: &HoldKey, cause: Cause) {
        self.revision += 1;
        let (revision, place) = (self.revision, cause.place);
        let hold = self.hold(of, cause);
        hold.revision = revision;
        hold.unwritten.insert(place);
    }

    /// A row of a held key. What comes behind it waits for it, too, whatever its `order_by`.
    pub fn hold_row(&mut self, of: &HoldKey, place: LogPosition) {
        if let Some(hold) = self.get_mut(of) {
            hold.unwritten.insert(place);
            hold.cause.rank = None;
        }
    }

    /// A held row is in the table.
    pub fn written(&mut self, of: &HoldKey, place: LogPosition) {
        if let Some(hold) = self.get_mut(of) {
            hold.waiting += usize::from(hold.unwritten.remove(&place));
        }
    }

    /// A letter that was sent failed by its own fault: it is the cause now, and those of the key
    /// that were taken with it belong behind it. It stays in flight until that is written.
    pub fn failed(&mut self, of: &HoldKey, place: LogPosition) {
        self.revision += 1;
        let revision = self.revision;
        let hold = self.hold(of, place.into());
        (hold.cause, hold.revision) = (place.into(), revision);
    }

    /// What became of a letter that was taken is in the table; `open`: it is an open one again.
    /// `born`: the hold that it was taken of.
    pub fn landed(&mut self, of: &HoldKey, born: u64, open: bool) {
        let Some(hold) = self.get_mut(of) else { return };
        hold.waiting += usize::from(open);
        if hold.born != born {
            return;
        }
        hold.flying = hold.flying.saturating_sub(1);
        if hold.flying == 0 && hold.step == Step::Busy {
            self.make_ready(of);
        }
    }

    /// Its first open letter may be sent, or was closed.
    pub fn make_ready(&mut self, of: &HoldKey) {
        if let Some(hold) = self
            .get_mut(of)
            .filter(|hold| hold.step != Step::Ready && hold.flying == 0)
        {
            hold.step = Step::Ready;
            self.ready.push_back(of.clone());
        }
    }

    /// As [`Held::make_ready`], unless something is being done about it already.
    pub fn wake(&mut self, of: &HoldKey) {
        if self
            .get_mut(of)
            .is_some_and(|hold| hold.step == Step::Waits)
        {
            self.make_ready(of);
        }
    }

    /// How many keys have letters to take.
    pub fn ready(&self) -> usize {
        self.ready.len()
    }

    /// The key whose turn it is.
    /// `batch`: letters that are taken at once.
    pub fn turn(&self, batch: usize) -> Option<Turn> {
        let hold_key = self.ready.front()?;
        let hold = self.get(hold_key.group, hold_key.topic, &hold_key.key)?;
        Some(Turn {
            hold_key: hold_key.clone(),
            below: hold.unwritten.first().copied(),
            last: hold.waiting + hold.unwritten.len() <= batch,
            is_empty: hold.waiting == 0,
        })
    }

    /// Letters of a key are being taken or sent.
    pub fn is_releasing(&self) -> bool {
        let mut holds = self.lines.values().flat_map(HashMap::values);
        holds.any(|hold| hold.step != Step::Waits && hold.waiting + hold.flying > 0)
    }

    pub fn has_unwritten(&self, of: &HoldKey) -> bool {
        let hold = self.get(of.group, of.topic, &of.key);
        hold.is_some_and(|hold| !hold.unwritten.is_empty())
    }

    /// Its letters are being taken.
    pub fn take_turn(&mut self) {
        if let Some(hold_key) = self.ready.pop_front()
            && let Some(hold) = self.get_mut(&hold_key)
        {
            hold.step = Step::Busy;
        }
    }

    /// Not now: the others first.
    pub fn put_off(&mut self) {
        if !self.ready.is_empty() {
            self.ready.rotate_left(1);
        }
    }

    /// This many letters were taken, and this many open ones are left in the table. Returns the hold's
    /// number.
    pub fn taken(&mut self, of: &HoldKey, taken: usize, left: usize) -> u64 {
        self.get_mut(of).map_or(0, |hold| {
            (hold.flying, hold.waiting) = (taken, left);
            hold.step = Step::Busy;
            hold.born
        })
    }

    /// Nothing can be taken: the first open letter in the table waits itself. An earlier row that isn't there
    /// yet stays the cause.
    pub fn waits_for(&mut self, of: &HoldKey, cause: LogPosition) {
        if let Some(hold) = self.get_mut(of) {
            hold.step = Step::Waits;
            if hold.unwritten.first().is_none_or(|first| cause < *first) {
                hold.cause = cause.into();
            }
        }
    }

    /// The stream has not reached its `first` open letter yet. The next poll tries again. If the cause was closed, that letter
    /// becomes the cause. Rows before it are then free, and can try a topic that refused records.
    pub fn waits_for_stream(&mut self, of: &HoldKey, first: Option<LogPosition>) {
        let Some(hold) = self.get_mut(of) else { return };
        hold.step = Step::Waits;
        if let Some(first) = first.filter(|first| hold.cause.place < *first) {
            self.waits_for(of, first);
        }
    }

    /// Nothing can be taken yet.
    pub fn not_yet(&mut self, of: &HoldKey) {
        if let Some(hold) = self.get_mut(of) {
            hold.step = Step::Busy;
            hold.flying = 0;
            self.make_ready(of);
        }
    }

    /// The key is free: its rows follow its letters.
    pub fn release(&mut self, of: &HoldKey) {
        if let Some(line) = self.lines.get_mut(&(of.group, of.topic)) {
            self.keys -= usize::from(line.remove(&of.key).is_some());
            if line.is_empty() {
                self.lines.remove(&(of.group, of.topic));
            }
        }
        self.ready.retain(|ready| ready != of);
    }

    /// A new stream: what is held is read from the table.
    pub fn clear(&mut self) {
        let revision = self.revision + 1;
        *self = Held {
            revision,
            ..Held::default()
        };
    }

    /// The keys with the most letters, and how many those are.
    pub fn largest(&self, count: usize) -> Vec<(HoldKey, usize)> {
        let lines = self.lines.iter();
        let mut keys: Vec<_> = lines
            .flat_map(|((group, topic), line)| {
                line.iter().map(|(key, hold)| {
                    let (group, topic, key) = (*group, *topic, key.clone());
                    let hold_key = HoldKey { group, topic, key };
                    (hold_key, hold.waiting + hold.unwritten.len())
                })
            })
            .collect();
        keys.sort_by(|a, b| b.1.cmp(&a.1).then_with(|| a.0.key.cmp(&b.0.key)));
        keys.truncate(count);
        keys
    }
}
