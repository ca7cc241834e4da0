//! The steps of a plan that drop, create or alter the replication slot on the server.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::{
    base::error::{Exit, Stop},
    core::wal::position::Lsn,
    postgres::{
        admin::{
            activity::{blamed as describe_blockers, blockers},
            create_slot::{cancel_abandoned, create_slot, make_failover},
        },
        slot::{
            bookkeeping::{self, write_error},
            facts::SlotFacts,
            health::{lacks_failover, ours as check_slot_is_ours},
            horizon,
            query::query_facts_at_rest,
            state::SlotState,
        },
    },
    stop,
    tools::slot::{Setup, plan::held as slot_in_use_error},
};

/// The pause between two attempts to drop a slot that the server still uses.
const POLL_EVERY: Duration = Duration::from_millis(200);

/// Drops the slot, and waits until the server has released it. The server may still be creating it. `facts` are from before the command.
pub async fn drop_and_wait(setup: &Setup, facts: &SlotFacts) -> anyhow::Result<()> {
    let name = &setup.names().slot;
    // This command has the lock, so the one that began the slot has ended. Another role's session cannot be cancelled.
    if matches!(facts.state, SlotState::Creating(..))
        && let Err(error) = cancel_abandoned(setup.client(), name).await
    {
        tracing::debug!("cannot cancel the earlier creation of the slot: {error:#}");
    }
    let deadline = setup.within().deadline;
    loop {
        bookkeeping::drop_slot(setup.client(), name).await?;
        let facts = setup.facts().await?;
        if facts.slot.is_none() {
            return setup.say(&format!("dropped slot {name}, which could not be used"));
        }
        if Instant::now() >= deadline {
            return Err(explain_remaining_slot(setup, &facts).await?.into());
        }
        sleep(POLL_EVERY).await;
    }
}

async fn explain_remaining_slot(setup: &Setup, facts: &SlotFacts) -> anyhow::Result<Stop> {
    let name = &setup.names().slot;
    // A slot gets its confirmed LSN at the end of its creation.
    let unfinished = facts
        .slot
        .as_ref()
        .filter(|it| it.confirmed_flush_lsn.is_none());
    Ok(match unfinished.and_then(|slot| slot.active_pid) {
        Some(pid) => stop!(
            Exit::Grace,
            "slot {name}: the server is still creating it for an earlier command (pid {pid}){}. Wait for it, or end it with `SELECT \
             pg_terminate_backend({pid})`; then run `{}` again",
            describe_blockers(&blockers(setup.client(), pid).await?),
            setup.within().command
        ),
        None => slot_in_use_error(name, facts),
    })
}

/// Creates the slot, and returns the LSN at which it begins. If that fails, it leaves neither a slot nor a new record.
pub async fn create_or_undo(setup: &Setup, facts: &SlotFacts) -> anyhow::Result<Lsn> {
    let created = create(setup, facts).await;
    if let Err(error) = &created {
        let has_timed_out = Exit::of(error) == Exit::Grace;
        if let Err(why) = undo(setup, facts, has_timed_out).await {
            let name = &setup.names().slot;
            tracing::warn!(
                "slot {name} stays marked as incomplete until the next `walpost init`: {why:#}"
            );
        }
    }
    created
}

async fn create(setup: &Setup, facts: &SlotFacts) -> anyhow::Result<Lsn> {
    // This records which transactions have ended by now, so that a later `recover` can leave out the rows from before the slot.
    let tables = Vec::from_iter(facts.oids());
    horizon::write(setup.client(), &tables).await?;
    let within = setup.time_to_create();
    let created = create_slot(setup.conninfo(), setup.client(), setup.names(), within).await?;
    let here = &facts.server.system_identifier;
    let there = &created.system_identifier;
    anyhow::ensure!(
        here == there,
        "two connections reached different clusters, with system identifiers {here} and {there}"
    );
    Ok(created.consistent_point)
}

/// Cleans up after a failed creation. `facts` are from before the command.
async fn undo(setup: &Setup, facts: &SlotFacts, has_timed_out: bool) -> anyhow::Result<()> {
    // After a timeout we have cancelled the creation, so a slot that exists nevertheless is ours.
    if has_timed_out {
        bookkeeping::drop_slot(setup.client(), &setup.names().slot).await?;
        let slot = setup.facts().await?.slot;
        anyhow::ensure!(slot.is_none(), "the server is still creating it");
    }
    // A record from before this command stays, with its requests.
    if !facts.state.is_absent() {
        return Ok(());
    }
    setup.store().abandon_creation().await.map_err(write_error)
}

/// Turns the slot into a failover slot, if that is configured.
pub async fn enable_failover(setup: &Setup, facts: &SlotFacts) -> anyhow::Result<()> {
    let names = setup.names();
    let name = &names.slot;
    let Some(slot) = facts.slot.as_ref().filter(|_| lacks_failover(facts, names)) else {
        return Ok(());
    };
    check_slot_is_ours(slot, &facts.database, name)?;
    let facts = query_facts_at_rest(setup.client(), names, &setup.conninfo().user).await?;
    if facts.slot.as_ref().is_some_and(|slot| slot.active) {
        return Err(slot_in_use_error(name, &facts).into());
    }
    make_failover(setup.conninfo(), name).await?;
    setup.say(&format!("slot {name} is now a failover slot"))
}
