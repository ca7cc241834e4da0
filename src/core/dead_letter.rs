//! Dead letters: events that cannot be published now, the rows that wait behind them, and their
//! redelivery. This module performs no I/O and imports neither the dispatcher nor a sink. The table
//! `walpost.dead_letter` is reached through [`messages`]; `crate::dead_letters` has the SQL.
//!
//! | part of [`DeadLetters`] | state |
//! |---|---|
//! | [`HeldKeys`] | the keys that have an open dead letter, and the progress of each release |
//! | `WriteQueue` | the changes that are not stored yet, and the limit `max_held_rows` |
//! | `Redelivery` | the dead letters that are back in the ledger, and which to read next |
//! | `Reread` | the rows that are read a second time and already have a dead letter |
//! | `Schedule` | the request in progress, and the time of the next poll |
//!
//! [`state`] and [`rule`] also apply to the dead letters of consumers.
//!
//! # Invariants
//!
//! 1. A row stays in the ledger, as `Storing`, until its write is durable. So the slot never passes
//!    an event that is neither in the sink nor in the table.
//! 2. At most one request is in progress, and writes are stored in the order of the queue. So a
//!    reply describes the table exactly, except for the queue and for what operators do.
//! 3. A dead letter is in the ledger at most once.
//! 4. A dead letter is redelivered only after its own row has been read again or passed. Otherwise
//!    earlier rows of its key, which a restart repeats, would arrive after it.
//! 5. A key is freed only when all its open dead letters are in the ledger, ahead of its next row.
//!
//! # Example
//!
//! Rows 1, 2 and 3 have the same key, and row 1 is too large for its topic.
//!
//! | call | effect | table afterwards |
//! |---|---|---|
//! | `on_refused(1)` | holds the key, queues a write | |
//! | `check(2)` returns `Held`; `hold(2)` | queues a write | |
//! | `Write`, `Written` | settles rows 1 and 2 | 1 `pending`, 2 `held` |
//! | `on_action`, `Poll`, `Polled` | an operator replayed 1: the key is ready | 1 `replaying` |
//! | `Take`, `Taken` | opens 1 in the ledger, alone because it failed before | |
//! | `on_durable(1)`, `Write`, `Written` | the key is ready again | 1 `resolved` |
//! | `Take`, `Taken` | opens 2, frees the key | 2 `replaying` |
//! | `check(3)` returns `Free` | row 3 follows 2 in their lane | |

pub(crate) mod circuit_breaker;
pub(crate) mod copy;
pub(crate) mod held_keys;
pub mod messages;
mod poison;
pub(crate) mod privacy;
mod redelivery;
pub mod remap;
pub mod reread;
pub(crate) mod row;
pub mod rule;
mod schedule;
pub mod state;
mod write_queue;

use std::{collections::BTreeSet, time::Duration};

use tracing::{error, warn};

use self::{
    circuit_breaker::Guard,
    copy::Copy,
    held_keys::HeldKeys,
    messages::{
        DeadLetter, DeadLetterCounts, Failure, Fate, HeldKey, OwnDeadLetters, Owner, Poll, Polled,
        Reply, Request, RequestError, Take, Taken, Write, Written,
    },
    redelivery::Redelivery,
    reread::Reread,
    row::StoredRow,
    schedule::{RequestKind, Schedule},
    write_queue::{Pending, WriteQueue},
};
pub use self::{
    poison::{MAX_HELD_ROWS, Poison},
    reread::{StreamRow, TableReread},
};
use crate::{
    core::{
        clock::Now,
        lane::{LaneId, Lanes},
        ledger::{Content, Ledger, Row, Seq},
        random::Random,
        record::{
            hold_key::{HoldKey, Release},
            mapper::Mapper,
            mapping::OnPoison,
            relation::{Relations, Shape},
            schemas::cache,
            stored::LogPosition,
        },
        sink::{Class, DEFERRED_FOR, Fault},
        wal::{
            pgoutput::Tuple,
            position::{PgTime, Position},
        },
    },
    fault,
};

/// Spreads the retries of dead letters that an outage deferred, so that they are not all due at once.
const DEFERRAL_JITTER: Duration = Duration::from_secs(5);

/// The shortest pause of a dead letter that lacks its schema. The schema's arrival makes it due too.
const SCHEMA_PAUSE: Duration = Duration::from_secs(60);

/// The number of keys and of dead letters that the stop at `max_held_rows` names.
const REPORTED_KEYS: usize = 3;

/// The part of the configuration that concerns dead letters.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The longest pause before each automatic attempt.
    pub retry_after: Vec<Duration>,
    pub max_held_rows: u64,
    /// More failed events than this within `guard_within` stop the publisher.
    pub guard_count: u64,
    pub guard_within: Duration,
    pub keep_resolved: Duration,
    /// Whether dead letters are copied to a topic.
    pub copies: bool,
    /// The limits of the ledger. Redelivered dead letters take a share of each.
    pub in_flight_rows: usize,
    pub in_flight_bytes: u64,
}

/// The state that [`DeadLetters`] shares with the dispatcher, borrowed for one call.
pub struct Context<'a> {
    pub now: Now,
    pub ledger: &'a mut Ledger,
    pub lanes: &'a mut Lanes,
    pub mapper: &'a mut Mapper,
}

/// The dispatcher's progress.
#[derive(Clone, Copy, Debug)]
pub struct Dispatched {
    /// Rows from this one on are in no lane yet.
    pub cursor: Seq,
    /// False while the sink accepts no record at all.
    pub is_sink_ready: bool,
}

/// The row was not stored: the publisher stops there. [`DeadLetters::poison`] has the reason.
#[derive(Debug, PartialEq, Eq)]
pub struct Stopped;

/// Whether a dead letter keeps a row from being sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hold {
    Free,
    /// The row's key has an earlier open dead letter.
    Held,
    /// The row is a redelivered dead letter, and an earlier event of its key has failed since.
    Behind,
}

/// The effects of a reply outside this module.
#[derive(Debug, Default)]
pub struct Handled {
    /// Another publisher has taken the slot over.
    pub is_fenced: bool,
    pub error: Option<String>,
    pub copies: Vec<Copy>,
    /// Rows that are settled because their dead letters are durable.
    pub settled_rows: u64,
    /// The newest commit among those rows.
    pub latest_commit: Option<PgTime>,
}

/// Decides what becomes of events that cannot be published. See the module's comment.
pub struct DeadLetters {
    settings: Settings,
    held: HeldKeys,
    writes: WriteQueue,
    redelivery: Redelivery,
    reread: Reread,
    schedule: Schedule,
    circuit_breaker: Guard,
    /// Jitters the pauses between attempts.
    random: Random,
    poison: Option<Poison>,
    /// Set for `walpost replay`, which reports failures and redelivers nothing.
    is_store_only: bool,
    /// Class and code of the failures that the metrics have not counted yet.
    failures: Vec<(&'static str, String)>,
    /// The result of the last poll, plus the rows that were held since.
    counts: Option<DeadLetterCounts>,
    /// [`Polled::blockers`] of the last poll.
    blockers: Vec<(i64, i64)>,
}

impl DeadLetters {
    /// Requests nothing until [`DeadLetters::restart`] names an owner.
    pub fn new(now: Now, settings: Settings, seed: u64) -> Self {
        DeadLetters {
            held: HeldKeys::default(),
            writes: WriteQueue::new(settings.max_held_rows),
            redelivery: Redelivery::new(settings.in_flight_rows, settings.in_flight_bytes),
            reread: Reread::default(),
            schedule: Schedule::new(now.instant),
            circuit_breaker: Guard::new(settings.guard_count, settings.guard_within),
            random: Random::new(seed),
            poison: None,
            is_store_only: false,
            failures: Vec::new(),
            counts: None,
            blockers: Vec::new(),
            settings,
        }
    }

    /// Begins a new stream, or the reading of `table`, with what the database has stored. Unwritten
    /// changes are dropped, because their rows are read again.
    pub fn restart(
        &mut self,
        lanes: &mut Lanes,
        relations: &Relations,
        stored: Option<OwnDeadLetters>,
        table: Option<TableReread>,
    ) {
        let (owner, loaded) = stored.map(|own| (own.owner, own.loaded)).unzip();
        let loaded = loaded.unwrap_or_default();
        warn_of_unconfigured_tables(&loaded.keys, relations);
        let generation = owner.as_ref().map_or(0, |owner| owner.generation);
        let rows = reread::Stored {
            positions: loaded.known,
            events: loaded.with_letter,
            durable: loaded.durable,
        };
        self.reread = Reread::new(generation, rows, table, loaded.repeats_to);
        self.held.restart(relations.loose());
        self.writes.restart(loaded.counts.held);
        self.redelivery.restart();
        self.schedule.restart(owner);
        (self.poison, self.counts) = (None, None);
        for held in loaded.keys {
            let group = self.held.group_of_table(&held.outbox);
            let holds_nothing = group > 0 && !held.holds;
            if holds_nothing || self.reread.postpones(&held.outbox) || fault!(ForgetKeys) {
                continue;
            }
            let (lane, key) = (lanes.id(&held.topic), held.key.into());
            let key = HoldKey { group, lane, key };
            self.held.load(&key, held.first, held.letters);
        }
        for (topic, count) in loaded.closed_topics {
            let lane = lanes.id(&topic);
            lanes[lane].set_dead_letters(count);
        }
    }

    // Rows as they are read.

    /// Decides what to do with the stream's row at the position that the ledger counted last.
    #[inline]
    pub fn on_stream_row(
        &self,
        ledger: &mut Ledger,
        position: Position,
        shape: &Shape,
        tuple: Tuple<'_>,
    ) -> StreamRow {
        self.reread.on_stream_row(ledger, position, shape, tuple)
    }

    /// Gives dead letter `id` the position of its row `seq`, which the stream has repeated.
    pub fn move_letter(&mut self, ledger: &mut Ledger, seq: Seq, id: i64) {
        if let Some(row) = ledger.row(seq) {
            let place = self.reread.position_of(row);
            self.writes.push(ledger, seq, Write::Move { id, place });
        }
    }

    /// Returns the position for the table's next row, or `None` if its event has a dead letter.
    pub fn on_table_row(&mut self, shape: &Shape, tuple: Tuple<'_>) -> Option<Position> {
        self.reread.on_table_row(shape, tuple)
    }

    /// Schedules polls for an operator's action that the stream has announced.
    pub fn on_action(&mut self, now: Now, content: &[u8]) {
        self.schedule.on_action(now, content);
    }

    /// Returns whether no row may be read now.
    #[inline]
    pub fn pauses_reading(&self, ledger: &Ledger) -> bool {
        self.poison.is_some()
            || self.redelivery.pauses_reading()
            || self.is_finishing_repeat(ledger)
    }

    /// Returns whether all repeated rows are read, but not yet settled and verified.
    #[inline]
    pub fn is_finishing_repeat(&self, ledger: &Ledger) -> bool {
        self.reread.is_finishing_repeat(ledger)
    }

    /// Ends a repeat whose rows are all settled and verified.
    pub fn end_repeat(&mut self, ledger: &Ledger) {
        self.reread.end_repeat(ledger);
    }

    // Rows as they are dispatched.

    /// Returns whether a dead letter keeps this row from being sent. `lane` and `key` are those of
    /// its record.
    #[inline]
    pub fn check(&self, row: &Row, lane: LaneId, key: Option<&[u8]>) -> Hold {
        if self.held.is_empty() {
            return Hold::Free;
        }
        match (&row.letter, &row.content) {
            (Some(_), _) if self.held.is_behind_failure(row) => Hold::Behind,
            (None, Content::Tuple { shape, .. }) if !fault!(PassHeld) => {
                let plain = shape.mapping.encodes_key().then(|| row::plain_key(row));
                let key = plain.as_ref().map_or(key, Option::as_deref);
                let cause = self.cause_before(row, self.held.group_of(shape), lane, key);
                cause.map_or(Hold::Free, |_| Hold::Held)
            }
            _ => Hold::Free,
        }
    }

    /// Returns the position of the open dead letter that the row must wait for.
    fn cause_before(
        &self,
        row: &Row,
        group: usize,
        lane: LaneId,
        key: Option<&[u8]>,
    ) -> Option<LogPosition> {
        rule::behind(key, |key| {
            let cause = self.held.cause(group, lane, key)?;
            self.reread.follows(row, cause).then_some(cause.place)
        })
    }

    /// Stores a row that [`DeadLetters::check`] did not find free, behind its key's dead letter.
    pub fn hold(&mut self, cx: &mut Context, seq: Seq) -> Result<(), Stopped> {
        let Some(letter) = cx.ledger.row(seq).and_then(|row| row.letter.as_ref()) else {
            return self.store(cx, seq, None, None);
        };
        let release = letter.release.as_ref();
        if let Some(cause) = release.and_then(|release| self.held.cause_of(&release.key)) {
            let (id, behind) = (letter.id, cause.place);
            self.writes
                .push(cx.ledger, seq, Write::Return { id, behind });
        }
        Ok(())
    }

    /// Stores a row that cannot be sent as a dead letter, or the new failure of a redelivered one.
    pub fn on_refused(
        &mut self,
        cx: &mut Context,
        seq: Seq,
        fault: Fault,
        partition: Option<i32>,
    ) -> Result<(), Stopped> {
        let Some(row) = cx.ledger.row(seq) else {
            return Ok(());
        };
        if row.letter.is_some() {
            row::end_span(cx.mapper, row, cx.now, Some(&fault.code));
            self.on_redelivery_failed(cx.ledger, seq, fault);
            return Ok(());
        }
        self.failures.push((fault.class.name(), fault.code.clone()));
        // Only the first event of a closed lane counts: a template can make any number of names that
        // are no topics.
        let is_first = |lane: LaneId| cx.lanes[lane].dead_letters() == 0;
        let counts = fault.class == Class::Event || row.lane.is_some_and(is_first);
        if counts && row::on_poison(row) != OnPoison::Stop {
            let what = || {
                format!(
                    "event {}: {}",
                    row::event_name(row),
                    privacy::public(&fault)
                )
            };
            if self.circuit_breaker.fails(cx.now.instant, what) {
                let text = format!(
                    "{}; {}",
                    privacy::public(&fault),
                    self.circuit_breaker.text()
                );
                return Err(self.stop_at(cx, seq, fault.code, text));
            }
        }
        self.store(cx, seq, Some(fault), partition)
    }

    /// Resolves a redelivered dead letter. Its row is settled once that is written.
    pub fn on_durable(&mut self, ledger: &mut Ledger, seq: Seq) {
        if let Some(letter) = ledger.row(seq).and_then(|row| row.letter.as_ref()) {
            let id = letter.id;
            self.writes.push(ledger, seq, Write::Resolve { id });
        }
    }

    /// Queues a new dead letter, unless the table's `on_poison` or `max_held_rows` stops the
    /// publisher at this row.
    fn store(
        &mut self,
        cx: &mut Context,
        seq: Seq,
        fault: Option<Fault>,
        partition: Option<i32>,
    ) -> Result<(), Stopped> {
        let Some(row) = cx.ledger.row(seq) else {
            return Ok(());
        };
        let (policy, place) = (row::on_poison(row), self.reread.position_of(row));
        let mut letter = StoredRow::of(cx.mapper, row).into_new_letter(row, place);
        // A held row can also have a fault of its own.
        letter.fault = fault.or(letter.fault);
        letter.partition = partition;
        let lane = cx.lanes.id(&letter.topic);
        let group = self.held.group_of_table(&letter.outbox);
        letter.behind = self.cause_before(row, group, lane, letter.key.as_deref());
        let is_held = letter.behind.is_some();

        if policy == OnPoison::HoldKey && row::hides_address(row) {
            let fault = letter
                .fault
                .map(|fault| (fault.code.clone(), privacy::public(&fault).into()));
            let (code, text): (_, String) = fault.unwrap_or_default();
            let text = format!(
                "{text}. Without its key and topic later events could pass it: to allow that, set `on_poison = \"skip\"`"
            );
            return Err(self.stop_at(cx, seq, code, text));
        }
        if policy == OnPoison::Stop && !is_held {
            let unknown = || ("unknown".into(), "it cannot be sent".into());
            let fault = letter
                .fault
                .map(|fault| (fault.code.clone(), privacy::public(&fault).into()));
            let (code, text) = fault.unwrap_or_else(unknown);
            return Err(self.stop_at(cx, seq, code, text));
        }
        if is_held && !self.writes.has_room(self.reread.is_repeating()) && !self.may_get_room() {
            return Err(self.stop_for_room(cx, seq));
        }

        let key = letter.key.as_deref().map(Box::from);
        let key = key.map(|key| HoldKey { group, lane, key });
        match &key {
            Some(key) if is_held => {
                let is_releasing = self.held.hold_row(key, place);
                if is_releasing {
                    self.redelivery.on_held_meanwhile();
                }
            }
            Some(key) if policy == OnPoison::HoldKey => {
                self.held.hold_cause(key, self.reread.cause_at(row));
            }
            _ => {}
        }
        if letter.fault.as_ref().map(|fault| fault.class) == Some(Class::Setup) {
            let count = cx.lanes[lane].dead_letters();
            cx.lanes[lane].set_dead_letters(count + 1);
        }
        // A row that is only held has not failed: its span ends when it is sent.
        if let Some(fault) = &letter.fault {
            row::end_span(cx.mapper, row, cx.now, Some(&fault.code));
        }
        if !is_held {
            letter.retry_after = rule::pause(&self.settings.retry_after, 0, &mut self.random);
        }
        let is_unlimited = self.reread.is_repeating();
        self.writes
            .push_new(cx.ledger, Pending { seq, key }, letter, is_unlimited);
        Ok(())
    }

    /// Queues the failure of a redelivered dead letter, with the time of its next attempt.
    fn on_redelivery_failed(&mut self, ledger: &mut Ledger, seq: Seq, fault: Fault) {
        let Some(row) = ledger.row(seq) else { return };
        let Some(letter) = &row.letter else { return };
        self.failures.push((fault.class.name(), fault.code.clone()));
        // An outage spends no attempt.
        let lacks_schema = cache::is_of_setup(&fault.code);
        let spends = fault.class != Class::Transient && !lacks_schema;
        let retry_after = if lacks_schema {
            Some(SCHEMA_PAUSE + self.random.up_to(SCHEMA_PAUSE))
        } else if !spends {
            Some(DEFERRED_FOR + self.random.up_to(DEFERRAL_JITTER))
        } else if letter.resend {
            None
        } else {
            let attempts = usize::try_from(letter.attempts).map_or(usize::MAX, |spent| spent + 1);
            rule::pause(&self.settings.retry_after, attempts, &mut self.random)
        };
        // If an earlier event of the key has failed since, that one remains the cause.
        if !self.held.is_behind_failure(row)
            && let (Some(release), Some(place)) = (&letter.release, letter.place)
        {
            self.held.on_failed(&release.key, place);
        }
        let failure = Failure {
            id: letter.id,
            attempts: letter.attempts,
            spends,
            fault,
            retry_after,
            holds: letter.release.is_some(),
        };
        self.writes
            .push(ledger, seq, Write::Fail(Box::new(failure)));
    }

    // The limit `max_held_rows`, and stops.

    /// Returns how many more rows of this closed lane may become dead letters.
    pub fn room(&self, lanes: &Lanes, lane: LaneId) -> u64 {
        // A replay has no slot that could keep the rows, and a repeat releases nothing before it ends.
        if self.is_store_only || self.reread.is_repeating() {
            return u64::MAX;
        }
        self.writes.room_for_closed_lane(lanes[lane].dead_letters())
    }

    /// Returns whether the lane is closed and out of room, so that its rows wait in the slot.
    pub fn stays_in_slot(&self, lanes: &Lanes, lane: LaneId) -> bool {
        lanes[lane].is_closed() && self.room(lanes, lane) == 0
    }

    /// Queues the held rows for which there is room again. Stops at the first remaining one if no
    /// room is to be expected.
    pub fn admit_held_rows(&mut self, cx: &mut Context) {
        if let Some(first) = self.writes.admit(self.reread.is_repeating())
            && self.poison.is_none()
            && !self.may_get_room()
        {
            self.stop_for_room(cx, first);
        }
    }

    /// Returns whether held rows may still be released: a poll is outstanding that could show an
    /// operator's action, or a release is in progress.
    fn may_get_room(&mut self) -> bool {
        !self.is_store_only
            && (self.writes.await_room()
                || self.redelivery.has_in_flight()
                || self.held.is_releasing())
    }

    fn stop_for_room(&mut self, cx: &Context, seq: Seq) -> Stopped {
        let describe = |(held, rows): (HoldKey, usize)| {
            let topic = cx.lanes[held.lane].name();
            format!("{} in {topic} ({rows})", String::from_utf8_lossy(&held.key))
        };
        // Keys are private, and the reason for a stop is served without the token.
        if self.poison.is_none() {
            let keys = self.held.largest(REPORTED_KEYS).into_iter().map(describe);
            let keys = keys.collect::<Vec<_>>().join(", ");
            error!("dead_letters.max_held_rows is reached; the keys with the most: {keys}");
        }
        let blocker = |(id, rows): &(i64, i64)| format!(", {rows} behind dead letter {id}");
        let text = format!(
            "its key is held, and {} rows are held already (dead_letters.max_held_rows){}. Replay or ignore the \
             dead letters that they wait for: `walpost dead-letters list --status pending`",
            self.writes.held_rows(),
            self.blockers
                .iter()
                .map(blocker)
                .collect::<Vec<_>>()
                .concat()
        );
        self.stop_at(cx, seq, MAX_HELD_ROWS.into(), text)
    }

    /// Makes this row the poison, unless an older one is.
    fn stop_at(&mut self, cx: &Context, seq: Seq, code: String, text: String) -> Stopped {
        if let Some(row) = cx.ledger.row(seq)
            && self.poison.as_ref().is_none_or(|known| seq < known.seq)
        {
            let topic = row.lane.map(|lane| cx.lanes[lane].name().to_owned());
            self.poison = Some(Poison::new(seq, row, topic, code, text));
        }
        Stopped
    }

    /// Returns the oldest row that can be neither delivered nor stored. Nothing is sent from it on.
    /// Later rows of other keys may have arrived already; the next stream repeats them.
    #[inline]
    pub fn poison(&self) -> Option<&Poison> {
        self.poison.as_ref()
    }

    // Requests to the table, and their replies.

    /// Returns the next request, if one is due and none is in progress. `only_writes` limits the
    /// requests to those that let the slot advance.
    pub fn next_request(
        &mut self,
        cx: &mut Context,
        dispatched: Dispatched,
        only_writes: bool,
    ) -> Option<(Owner, Request)> {
        let is_overdue = self
            .schedule
            .limit_pause(cx.now, self.redelivery.pauses_reading());
        // With `only_writes` no take follows, and a stop may have to read on.
        if is_overdue || only_writes {
            self.redelivery.abandon_pause(&mut self.held);
        }
        if !self.schedule.may_request(cx.now) {
            return None;
        }
        let mut request = self.writes.take_retry().map(Request::Write);
        if request.is_none() && self.writes.yields_turn() && !only_writes {
            request = self.next_read(cx, dispatched);
        }
        let request = request.or_else(|| self.writes.take_batch().map(Request::Write))?;
        self.schedule.begin(request)
    }

    /// Returns the most urgent request that is not a write.
    fn next_read(&mut self, cx: &mut Context, dispatched: Dispatched) -> Option<Request> {
        if let Some(take) = self.next_take(cx, dispatched) {
            return Some(Request::Take(take));
        }
        if let Some(fetch) = self.redelivery.next_fetch(cx.ledger) {
            return Some(fetch);
        }
        let is_waiting = self.redelivery.needs_poll() || self.writes.needs_poll();
        if let Some((after, acted_on)) = self.schedule.start_poll(cx.now, is_waiting) {
            self.writes.on_poll_started();
            let closed = cx.lanes.iter().filter(|(_, lane)| lane.has_dead_letters());
            return Some(Request::Poll(Poll {
                after,
                except: self.redelivery.in_flight_ids(),
                topics: closed.map(|(_, lane)| lane.name().to_owned()).collect(),
                most: i64::try_from(self.settings.max_held_rows).unwrap_or(i64::MAX),
                acted_on,
                blockers: usize::from(self.writes.overflows()) * REPORTED_KEYS,
                tables: self.held.tables(0, self.reread.table()),
            }));
        }
        let (opened, keep) = (cx.lanes.take_opened(), self.settings.keep_resolved);
        self.schedule.next_maintenance(cx.now, opened, keep)
    }

    pub(super) fn next_take(&mut self, cx: &mut Context, dispatched: Dispatched) -> Option<Take> {
        let (held, writes, reread) = (&mut self.held, &self.writes, &self.reread);
        self.redelivery
            .next_take(cx, dispatched, held, writes, reread)
    }

    /// Applies the result of the request in progress.
    pub fn on_reply(
        &mut self,
        cx: &mut Context,
        relations: &Relations,
        dispatched: Dispatched,
        reply: Result<Reply, RequestError>,
    ) -> Handled {
        let mut handled = Handled::default();
        let kind = self.schedule.finish();
        let reply = match reply {
            Ok(reply) => reply,
            Err(RequestError::Fenced) => {
                handled.is_fenced = true;
                return handled;
            }
            Err(RequestError::Passing(error, writes)) => {
                let random = &mut self.random;
                handled.error = Some(self.schedule.on_error(cx.now, kind, &error, random));
                self.writes.retry(writes);
                match kind {
                    Some(RequestKind::Take) => self.on_taken(cx, relations, dispatched, Vec::new()),
                    Some(RequestKind::Fetch) => self.on_fetched(cx, relations, Vec::new()),
                    _ => {}
                }
                return handled;
            }
        };
        self.schedule.on_success();
        match reply {
            Reply::Written(written) => self.on_written(cx, &written, &mut handled),
            Reply::Taken(taken) => self.on_taken(cx, relations, dispatched, taken),
            Reply::Fetched(letters) => self.on_fetched(cx, relations, letters),
            Reply::Polled(polled) => self.on_polled(cx, &polled),
            Reply::Opened(next) => self.schedule.on_opened(next),
            Reply::Retired { gone, next } => self.schedule.on_retired(gone, next),
            // Only requested before a stream begins.
            Reply::Loaded(_) => {}
        }
        handled
    }

    /// Settles the rows whose writes are durable.
    fn on_written(&mut self, cx: &mut Context, written: &Written, handled: &mut Handled) {
        let results = written.writes.iter().zip(&written.fates);
        for (pending, (write, fate)) in self.writes.finish_batch().into_iter().zip(results) {
            let noted = match fate {
                Fate::Written(noted) => noted.as_ref(),
                Fate::Refused(why) => {
                    let text = format!(
                        "and walpost.dead_letter refuses it: {why}. Remove constraints and triggers that walpost did not create from that table"
                    );
                    self.stop_at(cx, pending.seq, "dead_letter_refused".into(), text);
                    continue;
                }
            };
            write_queue::log_written(write, noted);
            match write {
                // A poll counts every other change.
                Write::NewDeadLetter(letter) if letter.behind.is_some() => {
                    if let Some(counts) = &mut self.counts {
                        counts.held += u64::from(noted.is_some());
                    }
                }
                Write::Return { .. } | Write::Move { .. } => {}
                _ => self.schedule.request_poll(),
            }
            let Some(row) = cx.ledger.settle_written(pending.seq, written.durable) else {
                continue;
            };
            self.on_settled(&row, pending.key.as_ref(), write);
            if let (Write::Resolve { id }, Some(letter)) = (write, &row.letter)
                && letter.resend
            {
                self.schedule.track(cx.now, *id);
            }
            if let Some(noted) = noted.filter(|_| self.settings.copies) {
                let copy = Copy::of_write(cx.mapper, write, &row, noted);
                handled.copies.extend(copy);
            }
            if row.letter.is_none() {
                handled.settled_rows += 1;
                handled.latest_commit = handled.latest_commit.max(Some(row.committed_at));
            }
        }
    }

    /// Updates the held keys for a row that has left the ledger after this write.
    fn on_settled(&mut self, row: &Row, key: Option<&HoldKey>, write: &Write) {
        if let (Write::NewDeadLetter(letter), Some(key)) = (write, key) {
            self.held.on_stored(key, letter.place);
            // The outcomes of a release are queued behind such writes, up to a full ledger of them.
            self.schedule.extend_pause();
        }
        let Some(letter) = &row.letter else { return };
        self.redelivery.on_settled(letter.id);
        if matches!(write, Write::Return { .. }) {
            self.writes.on_held_again();
        }
        if let Some(release) = &letter.release {
            let is_open = !matches!(write, Write::Resolve { .. });
            self.held.on_settled(release, is_open);
            if !is_open {
                self.redelivery.on_resolved();
                if !self.redelivery.is_in_final_release() {
                    self.schedule.extend_pause();
                }
            }
        }
    }

    pub(super) fn on_taken(
        &mut self,
        cx: &mut Context,
        relations: &Relations,
        dispatched: Dispatched,
        taken: Vec<Taken>,
    ) {
        let held = &mut self.held;
        for (release, letters) in self.redelivery.on_taken(cx, dispatched, held, taken) {
            self.writes.on_released(letters.len());
            for letter in letters {
                self.redeliver(cx, relations, letter, Some(release.clone()));
            }
        }
    }

    pub(super) fn on_fetched(
        &mut self,
        cx: &mut Context,
        relations: &Relations,
        letters: Vec<DeadLetter>,
    ) {
        if self.redelivery.on_fetched(&letters) {
            self.schedule.request_poll();
        }
        for letter in letters {
            if !self.redelivery.is_in_flight(letter.id) {
                self.redeliver(cx, relations, letter, None);
            }
        }
    }

    /// Opens a dead letter in the ledger. One whose content cannot be read fails at once.
    fn redeliver(
        &mut self,
        cx: &mut Context,
        relations: &Relations,
        letter: DeadLetter,
        release: Option<Release>,
    ) {
        if let Err((seq, fault)) = self.redelivery.open(cx, relations, letter, release) {
            self.on_redelivery_failed(cx.ledger, seq, fault);
        }
    }

    fn on_polled(&mut self, cx: &mut Context, polled: &Polled) {
        self.writes.on_polled(polled);
        // The table lacks the dead letters that are still queued.
        if !self.writes.has_queued() {
            cx.lanes.keep_dead_letters(&polled.closed_topics);
        }
        let (held, reread) = (&mut self.held, &self.reread);
        let has_fetches = self.redelivery.on_polled(cx, held, reread, polled);
        self.schedule.on_polled(cx.now, polled, has_fetches);
        self.counts = Some(polled.counts);
        self.blockers.clone_from(&polled.blockers);
    }

    // Status and operators.

    /// Returns whether a request is in progress.
    pub fn is_busy(&self) -> bool {
        self.schedule.is_busy()
    }

    /// Returns whether writes wait for a request.
    pub fn has_writes(&self) -> bool {
        self.writes.has_queued()
    }

    /// Returns why dead letters cannot be written, if they cannot.
    pub fn error(&self) -> Option<&str> {
        self.schedule.write_error()
    }

    /// Returns the slot's dead letters by status, or `None` before the first poll.
    pub fn counts(&self) -> Option<DeadLetterCounts> {
        self.counts
    }

    pub fn held_keys(&self) -> usize {
        self.held.len()
    }

    /// Returns class and code of each failure since the last call.
    pub fn take_failures(&mut self) -> Vec<(&'static str, String)> {
        std::mem::take(&mut self.failures)
    }

    /// Forgets the failures that opened the circuit breaker, once an operator has seen them.
    pub fn reset_circuit_breaker(&mut self) {
        self.circuit_breaker.forget();
    }

    /// From now on no held row is expected to be released, and closed lanes have no limit.
    pub fn store_only(&mut self) {
        self.is_store_only = true;
    }

    #[cfg(test)]
    pub fn limit_write_batches(&mut self, writes: usize) {
        self.writes.limit_batches(writes);
    }

    #[cfg(test)]
    pub fn held_keys_mut(&mut self) -> &mut HeldKeys {
        &mut self.held
    }

    #[cfg(test)]
    pub fn queued_writes(&self) -> Vec<&Write> {
        self.writes.queued().collect()
    }

    /// Settles all queued writes as if the table had stored them, and returns them.
    #[cfg(test)]
    pub fn write_all(&mut self, ledger: &mut Ledger) -> Vec<Write> {
        let writes = self.writes.take_batch().unwrap_or_default();
        for (pending, write) in self.writes.finish_batch().into_iter().zip(&writes) {
            let durable = crate::core::wal::position::Lsn::ZERO;
            if let Some(row) = ledger.settle_written(pending.seq, durable) {
                self.on_settled(&row, pending.key.as_ref(), write);
            }
        }
        writes
    }
}

fn warn_of_unconfigured_tables(keys: &[HeldKey], relations: &Relations) {
    let tables: BTreeSet<_> = keys.iter().map(|key| key.outbox.as_str()).collect();
    for outbox in tables {
        if !outbox.is_empty() && relations.mapping_of(outbox).is_none() {
            warn!(
                "open dead letters are of table {outbox}, which is not configured. If the table was renamed, give them its new name: UPDATE walpost.dead_letter SET \
                 outbox = 'schema.table' WHERE outbox = '{}'",
                outbox.replace('\'', "''")
            );
        }
    }
}
