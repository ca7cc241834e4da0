//! The parts of Kafka's clients that sink, consumer and tools share: logins, settings, questions to the cluster, and
//! reading topics outside a group.

mod admin;
mod bootstrap;
#[cfg(all(target_os = "linux", target_pointer_width = "64"))]
mod busy_wait;
mod caller;
mod cluster;
mod configs;
mod credential_files;
mod errors;
mod factory;
mod group_rights;
mod known_topic_ids;
mod list_offsets;
pub(crate) mod log_line;
mod metadata;
pub(crate) mod reader;
pub mod settings;
mod sole_address;
mod tokens;
mod tools;
mod topic_client;
mod topic_id;
mod topic_scan;
mod topics;

pub(crate) use self::{
    bootstrap::{Bootstrap, LastAddresses},
    caller::Caller,
    cluster::{Broker, Cluster, Found, Listing},
    configs::{
        Configs, SETTINGS_AT_ONCE, Settings, SettingsUnknown, broker_settings, topic_configs,
    },
    credential_files::Files,
    errors::{code_name, no_producer},
    factory::{Client, Factory},
    group_rights::{committed_offsets, may_join},
    known_topic_ids::has_other_topic_id,
    list_offsets::{Isolation, end_offsets},
    metadata::{absent_brokers, answer, from_advertised},
    sole_address::warn_of_sole_address,
    tools::Tools,
    topic_id::{Description, describe, rights, rights_of_all, topic_id},
    topic_scan::{CleanupPolicy, Next, Polled, Read, Scan},
    topics::{Ranges, TOPICS_AT_ONCE, describe_topics, extents, pause_after},
};
pub use self::{errors::check_properties, topic_client::TopicClient};
