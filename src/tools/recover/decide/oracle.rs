//! The former planner of `walpost recover`. A test demands that the present one gives the same steps, costs and texts.

use jiff::{SignedDuration, Timestamp};
use serde::Serialize;
use serde_json::json;

use crate::tools::slot::plan::{
    Cost, CostKind, Decoding, Plan, Step, Survey, held, new_slot, risks,
};
use crate::{
    base::{
        command_line::walpost,
        error::{Exit, Stop},
        time::in_utc,
    },
    core::{record::row::Reread, wal::position::Lsn},
    fault,
    os::terminal::quantity,
    postgres::slot::{
        backfill::{BackfillRequest, BackfillStart},
        condition::has_new_filters,
        diagnosis::health,
        facts::{Names, SlotFacts},
        group,
        health::{
            check_publication_exists, check_schema_version, initialised, not_in_old_database, ours,
            unfinished, unmoved,
        },
        horizon::Horizon,
        outboxes::former_tables,
        position::lost_position,
        publication::{covers, warn_of_all_tables},
        state::SlotState,
        tables::check_tables_exist,
    },
    stop,
};

/// How far this machine's clock may be ahead of the server's.
const CLOCK_SKEW: SignedDuration = SignedDuration::from_mins(1);

/// How to avoid a cost that only a time-out causes.
const LONGER: &str = "The slot could not be compared with the tables in time: run `walpost recover` again with a longer `--timeout`";

const REPAIR: &str = "Repair what the warning names, so that the slot can be read";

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

/// Events that the slot may not deliver.
#[derive(Clone, Copy, Debug)]
pub struct Gap {
    /// All that committed before it was published; zero where nothing is known.
    pub position: Lsn,
    /// Where a publisher could begin to read the slot. `None`: it is missing, invalidated or unusable.
    pub valid_from: Option<Lsn>,
    /// The slot was only moved or created again, and has every event from there on.
    pub is_intact: bool,
}

/// What a valid slot holds, as far as it was decoded.
#[derive(Clone, Debug, Default)]
pub struct Inspection {
    pub decoded: Decoding,
    pub events: u64,
    /// Those of them that a backfill can read, or that are published.
    pub redundant: u64,
    /// Further events, which came under the name of a partition and were not found in their table. A publisher passes them.
    pub rows_of_partitions: u64,
    /// Each requested row that may be unpublished was found in the slot.
    pub has_all_rows: bool,
    /// The time was over before the comparison. That shows nothing about the slot.
    pub is_cut_short: bool,
    pub has_uncounted_rows: bool,
    pub by_time_alone: Vec<String>,
    pub tables_with_ties: Vec<String>,
}

/// `None`: the slot is fine. A problem that a new slot would not fix is an error.
pub fn gap(facts: &SlotFacts, names: &Names) -> Result<Option<Gap>, Stop> {
    check_schema_version(facts, names)?;
    group::check(facts, names)?;
    if facts.state.is_absent() {
        return initialised(facts, names).map(|()| None);
    }
    let mut is_intact = false;
    if facts.state.is_created() {
        match health(facts, names) {
            Ok(_) if unmoved(facts, names).is_ok() => return Ok(None),
            Ok(_) => is_intact = !facts.unfinished().any(|request| request.reads_again),
            Err(stop) if stop.exit == Exit::Slot => {}
            Err(stop) => return Err(stop),
        }
    } else if facts.to_publish().is_none() {
        // Not even `init` was through.
        unfinished(facts, &names.slot)?;
    }
    not_in_old_database(facts, names)?;
    check_tables_exist(facts, names)?;
    check_publication_exists(facts, names)?;
    covers(facts, names)?;
    if let Some(slot) = &facts.slot {
        ours(slot, &facts.database, &names.slot)?;
        // One without a position is being made, by an attempt that ended: it is waited for.
        if slot.active && slot.confirmed_flush_lsn.is_some() {
            return Err(held(&names.slot, facts));
        }
    }
    let is_valid =
        (facts.slot.as_ref()).is_some_and(|slot| !slot.is_invalidated() && !slot.two_phase);
    Ok(Some(Gap {
        position: lost_position(facts),
        valid_from: facts.start().filter(|_| is_valid),
        is_intact,
    }))
}

/// A horizon's position, and a time before each transaction that committed after it.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct GapStart {
    pub lsn: Lsn,
    pub at: Timestamp,
}

/// The marks from which rows are published again.
#[derive(Clone, Debug, Default)]
pub struct Marks {
    /// The newest one at or below the gap, or the position that the operator chose.
    pub start: Option<Horizon>,
    /// The same for operators.
    pub gap_start: Option<GapStart>,
    /// The newest one that a slot without a gap has passed.
    pub passed: Option<Horizon>,
    /// New tables whose rows from before `start` are all in a partition that the slot has published.
    pub continued: Vec<String>,
}

impl Marks {
    /// Returns whether each transaction of the gap committed after this time.
    pub fn is_before_gap(&self, time: Timestamp) -> bool {
        self.gap_start.is_some_and(|start| time <= start.at)
    }
}

/// Returns what `run` is to publish of each table, or what an accepted gap leaves out. `None`:
/// nothing shows which rows were published, so the operator has to choose.
pub fn requests(
    facts: &SlotFacts,
    names: &Names,
    rows: Rows,
    (gap, marks): (Option<Gap>, &Marks),
) -> Option<Vec<BackfillRequest>> {
    let from = |mark: &Horizon| BackfillStart::transaction(mark.xid);
    let in_slot = marks.passed.as_ref().map_or(BackfillStart::ALL, from);
    let record = facts.state.record()?;
    // A restore gives all rows new transactions and leaves no mark. An interrupted attempt may have none either.
    let has_same_xids =
        gap.is_none() || marks.start.is_some() || matches!(facts.state, SlotState::Creating(..));
    let mut requests = Vec::new();
    for (outbox, found) in names.tables.iter().zip(&facts.tables) {
        let outbox = outbox.table.to_string();
        let begun = facts.unfinished().find(|request| request.outbox == outbox);
        let left = begun.map(|begun| begun.since());
        let left = left.filter(|since| has_same_xids || since.transaction.is_none());
        let is_new = facts
            .state
            .foreign()
            .is_some_and(|it| !it.tables.is_empty() && !it.tables.contains(&outbox))
            || (found.table.as_ref()).is_some_and(|table| !record.has_table(table.oid));
        let of_mark = marks.start.as_ref().map(|mark| {
            if is_new && !marks.continued.contains(&outbox) {
                BackfillStart::ALL
            } else {
                from(mark)
            }
        });
        let since = match (rows, left, of_mark) {
            (Rows::All, ..) => BackfillStart::ALL,
            // The application may give a row of the gap any time.
            (Rows::SinceTime(time), None, Some(of_mark))
                if gap.is_some() && marks.is_before_gap(time) =>
            {
                BackfillStart::time(time).and(of_mark)
            }
            (Rows::SinceTime(time), ..) => BackfillStart::time(time),
            (Rows::OfGap | Rows::None, Some(left), _) => left,
            (_, _, Some(of_mark)) => of_mark,
            (Rows::None, _, None) => BackfillStart::ALL,
            (_, _, None) => return None,
        };
        // What an earlier request left, and what a slot that is fine still holds, comes no later than that.
        let left = left.or(begun
            .and_then(|begun| begun.since().time)
            .map(BackfillStart::time));
        let since = left.map_or(since, |left| since.and(left));
        let since = gap.map_or(since.and(in_slot), |_| since);
        let reason = if rows.are_chosen() || begun.is_some_and(|begun| begun.is_chosen) {
            Reread::RecoverChosen
        } else {
            Reread::Recover
        };
        requests.push(BackfillRequest {
            outbox,
            reason,
            since,
        });
    }
    Some(requests)
}

/// Whether the rows of a request may be of any age, and no earlier command has judged them.
pub fn reaches_back(facts: &SlotFacts, rows: Rows, request: &BackfillRequest) -> bool {
    let is_begun = facts.unfinished().any(|old| old.outbox == request.outbox);
    rows.are_chosen() || (rows == Rows::OfGap && request.since == BackfillStart::ALL && !is_begun)
}

/// `deleted`: what the tables show of rows that were deleted in the gap.
pub fn plan(
    facts: &SlotFacts,
    names: &Names,
    rows: Rows,
    (gap, marks, requests): (Option<Gap>, &Marks, Vec<BackfillRequest>),
    (survey, inspection, deleted): (&Survey, &Inspection, Vec<Cost>),
) -> Result<Plan, Stop> {
    let lost = gap.map(|gap| gap.position);
    let mut detail = json!({"slot": names.slot, "lost_lsn": lost.filter(|at| *at > Lsn::ZERO)});
    let former = former_tables(facts, names);
    let has_other_table = former
        .iter()
        .any(|it| it.remains().is_some_and(|it| !it.is_attached));
    let may_lack_rows = !deleted.is_empty()
        || (inspection.has_uncounted_rows && marks.start.is_some())
        || has_other_table
        || rows == Rows::None;
    // Who accepts the gap has asked for such a cost.
    let of_gap = |cost: Cost| {
        if rows == Rows::None {
            cost.waived()
        } else {
            cost
        }
    };
    let (mut costs, mut steps) = (deleted, Vec::new());
    match rows {
        Rows::All => steps.push(Step::Audit("recover-all", detail)),
        Rows::None => steps.push(Step::Audit("accept-gap", detail)),
        Rows::SinceTime(time) => {
            if let Some(cost) = late_time(facts, time, marks.gap_start)? {
                costs.push(cost);
                detail["since"] = json!(time);
                steps.push(Step::Audit("recover-since", detail));
            }
        }
        Rows::OfGap | Rows::SincePosition(_) => {}
    }
    if rows.are_chosen() || !survey.old_rows.is_empty() {
        costs.extend(risks::rows_of_any_age(names, survey));
    }
    let warnings = Vec::from_iter(warn_of_all_tables(facts, names).map(|it| it.to_string()));
    let begins_anew = matches!(rows, Rows::SincePosition(_) | Rows::SinceTime(_));
    let begin_anew = begins_anew.then_some(Step::ResetCoverage);
    costs.extend(gap.and_then(|_| risks::tables_left_out(facts, names, survey)));
    costs.extend(risks::backfills_left_out(facts, names));
    costs.extend(risks::stranded_rows(survey).map(of_gap));
    if rows != Rows::None {
        costs.extend(deleted_rows_of_partitions(names, inspection));
    }
    costs.extend(inspection.by_time_alone.iter().map(|table| {
        let what = format!(
            "old rows of {table} look new, so --since goes by the rows' times alone, and can leave out a row of the gap whose time is \
             earlier than its insert"
        );
        Cost::new(CostKind::Events, what)
    }));
    let Inspection {
        decoded,
        events,
        redundant,
        has_all_rows,
        is_cut_short,
        ..
    } = *inspection;
    let is_needed = redundant < events || names.messages;
    // The operator may have chosen fewer rows than the slot has.
    let is_enough = (has_all_rows || fault!(TrustSlot)) && (rows == Rows::OfGap || is_needed);
    if let Some(at) = gap.and_then(|gap| gap.valid_from)
        && is_enough
        && can_resume(facts, names, marks, survey)
    {
        steps.extend([Step::Prepare, Step::Resume { at, requests }]);
        steps.extend(begin_anew);
        return Ok(Plan::new(costs, warnings, steps));
    }
    costs.extend(risks::interrupted_backfill(facts, survey));
    if names.messages && rows != Rows::None {
        let what = "the order of a key may change: a row that is published again can pass an event that has no row, or follow a later one and stay the key's last record";
        costs.push(Cost::new(CostKind::Order, what.into()));
    }
    let Some(gap) = gap else {
        steps.push(Step::Request(requests));
        return Ok(Plan::new(costs, Vec::new(), steps));
    };
    if names.messages {
        let what = "events of walpost.emit or message_prefixes that the slot cannot deliver are lost, because they have no row. The application must emit them again";
        costs.push(Cost::new(CostKind::Events, what.into()));
    }
    let requests = if rows == Rows::None {
        Vec::new()
    } else {
        requests
    };
    let has_missed = facts.state.missed_after().is_some();
    let is_kept = match decoded {
        _ if gap.is_intact => true,
        // The tables have all its events, and its repeat would only jump over the rows that it lacks.
        Decoding::Complete => is_needed || events == 0,
        Decoding::NoAnswer => !has_missed,
        Decoding::LacksPublication => false,
    };
    if let Some(at) = gap.valid_from.filter(|_| is_kept) {
        let is_whole = decoded == Decoding::Complete;
        let ends_in_order = gap.is_intact || (is_whole && (events == 0 || has_all_rows));
        let again = requests.iter().filter(|_| !ends_in_order);
        let again = Vec::from_iter(again.map(|request| request.outbox.clone()));
        let mut what = "the order of a key may change: events that only the slot has arrive after the rows of the gap".to_owned();
        if !again.is_empty() {
            what += ". Those rows then follow once more, which does not help a consumer that drops duplicates";
        }
        if !requests.is_empty() && (!ends_in_order || !is_whole || redundant < events) {
            let may_be_spared = !is_whole || can_resume(facts, names, marks, survey);
            let way = (is_cut_short && may_be_spared && !gap.is_intact).then(|| LONGER.to_owned());
            costs.push(Cost::new(CostKind::Order, what).instead(way));
        }
        if !is_whole && may_have_rows_of_partitions(facts) {
            let what = format!(
                "cannot check whether slot {} has deleted rows under the name of a partition, which the publisher would pass",
                names.slot
            );
            let way = if is_cut_short { LONGER } else { REPAIR };
            costs.push(of_gap(Cost::unchecked(what, way.into())));
        }
        steps.extend([
            Step::Prepare,
            Step::Keep {
                at,
                requests,
                backfills_twice: !ends_in_order,
            },
        ]);
    } else {
        let is_unread = facts.slot_has_wal() && decoded != Decoding::Complete;
        if is_cut_short {
            let what = format!(
                "slot {} would be dropped, although it may have every event",
                names.slot
            );
            costs.push(Cost::unchecked(what, LONGER.to_owned()));
        } else if is_unread && (is_needed || may_lack_rows || has_new_filters(facts)) {
            let what = format!(
                "slot {} cannot be decoded to its end with publication {}, and a new slot loses events that only this one has",
                names.slot, names.publication
            );
            let way = save_slot(facts, names, gap, survey, inspection);
            let way = Some(way).filter(|_| marks.start.is_some() || !has_missed);
            costs.push(of_gap(Cost::new(CostKind::Events, what).instead(way)));
        }
        if decoded == Decoding::Complete
            && !requests.is_empty()
            && !inspection.tables_with_ties.is_empty()
        {
            let what = format!(
                "the order of a key may change: the slot has its events in commit order, but a backfill sorts the rows of {} by a \
                 column that is not unique",
                inspection.tables_with_ties.join(", ")
            );
            costs.push(Cost::new(CostKind::Order, what));
        }
        steps.extend(new_slot::steps(facts, names, Some(requests))?);
    }
    steps.extend(begin_anew);
    Ok(Plan::new(costs, warnings, steps))
}

/// Whether only the publication has changed, so that the stream can go on as after a restart.
fn can_resume(facts: &SlotFacts, names: &Names, marks: &Marks, survey: &Survey) -> bool {
    // Dead letters find their rows by position, and another publication may number the rows differently.
    let has_same_positions = survey.former_publication.is_none() || survey.letters.open == 0;
    has_same_positions
        && marks.start.is_some()
        && facts.unfinished().next().is_none()
        && risks::is_readable_if_accepted(facts, names)
}

/// Refuses a time in the future, which is a local time without its offset. Returns the cost of one
/// that may leave out rows of the gap.
fn late_time(
    facts: &SlotFacts,
    time: Timestamp,
    start: Option<GapStart>,
) -> Result<Option<Cost>, Stop> {
    if time.duration_since(facts.now) > CLOCK_SKEW {
        return Err(stop!(
            Exit::Usage,
            "{} is in the future: the server's time is {}. Give `--since` your offset, as in \"2026-01-02 03:04+01\", or an age such as 2h. Nothing was changed",
            in_utc(time),
            in_utc(facts.now)
        ));
    }
    Ok(start.filter(|start| start.at < time).map(|start| {
        let what = format!(
            "rows from {} to {} may never have been published, and --since leaves them out. {} includes them",
            in_utc(start.at),
            in_utc(time),
            walpost("recover").option("--since", start.lsn).inline()
        );
        Cost::new(CostKind::Events, what)
    }))
}

/// Returns how to save the events of a slot that cannot be decoded to its end.
fn save_slot(
    facts: &SlotFacts,
    names: &Names,
    gap: Gap,
    survey: &Survey,
    inspection: &Inspection,
) -> String {
    if gap.valid_from.is_none() {
        return format!("To save them, {}", RESCUE);
    }
    if inspection.decoded == Decoding::NoAnswer {
        return REPAIR.into();
    }
    if let Some(former) = risks::usable_former_publication(facts, survey) {
        return risks::drain_former_publication(former, walpost("recover"));
    }
    if risks::is_readable_if_accepted(facts, names) {
        return risks::accept_under_former_name(facts, names);
    }
    format!(
        "If `postgres.publication` was changed, set it back, and repeat this command. Otherwise {}",
        RESCUE
    )
}

/// No repair publishes a deleted row that was streamed under the name of its partition.
fn deleted_rows_of_partitions(names: &Names, inspection: &Inspection) -> Option<Cost> {
    let rows = inspection.rows_of_partitions;
    let what = format!(
        "slot {} has the only copy of {} under the name of a partition, which no publisher reads",
        names.slot,
        quantity(rows, "event")
    );
    let way = format!("To save them, {}", RESCUE);
    (rows > 0).then(|| Cost::new(CostKind::Events, what).instead(way))
}

/// Returns whether `publish_via_partition_root` may have been off for a partitioned table.
fn may_have_rows_of_partitions(facts: &SlotFacts) -> bool {
    let mut tables = facts.tables.iter().flat_map(|found| &found.table);
    let prints = facts.state.fingerprint().zip(facts.fingerprint());
    tables.any(|table| table.is_partitioned())
        && !prints.is_some_and(|(recorded, today)| recorded.has_same_pg_publication(&today))
}

const RESCUE: &str = "read the events from a copy of the slot and insert them again, as \"Events that no publisher can read\" in \
    `walpost docs recovery` shows";

fn inputs(case: super::Case<'_>, horizons: &super::range::Horizons) -> (Rows, Option<Gap>, Marks) {
    use super::Choice;
    let rows = match case.choice {
        Choice::Gap => Rows::OfGap,
        Choice::SincePosition(lsn) => Rows::SincePosition(lsn),
        Choice::SinceTime(time) => Rows::SinceTime(time),
        Choice::AllRows => Rows::All,
        Choice::AcceptGap => Rows::None,
    };
    let marks = Marks {
        start: horizons.horizon().cloned(),
        gap_start: horizons.of_backfill.as_ref().map(|it| GapStart {
            lsn: it.horizon.lsn,
            at: it.time_before,
        }),
        passed: horizons.passed_by_slot.clone(),
        continued: horizons.continued_tables.clone(),
    };
    (rows, gap(case.facts, case.names).unwrap(), marks)
}

#[test]
fn the_table_gives_the_requests_steps_costs_and_texts_of_the_former_planner() {
    use super::{range, tests};
    tests::for_each_case(|case, horizons| {
        for continued_tables in [vec![], vec!["public.outbox".to_owned()]] {
            let horizons = range::Horizons {
                continued_tables,
                ..horizons.clone()
            };
            let (rows, gap, marks) = inputs(case, &horizons);
            let expected = requests(case.facts, case.names, rows, (gap, &marks));
            assert_eq!(range::requests(case, &horizons), expected);
            for request in expected.iter().flatten() {
                assert_eq!(
                    range::may_reach_before_slot(case, request),
                    reaches_back(case.facts, rows, request)
                );
            }
        }
    });
    let mut compared = 0;
    tests::for_each_decision(|case, evidence, decision| {
        let (rows, gap, marks) = inputs(case, &evidence.horizons);
        let slot = evidence.slot;
        let inspection = Inspection {
            decoded: slot.decoding,
            events: slot.events,
            redundant: slot.events - slot.only_copies,
            rows_of_partitions: slot.only_copies_of_partitions,
            has_all_rows: slot.has_all_rows,
            is_cut_short: slot.has_timed_out,
            has_uncounted_rows: evidence.has_uncounted_rows,
            by_time_alone: evidence.tables_by_time_alone.clone(),
            tables_with_ties: evidence.tables_with_ties.clone(),
        };
        let requested = (gap, &marks, evidence.requests.clone());
        let known = (&evidence.survey, &inspection, evidence.deleted_rows.clone());
        let expected = plan(case.facts, case.names, rows, requested, known).unwrap();
        let Plan {
            costs,
            warnings,
            steps,
        } = &decision.plan;
        assert_eq!(
            (steps, costs, warnings),
            (&expected.steps, &expected.costs, &expected.warnings),
            "{:?} {rows:?} {slot:?}",
            case.damage
        );
        compared += 1;
    });
    println!("{compared} plans are equal");
}
