//! Receipts, which make delivery to Kafka exactly once. Each transaction of Kafka ends with a record
//! that names its events. A new stream reads those records, and skips an event only if one names it.
//!
//! A receipt's *reach* is a position that the slot had not passed when the receipt was written, and
//! that no row of it lies beyond. It never falls. So a stream needs only the receipts behind the last
//! one whose reach is below its start: see [`Search`].
//!
//! # Format
//!
//! Numbers are big-endian. Another format needs another [`FORMAT`], which makes older receipts a doubt.
//!
//! | bytes | content |
//! |---|---|
//! | 16 | the scope |
//! | 8 | the reach |
//! | 1 | 1 if this is the first receipt after a doubt |
//! | 29 each | runs: generation, commit LSN, commit time, first and last ordinal, 1 for dead letters |
//! | 8 | the beginning of the SHA-256 of all bytes before |
//!
//! That is the record's value. Its headers have the transaction's [`offsets`]. An empty receipt without
//! headers may precede it in the transaction.

mod delivered;
pub mod offsets;
mod search;

use bytes::{Buf as _, BufMut as _};
use openssl::sha::sha256;

pub use self::{
    delivered::Delivered,
    search::{Doubt, Found, Search},
};
use crate::{
    core::{
        record::stored::LogPosition,
        wal::position::{Lsn, PgTime},
    },
    fault,
};

const FORMAT: u32 = 1;

const HEAD_BYTES: usize = 25;
pub const RUN_BYTES: usize = 29;
const CHECKSUM_BYTES: usize = 8;

/// What a receipt's batch has besides its value and offsets, rounded up: Kafka's fields, the headers' names, and an empty receipt.
const BATCH_BYTES: usize = 200;

/// The most events of one transaction.
const MAX_EVENTS: usize = 20_000;

/// The `max.message.bytes` that the receipts' topic needs.
pub const MAX_BYTES: usize = BATCH_BYTES + HEAD_BYTES + MAX_EVENTS * RUN_BYTES + CHECKSUM_BYTES;

/// Returns how many bytes a receipt has for runs and offsets, if its record may have this many.
pub fn room(largest: usize) -> usize {
    let fixed = BATCH_BYTES + HEAD_BYTES + CHECKSUM_BYTES;
    largest.min(MAX_BYTES).saturating_sub(fixed)
}

/// Returns whether a record's value is a receipt, of any publisher. Its checksum shows that.
pub fn is_receipt(value: &[u8]) -> bool {
    Receipt::parse(value).is_some()
}

/// Names consecutive events of one database transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Run {
    pub generation: i32,
    pub commit: Lsn,
    /// A restored disk or a promoted standby uses positions again, but at another time.
    pub committed_at: PgTime,
    pub first: u32,
    pub last: u32,
    pub are_letters: bool,
}

impl Run {
    /// Returns the name of one event.
    pub fn of(place: LogPosition, committed_at: PgTime, is_letter: bool) -> Run {
        Run {
            generation: place.generation,
            commit: place.position.commit,
            committed_at,
            first: place.position.ordinal,
            last: place.position.ordinal,
            are_letters: is_letter,
        }
    }

    fn write(&self, to: &mut Vec<u8>) {
        to.put_i32(self.generation);
        to.put_u64(self.commit.bytes());
        to.put_i64(self.committed_at.micros());
        to.put_u32(self.first);
        to.put_u32(self.last);
        to.put_u8(self.are_letters.into());
    }

    fn parse(mut bytes: &[u8]) -> Option<Run> {
        let run = Run {
            generation: bytes.try_get_i32().ok()?,
            commit: Lsn::new(bytes.try_get_u64().ok()?),
            committed_at: PgTime::new(bytes.try_get_i64().ok()?),
            first: bytes.try_get_u32().ok()?,
            last: bytes.try_get_u32().ok()?,
            are_letters: flag(&mut bytes)?,
        };
        (run.first <= run.last).then_some(run)
    }
}

/// Sorts runs, and joins those that touch.
fn join(runs: &mut Vec<Run>) {
    let kind = |run: &Run| {
        (
            run.generation,
            run.commit,
            run.committed_at,
            run.are_letters,
        )
    };
    runs.sort_unstable();
    runs.dedup_by(|next, run| {
        let touches = kind(run) == kind(next) && next.first <= run.last.saturating_add(1);
        if touches {
            run.last = run.last.max(next.last);
        }
        touches
    });
}

fn flag(bytes: &mut &[u8]) -> Option<bool> {
    let byte = bytes.try_get_u8().ok()?;
    (byte <= 1).then_some(byte == 1)
}

/// The stream or backfill that is about to begin.
#[derive(Clone, Debug)]
pub struct Subject {
    pub transactional_id: String,
    pub publication: String,
    pub generation: i32,
    /// The settings that choose the topics.
    pub topics: Vec<String>,
    /// How often the slot's epoch was raised by anything but a publisher in this mode.
    pub other_epochs: i64,
    pub is_backfill: bool,
    /// The slot's position.
    pub start: Lsn,
    /// Up to here the stream repeats rows of a backfill.
    pub repeats_to: Option<Lsn>,
}

impl Subject {
    /// Hashes all that must be the same for a receipt to speak of this stream's events.
    fn scope(&self, cluster_id: &str) -> Scope {
        let parts = (
            FORMAT,
            (!fault!(ScopeWithoutCluster)).then_some(cluster_id),
            &self.transactional_id,
            &self.publication,
            (!fault!(ScopeWithoutGeneration)).then_some((self.generation, self.is_backfill)),
            (!fault!(ScopeWithoutTopics)).then_some(&self.topics),
            (!fault!(ScopeWithoutMode)).then_some(self.other_epochs),
        );
        let text = serde_json::to_vec(&parts).expect("texts and numbers are JSON");
        Scope((&sha256(&text)[..]).get_u128())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Scope(u128);

#[derive(Debug, PartialEq, Eq)]
struct Receipt {
    scope: Scope,
    reach: Lsn,
    is_first: bool,
    runs: Vec<Run>,
}

impl Receipt {
    fn to_bytes(&self) -> Vec<u8> {
        let length = HEAD_BYTES + self.runs.len() * RUN_BYTES + CHECKSUM_BYTES;
        let mut bytes = Vec::with_capacity(length);
        bytes.put_u128(self.scope.0);
        bytes.put_u64(self.reach.bytes());
        bytes.put_u8(self.is_first.into());
        self.runs.iter().for_each(|run| run.write(&mut bytes));
        let checksum = sha256(&bytes);
        bytes.extend_from_slice(&checksum[..CHECKSUM_BYTES]);
        bytes
    }

    fn parse(bytes: &[u8]) -> Option<Receipt> {
        let (mut rest, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
        if bytes.len() > MAX_BYTES - BATCH_BYTES || !sha256(rest).starts_with(checksum) {
            return None;
        }
        Some(Receipt {
            scope: Scope(rest.try_get_u128().ok()?),
            reach: Lsn::new(rest.try_get_u64().ok()?),
            is_first: flag(&mut rest)?,
            runs: rest
                .chunks(RUN_BYTES)
                .map(Run::parse)
                .collect::<Option<_>>()?,
        })
    }
}

/// Writes the receipts of one stream. Each must be committed before the next one is written.
#[derive(Clone, Debug)]
pub struct Chain {
    scope: Scope,
    generation: i32,
    start: Lsn,
    /// Of the last receipt; `None` after a doubt.
    reach: Option<Lsn>,
}

impl Chain {
    pub fn generation(&self) -> i32 {
        self.generation
    }

    /// Returns whether the next receipt is the empty one at which later searches end.
    pub fn needs_first(&self) -> bool {
        self.reach.is_none() && !fault!(NoFirstReceipt)
    }

    /// Returns a receipt that names nothing and keeps the reach, so it changes no search. `None` after a doubt.
    pub fn empty(&self) -> Option<Vec<u8>> {
        let receipt = Receipt {
            scope: self.scope,
            reach: self.reach?,
            is_first: false,
            runs: Vec::new(),
        };
        Some(receipt.to_bytes())
    }

    /// Returns the next receipt. `read_to`: the stream has read nothing beyond this position.
    pub fn write(&mut self, mut runs: Vec<Run>, mut read_to: Lsn) -> Vec<u8> {
        join(&mut runs);
        if fault!(ReachOfNames) {
            read_to = runs.iter().map(|run| run.commit).max().unwrap_or(Lsn::ZERO);
        }
        let is_first = self.needs_first();
        let reach = if is_first {
            assert!(runs.is_empty(), "no search would see these names");
            Lsn::new(self.start.bytes().saturating_sub(1))
        } else {
            let before = self.reach.filter(|_| !fault!(ReachFalls));
            read_to.max(self.start).max(before.unwrap_or(Lsn::ZERO))
        };
        self.reach = Some(reach);
        let scope = self.scope;
        Receipt {
            scope,
            reach,
            is_first,
            runs,
        }
        .to_bytes()
    }
}

#[cfg(test)]
mod tests;
