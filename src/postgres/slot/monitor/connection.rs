//! The SQL connection that a publisher keeps beside its replication stream, which cannot run queries.
//! It has three jobs:
//!
//! - **Take the slot over** before a stream begins. That raises the *epoch*, a counter in the slot's row
//!   of table `walpost.slot`. Writes name their epoch, so those of an earlier publisher have no effect.
//! - **Check** regularly that slot and publication are unchanged. An altered publication leaves rows out
//!   of the stream without any error, so an LSN is confirmed only after a check. Each check also writes
//!   a [`Note`]: the publisher's progress, and the *reserve*, the LSN up to which it may move the slot.
//! - **Record the end** of the stream, in [`MonitorConnection::release`].
//!
//! Each job runs inside [`MonitorConnection::request`], which connects if necessary and sets a time limit.
//! Between two checks the connection can also take a [snapshot](MonitorConnection::snapshot).
//!
//! # Invariant
//!
//! Progress and reserve are written only to the server that the stream reads. A new connection may lead to
//! a promoted standby or to a restored copy, where the same LSNs name other WAL. So it counts as *verified* only
//! once it has taken the slot over, or has seen our walsender read the slot.

use std::{
    pin::Pin,
    time::{Duration, Instant},
};

use anyhow::anyhow;
use jiff::Timestamp;
use tokio::time::timeout;
use tokio_postgres::Client;
use tracing::{debug, warn};

use super::{
    FactsObserver, StreamEnd, TakeOver,
    hints::{HintListener, announce_take_over},
    round_trip::{RoundTrip, Target},
    statements::{self, check_failure, ignore_lock_timeout},
};
use crate::{
    base::{error::Failure, growing_timeout::GrowingTimeout},
    core::{
        Note,
        ledger::ConfirmedLsn,
        wal::{position::Lsn, xid_snapshot::XidSnapshot},
    },
    postgres::{
        client::{conninfo::ConnInfo, error::CannotConnectNow, quote::ident, settings, sql},
        slot::{
            changes::warn_of_rewrite,
            diagnosis::health,
            entries,
            facts::{Names, SlotFacts},
            horizon::{self, PendingHorizons},
            position::reserve_after_loss,
            sequence,
            store::SlotStore,
            timeline::History,
        },
    },
};

/// The time limit of a request, including the time to connect. It doubles when it runs out, up to
/// `LONGEST_TIMEOUT`, because a slow server looks like a silent one.
const TIMEOUT: Duration = Duration::from_secs(10);
const LONGEST_TIMEOUT: Duration = Duration::from_secs(40);

/// The server refuses new connections.
#[derive(Debug, thiserror::Error)]
#[error("the server is starting or stopping")]
pub(super) struct ServerShutdown;

pub(super) type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// One run of a request, on an open connection.
pub(super) type Attempt<'a, T> = BoxFuture<'a, Result<T, Failure>>;

/// The monitor's connection. It is opened on demand, and again after each transient failure.
pub(super) struct MonitorConnection {
    info: ConnInfo,
    names: Names,
    /// Passes the result of each check on to the metrics and to `status`.
    observe: FactsObserver,
    /// Receives the notifications by which other publishers announce their take-overs.
    hints: HintListener,
    /// `None` while the connection is closed.
    client: Option<Client>,
    /// The host of `client`, by its place in `postgres.url`.
    host: Option<usize>,
    times_opened: u64,
    timeout: GrowingTimeout,
    /// `client` is known to be connected to the server of our stream.
    is_verified: bool,
    /// Sends the statements of each check.
    round_trip: RoundTrip,
    /// Finds out, after a promotion, where the server's timeline left the one that the slot was read on.
    timeline_history: History,
    /// The warnings of the last check, without their digits.
    last_warnings: Vec<String>,
    /// A *horizon* is an LSN with the oldest transaction that was open there. Checks during a stream
    /// add them. `release` records the newest that the slot has passed, so that `recover` repeats fewer rows.
    pending_horizons: PendingHorizons,
    /// The slot has the rows of all transactions below this ID. They had ended when a check on this
    /// connection found the publication unchanged. `release` records it for the clean-up of the outbox.
    streamed_xid: Option<u64>,
}

impl MonitorConnection {
    pub fn new(info: ConnInfo, names: Names, observe: FactsObserver, hints: HintListener) -> Self {
        MonitorConnection {
            info,
            names,
            observe,
            hints,
            client: None,
            host: None,
            times_opened: 0,
            timeout: GrowingTimeout::new(TIMEOUT, LONGEST_TIMEOUT),
            is_verified: false,
            round_trip: RoundTrip::default(),
            timeline_history: History::default(),
            last_warnings: Vec::new(),
            pending_horizons: PendingHorizons::default(),
            streamed_xid: None,
        }
    }

    /// Writes the note, and checks the slot and its publication. If both are healthy, it returns their
    /// *facts*: what the catalogue and `walpost.slot` say about them. Otherwise the error is fatal,
    /// unless the server cannot be reached or is a standby.
    ///
    /// The facts include the epoch and the pid that reads the slot. From those the caller decides
    /// whether the slot is still ours.
    pub async fn check(&mut self, note: Option<Note>) -> Result<SlotFacts, Failure> {
        let mut facts = self.write_note_and_query(note.as_ref()).await?;
        self.timeline_history
            .complete(&self.info, &mut facts)
            .await?;
        let verdict = health(&facts, &self.names);

        let recorded = self.record_findings(&facts, verdict.is_ok()).await;
        recorded.map_err(|error| self.failure(error))?;
        self.update_horizons(&facts, verdict.is_ok());
        if let Some(note) = note {
            self.is_verified |= is_read_by(&facts, note.pid);
            // Without our walsender on this server, the slot cannot advance, and these rows come again.
            if self.is_verified {
                let stored = entries::store(self.client(), &note.entries).await;
                stored.map_err(|error| self.failure(error))?;
            }
        }
        (self.observe)(Some(&facts));

        if facts.server.in_recovery {
            // A standby shows an earlier state of the slot, so its verdict does not count.
            return Err(Failure::Transient(anyhow!(
                "database {} is on a standby in recovery, not on the primary",
                self.info.database
            )));
        }
        let mut warnings = verdict?;
        warnings.extend(self.round_trip.lock_warning());
        self.log_new_warnings(&warnings);
        Ok(facts)
    }

    /// Runs the check's statements, which are in `round_trip.rs`.
    async fn write_note_and_query(&mut self, note: Option<&Note>) -> Result<SlotFacts, Failure> {
        let target = Target {
            client: self.client.as_ref().expect("each attempt connects first"),
            info: &self.info,
            names: &self.names,
            is_verified: self.is_verified,
        };
        let horizons = &mut self.pending_horizons;
        self.round_trip.run(target, note, horizons).await
    }

    /// Records two rare findings of a check in `walpost.slot`.
    async fn record_findings(
        &self,
        facts: &SlotFacts,
        is_healthy: bool,
    ) -> Result<(), tokio_postgres::Error> {
        let state = &facts.state;
        // The slot is missing, invalidated or moved. Its *reserve*, the LSN up to which walpost may
        // have confirmed, is lowered to the LSN up to which events are known to be published.
        if let (Some(epoch), Some(was)) = (state.epoch(), state.positions().reserved_lsn)
            && let Some(reserve) = reserve_after_loss(facts)
        {
            ignore_lock_timeout(self.store().record_loss(epoch, was, reserve).await)?;
        }
        // A migration has rewritten a table, which changes the publication's *fingerprint*, its recorded
        // description. Only a running publisher can tell that this hid no rows, so it accepts the new one.
        if is_healthy
            && !facts.server.in_recovery
            && warn_of_rewrite(facts, &self.names).is_some()
            && let (Some(was), Some(current)) = (state.fingerprint(), facts.fingerprint())
        {
            ignore_lock_timeout(self.store().record_fingerprint(was, &current).await)?;
        }
        Ok(())
    }

    /// Updates the fields that [`Self::release`] reads.
    fn update_horizons(&mut self, facts: &SlotFacts, is_healthy: bool) {
        if is_healthy && !facts.is_changing {
            self.streamed_xid = self.pending_horizons.newest_xid();
        }
        self.pending_horizons.prune(facts.confirmed());
    }

    /// Logs the warnings that the last check did not have. One that differs only in its figures is not new.
    fn log_new_warnings(&mut self, warnings: &[String]) {
        let kind = |text: &String| text.replace(|c: char| c.is_ascii_digit(), "");
        let kinds: Vec<_> = warnings.iter().map(kind).collect();
        for (warning, kind) in warnings.iter().zip(&kinds) {
            if !self.last_warnings.contains(kind) {
                warn!("{warning}");
            }
        }
        self.last_warnings = kinds;
    }

    /// Returns which transactions have finished, or `None` without a verified connection. On a promoted
    /// standby, the same IDs name other transactions.
    ///
    /// It runs outside of [`Self::request`]. It must not connect, and its quick answer must not shorten
    /// the time limit that a slow check needs.
    pub async fn snapshot(&self) -> anyhow::Result<Option<XidSnapshot>> {
        let Some(client) = self.client.as_ref().filter(|_| self.is_verified) else {
            return Ok(None);
        };
        tokio::select! {
            answer = timeout(self.timeout.get(), statements::current_snapshot(client)) => answer?.map(Some),
            true = self.hints.flood() => Err(anyhow!("notifications flood the connection")),
        }
    }

    /// Raises the epoch and returns the new one. It fails if another publisher was quicker.
    pub async fn take_over(&mut self, mut claim: TakeOver) -> Result<i64, Failure> {
        let client = self.client();
        let slot = &self.names.slot;
        // Checks record the settled LSN in a sequence. A publisher that cannot use it runs without.
        if claim.may_note {
            let warning = sequence::warning(client, slot, &self.info.user).await;
            if let Some(warning) = warning.map_err(|error| self.failure(error))? {
                warn!("{warning}");
                claim.may_note = false;
            }
        }
        let taken = async {
            let epoch = self.store().take_over(&claim).await?;
            if let Some(epoch) = epoch {
                announce_take_over(client, slot, epoch).await?;
                ignore_lock_timeout(statements::write_horizon(client).await)?;
            }
            Ok(epoch)
        };
        match taken.await {
            Ok(Some(epoch)) => {
                self.is_verified = true;
                Ok(epoch)
            }
            Ok(None) => Err(Failure::Transient(anyhow!(
                "another publisher took over slot {slot} meanwhile"
            ))),
            Err(error) if statements::is_lock_timeout(&error) => {
                // The lock's holder may be an earlier publisher whose commit waits for a standby.
                let cancelled = statements::cancel_waits_for_standby(client, slot).await;
                cancelled.map_err(|error| self.failure(error))?;
                let holders = statements::lock_holders(client).await;
                Err(Failure::Transient(anyhow!(
                    "slot {slot} cannot be taken over, as its row in walpost.slot is locked by {holders}: end that transaction"
                )))
            }
            Err(error) => Err(self.failure(error)),
        }
    }

    /// Records where the stream has ended, so that any move of the slot before the next stream is detected.
    pub async fn release(&self, end: StreamEnd) -> Result<(), Failure> {
        let released = async {
            // Progress may not be written here. Older progress is safe: it only causes repeats.
            if !self.is_verified {
                return self.store().release_unverified(end).await;
            }
            if let Some(horizon) = self.pending_horizons.newest_passed(end.confirmed) {
                horizon.write(self.client()).await?;
            }
            self.store().release(end, self.streamed_xid).await
        };
        released.await.map_err(|error| self.failure(error))
    }

    /// Advances the slot by SQL, for a stream that can no longer confirm.
    pub async fn advance(&self, epoch: i64, to: ConfirmedLsn) -> Result<(), Failure> {
        if !self.is_verified {
            let lost = anyhow!("the connection to the server of the stream was lost");
            return Err(Failure::Transient(lost));
        }
        let client = self.client();
        let slot = &self.names.slot;
        let advanced = statements::advance(client, slot, epoch, to).await;
        advanced.map_err(|error| self.failure(error))
    }

    /// Records that the stream lacks rows after this LSN. No check passes until `recover` has run.
    pub async fn record_missed(&self, after: Lsn) -> Result<(), Failure> {
        let recorded = self.store().record_missed_rows(after).await;
        recorded.map_err(|error| self.failure(error))
    }

    /// Returns a time before the transactions that committed after this position, if one is known.
    pub async fn time_before(&self, position: Lsn) -> Result<Option<Timestamp>, Failure> {
        let passed = horizon::newest(self.client(), position).await;
        let Some(passed) = passed.map_err(Failure::Transient)? else {
            return Ok(None);
        };
        let time = horizon::time_before(self.client(), &passed).await;
        time.map(Some).map_err(Failure::Transient)
    }

    pub fn times_opened(&self) -> u64 {
        self.times_opened
    }

    pub fn is_closed_by_server(&self) -> bool {
        self.client.as_ref().is_some_and(Client::is_closed)
    }

    /// Closes the connection, and returns whether it was open.
    pub fn close(&mut self) -> bool {
        self.client.take().is_some()
    }

    /// Runs one of the jobs above, and closes the connection after a transient failure. A flood of
    /// notifications makes the job run twice, so each must be safe to repeat.
    pub async fn request<T>(
        &mut self,
        job: impl for<'a> Fn(&'a mut Self) -> Attempt<'a, T>,
    ) -> Result<T, Failure> {
        let flood = self.hints.flood();
        let first = tokio::select! {
            result = self.attempt(&job) => Some(result),
            true = flood => None,
        };
        let result = match first {
            Some(result) => result,
            // The reply would come only after all notifications. The next connection does not listen.
            None => {
                self.client = None;
                self.attempt(&job).await
            }
        };
        if let Err(Failure::Transient(_)) = result {
            self.client = None;
            (self.observe)(None);
        }
        result
    }

    /// Connects if necessary and runs the job, both within the time limit.
    async fn attempt<T>(
        &mut self,
        job: &impl for<'a> Fn(&'a mut Self) -> Attempt<'a, T>,
    ) -> Result<T, Failure> {
        let limit = self.timeout.get();
        let began = Instant::now();
        let connected = async {
            if self.detect_flood()
                || self.client.as_ref().is_none_or(Client::is_closed)
                || self.info.prefers_other_than(self.host)
            {
                self.connect().await?;
            }
            job(self).await
        };
        let result = timeout(limit, connected).await;
        self.timeout
            .record(began.elapsed(), matches!(result, Ok(Ok(_))));
        result.unwrap_or_else(|_| {
            Err(Failure::Transient(anyhow!(
                "the check of slot {} had no answer within {} s",
                self.names.slot,
                limit.as_secs()
            )))
        })
    }

    fn client(&self) -> &Client {
        self.client.as_ref().expect("each attempt connects first")
    }

    fn store(&self) -> SlotStore<'_> {
        SlotStore::new(self.client(), &self.names.slot)
    }

    /// Classifies the error of a statement. A missing privilege is fatal, and every other error is transient.
    fn failure(&self, error: tokio_postgres::Error) -> Failure {
        check_failure(error, &self.info)
    }

    /// Returns `true`, and warns, when a flood of notifications has begun. A new connection is then the
    /// fastest way to a reply.
    fn detect_flood(&mut self) -> bool {
        let Some(count) = self.hints.give_up_if_flooded() else {
            return false;
        };
        warn!(
            "{count} notifications reported a take-over of slot {} that did not happen: they are ignored until this process restarts, and \
             only the regular check detects a take-over. Any role that may connect can send them: REVOKE CONNECT ON DATABASE {} FROM \
             PUBLIC",
            self.names.slot,
            ident(&self.info.database),
        );
        true
    }

    /// Opens a new connection. It may lead to another server, so what the last one has shown is forgotten.
    async fn connect(&mut self) -> Result<(), Failure> {
        self.client = None;
        self.is_verified = false;
        self.round_trip.on_new_connection();
        self.pending_horizons = PendingHorizons::default();
        self.streamed_xid = None;
        let application = format!("walpost:{}", self.names.slot);
        let on_notification = self.hints.on_new_connection(self.names.slot.clone());
        let settings = settings::monitor_options(self.timeout.for_server());
        let connecting =
            sql::connect_and_hear(&self.info, &application, &settings, on_notification);
        let client = connecting.await.map_err(|failure| match failure {
            Failure::Transient(error) if error.is::<CannotConnectNow>() => {
                Failure::Transient(ServerShutdown.into())
            }
            other => other,
        })?;
        self.host = self.info.last_login();
        let listening = self.hints.listen(&client).await;
        listening.map_err(|error| self.failure(error))?;
        debug!("side connection open");
        self.client = Some(client);
        self.times_opened += 1;
        Ok(())
    }
}

/// Returns whether the walsender with this process ID reads the slot. That identifies the server of our
/// stream. The epoch would not, because after a restore another publisher may have the same one.
fn is_read_by(facts: &SlotFacts, walsender: i32) -> bool {
    facts.slot.as_ref().and_then(|slot| slot.active_pid) == Some(walsender)
}
