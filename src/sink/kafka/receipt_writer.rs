//! Writes to the receipts' partition within the main producer's transactions.
//!
//! librdkafka adds a partition to a transaction 1 ms after its first record is queued, and sends the record only after
//! the coordinator's answer. For a receipt that would be a quarter of the transaction's time. So the partition is paused
//! between commits, and an empty receipt is queued together with the first event. That adds the partition early, and still
//! writes nothing to it before all events are acknowledged. No promise depends on the pause: an empty receipt names nothing.

#![expect(unsafe_code)]

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Instant,
};

use anyhow::{anyhow, ensure};
use rdkafka::{
    TopicPartitionList,
    bindings::{rd_kafka_flush, rd_kafka_pause_partitions, rd_kafka_resume_partitions},
    error::KafkaError,
    message::{Header, OwnedHeaders},
    producer::{BaseProducer, BaseRecord, Producer as _},
};

use super::context::{Context, RECEIPT};
use crate::{
    core::{receipt::offsets::HeaderList, sink::kafka::DeliveryOutcome},
    kafka::code_name,
};

/// One producer's receipts of the present transaction. Its context has this.
#[derive(Default)]
pub struct QueuedReceipts(Mutex<Queued>);

#[derive(Default)]
struct Queued {
    is_paused: bool,
    count: usize,
    /// The outcome and the offset of each, in their order.
    reports: Vec<(DeliveryOutcome, i64)>,
}

impl QueuedReceipts {
    pub fn on_report(&self, outcome: DeliveryOutcome, offset: i64) {
        self.lock().reports.push((outcome, offset));
    }

    fn lock(&self) -> MutexGuard<'_, Queued> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub struct ReceiptWriter<'a> {
    pub producer: &'a BaseProducer<Context>,
    pub topic: &'a str,
}

impl ReceiptWriter<'_> {
    /// Adds the partition to the transaction that has just begun, unless it is the producer's first. Does not block.
    pub fn add_partition(&self, empty_receipt: &[u8]) {
        if self.queued().is_paused {
            // The commit works without it, and reports any lasting error.
            let _ = self.enqueue(empty_receipt, OwnedHeaders::new());
        }
    }

    /// Sends the receipt, and waits for its acknowledgement. Returns where the transaction begins in its partition.
    pub fn send(
        &self,
        receipt: &[u8],
        headers: &HeaderList,
        deadline: Instant,
    ) -> anyhow::Result<i64> {
        let enqueue = || {
            let mut owned = OwnedHeaders::new();
            for (key, value) in headers {
                owned = owned.insert(Header {
                    key,
                    value: Some(value),
                });
            }
            self.enqueue(receipt, owned)
        };
        // Before the partition resumes, so that both receipts go in one request.
        let mut enqueued = enqueue();
        self.set_paused(false);
        // Reported records leave the queue a moment later, and may have filled it.
        if enqueued.is_err() {
            self.flush(deadline);
            enqueued = enqueue();
        }
        let offset = enqueued.map_err(anyhow::Error::from).and_then(|()| {
            self.flush(deadline);
            self.take_first_offset()
        });
        offset.map_err(|error| {
            let fatal = self.producer.client().fatal_error();
            let why = fatal.map_or_else(|| error.to_string(), |(_, reason)| reason);
            anyhow!("topic {} did not take the receipt: {why}", self.topic)
        })
    }

    /// Holds back the partition's records, or lets them go with the next flush. Blocks.
    pub fn set_paused(&self, is_paused: bool) {
        if self.queued().is_paused == is_paused {
            return;
        }
        self.queued().is_paused = is_paused;
        let mut partition = TopicPartitionList::new();
        partition.add_partition(self.topic, 0);
        let call = if is_paused {
            rd_kafka_pause_partitions
        } else {
            rd_kafka_resume_partitions
        };
        // It fails only for a partition that is gone, and then so does the next receipt.
        // SAFETY: the client and the list are alive.
        unsafe { call(self.producer.client().native_ptr(), partition.ptr()) };
    }

    fn enqueue(&self, receipt: &[u8], headers: OwnedHeaders) -> Result<(), KafkaError> {
        // Without a key, so that a compacted topic refuses it.
        let record = BaseRecord::<(), _, _>::with_opaque_to(self.topic, RECEIPT);
        let record = record.partition(0).payload(receipt).headers(headers);
        self.producer.send(record).map_err(|(error, _)| error)?;
        self.queued().count += 1;
        Ok(())
    }

    /// rdkafka's own `flush` would poll beside the poller, in steps of 100 ms.
    fn flush(&self, deadline: Instant) {
        let left = i32::try_from((deadline - Instant::now()).as_millis()).unwrap_or(i32::MAX);
        // SAFETY: the client is alive.
        unsafe { rd_kafka_flush(self.producer.client().native_ptr(), left) };
    }

    fn take_first_offset(&self) -> anyhow::Result<i64> {
        let Queued { count, reports, .. } = std::mem::take(&mut *self.queued());
        for (outcome, offset) in &reports {
            if let DeliveryOutcome::Failed(code) = outcome {
                return Err(anyhow!(code_name(*code)));
            }
            ensure!(*offset >= 0, "its offset is unknown");
        }
        ensure!(
            reports.len() == count,
            "no answer within transaction.timeout.ms"
        );
        Ok(reports[0].1)
    }

    fn queued(&self) -> MutexGuard<'_, Queued> {
        self.producer.context().receipts().lock()
    }
}
