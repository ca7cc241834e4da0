//! Whether a login may join a group, without joining it. The client library knows how to ask for
//! that, and its wrapper doesn't.

use std::{ffi::CString, ptr::null_mut, time::Duration};

use rdkafka::{
    bindings::{
        rd_kafka_AclOperation_t, rd_kafka_AdminOptions_destroy, rd_kafka_AdminOptions_new,
        rd_kafka_AdminOptions_set_include_authorized_operations,
        rd_kafka_AdminOptions_set_request_timeout,
        rd_kafka_ConsumerGroupDescription_authorized_operations, rd_kafka_DescribeConsumerGroups,
        rd_kafka_DescribeConsumerGroups_result_groups, rd_kafka_admin_op_t, rd_kafka_error_destroy,
        rd_kafka_event_DescribeConsumerGroups_result, rd_kafka_event_destroy, rd_kafka_event_t,
        rd_kafka_queue_destroy, rd_kafka_queue_new, rd_kafka_queue_poll,
    },
    consumer::{BaseConsumer, Consumer as _, ConsumerContext},
};

/// `None`: Kafka doesn't say. Blocks.
pub fn may_join<C: ConsumerContext>(
    client: &BaseConsumer<C>,
    group: &str,
    timeout: Duration,
) -> Option<bool> {
    let name = CString::new(group).ok()?;
    let milliseconds = i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX);
    let mut names = [name.as_ptr()];
    let client = client.client().native_ptr();
    // SAFETY: the client outlives the call. What is made here is destroyed here, the event after its
    // last use; the library copies the names, and destroying a null error does nothing.
    unsafe {
        let queue = rd_kafka_queue_new(client);
        let kind = rd_kafka_admin_op_t::RD_KAFKA_ADMIN_OP_DESCRIBECONSUMERGROUPS;
        let options = rd_kafka_AdminOptions_new(client, kind);
        rd_kafka_AdminOptions_set_request_timeout(options, milliseconds, null_mut(), 0);
        rd_kafka_error_destroy(rd_kafka_AdminOptions_set_include_authorized_operations(
            options, 1,
        ));
        rd_kafka_DescribeConsumerGroups(client, names.as_mut_ptr(), names.len(), options, queue);
        let event = rd_kafka_queue_poll(queue, milliseconds);
        let mut may = None;
        if !event.is_null() {
            may = allows_read(event);
            rd_kafka_event_destroy(event);
        }
        rd_kafka_AdminOptions_destroy(options);
        rd_kafka_queue_destroy(queue);
        may
    }
}

/// # Safety
///
/// `event` is an event that is not destroyed yet.
unsafe fn allows_read(event: *mut rd_kafka_event_t) -> Option<bool> {
    // SAFETY: the event is alive, and all that is read belongs to it.
    unsafe {
        let result = rd_kafka_event_DescribeConsumerGroups_result(event);
        if result.is_null() {
            return None;
        }
        let mut count = 0;
        let groups = rd_kafka_DescribeConsumerGroups_result_groups(result, &raw mut count);
        if groups.is_null() || count == 0 {
            return None;
        }
        let rights =
            rd_kafka_ConsumerGroupDescription_authorized_operations(*groups, &raw mut count);
        // Whoever gets an answer has at least the right Describe: an empty list says nothing.
        if rights.is_null() || count == 0 {
            return None;
        }
        let rights = std::slice::from_raw_parts(rights, count);
        Some(rights.contains(&rd_kafka_AclOperation_t::RD_KAFKA_ACL_OPERATION_READ))
    }
}
