//! The PostgreSQL advisory lock that decides which process reads a queue; the others are standbys. It only
//! keeps them from taking the position from each other. Safety comes from the position's fencing token.

use std::time::Duration;

use tokio::{
    task::AbortHandle,
    time::{sleep, timeout},
};
use tokio_postgres::Client;
use tracing::info;

use crate::{
    base::error::{Failure, Stop},
    consume::{
        consumer::Consumer,
        status::{Component, ConsumerStatus},
        store::{connect_with, statement::statement},
        worker::runtime::ConsumerRuntime,
    },
    postgres::client::{conninfo::ConnInfo, settings::QUEUE_LOCK_OPTIONS},
};

/// The pause between two requests for the lock. The holder repeats them to keep its session from going idle.
const EVERY: Duration = Duration::from_secs(1);

/// A session that gives no answer for this long is replaced.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Dropping it releases the lock.
pub struct QueueLock<'a> {
    info: &'a ConnInfo,
    consumer: &'a Consumer,
    status: &'a ConsumerStatus,
    session: Option<LockSession>,
}

/// A client and the task of its connection. Aborting the task closes the session, which frees the lock.
struct LockSession(Client, AbortHandle);

impl Drop for LockSession {
    fn drop(&mut self) {
        let LockSession(_, connection_task) = self;
        connection_task.abort();
    }
}

impl<'a> QueueLock<'a> {
    pub fn new(runtime: &'a ConsumerRuntime) -> Self {
        QueueLock {
            info: &runtime.process.database,
            consumer: &runtime.consumer,
            status: &runtime.status,
            session: None,
        }
    }

    /// Waits until this process has the lock.
    pub async fn acquire(&mut self) -> Result<(), Stop> {
        if !self.is_ours().await? {
            info!("another process reads the queue; standing by");
            // A standby counts as ready, and `/ready` otherwise waits for a subscription.
            self.status.mark_joined();
            while !self.is_ours().await? {
                sleep(EVERY).await;
            }
        }
        Ok(())
    }

    /// Returns when another session has the lock. An outage of the database does not end it, so
    /// that unacknowledged messages are not returned to the queue.
    pub async fn hold(&mut self) -> Result<(), Stop> {
        while self.is_ours().await? {
            sleep(EVERY).await;
        }
        Ok(())
    }

    /// Asks for the lock until the database answers.
    async fn is_ours(&mut self) -> Result<bool, Stop> {
        loop {
            match self.try_lock().await {
                Ok(is_ours) => {
                    self.status.clear_failure(Component::Lock);
                    return Ok(is_ours);
                }
                Err(Failure::Fatal(stop)) => return Err(stop),
                Err(Failure::Transient(error)) => {
                    self.status.warn_once(Component::Lock, format!("{error:#}"));
                }
            }
            sleep(EVERY).await;
        }
    }

    /// Runs `pg_try_advisory_lock`, which also returns true if this session has the lock already.
    async fn try_lock(&mut self) -> Result<bool, Failure> {
        let session = match self.session.take() {
            Some(session) => session,
            None => {
                let (client, task) =
                    connect_with(self.info, self.consumer, QUEUE_LOCK_OPTIONS).await?;
                LockSession(client, task)
            }
        };
        let lock = statement!("queue/try_lock", self.consumer.name);
        let is_ours = match timeout(TIMEOUT, lock.query_one(&session.0)).await {
            Ok(row) => row.and_then(|row| Ok(row.try_get("is_ours")?)),
            Err(_) => Err(anyhow::anyhow!("PostgreSQL does not answer")),
        };
        // Only a session that works is kept.
        let is_ours = is_ours.map_err(Failure::Transient)?;
        self.session = Some(session);
        Ok(is_ours)
    }
}
