//! Detects an outage of Kafka or RabbitMQ, which an idle consumer could not distinguish from an empty topic.
//! One task probes the broker for all consumers of the process, and sets the result in each one's status.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use tokio::sync::Notify;
use tracing::{info, warn};

use super::running::RunningConsumers;
use crate::{
    config::kafka::{consumer_settings, read_property_files},
    consume::worker::runtime::ProcessResources,
    kafka::{Factory, settings::probe_producer},
    observe::snapshot::UNANSWERED,
    sink::{
        contact::{Contact, OnContact},
        kafka,
    },
};

/// Runs for ever. `name` identifies the probe in the broker's list of clients.
pub async fn watch(process: Arc<ProcessResources>, name: String, consumers: Arc<RunningConsumers>) {
    let config = &process.config;
    let answered = Arc::new(Notify::new());
    // All consumers of a process read from one kind of broker. Neither `watch` below returns.
    #[cfg(feature = "rabbitmq")]
    if let Some(broker) = &config.rabbitmq {
        let title = format!("RabbitMQ {}", broker.address());
        let report = reporter(title, consumers, answered.clone());
        let name = format!("walpost:consume:{name}");
        return crate::sink::rabbitmq::contact::watch(broker.clone(), name, answered, report).await;
    }
    let title = format!("Kafka {}", config.kafka.brokers);
    let report = reporter(title, consumers, answered.clone());
    let section = config.kafka.clone();
    let settings = move || {
        let section = &process.config.kafka;
        let mut properties = consumer_settings(section)?;
        properties.extend(read_property_files(section)?);
        let mut settings =
            probe_producer(&section.brokers, &properties, &format!("walpost-{name}"));
        // The probe is a producer that sends nothing. With idempotence it would request a producer id,
        // which a consumer's login may not be allowed to do.
        settings.set("enable.idempotence", "false");
        let mut factory = Factory::new(settings, section);
        factory.last_addresses = process.topic_client.last_addresses();
        Ok(factory)
    };
    kafka::contact::watch(section, settings, answered, report).await;
}

/// Returns the callback for the probe's results, which logs each outage once. `answered` tells the
/// probe that another client has reached the broker.
fn reporter(broker: String, consumers: Arc<RunningConsumers>, answered: Arc<Notify>) -> OnContact {
    let was_silent = AtomicBool::new(false);
    Box::new(move |contact| {
        let handles = consumers.handles();
        // This is why the broker counts as down, or `None` if it is up. A text makes every consumer unready.
        let text = match contact {
            Contact::Answered => None,
            // The probe has never connected, but a consumer has. So the broker is up, and may only have
            // reached its limit on connections.
            Contact::Never(_) if handles.iter().any(|one| one.status.has_joined()) => {
                answered.notify_one();
                None
            }
            Contact::Never(cause) => Some(format!("{broker}: {UNANSWERED}: {cause}")),
            Contact::Silent { seconds, cause } => {
                let cause = cause.map_or_else(String::new, |cause| format!(": {cause}"));
                Some(format!("{broker}: no answer for {seconds} s{cause}"))
            }
        };
        // Before the first answer each consumer logs the failure of its own start.
        let is_silent = matches!(contact, Contact::Silent { .. });
        match (was_silent.swap(is_silent, Relaxed), &text) {
            (false, Some(text)) if is_silent => warn!("{text}; waiting"),
            (true, None) => info!("{broker} has answered"),
            _ => {}
        }
        for handle in handles {
            handle.status.set_broker_outage(text.clone());
        }
    })
}
