//! A topic's id: a topic that is deleted and created again has another one. The client library knows how to ask for it,
//! and its wrapper doesn't.

use std::{
    ffi::{CStr, CString},
    ptr::null_mut,
    time::Duration,
};

use anyhow::Context as _;
use rdkafka::{
    bindings::{
        rd_kafka_AdminOptions_destroy, rd_kafka_AdminOptions_new,
        rd_kafka_AdminOptions_set_request_timeout, rd_kafka_DescribeTopics,
        rd_kafka_DescribeTopics_result_topics, rd_kafka_TopicCollection_destroy,
        rd_kafka_TopicCollection_of_topic_names, rd_kafka_TopicDescription_error,
        rd_kafka_TopicDescription_topic_id, rd_kafka_Uuid_base64str, rd_kafka_admin_op_t,
        rd_kafka_event_DescribeTopics_result, rd_kafka_event_destroy, rd_kafka_event_t,
        rd_kafka_queue_destroy, rd_kafka_queue_new, rd_kafka_queue_poll,
    },
    consumer::{BaseConsumer, Consumer as _, ConsumerContext},
};

/// Of a cluster that gives none: before Kafka 2.8.
const NONE: &str = "AAAAAAAAAAAAAAAAAAAAAA";

/// `None`: Kafka doesn't say. Blocks.
pub fn topic_id<C: ConsumerContext>(
    client: &BaseConsumer<C>,
    topic: &str,
    timeout: Duration,
) -> anyhow::Result<Option<String>> {
    let name = CString::new(topic).context("a topic's name")?;
    let milliseconds = i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX);
    let mut names = [name.as_ptr()];
    let client = client.client().native_ptr();
    // SAFETY: the client outlives the call. What is made here is destroyed here, the event after its last use; the
    // library copies the names.
    unsafe {
        let topics = rd_kafka_TopicCollection_of_topic_names(names.as_mut_ptr(), names.len());
        let queue = rd_kafka_queue_new(client);
        let kind = rd_kafka_admin_op_t::RD_KAFKA_ADMIN_OP_DESCRIBETOPICS;
        let options = rd_kafka_AdminOptions_new(client, kind);
        rd_kafka_AdminOptions_set_request_timeout(options, milliseconds, null_mut(), 0);
        rd_kafka_DescribeTopics(client, topics, options, queue);
        let event = rd_kafka_queue_poll(queue, milliseconds);
        let id = id_of(event);
        if !event.is_null() {
            rd_kafka_event_destroy(event);
        }
        rd_kafka_AdminOptions_destroy(options);
        rd_kafka_queue_destroy(queue);
        rd_kafka_TopicCollection_destroy(topics);
        Ok(id.filter(|id| id != NONE))
    }
}

/// # Safety
///
/// `event` is null, or an event that is not destroyed yet.
unsafe fn id_of(event: *mut rd_kafka_event_t) -> Option<String> {
    if event.is_null() {
        return None;
    }
    // SAFETY: the event is alive, and all that is read belongs to it.
    unsafe {
        let result = rd_kafka_event_DescribeTopics_result(event);
        if result.is_null() {
            return None;
        }
        let mut count = 0;
        let found = rd_kafka_DescribeTopics_result_topics(result, &raw mut count);
        if found.is_null() || count == 0 {
            return None;
        }
        let topic = *found;
        if !rd_kafka_TopicDescription_error(topic).is_null() {
            return None;
        }
        let id = rd_kafka_TopicDescription_topic_id(topic);
        if id.is_null() {
            return None;
        }
        let text = CStr::from_ptr(rd_kafka_Uuid_base64str(id));
        Some(text.to_string_lossy().into_owned())
    }
}
