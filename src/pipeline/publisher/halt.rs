//! Halts: the publisher stays alive but not ready until an operator has repaired the cause of a fatal
//! error. Restarts by a service manager would only hide the problem and retry the same events.
//!
//! An error of the slot (exit 4) is visible to every check, so polling detects its repair. An error
//! by policy (exit 5) is not. It is recorded in `walpost.slot`, and lasts until `walpost resume`.
//!
//! A missing table or column (exit 2) is a mistake in the configuration at first. Once a check has
//! found them, it is the work of a migration, and halts the publisher like an error of the slot.

use std::time::{Duration, Instant};

use anyhow::anyhow;
use tokio::time::{sleep, timeout};
use tracing::{debug, error, info, warn};

use super::{
    explain::explain_fatal,
    slot::{RELEASE_AT_EXIT, SlotKeeper},
};
use crate::{
    base::{
        error::{Exit, Failure, Stop},
        growing_timeout::GrowingTimeout,
    },
    config::Config,
    os::shutdown::Shutdown,
    postgres::{
        client::sql,
        slot::{
            facts::SlotFacts,
            halt,
            health::{Unfinished, WaitedFor, check_synchronous_names, unmoved},
            stale,
            state::SlotState,
            store::SlotStore,
            tables::MissingTableOrColumn,
        },
    },
};

/// The time between two checks for a repair.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// How often the interval doubles for a fatal error that no check shows and that recurs at once.
const MAX_DOUBLINGS: u32 = 5;

/// How long a write to `walpost.slot` may take, with its connection and its wait for a lock.
static WRITE_TIMEOUT: GrowingTimeout =
    GrowingTimeout::new(Duration::from_secs(5), Duration::from_secs(40));

/// What the publisher does at a fatal error that needs an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnFatal {
    Halt,
    /// `--exit-on-stop`. The next start then counts as the operator's action.
    Exit,
}

pub struct Halts {
    on_fatal: OnFatal,
    /// Setting `auto_recover`.
    may_recover: bool,
    last: Option<LastHalt>,
}

struct LastHalt {
    message: String,
    repeats: u32,
}

/// A halt that an earlier process recorded.
#[derive(Debug, thiserror::Error)]
#[error("stopped since {}: {}", .0.at, .0.reason)]
struct Recorded(halt::Halt);

impl Halts {
    pub fn new(on_fatal: OnFatal, config: &Config) -> Self {
        Halts {
            on_fatal,
            may_recover: config.postgres.auto_recover,
            last: None,
        }
    }

    /// Returns whether this fatal error halts the publisher instead of ending it.
    pub fn waits_for(&self, slot: &SlotKeeper, stop: &Stop) -> bool {
        let is_migration = slot.has_passed_check() && stop.cause.is::<MissingTableOrColumn>();
        self.on_fatal == OnFatal::Halt
            && (is_migration || matches!(stop.exit, Exit::Slot | Exit::Policy))
    }

    /// Treats the next fatal error as a new one, even if its message is the same.
    pub fn reset_backoff(&mut self) {
        self.last = None;
    }

    /// Fails if a recorded halt has not been lifted.
    pub fn ensure_none_recorded(&self, facts: &SlotFacts) -> Result<(), Stop> {
        match recorded(facts) {
            Some(halt) if self.on_fatal == OnFatal::Halt => {
                Err(Stop::new(Exit::Policy, Recorded(halt.clone())))
            }
            _ => Ok(()),
        }
    }

    /// Waits until the cause is repaired, and returns the exit code of that cause. Fails with the
    /// fatal error itself if a signal comes first.
    pub async fn wait(
        &mut self,
        slot: &mut SlotKeeper,
        shutdown: &Shutdown,
        stop: Stop,
    ) -> Result<Exit, Stop> {
        let was_synchronous = stop.cause.is::<WaitedFor>();
        let is_new_policy_error = stop.exit == Exit::Policy && !stop.cause.is::<Recorded>();
        let mut is_automatic = self.is_left_to_auto_recover(slot, &stop);
        if is_automatic {
            // The same message is then that of another promotion, however soon it follows.
            self.reset_backoff();
        }
        let repeats = self.count_repeats(&stop);
        // Counting the rows at stake would only delay an automatic recovery.
        let stop = if repeats == 0 && !is_automatic {
            explain_fatal(slot, stop).await
        } else {
            stop
        };
        // The root cause of a fatal error by policy may be visible to a check, and then needs no record.
        let mut needs_record = is_new_policy_error && stop.exit == Exit::Policy;
        // Before the log line, so that `/ready` and `status` never lag behind it.
        slot.release(RELEASE_AT_EXIT).await;
        slot.state().set_paused(&stop);
        match (repeats, stop.exit) {
            (0, _) if is_automatic => warn_of_lost_slot(&stop),
            (0, Exit::Slot | Exit::Usage) => {
                error!("{stop}. Publishing is paused, and resumes automatically after the repair")
            }
            (0, _) => error!("{stop}. Publishing is paused"),
            _ => debug!("{stop}"),
        }
        let mut pause = POLL_INTERVAL * (1 << repeats);
        let mut logged = subject(&stop);
        loop {
            let poll = async {
                if std::mem::take(&mut needs_record) {
                    record(slot, &stop).await;
                } else {
                    sleep(pause).await;
                }
                self.ensure_repaired(slot, was_synchronous).await
            };
            match shutdown.until_requested(poll).await {
                None => return Err(stop),
                Some(Ok(())) => break,
                Some(Err(Failure::Fatal(found))) if !self.waits_for(slot, &found) => {
                    return Err(found);
                }
                Some(Err(Failure::Fatal(found))) => {
                    // A check that shows the cause also shows its repair, so no backoff is needed.
                    (self.last, pause) = (None, POLL_INTERVAL);
                    slot.record_missed_rows(&found).await;
                    is_automatic = self.is_left_to_auto_recover(slot, &found);
                    report(slot, &found, is_automatic, &mut logged);
                }
                Some(Err(Failure::Transient(error))) => debug!("{error:#}"),
            }
        }
        if is_automatic {
            // `status` lists the recovery instead of this error, whose advice is outdated.
            slot.state().lock().last_error = None;
        }
        if repeats == 0 || self.last.is_none() {
            info!(
                slot = slot.names().slot,
                "the cause of the stop is repaired; going on"
            );
        }
        Ok(stop.exit)
    }

    /// Returns whether the error needs no advice, because `auto_recover` either repairs it or asks for an operator.
    fn is_left_to_auto_recover(&self, slot: &SlotKeeper, stop: &Stop) -> bool {
        let is_recoverable = |facts: &SlotFacts| {
            has_server_lost_slot(facts) || facts.state.is_recovering_automatically()
        };
        self.may_recover
            && stop.exit == Exit::Slot
            && slot.last_facts().is_some_and(|it| is_recoverable(&it))
    }

    /// Returns how often in a row this fatal error has recurred, at most [`MAX_DOUBLINGS`].
    fn count_repeats(&mut self, stop: &Stop) -> u32 {
        let message = stop.to_string();
        let last = self.last.take().filter(|last| last.message == message);
        let repeats = last.map_or(0, |last| (last.repeats + 1).min(MAX_DOUBLINGS));
        self.last = Some(LastHalt { message, repeats });
        repeats
    }

    /// Runs the checks of a start. `was_synchronous`: the server treated the stream as a
    /// synchronous standby. That cannot be observed without a stream, so the setting must change.
    async fn ensure_repaired(
        &self,
        slot: &mut SlotKeeper,
        was_synchronous: bool,
    ) -> Result<(), Failure> {
        let facts = slot.check().await?;
        if was_synchronous {
            check_synchronous_names(&facts, slot.names())?;
        }
        self.ensure_none_recorded(&facts)?;
        Ok(unmoved(&facts, slot.names())?)
    }
}

/// Shows the reason that a check found during a halt, and logs it if its subject is not `logged`.
fn report(slot: &SlotKeeper, found: &Stop, is_automatic: bool, logged: &mut String) {
    let subject = subject(found);
    let is_new = subject != *logged;
    *logged = subject;
    // Usually the repair itself, so the last error remains the cause of the halt.
    if found.cause.is::<Unfinished>() {
        slot.state().lock().trouble = Some(found.to_string());
        if is_new && !is_automatic {
            info!("{found}");
        }
        return;
    }
    slot.state().set_paused(found);
    if is_new && is_automatic {
        warn_of_lost_slot(found);
    } else if is_new {
        error!("publishing stays paused: {found}");
    }
}

/// Returns whether an invalidation or a promotion has taken a slot that was ready.
fn has_server_lost_slot(facts: &SlotFacts) -> bool {
    let is_lost = match &facts.slot {
        Some(slot) => slot.is_invalidated() || stale::is_back_by_promotion(facts),
        None => facts.former_timeline().is_some(),
    };
    is_lost && matches!(facts.state, SlotState::Ready(..))
}

/// Logs only the first sentence, which says what has become of the slot. The others are about the rows that the recovery publishes.
fn warn_of_lost_slot(stop: &Stop) {
    let cause = stop.problem().cause;
    let what = cause.split(". ").next().unwrap_or_default();
    warn!("{what}. Publishing is paused, and `auto_recover` looks at the slot");
}

/// Returns what a fatal error is about, without details such as positions, which can change at each check.
/// Fatal errors by policy are all one: a check only finds the record of such a fatal error.
fn subject(stop: &Stop) -> String {
    if stop.exit == Exit::Policy {
        return String::new();
    }
    let mut text = stop.to_string();
    text.truncate(text.find(':').unwrap_or(text.len()));
    text
}

fn recorded(facts: &SlotFacts) -> Option<&halt::Halt> {
    facts.state.halt()
}

/// Lifts a recorded halt. Only a start with [`OnFatal::Exit`] gets this far while there is one.
pub async fn lift_recorded(slot: &SlotKeeper, facts: &SlotFacts) -> Result<(), Failure> {
    if recorded(facts).is_none() {
        return Ok(());
    }
    let lift = async {
        let client = sql::connect(slot.info(), "walpost:resume").await?;
        SlotStore::new(&client, &slot.names().slot)
            .lift_halt()
            .await
    };
    let lifted = within_timeout(lift).await;
    lifted.map(drop).map_err(Failure::Transient)
}

/// Records the halt, retrying until that succeeds. Otherwise a restart would end the halt.
async fn record(slot: &SlotKeeper, stop: &Stop) {
    let reason = stop.to_string();
    let write = || halt::record(slot.info(), &slot.names().slot, slot.epoch(), &reason);
    while let Err(error) = within_timeout(write()).await {
        warn!("cannot record the stop in walpost.slot: {error:#}; trying again");
        sleep(POLL_INTERVAL).await;
    }
}

/// Limits a write to the records of the slot.
pub async fn within_timeout<T>(
    write: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let began = Instant::now();
    let result = timeout(WRITE_TIMEOUT.get(), write).await;
    WRITE_TIMEOUT.record(began.elapsed(), matches!(result, Ok(Ok(_))));
    result.unwrap_or_else(|_| Err(anyhow!("walpost.slot is locked")))
}
