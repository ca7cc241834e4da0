//! The calls of librdkafka's transactions. They block, so they run off the loop.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail, ensure};
use rdkafka::{error::KafkaError, producer::Producer as _, types::RDKafkaErrorCode as Native};
use tokio::{
    task::{JoinSet, spawn_blocking},
    time::sleep,
};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::{
    clients::{Recipe, discard},
    commit::{Commit, CommitProgress},
    open_transactions::Watched,
    producer::Producer,
    receipt_writer::ReceiptWriter,
};
use crate::{
    base::growing_timeout::GrowingTimeout,
    core::sink::kafka::{
        KafkaEvent, ProducerRole,
        pool::Pool,
        transaction::{TransactionEvent, TransactionStep, leaders::PartitionLeaders},
    },
    kafka::{Scan, Tools, settings::LONGEST_REQUEST},
};

/// How long the coordinator may take to end the last transaction, and how often a stop is looked for.
pub const FENCE_WITHIN: Duration = Duration::from_secs(30);
const FENCE_STEP: Duration = Duration::from_millis(250);

/// How long a request of a start waits at first. It includes the time to connect.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a question about offsets waits at first. It is short, so that metadata soon shows a new leader.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(2);

/// The fix for a cluster in which no coordinator answers.
pub const NO_COORDINATOR: &str = "start the brokers that are down. With fewer than three brokers, lower their \
    transaction.state.log.replication.factor and transaction.state.log.min.isr";

/// What all streams of a process share.
pub struct AcrossStreams {
    leaders: Mutex<PartitionLeaders>,
    start_timeout: GrowingTimeout,
    pub question_timeout: GrowingTimeout,
}

impl Default for AcrossStreams {
    fn default() -> Self {
        AcrossStreams {
            leaders: Mutex::default(),
            start_timeout: GrowingTimeout::new(ANSWER_TIMEOUT, LONGEST_REQUEST),
            question_timeout: GrowingTimeout::new(QUESTION_TIMEOUT, LONGEST_REQUEST),
        }
    }
}

/// All that the transactional producers of one stream are made from.
pub struct Setup {
    pub recipe: Recipe,
    pub transactional_id: String,
    /// Of the receipts.
    pub topic: String,
    /// Is cancelled when the stream ends: a late producer would fence that of the next one.
    pub ended: CancellationToken,
    /// `transaction.timeout.ms`.
    pub timeout: Duration,
    pub shared: Arc<AcrossStreams>,
    pub watched: Arc<Watched>,
}

impl Setup {
    pub fn tools(&self, brokers: usize) -> Tools {
        Tools::new(&self.recipe.config().kafka, brokers)
    }

    pub fn leaders(&self) -> MutexGuard<'_, PartitionLeaders> {
        self.shared
            .leaders
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns how long each request of a start or of a new producer may take.
    pub fn answer_timeout(&self) -> Duration {
        self.shared.start_timeout.get()
    }

    /// Runs a start, or makes a new producer. After a slow failure, each request of the next attempt has more time.
    pub fn attempt<T>(&self, work: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
        let began = Instant::now();
        let result = work();
        self.shared
            .start_timeout
            .record(began.elapsed(), result.is_ok());
        result
    }

    /// Returns a client for reading topics and for metadata of the whole cluster, which no producer should keep.
    pub fn scan(&self) -> anyhow::Result<Scan> {
        let client_id = self.recipe.client_id();
        let ended = self.ended.clone();
        Scan::open(
            self.recipe.config(),
            &client_id,
            self.answer_timeout(),
            ended,
        )
    }

    /// Fences all earlier producers, waits until their transaction has ended, and begins one. The
    /// brokers learn of that only with its first record. Blocks.
    pub fn fence(&self, producer: &Producer, scan: &mut Scan) -> anyhow::Result<()> {
        self.init_transactions(producer)?;
        // Nothing tells which partitions an aborted transaction had, and any without a leader has missed the abort.
        match scan.leaderless() {
            Ok(leaderless) => self.leaders().on_fence(leaderless),
            Err(error) if self.ended.is_cancelled() => return Err(error),
            // The metadata of a large cluster may never arrive in time on a slow link, and it prevents no loss.
            Err(error) => warn!(
                "cannot list the partitions without a leader, whose aborted events could be repeated unannounced: {error:#}"
            ),
        }
        Ok(())
    }

    fn init_transactions(&self, producer: &Producer) -> anyhow::Result<()> {
        let (client, began, id) = (producer.client(), Instant::now(), &self.transactional_id);
        let limit = FENCE_WITHIN.mul_f64(self.answer_timeout().div_duration_f64(ANSWER_TIMEOUT));
        let error = loop {
            ensure!(!self.ended.is_cancelled(), "interrupted");
            match client.init_transactions(FENCE_STEP) {
                Ok(()) => return Ok(client.begin_transaction()?),
                Err(KafkaError::Transaction(error))
                    if error.is_retriable() && began.elapsed() < limit => {}
                Err(error) => break error,
            }
        };
        let fatal = producer.fatal_error().map(|(code, _)| code);
        match fatal.or(error.rdkafka_error_code()) {
            Some(Native::TransactionalIdAuthorizationFailed) => bail!(
                "this login may not use transactional id {id}: allow it with `{}`",
                self.tools(0).allow_transactions(id)
            ),
            Some(Native::OperationTimedOut | Native::CoordinatorNotAvailable) => bail!(
                "no coordinator answers for transactional id {id} ({error}): {NO_COORDINATOR}"
            ),
            Some(Native::InvalidTransactionTimeout) => bail!(
                "the brokers refuse the timeout of a transaction: set \"transaction.timeout.ms\" in \
                 [kafka.properties] to at most their transaction.max.timeout.ms, and restart each process of walpost"
            ),
            _ => bail!("cannot use transactional id {id}: {error}"),
        }
    }

    fn replace_producer(&self, batch_size: Option<u32>) -> anyhow::Result<Pool<Producer>> {
        let producer = self
            .recipe
            .transactional(&self.transactional_id, batch_size)?;
        // A client that is not connected looks for its coordinator only twice a second.
        let asked = producer.inquiry().ask(&self.topic, self.answer_timeout());
        asked.context("no broker answers")?;
        let mut scan = self.scan()?;
        self.fence(&producer, &mut scan)?;
        Ok(Pool::new(vec![producer]))
    }
}

/// Runs the sink's commands for the transactions of one stream. Dropping it drops their results.
pub struct Transactions {
    setup: Arc<Setup>,
    tasks: JoinSet<KafkaEvent<Pool<Producer>>>,
    progress: Arc<CommitProgress>,
}

impl Transactions {
    pub fn new(setup: Arc<Setup>) -> Self {
        Transactions {
            setup,
            tasks: JoinSet::new(),
            progress: Arc::default(),
        }
    }

    /// Says what a slow commit waits for.
    pub fn delay(&self) -> Option<KafkaEvent<Pool<Producer>>> {
        let reason = self.progress.delay(&self.setup.topic)?;
        Some(KafkaEvent::Transaction(Box::new(
            TransactionEvent::Delayed(reason),
        )))
    }

    pub fn replace_producer(&mut self, after: Duration, batch_size: Option<u32>) {
        let setup = self.setup.clone();
        self.tasks.spawn(async move {
            sleep(after).await;
            let replace = move || setup.attempt(|| setup.replace_producer(batch_size));
            let made = spawn_blocking(replace).await;
            let made = made.unwrap_or_else(|error| Err(error.into()));
            KafkaEvent::Producer(ProducerRole::Main, Box::new(made))
        });
    }

    pub fn execute(&mut self, main: Option<&Pool<Producer>>, step: TransactionStep) {
        let event = |news| KafkaEvent::Transaction(Box::new(news));
        match step {
            TransactionStep::Begin(empty_receipt) => {
                let main = main.expect("a producer that has failed begins nothing");
                let writer = ReceiptWriter {
                    producer: main.members()[0].client(),
                    topic: &self.setup.topic,
                };
                writer.add_partition(&empty_receipt);
            }
            TransactionStep::Commit(request) => {
                let main = main.expect("a producer that has failed commits nothing");
                let commit = Commit {
                    client: main.members()[0].client().clone(),
                    setup: self.setup.clone(),
                    progress: self.progress.clone(),
                };
                self.tasks.spawn_blocking(move || {
                    event(TransactionEvent::Committed(commit.run(request)))
                });
            }
            TransactionStep::Rest(time) => {
                self.tasks.spawn(async move {
                    sleep(time).await;
                    event(TransactionEvent::Rested)
                });
            }
        }
    }

    /// Waits for the next result, or for ever if there are no transactions. Cancel-safe.
    pub async fn next_event(this: &mut Option<Self>) -> KafkaEvent<Pool<Producer>> {
        if let Some(this) = this
            && let Some(done) = this.tasks.join_next().await
        {
            return done.expect("a task does not panic");
        }
        std::future::pending().await
    }
}

impl Drop for Transactions {
    fn drop(&mut self) {
        self.setup.ended.cancel();
        while let Some(done) = self.tasks.try_join_next() {
            if let Ok(KafkaEvent::Producer(_, made)) = done {
                made.into_iter().for_each(discard);
            }
        }
    }
}
