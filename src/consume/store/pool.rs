//! The consumer's connections. Each partition borrows one for a transaction.

use std::{
    ops::{Deref, DerefMut},
    sync::{Arc, Mutex, PoisonError},
};

use tokio::sync::{Semaphore, SemaphorePermit};

use super::{connection::StoreConnection, deadlocks::DeadlockTracker};
use crate::{
    base::error::Failure, consume::consumer::Consumer, postgres::client::conninfo::ConnInfo,
};

pub struct ConnectionPool {
    info: ConnInfo,
    consumer: Arc<Consumer>,
    turns: Semaphore,
    deadlocks: Arc<DeadlockTracker>,
    free: Mutex<Vec<StoreConnection>>,
}

/// A connection until this is dropped. One that is left in a transaction is closed, which ends it.
pub struct PooledConnection<'p> {
    connection: Option<StoreConnection>,
    pool: &'p ConnectionPool,
    _turn: SemaphorePermit<'p>,
}

impl ConnectionPool {
    pub fn new(info: &ConnInfo, consumer: Arc<Consumer>) -> Self {
        ConnectionPool {
            info: info.calling_functions(),
            turns: Semaphore::new(consumer.workers),
            deadlocks: Arc::default(),
            free: Mutex::default(),
            consumer,
        }
    }

    fn free(&self) -> std::sync::MutexGuard<'_, Vec<StoreConnection>> {
        self.free.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub async fn borrow(&self) -> Result<PooledConnection<'_>, Failure> {
        // Waiting here, and not at the advisory lock, does not count for `statement_timeout`.
        let is_alone = self.deadlocks.is_recent();
        let permits = if is_alone { self.consumer.workers } else { 1 };
        let turn = self.turns.acquire_many(permits as u32).await;
        let turn = turn.expect("it is never closed");
        let free = self.free().pop().filter(StoreConnection::is_free);
        let connection = match free {
            Some(connection) => connection,
            None => {
                StoreConnection::open(&self.info, self.consumer.clone(), self.deadlocks.clone())
                    .await?
            }
        };
        Ok(PooledConnection {
            connection: Some(connection),
            pool: self,
            _turn: turn,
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
        let connection = self.connection.take().filter(StoreConnection::is_free);
        self.pool.free().extend(connection);
    }
}
