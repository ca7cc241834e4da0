//! The calls of librdkafka's transactions. They block, so they run off the loop.

use std::{
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, anyhow, bail, ensure};
use rdkafka::{
    bindings::rd_kafka_flush,
    error::KafkaError,
    producer::{BaseProducer, BaseRecord, Producer as _},
    types::RDKafkaErrorCode as Native,
};
use tokio::{
    task::{JoinSet, spawn_blocking},
    time::sleep,
};
use tokio_util::sync::CancellationToken;

use super::{
    clients::{Recipe, discard},
    context::{Context, RECEIPT},
    producer::Producer,
};
use crate::{
    core::sink::kafka::{
        Event, Outcome, Source,
        pool::Pool,
        transaction::{News, Step, TIMEOUT},
    },
    kafka::{Client, Tools, code_name},
};

/// How long the coordinator may take to end the last transaction, and how often a stop is looked for.
pub const FENCE_WITHIN: Duration = Duration::from_secs(30);
const FENCE_STEP: Duration = Duration::from_millis(250);

pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// The brokers write a commit's markers after their answer. A transaction that begins meanwhile is
/// refused, and librdkafka asks again only after 20 ms.
const MARKERS_TAKE: Duration = Duration::from_millis(4);

/// The fix for a cluster in which no coordinator answers.
pub const NO_COORDINATOR: &str = "start the brokers that are down. With fewer than three brokers, lower their \
    transaction.state.log.replication.factor and transaction.state.log.min.isr";

/// All that the transactional producers of one stream are made from.
pub struct Setup {
    pub recipe: Recipe,
    pub transactional_id: String,
    /// Of the receipts.
    pub topic: String,
    /// Is cancelled when the stream ends: a late producer would fence that of the next one.
    pub ended: CancellationToken,
}

impl Setup {
    pub fn tools(&self, brokers: usize) -> Tools {
        Tools::new(&self.recipe.config().kafka, brokers)
    }

    /// Fences all earlier producers, waits until their transaction has ended, and begins one. The
    /// brokers learn of that only with its first record. Blocks.
    pub fn fence(&self, producer: &Producer) -> anyhow::Result<()> {
        let (client, began, id) = (producer.client(), Instant::now(), &self.transactional_id);
        let error = loop {
            ensure!(!self.ended.is_cancelled(), "interrupted");
            match client.init_transactions(FENCE_STEP) {
                Ok(()) => return Ok(client.begin_transaction()?),
                Err(KafkaError::Transaction(error))
                    if error.is_retriable() && began.elapsed() < FENCE_WITHIN => {}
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
                 [kafka.properties] to at most their transaction.max.timeout.ms, and restart"
            ),
            _ => bail!("cannot use transactional id {id}: {error}"),
        }
    }

    fn replace_producer(&self, batch_size: Option<u32>) -> anyhow::Result<Pool<Producer>> {
        let producer = self
            .recipe
            .transactional(&self.transactional_id, batch_size)?;
        // A client that is not connected looks for its coordinator only twice a second.
        let asked = producer.inquiry().ask(&self.topic, ANSWER_TIMEOUT);
        asked.context("no broker answers")?;
        self.fence(&producer)?;
        Ok(Pool::new(vec![producer]))
    }
}

/// Runs the sink's commands for the transactions of one stream. Dropping it drops their results.
pub struct Transactions {
    setup: Arc<Setup>,
    tasks: JoinSet<Event<Pool<Producer>>>,
}

impl Transactions {
    pub fn new(setup: Arc<Setup>) -> Self {
        let tasks = JoinSet::new();
        Transactions { setup, tasks }
    }

    pub fn replace_producer(&mut self, after: Duration, batch_size: Option<u32>) {
        let setup = self.setup.clone();
        self.tasks.spawn(async move {
            sleep(after).await;
            let made = spawn_blocking(move || setup.replace_producer(batch_size)).await;
            let made = made.unwrap_or_else(|error| Err(error.into()));
            Event::Producer(Source::Main, Box::new(made))
        });
    }

    pub fn execute(&mut self, main: Option<&Pool<Producer>>, step: Step) {
        let event = |news| Event::Transaction(Box::new(news));
        match step {
            Step::Commit(receipt) => {
                let main = main.expect("a producer that has failed commits nothing");
                let (client, setup) = (main.members()[0].client().clone(), self.setup.clone());
                self.tasks.spawn_blocking(move || {
                    let committed = commit(&client, &setup.topic, &receipt);
                    event(News::Committed(
                        committed.map_err(|error| format!("{error:#}")),
                    ))
                })
            }
            Step::Rest(time) => self.tasks.spawn(async move {
                sleep(time).await;
                event(News::Rested)
            }),
        };
    }

    /// Waits for the next result, or for ever if there are no transactions. Cancel-safe.
    pub async fn next_event(this: &mut Option<Self>) -> Event<Pool<Producer>> {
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
            if let Ok(Event::Producer(_, made)) = done {
                made.into_iter().for_each(discard);
            }
        }
    }
}

/// Sends the receipt, commits, and begins the next transaction. Returns how long the commit took.
fn commit(
    client: &Client<BaseProducer<Context>>,
    topic: &str,
    receipt: &[u8],
) -> anyhow::Result<Duration> {
    let began = Instant::now();
    let left = || TIMEOUT.saturating_sub(began.elapsed());
    // rdkafka's own `flush` would poll beside the poller, in steps of 100 ms.
    // SAFETY: the client is alive.
    let flush =
        || unsafe { rd_kafka_flush(client.client().native_ptr(), left().as_millis() as i32) };
    let refused = |why: String| {
        let why = client
            .client()
            .fatal_error()
            .map_or(why, |(_, reason)| reason);
        anyhow!("topic {topic} did not take the receipt: {why}")
    };
    // Reported records leave the queue a moment later, and may have filled it.
    flush();
    // Without a key, so that a compacted topic refuses it.
    let record = BaseRecord::<(), _, _>::with_opaque_to(topic, RECEIPT);
    let sent = client.send(record.partition(0).payload(receipt));
    sent.map_err(|(error, _)| refused(error.to_string()))?;
    flush();
    match client.context().take_receipt() {
        Some(Outcome::Delivered) => {}
        Some(Outcome::Failed(code)) => return Err(refused(code_name(code))),
        None => return Err(refused(format!("no answer in {} s", TIMEOUT.as_secs()))),
    }
    let requested = Instant::now();
    client.commit_transaction(left())?;
    let took = requested.elapsed();
    client.begin_transaction()?;
    thread::sleep(MARKERS_TAKE);
    Ok(took)
}
