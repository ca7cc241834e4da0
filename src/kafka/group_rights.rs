//! Whether a login may join a group, without joining it.

use std::{ffi::CString, time::Duration};

use rdkafka::{
    bindings::{
        rd_kafka_AclOperation_t, rd_kafka_AdminOptions_set_include_authorized_operations,
        rd_kafka_ConsumerGroupDescription_authorized_operations, rd_kafka_DescribeConsumerGroups,
        rd_kafka_DescribeConsumerGroups_result_groups,
        rd_kafka_admin_op_t::RD_KAFKA_ADMIN_OP_DESCRIBECONSUMERGROUPS as DESCRIBE_GROUPS,
        rd_kafka_error_destroy, rd_kafka_event_DescribeConsumerGroups_result,
    },
    consumer::{BaseConsumer, Consumer as _, ConsumerContext},
};

use super::admin::{list, request};

/// `None`: Kafka doesn't say. Blocks.
pub fn may_join<C: ConsumerContext>(
    client: &BaseConsumer<C>,
    group: &str,
    timeout: Duration,
) -> Option<bool> {
    let name = CString::new(group).ok()?;
    let mut names = [name.as_ptr()];
    // SAFETY: the library copies the names, and destroying a null error does nothing.
    let send = |client, options, queue| unsafe {
        rd_kafka_error_destroy(rd_kafka_AdminOptions_set_include_authorized_operations(
            options, 1,
        ));
        rd_kafka_DescribeConsumerGroups(client, names.as_mut_ptr(), names.len(), options, queue);
    };
    let reply = request(client.client(), DESCRIBE_GROUPS, None, timeout, send).ok()?;
    // SAFETY: all that is read belongs to the reply.
    let rights = unsafe {
        let result = rd_kafka_event_DescribeConsumerGroups_result(reply.event);
        let groups = list(|count| rd_kafka_DescribeConsumerGroups_result_groups(result, count));
        let group = *groups.first()?;
        list(|count| rd_kafka_ConsumerGroupDescription_authorized_operations(group, count))
    };
    // Whoever gets an answer has at least the right Describe: an empty list says nothing.
    let read = rd_kafka_AclOperation_t::RD_KAFKA_ACL_OPERATION_READ;
    (!rights.is_empty()).then(|| rights.contains(&read))
}
