//! Kafka's ListOffsets for any client. The call blocks.

#![expect(unsafe_code)]

use std::{ffi::CStr, time::Duration};

use rdkafka::{
    ClientContext, Offset, TopicPartitionList,
    bindings::{
        rd_kafka_AdminOptions_set_isolation_level, rd_kafka_IsolationLevel_t, rd_kafka_ListOffsets,
        rd_kafka_ListOffsets_result_infos, rd_kafka_ListOffsetsResultInfo_topic_partition,
        rd_kafka_admin_op_t::RD_KAFKA_ADMIN_OP_LISTOFFSETS as LIST_OFFSETS, rd_kafka_error_destroy,
        rd_kafka_event_ListOffsets_result, rd_kafka_topic_partition_get_leader_epoch,
    },
    client::Client,
    error::KafkaError,
    types::{RDKafkaErrorCode as Native, RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR as NO_ERROR},
};

use super::admin::{self, Reply, request};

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
    // SAFETY: the library copies the list, and destroying a null error does nothing.
    let send = |client, options, queue| unsafe {
        rd_kafka_error_destroy(rd_kafka_AdminOptions_set_isolation_level(options, level));
        rd_kafka_ListOffsets(client, list.ptr(), options, queue);
    };
    let mut ends = vec![Err(Native::OperationTimedOut); partitions.len()];
    match request(client, LIST_OFFSETS, None, timeout, send) {
        Ok(reply) => read(&reply, &partitions, &mut ends),
        Err(KafkaError::AdminOp(code)) => ends.fill(Err(code)),
        Err(_) => {}
    }
    ends
}

fn read(reply: &Reply<'_>, partitions: &[(&str, i32)], ends: &mut [Result<EndOffset, Native>]) {
    // SAFETY: all that is read belongs to the reply.
    unsafe {
        let result = rd_kafka_event_ListOffsets_result(reply.event);
        let infos = admin::list(|count| rd_kafka_ListOffsets_result_infos(result, count));
        for (index, ((topic, partition), info)) in partitions.iter().zip(infos).enumerate() {
            let pointer = rd_kafka_ListOffsetsResultInfo_topic_partition(*info);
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
