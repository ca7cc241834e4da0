//! Dead letters as the core and the table exchange them.

use std::{collections::HashSet, time::Duration};

use serde::{Deserialize, Serialize};

use super::{
    again::{Cause, WithDeadLetter},
    rule,
    state::{Change, Status},
};
use crate::core::record::stored::{LogPosition, Raw, StoredRecord};
use crate::core::{
    record::row::{Origin, Reread},
    wal::position::{Lsn, PgTime, Position},
};

/// Whose letters, and in whose epoch.
#[derive(Clone, Debug)]
pub struct Owner {
    pub slot: String,
    pub epoch: i64,
    /// A promoted standby may have the same epoch, but other letters under the same ids and positions.
    pub timeline: u32,
    pub generation: i32,
}

/// Why an event cannot be published.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// `event`, `setup` or, of a letter that was sent, `passing`.
    pub class: &'static str,
    pub code: String,
    pub text: String,
}

/// The bytes of a letter.
#[derive(Clone, Debug, PartialEq)]
pub enum Body {
    StoredRecord(StoredRecord),
    /// Columns with their types' OIDs, and the row in the tuple format of the stream: mapped again
    /// by today's configuration.
    Row {
        columns: Vec<(String, u32)>,
        tuple: Vec<u8>,
        origin: Origin,
    },
    /// Why it cannot be sent at all.
    Broken(String),
}

impl Body {
    /// What it weighs in memory, in bytes.
    pub fn weight(&self) -> u64 {
        match self {
            Body::StoredRecord(stored) => stored.weight() as u64,
            Body::Row { tuple, .. } => tuple.len() as u64,
            Body::Broken(_) => 0,
        }
    }
}

/// A letter to be sent.
#[derive(Clone, Debug)]
pub struct DeadLetter {
    pub id: i64,
    pub outbox: String,
    pub topic: String,
    pub key: Option<Vec<u8>>,
    pub place: Option<LogPosition>,
    pub event_id: Option<String>,
    /// Of an event that an operator sends once more: now.
    pub committed_at: PgTime,
    pub attempts: i32,
    /// It failed by its own fault before.
    pub failed: bool,
    /// Sent once more for an operator; not a letter of an event that failed.
    pub resend: bool,
    pub body: Body,
}

/// A row to be kept.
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
    /// `None`: no record could be made of it.
    pub stored: Option<StoredRecord>,
    pub raw: Option<Raw>,
    /// Why it was read from the table; `None`: it was read from the log.
    pub reread: Option<Reread>,
    pub fault: Option<Fault>,
    /// It waits behind this letter of its key.
    pub behind: Option<LogPosition>,
    /// Until it is sent again by itself.
    pub retry_after: Option<Duration>,
}

/// What became of a letter that was sent.
#[derive(Debug)]
pub struct Failure {
    pub id: i64,
    /// How often it had been sent before.
    pub attempts: i32,
    /// This was one more.
    pub spends: bool,
    pub fault: Fault,
    /// `None`: it is `dead`.
    pub retry_after: Option<Duration>,
    /// Held rows of its key wait behind it now.
    pub holds: bool,
}

impl Failure {
    pub fn change(&self) -> Change {
        rule::after_failure(self.retry_after)
    }

    pub fn is_dead(&self) -> bool {
        self.change().target() == Status::Dead
    }
}

/// What is written, in order, in one transaction.
#[derive(Debug)]
pub enum Write {
    NewDeadLetter(Box<NewDeadLetter>),
    Resolve {
        id: i64,
    },
    Fail(Box<Failure>),
    /// A letter of its key before it failed.
    Return {
        id: i64,
        behind: LogPosition,
    },
    /// Its row came again, and it takes the row's place.
    Move {
        id: i64,
        place: LogPosition,
    },
}

impl Write {
    /// What it does to the status of a letter that is in the table.
    pub fn change(&self) -> Option<Change> {
        match self {
            Write::NewDeadLetter(letter) => Some(rule::written_again(letter.behind.is_some())),
            Write::Resolve { .. } => Some(Change::Resolve),
            Write::Fail(failure) => Some(failure.change()),
            Write::Return { .. } => Some(Change::Return),
            Write::Move { .. } => None,
        }
    }

    /// About how many bytes go to the database.
    pub fn weight(&self) -> usize {
        match self {
            Write::NewDeadLetter(new_letter) => {
                new_letter.stored.as_ref().map_or(0, StoredRecord::weight)
                    + new_letter.raw.as_ref().map_or(0, Raw::weight)
            }
            _ => 0,
        }
    }
}

/// A letter as it was written.
#[derive(Clone, Debug)]
pub struct Noted {
    pub id: i64,
    pub attempts: i32,
    /// `None` of a row that is only held.
    pub first_failed_at: Option<jiff::Timestamp>,
    pub last_failed_at: Option<jiff::Timestamp>,
}

impl Noted {
    /// It failed for the first time.
    pub fn is_new(&self) -> bool {
        self.first_failed_at.is_some() && self.first_failed_at == self.last_failed_at
    }
}

/// What became of a write.
#[derive(Debug)]
pub enum Fate {
    /// The letter as it is now, where it failed.
    Written(Option<Noted>),
    /// The database refuses it for what it holds, and would again.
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

/// What a publisher must know before it reads the stream.
#[derive(Debug, Default)]
pub struct Loaded {
    pub keys: Vec<HeldKey>,
    /// Rows at these positions are kept already: open or ignored.
    pub known: HashSet<Position>,
    /// Topics with open letters of class `setup`, and how many.
    pub closed_topics: Vec<(String, u64)>,
    /// Of open letters only.
    pub counts: DeadLetterCounts,
    /// Where the log stood once all of them were durable.
    pub durable: Lsn,
    /// Rows up to this position come again; `None`: none do, and `with_letter` is empty.
    pub repeats_to: Option<Lsn>,
    /// Events whose rows are left to their letters when they come again.
    pub with_letter: WithDeadLetter,
}

/// A letter that may have to be sent, without its bytes.
#[derive(Debug)]
pub struct Wanted {
    pub id: i64,
    pub outbox: String,
    pub topic: String,
    pub key: Option<Vec<u8>>,
    pub place: Option<LogPosition>,
}

/// Parameters of a poll of `walpost.dead_letter`.
#[derive(Clone, Debug, Default)]
pub struct Poll {
    /// Letters to be sent are named from this id on.
    pub after: i64,
    /// Letters in flight.
    pub except: Vec<i64>,
    /// Closed topics, whose letters of class `setup` are counted.
    pub topics: Vec<String>,
    /// More of them are as good as this many.
    pub most: i64,
    /// Letters that operators acted on.
    pub acted_on: Vec<i64>,
    /// Whose letters hold keys together.
    pub tables: Tables,
}

/// Outbox tables whose letters of a key wait for each other.
#[derive(Clone, Debug, Default)]
pub struct Tables {
    /// This one alone: its rows are read instead of the stream, or it is none of the others.
    pub only: Option<String>,
    pub without: Vec<String>,
}

/// The result of a poll.
#[derive(Debug, Default)]
pub struct Polled {
    /// Letters that are `replaying`.
    pub replaying: Vec<Wanted>,
    /// The last of them, if there are more.
    pub next: Option<i64>,
    /// The first open letter of a key, where it is `held`: it may be sent.
    pub first: Vec<Wanted>,
    /// Of those that operators acted on, the ignored ones: perhaps nothing holds their keys any more.
    pub ignored: Vec<Wanted>,
    pub counts: DeadLetterCounts,
    /// Topics with open letters of class `setup`, and how many.
    pub closed_topics: Vec<(String, u64)>,
    /// Until the next one is due. One that somebody has locked isn't: a poll cannot change it.
    pub next_due: Option<Duration>,
}

/// The letters of one key that were taken.
#[derive(Debug, Default)]
pub struct Taken {
    pub letters: Vec<DeadLetter>,
    /// Open ones that were not.
    pub left: usize,
    /// The first open letter, where it waits itself.
    pub waits_for: Option<LogPosition>,
    /// The first open letter, where it is not before [`Take::below`].
    pub not_yet: Option<LogPosition>,
}

/// The key whose letters are taken, and which.
#[derive(Clone, Debug)]
pub struct Take {
    pub tables: Tables,
    pub topic: String,
    pub key: Vec<u8>,
    /// Only letters before it: those behind may come too early.
    pub below: LogPosition,
    pub max_rows: usize,
    pub max_bytes: u64,
    /// Letters in flight.
    pub except: Vec<i64>,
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
}

impl DeadLetterCounts {
    /// This many more of this status.
    pub fn count(&mut self, status: Status, letters: u64) {
        *match status {
            Status::Pending => &mut self.pending,
            Status::Replaying => &mut self.replaying,
            Status::Held => &mut self.held,
            Status::Dead => &mut self.dead,
            Status::Resolved => &mut self.resolved,
            Status::Ignored => &mut self.ignored,
        } += letters;
    }
}
