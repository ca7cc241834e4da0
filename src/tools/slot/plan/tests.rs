use serde_json::json;

use super::{uninstall::Backlog, *};
use crate::postgres::{
    admin::slot_contents::SlotContents,
    slot::{
        facts::tests::{good, names},
        hand_over::tests::peer,
        shards::Peers,
    },
};

pub const OURS: u32 = 16387;

/// A slot that no process reads, and that was recorded for this table.
pub fn recorded(oid: u32, name: &str) -> SlotFacts {
    serde_json::from_value(recorded_json(oid, name)).unwrap()
}

pub fn recorded_json(oid: u32, name: &str) -> Value {
    let mut facts = good();
    (facts["holder"], facts["slot"]["active"]) = (Value::Null, false.into());
    facts["slot"]["active_pid"] = Value::Null;
    let print = |oid| json!({"table": oid, "reach": [], "rewritten": null});
    facts["tables"][0]["published"]["fingerprint"] = print(OURS);
    facts["record"]["publication"] = print(oid);
    facts["record"]["outboxes"] = json!({oid.to_string(): name});
    facts["record"]["reserved_lsn"] = "0/1000100".into();
    facts
}

pub fn healthy_with(column: &str, value: Value) -> SlotFacts {
    let mut facts = recorded_json(OURS, "public.outbox");
    facts["record"][column] = value;
    serde_json::from_value(facts).unwrap()
}

pub fn healthy() -> SlotFacts {
    recorded(OURS, "public.outbox")
}

fn holding(oid: u32, rows: u64) -> Survey {
    let contents = SlotContents {
        rows: [(oid, rows)].into(),
        ..SlotContents::default()
    };
    Survey {
        contents: Some(contents),
        ..Survey::default()
    }
}

#[track_caller]
pub fn is_refused<S>(plan: &Plan<S>, words: &str) {
    let refusal = plan.admit(false).expect_err(words);
    assert!(
        refusal.exit == Exit::Slot && refusal.to_string().contains(words),
        "{refusal}"
    );
    plan.admit(true).unwrap();
}

#[test]
fn skip_refuses_a_slot_that_was_moved() {
    let moved = healthy_with("noted_lsn", json!(Lsn::new(1)));
    let skipped = skip::plan(&moved, &names(), Lsn::new(u64::MAX), &Survey::default());
    assert!(skipped.unwrap_err().to_string().contains("was moved"));
}

#[test]
fn a_repeat_is_not_interrupted_while_dead_letters_could_change_their_order() {
    let mut facts = healthy();
    let repeat = json!([{"outbox": "t", "reason": "recover", "requested_at": facts.now, "rows_sent": 0, "read_to": "1/0"}]);
    facts.backfill = serde_json::from_value(repeat).unwrap();
    let mut survey = Survey::default();
    (survey.letters.open, survey.letters.has_ties) = (2, true);
    let at = Lsn::new(0x200_0000);
    is_refused(
        &skip::plan(&facts, &names(), at, &survey).unwrap(),
        "overtake",
    );
    let known = (&survey, &Backlog::default());
    let plan = uninstall::plan(&facts, &names(), Default::default(), known);
    assert!(plan.costs.iter().any(|it| it.what.contains("same value")));
}

#[test]
fn a_table_is_left_out_only_if_it_is_drained_and_no_other_service_needs_it() {
    let options = init::Options {
        accept_publication: true,
        ..init::Options::default()
    };
    let facts = recorded(5, "public.orders");
    let plan = |survey: &Survey| init::plan(&facts, &names(), &options, (survey, None)).unwrap();
    is_refused(&plan(&Survey::default()), "may hold unpublished events");
    let drained = plan(&holding(5, 0));
    assert!(drained.admit(false).is_ok() && drained.costs[0].what.contains("public.orders"));
    is_refused(&plan(&holding(5, 4)), "4 unpublished events");
    let publication_has_former_table = true;
    is_refused(
        &plan(&Survey {
            publication_has_former_table,
            ..Survey::default()
        }),
        "postgres.slot",
    );
}

#[test]
fn uninstall_counts_only_what_no_other_layout_has() {
    let shared = |old_turn, new: &[&str]| {
        let new = new
            .iter()
            .zip([20, 30])
            .map(|(slot, at)| peer(slot, at, Some(2)));
        let all = new.chain([peer("w", 10, Some(old_turn))]).collect();
        let shared = uninstall::shared("w", &[(OURS, Peers::new(None, all))]);
        (!shared.tables.is_empty()).then_some(shared.from.bytes())
    };
    let both = ["w_shard_1_of_2", "w_shard_2_of_2"];
    assert_eq!(shared(1, &both), Some(0), "it has handed over");
    assert_eq!(shared(3, &both), Some(30), "the others begin there");
    assert_eq!(shared(3, &both[..1]), None);
}

#[test]
fn uninstall_refuses_only_for_a_possible_last_copy_or_a_hole_in_a_hand_over() {
    let plan = |rows, deleted, has_successor| {
        let mut backlog = Backlog::default();
        (backlog.is_decoded, backlog.shared.has_successor) = (true, has_successor);
        backlog.tables.push(uninstall::WaitingRows {
            rows,
            deleted,
            ..Default::default()
        });
        uninstall::plan(
            &healthy(),
            &names(),
            Default::default(),
            (&Survey::default(), &backlog),
        )
    };
    is_refused(&plan(16, Some(2), false), "last copy of 2 events");
    is_refused(&plan(16, Some(0), true), "other number of shards");
    is_refused(&plan(16, None, false), "cannot be looked up");
    for plan in [plan(16, Some(0), false), plan(0, Some(0), true)] {
        assert!(plan.admit(false).is_ok());
    }
    for (is_decoded, why) in [(true, "too much WAL"), (false, "cannot be decoded")] {
        let backlog = Backlog {
            is_decoded,
            is_partial: is_decoded,
            ..Backlog::default()
        };
        let known = (&Survey::default(), &backlog);
        let plan = uninstall::plan(&healthy(), &names(), Default::default(), known);
        is_refused(&plan, why);
    }
}
