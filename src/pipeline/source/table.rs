//! Rows of a table, and the session that holds the slot's locks meanwhile.

use std::{
    pin::Pin,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::anyhow;
use tokio::{sync::watch, task::JoinHandle, time::timeout};

use crate::pipeline::driver::{Given, Rows, TimeLimit};
use crate::{
    core::{Event, session::table::Reached},
    error::Failure,
    postgres::{
        client::tls::Stream, outbox::ranges::Ranges, replication::stream::Replication,
        slot::backfill::Work,
    },
};

/// How often the session with the locks is used: after a doubt nothing is sent before its next answer.
const USED_EVERY: Duration = Duration::from_secs(1);

/// The locks are given back within this.
const UNLOCK_WITHIN: Duration = Duration::from_secs(3);

/// The session that holds the slot's locks while the slot isn't read. The server ends it when it is not
/// used for a while; then another publisher may take over.
pub struct Locks {
    /// When the last statement began that was answered.
    answered: watch::Receiver<Instant>,
    task: JoinHandle<()>,
}

impl Locks {
    pub fn keep(mut session: Replication<Stream>, limit: Duration) -> Locks {
        let (answer, answered) = watch::channel(Instant::now());
        let task = tokio::spawn(async move {
            loop {
                let began = Instant::now();
                let used = timeout(limit, session.simple_query("SELECT 1")).await;
                if !matches!(used, Ok(Ok(_))) || answer.send(began).is_err() {
                    break;
                }
                if timeout(USED_EVERY, answer.closed()).await.is_ok() {
                    break;
                }
            }
            // Nothing may be sent from now on.
            drop(answer);
            // The server may notice the end of the session later.
            let unlock = session.simple_query("SELECT pg_catalog.pg_advisory_unlock_all()");
            let _ = timeout(UNLOCK_WITHIN, unlock).await;
        });
        Locks { answered, task }
    }

    /// When the last statement began that was answered.
    pub fn answered(&self) -> Instant {
        *self.answered.borrow()
    }

    /// Returns when the session has ended.
    pub async fn lost(&mut self) -> Failure {
        while self.answered.changed().await.is_ok() {}
        lost()
    }

    /// Gives them back.
    pub async fn release(self) {
        drop(self.answered);
        // It ended by itself, at the latest.
        let _ = self.task.await;
    }
}

fn lost() -> Failure {
    Failure::Passing(anyhow!(
        "the session that holds the locks of the slot ended"
    ))
}

type Noting = Pin<Box<dyn Future<Output = anyhow::Result<()>> + Send>>;

/// The rows of a table as a source.
pub struct Table<'a> {
    rows: Ranges,
    /// Where what is done is written down.
    work: Arc<Work>,
    locks: &'a mut Locks,
    noting: Option<Noting>,
    limit: TimeLimit,
    /// Since when the loop waits for the next row.
    waits_since: Option<Instant>,
}

impl Table<'_> {
    pub fn new(rows: Ranges, work: Work, locks: &mut Locks, limit: TimeLimit) -> Table<'_> {
        Table {
            rows,
            work: Arc::new(work),
            locks,
            noting: None,
            limit,
            waits_since: None,
        }
    }
}

impl Rows for Table<'_> {
    async fn next(&mut self, reading: bool) -> Result<Given, Failure> {
        let since = self.waits_since.unwrap_or_else(Instant::now);
        self.waits_since = reading.then_some(since);
        let is_noting = self.noting.is_some();
        let noted = async { self.noting.as_mut().expect("it is being written").await };
        let event = tokio::select! {
            biased;
            changed = self.locks.answered.changed() => match changed {
                Ok(()) => Event::Locked(*self.locks.answered.borrow_and_update()),
                Err(_) => return Err(lost()),
            },
            done = noted, if is_noting => {
                self.noting = None;
                done.map_err(Failure::Passing)?;
                Event::RowsNoted
            }
            row = self.limit.bound_since(since.into(), self.rows.next()), if reading => {
                self.waits_since = None;
                row.map_err(Failure::Passing)?.map_or(Event::TableEnd, Event::Row)
            }
        };
        Ok(Given::Event(event))
    }

    fn buffered(&mut self) -> Option<Result<Given, Failure>> {
        let row = self.rows.buffered()?;
        self.waits_since = None;
        Some(Ok(Given::Event(Event::Row(row))))
    }

    /// The locks have a limit of their own.
    fn state(&self) -> (Instant, bool) {
        (Instant::now(), true)
    }

    fn note(&mut self, reached: Reached) {
        let (work, limit) = (self.work.clone(), self.limit.clone());
        self.noting = Some(Box::pin(
            async move { limit.bound(work.note(&reached)).await },
        ));
    }
}
