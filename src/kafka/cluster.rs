//! Looks at the cluster and its topics and changes nothing. Blocks, so it is used off the loop.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use anyhow::bail;
use rdkafka::{
    ClientConfig, ClientContext,
    admin::{AdminClient, AdminOptions, OwnedResourceSpecifier, ResourceSpecifier},
    client::DefaultClientContext,
    config::RDKafkaLogLevel,
    error::{KafkaError, KafkaResult},
    message::DeliveryResult,
    producer::{BaseProducer, Producer as _, ProducerContext},
    types::RDKafkaErrorCode as Code,
};
use tracing::debug;

use super::{
    errors::no_producer,
    factory::{Client, Factory},
    log_line::{LogLine, failure, with_origin},
    ping::Ping,
    settings::{STATISTICS, make_replaceable},
    topic_id::{may_read, may_write},
};
use crate::{
    core::sink::kafka::{TopicState, partition_health::Health},
    kafka::metadata::answer,
};

/// Keeps what the client library complains of.
#[derive(Default)]
struct Ear(Mutex<Complaints>);

#[derive(Default)]
struct Complaints {
    /// Why the last connection failed.
    failure: Option<String>,
    /// About the configuration.
    warnings: Vec<String>,
}

impl Ear {
    fn lock(&self) -> MutexGuard<'_, Complaints> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ClientContext for Ear {
    fn log(&self, _: RDKafkaLogLevel, facility: &str, message: &str) {
        debug!(facility, "{message}");
        match LogLine::of(facility, message) {
            LogLine::Warning(text) => self.lock().warnings.push(text.to_owned()),
            LogLine::Failure(text) => self.lock().failure = Some(text.into_owned()),
            LogLine::Detail => {}
        }
    }

    fn error(&self, error: KafkaError, reason: &str) {
        debug!(%error, "{reason}");
        // It says only that no broker answers; what came before says why.
        if error.rdkafka_error_code() != Some(Code::AllBrokersDown) {
            self.lock().failure = Some(failure(reason).into_owned());
        }
    }
}

impl ProducerContext for Ear {
    type DeliveryOpaque = ();

    fn delivery(&self, _: &DeliveryResult<'_>, (): ()) {}
}

/// A producer that sends nothing, and a client that asks for settings.
pub struct Cluster {
    producer: Client<BaseProducer<Ear>>,
    admin: Client<AdminClient<DefaultClientContext>>,
    /// The addresses of brokers in the configuration.
    configured: String,
}

/// What there is of a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    pub state: TopicState,
    pub partitions: usize,
    /// Of each partition.
    pub health: Vec<Health>,
}

impl Found {
    /// Of the partition that has the fewest.
    pub fn replicas(&self) -> usize {
        let replicas = self.health.iter().map(|health| health.replicas);
        replicas.min().unwrap_or(0)
    }
}

/// A broker, as the cluster advertises it.
pub struct Broker {
    pub id: i32,
    pub host: String,
    pub port: u16,
}

/// A topic's settings in force, by name.
pub type Settings = BTreeMap<String, String>;

impl Cluster {
    /// With the settings of a producer, so that what refuses that one refuses this too.
    pub fn open(factory: &Factory) -> anyhow::Result<Cluster> {
        factory.wait_for_token()?;
        let mut factory = factory.clone();
        // Looking must make nothing.
        factory.settings.set("allow.auto.create.topics", "false");
        factory.settings.remove(STATISTICS);
        Ok(Cluster {
            producer: factory.create(Ear::default()).map_err(no_producer)?,
            admin: factory.create(DefaultClientContext).map_err(no_producer)?,
            configured: configured(&factory.settings).to_owned(),
        })
    }

    /// The brokers that are up, and the ids of those that are down. An error is the client's own reason, where it has one.
    pub fn brokers(&self, timeout: Duration) -> Result<(Vec<Broker>, BTreeSet<i32>), String> {
        let metadata = self.producer.client().fetch_metadata(None, timeout);
        self.hear();
        match metadata {
            Ok(metadata) => {
                let brokers = metadata.brokers().iter().map(|broker| Broker {
                    id: broker.id(),
                    host: broker.host().to_owned(),
                    port: u16::try_from(broker.port()).unwrap_or_default(),
                });
                Ok((brokers.collect(), super::absent_brokers(&metadata)))
            }
            Err(error) => {
                let failure = self.producer.context().lock().failure.clone();
                Err(failure.unwrap_or(error.to_string()))
            }
        }
    }

    /// Whether a broker answers at its advertised address.
    pub fn reach(&self, timeout: Duration) -> anyhow::Result<()> {
        match call(&self.producer, &Ping::default(), &self.configured, timeout) {
            Ok(()) => Ok(()),
            Err(Some(cause)) => bail!(cause),
            Err(None) => bail!("no answer within {} s", timeout.as_secs()),
        }
    }

    /// What the client library finds odd in the configuration.
    pub fn warnings(&self) -> Vec<String> {
        self.hear();
        std::mem::take(&mut self.producer.context().lock().warnings)
    }

    pub fn topic(&self, name: &str, timeout: Duration) -> KafkaResult<Found> {
        let client = self.producer.client();
        let metadata = client.fetch_metadata(Some(name), timeout)?;
        let answer = answer(&metadata, name, |_| None)?;
        Ok(Found {
            state: answer.state,
            partitions: answer.partitions,
            health: answer.health,
        })
    }

    /// The settings of topics; one that may not be asked for is left out.
    pub async fn settings(
        &self,
        topics: &[&str],
        timeout: Duration,
    ) -> KafkaResult<BTreeMap<String, Settings>> {
        let options = AdminOptions::new().request_timeout(Some(timeout));
        let resources: Vec<_> = topics.iter().map(|t| ResourceSpecifier::Topic(t)).collect();
        let answers = self.admin.describe_configs(&resources, &options).await?;
        let mut found = BTreeMap::new();
        for resource in answers.into_iter().flatten() {
            if let OwnedResourceSpecifier::Topic(name) = resource.specifier {
                let entries = resource.entries.into_iter();
                let settings = entries.filter_map(|entry| Some((entry.name, entry.value?)));
                found.insert(name, settings.collect::<Settings>());
            }
        }
        // The client library reports a refusal as an answer without settings.
        found.retain(|_, settings| !settings.is_empty());
        Ok(found)
    }

    /// Returns whether the login has the rights Write and Read on a topic, if the brokers say.
    pub fn may_write_and_read(&self, topic: &str, timeout: Duration) -> Option<bool> {
        let client = self.producer.client();
        Some(may_write(client, topic, timeout).ok()?? && may_read(client, topic, timeout).ok()??)
    }

    /// Returns whether the login has the right Write on a transactional id, without fencing its producer.
    ///
    /// It asks for a timeout of 23 days. Brokers check the right first, and then refuse that timeout
    /// before they change anything. One that accepts it makes the publisher replace its producer.
    pub fn may_use_id(factory: &Factory, id: &str, timeout: Duration) -> anyhow::Result<bool> {
        let mut factory = factory.clone();
        let settings = factory.settings.set("transactional.id", id);
        settings.set("transaction.timeout.ms", "2000000000");
        let producer: Client<BaseProducer<Ear>> =
            factory.create(Ear::default()).map_err(no_producer)?;
        let Err(error) = producer.init_transactions(timeout) else {
            return Ok(true);
        };
        let fatal = producer.client().fatal_error().map(|(code, _)| code);
        match fatal.or(error.rdkafka_error_code()) {
            Some(Code::InvalidTransactionTimeout) => Ok(true),
            Some(Code::TransactionalIdAuthorizationFailed) => Ok(false),
            _ => bail!("{error}"),
        }
    }

    /// Why a producer with these settings could not go on.
    pub fn fatal(&self) -> Option<String> {
        self.hear();
        let (_, text) = self.producer.client().fatal_error()?;
        Some(text)
    }

    fn hear(&self) {
        hear(&self.producer);
    }
}

/// A client that only asks whether the brokers answer. Replace it after a failed call.
pub struct Caller {
    producer: Client<BaseProducer<Ear>>,
    ping: Ping,
    configured: String,
}

impl Caller {
    pub fn new(factory: &Factory) -> anyhow::Result<Caller> {
        factory.wait_for_token()?;
        let mut factory = factory.clone();
        make_replaceable(&mut factory.settings);
        Ok(Caller {
            ping: Ping::default(),
            producer: factory.create(Ear::default()).map_err(no_producer)?,
            configured: configured(&factory.settings).to_owned(),
        })
    }

    /// Asks a broker at its advertised address. The error is the cause, if the client has seen one.
    pub fn call(&self, timeout: Duration) -> Result<(), Option<String>> {
        call(&self.producer, &self.ping, &self.configured, timeout)
    }
}

fn call(
    producer: &BaseProducer<Ear>,
    ping: &Ping,
    configured: &str,
    timeout: Duration,
) -> Result<(), Option<String>> {
    let is_reached = ping.reaches(producer.client(), timeout);
    hear(producer);
    // After an answer, an earlier failure explains nothing.
    let failure = producer.context().lock().failure.take();
    if is_reached {
        return Ok(());
    }
    Err(failure.map(|failure| with_origin(failure, configured)))
}

fn configured(settings: &ClientConfig) -> &str {
    settings.get("bootstrap.servers").unwrap_or_default()
}

/// Lets the client tell what it has to tell.
fn hear(producer: &BaseProducer<Ear>) {
    producer.poll(Duration::from_millis(50));
}
