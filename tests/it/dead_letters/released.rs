//! Dead letters that released binaries wrote. In each dump, a missing topic has stopped events 1 and 2
//! of key `a`, and the giant event 3 of key `b`. Event 4 has invalid headers, and so is stored as a row.

use super::{letters, patient, remapped::repair, seqs};
use crate::harness::{Scene, Walpost};

const V0_2_0: &str = include_str!("../../golden/dead_letters/6cdd051.sql");
const BD20322: &str = include_str!("../../golden/dead_letters/bd20322.sql");
const DUMPS: [&str; 2] = [BD20322, V0_2_0];

/// Starts with the dump's mapping and this change, and publishes all four events to topic `order`.
/// The dump's topic is `then`. Returns how many events needed a resend.
fn publish(dump: &str, then: &str, change: impl Fn(&Scene, &mut Walpost)) -> usize {
    let scene = Scene::new();
    scene.create_topic("order", 1, &[("max.message.bytes", "2000000")]);
    scene.create_table("bytea");
    let dump = dump
        .replace("dumped_topic", &scene.topic(then))
        .replace("dumped_slot", &scene.tag);
    let (rows, dead_letters) = dump.split_once("\n\n").expect("two tables");
    scene.sql.run(rows);
    let mut walpost = patient(&scene);
    walpost
        .set("outbox.topic", "{aggregate_type}")
        .set("kafka.properties.message.max.bytes", 2_000_000);
    walpost.init();
    scene.sql.run(dead_letters);
    // Their positions are those of another server.
    scene.sql.run(
        "UPDATE walpost.slot SET life = 2; UPDATE outbox SET headers = NULL;
         UPDATE walpost.dead_letter SET next_retry_at = NULL, raw = jsonb_set(raw, '{headers}', 'null');
         ALTER TABLE walpost.dead_letter ALTER id RESTART 10",
    );
    assert_eq!(letters(&scene).len(), 4);
    change(&scene, &mut walpost);
    let mut run = scene.started(&walpost);
    let resent = repair(&scene);
    assert_eq!(
        ["a", "b", "c"].map(|key| seqs(&scene, key)).concat(),
        [1, 2, 3, 4]
    );
    run.stop(0);
    resent
}

#[test]
fn with_the_same_mapping_they_need_no_row() {
    for dump in DUMPS {
        assert_eq!(
            publish(dump, "order", |scene, _| scene
                .sql
                .run("DELETE FROM outbox")),
            0
        );
    }
}

#[test]
fn they_take_a_corrected_topic() {
    for dump in DUMPS {
        let correct = |scene: &Scene, walpost: &mut Walpost| {
            walpost.set("outbox.topic", scene.topic("order"));
        };
        assert_eq!(publish(dump, "ordr", correct), 0);
    }
}

#[test]
fn a_new_topic_gets_no_payload_of_the_old_mapping() {
    for dump in DUMPS {
        let change = |scene: &Scene, walpost: &mut Walpost| {
            scene.sql.run("ALTER TABLE outbox ADD shown jsonb; UPDATE outbox SET shown = jsonb_build_object('seq', seq, 'public', true)");
            walpost.outbox(format!(
                "[[outbox]]\ntable = 'public.outbox'\ntopic = '{}'\ncolumns.payload = 'shown'",
                scene.topic("order")
            ));
        };
        assert_eq!(publish(dump, "private", change), 4);
    }
}

#[test]
fn unmapped_columns_outlast_a_comparison_with_the_table() {
    let change = |scene: &Scene, walpost: &mut Walpost| {
        scene.sql.run("ALTER TABLE outbox RENAME payload TO body");
        let columns = "columns.payload = 'body'";
        walpost.outbox(format!("[[outbox]]\ntable = 'public.outbox'\ntopic = '{{aggregate_type}}'\norder_by = 'occurred_at'\n{columns}"));
        // Otherwise the publisher finds their topic and resolves them, which deletes those columns.
        scene
            .sql
            .run("UPDATE walpost.dead_letter SET error_class = 'event' WHERE status = 'pending'");
        scene.started(walpost).stop(0);
        let kept = "SELECT count(*) FROM walpost.dead_letter WHERE source_row -> 'columns' ?& '{body, seq}'";
        assert_eq!(scene.sql.number(kept), 2);
    };
    assert_eq!(publish(V0_2_0, "order", change), 1);
}

#[test]
fn a_retyped_payload_is_not_sent_in_hexadecimal() {
    let change = |scene: &Scene, walpost: &mut Walpost| {
        scene
            .sql
            .run("ALTER TABLE outbox ALTER payload TYPE text USING convert_from(payload, 'UTF8')");
        walpost.set("outbox.tombstone_on_empty", true);
    };
    // Only a record shows that its payload was a bytea.
    assert_eq!(publish(V0_2_0, "order", change), 1);
}

#[test]
fn an_operator_sets_the_topic_of_records_that_have_no_row_anywhere() {
    let change = |scene: &Scene, walpost: &mut Walpost| {
        let topic = scene.topic("order");
        walpost.set("outbox.topic", topic.as_str());
        scene.sql.run("DELETE FROM outbox");
        let mut run = scene.started(walpost);
        run.wait_says("cannot follow the present mapping", 60);
        run.stop(0);
        scene
            .sql
            .run(&format!("UPDATE walpost.dead_letter SET topic = '{topic}'"));
    };
    assert_eq!(publish(BD20322, "ordr", change), 0);
}
