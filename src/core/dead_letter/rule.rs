//! The rule `hold-key`, for publisher and consumer:
//!
//! 1. An open letter holds its key ([`Status::is_open`]).
//! 2. Later events of that key become `held` letters behind it; an event without a key never does ([`behind`], [`first_status`]).
//! 3. A key's letters run in order, and none passes one that waits for its time or an operator ([`may_run`], [`choose`]).
//! 4. A letter that fails is tried again after each configured pause, and is then `dead`. It stays open ([`pause`], [`after_failure`]).
//!
//! They differ in where they look a key up. The publisher cannot wait for SQL and has held keys in memory
//! ([`HeldKeys`](super::held_keys::HeldKeys)); a consumer reads them in each transaction.

use std::time::Duration;

use super::state::{Change, Status};
use crate::core::{random::Random, record::stored::LogPosition};

/// What an event waits behind. `holder` looks for an earlier open letter of a key.
pub fn behind<L>(key: Option<&[u8]>, holder: impl FnOnce(&[u8]) -> Option<L>) -> Option<L> {
    holder(key?)
}

/// Of a new letter.
pub fn first_status(is_behind: bool) -> Status {
    written_again(is_behind).target()
}

/// A letter is written for an event that has one already: where that is allowed, it begins as a new one does.
pub fn written_again(is_behind: bool) -> Change {
    match is_behind {
        true => Change::HoldAgain,
        false => Change::FailAgain,
    }
}

/// Whether a letter runs once it is next in its key. Other open ones wait for their time or an operator.
pub fn may_run(status: Status) -> bool {
    status == Status::Replaying || status.allows(Change::Release)
}

/// Until a letter with this many failed attempts is due; `None`: never. `pauses` is `dead_letters.retry_after`.
pub fn pause(pauses: &[Duration], attempts: usize, random: &mut Random) -> Option<Duration> {
    pauses.get(attempts).map(|longest| random.up_to(*longest))
}

/// What becomes of a letter that ran and failed, by the pause before its next attempt.
pub fn after_failure(pause: Option<Duration>) -> Change {
    match pause {
        Some(_) => Change::Fail,
        None => Change::Exhaust,
    }
}

/// A letter of a key, as far as the choice of a batch needs it.
#[derive(Clone, Debug)]
pub struct Candidate {
    pub id: i64,
    pub place: LogPosition,
    pub status: Status,
    /// It failed by its own fault before: it goes alone.
    pub failed: bool,
    pub bytes: u64,
}

/// What to do with a key's open letters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Choice {
    /// There are none.
    Nothing,
    /// The first one waits itself.
    WaitsFor(LogPosition),
    /// The stream has not been read up to the first one, or one before it is not written yet.
    NotYet(LogPosition),
    /// This number of letters, from the first one on.
    Take(usize),
}

/// The publisher's next batch of a key's open letters, in order: only those whose rows were read. A producer keeps their order, so
/// several may run together; a consumer runs the first one alone.
pub fn choose(letters: &[Candidate], below: LogPosition, max_bytes: u64) -> Choice {
    let is_read = |letter: &Candidate| letter.place < below;
    let Some(first) = letters.first() else {
        return Choice::Nothing;
    };
    if !may_run(first.status) {
        return Choice::WaitsFor(first.place);
    }
    if !is_read(first) {
        return Choice::NotYet(first.place);
    }
    if first.failed {
        return Choice::Take(1);
    }
    let mut bytes = 0;
    let fits = |letter: &&Candidate| {
        bytes += letter.bytes;
        let first = letter.id == first.id;
        may_run(letter.status) && !letter.failed && is_read(letter) && (first || bytes <= max_bytes)
    };
    Choice::Take(letters.iter().take_while(fits).count())
}
