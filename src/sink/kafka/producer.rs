//! A producer with the thread that polls its reports. `enqueue` copies a record into librdkafka
//! and nothing else; each enqueued record is reported exactly once.
//!
//! Why librdkafka's own calls: rdkafka's `send` allocates the topic's name and each header's name
//! for every record and looks the topic up by name; here a topic is looked up once.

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

use super::{
    context::{Context, Deliveries},
    inquiry::Inquiry,
    poller::Poller,
};
use crate::{
    config::kafka::DEFAULT_MESSAGE_MAX_BYTES,
    core::{
        ledger::Seq,
        record::mapper::Record,
        sink::kafka::{Enqueue, ProducerFailure, ProducerRole, error_code::Code},
    },
    kafka::{Bootstrap, Client, Factory, code_name},
};

/// librdkafka's `RD_KAFKA_PARTITION_UA`: the partitioner chooses by the key.
const UNASSIGNED: i32 = -1;

/// A topic's handle inside librdkafka.
struct NativeTopic(*mut rd_kafka_topic_t);

// SAFETY: librdkafka's handles may be used from any thread.
unsafe impl Send for NativeTopic {}

impl Drop for NativeTopic {
    fn drop(&mut self) {
        // SAFETY: made by rd_kafka_topic_new and destroyed once; the client outlives it, see `Producer`.
        unsafe { rd_kafka_topic_destroy(self.0) };
    }
}

pub struct Producer {
    /// Before the client: handles must go first.
    topics: HashMap<Box<str>, NativeTopic>,
    /// Before the client, as the handles.
    poller: Poller,
    client: Arc<Client<BaseProducer<Context>>>,
    inquiry: Inquiry,
    /// How many purges were requested and are not complete.
    purges: Arc<AtomicUsize>,
    /// In bytes.
    largest: usize,
}

impl Producer {
    /// Takes about a millisecond and no connection; unknown properties and values are errors.
    pub fn new(
        factory: &Factory,
        source: ProducerRole,
        deliveries: &Arc<Deliveries>,
    ) -> KafkaResult<Self> {
        Producer::with_context(factory, Context::new(source, deliveries.clone()))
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
            largest: settings
                .get("message.max.bytes")
                .and_then(|bytes| bytes.parse().ok())
                .unwrap_or(DEFAULT_MESSAGE_MAX_BYTES as usize),
        })
    }
}

impl Enqueue for Producer {
    /// Copies the record into the producer's queue. Refused with `QueueFull`, with the record's own
    /// fault, or with `Fatal` when this producer can't go on; a refused record has no report.
    fn enqueue(&mut self, record: &Record<'_>, seq: Seq) -> Result<(), Code> {
        // SAFETY: the payload is copied.
        unsafe { self.produce(record, seq, RD_KAFKA_MSG_F_COPY) }
    }

    fn enqueue_giant(&mut self, record: &Record<'_>, value: &Bytes, seq: Seq) -> Result<(), Code> {
        let is_value = |payload: &[u8]| ptr::eq(payload, &value[..]);
        assert!(
            record.payload.is_some_and(is_value),
            "not the record's value"
        );
        self.client.context().lend(value);
        // SAFETY: the context keeps the payload until the report, and outlives the client.
        let produced = unsafe { self.produce(record, seq, 0) };
        produced.inspect_err(|_| self.client.context().take_back(&value[..]))
    }

    fn is_connected(&self, _member: usize, address: &str) -> Option<bool> {
        self.client.context().connections.has(address)
    }

    fn purge_queue(&self) {
        self.queue().purge();
    }

    fn largest(&self) -> usize {
        self.largest
    }

    fn fatal(&self) -> Option<ProducerFailure> {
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
    /// # Safety
    ///
    /// Without `RD_KAFKA_MSG_F_COPY` in `flags`, the payload must stay valid until the record is reported.
    unsafe fn produce(&mut self, record: &Record<'_>, seq: Seq, flags: i32) -> Result<(), Code> {
        // The purge could drop this record, and leave later ones to pass it.
        if self.purges.load(SeqCst) > 0 {
            return Err(Code::QueueFull);
        }
        let topic = self.topic(record.topic)?;
        let bytes = |part: Option<&[u8]>| match part {
            None => (ptr::null(), 0),
            Some(bytes) => (bytes.as_ptr().cast::<c_void>(), bytes.len()),
        };
        let (key, key_length) = bytes(record.key);
        let (value, value_length) = bytes(record.payload);
        // SAFETY: every pointer is valid for its length during the call, which copies what they
        // point to (the payload: see above); the header list is given away only on success and destroyed here
        // otherwise; the topic handle belongs to this client.
        let error = unsafe {
            let headers = rd_kafka_headers_new(record.headers.len());
            for (name, value) in record.headers.iter() {
                let (value, length) = bytes(value);
                // Fails for a read-only list alone, which a new one isn't.
                rd_kafka_header_add(
                    headers,
                    name.as_ptr().cast(),
                    name.len() as isize,
                    value,
                    length as isize,
                );
            }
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

    fn topic(&mut self, name: &str) -> Result<*mut rd_kafka_topic_t, Code> {
        if let Some(topic) = self.topics.get(name) {
            return Ok(topic.0);
        }
        let text = CString::new(name).map_err(|_| Code::InvalidTopic)?;
        // SAFETY: the client is alive, the name ends with a zero byte, no configuration is given.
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

    pub fn queue(&self) -> Queue {
        Queue {
            client: self.client.clone(),
            purges: self.purges.clone(),
        }
    }

    /// What answers questions about topics: blocks, so it is used off the loop.
    pub fn inquiry(&self) -> Inquiry {
        self.inquiry.clone()
    }

    /// Why this producer can't go on, if it can't.
    pub fn fatal_error(&self) -> Option<(Native, String)> {
        self.client.client().fatal_error()
    }

    /// The thread that polls the reports ended unexpectedly.
    pub fn is_deaf(&self) -> bool {
        self.poller.is_over()
    }
}

/// Records that a producer has not sent yet.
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
