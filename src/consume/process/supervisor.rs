//! Runs one consumer from start to end. It verifies the database and the source, with retries while
//! one of them is down. Then it runs the source's driver and the clean-up, until a signal or a fatal error.

use std::{ops::ControlFlow, sync::Arc, time::Duration};

use jiff::Timestamp;
use tokio::{sync::watch, task::JoinSet, time::timeout};
use tracing::{Instrument as _, info, warn};

use super::maintenance;
use crate::{
    base::{
        backoff::Backoff,
        error::{Failure, Stop},
    },
    consume::{
        check::{prerequisites, privileges},
        core::start::StartAttempts,
        source,
        status::Component,
        store::{classify, halt::GuardTripped, table, within},
        worker::runtime::ConsumerRuntime,
    },
    kafka::log_line::with_login_hint,
    os::{
        retry::{Attempted, Retried, keep_trying},
        shutdown::Shutdown,
    },
};

/// How long a process that `dead_letters.guard` has stopped tries to store that.
const STORE_HALT_WITHIN: Duration = Duration::from_secs(15);

pub struct ConsumerSupervisor {
    runtime: Arc<ConsumerRuntime>,
    /// `--accept-gap`: go on although the broker has lost events that were not applied.
    accept_gap: bool,
    /// When the first attempt at the checks began, and whether one has failed. With `from = "latest"`, a
    /// first start that an outage delays reads from that time on, so it skips no event of the outage.
    attempts: StartAttempts,
    /// A barrier for all consumers of the process. `closed` returns when each has dropped its `first_check`,
    /// after its first attempt at the checks.
    unchecked: watch::Sender<()>,
    first_check: Option<watch::Receiver<()>>,
}

impl ConsumerSupervisor {
    pub fn new(runtime: ConsumerRuntime, accept_gap: bool, unchecked: &watch::Sender<()>) -> Self {
        ConsumerSupervisor {
            runtime: Arc::new(runtime),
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
        &self.runtime.consumer.name
    }

    pub async fn run(mut self, shutdown: &Shutdown) -> anyhow::Result<()> {
        let runtime = self.runtime.clone();
        let consumer = &runtime.consumer;
        let brokers = match &consumer.queue {
            Some(queue) => queue.broker.address(),
            None => runtime.config().kafka.brokers.as_str(),
        };
        info!(
            version = env!("CARGO_PKG_VERSION"),
            consumer = consumer.name,
            topic = consumer.topic,
            brokers,
            "walpost consume starts"
        );
        let backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));
        let verify = keep_trying(&mut self, backoff, &shutdown.requested);
        // No event is in progress yet, so a signal may cancel an attempt.
        let verified = shutdown.until_requested(verify).await.transpose()?;
        // A signal gives `None` or `Some(false)`. `Some(true)` means that the checks have passed.
        if verified != Some(true) {
            return Ok(());
        }
        // Dropping the set aborts its task.
        let mut background = JoinSet::new();
        background.spawn(maintenance::run(runtime.clone()).in_current_span());
        // A queue's consumer waits for the other consumers' checks. If one of those stopped the process,
        // the messages would return to the queue, and RabbitMQ drops a message that is returned too often.
        let all_checked = shutdown.until_requested(self.unchecked.closed());
        if consumer.queue.is_some() && all_checked.await.is_none() {
            return Ok(());
        }
        let Err(error) = source::run(&runtime, shutdown).await else {
            return Ok(());
        };
        Err(self.store_halt(&error).await.map_or(error, Into::into))
    }

    /// Checks the database, and compares the stored positions with the broker. A first start creates them.
    async fn verify(&self) -> anyhow::Result<()> {
        let database = &self.runtime.process.database;
        let consumer = &self.runtime.consumer;
        let client = self.runtime.maintenance_client().await?;
        // This is only a warning, as events may flow until a statement needs the privilege. Retries do not repeat it.
        if !self.attempts.has_failed
            && let Some(missing) =
                privileges::find_missing(&client, &database.user, consumer).await?
            && missing.is_required
        {
            warn!("the role lacks privileges on some objects: {}", missing.fix);
        }
        prerequisites::check(&client, database, consumer).await?;
        prerequisites::require_columns(consumer)?;
        source::prepare(&self.runtime, &client, self.accept_gap, self.attempts).await?;
        table::record_handler(&client, consumer).await
    }

    /// If `dead_letters.guard` has stopped the consumer, stores that so that a restart stops too, and
    /// returns the error with advice. `None`: nothing was stored, because the error is another one, the
    /// database failed, or an operator has already acted on all dead letters.
    async fn store_halt(&self, error: &anyhow::Error) -> Option<Stop> {
        let tripped: &GuardTripped = error.downcast_ref::<Stop>()?.cause.downcast_ref()?;
        let store = async {
            // A clean-up may delay the shared connection, so it serves only if the server refuses another.
            let client = match self.runtime.connect().await {
                Ok(client) => Arc::new(client),
                Err(_) => self.runtime.maintenance_client().await?,
            };
            tripped.store(&client, self.name()).await
        };
        let stored = within(STORE_HALT_WITHIN, store).await;
        if let Err(error) = &stored {
            warn!("cannot store the stop, so the next start goes on: {error:#}");
        }
        stored.ok()?
    }
}

/// One attempt at the checks. `keep_trying` repeats it after each transient error, until it returns
/// `Break`. `classify` treats every error but a [`Stop`] as transient.
impl Retried for ConsumerSupervisor {
    async fn attempt(&mut self, _: &mut Backoff) -> Attempted {
        let verified = timeout(source::VERIFY_TIMEOUT, self.verify()).await;
        let verified = verified.unwrap_or_else(|elapsed| Err(elapsed.into()));
        if let Err(error) = &verified {
            self.runtime.section.maintenance.close_if_unusable(error);
        }
        verified.map_err(|error| match classify(error) {
            Failure::Transient(error) => {
                // If Kafka has refused the login, this adds the probable cause.
                let text = with_login_hint(format!("{error:#}"), &self.runtime.config().kafka);
                Failure::Transient(anyhow::Error::msg(text))
            }
            stop => stop,
        })?;
        self.first_check = None;
        self.runtime.status.clear_failure(Component::Start);
        Ok(ControlFlow::Break(()))
    }

    /// Records a transient error for `/ready`. Returns whether it is new, in which case `keep_trying`
    /// warns.
    fn failed(&mut self, error: &str) -> bool {
        // An outage of one consumer must not hold up the others.
        self.first_check = None;
        self.attempts.has_failed = true;
        self.runtime
            .status
            .record_failure(Component::Start, error.into())
    }
}
