//! Plans `walpost uninstall`.
//!
//! Rows that stay in their table can be published later, so the plan only names them. It refuses to
//! destroy what is or may be the last copy of an event, and to leave a hole in a hand-over of shards.
//!
//! A table with key `unsent` goes back to a relay, whose delete job removes only sent rows. So the slot has no last copy of
//! its rows, and no advice may publish its sent rows again, or start a publisher beside the relay.

use super::{
    Cost, CostKind, Plan, Ruling, Survey, changed_publication, former_tables, key_order,
    on_primary, reader,
};
use crate::{
    base::error::{Exit, Stop},
    core::wal::position::Lsn,
    os::terminal::quantity,
    postgres::{
        client::quote::table,
        schema_version,
        slot::{
            diagnosis::fit_to_run,
            facts::{Names, SlotFacts},
            group,
            health::{forgotten_shard, ours},
            outboxes::{former_tables, left_out},
            position::lost_position,
            shards::{Peer, Peers},
        },
    },
    stop,
    tools::slot::deletes::or_assume_rows_kept,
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
    pub assumes_rows_kept: bool,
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
    /// The tables with rows that no other slot has.
    pub tables: Vec<WaitingRows>,
    /// The events without a row that no other slot has.
    pub messages: u64,
    pub is_decoded: bool,
    /// There may be more.
    pub is_partial: bool,
    pub unsearched: Unsearched,
    /// The names of the configured tables that have key `unsent`.
    pub relayed_tables: Vec<String>,
    /// All events of the slot are rows of those tables.
    pub is_all_relayed: bool,
    /// The number of open dead letters that are deleted, because a relay sends their rows.
    pub relayed_dead_letters: u64,
}

/// What is known of the events that the search of the slot has not reached, or could not look up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Unsearched {
    /// Their rows may have been deleted.
    #[default]
    MayBeDeleted,
    /// They may include logical messages, which have no row.
    MayBeMessages,
    /// The tables have their rows, by the numbers of `order_by` or by `--assume-rows-kept`.
    Kept,
}

/// The unpublished rows of one table in the slot.
#[derive(Clone, Debug, Default)]
pub struct WaitingRows {
    pub table: String,
    pub rows: u64,
    /// How many of them the table no longer has; `None`: unknown.
    pub deleted: Option<u64>,
    /// Their lowest value of `order_by`, if that is a number.
    pub from_seq: Option<i64>,
    /// The table has key `unsent`, so a relay may have sent some of these rows.
    pub has_sent_marks: bool,
}

impl Backlog {
    fn events(&self) -> u64 {
        self.messages + self.tables.iter().map(|table| table.rows).sum::<u64>()
    }

    /// Returns the number of events, if the whole slot was read.
    pub fn exact_events(&self) -> Option<u64> {
        (self.is_decoded && !self.is_partial).then(|| self.events())
    }

    /// Returns whether the tables are known to have all events of the slot that no relay has sent.
    fn has_kept_all_rows(&self) -> bool {
        self.is_all_relayed || self.unsearched == Unsearched::Kept
    }

    /// Returns the tables from which a delete loses an event.
    fn unrelayed(&self) -> impl Iterator<Item = &WaitingRows> {
        self.tables.iter().filter(|table| !table.has_sent_marks)
    }

    /// Says how the rows that stay in the tables can be published.
    fn way_to_publish(&self) -> &'static str {
        if self.is_all_relayed {
            UNSENT_ROWS
        } else {
            ALL_ROWS
        }
    }

    /// Counts the events that are known to exist only in the slot.
    fn last_copies(&self) -> u64 {
        let deleted = self.unrelayed().filter_map(|table| table.deleted);
        self.messages + deleted.sum::<u64>()
    }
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
        shared.has_successor |= peers.predecessor().is_none() && peers.strangers().next().is_some();
        let Some(from) = others_have_from(slot, peers) else {
            continue;
        };
        shared.tables.push(*oid);
        shared.from = shared.from.max(from);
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
    let drops_schema = options.drop_schema;
    let steps = [
        (facts.slot.is_some(), Step::DropSlot),
        (drops_publication, Step::DropPublication),
        (drops_schema, Step::DropSchema),
        (!facts.state.is_absent() && !drops_schema, Step::RemoveRow),
    ];
    let steps = steps.into_iter().filter(|(is_due, _)| *is_due);
    let mut costs = events(facts, names, backlog);
    let shared = &backlog.shared;
    costs.extend(shared.lost.as_ref().map(|lost| {
        let what = format!(
            "slot {lost}, which has taken over, is lost: `walpost recover` publishes its rows again, but not those that were deleted"
        );
        Cost::reported(CostKind::Events, what)
    }));
    // The layout that has the turn publishes these rows.
    let is_waiting = !shared.tables.is_empty() && shared.from == Lsn::ZERO;
    for request in facts.unfinished().filter(|_| !is_waiting) {
        let rows = request.rows_left.map(|rows| quantity(rows, "row"));
        let is_relayed = backlog.relayed_tables.contains(&request.outbox);
        let (init, way) = if is_relayed && !request.wanted().reason.is_chosen() {
            ("init", UNSENT_ROWS)
        } else {
            ("init --include-existing", ALL_ROWS)
        };
        let what = format!(
            "the publisher has yet to publish {} of table {}, as `{init}` or `recover` requested; uninstall forgets that. {way}",
            rows.as_deref().unwrap_or("rows"),
            request.outbox
        );
        let ruling = if shared.has_successor {
            Ruling::Refuse(DRAIN.into())
        } else {
            Ruling::Report
        };
        costs.push(Cost::new(CostKind::Events, what, ruling));
    }
    for (table, check) in facts.later_checks() {
        let what = format!("the later check of {table} {check}; uninstall forgets that");
        let ruling = if shared.is_superseded || shared.has_successor {
            Ruling::Refuse(END_LATER_CHECK.into())
        } else {
            Ruling::Report
        };
        costs.push(Cost::new(CostKind::Events, what, ruling));
    }
    if shared.has_successor && survey.letters.open > 0 {
        let what = "the slot has open dead letters, which the other number of shards would overtake and never publish";
        costs.push(Cost::refused(
            CostKind::Order,
            what.into(),
            key_order::CLOSE_LETTERS.to_owned(),
        ));
    }
    if backlog.relayed_dead_letters > 0 {
        let what = format!(
            "uninstall deletes {}, because the table has the row of each. {UNSENT_ROWS}",
            quantity(backlog.relayed_dead_letters, "open dead letter")
        );
        costs.push(Cost::reported(CostKind::Events, what));
    }
    costs.extend(key_order::interrupted_backfill(facts, survey).map(Cost::waived));
    // The backlog has the events of these tables.
    costs.extend(left_out(&former_tables(facts, names)).map(|tables| {
        Cost::reported(
            CostKind::Tables,
            former_tables::no_longer_published(names, &tables),
        )
    }));
    costs.extend(unserved(facts, names, shared));
    Plan::new(costs, Vec::new(), steps.map(|(_, step)| step).collect())
}

/// Without the check, the clean-up of the other slots could delete an unpublished row.
const END_LATER_CHECK: &str = "Let the publisher run until `walpost status` no longer shows the check, and answer `walpost recover` if it asks";

const DRAIN: &str = "Start the publisher, run `walpost drain`, and stop the publisher";

/// A replay of only the known rows would miss those of open transactions, and new events would overtake it.
const ALL_ROWS: &str = "`walpost init --include-existing` publishes all rows of the table later; it needs a column for `outbox.order_by`";

const UNSENT_ROWS: &str = "A relay sends the unsent rows, and a later `walpost init` publishes those that are still unsent";

/// The events that only this slot has.
fn events(facts: &SlotFacts, names: &Names, backlog: &Backlog) -> Vec<Cost> {
    // Without a row it is another program's slot, or what an interrupted command has left.
    if !facts.state.is_created() {
        return Vec::new();
    }
    let (slot, at) = (&names.slot, lost_position(facts));
    let (shared, events) = (&backlog.shared, backlog.events());
    let has_gap = !backlog.is_decoded || needs_recovery(facts, names);
    let is_covered = !shared.tables.is_empty() && at >= shared.from;
    let later = backlog.way_to_publish();
    let mut said = Vec::new();
    if events > 0 {
        let least = if backlog.is_partial { "at least " } else { "" };
        said.push(format!(
            "slot {slot} is at {at}: {least}{events} events after it are not published"
        ));
    } else if backlog.is_partial {
        said.push(format!(
            "slot {slot} is at {at}: the WAL after it is too long to search, and its events stay unpublished. {later}"
        ));
    }
    if has_gap && !is_covered {
        said.push(format!(
            "slot {slot} cannot deliver the events that were committed after {at}, if there are any, and uninstall forgets that \
             position. {later}"
        ));
    }
    let refusal = match backlog.last_copies() {
        0 if said.is_empty() || !shared.has_successor => None,
        0 => Some(format!(
            "the other number of shards would take over without the events that slot {slot} has not published"
        )),
        last => Some(format!(
            "slot {slot} has the last copy of {}, which no table holds",
            quantity(last, "event")
        )),
    };
    said.extend(
        backlog
            .tables
            .iter()
            .filter_map(|it| rows_that_stay(it, backlog)),
    );
    let cost = |what| Cost::reported(CostKind::Events, what);
    let way = way_to_drain(facts, names, backlog);
    let refusal = match (refusal, why_unchecked(facts, backlog)) {
        (Some(what), _) => Some(Cost::refused(CostKind::Events, what, way)),
        (None, Some(why)) => {
            let way = match backlog.unsearched {
                Unsearched::MayBeDeleted => or_assume_rows_kept(&way),
                Unsearched::MayBeMessages | Unsearched::Kept => way,
            };
            let what =
                format!("cannot check whether slot {slot} has the last copy of an event: {why}");
            Some(Cost::unchecked(what, way))
        }
        (None, None) => None,
    };
    said.into_iter().map(cost).chain(refusal).collect()
}

/// Returns why the slot may have a last copy that was not found.
pub fn why_unchecked(facts: &SlotFacts, backlog: &Backlog) -> Option<String> {
    if backlog.has_kept_all_rows() {
        return None;
    }
    if facts.slot_has_wal() && !backlog.is_decoded {
        return Some("the slot cannot be decoded".into());
    }
    if backlog.is_partial {
        return Some("the slot has too much WAL to search".into());
    }
    if facts.slot_has_wal() && changed_publication::may_have_streamed_partitions(facts) {
        return Some("it may have rows under the name of a partition".into());
    }
    let mut tables = backlog.unrelayed();
    let unknown = tables.find(|table| table.rows > 0 && table.deleted.is_none())?;
    Some(format!(
        "its waiting rows cannot be looked up in table {}",
        unknown.table
    ))
}

/// Says which rows stay unpublished in their table, and how to publish them.
fn rows_that_stay(waiting: &WaitingRows, backlog: &Backlog) -> Option<String> {
    let table = &waiting.table;
    let rows = waiting.rows - waiting.deleted.unwrap_or(0);
    let are_all_kept = !waiting.has_sent_marks && backlog.has_kept_all_rows();
    let doubt = if waiting.deleted.is_some() || are_all_kept {
        ""
    } else {
        ", unless they were deleted, which cannot be checked"
    };
    let least = if backlog.is_partial { "at least " } else { "" };
    let first = (waiting.from_seq).map_or(String::new(), |seq| format!(" from number {seq} on"));
    if waiting.has_sent_marks {
        let kept = format!("{least}{}", quantity(rows, "row"));
        let kept = (rows > 0).then(|| {
            format!(
                "keeps {kept}{first} that walpost has neither published nor marked{doubt}. {UNSENT_ROWS}"
            )
        });
        let deleted = waiting.deleted.filter(|rows| *rows > 0).map(|rows| {
            let rows = quantity(rows, "row");
            format!(
                "no longer has {rows} of the slot; with the setting `unsent`, a deleted row counts as sent"
            )
        });
        let parts = Vec::from_iter(deleted.into_iter().chain(kept)).join(". It ");
        return (!parts.is_empty()).then(|| format!("table {table} {parts}"));
    }
    let kept = format!("{least}{}", quantity(rows, "unpublished row"));
    (rows > 0).then(|| format!("table {table} keeps {kept}{first}{doubt}. {ALL_ROWS}"))
}

fn way_to_drain(facts: &SlotFacts, names: &Names, backlog: &Backlog) -> String {
    if facts.publication.is_none() {
        return format!(
            "No publisher can run without the publication, so --force is safe if `walpost drain` ended with 0 after the last event, or \
             else {}",
            changed_publication::RESCUE
        );
    }
    let mut way = DRAIN.to_owned();
    if needs_recovery(facts, names) {
        way.insert_str(0, "Run `walpost recover`. ");
    }
    if !backlog.relayed_tables.is_empty() && !backlog.shared.has_successor {
        way.insert_str(0, "Stop the relay, if one runs. ");
    }
    if facts.took_messages() && !names.messages {
        way += ", all with `messages = true` as before";
    }
    if backlog.shared.is_superseded {
        way += ". Stop the publishers of the other number of shards meanwhile";
    }
    way
}

/// Whether no publisher could drain the slot as it is, so that the table may have rows that it lacks.
fn needs_recovery(facts: &SlotFacts, names: &Names) -> bool {
    let is_unfit = fit_to_run(facts, names).is_err_and(|stop| stop.exit == Exit::Slot);
    facts.state.is_created() && is_unfit && left_out(&former_tables(facts, names)).is_none()
}

/// The tables that no slot publishes afterwards.
fn unserved(facts: &SlotFacts, names: &Names, shared: &Shared) -> Option<Cost> {
    let record = facts.state.record()?;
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
    (!tables.is_empty()).then(|| Cost::reported(CostKind::Tables, what))
}
