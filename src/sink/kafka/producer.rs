//! One librdkafka producer. `Producer::produce` copies a record into the library's queue, and returns
//! at once. The library's own threads send the record, and later report it exactly once, to the
//! callback in `context.rs`.
//!
//! This file calls the C functions directly. The `send` of the crate `rdkafka` allocates the topic's
//! name and each header's name for every record, and looks the topic up by name each time.

#![expect(unsafe_code)]

use std::{
    collections::HashMap,
    ffi::{CString, c_void},
    ptr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    thread,
};

use bytes::Bytes;
use rdkafka::{
    bindings::{
        RD_KAFKA_MSG_F_COPY, rd_kafka_header_add, rd_kafka_headers_destroy, rd_kafka_headers_new,
        rd_kafka_producev, rd_kafka_topic_destroy, rd_kafka_topic_new, rd_kafka_topic_t,
        rd_kafka_vtype_t as V,
    },
    error::KafkaResult,
    producer::{BaseProducer, Producer as _, PurgeConfig},
    types::{RDKafkaErrorCode as Native, RDKafkaRespErr},
};

use super::{context::Context, deliveries::Deliveries, inquiry::Inquiry, poller::Poller};
use crate::{
    config::kafka::DEFAULT_MESSAGE_MAX_BYTES,
    core::{
        ledger::Seq,
        record::mapper::Record,
        sink::kafka::{Enqueue, ProducerFailure, ProducerRole, error_code::Code},
    },
    kafka::{Bootstrap, Client, Factory, code_name},
};

/// librdkafka's `RD_KAFKA_PARTITION_UA`, with which the library chooses the partition.
const UNASSIGNED: i32 = -1;

/// A topic's handle inside librdkafka.
struct NativeTopic(*mut rd_kafka_topic_t);

// SAFETY: librdkafka's handles may be used from any thread.
unsafe impl Send for NativeTopic {}

impl Drop for NativeTopic {
    fn drop(&mut self) {
        // SAFETY: `rd_kafka_topic_new` made the handle, and it is destroyed once. The order of the
        // fields of `Producer` makes the client outlive it.
        unsafe { rd_kafka_topic_destroy(self.0) };
    }
}

/// Fields are dropped in their order. The topics' handles and the polling thread use the client, so
/// they stand before it.
pub struct Producer {
    /// The handle of each topic that has had a record.
    topics: HashMap<Box<str>, NativeTopic>,
    /// The thread on which the callbacks run.
    poller: Poller,
    client: Arc<Client<BaseProducer<Context>>>,
    /// Fetches metadata through this producer's connections.
    inquiry: Inquiry,
    /// How many calls of [`Queue::purge`] are not complete yet.
    purges: Arc<AtomicUsize>,
    /// The producer's `message.max.bytes`.
    max_record_size: usize,
}

impl Producer {
    /// Creates a producer, which takes about a millisecond and waits for no connection. An unknown
    /// property or value is an error.
    pub fn new(
        factory: &Factory,
        role: ProducerRole,
        deliveries: &Arc<Deliveries>,
    ) -> KafkaResult<Self> {
        Producer::with_context(factory, Context::new(role, deliveries.clone()))
    }

    pub(super) fn with_context(factory: &Factory, context: Context) -> KafkaResult<Self> {
        let client: Arc<Client<BaseProducer<Context>>> = Arc::new(factory.create(context)?);
        let settings = &factory.settings;
        Ok(Producer {
            topics: HashMap::new(),
            poller: Poller::start(client.clone(), Bootstrap::new(factory))?,
            inquiry: Inquiry::new(client.clone(), factory),
            client,
            purges: Arc::default(),
            max_record_size: settings
                .get("message.max.bytes")
                .and_then(|bytes| bytes.parse().ok())
                .unwrap_or(DEFAULT_MESSAGE_MAX_BYTES as usize),
        })
    }
}

impl Enqueue for Producer {
    /// Copies the record into the producer's queue. This fails if the queue is full, if the record is
    /// invalid, or if the producer has failed. The record then gets no delivery report.
    fn enqueue(&mut self, record: &Record<'_>, seq: Seq) -> Result<(), Code> {
        // SAFETY: the payload is copied.
        unsafe { self.produce(record, seq, RD_KAFKA_MSG_F_COPY) }
    }

    /// Enqueues a record whose payload is too large to copy, and lends the payload to librdkafka.
    fn enqueue_giant(&mut self, record: &Record<'_>, value: &Bytes, seq: Seq) -> Result<(), Code> {
        let is_value = |payload: &[u8]| ptr::eq(payload, &value[..]);
        assert!(
            record.payload.is_some_and(is_value),
            "not the record's value"
        );
        self.client.context().loans().lend(value);
        // SAFETY: the context keeps the payload until the report, and outlives the client.
        let produced = unsafe { self.produce(record, seq, 0) };
        produced.inspect_err(|_| self.client.context().loans().take_back(&value[..]))
    }

    fn is_connected(&self, _member: usize, address: &str) -> Option<bool> {
        self.client.context().connections.has(address)
    }

    fn purge_queue(&self) {
        self.queue().purge();
    }

    fn max_record_size(&self) -> usize {
        self.max_record_size
    }

    fn failure(&self) -> Option<ProducerFailure> {
        let (code, reason) = self.fatal_error()?;
        Some(ProducerFailure {
            by_record: code == Native::GaplessGuarantee,
            is_fenced: code == Native::Fenced,
            reason,
        })
    }

    fn code_name(code: Code) -> String {
        code_name(code)
    }
}

impl Producer {
    /// Gives a record to librdkafka. `seq`, the number of its row, comes back in its delivery report.
    ///
    /// # Safety
    ///
    /// Without `RD_KAFKA_MSG_F_COPY` in `flags`, the payload must stay valid until the record is reported.
    unsafe fn produce(&mut self, record: &Record<'_>, seq: Seq, flags: i32) -> Result<(), Code> {
        // A purge that is still running could drop this record, and later ones would overtake it.
        if self.purges.load(SeqCst) > 0 {
            return Err(Code::QueueFull);
        }
        let topic = self.topic_handle(record.topic)?;
        let bytes = |part: Option<&[u8]>| match part {
            None => (ptr::null(), 0),
            Some(bytes) => (bytes.as_ptr().cast::<c_void>(), bytes.len()),
        };
        let (key, key_length) = bytes(record.key);
        let (value, value_length) = bytes(record.payload);
        // SAFETY: every pointer is valid for its length during these calls, which copy the bytes. The
        // caller answers for a payload that is not copied. librdkafka owns the list of headers after a
        // success, and otherwise it is destroyed here. The topic's handle belongs to this client.
        let error = unsafe {
            let headers = rd_kafka_headers_new(record.headers.len());
            for (name, value) in record.headers.iter() {
                let (value, length) = bytes(value);
                // This fails only for a read-only list, which a new one is not.
                rd_kafka_header_add(
                    headers,
                    name.as_ptr().cast(),
                    name.len() as isize,
                    value,
                    length as isize,
                );
            }
            // The arguments are tags, each followed by its values.
            let error = rd_kafka_producev(
                self.client.client().native_ptr(),
                V::RD_KAFKA_VTYPE_RKT,
                topic,
                V::RD_KAFKA_VTYPE_MSGFLAGS,
                flags,
                V::RD_KAFKA_VTYPE_VALUE,
                value,
                value_length,
                V::RD_KAFKA_VTYPE_KEY,
                key,
                key_length,
                V::RD_KAFKA_VTYPE_OPAQUE,
                seq.0 as usize as *mut c_void,
                V::RD_KAFKA_VTYPE_PARTITION,
                record.partition.unwrap_or(UNASSIGNED),
                V::RD_KAFKA_VTYPE_TIMESTAMP,
                record.timestamp,
                V::RD_KAFKA_VTYPE_HEADERS,
                headers,
                V::RD_KAFKA_VTYPE_END,
            );
            if error != RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR {
                rd_kafka_headers_destroy(headers);
            }
            error
        };
        match error {
            RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR => Ok(()),
            error => Err(Native::from(error).into()),
        }
    }

    /// Returns the handle of a topic, and creates it for the topic's first record.
    fn topic_handle(&mut self, name: &str) -> Result<*mut rd_kafka_topic_t, Code> {
        if let Some(topic) = self.topics.get(name) {
            return Ok(topic.0);
        }
        let text = CString::new(name).map_err(|_| Code::InvalidTopic)?;
        // SAFETY: the client is alive, the name ends with a zero byte, and the configuration may be null.
        let topic = unsafe {
            rd_kafka_topic_new(
                self.client.client().native_ptr(),
                text.as_ptr(),
                ptr::null_mut(),
            )
        };
        if topic.is_null() {
            return Err(Code::InvalidTopic);
        }
        self.topics.insert(name.into(), NativeTopic(topic));
        Ok(topic)
    }

    pub(super) fn client(&self) -> &Arc<Client<BaseProducer<Context>>> {
        &self.client
    }

    /// Returns a handle with which another task can purge this producer.
    pub fn queue(&self) -> Queue {
        Queue {
            client: self.client.clone(),
            purges: self.purges.clone(),
        }
    }

    /// Returns a handle that fetches metadata. Its calls block, so the event loop must not make them.
    pub fn inquiry(&self) -> Inquiry {
        self.inquiry.clone()
    }

    /// Returns the error that has ended this producer, which librdkafka calls its fatal error.
    pub fn fatal_error(&self) -> Option<(Native, String)> {
        self.client.client().fatal_error()
    }

    /// Returns whether the polling thread has died, so that no delivery report can arrive.
    pub fn has_lost_poller(&self) -> bool {
        self.poller.has_ended()
    }
}

/// The records that a producer has not sent yet. To *purge* them is to drop them, and each then gets a
/// delivery report that says so.
#[derive(Clone)]
pub struct Queue {
    client: Arc<Client<BaseProducer<Context>>>,
    purges: Arc<AtomicUsize>,
}

impl Queue {
    /// Begins to drop the records. The producer takes no new one until that is complete.
    ///
    /// A purge waits for the thread of each broker, which may be waiting for a name server. So one
    /// thread of ours does the waiting, and repeats the purge if it was requested again meanwhile.
    pub fn purge(&self) {
        if self.client.in_flight_count() == 0 || self.purges.fetch_add(1, SeqCst) > 0 {
            return;
        }
        self.client
            .purge(PurgeConfig::default().queue().non_blocking());
        let queue = self.clone();
        let thread = thread::Builder::new().name("kafka-purge".into());
        if thread.spawn(move || queue.complete_purges()).is_err() {
            self.complete_purges();
        }
    }

    fn complete_purges(&self) {
        loop {
            let requested = self.purges.load(SeqCst);
            self.client.purge(PurgeConfig::default().queue());
            if self.purges.fetch_sub(requested, SeqCst) == requested {
                return;
            }
        }
    }
}
