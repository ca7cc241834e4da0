//! `walpost dead-letters replay` and `ignore`.

use std::{
    collections::{HashMap, HashSet},
    io::{self, IsTerminal as _},
};

use super::{Operator, choose::choose_letters, fates::report_fates, report::Report};
use crate::{
    base::{
        command_line::{shell_word, walpost},
        error::Exit,
    },
    cli::dead_letters::{Ignore, Replay},
    commands::{
        output::{Out, agreed},
        progress::Progress,
    },
    config::Config,
    consume::{core::VersionGaps, source::topic_set::TopicSet},
    core::dead_letter::state::{Change, Status},
    dead_letters::operator::{
        Acted, ActionOutcome, BatchVerb, Batches, Candidate, DeadLetterOwner, Refusal, ReplayReach,
        Resend, count_undecided, held_behind, resends,
    },
    os::terminal::quantity,
    stop,
};

/// Ids in an advised command, at most.
const SHOWN_IDS: usize = 50;

pub(super) async fn replay(operator: &Operator, options: &Replay) -> anyhow::Result<Exit> {
    let mut report = Report::new(options.json);
    let selection = operator.selection(&options.selectors);
    let reach = selection.reach();
    if reach == ReplayReach::Failed {
        let counts = count_undecided(&operator.client, &selection).await;
        report.leave_out(counts.map_err(|error| operator.trouble(error))?);
    }
    let letters = choose_letters(operator, &options.selectors, Change::Replay, &mut report).await?;
    let ids: Vec<_> = letters.iter().map(|letter| letter.id).collect();
    let behind = held_behind(&operator.client, &operator.owner, &ids).await;
    let behind = behind.map_err(|error| operator.trouble(error))?;
    // Of two operators who replay the same dead letter, the second is told who was first.
    let is_single = reach == ReplayReach::Named && ids.len() == 1;
    let mut replayed = Vec::new();
    let results = act_on_all(operator, BatchVerb::Replay(reach), &ids).await?;
    for (letter, acted) in letters.iter().zip(results) {
        match acted.outcome {
            ActionOutcome::Refused(refusal) if is_single || !has_gone_ahead(letter, &refusal) => {
                report.refused(Some(letter.id), refusal.text);
            }
            ActionOutcome::Done { id, status } if status == "pending" => {
                let text = "pending; it waits for the earlier versions of its key again, and another replay accepts the gap. \
                    If its key has passed it meanwhile, it becomes version_late instead";
                report.add(id, status, text)?;
            }
            _ => replayed.push(letter.id),
        }
    }
    report_fates(operator, replayed, &behind, &mut report).await?;
    report.end()
}

/// Whether the dead letter was retried since it was selected: at its time, or because an earlier one was replayed.
fn has_gone_ahead(selected: &Candidate, refusal: &Refusal) -> bool {
    let status = refusal.letter.as_ref().map(|letter| letter.status.as_str());
    selected.status.allows(Change::Replay) && matches!(status, Some("replaying" | "resolved"))
}

/// Returns one result for each id, in their order.
async fn act_on_all(
    operator: &Operator,
    verb: BatchVerb<'_>,
    ids: &[i64],
) -> anyhow::Result<Vec<Acted>> {
    let mut progress = Progress::of(ids.len() as u64, "dead letters", "changing dead letters")?;
    let batches = Batches::new(&operator.client, &operator.owner, verb, ids).await;
    let mut batches = batches.map_err(|error| operator.trouble(error))?;
    let mut results = Vec::<Acted>::new();
    while !batches.is_done() {
        let acted = batches.act(&operator.client, None).await;
        if acted.is_err() && !results.is_empty() {
            tracing::warn!(
                "{} of the {} selected dead letters were handled before this error",
                results.len(),
                ids.len()
            );
        }
        results.extend(acted.map_err(|error| operator.trouble(error))?);
        progress.report(results.len() as u64);
    }
    progress.end();
    let places: HashMap<_, usize> = ids.iter().copied().zip(0..).collect();
    results.sort_by_key(|acted| places[&acted.id]);
    Ok(results)
}

pub(super) async fn ignore(
    operator: &Operator,
    config: &Config,
    options: &Ignore,
) -> anyhow::Result<Exit> {
    let mut report = Report::new(options.json);
    let letters = choose_letters(operator, &options.selectors, Change::Ignore, &mut report).await?;
    if !options.yes
        && !options.json
        && operator.selection(&options.selectors).reach() != ReplayReach::Named
    {
        confirm(&letters)?;
    }
    // The newest first: once the first letter of a key is ignored, those behind it are published.
    let ids: Vec<_> = letters.iter().rev().map(|letter| letter.id).collect();
    let verb = BatchVerb::Ignore {
        reason: &options.reason,
    };
    let results = act_on_all(operator, verb, &ids).await?;
    let is_any_ignored = results
        .iter()
        .any(|it| matches!(it.outcome, ActionOutcome::Done { .. }));
    let resends = resends(&operator.client, &operator.owner, &ids).await;
    let resends = resends.map_err(|error| operator.trouble(error))?;
    let resent: HashSet<_> = resends.iter().map(|resend| resend.original).collect();
    let mut never_failed = Vec::new();
    for acted in results.into_iter().rev() {
        match acted.outcome {
            ActionOutcome::Done { id, status }
                if acted.has_never_failed && !resent.contains(&id) =>
            {
                never_failed.push(id);
                report.add(id, status, "ignored; it waited for another event")?;
            }
            ActionOutcome::Done { id, status } => report.done(id, status)?,
            ActionOutcome::Refused(refusal) => report.refused(Some(acted.id), refusal.text),
        }
    }
    report.summarize(operator.owner.done(), "")?;
    report.set_never_failed(never_failed.len());
    let out = Out::new(options.json);
    if !never_failed.is_empty() {
        out.print_line(&advise_undo(&operator.owner, &never_failed))?;
    }
    warn_of_open_resends(&resends);
    if is_any_ignored && holds_gaps(config, &operator.owner) {
        out.print_line(
            "an ignored version does not count as applied, so its key still waits for it (version_gap). \
             A replay of a waiting event by its id accepts the gap",
        )?;
    }
    report.end()
}

/// On a terminal, asks before events that never failed are given up.
fn confirm(letters: &[Candidate]) -> anyhow::Result<()> {
    let waiting = letters
        .iter()
        .filter(|it| it.has_never_failed && it.status.is_open())
        .count();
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
    Err(stop!(
        Exit::Error,
        "nothing was ignored; select by --code to keep the events that wait"
    )
    .into())
}

fn advise_undo(owner: &DeadLetterOwner, never_failed: &[i64]) -> String {
    let ids = if never_failed.len() > SHOWN_IDS {
        "ID...".to_owned()
    } else {
        let ids: Vec<_> = never_failed.iter().map(i64::to_string).collect();
        ids.join(" ")
    };
    let verb = match owner {
        DeadLetterOwner::Slot(_) => "resend".to_owned(),
        DeadLetterOwner::Consumer(name) => format!("--consumer {} replay", shell_word(name)),
    };
    format!(
        "{} never failed in delivery, but waited for another. To deliver them after all: `walpost dead-letters {verb} {ids}`",
        quantity(never_failed.len() as u64, "ignored event")
    )
}

fn holds_gaps(config: &Config, owner: &DeadLetterOwner) -> bool {
    let consumer = owner
        .consumer()
        .and_then(|name| TopicSet::one_topic(config, Some(name)).ok());
    consumer.is_some_and(|it| it.settings.version_gaps != VersionGaps::Allow)
}

fn warn_of_open_resends(resends: &[Resend]) {
    for resend in resends {
        if resend.original_status != Status::Ignored {
            continue;
        }
        if resend.request_status == Status::Dead {
            tracing::warn!(
                "the failed resend of dead letter {} is still open, so `replay --all` can publish the event behind later ones. \
                 To give it up, also run `{}`",
                resend.original,
                walpost(&format!(
                    "dead-letters ignore {} --reason withdrawn",
                    resend.request
                ))
            );
        } else if resend.request_status.is_open() {
            tracing::warn!(
                "the resend of dead letter {} is not published yet, so later events of its key can pass it: see `{}`",
                resend.original,
                walpost(&format!("dead-letters show {}", resend.request))
            );
        }
    }
}
