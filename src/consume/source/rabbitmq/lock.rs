//! The advisory lock that decides which process reads a queue; the others are standbys. It only
//! prevents a fight for the position. The position's token is what fences a process.

use std::time::Duration;

use tokio::{
    task::AbortHandle,
    time::{sleep, timeout},
};
use tokio_postgres::{Client, types::Type};
use tracing::{info, warn};

use crate::{
    base::error::{Failure, Stop},
    consume::{
        consumer::Consumer,
        source::kafka::topics::connect_with,
        status::{Component, ConsumerStatus},
    },
    postgres::client::{conninfo::ConnInfo, error::explain},
};

/// A process that is paused or cut off loses the lock.
const SETTINGS: &str = "-c idle_session_timeout=15s";

/// Between two requests for the lock. For its holder they keep the session alive.
const EVERY: Duration = Duration::from_secs(1);

/// A session that gives no answer for this long is replaced.
const SILENCE: Duration = Duration::from_secs(10);

/// Also true for a session that holds the lock already.
const TRY: &str = "SELECT pg_catalog.pg_try_advisory_lock(pg_catalog.hashtext('walpost.queue'), pg_catalog.hashtext($1))";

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
        let values = [(&self.consumer.name as _, Type::TEXT)];
        let answer = timeout(SILENCE, session.0.query_typed_one(TRY, &values)).await;
        let is_ours = match answer {
            Ok(row) => row.and_then(|row| row.try_get(0)).map_err(explain),
            Err(_) => Err(anyhow::anyhow!("PostgreSQL does not answer")),
        };
        // Only a session that works is kept.
        let is_ours = is_ours.map_err(Failure::Passing)?;
        self.session = Some(session);
        Ok(is_ours)
    }
}
