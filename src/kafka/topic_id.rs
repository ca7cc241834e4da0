//! Kafka's DescribeTopics: the ids and partitions of topics, and the login's rights on them. It creates no topic. All calls block.

#![expect(unsafe_code)]

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::{CStr, CString},
    time::Duration,
};

use rdkafka::{
    ClientContext,
    bindings::{
        rd_kafka_AclOperation_t as Operation,
        rd_kafka_AdminOptions_set_include_authorized_operations, rd_kafka_DescribeTopics,
        rd_kafka_DescribeTopics_result_topics, rd_kafka_Node_host, rd_kafka_Node_id,
        rd_kafka_Node_port, rd_kafka_Node_t, rd_kafka_TopicCollection_destroy,
        rd_kafka_TopicCollection_of_topic_names, rd_kafka_TopicDescription_authorized_operations,
        rd_kafka_TopicDescription_error, rd_kafka_TopicDescription_partitions,
        rd_kafka_TopicDescription_t, rd_kafka_TopicDescription_topic_id,
        rd_kafka_TopicPartitionInfo_isr, rd_kafka_TopicPartitionInfo_leader,
        rd_kafka_TopicPartitionInfo_partition, rd_kafka_TopicPartitionInfo_replicas,
        rd_kafka_Uuid_base64str,
        rd_kafka_admin_op_t::RD_KAFKA_ADMIN_OP_DESCRIBETOPICS as DESCRIBE_TOPICS,
        rd_kafka_error_code, rd_kafka_error_destroy, rd_kafka_event_DescribeTopics_result,
    },
    client::Client,
    error::{KafkaError, KafkaResult},
    types::RDKafkaErrorCode as Code,
};

use super::{
    admin::{Reply, request},
    metadata::{Partition, interpret},
    topics::descriptions,
};
use crate::core::sink::kafka::TopicMetadata;

/// The id of every topic before Kafka 2.8.
const NONE: &str = "AAAAAAAAAAAAAAAAAAAAAA";

/// An id or a right is `None` if the broker has answered without it.
#[derive(Clone, Debug, Default)]
pub struct Description {
    /// A topic that is deleted and created again has another one.
    pub id: Option<String>,
    pub may_write: Option<bool>,
    pub may_read: Option<bool>,
    /// The ids of the brokers that have replicas and are down.
    pub absent_brokers: BTreeSet<i32>,
    error: Option<Code>,
    partitions: Vec<Partition>,
}

impl Description {
    fn failed(code: Code) -> Description {
        Description {
            error: Some(code),
            ..Description::default()
        }
    }

    /// An error is no answer. `failure`: why the broker with this number could not be reached.
    pub fn metadata(&self, failure: impl Fn(i32) -> Option<String>) -> KafkaResult<TopicMetadata> {
        Ok(TopicMetadata {
            id: self.id.clone(),
            ..interpret(self.error, &self.partitions, failure)?
        })
    }
}

/// Returns the id of a topic, or `None` if `broker` has described it without one. That broker must just have answered.
pub fn topic_id(
    client: &Client<impl ClientContext>,
    broker: i32,
    topic: &str,
    timeout: Duration,
) -> KafkaResult<Option<String>> {
    let described = describe(client, broker, &[topic], false, timeout)?.remove(0);
    match described.error {
        Some(code) => Err(KafkaError::AdminOp(code)),
        None => Ok(described.id),
    }
}

/// Returns the description of a topic with the login's rights. It has none if the topic is missing or denied.
pub fn rights(
    client: &Client<impl ClientContext>,
    topic: &str,
    timeout: Duration,
) -> KafkaResult<Description> {
    let described = rights_of_all(client, &[topic], timeout)?.pop();
    Ok(described.unwrap_or_default())
}

/// Like [`rights`], for topics in their order.
pub fn rights_of_all(
    client: &Client<impl ClientContext>,
    topics: &[&str],
    timeout: Duration,
) -> KafkaResult<Vec<Description>> {
    descriptions(client, topics, true, timeout)
}

/// Returns a description for each of `topics`, in their order. `broker` must just have answered.
pub fn describe(
    client: &Client<impl ClientContext>,
    broker: i32,
    topics: &[&str],
    with_rights: bool,
    timeout: Duration,
) -> KafkaResult<Vec<Description>> {
    // The library refuses the whole request for an empty or a repeated name.
    let is_name = |name: &&str| !name.is_empty() && !name.contains('\0');
    let asked: BTreeSet<&str> = topics.iter().copied().filter(is_name).collect();
    let names = asked.iter().map(|name| CString::new(*name));
    let names = names.collect::<Result<Vec<_>, _>>()?;
    let mut pointers: Vec<_> = names.iter().map(|name| name.as_ptr()).collect();
    // SAFETY: the library copies the names and the collection, and destroying a null error does nothing.
    let send = |client, options, queue| unsafe {
        let topics = rd_kafka_TopicCollection_of_topic_names(pointers.as_mut_ptr(), pointers.len());
        rd_kafka_error_destroy(rd_kafka_AdminOptions_set_include_authorized_operations(
            options,
            with_rights.into(),
        ));
        rd_kafka_DescribeTopics(client, topics, options, queue);
        rd_kafka_TopicCollection_destroy(topics);
    };
    let reply = request(client, DESCRIBE_TOPICS, Some(broker), timeout, send)?;
    // SAFETY: all that is read belongs to the reply.
    let found: BTreeMap<&str, Description> = unsafe {
        let result = rd_kafka_event_DescribeTopics_result(reply.event);
        let found = reply.list(|count| rd_kafka_DescribeTopics_result_topics(result, count));
        let found = asked.into_iter().zip(found).filter(|(_, it)| !it.is_null());
        found
            .map(|(name, topic)| (name, read(&reply, *topic)))
            .collect()
    };
    let description = |name: &&str| match found.get(name) {
        Some(description) => description.clone(),
        None if is_name(name) => Description::failed(Code::Partial),
        None => Description::failed(Code::InvalidTopic),
    };
    Ok(topics.iter().map(description).collect())
}

/// # Safety
///
/// `topic` belongs to `reply`.
unsafe fn read(reply: &Reply<'_>, topic: *const rd_kafka_TopicDescription_t) -> Description {
    // SAFETY: all that is read belongs to the topic. A broker that is down has no host.
    unsafe {
        let error = rd_kafka_TopicDescription_error(topic);
        if !error.is_null() {
            return Description::failed(rd_kafka_error_code(error).into());
        }
        let is_up =
            |node: *const rd_kafka_Node_t| !node.is_null() && !rd_kafka_Node_host(node).is_null();
        let ids = |nodes: &[*const rd_kafka_Node_t]| {
            Vec::from_iter(nodes.iter().map(|node| rd_kafka_Node_id(*node)))
        };
        let (mut partitions, mut absent_brokers) = (Vec::new(), BTreeSet::new());
        for &info in reply.list(|count| rd_kafka_TopicDescription_partitions(topic, count)) {
            let leader = rd_kafka_TopicPartitionInfo_leader(info);
            let replicas = reply.list(|count| rd_kafka_TopicPartitionInfo_replicas(info, count));
            let absent = replicas.iter().filter(|node| !is_up(**node));
            absent_brokers.extend(absent.map(|node| rd_kafka_Node_id(*node)));
            partitions.push(Partition {
                id: rd_kafka_TopicPartitionInfo_partition(info),
                leader: is_up(leader).then(|| {
                    let host = CStr::from_ptr(rd_kafka_Node_host(leader)).to_string_lossy();
                    let port = rd_kafka_Node_port(leader);
                    (rd_kafka_Node_id(leader), format!("{host}:{port}"))
                }),
                replicas: ids(replicas),
                in_sync: ids(reply.list(|count| rd_kafka_TopicPartitionInfo_isr(info, count))),
            });
        }
        let id = rd_kafka_TopicDescription_topic_id(topic);
        let id = (!id.is_null()).then(|| CStr::from_ptr(rd_kafka_Uuid_base64str(id)));
        let id = id.map(|id| id.to_string_lossy().into_owned());
        let rights =
            reply.list(|count| rd_kafka_TopicDescription_authorized_operations(topic, count));
        // A login that gets a description has at least the right Describe: an empty list says nothing.
        let may = |operation| (!rights.is_empty()).then(|| rights.contains(&operation));
        Description {
            id: id.filter(|id| id != NONE),
            may_write: may(Operation::RD_KAFKA_ACL_OPERATION_WRITE),
            may_read: may(Operation::RD_KAFKA_ACL_OPERATION_READ),
            absent_brokers,
            error: None,
            partitions,
        }
    }
}

#[cfg(test)]
mod tests {
    use rdkafka::{
        ClientConfig,
        mocking::MockCluster,
        producer::{BaseProducer, Producer as _},
    };

    use super::*;
    use crate::kafka::from_advertised;

    #[test]
    fn a_request_without_an_answer_is_neither_no_id_nor_no_right() {
        let without_brokers: BaseProducer = ClientConfig::new().create().unwrap();
        let (client, timeout) = (without_brokers.client(), Duration::from_millis(50));
        assert!(rights(client, "orders", timeout).is_err());
        assert!(topic_id(client, 1, "orders", timeout).is_err());
    }

    #[test]
    fn an_id_comes_from_the_broker_that_answers_whichever_is_the_controller() {
        let timeout = Duration::from_secs(60);
        for down in [1, 2] {
            let kafka = MockCluster::new(2).unwrap();
            kafka.create_topic("t", 1, 1).unwrap();
            kafka.broker_down(down).unwrap();
            let mut settings = ClientConfig::new();
            settings.set("bootstrap.servers", kafka.bootstrap_servers());
            settings.set("allow.auto.create.topics", "false");
            let producer: BaseProducer = settings.create().unwrap();
            let client = producer.client();
            let metadata = from_advertised(client, Some("t"), timeout).unwrap();
            let id = topic_id(client, metadata.orig_broker_id(), "t", timeout);
            assert!(id.unwrap().is_some());
        }
    }
}
