//! Kafka's ListOffsets for any client, with a result for each partition. Calls block.
//!
//! While a leader refuses connections, this request makes the client reconnect without any backoff.

#![expect(unsafe_code)]

use std::{ffi::CStr, time::Duration};

use rdkafka::{
    ClientContext, Offset, TopicPartitionList,
    bindings::{
        rd_kafka_AdminOptions_set_isolation_level, rd_kafka_IsolationLevel_t, rd_kafka_ListOffsets,
        rd_kafka_ListOffsets_result_infos, rd_kafka_ListOffsetsResultInfo_timestamp,
        rd_kafka_ListOffsetsResultInfo_topic_partition,
        rd_kafka_admin_op_t::RD_KAFKA_ADMIN_OP_LISTOFFSETS as LIST_OFFSETS, rd_kafka_conf,
        rd_kafka_conf_get, rd_kafka_error_destroy, rd_kafka_event_ListOffsets_result,
        rd_kafka_topic_partition_get_leader_epoch,
    },
    client::Client,
    error::KafkaError,
    types::{RDKafkaErrorCode as Native, RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR as NO_ERROR},
};

use super::admin::{Reply, request};

/// A broker's answer if no record is as new as the timestamp. librdkafka gives the partitions of a silent leader another
/// negative offset, and no error.
const NO_SUCH_RECORD: i64 = -1;

/// Asks for the record with the highest timestamp. The crate's `Offset` cannot express it.
const MAX_TIMESTAMP: i64 = -3;

/// Which end of a partition is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Isolation {
    /// The last stable offset, at which the oldest open transaction begins.
    Committed,
    /// The high watermark.
    Uncommitted,
}

impl Isolation {
    /// Returns the client's `isolation.level`, which librdkafka does not apply to an administrative request.
    pub(super) fn of(client: &Client<impl ClientContext>) -> Isolation {
        let mut level = [0_u8; 32];
        let mut size = level.len();
        // SAFETY: the client is alive and owns its settings. The library writes at most `size` bytes.
        unsafe {
            let settings = rd_kafka_conf(client.native_ptr());
            let name = c"isolation.level".as_ptr();
            rd_kafka_conf_get(settings, name, level.as_mut_ptr().cast(), &raw mut size);
        }
        if level.starts_with(b"read_uncommitted") {
            Isolation::Uncommitted
        } else {
            Isolation::Committed
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListedOffset {
    pub offset: i64,
    /// For an end, the leader epoch of the broker that answered.
    pub epoch: i32,
    /// For a record, its timestamp in milliseconds.
    pub timestamp: i64,
}

/// Returns the end of each partition. No partition may be named twice. It needs the right Describe on the topics.
pub fn end_offsets<'a>(
    client: &Client<impl ClientContext>,
    partitions: impl IntoIterator<Item = (&'a str, i32)>,
    isolation: Isolation,
    timeout: Duration,
) -> Vec<Result<ListedOffset, Native>> {
    let partitions: Vec<_> = partitions.into_iter().collect();
    let ends = list_offsets(client, &partitions, Offset::End, isolation, timeout).into_iter();
    ends.map(|end| end?.ok_or(Native::OffsetNotAvailable))
        .collect()
}

/// Returns each partition's first offset at or after `at`, which is an end or a timestamp. `None` means that the
/// partition has no such record.
pub(super) fn list_offsets(
    client: &Client<impl ClientContext>,
    partitions: &[(&str, i32)],
    at: Offset,
    isolation: Isolation,
    timeout: Duration,
) -> Vec<Result<Option<ListedOffset>, Native>> {
    match at.to_raw() {
        Some(at) => list_at(client, partitions, at, isolation, timeout),
        None => vec![Err(Native::InvalidArgument); partitions.len()],
    }
}

/// Returns each partition's record with the highest timestamp. `None` also means that this record was removed, or is
/// not replicated yet. A broker before Kafka 3.0 returns the first record instead.
pub(super) fn newest_records(
    client: &Client<impl ClientContext>,
    partitions: &[(&str, i32)],
    timeout: Duration,
) -> Vec<Result<Option<ListedOffset>, Native>> {
    let isolation = Isolation::Uncommitted;
    list_at(client, partitions, MAX_TIMESTAMP, isolation, timeout)
}

fn list_at(
    client: &Client<impl ClientContext>,
    partitions: &[(&str, i32)],
    at: i64,
    isolation: Isolation,
    timeout: Duration,
) -> Vec<Result<Option<ListedOffset>, Native>> {
    let mut list = TopicPartitionList::with_capacity(partitions.len());
    for (index, (topic, partition)) in partitions.iter().enumerate() {
        list.add_partition(topic, *partition);
        // SAFETY: the list owns its elements, and has just got the one with this index.
        unsafe { (*(*list.ptr()).elems.add(index)).offset = at };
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
    let mut offsets = vec![Err(Native::OperationTimedOut); partitions.len()];
    match request(client, LIST_OFFSETS, None, timeout, send) {
        Ok(reply) => read(&reply, partitions, &mut offsets),
        Err(KafkaError::AdminOp(code)) => offsets.fill(Err(code)),
        Err(_) => {}
    }
    offsets
}

fn read(
    reply: &Reply<'_>,
    partitions: &[(&str, i32)],
    offsets: &mut [Result<Option<ListedOffset>, Native>],
) {
    // SAFETY: all that is read belongs to the reply.
    unsafe {
        let result = rd_kafka_event_ListOffsets_result(reply.event);
        let infos = reply.list(|count| rd_kafka_ListOffsets_result_infos(result, count));
        for (((topic, partition), info), offset) in partitions.iter().zip(infos).zip(offsets) {
            let pointer = rd_kafka_ListOffsetsResultInfo_topic_partition(*info);
            let found = &*pointer;
            let is_asked = found.partition == *partition
                && CStr::from_ptr(found.topic).to_bytes() == topic.as_bytes();
            if !is_asked {
                continue;
            }
            if found.err != NO_ERROR {
                *offset = Err(found.err.into());
            } else if found.offset == NO_SUCH_RECORD {
                *offset = Ok(None);
            } else if found.offset >= 0 {
                *offset = Ok(Some(ListedOffset {
                    offset: found.offset,
                    epoch: rd_kafka_topic_partition_get_leader_epoch(pointer),
                    timestamp: rd_kafka_ListOffsetsResultInfo_timestamp(*info),
                }));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rdkafka::{
        ClientConfig,
        consumer::{BaseConsumer, Consumer as _},
        mocking::MockCluster,
    };

    use super::*;

    #[test]
    fn the_isolation_level_is_read_from_the_client() {
        for (name, level) in [
            ("read_committed", Isolation::Committed),
            ("read_uncommitted", Isolation::Uncommitted),
        ] {
            let mut settings = ClientConfig::new();
            let reader: BaseConsumer = settings.set("isolation.level", name).create().unwrap();
            assert_eq!(Isolation::of(reader.client()), level);
        }
    }

    #[test]
    fn a_silent_leader_is_not_taken_for_a_partition_without_newer_records() {
        let kafka = MockCluster::new(2).unwrap();
        kafka.create_topic("t", 2, 1).unwrap();
        for (partition, broker) in [(0, 1), (1, 2)] {
            kafka
                .partition_leader("t", partition, Some(broker))
                .unwrap();
        }
        let mut settings = ClientConfig::new();
        settings.set("bootstrap.servers", kafka.bootstrap_servers());
        let reader: BaseConsumer = settings.create().unwrap();
        let ask = |seconds| {
            let (at, timeout) = (Offset::Offset(1), Duration::from_secs(seconds));
            let partitions = [("t", 0), ("t", 1)];
            list_offsets(
                reader.client(),
                &partitions,
                at,
                Isolation::Committed,
                timeout,
            )
        };
        assert_eq!(ask(60), [Ok(None), Ok(None)]);
        kafka
            .broker_round_trip_time(2, Duration::from_secs(600))
            .unwrap();
        assert_eq!(ask(1)[1], Err(Native::OperationTimedOut));
    }
}
