//! Plans `walpost init`, once the schema is migrated and the tables exist.

use super::{Cost, CostKind, Plan, RenamedTable, Step, Survey, new_slot, recover::Decoded, risks};
use crate::{
    base::error::{Exit, Stop},
    core::record::row::Reread,
    os::terminal::quantity,
    postgres::slot::{
        backfill::{BackfillRequest, BackfillStart},
        diagnosis::fit_to_run,
        facts::{Names, SlotFacts},
        health::{forgotten_shard, lacks_failover},
        publication::{covers, warn_of_all_tables},
        shards::Peers,
    },
    stop,
};

#[derive(Clone, Debug, Default)]
pub struct Options {
    pub create_table: bool,
    pub accept_publication: bool,
    pub include_existing: bool,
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
        costs.extend(risks::chosen_rows(names, survey));
    }
    if !facts.state.is_created() {
        let peers = peers.filter(|_| facts.state.is_absent());
        costs.extend(peers.and_then(|peers| late_shard(peers, options)));
        let warnings = warn_of_all_tables(facts, names).map(|it| it.to_string());
        let steps = new_slot::steps(facts, names, requests)?;
        return Ok(Plan::new(costs, Vec::from_iter(warnings), steps));
    }
    let mut steps = Vec::new();
    let mut then = facts.clone();
    if options.accept_publication {
        covers(facts, names)?;
        then = risks::accepted(facts);
    }
    let given_up = risks::backfills_left_out(facts, names).filter(|_| options.accept_publication);
    if then.state.fingerprint() != facts.state.fingerprint() || given_up.is_some() {
        costs.extend(given_up);
        costs.extend(risks::tables_left_out(facts, names, survey));
        costs.extend(undecodable_slot(names, survey));
        costs.extend(risks::stranded_rows(survey));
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

/// Returns whether accepting the publication would leave a slot that can run. Otherwise [`plan`] fails, and needs no survey.
pub fn can_accept(facts: &SlotFacts, names: &Names) -> bool {
    fit_to_run(&risks::accepted(facts), names).is_ok()
}

/// Accepting a publication that is younger than the slot's position stops the stream there, while the former one could go on.
fn undecodable_slot(names: &Names, survey: &Survey) -> Option<Cost> {
    let former = survey.former_publication.as_ref()?;
    let Names {
        slot, publication, ..
    } = names;
    match survey.inspection.decoded {
        Decoded::Whole => None,
        Decoded::LacksPublication => {
            let what = format!(
                "slot {slot} has changes from before publication {publication} existed, so the publisher would stop there, and the events \
                 that only the slot has would be lost"
            );
            let way = risks::drain_former_publication(former, "init --accept-publication");
            Some(Cost::new(CostKind::Events, what).instead(way))
        }
        Decoded::Unknown => {
            let what = format!(
                "cannot check whether slot {slot} can be decoded with publication {publication}. If the publisher stops with `did not exist at \
                 this position`, set `postgres.publication` back to {former} before you run `walpost recover`"
            );
            Some(Cost::new(CostKind::Unchecked, what))
        }
    }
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
        let (kind, loss) = match events {
            Some(0) => continue,
            Some(events) => (
                CostKind::Events,
                format!("lose {} of it", quantity(*events, "waiting event")),
            ),
            None => (
                CostKind::Unchecked,
                "lose any unpublished events of it. They cannot be counted during a backfill, without a usable slot, or while a \
                 publisher runs and the server has no free slot"
                    .into(),
            ),
        };
        let what = format!(
            "table {outbox} was renamed to {new_name}, and a new table under the former name would {loss}"
        );
        let way = format!(
            "Set `outbox.table` to {new_name}, or give that table an `[[outbox]]` of its own beside the new one"
        );
        costs.push(Cost::new(kind, what).instead(way));
    }
    Plan::new(costs, Vec::new(), Vec::new())
}

/// A shard that begins later than the others of its layout lacks the rows in between.
fn late_shard(peers: &Peers, options: &Options) -> Option<Cost> {
    let shard = peers.own()?;
    if peers.predecessor().is_some() || peers.siblings().any(|peer| peer.shard() == Some(shard)) {
        return None;
    }
    if let Some(from) = peers.init_options().and_then(|o| o.strip_prefix(FROM_SLOT)) {
        let what = format!(
            "the other shards begin at the position of slot {from}, and shard {shard} would lack its events since then"
        );
        let way = format!("Run `walpost init {FROM_SLOT}{from}`");
        return Some(Cost::new(CostKind::Events, what).instead(way));
    }
    let since = peers.published_since();
    let since = since.filter(|_| !options.include_existing)?;
    let what = format!(
        "the other shards have published since {since}, and the slot of shard {shard} will lack its rows of that time: `walpost recover \
         --since {since}` then publishes them"
    );
    Some(Cost::new(CostKind::Events, what))
}

pub fn all_rows(names: &Names) -> Vec<BackfillRequest> {
    let all = names.tables.iter().map(|outbox| BackfillRequest {
        outbox: outbox.table.to_string(),
        reason: Reread::Backfill,
        since: BackfillStart::ALL,
    });
    all.collect()
}
