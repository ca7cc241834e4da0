//! The consumer's connections. Each partition borrows one for a transaction.

use std::{
    ops::{Deref, DerefMut},
    sync::{Arc, Mutex, PoisonError},
};

use tokio::sync::{Semaphore, SemaphorePermit};

use super::{connection::Connection, deadlocks::Deadlocks};
use crate::{
    base::error::Failure, consume::consumer::Consumer, postgres::client::conninfo::ConnInfo,
};

pub struct Pool {
    info: ConnInfo,
    consumer: Arc<Consumer>,
    turns: Semaphore,
    deadlocks: Arc<Deadlocks>,
    free: Mutex<Vec<Connection>>,
}

/// A connection until this is dropped. One that is left in a transaction is closed, which ends it.
pub struct Borrowed<'p> {
    connection: Option<Connection>,
    pool: &'p Pool,
    _turn: SemaphorePermit<'p>,
}

impl Pool {
    pub fn new(info: &ConnInfo, consumer: Arc<Consumer>) -> Self {
        Pool {
            info: info.calling_functions(),
            turns: Semaphore::new(consumer.workers),
            deadlocks: Arc::default(),
            free: Mutex::default(),
            consumer,
        }
    }

    fn free(&self) -> std::sync::MutexGuard<'_, Vec<Connection>> {
        self.free.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub async fn borrow(&self) -> Result<Borrowed<'_>, Failure> {
        // Waiting here, and not at the advisory lock, does not count for `statement_timeout`.
        let is_alone = self.deadlocks.is_recent();
        let permits = if is_alone { self.consumer.workers } else { 1 };
        let turn = self.turns.acquire_many(permits as u32).await;
        let turn = turn.expect("it is never closed");
        let free = self.free().pop().filter(Connection::is_free);
        let connection = match free {
            Some(connection) => connection,
            None => {
                Connection::open(&self.info, self.consumer.clone(), self.deadlocks.clone()).await?
            }
        };
        Ok(Borrowed {
            connection: Some(connection),
            pool: self,
            _turn: turn,
        })
    }
}

impl Deref for Borrowed<'_> {
    type Target = Connection;
    fn deref(&self) -> &Connection {
        self.connection.as_ref().expect("it is there until the end")
    }
}

impl DerefMut for Borrowed<'_> {
    fn deref_mut(&mut self) -> &mut Connection {
        self.connection.as_mut().expect("it is there until the end")
    }
}

impl Drop for Borrowed<'_> {
    fn drop(&mut self) {
        let connection = self.connection.take().filter(Connection::is_free);
        self.pool.free().extend(connection);
    }
}
