//! What `init` does about unsent rows. It requests them with a new slot, and asks about those that an existing slot has passed.

use std::time::Duration;

use super::{plan::init::Options, setup::Setup};
use crate::{
    base::{command_line::walpost, error::Exit},
    config::{Config, Shard, mappings},
    os::terminal::quantity,
    postgres::{
        outbox::{
            reader::Reader,
            sent::{Marker, backlog::Backlog},
        },
        slot::facts::SlotFacts,
    },
    stop,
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
    for reader in &marked_tables(setup, config).await? {
        let Some(marker) = Marker::of(reader) else {
            continue;
        };
        let slots = match facts.schema_version {
            Some(_) => marker.rows().slots().await?,
            None => Vec::new(),
        };
        let ours = &setup.names().slot;
        if slots.iter().all(|slot| layout(slot) == layout(ours)) {
            backlogs.push(Backlog::count(marker, Duration::ZERO).await?);
        }
    }
    Ok(backlogs)
}

/// Refuses if the keys are new for a slot that has passed unsent rows. It may have sent them to a test topic, or to the real one.
pub async fn ask_if_delivered(
    setup: &Setup,
    config: &Config,
    facts: &SlotFacts,
    options: &Options,
) -> anyhow::Result<()> {
    let slot = &setup.names().slot;
    if options.assume_delivered {
        let lacks = if !config.outbox.iter().any(|outbox| outbox.marks_rows()) {
            "no table has the settings `unsent` and `mark_sent`".to_owned()
        } else if !facts.state.is_created() {
            format!("slot {slot} is new, and has delivered nothing")
        } else {
            return Ok(());
        };
        let stop = stop!(
            Exit::Usage,
            "`--assume-delivered` has nothing to mark: {lacks}"
        );
        return Err(stop.with_fix(". ", "Leave the flag out").into());
    }
    // A backfill of all rows delivers the unsent ones too.
    if !facts.state.is_created() || options.include_existing {
        return Ok(());
    }
    for reader in &marked_tables(setup, config).await? {
        if let Some(marker) = Marker::of(reader)
            && marker.coverage().has_rows_without_entries(slot).await?
        {
            let stop = stop!(
                Exit::Slot,
                "table {} has unsent rows, and slot {slot} has no record of delivering them. Did it deliver to the present topics?",
                reader.table().quoted()
            );
            let fix = format!(
                "If so, stop the publishers and run {}, which also marks a row that was set back. If not, as after a trial on a test topic, run {} and then {}, which publishes the unsent rows",
                walpost("init --assume-delivered").inline(),
                walpost("uninstall").inline(),
                walpost("init").inline()
            );
            return Err(stop.with_fix(" ", &fix).into());
        }
    }
    Ok(())
}

/// Ends that question. With `--assume-delivered` it stores entries for the unsent rows first, and returns their number.
pub async fn begin_marking(
    setup: &Setup,
    config: &Config,
    options: &Options,
) -> anyhow::Result<u64> {
    let mut total = 0;
    for reader in &marked_tables(setup, config).await? {
        let Some(marker) = Marker::of(reader) else {
            continue;
        };
        if options.assume_delivered {
            let rows = marker.coverage().assume_delivered().await?;
            let (counted, table) = (quantity(rows, "unsent row"), reader.table().quoted());
            setup.say(&format!("`walpost run` marks {counted} of {table} as sent"))?;
            total += rows;
        }
        marker
            .coverage()
            .record_marking(&setup.names().slot)
            .await?;
    }
    Ok(total)
}

/// Opens the tables that have key `unsent`, on one connection.
async fn marked_tables(setup: &Setup, config: &Config) -> anyhow::Result<Vec<Reader>> {
    let mut readers = Vec::new();
    if !config.outbox.iter().any(|outbox| outbox.marks_rows()) {
        return Ok(readers);
    }
    let info = setup.conninfo();
    let client = setup.connect_for_reading().await?;
    for mapping in mappings(config)?.iter().filter(|it| it.unsent.is_some()) {
        let reader = Reader::describe_on(client.clone(), info, mapping).await?;
        reader.check(&info.user).await?;
        readers.push(reader);
    }
    Ok(readers)
}

/// Returns what the names of slots have in common that are shards of each other.
fn layout(slot: &str) -> (&str, u8) {
    let of_shard = |shard: Shard| Some((slot.strip_suffix(&shard.suffix())?, shard.count()));
    Shard::of_slot(slot).and_then(of_shard).unwrap_or((slot, 1))
}
