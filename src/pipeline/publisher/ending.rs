//! How a stream ends: what is noted of it, and what is said of it when it was the last one.

use std::time::Duration;

use anyhow::anyhow;
use bytesize::ByteSize;
use tokio_postgres::error::SqlState;
use tracing::{debug, info, warn};

use super::Publisher;
use crate::{
    backoff::Backoff,
    core::{Undecodable, wal::position::Lsn},
    error::{Exit, Failure, Stop},
    memory::NoRoom,
    observe::snapshot::Role,
    postgres::{
        client::{quote::literal, server_error::ServerError},
        outbox::gap::at_stake,
        slot::{
            facts::SlotFacts,
            monitor::{Answer, Question},
            publication::{Missed, Unlogged},
        },
    },
};

/// How long a stop waits for its last note in `walpost.slot`.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// A transaction that the server could not decode so often is named, with the way to pass it.
const NAMED: u32 = 2;

/// The longest pause before such a transaction is tried again: each time the server decodes all of it.
const STUCK_PAUSE: Duration = Duration::from_secs(300);

/// A transaction that the server cannot decode.
pub(super) struct Stuck {
    commit: Lsn,
    times: u32,
    pauses: Backoff,
}

impl Stuck {
    fn at(commit: Lsn) -> Self {
        Stuck {
            commit,
            times: 0,
            pauses: Backoff::new(Duration::from_millis(200), STUCK_PAUSE),
        }
    }

    pub fn pauses(&mut self) -> &mut Backoff {
        &mut self.pauses
    }
}

impl Publisher {
    /// A stop that asks for the operator reports how much is waiting.
    pub(super) async fn last_words(&mut self, stop: Stop) -> Stop {
        let stop = self.behind(stop).await;
        let facts = self.state.lock().slot.clone();
        let Some((facts, _)) = facts.filter(|_| stop.exit == Exit::Slot) else {
            return stop;
        };
        match at_stake(&self.info, &self.names, &facts).await {
            Some(stake) => Stop::new(Exit::Slot, anyhow!("{stop}. {stake}")),
            None => stop,
        }
    }

    /// Rows that are left to the next stream. What a standby had read is its successor's to send.
    pub(super) fn in_flight(&self) -> usize {
        match self.state.lock().role {
            Role::Standby => 0,
            Role::None | Role::Publisher => self.driver.in_flight(),
        }
    }

    /// However it ends: where the slot stands, and what is left.
    pub(super) fn log_end(&mut self) {
        let (rows, confirmed) = (self.in_flight(), self.driver.confirmed().max(self.stands()));
        let state = self.state.lock();
        let end = state
            .slot
            .as_ref()
            .and_then(|(facts, _)| facts.server.wal_lsn)
            // Without a slot nothing is behind it.
            .filter(|_| confirmed > Lsn::ZERO);
        let left = end.map(|end| ByteSize(end.bytes().saturating_sub(confirmed.bytes())));
        info!(
            slot = self.names.slot,
            %confirmed,
            in_flight_rows = rows,
            wal_behind_it = left.map_or("unknown".into(), |left| left.to_string()),
            "stopped"
        );
    }

    /// Where the slot stood at the last look.
    fn stands(&self) -> Lsn {
        let state = self.state.lock();
        let facts = state.slot.as_ref().map(|(facts, _)| facts);
        facts.and_then(SlotFacts::confirmed).unwrap_or(Lsn::ZERO)
    }

    /// What is behind a stop, seen from the catalogue of now.
    async fn behind(&mut self, stop: Stop) -> Stop {
        if self.note_missed(&stop).await || stop.exit != Exit::Policy {
            return stop;
        }
        match self.check().await {
            // A publication that leaves a column out makes each event look broken, and repairing
            // events would be in vain.
            Err(Failure::Stop(cause)) if cause.exit != Exit::Policy => {
                warn!("{stop}");
                self.note_missed(&cause).await;
                cause
            }
            _ => stop,
        }
    }

    /// Rows that never came by the slot: only this note records what to recover. `false`: it is no such
    /// stop.
    pub(super) async fn note_missed(&mut self, stop: &Stop) -> bool {
        let after = match stop.cause.downcast_ref::<Missed>() {
            Some(missed) => missed.after,
            None if stop.cause.is::<Unlogged>() => self.stands(),
            None => return false,
        };
        let question = Question::Missed { after };
        let answer = self.monitor.ask_now(question).await;
        if !matches!(answer, Answer::Noted) {
            warn!(
                ?answer,
                "cannot record in walpost.slot that rows were missed"
            );
        }
        true
    }

    /// However the publisher ends, nothing beyond the confirmed position is ours. Left undone, it only
    /// makes the next start less strict.
    pub(super) async fn release(&mut self) {
        let Some((epoch, confirmed)) = self.left else {
            return;
        };
        let released = self.lower_reserve(epoch, confirmed);
        if let Ok(Ok(())) = tokio::time::timeout(RELEASE_TIMEOUT, released).await {
            return;
        }
        debug!("reserved_lsn was not lowered");
    }

    /// If it fails, the next attempt sends the same rows and tries again.
    async fn advance(&mut self, left: &Undecodable, epoch: i64) {
        // Each attempt names a later end of the same letters, which a standby that lags would never reach.
        let awaited = self.awaited.take().zip(left.past_letters);
        let awaited = awaited.map(|((to, letters_end), (now, _))| (to.min(now), letters_end));
        let steps = [
            left.settled.map(|to| (to, Lsn::ZERO)),
            awaited,
            left.past_letters,
        ];
        let mut reached = None;
        for (to, letters_end) in steps.into_iter().flatten() {
            if reached.replace(to) >= Some(to) {
                continue;
            }
            let question = Question::Advance {
                epoch,
                to,
                letters_end,
            };
            match self.monitor.ask_now(question).await {
                Answer::Advanced => self.driver.slot_stands(to.lsn()),
                Answer::StandbyBehind(standby) => {
                    self.awaited = Some((to, letters_end));
                    return warn!(
                        "slot {} cannot pass its last dead letters until physical slot {standby} has reached {letters_end}: let that standby catch up",
                        self.names.slot
                    );
                }
                answer => return debug!(?answer, "the slot was not advanced"),
            }
        }
    }

    /// The server could not decode a transaction. What is settled before it is passed; when the same
    /// one fails again and again, it is named.
    pub(super) async fn undecodable(
        &mut self,
        failure: Failure,
        left: Undecodable,
        epoch: i64,
    ) -> Failure {
        self.advance(&left, epoch).await;
        let (error, commit) = match (failure, left.commit_lsn) {
            (Failure::Passing(error), Some(commit)) => (error, commit),
            (Failure::Passing(error), None) => {
                let slot = &self.names.slot;
                return Failure::Passing(error.context(format!(
                    "the server fails before it names a transaction. If it goes on, stop this publisher, run `SELECT pg_drop_replication_slot({})` and \
                     `walpost recover`, and start it again",
                    literal(slot)
                )));
            }
            (stop, _) => return stop,
        };
        let before = self.stuck.take().filter(|stuck| stuck.commit == commit);
        let mut stuck = before.unwrap_or_else(|| Stuck::at(commit));
        stuck.times += 1;
        let times = stuck.times;
        self.stuck = Some(stuck);
        if times < NAMED {
            return Failure::Passing(error);
        }
        let (slot, minutes) = (&self.names.slot, STUCK_PAUSE.as_secs() / 60);
        let text = if error.is::<NoRoom>() {
            format!(
                "slot {slot} is stuck at the transaction that commits at {commit}: {error:#}. To leave out the whole transaction, stop this publisher and run \
                 `walpost skip --transaction {commit} --reason TEXT` under the same or a lower memory limit"
            )
        } else {
            format!(
                "slot {slot} is stuck: the server cannot decode the transaction that commits at {commit}: {error:#}. The pause between attempts grows to \
                 {minutes} minutes. If the cause cannot be repaired, stop this publisher and skip the transaction with `walpost skip --transaction {commit} \
                 --reason TEXT`"
            )
        };
        self.state.lock().stuck = Some((commit, text.clone()));
        Failure::Passing(anyhow!(text))
    }

    /// The stream ended with an error. 42704 is the code of a missing slot and of a publication that
    /// did not exist at some position of the stream: the catalogue of now tells them apart.
    pub(super) async fn explain(&mut self, failure: Failure) -> Failure {
        let Failure::Passing(error) = failure else {
            return failure;
        };
        if ServerError::code_of(&error) != Some(SqlState::UNDEFINED_OBJECT) {
            return Failure::Passing(error);
        }
        match self.check().await {
            Ok(facts) => {
                let confirmed = facts.slot.and_then(|slot| slot.confirmed_flush_lsn);
                let missed = Missed {
                    publication: self.names.publication.clone(),
                    after: confirmed.unwrap_or(Lsn::ZERO),
                };
                let text = format!(
                    "slot {} cannot be read any further: {error:#}",
                    self.names.slot
                );
                Stop::new(Exit::Slot, anyhow::Error::new(missed).context(text)).into()
            }
            Err(Failure::Stop(stop)) => stop.into(),
            Err(Failure::Passing(_)) => Failure::Passing(error),
        }
    }
}
