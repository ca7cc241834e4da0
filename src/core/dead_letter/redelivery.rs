//! Dead letters on their way from the table back into the ledger.
//!
//! Dead letters of a held key are *taken*: in order, one batch of a key at a time. All others are
//! *fetched* by id, in any order, after a poll has found them.
//!
//! The last batch of a key is its *final release*. Reading pauses from before the request until the
//! reply, so that no row of the key is held in between. Otherwise a busy key would never be freed.

use std::collections::HashMap;

use super::{
    Context, Dispatched,
    held_keys::{HeldKeys, Turn},
    messages::{Body, DeadLetter, Polled, Request, Take, Taken, Wanted},
    reread::Reread,
    write_queue::WriteQueue,
};
use crate::{
    core::{
        lane::{LaneId, Lanes},
        ledger::{self, Content, Ledger, Row, Seq},
        record::{
            hold_key::{HoldKey, Release},
            relation::Relations,
            row::Origin,
            stored::{LogPosition, StoredRecord},
        },
        sink::{Fault, LaneState},
    },
    fault,
};

/// The most dead letters of a key that one request takes.
const MAX_BATCH: usize = 500;

/// A dead letter in the ledger.
#[derive(Debug)]
struct InFlight {
    lane: LaneId,
    bytes: u64,
    /// The held key that it was taken from.
    key: Option<HoldKey>,
}

/// A take whose reply is outstanding.
struct PendingTake {
    key: HoldKey,
    is_final: bool,
    /// The revision of the held keys at the request.
    revision: u64,
}

pub struct Redelivery {
    /// Dead letters in one take. Twice as many may be in flight.
    batch: usize,
    /// Bytes of dead letters that may be in flight; a larger one goes alone.
    max_bytes: u64,
    in_flight: HashMap<i64, InFlight>,
    pending_take: Option<PendingTake>,
    is_in_final_release: bool,
    /// Dead letters that the last poll found, and that are not fetched yet.
    to_fetch: Vec<(i64, LaneId)>,
    /// A dead letter was left in the table for lack of room, or because its row is not read yet.
    needs_poll: bool,
}

impl Redelivery {
    /// `rows` and `bytes` are the limits of the ledger.
    pub fn new(rows: usize, bytes: u64) -> Self {
        Redelivery {
            batch: (rows / 2).clamp(1, MAX_BATCH),
            max_bytes: bytes / 2,
            in_flight: HashMap::new(),
            pending_take: None,
            is_in_final_release: false,
            to_fetch: Vec::new(),
            needs_poll: false,
        }
    }

    pub fn restart(&mut self) {
        self.in_flight.clear();
        self.to_fetch.clear();
        (self.pending_take, self.is_in_final_release) = (None, false);
    }

    pub fn has_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    pub fn is_in_flight(&self, id: i64) -> bool {
        self.in_flight.contains_key(&id)
    }

    pub fn in_flight_ids(&self) -> Vec<i64> {
        self.in_flight.keys().copied().collect()
    }

    pub fn needs_poll(&self) -> bool {
        self.needs_poll
    }

    #[inline]
    pub fn is_in_final_release(&self) -> bool {
        self.is_in_final_release
    }

    /// Lets reading continue, unless the take is already requested.
    pub fn abandon_final_release(&mut self, held: &mut HeldKeys) {
        if self.pending_take.is_none() && std::mem::take(&mut self.is_in_final_release) {
            held.skip_turn();
        }
    }

    /// Returns how many more dead letters may be in flight.
    fn free_slots(&self) -> usize {
        (2 * self.batch).saturating_sub(self.in_flight.len())
    }

    /// Returns how many more bytes may be in flight, or `None` if there is no room.
    fn free_bytes(&self, ledger: &Ledger) -> Option<u64> {
        if fault!(TakeTooMuch) {
            return Some(1 << 30);
        }
        let free = self.max_bytes.checked_sub(ledger.letter_bytes());
        free.filter(|free| *free > 0)
    }

    /// Returns a test for whether a lane's dead letters use as much room as is left, in number or in
    /// bytes. They may wait for a broker that is down, and must leave room for other lanes.
    fn exceeds_share(&self, free_bytes: u64) -> impl Fn(LaneId) -> bool + use<> {
        let mut used = HashMap::<LaneId, (usize, u64)>::new();
        for letter in self.in_flight.values() {
            let (letters, bytes) = used.entry(letter.lane).or_default();
            (*letters, *bytes) = (*letters + 1, *bytes + letter.bytes);
        }
        let free_slots = self.free_slots();
        move |lane| {
            let (letters, bytes) = used.get(&lane).copied().unwrap_or_default();
            letters >= free_slots || bytes >= free_bytes
        }
    }

    /// Returns the request for the next batch of a held key, if one may be taken now.
    pub fn next_take(
        &mut self,
        cx: &mut Context,
        dispatched: Dispatched,
        held: &mut HeldKeys,
        writes: &WriteQueue,
        reread: &Reread,
    ) -> Option<Take> {
        let free_bytes = self.free_bytes(cx.ledger)?;
        if self.pending_take.is_some() {
            return None;
        }
        self.is_in_final_release = false;
        let turn = self.next_turn(cx.lanes, held, writes, free_bytes)?;
        let key = turn.key;
        let lane = &cx.lanes[key.lane];
        let Some(mut below) = reread.read_up_to(cx.ledger) else {
            held.skip_turn();
            return None;
        };
        // Reading must not wait for a long queue of writes. In a closed lane the batch fails, so the
        // key stays held anyway.
        let is_blocked = cx.lanes.is_blocked(key.lane);
        let is_final = turn.is_last && !writes.is_longer_than(self.batch) && !is_blocked;
        if is_final {
            // Nor must it wait for a sink that is down.
            if !dispatched.is_sink_ready {
                return None;
            }
            self.is_in_final_release = true;
            let is_dispatched = cx.ledger.first_from(dispatched.cursor).is_none();
            if held.has_unwritten(&key) || !is_dispatched || !lane.waiting().is_empty() {
                return None;
            }
        }
        // A row that waits in the lane is not held yet, and can precede rows that were held since.
        let waiting = first_waiting(cx, key.lane).map(|row| reread.position_of(row));
        if let (Some(waiting), Some(cause)) = (waiting, held.cause_of(&key))
            && cause.place > waiting
        {
            // The key stays ready, so that `max_held_rows` does not stop the publisher meanwhile.
            held.skip_turn();
            return None;
        }
        if !fault!(TakeTooFar) {
            let undispatched = first_undispatched(cx.ledger, dispatched);
            let undispatched = undispatched.map(|row| reread.position_of(row));
            let bounds = [turn.first_unwritten, waiting, undispatched];
            below = bounds.into_iter().flatten().fold(below, LogPosition::min);
        }
        let take = Take {
            tables: held.tables(key.group, reread.table()),
            topic: lane.name().to_owned(),
            key: key.key.to_vec(),
            below,
            max_rows: self.batch.min(self.free_slots() / 2).max(1),
            max_bytes: share(free_bytes),
            except: self.in_flight_ids(),
        };
        self.pending_take = Some(PendingTake {
            key,
            is_final,
            revision: held.revision(),
        });
        held.take_turn();
        Some(take)
    }

    /// Returns the first ready key that has room and whose lane's state is known.
    fn next_turn(
        &self,
        lanes: &mut Lanes,
        held: &mut HeldKeys,
        writes: &WriteQueue,
        free_bytes: u64,
    ) -> Option<Turn> {
        if held.ready_keys() == 0 {
            return None;
        }
        let exceeds_share = self.exceeds_share(free_bytes);
        for _ in 0..held.ready_keys() {
            let turn = held.turn(self.batch)?;
            // A batch makes room among the held rows and needs memory. Freeing a key does neither.
            let has_room = if turn.is_empty {
                !writes.overflows()
            } else {
                !exceeds_share(turn.key.lane)
            };
            // A key can be held again while its last batch is in flight. A take would overtake that.
            let is_of_key = |letter: &InFlight| letter.key.as_ref() == Some(&turn.key);
            if has_room && !self.in_flight.values().any(is_of_key) {
                let lane = &mut lanes[turn.key.lane];
                // The lane with the empty name, for rows that cannot be routed, never has a state.
                if lane.state() != LaneState::Unknown || lane.name().is_empty() {
                    return Some(turn);
                }
                lane.want_state();
            }
            held.skip_turn();
        }
        None
    }

    /// Makes the key ready again after a take that failed.
    pub fn on_take_failed(&mut self, held: &mut HeldKeys) {
        self.is_in_final_release = false;
        if let Some(pending) = self.pending_take.take() {
            held.retry(&pending.key);
        }
    }

    /// Updates the key after a take, and frees it if nothing of it is left. Returns the release with
    /// which the dead letters are to be opened, if there are any.
    pub fn on_taken(
        &mut self,
        cx: &Context,
        dispatched: Dispatched,
        held: &mut HeldKeys,
        taken: &Taken,
    ) -> Option<Release> {
        self.is_in_final_release = false;
        let pending = self.pending_take.take()?;
        let key = pending.key;
        let is_exhausted = taken.left == 0 && !held.has_unwritten(&key);
        let frees_early = fault!(ReleaseEarly);
        if taken.letters.is_empty() {
            match taken.waits_for {
                Some(first) => held.block(&key, first),
                None if is_exhausted || frees_early => held.free(&key),
                // The next turn takes the dead letters that are still being written.
                None if taken.left == 0 => {
                    held.on_taken(&key, 0, 0);
                    held.retry(&key);
                }
                None => {
                    self.needs_poll = true;
                    held.block_until_read(&key, taken.not_yet);
                }
            }
            return None;
        }
        // Reading has paused, but a row that waited for room can have been opened since. It stands
        // before the batch in the ledger, so it must be held.
        let has_row = first_undispatched(cx.ledger, dispatched).is_some()
            || first_waiting(cx, key.lane).is_some();
        // Rows can overtake an isolated dead letter, so its key stays held until it is resolved.
        let is_isolated = taken.letters.iter().any(|letter| letter.failed);
        let hold_id = held.on_taken(&key, taken.letters.len(), taken.left);
        // Free the key before the batch is opened: a broken dead letter fails there, and holds it again.
        if (pending.is_final && is_exhausted && !has_row && !is_isolated) || frees_early {
            held.free(&key);
        }
        Some(Release {
            key,
            hold_id,
            revision: pending.revision,
        })
    }

    /// Queues the polled held keys for release, and chooses the other replays to fetch. Returns
    /// whether there is anything to fetch.
    pub fn on_polled(
        &mut self,
        cx: &mut Context,
        held: &mut HeldKeys,
        reread: &Reread,
        polled: &Polled,
    ) -> bool {
        self.needs_poll = polled.next.is_some();
        self.to_fetch.clear();
        for wanted in polled.first.iter().chain(&polled.ignored) {
            wake_key(cx.lanes, held, reread, wanted);
        }
        let exceeds_share = self.exceeds_share(self.free_bytes(cx.ledger).unwrap_or(0));
        let free_slots = self.free_slots();
        let mut shares = HashMap::new();
        for wanted in &polled.replaying {
            // A resend has no position, and no order within its key.
            let has_order = wanted.place.is_some();
            if self.is_in_flight(wanted.id)
                || (has_order && wake_key(cx.lanes, held, reread, wanted))
            {
                continue;
            }
            let is_read = |place| reread.is_read(cx.ledger, &wanted.outbox, place);
            if !wanted.place.is_none_or(is_read) {
                self.needs_poll = true;
                continue;
            }
            let lane = cx.lanes.id(&wanted.topic);
            let left = shares.entry(lane).or_insert(share(free_slots as u64));
            if exceeds_share(lane) || *left == 0 || self.to_fetch.len() >= free_slots {
                self.needs_poll = true;
                continue;
            }
            *left -= 1;
            self.to_fetch.push((wanted.id, lane));
        }
        !self.to_fetch.is_empty()
    }

    /// Returns the request for those of the chosen replays whose lanes have room.
    pub fn next_fetch(&mut self, ledger: &Ledger) -> Option<Request> {
        if self.to_fetch.is_empty() {
            return None;
        }
        let free_bytes = self.free_bytes(ledger)?;
        let exceeds_share = self.exceeds_share(free_bytes);
        let letters = self.to_fetch.iter();
        let letters = letters.filter(|(_, lane)| !exceeds_share(*lane));
        let ids: Vec<i64> = letters.map(|(id, _)| *id).collect();
        self.needs_poll |= ids.len() < self.to_fetch.len();
        let max_bytes = share(free_bytes);
        (!ids.is_empty()).then_some(Request::Fetch { ids, max_bytes })
    }

    /// Returns whether nothing is left to fetch. A reply lacks the dead letters that did not fit; an
    /// empty one means that none is `replaying` any more.
    pub fn on_fetched(&mut self, letters: &[DeadLetter]) -> bool {
        let is_missing = |id: i64| letters.iter().all(|letter| letter.id != id);
        self.to_fetch
            .retain(|(id, _)| !letters.is_empty() && is_missing(*id));
        self.to_fetch.is_empty()
    }

    /// Opens a dead letter in the ledger, where it stays until its outcome is written. The error is
    /// the row and fault of one that is open but cannot be sent.
    pub fn open(
        &mut self,
        cx: &mut Context,
        relations: &Relations,
        letter: DeadLetter,
        release: Option<Release>,
    ) -> Result<(), (Seq, Fault)> {
        let lane = cx.lanes.id(&letter.topic);
        let (origin, content) = content(relations, &letter.outbox, letter.body);
        let (content, broken) = match content {
            Ok(content) => (content, None),
            Err(text) => (empty_content(), Some(text)),
        };
        // Held rows and resends have not failed before, so they may share a batch.
        let alone = letter.failed || (release.is_none() && !letter.resend);
        let key = release.as_ref().map(|release| release.key.clone());
        let entry = ledger::DeadLetter {
            id: letter.id,
            attempts: letter.attempts,
            outbox: letter.outbox.into(),
            event_id: letter.event_id,
            place: letter.place,
            release,
            resend: letter.resend,
            alone,
        };
        let before = cx.ledger.letter_bytes();
        let seq = cx
            .ledger
            .open_letter(origin, letter.committed_at, content, entry);
        let bytes = cx.ledger.letter_bytes() - before;
        let earlier = self
            .in_flight
            .insert(letter.id, InFlight { lane, bytes, key });
        debug_assert!(earlier.is_none(), "dead letter {} is open twice", letter.id);
        broken.map_or(Ok(()), |text| {
            Err((seq, Fault::event("letter_broken", text)))
        })
    }

    /// Forgets a dead letter whose outcome is written.
    pub fn on_settled(&mut self, id: i64) {
        self.in_flight.remove(&id);
    }
}

/// Returns a lane's share of the room that is left: half of it, but at least 1.
fn share(free: u64) -> u64 {
    (free / 2).max(1)
}

/// Queues the key of a dead letter for release. Returns whether the key is held.
fn wake_key(lanes: &mut Lanes, held: &mut HeldKeys, reread: &Reread, wanted: &Wanted) -> bool {
    if reread.postpones(&wanted.outbox) {
        return false;
    }
    let Some(key) = wanted.key.as_deref() else {
        return false;
    };
    let key = HoldKey {
        group: held.group_of_table(&wanted.outbox),
        lane: lanes.id(&wanted.topic),
        key: key.into(),
    };
    held.wake(&key);
    held.contains(&key)
}

/// Returns the first row that waits in the lane and is not a dead letter.
fn first_waiting<'a>(cx: &'a Context, lane: LaneId) -> Option<&'a Row> {
    let waiting = cx.lanes[lane].waiting().iter();
    let mut rows = waiting.filter_map(|seq| cx.ledger.row(*seq));
    rows.find(|row| row.letter.is_none())
}

/// Returns the first row that is in no lane yet and is not a dead letter.
fn first_undispatched(ledger: &Ledger, dispatched: Dispatched) -> Option<&Row> {
    let first = ledger.first_from(dispatched.cursor);
    let open = std::iter::successors(first, |seq| ledger.first_from(seq.next()));
    let mut rows = open.filter_map(|seq| ledger.row(seq));
    rows.find(|row| row.letter.is_none())
}

/// Returns what a dead letter's record is made of, or why it has none.
fn content(relations: &Relations, outbox: &str, body: Body) -> (Origin, Result<Content, String>) {
    match body {
        Body::StoredRecord(mut stored) => {
            // The table also has the partition that the key led to. That may have changed since.
            let mapping = relations.mapping_of(outbox);
            let is_chosen = mapping.is_some_and(|mapping| mapping.chooses_partition());
            stored.partition = stored.partition.filter(|_| is_chosen);
            let content = Content::StoredRecord(Box::new(stored));
            (Origin::DeadLetter, Ok(content))
        }
        Body::Row {
            columns,
            tuple,
            origin,
        } => {
            let (shape, tuple) = (relations.shape_of_stored(outbox, &columns), tuple.into());
            let content = shape.map(|shape| Content::Tuple { shape, tuple });
            let unknown = || format!("{outbox} is not an outbox table of this publisher");
            (origin, content.ok_or_else(unknown))
        }
        Body::Broken(text) => (Origin::DeadLetter, Err(text)),
    }
}

fn empty_content() -> Content {
    Content::StoredRecord(Box::new(StoredRecord {
        topic: String::new(),
        key: None,
        headers: Vec::new(),
        timestamp: 0,
        partition: None,
        payload: None,
    }))
}
