//! Sends the administrative requests that librdkafka has and its Rust wrapper lacks, with any kind of client. Calls block.
//!
//! By default librdkafka sends such a request to the controller, and a KRaft cluster names a random broker as that. The client
//! then waits for this broker even if it cannot connect, and reconnects without any backoff. So a request about topics goes to
//! the broker that has just answered [`from_advertised`](super::from_advertised), and never tests whether a broker is there.

#![expect(unsafe_code)]

use std::{marker::PhantomData, ptr::null_mut, time::Duration};

use rdkafka::{
    ClientContext,
    bindings::{
        rd_kafka_AdminOptions_destroy, rd_kafka_AdminOptions_new, rd_kafka_AdminOptions_set_broker,
        rd_kafka_AdminOptions_set_request_timeout, rd_kafka_admin_op_t, rd_kafka_event_destroy,
        rd_kafka_event_error, rd_kafka_queue_destroy, rd_kafka_queue_new, rd_kafka_queue_poll,
    },
    client::Client,
    error::{KafkaError, KafkaResult},
    types::{RDKafka, RDKafkaAdminOptions, RDKafkaErrorCode as Code, RDKafkaEvent, RDKafkaQueue},
};

/// After its timeout librdkafka still reports what has been answered. That takes less than this.
const REPORT_WITHIN_MS: i32 = 1000;

/// The longest timeout that librdkafka accepts.
const LONGEST_TIMEOUT_MS: i32 = 3_600_000;

/// The answer to a request. All that is read from its event lives as long as it does.
pub(super) struct Reply<'client> {
    pub event: *mut RDKafkaEvent,
    _client: PhantomData<&'client RDKafka>,
}

impl Reply<'_> {
    /// Returns an array of the reply as a slice. `get` returns its address, and writes its length.
    ///
    /// # Safety
    ///
    /// The array must belong to this reply.
    pub unsafe fn list<T>(&self, get: impl FnOnce(*mut usize) -> *const T) -> &[T] {
        let mut count = 0;
        let first = get(&raw mut count);
        if first.is_null() {
            return &[];
        }
        // SAFETY: the array has `count` elements, and is freed only with the reply.
        unsafe { std::slice::from_raw_parts(first, count) }
    }
}

impl Drop for Reply<'_> {
    fn drop(&mut self) {
        // SAFETY: the event is ours, and its client is alive.
        unsafe { rd_kafka_event_destroy(self.event) };
    }
}

/// Lets `send` issue one request with valid options and a valid queue, and waits for the answer. No answer is an error.
///
/// `broker` is `None` for a request that librdkafka routes to a leader or a coordinator.
pub(super) fn request<'client>(
    client: &'client Client<impl ClientContext>,
    kind: rd_kafka_admin_op_t,
    broker: Option<i32>,
    timeout: Duration,
    send: impl FnOnce(*mut RDKafka, *mut RDKafkaAdminOptions, *mut RDKafkaQueue),
) -> KafkaResult<Reply<'client>> {
    let millis = i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX);
    // librdkafka uses freed memory if a request times out while it waits for a coordinator, and that one appears later. So
    // such a request is abandoned instead.
    let (limit, wait) = match kind {
        rd_kafka_admin_op_t::RD_KAFKA_ADMIN_OP_DESCRIBECONSUMERGROUPS
        | rd_kafka_admin_op_t::RD_KAFKA_ADMIN_OP_LISTCONSUMERGROUPOFFSETS => {
            (LONGEST_TIMEOUT_MS, millis)
        }
        _ => (millis, millis.saturating_add(REPORT_WITHIN_MS)),
    };
    let client = client.native_ptr();
    // SAFETY: the client outlives the call. The library copies the options, and a request in flight holds its own
    // reference to the queue.
    unsafe {
        let queue = rd_kafka_queue_new(client);
        let options = rd_kafka_AdminOptions_new(client, kind);
        rd_kafka_AdminOptions_set_request_timeout(options, limit, null_mut(), 0);
        if let Some(broker) = broker {
            rd_kafka_AdminOptions_set_broker(options, broker, null_mut(), 0);
        }
        send(client, options, queue);
        let event = rd_kafka_queue_poll(queue, wait);
        rd_kafka_AdminOptions_destroy(options);
        rd_kafka_queue_destroy(queue);
        if event.is_null() {
            return Err(KafkaError::AdminOp(Code::OperationTimedOut));
        }
        let reply = Reply {
            event,
            _client: PhantomData,
        };
        match Code::from(rd_kafka_event_error(event)) {
            Code::NoError => Ok(reply),
            code => Err(KafkaError::AdminOp(code)),
        }
    }
}
