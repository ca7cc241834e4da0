//! Plans `walpost uninstall`.

use super::{Cost, CostKind, Plan, Survey, on_primary, reader, risks};
use crate::{
    core::wal::position::Lsn,
    error::{Exit, Stop},
    postgres::{
        client::quote::table,
        slot::{
            facts::{Names, SlotFacts},
            health::{forgotten_shard, ours},
            position::lost_position,
            schema_version,
            shards::{Peer, Peers},
        },
    },
    stop,
    terminal::quantity,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// It comes first: if a publisher has begun to read the slot meanwhile, nothing is dropped.
    DropSlot,
    DropPublication,
    DropSchema,
    /// Removes our row from `walpost.slot`.
    RemoveRow,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    pub drop_schema: bool,
    /// The configuration says which shard is meant, or that none is.
    pub names_shard: bool,
}

/// What the other slots of the tables have of this one's events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Shared {
    /// The tables that other slots publish, or will.
    pub tables: Vec<u32>,
    /// They have all events of those tables from this position on.
    pub from: Lsn,
    /// Another slot has the events without a row.
    pub has_messages: bool,
    /// A layout waits for the turn, which this slot's has.
    pub has_successor: bool,
}

/// What is known of the events that would be lost with the slot.
#[derive(Clone, Debug, Default)]
pub struct Backlog {
    pub shared: Shared,
    /// The events that no other slot has; `None`: the slot cannot be decoded.
    pub events: Option<u64>,
    /// There may be more.
    pub is_partial: bool,
}

/// Refuses a slot that is in use or is not ours.
pub fn possible(facts: &SlotFacts, names: &Names, options: Options) -> Result<(), Stop> {
    on_primary(facts, "uninstall")?;
    if let Some(version) = facts.schema_version {
        schema_version::check(version, &facts.database)?;
    }
    let Some(slot) = &facts.slot else {
        let forgotten = forgotten_shard(facts, names).filter(|_| !options.names_shard);
        return forgotten.map_or(Ok(()), |(what, fix)| {
            Err(stop!(Exit::Slot, "{what}: {fix}"))
        });
    };
    ours(slot, &facts.database, &names.slot)?;
    if slot.active {
        return Err(held(&names.slot, facts));
    }
    Ok(())
}

pub fn held(slot: &str, facts: &SlotFacts) -> Stop {
    stop!(
        Exit::Slot,
        "slot {slot} is read by {}: stop that program first; nothing was dropped",
        reader(facts)
    )
}

/// `tables`: the slots of each table, by its OID.
pub fn shared(slot: &str, tables: &[(u32, Peers)]) -> Shared {
    let mut shared = Shared::default();
    for (oid, peers) in tables {
        let Some(from) = others_have_from(slot, peers) else {
            continue;
        };
        shared.tables.push(*oid);
        shared.from = shared.from.max(from);
        shared.has_successor |= peers.predecessor().is_none() && peers.strangers().next().is_some();
        let takes_messages = |peer: &Peer| peer.slot != slot && peer.takes_messages;
        shared.has_messages |= peers.all().iter().any(takes_messages);
    }
    shared
}

/// Returns the position from which other slots have all of this one's rows of a table.
fn others_have_from(slot: &str, peers: &Peers) -> Option<Lsn> {
    if peers.predecessor().is_some_and(|n| peers.is_complete(n)) {
        return Some(Lsn::ZERO);
    }
    let is_twin = |peer: &&Peer| peer.slot != slot && peer.shard() == peers.own() && !peer.is_lost;
    let twins = peers.siblings().filter(is_twin).map(|twin| twin.begins);
    let is_whole =
        |count: &u8| peers.is_complete(*count) && !peers.layout(*count).any(|p| p.is_lost);
    let layouts = peers.strangers().map(Peer::count).filter(is_whole);
    let layouts = layouts.map(|count| peers.layout(count).filter_map(|p| p.position).max());
    twins.chain(layouts).flatten().min()
}

/// `drops_publication`: it exists, is ours, and no other slot reads it.
pub fn plan(
    facts: &SlotFacts,
    names: &Names,
    (options, drops_publication): (Options, bool),
    (survey, backlog): (&Survey, &Backlog),
) -> Plan<Step> {
    let drops_schema = options.drop_schema && facts.schema_version.is_some();
    let steps = [
        (facts.slot.is_some(), Step::DropSlot),
        (drops_publication, Step::DropPublication),
        (drops_schema, Step::DropSchema),
        (facts.record.is_some() && !drops_schema, Step::RemoveRow),
    ];
    let steps = steps.into_iter().filter(|(is_due, _)| *is_due);
    let mut costs = Vec::from_iter(events(facts, names, backlog));
    let shared = &backlog.shared;
    // The layout that has the turn publishes these rows.
    let is_waiting = !shared.tables.is_empty() && shared.from == Lsn::ZERO;
    for request in facts.unfinished().filter(|_| !is_waiting) {
        let rows = request.rows_left.map(|rows| quantity(rows, "row"));
        let what = format!(
            "the publisher has yet to publish {} of table {}, as `init --include-existing` or `recover` requested; uninstall forgets that",
            rows.as_deref().unwrap_or("rows"),
            request.outbox
        );
        costs.push(Cost::new(CostKind::Events, what).instead(DRAIN.to_owned()));
    }
    if shared.has_successor && survey.letters.open > 0 {
        let what = "the slot has open dead letters, which the other number of shards would overtake and never publish";
        costs
            .push(Cost::new(CostKind::Order, what.into()).instead(risks::CLOSE_LETTERS.to_owned()));
    }
    costs.extend(risks::interrupted_repeat(facts, survey));
    costs.extend(risks::tables_left_out(facts, names, survey));
    costs.extend(unserved(facts, names, shared));
    Plan::new(costs, Vec::new(), steps.map(|(_, step)| step).collect())
}

const DRAIN: &str = "Start the publisher, run `walpost drain`, and stop the publisher";

/// The events that only this slot has.
fn events(facts: &SlotFacts, names: &Names, backlog: &Backlog) -> Option<Cost> {
    // Without a row it is another program's slot, or what an interrupted command has left.
    let record = facts.record.as_ref().filter(|r| r.state == "ready")?;
    let (slot, at) = (&names.slot, lost_position(facts, record));
    let lost = |what| Some(Cost::new(CostKind::Events, what));
    let is_moved = facts.confirmed() > facts.reserved();
    let Some(events) = backlog.events.filter(|_| !is_moved) else {
        let shared = &backlog.shared;
        if !shared.tables.is_empty() && at >= shared.from {
            return None;
        }
        // The rows stay in the table, but a successor would overtake them.
        let way = format!("Run `walpost recover`. {DRAIN}");
        let what = format!(
            "slot {slot} cannot deliver the events that were committed after {at}, and uninstall forgets that position"
        );
        return Some(lost(what)?.instead(shared.has_successor.then_some(way)));
    };
    let what = match (events, backlog.is_partial) {
        (0, false) => return None,
        (0, true) => format!(
            "slot {slot} is at {at}: the WAL after it may have events, which cannot be published once the slot is dropped"
        ),
        (_, is_partial) => format!(
            "slot {slot} is at {at}: {}{events} events after it are not published, and cannot be once the slot is dropped",
            if is_partial { "at least " } else { "" }
        ),
    };
    Some(lost(what)?.instead(DRAIN.to_owned()))
}

/// The tables that no slot publishes afterwards.
fn unserved(facts: &SlotFacts, names: &Names, shared: &Shared) -> Option<Cost> {
    let record = facts.record.as_ref()?;
    let tables = names.tables.iter().zip(&facts.tables);
    let tables: Vec<_> = tables
        .filter_map(|(outbox, found)| Some((outbox, found.table.as_ref()?.oid)))
        .filter(|(_, oid)| record.has_table(*oid) && !shared.tables.contains(oid))
        .map(|(outbox, _)| table(&outbox.table))
        .collect();
    let what = format!(
        "no other slot takes over from slot {} for {}",
        names.slot,
        tables.join(", ")
    );
    (!tables.is_empty()).then(|| Cost::new(CostKind::Tables, what))
}
