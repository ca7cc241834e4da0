//! Finds the tables whose unsent rows a plain `init` requests with a new slot.

use std::time::Duration;

use super::setup::Setup;
use crate::{
    config::{Config, Shard, mappings},
    postgres::{
        client::sql,
        outbox::{
            reader::Reader,
            sent::{Marker, backlog::Backlog},
        },
        slot::facts::SlotFacts,
    },
};

/// Counts the unsent rows of each table that has key `unsent`.
///
/// It leaves out a table that another group or another number of shards publishes. The unsent rows are then that
/// publisher's backlog, and not what a relay has left.
pub async fn survey(
    setup: &Setup,
    config: &Config,
    facts: &SlotFacts,
) -> anyhow::Result<Vec<Backlog>> {
    let mut backlogs = Vec::new();
    if !config.outbox.iter().any(|outbox| outbox.marks_rows()) {
        return Ok(backlogs);
    }
    let info = setup.conninfo();
    let client = Reader::connect(info, &setup.application()).await?;
    sql::set_lock_timeout(&client, setup.within().timeout).await?;
    for mapping in mappings(config)?.iter().filter(|it| it.unsent.is_some()) {
        let reader = Reader::describe_on(client.clone(), info, mapping).await?;
        reader.check(&info.user).await?;
        let Some(marker) = Marker::of(&reader) else {
            continue;
        };
        let slots = match facts.schema_version {
            Some(_) => marker.slots().await?,
            None => Vec::new(),
        };
        let ours = &setup.names().slot;
        if slots.iter().all(|slot| layout(slot) == layout(ours)) {
            backlogs.push(Backlog::count(marker, Duration::ZERO).await?);
        }
    }
    Ok(backlogs)
}

/// Returns what the names of slots have in common that are shards of each other.
fn layout(slot: &str) -> (&str, u8) {
    let of_shard = |shard: Shard| Some((slot.strip_suffix(&shard.suffix())?, shard.count()));
    Shard::of_slot(slot).and_then(of_shard).unwrap_or((slot, 1))
}
