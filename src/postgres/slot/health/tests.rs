//! One fact wrong at a time: exit code and what to do.

use serde_json::{Value, json};

use super::*;
use crate::postgres::slot::{
    diagnosis::{Trouble, diagnose, health},
    facts::tests::{good, names},
};

/// The verdict when one thing of a good slot is otherwise.
fn with(pointer: &str, value: Value) -> Result<Vec<String>, Stop> {
    let mut facts = good();
    *facts.pointer_mut(pointer).unwrap() = value;
    health(&serde_json::from_value(facts).unwrap(), &names())
}

#[test]
fn what_is_lost_or_waiting_stops_with_its_repair() {
    for (pointer, value, exit, words) in [
        ("/schema_version", json!(9999), Exit::Usage, "version 9999"),
        ("/record", Value::Null, Exit::Slot, "run `walpost init`"),
        (
            "/record/state",
            json!("creating"),
            Exit::Slot,
            "state creating",
        ),
        (
            "/record/system_identifier",
            json!("1"),
            Exit::Slot,
            "system identifier 1",
        ),
        ("/slot", Value::Null, Exit::Slot, "slot walpost is missing"),
        (
            "/slot/plugin",
            json!("test_decoding"),
            Exit::Slot,
            "plugin test_decoding",
        ),
        ("/slot/plugin", Value::Null, Exit::Slot, "physical"),
        (
            "/slot/database",
            json!("other"),
            Exit::Slot,
            "database other",
        ),
        (
            "/slot/wal_status",
            json!("lost"),
            Exit::Slot,
            "max_slot_wal_keep_size",
        ),
        (
            "/tables/0/table",
            Value::Null,
            Exit::Usage,
            "table public.outbox does not exist",
        ),
        (
            "/publication",
            Value::Null,
            Exit::Slot,
            "publication walpost is missing",
        ),
        (
            "/publication/insert",
            json!(false),
            Exit::Slot,
            "SET (publish = 'insert')",
        ),
        (
            "/tables/0/published/names_table",
            json!(false),
            Exit::Slot,
            "ADD TABLE public.outbox",
        ),
        (
            "/tables/0/published/filter",
            json!("(a > 1)"),
            Exit::Slot,
            "row filter (a > 1)",
        ),
        (
            "/tables/0/published/columns",
            json!(["seq", "event_id"]),
            Exit::Slot,
            "without aggregate_type, ",
        ),
        (
            "/tables/0/table/columns/0/name",
            json!("other"),
            Exit::Usage,
            "no column event_id",
        ),
        (
            "/tables/0/table/columns/1/generated",
            json!("s"),
            Exit::Slot,
            "column aggregate_type of table public.outbox is mapped and generated",
        ),
        (
            "/slot/two_phase",
            json!(true),
            Exit::Slot,
            "created with two_phase",
        ),
        (
            "/tables/0/table/unlogged",
            json!(["public.p2"]),
            Exit::Slot,
            "`ALTER TABLE public.p2 SET LOGGED`",
        ),
        (
            "/tables/0/table/foreign",
            json!(["public.far"]),
            Exit::Slot,
            "DETACH PARTITION public.far",
        ),
        (
            "/tables/0/table/children",
            json!([{"oid": 7, "name": "public.outbox_2026"}]),
            Exit::Slot,
            "table public.outbox_2026 inherits from public.outbox",
        ),
        (
            "/holder/sync_state",
            json!("sync"),
            Exit::Slot,
            "synchronous_standby_names",
        ),
    ] {
        let stop = with(pointer, value).expect_err(pointer);
        assert!(
            stop.exit == exit && stop.to_string().contains(words),
            "{pointer}: {:?} {stop}",
            stop.exit
        );
        assert!(stop.problem().fix.is_some(), "{pointer}: {stop}");
    }
}

#[test]
fn what_is_only_wider_or_near_warns() {
    assert!(with("/slot/active", json!(false)).unwrap().is_empty());
    // A partition that is published under its own name is a table like any other.
    assert!(with("/tables/0/table/partition", json!(true)).is_ok());
    assert!(with("/publication/delete", json!(true)).unwrap().is_empty());
    for (pointer, value, words) in [
        ("/publication/all_tables", json!(true), "FOR ALL TABLES"),
        ("/slot/wal_status", json!("unreserved"), "about to be lost"),
        ("/is_changing", json!(true), "is being changed"),
    ] {
        let warnings = with(pointer, value).unwrap();
        assert!(
            warnings.len() == 1 && warnings[0].contains(words),
            "{pointer}: {warnings:?}"
        );
    }
}

#[test]
fn partitions_come_under_the_name_that_is_configured() {
    let mut facts = good();
    facts["tables"][0]["table"]["kind"] = json!("p");
    facts["publication"]["via_root"] = json!(false);
    let stop = health(&serde_json::from_value(facts).unwrap(), &names()).unwrap_err();
    assert!(
        stop.to_string()
            .contains("publish_via_partition_root = true"),
        "{stop}"
    );
    let mut facts = good();
    facts["tables"][0]["table"]["partition"] = json!(true);
    facts["tables"][0]["published"]["names_root"] = json!(true);
    let stop = health(&serde_json::from_value(facts).unwrap(), &names()).unwrap_err();
    assert!(
        stop.to_string()
            .contains("under the partitioned table's name"),
        "{stop}"
    );
}

#[test]
fn from_18_on_a_publication_decides_about_stored_generated_columns() {
    let health_of = |kind: &str, published: bool, list: serde_json::Value| {
        let mut facts = good();
        facts["server"]["version_num"] = json!(180_004);
        facts["tables"][0]["table"]["columns"][6]["generated"] = json!(kind);
        facts["publication"]["generated"] = json!(published);
        facts["tables"][0]["published"]["columns"] = list;
        health(&serde_json::from_value(facts).unwrap(), &names())
    };
    let all = json!(names().tables[0].columns);
    assert!(health_of("s", true, Value::Null).is_ok());
    assert!(health_of("s", false, all.clone()).is_ok());
    for (stop, words) in [
        (
            health_of("s", false, Value::Null),
            "publish_generated_columns = stored",
        ),
        (health_of("v", true, all), "does not publish such a column"),
    ] {
        let stop = stop.unwrap_err();
        let text = stop.to_string();
        assert!(
            stop.exit == Exit::Slot && text.contains("payload") && text.contains(words),
            "{text}"
        );
    }
}

#[test]
fn a_promoted_standby_without_the_slot_is_told_from_a_dropped_slot() {
    let mut facts = good();
    facts["slot"] = Value::Null;
    facts["record"]["timeline"] = json!(1);
    let told = |facts: &Value| {
        let facts = serde_json::from_value(facts.clone()).unwrap();
        health(&facts, &names()).unwrap_err().to_string()
    };
    assert!(told(&facts).contains("slot walpost is missing"));
    facts["server"]["timeline"] = json!(2);
    assert!(told(&facts).contains("new server (timeline changed), slot missing"));
}

#[test]
fn a_failover_slot_is_asked_for_and_warned_about() {
    let asked = |version: i32, failover: Value| {
        let mut facts = good();
        facts["server"]["version_num"] = json!(version);
        facts["slot"]["failover"] = failover;
        let names = Names {
            failover: true,
            ..names()
        };
        health(&serde_json::from_value(facts).unwrap(), &names)
    };
    assert!(asked(170_005, json!(true)).unwrap().is_empty());
    assert!(asked(170_005, json!(false)).unwrap()[0].contains("not a failover slot"));
    let stop = asked(150_018, Value::Null).unwrap_err();
    assert!(
        stop.exit == Exit::Usage && stop.to_string().contains("failover_slot"),
        "{stop}"
    );
}

fn two_tables() -> Names {
    let mut names = names();
    names.tables.push(names.tables[0].clone());
    names.tables[1].table.schema = "sales".into();
    names.tables[1].table.name = "events".into();
    names
}

#[test]
fn a_failure_hides_only_what_it_explains() {
    let mut facts = good();
    let mut other = facts["tables"][0].clone();
    other["published"]["names_table"] = json!(false);
    facts["tables"] = json!([{"table": null, "published": other["published"]}, other]);
    facts["slot"] = Value::Null;
    let (facts, names) = (serde_json::from_value(facts).unwrap(), two_tables());
    let failures = diagnose(&facts, &names).filter(|it| it.result.is_err());
    let failures = Vec::from_iter(failures.map(|it| (it.trouble, it.table)));
    let expected = [
        (Trouble::UnusableSlot, None),
        (Trouble::MissingTable, Some(0)),
        (Trouble::UncoveredTable, Some(1)),
    ];
    assert_eq!(failures, expected);
}

#[test]
fn every_table_of_several_is_looked_at() {
    let names = two_tables();
    let health_of = |change: fn(&mut Value)| {
        let mut facts = good();
        let mut other = facts["tables"][0].clone();
        other["table"]["oid"] = json!(16_999);
        other["published"]["fingerprint"] = json!({"table": 16_999});
        facts["tables"][0]["published"]["fingerprint"] = json!({"table": 16_387});
        facts["record"]["publication"] = json!([{"table": 16_387}, {"table": 16_999}]);
        change(&mut other);
        facts["tables"].as_array_mut().unwrap().push(other);
        let told = health(&serde_json::from_value(facts).unwrap(), &names);
        told.map_err(|stop| stop.to_string())
    };
    assert_eq!(health_of(|_| {}), Ok(Vec::new()));
    for (change, words) in [
        (
            (|other| other["table"] = Value::Null) as fn(&mut Value),
            "table sales.events does not exist",
        ),
        (
            |other| other["published"]["names_table"] = json!(false),
            "does not cover table sales.events",
        ),
        (
            |other| other["table"]["columns"] = json!([]),
            "table sales.events has no columns",
        ),
        (
            |other| other["published"]["fingerprint"] = json!({"table": 1}),
            "has changed since",
        ),
    ] {
        let told = health_of(change).unwrap_err();
        assert!(told.contains(words), "{told}");
    }
}

#[test]
fn an_attached_partition_of_any_table_is_told_and_one_that_went_away_is_not() {
    let names = two_tables();
    let health_of = |recorded: Value, first: Value, second: Value| {
        let mut facts = good();
        let mut other = facts["tables"][0].clone();
        facts["tables"][0]["published"]["fingerprint"] = json!({"table": 9, "attached": first});
        other["published"]["fingerprint"] = json!({"table": 5, "attached": second});
        facts["tables"].as_array_mut().unwrap().push(other);
        facts["record"]["publication"] = recorded;
        let told = health(&serde_json::from_value(facts).unwrap(), &names);
        told.map_err(|stop| stop.to_string())
    };
    let recorded = || {
        json!([{"table": 5, "attached": {"51": "sales.old"}},
            {"table": 9, "attached": null}])
    };
    let (none, old) = (Value::Null, json!({"51": "sales.old"}));
    assert_eq!(health_of(recorded(), none.clone(), old.clone()), Ok(vec![]));
    assert_eq!(
        health_of(recorded(), none.clone(), none.clone()),
        Ok(vec![])
    );
    let both = json!({"51": "sales.old", "52": "sales.new"});
    let told = health_of(recorded(), none.clone(), both).unwrap_err();
    assert!(
        told.contains("sales.new became a partition of table sales.events"),
        "{told}"
    );
    let told = health_of(recorded(), json!({"91": "bulk"}), old.clone()).unwrap_err();
    assert!(
        told.contains("bulk became a partition of table public."),
        "{told}"
    );
    let told = health_of(json!({"missed_after": "0/16B3748"}), none, old).unwrap_err();
    assert!(told.contains("after 0/16B3748"), "{told}");
}

#[test]
fn a_column_that_only_the_stream_lacks_is_refused_although_the_table_may_lack_it() {
    let health_of = |generated: &str, list: Value| {
        let mut facts = good();
        let columns = facts["tables"][0]["table"]["columns"].as_array_mut();
        let region = json!({"name": "region", "generated": generated});
        columns.unwrap().push(region);
        facts["tables"][0]["published"]["columns"] = list;
        let told = health(&serde_json::from_value(facts).unwrap(), &names());
        told.map_err(|stop| (stop.exit, stop.to_string()))
    };
    assert_eq!(health_of("", Value::Null), Ok(vec![]));
    let (exit, text) = health_of("s", Value::Null).unwrap_err();
    assert!(
        exit == Exit::Slot && text.contains("column region "),
        "{text}"
    );
    let (exit, text) = health_of("", json!(names().tables[0].columns)).unwrap_err();
    assert!(
        exit == Exit::Slot && text.contains("without region"),
        "{text}"
    );
}

#[test]
fn a_child_with_an_outbox_of_its_own_is_no_fault() {
    let mut facts = good();
    facts["tables"][0]["table"]["children"] = json!([{"oid": 9, "name": "public.child"}]);
    let mut child = facts["tables"][0].clone();
    child["table"]["oid"] = json!(9);
    child["table"]["children"] = json!([]);
    facts["tables"].as_array_mut().unwrap().push(child);
    facts["record"]["publication"] = json!([{}, {}]);
    let mut names = names();
    names.tables.push(names.tables[0].clone());
    assert!(health(&serde_json::from_value(facts).unwrap(), &names).is_ok());
}

#[test]
fn what_an_earlier_version_did_not_record_is_no_change_of_the_publication() {
    let health_of = |recorded: Value| {
        let mut facts = good();
        facts["tables"][0]["published"]["fingerprint"] = json!({"table": 5, "reach": ["741"], "rewritten": null, "schemas": [{"oid": 9, "xmin": "740"}]});
        facts["record"]["publication"] = recorded;
        let facts: SlotFacts = serde_json::from_value(facts).unwrap();
        let is_complete = facts.state.fingerprint().unwrap().is_complete();
        (health(&facts, &names()).is_ok(), is_complete)
    };
    let schemas = json!([{"oid": 9, "xmin": "740"}]);
    assert_eq!(
        health_of(json!({"table": 5, "schemas": schemas})),
        (true, false)
    );
    let with =
        |reach: &str| json!({"table": 5, "reach": [reach], "rewritten": null, "schemas": schemas});
    assert_eq!(health_of(with("741")), (true, true));
    assert_eq!(health_of(with("739")), (false, true));
    assert_eq!(
        health_of(json!({"table": 5, "schemas": []})),
        (false, false)
    );
}

#[test]
fn on_a_new_timeline_a_slot_is_ours_up_to_the_reserve_and_the_end_of_the_former_timeline() {
    let health_of = |timeline: u32, parted: Value, reserved: &str| {
        let mut facts = good();
        facts["record"]["timeline"] = json!(1);
        facts["record"]["reserved_lsn"] = json!(reserved);
        facts["server"]["timeline"] = json!(timeline);
        facts["parted"] = parted;
        let facts: SlotFacts = serde_json::from_value(facts).unwrap();
        assert_eq!(facts.former_timeline(), (timeline > 1).then_some(1));
        unmoved(&facts, &names()).map_err(|stop| stop.exit)
    };
    // It stands at 0/1000100. The reserve may reach beyond the end of its timeline.
    assert_eq!(health_of(1, Value::Null, "0/5000000"), Ok(()));
    assert_eq!(health_of(1, Value::Null, "0/1000000"), Err(Exit::Slot));
    assert_eq!(
        health_of(2, json!("0/1000000"), "0/5000000"),
        Err(Exit::Slot)
    );
    assert_eq!(health_of(2, json!("0/1000100"), "0/5000000"), Ok(()));
    // It was moved before the promotion.
    assert_eq!(
        health_of(2, json!("0/1000100"), "0/1000000"),
        Err(Exit::Slot)
    );
}

#[test]
fn without_the_history_only_a_synced_slot_may_stand_beyond_the_recorded_position() {
    // It stands at 0/1000100.
    for (is_synced, recorded, reserved, is_ours) in [
        (false, "0/1000100", "0/5000000", true),
        (false, "0/1000000", "0/5000000", false),
        (true, "0/1000000", "0/5000000", true),
        (true, "0/1000000", "0/1000000", false),
    ] {
        let mut facts = good();
        facts["is_history_refused"] = json!(true);
        facts["slot"]["synced"] = json!(is_synced);
        facts["record"]["confirmed_lsn"] = json!(recorded);
        facts["record"]["reserved_lsn"] = json!(reserved);
        let verdict = unmoved(&serde_json::from_value(facts).unwrap(), &names());
        assert_eq!(
            verdict.is_ok(),
            is_ours,
            "{is_synced} {recorded} {reserved}"
        );
    }
}

#[test]
fn a_missing_slot_points_to_patroni() {
    let text = with("/slot", Value::Null).unwrap_err().to_string();
    assert!(
        text.contains("Patroni drops") && text.contains("walpost docs failover"),
        "{text}"
    );
}

#[test]
fn a_slot_behind_its_record_warns_after_a_failover_or_when_it_is_far() {
    // It stands at 0/1000100.
    let warning = |timeline: u32, recorded: &str| {
        let mut facts = good();
        facts["record"]["timeline"] = json!(1);
        facts["record"]["confirmed_lsn"] = json!(recorded);
        facts["server"]["timeline"] = json!(timeline);
        behind_record(&serde_json::from_value(facts).unwrap(), &names(), false)
    };
    assert_eq!(warning(1, "0/1000200"), None);
    assert_eq!(warning(2, "0/1000100"), None);
    assert!(warning(1, "0/3000000").unwrap().contains("crash"));
    assert!(
        warning(2, "0/1000200")
            .unwrap()
            .contains("kept its own slot")
    );
}

#[test]
fn a_new_owner_is_named_only_if_nothing_else_has_changed() {
    let print = |oid, xmin, table| json!({"publication": {"oid": oid, "xmin": xmin}, "tables": [{"xmin": table}]});
    for (today, names_owner) in [
        (print(1, "8", "7"), true),
        (print(1, "8", "8"), false),
        (print(2, "8", "7"), false),
    ] {
        let mut facts = good();
        facts["record"]["publication"] = print(1, "7", "7");
        facts["tables"][0]["published"]["fingerprint"] = today;
        let stop = health(&serde_json::from_value(facts).unwrap(), &names()).unwrap_err();
        assert_eq!(
            stop.to_string().contains("REASSIGN OWNED"),
            names_owner,
            "{stop}"
        );
    }
}

#[test]
fn one_message_names_the_differences_of_all_tables_and_each_condition() {
    for (version, words) in [("7", "If "), ("8", "REASSIGN OWNED")] {
        let print = |table, version| json!({"table": table, "publication": {"xmin": version}, "attached": null, "rewritten": null});
        let mut facts = good();
        facts["holder"] = Value::Null;
        facts["record"]["publication"] = json!([print(5, "7"), print(9, "7")]);
        let mut tables = Vec::new();
        for oid in [5, 9] {
            let mut today = print(oid, version);
            today["rewritten"] = json!({"1": format!("r{oid}")});
            today["attached"] = json!({"2": format!("a{oid}")});
            let mut found = facts["tables"][0].clone();
            found["published"]["fingerprint"] = today;
            tables.push(found);
        }
        facts["tables"] = tables.into();
        let text = health(&serde_json::from_value(facts).unwrap(), &two_tables())
            .unwrap_err()
            .to_string();
        let conditions = "r5, r9 never was UNLOGGED and a5, a9 was never written to before";
        for part in [
            words,
            "rewrote r5, r9",
            "a5, a9 became a partition",
            conditions,
        ] {
            assert!(text.contains(part), "{text}");
        }
    }
}
