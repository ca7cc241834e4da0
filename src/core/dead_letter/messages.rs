//! The messages between [`DeadLetters`](super::DeadLetters) and the task that runs SQL on
//! `walpost.dead_letter`. They do no I/O.
//!
//! Invariants of that task: it runs one request at a time, applies writes in their order, and refuses
//! the requests of a publisher whose epoch is over.

use std::{collections::HashSet, time::Duration};

use serde::{Deserialize, Serialize};

use super::{
    reread::{Cause, EventsWithDeadLetter},
    rule::{self, Candidate, Choice},
    state::{Change, Status},
};
pub use crate::core::sink::{Class, Fault};
use crate::core::{
    receipt::Run,
    record::{
        relations::Relations,
        row::{Origin, Reread},
        stored::{KeptRow, LogPosition, Raw, SourceRow, StoredRecord},
    },
    wal::position::{Lsn, PgTime, Position},
};

/// A request to the task. Only one is in progress at a time.
#[derive(Debug)]
pub enum StoreRequest {
    /// Loads what the publisher needs before it streams from `confirmed`. Up to `repeats_to` the stream
    /// repeats rows that were read from a table. First maps the dead letters of other configurations
    /// again, by `relations`. Before all that it resolves those that are `receipted`, which fails unless
    /// the epoch is ours.
    Load {
        /// Whether the reply needs [`LoadedDeadLetters::resent`].
        repeats_resent: bool,
        receipted: Option<Vec<Run>>,
        relations: Box<Relations>,
        confirmed: Lsn,
        repeats_to: Option<Lsn>,
    },
    Write(Vec<Write>),
    Take(Take),
    Poll(Poll),
    /// Reads as many of these dead letters as fit, with their content.
    Fetch {
        ids: Vec<i64>,
        max_bytes: u64,
    },
    /// Makes the next dead letters after this id due, because their topic accepts records again.
    Opened(String, i64),
    /// Deletes the next dead letters after this id that have been closed for this long.
    Retire(Duration, i64),
}

#[derive(Debug)]
pub enum StoreReply {
    Loaded(Box<LoadedDeadLetters>),
    Written(Written),
    /// One entry for each key of the request, in order, until its `max_bytes` are reached.
    Taken(Vec<Taken>),
    Polled(Polled),
    Fetched(Vec<DeadLetter>),
    /// The id to continue after, if there are more.
    Opened(Option<i64>),
    Retired {
        gone: u64,
        next: Option<i64>,
    },
}

#[derive(Debug)]
pub struct Written {
    /// The WAL position after the commit.
    pub durable: Lsn,
    pub writes: Vec<Write>,
    /// The result of each write.
    pub fates: Vec<WriteResult>,
}

/// Why a request was not carried out.
#[derive(Debug)]
pub enum RequestError {
    /// Another publisher took the slot over.
    Fenced,
    /// A transient error. The writes of the request are returned for the next attempt.
    Transient(anyhow::Error, Option<Vec<Write>>),
}

/// Who makes a request.
#[derive(Clone, Debug)]
pub enum Requester {
    Publisher(SlotOwner),
    /// A replay owns no slot, so its requests never reach the table.
    Replay,
}

/// The publisher for which a request runs. The database refuses the requests of an earlier epoch.
#[derive(Clone, Debug)]
pub struct SlotOwner {
    pub slot: String,
    pub epoch: i64,
    /// A promoted standby may have the same epoch, but other letters under the same ids and positions.
    pub timeline: u32,
    pub generation: i32,
}

/// The dead letters that are stored when a stream begins, and their owner.
#[derive(Debug)]
pub struct OwnDeadLetters {
    pub owner: SlotOwner,
    pub loaded: LoadedDeadLetters,
}

/// The content of a dead letter.
#[derive(Clone, Debug, PartialEq)]
pub enum DeadLetterBody {
    StoredRecord(StoredRecord),
    /// Each attempt maps it, by the present configuration.
    Row {
        row: KeptRow,
        origin: Origin,
    },
    /// Why its record cannot follow the present mapping.
    Stranded(String),
    /// Why it cannot be sent at all.
    Broken(String),
}

impl DeadLetterBody {
    /// Returns its size in memory, in bytes.
    pub fn weight(&self) -> u64 {
        match self {
            DeadLetterBody::StoredRecord(stored) => stored.weight() as u64,
            DeadLetterBody::Row { row, .. } => row.tuple.len() as u64,
            DeadLetterBody::Stranded(_) | DeadLetterBody::Broken(_) => 0,
        }
    }
}

/// A dead letter that is read for redelivery.
#[derive(Clone, Debug)]
pub struct DeadLetter {
    pub id: i64,
    pub outbox: String,
    pub topic: String,
    pub key: Option<Vec<u8>>,
    pub place: Option<LogPosition>,
    pub event_id: Option<String>,
    /// The present time, for a resend.
    pub committed_at: PgTime,
    pub attempts: i32,
    /// False for a row that was only held.
    pub failed: bool,
    /// An operator's request to publish an event once more. It has no `place`.
    pub resend: bool,
    pub body: DeadLetterBody,
}

/// A row that is to be stored.
#[derive(Debug)]
pub struct NewDeadLetter {
    pub place: LogPosition,
    pub outbox: String,
    pub event_id: Option<String>,
    /// The row's value of the column that orders its table.
    pub order_by: Option<String>,
    pub committed_at: PgTime,
    pub topic: String,
    pub partition: Option<i32>,
    pub key: Option<Vec<u8>>,
    /// `None` if the row cannot be mapped; then `raw` has its columns.
    pub stored: Option<StoredRecord>,
    pub raw: Option<Raw>,
    /// The row's shape, and the values that `stored` was made of.
    pub source: Option<SourceRow>,
    /// The fingerprint of the table's mapping.
    pub mapped_by: Option<i64>,
    /// Why it was read from the table; `None`: it was read from the WAL.
    pub reread: Option<Reread>,
    pub fault: Option<Fault>,
    /// The dead letter that holds its key.
    pub behind: Option<LogPosition>,
    /// The pause before its first automatic retry.
    pub retry_after: Option<Duration>,
}

/// A redelivery that failed.
#[derive(Debug)]
pub struct RedeliveryFailure {
    pub id: i64,
    /// The attempts before this one.
    pub attempts: i32,
    /// Whether this attempt counts. An outage does not.
    pub spends: bool,
    pub fault: Fault,
    /// `None`: it is `dead`.
    pub retry_after: Option<Duration>,
    /// Held rows of its key wait behind it now.
    pub holds: bool,
}

impl RedeliveryFailure {
    pub fn change(&self) -> Change {
        rule::after_failure(self.retry_after)
    }

    pub fn is_dead(&self) -> bool {
        self.change().target() == Status::Dead
    }
}

/// A change to the table. The writes of a request are applied in order.
#[derive(Debug)]
pub enum Write {
    NewDeadLetter(Box<NewDeadLetter>),
    Resolve {
        id: i64,
    },
    Fail(Box<RedeliveryFailure>),
    /// Holds a released row again, because an earlier event of its key has failed.
    Return {
        id: i64,
        behind: LogPosition,
    },
    /// Gives an open dead letter the position at which the stream has repeated its row.
    Move {
        id: i64,
        place: LogPosition,
    },
}

impl Write {
    /// Returns the change of status for a dead letter that is in the table.
    pub fn change(&self) -> Option<Change> {
        match self {
            Write::NewDeadLetter(letter) => Some(rule::written_again(letter.behind.is_some())),
            Write::Resolve { .. } => Some(Change::Resolve),
            Write::Fail(failure) => Some(failure.change()),
            Write::Return { .. } => Some(Change::Return),
            Write::Move { .. } => None,
        }
    }

    /// Returns roughly how many bytes go to the database.
    pub fn weight(&self) -> usize {
        match self {
            Write::NewDeadLetter(new_letter) => {
                new_letter.stored.as_ref().map_or(0, StoredRecord::weight)
                    + new_letter.raw.as_ref().map_or(0, Raw::weight)
                    + new_letter.source.as_ref().map_or(0, SourceRow::weight)
            }
            _ => 0,
        }
    }
}

/// A letter as it was written.
#[derive(Clone, Debug)]
pub struct WrittenDeadLetter {
    pub id: i64,
    pub attempts: i32,
    /// `None` for a row that is only held.
    pub first_failed_at: Option<jiff::Timestamp>,
    pub last_failed_at: Option<jiff::Timestamp>,
}

impl WrittenDeadLetter {
    /// Returns whether it has failed for the first time.
    pub fn is_new(&self) -> bool {
        self.first_failed_at.is_some() && self.first_failed_at == self.last_failed_at
    }
}

/// The result of a write.
#[derive(Debug)]
pub enum WriteResult {
    /// With the dead letter, if the write created it or recorded a failure.
    Written(Option<WrittenDeadLetter>),
    /// The database refuses its content, so a retry would fail too.
    Refused(String),
}

/// A held key of one outbox table as walpost.dead_letter has it.
#[derive(Debug)]
pub struct HeldKey {
    pub outbox: String,
    pub topic: String,
    pub key: Vec<u8>,
    /// Its first open letter.
    pub first: Cause,
    pub letters: usize,
    /// Rows wait behind it.
    pub holds: bool,
}

/// The table's row of an event that a resend has published in the place of its dead letter.
#[derive(Debug)]
pub struct ResentRow {
    /// Where the stream has the uncorrected row.
    pub position: Position,
    pub outbox: String,
    pub row: KeptRow,
}

/// What a publisher needs from the table before it reads rows.
#[derive(Debug, Default)]
pub struct LoadedDeadLetters {
    pub keys: Vec<HeldKey>,
    /// Positions of the open and ignored dead letters that the stream can repeat.
    pub known: HashSet<Position>,
    /// Those of them whose events a resend has published.
    pub resent: Vec<ResentRow>,
    /// Topics with open letters of class `setup`, and how many.
    pub closed_topics: Vec<(String, u64)>,
    /// Counts only open dead letters.
    pub counts: DeadLetterCounts,
    /// The WAL position at which all of them were durable.
    pub durable: Lsn,
    /// A dead letter may have been resolved after the slot's position.
    pub has_recently_resolved: bool,
    /// Rows up to this position come again; `None`: none do, and `with_letter` is empty.
    pub repeats_to: Option<Lsn>,
    /// The events that have an open or ignored dead letter.
    pub with_letter: EventsWithDeadLetter,
}

impl LoadedDeadLetters {
    /// Returns whether the stream relies on earlier writes that none of its rows may point to. A standby
    /// that lacks a resolution would send that event again behind newer ones, and the slot need not have
    /// the rows of a backfill's dead letters.
    pub fn has_writes_without_rows(&self) -> bool {
        self.has_recently_resolved || (self.repeats_to.is_some() && !self.with_letter.is_empty())
    }
}

/// A letter that may have to be sent, without its bytes.
#[derive(Debug)]
pub struct DueDeadLetter {
    pub id: i64,
    pub outbox: String,
    pub topic: String,
    pub key: Option<Vec<u8>>,
    pub place: Option<LogPosition>,
    /// For a resend, the place of its event's dead letter, unless that is resolved.
    pub original_place: Option<LogPosition>,
}

/// Parameters of a poll of `walpost.dead_letter`.
#[derive(Clone, Debug, Default)]
pub struct Poll {
    /// Only replays with a higher id are returned.
    pub after: i64,
    /// Letters in flight.
    pub except: Vec<i64>,
    /// Closed topics, whose letters of class `setup` are counted.
    pub topics: Vec<String>,
    /// Counting stops at this number.
    pub most: i64,
    /// Letters that operators acted on.
    pub acted_on: Vec<i64>,
    /// The tables whose dead letters hold keys together.
    pub tables: TableGroups,
    /// The number of [`Polled::blockers`] to return.
    pub blockers: usize,
}

/// Outbox tables whose letters of a key wait for each other.
#[derive(Clone, Debug, Default)]
pub struct TableGroups {
    /// This one alone: its rows are read instead of the stream, or it is none of the others.
    pub only: Option<String>,
    pub without: Vec<String>,
}

/// The result of a poll.
#[derive(Debug, Default)]
pub struct Polled {
    /// Letters that are `replaying`.
    pub replaying: Vec<DueDeadLetter>,
    /// The last of them, if there are more.
    pub next: Option<i64>,
    /// The first open letter of a key, where it is `held`: it may be sent. Only on the first page.
    pub first: Vec<DueDeadLetter>,
    /// The ignored ones among [`Poll::acted_on`]. Their keys may be free now.
    pub ignored: Vec<DueDeadLetter>,
    pub counts: DeadLetterCounts,
    /// Topics with open letters of class `setup`, and how many.
    pub closed_topics: Vec<(String, u64)>,
    /// The time until the next retry. A locked dead letter does not count: a poll cannot change it.
    pub next_due: Option<Duration>,
    /// The ids of the dead letters that the most held rows wait behind, each with that number.
    pub blockers: Vec<(i64, i64)>,
}

/// The letters of one key that were taken.
#[derive(Debug, Default)]
pub struct Taken {
    pub letters: Vec<DeadLetter>,
    /// Open dead letters of the key that remain in the table.
    pub left: usize,
    /// The first open letter, where it waits itself.
    pub waits_for: Option<LogPosition>,
    /// The first open letter, where it is not before [`KeyTake::below`].
    pub not_yet: Option<LogPosition>,
}

/// A request for the next dead letters of several keys.
#[derive(Clone, Debug)]
pub struct Take {
    pub tables: TableGroups,
    pub keys: Vec<KeyTake>,
    /// For all keys together. A larger dead letter is taken alone.
    pub max_bytes: u64,
    /// Letters in flight.
    pub except: Vec<i64>,
}

/// One key's part of a [`Take`].
#[derive(Clone, Debug)]
pub struct KeyTake {
    pub topic: String,
    pub key: Vec<u8>,
    /// Only earlier dead letters are taken. Later ones could overtake rows of the key.
    pub below: LogPosition,
    pub max_rows: usize,
    /// The key's first dead letter may be larger.
    pub max_bytes: u64,
}

/// What the table has for a [`KeyTake`].
#[derive(Clone, Debug, Default)]
pub struct OpenOfKey {
    /// The first open dead letters, in order. Empty if an operator has locked one of them.
    pub first: Vec<Candidate>,
    /// The number of all open ones, counted up to [`Take::count_limit`].
    pub count: usize,
}

impl Take {
    /// Returns the number at which counting a key's dead letters stops. It shows whether the rest
    /// fits the next batch, which can be twice as large.
    pub fn count_limit(&self) -> usize {
        3 * self.keys.iter().map(|key| key.max_rows).max().unwrap_or(0) + 1
    }

    /// Returns for each key the dead letters to release, and the reply that they are to be added to.
    /// Ends before the first key whose next dead letter does not fit.
    pub fn choose<'a>(&self, open: &'a [OpenOfKey]) -> Vec<(&'a [Candidate], Taken)> {
        let (mut chosen, mut bytes) = (Vec::with_capacity(open.len()), 0);
        for (key, open) in self.keys.iter().zip(open) {
            let (mut taken, mut count) = (Taken::default(), 0);
            let room = self.max_bytes.saturating_sub(bytes);
            match rule::choose(&open.first, key.below, room.min(key.max_bytes)) {
                Choice::Nothing => {}
                Choice::NotYet(first) => taken.not_yet = Some(first),
                Choice::WaitsFor(cause) => taken.waits_for = Some(cause),
                Choice::Take(_) if bytes > 0 && open.first[0].bytes > room => break,
                Choice::Take(fitting) => count = fitting.min(key.max_rows),
            }
            let letters = &open.first[..count];
            bytes += letters.iter().map(|letter| letter.bytes).sum::<u64>();
            taken.left = open.count - count;
            chosen.push((letters, taken));
        }
        chosen
    }
}

/// The slot's dead letters by status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeadLetterCounts {
    pub pending: u64,
    pub replaying: u64,
    pub held: u64,
    pub dead: u64,
    pub resolved: u64,
    pub ignored: u64,
    /// The age of the oldest open one when they were counted, for the metrics. `None` if it was not read.
    #[serde(skip)]
    pub oldest_open_seconds: Option<u64>,
    /// The open ones that are neither held nor of a closed topic, for the metrics. Only a poll counts them.
    #[serde(skip)]
    pub refused: Option<u64>,
}

impl DeadLetterCounts {
    /// Says how many events wait in open dead letters; `None` without any.
    pub fn unpublished(&self) -> Option<String> {
        match self.pending + self.replaying + self.held + self.dead {
            0 => None,
            1 => Some("1 event is not published".into()),
            open => Some(format!("{open} events are not published")),
        }
    }

    /// Returns the counts with `letters` more of this status.
    #[must_use]
    pub fn plus(mut self, status: Status, letters: u64) -> Self {
        *match status {
            Status::Pending => &mut self.pending,
            Status::Replaying => &mut self.replaying,
            Status::Held => &mut self.held,
            Status::Dead => &mut self.dead,
            Status::Resolved => &mut self.resolved,
            Status::Ignored => &mut self.ignored,
        } += letters;
        self
    }
}
