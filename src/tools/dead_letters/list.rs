//! `walpost dead-letters list`: chooses the dead letters of a list that has a limit.

use std::collections::BTreeMap;

use crate::{
    core::dead_letter::state::{Change, Status},
    dead_letters::operator::{DeadLetter, Operator, Pages, Selection},
};

/// The length of a short list, which people get unless they ask for more.
const SHORT: u64 = 100;

/// Returns the selected dead letters by id. A limit leaves out the closed ones first. A short
/// list also prefers failed ones, because one of them can hold thousands.
pub async fn read_open_first(
    operator: Operator<'_>,
    mut selection: Selection,
    is_short: bool,
) -> anyhow::Result<BTreeMap<i64, DeadLetter>> {
    let most = selection.limit.or(is_short.then_some(SHORT));
    // One more shows whether that is all.
    selection.limit = most.map(|most| most.saturating_add(1));
    // Each pass includes the earlier ones, so that a change of status hides no dead letter.
    let passes: &[fn(&Status) -> bool] =
        &[|it| it.allows(Change::Replay), |it| it.is_open(), |_| true];
    let skipped = usize::from(!is_short) + usize::from(most.is_none());
    let mut letters = BTreeMap::new();
    for is_wanted in &passes[skipped..] {
        let mut pass = selection.clone();
        let statuses = pass.statuses.get_or_insert(Status::ALL.to_vec());
        statuses.retain(is_wanted);
        let mut pages = Pages::new(pass, false);
        while let Some(page) = pages.next(operator).await? {
            for letter in page.into_iter().map(|it| it.letter) {
                if most == Some(letters.len() as u64) && !letters.contains_key(&letter.id) {
                    if is_short {
                        tracing::info!("only {SHORT} are listed; use --all or --limit for more");
                    }
                    return Ok(letters);
                }
                letters.insert(letter.id, letter);
            }
        }
    }
    Ok(letters)
}
