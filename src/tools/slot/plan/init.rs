//! Plans `walpost init`, once the schema is migrated and the tables exist.

use std::collections::BTreeSet;

use super::{
    Cost, CostKind, Decoding, Plan, RenamedTable, Step, Survey, changed_publication, former_tables,
    key_order, new_slot,
};
use crate::{
    base::{
        command_line::walpost,
        error::{Exit, Stop},
    },
    core::record::row::Reread,
    os::terminal::quantity,
    postgres::{
        outbox::sent::backlog::Backlog,
        slot::{
            backfill::{BackfillRequest, BackfillStart},
            diagnosis::fit_to_run,
            facts::{Names, SlotFacts},
            health::{forgotten_shard, lacks_failover},
            publication::{covers, warn_of_all_tables},
            shards::Peers,
        },
    },
    stop,
};

#[derive(Clone, Debug, Default)]
pub struct Options {
    pub create_table: bool,
    pub accept_publication: bool,
    pub include_existing: bool,
    pub assume_delivered: bool,
    pub from_slot: Option<String>,
    /// The configuration says which shard is meant, or that none is.
    pub names_shard: bool,
    pub force: bool,
}

impl Options {
    /// Returns those that choose where the slot begins, as the command line has them.
    pub fn of_beginning(&self) -> Option<String> {
        let from = self.from_slot.as_ref();
        let from = from.map(|slot| format!("{FROM_SLOT}{slot}"));
        from.or_else(|| self.include_existing.then(|| "--include-existing".into()))
    }
}

const FROM_SLOT: &str = "--from-slot ";

/// Refuses a slot beside the shards of its name, unless the operator has asked for no shards.
pub fn meant_without_shard(
    facts: &SlotFacts,
    names: &Names,
    options: &Options,
) -> Result<(), Stop> {
    match forgotten_shard(facts, names).filter(|_| !options.names_shard) {
        Some((what, fix)) => Err(stop!(Exit::Slot, "{what}, so no slot was created: {fix}")),
        None => Ok(()),
    }
}

/// `peers`: the slots of the first table, if there is a schema.
pub fn plan(
    facts: &SlotFacts,
    names: &Names,
    options: &Options,
    (survey, peers): (&Survey, Option<&Peers>),
) -> Result<Plan, Stop> {
    let requests = options.include_existing.then(|| all_rows(names));
    let mut costs = Vec::new();
    if requests.is_some() {
        costs.extend(key_order::old_rows_after_newer_events(names, survey));
    }
    if !facts.state.is_created() {
        let peers = peers.filter(|_| facts.state.is_absent());
        // No row is marked while a shard is missing, so the unsent rows include all that a late shard lacks.
        let has_backfills = options.include_existing || survey.unsent.len() == names.tables.len();
        costs.extend(peers.and_then(|peers| late_shard(peers, has_backfills)));
        if requests.is_none() {
            costs.extend(survey.lost_twins.iter().map(|twin| lost_twin(twin, names)));
        }
        costs.extend(survey.unsent.iter().flat_map(costs_of_unsent));
        let requests = requests.or_else(|| unsent_rows(&survey.unsent));
        let warnings = warn_of_all_tables(facts, names).map(|it| it.to_string());
        let steps = new_slot::steps(facts, names, requests)?;
        return Ok(Plan::new(costs, Vec::from_iter(warnings), steps));
    }
    let mut steps = Vec::new();
    let mut then = facts.clone();
    if options.accept_publication {
        covers(facts, names)?;
        then = changed_publication::accepted(facts);
    }
    if options.accept_publication && accepts_a_change(facts, names) {
        costs.extend(former_tables::backfills_left_out(facts, names));
        costs.extend(former_tables::tables_left_out(facts, names, survey));
        costs.extend(undecodable_slot(facts, names, survey));
        costs.extend(rows_of_partitions(names, survey));
        costs.extend(former_tables::stranded_rows(survey));
        steps.push(Step::AcceptPublication);
    }
    let warnings = fit_to_run(&then, names)?;
    // The publication is as it was recorded, and an earlier release recorded less of it.
    let recorded = facts.state.fingerprint();
    if steps.is_empty() && recorded.is_some_and(|it| !it.is_complete()) {
        steps.push(Step::AcceptPublication);
    }
    steps.extend(requests.map(Step::Request));
    steps.extend(lacks_failover(facts, names).then_some(Step::EnableFailover));
    Ok(Plan::new(costs, warnings, steps))
}

/// Returns whether `--accept-publication` has anything to record.
pub fn accepts_a_change(facts: &SlotFacts, names: &Names) -> bool {
    changed_publication::accepted(facts).state.fingerprint() != facts.state.fingerprint()
        || former_tables::backfills_left_out(facts, names).is_some()
}

/// Returns the lost slots that have the same shard as ours, or like ours have none. `of_tables`: the slots of each table.
pub fn lost_twins(of_tables: &[Peers]) -> Vec<String> {
    let twins = of_tables.iter().flat_map(|peers| {
        let lost = peers.all().iter().filter(|peer| peer.is_lost);
        lost.filter(|peer| peer.shard() == peers.own())
    });
    Vec::from_iter(BTreeSet::from_iter(twins.map(|twin| twin.slot.clone())))
}

/// Returns whether accepting the publication would leave a slot that can run. Otherwise [`plan`] fails, and needs no survey.
pub fn can_accept(facts: &SlotFacts, names: &Names) -> bool {
    fit_to_run(&changed_publication::accepted(facts), names).is_ok()
}

const REMOVE_CAUSE: &str = "Remove the cause that the warning names, and repeat this command";

/// A publisher stops at a change from a time when no publication had the configured name. Another name may still decode it.
fn undecodable_slot(facts: &SlotFacts, names: &Names, survey: &Survey) -> Option<Cost> {
    let Names {
        slot, publication, ..
    } = names;
    let former = changed_publication::usable_former_publication(facts, survey);
    let has_recorded_name = facts.state.publication_name() == Some(publication.as_str());
    match survey.trial.decoding {
        Decoding::Complete => None,
        // This name decodes the oldest events, so accepting is the way to publish them. The slot keeps the others.
        Decoding::LacksPublication
            if former.is_none() && (has_recorded_name || survey.trial.events > 0) =>
        {
            let what = format!(
                "slot {slot} has changes from a time when publication {publication} was missing. The publisher will stop there; then run \
                 `walpost recover`"
            );
            Some(Cost::reported(CostKind::Events, what))
        }
        Decoding::LacksPublication => {
            let what = format!(
                "slot {slot} has changes from before publication {publication} existed, so the publisher would stop there, and the events \
                 that only the slot has would be lost"
            );
            let way = match former {
                Some(former) => changed_publication::drain_former_publication(
                    former,
                    walpost("init --accept-publication"),
                ),
                None => changed_publication::accept_under_former_name(facts, names),
            };
            Some(Cost::refused(CostKind::Events, what, way))
        }
        Decoding::NoAnswer
            if facts.slot_has_wal() && changed_publication::may_have_streamed_partitions(facts) =>
        {
            let what = format!(
                "cannot check whether slot {slot} has rows under the name of a partition, which the publisher would pass"
            );
            Some(Cost::unchecked(what, REMOVE_CAUSE.into()))
        }
        Decoding::NoAnswer => {
            let is_same = changed_publication::is_recorded_publication(facts, names)?;
            let what = format!(
                "cannot check whether slot {slot} can be decoded with publication {publication}, so the events that only the slot has \
                 may be lost"
            );
            (!is_same).then(|| Cost::unchecked(what, REMOVE_CAUSE.into()))
        }
    }
}

/// A publisher passes the rows that were streamed under the name of a partition.
fn rows_of_partitions(names: &Names, survey: &Survey) -> Option<Cost> {
    let rows = survey.trial.events_of_partitions;
    let what = format!(
        "slot {} has {} under the name of a partition, which the publisher would pass",
        names.slot,
        quantity(rows, "event")
    );
    let way = "Run `walpost recover`, which publishes them from the table";
    (rows > 0).then(|| Cost::refused(CostKind::Events, what, way.to_owned()))
}

/// A slot under a new name begins after the rows that the lost one has not published.
fn lost_twin(twin: &str, names: &Names) -> Cost {
    let what = format!(
        "slot {twin}, which has published these tables, is lost, and slot {} would leave out the rows that it has not published",
        names.slot
    );
    let way = "Set `postgres.slot` back and run `walpost recover`, or publish all rows with `walpost init --include-existing`. If \
        those rows are not needed, first run `walpost uninstall` with the former name";
    Cost::refused(CostKind::Events, what, way.to_owned())
}

/// Plans `--create-table`, which needs no step. The slot passes the events of a renamed table once another one has its name.
pub fn plan_tables(renamed: &[RenamedTable]) -> Plan {
    let mut costs = Vec::new();
    for RenamedTable {
        outbox,
        new_name,
        events,
    } in renamed
    {
        let what = |loss: &str| {
            format!(
                "table {outbox} was renamed to {new_name}, and a new table under the former name would lose {loss}"
            )
        };
        let way = format!(
            "Set `outbox.table` to {new_name}, or give that table an `[[outbox]]` of its own beside the new one"
        );
        costs.push(match events {
            Some(0) => continue,
            Some(events) => {
                let loss = format!("{} of it", quantity(*events, "waiting event"));
                Cost::refused(CostKind::Events, what(&loss), way)
            }
            None => {
                let loss = "any unpublished events of it. They cannot be counted during a backfill, without a usable slot, or while a \
                    publisher runs and the server has no free slot";
                Cost::unchecked(what(loss), way)
            }
        });
    }
    Plan::new(costs, Vec::new(), Vec::new())
}

/// A shard that begins later than the others of its layout lacks the rows in between.
fn late_shard(peers: &Peers, has_backfills: bool) -> Option<Cost> {
    let shard = peers.own()?;
    if peers.predecessor().is_some() || peers.siblings().any(|peer| peer.shard() == Some(shard)) {
        return None;
    }
    if let Some(from) = peers.init_options().and_then(|o| o.strip_prefix(FROM_SLOT)) {
        let what = format!(
            "the other shards begin at the position of slot {from}, and shard {shard} would lack its events since then"
        );
        let way = format!(
            "Run {}",
            walpost("init").option("--from-slot", from).inline()
        );
        return Some(Cost::refused(CostKind::Events, what, way));
    }
    let since = peers.published_since();
    let since = since.filter(|_| !has_backfills)?;
    let what = format!(
        "the other shards have published since {since}, and the slot of shard {shard} will lack its rows of that time: {} then \
         publishes them",
        walpost("recover").option("--since", since).inline()
    );
    Some(Cost::reported(CostKind::Events, what))
}

/// Requests the unsent rows of these tables. `None`: there is no such table.
fn unsent_rows(backlogs: &[Backlog]) -> Option<Vec<BackfillRequest>> {
    let requests = backlogs.iter().map(|backlog| BackfillRequest {
        outbox: backlog.outbox.clone(),
        reason: Reread::Unsent,
        since: BackfillStart::ALL,
        doubts: None,
        floor: None,
    });
    (!backlogs.is_empty()).then(|| requests.collect())
}

/// A backfill of the unsent rows publishes the overtaken ones late, and those for which `unsent` is NULL may be long sent.
fn costs_of_unsent(backlog: &Backlog) -> impl Iterator<Item = Cost> {
    let undecided = backlog.describe_undecided().map(|what| {
        let way =
            "Write `unsent` so that it is true or false, as with IS DISTINCT FROM or IS NOT TRUE";
        Cost::refused(CostKind::Order, what, way.to_owned())
    });
    let overtaken = backlog.describe_overtaken().map(|what| {
        let way = "Move such rows to another table";
        Cost::refused(CostKind::Order, what, way.to_owned())
    });
    undecided.into_iter().chain(overtaken)
}

pub fn all_rows(names: &Names) -> Vec<BackfillRequest> {
    let all = names.tables.iter().map(|outbox| BackfillRequest {
        outbox: outbox.table.to_string(),
        reason: Reread::Backfill,
        since: BackfillStart::ALL,
        doubts: None,
        floor: None,
    });
    all.collect()
}
