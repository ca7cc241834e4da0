//! The supervisor of a publisher: it takes the slot over, runs the event loop (the *driver*), and
//! retries.
//!
//! Each attempt starts from what the database records, so no failure is repaired in place:
//!
//! ```text
//! check ─► connect ─► take the locks ─► take the slot over ─┬─► backfill one table ─► next attempt
//!                     (or stand by)                         └─► stream ─► signal: done
//! ```
//!
//! A transient failure of any step leads to the next attempt, after a pause. A fatal error that an
//! operator can repair *halts* the publisher: it stays alive but not ready until the repair. Any other
//! fatal error ends the process.
//!
//! A *backfill* publishes the existing rows of a table before the stream, if an operator has asked for that.

mod backfill;
mod explain;
mod halt;
mod marks;
mod promotion;
mod receipts;
mod search;
mod server;
mod slot;
mod standby;
mod take_over;
mod undecodable;

use std::{
    ops::ControlFlow,
    sync::Arc,
    time::{Duration, Instant},
};

use bytesize::ByteSize;
use tracing::info;

use self::{
    backfill::Backfills,
    explain::{explain_fatal, explain_stream_failure},
    halt::Halts,
    promotion::SentEvents,
    slot::{RELEASE_AT_EXIT, RELEASE_AT_HALT},
    take_over::Owned,
    undecodable::{StuckTransaction, UnreadableWal},
};
pub use self::{halt::OnFatal, slot::SlotKeeper};
use super::driver::Driver;
use crate::{
    base::{
        backoff::Backoff,
        error::{Exit, Failure, Stop},
    },
    config::Config,
    core::{
        Start, Undecodable, record::mapping::Mapping, session::BackfillRequested,
        wal::position::Lsn,
    },
    observe::{metrics::Metrics, snapshot::Role},
    os::{
        retry::{Attempted, Retried, keep_trying},
        shutdown::Shutdown,
    },
    postgres::{replication::session::ReplicationSession, slot::health::WaitedFor},
    sink::SinkIo,
    stop,
};

/// The longest pause between two attempts. After a failover, publishing is late by up to this time.
const LONGEST_PAUSE: Duration = Duration::from_secs(5);

/// An attempt that lasted this long counts as a success, so the next pause is short again.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(10);

/// The time that the server gets to release the locks of a closed stream, so that the next attempt does not stand by for them.
const LOCK_RELEASE: Duration = Duration::from_millis(200);

pub struct Publisher<Io: SinkIo> {
    config: Arc<Config>,
    /// Checks the replication slot, and keeps its row in table `walpost.slot`.
    slot: SlotKeeper,
    driver: Driver<Io>,
    backfills: Backfills,
    halts: Halts,
    /// The transaction that ended the last stream because the server could not decode it.
    stuck: Option<StuckTransaction>,
    /// Counts the streams that have failed at the same LSN before any transaction.
    unreadable_wal: UnreadableWal,
    sent: SentEvents,
    /// Key `mark_sent` of each table was found harmless. Later attempts do not repeat that check.
    has_checked_marks: bool,
    metrics: Arc<Metrics>,
    shutdown: Shutdown,
    /// The last transient error. A repeat of it is logged at debug level only.
    last_error: Option<String>,
}

/// What an attempt publishes once it owns the slot.
enum Work {
    Backfill(Box<Owned>),
    /// A session that has started replication at this LSN.
    Stream(Box<(ReplicationSession, Start)>, Lsn),
}

impl<Io: SinkIo> Publisher<Io> {
    pub fn new(
        config: Arc<Config>,
        mappings: Vec<Arc<Mapping>>,
        slot: SlotKeeper,
        driver: Driver<Io>,
        metrics: Arc<Metrics>,
        shutdown: Shutdown,
        on_fatal: OnFatal,
    ) -> Self {
        slot.state().lock().guarantee = Some(config.delivery.guarantee);
        Publisher {
            backfills: Backfills::new(mappings, config.postgres.receive_timeout),
            halts: Halts::new(on_fatal, &config),
            stuck: None,
            unreadable_wal: UnreadableWal::default(),
            sent: SentEvents::new(config.clone(), metrics.clone()),
            has_checked_marks: false,
            last_error: None,
            config,
            slot,
            driver,
            metrics,
            shutdown,
        }
    }

    /// Runs one attempt after another, until a signal or a fatal error.
    pub async fn run(&mut self) -> Result<(), Stop> {
        let pauses = Backoff::new(Duration::from_millis(200), LONGEST_PAUSE);
        let stop_requested = self.shutdown.requested.clone();
        let has_drained = keep_trying(self, pauses, &stop_requested).await?;
        if has_drained {
            Ok(())
        } else {
            self.exit_between_streams()
        }
    }

    /// Releases the slot, logs where it stands, and flushes the copies of dead letters.
    pub async fn finish(mut self) {
        self.slot.release(RELEASE_AT_EXIT).await;
        self.log_end();
        let copies = self.driver.finish_copies();
        self.shutdown.until_forced(copies).await;
        // Dropping a Kafka client waits for brokers that may be gone, and the process is about to end.
        std::mem::forget(self);
    }

    /// Takes the slot over, and starts the stream unless a backfill comes first.
    async fn start(&mut self) -> Result<Work, Failure> {
        let slot = &mut self.slot;
        let halts = &self.halts;
        let receive_timeout = self.config.postgres.receive_timeout;
        let connected = take_over::connect(slot, halts, receive_timeout).await;
        self.sent.report_if_undone(slot).await;
        let connected = connected?;
        if !self.has_checked_marks {
            marks::refuse_harmful(slot).await?;
            self.has_checked_marks = true;
        }
        // This comes before the locks, so that a standby publisher reports whether it could publish.
        self.driver.contact_brokers();
        let owned = take_over::acquire(slot, halts, connected, &self.config).await?;
        if owned.facts.to_publish().is_some() {
            slot.set_last_server(owned.server());
            return Ok(Work::Backfill(Box::new(owned)));
        }
        let start_lsn = owned.confirmed;
        let stream = take_over::start_stream(slot, &mut self.driver, owned).await?;
        Ok(Work::Stream(Box::new(stream), start_lsn))
    }

    /// Runs the work. `Break` ends the publisher, and `Continue` begins the next attempt at once.
    async fn publish(&mut self, work: Work) -> Attempted {
        match work {
            Work::Backfill(owned) => {
                self.slot.state().set_role(Role::Publisher, None);
                let backfill =
                    self.backfills
                        .run(&mut self.slot, &mut self.driver, &self.shutdown, *owned);
                // Other tables may follow, and then the stream.
                backfill.await.map(ControlFlow::Continue)
            }
            Work::Stream(stream, start_lsn) => {
                let (session, start) = *stream;
                self.stream(session, start, start_lsn)
                    .await
                    .map(ControlFlow::Break)
            }
        }
    }

    /// Publishes the stream. Returns `Ok` only after a signal, once all rows are confirmed.
    async fn stream(
        &mut self,
        session: ReplicationSession,
        start: Start,
        start_lsn: Lsn,
    ) -> Result<(), Failure> {
        // A stream that fails at the same transaction each time is no change of state.
        if self.stuck.is_none() {
            let slot = &self.slot.names().slot;
            info!(slot, %start_lsn, "replication started");
            self.last_error = None;
        }
        self.slot.state().set_role(Role::Publisher, None);
        let mut stream = session.into_stream(self.config.longest_message());
        let server = start.slot().map(|slot| slot.server.clone());
        let monitor = self.slot.monitor();
        let ended = self
            .driver
            .run(&mut stream, start, monitor, &self.shutdown)
            .await;

        if let Some((server, commit)) = server.zip(self.driver.take_last_sent()) {
            self.sent.add(server, commit);
        }
        let undecodable = self.driver.take_undecodable();
        let confirmed = self.driver.confirmed().max(start_lsn);
        self.slot.end_stream(confirmed);
        // Releasing records how far walpost has confirmed. `walpost recover` relies on that, and may
        // run as soon as the stream is dropped.
        match &ended {
            Ok(_) => self.slot.release(RELEASE_AT_EXIT).await,
            Err(failure) if undecodable.is_none() && may_need_recovery(failure) => {
                self.shutdown
                    .until_requested(self.slot.release(RELEASE_AT_HALT))
                    .await;
            }
            Err(_) => {}
        }
        drop(stream);
        let Err(failure) = ended else {
            return Ok(());
        };
        if let Some(undecodable) = undecodable {
            return Err(self.on_undecodable(&undecodable, confirmed, failure).await);
        }
        self.stuck = None;
        Err(explain_stream_failure(&mut self.slot, failure).await)
    }

    /// Advances the slot up to the transaction that the server cannot decode, so that the next stream
    /// does not repeat the rows before it. Returns the failure with advice for the operator.
    async fn on_undecodable(
        &mut self,
        undecodable: &Undecodable,
        confirmed: Lsn,
        failure: Failure,
    ) -> Failure {
        if let Some(advanced_to) = self.slot.advance(undecodable).await {
            self.driver.slot_advanced(advanced_to);
        }
        let failure = explain_stream_failure(&mut self.slot, failure).await;
        let Failure::Transient(error) = failure else {
            return failure;
        };
        Failure::Transient(match undecodable.commit_lsn {
            Some(commit) => undecodable::explain(&mut self.stuck, &self.slot, commit, error),
            None => self
                .unreadable_wal
                .explain(self.slot.names(), confirmed, error),
        })
    }

    /// Halts until an operator has repaired the cause, if the error allows that. Otherwise returns
    /// the error with its context.
    async fn on_fatal(&mut self, fatal: Stop) -> Result<(), Stop> {
        // A failover that loses the slot can end the stream with this error, and the halt may be long.
        let report = self.sent.report_if_undone(&self.slot);
        self.shutdown.until_requested(report).await;
        if !self.halts.waits_for(&self.slot, &fatal) {
            return Err(explain_fatal(&mut self.slot, fatal).await);
        }
        if self.config.postgres.auto_recover {
            // It creates no slot until a broker answers. A publisher that starts paused has asked none yet.
            self.driver.contact_brokers_again();
        }
        let halted = self.halts.wait(&mut self.slot, &self.shutdown, fatal);
        if halted.await? == Exit::Policy {
            self.driver.reset_circuit_breaker();
        }
        Ok(())
    }

    /// Decides the exit code for a signal between two streams. Rows of the last stream may be
    /// published again, because the server may have missed the last confirmation.
    fn exit_between_streams(&self) -> Result<(), Stop> {
        if self.is_standby() || !self.driver.has_unconfirmed_rows() {
            return Ok(());
        }
        let (left, mut next) = match self.driver.in_flight() {
            0 => (
                "before the server was seen to have the last position".into(),
                "may send the last rows again",
            ),
            rows => (format!("with {rows} unconfirmed rows"), "sends them again"),
        };
        if self.config.delivery.is_exactly_once() {
            next = "sends the rows that no receipt names";
        }
        Err(stop!(
            Exit::Grace,
            "stopped while not connected, {left}; the next `walpost run` {next}"
        ))
    }

    fn is_standby(&self) -> bool {
        self.slot.state().lock().role == Role::Standby
    }

    fn log_end(&self) {
        // Rows that a standby read before it lost the slot belong to the current publisher.
        let in_flight_rows = if self.is_standby() {
            0
        } else {
            self.driver.in_flight()
        };
        let confirmed = self.driver.confirmed().max(self.slot.last_seen_lsn());
        let wal_end = self
            .slot
            .last_facts()
            .and_then(|facts| facts.server.wal_lsn);
        let lag = wal_end
            // Without a slot there is no lag.
            .filter(|_| confirmed > Lsn::ZERO)
            .map(|end| ByteSize(end.bytes().saturating_sub(confirmed.bytes())));
        info!(
            slot = self.slot.names().slot,
            %confirmed,
            in_flight_rows,
            wal_behind_it = lag.map_or("unknown".into(), |lag| lag.to_string()),
            "stopped"
        );
    }
}

/// Returns whether the stream has ended at a change of slot, publication or table. The exception is a
/// stream that the server takes for a synchronous standby: the application's commits wait for it, so
/// it must close at once.
fn may_need_recovery(failure: &Failure) -> bool {
    matches!(failure, Failure::Fatal(fatal)
        if matches!(fatal.exit, Exit::Slot | Exit::Usage) && !fatal.cause.is::<WaitedFor>())
}

impl<Io: SinkIo> Retried for Publisher<Io> {
    async fn attempt(&mut self, pauses: &mut Backoff) -> Attempted {
        let began = Instant::now();
        let shutdown = self.shutdown.clone();
        let ended = match shutdown.until_requested(self.start()).await {
            Some(Ok(work)) => self.publish(work).await,
            Some(Err(failure)) => Err(failure),
            None => Ok(ControlFlow::Continue(())),
        };
        self.driver.disconnect_writer();
        if began.elapsed() >= BACKOFF_RESET_AFTER {
            pauses.reset();
            self.halts.reset_backoff();
        }
        match ended {
            Err(Failure::Fatal(fatal)) => self.on_fatal(fatal).await?,
            Err(Failure::Transient(reason)) if reason.is::<BackfillRequested>() => {
                info!("{reason}");
                self.slot.state().set_role(Role::None, None);
                tokio::time::sleep(LOCK_RELEASE).await;
            }
            ended => return ended,
        }
        Ok(ControlFlow::Continue(()))
    }

    fn failed(&mut self, error: &str) -> bool {
        self.metrics.restart("stream");
        self.slot.state().set_role(Role::None, Some(error.into()));
        self.last_error.replace(error.into()).as_deref() != Some(error)
    }

    fn pause(&mut self, pauses: &mut Backoff) -> Duration {
        match &mut self.stuck {
            Some(stuck) => stuck.pause(),
            None => pauses.pause(),
        }
    }
}
