//! Plans `walpost recover`, in three steps that each need the result of the one before: the
//! [`gap`], the [`requests`] that cover it, and the [`plan`].

use jiff::{SignedDuration, Timestamp};
use serde_json::json;

use super::{Cost, CostKind, Plan, Step, Survey, held, new_slot, risks};
use crate::{
    base::{
        error::{Exit, Stop},
        time::in_utc,
    },
    core::{record::row::Reread, wal::position::Lsn},
    os::terminal::quantity,
    postgres::slot::{
        backfill::{Request, Since},
        facts::{Names, SlotFacts},
        group,
        health::{health, initialised, ours, publication, tables, unfinished, unmoved},
        horizon::Horizon,
        outboxes::former_tables,
        position::lost_position,
        publication::{covers, wider},
        schema_version,
    },
    stop,
};

/// How far this machine's clock may be ahead of the server's.
const CLOCK_SKEW: SignedDuration = SignedDuration::from_mins(1);

/// Which rows are published again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Rows {
    #[default]
    OfGap,
    SincePosition(Lsn),
    SinceTime(Timestamp),
    All,
    /// The operator gives the gap up.
    None,
}

impl Rows {
    /// The operator chose how far back they go.
    pub fn are_chosen(self) -> bool {
        !matches!(self, Rows::OfGap | Rows::None)
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    pub rows: Rows,
    pub dry_run: bool,
    pub force: bool,
}

/// Events that the slot may not deliver.
#[derive(Clone, Copy, Debug)]
pub struct Gap {
    /// All that committed before it was published; zero where nothing is known.
    pub position: Lsn,
    /// The slot was moved or created again, and has every event from here on. It stays, because it
    /// may have the only copy of some.
    pub intact_from: Option<Lsn>,
}

/// `None`: the slot is fine. A problem that a new slot would not fix is an error.
pub fn gap(facts: &SlotFacts, names: &Names) -> Result<Option<Gap>, Stop> {
    if let Some(version) = facts.schema_version {
        schema_version::check(version, &facts.database)?;
    }
    group::check(facts, names)?;
    let Some(record) = &facts.record else {
        return initialised(facts, names).map(|_| None);
    };
    let mut intact_from = None;
    if record.state == "ready" {
        match health(facts, names) {
            Ok(_) if unmoved(facts, names).is_ok() => return Ok(None),
            Ok(_) => intact_from = facts.confirmed(),
            Err(stop) if stop.exit == Exit::Slot => {}
            Err(stop) => return Err(stop),
        }
    } else if facts.to_publish().is_none() {
        // Not even `init` was through.
        unfinished(record, &names.slot)?;
    }
    tables(facts, names)?;
    publication(facts, names)?;
    covers(facts, names)?;
    if let Some(slot) = &facts.slot {
        ours(slot, &facts.database, &names.slot)?;
        // One without a position is being made, by an attempt that ended: it is waited for.
        if slot.active && slot.confirmed_flush_lsn.is_some() {
            return Err(held(&names.slot, facts));
        }
    }
    Ok(Some(Gap {
        position: lost_position(facts, record),
        intact_from,
    }))
}

/// The marks from which rows are published again.
#[derive(Clone, Debug, Default)]
pub struct Marks {
    /// The newest one at or below [`Marks::start_position`].
    pub start: Option<Horizon>,
    /// The newest one that a slot without a gap has passed.
    pub passed: Option<Horizon>,
}

impl Marks {
    pub fn start_position(gap: Option<Gap>, rows: Rows) -> Lsn {
        match rows {
            Rows::SincePosition(position) => position,
            _ => gap.map_or(Lsn::ZERO, |gap| gap.position),
        }
    }
}

/// Returns what `run` is to publish of each table, or what an accepted gap leaves out. `None`:
/// nothing shows which rows were published, so the operator has to choose.
pub fn requests(
    facts: &SlotFacts,
    names: &Names,
    rows: Rows,
    (gap, marks): (Option<Gap>, &Marks),
) -> Option<Vec<Request>> {
    let from = |mark: &Horizon| Since::transaction(mark.xid);
    let in_slot = marks.passed.as_ref().map_or(Since::ALL, from);
    let record = facts.record.as_ref()?;
    let mut requests = Vec::new();
    for (outbox, found) in names.tables.iter().zip(&facts.tables) {
        let outbox = outbox.table.to_string();
        let begun = facts.unfinished().find(|request| request.outbox == outbox);
        let is_new = (found.table.as_ref()).is_some_and(|table| !record.has_table(table.oid));
        let since = match (rows, begun, &marks.start) {
            (Rows::All, ..) => Since::ALL,
            (Rows::SinceTime(time), ..) => Since::time(time),
            (Rows::OfGap | Rows::None, Some(begun), _) => begun.since(),
            _ if is_new => Since::ALL,
            (_, _, Some(mark)) => from(mark),
            (Rows::None, _, None) => Since::ALL,
            (_, _, None) => return None,
        };
        // What an earlier request left, and what a slot that is fine still holds, comes no later than that.
        let since = begun.map_or(since, |begun| since.and(begun.since()));
        let since = gap.map_or(since.and(in_slot), |_| since);
        let reason = if rows.are_chosen() || begun.is_some_and(|begun| begun.is_chosen) {
            Reread::RecoverChosen
        } else {
            Reread::Recover
        };
        requests.push(Request {
            outbox,
            reason,
            since,
        });
    }
    Some(requests)
}

/// `deleted`: what the tables show of rows that were deleted in the gap.
pub fn plan(
    facts: &SlotFacts,
    names: &Names,
    rows: Rows,
    (gap, marks, requests): (Option<Gap>, &Marks, Vec<Request>),
    (survey, deleted): (&Survey, Vec<Cost>),
) -> Result<Plan, Stop> {
    let lost = gap.map(|gap| gap.position);
    let mut detail = json!({"slot": names.slot, "lost_lsn": lost.filter(|at| *at > Lsn::ZERO)});
    let (mut costs, mut steps) = (deleted, Vec::new());
    match rows {
        Rows::All => steps.push(Step::Audit("recover-all", detail)),
        Rows::None => steps.push(Step::Audit("accept-gap", detail)),
        Rows::SinceTime(time) => {
            if let Some(cost) = late_time(facts, time, marks.start.as_ref())? {
                costs.push(cost);
                detail["since"] = json!(time);
                steps.push(Step::Audit("recover-since", detail));
            }
        }
        Rows::OfGap | Rows::SincePosition(_) => {}
    }
    if rows.are_chosen() {
        costs.extend(risks::chosen_rows(names, survey));
    }
    costs.extend(risks::interrupted_repeat(facts, survey));
    if names.messages && rows != Rows::None {
        let what = "a row that is published again can follow a later event of its key that has no row, and then stays the key's last record";
        costs.push(Cost::new(CostKind::Order, what.into()));
    }
    let Some(gap) = gap else {
        steps.push(Step::Request(requests));
        return Ok(Plan::new(costs, Vec::new(), steps));
    };
    costs.extend(risks::tables_left_out(facts, names, survey));
    if names.messages {
        let what = "events of walpost.emit or message_prefixes that the slot cannot deliver are lost, because they have no row. The application must emit them again";
        costs.push(Cost::new(CostKind::Events, what.into()));
    }
    let requests = Some(requests).filter(|_| rows != Rows::None);
    match gap.intact_from.filter(|_| requests.is_some()) {
        Some(at) => steps.extend([
            Step::Prepare,
            Step::MarkCreating(requests),
            Step::RecordReady(Some(at)),
        ]),
        None => {
            // Who accepts the gap has asked for this.
            let may_save = requests.is_some() && risks::is_readable_if_accepted(facts, names);
            costs.extend(
                only_in_slot(facts, names, survey)
                    .map(|cost| cost.instead(may_save.then(|| publish_slot_first(gap, survey)))),
            );
            steps.extend(new_slot::steps(
                facts,
                names,
                Some(requests.unwrap_or_default()),
            )?);
        }
    }
    if matches!(rows, Rows::SincePosition(_) | Rows::SinceTime(_)) {
        steps.push(Step::BeginAnew);
    }
    let warnings = facts.publication.iter().flat_map(|p| wider(p, names));
    Ok(Plan::new(costs, warnings.collect(), steps))
}

/// Refuses a time in the future, which is a local time without its offset. Returns the cost of one
/// that may leave out rows of the gap. `sure`: the mark at the lost position.
fn late_time(
    facts: &SlotFacts,
    time: Timestamp,
    sure: Option<&Horizon>,
) -> Result<Option<Cost>, Stop> {
    if time.duration_since(facts.now) > CLOCK_SKEW {
        return Err(stop!(
            Exit::Usage,
            "{} is in the future: the server's time is {}. Nothing was changed. Give `--since` your offset, as in \"2026-01-02 03:04+01\", or an age such as 2h",
            in_utc(time),
            in_utc(facts.now)
        ));
    }
    Ok(sure.filter(|sure| sure.at < time).map(|sure| {
        let what = format!(
            "rows from {} to {} may never have been published, and --since leaves them out. `walpost recover --since {}` includes them",
            in_utc(sure.at),
            in_utc(time),
            sure.lsn
        );
        Cost::new(CostKind::Events, what)
    }))
}

/// Events that the slot has and a backfill cannot read.
fn only_in_slot(facts: &SlotFacts, names: &Names, survey: &Survey) -> Option<Cost> {
    let contents = survey.contents.as_ref()?;
    let mut parts = Vec::new();
    for table in former_tables(facts, names) {
        let (rows, name) = (contents.rows_of([table.oid]), &table.name);
        if table.is_replaced && rows > 0 {
            let rows = quantity(rows, "row");
            parts.push(format!("{rows} of the table that {name} has replaced"));
        } else if table.is_replaced && contents.is_partial {
            parts.push(format!(
                "perhaps rows of the table that {name} has replaced"
            ));
        }
    }
    for (table, rows) in survey.deleted_in_slot.iter().filter(|(_, rows)| *rows > 0) {
        let rows = quantity(*rows, "row");
        parts.push(format!(
            "at least {rows} that {table} no longer has, or that `where` now leaves out"
        ));
    }
    if contents.messages > 0 {
        let events = quantity(contents.messages, "event");
        parts.push(format!("{events} without a row"));
    } else if contents.is_partial && names.messages {
        parts.push("perhaps events without a row".into());
    }
    let what = format!(
        "a new slot loses events that only slot {} has: {}",
        names.slot,
        parts.join(", ")
    );
    (!parts.is_empty()).then(|| Cost::new(CostKind::Events, what))
}

/// The slot's events are older than those that it lacks, so it is published before the backfill.
fn publish_slot_first(gap: Gap, survey: &Survey) -> String {
    if (survey.contents.as_ref()).is_some_and(|contents| contents.fails_after.is_some()) {
        return "To publish them first, run `walpost init --accept-publication` and start the publisher. It stops where the publication \
                was missing; then run `walpost recover` again"
            .into();
    }
    format!(
        "To publish them first, run `walpost init --accept-publication`; then, while the publisher runs, `walpost drain` and `walpost \
         recover --since {}`",
        gap.position
    )
}
