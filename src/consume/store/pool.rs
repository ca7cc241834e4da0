//! The connections for transactions, which all topics of a `[[consumer]]` share. The worker of a partition borrows
//! one for each transaction. Connections open on demand, and close when they are idle.
//!
//! A borrower waits for three things, in this order: one of its topic's `consumer.workers` permits, its turn if the
//! function has recently deadlocked in this topic, and a loan from the [`LoanQueue`].

use std::{
    ops::{Deref, DerefMut},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::sleep,
};
use tokio_postgres::error::SqlState;
use tracing::warn;

use super::{
    client::PipelinedClient,
    connection::StoreConnection,
    deadlocks::DeadlockTracker,
    lending::{LoanId, LoanQueue},
    renewal::SessionRenewal,
    session::PreparedSession,
    topic_cache::TopicCache,
};
use crate::{
    base::error::Failure,
    consume::consumer::Consumer,
    postgres::client::{conninfo::ConnInfo, error::sqlstates},
};

/// An unused connection closes after this time.
const KEEP_IDLE: Duration = Duration::from_secs(10);

/// After the server has refused a connection, the pool does not grow for this long. The maintenance connection is
/// tried again within that time.
const KEEP_SMALL: Duration = Duration::from_secs(15);

/// Returns the most pooled connections of a `[[consumer]]` with this setting of `workers`.
pub fn pool_size(workers: usize) -> usize {
    (3 * workers).max(12)
}

/// Whether the server, the database or the role has no connection left.
pub(super) fn is_out_of_connections(failure: &Failure) -> bool {
    matches!(failure, Failure::Transient(error) if sqlstates(error).contains(&SqlState::TOO_MANY_CONNECTIONS))
}

pub struct SharedPool {
    info: ConnInfo,
    size: usize,
    renewal: Arc<SessionRenewal>,
    /// Has one permit for all topics that have deadlocked, because they may have done so with each other.
    turn: Semaphore,
    state: Mutex<PoolState>,
}

#[derive(Default)]
struct PoolState {
    loans: LoanQueue,
    /// Each with the time of its return. The newest is lent first, so that the others can expire.
    idle: Vec<(PreparedSession, Instant)>,
    refused_at: Option<Instant>,
}

/// One topic's access to the shared pool.
pub struct ConnectionPool {
    shared: Arc<SharedPool>,
    /// The topic's number in the queue of loans.
    number: usize,
    topic: Arc<TopicCache>,
    workers: Semaphore,
    deadlocks: Arc<DeadlockTracker>,
}

/// Returns to the pool when it is dropped. Within a transaction it is closed instead, which rolls back.
pub struct PooledConnection<'p> {
    /// `None` only after `drop` has taken it.
    connection: Option<StoreConnection>,
    loan: Loan<'p>,
    permits: [Option<SemaphorePermit<'p>>; 2],
}

/// Ends a loan or its request when it is dropped.
struct Loan<'p> {
    pool: &'p SharedPool,
    id: LoanId,
}

impl SharedPool {
    pub fn new(info: &ConnInfo, workers: usize) -> Self {
        let size = pool_size(workers);
        let mut state = PoolState::default();
        state.loans.set_limit(size);
        SharedPool {
            // The handler's function may rely on the role's own settings, such as `search_path`. So these
            // sessions omit the settings that walpost pins on its other connections.
            info: info.calling_functions(),
            size,
            renewal: Arc::default(),
            turn: Semaphore::new(1),
            state: Mutex::new(state),
        }
    }

    fn state(&self) -> MutexGuard<'_, PoolState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Closes idle connections, and lets a pool grow again that has shrunk. It never returns.
    pub async fn maintain(&self) {
        loop {
            sleep(Duration::from_secs(1)).await;
            let mut state = self.state();
            state.idle.retain(|(_, since)| since.elapsed() < KEEP_IDLE);
            if state
                .refused_at
                .is_some_and(|at| at.elapsed() >= KEEP_SMALL)
            {
                state.loans.set_limit(self.size);
            }
        }
    }

    /// Limits the pool to one connection less than it has or is opening, because the server has refused one.
    /// Returns `false` if that leaves none.
    pub(super) fn shrink(&self) -> bool {
        let mut state = self.state();
        let left = (state.loans.lent() + state.idle.len()).saturating_sub(1);
        if left == 0 {
            return false;
        }
        if state
            .refused_at
            .is_none_or(|at| at.elapsed() > 4 * KEEP_SMALL)
        {
            warn!(
                "PostgreSQL refuses a further connection (53300), so the partitions share those that exist; \
                 `walpost check` shows the limits"
            );
        }
        state.refused_at = Some(Instant::now());
        let limit = left.min(state.loans.limit());
        state.idle.truncate(limit);
        state.loans.set_limit(limit);
        true
    }

    fn may_lend_again(&self, session: &PreparedSession) -> bool {
        session.is_alive() && !self.renewal.is_outdated(session.opened_at())
    }

    fn take_idle(&self) -> Option<PreparedSession> {
        let mut state = self.state();
        state
            .idle
            .retain(|(session, _)| self.may_lend_again(session));
        state.idle.pop().map(|(session, _)| session)
    }

    fn give_back(&self, session: PreparedSession) {
        let mut state = self.state();
        // The loan of this session is still counted.
        let limit = state.loans.limit();
        if self.may_lend_again(&session) && state.loans.lent() <= limit && state.idle.len() < limit
        {
            state.idle.push((session, Instant::now()));
        }
    }
}

impl ConnectionPool {
    pub fn new(shared: &Arc<SharedPool>, consumer: Arc<Consumer>) -> Self {
        ConnectionPool {
            shared: shared.clone(),
            number: shared.state().loans.add_topic(),
            workers: Semaphore::new(consumer.workers),
            deadlocks: Arc::default(),
            topic: Arc::new(TopicCache::new(consumer)),
        }
    }

    pub(super) fn topic(&self) -> &Arc<TopicCache> {
        &self.topic
    }

    pub async fn borrow(&self) -> Result<PooledConnection<'_>, Failure> {
        // Neither semaphore is ever closed.
        let worker = self.workers.acquire().await.ok();
        // After a deadlock, each transaction takes an advisory lock, so that all processes take turns. A wait for
        // that lock counts towards `statement_timeout`, so the workers of this process wait here instead.
        let mut turn = None;
        if self.deadlocks.is_recent() {
            turn = self.shared.turn.acquire().await.ok();
        }
        let mut connection = self.borrow_to_read().await?;
        connection.permits = [turn, worker];
        Ok(connection)
    }

    /// Borrows a connection without the permits that a transaction needs.
    pub(super) async fn borrow_to_read(&self) -> Result<PooledConnection<'_>, Failure> {
        let pool = &*self.shared;
        loop {
            let (id, granted) = pool.state().loans.request(self.number);
            let loan = Loan { pool, id };
            granted.await.expect("only its loan withdraws a request");
            let opened = match pool.take_idle() {
                Some(session) => Ok(session),
                // Boxed, because the future of a login is large.
                None => Box::pin(PreparedSession::open(&pool.info, self.topic.consumer())).await,
            };
            // Each refusal shrinks the pool, until a connection is free for each loan or none is left.
            if opened.as_ref().is_err_and(is_out_of_connections) && pool.shrink() {
                continue;
            }
            let client = PipelinedClient::new(opened?, self.topic.clone());
            return Ok(PooledConnection {
                connection: Some(StoreConnection::new(
                    client,
                    self.deadlocks.clone(),
                    pool.renewal.clone(),
                )),
                loan,
                permits: [None, None],
            });
        }
    }
}

impl Drop for Loan<'_> {
    fn drop(&mut self) {
        self.pool.state().loans.end(self.id);
    }
}

impl Deref for PooledConnection<'_> {
    type Target = StoreConnection;
    fn deref(&self) -> &StoreConnection {
        self.connection.as_ref().expect("it is there until the end")
    }
}

impl DerefMut for PooledConnection<'_> {
    fn deref_mut(&mut self) -> &mut StoreConnection {
        self.connection.as_mut().expect("it is there until the end")
    }
}

impl Drop for PooledConnection<'_> {
    fn drop(&mut self) {
        if let Some(connection) = self.connection.take() {
            self.loan.pool.give_back(connection.into_session());
        }
    }
}
