//! Warns of a transaction that stays open after a doubt, and so blocks the readers of its partition.
//!
//! A transaction whose marker was dropped has no timeout. Only a later write with the same transactional id ends it. The
//! repeat after the doubt usually is one, but not for events without a key, or after a change of `topic` or of the id.
//! Each receipt lists the watched transactions, so the next process goes on with them.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::task::{JoinSet, spawn_blocking};
use tracing::{debug, warn};

use super::{clients::Recipe, markers::stable_offsets, transactions::ANSWER_TIMEOUT};
use crate::{
    base::growing_timeout::GrowingTimeout,
    core::{receipt::offsets::FirstOffset, sink::kafka::transaction::commit_check::StableOffset},
    kafka::{Isolation, Tools, end_offsets, settings::LONGEST_REQUEST},
};

/// The time that the repeat gets before the first warning, and the time between later ones.
const FIRST_LOOK: Duration = Duration::from_secs(10);
const LOOK_INTERVAL: Duration = Duration::from_secs(60);

/// The first offsets of the transactions that may be open.
#[derive(Default)]
pub struct Watched(Mutex<BTreeSet<FirstOffset>>);

impl Watched {
    /// Returns them by topic, partition and offset.
    pub fn list(&self) -> Vec<FirstOffset> {
        self.lock().iter().cloned().collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<FirstOffset>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Default)]
pub struct OpenTransactions {
    watched: Arc<Watched>,
    /// Has the one task that looks.
    task: JoinSet<()>,
}

impl OpenTransactions {
    pub fn watched(&self) -> Arc<Watched> {
        self.watched.clone()
    }

    /// Watches the transactions that begin at these offsets, until they have ended.
    pub fn watch(&mut self, offsets: &[FirstOffset], recipe: Recipe) {
        let mut is_any_new = false;
        for first in offsets {
            let without_epoch = FirstOffset::new(&first.topic, first.partition, first.offset);
            is_any_new |= self.watched.lock().insert(without_epoch);
        }
        if !is_any_new {
            return;
        }
        let watched = self.watched();
        let timeout = Arc::new(GrowingTimeout::new(ANSWER_TIMEOUT, LONGEST_REQUEST));
        self.task = JoinSet::new();
        self.task.spawn(async move {
            let mut pause = FIRST_LOOK;
            while !watched.lock().is_empty() {
                tokio::time::sleep(std::mem::replace(&mut pause, LOOK_INTERVAL)).await;
                let watched = watched.clone();
                let recipe = recipe.clone();
                let timeout = timeout.clone();
                if let Ok(Err(error)) =
                    spawn_blocking(move || look(&watched, &recipe, &timeout)).await
                {
                    debug!(%error, "cannot look for open transactions");
                }
            }
        });
    }
}

/// Forgets the transactions that have ended, and warns of the others. Blocks.
fn look(watched: &Watched, recipe: &Recipe, timeout: &GrowingTimeout) -> anyhow::Result<()> {
    let admin = recipe.admin()?;
    let all = watched.list();
    let by_partition = || all.chunk_by(|a, b| a.key() == b.key());
    let partitions: Vec<_> = by_partition().map(|it| it[0].clone()).collect();
    let names = partitions.iter().map(|one| (&*one.topic, one.partition));
    // First, so that records which arrive in between are not taken for open ones. The wait includes the time to connect.
    let ends = end_offsets(
        admin.inner(),
        names,
        Isolation::Uncommitted,
        LONGEST_REQUEST,
    );
    let answers = stable_offsets(admin.inner(), &partitions, timeout);
    let tools = Tools::new(&recipe.config().kafka, 0);
    for ((transactions, answer), end) in by_partition().zip(answers).zip(ends) {
        let end = end.ok().map(|end| end.offset);
        let stable = match answer {
            StableOffset::At { offset, .. } => offset,
            StableOffset::Gone => i64::MAX,
            StableOffset::NoLeader | StableOffset::Unknown(_) => continue,
        };
        for first in transactions {
            // A topic that was created again may end at or before the offset, with nothing open.
            if stable > first.offset || Some(stable) == end {
                watched.lock().remove(first);
            } else if stable == first.offset && end > Some(stable) {
                warn!(
                    "an earlier transaction is still open in {first}, and `read_committed` readers wait there. If that lasts, \
                     stop this publisher, run `{}`, and start it again",
                    tools.abort(&first.topic, first.partition, first.offset)
                );
            }
        }
    }
    Ok(())
}
