//! Looks at the cluster and its topics and changes nothing. Blocks, so it is used off the loop.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use anyhow::bail;
use rdkafka::{
    ClientContext,
    config::RDKafkaLogLevel,
    error::{KafkaError, KafkaResult},
    message::DeliveryResult,
    metadata::{Metadata, MetadataBroker},
    producer::{BaseProducer, Producer as _, ProducerContext},
    types::RDKafkaErrorCode as Code,
};
use tracing::debug;

use super::{
    configs::{Configs, topic_configs},
    errors::no_producer,
    factory::{Client, Factory},
    log_line::{LogLine, failure, with_origin},
    metadata::{NO_BROKERS, from_advertised},
    settings::STATISTICS,
    topic_id::{Description, rights, rights_of_all},
};
use crate::core::sink::kafka::{TopicState, partition_health::Health};

/// Keeps what the client library complains of.
#[derive(Default)]
pub(super) struct Ear(Mutex<Complaints>);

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

/// A producer that sends nothing.
pub struct Cluster {
    producer: Client<BaseProducer<Ear>>,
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
    /// Whether the login has the right Write, if the brokers say.
    pub may_write: Option<bool>,
}

impl Found {
    /// Returns whether the brokers say that the login may not write to the topic.
    pub fn is_write_denied(&self) -> bool {
        self.state == TopicState::Denied || self.may_write == Some(false)
    }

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

impl Broker {
    pub fn all(metadata: &Metadata) -> Vec<Broker> {
        let broker = |broker: &MetadataBroker| Broker {
            id: broker.id(),
            host: broker.host().to_owned(),
            port: u16::try_from(broker.port()).unwrap_or_default(),
        };
        metadata.brokers().iter().map(broker).collect()
    }

    /// Returns its address as `kafka.brokers` has one.
    pub fn address(&self) -> String {
        let Broker { host, port, .. } = self;
        if host.contains(':') {
            format!("[{host}]:{port}")
        } else {
            format!("{host}:{port}")
        }
    }
}

/// What the metadata of all topics says about the brokers.
pub struct Listing {
    pub up: Vec<Broker>,
    /// The ids of the brokers that have replicas and are down.
    pub down: BTreeSet<i32>,
    /// There are partitions, and none lists a replica. Such a service keeps its copies in a way of its
    /// own, so the number of its brokers says nothing about them.
    pub hides_replicas: bool,
    /// The names of the topics that the login may see.
    pub topics: Vec<String>,
}

impl Listing {
    fn of(metadata: &Metadata) -> Listing {
        let topics = metadata.topics().iter();
        let mut partitions = topics.flat_map(|topic| topic.partitions()).peekable();
        Listing {
            topics: Vec::from_iter(metadata.topics().iter().map(|it| it.name().to_owned())),
            up: Broker::all(metadata),
            down: super::absent_brokers(metadata),
            hides_replicas: partitions.peek().is_some()
                && partitions.all(|partition| partition.replicas().is_empty()),
        }
    }

    pub fn broker_count(&self) -> usize {
        self.up.len() + self.down.len()
    }

    /// Returns the number of brokers on which a topic can be asked to have replicas.
    pub fn brokers_for_replicas(&self) -> usize {
        if self.hides_replicas {
            0
        } else {
            self.broker_count()
        }
    }
}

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
            configured: factory.configured().to_owned(),
        })
    }

    /// Also tries `addresses`, which are not the user's.
    pub(super) fn open_with(factory: &Factory, addresses: &str) -> anyhow::Result<Cluster> {
        let configured = factory.configured().to_owned();
        let mut factory = factory.clone();
        factory
            .settings
            .set("bootstrap.servers", format!("{configured},{addresses}"));
        Ok(Cluster {
            configured,
            ..Cluster::open(&factory)?
        })
    }

    /// Lists the brokers. An error is the client's own reason, where it has one.
    pub fn brokers(&self, timeout: Duration) -> Result<Listing, String> {
        let metadata = self.producer.client().fetch_metadata(None, timeout);
        self.hear();
        match metadata {
            Ok(metadata) => Ok(Listing::of(&metadata)),
            Err(error) => {
                let failure = self.producer.context().lock().failure.clone();
                Err(failure.unwrap_or(error.to_string()))
            }
        }
    }

    /// Whether a broker answers at its advertised address.
    pub fn reach(&self, timeout: Duration) -> anyhow::Result<()> {
        match self.ask(|client| from_advertised(client, None, timeout)) {
            Ok(_) => Ok(()),
            Err(Some(cause)) => bail!(cause),
            Err(None) => bail!("no answer within {} s", timeout.as_secs()),
        }
    }

    /// The error is the cause, if the client has seen one.
    pub(super) fn ask<T>(
        &self,
        question: impl FnOnce(&rdkafka::client::Client<Ear>) -> KafkaResult<T>,
    ) -> Result<T, Option<String>> {
        let answer = question(self.producer.client());
        self.hear();
        // After an answer, an earlier failure explains nothing.
        let failure = self.producer.context().lock().failure.take();
        answer.map_err(|error| {
            if error == NO_BROKERS {
                return Some("a broker answers, but lists no brokers".into());
            }
            failure.map(|failure| with_origin(failure, &self.configured))
        })
    }

    /// What the client library finds odd in the configuration.
    pub fn warnings(&self) -> Vec<String> {
        self.hear();
        std::mem::take(&mut self.producer.context().lock().warnings)
    }

    pub fn topic(&self, name: &str, timeout: Duration) -> KafkaResult<Found> {
        self.topics(&[name], timeout)?.remove(0)
    }

    /// Returns what there is of each topic, in their order.
    pub fn topics(
        &self,
        names: &[&str],
        timeout: Duration,
    ) -> KafkaResult<Vec<KafkaResult<Found>>> {
        let found = |description: &Description| {
            let topic = description.metadata(|_| None)?;
            Ok(Found {
                state: topic.state,
                partitions: topic.partitions,
                health: topic.health,
                may_write: description.may_write,
            })
        };
        let described = rights_of_all(self.producer.client(), names, timeout)?;
        Ok(described.iter().map(found).collect())
    }

    /// Returns the settings of topics. One that may not be asked for is left out.
    pub fn settings(
        &self,
        topics: &[&str],
        timeout: Duration,
    ) -> KafkaResult<BTreeMap<String, Configs>> {
        topic_configs(self.producer.client(), topics, timeout)
    }

    /// Returns whether the login has the rights Write and Read on a topic, if the brokers say.
    pub fn may_write_and_read(&self, topic: &str, timeout: Duration) -> KafkaResult<Option<bool>> {
        let rights = rights(self.producer.client(), topic, timeout)?;
        Ok(rights
            .may_write
            .zip(rights.may_read)
            .map(|(write, read)| write && read))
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

    /// Lets the client tell what it has to tell.
    fn hear(&self) {
        self.producer.poll(Duration::from_millis(50));
    }
}
