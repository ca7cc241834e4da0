//! Enumerates the inputs of the decision, and holds each result against the rules.

use std::collections::BTreeSet;

use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use super::{
    Case, Choice,
    damage::{self, Damage},
    evidence::{Evidence, SlotEvidence},
    range::{self, DatedHorizon, HorizonKey, Horizons},
    repair::{self, Decision, Repair},
};
use crate::{
    base::table_name::TableName,
    core::wal::position::Lsn,
    postgres::{
        outbox::unpublished::before_slot::OldRows,
        slot::{
            backfill::BackfillStart,
            facts::{Names, SlotFacts, tests::names},
            horizon::Horizon,
            outboxes::fate::{Fate, Remains},
        },
    },
    tools::slot::plan::{
        Cost, CostKind, Decoding, Plan, ReplacedTable, Step, StrandedRows, Survey,
        tests::{OURS, healthy, healthy_with, is_refused, recorded, recorded_json},
    },
};

const GAP_XID: u64 = 7;

fn changed_publication() -> SlotFacts {
    healthy_with("publication", json!({"reach": [1]}))
}

fn moved() -> SlotFacts {
    healthy_with("noted_lsn", json!(Lsn::new(1)))
}

fn lost() -> SlotFacts {
    SlotFacts {
        slot: None,
        ..healthy()
    }
}

fn with_backfill(mut facts: SlotFacts, columns: Value) -> SlotFacts {
    let mut backfill = json!({"outbox": "public.outbox", "reason": "recover", "requested_at": facts.now, "rows_sent": 0});
    backfill
        .as_object_mut()
        .unwrap()
        .extend(columns.as_object().unwrap().clone());
    facts.backfill = serde_json::from_value(json!([backfill])).unwrap();
    facts
}

fn with_slot(column: &str, value: Value) -> SlotFacts {
    let mut facts = recorded_json(OURS, "public.outbox");
    facts["slot"][column] = value;
    serde_json::from_value(facts).unwrap()
}

/// One state of the server for each kind of damage, and for each fact that a decision reads.
fn all_facts() -> Vec<SlotFacts> {
    let mut partitioned = healthy_with(
        "publication",
        json!({"publication": {"oid": 1, "xmin": "1"}}),
    );
    partitioned.tables[0].table.as_mut().unwrap().kind = 'p';
    partitioned.publication.as_mut().unwrap().via_root = true;
    let mut rotated = recorded(5, "public.outbox");
    let former = Remains {
        name: TableName::parse("public.former").unwrap(),
        is_listed: true,
        is_attached: false,
    };
    rotated.fates.insert(5, Fate::Exists(former));
    vec![
        healthy(),
        with_backfill(healthy(), json!({"since_xid": "5"})),
        moved(),
        with_backfill(moved(), json!({"read_to": "0/1", "reads_again": true})),
        changed_publication(),
        with_backfill(changed_publication(), json!({"is_chosen": true})),
        partitioned,
        recorded(5, "public.outbox"),
        rotated,
        healthy_with("publication", json!({"missed_after": "0/5"})),
        healthy_with("is_foreign", json!(true)),
        with_backfill(
            healthy_with("state", json!("creating")),
            json!({"since_xid": "5"}),
        ),
        lost(),
        with_backfill(
            lost(),
            json!({"since_xid": "5", "since_time": "2020-01-01T00:00:00Z"}),
        ),
        with_slot("wal_status", json!("lost")),
        with_slot("two_phase", json!(true)),
    ]
}

fn gap_time(facts: &SlotFacts) -> Timestamp {
    facts.now - SignedDuration::from_hours(1)
}

fn all_choices(facts: &SlotFacts) -> [Choice; 6] {
    [
        Choice::Gap,
        Choice::SincePosition(Lsn::new(1)),
        Choice::SinceTime(gap_time(facts) - SignedDuration::from_hours(1)),
        Choice::SinceTime(facts.now),
        Choice::AllRows,
        Choice::AcceptGap,
    ]
}

fn horizons(facts: &SlotFacts) -> Horizons {
    let horizon = |xid| Horizon {
        lsn: Lsn::ZERO,
        xid,
        at: facts.now,
        ..Horizon::default()
    };
    Horizons {
        of_backfill: Some(DatedHorizon {
            horizon: horizon(GAP_XID),
            time_before: gap_time(facts),
        }),
        passed_by_slot: Some(horizon(GAP_XID + 1)),
        continued_tables: Vec::new(),
    }
}

/// Returns each result that the inspection of the slot can have in this case.
fn all_slot_evidence(case: Case<'_>) -> Vec<SlotEvidence> {
    let mut all = vec![SlotEvidence::default()];
    if !case.damage.is_readable() {
        return all;
    }
    for decoding in [
        Decoding::NoAnswer,
        Decoding::Complete,
        Decoding::LacksPublication,
    ] {
        for (events, only_copies, only_copies_of_partitions) in
            [(0, 0, 0), (3, 0, 0), (3, 1, 0), (3, 0, 1)]
        {
            for (has_all_rows, has_timed_out) in [(false, false), (false, true), (true, false)] {
                let may_have_all_rows =
                    decoding == Decoding::Complete && case.compares_slot_with_tables();
                if may_have_all_rows || !has_all_rows {
                    all.push(SlotEvidence {
                        decoding,
                        events,
                        only_copies,
                        only_copies_of_partitions,
                        has_all_rows,
                        has_timed_out,
                    });
                }
            }
        }
    }
    all
}

/// Each of these adds one finding in the tables or the records.
const FINDINGS: [fn(&mut Evidence); 10] = [
    |_| {},
    |it| {
        it.deleted_rows
            .push(Cost::reported(CostKind::Events, "deleted".into()))
    },
    |it| {
        it.deleted_rows
            .push(Cost::unknown_past("cannot check".into()))
    },
    |it| it.has_uncounted_rows = true,
    |it| {
        it.tables_with_ties.push("t".into());
        it.tables_by_time_alone.push("t".into());
    },
    |it| {
        add_replaced(
            it,
            StrandedRows::Found {
                rows: 1,
                copy: String::new(),
                has_backfill: false,
            },
        )
    },
    |it| add_replaced(it, StrandedRows::Unchecked("locked".into())),
    |it| add_replaced(it, StrandedRows::Dropped),
    |it| it.survey.former_publication = Some("former".into()),
    |it| {
        it.survey.former_publication = Some("former".into());
        let letters = &mut it.survey.letters;
        (letters.open, letters.has_ties, letters.has_unranked) = (1, true, true);
    },
];

fn add_replaced(evidence: &mut Evidence, stranded: StrandedRows) {
    evidence.survey.replaced.push(ReplacedTable {
        outbox: "t".into(),
        former: None,
        stranded,
    });
}

/// Calls `check` for each case and each set of horizons.
fn for_each_case(mut check: impl FnMut(Case<'_>, &Horizons)) {
    for facts in &all_facts() {
        for messages in [false, true] {
            let names = &Names {
                messages,
                ..names()
            };
            let damage = damage::assess(facts, names).unwrap();
            for choice in all_choices(facts) {
                let case = Case {
                    facts,
                    names,
                    damage,
                    choice,
                };
                if case.needs_repair() {
                    check(case, &horizons(facts));
                    check(case, &Horizons::default());
                }
            }
        }
    }
}

/// Calls `check` for each input of the decision, with its result.
fn for_each_decision(mut check: impl FnMut(Case<'_>, &Evidence, &Decision)) {
    for_each_case(|case, horizons| {
        let Some(requests) = range::requests(case, horizons) else {
            return;
        };
        for slot in all_slot_evidence(case) {
            for add_finding in FINDINGS {
                let mut evidence = Evidence {
                    horizons: horizons.clone(),
                    requests: requests.clone(),
                    slot,
                    ..Evidence::default()
                };
                add_finding(&mut evidence);
                check(case, &evidence, &repair::decide(case, &evidence).unwrap());
                if !slot.is_decoded() {
                    evidence.assumes_rows_kept = true;
                    check(case, &evidence, &repair::decide(case, &evidence).unwrap());
                }
            }
        }
    });
}

#[test]
fn no_plan_destroys_or_passes_what_may_be_an_only_copy_unless_the_operator_insists() {
    let mut endangered = 0;
    for_each_decision(|case, evidence, Decision { repair, plan }| {
        let slot = evidence.slot;
        let inputs = || {
            format!(
                "{:?}, {:?}: {evidence:?}: {plan:?}",
                case.damage, case.choice
            )
        };
        let is_dropped = plan.steps.contains(&Step::DropSlot);
        assert_eq!(
            is_dropped,
            *repair == Repair::Replace && case.facts.slot.is_some(),
            "{}",
            inputs()
        );

        let has_only_copy = slot.only_copies > 0 || case.names.messages;
        let is_checked_in_slot = slot.decoding == Decoding::Complete;
        let is_proved = evidence.deleted_rows.is_empty() && !evidence.has_uncounted_rows;
        let is_checked_in_table = case.choice != Choice::AcceptGap
            && case.facts.fates.is_empty()
            && (is_proved || evidence.assumes_rows_kept);
        let is_gone = !case.facts.slot_has_wal();
        let may_have_only_copy = has_only_copy || !(is_checked_in_slot || is_checked_in_table);
        assert!(
            !(is_dropped && has_only_copy && is_checked_in_slot),
            "{}",
            inputs()
        );

        let mut replaced = evidence.survey.replaced.iter();
        let is_partitioned = case.facts.tables[0]
            .table
            .as_ref()
            .unwrap()
            .is_partitioned();
        let may_pass_partitions = slot.only_copies_of_partitions > 0
            || (is_partitioned && !is_dropped && !is_checked_in_slot);
        let is_endangered = (is_dropped && !is_gone && may_have_only_copy)
            || replaced.any(|table| !matches!(table.stranded, StrandedRows::Dropped))
            || may_pass_partitions;
        if case.choice != Choice::AcceptGap && is_endangered {
            endangered += 1;
            is_refused(plan, "--force");
        }
        // Otherwise only a time-out or the order of dead letters is a reason to refuse.
        if !is_endangered && !slot.has_timed_out && evidence.survey.letters.open == 0 {
            assert!(plan.admit(false).is_ok(), "{}", inputs());
        }
    });
    assert!(endangered > 1000, "{endangered}");
}

#[test]
fn each_row_of_the_table_of_repairs_is_reached() {
    let mut reached = BTreeSet::new();
    for_each_decision(|case, evidence, decision| {
        let variant = |text: String| text.split(' ').next().unwrap().to_owned();
        let mut row = format!(
            "{} {}",
            variant(format!("{:?}", case.damage)),
            variant(format!("{:?}", decision.repair))
        );
        if matches!(case.damage, Damage::Suspect { .. }) {
            row += &format!(" {:?}", evidence.slot.decoding);
        }
        reached.insert(row);
    });
    let rows = [
        "Healthy Backfill",
        "Moved Keep",
        "Suspect Keep Complete",
        "Suspect Keep NoAnswer",
        "Suspect Replace Complete",
        "Suspect Replace LacksPublication",
        "Suspect Replace NoAnswer",
        "Suspect Resume Complete",
        "Unusable Replace",
    ];
    assert_eq!(Vec::from_iter(reached), rows);
}

#[test]
fn a_time_before_the_gap_requests_at_least_the_rows_of_the_gap() {
    for_each_case(|case, horizons| {
        if let Choice::SinceTime(time) = case.choice
            && case.has_gap()
            && horizons.is_before_gap(time)
        {
            let start = |case| range::requests(case, horizons).unwrap()[0].since;
            let of_gap = start(Case {
                choice: Choice::Gap,
                ..case
            });
            assert_eq!(start(case), of_gap.with_rows_of(BackfillStart::time(time)));
        }
    });
}

#[test]
fn a_late_position_is_told_and_clean_up_knows_before_the_slot_is_repaired() {
    let late = Choice::SincePosition(Lsn::new(u64::MAX));
    let plan = plan(&moved(), late, Evidence::default());
    assert!(plan.costs[0].what.contains("may never have been published"));
    assert!(matches!(
        &plan.steps[..],
        [
            Step::Audit("recover-since", _),
            Step::Prepare,
            Step::ResetCoverage,
            Step::Keep { .. },
            Step::ResetCoverage
        ]
    ));
}

#[test]
fn a_healthy_slot_takes_the_horizon_of_its_unfinished_backfill() {
    let key = |facts: &SlotFacts| {
        range::horizon_to_find(case(facts, &names(), Choice::SinceTime(facts.now)))
    };
    assert_eq!(key(&healthy()), None);
    assert_eq!(key(&lost()), Some(HorizonKey::Gap));
    assert_eq!(
        key(&with_backfill(healthy(), json!({"since_xid": "5"}))),
        Some(HorizonKey::Transaction(5))
    );
}

fn case<'a>(facts: &'a SlotFacts, names: &'a Names, choice: Choice) -> Case<'a> {
    let damage = damage::assess(facts, names).unwrap();
    Case {
        facts,
        names,
        damage,
        choice,
    }
}

fn plan(facts: &SlotFacts, choice: Choice, mut evidence: Evidence) -> Plan {
    let names = names();
    let case = case(facts, &names, choice);
    evidence.horizons = horizons(facts);
    evidence.requests = range::requests(case, &evidence.horizons).unwrap();
    repair::decide(case, &evidence).unwrap().plan
}

fn decoded(decoding: Decoding, only_copies: u64) -> Evidence {
    let slot = SlotEvidence {
        decoding,
        events: 3,
        only_copies,
        ..SlotEvidence::default()
    };
    Evidence {
        slot,
        ..Evidence::default()
    }
}

fn surveyed(survey: &Survey) -> Evidence {
    Evidence {
        survey: survey.clone(),
        ..Evidence::default()
    }
}

#[test]
fn recover_drops_no_slot_that_has_the_only_copy_of_an_event() {
    let changed = changed_publication();
    let replaced = recorded(5, "public.outbox");
    for kept in [
        plan(&changed, Choice::Gap, decoded(Decoding::Complete, 1)),
        plan(&changed, Choice::Gap, decoded(Decoding::NoAnswer, 0)),
        plan(&replaced, Choice::Gap, decoded(Decoding::Complete, 1)),
    ] {
        assert!(matches!(
            &kept.steps[..],
            [
                _,
                Step::Keep {
                    backfills_twice: true,
                    ..
                }
            ]
        ));
        kept.admit(false).unwrap();
    }
    let redundant = plan(&changed, Choice::Gap, decoded(Decoding::Complete, 0));
    assert!(redundant.costs.is_empty() && redundant.steps.contains(&Step::DropSlot));
    let unreadable = |choice| plan(&changed, choice, decoded(Decoding::LacksPublication, 1));
    is_refused(&unreadable(Choice::Gap), "--accept-publication");
    let given_up = unreadable(Choice::AcceptGap);
    assert!(given_up.admit(false).is_ok() && given_up.costs.len() == 1);
}

#[test]
fn recover_takes_no_time_out_for_an_answer() {
    for (decoding, only_copies) in [
        (Decoding::NoAnswer, 3),
        (Decoding::Complete, 1),
        (Decoding::Complete, 0),
    ] {
        let mut evidence = decoded(decoding, only_copies);
        evidence.slot.has_timed_out = true;
        is_refused(
            &plan(&changed_publication(), Choice::Gap, evidence),
            "longer `--timeout`",
        );
    }
}

#[test]
fn recover_says_that_a_column_with_ties_cannot_replace_the_commit_order() {
    let mut evidence = decoded(Decoding::Complete, 0);
    evidence.tables_with_ties.push("t".into());
    let plan = plan(&changed_publication(), Choice::Gap, evidence);
    assert!(plan.steps.contains(&Step::DropSlot) && plan.admit(false).is_ok());
    assert_eq!(plan.costs[0].kind, CostKind::Order);
}

#[test]
fn without_a_mark_neither_a_new_oid_nor_a_restored_request_decides() {
    let asks = |facts: &SlotFacts| {
        range::requests(case(facts, &names(), Choice::Gap), &Horizons::default()).is_none()
    };
    let facts = recorded(5, "public.outbox");
    assert!(asks(&facts));
    for xid in [Some("7"), None] {
        assert_eq!(
            asks(&with_backfill(facts.clone(), json!({"since_xid": xid}))),
            xid.is_some()
        );
    }
}

#[test]
fn recover_keeps_a_slot_that_was_only_moved() {
    let moved = moved();
    let steps = plan(&moved, Choice::Gap, Evidence::default()).steps;
    assert!(
        matches!(&steps[..], [_, Step::Keep { at, backfills_twice: false, .. }] if Some(*at) == moved.confirmed())
    );
}

#[test]
fn only_chosen_rows_are_refused_for_their_order() {
    let mut survey = Survey::default();
    survey.old_rows.push(OldRows {
        table: "t".into(),
        condition: Some("n <= 3".into()),
    });
    is_refused(
        &plan(&healthy(), Choice::AllRows, surveyed(&survey)),
        "--before-slot",
    );
    survey.old_rows.clear();
    survey.letters.has_unranked = true;
    is_refused(
        &plan(&healthy(), Choice::AllRows, surveyed(&survey)),
        "dead-letters",
    );
    assert!(
        plan(&lost(), Choice::Gap, surveyed(&survey))
            .costs
            .is_empty()
    );
}

#[test]
fn a_backfill_is_not_interrupted_while_dead_letters_could_change_their_order() {
    let facts = with_backfill(healthy(), json!({"read_to": "1/0"}));
    let mut survey = Survey::default();
    (survey.letters.open, survey.letters.has_ties) = (2, true);
    is_refused(
        &plan(&facts, Choice::AllRows, surveyed(&survey)),
        "same value",
    );
}
