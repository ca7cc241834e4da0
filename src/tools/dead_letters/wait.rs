//! Waits for the publisher or the consumer after a replay or a resend.

use std::{
    collections::HashMap,
    io::{self, IsTerminal as _},
    time::Duration,
};

use tokio::time::{Instant, sleep};

use crate::{
    commands::progress::Progress,
    core::dead_letter::state::Status,
    dead_letters::operator::{DeadLetter, Operator, Pages, Selection, held_behind},
};

/// The most ids in one statement.
const IDS: usize = 5000;

/// How long a command waits in all. On a terminal, progress restarts this time.
const PATIENCE: Duration = Duration::from_secs(10);

/// The first and the longest pause between two polls.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_millis(500);

/// Calls `count_left` until it returns 0 or [`PATIENCE`] is over, and shows the progress.
async fn wait(
    total: u64,
    unit: &'static str,
    mut count_left: impl AsyncFnMut() -> anyhow::Result<u64>,
) -> anyhow::Result<()> {
    let mut progress = Progress::of(total, unit, "replaying dead letters")?;
    let (mut left, mut since, mut pause) = (total, Instant::now(), FIRST_PAUSE);
    while left > 0 && since.elapsed() < PATIENCE {
        sleep(pause).await;
        pause = LONGEST_PAUSE.min(pause * 5 / 4);
        let count = count_left().await?;
        if count < left && io::stderr().is_terminal() {
            since = Instant::now();
        }
        left = left.min(count);
        progress.report(total - left);
    }
    progress.end();
    Ok(())
}

/// Returns by id those of these dead letters that have left the queue in time.
pub(super) async fn wait_for_outcomes(
    operator: Operator<'_>,
    ids: &[i64],
) -> anyhow::Result<HashMap<i64, DeadLetter>> {
    let mut outcomes = HashMap::<i64, DeadLetter>::new();
    let mut statuses = Status::ALL.to_vec();
    statuses.retain(|it| *it != Status::Replaying);
    let is_held_resend = |it: &DeadLetter| it.is_resend() && it.status == Status::Held;
    wait(ids.len() as u64, "dead letters", async || {
        outcomes.retain(|_, it| !is_held_resend(it));
        let mut waiting = ids.to_vec();
        waiting.retain(|id| !outcomes.contains_key(id));
        for ids in waiting.chunks(IDS) {
            let mut selection = Selection::of(ids);
            selection.statuses = Some(statuses.clone());
            let mut pages = Pages::new(selection, false);
            while let Some(page) = pages.next(operator).await? {
                outcomes.extend(page.into_iter().map(|it| (it.letter.id, it.letter)));
            }
        }
        // Held resends follow the earlier ones of their keys, unless one of those has failed.
        let has_failed = outcomes.values().any(|it| it.status == Status::Dead);
        let is_settled = |it: &&DeadLetter| has_failed || !is_held_resend(it);
        Ok((ids.len() - outcomes.values().filter(is_settled).count()) as u64)
    })
    .await?;
    Ok(outcomes)
}

/// Returns how many events these resolved dead letters held. On a terminal it waits until they have followed.
pub(super) async fn wait_for_held(
    operator: Operator<'_>,
    behind: &HashMap<i64, i64>,
) -> anyhow::Result<u64> {
    let sum = |held: &HashMap<i64, i64>| held.values().sum::<i64>().unsigned_abs();
    let ids = Vec::from_iter(behind.keys().copied());
    if io::stderr().is_terminal() {
        let count_left = async || Ok(sum(&held_behind(operator, &ids).await?));
        wait(sum(behind), "held events", count_left).await?;
    }
    Ok(sum(behind))
}
