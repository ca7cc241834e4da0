//! What the sink asks of a Kafka producer, and what the producer reports back. librdkafka and the
//! simulator both implement this, so the sink itself names no client library.
//!
//! A producer reports each record that it has taken exactly once, with a [`DeliveryReport`]. That
//! includes a record that is *purged*: dropped from the producer's queue before it was sent.

use std::time::Duration;

use bytes::Bytes;

use super::error_code::Code;
use crate::core::{ledger::Seq, record::mapper::Record};

/// A Kafka producer, or a [pool](super::pool) of several that act as one. No method blocks.
pub trait Enqueue {
    /// Queues a copy of the record. Its delivery report will carry `seq`, the number of its row. A
    /// record that gets an error here gets no report.
    fn enqueue(&mut self, record: &Record<'_>, seq: Seq) -> Result<(), Code>;

    /// Queues the record without copying `value`, its payload, which is too large for that.
    fn enqueue_giant(&mut self, record: &Record<'_>, _value: &Bytes, seq: Seq) -> Result<(), Code> {
        self.enqueue(record, seq)
    }

    /// Returns the producer of a pool that has this number. A single producer returns itself.
    fn member(&mut self, _number: usize) -> &mut impl Enqueue
    where
        Self: Sized,
    {
        self
    }

    /// Returns whether that member has a connection to the broker at this address, if that is known.
    fn is_connected(&self, _member: usize, _address: &str) -> Option<bool> {
        None
    }

    /// Drops the records that were not sent yet. Each is reported with [`Code::PurgeQueue`].
    fn purge_queue(&self);

    /// Returns the size of the largest record that the producer takes, in bytes.
    fn max_record_size(&self) -> usize;

    /// Returns why the producer can send no more records, once it has failed.
    fn failure(&self) -> Option<ProducerFailure> {
        None
    }

    /// Returns the name of a code. The client library also has names for [`Code::Other`].
    fn code_name(code: Code) -> String {
        code.name()
    }
}

/// Names one of the sink's two producers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProducerRole {
    /// This producer sends all ordinary records, in batches. Its first failure ends it.
    Main,
    /// This producer sends one record of a topic at a time, to show whether a broker refuses that
    /// very record. A refusal does not end it.
    Probe,
}

/// What became of one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryOutcome {
    /// The partition's leader has acknowledged the record, with `acks=all`.
    Delivered,
    /// The record was refused or purged, or it is unknown whether it has arrived.
    Failed(Code),
}

/// The outcome of a record that the client library calls delivered, but that must be sent again: no
/// broker gave its offset, or it overtook a failed record.
pub const UNCONFIRMED: DeliveryOutcome = DeliveryOutcome::Failed(Code::Unconfirmed);

/// A producer's report on one record.
#[derive(Clone, Copy, Debug)]
pub struct DeliveryReport {
    /// The producer that took the record.
    pub source: ProducerRole,
    /// The number of the record's row.
    pub seq: Seq,
    /// Where the record went, or was to go. This is -1 if that is unknown.
    pub partition: i32,
    /// The record's offset, which is negative if no broker gave one.
    pub offset: i64,
    pub outcome: DeliveryOutcome,
    /// The time from the record's enqueuing to this report.
    pub waited: Duration,
}

/// Why a producer can send no more records. The sink replaces it, and the process goes on.
#[derive(Clone, Debug)]
pub struct ProducerFailure {
    /// A broker refused a record, which does not mean that the cluster has a problem.
    pub by_record: bool,
    /// A newer producer has its transactional id, or its transaction has timed out.
    pub is_fenced: bool,
    pub reason: String,
}

/// An error of the client library that concerns no record.
#[derive(Clone, Debug)]
pub enum ClientReport {
    /// This producer reported an error. [`Enqueue::failure`] shows whether the error has ended it.
    Error(ProducerRole),
    /// No broker can be reached.
    Down(String),
    /// A broker refuses the login.
    Refused(String),
    /// The broker at this address reads no request for so long, because a quota is used up.
    Throttled { broker: String, pause: Duration },
}
