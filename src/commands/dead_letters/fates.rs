//! Waiting for the publisher or the consumer after a replay, and reporting the results.

use std::{
    collections::{BTreeSet, HashMap},
    io::{self, IsTerminal as _},
    time::Duration,
};

use tokio::time::{Instant, sleep};

use super::{Operator, report::Report};
use crate::{
    base::command_line::walpost,
    commands::progress::Progress,
    dead_letters::operator::{
        DeadLetterOutcome, DeadLetterOwner, held_behind, is_read, replay_outcomes,
    },
    os::terminal::quantity,
};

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

/// Waits for the results of these dead letters and reports them. `behind`: how many events each one held.
pub(super) async fn report_fates(
    operator: &Operator,
    ids: Vec<i64>,
    behind: &HashMap<i64, i64>,
    report: &mut Report,
) -> anyhow::Result<()> {
    let Operator { client, owner, .. } = operator;
    let trouble = |error| operator.trouble(error);
    let is_read = is_read(client, owner).await.map_err(trouble)?;
    let (mut waiting, mut fates) = (BTreeSet::from_iter(ids), Vec::new());
    let mut held = BTreeSet::new();
    if is_read {
        wait(waiting.len() as u64, "dead letters", async || {
            let ids: Vec<_> = waiting.iter().copied().collect();
            held.clear();
            for letter in replay_outcomes(client, owner, &ids)
                .await
                .map_err(trouble)?
            {
                if letter.is_resend && letter.status == "held" {
                    held.insert(letter.id);
                } else {
                    waiting.remove(&letter.id);
                    fates.push(letter);
                }
            }
            // Held resends follow the earlier ones of their keys, unless one of those has failed.
            let has_failed = fates.iter().any(|letter| letter.status == "dead");
            Ok((waiting.len() - if has_failed { held.len() } else { 0 }) as u64)
        })
        .await?;
    }
    let resolved = fates.iter().filter(|letter| letter.status == "resolved");
    let resolved: Vec<_> = resolved.map(|letter| letter.id).collect();
    let released = resolved
        .iter()
        .filter_map(|id| behind.get(id))
        .sum::<i64>()
        .unsigned_abs();
    for letter in fates {
        let held = behind.get(&letter.id).copied();
        report_fate(owner, letter, held, report)?;
    }
    let text = match (is_read, owner) {
        (true, DeadLetterOwner::Slot(_)) => format!(
            "replaying; it is not published yet, see `{}`",
            walpost("status")
        ),
        (true, DeadLetterOwner::Consumer(_)) => format!(
            "replaying; it is not applied yet, see `{}`",
            walpost("status")
        ),
        (false, DeadLetterOwner::Slot(_)) => {
            format!("replaying, as soon as `{}` is started", walpost("run"))
        }
        (false, DeadLetterOwner::Consumer(_)) => {
            format!("replaying, as soon as `{}` is started", walpost("consume"))
        }
    };
    for id in waiting {
        if held.contains(&id) {
            report.add(
                id,
                "held".into(),
                "held; it follows the earlier events of its key",
            )?;
        } else {
            report.add(id, "replaying".into(), &text)?;
        }
    }
    if released == 0 {
        return report.summarize(owner.done(), "");
    }
    if io::stderr().is_terminal() {
        wait(released, "held events", async || {
            let held = held_behind(client, owner, &resolved)
                .await
                .map_err(trouble)?;
            Ok(held.values().sum::<i64>().unsigned_abs())
        })
        .await?;
    }
    report.summarize(
        owner.done(),
        &format!("; {} released", quantity(released, "held event")),
    )
}

fn report_fate(
    owner: &DeadLetterOwner,
    letter: DeadLetterOutcome,
    held: Option<i64>,
    report: &mut Report,
) -> anyhow::Result<()> {
    let id = letter.id;
    let text = match (letter.status.as_str(), &letter.error_text, held) {
        ("resolved", ..) if letter.is_stale => return report.add_stale(id, letter.status),
        ("resolved", _, None) => owner.done().to_owned(),
        ("resolved", _, Some(1)) => {
            format!("{}; the event that waited for it follows", owner.done())
        }
        ("resolved", _, Some(held)) => {
            format!("{}; {held} events that waited for it follow", owner.done())
        }
        ("pending", Some(text), _) if letter.is_outage => {
            format!("pending; {text}. It is published as soon as that is over")
        }
        ("pending" | "dead", ..) => {
            report.refused(Some(id), failure(owner, &letter));
            return Ok(());
        }
        _ => return report.done(id, letter.status),
    };
    report.add(id, letter.status, &text)
}

/// Says why a dead letter was not published, and what to do next.
fn failure(owner: &DeadLetterOwner, letter: &DeadLetterOutcome) -> String {
    let id = letter.id;
    let text = letter.error_text.as_deref();
    let text = text.unwrap_or("for an unknown reason");
    let [replay, resend, ignore] =
        ["replay", "resend", "ignore"].map(|verb| walpost(&format!("dead-letters {verb} {id}")));
    if letter.is_resend {
        format!(
            "the event was not resent: {text}. The request is now dead letter {id}: after a repair run `{replay}`, or \
             withdraw it with `{ignore} --reason mistake`. To send a corrected row, the outbox table must have it, and `resend` needs --from-table"
        )
    } else if letter.is_mismatch {
        format!(
            "dead letter {id} failed again: {text}. Register a version of the schema that it fits, or correct the schema's file, and replay it again. \
             Or correct the row in its table, and run `{resend}`"
        )
    } else if letter.is_unmapped {
        format!(
            "dead letter {id} failed again: {text}. A replay uses the stored copy of the row. If you have corrected the row in its table, run \
             `{resend}`. Otherwise see `walpost docs dead-letters`"
        )
    } else if owner.consumer().is_none() {
        format!(
            "dead letter {id} failed again: {text}. Repair the cause first: `walpost docs dead-letters`. To publish the row \
             as it is in its table now, run `{resend} --from-table`"
        )
    } else {
        format!(
            "dead letter {id} failed again: {text}. Repair the cause first: `walpost docs consume-failures`"
        )
    }
}
