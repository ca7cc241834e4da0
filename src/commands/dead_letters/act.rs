//! `walpost dead-letters replay`, `ignore` and `resend`: asks, acts, waits and prints.

use std::{
    collections::{BTreeMap, HashMap},
    io::{self, IsTerminal as _},
    mem,
};

use super::wait::{wait_for_held, wait_for_outcomes};
use crate::{
    base::{command_line::walpost, error::Exit},
    commands::{
        output::{Out, agreed, print},
        progress::Progress,
    },
    dead_letters::operator::{
        Action, Candidate, DeadLetter, DeadLetterOwner, Done, Operator, Outcome, Refusal, Report,
        Request, describe_failure, held_behind, is_read, perform, plan,
    },
    os::terminal::{one_line, quantity},
    stop,
};

/// `asks`: on a terminal, events that never failed need a confirmation.
pub(super) async fn act(
    operator: Operator<'_>,
    request: &Request,
    json: bool,
    asks: bool,
) -> anyhow::Result<Exit> {
    let plan = plan(operator, request).await?;
    if asks && plan.report.rejection.is_none() {
        confirm(&plan.candidates)?;
    }
    let ids = Vec::from_iter(plan.candidates.iter().map(|it| it.id));
    let mut behind = HashMap::new();
    if matches!(request.action, Action::Replay) {
        behind = held_behind(operator, &ids).await?;
    }
    let mut progress = Progress::of(ids.len() as u64, "dead letters", "changing dead letters")?;
    let mut report = perform(operator, request, plan, |tried| progress.report(tried)).await?;
    progress.end();

    let owner = &report.owner.clone();
    let operator = Operator { owner, ..operator };
    let is_queued = |it: &&Done| matches!(it.status.as_str(), "replaying" | "held");
    let queued = Vec::from_iter(report.done.iter().filter(is_queued).map(|it| it.id));
    let is_read = !queued.is_empty() && is_read(operator).await?;
    let outcomes = wait_for_outcomes(operator, if is_read { &queued } else { &[] }).await?;
    for mut done in mem::take(&mut report.done) {
        let id = done.id;
        let letter = outcomes.get(&id);
        if let Some(letter) = letter {
            if matches!(letter.outcome(), Outcome::Failed | Outcome::AwaitsVersion) {
                let mut error = describe_failure(operator, letter);
                if let Some(original) = done.resend_of {
                    error = format!("dead letter {original}: {error}");
                }
                report
                    .refused
                    .push(Refusal::new(Some(id), done.event_id, error));
                continue;
            }
            done.status = letter.status.name().into();
            done.stale = letter.outcome() == Outcome::Stale;
        } else if done.status == "held" {
            // A resend that was held at first may have been released since.
            done.status = "replaying".into();
        }
        if !json {
            let subject = match done.resend_of {
                Some(original) => {
                    format!("resend of dead letter {original} (stored as dead letter {id})")
                }
                None if matches!(request.action, Action::Resend(_)) => {
                    format!("resend (stored as dead letter {id})")
                }
                None => format!("dead letter {id}"),
            };
            let text = describe(owner, &done, letter, behind.get(&id), is_read);
            let event = done.event_id.as_deref().unwrap_or("without an id");
            print(&one_line(&format!(
                "{subject}: {text} ({owner}, event {event})"
            )))?;
        }
        report.done.push(done);
    }
    behind.retain(|id, _| {
        outcomes
            .get(id)
            .is_some_and(|it| matches!(it.outcome(), Outcome::Delivered | Outcome::Stale))
    });
    let released = wait_for_held(operator, &behind).await?;
    finish(&report, released, Out::new(json))
}

fn confirm(letters: &[Candidate]) -> anyhow::Result<()> {
    let only_waits = |it: &&Candidate| it.has_never_failed && it.status.is_open();
    let waiting = letters.iter().filter(only_waits).count();
    if waiting == 0 || !io::stdin().is_terminal() || !io::stdout().is_terminal() {
        return Ok(());
    }
    let question = format!(
        "{waiting} of the {} selected events never failed: they only wait for another event. Ignore them too?",
        letters.len()
    );
    if agreed(&question, "the word", "yes", "--yes")? {
        return Ok(());
    }
    let why = "nothing was ignored; select by --code to keep the events that wait";
    Err(stop!(Exit::Error, "{why}").into())
}

/// `letter` is the dead letter after its attempt, and `held` the number of events that waited for it.
fn describe(
    owner: &DeadLetterOwner,
    done: &Done,
    letter: Option<&DeadLetter>,
    held: Option<&i64>,
    is_read: bool,
) -> String {
    let delivered = owner.done();
    match done.status.as_str() {
        _ if done.stale => "stale; it was skipped, because its key already has a higher version".into(),
        "resolved" => match held {
            None => delivered.into(),
            Some(1) => format!("{delivered}; the event that waited for it follows"),
            Some(held) => format!("{delivered}; {held} events that waited for it follow"),
        },
        "pending" => match letter.and_then(|it| it.error_text.as_ref()) {
            Some(outage) => format!("pending; {outage}. It is {delivered} as soon as that is over"),
            None => "pending; it waits for the earlier versions of its key again, and another replay accepts the gap. \
                If its key has passed it meanwhile, it becomes version_late instead".into(),
        },
        "held" => "held; it follows the earlier events of its key".into(),
        "replaying" if is_read => format!("replaying; it is not {delivered} yet, see `{}`", walpost("status")),
        "replaying" => match owner.consumer() {
            Some(name) => format!("replaying, as soon as `{}` is started", walpost("consume").value(name)),
            None => format!(
                "replaying, as soon as a publisher reads the slot. `{}` is stopped or paused: see `{}`",
                walpost("run"),
                walpost("status")
            ),
        },
        "ignored" if done.already_published => "already published by a resend".into(),
        "ignored" if done.has_never_failed => "ignored; it waited for another event".into(),
        status => status.into(),
    }
}

/// Prints refusals, totals and warnings, and returns the exit code.
fn finish(report: &Report, released: u64, out: Out) -> anyhow::Result<Exit> {
    let owner = &report.owner;
    for refusal in &report.refused {
        let error = one_line(&refusal.error);
        match &refusal.event_id {
            Some(event) => tracing::error!("{owner}, event {}: {error}", one_line(event)),
            None => tracing::error!("{error}"),
        }
    }
    let mut counts = BTreeMap::<&str, usize>::new();
    for done in &report.done {
        let word = match done.status.as_str() {
            _ if done.stale => "stale",
            _ if done.already_published => "already published",
            "resolved" => owner.done(),
            status => status,
        };
        *counts.entry(word).or_default() += 1;
    }
    let refused = report.refused.len();
    let mut parts = Vec::from_iter(counts.iter().map(|(word, count)| format!("{count} {word}")));
    parts.extend((refused > 0).then(|| format!("{refused} failed or refused")));
    let total = report.done.len() + refused;
    let mut line = format!("{total} dead letters: {}", parts.join(", "));
    if released > 0 {
        line += &format!("; {} released", quantity(released, "held event"));
    }
    if total > 1 {
        out.print_line(&line)?;
    }
    for warning in &report.warnings {
        tracing::warn!("{warning}");
    }
    if let Some(why) = &report.rejection {
        return Err(stop!(Exit::Error, "{why}").into());
    }
    out.object(report)?;
    Ok(if refused == 0 {
        Exit::Done
    } else {
        Exit::Error
    })
}
