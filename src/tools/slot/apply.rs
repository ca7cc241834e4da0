//! Refuses a [`Plan`], or takes its steps. [`records`] has the steps that write to schema `walpost`, and `server_slot` has
//! those that change the replication slot itself.
//!
//! # Invariant
//!
//! No step is taken before the plan is admitted, and `--force` is written to `walpost.audit_log` before the first one.

pub(super) mod records;
mod server_slot;

use serde_json::json;
use tokio_postgres::Client;

use super::{
    plan::{Plan, Step},
    setup::{Setup, warn_all},
};
use crate::{
    core::record::row::Reread,
    core::wal::position::Lsn,
    postgres::{
        admin::install::Place,
        slot::{
            auto_recovery::AutoAttempt,
            backfill::BackfillRequest,
            bookkeeping::{self, write_error},
            facts::SlotFacts,
        },
    },
};

/// Prints what the plan gives up, and then refuses it or takes its steps. `facts` are those that the plan was made for.
///
/// Returns the LSN at which the slot begins, if the plan has created or kept one.
pub async fn apply(
    setup: &Setup,
    facts: &SlotFacts,
    plan: &Plan,
    is_forced: bool,
) -> anyhow::Result<Option<Lsn>> {
    let (client, names, store) = (setup.client(), setup.names(), setup.store());
    let slot = &names.slot;
    admit(plan, is_forced, |line| setup.say(line))?;
    record_forced(client, facts, slot, plan).await?;

    let session = setup.session().await?;
    let place = Place {
        role: &session.role,
        database: &facts.database,
    };
    let mut prepared_facts = facts.clone();
    let mut begins_at = None;
    for step in &plan.steps {
        match step {
            Step::Audit(verb, detail) => bookkeeping::audit(client, verb, detail).await?,
            Step::CreatePublication => setup.create_publication(facts, &place).await?,
            Step::Prepare => prepared_facts = records::prepare(setup, facts, &place).await?,
            Step::Request(requests) => {
                let requested = store.request_backfills(requests);
                requested.await.map_err(write_error)?;
            }
            // If this command fails, the publisher that has given way to it must go on.
            Step::MarkCreating(requests) if continues_auto_recovery(facts, requests.as_deref()) => {
                let attempt = AutoAttempt::continuing(facts.state.auto_recoveries());
                let begun = store.begin_auto_recovery(&names.group, requests.as_deref(), &attempt);
                begun.await.map_err(write_error)?;
            }
            Step::MarkCreating(requests) => {
                let begun = store.begin_creation(&names.group, requests.as_deref());
                begun.await.map_err(write_error)?;
            }
            Step::MarkRecovering(requests, attempt) => {
                let begun = store.begin_auto_recovery(&names.group, requests.as_deref(), attempt);
                begun.await.map_err(write_error)?;
            }
            Step::DropSlot => server_slot::drop_and_wait(setup, facts).await?,
            Step::CreateSlot => begins_at = Some(server_slot::create_or_undo(setup, facts).await?),
            Step::RecordReady(kept_at) => {
                let (verb, at) = match *kept_at {
                    Some(at) => ("took over", at),
                    None => (
                        "created",
                        begins_at.expect("an earlier step has created the slot"),
                    ),
                };
                records::record_ready(setup, &prepared_facts, at).await?;
                begins_at = Some(announce(setup, verb, at)?);
            }
            Step::Keep {
                at,
                requests,
                backfills_twice,
            } => {
                records::keep_slot(setup, facts, *at, requests, *backfills_twice).await?;
                begins_at = Some(announce(setup, "kept", *at)?);
            }
            Step::Resume { at, requests } => {
                records::resume_slot(setup, facts, requests).await?;
                begins_at = Some(announce(setup, "kept", *at)?);
            }
            Step::ResetCoverage => bookkeeping::reset_coverage(client, slot).await?,
            Step::AcceptPublication => {
                records::record_replaced_tables(setup, facts).await?;
                bookkeeping::accept(client, facts, names).await?;
            }
            Step::EnableFailover => server_slot::enable_failover(setup, facts).await?,
        }
    }
    Ok(begins_at)
}

/// Returns whether a command does what an interrupted automatic recovery would do, as `init` and plain `recover` do.
fn continues_auto_recovery(facts: &SlotFacts, requests: Option<&[BackfillRequest]>) -> bool {
    let are_for_gap = |all: &[BackfillRequest]| {
        !all.is_empty() && all.iter().all(|it| it.reason == Reread::Recover)
    };
    facts.state.is_recovering_automatically() && requests.is_none_or(are_for_gap)
}

/// Prints where the slot begins, and returns that LSN.
fn announce(setup: &Setup, verb: &str, begins_at: Lsn) -> anyhow::Result<Lsn> {
    let slot = &setup.names().slot;
    setup.say(&format!(
        "{verb} slot {slot}: rows committed after {begins_at} are published by `walpost run`"
    ))?;
    Ok(begins_at)
}

/// Prints what a plan gives up, and applies [`Plan::admit`]. A refusal names the avoidable costs itself.
pub fn admit<S>(
    plan: &Plan<S>,
    is_forced: bool,
    say: impl Fn(&str) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    for cost in &plan.costs {
        if is_forced || !cost.refuses() {
            say(&cost.what)?;
        }
    }
    warn_all(plan.warnings.clone());
    Ok(plan.admit(is_forced)?)
}

/// Writes what an admitted plan gives up by force to `walpost.audit_log`.
pub async fn record_forced<S>(
    client: &Client,
    facts: &SlotFacts,
    slot: &str,
    plan: &Plan<S>,
) -> anyhow::Result<()> {
    let forced: Vec<_> = plan.avoidable().map(|cost| &cost.what).collect();
    if forced.is_empty() || facts.schema_version.is_none() {
        return Ok(());
    }
    bookkeeping::audit(client, "force", &json!({"slot": slot, "gives_up": forced})).await
}
