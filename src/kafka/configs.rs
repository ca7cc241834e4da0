//! Kafka's DescribeConfigs, for topics and brokers. Calls block.

#![expect(unsafe_code)]

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::{CStr, CString, c_char},
    time::Duration,
};

use rdkafka::{
    ClientContext,
    bindings::{
        rd_kafka_ConfigEntry_name, rd_kafka_ConfigEntry_source, rd_kafka_ConfigEntry_value,
        rd_kafka_ConfigResource_configs, rd_kafka_ConfigResource_destroy_array,
        rd_kafka_ConfigResource_name, rd_kafka_ConfigResource_new,
        rd_kafka_ConfigSource_t::RD_KAFKA_CONFIG_SOURCE_DYNAMIC_TOPIC_CONFIG as SET_ON_TOPIC,
        rd_kafka_DescribeConfigs, rd_kafka_DescribeConfigs_result_resources,
        rd_kafka_ResourceType_t as Resource,
        rd_kafka_admin_op_t::RD_KAFKA_ADMIN_OP_DESCRIBECONFIGS as DESCRIBE_CONFIGS,
        rd_kafka_event_DescribeConfigs_result,
    },
    client::Client,
    error::{KafkaError, KafkaResult},
    types::RDKafkaErrorCode as Code,
};

use super::{admin::request, metadata::from_advertised};

/// The settings of a topic have a few kilobytes, and an answer about this many arrives within ten seconds on a slow link.
pub const SETTINGS_AT_ONCE: usize = 25;

/// Settings in force, by name.
pub type Settings = BTreeMap<String, String>;

/// The settings of a topic or a broker.
#[derive(Default)]
pub struct Configs {
    pub values: Settings,
    /// The names of those that are set on the topic, and not inherited from the broker.
    pub set_on_topic: BTreeSet<String>,
}

/// Why a topic's settings are not known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingsUnknown {
    #[error("Kafka has not answered in time")]
    NoAnswer,
    #[error("the login lacks the right DescribeConfigs, or the topic does not exist")]
    Refused,
}

/// Returns the settings of topics by their names. A topic is left out if the broker refuses to describe it.
pub fn topic_configs(
    client: &Client<impl ClientContext>,
    topics: &[&str],
    timeout: Duration,
) -> KafkaResult<BTreeMap<String, Configs>> {
    let Some(first) = topics.first() else {
        return Ok(BTreeMap::new());
    };
    let broker = from_advertised(client, Some(first), timeout)?.orig_broker_id();
    let kind = Resource::RD_KAFKA_RESOURCE_TOPIC;
    describe(client, broker, kind, topics, timeout)
}

/// Returns the settings of a broker that answers. They are empty if it refuses to describe them.
pub fn broker_settings(
    client: &Client<impl ClientContext>,
    timeout: Duration,
) -> KafkaResult<Settings> {
    let broker = from_advertised(client, None, timeout)?.orig_broker_id();
    let kind = Resource::RD_KAFKA_RESOURCE_BROKER;
    let found = describe(client, broker, kind, &[&broker.to_string()], timeout)?;
    Ok(found.into_values().next().unwrap_or_default().values)
}

fn describe(
    client: &Client<impl ClientContext>,
    broker: i32,
    kind: Resource,
    names: &[&str],
    timeout: Duration,
) -> KafkaResult<BTreeMap<String, Configs>> {
    let names = names.iter().map(|name| CString::new(*name));
    let names = names.collect::<Result<Vec<_>, _>>()?;
    // SAFETY: the library copies the names and the resources. An empty name gives no resource.
    let send = |client, options: *mut _, queue| unsafe {
        let new = |name: &CString| rd_kafka_ConfigResource_new(kind, name.as_ptr());
        let mut resources: Vec<_> = names.iter().map(new).filter(|it| !it.is_null()).collect();
        let (first, count) = (resources.as_mut_ptr(), resources.len());
        rd_kafka_DescribeConfigs(client, first, count, options, queue);
        rd_kafka_ConfigResource_destroy_array(first, count);
    };
    let reply = match request(client, DESCRIBE_CONFIGS, Some(broker), timeout, send) {
        // Some hosted brokers lack this request, which is a refusal too.
        Err(KafkaError::AdminOp(Code::UnsupportedFeature)) => return Ok(BTreeMap::new()),
        reply => reply?,
    };
    let mut found = BTreeMap::<_, Configs>::new();
    // SAFETY: all that is read belongs to the reply. A resource that the broker has left out is null.
    unsafe {
        let text = |text: *const c_char| CStr::from_ptr(text).to_string_lossy().into_owned();
        let result = rd_kafka_event_DescribeConfigs_result(reply.event);
        let resources =
            reply.list(|count| rd_kafka_DescribeConfigs_result_resources(result, count));
        for &resource in resources.iter().filter(|it| !it.is_null()) {
            let mut configs = Configs::default();
            for &entry in reply.list(|count| rd_kafka_ConfigResource_configs(resource, count)) {
                let name = text(rd_kafka_ConfigEntry_name(entry));
                if rd_kafka_ConfigEntry_source(entry) == SET_ON_TOPIC {
                    configs.set_on_topic.insert(name.clone());
                }
                let value = rd_kafka_ConfigEntry_value(entry);
                if !value.is_null() {
                    configs.values.insert(name, text(value));
                }
            }
            found.insert(text(rd_kafka_ConfigResource_name(resource)), configs);
        }
    }
    // A refusal is a resource without settings.
    found.retain(|_, configs| !configs.values.is_empty());
    Ok(found)
}
