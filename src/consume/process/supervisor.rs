//! Runs one consumer: verifies its tables, function and positions, then runs the driver, and runs
//! it again with a new Kafka client whenever the credential files change.

use std::{ops::ControlFlow, sync::Arc, time::Duration};

use jiff::Timestamp;
use rdkafka::consumer::{BaseConsumer, DefaultConsumerContext};
use tokio::{
    sync::{
        mpsc::{Sender, channel},
        watch,
    },
    task::{JoinSet, block_in_place},
    time::{sleep, timeout},
};
use tracing::{Instrument as _, info, warn};

use super::maintenance::Cleanup;
use crate::{
    base::{backoff::Backoff, error::Failure},
    config::Config,
    consume::{
        check::{prerequisites::check, privileges},
        consumer::Consumer,
        core::start::StartAttempts,
        source::{
            kafka::{
                client_settings,
                driver::{Driver, Ended},
                startup::prepare_positions,
                topics,
            },
            rabbitmq,
        },
        status::{Component, ConsumerStatus},
        store::{classify, cleanup::count_held, connect},
        worker::guard::{self, persist},
    },
    core::dead_letter::circuit_breaker::CircuitBreaker,
    dead_letters::operator_session::OperatorSession,
    kafka::{Factory, Files, log_line::with_login_hint},
    os::{
        retry::{Attempted, Retried, keep_trying},
        shutdown::Shutdown,
    },
    postgres::client::conninfo::ConnInfo,
};

/// librdkafka's default of `session.timeout.ms`.
const SESSION_TIMEOUT: Duration = Duration::from_secs(45);

/// How often the credential files are checked for changes.
const FILE_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// A consumer whose configuration is valid, and that has not connected to any server yet.
pub struct Supervisor {
    config: Arc<Config>,
    info: ConnInfo,
    consumer: Arc<Consumer>,
    status: Arc<ConsumerStatus>,
    accept_gap: bool,
    attempts: StartAttempts,
    /// Closes when each consumer of the process has made one attempt at its checks.
    unchecked: watch::Sender<()>,
    /// Keeps `unchecked` open.
    first_check: Option<watch::Receiver<()>>,
}

/// What the HTTP server needs to report on a consumer and to manage its dead letters.
#[derive(Clone)]
pub struct ConsumerHandle {
    pub consumer: Arc<Consumer>,
    pub status: Arc<ConsumerStatus>,
    pub operator: Arc<OperatorSession>,
}

impl Supervisor {
    pub fn new(
        config: Arc<Config>,
        info: ConnInfo,
        mut consumer: Consumer,
        accept_gap: bool,
        unchecked: &watch::Sender<()>,
    ) -> Self {
        // The consumers of several topics are clones of one.
        consumer.calls = Default::default();
        let status = Arc::<ConsumerStatus>::default();
        status.lock().is_queue = consumer.queue.is_some();
        Supervisor {
            config,
            info,
            consumer: Arc::new(consumer),
            status,
            accept_gap,
            attempts: StartAttempts {
                since: Timestamp::now().as_millisecond(),
                has_failed: false,
            },
            unchecked: unchecked.clone(),
            first_check: Some(unchecked.subscribe()),
        }
    }

    pub fn name(&self) -> &str {
        &self.consumer.name
    }

    pub fn handle(&self) -> ConsumerHandle {
        let operator = OperatorSession::of_consumer(self.info.clone(), self.consumer.name.clone());
        ConsumerHandle {
            consumer: self.consumer.clone(),
            status: self.status.clone(),
            operator: Arc::new(operator),
        }
    }

    /// Applies events until a signal or a fatal error.
    pub async fn run(mut self, shutdown: &Shutdown) -> anyhow::Result<()> {
        let brokers = match &self.consumer.queue {
            Some(queue) => queue.broker.address(),
            None => self.config.kafka.brokers.as_str(),
        };
        info!(
            version = env!("CARGO_PKG_VERSION"),
            consumer = self.consumer.name,
            topic = self.consumer.topic,
            brokers,
            "walpost consume starts"
        );
        let pauses = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));
        let verify = keep_trying(&mut self, pauses, &shutdown.requested);
        // No event is in progress yet, so a signal may cancel an attempt.
        let is_verified = shutdown
            .until_requested(verify)
            .await
            .unwrap_or(Ok(false))?;
        if !is_verified {
            return Ok(());
        }
        self.consume(shutdown).await
    }

    async fn consume(&self, shutdown: &Shutdown) -> anyhow::Result<()> {
        let (config, consumer) = (&*self.config, &self.consumer);
        // Dropping the set aborts its tasks.
        let mut background = JoinSet::new();
        let cleanup = Cleanup {
            info: self.info.clone(),
            consumer: consumer.clone(),
            status: self.status.clone(),
            keep_letters: config.dead_letters.keep_resolved,
        };
        background.spawn(cleanup.work().in_current_span());
        let guard = config.dead_letters.guard;
        let mut guard = CircuitBreaker::new(guard.count, guard.within);
        if let Some(queue) = &consumer.queue {
            // A consumer that stops the process would cost this one's messages a delivery at each start.
            if shutdown
                .until_requested(self.unchecked.closed())
                .await
                .is_none()
            {
                return Ok(());
            }
            let driver = rabbitmq::driver::Driver {
                consumer,
                queue,
                info: &self.info,
                status: &self.status,
                max_held: config.dead_letters.max_held_rows,
                stop_within: config.delivery.shutdown_grace,
            };
            return match driver.run(&mut guard, shutdown).await {
                Ok(()) => Ok(()),
                Err(stop) => Err(persist(stop, &self.info, consumer).await.into()),
            };
        }
        let files = Files::of(&config.kafka);
        let mut kafka = client_settings(config, consumer)?;
        let (renew, mut renewed) = channel(1);
        background.spawn(watch_files(config.clone(), consumer.clone(), files, renew));
        loop {
            let session = kafka.settings.get("session.timeout.ms");
            let session = session.and_then(|ms| ms.parse().ok());
            let session = session.map_or(SESSION_TIMEOUT, Duration::from_millis);
            let driver = Driver {
                consumer: consumer.clone(),
                info: self.info.clone(),
                kafka,
                status: self.status.clone(),
                guard: &mut guard,
                max_held: config.dead_letters.max_held_rows,
                not_ready_after: config.http.not_ready_after,
                revoke_within: session / 3,
                stop_within: config.delivery.shutdown_grace,
            };
            match driver.run(shutdown, &mut renewed).await {
                Ok(Ended::Outdated(settings)) => kafka = *settings,
                Ok(Ended::Signal) => return Ok(()),
                Err(stop) => return Err(persist(stop, &self.info, consumer).await.into()),
            }
        }
    }
}

/// The checks before the group is joined.
impl Retried for Supervisor {
    async fn attempt(&mut self, _: &mut Backoff) -> Attempted {
        let (info, consumer) = (&self.info, &*self.consumer);
        let verify = async {
            let client = connect(info, consumer).await?;
            // No stop: events may flow until the first statement that needs the privilege.
            if !self.attempts.has_failed
                && let Some(missing) =
                    privileges::find_missing(&client, &info.user, consumer).await?
                && missing.is_required
            {
                warn!("the role lacks privileges on some objects: {}", missing.fix);
            }
            check(&client, info, consumer).await?;
            if let Some(source) = &consumer.queue {
                let held = count_held(&client, consumer, false).await?;
                guard::limit_held(held, self.config.dead_letters.max_held_rows)?;
                return rabbitmq::agree(&client, consumer, source, self.accept_gap).await;
            }
            let kafka = client_settings(&self.config, consumer)?;
            prepare_positions(&client, &kafka, consumer, self.accept_gap, self.attempts).await
        };
        let verified = timeout(topics::PATIENCE, verify).await;
        let verified = verified.unwrap_or_else(|elapsed| Err(elapsed.into()));
        verified.map_err(|error| match classify(error) {
            Failure::Passing(error) => {
                let text = with_login_hint(format!("{error:#}"), &self.config.kafka);
                Failure::Passing(anyhow::Error::msg(text))
            }
            stop => stop,
        })?;
        self.first_check = None;
        self.status.works(Component::Start);
        Ok(ControlFlow::Break(()))
    }

    fn failed(&mut self, error: &str) -> bool {
        // An outage of one consumer must not hold up the others.
        self.first_check = None;
        self.attempts.has_failed = true;
        self.status.fails(Component::Start, error.into())
    }
}

/// Sends the settings for a new Kafka client after the credential files have changed. The files
/// change one at a time, so the working client is replaced only once a new one can be created.
async fn watch_files(
    config: Config,
    consumer: Arc<Consumer>,
    mut files: Files,
    renew: Sender<Factory>,
) {
    let mut has_changed = false;
    loop {
        sleep(FILE_POLL_INTERVAL).await;
        let usable = block_in_place(|| {
            has_changed |= files.changed();
            let settings = has_changed.then(|| client_settings(&config, &consumer).ok())??;
            let client = settings.create::<BaseConsumer, _>(DefaultConsumerContext);
            client.ok().map(|_| settings)
        });
        if let Some(settings) = usable {
            has_changed = false;
            if renew.send(settings).await.is_err() {
                return;
            }
        }
    }
}
