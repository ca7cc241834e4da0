//! Warns of a transaction that stays open after a doubt, and so blocks the readers of its partition.
//!
//! A transaction whose marker was dropped has no timeout. Only a later write with the same transactional id ends it. The
//! repeat after the doubt usually is one, but not for events without a key, or after a change of `topic` or of the id.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::task::{JoinSet, spawn_blocking};
use tracing::{debug, warn};

use super::{clients::Recipe, markers::stable_offsets, transactions::ANSWER_TIMEOUT};
use crate::{
    core::{receipt::offsets::FirstOffset, sink::kafka::transaction::commit_check::StableOffset},
    kafka::{Isolation, Tools, end_offsets},
};

/// The time that the repeat gets before the first look, and the time between later ones.
const FIRST_LOOK: Duration = Duration::from_secs(10);
const LOOK_INTERVAL: Duration = Duration::from_secs(60);

/// By topic and partition.
type Watched = BTreeMap<(String, i32), FirstOffset>;

#[derive(Default)]
pub struct OpenTransactions {
    watched: Arc<Mutex<Watched>>,
    /// Has the one task that looks.
    task: JoinSet<()>,
}

impl OpenTransactions {
    /// Watches the transactions that begin at these offsets, until they have ended.
    pub fn watch(&mut self, offsets: Vec<FirstOffset>, recipe: Recipe) {
        if offsets.is_empty() {
            return;
        }
        for first in offsets {
            // An earlier transaction that is still open would hide this one.
            let key = (first.topic.clone(), first.partition);
            lock(&self.watched).entry(key).or_insert(first);
        }
        let watched = self.watched.clone();
        self.task = JoinSet::new();
        self.task.spawn(async move {
            let mut pause = FIRST_LOOK;
            while !lock(&watched).is_empty() {
                tokio::time::sleep(std::mem::replace(&mut pause, LOOK_INTERVAL)).await;
                let watched = watched.clone();
                let recipe = recipe.clone();
                if let Ok(Err(error)) = spawn_blocking(move || look(&watched, &recipe)).await {
                    debug!(%error, "cannot look for open transactions");
                }
            }
        });
    }
}

fn lock(watched: &Mutex<Watched>) -> MutexGuard<'_, Watched> {
    watched.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Forgets the transactions that have ended, and warns of the others. Blocks.
fn look(watched: &Mutex<Watched>, recipe: &Recipe) -> anyhow::Result<()> {
    let admin = recipe.admin()?;
    let offsets: Vec<_> = lock(watched).values().cloned().collect();
    let names = offsets.iter().map(|one| (&*one.topic, one.partition));
    // First, so that records which arrive in between are not taken for open ones.
    let ends = end_offsets(admin.inner(), names, Isolation::Uncommitted, ANSWER_TIMEOUT);
    let answers = stable_offsets(admin.inner(), &offsets);
    let tools = Tools::new(&recipe.config().kafka, 0);
    for ((first, answer), end) in offsets.iter().zip(answers).zip(ends) {
        // A topic that was created again may end at or before the offset, with nothing open.
        let is_over = match answer {
            StableOffset::At(stable) => stable > first.offset || Some(stable) == end,
            StableOffset::Gone => true,
            StableOffset::NoLeader | StableOffset::Unknown => false,
        };
        if is_over {
            lock(watched).remove(&(first.topic.clone(), first.partition));
        } else if answer == StableOffset::At(first.offset) && end > Some(first.offset) {
            warn!(
                "an earlier transaction is still open in {first}, and `read_committed` readers wait there. If that lasts, \
                 stop this publisher, run `{}`, and start it again",
                tools.abort(&first.topic, first.partition, first.offset)
            );
        }
    }
    Ok(())
}
