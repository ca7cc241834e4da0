//! The callbacks through which librdkafka reports on one producer. They run on that producer's polling
//! thread, so they only leave their results for the event loop. None of them waits for it, or panics.
//!
//! `Context::delivery` receives the outcome of each record. The other callbacks receive errors, log
//! lines and statistics.

#![expect(unsafe_code)]

use std::{sync::Arc, time::Duration};

use rdkafka::{
    ClientContext, Message as _,
    bindings::rd_kafka_message_latency,
    config::RDKafkaLogLevel,
    error::KafkaError,
    message::DeliveryResult,
    producer::{NoCustomPartitioner, ProducerContext},
    types::RDKafkaErrorCode as Code,
};

use super::{
    client_errors::ErrorListener, connections::Connections, deliveries::Deliveries, loans::Loans,
    receipt_writer::QueuedReceipts,
};
use crate::core::{
    ledger::Seq,
    record::GIANT,
    sink::kafka::{DeliveryOutcome, DeliveryReport, ProducerRole, UNCONFIRMED},
};

/// Takes the place of a row's number in the delivery report of a *receipt*, the record with which
/// exactly-once delivery names the rows of a transaction. Rows are numbered from 1.
pub const RECEIPT: usize = 0;

/// librdkafka's `RD_KAFKA_OFFSET_INVALID`.
const NO_OFFSET: i64 = -1001;

/// The state that librdkafka passes to the callbacks of one producer.
pub struct Context {
    /// Which of the sink's producers this is.
    role: ProducerRole,
    /// Where the event loop collects the reports of all producers.
    deliveries: Arc<Deliveries>,
    errors: ErrorListener,
    /// Payloads that were too large to copy, and that librdkafka still reads.
    loans: Loans,
    receipts: QueuedReceipts,
    /// The brokers to which the producer is connected, according to its statistics.
    pub connections: Connections,
}

impl ProducerContext<NoCustomPartitioner> for Context {
    /// librdkafka keeps one pointer with each record. The row's number takes its place, which saves an
    /// allocation.
    type DeliveryOpaque = usize;

    /// Receives the outcome of the record whose row has the number `seq`.
    fn delivery(&self, result: &DeliveryResult<'_>, seq: usize) {
        let (message, outcome) = match result {
            // A success without an offset did not come from a broker. librdkafka has inferred it from
            // the success of a later batch (`rd_kafka_dr_implicit_ack`), which proves nothing if the
            // producer was new to the broker. When a broker answers that it has a batch already
            // (DUPLICATE_SEQUENCE_NUMBER), the offsets begin at -1, and that success counts.
            Ok(message) if message.offset() == NO_OFFSET => (message, UNCONFIRMED),
            Ok(message) => (message, DeliveryOutcome::Delivered),
            Err((error, message)) => {
                let code = error.rdkafka_error_code().unwrap_or(Code::Unknown);
                (message, DeliveryOutcome::Failed(code.into()))
            }
        };
        if seq == RECEIPT {
            return self.receipts.on_report(outcome, message.offset());
        }
        if let Some(giant_payload) = message.payload().filter(|value| value.len() > GIANT) {
            self.loans.take_back(giant_payload);
        }
        self.deliveries.push(DeliveryReport {
            source: self.role,
            seq: Seq(seq as u64),
            partition: message.partition(),
            offset: message.offset(),
            outcome,
            // SAFETY: the message is valid during this call.
            waited: from_micros(unsafe { rd_kafka_message_latency(message.ptr()) }),
        });
    }
}

impl ClientContext for Context {
    fn log(&self, level: RDKafkaLogLevel, facility: &str, message: &str) {
        self.errors.on_log(level, facility, message);
    }

    fn stats_raw(&self, statistics: &[u8]) {
        self.connections.update(statistics);
        self.errors.on_statistics(statistics);
    }

    fn error(&self, error: KafkaError, reason: &str) {
        self.errors.on_error(self.role, error, reason);
    }
}

impl Context {
    pub fn new(role: ProducerRole, deliveries: Arc<Deliveries>) -> Self {
        Context {
            role,
            errors: ErrorListener::new(deliveries.clone()),
            deliveries,
            loans: Loans::default(),
            receipts: QueuedReceipts::default(),
            connections: Connections::default(),
        }
    }

    /// Returns the context of a *candidate*: a producer that is tried out beside the working one, and
    /// whose errors must not disturb that.
    pub fn of_candidate(deliveries: Arc<Deliveries>) -> Self {
        let context = Context::new(ProducerRole::Main, deliveries);
        context.errors.mute_until_promoted();
        context
    }

    pub fn errors(&self) -> &ErrorListener {
        &self.errors
    }

    pub fn loans(&self) -> &Loans {
        &self.loans
    }

    pub fn receipts(&self) -> &QueuedReceipts {
        &self.receipts
    }
}

/// Converts librdkafka's microseconds, which are -1 if they are unknown.
fn from_micros(micros: i64) -> Duration {
    Duration::from_micros(micros.try_into().unwrap_or(0))
}

#[cfg(test)]
mod tests;
