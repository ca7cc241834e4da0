//! An operator's request, and which dead letters it means. Nothing here changes any.

use std::{collections::HashSet, time::Duration};

use tokio_postgres::Error;

use super::{
    Operator,
    actor::Actor,
    outcome::resends,
    owner::DeadLetterOwner,
    reach::{ReplayReach, replay_risk},
    report::{Refusal, Report},
    resend::ResendOptions,
    select::{Candidate, Extent, ListOrder, Selection, candidates, count_undecided, window},
};
use crate::{
    core::dead_letter::state::{Change, Status},
    os::terminal::quantity,
};

/// The most dead letters that a [`Scope::Counted`] or [`Scope::Listed`] request acts on.
pub const MOST_COUNTED: u32 = 1000;

/// A [`Scope::Counted`] or [`Scope::Listed`] request begins no further statement after this time, so that its answer
/// can say what was done.
pub(super) const ACT_FOR: Duration = Duration::from_secs(6);

pub struct Request {
    pub action: Action,
    pub selection: Selection,
    pub scope: Scope,
    /// Who asked over HTTP.
    pub actor: Option<Actor>,
}

impl Request {
    /// Returns which dead letters a replay may touch.
    pub(super) fn reach(&self, owner: &DeadLetterOwner) -> ReplayReach {
        let mut named = self.selection.clone();
        if matches!(self.scope, Scope::Listed(_)) && !named.reopens(owner) {
            named.ids = None;
        }
        named.reach(owner)
    }
}

pub enum Action {
    Replay,
    Ignore { reason: String },
    Resend(ResendOptions),
}

/// What the request expects of its selection. Dead letters that it names by id or status are always tried.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// All that allow the action, which may be none.
    All,
    /// At least one allows the action, or else the request is rejected.
    Any,
    /// At least one allows the action, or else each is refused with its status.
    Each,
    /// Exactly this number match. Each is tried, within limits of number and time.
    Counted(u64),
    /// The same, or any number. The ids come from a list and only narrow the selection: they accept no
    /// replay's risk, because a dead letter may have changed since the operator saw it.
    Listed(Option<u64>),
}

/// The dead letters to try, by id, and the report so far.
pub struct Plan {
    pub candidates: Vec<Candidate>,
    pub report: Report,
}

/// Selects the dead letters, so that the operator can still be asked before any is changed.
pub async fn plan(operator: Operator<'_>, request: &Request) -> Result<Plan, Error> {
    let Request { selection, .. } = request;
    let mut report = Report {
        owner: operator.owner.clone(),
        ..Report::default()
    };
    let change = match request.action {
        Action::Replay => Change::Replay,
        Action::Ignore { .. } => Change::Ignore,
        Action::Resend(_) if let Scope::Listed(count) = request.scope => {
            // The oldest come first, as in a replay.
            let candidates =
                choose_counted(operator, selection, Change::Replay, count, &mut report).await?;
            return Ok(Plan { candidates, report });
        }
        // Each status can be resent.
        Action::Resend(_) => {
            return Ok(Plan {
                candidates: Vec::new(),
                report,
            });
        }
    };
    if change == Change::Replay {
        report.needs_code = count_undecided(operator, selection).await?;
    }
    for (code, count) in &report.needs_code {
        report.warnings.push(format!(
            "left out {} with code {code}, because their replay {}. To accept that, replay by id or code what `{}` shows",
            quantity(*count, "dead letter"),
            replay_risk(code).unwrap_or_default(),
            operator.owner.command("list").option("--code", code).words("--status pending,dead"),
        ));
    }
    let candidates = match request.scope {
        Scope::Counted(count) => {
            choose_counted(operator, selection, change, Some(count), &mut report).await?
        }
        Scope::Listed(count) => {
            choose_counted(operator, selection, change, count, &mut report).await?
        }
        _ => choose(operator, request, change, &mut report).await?,
    };
    Ok(Plan { candidates, report })
}

/// Returns the first [`MOST_COUNTED`] of the selection, and rejects the request unless `expected` is its size.
async fn choose_counted(
    operator: Operator<'_>,
    selection: &Selection,
    change: Change,
    expected: Option<u64>,
    report: &mut Report,
) -> Result<Vec<Candidate>, Error> {
    let extent = Extent {
        offset: 0,
        length: MOST_COUNTED,
        most_members: 0,
    };
    let found = window(operator, selection, ListOrder::For(change), extent).await?;
    let n = found.counts;
    let count = n.pending + n.replaying + n.held + n.dead + n.resolved + n.ignored;
    report.matches = count;
    if let Some(expected) = expected.filter(|expected| *expected != count) {
        report.rejection = Some(format!(
            "the selection has {count} dead letters, not {expected}; nothing was done"
        ));
    }
    candidates(operator, &Selection::of(&found.ids), change).await
}

async fn choose(
    operator: Operator<'_>,
    request: &Request,
    change: Change,
    report: &mut Report,
) -> Result<Vec<Candidate>, Error> {
    let owner = operator.owner;
    let mut selection = request.selection.clone();
    let is_named = selection.ids.is_some() || selection.statuses.is_some();
    // `ignore` also tries those that are `replaying`. Each is then ignored if it is stuck, and otherwise refused by
    // its id, so that the operator learns that its event may still be delivered.
    let widest = match change {
        Change::Ignore => Change::IgnoreStuck,
        other => other,
    };
    if !is_named {
        selection.statuses = Some(widest.sources().collect());
    }
    let mut found = candidates(operator, &selection, change).await?;
    report.matches = found.len() as u64;
    // With a limit the rest was not looked for.
    for id in selection
        .ids
        .iter()
        .flatten()
        .filter(|_| selection.limit.is_none())
    {
        if found.binary_search_by_key(id, |it| it.id).is_err() {
            report.refused.push(Refusal::missing(owner, *id));
        }
    }
    if !found.is_empty() || selection.ids.is_some() {
        return Ok(found);
    }
    let no_match = format!("{owner} has no matching dead letter");
    if request.scope == Scope::All {
        report.warnings.push(no_match + ", so nothing was done");
        return Ok(found);
    }
    if change == Change::Ignore {
        found = closed_by_resends(operator, selection.clone()).await?;
    }
    if found.is_empty() && !is_named {
        found = candidates(operator, &request.selection, change).await?;
        if request.scope == Scope::Any && selection.event_id.is_none() {
            let statuses = Vec::from_iter(widest.sources().map(Status::name)).join(" or ");
            let count = found.len();
            let mut text = format!(
                "no matching dead letter of {owner} is {statuses} ({count} with another status)"
            );
            if change == Change::Replay && owner.consumer().is_none() {
                text += ". To publish rows of the table again, use `walpost replay`";
            }
            report.rejection = Some(text);
        }
    }
    if found.is_empty() {
        report.rejection = Some(no_match);
    }
    Ok(found)
}

/// Returns the selected dead letters that their resends have closed. A script may still ignore them.
async fn closed_by_resends(
    operator: Operator<'_>,
    mut selection: Selection,
) -> Result<Vec<Candidate>, Error> {
    selection.statuses = Some(vec![Status::Ignored]);
    let mut found = candidates(operator, &selection, Change::Ignore).await?;
    let ids = Vec::from_iter(found.iter().map(|letter| letter.id));
    let mut published = resends(operator, &ids).await?;
    published.retain(|it| it.request_status == Status::Resolved);
    let originals: HashSet<_> = published.iter().map(|it| it.original).collect();
    found.retain(|letter| originals.contains(&letter.id));
    Ok(found)
}
