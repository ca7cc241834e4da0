//! What the core asks of the task that reads and writes dead letters, and what it answers.

use std::time::Duration;

use crate::core::{
    dead_letter::model::{DeadLetter, Fate, Loaded, Poll, Polled, Take, Taken, Write},
    wal::position::Lsn,
};

/// What is asked of the task; one request at a time.
#[derive(Debug)]
pub enum Request {
    /// What must be known before the stream is read from `confirmed` on. `repeats_to`: rows that were read
    /// from a table come again up to there.
    Load {
        confirmed: Lsn,
        repeats_to: Option<Lsn>,
    },
    Write(Vec<Write>),
    Take(Take),
    Poll(Poll),
    /// Letters with their bytes, as many as fit.
    Fetch {
        ids: Vec<i64>,
        max_bytes: u64,
    },
    /// The topic takes records again: its next letters after this id.
    Opened(String, i64),
    /// Removes what was closed longer ago than this, among the next letters after this id.
    Retire(Duration, i64),
}

#[derive(Debug)]
pub enum Reply {
    Loaded(Box<Loaded>),
    Written(Written),
    Taken(Taken),
    Polled(Polled),
    Fetched(Vec<DeadLetter>),
    /// Where to go on, if there are more.
    Opened(Option<i64>),
    Retired {
        gone: u64,
        next: Option<i64>,
    },
}

#[derive(Debug)]
pub struct Written {
    /// Where the log stood when it was durable.
    pub durable: Lsn,
    pub writes: Vec<Write>,
    /// What became of each.
    pub fates: Vec<Fate>,
}

/// Why a request was not carried out.
#[derive(Debug)]
pub enum RequestError {
    /// Another publisher took the slot over.
    Fenced,
    /// It can be tried again. What was to be written comes back.
    Passing(anyhow::Error, Option<Vec<Write>>),
}
