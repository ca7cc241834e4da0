//! Keeps the publisher's locks during a backfill, when no stream keeps their session busy.

use std::time::{Duration, Instant};

use anyhow::anyhow;
use tokio::{sync::watch, task::JoinHandle, time::timeout};

use crate::{
    base::error::Failure,
    postgres::{replication::session::ReplicationSession, slot::publisher_lock},
};

/// The time between two pings. Once ownership is in doubt, sending waits for the next reply.
const PING_INTERVAL: Duration = Duration::from_secs(1);

const UNLOCK_TIMEOUT: Duration = Duration::from_secs(3);

/// A task that pings the session with the locks. The server ends that session when it is idle for
/// too long, and another publisher may then take over.
pub struct Locks {
    verified_at: watch::Receiver<Instant>,
    task: JoinHandle<()>,
}

impl Locks {
    /// Starts the task. A ping that takes longer than `limit` counts as the loss of the locks.
    pub fn keep(session: ReplicationSession, limit: Duration) -> Locks {
        let mut session = session.with_timeout(limit);
        let (verified, verified_at) = watch::channel(Instant::now());
        let task = tokio::spawn(async move {
            loop {
                let began = Instant::now();
                if session.ping().await.is_err() || verified.send(began).is_err() {
                    break;
                }
                if timeout(PING_INTERVAL, verified.closed()).await.is_ok() {
                    break;
                }
            }
            // Report the loss first: nothing may be sent once the locks are free.
            drop(verified);
            let _ = timeout(UNLOCK_TIMEOUT, publisher_lock::release_all(&mut session)).await;
        });
        Locks { verified_at, task }
    }

    /// Returns when the last successful ping began. The locks were held at that time.
    pub fn verified_at(&self) -> Instant {
        *self.verified_at.borrow()
    }

    /// Waits for the next successful ping and returns when it began. Cancel-safe.
    pub async fn next_verification(&mut self) -> Result<Instant, Failure> {
        match self.verified_at.changed().await {
            Ok(()) => Ok(*self.verified_at.borrow_and_update()),
            Err(_) => Err(Failure::Transient(anyhow!(
                "the session that holds the locks of the slot ended"
            ))),
        }
    }

    /// Waits until the locks are lost.
    pub async fn lost(&mut self) -> Failure {
        loop {
            if let Err(failure) = self.next_verification().await {
                return failure;
            }
        }
    }

    pub async fn release(self) {
        drop(self.verified_at);
        // If the task panicked, its session is closed and the locks are free as well.
        let _ = self.task.await;
    }
}
