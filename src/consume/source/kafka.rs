//! A Kafka topic as the source.

pub mod driver;
pub mod group_offsets;
pub mod member;
mod monitor;
pub mod reader;
pub mod startup;
pub mod topics;

use crate::{
    config::{
        Config,
        kafka::{consumer_settings, read_property_files},
    },
    consume::consumer::Consumer,
    kafka::{Factory, check_properties},
};

/// Returns the settings of the consumer's Kafka clients. It reads the credential files anew.
pub fn client_settings(config: &Config, consumer: &Consumer) -> anyhow::Result<Factory> {
    let mut properties = consumer_settings(&config.kafka)?;
    properties.extend(read_property_files(&config.kafka)?);
    let mut settings =
        crate::kafka::settings::member(&config.kafka.brokers, &properties, &consumer.name);
    // The group learns of added partitions only by this, and the default is five minutes.
    let refresh = "topic.metadata.refresh.interval.ms";
    if settings.get(refresh).is_none() {
        settings.set(refresh, "30000");
    }
    check_properties(&settings)?;
    Ok(Factory::new(settings, &config.kafka))
}
