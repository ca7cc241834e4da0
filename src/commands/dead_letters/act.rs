//! `walpost dead-letters replay`, `ignore` and `resend`: asks for confirmation, and prints the result.

use std::{
    collections::BTreeMap,
    io::{self, IsTerminal as _},
};

use crate::{
    base::{command_line::walpost, error::Exit},
    commands::{
        output::{Out, agreed, print},
        progress::Progress,
    },
    dead_letters::operator::{
        Action, Candidate, DeadLetter, DeadLetterOwner, Done, Operator, Report, Request,
    },
    os::terminal::{one_line, quantity},
    stop,
    tools::dead_letters::act::{self, ActionReport},
};

/// `asks`: on a terminal, events that never failed need a confirmation.
pub(super) async fn act(
    operator: Operator<'_>,
    request: &Request,
    json: bool,
    asks: bool,
) -> anyhow::Result<Exit> {
    let mut progress: Option<Progress> = None;
    let confirm = |candidates: &[Candidate]| if asks { confirm(candidates) } else { Ok(()) };
    let acted = act::act(operator, request, confirm, &mut progress).await?;
    if !json {
        for done in &acted.report.done {
            print_change(done, &request.action, &acted)?;
        }
    }
    let released = acted.wait_for_released(operator, &mut progress).await?;
    finish(&acted.report, released, Out::new(json))
}

fn print_change(done: &Done, action: &Action, acted: &ActionReport) -> anyhow::Result<()> {
    let id = done.id;
    let owner = &acted.report.owner;
    let subject = match done.resend_of {
        Some(original) => {
            format!("resend of dead letter {original} (stored as dead letter {id})")
        }
        None if matches!(action, Action::Resend(_)) => {
            format!("resend (stored as dead letter {id})")
        }
        None => format!("dead letter {id}"),
    };
    let held = acted.held_behind.get(&id);
    let text = describe(owner, done, acted.outcomes.get(&id), held, acted.is_read);
    let event = done.event_id.as_deref().unwrap_or("without an id");
    print(&one_line(&format!(
        "{subject}: {text} ({owner}, event {event})"
    )))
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
