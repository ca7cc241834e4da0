//! The publisher stands still and stays alive, not ready, until an operator has repaired the cause. A service manager
//! that starts it again and again would only hide that, and each start would try the same events once more.

use std::time::Duration;

use anyhow::anyhow;
use tokio::time::{sleep, timeout};
use tracing::{debug, error, info, warn};

use super::Publisher;
use crate::{
    error::{Exit, Failure, Stop},
    observe::snapshot::Role,
    postgres::{
        client::sql,
        slot::{
            facts::SlotFacts,
            halt,
            health::{WaitedFor, may_be_waited_for, name_real_standbys, unmoved},
        },
    },
    stop,
};

/// How soon a repair is noticed.
const POLL_EVERY: Duration = Duration::from_secs(2);

/// A stop whose cause no check shows, and that comes back at once, is tried ever more seldom, in steps of twice the time.
const STEPS: u32 = 5;

/// The record in the database waits for no lock for longer.
const RECORD_WITHIN: Duration = Duration::from_secs(5);

/// A stop, and how often it came back.
pub(super) struct Halted {
    text: String,
    again: u32,
}

/// An earlier start recorded this stop.
#[derive(Debug, thiserror::Error)]
#[error("stopped since {}: {}", .0.at, .0.reason)]
struct Recorded(halt::Halt);

impl Publisher {
    /// An earlier stop that was not lifted holds this start, too.
    pub(super) fn not_halted(&self, facts: &SlotFacts) -> Result<(), Stop> {
        let record = facts.record.as_ref();
        let halt = record.and_then(|record| record.halted.clone());
        match halt.filter(|_| !self.exits_on_stop) {
            None => Ok(()),
            Some(halt) => Err(Stop::new(Exit::Policy, Recorded(halt))),
        }
    }

    /// With `--exit-on-stop` a start is all that it takes to go on.
    pub(super) async fn forget_halt(&self, facts: &SlotFacts) -> Result<(), Failure> {
        let record = facts.record.as_ref();
        if record.is_none_or(|record| record.halted.is_none()) {
            return Ok(());
        }
        let lift = async {
            let client = sql::connect(&self.info, "walpost:resume").await?;
            halt::lift(&client, &self.names.slot).await
        };
        let lifted = timeout(RECORD_WITHIN, lift).await;
        let lifted = lifted.unwrap_or_else(|_| Err(anyhow!("walpost.slot is locked")));
        lifted.map(drop).map_err(Failure::Passing)
    }

    /// Returns once the cause is repaired; the stop itself when a signal comes first.
    pub(super) async fn wait_for_operator(&mut self, stop: Stop) -> Result<(), Stop> {
        let is_policy = stop.exit == Exit::Policy;
        let was_waited_for = stop.cause.is::<WaitedFor>();
        let text = stop.to_string();
        let before = self.halted.take().filter(|halted| halted.text == text);
        let again = before.map_or(0, |halted| (halted.again + 1).min(STEPS));
        self.halted = Some(Halted { text, again });
        let mut is_recorded = !is_policy || stop.cause.is::<Recorded>();
        let stop = match again {
            0 => self.last_words(stop).await,
            _ => stop,
        };
        // What is behind a stop at an event may be a publication that leaves a column out.
        is_recorded |= stop.exit == Exit::Slot;
        // Before the log line, so that `/ready` and `status` never lag behind it.
        self.release().await;
        self.set_role(Role::None, Some(stop.to_string()));
        match (again, stop.exit) {
            (0, Exit::Slot) => {
                error!("{stop}. Publishing is paused, and resumes automatically after the repair")
            }
            (0, _) => error!("{stop}. Publishing is paused"),
            _ => debug!("{stop}"),
        }
        let shutdown = self.shutdown.clone();
        let mut pause = POLL_EVERY * (1 << again);
        loop {
            let query = async {
                if is_recorded {
                    sleep(pause).await;
                } else {
                    while !self.record(&stop).await {
                        sleep(POLL_EVERY).await;
                    }
                    is_recorded = true;
                }
                self.query_halted(was_waited_for).await
            };
            let Some(query) = shutdown.until_requested(query).await else {
                return Err(stop);
            };
            match query {
                Ok(()) => break,
                Err(Failure::Stop(now)) if !matches!(now.exit, Exit::Slot | Exit::Policy) => {
                    return Err(now);
                }
                Err(Failure::Stop(now)) => {
                    // A check shows the cause, so it will show the repair too: no attempt is in vain.
                    (self.halted, pause) = (None, POLL_EVERY);
                    self.note_missed(&now).await;
                    self.set_role(Role::None, Some(now.to_string()));
                }
                Err(Failure::Passing(error)) => debug!("{error:#}"),
            }
        }
        if stop.exit == Exit::Policy {
            self.driver.forget_failures();
        }
        if again == 0 || self.halted.is_none() {
            info!(
                slot = self.names.slot,
                "the cause of the stop is repaired; going on"
            );
        }
        Ok(())
    }

    /// All that a start would look at. Without a stream nothing is a synchronous standby, so after such
    /// a stop the setting itself has to change.
    async fn query_halted(&mut self, was_waited_for: bool) -> Result<(), Failure> {
        let facts = self.check().await?;
        if was_waited_for && may_be_waited_for(&facts, &self.names) {
            return Err(stop!(
                Exit::Slot,
                "synchronous_standby_names is {:?}, so the server would treat the reader of slot {} as a synchronous standby: {}",
                facts.server.synchronous_standby_names,
                self.names.slot,
                name_real_standbys(&format!("walpost:{}", self.names.slot)),
            )
            .into());
        }
        self.not_halted(&facts)?;
        Ok(unmoved(&facts, &self.names)?)
    }

    /// Without a record of it the next start would not know.
    async fn record(&self, stop: &Stop) -> bool {
        let text = stop.to_string();
        let record = halt::record(&self.info, &self.names.slot, self.epoch, &text);
        let recorded = timeout(RECORD_WITHIN, record).await;
        let error = match recorded {
            Ok(Ok(())) => return true,
            Ok(Err(error)) => error,
            Err(_) => anyhow!("walpost.slot is locked"),
        };
        warn!("cannot record the stop in walpost.slot: {error:#}; trying again");
        false
    }
}
