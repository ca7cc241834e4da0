//! A worker's connection to PostgreSQL. It pipelines statements, and gives each a deadline.
//!
//! A statement whose result is not needed is *deferred*, and goes out with the next query. So `BEGIN`,
//! the partition's lock and the first query can share one round trip. The server gets statements in the
//! order in which they are deferred or first polled. None waits for an earlier one's result.

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::anyhow;
use futures_util::{FutureExt as _, future::join};
use tokio::{
    task::AbortHandle,
    time::{sleep, timeout},
};
use tokio_postgres::{Client, Row, error::SqlState};
use tokio_util::sync::CancellationToken;

use super::{
    classify, connect_with,
    statement::{EncodedStatement, Statement},
};
use crate::{
    base::error::Failure,
    consume::consumer::Consumer,
    postgres::client::{conninfo::ConnInfo, error::without_data},
};

/// A process that is paused within a transaction must not keep the lock on its partition's row.
const SETTINGS: &str = "-c idle_in_transaction_session_timeout=10s";

/// Handler `http` prepares its statements, because planning would be most of an event's cost. A plan that
/// is made while a table is empty must still use an index. Handler `sql` does without these settings,
/// because its function would inherit them, and its batches need no prepared statements.
const PREPARED_SETTINGS: &str =
    "-c plan_cache_mode=force_generic_plan -c enable_seqscan=off -c jit=off";

/// The best index changes as a table grows, but the server plans again only after an `ANALYZE`.
const KEEP_PLANS: Duration = Duration::from_secs(2);

/// If no result has come this long after `statement_timeout`, the connection counts as lost.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(5);

/// How long after a stop PostgreSQL may take for an answer that no event depends on.
const AFTER_STOP: Duration = Duration::from_millis(500);

/// Gives up `wait` shortly after `stop`, and then returns `None`. A lost connection takes longer to detect than
/// a stop may last.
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

/// An error that ends the transaction. Its text has no data of an event.
#[derive(Debug)]
pub struct StoreError(pub anyhow::Error);

impl From<tokio_postgres::Error> for StoreError {
    fn from(error: tokio_postgres::Error) -> Self {
        match error.as_db_error() {
            // The server's message and detail may quote an event, so `without_data` leaves that out.
            Some(db) => StoreError(anyhow::Error::msg(without_data(db))),
            None => StoreError(error.into()),
        }
    }
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        classify(error.0)
    }
}

pub struct PipelinedClient {
    client: Client,
    consumer: Arc<Consumer>,
    /// Owns the socket. It is aborted with the connection, so that the server ends a statement whose caller is gone.
    task: AbortHandle,
    /// A statement got no answer, or the prepared ones are outdated.
    is_broken: AtomicBool,
    /// Whether statements are prepared, which only handler `http` does.
    prepares: bool,
    state: Mutex<PipelineState>,
}

struct PipelineState {
    prepared: HashMap<&'static str, tokio_postgres::Statement>,
    planned_at: Instant,
    /// Each with whether it is a fence.
    deferred: Vec<(EncodedStatement, bool)>,
    /// Whether the last fence returned a row. `None`: it has no answer yet.
    is_fence_passed: Option<bool>,
}

impl PipelinedClient {
    pub async fn open(info: &ConnInfo, consumer: Arc<Consumer>) -> Result<Self, Failure> {
        let is_http = consumer.function.is_none();
        let prepares = is_http;
        let planner = if prepares { PREPARED_SETTINGS } else { "" };
        // `statement_timeout` is at least 1 ms, because 0 would switch it off.
        let settings = format!(
            "{SETTINGS} {planner} -c statement_timeout={}",
            consumer.timeout.as_millis().max(1)
        );
        let (client, task) = connect_with(info, &consumer, &settings).await?;
        // This lets the server cancel a function whose client is gone. Some platforms refuse the setting,
        // so its error is ignored, and only a timeout counts.
        let check = "SET client_connection_check_interval = '5s'";
        if timeout(NETWORK_TIMEOUT, client.batch_execute(check))
            .await
            .is_err()
        {
            task.abort();
            let error = anyhow!("PostgreSQL does not answer on a new connection");
            return Err(Failure::Passing(error));
        }
        Ok(PipelinedClient {
            client,
            consumer,
            task,
            is_broken: AtomicBool::new(false),
            prepares,
            state: Mutex::new(PipelineState {
                prepared: HashMap::new(),
                planned_at: Instant::now(),
                deferred: Vec::new(),
                is_fence_passed: None,
            }),
        })
    }

    pub fn consumer(&self) -> &Consumer {
        &self.consumer
    }

    pub fn prepares(&self) -> bool {
        self.prepares
    }

    pub fn is_alive(&self) -> bool {
        !self.client.is_closed() && !self.is_broken.load(Ordering::Relaxed)
    }

    pub fn abort(&self) {
        self.is_broken.store(true, Ordering::Relaxed);
        self.task.abort();
    }

    /// Returns the plain client, for statements whose errors the caller reads itself. Wait for them with
    /// [`PipelinedClient::with_deadline`].
    pub fn raw(&self) -> &Client {
        let deferred = self.state().deferred.len();
        assert_eq!(deferred, 0, "a statement would overtake deferred ones");
        &self.client
    }

    /// Waits for statements that were sent together. `slow` of them may each take `consumer.timeout`.
    /// After the deadline the connection counts as broken.
    pub async fn with_deadline<T>(
        &self,
        slow: u32,
        request: impl Future<Output = T>,
    ) -> Result<T, StoreError> {
        let limit = self.consumer.timeout * slow + NETWORK_TIMEOUT;
        timeout(limit, request).await.map_err(|_| {
            self.is_broken.store(true, Ordering::Relaxed);
            let seconds = limit.as_secs();
            StoreError(anyhow!("PostgreSQL has not answered for {seconds} s"))
        })
    }

    fn state(&self) -> MutexGuard<'_, PipelineState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps a statement until the next query, which also reports its error.
    pub fn defer(&self, statement: Statement<'_>) -> Result<(), StoreError> {
        let is_fence = false;
        self.push(statement, is_fence)
    }

    /// Defers a *fence*: a statement that must return a row, or else the transaction must not commit.
    pub fn defer_fence(&self, statement: Statement<'_>) -> Result<(), StoreError> {
        self.state().is_fence_passed = None;
        let is_fence = true;
        self.push(statement, is_fence)
    }

    fn push(&self, statement: Statement<'_>, is_fence: bool) -> Result<(), StoreError> {
        let encoded = statement.encode().map_err(|it| StoreError(anyhow!(it)))?;
        self.state().deferred.push((encoded, is_fence));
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
        self.defer(Statement::command("DISCARD PLANS"))
    }

    /// Sends the deferred statements, and waits for their answers.
    pub async fn flush(&self) -> Result<(), StoreError> {
        let deferred = std::mem::take(&mut self.state().deferred);
        let values: Vec<_> = deferred.iter().map(|(it, _)| it.parameters()).collect();
        let mut sent = Vec::new();
        let slow_statements = 1;
        // The first poll sends a statement. `join_all` does not promise to poll all before it yields.
        for ((statement, is_fence), parameters) in deferred.iter().zip(&values) {
            let text = statement.text;
            let mut answer = Box::pin(self.send(Statement { text, parameters }));
            let early = answer.as_mut().now_or_never().transpose()?;
            sent.push((*is_fence, early, answer));
        }
        for (is_fence, early, answer) in sent {
            let rows = match early {
                Some(rows) => rows,
                None => self.with_deadline(slow_statements, answer).await??,
            };
            if is_fence {
                self.state().is_fence_passed = Some(!rows.is_empty());
            }
        }
        Ok(())
    }

    /// Sends the deferred statements and this one, and returns its rows.
    pub async fn query(&self, statement: Statement<'_>) -> Result<Vec<Row>, StoreError> {
        let slow_statements = 1;
        // Boxed, because each caller's future would otherwise contain it.
        let rows = self.with_deadline(slow_statements, Box::pin(self.send(statement)));
        // `join` polls `flush` first, so the deferred statements go out before this one.
        let (flushed, rows) = join(self.flush(), rows).await;
        flushed?;
        Ok(rows??)
    }

    async fn send(&self, statement: Statement<'_>) -> Result<Vec<Row>, tokio_postgres::Error> {
        let Statement { text, parameters } = statement;
        if !self.prepares {
            return self.client.query_typed(text, parameters).await;
        }
        let prepared = self.state().prepared.get(text).cloned();
        let (values, types): (Vec<_>, Vec<_>) = parameters.iter().cloned().unzip();
        if let Some(prepared) = prepared {
            let rows = self.client.query(&prepared, &values).await;
            // After an ALTER TABLE, "cached plan must not change result type" would recur for ever.
            if rows.as_ref().err().and_then(|it| it.code())
                == Some(&SqlState::FEATURE_NOT_SUPPORTED)
            {
                self.is_broken.store(true, Ordering::Relaxed);
            }
            return rows;
        }
        // The first use runs unprepared. If it waited for the preparation, later statements would overtake it.
        let rows = self.client.query_typed(text, parameters);
        let (rows, prepared) = join(rows, self.client.prepare_typed(text, &types)).await;
        let rows = rows?;
        self.state().prepared.insert(text, prepared?);
        Ok(rows)
    }

    /// Runs statements without parameters. None may be deferred.
    pub async fn run(&self, text: &str) -> Result<(), StoreError> {
        let slow_statements = 1;
        Ok(self
            .with_deadline(slow_statements, self.raw().batch_execute(text))
            .await??)
    }
}
