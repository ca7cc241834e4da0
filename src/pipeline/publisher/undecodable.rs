//! A transaction that the server cannot decode ends every stream at the same position. This module
//! counts those failures, slows the retries down, and names the way past the transaction.

use std::time::Duration;

use anyhow::anyhow;

use super::slot::Slot;
use crate::{
    base::{backoff::Backoff, error::Failure},
    core::wal::position::Lsn,
    os::memory::NoRoom,
    postgres::slot::health::give_up_wal,
};

/// After this many failures at one transaction the slot is reported as stuck.
const STUCK_AFTER: u32 = 2;

/// The longest pause between attempts. The server decodes the whole transaction each time.
const MAX_PAUSE: Duration = Duration::from_secs(300);

pub struct StuckTransaction {
    commit_lsn: Lsn,
    failures: u32,
    pauses: Backoff,
}

impl StuckTransaction {
    fn new(commit_lsn: Lsn) -> Self {
        StuckTransaction {
            commit_lsn,
            failures: 0,
            pauses: Backoff::new(Duration::from_millis(200), MAX_PAUSE),
        }
    }

    /// Returns the pause before the next attempt.
    pub fn pause(&mut self) -> Duration {
        self.pauses.pause()
    }
}

/// Counts a failure at the transaction that commits at `commit_lsn`, and adds the fix to the error
/// once the same transaction has failed repeatedly.
pub fn explain(
    stuck: &mut Option<StuckTransaction>,
    slot: &Slot,
    commit_lsn: Option<Lsn>,
    failure: Failure,
) -> Failure {
    let Failure::Passing(error) = failure else {
        return failure;
    };
    let name = &slot.names().slot;
    let Some(commit) = commit_lsn else {
        return Failure::Passing(error.context(format!(
            "the server fails before it names a transaction. {}",
            give_up_wal(slot.names())
        )));
    };
    stuck.take_if(|stuck| stuck.commit_lsn != commit);
    let stuck = stuck.get_or_insert_with(|| StuckTransaction::new(commit));
    stuck.failures += 1;
    if stuck.failures < STUCK_AFTER {
        return Failure::Passing(error);
    }
    let minutes = MAX_PAUSE.as_secs() / 60;
    let text = if error.is::<NoRoom>() {
        format!(
            "slot {name} is stuck at the transaction that commits at {commit}: {error:#}. To leave out the whole transaction, stop this publisher and run \
             `walpost skip --transaction {commit} --reason TEXT` under the same or a lower memory limit"
        )
    } else {
        format!(
            "slot {name} is stuck: the server cannot decode the transaction that commits at {commit}: {error:#}. The pause between attempts grows to \
             {minutes} minutes. If the cause cannot be repaired, stop this publisher and skip the transaction with `walpost skip --transaction {commit} \
             --reason TEXT`"
        )
    };
    slot.state().lock().stuck = Some((commit, text.clone()));
    Failure::Passing(anyhow!(text))
}
