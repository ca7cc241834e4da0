//! The contract between the engine and a broker.
//!
//! A [`Sink`] is the half of a broker's support that decides. It performs no I/O, so the simulator
//! runs its real logic. Records enter through [`Sink::offer`]. Everything else that needs the
//! network leaves as a [`Sink::Command`], and the result returns as a [`Sink::Event`].
//!
//! A record is known by the number of its row, a [`Seq`], and by its *lane*, which stands for its topic.
//! A healthy record is answered with [`Offer::Accepted`], and later reported as [`Report::Durable`].
//!
//! # Contract
//!
//! 1. Each accepted record gets exactly one of [`Report::Durable`], [`Report::Refused`] and
//!    [`Report::Returned`], also after [`Sink::withdraw`] and [`Sink::restart`]. Records of a stream
//!    that has ended need none once the broker has fenced their producer.
//! 2. A refusal concerns the record itself, never its batch. If the sink cannot tell which record
//!    was at fault, it returns them with `isolate`, and each is then sent alone.
//! 3. No record becomes visible before an earlier one of its lane and key that is refused, or that
//!    is returned without having arrived. A record is not `Durable` behind a returned one of its
//!    key, because the repeated older record would be the key's last.
//!
//! In exchange, the dispatcher offers the records of a key in commit order, offers a returned
//! record before those that wait behind it, and never has a record in the sink twice.
//!
//! Kafka keeps rule 3 with an idempotent, gapless producer. A broker without such a guarantee can
//! keep it by sending one record of a key at a time. The sink may queue the key's later records, as
//! RabbitMQ's does, or answer [`Offer::LaneBusy`], which also delays the lane's other keys.

pub mod kafka;
mod outage;
pub mod rabbitmq;

use std::time::{Duration, Instant};

use bytes::Bytes;

pub use crate::core::record::lane_id::LaneId;
use crate::core::{
    clock::Now, ledger::Seq, receipt::Run, record::mapper::Record, wal::position::Lsn,
};

/// How long a sink may keep deferring redeliveries after it has deferred one.
pub const DEFERRED_FOR: Duration = Duration::from_secs(15);

/// Delivers records to one kind of broker. The module's comment states the contract.
pub trait Sink {
    /// A request to the sink's I/O half, such as to connect or to fetch metadata.
    type Command;
    /// A result from the I/O half, such as an acknowledgement or a lost connection.
    type Event;

    /// The broker's name in messages.
    const NAME: &'static str;

    /// Announces the next lane, in state [`LaneState::Unknown`], before its first offer.
    fn add_lane(&mut self, lane: LaneId, destination: &str);

    /// Returns false while the sink takes no record for any lane.
    fn is_ready(&self) -> bool;

    /// Returns whether the sink is ready, or only between two transactions.
    fn is_working(&self) -> bool {
        self.is_ready()
    }

    /// Returns whether a key's next record is sent only after the last one is acknowledged.
    fn is_serial(&self) -> bool {
        false
    }

    /// Returns what a sink with transactions has found out. Called in each pass of the event loop.
    #[inline]
    fn take_notice(&mut self) -> Option<Notice> {
        None
    }

    /// Returns false while every offer for this lane would fail, which saves mapping its first row.
    fn is_lane_ready(&self, lane: LaneId) -> bool;

    /// Takes a record if it can, without allocating for it. May set the record's partition and timestamp.
    fn offer(&mut self, now: Now, record: &mut Record<'_>, ticket: Ticket<'_>) -> Offer;

    /// Handles one event of the I/O half. Only this method reports a record as durable.
    fn handle(
        &mut self,
        now: Now,
        event: Self::Event,
        backlog: &impl Backlog,
        reports: &mut Vec<Report>,
    );

    /// Announces whether the next [`Sink::poll`] may send records. A sink that sends queued records
    /// by a command needs this, because another publisher may have the slot.
    #[inline]
    fn set_may_send(&mut self, _may_send: bool) {}

    /// Announces how late the records that come next are, before each [`Sink::poll`]. The sink may
    /// collect late records into batches. Zero: no more may come soon, so none must be kept back.
    #[inline]
    fn set_lag(&mut self, _lag: Duration) {}

    /// Returns whether the sink has work that an acknowledgement lets it continue.
    fn awaits_acknowledgement(&self) -> bool {
        true
    }

    /// Gives out the commands that follow from the offers and events since the last call.
    fn poll(
        &mut self,
        now: Now,
        backlog: &impl Backlog,
        reports: &mut Vec<Report>,
        commands: &mut Vec<Self::Command>,
    );

    /// Runs timers. Called at each tick of the engine.
    fn tick(&mut self, now: Now, backlog: &impl Backlog, reports: &mut Vec<Report>);

    /// Drops the records that are not on the wire yet, and returns them later.
    ///
    /// Called at each tick while another publisher may have the slot: records that the sink still
    /// holds would arrive behind that publisher's.
    fn withdraw(&mut self);

    /// Begins a new stream. Records in flight have lost their rows, which are read again.
    ///
    /// Each of them is dropped, or reaches the broker before any record that is offered later.
    fn restart(&mut self);

    fn status(&self, now: Now) -> Status<'_>;

    /// Returns the stall of a lane whose records in flight are not acknowledged.
    fn stall(&self, now: Instant, lane: LaneId) -> Option<Stall>;

    /// Returns whether the lane's stalled records have left the sink without an acknowledgement,
    /// and none has come since.
    fn has_interrupted_stall(&self, _lane: LaneId) -> bool {
        false
    }

    /// Names the part of the destination that such a record goes to, such as `partition 3`.
    fn locate(&self, lane: LaneId, key: Option<&[u8]>, partition: Option<i32>) -> Option<String>;

    /// Returns what was counted since the last call.
    fn take_counters(&mut self) -> Counters;

    /// Returns the newest error since the last call.
    fn take_error(&mut self) -> Option<String>;
}

/// The work that waits in front of a sink.
pub trait Backlog {
    /// Counts the rows that are neither acknowledged nor stored, wherever they are.
    fn open_rows(&self) -> usize;

    /// Counts the rows that wait in the lane.
    fn waiting(&self, lane: LaneId) -> usize;

    /// Returns whether rows or dead letters depend on the lane's state. The sink must check the
    /// destination of such a lane again and again until it is open.
    fn is_needed(&self, lane: LaneId) -> bool;

    /// Returns the name under which exactly-once delivery records this row in Kafka, if it has one.
    fn name(&self, seq: Seq, generation: i32) -> Option<Run>;

    /// Returns the position beyond which nothing was read.
    fn read_to(&self) -> Lsn;
}

/// What a sink with transactions tells the session.
#[derive(Debug, PartialEq, Eq)]
pub enum Notice {
    /// A new producer has fenced all others, perhaps that of a successor. A check must precede its
    /// first record.
    HasFenced,
    /// It is unknown whether records are durable, so the stream must end.
    Broken(String),
}

/// What accompanies an offered record.
#[derive(Clone, Copy, Debug)]
pub struct Ticket<'a> {
    pub seq: Seq,
    pub lane: LaneId,
    /// The record has failed before. Send it so that another failure affects no other record.
    pub isolate: bool,
    /// The record is a dead letter. It is stored, so the sink may defer it instead of letting it
    /// block its lane: see [`Class::Transient`].
    pub is_redelivery: bool,
    /// The record's payload, if it is too large to copy.
    pub giant_payload: Option<&'a Bytes>,
}

/// The answer to an offer. Only an accepted record is reported later.
#[derive(Debug, PartialEq, Eq)]
pub enum Offer {
    Accepted,
    /// The lane must wait. Other lanes may go on.
    LaneBusy,
    /// All lanes must wait.
    SinkFull,
    /// The lane must wait, and is in this state now.
    LaneChanged(LaneState),
    Refused(Box<Fault>),
}

#[derive(Debug, PartialEq, Eq)]
pub enum Report {
    /// The broker has stored the record, so the slot may pass its row.
    Durable(Seq),
    /// The record cannot be delivered. `partition` is stored with its dead letter.
    Refused {
        seq: Seq,
        fault: Box<Fault>,
        partition: Option<i32>,
    },
    /// The record must be offered again, with this value of [`Ticket::isolate`]. It may have arrived.
    Returned {
        seq: Seq,
        retry: Retry,
        isolate: bool,
    },
    /// Explains the next `Refused` or `Returned`, or an attempt that the sink repeats by itself, for
    /// the log and the metrics.
    Failed(Box<FailedAttempt>),
    /// `is_checked`: the sink asked the broker, and did not infer the state from a record's result.
    Lane {
        lane: LaneId,
        state: LaneState,
        is_checked: bool,
    },
    /// All rows that are not in the sink must be offered again, from the oldest one.
    Rewind,
    /// The rows that were returned with `isolate` may go in batches again.
    ClearIsolation,
}

/// When a returned record is offered again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// As the next record of its lane. Only for a record that was the lane's only one in the sink,
    /// because a lane keeps its rows in commit order.
    First,
    /// In commit order, after [`Report::Rewind`]. The sink reports that in the same call, or is
    /// not ready until it does.
    AfterRewind,
}

#[derive(Debug, PartialEq, Eq)]
pub struct FailedAttempt {
    pub seq: Seq,
    /// The broker's or the client's name for the error.
    pub code: String,
    /// The broker or the network failed, not the record or its destination.
    pub is_outage: bool,
    /// Sending the record again may make a duplicate.
    pub may_have_arrived: bool,
}

/// Whether a lane's destination takes records. Only the sink changes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LaneState {
    /// The sink has to ask the broker first.
    Unknown,
    Open,
    /// The lane was closed, and only a record can show whether the cause is gone.
    Trial,
    Closed(&'static Closure),
}

/// Why a destination takes no records until an operator acts.
#[derive(Debug, PartialEq, Eq)]
pub struct Closure {
    pub kind: ClosureKind,
    /// Stored with dead letters, and a label of metrics.
    pub code: &'static str,
    pub text: &'static str,
}

impl Closure {
    /// Returns the fault of a record that gives up waiting for the destination.
    pub fn fault(&self) -> Fault {
        Fault {
            class: Class::Setup,
            ..Fault::event(self.code, self.text.into())
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClosureKind {
    Missing,
    /// The login may not write to the destination.
    Denied,
    /// The destination does not take records of this format.
    Unsupported,
    /// The destination exists, but passes its records to no queue.
    Unbound,
}

/// Why a record was not delivered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    pub class: Class,
    /// Stored with dead letters, and a label of metrics.
    pub code: String,
    /// Private, because it may quote the event.
    pub text: String,
    /// What may be logged, and served without the token.
    pub summary: String,
}

impl Fault {
    /// Returns a fault whose text has nothing of the event, and so is its own summary.
    pub fn event(code: impl Into<String>, text: String) -> Self {
        Fault::quoting(code, text.clone(), text)
    }

    /// Returns a fault whose text may quote the event.
    pub fn quoting(code: impl Into<String>, text: String, summary: String) -> Self {
        Fault {
            class: Class::Event,
            code: code.into(),
            text,
            summary,
        }
    }

    /// Appends words that have nothing of the event.
    #[must_use]
    pub fn followed_by(mut self, words: &str) -> Self {
        self.text.push_str(words);
        self.summary.push_str(words);
        self
    }

    pub fn transient(code: impl Into<String>, text: String) -> Self {
        Fault {
            class: Class::Transient,
            ..Fault::event(code, text)
        }
    }
}

/// What is at fault, and so what helps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// The broker or the network: waiting helps. A sink may refuse only a redelivery with this
    /// class, which defers the dead letter and spends none of its attempts.
    Transient,
    /// The destination: its lane is closed until an operator acts.
    Setup,
    /// The record: it becomes a dead letter.
    Event,
}

impl Class {
    /// Returns the name in metrics and in `walpost.dead_letter`.
    pub fn name(self) -> &'static str {
        match self {
            Class::Transient => "passing",
            Class::Setup => "setup",
            Class::Event => "event",
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Status<'a> {
    /// Why the broker as a whole accepts no records. Such a lasting error is called a *trouble*.
    pub trouble: Option<&'a str>,
    pub trouble_since: Option<Instant>,
    /// Why records in flight will not arrive, however long a stop waits for them.
    pub locked_out: Option<&'static str>,
}

#[derive(Clone, Debug)]
pub struct Stall {
    pub since: Instant,
    /// `None` until the broker has been asked since the stall began.
    pub reason: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// How often the client that sends the batches was replaced.
    pub restarts: u64,
    /// How many records got the time of sending instead of their own, and the last one's lane.
    pub restamped: Option<(u64, LaneId)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classes_keep_their_stored_names() {
        let names = [Class::Transient, Class::Setup, Class::Event].map(Class::name);
        assert_eq!(names, ["passing", "setup", "event"]);
    }
}
