//! Kafka's DescribeTopics, which librdkafka has and its Rust wrapper lacks. All calls block.

use std::{
    ffi::{CStr, CString},
    ptr::null_mut,
    time::Duration,
};

use anyhow::Context as _;
use rdkafka::{
    ClientContext,
    bindings::{
        rd_kafka_AclOperation_t, rd_kafka_AdminOptions_destroy, rd_kafka_AdminOptions_new,
        rd_kafka_AdminOptions_set_include_authorized_operations,
        rd_kafka_AdminOptions_set_request_timeout, rd_kafka_DescribeTopics,
        rd_kafka_DescribeTopics_result_topics, rd_kafka_TopicCollection_destroy,
        rd_kafka_TopicCollection_of_topic_names, rd_kafka_TopicDescription_authorized_operations,
        rd_kafka_TopicDescription_error, rd_kafka_TopicDescription_topic_id,
        rd_kafka_Uuid_base64str, rd_kafka_admin_op_t, rd_kafka_error_destroy,
        rd_kafka_event_DescribeTopics_result, rd_kafka_event_destroy, rd_kafka_event_error,
        rd_kafka_event_t, rd_kafka_queue_destroy, rd_kafka_queue_new, rd_kafka_queue_poll,
    },
    client::Client,
    consumer::{BaseConsumer, Consumer as _, ConsumerContext},
    types::RDKafkaErrorCode as Code,
};

/// The id of every topic before Kafka 2.8.
const NONE: &str = "AAAAAAAAAAAAAAAAAAAAAA";

/// A field is `None` if the brokers do not report it.
#[derive(Default)]
struct Description {
    id: Option<String>,
    may_write: Option<bool>,
    may_read: Option<bool>,
}

/// No broker answered in time, so a later request may get an answer.
#[derive(Debug, PartialEq, Eq)]
pub struct NoAnswer;

/// Returns the topic's id, if the brokers say. A topic that is deleted and created again has another one.
pub fn topic_id<C: ConsumerContext>(
    client: &BaseConsumer<C>,
    topic: &str,
    timeout: Duration,
) -> anyhow::Result<Option<String>> {
    let name = CString::new(topic).context("a topic's name")?;
    let id = describe(client.client(), &name, false, timeout)
        .unwrap_or_default()
        .id;
    Ok(id.filter(|id| id != NONE))
}

/// Returns whether the login has the right Write on the topic, if the brokers say.
pub fn may_write(
    client: &Client<impl ClientContext>,
    topic: &str,
    timeout: Duration,
) -> Result<Option<bool>, NoAnswer> {
    Ok(rights(client, topic, timeout)?.may_write)
}

/// The same for the right Read.
pub fn may_read(
    client: &Client<impl ClientContext>,
    topic: &str,
    timeout: Duration,
) -> Result<Option<bool>, NoAnswer> {
    Ok(rights(client, topic, timeout)?.may_read)
}

fn rights(
    client: &Client<impl ClientContext>,
    topic: &str,
    timeout: Duration,
) -> Result<Description, NoAnswer> {
    match CString::new(topic) {
        Ok(name) => describe(client, &name, true, timeout),
        Err(_) => Ok(Description::default()),
    }
}

fn describe(
    client: &Client<impl ClientContext>,
    name: &CStr,
    with_rights: bool,
    timeout: Duration,
) -> Result<Description, NoAnswer> {
    let milliseconds = i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX);
    let mut names = [name.as_ptr()];
    let client = client.native_ptr();
    // SAFETY: the client outlives the call. What is made here is destroyed here, the event after its last use; the
    // library copies the names, and destroying a null error does nothing.
    unsafe {
        let topics = rd_kafka_TopicCollection_of_topic_names(names.as_mut_ptr(), names.len());
        let queue = rd_kafka_queue_new(client);
        let kind = rd_kafka_admin_op_t::RD_KAFKA_ADMIN_OP_DESCRIBETOPICS;
        let options = rd_kafka_AdminOptions_new(client, kind);
        rd_kafka_AdminOptions_set_request_timeout(options, milliseconds, null_mut(), 0);
        rd_kafka_error_destroy(rd_kafka_AdminOptions_set_include_authorized_operations(
            options,
            with_rights.into(),
        ));
        rd_kafka_DescribeTopics(client, topics, options, queue);
        let event = rd_kafka_queue_poll(queue, milliseconds);
        let mut description = Err(NoAnswer);
        if !event.is_null() {
            let code = Code::from(rd_kafka_event_error(event));
            if !matches!(
                code,
                Code::OperationTimedOut | Code::TimedOutQueue | Code::BrokerTransportFailure
            ) {
                description = Ok(read(event).unwrap_or_default());
            }
            rd_kafka_event_destroy(event);
        }
        rd_kafka_AdminOptions_destroy(options);
        rd_kafka_queue_destroy(queue);
        rd_kafka_TopicCollection_destroy(topics);
        description
    }
}

/// # Safety
///
/// `event` is an event that is not destroyed yet.
unsafe fn read(event: *mut rd_kafka_event_t) -> Option<Description> {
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
        let id = (!id.is_null()).then(|| CStr::from_ptr(rd_kafka_Uuid_base64str(id)));
        let rights = rd_kafka_TopicDescription_authorized_operations(topic, &raw mut count);
        // A login that gets a description has at least the right Describe: an empty list says nothing.
        let rights =
            (!rights.is_null() && count > 0).then(|| std::slice::from_raw_parts(rights, count));
        let write = rd_kafka_AclOperation_t::RD_KAFKA_ACL_OPERATION_WRITE;
        let read = rd_kafka_AclOperation_t::RD_KAFKA_ACL_OPERATION_READ;
        Some(Description {
            id: id.map(|id| id.to_string_lossy().into_owned()),
            may_write: rights.map(|rights| rights.contains(&write)),
            may_read: rights.map(|rights| rights.contains(&read)),
        })
    }
}

#[cfg(test)]
mod tests {
    use rdkafka::{
        ClientConfig,
        producer::{BaseProducer, Producer as _},
    };

    use super::*;

    #[test]
    fn a_request_without_an_answer_grants_no_right() {
        let without_brokers: BaseProducer = ClientConfig::new().create().unwrap();
        let right = may_write(
            without_brokers.client(),
            "orders",
            Duration::from_millis(50),
        );
        assert_eq!(right, Err(NoAnswer));
    }
}
