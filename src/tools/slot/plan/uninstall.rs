//! Plans `walpost uninstall`.

use super::{Cost, CostKind, Plan, Survey, on_primary, reader, risks};
use crate::{
    base::error::{Exit, Stop},
    core::wal::position::Lsn,
    os::terminal::quantity,
    postgres::{
        client::quote::table,
        slot::{
            facts::{Names, SlotFacts},
            group,
            health::{fit_to_run, forgotten_shard, ours},
            outboxes::{former_tables, left_out},
            position::lost_position,
            schema_version,
            shards::{Peer, Peers},
        },
    },
    stop,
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
    /// Another layout has the turn.
    pub is_superseded: bool,
    /// A slot of that layout that is lost.
    pub lost: Option<String>,
}

/// What is known of the events that would be lost with the slot.
#[derive(Clone, Debug, Default)]
pub struct Backlog {
    pub shared: Shared,
    /// The events that no other slot has; `None`: the slot cannot be decoded.
    pub events: Option<u64>,
    /// There may be more.
    pub is_partial: bool,
    /// If the slot [`needs_recovery`]: the rows that `recover` would publish, as far as known.
    pub rows_in_gap: u64,
}

/// Refuses a slot that is in use or is not ours.
pub fn possible(facts: &SlotFacts, names: &Names, options: Options) -> Result<(), Stop> {
    on_primary(facts, "uninstall")?;
    if let Some(version) = facts.schema_version {
        schema_version::check(version, &facts.database)?;
    }
    group::check(facts, names)?;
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

/// `tables`: our group's slots of each table, by its OID.
pub fn shared(slot: &str, tables: &[(u32, Peers)]) -> Shared {
    let mut shared = Shared::default();
    for (oid, peers) in tables {
        let Some(from) = others_have_from(slot, peers) else {
            continue;
        };
        shared.tables.push(*oid);
        shared.from = shared.from.max(from);
        shared.has_successor |= peers.predecessor().is_none() && peers.strangers().next().is_some();
        let active = peers.predecessor().into_iter();
        let mut active = active.flat_map(|count| peers.layout(count)).peekable();
        shared.is_superseded |= active.peek().is_some();
        let lost = active
            .find(|peer| peer.is_lost)
            .map(|peer| peer.slot.clone());
        shared.lost = shared.lost.or(lost);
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
    costs.extend(shared.lost.as_ref().map(|lost| {
        let what = format!(
            "slot {lost}, which has taken over, is lost: `walpost recover` publishes its rows again, but not those that were deleted"
        );
        Cost::new(CostKind::Events, what)
    }));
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
    let shared = &backlog.shared;
    let is_whole = !needs_recovery(facts, names);
    let Some(events) = backlog.events.filter(|_| is_whole) else {
        let is_known = backlog.events > Some(0) || backlog.rows_in_gap > 0;
        if !shared.tables.is_empty() && at >= shared.from && backlog.events <= Some(0) {
            return None;
        }
        // A successor would overtake the rows, however few they are.
        let way =
            (is_known || shared.has_successor).then(|| format!("Run `walpost recover`. {DRAIN}"));
        let what = format!(
            "slot {slot} cannot deliver the events that were committed after {at}, and uninstall forgets that position"
        );
        return Some(lost(what)?.instead(way));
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
    let mut way = DRAIN.to_owned();
    if facts.took_messages() && !names.messages {
        way += ", all with `messages = true` as before";
    }
    if shared.is_superseded {
        way += ". Stop the publishers of the other number of shards meanwhile";
    }
    Some(lost(what)?.instead(way))
}

/// Whether no publisher could drain the slot as it is, so that the table may have rows that it lacks.
pub fn needs_recovery(facts: &SlotFacts, names: &Names) -> bool {
    let is_ready = (facts.record.as_ref()).is_some_and(|record| record.state == "ready");
    let is_unfit = fit_to_run(facts, names).is_err_and(|stop| stop.exit == Exit::Slot);
    is_ready && is_unfit && left_out(&former_tables(facts, names)).is_none()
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
