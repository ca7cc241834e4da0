//! Waits for the publisher or the consumer after a replay or a resend.

use std::{collections::HashMap, time::Duration};

use tokio::time::{Instant, sleep};

use crate::{
    core::dead_letter::state::Status,
    dead_letters::operator::{DeadLetter, Operator, Pages, Selection, held_behind},
    tools::progress::ShowsProgress,
};

/// The most ids in one statement.
const MAX_IDS: usize = 5000;

/// How long a command waits in all. If a person watches, progress restarts this time.
const WAIT_LIMIT: Duration = Duration::from_secs(10);

/// The first and the longest pause between two polls.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_millis(500);

/// Calls `count_left` until it returns 0 or [`WAIT_LIMIT`] is over, and shows the progress.
async fn poll_until_none_left(
    total: u64,
    unit: &'static str,
    progress: &mut dyn ShowsProgress,
    mut count_left: impl AsyncFnMut() -> anyhow::Result<u64>,
) -> anyhow::Result<()> {
    progress.begin(total, unit, "replaying dead letters")?;
    let mut left = total;
    let mut since = Instant::now();
    let mut pause = FIRST_PAUSE;
    while left > 0 && since.elapsed() < WAIT_LIMIT {
        sleep(pause).await;
        pause = LONGEST_PAUSE.min(pause * 5 / 4);
        let count = count_left().await?;
        if count < left && progress.is_watched() {
            since = Instant::now();
        }
        left = left.min(count);
        progress.set_done(total - left);
    }
    progress.end();
    Ok(())
}

/// Waits until these dead letters have left the queue. Returns those that did so in time, by id.
pub(super) async fn wait_for_outcomes(
    operator: Operator<'_>,
    ids: &[i64],
    progress: &mut dyn ShowsProgress,
) -> anyhow::Result<HashMap<i64, DeadLetter>> {
    let mut outcomes = HashMap::<i64, DeadLetter>::new();
    let mut statuses = Status::ALL.to_vec();
    statuses.retain(|it| *it != Status::Replaying);
    let is_held_resend = |it: &DeadLetter| it.is_resend() && it.status == Status::Held;
    poll_until_none_left(ids.len() as u64, "dead letters", progress, async || {
        outcomes.retain(|_, it| !is_held_resend(it));
        let mut waiting = ids.to_vec();
        waiting.retain(|id| !outcomes.contains_key(id));
        for ids in waiting.chunks(MAX_IDS) {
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

/// Returns how many events these resolved dead letters held. If a person watches, it waits until they have followed.
pub(super) async fn wait_for_held(
    operator: Operator<'_>,
    behind: &HashMap<i64, i64>,
    progress: &mut dyn ShowsProgress,
) -> anyhow::Result<u64> {
    let sum = |held: &HashMap<i64, i64>| held.values().sum::<i64>().unsigned_abs();
    let ids = Vec::from_iter(behind.keys().copied());
    if progress.is_watched() {
        let count_left = async || Ok(sum(&held_behind(operator, &ids).await?));
        poll_until_none_left(sum(behind), "held events", progress, count_left).await?;
    }
    Ok(sum(behind))
}
