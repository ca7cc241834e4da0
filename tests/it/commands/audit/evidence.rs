//! `find` and `audit` draw the same conclusion from what a topic has left.

use serde_json::{Value, json};

use super::{audit, counts, lose};
use crate::{
    commands::{
        application::giving_way::{hold_reads, wait_for_session},
        find::{publish, with_limit_on_bytes},
        from_slot::advance,
    },
    harness::{Scene, Walpost},
};

fn state(walpost: &Walpost, id: &str) -> Value {
    walpost.command(&["find", id, "--json"]).json()["state"].take()
}

#[test]
fn the_time_of_a_row_neither_hides_a_loss_nor_invents_one() {
    let scene = Scene::new();
    let walpost = with_limit_on_bytes(&scene);
    let backdated = || scene.insert_row(&[("occurred_at", "now() - interval '2 days'")]);
    let expired = scene.insert("a", 1).remove(0);
    let oldest = backdated();
    let lost = lose(&scene, &[("aggregate_id", "'b'")]);
    scene.insert("a", 1);
    backdated();
    publish(&scene, &walpost);
    scene.kafka.delete_records(&scene.topic("order"), 1);
    assert_eq!(
        [&expired, &lost].map(|id| state(&walpost, id)),
        ["published", "missing"]
    );
    assert_eq!(
        counts(&audit(&walpost, "", 3)),
        json!({"rows": 5, "found": 3, "expired": 1, "missing": 1})
    );

    // Without its row, a record of the same minutes may be of an earlier or a later event.
    scene.kafka.delete_records(&scene.topic("order"), 2);
    scene.sql.run(&format!(
        "DELETE FROM public.outbox WHERE event_id NOT IN ('{lost}', '{oldest}')"
    ));
    assert_eq!(state(&walpost, &lost), "unknown");
    assert_eq!(counts(&audit(&walpost, "--from-seq 3", 0))["undecided"], 1);
    let with_backdated = counts(&audit(&walpost, "", 0));
    assert_eq!(with_backdated["rows"], 2, "{with_backdated}");
    assert!(with_backdated["missing"].is_null(), "{with_backdated}");
}

#[test]
fn a_backdated_row_does_not_hide_the_loss_of_another() {
    let scene = Scene::new();
    let walpost = with_limit_on_bytes(&scene);
    for _ in 0..2 {
        scene.insert_row(&[("occurred_at", "now() - interval '2 days'")]);
    }
    publish(&scene, &walpost);
    // Only the timestamp of the oldest record now shows that retention has not reached the lost row.
    scene.kafka.delete_records(&scene.topic("order"), 1);
    scene.sql.run("DELETE FROM public.outbox");
    lose(&scene, &[("aggregate_id", "'b'")]);
    scene.insert_row(&[("occurred_at", "now() - interval '3 days'")]);
    publish(&scene, &walpost);
    assert_eq!(
        counts(&audit(&walpost, "", 3)),
        json!({"rows": 2, "found": 1, "missing": 1})
    );
}

#[test]
fn a_lost_tombstone_is_missing_also_after_the_row_before_it_is_removed() {
    let scene = Scene::new();
    scene.create_topic("order", 1, &[("cleanup.policy", "compact")]);
    let walpost = scene.walpost();
    walpost.init();
    let value = scene.insert("a", 1).remove(0);
    let tombstone = lose(&scene, &[("aggregate_id", "'a'"), ("payload", "NULL")]);
    publish(&scene, &walpost);
    for _ in 0..2 {
        assert_eq!(state(&walpost, &tombstone), "missing");
        assert_eq!(counts(&audit(&walpost, "", 3))["missing"], 1);
        scene.sql.run(&format!(
            "DELETE FROM public.outbox WHERE event_id = '{value}'"
        ));
    }
}

#[test]
fn an_audit_says_which_rows_it_could_not_check() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.insert("a", 1);
    publish(&scene, &walpost);
    scene
        .sql
        .run("INSERT INTO walpost.cleanup (outbox, removed_rows) VALUES ('public.outbox', 1)");
    walpost
        .command(&["audit"])
        .expect(0, &["among the rows that clean-up has left"]);
    scene.drop_slot();
    scene.insert("a", 2);
    walpost
        .command(&["audit"])
        .expect(4, &["2 undecided", "walpost recover"]);
}

#[test]
fn a_tombstone_that_is_removed_between_two_ranges_casts_doubt_only_on_the_deleted_row() {
    let scene = Scene::new();
    scene.create_topic("order", 1, &[("cleanup.policy", "compact")]);
    let mut walpost = scene.walpost();
    // The markers of two transactions leave a gap, as the compaction of key `gone` would.
    walpost.set("delivery.guarantee", "exactly-once").init();
    lose(&scene, &[("aggregate_id", "'lost'")]);
    for payload in ["'{}'", "NULL"] {
        lose(&scene, &[("aggregate_id", "'gone'"), ("payload", payload)]);
        scene.insert("a", 1000);
        publish(&scene, &walpost);
    }
    // The second range ends before the tombstone.
    let brake = hold_reads(&scene, "LIKE 'COPY%(seq > %'");
    let mut run = walpost.spawn(&["audit", "--json", "--examples", "0"]);
    wait_for_session(&scene, "wait_event = 'advisory'");
    scene
        .sql
        .run("DELETE FROM outbox WHERE aggregate_id = 'gone'");
    drop(brake);
    run.expect_end(3, &[], 60);
    let report: Value = run.out().parse().unwrap();
    assert_eq!(report["outboxes"][0]["undecided"], 1, "{report}");
    assert_eq!(report["outboxes"][0]["faults"]["missing"], 1, "{report}");
}

#[test]
fn a_limit_on_bytes_has_not_emptied_a_partition() {
    let scene = Scene::new();
    let limits = [
        ("retention.ms", "604800000"),
        ("retention.bytes", "1000000000"),
    ];
    scene.create_topic("order", 1, &limits);
    let walpost = scene.walpost();
    walpost.init();
    scene.insert_row(&[("occurred_at", "now() - interval '8 days'")]);
    let young = lose(&scene, &[]);
    publish(&scene, &walpost);
    scene.kafka.delete_records(&scene.topic("order"), 1);
    assert_eq!(state(&walpost, &young), "unknown");
    assert_eq!(
        counts(&audit(&walpost, "--from 9d", 0)),
        json!({"rows": 2, "expired": 1, "undecided": 1})
    );
}

#[test]
fn in_an_emptied_partition_only_an_old_row_has_expired() {
    let scene = Scene::new();
    scene.create_topic("order", 1, &[("retention.ms", "604800000")]);
    let walpost = scene.walpost();
    walpost.init();
    let old = scene.insert_row(&[("occurred_at", "now() - interval '8 days'")]);
    let young = lose(&scene, &[]);
    publish(&scene, &walpost);
    scene.kafka.delete_records(&scene.topic("order"), 1);
    assert_eq!(
        [&old, &young].map(|id| state(&walpost, id)),
        ["published", "unknown"]
    );
    let all = |walpost: &Walpost, code| counts(&audit(walpost, "--from 9d", code));
    assert_eq!(
        all(&walpost, 0),
        json!({"rows": 2, "expired": 1, "undecided": 1})
    );

    scene.sql.run(&format!(
        "ALTER PUBLICATION {0} DROP TABLE outbox; ALTER PUBLICATION {0} ADD TABLE outbox",
        scene.tag
    ));
    assert_eq!(all(&walpost, 4), json!({"rows": 2, "undecided": 2}));
    walpost
        .command(&["init", "--accept-publication"])
        .expect(0, &[]);
    all(&walpost, 0);
    scene.insert("a", 1);
    advance(&scene, &scene.tag);
    assert_eq!(all(&walpost, 4), json!({"rows": 3, "undecided": 3}));
}
