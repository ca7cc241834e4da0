//! With `auto_recover`, a publisher that is paused at a lost slot runs the code of `walpost recover` itself.
//!
//! `tools/recover/decide/automatic.rs` has the conditions. This file adds one: a broker must have answered since the pause began,
//! because a new slot would only retain WAL until then. The pause ends as after an operator's `recover`.

use std::{convert::Infallible, time::Duration};

use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, error, info, warn};

use crate::{
    base::{backoff::Backoff, command_line::walpost, error::Exit},
    config::Config,
    observe::pause_note::{self, HAS_FAILED, LEAVES_IT},
    pipeline::PipelineHandle,
    postgres::{
        admin::activity::{blamed, blockers},
        client::{conninfo::ConnInfo, sql},
        slot::facts::Names,
    },
    tools::{
        recover::{
            Attempted, Repaired,
            decide::automatic::{Verdict, judge},
            recover_automatically,
        },
        slot::{Setup, plan::CostKind},
    },
};

/// The time between two looks at the publisher's state, which needs no query.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// The limit of each wait for a lock. The wait for a new slot has its own, and gives way to an operator's command.
const TIMEOUT: Duration = Duration::from_secs(20);

/// How often a long attempt looks for whom it waits.
const REPORT_EVERY: Duration = Duration::from_secs(5);

/// The publisher needs up to this time to see the result of an attempt.
const SEEN_WITHIN: Duration = Duration::from_secs(3);

/// An attempt may read many rows, so one that fails is repeated less and less often.
const LONGEST_PAUSE: Duration = Duration::from_secs(300);

pub struct AutoRecover<'a> {
    config: &'a Config,
    info: ConnInfo,
    publisher: PipelineHandle,
    pauses: Backoff,
    /// The reason for staying paused that was logged last.
    logged: Option<String>,
}

/// Logs a recovery when it is dropped, so also if the process stops or the server goes away while missing numbers are awaited.
struct Announcement<'a> {
    publisher: &'a PipelineHandle,
    repaired: Repaired,
}

impl Drop for Announcement<'_> {
    fn drop(&mut self) {
        let Ok(Some((cause, costs))) = self.repaired.get_mut() else {
            return;
        };
        self.publisher.metrics.add_auto_recovery();
        let slot = &self.publisher.names.slot;
        warn!(
            slot,
            "the slot was recovered automatically {}; some events may arrive twice",
            cause.describe()
        );
        for cost in costs {
            // `check` has named a table that can never be checked, so that is no news.
            if cost.kind == CostKind::Unchecked {
                debug!(slot, "{}", cost.what);
            } else {
                error!(slot, "{}", cost.what);
            }
        }
    }
}

impl<'a> AutoRecover<'a> {
    pub fn new(config: &'a Config, publisher: PipelineHandle) -> Self {
        AutoRecover {
            config,
            info: publisher.operator.info().clone(),
            publisher,
            pauses: Backoff::new(Duration::from_secs(1), LONGEST_PAUSE),
            logged: None,
        }
    }

    /// It may be dropped at any point, because the next publisher continues an interrupted recovery.
    pub async fn watch(mut self) -> Infallible {
        loop {
            let pause = if self.is_due() {
                self.attempt().await
            } else {
                LOOK_EVERY
            };
            self.sleep_while_paused(pause).await;
        }
    }

    /// A later pause of the publisher must not wait for the back-off of an earlier one.
    async fn sleep_while_paused(&self, pause: Duration) {
        let began = Instant::now();
        loop {
            sleep(LOOK_EVERY).await;
            if began.elapsed() >= pause || !self.publisher.state.lock().is_paused {
                return;
            }
        }
    }

    /// Judges by the publisher's last check, so that a pause which needs an operator takes no lock and no connection.
    fn is_due(&mut self) -> bool {
        let state = self.publisher.state.lock();
        if !state.is_paused {
            self.pauses.reset();
            self.logged = None;
            return false;
        }
        let hosts = self.info.sorted_hosts();
        let verdict = state
            .slot
            .as_ref()
            .map(|(facts, _)| judge(facts, &hosts, None));
        let has_broker = state.sink_unanswered.is_none();
        drop(state);
        match verdict {
            Some(Verdict::Recover(_)) if has_broker => return true,
            Some(Verdict::Recover(_)) => self.note("recovers once a broker answers"),
            Some(Verdict::StayPaused(why)) => self.stay_paused(why),
            Some(Verdict::NothingToDo) | None => self.publisher.state.lock().pause_note = None,
        }
        false
    }

    /// Returns the time until the next attempt.
    async fn attempt(&mut self) -> Duration {
        if self.logged.is_none() {
            self.note("is recovering the slot");
        }
        let attempted = tokio::select! {
            attempted = self.recover() => attempted,
            never = self.report_delay() => match never {},
        };
        match attempted {
            Ok(Attempted::Recovered | Attempted::NothingToDo) => SEEN_WITHIN,
            Ok(Attempted::StaysPaused(why)) => {
                self.stay_paused(why);
                self.pauses.longest()
            }
            // The attempt has only waited, mostly for another command, which may recover the slot itself.
            Err(error) if Exit::of(&error) == Exit::Grace => {
                let text = format!("keeps trying: {error:#}");
                if self.is_news(&text) {
                    warn!("`auto_recover` {text}");
                }
                SEEN_WITHIN
            }
            Err(error) => {
                self.explain(format!("{HAS_FAILED}, and tries again later: {error:#}"));
                self.pauses.longest()
            }
        }
    }

    /// Says why an attempt takes long.
    async fn report_delay(&self) -> Infallible {
        let (began, mut log_at) = (Instant::now(), Instant::now());
        loop {
            sleep(REPORT_EVERY).await;
            let Some(text) = self.cause_of_delay(began).await else {
                continue;
            };
            self.note(&text);
            if Instant::now() >= log_at {
                log_at = Instant::now() + LONGEST_PAUSE;
                warn!("`auto_recover` {text}");
            }
        }
    }

    async fn cause_of_delay(&self, began: Instant) -> Option<String> {
        let (creator, standbys) = {
            let state = self.publisher.state.lock();
            let (facts, _) = state.slot.as_ref().filter(|_| state.is_paused)?;
            let creator = facts.slot.as_ref().and_then(|slot| slot.active_pid);
            (creator, facts.server.synchronous_standby_names.clone())
        };
        if let Some(pid) = creator {
            let look = async {
                let client = sql::connect(&self.info, "walpost:recover").await?;
                blockers(&client, pid).await
            };
            if let Ok(Ok(open)) = timeout(REPORT_EVERY, look).await
                && !open.is_empty()
            {
                return Some(format!(
                    "waits, because the server creates a slot only after all older transactions have ended{}",
                    blamed(&open)
                ));
            }
        }
        if began.elapsed() < TIMEOUT {
            return None;
        }
        let mut text = format!("has been recovering the slot for over {TIMEOUT:?}");
        // A commit that waits for a synchronous standby ignores each timeout, so an attempt can last until an operator acts.
        if !standbys.is_empty() {
            text += &format!(
                ". Its commits wait if no standby meets synchronous_standby_names = '{standbys}'"
            );
        }
        Some(text)
    }

    async fn recover(&self) -> anyhow::Result<Attempted> {
        let say = |line: &str| {
            debug!("{line}");
            Ok(())
        };
        info!("recovering the slot, because `auto_recover` is set");
        let (names, info) = (Names::clone(&self.publisher.names), self.info.clone());
        let setup = Setup::open(self.config, names, info, TIMEOUT, "walpost recover", say).await?;
        let announcement = Announcement {
            publisher: &self.publisher,
            repaired: Repaired::default(),
        };
        recover_automatically(&setup.of_publisher(), self.config, &announcement.repaired).await
    }

    fn stay_paused(&mut self, why: &str) {
        self.explain(format!("{LEAVES_IT}, because {why}"));
    }

    /// Adds the text to the reason of the pause, and logs it once.
    fn explain(&mut self, text: String) {
        if self.is_news(&text) {
            let status = walpost("status").inline();
            error!("`auto_recover` {text}. {status} has the state of the slot, and its repair");
        }
    }

    /// Adds the text to the reason of the pause, and returns whether it differs from the last one.
    fn is_news(&mut self, text: &str) -> bool {
        self.note(text);
        self.logged.replace(text.to_owned()).as_deref() != Some(text)
    }

    fn note(&self, text: &str) {
        self.publisher.state.lock().pause_note = Some(pause_note::of(text));
    }
}
