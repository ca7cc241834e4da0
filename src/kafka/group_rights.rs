//! Asks about any group, without joining it: whether the login may join it, its members, and its offsets. Calls block.

#![expect(unsafe_code)]

use std::{
    collections::BTreeMap,
    ffi::CString,
    thread,
    time::{Duration, Instant},
};

use rdkafka::{
    TopicPartitionList,
    bindings::{
        rd_kafka_AclOperation_t, rd_kafka_AdminOptions_set_include_authorized_operations,
        rd_kafka_ConsumerGroupDescription_authorized_operations,
        rd_kafka_ConsumerGroupDescription_error, rd_kafka_ConsumerGroupDescription_member_count,
        rd_kafka_DescribeConsumerGroups, rd_kafka_DescribeConsumerGroups_result_groups,
        rd_kafka_ListConsumerGroupOffsets, rd_kafka_ListConsumerGroupOffsets_destroy,
        rd_kafka_ListConsumerGroupOffsets_new, rd_kafka_ListConsumerGroupOffsets_result_groups,
        rd_kafka_admin_op_t::RD_KAFKA_ADMIN_OP_DESCRIBECONSUMERGROUPS as DESCRIBE_GROUPS,
        rd_kafka_admin_op_t::RD_KAFKA_ADMIN_OP_LISTCONSUMERGROUPOFFSETS as LIST_GROUP_OFFSETS,
        rd_kafka_error_code, rd_kafka_error_destroy, rd_kafka_event_DescribeConsumerGroups_result,
        rd_kafka_event_ListConsumerGroupOffsets_result, rd_kafka_group_result_partitions,
    },
    consumer::{BaseConsumer, Consumer as _, ConsumerContext},
    error::{KafkaError, KafkaResult},
    types::RDKafkaErrorCode as Code,
};

use super::admin::{Reply, request};

/// The library does not go on asking for a coordinator, and a new cluster has none at first. So a request is repeated after this time.
const FIRST_ATTEMPT: Duration = Duration::from_secs(1);

/// Returns a group's offsets in these partitions of a topic, and omits those in which it has committed none.
///
/// The client needs a `group.id`, of any group. Without one, librdkafka crashes if a broker answers that it is not the coordinator:
/// <https://github.com/confluentinc/librdkafka/issues/5040>.
pub fn committed_offsets<C: ConsumerContext>(
    client: &BaseConsumer<C>,
    group: &str,
    topic: &str,
    partitions: &[i32],
    timeout: Duration,
) -> KafkaResult<BTreeMap<i32, i64>> {
    let (group, mut asked) = (CString::new(group)?, TopicPartitionList::new());
    for partition in partitions {
        asked.add_partition(topic, *partition);
    }
    // SAFETY: the library copies the name, the list and the request.
    let send = |client, options: *mut _, queue| unsafe {
        let mut wanted = rd_kafka_ListConsumerGroupOffsets_new(group.as_ptr(), asked.ptr());
        rd_kafka_ListConsumerGroupOffsets(client, &raw mut wanted, 1, options, queue);
        rd_kafka_ListConsumerGroupOffsets_destroy(wanted);
    };
    let reply = ask_coordinator(timeout, |left| {
        request(client.client(), LIST_GROUP_OFFSETS, None, left, send)
    })?;
    // SAFETY: all that is read belongs to the reply.
    unsafe {
        let result = rd_kafka_event_ListConsumerGroupOffsets_result(reply.event);
        let groups =
            reply.list(|count| rd_kafka_ListConsumerGroupOffsets_result_groups(result, count));
        let found = groups
            .first()
            .and_then(|it| rd_kafka_group_result_partitions(*it).as_ref());
        let found = found.ok_or(KafkaError::AdminOp(Code::Partial))?;
        let found = reply.list(|count| {
            *count = usize::try_from(found.cnt).unwrap_or_default();
            found.elems
        });
        let committed = found.iter().filter(|one| one.offset >= 0);
        Ok(committed.map(|one| (one.partition, one.offset)).collect())
    }
}

/// Repeats `attempt`, which gets its time limit, until it succeeds or is denied.
fn ask_coordinator<T>(
    timeout: Duration,
    attempt: impl Fn(Duration) -> KafkaResult<T>,
) -> KafkaResult<T> {
    let (deadline, mut limit) = (Instant::now() + timeout, FIRST_ATTEMPT);
    loop {
        let end = deadline.min(Instant::now() + limit);
        let left = || end.saturating_duration_since(Instant::now());
        match attempt(left()) {
            Err(KafkaError::AdminOp(code))
                if code != Code::GroupAuthorizationFailed && end < deadline =>
            {
                thread::sleep(left())
            }
            // The wrapper hides the code of an administrative error from callers.
            Err(KafkaError::AdminOp(code)) => return Err(KafkaError::MetadataFetch(code)),
            answer => return answer,
        }
        limit *= 2;
    }
}

/// Returns the number of a group's members. The client needs a `group.id`, as for [`committed_offsets`].
pub fn count_members<C: ConsumerContext>(
    client: &BaseConsumer<C>,
    group: &str,
    timeout: Duration,
) -> KafkaResult<usize> {
    ask_coordinator(timeout, |left| {
        let reply = describe_group(client, group, left)?;
        // SAFETY: all that is read belongs to the reply. The code of a null error is `NoError`.
        unsafe {
            let result = rd_kafka_event_DescribeConsumerGroups_result(reply.event);
            let groups =
                reply.list(|count| rd_kafka_DescribeConsumerGroups_result_groups(result, count));
            let group = *groups.first().ok_or(KafkaError::AdminOp(Code::Partial))?;
            match Code::from(rd_kafka_error_code(
                rd_kafka_ConsumerGroupDescription_error(group),
            )) {
                Code::NoError => Ok(rd_kafka_ConsumerGroupDescription_member_count(group)),
                Code::GroupIdNotFound => Ok(0),
                code => Err(KafkaError::AdminOp(code)),
            }
        }
    })
}

fn describe_group<'client, C: ConsumerContext>(
    client: &'client BaseConsumer<C>,
    group: &str,
    timeout: Duration,
) -> KafkaResult<Reply<'client>> {
    let name = CString::new(group)?;
    let mut names = [name.as_ptr()];
    // SAFETY: the library copies the names, and destroying a null error does nothing.
    let send = |client, options, queue| unsafe {
        rd_kafka_error_destroy(rd_kafka_AdminOptions_set_include_authorized_operations(
            options, 1,
        ));
        rd_kafka_DescribeConsumerGroups(client, names.as_mut_ptr(), names.len(), options, queue);
    };
    request(client.client(), DESCRIBE_GROUPS, None, timeout, send)
}

/// `None`: Kafka doesn't say. Blocks.
pub fn may_join<C: ConsumerContext>(
    client: &BaseConsumer<C>,
    group: &str,
    timeout: Duration,
) -> Option<bool> {
    let reply = describe_group(client, group, timeout).ok()?;
    // SAFETY: all that is read belongs to the reply.
    let rights = unsafe {
        let result = rd_kafka_event_DescribeConsumerGroups_result(reply.event);
        let groups =
            reply.list(|count| rd_kafka_DescribeConsumerGroups_result_groups(result, count));
        let group = *groups.first()?;
        reply.list(|count| rd_kafka_ConsumerGroupDescription_authorized_operations(group, count))
    };
    // Whoever gets an answer has at least the right Describe: an empty list says nothing.
    let read = rd_kafka_AclOperation_t::RD_KAFKA_ACL_OPERATION_READ;
    (!rights.is_empty()).then(|| rights.contains(&read))
}

#[cfg(test)]
mod tests {
    use rdkafka::{
        mocking::MockCluster,
        types::{RDKafkaApiKey, RDKafkaRespErr::RD_KAFKA_RESP_ERR_NOT_COORDINATOR},
    };

    use super::*;
    use crate::kafka::settings::member;

    #[test]
    fn offsets_are_found_after_a_broker_denies_being_the_coordinator() {
        let kafka = MockCluster::new(1).unwrap();
        kafka.create_topic("t", 1, 1).unwrap();
        let refusal = [RD_KAFKA_RESP_ERR_NOT_COORDINATOR];
        kafka.request_errors(RDKafkaApiKey::OffsetFetch, &refusal);
        let settings = member(&kafka.bootstrap_servers(), &[], "own");
        let client: BaseConsumer = settings.create().unwrap();
        let found = committed_offsets(&client, "other", "t", &[0], Duration::from_secs(60));
        assert_eq!(found, Ok(BTreeMap::new()));
    }
}
