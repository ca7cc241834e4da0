//! Which dead letters the selectors of `replay` and `ignore` mean.

use std::collections::HashSet;

use super::{Operator, report::Report};
use crate::{
    base::error::{Exit, Stop},
    cli::dead_letters::Selectors,
    core::dead_letter::state::{Change, Status},
    dead_letters::operator::{Candidate, DeadLetterOwner, Selection, candidates, resends},
    stop,
};

pub(super) fn no_letter(operator: &Operator, id: i64) -> String {
    format!("{} has no dead letter {id}", operator.owner)
}

/// The letters to try: those named by id or status whatever they are, otherwise those that the
/// verb can act on. When the selectors name only others, that is one error. For a single event, and
/// in JSON, these are tried, so that each refusal names a status.
pub(super) async fn choose_letters(
    operator: &Operator,
    selectors: &Selectors,
    change: Change,
    report: &mut Report,
) -> anyhow::Result<Vec<Candidate>> {
    let mut selection = operator.selection(selectors);
    let named = !selectors.ids.is_empty() || !selectors.status.is_empty();
    if !named {
        selection.statuses = Some(change.sources().collect());
    }
    let mut found = select(operator, &selection, change).await?;
    if selectors.all {
        if found.is_empty() {
            tracing::warn!(
                "{} has no matching dead letter, so nothing was done",
                operator.owner
            );
        }
        return Ok(found);
    }
    if found.is_empty() && selectors.ids.is_empty() && change == Change::Ignore {
        found = closed_by_resends(operator, selection.clone()).await?;
    }
    if found.is_empty() && !named {
        selection.statuses = None;
        found = select(operator, &selection, change).await?;
        if !found.is_empty() && selectors.event_id.is_none() && !report.is_json() {
            return Err(none_fits(&operator.owner, change, found.len()).into());
        }
    }
    // With a limit the rest was not looked for.
    let unseen = |id: &&i64| {
        selection.limit.is_none() && found.binary_search_by_key(*id, |it| it.id).is_err()
    };
    for id in selectors.ids.iter().filter(unseen) {
        report.refused(Some(*id), no_letter(operator, *id));
    }
    if found.is_empty() && selectors.ids.is_empty() {
        let owner = &operator.owner;
        return Err(stop!(Exit::Error, "{owner} has no matching dead letter").into());
    }
    Ok(found)
}

/// Returns the selected dead letters that their resends have closed. A script may still ignore them.
async fn closed_by_resends(
    operator: &Operator,
    mut selection: Selection,
) -> anyhow::Result<Vec<Candidate>> {
    selection.statuses = Some(vec![Status::Ignored]);
    let mut found = select(operator, &selection, Change::Ignore).await?;
    let ids = Vec::from_iter(found.iter().map(|letter| letter.id));
    let all = resends(&operator.client, &operator.owner, &ids).await;
    let all = all.map_err(|error| operator.trouble(error))?;
    let published = all
        .iter()
        .filter(|it| it.request_status == Status::Resolved);
    let originals: HashSet<_> = published.map(|resend| resend.original).collect();
    found.retain(|letter| originals.contains(&letter.id));
    Ok(found)
}

fn none_fits(owner: &DeadLetterOwner, change: Change, matches: usize) -> Stop {
    let statuses: Vec<_> = change.sources().map(|status| status.name()).collect();
    let instead = match (owner, change) {
        (DeadLetterOwner::Slot(_), Change::Replay) => {
            ". To publish rows of the table again, use `walpost replay`"
        }
        _ => "",
    };
    stop!(
        Exit::Error,
        "no matching dead letter of {owner} is {} ({matches} with another status){instead}",
        statuses.join(" or ")
    )
}

async fn select(
    operator: &Operator,
    selection: &Selection,
    change: Change,
) -> anyhow::Result<Vec<Candidate>> {
    candidates(&operator.client, selection, change)
        .await
        .map_err(|error| operator.trouble(error))
}
