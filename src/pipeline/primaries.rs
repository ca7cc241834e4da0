//! What a publisher does while two hosts of `postgres.url` are primaries. They are in *conflict* if both have the slot.
//!
//! # Invariants
//!
//! - During a conflict the process is not ready. It goes on publishing, or a former primary that boots would stop a healthy stream.
//! - During a conflict it takes the slot over only on the host that it last read. So a new process takes it over nowhere.
//! - While that host is one of two primaries, each new connection tries it first.
//!
//! A primary without the slot is a conflict only for a publisher that has paused there. It may be the new primary of a failover,
//! so a publisher that goes back from it must not be ready.
//!
//! # Example
//!
//! The publisher reads `db2` after a failover, and `db1` boots as a primary. `db1` has not answered, so it is asked again within
//! seconds. The publisher stays on `db2`, and `/ready` names both. When the operator has stopped `db1`, it is ready again.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use anyhow::anyhow;
use tokio::time::sleep;
use tracing::{error, info, warn};

use crate::{
    base::error::Failure,
    observe::snapshot::{Role, State},
    postgres::{
        admin::primaries::{Answer, FULL_GRACE, Primary, Survey, TwoPrimaries},
        client::conninfo::ConnInfo,
    },
};

/// The time between two surveys while the cluster looks as it should.
const INTERVAL: Duration = Duration::from_secs(60);

/// The same while a host is down, as it may return as a primary, or while nothing is published.
const INTERVAL_IN_DOUBT: Duration = Duration::from_secs(5);

/// The same during a conflict, for whose end a take-over may be waiting.
const INTERVAL_IN_CONFLICT: Duration = Duration::from_secs(1);

/// How long a take-over waits for a slow host. The next survey waits longer.
const GRACE: Duration = Duration::from_secs(1);

/// The same if a host was already silent, as a failover takes the slot over more than once.
const GRACE_AFTER_SILENCE: Duration = Duration::from_millis(250);

pub struct PrimaryWatch {
    info: ConnInfo,
    slot: String,
    state: Arc<State>,
    hosts: Mutex<KnownHosts>,
}

/// Each host is named by its place in `postgres.url`.
#[derive(Default)]
struct KnownHosts {
    survey: Survey,
    /// When that survey began.
    asked_at: Option<Instant>,
    last_read: Option<usize>,
    /// Another host than `last_read`, on which the publisher has paused.
    paused_on: Option<usize>,
}

impl KnownHosts {
    fn two_primaries(&self) -> Option<TwoPrimaries> {
        TwoPrimaries::among(self.survey.primaries())
    }

    fn conflict(&self) -> Option<TwoPrimaries> {
        let counts = |it: &&Primary| it.has_slot || Some(it.host) == self.paused_on;
        TwoPrimaries::among(self.survey.primaries().filter(counts))
    }

    /// Returns the primary that was last read, if there is another one to stray to.
    fn own_primary(&self) -> Option<&Primary> {
        self.two_primaries()?;
        let mut primaries = self.survey.primaries();
        primaries.find(|it| it.has_slot && Some(it.host) == self.last_read)
    }

    fn describe_conflict(&self) -> Option<String> {
        let two = self.conflict()?;
        let meanwhile = match self.own_primary() {
            Some(own) => format!("stays on {}", own.name),
            None => "takes the slot over on neither".into(),
        };
        let fix = TwoPrimaries::FIX;
        Some(format!(
            "{two}: {fix}. Until then, this process {meanwhile}"
        ))
    }

    fn is_survey_due(&self, role: Role) -> bool {
        let is_absent = |it: &Answer| matches!(it, Answer::Down | Answer::Silent);
        let interval = if self.conflict().is_some() {
            INTERVAL_IN_CONFLICT
        } else if role == Role::None
            || self.two_primaries().is_some()
            || self.survey.answers().iter().any(is_absent)
        {
            INTERVAL_IN_DOUBT
        } else {
            INTERVAL
        };
        self.asked_at.is_none_or(|at| at.elapsed() >= interval)
    }
}

impl PrimaryWatch {
    pub fn new(info: ConnInfo, slot: String, state: Arc<State>) -> Self {
        PrimaryWatch {
            info,
            slot,
            state,
            hosts: Mutex::default(),
        }
    }

    /// Surveys the hosts regularly, until the task is aborted.
    pub async fn run(self: Arc<Self>) {
        if self.info.hosts.len() < 2 {
            return;
        }
        loop {
            self.note_pause();
            let role = self.state.lock().role;
            if self.hosts().is_survey_due(role) {
                self.survey(FULL_GRACE).await;
            }
            sleep(INTERVAL_IN_CONFLICT).await;
        }
    }

    /// Surveys the hosts for a take-over. It cannot end a conflict, because it may miss a slow host.
    pub async fn survey_briefly(&self) {
        let grace = {
            let hosts = self.hosts();
            let answers = hosts.survey.answers();
            if hosts.conflict().is_some() {
                return;
            } else if answers.iter().any(|it| matches!(it, Answer::Silent)) {
                GRACE_AFTER_SILENCE
            } else {
                GRACE
            }
        };
        self.survey(grace).await;
    }

    /// Fails if a conflict forbids a take-over on this host.
    pub fn admit(&self, host: Option<usize>) -> Result<(), Failure> {
        let hosts = self.hosts();
        let is_own = hosts.own_primary().is_some_and(|it| Some(it.host) == host);
        match hosts.describe_conflict() {
            Some(conflict) if !is_own => Err(Failure::Transient(anyhow!(conflict))),
            _ => Ok(()),
        }
    }

    pub fn set_last_read(&self, host: Option<usize>) {
        self.update(|hosts| hosts.last_read = host);
    }

    /// Records that another publisher reads the slot on this host. The host that this process has read is then
    /// no longer its own, or the two would later read different servers.
    pub fn note_other_publisher(&self, host: Option<usize>) {
        self.update(|hosts| hosts.last_read = hosts.last_read.filter(|it| Some(*it) == host));
    }

    /// Records the host of the last login, if the publisher is paused there.
    fn note_pause(&self) {
        if !self.state.lock().is_paused {
            return;
        }
        let host = self.info.last_login();
        self.update(|hosts| {
            if hosts.last_read.is_some() && hosts.last_read != host {
                hosts.paused_on = host;
            }
        });
    }

    async fn survey(&self, grace: Duration) {
        let began = Some(Instant::now());
        let survey = Survey::take(&self.info, &self.slot, grace).await;
        // This survey may lead the publisher back, and so end its pause.
        self.note_pause();
        self.update(|hosts| {
            // The survey of a take-over has overtaken this one.
            if began < hosts.asked_at {
                return;
            }
            let is_standby =
                |host: &mut usize| matches!(survey.answers().get(*host), Some(Answer::Standby));
            hosts.paused_on.take_if(is_standby);
            hosts.survey = survey;
            hosts.asked_at = began;
        });
    }

    /// Applies a change, and passes its effect on to new connections, to `/ready` and to the log.
    fn update(&self, change: impl FnOnce(&mut KnownHosts)) {
        let mut hosts = self.hosts();
        let had_two = hosts.two_primaries().is_some();
        change(&mut hosts);
        self.info.prefer(hosts.own_primary().map(|it| it.host));
        let conflict = hosts.describe_conflict();
        let before = std::mem::replace(&mut self.state.lock().two_primaries, conflict.clone());
        match (before, conflict) {
            (before, Some(conflict)) if before.as_ref() != Some(&conflict) => error!("{conflict}"),
            (Some(_), None) => info!("two primaries no longer have slot {}", self.slot),
            (None, None) => {
                if let Some(two) = hosts.two_primaries().filter(|_| !had_two) {
                    warn!("{two}: {}", TwoPrimaries::FIX);
                }
            }
            (_, Some(_)) => {}
        }
    }

    fn hosts(&self) -> MutexGuard<'_, KnownHosts> {
        self.hosts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
