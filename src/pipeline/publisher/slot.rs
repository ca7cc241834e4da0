//! The publisher's view of its slot between streams: checks, the epoch, and the bookkeeping in
//! `walpost.slot`. All requests go through the monitor connection, and all wait for their reply.

use std::{sync::Arc, time::Duration};

use tracing::{debug, warn};

use super::server::ServerId;
use crate::{
    base::error::{Failure, Stop},
    core::{Undecodable, record::mapping::Mapping, wal::position::Lsn},
    observe::snapshot::State,
    pipeline::primaries::PrimaryWatch,
    postgres::{
        client::conninfo::ConnInfo,
        slot::{
            facts::{Names, SlotFacts},
            monitor::{Monitor, StreamEnd, TakeOver},
            outboxes, position,
            publication::{Missed, Unlogged},
        },
    },
};

/// How long a stop waits for its last write to `walpost.slot`.
pub const RELEASE_AT_EXIT: Duration = Duration::from_secs(2);

/// The same where `recover` is likely to follow, which depends on that write.
pub const RELEASE_AT_HALT: Duration = Duration::from_secs(10);

pub struct SlotKeeper {
    info: ConnInfo,
    names: Arc<Names>,
    mappings: Vec<Arc<Mapping>>,
    state: Arc<State>,
    monitor: Monitor,
    primaries: Arc<PrimaryWatch>,
    /// The host of the newest replication connection, by its place in `postgres.url`.
    host: Option<usize>,
    has_passed_check: bool,
    /// The epoch of this process's last take-over.
    epoch: i64,
    /// The server's timeline at that take-over.
    timeline: u32,
    /// The server that rows were last read from.
    last_server: Option<ServerId>,
    /// The last stream, until it is released or the slot is taken over again.
    last_stream: Option<StreamEnd>,
}

impl SlotKeeper {
    pub fn new(
        info: ConnInfo,
        names: Arc<Names>,
        mappings: Vec<Arc<Mapping>>,
        state: Arc<State>,
        monitor: Monitor,
        primaries: Arc<PrimaryWatch>,
    ) -> Self {
        SlotKeeper {
            info,
            names,
            mappings,
            state,
            monitor,
            primaries,
            host: None,
            has_passed_check: false,
            epoch: 0,
            timeline: 0,
            last_server: None,
            last_stream: None,
        }
    }

    pub fn info(&self) -> &ConnInfo {
        &self.info
    }

    pub fn names(&self) -> &Names {
        &self.names
    }

    pub fn mappings(&self) -> &[Arc<Mapping>] {
        &self.mappings
    }

    pub fn state(&self) -> &State {
        &self.state
    }

    pub fn epoch(&self) -> i64 {
        self.epoch
    }

    /// Lends the monitor connection to the driver, which checks the slot while rows flow.
    pub fn monitor(&mut self) -> &mut Monitor {
        &mut self.monitor
    }

    /// Returns the `application_name` of the connections that read rows.
    pub fn application_name(&self) -> String {
        format!("walpost:{}", self.names.slot)
    }

    /// Returns the result of the last check, unless the monitor connection has failed since.
    pub fn last_facts(&self) -> Option<SlotFacts> {
        let state = self.state.lock();
        state.slot.as_ref().map(|(facts, _)| facts.clone())
    }

    /// Returns the slot's position at the last check, or zero.
    pub fn last_seen_lsn(&self) -> Lsn {
        let confirmed = self.last_facts().and_then(|facts| facts.confirmed());
        confirmed.unwrap_or(Lsn::ZERO)
    }

    /// Queries slot, publication and tables, and fails unless they are fit for publishing.
    pub async fn check(&mut self) -> Result<SlotFacts, Failure> {
        let facts = self.monitor.facts().await?;
        self.has_passed_check = true;
        Ok(facts)
    }

    /// Returns whether any check of this process has succeeded.
    pub fn has_passed_check(&self) -> bool {
        self.has_passed_check
    }

    /// Fails if `server` is a former primary.
    pub fn accept_server(&self, server: &ServerId) -> Result<(), Failure> {
        server.ensure_not_older(self.last_server.as_ref())
    }

    /// Notes the host of a replication connection that has just logged in. Fails if two primaries forbid a take-over there.
    pub fn accept_host(&mut self) -> Result<(), Failure> {
        self.host = self.info.last_login();
        self.primaries.admit(self.host)
    }

    /// Asks all hosts, and fails if two primaries forbid the take-over.
    pub async fn confirm_host(&self) -> Result<(), Failure> {
        self.primaries.survey_briefly().await;
        self.primaries.admit(self.host)
    }

    pub fn note_other_publisher(&self) {
        self.primaries.note_other_publisher(self.host);
    }

    pub fn set_last_server(&mut self, server: ServerId) {
        self.last_server = Some(server);
        self.primaries.set_last_read(self.host);
    }

    /// Starts a new epoch, which fences earlier publishers. The caller holds the locks.
    pub async fn take_over(
        &mut self,
        facts: &SlotFacts,
        confirmed: Lsn,
        is_exactly_once: bool,
    ) -> Result<(), Failure> {
        let last_epoch = facts.state.epoch();
        let claim = TakeOver {
            stands: confirmed,
            is_exactly_once,
            after: last_epoch.unwrap_or_default(),
            outboxes: outboxes::as_json(facts, &self.names),
            takes_messages: self.mappings.iter().any(|mapping| mapping.messages),
            hosts: self.info.sorted_hosts(),
            may_note: facts.server.version_num >= position::FIRST_VERSION,
        };
        self.epoch = self.monitor.take_over(claim).await?;
        self.timeline = facts.server.timeline;
        self.last_stream = None;
        Ok(())
    }

    /// Remembers how far the stream of the current epoch has confirmed.
    pub fn end_stream(&mut self, confirmed: Lsn) {
        self.last_stream = Some(StreamEnd {
            epoch: self.epoch,
            timeline: self.timeline,
            confirmed,
        });
    }

    /// Lowers `reserved_lsn` to what the last stream confirmed. `run`, `check` and `recover`
    /// compare the slot with it to detect that another reader moved the slot.
    pub async fn lower_reserve(&mut self) -> Result<(), Failure> {
        let Some(end) = self.last_stream else {
            return Ok(());
        };
        self.monitor.release(end).await
    }

    /// Tries to lower the reserve at a stop. A failure only makes the next start less strict.
    pub async fn release(&mut self, limit: Duration) {
        match tokio::time::timeout(limit, self.lower_reserve()).await {
            Ok(Ok(())) => self.last_stream = None,
            _ => debug!("reserved_lsn was not lowered"),
        }
    }

    /// Advances the slot over what was settled before an undecodable transaction, which the failed
    /// stream could not confirm. Returns the new position. After a failure the next attempt
    /// publishes the same rows and tries again.
    pub async fn advance(&mut self, left: &Undecodable) -> Option<Lsn> {
        let to = left.confirmed?;
        if let Err(answer) = self.monitor.advance(self.epoch, to).await {
            debug!(?answer, "the slot was not advanced");
            return None;
        }
        Some(to.lsn())
    }

    /// If the fatal error is about rows that the slot never delivered, records where `recover` has to
    /// start. Returns whether it is such an error.
    pub async fn record_missed_rows(&mut self, stop: &Stop) -> bool {
        let after = match stop.cause.downcast_ref::<Missed>() {
            Some(missed) => missed.after,
            None if stop.cause.is::<Unlogged>() => self.last_seen_lsn(),
            None => return false,
        };
        if let Err(answer) = self.monitor.record_missed(after).await {
            warn!(
                ?answer,
                "cannot record in walpost.slot that rows were missed"
            );
        }
        true
    }
}
