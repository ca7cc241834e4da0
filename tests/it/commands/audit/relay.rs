//! `walpost audit` and `find` after the move from a polling relay.

use std::time::Duration;

use rdkafka::{
    message::{Header, OwnedHeaders},
    producer::FutureRecord,
};
use serde_json::json;

use super::{audit, counts, lose};
use crate::{
    commands::find::publish,
    consume::producer,
    harness::{Scene, Walpost, block_on, until},
};

fn send(scene: &Scene, key: &str, headers: &[(&str, &str)]) {
    let add = |all: OwnedHeaders, (key, value): &(&str, &str)| {
        all.insert(Header {
            key,
            value: Some(*value),
        })
    };
    let topic = scene.topic("order");
    let record = FutureRecord::to(&topic)
        .key(key)
        .payload("as the relay wrote it");
    let record = record.headers(headers.iter().fold(OwnedHeaders::new(), add));
    block_on(producer(scene).send(record, Duration::from_secs(60))).expect("an acknowledgement");
}

#[test]
fn the_records_of_a_relay_count_and_hide_no_loss() {
    let scene = Scene::new();
    scene.create_topic("order", 1, &[]);
    scene.create_table("jsonb");
    let mut walpost = scene.walpost();
    walpost.outbox(format!(
        "[[outbox]]\ntable = 'public.outbox'\ntopic = '{}'\nadditional = [{{ column = 'event_id', placement = 'header', as = 'eventId' }}]\n",
        scene.topic("order")
    ));
    let old = scene.insert("a", 2);
    send(&scene, "a", &[("eventId", &old[1])]);
    send(&scene, "former key", &[("event_id", &old[0])]);
    walpost.init();
    let repeated = scene.insert("a", 2).remove(0);
    let lost = lose(&scene, &[("aggregate_id", "'b'")]);
    publish(&scene, &walpost);
    send(&scene, "a", &[("eventId", &repeated)]);
    send(
        &scene,
        "b",
        &[("event_id", "its effect"), ("eventId", &lost)],
    );
    send(&scene, "another key", &[("eventId", &lost)]);

    assert_eq!(
        counts(&audit(&walpost, "--values", 3)),
        json!({"rows": 5, "found": 4, "missing": 1, "not_in_table": 2, "events": 1, "records": 1})
    );
    for id in &old {
        walpost
            .command(&["find", id])
            .expect(0, &["published: topic", "another producer"]);
    }
    walpost.command(&["find", &lost]).expect(3, &["missing:"]);
}

/// Returns walpost with a table whose two rows a relay has sent without an id.
fn with_rows_of_relay(scene: &Scene) -> Walpost {
    scene.create_topic("order", 1, &[]);
    scene.create_table("jsonb");
    scene.sql.run(
        "CREATE SEQUENCE public.n; ALTER TABLE public.outbox ADD sent_at timestamptz,
           ADD v7 uuid UNIQUE NOT NULL DEFAULT ('01900000-0000-7000-8000-' || lpad(nextval('public.n')::text, 12, '0'))::uuid",
    );
    for _ in 0..2 {
        scene.insert_row(&[("sent_at", "now()")]);
    }
    scene.walpost()
}

const RELAY_MARKS_LATE: &str = "UPDATE public.outbox SET sent_at = now() WHERE seq = 2";

#[test]
fn a_row_that_the_relay_marks_late_is_not_missing_after_the_clean_up_of_old_rows() {
    let scene = Scene::new();
    let mut walpost = with_rows_of_relay(&scene);
    walpost.set("cleanup.mode", "delete").init();
    scene.sql.run(RELAY_MARKS_LATE);
    lose(&scene, &[]);
    until("the old rows are given up", 60, || {
        publish(&scene, &walpost);
        walpost.command(&["cleanup", "--before-slot", "--yes"]);
        (scene
            .sql
            .number("SELECT count(*) FROM walpost.covered WHERE since_xid = '0'")
            == 1)
            .then_some(())
    });
    assert_eq!(
        counts(&audit(&walpost, "", 3)),
        json!({"rows": 2, "undecided": 1, "missing": 1})
    );
}

#[test]
fn nor_is_it_missing_if_uuids_order_the_rows() {
    let scene = Scene::new();
    let mut walpost = with_rows_of_relay(&scene);
    walpost.set("outbox.order_by", "v7").init();
    scene.sql.run(RELAY_MARKS_LATE);
    lose(&scene, &[]);
    publish(&scene, &walpost);
    walpost.init();
    assert_eq!(
        counts(&audit(&walpost, "", 3)),
        json!({"rows": 3, "undecided": 2, "missing": 1})
    );
}

#[test]
fn recover_takes_no_lost_row_for_one_of_the_relay() {
    let scene = Scene::new();
    let mut walpost = with_rows_of_relay(&scene);
    walpost.set("outbox.order_by", "v7").init();
    // As after the `init` of a release that recorded no bound for uuids.
    scene.sql.run("UPDATE walpost.covered SET above = NULL");
    scene.drop_slot();
    walpost.command(&["recover"]).expect(0, &["created slot"]);
    assert_eq!(
        scene.sql.number("SELECT count(above) FROM walpost.covered"),
        0
    );
}

#[test]
fn no_bound_is_recorded_for_uuids_that_are_null_or_random() {
    for value in ["NULL", "'ffe0a1b2-1111-7abc-8000-000000000000'"] {
        let scene = Scene::new();
        let mut walpost = with_rows_of_relay(&scene);
        scene.sql.run(&format!(
            "ALTER TABLE outbox ALTER v7 DROP NOT NULL; DELETE FROM outbox WHERE seq = 1; UPDATE outbox SET v7 = {value}"
        ));
        walpost.set("outbox.order_by", "v7").init();
        let bounds = scene.sql.number("SELECT count(above) FROM walpost.covered");
        assert_eq!(bounds, 0, "{value}");
    }
}

#[test]
fn the_clean_up_of_all_old_rows_leaves_no_bound() {
    let scene = Scene::new();
    let mut walpost = with_rows_of_relay(&scene);
    walpost.set("cleanup.mode", "delete").init();
    until("the old rows are given up", 60, || {
        publish(&scene, &walpost);
        walpost.command(&["cleanup", "--before-slot", "--yes"]);
        let given_up = "SELECT count(*) FROM walpost.covered WHERE since_xid = '0'";
        (scene.sql.number(given_up) == 1).then_some(())
    });
    assert_eq!(scene.sql.number("SELECT count(*) FROM outbox"), 0);
    assert_eq!(
        scene.sql.number("SELECT count(above) FROM walpost.covered"),
        0
    );
}

#[test]
fn nor_is_it_missing_if_walpost_marks_rows() {
    let scene = Scene::new();
    let mut walpost = with_rows_of_relay(&scene);
    let role = scene.server.publisher_name();
    scene.sql.run(&format!(
        "GRANT UPDATE (sent_at) ON public.outbox TO {role}"
    ));
    walpost
        .set("outbox.unsent", "sent_at IS NULL")
        .set("outbox.mark_sent", "sent_at = now()")
        .init();
    scene.sql.run(RELAY_MARKS_LATE);
    lose(&scene, &[("sent_at", "now()")]);
    publish(&scene, &walpost);
    assert_eq!(
        counts(&audit(&walpost, "", 3)),
        json!({"rows": 3, "undecided": 2, "missing": 1})
    );
}
