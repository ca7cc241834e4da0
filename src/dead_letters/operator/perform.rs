//! Carries out an operator's request, and warns of what it leaves behind.

use std::{collections::HashSet, time::Duration};

use tokio_postgres::error::SqlState;

use super::{
    LOCK_TIMEOUT, Operator,
    batch::{BatchVerb, Batches},
    meaning::{GAP_STAYS, LOSES_PLACE},
    outcome::resends,
    reach::ReplayReach,
    report::{Done, Refusal, Report},
    request::{ACT_FOR, Action, Plan, Request, Scope},
    resend::{resend, resend_ignored},
    select::Candidate,
};
use crate::{
    core::dead_letter::state::{Change, Status},
    os::terminal::quantity,
    postgres::client::sql::set_lock_timeout,
};

/// `on_progress` gets the number of dead letters that were tried. After an error the connection must be closed.
pub async fn perform(
    operator: Operator<'_>,
    request: &Request,
    plan: Plan,
    mut on_progress: impl FnMut(u64),
) -> anyhow::Result<Report> {
    let Operator { client, owner, .. } = operator;
    let Plan {
        candidates,
        mut report,
    } = plan;
    let actor = request.actor.as_ref();
    let mut ids = Vec::from_iter(candidates.iter().map(|it| it.id));
    let reach = request.reach(owner);
    let verb = match &request.action {
        _ if report.rejection.is_some() => return Ok(report),
        Action::Resend(options) => {
            let mut report = match request.scope {
                Scope::Listed(_) => resend_ignored(operator, actor, options, &ids, report).await?,
                _ => resend(operator, request, options, report).await?,
            };
            warn_after_resend(operator, &mut report).await?;
            return Ok(report);
        }
        Action::Replay => BatchVerb::Replay(reach),
        Action::Ignore { reason } => {
            // Once the first dead letter of a key is ignored, those behind it are delivered.
            ids.reverse();
            BatchVerb::Ignore { reason }
        }
    };
    let is_counted = matches!(request.scope, Scope::Counted(_) | Scope::Listed(_));
    let mut batches = Batches::new(client, owner, verb, &ids).await?;
    let mut results = Vec::new();
    while !batches.is_done() {
        if is_counted {
            let spent = actor.map_or(Duration::ZERO, |it| it.asked_at.elapsed());
            if spent >= ACT_FOR {
                break;
            }
            // All waits for a busy consumer's partitions share one limit.
            set_lock_timeout(client, LOCK_TIMEOUT - spent).await?;
        }
        match batches.act(client, actor).await {
            Ok(acted) => results.extend(acted),
            Err(error) if results.is_empty() => return Err(error.into()),
            Err(error) if is_counted && error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) => {
                break;
            }
            Err(error) => {
                let tried = results.len();
                tracing::warn!(
                    "{tried} of the {} selected dead letters were handled before this error",
                    ids.len()
                );
                return Err(error.into());
            }
        }
        on_progress(results.len() as u64);
    }
    if is_counted {
        set_lock_timeout(client, LOCK_TIMEOUT).await?;
    }
    let is_replay = matches!(verb, BatchVerb::Replay(_));
    // If two operators replay the same dead letter, the second is told who was first.
    let is_strict = is_counted || (reach == ReplayReach::Named && ids.len() == 1);
    results.sort_by_key(|acted| acted.id);
    let is_untried = |id: &i64| results.binary_search_by_key(id, |it| it.id).is_err();
    report.untried = ids.iter().copied().filter(is_untried).collect();
    for acted in results {
        let id = acted.id;
        let candidate = &candidates[candidates.partition_point(|it| it.id < id)];
        let event_id = candidate.event_id.clone();
        match acted.result {
            Ok(done) => report.done.push(Done { event_id, ..done }),
            Err(refusal) if is_replay && !is_strict && has_gone_ahead(candidate, &refusal) => {
                let status = Status::Replaying.name().into();
                report.done.push(Done {
                    id,
                    status,
                    event_id,
                    ..Done::default()
                });
            }
            Err(refusal) => report.refused.push(Refusal {
                event_id,
                ..refusal
            }),
        }
    }
    if !is_replay {
        warn_after_ignore(operator, &ids, &mut report).await?;
        // A client that lists ids may send many batches, and undoes them together by the ids of the answers.
        if !matches!(request.scope, Scope::Listed(_)) {
            warn_of_never_failed(operator, &mut report);
            warn_of_cancelled_retries(operator, &candidates, &mut report);
        }
    }
    Ok(report)
}

fn warn_of_never_failed(operator: Operator<'_>, report: &mut Report) {
    let never_failed = report.done.iter().filter(|it| it.has_never_failed);
    let ids = Vec::from_iter(never_failed.map(|it| it.id));
    if !ids.is_empty() {
        let owner = operator.owner;
        report.warnings.push(format!(
            "{} never failed in delivery, but waited for another. To deliver them after all: `{}`",
            quantity(ids.len() as u64, "ignored event"),
            owner.command(owner.undo()).values(&ids)
        ));
    }
}

/// A selection also takes a dead letter that the operator has replayed, if nothing has delivered it for a minute.
fn warn_of_cancelled_retries(operator: Operator<'_>, selected: &[Candidate], report: &mut Report) {
    let is_done = |id: i64| report.done.binary_search_by_key(&id, |it| it.id).is_ok();
    let cancelled = selected
        .iter()
        .filter(|it| it.status == Status::Replaying && is_done(it.id));
    let ids = Vec::from_iter(cancelled.map(|it| it.id.to_string()));
    if !ids.is_empty() {
        let owner = operator.owner;
        report.warnings.push(format!(
            "the replay or retry of {} is given up too. To deliver them after all: `{}`",
            quantity(ids.len() as u64, "ignored event"),
            owner.command(owner.undo()).values(&ids)
        ));
    }
}

/// Whether the dead letter was retried since it was selected: at its time, or because an earlier one was replayed.
fn has_gone_ahead(selected: &Candidate, refusal: &Refusal) -> bool {
    let status = refusal.obstacle.as_ref().map(|it| it.status.as_str());
    selected.status.allows(Change::Replay) && matches!(status, Some("replaying" | "resolved"))
}

/// A dead letter holds its key only in its own topic, so it has held nothing in a corrected one.
async fn warn_after_resend(operator: Operator<'_>, report: &mut Report) -> anyhow::Result<()> {
    let requests = Vec::from_iter(report.done.iter().map(|done| done.id));
    let resends = resends(operator, &requests).await?;
    if resends.iter().any(|it| it.had_unusable_topic) {
        report.warnings.push(format!("an event {LOSES_PLACE}"));
    }
    Ok(())
}

async fn warn_after_ignore(
    operator: Operator<'_>,
    ids: &[i64],
    report: &mut Report,
) -> anyhow::Result<()> {
    let owner = operator.owner;
    let resends = resends(operator, ids).await?;
    let resent: HashSet<_> = resends.iter().map(|it| it.original).collect();
    let published = resends
        .iter()
        .filter(|it| it.request_status == Status::Resolved && it.request > it.original);
    let published: HashSet<_> = published.map(|it| it.original).collect();
    for done in &mut report.done {
        done.already_published = published.contains(&done.id);
        done.has_never_failed &= !resent.contains(&done.id);
    }
    let already_published = report.done.iter().filter(|it| it.already_published).count();
    if already_published > 0 {
        report.warnings.push(format!(
            "a resend has already published {}, which ignoring does not undo",
            quantity(already_published as u64, "selected event")
        ));
    }
    report.never_failed = Some(report.done.iter().filter(|it| it.has_never_failed).count());
    for resend in resends
        .iter()
        .filter(|it| it.original_status == Status::Ignored)
    {
        if resend.request_status == Status::Dead {
            report.warnings.push(format!(
                "the failed resend of dead letter {} is still open, so its replay can publish the event behind later ones. \
                 To give it up, also run `{}`",
                resend.original,
                owner.command("ignore").value(resend.request).words("--reason withdrawn")
            ));
        } else if resend.request_status.is_open() {
            report.warnings.push(format!(
                "the resend of dead letter {} is not published yet, so later events of its key can pass it: see `{}`",
                resend.original,
                owner.command("show").value(resend.request)
            ));
        }
    }
    if !report.done.is_empty() && operator.holds_gaps() {
        report.warnings.push(format!("an ignored {GAP_STAYS}"));
    }
    Ok(())
}
