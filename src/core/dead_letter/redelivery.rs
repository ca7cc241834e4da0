//! Dead letters on their way from the table back into the ledger. To *redeliver* an open dead letter is
//! to send it again. A *release* does that for all dead letters of one key, in their order.
//!
//! Dead letters of a held key are *taken*: in order, one batch of a key at a time, and many keys in
//! one request, each with its [share](super::key_share). All others are *fetched* by id, in any
//! order, after a poll has found them.
//!
//! A key that gets new rows during its release would never be freed, so reading pauses for it:
//!
//! - While rows are held faster than at half the rate at which dead letters are resolved. The rows
//!   wait in the slot instead, from which they are published much faster than through the table.
//! - For its last batch, the *final release*: from before the request until the reply, so that no
//!   row of the key is held in between.

use std::{
    collections::{HashMap, HashSet},
    time::Duration,
};

use super::{
    Context, Dispatched,
    held_keys::{HeldKeys, ReadyKey},
    key_share::ReleaseRoom,
    messages::{
        DeadLetter, DeadLetterBody, DueDeadLetter, KeyTake, Polled, StoreRequest, Take, Taken,
    },
    remap::may_choose,
    reread::Reread,
    write_queue::WriteQueue,
};
use crate::{
    core::{
        lane::{LaneId, Lanes},
        ledger::{self, Ledger, OpenRow, RowContent, Seq},
        record::{
            hold_key::{HoldKey, Release},
            relations::Relations,
            row::Origin,
            stored::{LogPosition, RESEND, StoredRecord},
        },
        sink::{Fault, LaneState},
    },
    fault,
};

/// The most dead letters that one request takes.
const MAX_BATCH: usize = 500;

/// The dead letters that must be resolved for each row that is held during a release.
const RESOLVED_PER_HELD: usize = 2;

/// A dead letter in the ledger.
#[derive(Debug)]
struct InFlight {
    lane: LaneId,
    bytes: u64,
    /// The held key that it was taken from.
    key: Option<HoldKey>,
}

/// A key of the take whose reply is outstanding.
struct PendingKey {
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
    shutdown_grace: Duration,
    in_flight: HashMap<i64, InFlight>,
    pending_take: Vec<PendingKey>,
    is_in_final_release: bool,
    /// The dead letters to resolve before the release is ahead of new rows again. `None` unless a
    /// release is making progress.
    arrears: Option<usize>,
    /// Dead letters that the last poll found, and that are not fetched yet.
    to_fetch: Vec<(i64, LaneId)>,
    /// A dead letter was left in the table for lack of room, or because its row is not read yet.
    needs_poll: bool,
}

impl Redelivery {
    /// `rows` and `bytes` are the limits of the ledger.
    pub fn new(rows: usize, bytes: u64, shutdown_grace: Duration) -> Self {
        Redelivery {
            batch: (rows / 2).clamp(1, MAX_BATCH),
            max_bytes: if fault!(TakeTooMuch) {
                1 << 30
            } else {
                bytes / 2
            },
            shutdown_grace,
            in_flight: HashMap::new(),
            pending_take: Vec::new(),
            arrears: None,
            is_in_final_release: false,
            to_fetch: Vec::new(),
            needs_poll: false,
        }
    }

    pub fn restart(&mut self) {
        self.in_flight.clear();
        self.to_fetch.clear();
        self.pending_take.clear();
        (self.arrears, self.is_in_final_release) = (None, false);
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

    #[inline]
    pub fn pauses_reading(&self) -> bool {
        self.is_in_final_release || self.arrears > Some(2 * self.batch)
    }

    /// Lets reading continue, unless a final release is already requested.
    pub fn abandon_pause(&mut self, held: &mut HeldKeys) {
        self.arrears = None;
        if self.pending_take.is_empty() && std::mem::take(&mut self.is_in_final_release) {
            held.postpone_ready_key();
        }
    }

    /// Counts a row that is held for a key that is being released.
    pub fn on_held_meanwhile(&mut self) {
        self.arrears = self.arrears.map(|arrears| arrears + RESOLVED_PER_HELD);
    }

    /// Counts a released dead letter that is resolved.
    pub fn on_resolved(&mut self) {
        self.arrears = Some(self.arrears.unwrap_or(0).saturating_sub(1));
    }

    /// Returns how many more dead letters may be in flight.
    fn free_slots(&self) -> usize {
        (2 * self.batch).saturating_sub(self.in_flight.len())
    }

    /// Returns how many more bytes may be in flight, or `None` if there is no room.
    fn free_bytes(&self, ledger: &Ledger) -> Option<u64> {
        let free = self
            .max_bytes
            .checked_sub(ledger.window().dead_letter_bytes());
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

    /// Returns the request for the next batches of as many ready keys as may be taken now.
    pub fn next_take(
        &mut self,
        cx: &mut Context,
        dispatched: Dispatched,
        held: &mut HeldKeys,
        writes: &WriteQueue,
        reread: &Reread,
    ) -> Option<Take> {
        let free_bytes = self.free_bytes(cx.ledger)?;
        if !self.pending_take.is_empty() {
            return None;
        }
        self.is_in_final_release = false;
        if held.ready_keys() == 0 {
            self.arrears = self.arrears.filter(|_| self.has_in_flight());
            return None;
        }
        let read = reread.read_up_to(cx.ledger)?;
        let exceeds_share = self.exceeds_share(free_bytes);
        // A key can be held again while its last batch is in flight. A take would overtake that.
        let in_flight: HashSet<_> = self.in_flight.values().flat_map(|it| &it.key).collect();
        let mut keys_by_lane = held.ready_by_lane().clone();
        for key in &in_flight {
            *keys_by_lane.entry(key.lane).or_default() += 1;
        }
        let whole = ReleaseRoom {
            rows: self.batch,
            bytes: share(self.max_bytes),
            is_sink_serial: dispatched.is_sink_serial,
            shutdown_grace: self.shutdown_grace,
        };
        let mut last_limit = 0;
        let mut room = self.batch.min(self.free_slots() / 2).max(1);
        let (mut keys, mut group) = (Vec::new(), None);
        // Keys that are skipped go to the back, so the next call looks at others.
        for _ in 0..held.ready_keys().min(MAX_BATCH) {
            let Some(ready) = held.first_ready_key() else {
                break;
            };
            let key = &ready.key;
            let of_key = whole.share(keys_by_lane.len() * keys_by_lane[&key.lane], ready.pace);
            let rows = ready.stored.clamp(1, of_key.rows);
            let limit = of_key.rows.min(room);
            if group.is_some_and(|group| group != key.group || rows > room) {
                break;
            }
            // A batch makes room among the held rows and needs memory. Freeing a key does neither.
            let has_room = if ready.stored == 0 {
                !writes.overflows()
            } else {
                !exceeds_share(key.lane)
            };
            if !has_room || in_flight.contains(key) || !ask_for_state(cx.lanes, key.lane) {
                held.postpone_ready_key();
                continue;
            }
            // Reading must not wait for a long queue of writes. In a closed lane the batch fails, so
            // the key stays held anyway.
            let is_final = ready.rest <= limit
                && !writes.is_longer_than(self.batch)
                && !cx.lanes.is_blocked(key.lane);
            // Nor must it wait for a sink that is down.
            if is_final && !dispatched.is_sink_ready {
                break;
            }
            if is_final && ready.is_busy {
                self.is_in_final_release = true;
                if has_rows_under_way(cx, dispatched, &ready) {
                    break;
                }
            }
            let Some(below) = take_below(cx, dispatched, held, reread, &ready, read) else {
                // The key stays ready, so that `max_held_rows` does not stop the publisher meanwhile.
                held.postpone_ready_key();
                continue;
            };
            let (topic, max_rows) = (cx.lanes[key.lane].name().to_owned(), rows.min(room));
            (room, group) = (room - max_rows, Some(key.group));
            keys.push(KeyTake {
                topic,
                key: key.key.to_vec(),
                below,
                max_rows,
                max_bytes: of_key.bytes,
            });
            last_limit = limit;
            self.pending_take.push(PendingKey {
                key: ready.key,
                is_final,
                revision: held.revision(),
            });
            held.release_ready_key();
        }
        // A key may have more dead letters than were counted.
        keys.last_mut()?.max_rows = last_limit;
        Some(Take {
            tables: held.tables(group?, reread.table()),
            keys,
            max_bytes: share(free_bytes),
            except: self.in_flight_ids(),
        })
    }

    /// Updates the keys after a take, and returns the dead letters to open. A key that the reply
    /// lacks becomes ready again.
    pub fn on_taken(
        &mut self,
        cx: &Context,
        dispatched: Dispatched,
        held: &mut HeldKeys,
        reply: Vec<Taken>,
    ) -> Vec<(Release, Vec<DeadLetter>)> {
        self.is_in_final_release = false;
        let (mut reply, mut released) = (reply.into_iter(), Vec::new());
        for pending in std::mem::take(&mut self.pending_take) {
            let Some(taken) = reply.next() else {
                held.retry(&pending.key);
                continue;
            };
            let release = self.on_key_taken(cx, dispatched, held, pending, &taken);
            released.extend(release.map(|release| (release, taken.letters)));
        }
        released
    }

    /// Frees the key if nothing of it is left. Returns the release of its dead letters, if any were taken.
    fn on_key_taken(
        &mut self,
        cx: &Context,
        dispatched: Dispatched,
        held: &mut HeldKeys,
        pending: PendingKey,
        taken: &Taken,
    ) -> Option<Release> {
        let key = pending.key;
        let is_exhausted = taken.left == 0 && !held.has_unwritten(&key);
        let frees_early = fault!(ReleaseEarly);
        if taken.letters.is_empty() {
            match taken.waits_for {
                Some(first) => held.block(&key, first),
                None if is_exhausted || frees_early => held.free(&key),
                // The next request takes the dead letters that are still being written.
                None if taken.left == 0 => {
                    held.on_taken(cx.now.instant, &key, 0, 0);
                    held.retry(&key);
                }
                None => {
                    self.needs_poll = true;
                    held.block_until_read(&key, taken.not_yet);
                }
            }
            return None;
        }
        // A row that was opened since the request stands before the batch, so it must be held.
        let has_row = first_undispatched(cx.ledger, dispatched).is_some()
            || first_waiting(cx, key.lane).is_some();
        // Rows can overtake an isolated dead letter, so its key stays held until it is resolved.
        let is_isolated = taken.letters.iter().any(|letter| letter.failed);
        let hold_id = held.on_taken(cx.now.instant, &key, taken.letters.len(), taken.left);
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
            if !wanted.place.or(wanted.original_place).is_none_or(is_read) {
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
    pub fn next_fetch(&mut self, ledger: &Ledger) -> Option<StoreRequest> {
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
        (!ids.is_empty()).then_some(StoreRequest::Fetch { ids, max_bytes })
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
        let (origin, content) = content(relations, &letter.outbox, &letter.topic, letter.body);
        let (content, broken) = match content {
            Ok(content) => (content, None),
            Err(fault) => (empty_content(), Some(fault)),
        };
        // Held rows and resends have not failed before, so they may share a batch.
        let alone = letter.failed || (release.is_none() && !letter.resend);
        let key = release.as_ref().map(|release| release.key.clone());
        let entry = ledger::SentDeadLetter {
            id: letter.id,
            attempts: letter.attempts,
            outbox: letter.outbox.into(),
            event_id: letter.event_id,
            place: letter.place,
            release,
            resend: letter.resend,
            alone,
        };
        let before = cx.ledger.window().dead_letter_bytes();
        let seq = cx
            .ledger
            .open_dead_letter(origin, letter.committed_at, content, entry);
        let bytes = cx.ledger.window().dead_letter_bytes() - before;
        let earlier = self
            .in_flight
            .insert(letter.id, InFlight { lane, bytes, key });
        debug_assert!(earlier.is_none(), "dead letter {} is open twice", letter.id);
        broken.map_or(Ok(()), |fault| Err((seq, fault)))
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

/// Has the sink ask for the lane's state if that is unknown. Returns whether it is known.
fn ask_for_state(lanes: &mut Lanes, lane: LaneId) -> bool {
    let lane = &mut lanes[lane];
    // The lane with the empty name, for rows that cannot be routed, never has a state.
    let is_known = lane.state() != LaneState::Unknown || lane.name().is_empty();
    if !is_known {
        lane.want_state();
    }
    is_known
}

/// Returns whether a row that was read may still become a dead letter of the key.
fn has_rows_under_way(cx: &Context, dispatched: Dispatched, ready: &ReadyKey) -> bool {
    ready.first_unwritten.is_some()
        || cx.ledger.window().first_from(dispatched.cursor).is_some()
        || !cx.lanes[ready.key.lane].waiting().is_empty()
}

/// Returns the position, at most `read`, below which the key's dead letters overtake none of its rows.
/// `None` if even the first one could.
fn take_below(
    cx: &Context,
    dispatched: Dispatched,
    held: &HeldKeys,
    reread: &Reread,
    ready: &ReadyKey,
    read: LogPosition,
) -> Option<LogPosition> {
    // A row that waits in the lane is not held yet, and can precede rows that were held since.
    let waiting = first_waiting(cx, ready.key.lane).map(|row| reread.position_of(row));
    if let (Some(waiting), Some(cause)) = (waiting, held.cause_of(&ready.key))
        && cause.place > waiting
    {
        return None;
    }
    if fault!(TakeTooFar) {
        return Some(read);
    }
    let undispatched = first_undispatched(cx.ledger, dispatched);
    let undispatched = undispatched.map(|row| reread.position_of(row));
    let bounds = [ready.first_unwritten, waiting, undispatched];
    Some(bounds.into_iter().flatten().fold(read, LogPosition::min))
}

/// Queues the key of a dead letter for release. Returns whether the key is held.
fn wake_key(
    lanes: &mut Lanes,
    held: &mut HeldKeys,
    reread: &Reread,
    wanted: &DueDeadLetter,
) -> bool {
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
fn first_waiting<'a>(cx: &'a Context, lane: LaneId) -> Option<&'a OpenRow> {
    let waiting = cx.lanes[lane].waiting().iter();
    let mut rows = waiting.filter_map(|seq| cx.ledger.window().row(*seq));
    rows.find(|row| row.letter.is_none())
}

/// Returns the first row that is in no lane yet and is not a dead letter.
fn first_undispatched(ledger: &Ledger, dispatched: Dispatched) -> Option<&OpenRow> {
    let first = ledger.window().first_from(dispatched.cursor);
    let open = std::iter::successors(first, |seq| ledger.window().first_from(seq.next()));
    let mut rows = open.filter_map(|seq| ledger.window().row(seq));
    rows.find(|row| row.letter.is_none())
}

/// Returns what a dead letter's record is made of, or why it has none.
fn content(
    relations: &Relations,
    outbox: &str,
    topic: &str,
    body: DeadLetterBody,
) -> (Origin, Result<RowContent, Fault>) {
    let broken = |text: String| Fault::event("letter_broken", text);
    match body {
        DeadLetterBody::StoredRecord(stored) if !may_choose(relations, outbox, &stored.topic) => {
            let text = format!(
                "the configuration sends no event of {outbox} to topic {}: {RESEND}; or configure that topic again",
                stored.topic
            );
            (
                Origin::DeadLetter,
                Err(Fault::event("topic_not_configured", text)),
            )
        }
        DeadLetterBody::StoredRecord(mut stored) => {
            // The table also has the partition that the key led to. That may have changed since.
            let mapping = relations.mapping_of(outbox);
            let is_chosen = mapping.is_some_and(|mapping| mapping.chooses_partition());
            stored.partition = stored.partition.filter(|_| is_chosen);
            let content = RowContent::StoredRecord(Box::new(stored));
            (Origin::DeadLetter, Ok(content))
        }
        DeadLetterBody::Stranded(text) => {
            let code = if may_choose(relations, outbox, topic) {
                "column_missing"
            } else {
                "topic_not_configured"
            };
            (Origin::DeadLetter, Err(Fault::event(code, text)))
        }
        DeadLetterBody::Row { row, origin } => {
            let shape = relations.shape_of_stored(outbox, &row);
            let tuple = row.tuple.into();
            let content = shape.map(|shape| RowContent::Tuple { shape, tuple });
            let unknown = || format!("{outbox} is not an outbox table of this publisher");
            (origin, content.ok_or_else(unknown).map_err(broken))
        }
        DeadLetterBody::Broken(text) => (Origin::DeadLetter, Err(broken(text))),
    }
}

fn empty_content() -> RowContent {
    RowContent::StoredRecord(Box::new(StoredRecord {
        topic: String::new(),
        key: None,
        headers: Vec::new(),
        timestamp: 0,
        partition: None,
        payload: None,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backlog_shrinks_however_fast_new_rows_come() {
        let mut redelivery = Redelivery::new(20, 1 << 20, Duration::ZERO);
        (0..100).for_each(|_| redelivery.on_held_meanwhile());
        assert!(!redelivery.pauses_reading(), "nothing was resolved yet");
        let mut held = 0;
        for _ in 0..1000 {
            redelivery.on_resolved();
            while !redelivery.pauses_reading() && held < 1000 {
                redelivery.on_held_meanwhile();
                held += 1;
            }
        }
        assert!((500..=520).contains(&held), "{held}");
        redelivery.abandon_pause(&mut HeldKeys::default());
        assert!(!redelivery.pauses_reading());
    }
}
