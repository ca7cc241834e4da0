//! A connection to PostgreSQL on which every statement has a deadline.
//!
//! The server gets statements in the order in which they are deferred or first polled. None waits
//! for the answer to an earlier one, or for being prepared.

use std::{
    collections::HashMap,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use futures_util::{FutureExt as _, future::join};
use tokio::{
    task::AbortHandle,
    time::{sleep, timeout},
};
use tokio_postgres::{Client, Row, Statement};
use tokio_util::sync::CancellationToken;

use super::statement::Deferred;
pub use super::statement::Typed;
use crate::{
    base::error::Failure,
    consume::{
        consumer::{Consumer, Handler},
        source::kafka::topics,
    },
    postgres::client::{conninfo::ConnInfo, error::without_data},
};

/// A paused process must not keep its partitions.
const SETTINGS: &str = "-c idle_in_transaction_session_timeout=10s";

/// Handler `http` prepares its statements, because planning would be most of an event's cost. A plan
/// for an empty table must use an index too. A function would inherit these settings, and its batches
/// need no prepared statements.
const PREPARED_SETTINGS: &str =
    "-c plan_cache_mode=force_generic_plan -c enable_seqscan=off -c jit=off";

/// The best index changes as a table grows, but the server plans again only after an `ANALYZE`.
const KEEP_PLANS: Duration = Duration::from_secs(2);

/// Beyond `statement_timeout`: a server that says nothing for longer is not there any more, whatever becomes of the connection.
const SILENCE: Duration = Duration::from_secs(5);

/// How long after a stop PostgreSQL may take for an answer that no event depends on.
const AFTER_STOP: Duration = Duration::from_millis(500);

/// Gives such a wait up shortly after `stop`. A silent connection takes longer to detect than a stop may last.
pub async fn unless_stopped<T>(
    stop: &CancellationToken,
    wait: impl Future<Output = T>,
) -> Option<T> {
    let stopped = async {
        stop.cancelled().await;
        sleep(AFTER_STOP).await;
    };
    tokio::select! {
        biased;
        answer = wait => Some(answer),
        () = stopped => None,
    }
}

/// Why a transaction is over.
#[derive(Debug)]
pub struct StoreError(pub anyhow::Error);

impl From<tokio_postgres::Error> for StoreError {
    fn from(error: tokio_postgres::Error) -> Self {
        match error.as_db_error() {
            Some(db) => StoreError(anyhow::Error::msg(without_data(db))),
            None => StoreError(error.into()),
        }
    }
}

pub struct PipelinedClient {
    client: Client,
    /// Of one statement.
    timeout: Duration,
    /// Owns the socket. It is aborted with the connection, so that the server ends a statement whose caller is gone.
    task: AbortHandle,
    /// A statement got no answer.
    hangs: AtomicBool,
    prepares: bool,
    state: Mutex<LinkState>,
}

struct LinkState {
    prepared: HashMap<&'static str, Statement>,
    planned_at: Instant,
    deferred: Vec<Deferred>,
    /// Whether the last fence returned a row. `None`: it has no answer yet.
    is_fence_passed: Option<bool>,
}

impl PipelinedClient {
    pub async fn open(info: &ConnInfo, consumer: &Consumer) -> Result<Self, Failure> {
        let prepares = matches!(consumer.handler, Handler::Http { .. });
        let planner = if prepares { PREPARED_SETTINGS } else { "" };
        let settings = format!(
            "{SETTINGS} {planner} -c statement_timeout={}",
            consumer.timeout.as_millis().max(1)
        );
        let (client, task) = topics::connect_with(info, consumer, &settings).await?;
        // A function whose caller is gone needn't run to its end. Not every platform can tell.
        let check = "SET client_connection_check_interval = '5s'";
        if timeout(SILENCE, client.batch_execute(check)).await.is_err() {
            task.abort();
            let error = anyhow::anyhow!("PostgreSQL does not answer on a new connection");
            return Err(Failure::Passing(error));
        }
        Ok(PipelinedClient {
            client,
            timeout: consumer.timeout,
            task,
            hangs: AtomicBool::new(false),
            prepares,
            state: Mutex::new(LinkState {
                prepared: HashMap::new(),
                planned_at: Instant::now(),
                deferred: Vec::new(),
                is_fence_passed: None,
            }),
        })
    }

    pub fn is_alive(&self) -> bool {
        !self.client.is_closed() && !self.hangs.load(Ordering::Relaxed)
    }

    pub fn abort(&self) {
        self.hangs.store(true, Ordering::Relaxed);
        self.task.abort();
    }

    /// For statements whose errors the caller reads itself. Wait for them with [`PipelinedClient::answer`].
    pub fn client(&self) -> &Client {
        let deferred = self.state().deferred.len();
        assert_eq!(deferred, 0, "a statement would overtake deferred ones");
        &self.client
    }

    /// Waits for the answer to statements that were sent together. `slow`: how many of them may take up to `consumer.timeout`.
    pub async fn answer<T>(
        &self,
        slow: u32,
        asked: impl Future<Output = T>,
    ) -> Result<T, StoreError> {
        let limit = self.timeout * slow + SILENCE;
        timeout(limit, asked).await.map_err(|_| {
            self.hangs.store(true, Ordering::Relaxed);
            let seconds = limit.as_secs();
            StoreError(anyhow::anyhow!(
                "PostgreSQL has not answered for {seconds} s"
            ))
        })
    }

    fn state(&self) -> MutexGuard<'_, LinkState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps a statement of a transaction until the next query, which also reports its error.
    pub fn defer(&self, text: &'static str, values: &[Typed<'_>]) -> Result<(), StoreError> {
        self.push(text, values, false)
    }

    /// Defers a statement that must return a row: see [`PipelinedClient::is_fence_passed`].
    pub fn defer_fence(&self, text: &'static str, values: &[Typed<'_>]) -> Result<(), StoreError> {
        self.state().is_fence_passed = None;
        self.push(text, values, true)
    }

    fn push(
        &self,
        text: &'static str,
        values: &[Typed<'_>],
        is_fence: bool,
    ) -> Result<(), StoreError> {
        let deferred = Deferred::new(text, values, is_fence);
        let deferred = deferred.map_err(|error| StoreError(anyhow::anyhow!(error)))?;
        self.state().deferred.push(deferred);
        Ok(())
    }

    /// Whether the last fence has returned a row. It costs no round trip after a query.
    pub async fn is_fence_passed(&self) -> Result<bool, StoreError> {
        if self.state().is_fence_passed.is_none() {
            self.flush().await?;
        }
        Ok(self.state().is_fence_passed == Some(true))
    }

    /// Defers a statement that discards the plans, if they are old.
    pub fn expire_plans(&self) -> Result<(), StoreError> {
        if !self.prepares || self.state().planned_at.elapsed() < KEEP_PLANS {
            return Ok(());
        }
        self.state().planned_at = Instant::now();
        self.defer("DISCARD PLANS", &[])
    }

    /// Sends the deferred statements, and waits for their answers.
    pub async fn flush(&self) -> Result<(), StoreError> {
        let deferred = std::mem::take(&mut self.state().deferred);
        let values: Vec<_> = deferred.iter().map(Deferred::values).collect();
        let mut sent = Vec::new();
        // The first poll sends a statement. `join_all` does not promise to poll all before it yields.
        for (statement, values) in deferred.iter().zip(&values) {
            let mut answer = Box::pin(self.send(statement.text, values));
            let early = answer.as_mut().now_or_never().transpose()?;
            sent.push((statement.is_fence, early, answer));
        }
        for (is_fence, early, answer) in sent {
            let rows = match early {
                Some(rows) => rows,
                None => self.answer(1, answer).await??,
            };
            if is_fence {
                self.state().is_fence_passed = Some(!rows.is_empty());
            }
        }
        Ok(())
    }

    pub async fn query(
        &self,
        text: &'static str,
        values: &[Typed<'_>],
    ) -> Result<Vec<Row>, StoreError> {
        // Boxed, because each caller's future would otherwise contain it.
        let asked = self.answer(1, Box::pin(self.send(text, values)));
        let (flushed, rows) = join(self.flush(), asked).await;
        flushed?;
        Ok(rows??)
    }

    async fn send(
        &self,
        text: &'static str,
        values: &[Typed<'_>],
    ) -> Result<Vec<Row>, tokio_postgres::Error> {
        if !self.prepares {
            return self.client.query_typed(text, values).await;
        }
        let prepared = self.state().prepared.get(text).cloned();
        let mut plain = Vec::with_capacity(values.len());
        let mut types = Vec::with_capacity(values.len());
        for (value, kind) in values {
            plain.push(*value);
            types.push(kind.clone());
        }
        if let Some(statement) = prepared {
            return self.client.query(&statement, &plain).await;
        }
        let rows = self.client.query_typed(text, values);
        let (rows, statement) = join(rows, self.client.prepare_typed(text, &types)).await;
        let rows = rows?;
        self.state().prepared.insert(text, statement?);
        Ok(rows)
    }

    /// Runs statements without parameters. None may be deferred.
    pub async fn run(&self, text: &str) -> Result<(), StoreError> {
        Ok(self.answer(1, self.client().batch_execute(text)).await??)
    }
}
