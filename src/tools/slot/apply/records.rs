//! The steps of a plan that write the slot's records in schema `walpost`.
//!
//! # Invariant
//!
//! A slot is recorded as ready only if the publication is still the one that the plan was made for. A *fingerprint* is what
//! walpost records of a publication to notice any change of it.

use super::server_slot;
use crate::{
    base::error::Exit,
    core::wal::position::Lsn,
    dead_letters::replaced_table,
    postgres::{
        admin::install::Place,
        client::error::explain,
        outbox::reader::Reader,
        slot::{
            backfill::BackfillRequest,
            bookkeeping::{self, write_error},
            facts::SlotFacts,
            hand_over,
            publication::covers as check_publication_covers_tables,
            sequence,
        },
    },
    stop,
    tools::slot::Setup,
};

/// Brings schema `walpost` up to date with this release, this server and today's tables. Returns the facts after that.
pub async fn prepare(
    setup: &Setup,
    facts: &SlotFacts,
    place: &Place<'_>,
) -> anyhow::Result<SlotFacts> {
    setup.migrate(facts, place).await?;
    // The LSNs that were recorded in another cluster or database mean nothing here.
    let forgotten = setup.store().forget_foreign_history().await;
    forgotten.map_err(explain)?;

    let prepared = setup.facts().await?;
    let is_table_missing = prepared.tables.iter().any(|found| found.table.is_none());
    if prepared.publication.is_none() || is_table_missing {
        anyhow::bail!("a table or the publication was dropped meanwhile: run `walpost init` again");
    }
    check_publication_covers_tables(&prepared, setup.names())?;
    record_replaced_tables(setup, &prepared).await?;
    // This must come before the command changes a slot, because it goes by the slots as they are.
    record_active_shards(setup, &prepared).await?;
    Ok(prepared)
}

/// Several slots, called *shards*, can share the rows of one table. While their number is being changed, the old and the new shards
/// both exist, and only one set may publish. This records which one does. A table with one slot is the simplest such set.
async fn record_active_shards(setup: &Setup, facts: &SlotFacts) -> anyhow::Result<()> {
    hand_over::record_turn(setup.client(), setup.names(), facts).await
}

/// Records each table that has taken the name of another one. Clean-up and dead letters then no longer compare the former
/// table's values of `order_by` with those of the new one.
pub async fn record_replaced_tables(setup: &Setup, facts: &SlotFacts) -> anyhow::Result<()> {
    let (client, names) = (setup.client(), setup.names());
    let replaced = bookkeeping::record_replaced(client, facts, names).await?;
    for mapping in setup.mappings() {
        if replaced.iter().any(|name| mapping.table.is(name)) {
            let table = Reader::describe(setup.conninfo(), mapping, &setup.application()).await?;
            replaced_table::forget_order(client, &names.slot, &table).await?;
        }
    }
    Ok(())
}

/// Records a new slot, which begins at `at`, as ready. `planned`: the facts from before it was created.
pub async fn record_ready(setup: &Setup, planned: &SlotFacts, at: Lsn) -> anyhow::Result<()> {
    let facts = check_and_complete_slot(setup, planned).await?;
    let store = setup.store();
    let finished = store.finish_creation(&facts, setup.names(), at);
    finished.await.map_err(write_error)?;
    record_active_shards(setup, &facts).await
}

/// Records a slot that stays at `at` as ready, and requests the backfills. `planned`: the facts with which it was inspected.
pub async fn keep_slot(
    setup: &Setup,
    planned: &SlotFacts,
    at: Lsn,
    requests: &[BackfillRequest],
    backfills_twice: bool,
) -> anyhow::Result<()> {
    let facts = check_and_complete_slot(setup, planned).await?;
    // A publisher that was still stopping has confirmed more. The next one would take that for another program's doing.
    if facts.confirmed() > Some(at) {
        return Err(stop!(
            Exit::Slot,
            "slot {} has advanced meanwhile: run `{}` again",
            setup.names().slot,
            setup.within().command
        )
        .into());
    }
    let repeated = requests.iter().filter(|_| backfills_twice);
    let repeated = Vec::from_iter(repeated.map(|request| request.outbox.clone()));
    let store = setup.store();
    let kept = store.keep_slot(&facts, setup.names(), at, requests, &repeated);
    kept.await.map_err(write_error)
}

/// Records today's publication for a slot that needs no backfill. `planned`: the facts with which it was inspected.
///
/// The slot was found to have all rows of the `fulfilled` requests. This records them as covered, so that clean-up can remove them.
pub async fn resume_slot(
    setup: &Setup,
    planned: &SlotFacts,
    fulfilled: &[BackfillRequest],
) -> anyhow::Result<()> {
    let facts = check_and_complete_slot(setup, planned).await?;
    let may_lack_rows = false;
    let store = setup.store();
    let recorded = store.record_publication(&facts, setup.names(), may_lack_rows, fulfilled);
    recorded.await.map_err(write_error)
}

/// Fails if the publication has changed since the `planned` facts. Otherwise it gives the slot what a publisher needs, and returns
/// the facts to record.
async fn check_and_complete_slot(setup: &Setup, planned: &SlotFacts) -> anyhow::Result<SlotFacts> {
    let facts = setup.facts().await?;
    if facts.fingerprint() != planned.fingerprint() {
        return Err(stop!(
            Exit::Slot,
            "publication {} was changed while the slot was created: run `{}` again",
            setup.names().publication,
            setup.within().command
        )
        .into());
    }
    server_slot::enable_failover(setup, &facts).await?;
    // A publisher notes in this unlogged sequence how far it has published.
    sequence::provide(setup.client(), Some(&setup.names().slot)).await?;
    Ok(facts)
}
