//! Dead letters: events that cannot be published now, the rows that wait behind them, and their
//! redelivery. This module performs no I/O and imports neither the dispatcher nor a sink. The table
//! `walpost.dead_letter` is reached through [`messages`]; `crate::dead_letters` has the SQL.
//!
//! This file follows a row through the publisher. `intake` decides what becomes of one that cannot be sent, and `exchange` talks to
//! the table. They share this state:
//!
//! | part | state |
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
//!    earlier rows of its key, which a restart repeats, would arrive after it. The same holds for its resend.
//! 5. A key is freed only when all its open dead letters are in the ledger, ahead of its next row.
//!
//! # Example
//!
//! Rows 1, 2 and 3 have the same key, and row 1 is too large for its topic.
//!
//! | call | effect | table afterwards |
//! |---|---|---|
//! | `on_refused(1)` | holds the key, queues a write | |
//! | `hold_for(2)` returns `Held`; `hold(2)` | queues a write | |
//! | `Write`, `Written` | settles rows 1 and 2 | 1 `pending`, 2 `held` |
//! | `on_action`, `Poll`, `Polled` | an operator replayed 1: the key is ready | 1 `replaying` |
//! | `Take`, `Taken` | opens 1 in the ledger, alone because it failed before | |
//! | `on_durable(1)`, `Write`, `Written` | the key is ready again | 1 `resolved` |
//! | `Take`, `Taken` | opens 2, frees the key | 2 `replaying` |
//! | `hold_for(3)` returns `Free` | row 3 follows 2 in their lane | |

pub(crate) mod circuit_breaker;
pub(crate) mod copy;
mod exchange;
pub(crate) mod held_keys;
mod intake;
mod key_share;
pub mod messages;
mod poison;
pub(crate) mod privacy;
mod redelivery;
pub mod remap;
pub mod reread;
mod row;
pub mod rule;
mod schedule;
pub mod state;
mod write_log;
mod write_queue;

use std::{collections::BTreeSet, time::Duration};

use tracing::warn;

use self::{
    copy::DeadLetterCopy,
    exchange::Exchange,
    held_keys::HeldKeys,
    intake::Intake,
    messages::{DeadLetterCounts, HeldKey, OwnDeadLetters, Requester, Write},
    redelivery::Redelivery,
    reread::Reread,
    schedule::Schedule,
    write_log::WriteLog,
    write_queue::WriteQueue,
};
pub use self::{
    poison::{MAX_HELD_ROWS, Poison},
    reread::{ExistingDeadLetter, Replacement, TableReread},
};
use crate::{
    core::{
        clock::Now,
        lane::{LaneId, Lanes},
        ledger::{Ledger, OpenRow, RowContent, Seq},
        random::Random,
        record::{hold_key::HoldKey, relations::Relations, shape::Shape, stored::LogPosition},
        rows::Context,
        sink::Fault,
        wal::{
            pgoutput::Tuple,
            position::{PgTime, Position},
        },
    },
    fault,
};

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
    /// A stop waits this long for the dead letters in flight.
    pub shutdown_grace: Duration,
}

/// The dispatcher's progress.
#[derive(Clone, Copy, Debug)]
pub struct Dispatched {
    /// Rows from this one on are in no lane yet.
    pub cursor: Seq,
    /// False while the sink accepts no record at all.
    pub is_sink_ready: bool,
    /// The sink has one record of a key in flight at a time.
    pub is_sink_serial: bool,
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
    pub copies: Vec<DeadLetterCopy>,
    /// Rows that are settled because their dead letters are durable.
    pub settled_rows: u64,
    /// The newest commit among those rows.
    pub latest_commit: Option<PgTime>,
}

/// The state that both [`Intake`] and [`Exchange`] work on.
struct Parts {
    settings: Settings,
    held: HeldKeys,
    writes: WriteQueue,
    redelivery: Redelivery,
    reread: Reread,
    /// Jitters the pauses between attempts.
    random: Random,
}

impl Parts {
    /// Returns the position of the open dead letter that the row must wait for.
    fn cause_before(
        &self,
        row: &OpenRow,
        group: usize,
        lane: LaneId,
        key: Option<&[u8]>,
    ) -> Option<LogPosition> {
        rule::behind(key, |key| {
            let cause = self.held.cause(group, lane, key)?;
            self.reread.follows(row, cause).then_some(cause.place)
        })
    }
}

/// The dead letters of one publisher, as the dispatcher and the engine see them.
pub struct DeadLetters {
    parts: Parts,
    intake: Intake,
    schedule: Schedule,
    log: WriteLog,
    /// The result of the last poll, plus the rows that were held since.
    counts: Option<DeadLetterCounts>,
}

impl DeadLetters {
    /// Requests nothing until [`DeadLetters::restart`] names an owner.
    pub fn new(now: Now, settings: Settings, seed: u64) -> Self {
        DeadLetters {
            intake: Intake::new(&settings),
            parts: Parts {
                held: HeldKeys::default(),
                writes: WriteQueue::new(settings.max_held_rows),
                redelivery: Redelivery::new(
                    settings.in_flight_rows,
                    settings.in_flight_bytes,
                    settings.shutdown_grace,
                ),
                reread: Reread::default(),
                random: Random::new(seed),
                settings,
            },
            schedule: Schedule::new(now.instant),
            log: WriteLog::default(),
            counts: None,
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
        let resent = loaded.resent.into_iter().filter_map(|resent| {
            let shape = relations.shape_of_stored(&resent.outbox, &resent.row)?;
            let tuple = resent.row.tuple.into();
            Some((resent.position, Replacement { shape, tuple }))
        });
        let rows = reread::StoredRows {
            positions: loaded.known,
            resent: resent.collect(),
            events: loaded.with_letter,
            durable: loaded.durable,
        };
        self.parts.reread = Reread::new(generation, rows, table, loaded.repeats_to);
        self.parts
            .held
            .restart(relations.tables_that_hold_no_keys());
        self.parts.writes.restart(loaded.counts.held);
        self.parts.redelivery.restart();
        self.schedule.restart(owner.map(Requester::Publisher));
        self.intake.restart();
        self.counts = None;
        for held in loaded.keys {
            let group = self.parts.held.group_of_table(&held.outbox);
            let holds_nothing = group > 0 && !held.holds;
            if holds_nothing || self.parts.reread.postpones(&held.outbox) || fault!(ForgetKeys) {
                continue;
            }
            let (lane, key) = (lanes.id(&held.topic), held.key.into());
            let key = HoldKey { group, lane, key };
            self.parts.held.load(&key, held.first, held.letters);
        }
        for (topic, count) in loaded.closed_topics {
            let lane = lanes.id(&topic);
            lanes[lane].set_dead_letters(count);
        }
    }

    /// Begins a replay of `table`, whose failed rows are only reported. No held row is expected to be
    /// released, and closed lanes have no limit.
    pub fn begin_replay(&mut self, lanes: &mut Lanes, relations: &Relations, table: TableReread) {
        self.intake.store_only();
        self.restart(lanes, relations, None, Some(table));
        self.schedule.restart(Some(Requester::Replay));
    }

    // Rows as they are read.

    /// Returns the dead letter that a row of the stream has from an earlier reading, if it has one.
    #[inline]
    pub fn existing_for(
        &self,
        position: Position,
        shape: &Shape,
        tuple: Tuple<'_>,
    ) -> Option<ExistingDeadLetter> {
        self.parts.reread.existing_for(position, shape, tuple)
    }

    /// Takes the row that is sent instead of the stream's row at this position, whose event was resent.
    pub fn take_replacement(&mut self, position: Position) -> Option<Replacement> {
        self.parts.reread.take_replacement(position)
    }

    /// Notes that a row of the stream is skipped because its dead letter is stored already.
    pub fn skip_row(&self, ledger: &mut Ledger) {
        self.parts.reread.skip_row(ledger);
    }

    /// Gives dead letter `id` the position of its row `seq`, which the stream has repeated.
    pub fn move_letter(&mut self, ledger: &mut Ledger, seq: Seq, id: i64) {
        if let Some(row) = ledger.window().row(seq) {
            let place = self.parts.reread.position_of(row);
            self.parts
                .writes
                .push(ledger, seq, Write::Move { id, place });
        }
    }

    /// Returns the position for the table's next row, or `None` if its event has a dead letter.
    pub fn on_table_row(&mut self, shape: &Shape, tuple: Tuple<'_>) -> Option<Position> {
        self.parts.reread.on_table_row(shape, tuple)
    }

    /// Schedules polls for an operator's action that the stream has announced.
    pub fn on_action(&mut self, now: Now, content: &[u8]) {
        self.schedule.on_action(now, content);
    }

    /// Returns whether no row may be read now.
    #[inline]
    pub fn pauses_reading(&self, ledger: &Ledger) -> bool {
        self.poison().is_some()
            || self.parts.redelivery.pauses_reading()
            || self.is_finishing_repeat(ledger)
    }

    /// Returns whether all repeated rows are read, but not yet settled and verified.
    #[inline]
    pub fn is_finishing_repeat(&self, ledger: &Ledger) -> bool {
        self.parts.reread.is_finishing_repeat(ledger)
    }

    /// Ends a repeat whose rows are all settled and verified.
    pub fn end_repeat(&mut self, ledger: &Ledger) {
        self.parts.reread.end_repeat(ledger);
    }

    // Rows as they are dispatched.

    /// Returns whether a dead letter keeps this row from being sent. `lane` and `key` are those of
    /// its record.
    #[inline]
    pub fn hold_for(&self, row: &OpenRow, lane: LaneId, key: Option<&[u8]>) -> Hold {
        if self.parts.held.is_empty() {
            return Hold::Free;
        }
        match (&row.letter, &row.content) {
            (Some(_), _) if self.parts.held.is_behind_failure(row) => Hold::Behind,
            (None, RowContent::Tuple { shape, .. }) if !fault!(PassHeld) => {
                let plain = shape.mapping.encodes_key().then(|| row::plain_key(row));
                let key = plain.as_ref().map_or(key, Option::as_deref);
                let cause =
                    self.parts
                        .cause_before(row, self.parts.held.group_of(shape), lane, key);
                cause.map_or(Hold::Free, |_| Hold::Held)
            }
            _ => Hold::Free,
        }
    }

    /// Stores a row that [`DeadLetters::hold_for`] did not find free, behind its key's dead letter.
    pub fn hold(&mut self, cx: &mut Context, seq: Seq) -> Result<(), Stopped> {
        self.intake.hold(&mut self.parts, cx, seq)
    }

    /// Stores a row that cannot be sent as a dead letter, or the new failure of a redelivered one.
    pub fn on_refused(
        &mut self,
        cx: &mut Context,
        seq: Seq,
        fault: Fault,
        partition: Option<i32>,
    ) -> Result<(), Stopped> {
        self.intake
            .on_refused(&mut self.parts, cx, seq, fault, partition)
    }

    /// Resolves a redelivered dead letter. Its row is settled once that is written.
    pub fn on_durable(&mut self, ledger: &mut Ledger, seq: Seq) {
        if let Some(letter) = ledger.window().row(seq).and_then(|row| row.letter.as_ref()) {
            let id = letter.id;
            self.parts.writes.push(ledger, seq, Write::Resolve { id });
        }
    }

    /// Returns how many more rows of this closed lane may become dead letters.
    pub fn room(&self, lanes: &Lanes, lane: LaneId) -> u64 {
        self.intake.room(&self.parts, lanes, lane)
    }

    /// Returns whether the lane is closed and out of room, so that its rows wait in the slot.
    pub fn stays_in_slot(&self, lanes: &Lanes, lane: LaneId) -> bool {
        lanes[lane].is_closed() && self.room(lanes, lane) == 0
    }

    /// Queues the held rows for which there is room again.
    pub fn admit_held_rows(&mut self, cx: &mut Context) {
        self.intake.admit_held_rows(&mut self.parts, cx);
    }

    /// Returns the oldest row that can be neither delivered nor stored. Nothing is sent from it on.
    /// Later rows of other keys may have arrived already; the next stream repeats them.
    #[inline]
    pub fn poison(&self) -> Option<&Poison> {
        self.intake.poison()
    }

    /// Returns the side that makes requests to the table and applies their replies.
    pub(super) fn exchange(&mut self) -> Exchange<'_> {
        Exchange::of(self)
    }

    // Status and operators.

    /// Returns whether a request is in progress.
    pub fn is_busy(&self) -> bool {
        self.schedule.is_busy()
    }

    /// Returns whether dead letters are being sent again.
    pub fn is_redelivering(&self) -> bool {
        self.parts.redelivery.has_in_flight()
    }

    /// Returns whether writes wait for a request.
    pub fn has_writes(&self) -> bool {
        self.parts.writes.has_queued()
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
        self.parts.held.len()
    }

    /// Returns class and code of each failure since the last call.
    pub fn take_failures(&mut self) -> Vec<(&'static str, String)> {
        self.intake.take_failures()
    }

    /// Forgets the failures that opened the circuit breaker, once an operator has seen them.
    pub fn reset_circuit_breaker(&mut self) {
        self.intake.reset_circuit_breaker();
    }

    #[cfg(test)]
    pub fn limit_write_batches(&mut self, writes: usize) {
        self.parts.writes.limit_batches(writes);
    }

    #[cfg(test)]
    pub fn held_keys_mut(&mut self) -> &mut HeldKeys {
        &mut self.parts.held
    }

    #[cfg(test)]
    pub fn queued_writes(&self) -> Vec<&Write> {
        self.parts.writes.queued().collect()
    }

    /// Settles all queued writes as if the table had stored them, and returns them.
    #[cfg(test)]
    pub fn write_all(&mut self, ledger: &mut Ledger) -> Vec<Write> {
        let writes = self.parts.writes.take_batch().unwrap_or_default();
        for (pending, write) in self.parts.writes.finish_batch().into_iter().zip(&writes) {
            let durable = crate::core::wal::position::Lsn::ZERO;
            if let Some(row) = ledger.settle_written(pending.seq, durable) {
                self.exchange().on_settled(
                    crate::core::tests::now(),
                    &row,
                    pending.key.as_ref(),
                    write,
                );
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
