//! Kafka's transactions, for exactly-once delivery. One is open at a time. It withholds the reports of
//! its acknowledged records until it is committed with its [receipt](crate::core::receipt), and the
//! commit has passed its [check](commit_check).
//!
//! | state | takes records | ends when |
//! |---|---|---|
//! | `Idle` | yes | a record comes |
//! | `Open` | yes | one is acknowledged, or the transaction or its receipt is full |
//! | `Closed` | no | all are acknowledged |
//! | `Committing` | no | the commit has passed its check, which makes the records durable |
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
//! A producer ends with its stream. Otherwise it could begin a transaction behind an unchecked commit.

pub mod commit_check;
mod contents;
mod fences;
pub mod leaders;
mod size_limit;

use std::time::{Duration, Instant};

use tracing::warn;

use self::{contents::TransactionContents, fences::FenceCounter, size_limit::SizeLimit};
use super::{DeliveryReport, ProducerFailure};
use crate::{
    core::{
        ledger::Seq,
        receipt::{self, Chain, offsets::FirstOffset},
        record::mapper::Record,
        sink::{Backlog, LaneId, Notice, Report, Retry},
    },
    fault,
};

/// The producer's `retry.backoff.ms`. librdkafka may wait a fifth less.
pub const RETRY_BACKOFF: Duration = Duration::from_secs(1);

/// A commit that took no longer was sent only once.
pub const SENT_ONCE: Duration = Duration::from_millis(700);

/// The shortest time between the beginnings of two transactions. Each costs the brokers several writes.
const INTERVAL: Duration = Duration::from_millis(5);

/// How long a transaction with a suspect stays open. Suspects go one by one, and a refused batch
/// may have thousands.
const PROBING_FOR: Duration = Duration::from_millis(250);

/// How long a new producer takes no suspect after one was refused. Each refusal aborts the records
/// of all topics, so a run of them would let none through.
const SPARED_FOR: Duration = Duration::from_millis(250);

const TIMED_OUT: &str = "a transaction took longer than transaction.timeout.ms";
const SHARED_ID: &str = "another publisher uses the same transactional id, and fences this one again and again: \
    give each its own `delivery.transactional_id`";

/// Work for the I/O half. It drops the results of a stream that has ended, and its new producers.
#[derive(Debug)]
pub enum TransactionStep {
    /// A transaction has its first record. This receipt names nothing, and may be written before the real one.
    Begin(Vec<u8>),
    /// Send the receipt, await its acknowledgement, commit, and check the commit.
    Commit(CommitRequest),
    /// Answer with [`TransactionEvent::Rested`] after this time.
    Rest(Duration),
}

#[derive(Debug)]
pub struct CommitRequest {
    pub receipt: Vec<u8>,
    /// For the receipt's headers, still without epochs. All these records are acknowledged.
    pub offsets: Vec<FirstOffset>,
    /// The room that the receipt has for a further header.
    pub spare_bytes: usize,
    /// No record of the transaction was sent earlier.
    pub began: Instant,
}

pub enum TransactionEvent<P> {
    /// A stream is about to begin with this producer, which has fenced all earlier ones and has this
    /// `transaction.timeout.ms`.
    Started(P, Chain, Duration),
    /// [`TransactionStep::Commit`] is slow, and waits for this.
    Delayed(String),
    Committed(CommitOutcome),
    Rested,
}

/// The result of [`TransactionStep::Commit`].
#[derive(Debug)]
pub enum CommitOutcome {
    /// The commit has passed its check. The request to commit took this long.
    Arrived(Duration),
    /// The commit may or may not be decided.
    Failed(String),
    /// The commit is decided, and has not passed its check.
    Unchecked(String),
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
    /// The bytes that a receipt has for names and offsets.
    receipt_room: usize,
    timeout: Duration,
    size_limit: SizeLimit,
    fences: FenceCounter,
    began: Instant,
    contents: TransactionContents,
    /// [`TransactionStep::Begin`] is due.
    is_new: bool,
    has_suspect: bool,
    /// A suspect of the present producer was refused.
    has_refusal: bool,
    takes_suspects_from: Instant,
}

impl Transactions {
    /// `largest`: the producer's limit for a record, in bytes. `earlier`: those of the last stream.
    pub fn new(
        now: Instant,
        chain: Chain,
        timeout: Duration,
        largest: usize,
        earlier: Option<&Self>,
    ) -> Self {
        let mut size_limit = earlier.map(|it| it.size_limit).unwrap_or_default();
        size_limit.restart();
        let mut transactions = Transactions {
            chain,
            state: State::Idle,
            receipt_room: receipt::room(largest),
            timeout,
            size_limit,
            fences: earlier.map(|it| it.fences).unwrap_or_default(),
            began: now,
            contents: TransactionContents::default(),
            is_new: false,
            has_suspect: false,
            has_refusal: false,
            takes_suspects_from: now,
        };
        transactions.prepare_next();
        transactions
    }

    fn prepare_next(&mut self) {
        self.is_new = false;
        self.has_suspect = false;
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

    /// `record` names its partition.
    pub fn on_accepted(
        &mut self,
        now: Instant,
        lane: LaneId,
        record: &Record<'_>,
        is_suspect: bool,
    ) {
        if self.state == State::Idle {
            self.state = State::Open;
            self.began = now;
            self.is_new = true;
        }
        let partition = record.partition.expect("the sink chooses the partition");
        self.contents.add(lane, partition, record);
        self.has_suspect |= is_suspect;
        if self.size_limit.is_reached(self.contents.bytes())
            || !self.contents.fits_another(self.receipt_room)
        {
            self.state = State::Closed;
        }
    }

    pub fn on_acknowledged(&mut self, now: Instant, lane: LaneId, delivery: &DeliveryReport) {
        self.contents.acknowledge(lane, delivery);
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

    fn has_timed_out(&self, now: Instant) -> bool {
        self.contents.records() > 0 && now.duration_since(self.began) >= self.timeout
    }

    /// Returns whether records are unacknowledged for so long that the brokers abort the transaction.
    pub fn is_overdue(&self, now: Instant) -> bool {
        self.is_sending() && self.has_timed_out(now)
    }

    /// Returns the step that is due. Only for a producer that has not failed.
    pub fn next_step(
        &mut self,
        backlog: &impl Backlog,
        reports: &mut Vec<Report>,
    ) -> Option<TransactionStep> {
        if std::mem::take(&mut self.is_new) && self.contents.unacknowledged() > 0 {
            return self.chain.empty().map(TransactionStep::Begin);
        }
        let is_complete = self.contents.unacknowledged() == 0 || self.plants_early_commit();
        if !self.is_sending() || !is_complete {
            return None;
        }
        self.state = State::Committing;
        let name = |seq: &Seq| backlog.name(*seq, self.chain.generation());
        let names = self.contents.sorted().iter().filter_map(name).collect();
        let offsets = self.contents.take_offsets();
        self.plant_early_durability(reports);
        let receipt = self.chain.write(names, backlog.read_to());
        Some(TransactionStep::Commit(CommitRequest {
            receipt,
            offsets,
            spare_bytes: self.contents.spare_bytes(self.receipt_room),
            began: self.began,
        }))
    }

    /// A planted fault, which the simulator must find: a commit does not wait for acknowledgements.
    fn plants_early_commit(&self) -> bool {
        fault!(CommitUnacknowledged) && self.state == State::Closed
    }

    /// A planted fault, which the simulator must find: records are durable before their commit.
    fn plant_early_durability(&mut self, reports: &mut Vec<Report>) {
        if fault!(DurableUncommitted) {
            reports.extend(self.contents.drain().map(Report::Durable));
        }
    }

    /// Reports the records as durable. Returns the pause before the next transaction, if it needs one.
    pub fn on_arrived(
        &mut self,
        now: Instant,
        reports: &mut Vec<Report>,
    ) -> Option<TransactionStep> {
        assert_eq!(self.state, State::Committing);
        let took = now.duration_since(self.began);
        if self.contents.records() > 0 {
            self.size_limit
                .on_committed(self.contents.bytes(), took, self.timeout);
        }
        reports.extend(self.contents.drain().map(Report::Durable));
        self.prepare_next();
        let rest = INTERVAL.checked_sub(took)?;
        self.state = State::Resting;
        Some(TransactionStep::Rest(rest))
    }

    /// Ends the stream, after a commit that is not known to have arrived.
    pub fn on_broken(&mut self, reason: &str) {
        self.state = State::Broken(format!("kafka did not confirm a commit: {reason}"));
        self.plant_repeat_after_failed_commit();
    }

    /// A planted fault, which the simulator must find: the stream goes on, and sends the records again.
    fn plant_repeat_after_failed_commit(&mut self) {
        if fault!(RepeatFailedCommit) {
            self.state = State::Closed;
        }
    }

    /// Learns from a producer that has ended before its transaction was decided. `failure`: its own error, if it has one.
    /// Returns the cause, if that error would hide it.
    pub fn on_failed(
        &mut self,
        now: Instant,
        failure: Option<&ProducerFailure>,
    ) -> Option<&'static str> {
        self.size_limit.restart();
        // The coordinator ends a transaction that has timed out by fencing its producer.
        if self.has_timed_out(now) {
            self.size_limit.on_timed_out(self.contents.bytes());
            let next = if self.contents.records() > 1 {
                "its records are sent again in smaller transactions"
            } else {
                "it has a single record, so raise that property if the brokers are only slow"
            };
            warn!(
                timeout_ms = self.timeout.as_millis(),
                records = self.contents.records(),
                unacknowledged = self.contents.unacknowledged(),
                bytes = self.contents.bytes(),
                "{TIMED_OUT}; {next}"
            );
            return Some(TIMED_OUT);
        }
        let is_repeated = failure?.is_fenced && self.fences.count(now);
        if is_repeated && self.fences.take_warning(now) {
            warn!("{SHARED_ID}. A copy of a database server has the default id of its original");
        }
        is_repeated.then_some(SHARED_ID)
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
        reports.extend(self.contents.drain().map(|seq| Report::Returned {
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
