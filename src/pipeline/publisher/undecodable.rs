//! A transaction that the server cannot decode ends every stream at the same position. This module
//! counts those failures, slows the retries down, and names the way past the transaction.

use std::time::Duration;

use anyhow::anyhow;

use super::slot::SlotKeeper;
use crate::{
    base::{backoff::Backoff, command_line::walpost},
    core::wal::position::Lsn,
    os::memory::NoRoom,
    postgres::slot::{
        facts::Names,
        health::{UPDATE_SERVER, give_up_wal},
    },
};

/// After this many failures at one transaction the slot is reported as stuck.
const STUCK_AFTER: u32 = 2;

/// Dropping the slot is advised only after this many failures between transactions, with no progress in between.
/// Managed servers also send such errors for a moment, as during a failover.
const GIVE_UP_AFTER: u32 = 5;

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

/// Counts the streams that the server has ended between two transactions, while the slot stood at one position.
#[derive(Default)]
pub struct UnreadableWal {
    confirmed: Option<Lsn>,
    failures: u32,
}

impl UnreadableWal {
    /// Counts a failure, and adds the last resort to the error once it has come repeatedly.
    pub fn explain(
        &mut self,
        names: &Names,
        confirmed: Lsn,
        error: anyhow::Error,
    ) -> anyhow::Error {
        if self.confirmed.replace(confirmed) != Some(confirmed) {
            self.failures = 0;
        }
        self.failures = self.failures.saturating_add(1);
        if self.failures < GIVE_UP_AFTER {
            return error;
        }
        anyhow!(
            "{error:#}. The server keeps failing before it names a transaction. {}",
            give_up_wal(names)
        )
    }
}

/// Counts a failure at the transaction that commits at `commit`, and adds the fix to the error
/// once the same transaction has failed repeatedly.
pub fn explain(
    stuck: &mut Option<StuckTransaction>,
    slot: &SlotKeeper,
    commit: Lsn,
    error: anyhow::Error,
) -> anyhow::Error {
    let name = &slot.names().slot;
    stuck.take_if(|stuck| stuck.commit_lsn != commit);
    let stuck = stuck.get_or_insert_with(|| StuckTransaction::new(commit));
    stuck.failures += 1;
    if stuck.failures < STUCK_AFTER {
        return error;
    }
    let minutes = MAX_PAUSE.as_secs() / 60;
    let skip = walpost("skip").option("--transaction", commit);
    let skip = skip.words("--reason TEXT").inline();
    let text = if error.is::<NoRoom>() {
        format!(
            "slot {name} is stuck at the transaction that commits at {commit}: {error:#}. To leave out the whole transaction, stop this publisher and run \
             {skip} under the same or a lower memory limit"
        )
    } else {
        format!(
            "slot {name} is stuck: the server cannot decode the transaction that commits at {commit}: {error:#}. The pause between attempts grows to \
             {minutes} minutes. {UPDATE_SERVER}. If the cause cannot be repaired, stop this publisher and skip the transaction with {skip}"
        )
    };
    slot.state().lock().stuck = Some((commit, text.clone()));
    anyhow!(text)
}

#[test]
fn dropping_the_slot_is_advised_only_after_repeated_failures_without_progress() {
    let names = crate::postgres::slot::facts::tests::names();
    let mut wal = UnreadableWal::default();
    let advises = [1, 1, 2, 2, 2, 2, 2, 3].map(|confirmed| {
        let text = wal
            .explain(&names, Lsn::new(confirmed), anyhow!("short read"))
            .to_string();
        assert!(text.starts_with("short read"), "{text}");
        let last_resort = text.split_once("pg_drop_replication_slot");
        last_resort.is_some_and(|(before, _)| before.contains("newest minor release"))
    });
    assert_eq!(
        advises,
        [false, false, false, false, false, false, true, false]
    );
}
