//! Kafka's ListOffsets for any client, which librdkafka has and its Rust wrapper lacks. The call blocks.

use std::{ffi::CStr, ptr::null_mut, time::Duration};

use rdkafka::{
    ClientContext, Offset, TopicPartitionList,
    bindings::{
        rd_kafka_AdminOptions_destroy, rd_kafka_AdminOptions_new,
        rd_kafka_AdminOptions_set_isolation_level, rd_kafka_AdminOptions_set_request_timeout,
        rd_kafka_IsolationLevel_t, rd_kafka_ListOffsets, rd_kafka_ListOffsets_result_infos,
        rd_kafka_ListOffsetsResultInfo_topic_partition, rd_kafka_admin_op_t,
        rd_kafka_error_destroy, rd_kafka_event_ListOffsets_result, rd_kafka_event_destroy,
        rd_kafka_event_error, rd_kafka_event_t, rd_kafka_queue_destroy, rd_kafka_queue_new,
        rd_kafka_queue_poll, rd_kafka_topic_partition_get_leader_epoch,
    },
    client::Client,
    types::{RDKafkaErrorCode as Native, RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR as NO_ERROR},
};

/// After its timeout librdkafka still reports the partitions that have answered. That takes less than this.
const REPORT_WITHIN_MS: i32 = 1000;

/// Which end of a partition is asked for.
#[derive(Clone, Copy)]
pub enum Isolation {
    /// The last stable offset, at which the oldest open transaction begins.
    Committed,
    /// The high watermark.
    Uncommitted,
}

#[derive(Clone, Copy)]
pub struct EndOffset {
    pub offset: i64,
    /// The leader epoch of the broker that answered.
    pub epoch: i32,
}

/// Returns the end of each partition. No partition may be named twice. It needs the right Describe on the topics.
pub fn end_offsets<'a>(
    client: &Client<impl ClientContext>,
    partitions: impl IntoIterator<Item = (&'a str, i32)>,
    isolation: Isolation,
    timeout: Duration,
) -> Vec<Result<EndOffset, Native>> {
    let partitions: Vec<_> = partitions.into_iter().collect();
    let mut list = TopicPartitionList::with_capacity(partitions.len());
    for (topic, partition) in &partitions {
        let added = list
            .add_partition(topic, *partition)
            .set_offset(Offset::End);
        added.expect("the end is a valid offset");
    }
    let level = match isolation {
        Isolation::Committed => rd_kafka_IsolationLevel_t::RD_KAFKA_ISOLATION_LEVEL_READ_COMMITTED,
        Isolation::Uncommitted => {
            rd_kafka_IsolationLevel_t::RD_KAFKA_ISOLATION_LEVEL_READ_UNCOMMITTED
        }
    };
    let millis = i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX);
    let mut ends = vec![Err(Native::OperationTimedOut); partitions.len()];
    let client = client.native_ptr();
    // SAFETY: the client outlives the call. What is made here is destroyed here, the event after its last use; the
    // library copies the list, and destroying a null error does nothing.
    unsafe {
        let queue = rd_kafka_queue_new(client);
        let kind = rd_kafka_admin_op_t::RD_KAFKA_ADMIN_OP_LISTOFFSETS;
        let options = rd_kafka_AdminOptions_new(client, kind);
        rd_kafka_AdminOptions_set_request_timeout(options, millis, null_mut(), 0);
        rd_kafka_error_destroy(rd_kafka_AdminOptions_set_isolation_level(options, level));
        rd_kafka_ListOffsets(client, list.ptr(), options, queue);
        let event = rd_kafka_queue_poll(queue, millis.saturating_add(REPORT_WITHIN_MS));
        if !event.is_null() {
            read(event, &partitions, &mut ends);
            rd_kafka_event_destroy(event);
        }
        rd_kafka_AdminOptions_destroy(options);
        rd_kafka_queue_destroy(queue);
    }
    ends
}

/// # Safety
///
/// `event` is an event that is not destroyed yet.
unsafe fn read(
    event: *mut rd_kafka_event_t,
    partitions: &[(&str, i32)],
    ends: &mut [Result<EndOffset, Native>],
) {
    // SAFETY: the event is alive, and all that is read belongs to it.
    unsafe {
        let result = rd_kafka_event_ListOffsets_result(event);
        let error = rd_kafka_event_error(event);
        if result.is_null() || error != NO_ERROR {
            ends.fill(Err(error.into()));
            return;
        }
        let mut count = 0;
        let infos = rd_kafka_ListOffsets_result_infos(result, &raw mut count);
        for (index, (topic, partition)) in partitions.iter().enumerate().take(count) {
            let pointer = rd_kafka_ListOffsetsResultInfo_topic_partition(*infos.add(index));
            let found = &*pointer;
            let is_asked = found.partition == *partition
                && CStr::from_ptr(found.topic).to_bytes() == topic.as_bytes();
            // A leader that times out leaves a negative offset, and no error.
            if is_asked && found.err != NO_ERROR {
                ends[index] = Err(found.err.into());
            } else if is_asked && found.offset >= 0 {
                ends[index] = Ok(EndOffset {
                    offset: found.offset,
                    epoch: rd_kafka_topic_partition_get_leader_epoch(pointer),
                });
            }
        }
    }
}
