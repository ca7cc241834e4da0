//! The SQL connection that a publisher keeps beside its replication stream. It has three jobs:
//!
//! - **Take the slot over** before a stream begins. That raises the *epoch* in `walpost.slot`, which
//!   fences the writes of any earlier publisher.
//! - **Check** regularly that slot and publication are unchanged. Each check first writes a
//!   [`Note`]: the publisher's progress, for `status` and for a later `recover`.
//! - **Release the slot** when the stream ends.
//!
//! It also listens for the NOTIFY of another publisher's take-over. Any role can send one, so it is
//! only a *hint* to check at once.
//!
//! Each job runs inside [`SideConnection::request`], which connects if necessary and sets a time limit.
//!
//! # Invariant
//!
//! Progress is written only to the server that the stream reads. A new connection may lead to a promoted
//! standby or to a restored copy, where the same LSNs name other WAL. So it counts as *verified* only
//! once it has taken the slot over, or has seen our walsender read the slot.

use std::{
    pin::Pin,
    time::{Duration, Instant},
};

use anyhow::anyhow;
use jiff::Timestamp;
use tokio::{sync::watch, time::timeout};
use tokio_postgres::{Client, Notification};
use tracing::{debug, warn};

use super::{
    Seen, StreamEnd, TakeOver,
    statements::{self, unless_locked},
};
use crate::{
    base::{error::Failure, growing_timeout::GrowingTimeout},
    core::{Note, RESERVE, ledger::ConfirmedLsn, wal::position::Lsn},
    postgres::{
        client::{
            conninfo::ConnInfo,
            error::{CannotConnectNow, of_statement},
            quote::ident,
            settings, sql,
        },
        slot::{
            changes::warn_of_rewrite,
            diagnosis::health,
            facts::{Names, SlotFacts},
            horizon::{self, PendingHorizon, PendingHorizons},
            position::reserve_after_loss,
            query::{Prepared, QueryVariant, facts_in, prepare, variant},
            sequence,
            store::SlotStore,
            timeline::History,
        },
    },
};

/// The time limit of a request, including the time to connect, and how far it grows.
const TIMEOUT: Duration = Duration::from_secs(10);
const LONGEST_TIMEOUT: Duration = Duration::from_secs(40);

/// More hints than this on one connection cannot all be take-overs, and they delay its replies.
const FLOOD: u64 = 100;

/// The notifications of take-overs that one connection has received.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Hints {
    /// The highest epoch that they name.
    pub epoch: i64,
    count: u64,
}

/// The server refuses new connections.
#[derive(Debug, thiserror::Error)]
#[error("the server is starting or stopping")]
pub(super) struct ServerStopping;

/// What became of the note of a check.
enum NoteOutcome {
    /// There was nothing to write, or the connection is not verified.
    Skipped,
    Written,
    /// Another session holds a lock. The text is the warning.
    Locked(String),
}

pub(super) type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// One run of a request, on an open connection.
pub(super) type Attempt<'a, T> = BoxFuture<'a, Result<T, Failure>>;

pub(super) struct SideConnection {
    info: ConnInfo,
    names: Names,
    /// Passes each check's facts on to metrics and `status`.
    seen: Seen,
    hints: watch::Sender<Hints>,
    client: Option<Client>,
    times_opened: u64,
    timeout: GrowingTimeout,
    /// `client` is known to be connected to the server of our stream.
    is_verified: bool,
    /// Cleared for good by a flood of notifications.
    is_listening: bool,
    /// After a promotion: where the server's timeline left the one that the slot was last read on.
    history: History,
    /// The text of the check's query depends on the server and its schema. The last check used this one.
    variant: Option<QueryVariant>,
    /// The statements of that variant, prepared on `client`.
    prepared: Option<Prepared>,
    /// The warning for the last note, if a lock kept it from being written.
    lock_warning: Option<String>,
    /// The warnings of the last check, without their digits.
    warned: Vec<String>,
    /// WAL positions, each with the oldest transaction that was open there. Once the slot has passed
    /// one, `release` may record it, so that a later `recover` publishes fewer rows again.
    pending_horizons: PendingHorizons,
    /// The slot has the rows of all transactions below this id. They had ended when a check on this
    /// connection found the publication unchanged.
    streamed_xid: Option<u64>,
}

impl SideConnection {
    pub fn new(info: ConnInfo, names: Names, seen: Seen, hints: watch::Sender<Hints>) -> Self {
        SideConnection {
            info,
            names,
            seen,
            hints,
            client: None,
            times_opened: 0,
            timeout: GrowingTimeout::new(TIMEOUT, LONGEST_TIMEOUT),
            is_verified: false,
            is_listening: true,
            history: History::default(),
            variant: None,
            prepared: None,
            lock_warning: None,
            warned: Vec::new(),
            pending_horizons: PendingHorizons::default(),
            streamed_xid: None,
        }
    }

    pub fn times_opened(&self) -> u64 {
        self.times_opened
    }

    pub fn is_closed_by_server(&self) -> bool {
        self.client.as_ref().is_some_and(Client::is_closed)
    }

    /// Returns whether it was open.
    pub fn close(&mut self) -> bool {
        self.client.take().is_some()
    }

    /// Runs a request, and closes the connection after a transient failure. A flood of
    /// notifications makes it run twice, so each request must be safe to repeat.
    pub async fn request<T>(
        &mut self,
        attempt: impl for<'a> Fn(&'a mut Self) -> Attempt<'a, T>,
    ) -> Result<T, Failure> {
        let (mut hints, is_listening) = (self.hints.subscribe(), self.is_listening);
        let is_flood = move |hints: &Hints| is_listening && hints.count > FLOOD;
        let flood = async move { hints.wait_for(is_flood).await.is_ok() };
        let first = tokio::select! {
            result = self.attempt(&attempt) => Some(result),
            true = flood => None,
        };
        let result = match first {
            Some(result) => result,
            // The reply would come after all notifications. The next connection does not listen.
            None => {
                self.client = None;
                self.attempt(&attempt).await
            }
        };
        if let Err(Failure::Transient(_)) = result {
            self.client = None;
            (self.seen)(None);
        }
        result
    }

    async fn attempt<T>(
        &mut self,
        attempt: &impl for<'a> Fn(&'a mut Self) -> Attempt<'a, T>,
    ) -> Result<T, Failure> {
        let limit = self.timeout.get();
        let began = Instant::now();
        let connected = async {
            if self.stop_listening_to_flood() || self.client.as_ref().is_none_or(Client::is_closed)
            {
                self.connect().await?;
            }
            attempt(self).await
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

    /// Records where the stream has ended, and gives back the LSNs that it had reserved beyond that.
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
        let (client, slot) = (self.client(), &self.names.slot);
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

    /// Raises the epoch, unless another publisher was quicker, and returns the new one.
    pub async fn take_over(&mut self, mut claim: TakeOver) -> Result<i64, Failure> {
        let (client, slot) = (self.client(), &self.names.slot);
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
                statements::notify(client, slot, epoch).await?;
                unless_locked(statements::write_horizon(client).await)?;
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
            Err(error) if statements::is_locked(&error) => {
                let ended = statements::end_waits(client, slot).await;
                ended.map_err(|error| self.failure(error))?;
                let holders = statements::holders(client).await;
                Err(Failure::Transient(anyhow!(
                    "slot {slot} cannot be taken over, as its row in walpost.slot is locked by {holders}: end that transaction"
                )))
            }
            Err(error) => Err(self.failure(error)),
        }
    }

    /// Writes the note, then returns the facts if slot and publication are healthy.
    pub async fn check(&mut self, note: Option<Note>) -> Result<SlotFacts, Failure> {
        let walsender = note.as_ref().map(|note| note.pid);
        let mut facts = self.write_and_query(note.as_ref()).await?;
        self.history.complete(&self.info, &mut facts).await?;
        let verdict = health(&facts, &self.names);
        let recorded = self.record_findings(&facts, verdict.is_ok()).await;
        recorded.map_err(|error| self.failure(error))?;
        if verdict.is_ok() && !facts.is_changing {
            self.streamed_xid = self.pending_horizons.newest_xid();
        }
        self.pending_horizons.prune(facts.confirmed());
        // The epoch proves nothing: after a restore another publisher may have our number.
        let reader = facts.slot.as_ref().and_then(|slot| slot.active_pid);
        self.is_verified |= walsender.is_some() && reader == walsender;
        (self.seen)(Some(&facts));
        if facts.server.in_recovery {
            // A standby shows an earlier state of the slot.
            return Err(Failure::Transient(anyhow!(
                "database {} is on a standby in recovery, not on the primary",
                self.info.database
            )));
        }
        let mut warnings = verdict?;
        warnings.extend(self.lock_warning.clone());
        self.warn_once(&warnings);
        Ok(facts)
    }

    /// Records two things that a check can find. One is the loss of the slot. The other is a table that
    /// a migration has rewritten. Only a running publisher can tell that this hid no rows.
    async fn record_findings(
        &self,
        facts: &SlotFacts,
        is_healthy: bool,
    ) -> Result<(), tokio_postgres::Error> {
        let state = &facts.state;
        if let (Some(epoch), Some(was)) = (state.epoch(), state.positions().reserved_lsn)
            && let Some(reserve) = reserve_after_loss(facts)
        {
            unless_locked(self.store().record_loss(epoch, was, reserve).await)?;
        }
        if is_healthy
            && !facts.server.in_recovery
            && warn_of_rewrite(facts, &self.names).is_some()
            && let (Some(was), Some(current)) = (state.fingerprint(), facts.fingerprint())
        {
            unless_locked(self.store().record_fingerprint(was, &current).await)?;
        }
        Ok(())
    }

    /// Writes the note and reads the facts, pipelined in one round trip. It guesses that the query is
    /// still that of the last check, and asks a second time if not.
    ///
    /// The order of the statements matters. The horizon is read before the note adds WAL, and the
    /// facts are read last, so that they include the note.
    async fn write_and_query(&mut self, note: Option<&Note>) -> Result<SlotFacts, Failure> {
        let (client, names) = (self.client(), &self.names);
        // The one write that needs no verified connection: this position is confirmed to the server as
        // soon as the check has succeeded, so it must be noted first.
        let settled = async {
            let Some((epoch, settled)) = note.and_then(|note| Some((note.epoch, note.settled?)))
            else {
                return Ok(());
            };
            self.store().note_settled(epoch, settled).await
        };
        let written = async {
            let Some(note) = note.filter(|_| self.is_verified) else {
                return Ok((None, NoteOutcome::Skipped));
            };
            // Without a horizon, `recover` only publishes more rows again.
            let horizon = async {
                self.variant.as_ref().filter(|it| it.reads_transactions())?;
                PendingHorizon::current(client).await.ok()
            };
            let (horizon, outcome) = tokio::join!(biased; horizon, self.write(note));
            Ok::<_, Failure>((horizon, outcome?))
        };
        let variant = variant(client, names, self.prepared.as_ref());
        let expected = async {
            let facts = facts_in(
                client,
                names,
                self.variant.as_ref()?,
                self.prepared.as_ref(),
            );
            facts.await.ok()
        };
        let prepared = async {
            match (&self.variant, &self.prepared) {
                (Some(variant), None) => prepare(client, variant).await.ok(),
                (_, prepared) => prepared.clone(),
            }
        };
        let (settled, written, variant, expected, prepared) =
            tokio::join!(biased; settled, written, variant, expected, prepared);
        let (horizon, outcome) = written?;
        let variant = variant.map_err(|error| self.failure(error))?;
        let (facts, prepared) = match expected.filter(|_| self.variant.as_ref() == Some(&variant)) {
            Some(facts) => (Ok(facts), prepared),
            None => (facts_in(client, names, &variant, None).await, None),
        };
        (self.variant, self.prepared) = (Some(variant), prepared);
        if let Some(horizon) = horizon {
            self.pending_horizons.push(horizon);
        }
        match outcome {
            NoteOutcome::Skipped => {}
            NoteOutcome::Written => self.lock_warning = None,
            NoteOutcome::Locked(warning) => self.lock_warning = Some(warning),
        }
        let facts = facts.map_err(|error| self.failure(error))?;
        // Facts that stop the publisher say more than the error of the note that they caused.
        match settled {
            Err(error) if !facts.server.in_recovery && health(&facts, &self.names).is_ok() => {
                Err(self.failure(error))
            }
            _ => Ok(facts),
        }
    }

    /// Writes the note's progress. A lock on the table is only a warning, because a failed check would
    /// stop all sending.
    async fn write(&self, note: &Note) -> Result<NoteOutcome, Failure> {
        if note.is_empty() {
            return Ok(NoteOutcome::Skipped);
        }
        let slot = &self.names.slot;
        let written = async {
            self.store().record_progress(note).await?;
            if note.horizon {
                statements::write_horizon(self.client()).await?;
            }
            Ok(())
        };
        match written.await {
            Ok(()) => Ok(NoteOutcome::Written),
            Err(error) if statements::is_locked(&error) => {
                let holders = statements::holders(self.client()).await;
                Ok(NoteOutcome::Locked(format!(
                    "the progress of slot {slot} cannot be written, as walpost.slot or walpost.mark is locked by {holders}. Publishing \
                     goes on, but the slot moves at most {} MiB further: end that transaction",
                    RESERVE >> 20
                )))
            }
            Err(error) => Err(self.failure(error)),
        }
    }

    /// Logs the warnings that the last check did not have. Their figures may differ.
    fn warn_once(&mut self, warnings: &[String]) {
        let kind = |text: &String| text.replace(|c: char| c.is_ascii_digit(), "");
        let kinds: Vec<_> = warnings.iter().map(kind).collect();
        for (warning, kind) in warnings.iter().zip(&kinds) {
            if !self.warned.contains(kind) {
                warn!("{warning}");
            }
        }
        self.warned = kinds;
    }

    /// A missing privilege stops the publisher; every other error is transient.
    fn failure(&self, error: tokio_postgres::Error) -> Failure {
        of_statement(error, "check the slot", &self.info)
    }

    /// Returns `true` when it first detects a flood. A new connection is then the fastest way to a
    /// reply.
    fn stop_listening_to_flood(&mut self) -> bool {
        let count = self.hints.borrow().count;
        if !self.is_listening || count <= FLOOD {
            return false;
        }
        self.is_listening = false;
        warn!(
            "{count} notifications reported a take-over of slot {} that did not happen: they are ignored until this process restarts, and \
             only the regular check detects a take-over. Any role that may connect can send them: REVOKE CONNECT ON DATABASE {} FROM \
             PUBLIC",
            self.names.slot,
            ident(&self.info.database),
        );
        true
    }

    async fn connect(&mut self) -> Result<(), Failure> {
        (self.client, self.prepared, self.is_verified) = (None, None, false);
        self.pending_horizons = PendingHorizons::default();
        self.streamed_xid = None;
        let application = format!("walpost:{}", self.names.slot);
        let (hints, slot) = (self.hints.clone(), self.names.slot.clone());
        if self.is_listening {
            hints.send_if_modified(|hints| {
                hints.count = 0;
                false
            });
        }
        let on_notification = move |notification: Notification| {
            if let Some(epoch) = statements::heard(&notification, &slot) {
                hints.send_if_modified(|hints| {
                    hints.epoch = hints.epoch.max(epoch);
                    hints.count += 1;
                    hints.count <= FLOOD + 1
                });
            }
        };
        let settings = settings::monitor_options(self.timeout.for_server());
        let connecting =
            sql::connect_and_hear(&self.info, &application, &settings, on_notification);
        let client = connecting.await.map_err(|failure| match failure {
            Failure::Transient(error) if error.is::<CannotConnectNow>() => {
                Failure::Transient(ServerStopping.into())
            }
            other => other,
        })?;
        if self.is_listening {
            let listening = statements::listen(&client).await;
            listening.map_err(|error| self.failure(error))?;
        }
        debug!("side connection open");
        self.client = Some(client);
        self.times_opened += 1;
        Ok(())
    }
}
