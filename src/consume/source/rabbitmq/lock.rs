//! The advisory lock that decides which process reads a queue; the others are standbys. It only
//! prevents a fight for the position. The position's token is what fences a process.

use std::time::Duration;

use tokio::{
    task::AbortHandle,
    time::{sleep, timeout},
};
use tokio_postgres::Client;
use tracing::{info, warn};

use crate::{
    base::error::{Failure, Stop},
    consume::{
        consumer::Consumer,
        status::{Component, ConsumerStatus},
        store::{connect_with, statement::statement},
    },
    postgres::client::conninfo::ConnInfo,
};

/// A process that is paused or cut off loses the lock.
const SETTINGS: &str = "-c idle_session_timeout=15s";

/// Between two requests for the lock. For its holder they keep the session alive.
const EVERY: Duration = Duration::from_secs(1);

/// A session that gives no answer for this long is replaced.
const SILENCE: Duration = Duration::from_secs(10);

/// Dropping it releases the lock.
pub struct QueueLock<'a> {
    info: &'a ConnInfo,
    consumer: &'a Consumer,
    status: &'a ConsumerStatus,
    session: Option<Session>,
}

struct Session(Client, AbortHandle);

impl Drop for Session {
    fn drop(&mut self) {
        self.1.abort();
    }
}

impl<'a> QueueLock<'a> {
    pub fn new(info: &'a ConnInfo, consumer: &'a Consumer, status: &'a ConsumerStatus) -> Self {
        QueueLock {
            info,
            consumer,
            status,
            session: None,
        }
    }

    /// Waits until this process has the lock.
    pub async fn take(&mut self) -> Result<(), Stop> {
        if !self.is_ours().await? {
            info!("another process reads the queue; standing by");
            self.status.joins();
            while !self.is_ours().await? {
                sleep(EVERY).await;
            }
        }
        Ok(())
    }

    /// Returns when another session has the lock. An outage of the database does not end it, so
    /// that the messages in hand are not returned to the queue.
    pub async fn hold(&mut self) -> Result<(), Stop> {
        while self.is_ours().await? {
            sleep(EVERY).await;
        }
        Ok(())
    }

    /// Asks for the lock until the database answers.
    async fn is_ours(&mut self) -> Result<bool, Stop> {
        loop {
            match self.ask().await {
                Ok(is_ours) => {
                    self.status.works(Component::Lock);
                    return Ok(is_ours);
                }
                Err(Failure::Stop(stop)) => return Err(stop),
                Err(Failure::Passing(error)) => {
                    let why = format!("{error:#}");
                    if self.status.fails(Component::Lock, why.clone()) {
                        warn!("{why}; trying again");
                    }
                }
            }
            sleep(EVERY).await;
        }
    }

    async fn ask(&mut self) -> Result<bool, Failure> {
        let session = match self.session.take() {
            Some(session) => session,
            None => {
                let (client, task) = connect_with(self.info, self.consumer, SETTINGS).await?;
                Session(client, task)
            }
        };
        let lock = statement!("queue/try_lock", self.consumer.name);
        let is_ours = match timeout(SILENCE, lock.query_one(&session.0)).await {
            Ok(row) => row.and_then(|row| Ok(row.try_get("is_ours")?)),
            Err(_) => Err(anyhow::anyhow!("PostgreSQL does not answer")),
        };
        // Only a session that works is kept.
        let is_ours = is_ours.map_err(Failure::Passing)?;
        self.session = Some(session);
        Ok(is_ours)
    }
}
