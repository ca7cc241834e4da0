//! Kafka's transactions, for exactly-once delivery. One is open at a time. It withholds the reports of
//! its acknowledged records until it is committed, together with its [receipt](crate::core::receipt).
//!
//! | state | takes records | ends when |
//! |---|---|---|
//! | `Idle` | yes | a record comes |
//! | `Open` | yes | one is acknowledged, or the receipt is full |
//! | `Closed` | no | all are acknowledged |
//! | `Committing` | no | the commit succeeds, which makes the records durable |
//! | `Resting` | no | [`INTERVAL`] has passed since the transaction began |
//! | `Aborted`, `Replacing`, `Replaced` | no | there is a new producer, and the lease is in doubt |
//! | `Broken` | no | the stream ends; the next start learns whether the commit took effect |
//!
//! # Invariants
//!
//! A request to end a transaction names only the producer. If it is delayed, it ends that producer's
//! *next* transaction (KAFKA-17754), and librdkafka repeats such requests without saying so. Therefore:
//!
//! - Nothing is ever aborted by a request. The next producer aborts the transaction by fencing.
//! - A producer whose commit may have been sent twice begins no other transaction.
//! - A receipt is sent only after all records that it names are acknowledged.
//!
//! Kafka 4.4 drops the commit's marker for a partition that has no leader. The partition's next marker
//! then decides about the committed records too, and an abort loses them. So a producer ends with its
//! stream: when the brokers return, it would open a transaction that the next producer aborts.

use std::time::{Duration, Instant};

use crate::{
    core::{
        ledger::Seq,
        receipt::{self, Chain},
        sink::{Backlog, Notice, Report, Retry},
    },
    fault,
};

/// The producer's `retry.backoff.ms`. librdkafka may wait a fifth less.
pub const RETRY_BACKOFF: Duration = Duration::from_secs(1);

/// A commit that took no longer was sent only once.
pub const SENT_ONCE: Duration = Duration::from_millis(700);

/// How long the records of a transaction may take, and how long its commit.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// The shortest time between the beginnings of two transactions. Each costs the brokers several writes.
const INTERVAL: Duration = Duration::from_millis(25);

/// How long a transaction with a suspect stays open. Suspects go one by one, and a refused batch
/// may have thousands.
const PROBING_FOR: Duration = Duration::from_millis(250);

/// How long a new producer takes no suspect after one was refused. Each refusal aborts the records
/// of all topics, so a run of them would let none through.
const SPARED_FOR: Duration = Duration::from_millis(250);

/// A commit that takes longer is reported as trouble.
const STALLED_AFTER: Duration = Duration::from_secs(5);

/// Work for the I/O half. It drops the results of a stream that has ended, and its new producers.
#[derive(Debug)]
pub enum Step {
    /// Send this receipt, await its acknowledgement, and commit.
    Commit(Vec<u8>),
    /// Answer with [`News::Rested`] after this time.
    Rest(Duration),
}

pub enum News<P> {
    /// A stream is about to begin with this producer, which has fenced all earlier ones.
    Started(P, Chain),
    /// The result of [`Step::Commit`]: how long the request to commit took, or why it failed.
    Committed(Result<Duration, String>),
    Rested,
}

#[derive(Debug, PartialEq, Eq)]
enum State {
    Idle,
    Open,
    Closed,
    Committing,
    Resting,
    Aborted,
    Replacing,
    Replaced,
    Broken(String),
}

pub struct Transactions {
    chain: Chain,
    state: State,
    /// The most records of a transaction.
    capacity: usize,
    began: Instant,
    accepted: usize,
    acknowledged: Vec<Seq>,
    has_suspect: bool,
    /// A suspect of the present producer was refused.
    has_refusal: bool,
    takes_suspects_from: Instant,
}

impl Transactions {
    /// `largest`: the producer's limit for a record, in bytes.
    pub fn new(now: Instant, chain: Chain, largest: usize) -> Self {
        let mut transactions = Transactions {
            chain,
            state: State::Idle,
            capacity: receipt::capacity(largest),
            began: now,
            accepted: 0,
            acknowledged: Vec::new(),
            has_suspect: false,
            has_refusal: false,
            takes_suspects_from: now,
        };
        transactions.prepare_next();
        transactions
    }

    fn prepare_next(&mut self) {
        (self.accepted, self.has_suspect) = (0, false);
        self.state = if self.chain.needs_first() {
            State::Closed
        } else {
            State::Idle
        };
    }

    #[inline]
    pub fn takes_records(&self) -> bool {
        matches!(self.state, State::Idle | State::Open)
    }

    pub fn takes_suspects(&self, now: Instant) -> bool {
        now >= self.takes_suspects_from
    }

    pub fn on_accepted(&mut self, now: Instant, is_suspect: bool) {
        if self.state == State::Idle {
            (self.state, self.began) = (State::Open, now);
        }
        self.accepted += 1;
        self.has_suspect |= is_suspect;
        if self.accepted == self.capacity {
            self.state = State::Closed;
        }
    }

    pub fn on_acknowledged(&mut self, now: Instant, seq: Seq) {
        self.acknowledged.push(seq);
        let is_probing = self.has_suspect && now.duration_since(self.began) < PROBING_FOR;
        if self.state == State::Open && !is_probing {
            self.state = State::Closed;
        }
    }

    pub fn on_refused(&mut self) {
        self.has_refusal = true;
    }

    fn is_sending(&self) -> bool {
        matches!(self.state, State::Open | State::Closed)
    }

    /// Returns whether records are unacknowledged for so long that the brokers abort the transaction.
    pub fn is_overdue(&self, now: Instant) -> bool {
        self.is_sending() && self.accepted > 0 && now.duration_since(self.began) >= TIMEOUT
    }

    pub fn is_commit_stalled(&self, now: Instant) -> bool {
        self.state == State::Committing && now.duration_since(self.began) >= STALLED_AFTER
    }

    /// Returns the commit once it is due. Only for a producer that has not failed.
    pub fn next_commit(
        &mut self,
        backlog: &impl Backlog,
        reports: &mut Vec<Report>,
    ) -> Option<Step> {
        let is_early = self.state == State::Closed && fault!(CommitUnacknowledged);
        if !self.is_sending() || (self.acknowledged.len() < self.accepted && !is_early) {
            return None;
        }
        self.state = State::Committing;
        // The ledger settles its oldest row most quickly.
        self.acknowledged.sort();
        let name = |seq: &Seq| backlog.name(*seq, self.chain.generation());
        let names = self.acknowledged.iter().filter_map(name).collect();
        if fault!(DurableUncommitted) {
            reports.extend(self.acknowledged.drain(..).map(Report::Durable));
        }
        Some(Step::Commit(self.chain.write(names, backlog.read_to())))
    }

    /// Reports the records as durable. Returns the pause before the next transaction, if it needs one.
    pub fn on_committed(&mut self, now: Instant, reports: &mut Vec<Report>) -> Option<Step> {
        assert_eq!(self.state, State::Committing);
        reports.extend(self.acknowledged.drain(..).map(Report::Durable));
        self.prepare_next();
        let rest = INTERVAL.checked_sub(now.duration_since(self.began))?;
        self.state = State::Resting;
        Some(Step::Rest(rest))
    }

    pub fn on_commit_failed(&mut self, reason: String) {
        self.state = if fault!(RepeatFailedCommit) {
            State::Closed
        } else {
            State::Broken(reason)
        };
    }

    pub fn on_rested(&mut self) {
        if self.state == State::Resting {
            self.prepare_next();
        }
    }

    /// Returns whether the transaction is certain not to be committed, so that its records may be sent again.
    pub fn may_abort(&self) -> bool {
        !matches!(self.state, State::Committing | State::Broken(_))
    }

    /// Returns the acknowledged records of a producer that is gone. The next one aborts them.
    pub fn abort(&mut self, reports: &mut Vec<Report>) {
        assert!(self.may_abort(), "{:?}", self.state);
        self.state = State::Aborted;
        reports.extend(self.acknowledged.drain(..).map(|seq| Report::Returned {
            seq,
            retry: Retry::AfterRewind,
            isolate: false,
        }));
    }

    /// Returns, once, that a producer is to be made.
    pub fn request_producer(&mut self) -> bool {
        let is_needed = self.state == State::Aborted;
        if is_needed {
            self.state = State::Replacing;
        }
        is_needed
    }

    pub fn on_new_producer(&mut self, now: Instant) {
        (self.state, self.began) = (State::Replaced, now);
        if std::mem::take(&mut self.has_refusal) {
            self.takes_suspects_from = now + SPARED_FOR;
        }
    }

    pub fn take_notice(&mut self) -> Option<Notice> {
        match &self.state {
            State::Broken(reason) => Some(Notice::Broken(reason.clone())),
            State::Replaced => {
                self.prepare_next();
                (!fault!(TrustNewProducer)).then_some(Notice::HasFenced)
            }
            _ => None,
        }
    }
}
