//! `walpost dead-letters replay`, `ignore` and `resend`: changes dead letters, and waits for their outcomes.

use std::{collections::HashMap, mem};

use super::wait::{wait_for_held, wait_for_outcomes};
use crate::{
    dead_letters::operator::{
        Action, Candidate, DeadLetter, Done, Operator, Outcome, Refusal, Report, Request,
        describe_failure, held_behind, is_read, perform, plan,
    },
    tools::progress::ShowsProgress,
};

/// The result of a request, after the wait for its outcomes.
pub struct ActionReport {
    /// A dead letter whose new attempt has failed counts as refused.
    pub report: Report,
    /// The dead letters that left the queue in time, by id.
    pub outcomes: HashMap<i64, DeadLetter>,
    /// The number of events that waited for each replayed dead letter, by id.
    pub held_behind: HashMap<i64, i64>,
    /// Dead letters were queued, and a running process reads that queue.
    pub is_read: bool,
}

/// Performs the request, unless `confirm` fails for the selected dead letters.
pub async fn act(
    operator: Operator<'_>,
    request: &Request,
    confirm: impl FnOnce(&[Candidate]) -> anyhow::Result<()>,
    progress: &mut dyn ShowsProgress,
) -> anyhow::Result<ActionReport> {
    let plan = plan(operator, request).await?;
    if plan.report.rejection.is_none() {
        confirm(&plan.candidates)?;
    }
    let ids = Vec::from_iter(plan.candidates.iter().map(|it| it.id));
    let mut held = HashMap::new();
    if matches!(request.action, Action::Replay) {
        held = held_behind(operator, &ids).await?;
    }
    progress.begin(ids.len() as u64, "dead letters", "changing dead letters")?;
    let mut report = perform(operator, request, plan, |tried| progress.set_done(tried)).await?;
    progress.end();

    let owner = &report.owner.clone();
    let operator = Operator { owner, ..operator };
    let is_queued = |it: &&Done| matches!(it.status.as_str(), "replaying" | "held");
    let queued = Vec::from_iter(report.done.iter().filter(is_queued).map(|it| it.id));
    let is_read = !queued.is_empty() && is_read(operator).await?;
    let awaited: &[i64] = if is_read { &queued } else { &[] };
    let outcomes = wait_for_outcomes(operator, awaited, progress).await?;
    record_outcomes(operator, &mut report, &outcomes);
    Ok(ActionReport {
        report,
        outcomes,
        held_behind: held,
        is_read,
    })
}

impl ActionReport {
    /// Returns the number of held events that the resolved dead letters have released. If a person
    /// watches, it waits until those have followed.
    pub async fn wait_for_released(
        &self,
        operator: Operator<'_>,
        progress: &mut dyn ShowsProgress,
    ) -> anyhow::Result<u64> {
        let mut released = self.held_behind.clone();
        released.retain(|id, _| {
            self.outcomes
                .get(id)
                .is_some_and(|it| matches!(it.outcome(), Outcome::Delivered | Outcome::Stale))
        });
        let owner = &self.report.owner;
        wait_for_held(Operator { owner, ..operator }, &released, progress).await
    }
}

/// Updates the status of each changed dead letter, or refuses it if its new attempt has failed.
fn record_outcomes(
    operator: Operator<'_>,
    report: &mut Report,
    outcomes: &HashMap<i64, DeadLetter>,
) {
    for mut done in mem::take(&mut report.done) {
        if let Some(dead_letter) = outcomes.get(&done.id) {
            if matches!(
                dead_letter.outcome(),
                Outcome::Failed | Outcome::AwaitsVersion
            ) {
                let mut error = describe_failure(operator, dead_letter);
                if let Some(original) = done.resend_of {
                    error = format!("dead letter {original}: {error}");
                }
                let refusal = Refusal::new(Some(done.id), done.event_id, error);
                report.refused.push(refusal);
                continue;
            }
            done.status = dead_letter.status.name().into();
            done.stale = dead_letter.outcome() == Outcome::Stale;
        } else if done.status == "held" {
            // A resend that was held at first may have been released since.
            done.status = "replaying".into();
        }
        report.done.push(done);
    }
}
