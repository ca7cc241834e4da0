//! A pooled session while one topic has borrowed it. It pipelines statements, and gives each a deadline.
//!
//! A statement whose result is not needed is *deferred*, and goes out with the next query. So `BEGIN`,
//! the partition's lock and the first query can share one round trip. The server gets statements in the
//! order in which they are deferred or first polled. None waits for an earlier one's result.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use anyhow::anyhow;
use futures_util::{FutureExt as _, future::join};
use tokio::time::{sleep, timeout};
use tokio_postgres::Row;
use tokio_util::sync::CancellationToken;

use super::{
    classify,
    session::{NETWORK_TIMEOUT, PreparedSession},
    statement::{EncodedStatement, Statement},
    topic_cache::TopicCache,
};
use crate::{
    base::error::Failure,
    consume::{consumer::Consumer, core::Rewound},
    postgres::client::error::{SqlStateError, without_data},
};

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
            Some(db) => StoreError(SqlStateError::new(db.code(), without_data(db)).into()),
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
    session: PreparedSession,
    topic: Arc<TopicCache>,
    state: Mutex<PipelineState>,
}

#[derive(Default)]
struct PipelineState {
    /// Each with whether it is a fence.
    deferred: Vec<(EncodedStatement, bool)>,
    /// The rows of the last fence. `None`: it has no answer yet.
    fence_rows: Option<Vec<Row>>,
}

impl PipelinedClient {
    pub(super) fn new(session: PreparedSession, topic: Arc<TopicCache>) -> Self {
        let state = Mutex::default();
        PipelinedClient {
            session,
            topic,
            state,
        }
    }

    pub(super) fn into_session(self) -> PreparedSession {
        self.session
    }

    pub fn consumer(&self) -> &Consumer {
        self.topic.consumer()
    }

    pub fn rewound(&self, partition: i32) -> Rewound {
        self.topic.rewound(partition)
    }

    pub(super) fn topic(&self) -> &TopicCache {
        &self.topic
    }

    pub(super) fn opened_at(&self) -> Instant {
        self.session.opened_at()
    }

    /// Makes the pool close the session instead of lending it again.
    pub fn mark_broken(&self) {
        self.session.mark_broken();
    }

    /// Returns the session, for statements whose errors the caller reads itself. Wait for them with
    /// [`PipelinedClient::with_deadline`].
    pub fn raw(&self) -> &PreparedSession {
        let deferred = self.state().deferred.len();
        assert_eq!(deferred, 0, "a statement would overtake deferred ones");
        &self.session
    }

    /// Waits for statements that were sent together. `slow` of them may each take `consumer.timeout`.
    /// After the deadline the connection counts as broken.
    pub async fn with_deadline<T>(
        &self,
        slow: u32,
        request: impl Future<Output = T>,
    ) -> Result<T, StoreError> {
        let limit = self.consumer().timeout * slow + NETWORK_TIMEOUT;
        timeout(limit, request).await.map_err(|_| {
            self.mark_broken();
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
        self.state().fence_rows = None;
        let is_fence = true;
        self.push(statement, is_fence)
    }

    fn push(&self, statement: Statement<'_>, is_fence: bool) -> Result<(), StoreError> {
        let encoded = statement.encode().map_err(|it| StoreError(anyhow!(it)))?;
        self.state().deferred.push((encoded, is_fence));
        Ok(())
    }

    /// Takes the row that the last fence has returned, if any. It costs no round trip after a query.
    pub async fn take_fence_row(&self) -> Result<Option<Row>, StoreError> {
        if self.state().fence_rows.is_none() {
            self.flush().await?;
        }
        Ok(self.state().fence_rows.as_mut().and_then(Vec::pop))
    }

    /// Notes that the tables grow by this many events, so that their plans expire in time.
    pub fn count_events(&self, events: usize) {
        self.session.count_events(events);
    }

    /// Defers a statement that discards the plans, if they are old and have served `least_uses` statements and events.
    pub fn expire_plans(&self, least_uses: usize) -> Result<(), StoreError> {
        if !self.session.take_expiry(least_uses) {
            return Ok(());
        }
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
            let mut answer = Box::pin(self.session.send(statement.text, parameters));
            let early = answer.as_mut().now_or_never().transpose()?;
            sent.push((*is_fence, early, answer));
        }
        for (is_fence, early, answer) in sent {
            let rows = match early {
                Some(rows) => rows,
                None => self.with_deadline(slow_statements, answer).await??,
            };
            if is_fence {
                self.state().fence_rows = Some(rows);
            }
        }
        Ok(())
    }

    /// Sends the deferred statements and this one, and returns its rows. After an error the session is not lent again.
    pub async fn query(&self, statement: Statement<'_>) -> Result<Vec<Row>, StoreError> {
        let slow_statements = 1;
        // Boxed, because each caller's future would otherwise contain it.
        let sent = Box::pin(self.session.send(statement.text, statement.parameters));
        let rows = self.with_deadline(slow_statements, sent);
        // `join` polls `flush` first, so the deferred statements go out before this one.
        let (flushed, rows) = join(self.flush(), rows).await;
        let rows = flushed.and_then(|()| Ok(rows??));
        // The session may be the cause, as when it began while the database was read-only.
        rows.inspect_err(|_| self.mark_broken())
    }

    /// Sends the deferred statements and these commands, which have no parameters.
    pub async fn run(&self, text: &'static str) -> Result<(), StoreError> {
        self.query(Statement::command(text)).await.map(drop)
    }
}
