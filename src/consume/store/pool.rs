//! A consumer's pool of at most `consumer.workers` connections to PostgreSQL. The worker of a partition
//! borrows one for each transaction. After a deadlock in the handler's function, the pool lends only one
//! at a time for a while.

use std::{
    ops::{Deref, DerefMut},
    sync::{Arc, Mutex, PoisonError},
};

use tokio::sync::{Semaphore, SemaphorePermit};

use super::{client::PipelinedClient, connection::StoreConnection, deadlocks::DeadlockTracker};
use crate::{
    base::error::Failure, consume::consumer::Consumer, postgres::client::conninfo::ConnInfo,
};

pub struct ConnectionPool {
    info: ConnInfo,
    consumer: Arc<Consumer>,
    permits: Semaphore,
    deadlocks: Arc<DeadlockTracker>,
    idle: Mutex<Vec<StoreConnection>>,
}

/// Returns to the pool when it is dropped. Within a transaction it is closed instead, which rolls back.
pub struct PooledConnection<'p> {
    /// `None` only after `drop` has taken it.
    connection: Option<StoreConnection>,
    pool: &'p ConnectionPool,
    _permit: SemaphorePermit<'p>,
}

impl ConnectionPool {
    pub fn new(info: &ConnInfo, consumer: Arc<Consumer>) -> Self {
        ConnectionPool {
            // The handler's function may rely on the role's own settings, such as `search_path`. So these
            // sessions omit the settings that walpost pins on its other connections.
            info: info.calling_functions(),
            permits: Semaphore::new(consumer.workers),
            deadlocks: Arc::default(),
            idle: Mutex::default(),
            consumer,
        }
    }

    fn idle(&self) -> std::sync::MutexGuard<'_, Vec<StoreConnection>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub async fn borrow(&self) -> Result<PooledConnection<'_>, Failure> {
        // After a deadlock, each transaction takes an advisory lock, so that all processes take turns.
        // A wait for that lock counts towards `statement_timeout`. So a worker takes all permits, and the
        // other workers of this process wait here instead.
        let is_alone = self.deadlocks.is_recent();
        let permits = if is_alone { self.consumer.workers } else { 1 };
        let permit = self.permits.acquire_many(permits as u32).await;
        let permit = permit.expect("it is never closed");
        let idle = self.idle().pop().filter(StoreConnection::is_reusable);
        let connection = match idle {
            Some(connection) => connection,
            None => {
                let client = PipelinedClient::open(&self.info, self.consumer.clone()).await?;
                StoreConnection::new(client, self.deadlocks.clone())
            }
        };
        Ok(PooledConnection {
            connection: Some(connection),
            pool: self,
            _permit: permit,
        })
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
        let connection = self.connection.take().filter(StoreConnection::is_reusable);
        self.pool.idle().extend(connection);
    }
}
