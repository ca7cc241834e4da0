//! The one Kafka client with which a consumer's process asks about all its topics, so that they do not multiply connections and logins.
//!
//! It is created for the first question, and replaced for two reasons:
//!
//! - A question has failed. librdkafka asks the broker to which it sent last, even one that has fallen silent.
//! - The credential files have changed. A client reads them only once.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use rdkafka::consumer::Consumer as _;
use tracing::debug;

use super::{
    Bootstrap, Factory, Files, LastAddresses,
    reader::{LastFailure, Reader, configure_member},
    settings::make_questioner,
};
use crate::config::Kafka;

/// Failures replace no client that is younger.
const SHORTEST_LIFE: Duration = Duration::from_secs(10);

/// A replaced client is closed within this time after its last question.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);

/// Clones share the client, and can ask at the same time.
#[derive(Clone)]
pub struct TopicClient {
    renewal: Arc<Mutex<Renewal>>,
    last_addresses: LastAddresses,
}

impl TopicClient {
    /// Brokers see it as `walpost-NAME`.
    pub fn new(kafka: &Kafka, name: &str) -> Self {
        let renewal = Renewal {
            kafka: kafka.clone(),
            name: name.to_owned(),
            files: Files::of(kafka),
            have_files_changed: false,
            current: None,
        };
        TopicClient {
            renewal: Arc::new(Mutex::new(renewal)),
            last_addresses: LastAddresses::default(),
        }
    }

    /// Returns the addresses that it tries if it finds no broker. The other clients of the process share them.
    pub(crate) fn last_addresses(&self) -> LastAddresses {
        self.last_addresses.clone()
    }

    /// Blocks. If a client that has worked before fails, the next one asks again, so one silent broker is no failure.
    pub(crate) fn ask<T>(
        &self,
        question: impl Fn(&Reader) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let first = self.current()?;
        let had_worked = first.has_worked.load(Relaxed);
        let answer = first.ask(&question);
        if answer.is_ok() || !had_worked {
            return answer;
        }
        let second = self.current()?;
        if Arc::ptr_eq(&first, &second) {
            return answer;
        }
        drop(first);
        second.ask(&question)
    }

    fn current(&self) -> anyhow::Result<Arc<PolledClient>> {
        let mut renewal = self.renewal.lock().unwrap_or_else(PoisonError::into_inner);
        renewal.current(&self.last_addresses)
    }
}

struct Renewal {
    kafka: Kafka,
    name: String,
    files: Files,
    have_files_changed: bool,
    current: Option<Arc<PolledClient>>,
}

impl Renewal {
    fn current(&mut self, last_addresses: &LastAddresses) -> anyhow::Result<Arc<PolledClient>> {
        self.have_files_changed |= self.files.changed();
        match self.current.clone() {
            None => self.replace(last_addresses),
            // The files change one at a time, and may not fit together yet.
            Some(old) if self.have_files_changed || old.is_spent() => {
                self.replace(last_addresses).or_else(|error| {
                    debug!("the client for questions about topics is kept: {error:#}");
                    Ok(old)
                })
            }
            Some(client) => Ok(client),
        }
    }

    fn replace(&mut self, last_addresses: &LastAddresses) -> anyhow::Result<Arc<PolledClient>> {
        let mut factory = configure_member(&self.kafka, &self.name)?;
        make_questioner(&mut factory.settings);
        factory.last_addresses = last_addresses.clone();
        let client = PolledClient::start(factory).context("make a Kafka client")?;
        self.have_files_changed = false;
        Ok(self.current.insert(client).clone())
    }
}

struct PolledClient {
    client: Reader,
    factory: Factory,
    created_at: Instant,
    has_worked: AtomicBool,
    has_failed: AtomicBool,
}

impl PolledClient {
    fn start(factory: Factory) -> anyhow::Result<Arc<Self>> {
        let client = Arc::new(PolledClient {
            client: factory.create(LastFailure::default())?,
            factory,
            created_at: Instant::now(),
            has_worked: AtomicBool::new(false),
            has_failed: AtomicBool::new(false),
        });
        let polled = client.clone();
        // Log lines and errors would pile up in the client's queue. This thread also closes the client, which can block.
        thread::Builder::new()
            .name("kafka-topics".into())
            .spawn(move || {
                let mut bootstrap = Bootstrap::new(&polled.factory);
                while Arc::strong_count(&polled) > 1 {
                    bootstrap.tend(polled.client.client(), Instant::now());
                    polled.client.poll(POLL_TIMEOUT);
                }
            })?;
        Ok(client)
    }

    fn is_spent(&self) -> bool {
        self.has_failed.load(Relaxed) && self.created_at.elapsed() >= SHORTEST_LIFE
    }

    fn ask<T>(&self, question: impl Fn(&Reader) -> anyhow::Result<T>) -> anyhow::Result<T> {
        // With token authentication, a request without the first token would time out and name no cause.
        self.factory.wait_for_token()?;
        let answer = question(&self.client);
        if answer.is_ok() {
            self.has_worked.store(true, Relaxed);
            // After an answer, an earlier failure explains nothing.
            self.client.context().set(None);
        } else {
            self.has_failed.store(true, Relaxed);
        }
        answer
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rdkafka::mocking::MockCluster;

    use super::*;
    use crate::kafka::{Caller, from_advertised, settings::probe_producer};

    #[test]
    fn a_new_client_finds_the_brokers_that_the_probe_saw_if_the_configured_address_is_down() {
        let (cluster, timeout) = (MockCluster::new(2).unwrap(), Duration::from_secs(60));
        cluster.create_topic("t", 1, 1).unwrap();
        let addresses = cluster.bootstrap_servers();
        let (first, _) = addresses.split_once(',').unwrap();
        let kafka = Kafka {
            brokers: first.into(),
            ..Kafka::default()
        };
        let topics = TopicClient::new(&kafka, "test");
        let mut probe = Factory::without_token(probe_producer(first, &[], "test"));
        probe.last_addresses = topics.last_addresses();
        Caller::default().call(|| Ok(probe), timeout).unwrap();

        cluster.broker_down(1).unwrap();
        let origin = topics.ask(|it| {
            let metadata = from_advertised(it.client(), Some("t"), timeout)?;
            Ok(metadata.orig_broker_id())
        });
        assert_eq!(origin.unwrap(), 2);
    }

    #[test]
    fn new_credentials_replace_the_client_and_a_quick_failure_or_a_missing_file_does_not() {
        let file = std::env::temp_dir().join(format!("walpost-topics-{}", std::process::id()));
        fs::write(&file, "old").unwrap();
        let kafka = Kafka {
            brokers: String::new(),
            property_files: [("sasl.password".to_owned(), file.clone())].into(),
            ..Kafka::default()
        };
        let topics = TopicClient::new(&kafka, "test");
        let first = topics.current().unwrap();
        assert!(topics.ask::<()>(|_| anyhow::bail!("refused")).is_err());
        assert!(Arc::ptr_eq(&first, &topics.current().unwrap()));

        fs::write(&file, "renewed").unwrap();
        let second = topics.current().unwrap();
        assert_eq!(
            second.factory.settings.get("sasl.password"),
            Some("renewed")
        );

        fs::remove_file(&file).unwrap();
        assert!(Arc::ptr_eq(&second, &topics.current().unwrap()));
    }
}
