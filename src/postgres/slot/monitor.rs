//! The slot monitor: a task that checks slot and publication, takes the slot over and records
//! progress, on an SQL connection beside the stream. A publisher confirms an LSN only after a check has
//! found both intact, because an altered publication leaves rows out of the stream without any error.
//!
//! This file has the task's loop and the handles that talk to it. `connection` does the work.
//!
//! The task serves one request at a time, in order. During a stream the publisher's event loop never
//! waits for it: it calls [`Monitor::begin_check`] or [`Monitor::begin_snapshot`], and receives the result
//! from [`Monitor::news`]. *News* is whatever the task reports: such a result, a loss of its connection, or a
//! notification that another publisher has taken the slot over. Between two streams the publisher awaits the
//! other methods.

mod connection;
mod hints;
mod round_trip;
#[cfg(test)]
pub(crate) mod scripted;
mod statements;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::anyhow;
use jiff::Timestamp;
use tokio::{
    sync::{Notify, mpsc, oneshot, watch},
    time::{MissedTickBehavior, interval},
};
use tracing::debug;

use self::{
    connection::{Attempt, BoxFuture, MonitorConnection, ServerShutdown},
    hints::{HintListener, Hints},
};
use super::facts::{Names, SlotFacts};
pub use super::store::{StreamEnd, TakeOver};
use crate::{
    base::error::{Exit, Failure, Stop},
    core::{
        Checked, Note, SlotNews, ledger::ConfirmedLsn, session::standbys::SlotCopies,
        wal::position::Lsn,
    },
    postgres::client::conninfo::ConnInfo,
};

/// At most one notification of a take-over is reported in this time. Any role can send them, and
/// each one suspends sending until a check succeeds. The regular check detects a take-over too.
const HINT_INTERVAL: Duration = Duration::from_secs(1);

/// How often an idle connection is tested for its end. A server that shuts down closes it first.
const CLOSED_POLL: Duration = Duration::from_millis(200);

enum Request {
    /// A check's result is sent as news, so that it keeps its order with a loss of the connection.
    Check(Note),
    /// So is the result of a snapshot.
    Snapshot,
    /// Any other request. It carries the channel for its reply.
    Call(Call),
}

type Call = Box<dyn for<'a> FnOnce(&'a mut MonitorConnection) -> BoxFuture<'a, ()> + Send>;

/// Receives the facts of each check, or `None` when the server cannot be reached.
pub type FactsObserver = Box<dyn Fn(Option<&SlotFacts>) + Send + Sync>;

/// The publisher's handle of the task. Dropping it ends the task.
pub struct Monitor {
    requests: mpsc::UnboundedSender<Request>,
    /// Each item comes with whether it is the result of [`Monitor::begin_check`].
    news: mpsc::Receiver<(bool, SlotNews)>,
    /// The notifications of take-overs. Any role can send one, so they are only hints to check.
    hints: watch::Receiver<Hints>,
    last_hint_at: Option<Instant>,
    is_checking: bool,
    is_taking_snapshot: bool,
}

impl Monitor {
    /// Starts the task, which connects at its first request.
    pub fn spawn(info: ConnInfo, names: Names, observe: FactsObserver) -> (Monitor, Refresh) {
        let (hints_sender, hints) = watch::channel(Hints::default());
        let (monitor, requests, news) = Monitor::with_channels(hints);
        let (refreshes_sender, refreshes) = mpsc::channel(4);
        let reconnect = Arc::new(Notify::new());
        let connection =
            MonitorConnection::new(info, names, observe, HintListener::new(hints_sender));
        let task = run(connection, requests, news, refreshes, reconnect.clone());
        tokio::spawn(task);
        let refresh = Refresh {
            requests: refreshes_sender,
            reconnect,
        };
        (monitor, refresh)
    }

    /// Returns a handle and the task's ends of its channels.
    fn with_channels(hints: watch::Receiver<Hints>) -> (Monitor, Requests, NewsSender) {
        // The channel is unbounded, but the owner of the handle has at most one request of each kind open.
        let (requests_sender, requests) = mpsc::unbounded_channel();
        let (news_sender, news) = mpsc::channel(4);
        let monitor = Monitor {
            requests: requests_sender,
            news,
            hints,
            last_hint_at: None,
            is_checking: false,
            is_taking_snapshot: false,
        };
        (monitor, requests, news_sender)
    }

    /// Starts a check, unless one is in flight. It first writes the note, which is the publisher's progress.
    pub fn begin_check(&mut self, note: Note) {
        self.is_checking = self.is_checking || self.requests.send(Request::Check(note)).is_ok();
    }

    /// Asks which transactions have finished, unless that question is in flight.
    pub fn begin_snapshot(&mut self) {
        self.is_taking_snapshot =
            self.is_taking_snapshot || self.requests.send(Request::Snapshot).is_ok();
    }

    /// Waits for the check and the snapshot in flight, and discards their results, which say nothing of a new stream.
    pub async fn discard_results(&mut self) -> Result<(), Stop> {
        while self.is_checking || self.is_taking_snapshot {
            self.discard_news().await?;
        }
        Ok(())
    }

    /// Returns the next news, and whether it is the result of [`Monitor::begin_check`].
    /// Cancel-safe.
    pub async fn news(&mut self) -> (bool, SlotNews) {
        let takes_hints = self
            .last_hint_at
            .is_none_or(|at| at.elapsed() >= HINT_INTERVAL);
        tokio::select! {
            biased;
            Ok(()) = self.hints.changed(), if takes_hints => {
                self.last_hint_at = Some(Instant::now());
                (false, SlotNews::TakenOver(self.hints.borrow_and_update().epoch))
            }
            news = self.news.recv() => {
                let (is_result, news) = news.unwrap_or_else(|| (false, SlotNews::Broken(ended())));
                self.is_checking &= !is_result;
                self.is_taking_snapshot &= !matches!(news, SlotNews::Snapshot(_));
                (is_result, news)
            }
        }
    }

    /// Checks slot and publication, and returns their facts if both are healthy.
    pub async fn facts(&mut self) -> Result<SlotFacts, Failure> {
        self.call(|connection| Box::pin(connection.check(None)))
            .await
    }

    /// Raises the slot's epoch, which fences earlier publishers, and returns it. The caller holds the
    /// slot's advisory locks.
    pub async fn take_over(&mut self, claim: TakeOver) -> Result<i64, Failure> {
        self.call(move |connection| Box::pin(connection.take_over(claim.clone())))
            .await
    }

    /// Records how far a stream has confirmed, so that any later move of the slot is detected.
    pub async fn release(&mut self, end: StreamEnd) -> Result<(), Failure> {
        self.call(move |connection| Box::pin(connection.release(end)))
            .await
    }

    /// Advances the slot by SQL, for a stream that can no longer confirm.
    pub async fn advance(&mut self, epoch: i64, to: ConfirmedLsn) -> Result<(), Failure> {
        self.call(move |connection| Box::pin(connection.advance(epoch, to)))
            .await
    }

    /// Records that the stream lacks rows after this position, which the catalogue does not show.
    pub async fn record_missed(&mut self, after: Lsn) -> Result<(), Failure> {
        self.call(move |connection| Box::pin(connection.record_missed(after)))
            .await
    }

    /// Returns a time before the transactions that committed after this position, if one is known.
    pub async fn time_before(&mut self, position: Lsn) -> Option<Timestamp> {
        let time = self.call(move |connection| Box::pin(connection.time_before(position)));
        time.await.ok()?
    }

    /// Runs a request in the task and waits for its reply. It takes the news meanwhile, or a full
    /// channel would block the task.
    async fn call<T: Send + 'static>(
        &mut self,
        attempt: impl for<'a> Fn(&'a mut MonitorConnection) -> Attempt<'a, T> + Send + Sync + 'static,
    ) -> Result<T, Failure> {
        let (reply, mut replied) = oneshot::channel();
        let call: Call = Box::new(move |connection| {
            Box::pin(async move {
                // A caller that was cancelled while its request waited may have released the locks.
                if !reply.is_closed() {
                    let _ = reply.send(connection.request(attempt).await);
                }
            })
        });
        let sent = self.requests.send(Request::Call(call));
        sent.map_err(|_| ended())?;
        loop {
            tokio::select! {
                biased;
                discarded = self.discard_news() => discarded?,
                result = &mut replied => return result.map_err(|_| ended())?,
            }
        }
    }

    /// Waits for news while there is no stream. Only a fatal failure to connect again matters then.
    async fn discard_news(&mut self) -> Result<(), Stop> {
        match self.news().await {
            (false, SlotNews::Broken(stop)) => Err(stop),
            _ => Ok(()),
        }
    }
}

fn ended() -> Stop {
    let ended = anyhow!("internal error: the task of the side connection ended");
    Stop::new(Exit::Error, ended)
}

/// A handle for other tasks than the publisher. It does not disturb the regular check.
#[derive(Clone)]
pub struct Refresh {
    requests: mpsc::Sender<oneshot::Sender<SlotFacts>>,
    reconnect: Arc<Notify>,
}

impl Refresh {
    /// Returns fresh facts, or `None` if the check fails.
    pub async fn facts(&self) -> Option<SlotFacts> {
        let (reply, replied) = oneshot::channel();
        self.requests.send(reply).await.ok()?;
        replied.await.ok()
    }

    /// Closes the monitor's connection and opens another. The driver receives the same news as when the
    /// server closes it.
    pub fn reconnect(&self) {
        self.reconnect.notify_one();
    }
}

type Requests = mpsc::UnboundedReceiver<Request>;
type NewsSender = mpsc::Sender<(bool, SlotNews)>;

/// The task's loop. It ends when the [`Monitor`] is dropped.
async fn run(
    mut connection: MonitorConnection,
    mut requests: Requests,
    news: NewsSender,
    mut refreshes: mpsc::Receiver<oneshot::Sender<SlotFacts>>,
    reconnect: Arc<Notify>,
) {
    let mut polls = interval(CLOSED_POLL);
    polls.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let (is_result, next) = tokio::select! {
            request = requests.recv() => match request {
                None => return,
                Some(Request::Check(note)) => {
                    let facts = connection.request(move |connection| Box::pin(connection.check(Some(note.clone()))));
                    (true, result_of(facts.await))
                }
                Some(Request::Snapshot) => match connection.snapshot().await {
                    Ok(snapshot) => (false, SlotNews::Snapshot(snapshot)),
                    Err(error) => {
                        debug!("cannot take a snapshot: {error:#}");
                        // If the receiver is gone, the next send ends the task.
                        let _ = news.send((false, SlotNews::Snapshot(None))).await;
                        connection.close();
                        (false, reopen(&mut connection).await)
                    }
                },
                Some(Request::Call(call)) => {
                    call(&mut connection).await;
                    continue;
                }
            },
            Some(reply) = refreshes.recv() => match refresh(&mut connection, reply).await {
                Some(next) => (false, next),
                None => continue,
            },
            () = reconnect.notified() => {
                if !connection.close() {
                    continue;
                }
                (false, reopen(&mut connection).await)
            }
            _ = polls.tick() => {
                if !connection.is_closed_by_server() {
                    continue;
                }
                (false, reopen(&mut connection).await)
            }
        };
        if news.send((is_result, next)).await.is_err() {
            return;
        }
    }
}

/// Runs a check for [`Refresh::facts`]. Returns news if it was the first to find the connection lost.
async fn refresh(
    connection: &mut MonitorConnection,
    reply: oneshot::Sender<SlotFacts>,
) -> Option<SlotNews> {
    let before = connection.times_opened();
    match connection
        .request(|connection| Box::pin(connection.check(None)))
        .await
    {
        Ok(facts) => {
            // If the receiver is gone, the facts are not needed.
            let _ = reply.send(facts);
            (connection.times_opened() != before).then_some(SlotNews::Reconnected)
        }
        Err(Failure::Fatal(_)) => None,
        Err(failure) => Some(failed(failure)),
    }
}

async fn reopen(connection: &mut MonitorConnection) -> SlotNews {
    let opened = connection.request(|_| Box::pin(async { Ok(()) })).await;
    opened.map_or_else(failed, |()| SlotNews::Reconnected)
}

fn result_of(check: Result<SlotFacts, Failure>) -> SlotNews {
    check.map_or_else(failed, |facts| SlotNews::Fine(checked(&facts)))
}

fn failed(failure: Failure) -> SlotNews {
    match failure {
        Failure::Fatal(stop) => SlotNews::Broken(stop),
        Failure::Transient(error) if error.is::<ServerShutdown>() => SlotNews::ServerShutdown,
        Failure::Transient(error) => SlotNews::Unknown(error),
    }
}

/// Extracts the facts that the engine needs.
fn checked(facts: &SlotFacts) -> Checked {
    let slot = facts.slot.as_ref();
    Checked {
        server: facts.server.identity(),
        walsender_pid: slot.and_then(|slot| slot.active_pid),
        is_walsender_busy: facts.holder.as_ref().is_some_and(|holder| holder.at_work),
        epoch: facts.state.epoch(),
        reserved: facts.state.positions().reserved_lsn,
        stored_progress: facts.state.positions().confirmed_lsn,
        confirmed_flush_lsn: slot.and_then(|slot| slot.confirmed_flush_lsn),
        wal_end: facts.server.wal_lsn,
        is_publication_changing: facts.is_changing,
        has_synchronous_standby: !facts.server.synchronous_standby_names.is_empty(),
        has_backfill: facts.to_publish().is_some(),
        copies: SlotCopies {
            is_failover_slot: slot.is_some_and(|slot| slot.failover == Some(true)),
            has_physical_slot: facts.has_physical_slot,
            flushed: facts.standbys.clone(),
        },
    }
}
